"""The tasks with which a driver fetches files from a copy, and with which `zmesh leftovers` lists those that stayed."""

import contextlib
import glob
import os
import shutil
import time
from collections.abc import Iterable, Sequence

from zmesh._options import job_directories
from zmesh._runtime.files import copies
from zmesh._runtime.files.cache import Cache, cache_root
from zmesh._runtime.files.copies import TICK_NS, Change, Kind

Leftovers = tuple[str, list[tuple[str, int]]]  # (host name, [(path, size)])


def list_changes(paths: Sequence[str]) -> list[tuple[str, list[Change]]]:
    """Return the ID and the changes of each of these copies."""
    listed = []
    for copy in paths:
        with copies.locked(copy):
            listed.append((copies.read_record(copy).id, list(copies.changes(copy))))
    return listed


def read(copy: str, parts: Iterable[tuple[Change, int, int]]) -> list[bytes | None]:
    """Read the (file, offset, length) parts of a copy. A part is None if its file is no longer as it was listed."""

    def read_part(change: Change, offset: int, length: int) -> bytes | None:
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            fd = os.open(os.path.join(copy, change.name), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            stack.callback(os.close, fd)
            data = os.pread(fd, length, offset)
            if len(data) == length and copies.metadata_of(os.fstat(fd)) == change.metadata:
                return data
        return None

    return [read_part(*part) for part in parts]


def release(copy: str, returned: Iterable[tuple[Change, str]]) -> None:
    """Record that the program has these (file, digest) on its disk. Remove the copy, unless it has further files."""
    with copies.locked(copy):
        if not os.path.isdir(copy):  # a node that shares the cache has removed it
            return
        record = copies.read_record(copy)
        record.files |= {change.name: (digest, change.metadata) for change, digest in returned}
        copies.write_record(copy, record)
    if os.path.exists(copy + copies.MAKING):  # otherwise the cache has no locks, and nothing is ever removed
        Cache(os.path.dirname(copy)).remove(os.path.basename(copy))


def change_times(copy: str, names: Sequence[str]) -> tuple[int, list[tuple[int, int]]]:
    """Return the present, and the ctime and atime of each name, by the clock of the copy's file system."""
    times_ns = []
    for name in names:
        path = os.path.join(copy, name)
        while not os.path.lexists(path):
            path = os.path.dirname(path)
        status = os.lstat(path)
        times_ns.append((status.st_ctime_ns, status.st_atime_ns))
    os.utime(probe := os.path.dirname(copy))
    stamp_ns, now_ns = os.stat(probe).st_ctime_ns, time.time_ns()
    return min(max(now_ns, stamp_ns), stamp_ns + TICK_NS), times_ns


def sent_digests(copy: str, names: Sequence[str]) -> dict[str, str]:
    """Return the digests with which a copy last received these files."""
    files = copies.read_record(copy).files
    return {name: files[name][0] for name in names if name in files}


def _all_copies() -> list[str]:
    roots = [glob.escape(cache_root()), f"{glob.escape(cache_root())}/{copies.PROJECTS}"]
    patterns = [f"{root}/{folder}{copies.WORK}*" for root in roots for folder in ("", "unlocked/*.*/")]
    return [path for pattern in patterns for path in glob.glob(pattern) if os.path.isdir(path)]


def remove_leftovers(running_jobs: Sequence[str]) -> None:
    """Delete the files that `leftovers` lists, except those of running programs and actors.

    Args:
        running_jobs: The hexadecimal IDs of programs that will fetch files, although their workers may have exited.
    """
    projects, is_idle = os.path.join(cache_root(), copies.PROJECTS), True
    for copy in _all_copies():
        folder, name = os.path.split(copy)
        if any(job in name for job in running_jobs):
            is_idle = False
        elif not os.path.exists(copy + copies.MAKING):  # the cache has no locks
            if copies.holds_data(copy):
                shutil.rmtree(copy, ignore_errors=True)
        elif folder == projects or copies.holds_data(copy):
            is_idle &= Cache(folder).remove(name, with_data=True)
    for change in list(copies.strays(projects)) if is_idle else ():  # any program may have written these
        with contextlib.suppress(OSError):
            os.unlink(os.path.join(projects, change.name))
    job_directories.remove_leftovers()


def leftovers() -> Leftovers:
    """List the files that tasks have written in or beside this host's copies or a job's, and that nobody fetched."""
    projects = os.path.join(cache_root(), copies.PROJECTS)
    found = [(projects, copies.strays(projects)), *((copy, copies.changes(copy)) for copy in _all_copies())]
    files = [
        (os.path.join(directory, change.name), change.metadata.size if change.kind is Kind.FILE else 0)
        for directory, changes in found
        for change in changes
        if change.holds_data
    ]
    return os.uname().nodename, sorted([*files, *job_directories.leftovers()])
