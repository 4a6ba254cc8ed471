"""Answers monitoring queries, using the task history and metrics recorded by a node's live and exited workers.

The node reads these recordings from shared memory, without involving the workers. Task runs are sent in the binary form
in which they were recorded. The requester decodes them, because decoding would take too long in the node's event loop.
"""

import os
from collections import deque
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Any

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._core.monitoring.rows import merge, pick
from zmesh._core.records import Executing
from zmesh._core.scheduling.workers import SERVING, Worker
from zmesh._runtime.host.capacity import memory_bytes
from zmesh._runtime.host.processes import command_of
from zmesh._runtime.monitoring.cpu_times import cpu_s_of
from zmesh._runtime.monitoring.recorder import TEXT_BYTES_MAX, Failure, Recording
from zmesh._runtime.node.history import SAMPLE_INTERVAL_S, History
from zmesh._runtime.node.job_logs import JobLogs, Lines
from zmesh._runtime.node.kept_rows import KeptRows
from zmesh._runtime.worker.blackbox import BlackBoxes
from zmesh._wire.ids import NodeID, PeerID, actor_id
from zmesh._wire.messages.monitoring import Query
from zmesh._wire.rows import (
    DriverInfo,
    DurationHistogram,
    FailureGroup,
    FunctionStats,
    HostInfo,
    LogChunk,
    MetricSample,
    ProcessIdentity,
    Row,
    Run,
    WorkerInfo,
    WorkerRuns,
    of_type,
    run_at,
    unpack_rows,
)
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
    cpu_permille,
    error_parts,
    matches_function,
    reason_of,
)
from zmesh._wire.series import NODE_SERIES_MAX

# Task history is kept for this many exited workers. For workers that exited earlier, only counters, failures and
# metrics are kept.
ENDED_MAX = 64
ERRORS_MAX = 200  # maximum number of tracebacks per worker in a query reply
PAST_FAILURES_MAX = 1000  # maximum number of distinct failures kept from workers whose task history was evicted
MEASURED_S = 0.5  # a task that has run for a shorter time counts as busy, since measuring takes a while
HISTORY_MAX = 120  # maximum number of host load samples in a query reply
_OUTCOMES_BY_STATE = {
    "FINISHED": bytes([FINISHED]),
    "FAILED": bytes([FAILED, DIED]),
    "CANCELLED": bytes([CANCELLED]),
    "RUNNING": bytes([RUNS]),
    # Queued and waiting tasks have no recorded run. Match running tasks instead, because a task may have started after
    # its owner reported it as queued.
    "QUEUED": bytes([RUNS]),
    "WAITING": bytes([RUNS]),
}
# Stands in for the function index of a running or interrupted task. A worker records a run only when it ends, so the
# node builds the entry for such a task from the worker's shared-memory status record.
_UNRECORDED_FUNCTION = 0xFFFF
_TASK_ID_BYTES = 24
# Maps the reason for killing a worker to the name of the exception that `get` raises.
_ERRORS = {"oom": "OutOfMemoryError", "timeout": "TaskTimeoutError"}
# Reasons for killing a worker that do not count as failures: its task was cancelled, its placement group was removed,
# or its job ended.
_INTENDED_KILLS = ("cancel", "group", "over")


@dataclass(slots=True)
class _WorkerRecord:
    """A worker's recorded task history. If the worker exited during a task, the record also describes that task."""

    identity: ProcessIdentity
    recording: Recording
    interrupted: Run | None = None
    interrupted_function: str = ""
    death_error: str = ""  # in the format of `error_parts`; empty if the worker was killed on purpose


class Recordings:
    """The monitoring data of one node: task history, failures, metrics and logs. Event loop thread only.

    Args:
        workers: Returns the live workers.
        logs: The workers' output.
        history: The host's load over time.
        programs: Returns the pids of this host's drivers, by PeerID.
        links: Returns the counters of traffic to and from other hosts.
    """

    def __init__(
        self,
        node: NodeID,
        boxes: BlackBoxes,
        workers: Callable[[], list[Worker]],
        logs: JobLogs | None = None,
        history: History | None = None,
        programs: Callable[[], dict[PeerID, int]] = dict,
        links: Callable[[], dict[str, Any]] = dict,
    ) -> None:
        self._node = node
        self._boxes = boxes
        self._workers = workers
        self._logs = logs
        self._history = history
        self._programs = programs
        self._links = links
        self._started = monotonic()
        self._ended: deque[_WorkerRecord] = deque()
        # Counters and failures of the workers evicted from `_ended`. Their timestamps are monotonic.
        self._past: list[Row] = []
        self._past_metrics: list[Row] = []  # metrics of workers evicted from `_ended`, and of drivers that have exited
        self._kept = KeptRows()
        self.deaths: dict[str, int] = {}  # numbers of workers that died during a task, by reason

    # Inputs.

    def ended(self, worker: Worker, reason: str, how: str, tail: str, now: float, cpu_s: float | None = None) -> None:
        """Save an exited worker's task history, and record the task that it did not finish.

        Args:
            reason: "oom", "timeout", "signal", "exit", or one of _INTENDED_KILLS.
            how: A description of the exit, which completes the sentence "worker PID ...".
            tail: The end of the worker's stderr.
            cpu_s: The worker's CPU time. If it is unknown, the unfinished task counts as busy.
        """
        record = self._record_of(worker)
        box = self._boxes.read(worker.slot)
        is_stopped_actor = reason in _INTENDED_KILLS and record.recording.actor
        # A cancelled task is interrupted too, so the kill may find it finished but not yet recorded.
        is_over = box is not None and box.finished and (reason != "cancel" or record.recording.last_s > box.start_s)
        if box is not None and not (is_over or is_stopped_actor or self._is_own_work(worker)):
            # Do not count an actor's lifetime as run time, because its method calls are timed separately.
            since = now if record.recording.actor else box.start_s
            outcome = CANCELLED if reason in _INTENDED_KILLS else DIED
            run = self._run(Executing(box.owner, box.seq, box.attempt, box.job, start_s=since), now, outcome)
            if cpu_s is not None:
                run = run._replace(cpu_permille=cpu_permille(cpu_s - record.recording.cpu_s, run.busy_s))
            record.interrupted = run
            record.interrupted_function = self._function_of(worker)
            if outcome == DIED:
                self.deaths[reason] = self.deaths.get(reason, 0) + 1
                error = _ERRORS.get(reason, "WorkerDiedError")
                how = "ran longer than the timeout= of its task" if reason == "timeout" else how
                message = f"worker {worker.pid} {how}\n{tail}"
                record.death_error = f"{error}\0\0{reason_of(message)}\0\0{message}"[:TEXT_BYTES_MAX]
        if not (record.interrupted or record.recording.names() or record.recording.series(0.0)):
            return
        record.recording = record.recording.snapshot()
        self._ended.append(record)
        if len(self._ended) > ENDED_MAX:
            self._evict(self._ended.popleft())

    def printed(self, worker: Worker, stream: int, texts: list[Lines], now: float) -> None:
        """Store lines that a worker has printed to stdout (1) or stderr (2)."""
        if self._logs is not None and worker.job:
            actor = _actor(self._boxes.recorders.reader(worker.slot))
            self._logs.add(worker.job, worker.pid, actor[:_TASK_ID_BYTES], stream, texts, now)

    def keep(self, packed: list[Any], now: float) -> None:
        """Keep the rows of a Keep message."""
        rows = unpack_rows(packed)
        self._keep_samples(of_type(MetricSample, rows))
        if totals := self._kept.add(rows, self._node, now):
            self._past, _ = merge([*self._past, *totals], PAST_FAILURES_MAX)

    def _keep_samples(self, rows: Sequence[Row]) -> None:
        if rows:
            self._past_metrics, _ = merge([*self._past_metrics, *rows], NODE_SERIES_MAX)

    def _evict(self, record: _WorkerRecord) -> None:
        self._past, _ = merge([*self._past, *self._counters(record), *self._failures(record, 0.0)], PAST_FAILURES_MAX)
        self._keep_samples(record.recording.series(0.0))

    @staticmethod
    def _run(box: Executing, now: float, outcome: int) -> Run:
        busy_s = max(0.0, now - box.start_s)
        attempt = min(box.attempt, 0xFFFF)
        return Run(
            box.owner,
            box.seq,
            box.start_s,
            now,
            busy_s,
            function=_UNRECORDED_FUNCTION,
            attempt=attempt,
            outcome=outcome,
        )

    # Queries.

    def query(self, query: Query, clock: float, now: float) -> tuple[list[Row], int]:
        """Return the rows that a query asks for, and the number of rows omitted because of limits.

        Args:
            clock: The offset from this host's monotonic time to the requester's clock.
        """
        rows, more = self._kept.query(query, clock)
        workers = self._workers()
        records = [*self._ended, *map(self._record_of, workers)]
        if FunctionStats.KIND in query.what:
            past = [row for row in self._past if not isinstance(row, FailureGroup)]
            recent = [row for record in records for row in self._counters(record)]
            merged, _ = merge([*past, *recent, *self._running(workers)], query.limit)
            rows += merged
        if FailureGroup.KIND in query.what:
            past = [row.shifted(clock) for row in of_type(FailureGroup, self._past)]
            recent = [row for record in records for row in self._failures(record, clock)]
            merged, omitted = merge([*past, *recent], query.limit)
            rows, more = rows + merged, more + omitted
        if MetricSample.KIND in query.what:
            past = [row.shifted(clock) for row in self._past_metrics]
            recent = [row for record in records for row in record.recording.series(clock)]
            merged, omitted = merge([*past, *recent], NODE_SERIES_MAX)
            rows, more = rows + merged, more + omitted
        if WorkerRuns.KIND in query.what:
            merged, omitted = self._runs(workers, query, clock, now)
            rows, more = rows + merged, more + omitted
        if LogChunk.KIND in query.what and self._logs is not None:
            chunks, omitted = self._logs.query(
                query, lambda pid, job: ProcessIdentity(self._node, pid, bytes(16), job), clock
            )
            rows, more = [*rows, *chunks], more + omitted
        if HostInfo.KIND in query.what and self._history is not None:
            rows.append(HostInfo(self._node, self._host(self._history, workers, clock, now)))
        if DriverInfo.KIND in query.what:
            rows += self._drivers(clock)
        if WorkerInfo.KIND in query.what:
            rows += [self._worker(worker, clock) for worker in workers]
        return rows, more

    def _drivers(self, clock: float) -> list[DriverInfo]:
        rows = []
        node_command = command_of(os.getpid())
        for peer, pid in self._programs().items():
            command = command_of(pid)
            # Skip the process that owns detached actors: it is forked from the node, so it has the same command line.
            if command != node_command:
                started_at = max(0.0, _system.started_at(pid) + clock)
                job = _system.initial_environment(pid).get(b"ZMESH_JOB", b"").decode(errors="replace")
                process = ProcessIdentity(self._node, pid, peer, peer)
                rows.append(DriverInfo(process, command, started_at, job, os.uname().nodename))
        return rows

    def _identity(self, worker: Worker) -> ProcessIdentity:
        return ProcessIdentity(self._node, worker.pid, worker.peer, worker.job or bytes(16))

    def _record_of(self, worker: Worker) -> _WorkerRecord:
        return _WorkerRecord(self._identity(worker), self._boxes.recorders.reader(worker.slot))

    def _function_of(self, worker: Worker) -> str:
        """Return the name of a worker's current or most recent function."""
        return self._boxes.label(worker.slot).function

    def _is_own_work(self, worker: Worker) -> bool:
        return self._boxes.label(worker.slot).is_own_work

    def _current_task(self, worker: Worker) -> Executing | None:
        """Return the user's task that a worker is running, or None if there is none or the worker hosts an actor."""
        box = self._boxes.read(worker.slot)
        if box is None or box.finished or worker.state == SERVING or self._is_own_work(worker):
            return None
        return Executing(box.owner, box.seq, box.attempt, box.job, start_s=box.start_s)

    def _running(self, workers: list[Worker]) -> list[Row]:
        busy = [worker for worker in workers if self._current_task(worker) is not None]
        return [FunctionStats(self._function_of(worker), running=1) for worker in busy]

    def _counters(self, record: _WorkerRecord) -> list[Row]:
        counters, histogram = record.recording.counters()
        rows: list[Row] = [*counters.values()]
        run = record.interrupted
        if run is not None:
            stats = FunctionStats(record.interrupted_function, runs=1, total_s=run.busy_s, longest_s=run.busy_s)
            stats.cancelled, stats.died = int(run.outcome == CANCELLED), int(run.outcome == DIED)
            rows.append(stats)
        return [*rows, DurationHistogram(histogram)]

    def _failures(self, record: _WorkerRecord, clock: float) -> list[Row]:
        failures = record.recording.failures()
        run = record.interrupted
        if run is not None and record.death_error:
            function = record.interrupted_function
            failures.append(Failure(1, run.ended_at, run.ended_at, run.seq, run.owner, function, record.death_error))
        rows: list[Row] = []
        for failure in failures:
            error_type, location, reason, _, traceback = error_parts(failure.text)
            rows.append(
                FailureGroup(
                    failure.function,
                    error_type,
                    location,
                    failure.count,
                    first_at=failure.first_s + clock,
                    last_at=failure.last_s + clock,
                    nodes=[self._node],
                    traceback=traceback,
                    owner=failure.owner,
                    seq=failure.seq,
                    reason=reason,
                )
            )
        return rows

    def _runs(self, workers: list[Worker], query: Query, clock: float, now: float) -> tuple[list[Row], int]:
        """Return the task runs that match a query, and the number of runs omitted.

        The runs are grouped into one row per live or exited worker.
        """
        sources: list[tuple[_WorkerRecord, Worker | None]] = [(record, None) for record in self._ended]
        sources += [(self._record_of(worker), worker) for worker in workers]
        rows, more = [], 0
        for record, worker in sources:
            if not _matches_filters(record, query.filters):
                continue
            names = dict(enumerate(record.recording.names()))
            names[_UNRECORDED_FUNCTION] = record.interrupted_function
            data = record.recording.runs(query.since - clock)
            if record.interrupted is not None and record.interrupted.ended_at > query.since - clock:
                data += RUN.pack(*record.interrupted)
            if worker is not None and (running := self._current_task(worker)) is not None:
                run = self._run(running, now, RUNS)
                if run.busy_s > MEASURED_S:
                    cpu_s = cpu_s_of(worker.pid) - record.recording.cpu_s
                    run = run._replace(cpu_permille=cpu_permille(cpu_s, run.busy_s))
                data += RUN.pack(*run)
                names[_UNRECORDED_FUNCTION] = self._function_of(worker)
            data, omitted = _select_runs(data, names, query)
            more += omitted
            if data:
                used = zip(data[FUNCTION_OFFSET::RUN_BYTES], data[FUNCTION_OFFSET + 1 :: RUN_BYTES], strict=True)
                indexes = [low | high << 8 for low, high in dict.fromkeys(used)]
                functions = {index: names.get(index, "") for index in indexes}
                errors = self._errors(record, data)
                rows.append(WorkerRuns(record.identity, _actor(record.recording), clock, functions, data, errors))
        merged, omitted = merge(rows, query.limit)
        return merged, more + omitted

    @staticmethod
    def _errors(record: _WorkerRecord, data: bytes) -> dict[int, str]:
        """Return the errors of the newest failed runs in `data`, in the format of `WorkerRuns.errors`."""
        errors: dict[int, str] = {}
        outcomes = data[OUTCOME_OFFSET::RUN_BYTES]
        index = outcomes.rfind(FAILED)
        while index >= 0 and len(errors) < ERRORS_MAX:
            position = run_at(data, index).error_position
            errors[position] = record.recording.error_at(position)
            index = outcomes.rfind(FAILED, 0, index)
        return errors | ({0: record.death_error} if record.death_error and DIED in outcomes else {})

    def _host(self, history: History, workers: list[Worker], clock: float, now: float) -> dict[str, Any]:
        """Return the statistics of this host."""
        serving = (worker for worker in workers if worker.state == SERVING and not self._is_own_work(worker))
        is_busy = any(map(self._current_task, workers)) or any(serving)
        ends = [record.recording.last_s for record in [*self._ended, *map(self._record_of, workers)]]
        step_s = SAMPLE_INTERVAL_S
        return {
            "now": history.now(now),
            "memory": memory_bytes(),
            "since": self._started + clock,
            "idle": None if is_busy else max([self._started, *ends]) + clock,
            "step_s": step_s,
            "history": history.last(step_s, HISTORY_MAX),
            "deaths": self.deaths,
            **self._links(),
        }

    def _worker(self, worker: Worker, clock: float) -> WorkerInfo:
        box = self._boxes.read(worker.slot)
        is_busy = box is not None and not box.finished and not self._is_own_work(worker)
        task: tuple[PeerID, int] | tuple[()] = (box.owner, box.seq) if box is not None and is_busy else ()
        since = clock + (box.start_s if box is not None and is_busy else worker.idle_s or worker.attached_s)
        state = worker.state if worker.allocation is None or not worker.allocation.blocked else "blocked"
        private_bytes = _system.anonymous_bytes(worker.pid)
        function = "" if self._is_own_work(worker) else self._function_of(worker)
        actor = _actor(self._boxes.recorders.reader(worker.slot))
        is_internal = bool(actor) and self._is_own_work(worker)
        identity = self._identity(worker)
        return WorkerInfo(identity, state, function, task, max(0.0, since), private_bytes, actor, is_internal)


def _actor(recording: Recording) -> bytes:
    creation = recording.actor
    return b"" if creation is None else actor_id(*creation)


def _matches_filters(record: _WorkerRecord, filters: dict[str, Any]) -> bool:
    """Return whether a worker matches the "pid", "job" and "actor" filters."""
    return (
        filters.get("pid", 0) in (0, record.identity.pid)
        and filters.get("job") in (None, record.identity.job)
        and ("actor" not in filters or _actor(record.recording) == filters["actor"])
    )


def _select_runs(data: bytes, names: dict[int, str], query: Query) -> tuple[bytes, int]:
    """Return the runs that match the "state", "task" and "function" filters, and the number omitted."""
    outcomes = _OUTCOMES_BY_STATE.get(query.filters.get("state", ""), b"")
    task, function = query.filters.get("task", b""), query.filters.get("function", "")
    # Reverse the bytes of the sequence number, which is big-endian in a task ID but little-endian in a run record.
    task = task[:16] + task[:15:-1]
    if not function:
        return pick(data, query.limit, outcomes=outcomes, task=task)
    parts = [
        pick(data, query.limit, outcomes=outcomes, function=index, task=task)
        for index, name in names.items()
        if matches_function(name, function)
    ]
    return b"".join(part for part, _ in parts), sum(omitted for _, omitted in parts)
