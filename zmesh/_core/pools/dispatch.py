"""Batches a pool's calls, places its workers, and takes back the calls that wait behind a slow one.

While calls are short they are sent in batches, and a worker has one batch at a time. If a batch takes long, its
unstarted calls are withdrawn and return to the front of the queue, so no call is stuck behind another.
"""

import math
import random
from collections import Counter, deque
from collections.abc import Mapping, Sequence

from zmesh._core.pools.locality import Assignment
from zmesh._core.pools.workers import STALL_S, Call, Hosts, Worker

# The interval at which a call that waits for a nearer worker, or for a failing host to recover, is considered again.
POLL_S = 0.1


class Dispatcher[C: Call]:
    """The queue and the workers of one pool.

    Args:
        max_workers: None for one worker per CPU of the mesh.
        calls_max: Number of calls after which a worker is replaced, or None for no limit.
        places_workers: Whether to choose the hosts of workers, in proportion to their CPUs.
        rng: Decides between equal hosts, so that small pools do not all choose the same.

    Attributes:
        ending: Started workers that get no further calls. The caller ends them, and empties the list.
        waiting: The calls that have a worker, but may still swap it.
        usable_cpus: The CPUs of the nodes on which a worker may start. If empty, it may start on any.
        stall_s: The time after which the unstarted calls of a batch are withdrawn.
        done: The number of calls that have run.
    """

    def __init__(
        self, hosts: Hosts, max_workers: int | None, calls_max: int | None, rng: random.Random, *, places_workers: bool
    ) -> None:
        self._hosts, self._calls_max, self._rng, self._places_workers = hosts, calls_max, rng, places_workers
        self._follows_mesh = max_workers is None
        self.max_workers = max_workers or 1
        self.queue: deque[C] = deque()
        self.workers: dict[Worker[C], None] = {}
        self.ending: list[Worker[C]] = []
        self.waiting: list[Assignment[C]] = []
        self.cpus: Mapping[str, float] = {}
        self.usable_cpus: Mapping[str, float] = {}
        self.stall_s = STALL_S
        self.done = 0
        self._idle: list[Worker[C]] = []
        self._batches: dict[Worker[C], None] = {}  # the workers with calls that can be withdrawn, earliest first
        self._ties: dict[str, float] = {}
        self._has_grown = False  # whether the mesh has gained CPUs
        self._poll_at = math.inf

    # Queries.

    @property
    def is_finished(self) -> bool:
        """Whether no call is queued or running."""
        return not self.queue and len(self._idle) == len(self.workers)

    @property
    def has_room(self) -> bool:
        """Whether another call could start now."""
        return bool(self._idle) or len(self.workers) < self.max_workers

    def may_need_idle_workers(self) -> bool:
        """Return whether a call that has been submitted may still go to a worker that is idle now."""
        if not self._idle:
            return False
        batches = (worker.calls for worker in self.workers if worker.calls)
        return bool(self.queue or self.waiting) or any(len(calls) > 1 or calls[0].is_divisible for calls in batches)

    def will_start_workers(self) -> bool:
        """Return whether the next `assign` may choose the host of a new worker."""
        return len(self.workers) < self.max_workers and len(self._idle) < self.calls_expected()

    def calls_expected(self) -> int:
        """Return about how many calls are needed for what is queued."""
        return max(len(self.queue), self.queue[0].calls_expected()) if self.queue else 0

    def deadline(self) -> float:
        """Return when `assign` and `stalled` must be called next, if nothing else happens."""
        earliest = next(iter(self._batches), None)
        return self._poll_at if earliest is None else min(self._poll_at, earliest.sent_s + self.stall_s)

    # Events.

    def follow_mesh(self, cpus: Mapping[str, float]) -> None:
        """Adapt the workers to the CPUs of each node."""
        before, total = int(sum(self.cpus.values())), int(sum(cpus.values()))
        is_first, self.cpus = not self.cpus, cpus
        if self._follows_mesh:
            self.max_workers = max(self.max_workers, total)
        if is_first or total <= before:
            return
        self._has_grown = True
        if self._places_workers and not self._follows_mesh:  # move the workers that have to share their CPUs
            crowded = sorted(self.workers, key=lambda worker: worker.rank, reverse=True)
            for worker in crowded[: max(0, min(total, len(crowded)) - before)]:
                worker.retire()
                if worker in self._idle:
                    self._idle.remove(worker)
                    self._remove(worker)

    def requeue(self, calls: Sequence[C]) -> None:
        """Put calls that have not started back at the front of the queue, in their order."""
        self.queue.extendleft(reversed(calls))

    def finished(self, worker: Worker[C], count: int, now: float) -> None:
        """Record that a worker's batch is over, and that this many of its calls have run."""
        self._batches.pop(worker, None)
        self.done += count
        if count:
            worker.record_batch(count, now - worker.sent_s, self.stall_s)
        # A worker runs its whole batch, even the slices that follow a failed one.
        if any(call.has_failed() for call in worker.calls):
            worker.batch_size = min(worker.batch_size, 1)
        worker.calls = []
        self._release(self._offer(worker) if worker.batch_size else worker)

    def lost(self, worker: Worker[C]) -> None:
        """Forget a worker that has died."""
        self._batches.pop(worker, None)
        self.workers.pop(worker, None)
        if worker in self._idle:
            self._idle.remove(worker)
        worker.calls = []

    def end_idle_workers(self) -> None:
        """Move the idle workers to `ending`."""
        while self._idle:
            self._remove(self._idle.pop())

    # Decisions.

    def assign(self, now: float) -> list[Worker[C]]:
        """Give calls to free workers. Return the workers whose batch must be sent now."""
        ready: list[Worker[C]] = []
        avoided = self._hosts.avoided() if self.queue else ()
        while self.queue and (worker := self._free_worker(avoided)) is not None:
            count = self._cut_front(1 if self._hosts.is_suspect(worker.host) else worker.batch_size)
            inputs = self._hosts.inputs_of(self.queue[0]) if len(self.cpus) > 1 else None
            if inputs is None:
                worker.calls = [self.queue.popleft() for _ in range(count)]
                ready.append(worker)
            else:
                self.waiting.append(Assignment(self.queue.popleft(), inputs, worker, now))
        self._poll_at = now + POLL_S if self.queue and self._idle else math.inf
        if self.waiting:
            ready += self._settle(now)
        for worker in ready:
            worker.sent_s = now
            if len(worker.calls) > 1:
                self._batches[worker] = None
        return ready

    def stalled(self, now: float) -> list[Worker[C]]:
        """Return the workers whose unstarted calls must be withdrawn. Each is returned once for a batch."""
        late = []
        for worker in self._batches:
            if now < worker.sent_s + self.stall_s:
                break
            late.append(worker)
        for worker in late:
            del self._batches[worker]
        return late

    def _cut_front(self, count_max: int) -> int:
        """Prepare calls at the front of the queue for sending, and return their number."""
        share = -(-self.calls_expected() // self.max_workers)  # leave some for the other workers
        count = 0
        while count < min(share, count_max, len(self.queue)):
            if (rest := self.queue[count].cut()) is not None:
                self.queue.insert(count + 1, rest)
            count += 1
        return count

    def _free_worker(self, avoided: Sequence[str]) -> Worker[C] | None:
        """Take an idle or new worker whose host may get calls. The one that has worked last is the warmest."""
        while True:
            for index in reversed(range(len(self._idle))):
                if self._idle[index].host not in avoided:
                    return self._idle.pop(index)
            if len(self.workers) >= self.max_workers:
                return None
            self._idle.append(self._new_worker())

    def _new_worker(self) -> Worker[C]:
        cpus = self.usable_cpus or self.cpus
        occupied = Counter(worker.node for worker in self.workers if worker.batch_size)
        nodes = [node for node in cpus if cpus[node]] if self._places_workers else []
        for node in nodes:
            self._ties.setdefault(node, self._rng.random())
        node = min(nodes, key=lambda node: ((occupied[node] + 0.5) / cpus[node], self._ties[node]), default="")
        worker: Worker[C] = Worker(self._calls_max, node, occupied[node] / (cpus.get(node) or 1))
        # Among equal hosts, SPREAD has the same effect, and also avoids those that fail to start workers.
        worker.is_pinned = self._has_grown or len(dict.fromkeys(self.cpus.values())) > 1
        self.workers[worker] = None
        return worker

    def _release(self, worker: Worker[C]) -> None:
        if worker.is_started and worker.batch_size:
            self._idle.append(worker)
        else:
            self._remove(worker)

    def _remove(self, worker: Worker[C]) -> None:
        del self.workers[worker]
        if worker.is_started:
            self.ending.append(worker)

    # Calls with inputs; see locality.py.

    def _offer(self, worker: Worker[C]) -> Worker[C]:
        """Give a free worker to the first call that waits for its host, and return the worker that is then free."""
        while taker := next((one for one in self.waiting if not one.is_home and one.inputs.home == worker.host), None):
            worker = taker.swap(worker)
        return worker

    def _settle(self, now: float) -> list[Worker[C]]:
        """Return the workers of the calls that are at home, or have waited long enough."""
        for assignment in self.waiting:
            if not assignment.is_home:
                self._move_home(assignment)
        settled = []
        for assignment in self.waiting.copy():
            home = assignment.inputs.home
            may_get_home = not assignment.is_home and any(worker.host == home for worker in self.workers)
            if may_get_home and (deadline := assignment.deadline()) > now:
                self._poll_at = min(self._poll_at, deadline, now + POLL_S)
                continue
            self.waiting.remove(assignment)
            if not assignment.call.is_cancelled():
                assignment.inputs.record_transfers(assignment.worker.host)
            assignment.worker.is_pinned = True
            settled.append(assignment.worker)
        return settled

    def _move_home(self, assignment: Assignment[C]) -> None:
        """Give a call a worker of its home if another call has no use for it, it is idle, or it can be started."""
        home, worker = assignment.inputs.home, assignment.worker
        if giver := next((one for one in self.waiting if not one.is_home and one.worker.host == home), None):
            assignment.swap_with(giver)
        elif idle := next((one for one in reversed(self._idle) if one.host == home), None):
            self._idle.remove(idle)
            self._release(assignment.swap(idle))
        elif self._places_workers and not worker.is_started:
            cpus = self.usable_cpus or self.cpus
            present = sum(one.host == home for one in self.workers)
            if present * sum(cpus.values()) < self.max_workers * cpus.get(home, 0):
                worker.node = worker.host = home
