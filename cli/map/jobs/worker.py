"""Runs jobs in a worker and collects their output. Short jobs arrive in batches and run sequentially.

Output goes to anonymous temporary files. As a result, nothing has to read the output while a job runs, and a background
process that outlives its job causes no delay. Large output is split into parts, which stay in the object store of the
worker's node until they are printed.

A job whose command contains `>(...)` finishes only when all of its processes have exited. This ensures that a command
such as `tee >(gzip > x.gz)` is not cut off.

With --line-buffer, output goes through pipes instead. If the output is consumed slowly, jobs block and release their
CPUs. With --line-buffer and -k, output is buffered in the object store. If --halt is also given, a job's output is
printed only when the job finishes.
"""

import contextlib
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from zmesh import _system
from zmesh._api import shares
from zmesh.exceptions import MeshError

from .files import staged_files
from .process import Process
from .task import STDERR, STDOUT, Data, JobEnvironment, Outcome, OutputChunk, Task, WorkerReport, content_of

MIN_FREE_BYTES = 8192  # a file system with less free space than this is considered full
STALL_S = 0.05  # if a job takes longer than this, the rest of its batch is requeued for other workers
REPORT_INTERVAL_S = 0.05  # interval at which the outcomes of short jobs are reported


def run(job_env: JobEnvironment, tasks: Sequence[Task]) -> Iterator[WorkerReport]:
    """Run jobs in order and yield lists of outcomes.

    The generator may also yield an integer n, which asks the driver to requeue the last n jobs of the batch.
    """
    if not tasks:  # the driver submits an empty batch just to get a worker started
        if job_env.on_origin:
            _ = job_env.shell_here  # prepare it while the driver is still importing
        return
    # A remote host runs only the first job of a batch and requeues the rest. Otherwise, if the host died, the driver
    # could not tell which jobs had started.
    if len(tasks) > 1 and not job_env.on_origin:
        yield len(tasks) - 1
        tasks = tasks[:1]
    unreported: list[Outcome] = []
    journal_offset = 0
    with _directory(job_env.directory):
        try:
            for count, task in enumerate(tasks, 1):
                with _scratch_files(job_env) as (out, err), staged_files(task, job_env) as read_files:
                    with Process(task, job_env, out, err) as process:
                        is_slow = count < len(tasks) and not process.wait(STALL_S)
                        if is_slow:
                            yield unreported
                            unreported = []
                            yield len(tasks) - count
                        for _ in process.follow():
                            pass
                    unreported.append(_outcome(process, job_env, out, err, read_files))
                if is_slow or len(tasks) == 1:
                    break
                next_offset = job_env.record_outcome(task.slot, unreported[-1], journal_offset)
                # If the outcome could not be written to the BatchJournal, report it now and requeue the remaining jobs.
                # Otherwise, if the worker crashed during a later job, the driver would blame this one, because it is
                # the first job without a recorded outcome.
                if next_offset is None:
                    yield len(tasks) - count
                    break
                journal_offset = next_offset
                if unreported[-1].began - unreported[0].began > REPORT_INTERVAL_S:
                    yield unreported
                    unreported = []
        except Exception:  # report the finished jobs first, so that the driver blames the job that actually failed
            yield unreported
            raise
        yield unreported


def _outcome(process: Process, job_env: JobEnvironment, out: int, err: int, read_files: Callable[[], Any]) -> Outcome:
    """Collect the output of a job that has ended. It counts as failed if the disk was full meanwhile."""
    _check_free_space(out, job_env)
    disk_was_full = job_env.was_full_since(process.began)
    if disk_was_full:
        os.write(
            err,
            b"zmesh: %b was full while this job ran: some of its output may be missing\n"
            % os.fsencode(job_env.scratch),
        )
    written = os.fstat(out).st_size
    outcome = process.outcome(written, _output(out, job_env), _output(err, job_env), read_files())
    return outcome._replace(code=outcome.code or 1) if disk_was_full else outcome


def stream(job_env: JobEnvironment, tasks: Sequence[Task]) -> Iterator[WorkerReport]:
    """Run jobs and yield their output live as (STDOUT or STDERR, data), followed by each job's outcome."""
    for task in tasks:
        yield from _stream(task, job_env)


class Attached:
    """The actor that runs the command of `zmesh exec`, whose input and signals arrive while it runs."""

    def __init__(self, job_env: JobEnvironment) -> None:
        from concurrent.futures import Future

        self._job_env = job_env
        self._reader, self._writer = os.pipe()
        self._process: Future[Process] = Future()

    def run(self, tasks: Sequence[Task]) -> Iterator[WorkerReport]:
        """Like `stream`, for one job."""
        try:
            yield from _stream(tasks[0], self._job_env, self._reader, self._process.set_result)
        finally:
            if not self._process.done():
                self._process.set_exception(MeshError("the command has not started"))
            os.close(self._reader)

    def write(self, data: bytes) -> bool:
        """Pass on input, or its end. Block while the command does not read. Return whether it may take more."""
        rest = memoryview(data)
        with contextlib.suppress(BrokenPipeError):
            while rest:
                rest = rest[os.write(self._writer, rest) :]
            if data:
                return True
        os.close(self._writer)
        return False

    def send_signal(self, name: str) -> None:
        """Pass on a signal. Its number may differ between systems."""
        if self._process.exception() is None:
            self._process.result().send_signal(signal.Signals[name])


def _stream(
    task: Task, job_env: JobEnvironment, stdin: int | None = None, started: Callable[[Process], object] = id
) -> Iterator[OutputChunk | list[Outcome]]:
    with contextlib.ExitStack() as stack:
        ends = [os.pipe() for _ in range(2)]
        pipes = [(stack.enter_context(open(out, "rb", 0)), open(into, "wb", 0)) for out, into in ends]  # noqa: SIM115
        stack.enter_context(_directory(job_env.directory))
        read_files = stack.enter_context(staged_files(task, job_env))
        process = stack.enter_context(Process(task, job_env, *(writer.fileno() for _, writer in pipes), stdin=stdin))  # type: ignore[misc]
        started(process)
        for _, writer in pipes:
            writer.close()
        written = 0
        (out_reader, _), (err_reader, _) = pipes
        for descriptor, text in process.follow({out_reader.fileno(): STDOUT, err_reader.fileno(): STDERR}):
            written += len(text) * (descriptor == STDOUT)
            yield descriptor, text
        outcome = process.outcome(written, files=read_files())
    # Report the outcome only after --cleanup has run. The driver writes the job's output files when it receives the
    # outcome, and in a shared directory a later clean-up could delete those files.
    yield [outcome]


@contextlib.contextmanager
def _directory(path: str) -> Iterator[None]:
    """Change the working directory for the duration of a `with` block.

    As in GNU parallel, the directory is created if it does not exist on a remote host. A job that ran in some other
    directory could damage that directory, or lose the files that it writes.
    """
    path = shares.working_directory(path)
    previous = os.open(".", _system.DIRECTORY_HANDLE)
    try:
        try:
            if not os.path.isdir(path):
                os.makedirs(path, exist_ok=True)
            os.chdir(path)
        except OSError as error:
            raise MeshError(
                f"cannot use the working directory {path} on host {os.uname().nodename}: {error.strerror}"
            ) from None
        yield
    finally:
        os.fchdir(previous)
        os.close(previous)


@contextlib.contextmanager
def _scratch_files(job_env: JobEnvironment) -> Iterator[tuple[int, int]]:
    """Provide two anonymous temporary files, for a job's standard output and standard error."""
    out = _scratch_file(job_env)
    try:
        err = _scratch_file(job_env)
        try:
            yield out, err
        finally:
            os.close(err)
    finally:
        _detect_disk_full(out, job_env)
        os.close(out)


def _scratch_file(job_env: JobEnvironment) -> int:
    try:
        return _system.unnamed_file(job_env.scratch)
    except OSError:
        import tempfile  # slow to import, and rarely needed

        try:
            with tempfile.TemporaryFile(buffering=0) as file:
                return os.dup(file.fileno())
        except OSError as error:
            raise MeshError(
                f"cannot create a temporary file for the job's output on host {os.uname().nodename}: {error}"
            ) from None


def _check_free_space(file: int, job_env: JobEnvironment) -> None:
    """Check that the job could write all of its output, because many programs ignore write errors.

    Raises:
        MeshError: The file system is full.
    """
    if _detect_disk_full(file, job_env):
        raise MeshError(
            f"its output is incomplete because {job_env.scratch} on host {os.uname().nodename} is full. Free some "
            "space there, set TMPDIR, or use --line-buffer, which does not store output"
        )


def _detect_disk_full(file: int, job_env: JobEnvironment) -> bool:
    """Return whether the scratch file system is full, and notify other jobs if it is.

    Call this function before freeing space. Otherwise, another job that lost output would see free space when it
    finishes, and the loss would go unnoticed.
    """
    usage = os.fstatvfs(file)
    if usage.f_bavail * usage.f_frsize >= MIN_FREE_BYTES:
        return False
    length = os.fstat(file).st_size
    try:
        _system.allocate(file, length, MIN_FREE_BYTES)
    except OSError:
        job_env.record_disk_full()
        return True
    os.truncate(file, length)
    return False


def _output(file: int, job_env: JobEnvironment) -> Data:
    """Return a job's output. The file is truncated as chunks move to the object store, to avoid keeping two copies."""

    def shrink(length: int) -> None:
        _detect_disk_full(file, job_env)
        os.truncate(file, length)

    try:
        return content_of(file, shrink)
    except MeshError as error:
        raise MeshError(
            f"there is not enough space to store its output; --line-buffer does not store output: {error}"
        ) from None
