"""Tells a program when its queued tasks would fit on this node, but memory or file descriptors are too scarce.

A client diagnoses a wait only if none of the awaited tasks is running. Running tasks may wait for the queued ones,
however, as they do at a barrier.
"""

from math import inf

from zmesh._core.effects import Effect, Send
from zmesh._core.scheduling.matchmaking import Matchmaking
from zmesh._core.scheduling.offers import Offers
from zmesh._core.scheduling.resources import Resources
from zmesh._core.shapes import group_of
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.waiting import Notice

NOTICE_AFTER_S = 15.0
# All nodes send the same text, so that a program prints it once.
TEXT = "queued tasks get no worker on a node that is low on memory or file descriptors; `zmesh status` shows which"


class ShortageNotices:
    """Notifies each job once for as long as a shortage keeps its tasks queued."""

    def __init__(
        self,
        effects: list[Effect],
        matchmaking: Matchmaking,
        resources: Resources,
        offers: Offers,
        *,
        runs_workers: bool,
    ) -> None:
        self._effects = effects
        self._matchmaking = matchmaking
        self._resources = resources
        self._offers = offers
        self._runs_workers = runs_workers
        self._due_s: dict[PeerID, float] = {}  # by job; infinite once the notice has been sent

    def check(self, shortage: str, now: float) -> None:
        """Send the notices that are due. `shortage` is empty if the node may start workers."""
        jobs = self._jobs_with_room(now) if shortage and self._runs_workers else []
        self._due_s = {job: self._due_s.get(job, now + NOTICE_AFTER_S) for job in jobs}
        for job, due_s in self._due_s.items():
            if now >= due_s:
                self._due_s[job] = inf
                self._effects.append(Send(job, Notice(TEXT)))

    def _jobs_with_room(self, now: float) -> list[PeerID]:
        """Return the jobs that lack workers for which this node has free resources."""
        unmet = self._offers.backlog_entries(now)
        groups = [group_of(shape) for job, shape in unmet if not job]
        for demand in self._matchmaking.demands.values():
            if demand.deficit > 0 or group_of(demand.shape) in groups:
                unmet.append((demand.job, demand.needs))
        return [job for job, shape in unmet if job and self._resources.capacity_for(shape, {}, 1)]
