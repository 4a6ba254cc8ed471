"""The directories in which the packages of jobs are unpacked. Workers lock them, as actors can outlive their job."""

import contextlib
import fcntl
import json
import os
import re

from zmesh._options.limits import JOB_CONFIG_VARIABLE

LOGS_PREFIX = "zmesh-job-logs-"  # of the directory that contains them, and the logs
FILES_SUFFIX = "-files"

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
        return False
    directory = match[0]
    with contextlib.suppress(OSError):  # it has been removed, or the disk has no locks
        if directory not in _held and os.lstat(os.path.dirname(directory)).st_uid == os.getuid():
            _held[directory] = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
            fcntl.flock(_held[directory], fcntl.LOCK_SH)
    return directory in _held and os.path.isdir(directory)


def remove_unless_held(directory: str) -> bool:
    """Remove a job directory. Return False if a process holds it."""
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
        shutil.rmtree(directory, ignore_errors=True)
    return True
