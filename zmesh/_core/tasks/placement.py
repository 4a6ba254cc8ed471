"""Decides on which host a task waits, and when a worker of another host steals it.

A task should run where it starts first. It starts on a host after the tasks that are queued there, and after its
missing inputs have arrived behind the transfers that are under way (transfer_times.py). A ready task is queued for the
host where that sum is lowest, its *home*, or for any host if none has an advantage. A worker that would otherwise be
idle steals a task if it can start it sooner than the home. Time that workers have already spent idle for lack of an
object is deducted from the cost of copying it. No idle worker therefore waits for longer than the copy would take,
whatever the run time estimates, and an object that keeps causing waits is copied in the end.

Sources: delay scheduling, Zaharia et al., EuroSys 2010; the deduction is the ski rental rule of Karlin et al., 1988.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from heapq import nlargest
from itertools import islice
from math import inf

from zmesh._core.records import Creation, Entry, Task
from zmesh._core.tasks.queues import LOOK_AHEAD_MAX, ReadyTasks, Site, TaskQueue, Thief, rank
from zmesh._core.tasks.relatives import Dependents, has_consumer, relatives_of
from zmesh._core.tasks.transfer_times import TransferTimes, holders, is_on, stored_inputs
from zmesh._wire.ids import NODE_ID_BYTES, NodeID

CANDIDATES_MAX = 3  # how many producers of a task's inputs, and how many holders of copies, are compared
WAIT_MAX_S = 120.0  # the longest that tasks wait for a host that starts none of them, whatever the estimates
# A worker that has tasks of its own takes an earlier one from a host that has started nothing for two run times. It
# waits for at most this many times the transfer, so that on fast links tasks start in the order of submission.
WAIT_PER_TRANSFER = 20
INPUTS_EXAMINED_MAX = 256  # a worker looks at no further hosts once it has examined this many inputs
RELATIVES_MAX = 256


class Placement:
    """Applies the cost model to one owner's queues.

    Args:
        dependents, producers: Live views of the task graph; see `relatives_of`.
        capacity: Returns how many workers of a queue each suitable host can run at once.
        cpus: Returns the number of CPUs of each host.
        excluded: Returns the hosts to which a task must not be sent.

    Attributes:
        actors: The workers of this owner's actors on each host.
        examined: Counts the inputs of the tasks that were considered for stealing, as a measure of that work.
    """

    def __init__(
        self,
        dependents: Dependents,
        producers: Mapping[int, Task],
        capacity: Callable[[TaskQueue], dict[NodeID, int]],
        cpus: Callable[[], Mapping[NodeID, int]],
        excluded: Callable[[Task], Collection[NodeID]],
    ) -> None:
        self._dependents = dependents
        self._producers = producers
        self._capacity = capacity
        self._cpus = cpus
        self._excluded = excluded
        self.examined = 0
        self.transfers = TransferTimes()
        self.actors: dict[NodeID, dict[Thief, None]] = {}

    def actor_gone(self, thief: Thief) -> None:
        """Forget a worker, if it was an actor."""
        actors = self.actors.get(thief.host)
        if actors is not None:
            actors.pop(thief, None)
            if not actors:
                del self.actors[thief.host]

    def _workers(self, queue: TaskQueue, host: NodeID) -> int:
        """Return how many workers a host has for a queue or, if it has none, how many it could have."""
        site = queue.sites.get(host)
        return (site is not None and len(site.thieves)) or self._capacity(queue).get(host, 0)

    def _wait_s(self, queue: TaskQueue, host: NodeID, task: Task, now: float) -> float:
        """Return how long a host needs to start the tasks that wait for it.

        The run time estimate is the optimistic one, but at least the time for which the host has started nothing.
        """
        site = queue.homes.get(host)
        if site is None:
            return 0.0
        silent_s, least_s = now - site.progress_s, task.spec.least_s
        each_s = max(silent_s, least_s if site.thieves and least_s < inf else 0.0)
        return max(silent_s, each_s * site.count / max(1, self._workers(queue, host)))

    # Queueing.

    def home(self, queue: TaskQueue, task: Task, now: float) -> NodeID:
        """Return the host for which a ready task should wait, or b"" if any host will do."""
        inputs, hosts = stored_inputs(task), len(self._capacity(queue)) or len(queue.sites)
        scarce = [entry for entry in inputs if not self._is_everywhere(queue, entry, hosts, now)]
        if not scarce or len(self._capacity(queue)) == 1:
            return b""
        produced: dict[NodeID, int] = {}
        for entry in scarce:
            _, nbytes, producer = entry.value
            produced[producer[:NODE_ID_BYTES]] = produced.get(producer[:NODE_ID_BYTES], 0) + nbytes
        copied = reversed(holders(max(scarce, key=lambda entry: entry.value[1]), now))
        candidates = [*nlargest(CANDIDATES_MAX, produced, key=produced.__getitem__), *islice(copied, CANDIDATES_MAX)]
        suitable = [host for host in dict.fromkeys(candidates) if self._has_room(queue, task, host)]
        if len(suitable) < 2:
            return suitable[0] if suitable else b""

        def cost(host: NodeID) -> tuple[float, int]:
            site = queue.sites.get(host)
            load = 0 if site is None else site.count - (site.idle_thief() is not None)
            return self._wait_s(queue, host, task, now) + self.transfers.delay_s(inputs, host, now), load

        return min(suitable, key=cost)

    def _is_everywhere(self, queue: TaskQueue, entry: Entry, hosts: int, now: float) -> bool:
        return len(holders(entry, now)) + bool(self._workers(queue, entry.value[2][:NODE_ID_BYTES])) >= max(2, hosts)

    def _has_room(self, queue: TaskQueue, task: Task, host: NodeID) -> bool:
        if host in self._excluded(task):
            return False
        if type(task) is not Creation:
            return self._workers(queue, host) > 0
        # An actor is never finished, so it cannot wait for earlier ones, even if it reserves no CPU.
        site = queue.sites.get(host)
        coming = 0 if site is None else site.count + sum(bool(thief.leased) for thief in site.thieves.values())
        return len(self.actors.get(host, ())) + coming < min(
            self._capacity(queue).get(host, 0), self._cpus().get(host, 0)
        )

    def _own_source(self, queue: TaskQueue, host: NodeID, now: float) -> ReadyTasks | None:
        """Return the list with a host's next task, without stealing.

        Tasks whose results will be combined are queued for one host together: the host that has one of them already,
        or else the first that runs out of work.
        """
        hosts = len(self._capacity(queue)) or len(queue.sites)
        share = min(RELATIVES_MAX, max(1, queue.count_max // max(1, hosts)))
        while queue.anywhere.count:
            task, own = queue.anywhere.level()[0], queue.homes.get(host)
            if own is not None and rank(own.level()[0]) < rank(task):
                break
            if hosts < 2 or not has_consumer(task, self._dependents) or self._excluded(task):
                return queue.anywhere
            if own is not None and own.level()[0].spec.priority >= task.spec.priority:
                break
            relatives, their_host = relatives_of(task, share, self._dependents, self._producers)
            if not (their_host and self._workers(queue, their_host)):
                if not relatives:
                    return queue.anywhere
                their_host = host
            for one in (task, *(one for one in relatives if not self._excluded(one))):
                queue.remove(one)
                queue.add(one, their_host, now)
        return queue.homes.get(host)

    # Stealing.

    def source(self, thief: Thief, now: float) -> ReadyTasks | None:
        """Return the list from which a worker should take its next task, or None if it should wait."""
        queue = thief.queue
        if not (queue.homes or self._dependents):
            return queue.anywhere
        own = self._own_source(queue, thief.host, now)
        examined_max = self.examined + INPUTS_EXAMINED_MAX
        for site in islice(queue.homes.values(), LOOK_AHEAD_MAX if own is None else 1):
            task = site.level()[0]
            if site.host == thief.host or thief.host in self._excluded(task):
                continue
            if own is not None and rank(own.level()[0]) < rank(task):
                break
            inputs, silent_s = stored_inputs(task), now - site.progress_s
            here_s = self._delay_away_s(task, inputs, thief.host, site, now)
            if own is not None:
                usual_s = min(2 * (task.spec.expected_s or 0.0), WAIT_PER_TRANSFER * here_s)
                return site if silent_s > min(usual_s + here_s, WAIT_MAX_S) else own
            there_s = self._wait_s(queue, site.host, task, now) + self.transfers.delay_s(inputs, site.host, now)
            if max(thief.load_s, here_s - self.transfers.waited_s(inputs)) <= there_s or silent_s >= WAIT_MAX_S:
                return site
            self.examined += 1 + len(inputs)
            if self.examined > examined_max:
                break
        return own

    def _delay_away_s(self, task: Task, inputs: Sequence[Entry], host: NodeID, home: Site, now: float) -> float:
        """Return the time for the transfers that a task causes if it runs on `host` instead of its home."""
        seconds = self.transfers.delay_s(inputs, host, now)
        if task.spec.result_bytes and not any(is_on(entry, home.host, now) for entry in inputs):
            seconds += task.spec.result_bytes / self.transfers.rate(host)  # it waits there for its relatives
        return seconds

    def workers_idled(self, queue: TaskQueue, seconds: float) -> None:
        """Charge a time during which workers were idle to the objects that the next tasks would have needed."""
        for site in islice(queue.homes.values(), LOOK_AHEAD_MAX):
            if inputs := stored_inputs(site.level()[0]):
                self.transfers.waited(inputs, seconds)

    def may_prefetch(self, thief: Thief, task: Task, now: float) -> bool:
        """Return whether a worker with one task should get a second, so that a transfer overlaps a computation."""
        queue, own = thief.queue, thief.queue.homes.get(thief.host)
        if len(thief.leased) != 1:
            return False
        if (own is not None or queue.anywhere.count) and task.queued_in not in (own, queue.anywhere):
            return False  # the task is overdue on its host, and must not wait again
        inputs, first = stored_inputs(task), next(iter(thief.leased.values()))
        if self.transfers.is_missing(task, thief.host, now):
            return True
        is_first_waiting = first in thief.queue.fetching and self.transfers.delay_s(
            stored_inputs(first), thief.host, now
        )
        return bool(is_first_waiting) and all(is_on(entry, thief.host, now) for entry in inputs)

    @staticmethod
    def has_tasks_to_recall(queue: TaskQueue) -> bool:
        """Return whether a task waits behind another in a worker, so that it may become worth recalling."""
        return not all(map(_is_alone, islice(reversed(queue.fetching), LOOK_AHEAD_MAX)))

    @staticmethod
    def delayed_tasks(queue: TaskQueue, now: float) -> list[Task]:
        """Return the tasks last sent to workers that may be waiting there, for a transfer or for another task."""
        delayed = []
        for task in islice(reversed(queue.fetching), LOOK_AHEAD_MAX):
            assert isinstance(task.thief, Thief)
            if not _is_alone(task) or not all(is_on(entry, task.thief.host, now) for entry in stored_inputs(task)):
                delayed.append(task)
        return delayed

    def task_to_recall(self, thief: Thief, delayed: Sequence[Task], now: float) -> Task | None:
        """Return one of the `delayed_tasks` that this idle worker could probably start sooner."""
        examined_max = self.examined + INPUTS_EXAMINED_MAX
        for task in delayed:
            waited_s = now - thief.queue.fetching.get(task, inf)  # negative if it has just been recalled
            if waited_s < (0.0 if _is_alone(task) else thief.credit_s):
                continue
            inputs = stored_inputs(task)
            if _is_alone(task):  # only the transfer can be in its way
                is_sooner = all(is_on(entry, thief.host, now) for entry in inputs)
            else:  # it is expected to wait for as long again as it has waited
                is_sooner = self.transfers.delay_s(inputs, thief.host, now) + thief.credit_s < waited_s
            if is_sooner and thief.host not in self._excluded(task):
                return task
            self.examined += 1 + len(inputs)
            if self.examined > examined_max:
                break
        return None


def _is_alone(task: Task) -> bool:
    """Return whether a LEASED task is the only one that its worker has."""
    return isinstance(task.thief, Thief) and len(task.thief.leased) == 1
