"""Tracks the workers with output that may not be displayed yet, so that output can be shown before results.

A worker says so before its Done, of itself and of the workers whose results it got. Nothing is sent if nothing was
printed. Each worker numbers its writes, so that actors that call each other do not pass the same news around forever.
"""

from collections.abc import Sequence
from itertools import chain, repeat

from zmesh._wire.ids import PeerID

KNOWN_MAX = 1024  # workers that wrote, and victims that were told: what is forgotten is shown a little later, not lost


class Writers:
    """Which workers wrote, as one client knows.

    Args:
        me: this process.
    """

    def __init__(self, me: PeerID) -> None:
        self.me = me
        self.wrote = False  # this process did, since the last victim was told
        self.unseen = False  # a worker did, since `take`
        self._latest: dict[PeerID, int] = {}  # {worker: the number of its last news}, those with old ones first
        self._told: dict[PeerID, int] = {}  # {victim: the number of the last news it heard}
        self._versions: dict[PeerID, int] = {}  # {worker: its latest known write}, also after `take`; oldest first
        self._own_version = 0
        self.number = 0  # of the last news

    def note(self) -> None:
        """This process has written something. Any thread."""
        self.wrote = True

    def add(self, workers: Sequence[PeerID], versions: Sequence[int]) -> None:
        """Note that these workers have written something. A version that is missing or 0 always counts as new."""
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
        """Return {worker: version} of those that wrote since that victim was told last."""
        if self.wrote:
            self.wrote = False
            self._own_version += 1
            self.add([self.me], [self._own_version])
        told = self._told.get(victim, 0)
        if told == self.number:
            return {}
        if len(self._told) >= KNOWN_MAX:
            self._told.clear()
        self._told[victim] = self.number
        return {worker: self._versions[worker] for worker, number in self._latest.items() if number > told}

    def take(self) -> list[PeerID]:
        """Return all there are, and forget them: the user is about to see what they wrote."""
        self.unseen = False
        found = list(self._latest)
        self._latest.clear()
        return found
