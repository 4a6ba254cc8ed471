"""Schedules jobs on the mesh and routes their output, until all jobs have finished or --halt stops the run.

Each worker receives a batch of jobs and runs them sequentially. A batch contains either a single job, or several short
jobs that take about `BATCH_S` seconds in total.

A worker reports outcomes from the front of its batch and returns unstarted jobs from the end, so `_Batch.jobs` is
always the contiguous range of outstanding jobs. Outcomes are reported in groups, but each outcome is written to the
`BatchJournal` before the next job starts. If the worker dies, the unreported outcomes are read from the journal. The
first job without an outcome may have been running, so it is treated as killed. The later jobs had not started, so they
are requeued. The journal exists only on this host, so workers on other hosts run one job per batch.
"""

import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from math import inf
from typing import TYPE_CHECKING, Any

import zmesh
from zmesh._api import growth, shares
from zmesh._api.failing_hosts import retry_elsewhere
from zmesh._base.dataclass import dataclass
from zmesh._base.log import warn
from zmesh._parallel.chunk_sizes import ChunkSizer
from zmesh.exceptions import MeshError, NodeDiedError, ObjectLostError, TaskUnschedulableError, WorkerDiedError

from .arguments.template import SLOT
from .halt import HaltPolicy
from .jobs import files
from .jobs.task import STDOUT, TIMED_OUT, BatchJournal, Data, Outcome, Task, WorkerReport, parts, size
from .reporting.output import LineWriter, streams

if TYPE_CHECKING:
    from zmesh import ObjectRefGenerator

    from .reporting.joblog import Entry, JobLog, MemoryJobLog
    from .reporting.progress import Progress
    from .results import Results
    from .submit import Submit, Submitter

# With -k, finished jobs wait until the output of all earlier jobs has been shown. No new job starts while HELD_JOBS
# jobs are waiting, or while their output takes up HELD_BYTES.
HELD_JOBS = 100_000
HELD_BYTES = 32 << 20
# A percentage in --timeout applies only after this many jobs have finished, so that the median is meaningful.
MEDIAN_MIN_JOBS = 3
BATCH_S = 0.05  # target duration of a batch
BATCH_MAX = 100  # the maximum number of jobs in a batch
INPUT_POLL_S = 0.02  # the interval between checks for input while jobs are running
MESH_POLL_S = 1.0  # the longest interval between checks for hosts that have joined
KILLED = 9  # the signal number (SIGKILL) that is logged for a job whose worker or host died
LOST = -1  # the exit code of a job whose host died


class Job:
    """A job and, once it has finished, its outcome."""

    __slots__ = (
        "arguments",
        "attempts_left",
        "command",
        "err",
        "last_call",
        "number",
        "out",
        "outcome",
        "sent",
        "shown_tag",
        "tag",
        "task",
    )

    def __init__(self, number: int, arguments: list[str], task: Task, *, sent: int = 0, tag: str = "") -> None:
        self.number, self.arguments, self.task, self.tag = number, arguments, task, tag
        self.sent = sent  # the number of bytes that the job receives on standard input, for the job log
        # The command as it runs; `{%}` is replaced by the job slot number when the job is submitted.
        self.command = task.command
        self.shown_tag = b""  # the prefix of each output line, with `{%}` replaced by the job slot number
        self.attempts_left = 1  # includes the current attempt; 0 or less means no limit
        self.outcome: Outcome | None = None
        self.last_call: ObjectRefGenerator | None = None  # that of its last attempt, while it may get another
        # Writes the job's output line by line; None unless output is shown while the job runs.
        self.out: LineWriter | None = None
        self.err: LineWriter | None = None


class _HaltedError(Exception):
    """Raised to stop reading input once the run has been halted."""


@dataclass(slots=True)
class _Batch:
    """Jobs that one worker runs, one after the other."""

    slot: int
    jobs: deque[Job]  # the jobs that are not yet known to have finished
    finished: int = 0  # the number of outcomes received
    has_changed_input: bool = False  # whether a job has changed a shared file that it reads


@dataclass(slots=True, frozen=True)
class RunOptions:
    """Settings that determine how jobs run and how their output is shown."""

    slots: int  # the number of concurrent jobs
    queue_ahead: bool = False  # submit extra batches in advance, so that workers do not idle between batches
    batches: bool = False  # send short jobs in batches
    keep_order: bool = False
    live: bool = False  # show a job's output while it runs
    whole_lines: bool = True  # show only complete lines of live output
    close_lines: bool = False  # terminate an incomplete last line of a job's live output
    attempts: int = 1  # the maximum number of times to run a failing job; 0 means no limit
    timeout: float | None = None  # the time limit of each job in seconds, or None for no limit
    timeout_factor: float | None = None  # the timeout as a multiple of the jobs' median run time
    delay: float = 0.0  # seconds to wait after starting each job
    rerun_lost: bool = True  # rerun a job elsewhere if its host dies
    verbose: bool = False
    read_ahead: int = 0  # the number of jobs to read before they can start


class Runner:
    """Executes one run: submits batches, collects their outcomes, retries jobs and writes their output.

    Args:
        submit: Starts a batch on the mesh, and returns the generator of its results.
        journal: The journal from which outcomes are recovered if a worker dies.
        exclude_dead_nodes: See `Submitter.exclude_dead_nodes`.
        mesh: If given, the number of job slots grows with the mesh, and pools start hosts for the waiting jobs.
    """

    def __init__(
        self,
        jobs: Iterator[Job],
        options: RunOptions,
        halt: HaltPolicy,
        submit: "Submit",
        journal: BatchJournal,
        log: "JobLog | MemoryJobLog | None" = None,
        results: "Results | None" = None,
        progress: "Progress | None" = None,
        exclude_dead_nodes: Callable[[], bool] = bool,
        mesh: "Submitter | None" = None,
    ) -> None:
        self._mesh, self._slots, self._has_batches = mesh, options.slots, options.batches
        self._exclude_dead_nodes = exclude_dead_nodes
        self._jobs, self._options, self._halt, self._submit, self._journal = jobs, options, halt, submit, journal
        self._log, self._results, self._progress = log, results, progress
        self._out, self._err = streams()
        self._has_input = True  # False once all input has been read
        self._pending: deque[Job] = deque()  # jobs waiting to be submitted
        self._in_flight: dict[ObjectRefGenerator, _Batch] = {}
        self._free_slots = list(range(options.slots * (1 + options.queue_ahead), 0, -1))
        self._sizer = ChunkSizer(BATCH_S, BATCH_MAX)
        self._unshown: deque[Job] = deque()  # with -k, the jobs whose output has not been shown yet
        self._held_bytes = 0  # with -k, the size of the output that is buffered until earlier jobs have finished
        self._returned: dict[tuple[str, str], int] = {}  # modification times of returned files; see _write_files
        self._durations: list[float] = []  # run times of finished jobs in seconds; recorded only with timeout_factor

    def run(self) -> int:
        """Run all jobs, and return the exit code."""
        if self._mesh is not None:
            growth.watch_backlog(self._backlogs)
        while True:
            self._start_jobs()
            if not self._in_flight or self._halt.now:
                break
            self._wait(MESH_POLL_S)
        if self._progress is not None:
            self._progress.show(self._halt.done, self._halt.failed, last=True)
        return self._halt.exit_code

    def _backlogs(self) -> list[growth.Backlog]:
        """Return the jobs that wait for a slot."""
        if self._mesh is None or self._halt.soon or self._options.delay or not self._mesh.can_use_more_hosts():
            return []
        waiting, is_queued = len(self._pending), self._options.queue_ahead
        backlog = growth.Backlog({"CPU": 1}, waiting, self._halt.done, self._has_input, follows_tasks=is_queued)
        return [] if self._free_slots else [backlog]

    def _follow_mesh(self) -> None:
        if self._mesh is not None and (slots := self._mesh.follow_mesh()) > self._slots:
            each = 1 + self._options.queue_ahead
            self._free_slots[:0] = range(slots * each, self._slots * each, -1)
            self._slots = slots
        if self._has_batches and self._mesh is not None and not self._mesh.on_origin:
            self._has_batches, self._sizer.size = False, 1

    def on_idle(self) -> bool:
        """Submit jobs and collect results while waiting for more input. Return whether jobs are still running."""
        self._send_all()
        if self._in_flight:
            self._wait(INPUT_POLL_S)
        if self._halt.soon:
            raise _HaltedError
        return bool(self._in_flight or self._pending)

    def _start_jobs(self) -> None:
        """Submit jobs while there are both jobs and free slots."""
        while self._free_slots and not self._halt.soon:
            self._read_until(self._sizer.size)
            if not self._pending:
                return
            self._send()
        if not self._halt.soon and len(self._pending) < self._options.read_ahead:
            self._read_until(self._options.read_ahead)
            self._send_all()

    def _read_until(self, count: int) -> None:
        """Read jobs until this many are pending."""
        while self._has_input and len(self._pending) < count and self._has_capacity:
            job = self._read()
            if job is None:
                self._has_input = False
                break
            job.attempts_left = self._options.attempts
            if self._options.keep_order:
                self._unshown.append(job)
            self._pending.append(job)

    def _send_all(self) -> None:
        while self._pending and self._free_slots and not self._halt.soon:
            self._send()

    @property
    def _has_capacity(self) -> bool:
        return self._held_bytes < HELD_BYTES and len(self._unshown) < HELD_JOBS

    def _read(self) -> Job | None:
        """Return the next job, or None if the input is exhausted or the run is halted."""
        try:
            return next(self._jobs, None)
        except _HaltedError:
            return None

    def _send(self) -> None:
        """Submit one batch if a slot is free."""
        if not self._pending or not self._free_slots or self._halt.soon:
            return
        slot, options = self._free_slots.pop(), self._options
        jobs = deque(self._pending.popleft() for _ in range(min(self._sizer.size, len(self._pending))))
        tasks = []
        for job in jobs:
            job.command = job.task.command.replace(SLOT, str(slot))
            job.shown_tag = os.fsencode(job.tag.replace(SLOT, str(slot)))
            tasks.append(job.task._replace(command=job.command, number=job.number, slot=slot, timeout=self._timeout()))
            if options.live:
                job.out, job.err = (
                    LineWriter(stream.write, job.shown_tag, whole=options.whole_lines)
                    for stream in (self._out, self._err)
                )
            if options.verbose:
                print(job.command, file=sys.stderr, flush=True)
        self._journal.clear(slot)
        if jobs[0].last_call is not None:
            retry_elsewhere(jobs[0].last_call, jobs[0].attempts_left if jobs[0].attempts_left > 0 else inf)
        call = jobs[0].last_call = self._submit(tasks)
        self._in_flight[call] = _Batch(slot, jobs)
        if options.delay:
            time.sleep(options.delay)

    def _wait(self, seconds: float | None) -> None:
        """Wait until any batch has results, and process them."""
        generators = list(self._in_flight)
        # To keep live output in input order, read the output of the lowest-numbered job only.
        if self._options.live and self._options.keep_order:
            generators = [min(generators, key=lambda generator: self._in_flight[generator].jobs[0].number)]
        ready, _ = zmesh.wait(generators, timeout=seconds)
        self._follow_mesh()
        if ready:
            for generator in generators:
                if generator in self._in_flight and generator.next_ready():
                    self._drain(generator)
                    if self._halt.now:
                        return

    def _drain(self, generator: "ObjectRefGenerator") -> None:
        """Process the available results of one batch."""
        batch = self._in_flight[generator]
        try:
            while batch.jobs and generator.next_ready():
                report = zmesh.get(next(generator))
                batch.has_changed_input = shares.has_changed_input(generator)
                self._handle_report(report, batch)
                if self._halt.now:
                    return
        except (NodeDiedError, ObjectLostError, TaskUnschedulableError) as error:
            self._recover_from_lost_host(batch, generator, error)
        except WorkerDiedError as error:
            self._recover_from_dead_worker(batch, generator, error)
        except MeshError as error:
            self._fail(batch, error)
        if self._options.live:
            self._flush()
            if self._progress is not None:
                self._progress.show(self._halt.done, self._halt.failed)
        if not batch.jobs:
            del self._in_flight[generator]
            self._free_slots.append(batch.slot)

    def _recover_from_lost_host(self, batch: _Batch, generator: "ObjectRefGenerator", error: MeshError) -> None:
        zmesh.nodes()  # raises if this process's own node has died, in which case no job can run
        has_died = not isinstance(error, TaskUnschedulableError)
        may_rerun = self._options.rerun_lost and (self._exclude_dead_nodes() or has_died)
        if may_rerun and not shares.has_changed_input(generator):
            if has_died:
                for job in batch.jobs:
                    self._report_lost(job, error)
            self._requeue(batch, len(batch.jobs))
        else:
            for job in batch.jobs:
                job.attempts_left = 1  # do not retry, because the job's node has died and will not come back
            self._fail(batch, error)

    def _recover_from_dead_worker(self, batch: _Batch, generator: "ObjectRefGenerator", error: MeshError) -> None:
        """Take the finished jobs from the journal, count the running one as killed, and requeue the others."""
        self._handle_report(self._journal.outcomes(batch.slot)[batch.finished :], batch)
        if batch.jobs and not self._halt.now:
            if shares.has_changed_input(generator):
                batch.jobs[0].attempts_left = 1
            print(f"zmesh: job {batch.jobs[0].number}: {error}", file=sys.stderr)
            self._handle_report([_unreported_outcome(code=0, signal=KILLED)], batch)
        self._requeue(batch, len(batch.jobs))

    def _fail(self, batch: _Batch, error: MeshError) -> None:
        """Fail the first job of a batch, and requeue the rest."""
        print(f"zmesh: job {batch.jobs[0].number}: {error}", file=sys.stderr)
        self._handle_report([_unreported_outcome(code=1, signal=0)], batch)
        self._requeue(batch, len(batch.jobs))

    def _handle_report(self, report: WorkerReport, batch: _Batch) -> None:
        """Process one report from a worker: a number of jobs to requeue, a list of outcomes, or live output."""
        if isinstance(report, int):
            self._requeue(batch, report)
        elif isinstance(report, list):
            for outcome in report:
                batch.finished += 1
                job = batch.jobs.popleft()
                if self._mesh is not None:
                    self._mesh.pinned.finished(batch.slot, job.number, outcome)
                try:
                    _write_files(job, outcome, self._returned)
                    self._finish(job, self._fetched(outcome))
                except ObjectLostError as error:
                    if batch.has_changed_input:
                        print(f"zmesh: job {job.number} has changed its input, and its output is lost", file=sys.stderr)
                        job.attempts_left = 1
                        self._finish(job, _unreported_outcome(code=1, signal=0))
                    else:
                        self._report_lost(job, f"its output is lost: {error}")
                        self._pending.appendleft(job)
                if self._halt.now:
                    return
        else:
            descriptor, text = report
            lines = batch.jobs[0].out if descriptor == STDOUT else batch.jobs[0].err
            assert lines is not None
            if self._progress is not None:
                self._progress.clear()
            lines.add(text)

    def _requeue(self, batch: _Batch, count: int) -> None:
        """Requeue the last `count` jobs of a batch, which have not started."""
        for _ in range(count):
            self._pending.appendleft(batch.jobs.pop())

    def _report_lost(self, job: Job, reason: object) -> None:
        """Report that a job will be rerun because its host died and its result was lost. Also log the attempt."""
        warn("map.rerun", f"rerunning job {job.number}: {reason}")
        if self._log is not None:
            self._log.add(_entry(job, _unreported_outcome(code=LOST, signal=KILLED)))

    def _fetched(self, outcome: Outcome) -> Outcome:
        """Fetch a job's output from the object store, unless buffering it would exceed HELD_BYTES.

        The output is fetched before any of it is printed, so that the job can still be rerun if a part is lost.
        """
        if isinstance(outcome.out, bytes) and isinstance(outcome.err, bytes):
            return outcome
        if self._held_bytes + size(outcome.out) + size(outcome.err) > HELD_BYTES:
            return outcome
        return outcome._replace(out=b"".join(parts(outcome.out)), err=b"".join(parts(outcome.err)))

    def _flush(self) -> None:
        self._out.flush()
        self._err.flush()

    def _finish(self, job: Job, outcome: Outcome) -> None:
        """Handle a finished job: either retry the job, or record its outcome and print its output.

        With -k, the output is printed only after the output of all earlier jobs.
        """
        if job.out is not None and job.err is not None:
            for lines in (job.out, job.err):
                lines.flush()
                if self._options.close_lines:
                    lines.terminate_line()
        if (outcome.code or outcome.signal) and job.attempts_left != 1:
            job.attempts_left -= 1
            self._pending.appendleft(job)
            return
        job.outcome, job.last_call = outcome, None
        self._record_duration(outcome.seconds)
        if self._options.keep_order:
            self._held_bytes += outcome.written
        else:
            self._show(job)
        while self._unshown and (first := self._unshown[0]).outcome is not None:
            self._held_bytes -= first.outcome.written
            self._show(self._unshown.popleft())
        if message := self._halt.record_exit(outcome.code or (outcome.signal and 128 + outcome.signal)):
            print(f"zmesh: {message}:\n{job.command}", file=sys.stderr, flush=True)
        if self._progress is not None:
            self._progress.show(self._halt.done, self._halt.failed)

    def _record_duration(self, seconds: float) -> None:
        """Record a job's run time, and adapt the batch size."""
        if self._options.timeout_factor is not None:
            self._durations.append(seconds)
        if self._has_batches:
            self._sizer.record(seconds, 1)

    def _show(self, job: Job) -> None:
        """Write a finished job's output and its log entry."""
        outcome = job.outcome
        assert outcome is not None
        if self._progress is not None and (outcome.written or outcome.err):
            self._progress.clear()
        try:
            if self._results is not None:
                self._results.add(_entry(job, outcome), job.arguments, outcome.out, outcome.err)
            else:
                _write(self._out, job.shown_tag, outcome.out)
                _write(self._err, job.shown_tag, outcome.err)
        except MeshError as error:
            warn("map.lost_output", f"job {job.number}: the rest of its output is lost: {error}")
            self._halt.failed += not (outcome.code or outcome.signal)
            outcome = outcome._replace(code=outcome.code or 1)
        if self._log is not None:
            self._log.add(_entry(job, outcome))
        if outcome.code == TIMED_OUT:
            print(f"zmesh: this job was killed because it timed out:\n{job.command}", file=sys.stderr, flush=True)

    def _timeout(self) -> float | None:
        """Return the timeout for the next job, in seconds."""
        factor = self._options.timeout_factor
        if factor is None or len(self._durations) < MEDIAN_MIN_JOBS:
            return self._options.timeout
        import statistics

        return factor * statistics.median(self._durations)


def _unreported_outcome(*, code: int, signal: int) -> Outcome:
    """Return a substitute outcome for a job whose worker reported no outcome."""
    return Outcome(code, signal, host="?", began=time.time(), seconds=0.0)


def _write_files(job: Job, outcome: Outcome, returned: dict[tuple[str, str], int]) -> None:
    """Write the output files that a job returned from a remote host.

    Args:
        returned: Maps (host, file name) to the modification time of each file that was already returned through a
            pattern or directory. Older copies are ignored. This is needed because one job may return another job's
            incomplete file, and that copy may arrive after the complete file.
    """
    for name, copy in outcome.files.items():
        if copy is None:
            warn("map.missing_output", f"job {job.number} did not create {name} on {outcome.host}")
        elif copy.mtime_ns >= returned.get((outcome.host, name), 0):
            if name not in job.task.made:
                returned[outcome.host, name] = copy.mtime_ns
            with files.errors_with_path(name):
                files.write(name, copy)


def _write(stream: Any, tag: bytes, data: Data) -> None:
    """Write a job's output to a stream. If a chunk cannot be fetched, end the current line and re-raise."""
    if data == b"":
        return
    lines = LineWriter(stream.write, tag)
    try:
        for text in parts(data):
            lines.add(text)
    except MeshError:
        lines.terminate_line()
        raise
    finally:
        stream.flush()


def _entry(job: Job, outcome: Outcome) -> "Entry":
    from .reporting.joblog import Entry  # most runs keep no log

    return Entry(
        job.number,
        outcome.host,
        outcome.began,
        outcome.seconds,
        job.sent,
        outcome.written,
        outcome.code,
        outcome.signal,
        job.command,
    )
