"""The directories in which the packages of jobs are unpacked. Workers lock them, as actors can outlive their job.

Removing a directory deletes only the uploaded files. These have the modification time that is in the directory's name.
All others were written by the job or its tasks, and are moved to a directory that `zmesh leftovers` lists.
"""

import contextlib
import fcntl
import glob
import json
import os
import re
import stat
from collections.abc import Iterator

from zmesh._options.limits import JOB_CONFIG_VARIABLE

LOGS_PREFIX = "zmesh-job-logs-"  # of the directory that contains them, and the logs
FILES_SUFFIX = "-files"
KEPT_PREFIX = "zmesh-job-files-"  # of a directory with the written files of one job
COPY_MARK = "-attempt-"  # in the name of a directory of _runtime/files/jobs/copies.py
_REPRODUCIBLE = ("__pycache__", ".venv", "node_modules")

_held: dict[str, int] = {}  # the descriptor of each locked directory


def of_this_job() -> str | None:
    """Return the `working_dir` that the job of this process passes on to its tasks, if any."""
    config = os.environ.get(JOB_CONFIG_VARIABLE, "{}") if "ZMESH_JOB" in os.environ else "{}"
    directory: str | None = (json.loads(config).get("runtime_env") or {}).get("working_dir")
    return directory


def hold(path: str) -> bool:
    """Keep the job directory that contains `path` until this process exits. Return whether this user has one there."""
    # The directory is recognized by its name, because `path` can be the working directory of any driver, such as a
    # subdirectory in which a job's script has started one. Finding a marker file would slow down every worker.
    match = LOGS_PREFIX in path and re.match(rf".*/{LOGS_PREFIX}[^/]+/[^/]+{FILES_SUFFIX}(?=/|$)", path)
    if not match:
        copy = COPY_MARK in path and re.match(rf".*/work-\w+{COPY_MARK}\d+-project(?=/|$)", path)
        if copy and copy[0] not in _held:
            with contextlib.suppress(OSError):  # it is on another host
                _held[copy[0]] = os.open(f"{copy[0]}.lock", os.O_RDONLY | os.O_NONBLOCK)  # see _runtime/files/cache.py
                fcntl.flock(_held[copy[0]], fcntl.LOCK_SH | fcntl.LOCK_NB)
        return False
    directory = match[0]
    with contextlib.suppress(OSError):  # it has been removed, or the disk has no locks
        if directory not in _held and os.lstat(os.path.dirname(directory)).st_uid == os.getuid():
            _held[directory] = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
            fcntl.flock(_held[directory], fcntl.LOCK_SH)
    return directory in _held and os.path.isdir(directory)


def remove_unless_held(directory: str) -> bool:
    """Remove a job directory, and keep the files that were written there. Return False if it has to stay for now."""
    import shutil  # imported lazily to keep startup fast

    with contextlib.ExitStack() as stack:
        try:
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        except OSError:  # it has been removed, or the disk has no locks
            pass
        if not any(_written_files(directory)):
            shutil.rmtree(directory, ignore_errors=True)
            return True
        for path, status in _files(directory):
            if _is_uploaded(directory, status):
                with contextlib.suppress(OSError):
                    os.unlink(path)
        logs, name = os.path.split(directory)
        try:
            os.rename(directory, os.path.join(os.path.dirname(logs), KEPT_PREFIX + name.removesuffix(FILES_SUFFIX)))
        except OSError:
            return False
    return True


def suffix_for(uploaded_s: int) -> str:
    """Return how the name of a job directory ends if its uploaded files have this modification time."""
    return f"-t{uploaded_s}{FILES_SUFFIX}"


def _is_uploaded(directory: str, status: os.stat_result) -> bool:
    match = re.search(rf"-t(\d+){FILES_SUFFIX}$", directory)
    if match is None:  # a kept directory has only written files; of any other without a time, nothing is kept
        return not os.path.basename(directory).startswith(KEPT_PREFIX)
    return status.st_mtime_ns == int(match[1]) * 10**9


def _written_files(directory: str) -> Iterator[tuple[str, int]]:
    return ((path, status.st_size) for path, status in _files(directory) if not _is_uploaded(directory, status))


def leftovers() -> Iterator[tuple[str, int]]:
    """Yield the path and size of each file that this user's jobs have written in their directories on this host."""
    return (file for directory in _own_directories() for file in _written_files(directory))


def remove_leftovers() -> None:
    """Delete the directories that have such files, except those of running jobs and actors."""
    import shutil

    for directory in _own_directories():
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            stack.callback(os.close, descriptor := os.open(directory, os.O_RDONLY | os.O_DIRECTORY))
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if any(_written_files(directory)):
                shutil.rmtree(directory, ignore_errors=True)


def _own_directories() -> Iterator[str]:
    import tempfile

    top = glob.escape(tempfile.gettempdir())
    for directory in glob.glob(f"{top}/{LOGS_PREFIX}*/*{FILES_SUFFIX}") + glob.glob(f"{top}/{KEPT_PREFIX}*"):
        with contextlib.suppress(OSError):
            if os.lstat(directory).st_uid == os.getuid():
                yield directory


def _files(directory: str) -> Iterator[tuple[str, os.stat_result]]:
    for folder, folders, names in os.walk(directory):
        folders[:] = [name for name in folders if name not in _REPRODUCIBLE]
        for path in (os.path.join(folder, name) for name in names):
            with contextlib.suppress(OSError):
                if stat.S_ISREG((status := os.lstat(path)).st_mode):
                    yield path, status
