"""The copy in which a remote client's job runs. It stays in the host's cache until its files are fetched."""

import functools
import glob
import io
import os
import re
import tempfile
import time
import zipfile
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from zmesh._options import archives
from zmesh._options.job_directories import COPY_MARK
from zmesh._runtime.files import copies, layout
from zmesh._runtime.files.cache import Cache, cache_root
from zmesh._runtime.files.returning.downloads import why_excluded
from zmesh._runtime.files.sending import selection

LAYOUT = ".zmesh-layout"  # the last entry of a job's package
_EXIT_S = 5.0  # the processes of a job that has just finished may hold its copy for this long


class JobCopy(NamedTuple):
    """The copy in which an attempt of a job has run."""

    attempt: int
    path: str
    root: str  # the submitter's directory
    sent: dict[str, str]  # {name: digest as sent}


class TaskCopy(NamedTuple):
    """A copy in which the tasks of a job's program have written files."""

    attempt: int
    path: str
    folder: str  # the program's directory, within the job's


def lacks(directory: str, scripts: Sequence[str], has_files: bool) -> bool:
    """Return whether a command cannot run at its submitter's path on this host.

    Args:
        scripts: Those in the submitter's directory that the command names.
        has_files: Whether the submitter's directory has any. `zmesh map` may have created an empty one here.
    """
    if not os.access(directory, os.X_OK) or (has_files and not selection.has_entries(directory, counts_hidden=True)):
        return True
    return not all(os.path.exists(os.path.join(directory, name)) for name in scripts)


def outdated(
    directory: str, needs: tuple[Sequence[str], bool], stamped: bytes, files: Mapping[str, tuple[int, str]]
) -> list[str]:
    """Return the submitter's files that this host's own directory lacks, or of which it has an older version.

    Args:
        needs: The other arguments of `lacks`.
        stamped: A layout with the stamp of the submitter's directory.
        files: {name: (mtime, digest)}.
    """

    def is_current(name: str, modified_ns: int, digest: str) -> bool:
        path = os.path.realpath(os.path.join(directory, name))
        return os.path.isfile(path) and (os.stat(path).st_mtime_ns > modified_ns or copies.digest_of(path) == digest)

    if lacks(directory, *needs) or layout.decode(stamped).is_shared(directory):
        return []
    return [name for name, sent in files.items() if not is_current(name, *sent)]


def _prefix(job_id: str) -> str:
    return f"{copies.WORK}{archives.digest_of(job_id.encode())}{COPY_MARK}"


def create(job_id: str, attempt: int, package: bytes, root: str) -> str:
    """Unpack a job's files, and return their directory. It counts as in use while this process lives."""

    def build(path: str) -> None:
        with tempfile.TemporaryDirectory() as unpacked, zipfile.ZipFile(io.BytesIO(package)) as archive:
            *files, last = archive.infolist()
            for file in files:
                os.chmod(archive.extract(file, unpacked), file.external_attr >> 16 & 0o777)
            copies.update(path, unpacked, root, layout.decode(archive.read(last)))

    cache = Cache(os.path.join(cache_root(), copies.PROJECTS))
    return cache.get(f"{_prefix(job_id)}{attempt}{copies.AUTOMATIC}", build)


def find(job_id: str) -> list[JobCopy]:
    """Return a job's copies on this host."""
    found = []
    for path in _copies(_prefix(job_id)):
        record, attempt = copies.read_record(path), path.removesuffix(copies.AUTOMATIC).rpartition(COPY_MARK)[2]
        sent = {name: digest for name, (digest, _) in record.files.items()}
        found.append(JobCopy(int(attempt), path, record.root, sent))
    return found


def find_of_tasks(job_id: str) -> list[TaskCopy]:
    """Return the copies that the job's programs have not fetched."""
    pattern = rf".*/{_prefix(job_id)}(\d+){copies.AUTOMATIC}(?:/(.*))?"
    return [
        TaskCopy(int(match[1]), path, match[2] or "")
        for path in _copies(copies.WORK)
        if (match := re.fullmatch(pattern, copies.read_record(path).root)) and _has_files(path)
    ]


def find_all(job_id: str) -> tuple[list[JobCopy], list[TaskCopy]]:
    """Return the results of `find` and `find_of_tasks`."""
    return find(job_id), find_of_tasks(job_id)


def _copies(prefix: str) -> list[str]:
    top = glob.escape(os.path.join(cache_root(), copies.PROJECTS))
    return [
        path for folder in ("", "unlocked/*.*/") for path in glob.glob(f"{top}/{folder}{prefix}*{copies.AUTOMATIC}")
    ]


def awaits_fetch(copy: str) -> bool:
    """Return whether the copy of a finished job has files that `zmesh job fetch` would return."""
    try:
        return os.path.isdir(copy) and _awaits_fetch(copy, os.stat(copy + copies.RECORD).st_mtime_ns)
    except OSError:
        return False


@functools.lru_cache(maxsize=1024)
def _awaits_fetch(copy: str, recorded_ns: int) -> bool:
    del recorded_ns  # a fetch rewrites the record
    return _has_files(copy)


def _has_files(copy: str) -> bool:
    return any(change.holds_data and not why_excluded(change) for change in copies.changes(copy))


def remove(job_id: str) -> bool:
    """Delete a job's copies on this host, unless they are in use. Return whether none is left."""
    deadline = time.monotonic() + _EXIT_S
    for path in [copy.path for copy in find(job_id)] + [copy.path for copy in find_of_tasks(job_id)]:
        while not Cache(os.path.dirname(path)).remove(os.path.basename(path), with_data=True):
            if time.monotonic() > deadline:
                break
            time.sleep(0.1)
    return not (find(job_id) or find_of_tasks(job_id))
