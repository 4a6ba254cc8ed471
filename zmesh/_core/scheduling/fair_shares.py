"""Divides a node's resources among jobs, and picks the workers to preempt for a job from another host.

Each resource is divided by max-min fairness among the jobs that want it. Any remainder goes first to jobs of this host,
and then to other jobs in an order that differs from node to node, so that no job is favoured across the mesh. A worker
moves between two jobs only if that raises the smaller share or follows this order, so workers never move back and
forth.
"""

from collections.abc import Callable, Collection

from zmesh._base.bounded import BoundedDict
from zmesh._core.records import Limits
from zmesh._core.rendezvous import hash64
from zmesh._core.scheduling.labels import amount_of
from zmesh._core.scheduling.workers import ATTACHED, DETACHING, STOPPING, ClientDemand, Worker
from zmesh._core.shapes import add_to
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID
from zmesh._wire.messages import Shape

RANKS_MAX = 1024  # maximum number of cached results of FairShares.rank


class FairShares:
    """Computes each job's fair share of one node's resources.

    Args:
        workers: A live view of the node's workers.
        demands: A live view of the clients' requests for workers.
        executes: Returns whether a worker is running user code.
        match_at: Schedules a round of matching for a given time.
    """

    def __init__(
        self,
        node: NodeID,
        limits: Limits,
        workers: Collection[Worker],
        demands: Collection[ClientDemand],
        *,
        executes: Callable[[Worker], bool],
        match_at: Callable[[float], None],
    ) -> None:
        self._node = node
        self._limits = limits
        self._workers = workers
        self._demands = demands
        self._executes = executes
        self._match_at = match_at
        self._ranks: BoundedDict[PeerID, tuple[bool, int]] = BoundedDict(RANKS_MAX)

    def rank(self, job: PeerID) -> tuple[bool, int]:
        """Return the sort key that breaks ties between jobs with equal shares. Lower keys are served first."""
        if job not in self._ranks:
            self._ranks[job] = (job[:NODE_ID_BYTES] != self._node, hash64(job, hash64(self._node)))
        return self._ranks[job]

    def usage(self) -> dict[PeerID, Shape]:
        """Return the resources that each job will be using once the pending worker reassignments have completed."""
        usage: dict[PeerID, Shape] = {}
        for worker in self._workers:
            if _uses_resources(worker) and not _is_leaving(worker):
                add_to(usage.setdefault(worker.job, {}), worker.allocated.shape)
        for demand in self._demands:
            if demand.promised:
                add_to(usage.setdefault(demand.job, {}), demand.needs, demand.promised)
        return usage

    def leaving(self) -> list[Worker]:
        """Return the workers whose resources are about to become free."""
        return [worker for worker in self._workers if _is_leaving(worker) and _uses_resources(worker)]

    def surplus(self) -> tuple[list[Worker], bool]:
        """Return (surplus idle workers, whether some surplus workers are still busy).

        A worker is surplus if its client has more workers than it currently requests.
        """
        surplus: list[Worker] = []
        more = False
        for demand in self._demands:
            if demand.serving > demand.workers:
                staying = [
                    worker
                    for worker in demand.attached.values()
                    if worker.state is ATTACHED and _uses_resources(worker)
                ]
                excess = max(0, len(staying) - demand.workers)
                parked = [worker for worker in staying if not self._executes(worker)][:excess]
                surplus += parked
                more = more or len(parked) < excess
        return surplus, more

    def claim(
        self, job: PeerID, needs: Shape, wanted: int, free: Shape, now: float, priority: int | None = None
    ) -> tuple[list[Worker], int]:
        """Return the workers to preempt for a job, and the number of additional workers that the job then gets.

        Args:
            wanted: the maximum number of additional workers.
            free: the available resources that are not reserved for another resource request. Amounts may be negative.
            priority: the priority of the request, or None if it is unknown. Workers that serve a higher priority are
                not preempted.
        """
        free, usage, (surplus, _) = dict(free), self.usage(), self.surplus()
        for worker in self.leaving():
            add_to(free, worker.allocated.shape)
        mine = usage.setdefault(job, {})
        candidates = self._candidates(job, priority, surplus, now)
        chosen: list[Worker] = []
        for count in range(wanted):
            donors = []
            while lacking := next((name for name, amount in needs.items() if amount > amount_of(name, free)), None):
                donor = _take(surplus, lacking) or self._donor(job, lacking, usage, candidates)
                if donor is None:
                    return chosen, count
                donors.append(donor)
                add_to(free, donor.allocated.shape)
                add_to(usage[donor.job], donor.allocated.shape, -1)
            chosen += donors
            add_to(free, needs, -1)
            add_to(mine, needs)
        return chosen, wanted

    def _candidates(
        self, job: PeerID, priority: int | None, surplus: list[Worker], now: float
    ) -> dict[PeerID, list[Worker]]:
        """Return the preemptible workers of all other jobs, by job. Each list starts with the cheapest to preempt."""
        candidates: dict[PeerID, list[Worker]] = {}
        taken = {worker.peer: True for worker in surplus}
        for worker in self._workers:
            if worker.state is not ATTACHED or worker.job == job or worker.allocated.blocked or worker.peer in taken:
                continue
            assert worker.demand is not None
            due = worker.attached_s + self._limits.slice_s
            if now < due:
                self._match_at(due)
            elif priority is None or worker.demand.priority <= priority:
                candidates.setdefault(worker.job, []).append(worker)
        for workers in candidates.values():
            workers.sort(key=lambda candidate: (bool(candidate.gpus), -candidate.attached_s))
        return candidates

    def _donor(
        self, job: PeerID, name: str, usage: dict[PeerID, Shape], candidates: dict[PeerID, list[Worker]]
    ) -> Worker | None:
        """Pick a worker to preempt in favour of `job`. Take it from the job that uses the most of the named resource.

        Return None if every other job would be left with a smaller share than `job` has now.
        """
        own_share = (usage[job].get(name, 0), self.rank(job))
        for other in sorted(
            candidates, key=lambda program: (usage[program].get(name, 0), self.rank(program)), reverse=True
        ):
            for worker in candidates[other]:
                amount = worker.allocated.shape.get(name, 0)
                if amount and (usage[other][name] - amount, self.rank(other)) > own_share:
                    candidates[other].remove(worker)
                    return worker
        return None


def _uses_resources(worker: Worker) -> bool:
    return worker.allocation is not None and not worker.allocation.blocked


def _is_leaving(worker: Worker) -> bool:
    return worker.state in (DETACHING, STOPPING)


def _take(workers: list[Worker], name: str) -> Worker | None:
    """Remove and return the first worker that holds some of the resource `name`."""
    for index, worker in enumerate(workers):
        if worker.allocated.shape.get(name):
            return workers.pop(index)
    return None
