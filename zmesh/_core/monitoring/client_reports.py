"""What a client says of its own to those that watch: tasks and calls without a result, why they wait, its actors.

Tasks that wait for the same thing are one row with a count. The reason is that of the first of them: others are asked
for it, as `zmesh.explain` does, but only while something watches.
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

COUNTED_MAX = 10_000  # tasks of a queue; the functions of a longer one are estimated by its two ends
EXPLAINED_MAX = 8  # reasons that others are asked for, at one look
REASON_S = 3.0  # so long a reason counts
ANSWER_S = 0.6  # reasons that take longer are left out
LISTED_MAX = 100_000  # tasks looked at for those that pass a filter
_WANTED = {
    "": (WAITING, QUEUED, LEASED),
    "WAITING": (WAITING,),
    "QUEUED": (QUEUED, LEASED),
    "RUNNING": (LEASED,),
}
STATES = {WAITING: "WAITING", QUEUED: "QUEUED", LEASED: "SENT"}  # a worker has those that are sent, and may run them


class ClientReports:
    """What one client answers.

    Args:
        failures: what its tasks failed with that never ran.
        process: answers what only the process itself knows.
        running: the calls of actors that run in this process.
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
        self._known: dict[Any, tuple[float, Reason]] = {}  # {what waits: (when it was told, why)}

    def looked(self, peer: PeerID, look: Look, now: float) -> None:
        """Something watches: answer, at once or when the reasons are known."""
        rows: list[Row] = []
        more = 0
        asked = look.filters.get("object", b"")
        if "why" in look.what and asked[:PEER_ID_BYTES] == self.me:
            rows = self._next(asked)
            self._explain(
                asked, lambda one, at: self.send(peer, Seen(look.request, [["why", one.text, one.how], *rows])), now
            )
            return
        if "actor" in look.what:
            rows += self._own_actors()
        if "origin" in look.what:
            rows += self._origins(look.filters.get("tasks", b""))
        if "profile" in look.what:
            self._process.profile(look.filters, lambda found: self.send(peer, Seen(look.request, found)))
            return
        if "debug" in look.what:
            rows += self._process.debug(look.filters)
        if "metric" in look.what:
            rows += self._process.metrics()
        if "told" in look.what:
            rows += self._process.told()
        if "failure" in look.what:
            rows += self._failures.failures(self.me)
        if "task" in look.what:
            others = [*self._failures.tasks(self.me), *map(self._running_row, self._running())]
            rows += [row for row in others if _is_asked_for(row, look.filters)]
            wanted = self._wanted(look.filters)
            found = list(islice(wanted, look.limit))
            rows += map(self._row, found)
            if len(found) == look.limit:
                more = sum(1 for _ in wanted) if look.filters else self._tasks.open - len(found)
        waiting = self._waiting() if "open" in look.what else {}
        if not waiting:
            self._effects.append(Send(peer, Seen(look.request, rows, more)))
            return
        _Answer(self, peer, look.request, rows, more, waiting, now)

    def _explain(self, oid: ObjectID, then: Callable[[Reason, float], None], now: float) -> None:
        """Find out what an own object or actor waits for."""
        _, seq, index = split_object_id(oid)
        task = next((task for task in self._open() if task.seq == seq), None) if not index else None
        if task is None:
            self._reasons.explain_own(oid, then, now)
        else:
            self._reasons.explain(task, then, now)

    def _next(self, oid: ObjectID) -> list[Row]:
        """Return a row for each function of own tasks that wait for a result of the task that makes an object."""
        seq = split_object_id(oid)[1]
        waiting = [
            task for task in self._tasks.waiting() if task.inputs and any(one.seq == seq for one in task.inputs.deps)
        ]
        return [["next", row[1], row[3], (row[8], row[9])] for row in self._grouped(waiting, "WAITING", "")]

    # Groups of what waits.

    def _waiting(self) -> dict[Any, tuple[Task | None, list[Row]]]:
        """Return {what they wait for: (one task to ask about, the rows that its reason is for)}."""
        found: dict[Any, tuple[Task | None, list[Row]]] = {}
        for queue in self._victim.queues.values():
            sent = [task for thief in queue.thieves.values() for task in thief.leased.values()]
            rows = self._grouped(sent, "SENT", Victim.describe(queue.shape))
            if queue.count:
                first = self._first(queue)
                name = first.spec.name if first is not None else ""
                found["queue", queue.key, name] = (first, self._queued(queue))
            if rows:
                found["sent", queue.key] = (None, rows)
        for actor in self._actors.known.values():
            calls = [call for call in actor.queue if call.state == QUEUED]
            if calls or actor.sent:
                needs, first = f"actor {actor.name}", next(iter([*actor.sent.values(), *calls]))
                rows = self._grouped(actor.sent.values(), "SENT", needs) + self._grouped(calls, "QUEUED", needs)
                found["actor", actor.oid] = (first, rows)
        waiting = self._tasks.waiting()
        for row in self._grouped(waiting, "WAITING", "its arguments"):
            found["arguments", row[1]] = (next(task for task in waiting if task.seq == row[9]), [row])
        for call in self._running():
            row = ["open", call.spec.name, "RUNNING", 1, "", "", 0, call.started, call.victim, call.seq, 0.0]
            found.setdefault(("running", call.spec.name), (None, []))[1].append(row)
        return found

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
            looked_at = level if len(level) <= COUNTED_MAX else [*islice(level, half), *islice(reversed(level), half)]
            some = self._grouped((task for task in looked_at if task.state == QUEUED), "QUEUED", needs)
            if len(level) > COUNTED_MAX:
                for row in some:
                    row[3], row[10] = round(row[3] * len(level) / COUNTED_MAX), row[10] * len(level) / COUNTED_MAX
            rows += some
        return rows

    def _grouped(self, tasks: Iterable[Task], state: str, needs: str) -> list[Row]:
        """Return a row for each function that these tasks are of."""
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

    def _wanted(self, filters: dict[str, Any]) -> Iterator[Task]:
        """Yield the tasks without a result that pass the filters: of all if one is asked for, else of LISTED_MAX."""
        wanted, function = filters.get("task"), filters.get("function", "")
        states = _WANTED.get(str(filters.get("state", "")), ())
        for task in self._open() if wanted else islice(self._open(), LISTED_MAX):
            if type(task) is Creation and task.actor.peer:
                continue  # the actor lives, and is in the list of actors
            this = wanted is None or self.me + task.seq.to_bytes(8, "big") == wanted
            if this and is_of(task.spec.name, function) and task.state in states:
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
        """Return a row for a call of the actor in this process; its caller has another."""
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
        """Return when own tasks were submitted, and where their functions were called first.

        Args:
            tasks: owner and seq of each, 24 bytes.
        """
        found: list[Row] = []
        for at in range(0, len(tasks), 24):
            if tasks[at : at + 16] == self.me:
                seq = int.from_bytes(tasks[at + 16 : at + 24], "big")
                found.append(["origin", (self.me, seq), self._times.of(seq)])
        if found:
            found += [["call", self.me, spec.name, spec.made_at] for spec in self._specs.values() if spec.made_at]
        return found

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
        """Find out what a task waits for, and call `then`, maybe at once."""
        known = self._known.get(key)
        if known is not None and now - known[0] < REASON_S:
            then(known[1])
            return

        def told(reason: Reason, at: float) -> None:
            if len(self._known) > EXPLAINED_MAX * 8:
                self._known.clear()
            self._known[key] = at, reason
            then(reason)

        self._reasons.explain(task, told, now)

    def send(self, peer: PeerID, answer: Seen) -> None:
        """Answer."""
        self._effects.append(Send(peer, answer))

    def later(self, when: float, then: Callable[[float], None]) -> int:
        """Set a timer."""
        return self._timers.set(when, then)


def _is_asked_for(row: Row, filters: dict[str, Any]) -> bool:
    """Return whether the row of one task is of the task and the function that are asked for."""
    (owner, seq), name = row[1], row[3]
    return filters.get("task") in (None, owner + seq.to_bytes(8, "big")) and is_of(name, filters.get("function", ""))


class _Answer:
    """One answer that waits for reasons."""

    def __init__(
        self,
        answers: ClientReports,
        peer: PeerID,
        request: int,
        rows: list[Row],
        more: int,
        waiting: dict[Any, tuple[Task | None, list[Row]]],
        now: float,
    ) -> None:
        self._answers, self._peer, self._request, self._rows, self._more = answers, peer, request, rows, more
        self._sent = False
        self._rows += [row for _, some in waiting.values() for row in some]
        asked = [(key, task, some) for key, (task, some) in waiting.items() if task is not None]
        asked.sort(key=lambda one: -sum(row[3] for row in one[2]))
        asked = asked[:EXPLAINED_MAX]
        self._open = len(asked) + 1
        for key, task, some in asked:
            answers.reason(key, task, lambda reason, some=some: self._take(some, reason), now)  # type: ignore[misc]
        self._done()
        if not self._sent:
            answers.later(now + ANSWER_S, lambda then: self._send())

    def _take(self, rows: list[Row], reason: Reason) -> None:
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
            self._answers.send(self._peer, Seen(self._request, self._rows, self._more))
