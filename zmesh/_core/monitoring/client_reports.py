"""A client's replies to monitoring queries: its pending tasks and calls, why they wait, and its actors.

Tasks that wait for the same thing form one row with a count. The row shows the reason for its first task. Finding that
reason may involve other processes, as in `zmesh.explain`, so it is done only in response to a query.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

from zmesh._core.actors.caller import ActorCalls
from zmesh._core.effects import Effect, Send
from zmesh._core.monitoring.own_failures import OwnFailures
from zmesh._core.monitoring.process_calls import ProcessCalls
from zmesh._core.monitoring.rows import Row
from zmesh._core.monitoring.submission_times import SubmissionTimes
from zmesh._core.records import LEASED, QUEUED, RESOLVED, WAITING, Actor, Creation, MethodCall, Specs, Task, TaskQueue
from zmesh._core.tasks.execution import Running
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.victim import Victim
from zmesh._core.timers import Timers
from zmesh._core.waiting.reasons import Reason, Reasons
from zmesh._wire.ids import PEER_ID_BYTES, ObjectID, PeerID, split_object_id
from zmesh._wire.messages.monitoring import Look, Seen
from zmesh._wire.runs import is_of

COUNTED_MAX = 10_000  # tasks counted per queue; counts for a longer queue are extrapolated from its two ends
EXPLAINED_MAX = 8  # groups of tasks whose reason is looked up, per query
REASON_TTL_S = 3.0  # how long a reason is cached
ANSWER_S = 0.6  # reasons that take longer to find are omitted from the reply
LISTED_MAX = 100_000  # tasks scanned for matches with a filter
_WANTED = {
    "": (WAITING, QUEUED, LEASED),
    "WAITING": (WAITING,),
    "QUEUED": (QUEUED, LEASED),
    "RUNNING": (LEASED,),
}
STATES = {WAITING: "WAITING", QUEUED: "QUEUED", LEASED: "SENT"}  # SENT tasks are at a worker, and may be running


class ClientReports:
    """Builds one client's replies to monitoring queries.

    Args:
        failures: the errors of the client's tasks that never ran.
        process: provides the data that only the runtime has.
        running: returns the actor calls that are running in this process.
    """

    def __init__(
        self,
        me: PeerID,
        effects: list[Effect],
        timers: Timers,
        *,
        tasks: OwnedTasks,
        victim: Victim,
        actors: ActorCalls,
        reasons: Reasons,
        times: SubmissionTimes,
        specs: Specs,
        failures: OwnFailures,
        process: ProcessCalls,
        running: Callable[[], Iterable[Running]],
    ) -> None:
        self.me = me
        self._effects = effects
        self._timers = timers
        self._tasks = tasks
        self._victim = victim
        self._actors = actors
        self._reasons = reasons
        self._times = times
        self._specs = specs
        self._failures = failures
        self._process = process
        self._running = running
        self._cached_reasons: dict[Any, tuple[float, Reason]] = {}  # {group of waiting tasks: (time, reason)}

    def looked(self, peer: PeerID, query: Look, now: float) -> None:
        """Reply to a query, immediately or once the reasons for waiting tasks are known."""
        rows: list[Row] = []
        more = 0
        oid = query.filters.get("object", b"")
        if "why" in query.what and oid[:PEER_ID_BYTES] == self.me:
            rows = self._dependents(oid)
            self._explain(
                oid,
                lambda reason, at: self.send(peer, Seen(query.request, [["why", reason.text, reason.how], *rows])),
                now,
            )
            return
        if "actor" in query.what:
            rows += self._own_actors()
        if "origin" in query.what:
            rows += self._origins(query.filters.get("tasks", b""))
        if "profile" in query.what:
            self._process.profile(query.filters, lambda samples: self.send(peer, Seen(query.request, samples)))
            return
        if "debug" in query.what:
            rows += self._process.debug(query.filters)
        if "metric" in query.what:
            rows += self._process.metrics()
        if "told" in query.what:
            rows += self._process.told()
        if "failure" in query.what:
            rows += self._failures.failures(self.me)
        if "task" in query.what:
            others = [*self._failures.tasks(self.me), *map(self._running_row, self._running())]
            rows += [row for row in others if _matches_filters(row, query.filters)]
            matching = self._matching_tasks(query.filters)
            listed = list(islice(matching, query.limit))
            rows += map(self._row, listed)
            if len(listed) == query.limit:
                more = sum(1 for _ in matching) if query.filters else self._tasks.open - len(listed)
        waiting = self._waiting() if "open" in query.what else {}
        if not waiting:
            self._effects.append(Send(peer, Seen(query.request, rows, more)))
            return
        _PendingReply(self, peer, query.request, rows, more, waiting, now)

    def _explain(self, oid: ObjectID, then: Callable[[Reason, float], None], now: float) -> None:
        """Determine what an object or actor that this client owns is waiting for."""
        _, seq, index = split_object_id(oid)
        task = next((task for task in self._open() if task.seq == seq), None) if not index else None
        if task is None:
            self._reasons.explain_own(oid, then, now)
        else:
            self._reasons.explain(task, then, now)

    def _dependents(self, oid: ObjectID) -> list[Row]:
        """Return the waiting tasks that depend on the task that produces `oid`, as one row per function."""
        seq = split_object_id(oid)[1]
        waiting = [
            task for task in self._tasks.waiting() if task.inputs and any(dep.seq == seq for dep in task.inputs.deps)
        ]
        return [["next", row[1], row[3], (row[8], row[9])] for row in self._grouped(waiting, "WAITING", "")]

    # Groups of pending tasks.

    def _waiting(self) -> dict[Any, tuple[Task | None, list[Row]]]:
        """Return {what the tasks wait for: (a representative task, the rows that its reason applies to)}."""
        groups: dict[Any, tuple[Task | None, list[Row]]] = {}
        for queue in self._victim.queues.values():
            sent = [task for thief in queue.thieves.values() for task in thief.leased.values()]
            rows = self._grouped(sent, "SENT", Victim.describe(queue.shape))
            if queue.count:
                first = self._first(queue)
                name = first.spec.name if first is not None else ""
                groups["queue", queue.key, name] = (first, self._queued(queue))
            if rows:
                groups["sent", queue.key] = (None, rows)
        for actor in self._actors.known.values():
            calls = [call for call in actor.queue if call.state == QUEUED]
            if calls or actor.sent:
                needs, first = f"actor {actor.name}", next(iter([*actor.sent.values(), *calls]))
                rows = self._grouped(actor.sent.values(), "SENT", needs) + self._grouped(calls, "QUEUED", needs)
                groups["actor", actor.oid] = (first, rows)
        waiting = self._tasks.waiting()
        for row in self._grouped(waiting, "WAITING", "its arguments"):
            groups["arguments", row[1]] = (next(task for task in waiting if task.seq == row[9]), [row])
        for call in self._running():
            row = ["open", call.spec.name, "RUNNING", 1, "", "", 0, call.started, call.victim, call.seq, 0.0]
            groups.setdefault(("running", call.spec.name), (None, []))[1].append(row)
        return groups

    @staticmethod
    def _first(queue: TaskQueue) -> Task | None:
        queued = (task for priority in queue.order for task in queue.levels[priority] if task.state == QUEUED)
        return next(queued, None)

    def _queued(self, queue: TaskQueue) -> list[Row]:
        """Return a row for each function in a queue."""
        needs = Victim.describe(queue.shape)
        half = COUNTED_MAX // 2
        rows: list[Row] = []
        for level in queue.levels.values():
            sample = level if len(level) <= COUNTED_MAX else [*islice(level, half), *islice(reversed(level), half)]
            level_rows = self._grouped((task for task in sample if task.state == QUEUED), "QUEUED", needs)
            if len(level) > COUNTED_MAX:
                for row in level_rows:
                    row[3], row[10] = round(row[3] * len(level) / COUNTED_MAX), row[10] * len(level) / COUNTED_MAX
            rows += level_rows
        return rows

    def _grouped(self, tasks: Iterable[Task], state: str, needs: str) -> list[Row]:
        """Group tasks by function, and return one row for each."""
        counts: dict[Any, int] = {}
        firsts: dict[Any, Task] = {}
        for task in tasks:
            spec = task.spec
            if spec in counts:
                counts[spec] += 1
            else:
                counts[spec] = 1
                firsts[spec] = task
        return [
            [
                "open",
                spec.name,
                state,
                count,
                needs,
                "",
                0,
                self._times.of(firsts[spec].seq),
                self.me,
                firsts[spec].seq,
                count * (spec.peak_s or 0.0),
            ]
            for spec, count in counts.items()
        ]

    # Single tasks.

    def _matching_tasks(self, filters: dict[str, Any]) -> Iterator[Task]:
        """Yield the pending tasks that match the filters. Scans at most LISTED_MAX, unless filtering by task ID."""
        task_id, function = filters.get("task"), filters.get("function", "")
        states = _WANTED.get(str(filters.get("state", "")), ())
        for task in self._open() if task_id else islice(self._open(), LISTED_MAX):
            if type(task) is Creation and task.actor.peer:
                continue  # the actor is alive, and is listed with the actors
            id_matches = task_id is None or self.me + task.seq.to_bytes(8, "big") == task_id
            if id_matches and is_of(task.spec.name, function) and task.state in states:
                yield task

    def _open(self) -> Iterator[Task]:
        for thief in self._victim.thieves.values():
            yield from thief.leased.values()
        for queue in self._victim.queues.values():
            for level in queue.levels.values():
                yield from (task for task in level if task.state == QUEUED)
        yield from self._actors.unresolved()
        yield from self._tasks.waiting()

    def _row(self, task: Task) -> Row:
        actor = task.actor.oid if isinstance(task, MethodCall | Creation) else b""
        worker = task.thief.peer if task.thief is not None and task.state == LEASED else b""
        why = "" if task.state == LEASED else self._reasons.of(task)
        since, made_at = self._times.of(task.seq), task.spec.made_at
        origin = self.me, task.seq
        return [
            "task",
            origin,
            task.attempt,
            task.spec.name,
            STATES[task.state],
            since,
            why,
            task.parent or (),
            actor,
            made_at,
            worker,
        ]

    def _running_row(self, call: Running) -> Row:
        """Return a row for an actor call that is running in this process. The caller reports a row for it too."""
        return [
            "task",
            (call.victim, call.seq),
            call.attempt,
            call.spec.name,
            "RUNNING",
            call.started,
            "",
            (),
            b"",
            "",
            self.me,
        ]

    def _origins(self, tasks: bytes) -> list[Row]:
        """Return the submission times of this client's tasks, and the first call site of each function.

        Args:
            tasks: concatenated task IDs, each 24 bytes of owner and seq.
        """
        rows: list[Row] = []
        for offset in range(0, len(tasks), 24):
            if tasks[offset : offset + 16] == self.me:
                seq = int.from_bytes(tasks[offset + 16 : offset + 24], "big")
                rows.append(["origin", (self.me, seq), self._times.of(seq)])
        if rows:
            rows += [["call", self.me, spec.name, spec.made_at] for spec in self._specs.values() if spec.made_at]
        return rows

    # Actors.

    def _own_actors(self) -> list[Row]:
        return [self._actor_row(actor) for actor in self._actors.known.values() if actor.creation is not None]

    @staticmethod
    def _actor_row(actor: Actor) -> Row:
        creation = actor.creation
        assert creation is not None
        why = ""
        if actor.failure is not None or creation.state == RESOLVED:
            state = "DEAD"
            why = str(actor.failure[1][1]) if actor.failure is not None else ""
        elif actor.peer:
            state = "ALIVE"
        else:
            state = "RESTARTING" if creation.attempt else "PENDING_CREATION"
        return ["actor", actor.oid, actor.name, actor.called, state, actor.peer, creation.attempt, actor.open, why]

    # Reasons.

    def reason(self, key: Any, task: Task, then: Callable[[Reason], None], now: float) -> None:
        """Pass the reason why a task is waiting to `then`, possibly before returning."""
        known = self._cached_reasons.get(key)
        if known is not None and now - known[0] < REASON_TTL_S:
            then(known[1])
            return

        def told(reason: Reason, at: float) -> None:
            if len(self._cached_reasons) > EXPLAINED_MAX * 8:
                self._cached_reasons.clear()
            self._cached_reasons[key] = at, reason
            then(reason)

        self._reasons.explain(task, told, now)

    def send(self, peer: PeerID, answer: Seen) -> None:
        """Send a reply."""
        self._effects.append(Send(peer, answer))

    def later(self, when: float, then: Callable[[float], None]) -> int:
        """Set a timer."""
        return self._timers.set(when, then)


def _matches_filters(row: Row, filters: dict[str, Any]) -> bool:
    """Return whether a task's row matches the "task" and "function" filters."""
    (owner, seq), name = row[1], row[3]
    return filters.get("task") in (None, owner + seq.to_bytes(8, "big")) and is_of(name, filters.get("function", ""))


class _PendingReply:
    """A reply that is held back until its reasons are known, or ANSWER_S has passed."""

    def __init__(
        self,
        reports: ClientReports,
        peer: PeerID,
        request: int,
        rows: list[Row],
        more: int,
        waiting: dict[Any, tuple[Task | None, list[Row]]],
        now: float,
    ) -> None:
        self._reports, self._peer, self._request, self._rows, self._more = reports, peer, request, rows, more
        self._sent = False
        self._rows += [row for _, group_rows in waiting.values() for row in group_rows]
        to_explain = [(key, task, group_rows) for key, (task, group_rows) in waiting.items() if task is not None]
        to_explain.sort(key=lambda group: -sum(row[3] for row in group[2]))
        to_explain = to_explain[:EXPLAINED_MAX]
        self._open = len(to_explain) + 1
        for key, task, group_rows in to_explain:
            reports.reason(key, task, lambda reason, group_rows=group_rows: self._set_reason(group_rows, reason), now)  # type: ignore[misc]
        self._done()
        if not self._sent:
            reports.later(now + ANSWER_S, lambda then: self._send())

    def _set_reason(self, rows: list[Row], reason: Reason) -> None:
        for row in rows:
            row[5], row[6] = reason.text, reason.how
        self._done()

    def _done(self) -> None:
        self._open -= 1
        if not self._open:
            self._send()

    def _send(self) -> None:
        if not self._sent:
            self._sent = True
            self._reports.send(self._peer, Seen(self._request, self._rows, self._more))
