"""Picks the workers to preempt when a request lacks resources: idle workers first, then those of a larger job.

A newly attached worker stays with its client for a minimum time, after which another scheduling round runs.
"""

from collections.abc import Callable, Collection
from math import inf

from zmesh._base.dataclass import dataclass
from zmesh._core.records import Limits
from zmesh._core.scheduling.resources import Resources
from zmesh._core.scheduling.workers import ATTACHED, ClientDemand, Worker
from zmesh._core.shapes import ShapeKey, add_to
from zmesh._wire.constraints import is_constraint
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import Shape


@dataclass(slots=True)
class Survey:
    """A snapshot of the workers that use resources, taken at the start of a scheduling round."""

    groups: dict[tuple[PeerID, ShapeKey], list[Worker]]  # workers by job and resource shape
    parked: list[Worker]  # workers that wait for tasks, except newly attached ones that their client still needs
    # For each job with a newly attached worker, the time from which that worker may be detached.
    fresh: dict[PeerID, float]
    usage: dict[PeerID, Shape]  # resources in use, by job
    slice_ends_s: float = inf  # when the first time slice ends


class Preemption:
    """Chooses the workers to preempt on one node.

    Args:
        task_workers: A live view of all workers except actors.
        executes: Returns whether a worker is running user code.
        match_at: Schedules a round of matching for a given time.
    """

    def __init__(
        self,
        limits: Limits,
        resources: Resources,
        task_workers: Collection[Worker],
        *,
        executes: Callable[[Worker], bool],
        match_at: Callable[[float], None],
    ) -> None:
        self._limits = limits
        self._resources = resources
        self._task_workers = task_workers
        self._executes = executes
        self._match_at = match_at
        self._survey: Survey | None = None

    def end_round(self) -> None:
        """Invalidate the cached snapshot of the workers.

        The snapshot stays valid throughout a scheduling round, because the only possible change during a round is that
        workers are detached.
        """
        self._survey = None

    def _surveyed(self, now: float) -> Survey:
        """Return the snapshot of the workers, which is computed once per scheduling round."""
        if self._survey is None:
            self._survey = survey = Survey({}, [], {}, {})
            for worker in self._task_workers:
                if worker.demand is None or worker.allocated.blocked:
                    continue  # detaching this worker would free nothing
                survey.groups.setdefault((worker.job, worker.demand.key), []).append(worker)
                add_to(survey.usage.setdefault(worker.job, {}), worker.allocated.shape)
                if worker.state is ATTACHED:
                    due = worker.attached_s + self._limits.fresh_s
                    if now < due:
                        survey.fresh[worker.job] = due
                    if (now >= due or worker.demand.deficit < 0) and not self._executes(worker):
                        survey.parked.append(worker)
                    survey.slice_ends_s = min(survey.slice_ends_s, worker.attached_s + self._limits.slice_s)
        return self._survey

    def coming(self, demand: ClientDemand) -> bool:
        """Return whether workers are already being preempted for a resource request."""
        allocations = [worker.allocation for worker in demand.incoming.values()]
        return any(allocation is not None and not allocation.blocked and allocation.shape for allocation in allocations)

    def choose(self, demand: ClientDemand, now: float) -> list[Worker]:
        """Return the workers to preempt for a resource request to fit, or [] if preemption would not be enough."""
        survey = self._surveyed(now)
        # A newly attached worker cannot be detached yet, so schedule another round for the time when it can. No other
        # event might trigger a round: the worker may stay idle until the tasks of this request have run.
        if demand.job in survey.fresh:
            self._match_at(survey.fresh[demand.job])
        if not survey.parked and now < survey.slice_ends_s:  # the usual case while workers change clients rapidly
            if survey.slice_ends_s < inf:
                self._match_at(survey.slice_ends_s)
            return []
        coming: Shape = {}
        chosen: list[Worker] = []
        candidates = list(self._parked_candidates(demand, now))
        if not demand.is_remote:
            candidates += self._over_share_candidates(demand, now)
        for worker in candidates:
            if self._fits_with(demand.needs, coming):
                break
            if worker not in chosen and self._frees_needed(worker, demand.needs, coming):
                chosen.append(worker)
                add_to(coming, worker.allocated.shape)
        return chosen if chosen and self._fits_with(demand.needs, coming) else []

    def _fits_with(self, shape: Shape, coming: Shape) -> bool:
        free = self._resources.free
        return all(amount <= free(name) + coming.get(name, 0) for name, amount in shape.items())

    def _frees_needed(self, worker: Worker, shape: Shape, coming: Shape) -> bool:
        """Return whether a worker holds a resource that a request still lacks.

        `shape` is the request, and `coming` contains the resources that are already going to be freed.
        """
        free, allocated = self._resources.free, worker.allocated.shape
        return any(allocated.get(name) and amount > free(name) + coming.get(name, 0) for name, amount in shape.items())

    def _parked_candidates(self, demand: ClientDemand, now: float) -> list[Worker]:
        """Return idle workers that can be preempted.

        Workers that their client no longer needs come first, followed by workers of the same job as the resource
        request.
        """
        survey = self._surveyed(now)
        surplus, of_same_job = [], []
        for worker in survey.parked:
            if worker.state is not ATTACHED or worker.demand is None or worker.demand is demand:
                continue
            if worker.demand.deficit < 0:
                surplus.append(worker)
            elif worker.job == demand.job:
                of_same_job.append(worker)
        return surplus + of_same_job

    def _over_share_candidates(self, demand: ClientDemand, now: float) -> list[Worker]:
        """Return preemptible workers from a group that has more workers than this resource request's group.

        Workers are grouped by job and resource shape.
        """
        survey, own = self._surveyed(now), (demand.job, demand.key)
        mine = len(survey.groups.get(own, ()))
        groups = [group for key, group in survey.groups.items() if key != own]
        if demand.grant is not None:
            # A placement group's bundles may need the whole node, so every worker is a candidate.
            largest = [worker for group in groups for worker in group]
        elif mine:
            groups = [group for group in groups if len(group) >= mine + 2 and _can_spare(group[0], demand, survey)]
            largest = max(groups, key=len, default=[])
        else:
            largest = max(groups, key=len, default=[])
        candidates = []
        for worker in largest:
            assert worker.demand is not None
            if worker.state is not ATTACHED or worker.demand.priority > demand.priority:
                continue
            due = worker.attached_s + self._limits.slice_s
            if now < due:
                self._match_at(due)
                continue
            candidates.append(worker)
        return sorted(candidates, key=self._preemption_order)

    def _preemption_order(self, worker: Worker) -> tuple[bool, int, int, float]:
        """Return the sort key that decides which workers are preempted first.

        Idle workers come first. Ties go to the lowest priority, then to the least deeply nested task, and then to the
        worker that has been attached the longest.
        """
        assert worker.demand is not None
        return self._executes(worker), worker.demand.priority, worker.demand.depth, worker.attached_s


def _can_spare(worker: Worker, demand: ClientDemand, survey: Survey) -> bool:
    """Return whether a job would still have its fair share after losing this worker.

    If so, the job will not try to take the worker back.
    """
    theirs, mine = survey.usage[worker.job], survey.usage[demand.job]
    return worker.job == demand.job or any(
        not is_constraint(name) and theirs.get(name, 0) - amount > mine.get(name, 0)
        for name, amount in demand.needs.items()
    )
