"""Jobs in a worker, and what they wrote. Short jobs come many at once, and run one after the other.

Output goes to files without names, so that no reader is needed while the job runs, and a process that it leaves behind
delays nothing. Much of it stays in the store of the worker's node, in parts, until it is written.
"""

import contextlib
import os
from collections.abc import Iterator, Sequence

from zmesh.exceptions import MeshError

from .files import brought
from .process import Process
from .task import Data, Outcome, Surroundings, Task, content_of

ROOM_BYTES = 8192  # less is as good as nothing
STALL_S = 0.05  # a job that takes longer is not short: those behind it are given back, for other workers
TELL_S = 0.05  # so long the program hears nothing of short jobs


def run(around: Surroundings, tasks: Sequence[Task]) -> Iterator[list[Outcome] | int]:
    """Run jobs one after the other, and yield how they ended. A number says how many of the last are given back."""
    if not tasks:  # the worker has started: that was all
        return
    if len(tasks) > 1 and not around.at_home:  # if this host dies, nothing tells which of them have begun
        yield len(tasks) - 1
        tasks = tasks[:1]
    untold: list[Outcome] = []
    noted = 0  # bytes
    with _directory(around.directory):
        try:
            for count, task in enumerate(tasks, 1):
                with _scratch_files(around) as (out, err), brought(task, around) as made:
                    with Process(task, around, out, err) as process:
                        stalls = count < len(tasks) and not process.wait(STALL_S)
                        if stalls:
                            yield untold
                            untold = []
                            yield len(tasks) - count
                        for _ in process.follow():
                            pass
                    _check_room(out, around)
                    cut = around.was_full_since(process.began)
                    if cut:
                        os.write(
                            err,
                            b"zmesh: %b was full while this job ran: some of its output may be missing\n"
                            % os.fsencode(around.scratch),
                        )
                    written = os.fstat(out).st_size
                    outcome = process.outcome(written, _output(out, around), _output(err, around), made())
                    untold.append(outcome._replace(code=outcome.code or 1) if cut else outcome)
                if stalls or len(tasks) == 1:
                    break
                noted = around.note_ended(task.slot, untold[-1], noted)
                if not noted:
                    yield len(tasks) - count
                    break
                if untold[-1].began - untold[0].began > TELL_S:
                    yield untold
                    untold = []
        except Exception:  # the next one failed
            yield untold
            raise
        yield untold


def stream(around: Surroundings, tasks: Sequence[Task]) -> Iterator[tuple[int, bytes] | list[Outcome]]:
    """Run jobs, and yield what they write as it comes: (1 or 2, bytes). Behind that of each job is its outcome."""
    for task in tasks:
        yield from _stream(task, around)


def _stream(task: Task, around: Surroundings) -> Iterator[tuple[int, bytes] | list[Outcome]]:
    with contextlib.ExitStack() as files:
        ends = [os.pipe() for _ in range(2)]
        pipes = [(files.enter_context(open(out, "rb", 0)), open(into, "wb", 0)) for out, into in ends]  # noqa: SIM115
        files.enter_context(_directory(around.directory))
        made = files.enter_context(brought(task, around))
        process = files.enter_context(Process(task, around, *(writer.fileno() for _, writer in pipes)))
        for _, writer in pipes:
            writer.close()
        written = 0
        for which, text in process.follow({reader.fileno(): which for which, (reader, _) in enumerate(pipes, 1)}):
            written += len(text) * (which == 1)
            yield which, text
        outcome = process.outcome(written, files=made())
    yield [outcome]  # its files are deleted here before the program writes them: both may share the directory


@contextlib.contextmanager
def _directory(path: str) -> Iterator[None]:
    """Be in a directory.

    Another host may have none of that name: one is made there, as GNU parallel does, so that a job neither does harm in
    some other directory nor loses what it writes.
    """
    here = os.open(".", os.O_PATH)
    try:
        try:
            os.makedirs(path, exist_ok=True)
            os.chdir(path)
        except OSError as error:
            raise MeshError(f"the host {os.uname().nodename} has no directory {path}: {error.strerror}") from None
        yield
    finally:
        os.fchdir(here)
        os.close(here)


@contextlib.contextmanager
def _scratch_files(around: Surroundings) -> Iterator[tuple[int, int]]:
    """Have two files without names, for what a job writes."""
    out = _scratch_file(around)
    try:
        err = _scratch_file(around)
        try:
            yield out, err
        finally:
            os.close(err)
    finally:
        _note_if_full(out, around)
        os.close(out)


def _scratch_file(around: Surroundings) -> int:
    try:
        return os.open(around.scratch, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)
    except OSError:
        import tempfile  # takes as long to import as a job to run

        try:
            with tempfile.TemporaryFile(buffering=0) as file:
                return os.dup(file.fileno())
        except OSError as error:
            raise MeshError(f"the host {os.uname().nodename} has no place for its output: {error}") from None


def _check_room(file: int, around: Surroundings) -> None:
    """See that a job could write all its output: many programs say nothing if it does not fit.

    Raises:
        MeshError: the file system is full.
    """
    if _note_if_full(file, around):
        raise MeshError(
            f"its output is incomplete, as {around.scratch} of the host {os.uname().nodename} is full. Make room "
            "there, set TMPDIR, or use --line-buffer, which keeps no output"
        )


def _note_if_full(file: int, around: Surroundings) -> bool:
    """Return whether there is no room for output.

    To be called before a file makes room: other jobs may have lost output, and would find room as they end.
    """
    found = os.fstatvfs(file)
    if found.f_bavail * found.f_frsize >= ROOM_BYTES:
        return False
    length = os.fstat(file).st_size
    try:
        os.posix_fallocate(file, length, ROOM_BYTES)
    except OSError:
        around.note_full()
        return True
    os.truncate(file, length)
    return False


def _output(file: int, around: Surroundings) -> Data:
    """Return what a job wrote. The file shrinks as its parts go to the store, so that no disk holds them twice."""

    def shrink(length: int) -> None:
        _note_if_full(file, around)
        os.truncate(file, length)

    try:
        return content_of(file, shrink)
    except MeshError as error:
        raise MeshError(f"there is no room for its output; --line-buffer keeps none: {error}") from None
