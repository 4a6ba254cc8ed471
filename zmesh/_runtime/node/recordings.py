"""The recordings of a node's workers, including those that have exited, for monitoring queries.

It reads memory and asks no process. Runs leave here as their workers wrote them, and the client that asks unpacks them:
the node's loop must not spend its time on that.
"""

import os
from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Any

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._core.monitoring.rows import Row, merge, pick
from zmesh._core.output.lines import Text
from zmesh._core.records import Executing
from zmesh._core.scheduling.workers import SERVING, Worker
from zmesh._runtime.host.machine import memory_bytes
from zmesh._runtime.host.processes import command_of
from zmesh._runtime.monitoring.recorder import TEXT_BYTES_MAX, Recording
from zmesh._runtime.node.history import STEPS, History
from zmesh._runtime.node.job_logs import JobLogs
from zmesh._runtime.worker.blackbox import BlackBoxes
from zmesh._wire.ids import NodeID, PeerID, actor_id
from zmesh._wire.messages.monitoring import Look
from zmesh._wire.runs import (
    CANCELLED,
    DIED,
    FAILED,
    FINISHED,
    FUNCTION_OFFSET,
    OUTCOME_OFFSET,
    RUN,
    RUN_BYTES,
    RUNS,
    error_parts,
    is_of,
)
from zmesh._wire.series import NODE_SERIES_MAX

ENDED_MAX = 64  # workers whose runs are kept after their end; of older ones the counters and failures stay
FAILURES_MAX = 200  # texts of errors in one answer
PAST_FAILURES_MAX = 1000  # kinds of failures of older workers
HISTORY_MAX = 120  # samples of the load in one answer
_STATES = {
    "FINISHED": bytes([FINISHED]),
    "FAILED": bytes([FAILED, DIED]),
    "CANCELLED": bytes([CANCELLED]),
    "RUNNING": bytes([RUNS]),
    # These have no run. But what an owner takes for queued may run by now.
    "QUEUED": bytes([RUNS]),
    "WAITING": bytes([RUNS]),
}
_LAST = 0xFFFF  # number of the function in a run that the node itself has added
_COUNTERS, _FAILURES = ("function", "duration"), "failure"


@dataclass(slots=True)
class _Told:
    """One worker: (node, pid, itself, its job), what it recorded, and its last run if that is not in there."""

    worker: tuple[NodeID, int, PeerID, PeerID]
    recording: Recording
    last: bytes = b""
    function: str = ""  # of that run
    text: str = ""  # of its error


_ERRORS = {"oom": "OutOfMemoryError", "timeout": "TaskTimeoutError"}  # {why a worker was killed: what `get` raises}
_WANTED = ("cancel", "group", "over")  # such deaths are no failures


class Recordings:
    """The recordings of one node. Loop thread only.

    Args:
        workers: returns the living workers.
        logs: what they have printed.
        history: how busy the host was.
        programs: returns those of this host with their pids.
        links: returns how much went to and from other hosts.
    """

    def __init__(
        self,
        node: NodeID,
        boxes: BlackBoxes,
        workers: Callable[[], list[Worker]],
        logs: JobLogs | None = None,
        history: History | None = None,
        programs: Callable[[], dict[PeerID, int]] = dict,
        links: Callable[[], dict[str, int]] = dict,
    ) -> None:
        self._node = node
        self._boxes = boxes
        self._workers = workers
        self._logs = logs
        self._history = history
        self._programs = programs
        self._links = links
        self._started = monotonic()
        self._ended: deque[_Told] = deque()
        self._past: list[Row] = []  # counters and failures of older ones; times are monotonic
        self._past_metrics: list[Row] = []  # of older ones, and of programs that have ended
        self.deaths: dict[str, int] = {}  # {reason: how many workers ended so}

    # Inputs.

    def ended(self, worker: Worker, reason: str, how: str, tail: str, now: float) -> None:
        """A worker was reaped: keep what it wrote, and note the task that it did not finish.

        Args:
            reason: "oom", "timeout", "signal" or "exit"; "cancel", "group" or "over", if that was wanted.
            how: the end of a sentence that says how it ended.
            tail: the last of its stderr.
        """
        told = self._living(worker)
        box = self._boxes.read(worker.slot)
        if box is not None and not box.over:
            since = now if told.recording.actor else box.start_s  # an actor's time is that of its calls
            outcome = CANCELLED if reason in _WANTED else DIED
            told.last = self._run(Executing(box.owner, box.seq, box.attempt, box.job, start_s=since), now, outcome)
            told.function = self._boxes.label(worker.slot)[0]
            if outcome == DIED:
                self.deaths[reason] = self.deaths.get(reason, 0) + 1
                error = _ERRORS.get(reason, "WorkerDiedError")
                how = "ran longer than the timeout= of its task" if reason == "timeout" else how
                told.text = f"{error}\0\0\0worker {worker.pid} {how}\n{tail}"[:TEXT_BYTES_MAX]
        if not (told.last or told.recording.names() or told.recording.series(0.0)):
            return
        told.recording = told.recording.kept()
        self._ended.append(told)
        if len(self._ended) > ENDED_MAX:
            self._forget(self._ended.popleft())

    def printed(self, worker: Worker, stream: int, texts: list[Text], now: float) -> None:
        """A worker has printed lines to stream 1 or 2."""
        if self._logs is not None and worker.job:
            self._logs.add(worker.job, worker.pid, stream, texts, now)

    def keep_metrics(self, rows: list[Row]) -> None:
        """Add the metrics of a process that has ended. Their times are monotonic."""
        if rows:
            self._past_metrics, _ = merge([*self._past_metrics, *rows], NODE_SERIES_MAX)

    def _forget(self, told: _Told) -> None:
        self._past, _ = merge([*self._past, *self._counters(told), *self._failures(told, 0.0)], PAST_FAILURES_MAX)
        self.keep_metrics(told.recording.series(0.0))

    @staticmethod
    def _run(box: Executing, now: float, outcome: int) -> bytes:
        took = max(0.0, now - box.start_s)
        attempt = min(box.attempt, 0xFFFF)
        return RUN.pack(box.owner, box.seq, box.start_s, now, took, 1, 0, _LAST, attempt, outcome, 0, 0)

    # Answers.

    def look(self, look: Look, clock: float, now: float) -> tuple[list[Row], int]:
        """Return rows as in _core/monitoring/rows.py, and how many were left out.

        Args:
            clock: what to add to a time here.
        """
        what, rows, more = list(look.what), [], 0
        living = self._workers()
        told = [*self._ended, *map(self._living, living)]
        if "function" in what:
            past = [list(row) for row in self._past if row[0] in _COUNTERS]
            counted = [*past, *(row for one in told for row in self._counters(one))]
            rows += merge([*counted, *self._running(living)], look.limit)[0]
        if _FAILURES in what:
            past = [[*row[:5], row[5] + clock, row[6] + clock, *row[7:]] for row in self._past if row[0] == _FAILURES]
            found, left = merge([*past, *(row for one in told for row in self._failures(one, clock))], look.limit)
            rows, more = rows + found, more + left
        if "metric" in what:
            past = [[*row[:7], row[7] + clock] for row in self._past_metrics]
            recent = [row for one in told for row in one.recording.series(clock)]
            found, left = merge([*past, *recent], NODE_SERIES_MAX)
            rows, more = rows + found, more + left
        if "runs" in what:
            found, left = self._runs([(one, None) for one in self._ended], look, clock, now)
            also, besides = self._runs([(self._living(one), one) for one in living], look, clock, now)
            found, over = merge(found + also, look.limit)
            rows, more = rows + found, more + left + besides + over
        if "line" in what and self._logs is not None:
            found, left = self._logs.look(look, lambda pid, job: (self._node, pid, bytes(16), job), clock)
            rows, more = rows + found, more + left
        if "host" in what and self._history is not None:
            rows.append(["host", self._node, self._host(self._history, living, clock, now)])
        if "job" in what:
            own = command_of(os.getpid())
            for peer, pid in self._programs().items():
                command = command_of(pid)
                if command != own:  # else it is the owner of detached actors, which the node has forked
                    rows.append(
                        ["job", (self._node, pid, peer, peer), command, max(0.0, _system.started_at(pid) + clock)]
                    )
        if "worker" in what:
            rows += [self._worker(worker, clock) for worker in living]
        return rows, more

    def _living(self, worker: Worker) -> _Told:
        identity = self._node, worker.pid, worker.peer, worker.job or bytes(16)
        return _Told(identity, self._boxes.recorders.reader(worker.slot))

    def _executes(self, worker: Worker) -> Executing | None:
        """Return the task that a worker runs; None if there is none, and for an actor."""
        box = self._boxes.read(worker.slot)
        if box is None or box.over or worker.state == SERVING:
            return None
        return Executing(box.owner, box.seq, box.attempt, box.job, start_s=box.start_s)

    def _running(self, living: list[Worker]) -> list[Row]:
        names = [self._boxes.label(worker.slot)[0] for worker in living if self._executes(worker) is not None]
        return [["function", name, 0, 0, 0, 0, 0.0, 0.0, 1] for name in names]

    def _counters(self, told: _Told) -> list[Row]:
        counters, histogram = told.recording.counters()
        rows: list[Row] = [
            ["function", name, one.runs, one.failed, one.cancelled, one.died, one.seconds, one.longest_s, 0]
            for name, one in counters.items()
        ]
        if told.last:
            seconds, ends = RUN.unpack(told.last)[4], [0, 1] if told.text else [1, 0]
            rows.append(["function", told.function, 1, 0, *ends, seconds, seconds, 0])
        return [*rows, ["duration", histogram]]

    def _failures(self, told: _Told, clock: float) -> list[Row]:
        rows: list[Row] = []
        for one in told.recording.failures():
            kind, where, _, text = error_parts(one.text)
            first, last = one.first_s + clock, one.last_s + clock
            rows.append(
                [_FAILURES, one.function, kind, where, one.count, first, last, [self._node], text, one.owner, one.seq]
            )
        if told.text:
            owner, seq, _, ended, *_ = RUN.unpack(told.last)
            kind, where, _, text = error_parts(told.text)
            when = ended + clock
            rows.append([_FAILURES, told.function, kind, where, 1, when, when, [self._node], text, owner, seq])
        return rows

    def _runs(
        self, some: list[tuple[_Told, Worker | None]], look: Look, clock: float, now: float
    ) -> tuple[list[Row], int]:
        """Return a row for each worker that has runs which pass the filters."""
        filters, rows, more = look.filters, [], 0
        outcomes = _STATES.get(str(filters.get("state", "")), b"")
        task, function, pid = filters.get("task", b""), filters.get("function", ""), filters.get("pid", 0)
        task = task[:16] + task[:15:-1] if type(task) is bytes else b""  # here the lowest byte of seq goes first
        for told, worker in some:
            if (pid and told.worker[1] != pid) or filters.get("job", told.worker[3]) != told.worker[3]:
                continue
            if "actor" in filters and _actor(told.recording) != filters["actor"]:
                continue
            names = dict(enumerate(told.recording.names()))
            data, name = told.recording.runs(look.since - clock) + told.last, told.function
            running = self._executes(worker) if worker is not None else None
            if running is not None and worker is not None:
                data += self._run(running, now, RUNS)
                name = self._boxes.label(worker.slot)[0]
            names[_LAST] = name
            if function:
                parts = [
                    pick(data, look.limit, outcomes=outcomes, function=number, task=task)
                    for number, known in names.items()
                    if is_of(known, function)
                ]
            else:
                parts = [pick(data, look.limit, outcomes=outcomes, task=task)]
            more += sum(left for _, left in parts)
            data = b"".join(part for part, _ in parts)
            if data:
                used = zip(data[FUNCTION_OFFSET::RUN_BYTES], data[FUNCTION_OFFSET + 1 :: RUN_BYTES], strict=True)
                shown = {low | high << 8: "" for low, high in dict.fromkeys(used)}
                shown = {number: names.get(number, "") for number in shown}
                rows.append(["runs", told.worker, _actor(told.recording), clock, shown, data, self._texts(told, data)])
        return rows, more

    @staticmethod
    def _texts(told: _Told, data: bytes) -> dict[int, str]:
        """Return the texts of the errors of some runs, by what the runs say where they are; 0 is of the last one."""
        found: dict[int, str] = {}
        column = data[OUTCOME_OFFSET::RUN_BYTES]
        at = column.rfind(FAILED)
        while at >= 0 and len(found) < FAILURES_MAX:
            where = RUN.unpack_from(data, at * RUN_BYTES)[6]
            found[where] = told.recording.text(where)
            at = column.rfind(FAILED, 0, at)
        return found | ({0: told.text} if told.text and DIED in column else {})

    def _host(self, history: History, living: list[Worker], clock: float, now: float) -> dict[str, Any]:
        """Return what is known of this host."""
        runs = any(self._executes(worker) is not None or worker.state == SERVING for worker in living)
        ends = [told.recording.last_s for told in [*self._ended, *map(self._living, living)]]
        return {
            "now": history.now(now),
            "memory": memory_bytes(),
            "since": self._started + clock,
            "idle": None if runs else max([self._started, *ends]) + clock,
            "step_s": STEPS[0][0],
            "history": history.last(STEPS[0][0], HISTORY_MAX),
            "deaths": self.deaths,
            **self._links(),
        }

    def _worker(self, worker: Worker, clock: float) -> Row:
        box = self._boxes.read(worker.slot)
        runs = box is not None and not box.over
        task = (box.owner, box.seq) if box is not None and runs else ()
        since = clock + (box.start_s if box is not None and runs else worker.idle_s or worker.attached_s)
        state = worker.state if worker.booking is None or not worker.booking.blocked else "blocked"
        name, identity = (
            self._boxes.label(worker.slot)[0],
            (self._node, worker.pid, worker.peer, worker.job or bytes(16)),
        )
        return ["worker", identity, state, name, task, max(0.0, since), _system.anonymous_bytes(worker.pid)]


def _actor(recording: Recording) -> bytes:
    found = recording.actor
    return b"" if found is None else actor_id(*found)
