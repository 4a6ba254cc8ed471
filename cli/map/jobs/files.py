"""Files that travel with a job: to another host before it starts, and back when it has ended."""

import contextlib
import errno
import fcntl
import functools
import os
from collections.abc import Callable, Iterator
from typing import BinaryIO

from .task import Copy, Surroundings, Task, content_of, parts


def copy_of(name: str) -> Copy:
    """Return a file, for another host. One that many jobs need is read once."""
    return _copy_of(name, _stamp(name))


@functools.lru_cache(maxsize=8)
def _copy_of(name: str, stamp: tuple[int, int, int]) -> Copy:
    return _read(name)


def _read(name: str) -> Copy:
    with open(name, "rb", 0) as file:
        return Copy(content_of(file.fileno()), os.fstat(file.fileno()).st_mode & 0o777, _stamp(name))


def write(name: str, copy: Copy) -> None:
    """Write a file, and make the directory that it is in. Those that read one of that name go on undisturbed."""
    if _stamp(name) == copy.stamp:  # both hosts share it
        return
    if os.path.isdir(name):
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), name)
    folder = os.path.dirname(name) or "."
    os.makedirs(folder, exist_ok=True)
    begun = os.path.join(folder, f".zmesh-{os.urandom(8).hex()}")
    try:
        with open(os.open(begun, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.writelines(parts(copy.data))
        os.chmod(begun, copy.mode)
        os.utime(begun, ns=(copy.stamp[2], copy.stamp[2]))
        os.replace(begun, name)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(begun)
        raise


@contextlib.contextmanager
def brought(task: Task, around: Surroundings) -> Iterator[Callable[[], dict[str, Copy | None]]]:
    """Have the files of a job here. At home all are where they belong.

    Yields:
        What returns those that the job has made, and None for a name that none has.
    """
    if around.at_home:
        yield dict
        return

    def is_new(name: str) -> bool:
        return name not in task.files or _differs(name, task.files[name])

    shared = {name for name, copy in task.files.items() if _stamp(name) == copy.stamp}  # the files themselves
    with contextlib.ExitStack() as stack:
        for name in task.files.keys() - shared:
            stack.enter_context(_held(name, task.files[name], cleanup=task.cleanup))
        for folder in task.folders:
            os.makedirs(folder, exist_ok=True)
        try:
            yield lambda: {name: _read(name) if os.path.isfile(name) else None for name in _made(task) if is_new(name)}
        finally:
            for name in {*task.made} - {*task.files} if task.cleanup else ():
                with contextlib.suppress(FileNotFoundError, IsADirectoryError):  # that may have files of other jobs
                    os.unlink(name)


def _made(task: Task) -> Iterator[str]:
    """Yield the files that are to come back, also of patterns and directories; a name without a file as it is."""
    import glob

    for wanted in task.made:
        for name in [wanted] if os.path.exists(wanted) else glob.glob(wanted) or [wanted]:
            if os.path.isdir(name):
                yield from (os.path.join(folder, one) for folder, _, names in os.walk(name) for one in names)
            else:
                yield name


@contextlib.contextmanager
def _held(name: str, copy: Copy, *, cleanup: bool) -> Iterator[None]:
    """Have a copy here. Several jobs may need it: each holds a shared lock on it, and the last one cleans up."""
    with _directory_locked(name):
        if _differs(name, copy):
            write(name, copy)
        file = open(name, "rb", 0)  # noqa: SIM115  # see below
        _lock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    try:
        yield
    finally:
        with _directory_locked(name), file, contextlib.suppress(FileNotFoundError):
            if cleanup and _lock(file, fcntl.LOCK_EX | fcntl.LOCK_NB):
                os.unlink(name)


@contextlib.contextmanager
def _directory_locked(name: str) -> Iterator[None]:
    """Keep other jobs from bringing or deleting files beside one."""
    folder = os.path.dirname(name) or "."
    os.makedirs(folder, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        _lock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _lock(file: BinaryIO | int, how: int) -> bool:
    """Lock a file, and return False if another process has it. A file system without locks has no others."""
    try:
        fcntl.flock(file, how)
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True


def _differs(name: str, copy: Copy) -> bool:
    """Return whether a file has another size or time than a copy."""
    return _stamp(name)[1:] != copy.stamp[1:]


def _stamp(name: str) -> tuple[int, int, int]:
    try:
        found = os.stat(name)
    except OSError:
        return (0, 0, 0)
    return found.st_ino, found.st_size, found.st_mtime_ns
