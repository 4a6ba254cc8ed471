"""Records how long a node's workers have been waiting for data from other hosts, and for which."""

from collections import deque
from collections.abc import Callable
from typing import Any

from zmesh._core.waiting.transfers import transfer_text
from zmesh._wire.ids import ObjectID, PeerID
from zmesh._wire.messages import Location

SPAN_S = 60.0  # that of the overview's breakdown of CPU time

Awaited = dict[PeerID, dict[ObjectID, Location]]


class NetworkWaits:
    """Samples the workers that have a task, but cannot start or continue it yet.

    Args:
        awaited: Returns those workers, and the objects that each is waiting for.
        read: Returns the same for drivers, whose waits leave no CPU idle and so are not sampled.
    """

    def __init__(self, node: PeerID, awaited: Callable[[], Awaited], read: Callable[[], Awaited]) -> None:
        self._node = node
        self._awaited = awaited
        self._read = read
        self._samples: deque[tuple[float, float]] = deque()  # (time, worker-seconds), only those above zero
        self._sampled_s: float | None = None
        self._why = ""  # the transfers of the latest such sample

    def sample(self, now: float) -> None:
        """Count the time since the last call as a wait of each worker that is waiting now."""
        awaited, before_s, self._sampled_s = self._awaited(), self._sampled_s, now
        if awaited and before_s is not None:
            self._samples.append((now, len(awaited) * (now - before_s)))
            self._why = self._describe(awaited)
        while self._samples and self._samples[0][0] < now - SPAN_S:
            self._samples.popleft()

    def report(self) -> dict[str, Any]:
        """Return the workers and drivers that wait now, for what, and the worker-seconds of the last minute."""
        awaited, seconds = self._awaited(), sum(seconds for _, seconds in self._samples)
        read = self._read()
        return {
            "workers": len(awaited),
            "seconds": seconds,
            "why": self._describe(awaited) if awaited else self._why,
            "programs": len(read),
            "programs_why": self._describe(read) if read else "",
        }

    def _describe(self, awaited: Awaited) -> str:
        return transfer_text({oid: at for objects in awaited.values() for oid, at in objects.items()}, self._node)
