"""Tracks the workers with output that may not be displayed yet, so that output can be shown before results.

Before a worker sends results, it tells the client which workers have printed. The list can include the worker itself,
and any workers from which it has received results. Nothing is sent if nothing was printed. Each worker's output has a
version number, so that actors that call each other do not forward the same notification forever.
"""

from collections.abc import Sequence
from itertools import chain, repeat

from zmesh._base.bounded import BoundedDict
from zmesh._wire.ids import PeerID

# The maximum number of workers whose output is tracked, and of clients whose last notification is remembered. Beyond
# it, old entries are dropped. Output may then be displayed after the result, but it is never lost.
KNOWN_MAX = 1024


class Writers:
    """One client's view of which workers have produced output.

    Args:
        me: this process.
    """

    def __init__(self, me: PeerID) -> None:
        self.me = me
        self.wrote = False  # whether this process has printed since the last call of `news_for`
        self.unseen = False  # whether any worker has printed since the last call of `take`
        # For each worker, the value of `self.number` when that worker last printed. The worker that printed least
        # recently comes first.
        self._latest: dict[PeerID, int] = {}
        # For each client, the value of `self.number` when that client was last notified.
        self._last_sent: BoundedDict[PeerID, int] = BoundedDict(KNOWN_MAX)
        # The latest known version number of each worker's output, oldest first. `take` does not clear this.
        self._versions: dict[PeerID, int] = {}
        self._own_version = 0
        self.number = 0  # incremented whenever a worker is reported to have new output

    def note(self) -> None:
        """Record that this process has produced output. May be called from any thread."""
        self.wrote = True

    def add(self, workers: Sequence[PeerID], versions: Sequence[int]) -> None:
        """Record that these workers have printed, ignoring output versions that are already known.

        A version that is missing or 0 always counts as new.
        """
        for worker, version in zip(workers, chain(versions, repeat(0)), strict=False):
            if 0 < version <= self._versions.get(worker, 0):
                continue
            self.number += 1
            self.unseen = True
            self._latest.pop(worker, None)
            self._versions.pop(worker, None)
            self._latest[worker], self._versions[worker] = self.number, version
        while len(self._versions) > KNOWN_MAX:
            oldest = next(iter(self._versions))
            del self._versions[oldest]
            self._latest.pop(oldest, None)

    def news_for(self, victim: PeerID) -> dict[PeerID, int]:
        """Return the output version of each worker that has printed since the client `victim` was last notified."""
        if self.wrote:
            self.wrote = False
            self._own_version += 1
            self.add([self.me], [self._own_version])
        last_sent = self._last_sent.get(victim, 0)
        if last_sent == self.number:
            return {}
        self._last_sent[victim] = self.number
        return {worker: self._versions[worker] for worker, number in self._latest.items() if number > last_sent}

    def take(self) -> list[PeerID]:
        """Return and forget the workers that have printed. The caller is about to display their output."""
        self.unseen = False
        workers = list(self._latest)
        self._latest.clear()
        return workers
