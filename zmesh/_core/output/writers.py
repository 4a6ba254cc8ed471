"""Tracks the workers with output that may not be displayed yet, so that output can be shown before results.

A worker says so before its Done, of itself and of the workers whose results it got. Nothing is sent if nothing was
printed.
"""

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
        self.number = 0  # of the last news

    def note(self) -> None:
        """This process has written something. Any thread."""
        self.wrote = True

    def add(self, workers: list[PeerID]) -> None:
        """These have written something by now."""
        self.number += 1
        self.unseen = True
        for worker in workers:
            self._latest.pop(worker, None)
            self._latest[worker] = self.number
        while len(self._latest) > KNOWN_MAX:
            del self._latest[next(iter(self._latest))]

    def news_for(self, victim: PeerID) -> list[PeerID]:
        """Return those that wrote since that victim was told last."""
        if self.wrote:
            self.wrote = False
            self.add([self.me])
        told = self._told.get(victim, 0)
        if told == self.number:
            return []
        if len(self._told) >= KNOWN_MAX:
            self._told.clear()
        self._told[victim] = self.number
        return [worker for worker, number in self._latest.items() if number > told]

    def take(self) -> list[PeerID]:
        """Return all there are, and forget them: the user is about to see what they wrote."""
        self.unseen = False
        found = list(self._latest)
        self._latest.clear()
        return found
