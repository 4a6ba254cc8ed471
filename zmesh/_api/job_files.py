"""Sends a remote client's directory with a job, and brings back what the job has written, as for a program's tasks."""

import contextlib
import os
import re
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Any, NamedTuple

from zmesh._api.cluster import host_name, members_of
from zmesh._api.connection import require_running
from zmesh._base.log import warn
from zmesh._options import archives
from zmesh._runtime.connect import returning_files
from zmesh._runtime.connect.pinned_tasks import PinnedTasks
from zmesh._runtime.connect.written_files import Host, some
from zmesh._runtime.files import job_copies, outputs, sent
from zmesh._runtime.files.job_copies import create as create
from zmesh._runtime.files.job_copies import lacks as lacks
from zmesh.exceptions import MeshError

TIMEOUT_S = 30.0


class Fetched(NamedTuple):
    """The outcome of `fetch`."""

    directory: str
    files: int
    is_complete: bool  # False if a warning has named files that stay on the host


def _ask_hosts(function: Callable[..., Any], *args: Any) -> list[tuple[dict[str, Any], Any]]:
    """Return (member, result) for each host that has this function and responds."""
    session = require_running()
    members = members_of(session.status(brief=True))
    members = [member for member in members if not member.get("version", "").startswith(("0.2.", "0.3.", "0.4."))]
    tasks, deadline, results = PinnedTasks(session), monotonic() + TIMEOUT_S, []
    for member, request in [(one, tasks.submit(bytes.fromhex(one["node"]), function, *args)) for one in members]:
        with contextlib.suppress(MeshError):
            results.append((member, tasks.result(request, deadline)))
    return results


def needs_of(command: str) -> tuple[list[str], bool]:
    """Return the arguments of `lacks` for a command in the current directory."""
    words = [os.path.normpath(word) for word in re.findall(r"""[^\s'";&|<>()=]+""", command)]
    files = [word for word in words if os.path.isfile(word) and not word.startswith((os.sep, os.pardir))]
    scripts = [name for name in files if name.endswith(archives.SCRIPT_SUFFIXES) or os.access(name, os.X_OK)]
    return scripts, archives.has_entries(os.curdir)


def is_lacked(directory: str, scripts: Sequence[str], has_files: bool) -> bool:
    """Return whether `lacks` holds on any host."""
    return any(result for _, result in _ask_hosts(lacks, directory, scripts, has_files))


def select(root: str, scripts: Sequence[str]) -> archives.Selection:
    """Select the files that a program in this directory would send. Warn of omissions, since the job may start late."""
    selection = archives.select_beside(root, [os.path.join(root, name) for name in scripts], as_ray=False)
    sent._add_outputs(root, earlier := outputs.load(root), selection)
    advice = "If the job needs them, pass --working-dir, or use storage that the hosts can reach"
    if any(file.name not in earlier for file in selection.oversized):
        names = some(name or "*" for name, reason in selection.omitted.items() if reason == archives.TOO_LARGE)
        warn("jobs.omitted_files", f"{names} are too large to be sent. {advice}. Otherwise list them in .zmeshignore")
    return selection


def fetch(job_id: str, attempt: int | None) -> Fetched | None:
    """Merge the files of a finished job into its directory, or into the current one if this machine lacks that.

    Args:
        attempt: The job's last attempt, or None if its record has expired.

    Returns:
        None if no live host has the job's copy.
    """
    found: list[Any] = [(*copy, member) for member, copies in _ask_hosts(job_copies.find, job_id) for copy in copies]
    found = [copy for copy in found if attempt in (None, copy[0])]
    if not found:
        return None
    _, path, root, digests, member = max(found, key=lambda copy: copy[0])
    tasks = PinnedTasks(require_running())
    if os.path.isdir(root):
        tasks.originals.add_digests(root, digests)
    else:
        root = os.getcwd()
    tasks.roots = {root}
    host = Host(host_name(member), {path: root}, has_written=True)
    (copy,) = returning_files.fetch(tasks, {bytes.fromhex(member["node"]): host}, "", has_total_limit=False)
    arrived = [bool(version.path) for version in copy.versions if version.change.holds_data]
    return Fetched(root, sum(arrived), all(arrived) and not copy.problem)
