"""Buffers the results of tasks and actor calls briefly, so that several are sent in one message."""

from collections.abc import Callable

from zmesh._core.effects import Effect, Send
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import Done, Key, Result

FLUSH_AGE_S = 0.002  # the longest that a result is buffered
# Results are sent once this many are buffered. This is half of the largest batch of tasks, so the owner can send the
# next batch while the worker runs the second half.
FLUSH_RESULTS_MAX = 128
FLUSH_BYTES_MAX = 256 * 1024
STALL_S = 0.02  # buffered results are sent once the current task has been running for this long


class Outbox:
    """The results of one worker that were not sent yet.

    Args:
        keeps: Called with the process to which results are about to be sent. Returns the keys of that process's task
            arguments that this worker still uses. The keys are sent in Done.kept.

    Attributes:
        due: The buffered results for each receiver, oldest first.
    """

    def __init__(self, effects: list[Effect], keeps: Callable[[PeerID], list[Key]]) -> None:
        self._effects = effects
        self._keeps = keeps
        self.due: dict[PeerID, list[Result]] = {}
        self._oldest_s = 0.0  # when the oldest buffered result was added
        self._count = 0
        self._bytes = 0

    def add(self, peer: PeerID, result: Result, size: int, now: float) -> None:
        """Buffer a result. `size` is its encoded size in bytes."""
        due = self.due
        if not due:
            self._oldest_s = now
            self._count = self._bytes = 0
        if peer in due:
            due[peer].append(result)
        else:
            due[peer] = [result]
        self._count += 1
        self._bytes += size

    def cannot_wait(self, expected_s: float | None, now: float) -> bool:
        """Return whether to flush before starting a task that may take `expected_s` seconds (None if unknown)."""
        return (
            expected_s is None
            or now - self._oldest_s + expected_s >= FLUSH_AGE_S
            or self._count >= FLUSH_RESULTS_MAX
            or self._bytes >= FLUSH_BYTES_MAX
        )

    def flush(self, timings: list[tuple[int, float]]) -> None:
        """Send the buffered results in Done messages. Each message also reports the functions' run times."""
        due, self.due = self.due, {}
        for peer, results in due.items():
            self._effects.append(Send(peer, Done(results, timings, self._keeps(peer))))

    def forget(self, peer: PeerID) -> None:
        """Discard the results for a dead receiver."""
        self.due.pop(peer, None)
