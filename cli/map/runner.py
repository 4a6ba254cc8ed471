"""Run jobs on the mesh: so many at once, each output where it belongs, until all have ended or one says halt.

Each worker gets a batch of jobs, which it runs one after the other: one job, or as many short ones as take a moment.
"""

import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import zmesh
from zmesh._dataclass import dataclass
from zmesh.exceptions import MeshError, NodeDiedError, ObjectLostError, TaskUnschedulableError, WorkerDiedError

from .arguments.template import SLOT
from .halt import Halt
from .jobs import files
from .jobs.task import TIMED_OUT, Data, Ended, Outcome, Task, parts, size
from .shown.joblog import Ends, Entry, JobLog, naming
from .shown.output import Lines, streams

if TYPE_CHECKING:
    from .results import Results
    from .shown.progress import Progress

HELD_JOBS = 100_000  # that have ended and wait for an earlier one; then no other begins
HELD_BYTES = 32 << 20
TIMED_FROM = 3  # jobs; the median of fewer says nothing
BATCH_S = 0.05  # that a batch should take
BATCH_MAX = 100  # jobs
LOOK_S = 0.02  # between two looks for input, while jobs run
KILLED = 9
LOST = -1  # the exit code of a job whose host died


class Job:
    """A job to run, and how it ended."""

    __slots__ = ("arguments", "command", "err", "number", "out", "outcome", "sent", "shown_tag", "tag", "task", "tries")

    def __init__(self, number: int, arguments: list[str], task: Task, *, sent: int = 0, tag: str = "") -> None:
        self.number, self.arguments, self.task, self.tag = number, arguments, task, tag
        self.sent = sent  # bytes of standard input
        self.command = task.command  # with the place in which it runs
        self.shown_tag = b""  # the same of its tag
        self.tries = 1
        self.outcome: Outcome | None = None
        self.out: Lines | None = None  # with live output
        self.err: Lines | None = None


class _HaltedError(Exception):
    """The rest of the input is not wanted."""


@dataclass(slots=True)
class _Batch:
    """Jobs that one worker runs, one after the other."""

    slot: int
    jobs: deque[Job]  # that have not ended, as far as we know
    ended: int = 0


@dataclass(slots=True, frozen=True)
class Manner:
    """How jobs run, and what is seen of them."""

    slots: int  # at once
    ahead: bool = False  # submit more, so that no CPU waits for this program
    batches: bool = False  # of short jobs
    keep_order: bool = False
    live: bool = False  # show output as it comes
    whole_lines: bool = True  # of that
    close_lines: bool = False  # of that, also the last one of a job
    tries: int = 1
    timeout: float | None = None  # seconds
    timeout_share: float | None = None  # of the median
    delay: float = 0.0  # seconds between starts
    again: bool = True  # elsewhere, if the host of a job dies
    verbose: bool = False


class Runner:
    """One run.

    Args:
        submit: starts jobs on the mesh, and returns the generator of what becomes of them.
        ended: how the jobs of each batch ended, in case their worker dies.
        leave_out_dead: see Place.
    """

    def __init__(
        self,
        jobs: Iterator[Job],
        manner: Manner,
        halt: Halt,
        submit: Callable[[Sequence[Task]], Any],
        ended: Ended,
        log: JobLog | Ends | None = None,
        results: "Results | None" = None,
        progress: "Progress | None" = None,
        leave_out_dead: Callable[[], bool] = bool,
    ) -> None:
        self._leave_out_dead = leave_out_dead
        self._jobs, self._manner, self._halt, self._submit, self._ended = jobs, manner, halt, submit, ended
        self._log, self._results, self._progress = log, results, progress
        self._out, self._err = streams()
        self._more = True  # jobs are to come
        self._next: deque[Job] = deque()  # that no worker has
        self._under_way: dict[Any, _Batch] = {}
        self._slots = list(range(manner.slots * (1 + manner.ahead), 0, -1))
        self._batch = 1  # jobs
        self._usual = BATCH_S  # seconds that a job took of late
        self._order: deque[Job] = deque()  # of all that are not shown yet, with keep_order
        self._held = 0  # bytes of those that have ended
        self._returned: dict[tuple[str, str], int] = {}  # see _write_files
        self._seconds: list[float] = []  # that each job took, with timeout_share

    def run(self) -> int:
        """Do it; returns the exit code."""
        while True:
            self._start_jobs()
            if not self._under_way or self._halt.now:
                break
            self._wait(None)
        if self._progress is not None:
            self._progress.show(self._halt.done, self._halt.failed, last=True)
        return self._halt.exit_code

    def meanwhile(self) -> bool:
        """Do for a moment what is to be done while there is no input; returns whether jobs are under way."""
        self._send()
        if self._under_way:
            self._wait(LOOK_S)
        if self._halt.soon:
            raise _HaltedError
        return bool(self._under_way)

    def _start_jobs(self) -> None:
        """Submit jobs as long as there are some, and places for them."""
        while self._slots and not self._halt.soon:
            while self._more and len(self._next) < self._batch and self._has_room:
                job = self._read()
                if job is None:
                    self._more = False
                    break
                job.tries = self._manner.tries
                if self._manner.keep_order:
                    self._order.append(job)
                self._next.append(job)
            if not self._next:
                return
            self._send()

    @property
    def _has_room(self) -> bool:
        return self._held < HELD_BYTES and len(self._order) < HELD_JOBS

    def _read(self) -> Job | None:
        """Return the next job; None if there is none, or no other may start."""
        try:
            return next(self._jobs, None)
        except _HaltedError:
            return None

    def _send(self) -> None:
        """Submit one batch, if there is a place for it."""
        if not self._next or not self._slots or self._halt.soon:
            return
        slot, manner = self._slots.pop(), self._manner
        jobs = deque(self._next.popleft() for _ in range(min(self._batch, len(self._next))))
        tasks = []
        for job in jobs:
            job.command = job.task.command.replace(SLOT, str(slot))
            job.shown_tag = os.fsencode(job.tag.replace(SLOT, str(slot)))
            tasks.append(Task(job.command, job.number, slot, self._limit(), *job.task[4:]))
            if manner.live:
                job.out, job.err = (
                    Lines(stream.write, job.shown_tag, whole=manner.whole_lines) for stream in (self._out, self._err)
                )
            if manner.verbose:
                print(job.command, file=sys.stderr, flush=True)
        self._ended.forget(slot)
        self._under_way[self._submit(tasks)] = _Batch(slot, jobs)
        if manner.delay:
            time.sleep(manner.delay)

    def _wait(self, seconds: float | None) -> None:
        """Take what there is of jobs, once there is anything."""
        found = list(self._under_way)
        if self._manner.live and self._manner.keep_order:  # the others wait with their output
            found = [min(found, key=lambda one: self._under_way[one].jobs[0].number)]
        if zmesh.wait(found, timeout=seconds)[0]:
            for one in found:
                if one in self._under_way and one.next_ready():
                    self._look(one)
                    if self._halt.now:
                        return

    def _look(self, found: Any) -> None:
        """Take what there is of a batch."""
        batch = self._under_way[found]
        try:
            while batch.jobs and found.next_ready():
                self._take(zmesh.get(next(found)), batch)
                if self._halt.now:
                    return
        except (NodeDiedError, ObjectLostError, TaskUnschedulableError) as error:
            zmesh.nodes()  # raises the same if it was our node: then no job can run
            has_died = not isinstance(error, TaskUnschedulableError)
            if self._manner.again and (self._leave_out_dead() or has_died):
                for job in batch.jobs if has_died else ():
                    self._lose(job, error)
                self._give_back(batch, len(batch.jobs))
            else:
                for job in batch.jobs:
                    job.tries = 1  # a member that has died does not come back
                self._fail(batch, error)
        except WorkerDiedError as error:
            self._take(self._ended.of(batch.slot)[batch.ended :], batch)
            if batch.jobs and not self._halt.now:
                print(f"zmesh: job {batch.jobs[0].number}: {error}", file=sys.stderr)
                self._take([Outcome(0, KILLED, "?", time.time(), 0.0)], batch)
            self._give_back(batch, len(batch.jobs))
        except MeshError as error:
            self._fail(batch, error)
        if self._manner.live:
            self._flush()
            if self._progress is not None:
                self._progress.show(self._halt.done, self._halt.failed)
        if not batch.jobs:
            del self._under_way[found]
            self._slots.append(batch.slot)

    def _fail(self, batch: _Batch, error: MeshError) -> None:
        """The first job of a batch could not be done; other workers may have the rest."""
        print(f"zmesh: job {batch.jobs[0].number}: {error}", file=sys.stderr)
        self._take([Outcome(1, 0, "?", time.time(), 0.0)], batch)
        self._give_back(batch, len(batch.jobs))

    def _take(self, item: Any, batch: _Batch) -> None:
        """Take one thing that a worker said of a batch."""
        if isinstance(item, int):
            self._give_back(batch, item)
        elif isinstance(item, list):
            for outcome in item:
                batch.ended += 1
                job = batch.jobs.popleft()
                try:
                    _write_files(job, outcome, self._returned)
                    self._end(job, self._fetched(outcome))
                except ObjectLostError as error:
                    self._lose(job, f"its output is lost: {error}")
                    self._next.appendleft(job)
                if self._halt.now:
                    return
        else:
            which, text = item
            lines = batch.jobs[0].out if which == 1 else batch.jobs[0].err
            assert lines is not None
            if self._progress is not None:
                self._progress.make_way()
            lines.add(text)

    def _give_back(self, batch: _Batch, count: int) -> None:
        """The last jobs of a batch have not begun: other workers may have them."""
        for _ in range(count):
            self._next.appendleft(batch.jobs.pop())

    def _lose(self, job: Job, why: object) -> None:
        """A host died with what a job did: it runs again."""
        print(f"zmesh: job {job.number} runs again: {why}", file=sys.stderr)
        if self._log is not None:
            self._log.add(_entry(job, Outcome(LOST, KILLED, "?", time.time(), 0.0)))

    def _fetched(self, outcome: Outcome) -> Outcome:
        """Bring the output here while its host lives, unless that is too much: the job can still run again."""
        if isinstance(outcome.out, bytes) and isinstance(outcome.err, bytes):
            return outcome
        if self._held + size(outcome.out) + size(outcome.err) > HELD_BYTES:
            return outcome
        return outcome._replace(out=b"".join(parts(outcome.out)), err=b"".join(parts(outcome.err)))

    def _flush(self) -> None:
        self._out.flush()
        self._err.flush()

    def _end(self, job: Job, outcome: Outcome) -> None:
        """Note how a job ended, and show what may be shown now."""
        if job.out is not None and job.err is not None:
            for lines in (job.out, job.err):
                lines.end()
                if self._manner.close_lines:
                    lines.break_off()
        if (outcome.code or outcome.signal) and job.tries != 1:
            job.tries -= 1
            self._next.appendleft(job)
            return
        job.outcome = outcome
        self._learn(outcome.seconds)
        if self._manner.keep_order:
            self._held += outcome.written
        else:
            self._show(job)
        while self._order and (first := self._order[0]).outcome is not None:
            self._held -= first.outcome.written
            self._show(self._order.popleft())
        if said := self._halt.ended(outcome.code or (outcome.signal and 128 + outcome.signal)):
            print(f"zmesh: {said}:\n{job.command}", file=sys.stderr, flush=True)
        if self._progress is not None:
            self._progress.show(self._halt.done, self._halt.failed)

    def _learn(self, seconds: float) -> None:
        """Note how long a job took."""
        if self._manner.timeout_share is not None:
            self._seconds.append(seconds)
        if self._manner.batches:
            self._usual += (seconds - self._usual) / 4
            self._batch = max(1, min(BATCH_MAX, 2 * self._batch, int(BATCH_S / max(self._usual, 1e-6))))

    def _show(self, job: Job) -> None:
        """Write the output of a job that has ended, and note how it ended."""
        outcome = job.outcome
        assert outcome is not None
        entry = _entry(job, outcome)
        if self._progress is not None and (outcome.written or outcome.err):
            self._progress.make_way()
        try:
            if self._results is not None:
                self._results.add(entry, job.arguments, outcome.out, outcome.err)
            else:
                _write(self._out, job.shown_tag, outcome.out)
                _write(self._err, job.shown_tag, outcome.err)
        except MeshError as error:
            print(f"zmesh: job {job.number}: the rest of its output is lost: {error}", file=sys.stderr)
            self._halt.failed += not entry.failed
            entry = entry._replace(code=entry.code or 1)
        if self._log is not None:
            self._log.add(entry)
        if outcome.code == TIMED_OUT:
            print(f"zmesh: this job was ended, as it took too long:\n{job.command}", file=sys.stderr, flush=True)

    def _limit(self) -> float | None:
        """Return the seconds that the next job may take."""
        share = self._manner.timeout_share
        if share is None or len(self._seconds) < TIMED_FROM:
            return self._manner.timeout
        import statistics

        return share * statistics.median(self._seconds)


def _write_files(job: Job, outcome: Outcome, returned: dict[tuple[str, str], int]) -> None:
    """Write the files that have come back from another host.

    Args:
        returned: {(host, name): when it was changed there} of those that a pattern or a directory has brought. A job
            may bring the half-written file of another, and be heard of after that one.
    """
    for name, copy in outcome.files.items():
        if copy is None:
            print(f"zmesh: job {job.number} has made no {name} on {outcome.host}", file=sys.stderr)
        elif copy.stamp[2] >= returned.get((outcome.host, name), 0):
            if name not in job.task.made:
                returned[outcome.host, name] = copy.stamp[2]
            with naming(name):
                files.write(name, copy)


def _write(stream: Any, tag: bytes, data: Data) -> None:
    """Write what a job wrote to a stream; if the rest of it is lost, its line ends there."""
    if data == b"":
        return
    lines = Lines(stream.write, tag)
    try:
        for text in parts(data):
            lines.add(text)
    except MeshError:
        lines.break_off()
        raise
    finally:
        stream.flush()


def _entry(job: Job, outcome: Outcome) -> Entry:
    return Entry(
        *(job.number, outcome.host, outcome.began, outcome.seconds, job.sent, outcome.written),
        *(outcome.code, outcome.signal, job.command),
    )
