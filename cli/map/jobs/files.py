"""Copies a job's input files to a remote host before the job starts, and copies its output files back afterwards.

Files travel through the object stores. Nothing is copied if the job runs on the local host or in a shared directory. An
input file that many jobs need is copied once, and is sent again only if its size or modification time changes.
--cleanup deletes the copy when no running job needs it. With --wd, local file names are relative to the current
directory, and remote file names are relative to the --wd directory.

--return fetches every matching file, even one that an earlier run or another job created. Only unchanged input files
are skipped. Glob characters in an argument become part of the pattern. --cleanup does not delete files that were
returned because they matched a pattern or were inside a returned directory. It also leaves the files of jobs that
`--halt now` stopped.
"""

import contextlib
import errno
import fcntl
import functools
import os
from collections.abc import Callable, Iterator
from typing import BinaryIO

from .task import FileCopy, FileStamp, JobEnvironment, Task, content_of, parts


def copy_of(name: str) -> FileCopy:
    """Read a file for transfer to another host. A file that many jobs need is read only once."""
    return _copy_of(name, _stamp(name))


@functools.lru_cache(maxsize=8)
def _copy_of(name: str, stamp: FileStamp) -> FileCopy:
    return _read(name)


def _read(name: str) -> FileCopy:
    with open(name, "rb", 0) as file:
        return FileCopy(content_of(file.fileno()), os.fstat(file.fileno()).st_mode & 0o777, _stamp(name))


def write(name: str, copy: FileCopy) -> None:
    """Write a file atomically, creating its directory if needed. Readers of the old file are not affected."""
    if _stamp(name) == copy.stamp:
        # The destination is the original file itself, on a file system that both hosts share.
        return
    if os.path.isdir(name):
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), name)
    folder = os.path.dirname(name) or "."
    os.makedirs(folder, exist_ok=True)
    temporary = os.path.join(folder, f".zmesh-{os.urandom(8).hex()}")
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.writelines(parts(copy.data))
        os.chmod(temporary, copy.mode)
        os.utime(temporary, ns=(copy.mtime_ns, copy.mtime_ns))
        os.replace(temporary, name)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise


@contextlib.contextmanager
def staged_files(task: Task, job_env: JobEnvironment) -> Iterator[Callable[[], dict[str, FileCopy | None]]]:
    """Provide a job's input files within a `with` block. Does nothing on the host that runs `zmesh map`.

    Yields:
        A function that returns the job's output files by name. A file that the job did not create maps to None.
    """
    if job_env.on_origin:
        yield dict
        return

    def is_new(name: str) -> bool:
        return name not in task.files or _differs(name, task.files[name])

    # On a shared file system, the input files on this host are the user's originals, which --cleanup must not delete.
    shared = {name for name, copy in task.files.items() if _stamp(name) == copy.stamp}
    with contextlib.ExitStack() as stack:
        for name in task.files.keys() - shared:
            stack.enter_context(_staged_input(name, task.files[name], cleanup=task.cleanup))
        for folder in task.folders:
            os.makedirs(folder, exist_ok=True)
        try:
            yield lambda: {
                name: _read(name) if os.path.isfile(name) else None for name in _output_names(task) if is_new(name)
            }
        finally:
            if task.cleanup:
                for name in {*task.made} - {*task.files}:
                    # A directory is not deleted, because other jobs may still use it.
                    with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                        os.unlink(name)


def _output_names(task: Task) -> Iterator[str]:
    """Yield the names of a job's output files, expanding glob patterns and directories.

    A name that matches no file is yielded unchanged.
    """
    import glob

    for pattern in task.made:
        for name in [pattern] if os.path.exists(pattern) else glob.glob(pattern) or [pattern]:
            if os.path.isdir(name):
                yield from (os.path.join(folder, entry) for folder, _, names in os.walk(name) for entry in names)
            else:
                yield name


@contextlib.contextmanager
def _staged_input(name: str, copy: FileCopy, *, cleanup: bool) -> Iterator[None]:
    """Copy an input file to this host, and hold a shared lock on the copy.

    If `cleanup` is true, the last job that uses the copy deletes it.
    """
    with _directory_locked(name):
        if _differs(name, copy):
            write(name, copy)
        file = open(name, "rb", 0)  # noqa: SIM115  # stays open to hold the lock
        _lock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    try:
        yield
    finally:
        with _directory_locked(name), file, contextlib.suppress(FileNotFoundError):
            if cleanup and _lock(file, fcntl.LOCK_EX | fcntl.LOCK_NB):
                os.unlink(name)


@contextlib.contextmanager
def _directory_locked(name: str) -> Iterator[None]:
    """Lock a file's directory, so that other jobs cannot add or delete files in it."""
    folder = os.path.dirname(name) or "."
    os.makedirs(folder, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        _lock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _lock(file: BinaryIO | int, operation: int) -> bool:
    """Try to lock a file. Return False if another process holds the lock, and True otherwise.

    The result is also True if the file system does not support locks.
    """
    try:
        fcntl.flock(file, operation)
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True


def _differs(name: str, copy: FileCopy) -> bool:
    """Return whether a file differs from a copy in size or modification time."""
    _, size, mtime_ns = _stamp(name)
    _, copy_size, copy_mtime_ns = copy.stamp
    return (size, mtime_ns) != (copy_size, copy_mtime_ns)


def _stamp(name: str) -> FileStamp:
    try:
        stat = os.stat(name)
    except OSError:
        return (0, 0, 0)
    return stat.st_ino, stat.st_size, stat.st_mtime_ns


@contextlib.contextmanager
def errors_with_path(path: str) -> Iterator[None]:
    """Add the path to any OSError that has no file name, such as a write's "No space left on device" error."""
    try:
        yield
    except OSError as error:
        error.filename = error.filename or path
        raise
