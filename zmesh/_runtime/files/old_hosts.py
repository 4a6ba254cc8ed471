"""Finds the files that tasks left on hosts before 0.4.0, which can neither report nor return them."""

import contextlib
import glob
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from time import monotonic
from typing import Any

from zmesh._base.log import warn
from zmesh._base.plural import some
from zmesh._options.limits import SHARE_ADVICE
from zmesh._runtime.files.host_tasks import Leftovers
from zmesh._runtime.files.returning.fetching import BRIEF_TIMEOUT_S
from zmesh._runtime.files.tasks import Tasks
from zmesh.exceptions import MeshError


def leftovers_task(patterns: Sequence[str] = ("work-*", "files-*")) -> Callable[[], Leftovers]:
    """Return a substitute for `host_tasks.leftovers` that is pickled by value, and uses only the standard library.

    Args:
        patterns: The cache entries to search. With zmesh 0.2, tasks run in the package itself.
    """

    def leftovers() -> Leftovers:
        base = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
        root = os.environ.get("ZMESH_CACHE_DIR") or os.path.join(base, "zmesh")
        files = []
        for copy in [path for pattern in patterns for path in glob.glob(f"{glob.escape(root)}/{pattern}")]:
            for folder, _, names in () if copy.endswith("-launcher") else os.walk(copy):
                for path in () if folder.endswith("__pycache__") else (os.path.join(folder, name) for name in names):
                    with contextlib.suppress(OSError):
                        status = os.lstat(path)
                        if status.st_mode & 0o222 and not os.path.islink(path):  # what was sent is read-only
                            files.append((path, status.st_size))
        return os.uname().nodename, sorted(files)

    return leftovers


def report(tasks: Tasks, job: bytes, digests: Iterable[str], members: Sequence[Mapping[str, Any]]) -> None:
    """Say where tasks left files on these members."""
    function = leftovers_task([f"work-*-{job.hex()}*", *(f"files-{digest}" for digest in digests)])
    requests = [(member, tasks.submit(bytes.fromhex(member["node"]), function)) for member in members]
    deadline = monotonic() + BRIEF_TIMEOUT_S
    for member, request in requests:
        with contextlib.suppress(MeshError):
            host, files = tasks.result(request, deadline)
            if files:
                warn(
                    "files.old_host",
                    f"the host {host} runs zmesh {member['version']}, which does not return what tasks write, and "
                    f"deletes it in time. Upgrade it, and copy these from there: {some(path for path, _ in files)}. "
                    f"{SHARE_ADVICE}",
                )
