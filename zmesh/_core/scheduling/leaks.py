"""Finds the workers whose memory grows from call to call, so that they can be replaced before a task must be killed."""

from collections.abc import Mapping
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._wire.ids import PeerID

GROWTH_BYTES_MIN = 64 << 20
RISES_MIN = 3  # fewer may be a model that is loaded once
RISE_BYTES_MIN = 1 << 20


@dataclass(slots=True)
class Growth:
    """One worker's memory, measured as the least that each of its calls has used."""

    call: Any
    least_bytes: int  # of the current call
    first_bytes: int
    last_bytes: int  # at the last rise
    rises: int = 0


class Leaks:
    """The memory of one node's workers over time."""

    def __init__(self) -> None:
        self._growth: dict[PeerID, Growth] = {}

    def sample(self, workers: Mapping[PeerID, tuple[Any, int]]) -> list[PeerID]:
        """Record each worker's (current or last call, private bytes). Return those that keep growing."""
        before, self._growth = self._growth, {}
        for peer, (call, nbytes) in workers.items():
            growth = before.get(peer)
            if growth is None or nbytes < (growth.first_bytes + growth.last_bytes) / 2:
                growth = Growth(call, nbytes, nbytes, nbytes)
            elif call != growth.call:
                if growth.least_bytes >= growth.last_bytes + RISE_BYTES_MIN:
                    growth.last_bytes, growth.rises = growth.least_bytes, growth.rises + 1
                growth.call, growth.least_bytes = call, nbytes
            growth.least_bytes = min(growth.least_bytes, nbytes)
            self._growth[peer] = growth
        return [
            peer
            for peer, growth in self._growth.items()
            if growth.rises >= RISES_MIN and growth.last_bytes - growth.first_bytes >= GROWTH_BYTES_MIN
        ]
