"""A client's replies to monitoring queries about its actors, its pending tasks and calls, and why those are waiting.

Tasks that wait for the same resources, actor or arguments form one row with a count. The row shows why its first task
is waiting. Finding that reason may involve other processes, as in `zmesh.explain`, so the reason is looked up only in
response to a query.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import islice
from typing import Any

from zmesh._base.bounded import BoundedDict
from zmesh._base.dataclass import dataclass
from zmesh._base.own_work import OWN
from zmesh._core.effects import Effect, Send
from zmesh._core.monitoring.client_parts import ClientParts
from zmesh._core.monitoring.process_calls import ProcessCalls
from zmesh._core.object_values import error_text
from zmesh._core.records import LEASED, QUEUED, RESOLVED, WAITING, Actor, Creation, MethodCall, Task
from zmesh._core.tasks.execution import Running
from zmesh._core.tasks.queues import TaskQueue
from zmesh._core.tasks.victim import Victim
from zmesh._core.timers import Timers
from zmesh._core.waiting.reasons import Reason
from zmesh._wire.ids import PEER_ID_BYTES, ObjectID, PeerID, split_object_id, task_id
from zmesh._wire.messages import ERROR
from zmesh._wire.messages.monitoring import Query, QueryReply
from zmesh._wire.messages.waiting import WaitKind
from zmesh._wire.rows import (
    ActorInfo,
    ActorReport,
    ActorStateName,
    CallSite,
    DebugSession,
    Dependents,
    MetricSample,
    PendingGroup,
    PendingState,
    PendingTask,
    Row,
    StackSamples,
    SubmissionTime,
    WaitReason,
    pack_rows,
    unpack_rows,
)
from zmesh._wire.runs import matches_function

# At most this many tasks are counted per queue. Counts for a longer queue are extrapolated from its first and last
# tasks.
COUNTED_MAX = 10_000
EXPLAINED_MAX = 8  # the maximum number of task groups whose wait reason is looked up per query
REASON_TTL_S = 3.0  # how long a task group's wait reason is cached
REASONS_TIMEOUT_S = 0.6  # a wait reason that takes longer to find is omitted from the reply
DEAD_ACTORS_MAX = 50  # the number of dead actors that stay listed after their last handle is gone
LISTED_MAX = 100_000  # the maximum number of pending tasks that are checked against a query's filters
_STATES_BY_FILTER = {
    "": (WAITING, QUEUED, LEASED),
    "WAITING": (WAITING,),
    "QUEUED": (QUEUED, LEASED),
    "RUNNING": (LEASED,),
}
_STATE_NAMES: dict[int, PendingState] = {WAITING: "WAITING", QUEUED: "QUEUED", LEASED: "SENT"}


@dataclass(slots=True)
class _Wait:
    """Groups of tasks that are waiting for the same reason.

    The reason is looked up for just one of the tasks, which is stored in `representative`.
    """

    representative: Task | None
    rows: list[PendingGroup]


class ClientReports:
    """Builds one client's replies to monitoring queries.

    Args:
        process: callbacks that provide this process's metrics, actor status, debugger sessions and profiles.
        running: returns the actor calls that are running in this process.
    """

    def __init__(
        self,
        me: PeerID,
        effects: list[Effect],
        timers: Timers,
        parts: ClientParts,
        process: ProcessCalls,
        running: Callable[[], Iterable[Running]],
    ) -> None:
        self.me = me
        self._effects = effects
        self._timers = timers
        self._parts = parts
        self._process = process
        self._all_running = running
        # Maps each group of waiting tasks to (time of the lookup, reason for waiting).
        self._cached_reasons: BoundedDict[Hashable, tuple[float, Reason]] = BoundedDict(EXPLAINED_MAX * 8)
        self._dead_actors: deque[ActorInfo] = deque(maxlen=DEAD_ACTORS_MAX)

    def handle_query(self, peer: PeerID, query: Query, now: float) -> None:
        """Reply to a query. The reply may be delayed while the client looks up why its tasks are waiting."""

        def reply(rows: Iterable[Row], more: int = 0) -> None:
            self._effects.append(Send(peer, QueryReply(query.request, pack_rows(rows), more)))

        oid = query.filters.get("object", b"")
        if WaitReason.KIND in query.what and oid[:PEER_ID_BYTES] == self.me:
            dependents = self._dependents(oid)
            self._explain(oid, lambda reason, at: reply([WaitReason(reason.text, reason.how), *dependents]), now)
        elif StackSamples.KIND in query.what:
            self._process.profile(query.filters, reply)
        else:
            rows, more = self._immediate_rows(query)
            waits = self._waits() if PendingGroup.KIND in query.what else {}
            rows += [row for wait in waits.values() for row in wait.rows]
            self._fill_in_reasons(waits, lambda: reply(rows, more), now)

    def _immediate_rows(self, query: Query) -> tuple[list[Row], int]:
        """Return the requested rows that are available without asking another process.

        Also returns the number of tasks that were omitted.
        """
        rows: list[Row] = []
        more = 0
        if ActorInfo.KIND in query.what:
            rows += self._own_actors()
        if SubmissionTime.KIND in query.what:
            rows += self._submissions(query.filters.get("tasks", b""))
        if DebugSession.KIND in query.what:
            rows += self._process.debug(query.filters)
        if MetricSample.KIND in query.what:
            rows += unpack_rows(self._process.metrics())
        if ActorReport.KIND in query.what:
            rows += self._process.actor_reports()
        if PendingTask.KIND in query.what:
            rows += [row for row in map(self._running_row, self._running()) if _matches_filters(row, query.filters)]
            matching = self._matching_tasks(query.filters)
            listed = list(islice(matching, query.limit))
            rows += map(self._pending_row, listed)
            if len(listed) == query.limit:
                more = sum(1 for _ in matching) if query.filters else self._parts.tasks.open - len(listed)
        return rows, more

    def _explain(self, oid: ObjectID, then: Callable[[Reason, float], None], now: float) -> None:
        """Find out why one of this client's objects or actors is not ready. Calls `then` with the reason."""
        _, seq, index = split_object_id(oid)
        thread_task = self._process.thread_task()
        if thread_task is not None and thread_task.seq == seq:
            then(Reason(f"{thread_task.spec.name} runs, for {now - thread_task.started:.0f} s so far"), now)
            return
        task = next((task for task in self._pending_tasks() if task.seq == seq), None) if not index else None
        if task is None:
            self._parts.reasons.explain_own(oid, then, now)
        else:
            self._parts.reasons.explain(task, then, now)

    def _dependents(self, oid: ObjectID) -> list[Row]:
        """Return the waiting tasks that depend on the task that produces `oid`, as one row per function."""
        _, seq, _ = split_object_id(oid)
        waiting = [
            task
            for task in self._parts.tasks.waiting()
            if task.inputs and any(dep.seq == seq for dep in task.inputs.deps)
        ]
        groups = self._grouped(waiting, "WAITING", "")
        return [Dependents(group.function, group.count, (group.owner, group.seq)) for group in groups]

    # Groups of pending tasks.

    def _waits(self) -> dict[Hashable, _Wait]:
        """Return the pending tasks, grouped by what they wait for."""
        waits: dict[Hashable, _Wait] = {}
        for queue in self._parts.victim.queues.values():
            sent = [task for thief in queue.thieves.values() for task in thief.leased.values()]
            rows = self._grouped(sent, "SENT", Victim.describe(queue.shape))
            if queue.count:
                first = self._first(queue)
                name = first.spec.name if first is not None else ""
                waits["queue", queue.key, name] = _Wait(first, self._queued(queue))
            if rows:
                waits["sent", queue.key] = _Wait(None, rows)
        for actor in self._parts.actors.known.values():
            calls = [call for call in actor.queue if call.state == QUEUED]
            first = next(filter(_is_listed, [*actor.sent.values(), *calls]), None)
            if first is not None:
                needs = f"actor {actor.name}"
                rows = self._grouped(actor.sent.values(), "SENT", needs) + self._grouped(calls, "QUEUED", needs)
                waits["actor", actor.oid] = _Wait(first, rows)
        waiting = self._parts.tasks.waiting()
        for row in self._grouped(waiting, "WAITING", "its arguments"):
            waits["arguments", row.function] = _Wait(next(task for task in waiting if task.seq == row.seq), [row])
        running = self._running()
        cpu_s = self._process.unrecorded_cpu_s() / len(running) if running else 0.0
        for call in running:
            row = PendingGroup(
                call.spec.name, "RUNNING", 1, "", "", WaitKind.RUNS, call.started, call.victim, call.seq, cpu_s
            )
            waits.setdefault(("running", call.spec.name), _Wait(None, [])).rows.append(row)
        if (task := self._process.thread_task()) is not None:  # its owner reports each running task as sent, too
            row = PendingGroup(task.spec.name, "SENT", 1, "", "", WaitKind.RUNS, task.started, self.me, task.seq, 0.0)
            waits["thread"] = _Wait(None, [row])
        return waits

    @staticmethod
    def _first(queue: TaskQueue) -> Task | None:
        return queue.head() if queue.count else None

    def _queued(self, queue: TaskQueue) -> list[PendingGroup]:
        """Return a row for each function in a queue."""
        needs = Victim.describe(queue.shape)
        if queue.count <= COUNTED_MAX:
            return self._grouped(queue, "QUEUED", needs)
        levels = [(tasks, level) for tasks in queue.lists for level in tasks.levels.values()]
        sample: list[Task] = []
        for tasks, level in levels:
            half = min(len(level) // 2, COUNTED_MAX * len(level) // queue.count // 2)
            ends = (*islice(level, half or 1), *islice(reversed(level), half))
            sample += [task for task in ends if task.queued_in is tasks]
        rows = self._grouped(sample or [queue.head()], "QUEUED", needs)
        for row in rows:
            row.count = round(row.count * queue.count / (len(sample) or 1))
            row.work_s = row.work_s * queue.count / (len(sample) or 1)
        return rows

    def _grouped(self, tasks: Iterable[Task], state: PendingState, needs: str) -> list[PendingGroup]:
        """Group tasks by function, and return one row for each."""
        counts: dict[Any, int] = {}
        firsts: dict[Any, Task] = {}
        for task in filter(_is_listed, tasks):
            spec = task.spec
            if spec in counts:
                counts[spec] += 1
            else:
                counts[spec] = 1
                firsts[spec] = task
        return [
            PendingGroup(
                spec.name,
                state,
                count,
                needs,
                reason="",
                wait_kind=WaitKind.RUNS,
                since=self._parts.times.of(firsts[spec].seq),
                owner=self.me,
                seq=firsts[spec].seq,
                work_s=count * (spec.expected_s or 0.0),
            )
            for spec, count in counts.items()
        ]

    # Rows for individual tasks.

    def _matching_tasks(self, filters: dict[str, Any]) -> Iterator[Task]:
        """Yield the pending tasks that match the filters.

        At most LISTED_MAX tasks are scanned, unless the filters include a task ID.
        """
        wanted, function = filters.get("task"), filters.get("function", "")
        states = _STATES_BY_FILTER.get(str(filters.get("state", "")), ())
        for task in self._pending_tasks() if wanted else islice(self._pending_tasks(), LISTED_MAX):
            if not _is_listed(task):
                continue
            id_matches = wanted in (None, task_id(self.me, task.seq))
            if id_matches and matches_function(task.spec.name, function) and task.state in states:
                yield task

    def _pending_tasks(self) -> Iterator[Task]:
        for thief in self._parts.victim.thieves.values():
            yield from thief.leased.values()
        for queue in self._parts.victim.queues.values():
            yield from queue
        yield from self._parts.actors.unresolved()
        yield from self._parts.tasks.waiting()

    def _pending_row(self, task: Task) -> PendingTask:
        return PendingTask(
            task=(self.me, task.seq),
            attempt=task.attempt,
            function=task.spec.name,
            state=_STATE_NAMES[task.state],
            since=self._parts.times.of(task.seq),
            reason="" if task.state == LEASED else self._parts.reasons.of(task),
            parent=task.parent or (),
            actor=task.actor.oid if isinstance(task, MethodCall | Creation) else b"",
            call_site=task.spec.call_site,
            worker=task.thief.peer if task.thief is not None and task.state == LEASED else b"",
        )

    def _running(self) -> list[Running]:
        calls = [*self._all_running(), self._process.thread_task()]
        return [call for call in calls if call is not None and OWN not in call.spec.options]

    def _running_row(self, call: Running) -> PendingTask:
        """Return a row for an actor call that is running in this process. The caller also reports the call."""
        key = call.victim, call.seq
        return PendingTask(key, call.attempt, call.spec.name, "RUNNING", call.started, worker=self.me)

    def _submissions(self, tasks: bytes) -> list[Row]:
        """Return the submission times of this client's tasks, and the first call site of each function.

        Args:
            tasks: concatenated task IDs. Each ID is 24 bytes long: the owner's PeerID and a sequence number.
        """
        rows: list[Row] = []
        for offset in range(0, len(tasks), 24):
            if tasks[offset : offset + 16] == self.me:
                seq = int.from_bytes(tasks[offset + 16 : offset + 24], "big")
                rows.append(SubmissionTime((self.me, seq), self._parts.times.of(seq)))
        if rows:
            rows += [
                CallSite(self.me, spec.name, spec.call_site) for spec in self._parts.specs.values() if spec.call_site
            ]
        return rows

    # Actors.

    def keep_dead_actor(self, actor: Actor) -> None:
        """Keep the row of an actor that this client forgets."""
        if _is_listed_actor(actor):
            self._dead_actors.append(self._actor_row(actor))

    def _own_actors(self) -> list[Row]:
        actors = filter(_is_listed_actor, self._parts.actors.known.values())
        return [*map(self._actor_row, actors), *self._dead_actors]

    @staticmethod
    def _actor_row(actor: Actor) -> ActorInfo:
        creation = actor.creation
        assert creation is not None
        cause = ""
        state: ActorStateName
        if actor.failure is not None or creation.state == RESOLVED:
            state = "DEAD"
            if actor.failure is not None:
                status, error = actor.failure
                cause = error_text(error) if status == ERROR else "an argument of its __init__ failed"
        elif actor.peer:
            state = "ALIVE"
        else:
            state = "RESTARTING" if creation.attempt else "PENDING_CREATION"
        unsent = [call for call in islice(actor.queue, COUNTED_MAX) if call.state == QUEUED]
        calls = actor.open - sum(OWN in call.spec.options for call in (*actor.sent.values(), *unsent))
        return ActorInfo(
            actor.oid, actor.name, actor.called, actor.namespace, state, actor.peer, creation.attempt, calls, cause
        )

    # Looking up why tasks are waiting.

    def _fill_in_reasons(self, waits: dict[Hashable, _Wait], then: Callable[[], None], now: float) -> None:
        """Look up why the largest groups of tasks are waiting, and store the reasons in their rows.

        Calls `then` once, when all reasons are known or after REASONS_TIMEOUT_S.
        """
        tasks = {key: wait.representative for key, wait in waits.items() if wait.representative is not None}
        largest = sorted(tasks, key=lambda key: -sum(row.count for row in waits[key].rows))[:EXPLAINED_MAX]
        if not largest:
            then()
            return
        reply = _PendingReply(len(largest), then)
        for key in largest:
            self._find_reason(key, tasks[key], reply.callback_for(waits[key].rows), now)
        if not reply.is_sent:
            self._timers.set(now + REASONS_TIMEOUT_S, lambda at: reply.send())

    def _find_reason(self, key: Hashable, task: Task, then: Callable[[Reason], None], now: float) -> None:
        """Look up why a task is waiting, and call `then` with the reason. The call may be synchronous."""
        if key in self._cached_reasons:
            cached_at, cached = self._cached_reasons[key]
            if now - cached_at < REASON_TTL_S:
                then(cached)
                return

        def cache_reason(reason: Reason, at: float) -> None:
            self._cached_reasons[key] = at, reason
            then(reason)

        self._parts.reasons.explain(task, cache_reason, now)


def _is_listed(task: Task) -> bool:
    """An actor's creation task stays pending until its process has ended, but is listed only until it is created."""
    is_over = type(task) is Creation and (task.actor.peer or task.actor.failure is not None)
    return OWN not in task.spec.options and not is_over


def _is_listed_actor(actor: Actor) -> bool:
    return actor.creation is not None and OWN not in actor.creation.spec.options


def _matches_filters(row: PendingTask, filters: dict[str, Any]) -> bool:
    """Return whether a task's row matches the "task" and "function" filters."""
    id_matches = filters.get("task") in (None, task_id(*row.task))
    return id_matches and matches_function(row.function, filters.get("function", ""))


class _PendingReply:
    """A query reply that is delayed until `missing` lookups of why tasks are waiting have finished."""

    def __init__(self, missing: int, send: Callable[[], None]) -> None:
        self._missing = missing
        self._send = send
        self.is_sent = False

    def callback_for(self, rows: list[PendingGroup]) -> Callable[[Reason], None]:
        """Return a callback that stores a wait reason in these rows.

        The callback also sends the reply if no other lookup is outstanding.
        """

        def set_reason(reason: Reason) -> None:
            for row in rows:
                row.reason, row.wait_kind = reason.text, reason.how
            self._missing -= 1
            if not self._missing:
                self.send()

        return set_reason

    def send(self) -> None:
        """Send the reply, unless it has been sent."""
        if not self.is_sent:
            self.is_sent = True
            self._send()
