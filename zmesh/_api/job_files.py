"""Sends a remote client's directory with a job, and brings back what the job has written, as for a program's tasks."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from time import monotonic
from typing import Any

from zmesh._api.cluster import members_of, other_python
from zmesh._api.connection import require_running
from zmesh._base.log import warn
from zmesh._base.plural import some
from zmesh._core.effects import Send
from zmesh._runtime.connect.pinned_tasks import PinnedTasks
from zmesh._runtime.files import jobs
from zmesh._runtime.files.jobs import Fetched, fetch_attempt, fingerprint
from zmesh._runtime.files.jobs import describe_upload as describe_upload
from zmesh._runtime.files.jobs import files_beside as files_beside
from zmesh._runtime.files.jobs import lacks as lacks
from zmesh._runtime.files.jobs import needs_of as needs_of
from zmesh._runtime.files.jobs import scripts_of as scripts_of
from zmesh._runtime.files.jobs import select as select
from zmesh._runtime.files.jobs import with_layout as with_layout
from zmesh._wire.messages import CopyEvent, CopyReport
from zmesh.exceptions import MeshError

TIMEOUT_S = 30.0


def _members() -> list[dict[str, Any]]:
    return members_of(require_running().status(brief=True))


def _dead_members() -> list[dict[str, Any]]:
    """Ask a remote client's relay, since the client knows only the deaths that it has seen itself."""
    session = require_running()
    report = session.status(node=session.information.get("relay") or "", brief=True)
    return [member for member in members_of(report) if member["state"] == "dead"]


def _takes_jobs(member: dict[str, Any]) -> bool:
    return member["state"] in ("alive", "suspect") and not other_python(member)


def _ask_hosts(function: Callable[..., Any], *args: Any) -> list[tuple[dict[str, Any], Any]]:
    """Return (member, result) for each host. The result is None if it does not respond."""
    members = _members()
    tasks, deadline, results = PinnedTasks(require_running()), monotonic() + TIMEOUT_S, []
    for member, request in [(one, tasks.submit(bytes.fromhex(one["node"]), function, *args)) for one in members]:
        try:
            results.append((member, tasks.result(request, deadline)))
        except MeshError:
            results.append((member, None))
    return results


def should_upload(root: str, command: str) -> bool:
    """Return whether `lacks` may hold on a host."""
    answers = _ask_hosts(lacks, root, *needs_of(command))
    if any(result is False for _, result in answers):
        _check_own_directories(root, command)
    return any(result or (result is None and _takes_jobs(member)) for member, result in answers)


def _check_own_directories(root: str, command: str) -> None:
    """Warn if a job may run in a host's own directory whose files are older than those here."""
    answers = _ask_hosts(jobs.outdated, root, needs_of(command), *fingerprint(root, command))
    if by_host := {member["host"]: names for member, names in answers if names}:
        warn(
            "jobs.omitted_files",
            f"on {some(by_host)} the job runs in that host's own {root}, which lacks your version of "
            f"{some(name for names in by_host.values() for name in names)}, and its files stay there. To run it in a "
            "copy of yours, pass `--working-dir .`",
        )


def shared_paths(root: str, shared: str) -> list[str]:
    """Return the absolute paths in a value of ZMESH_SHARE. Warn of those that a job in a copy of `root` would lack."""
    paths = [os.path.normpath(Path(root, os.path.expanduser(name))) for name in shared.split(os.pathsep) if name]
    for path in paths:
        is_outside = os.path.commonpath([root, path]) not in (root, path)
        if is_outside and (hosts := [one["host"] for one, result in _ask_hosts(lacks, path, [], False) if result]):
            warn(
                "jobs.omitted_files",
                f"the job cannot share {path}, which is missing on {some(hosts)}. Copy it there or into {root}",
            )
    return paths


def create(job_id: str, attempt: int, package: bytes, root: str) -> str:
    """In a job's runner, unpack its files and return their directory. The node keeps its host until they return."""
    copy, session = jobs.create(job_id, attempt, package, root), require_running()
    with session.reactor.turn():
        session.core.effects.append(
            Send(session.core.node, CopyReport(CopyEvent.JOB_STARTED, "", os.fsencode(copy), b""))
        )
    return copy


def fetch(
    job_id: str,
    attempt: int | None = None,
    submitted_s: float = 0.0,
    node: str = "",
    root: str = "",
    *,
    has_succeeded: bool = False,
) -> Fetched | None:
    """Merge the files of a finished job into its directory, or into the current one if this machine lacks that.

    Args:
        attempt: The job's last attempt, or None if its record has expired.
        submitted_s: Untouched outputs from before this time may be replaced, even if they were not sent.
        node: The node on which that attempt has just ended. Without it, the newest attempt that is left is fetched.
        root: The directory that was uploaded, if it is known.
        has_succeeded: Whether the job is known to have exited with 0.

    Returns:
        None if no live host has a copy of the job or its tasks.
    """
    answers = _ask_hosts(jobs.find_all, job_id)

    def rows(kind: int) -> list[Any]:
        listed = [(*copy, (one["node"], one["host"])) for one, own in answers if own for copy in own[kind]]
        return [copy for copy in listed if not node or copy[0] == attempt]

    found, left = rows(0), rows(1)
    if not (found or left):
        return Fetched("", 0, False) if any(one["node"] == node and own is None for one, own in answers) else None
    number = max(copy[0] for copy in found + left)
    own_copy = next((copy[1:] for copy in found if copy[0] == number), None)
    of_tasks = [copy[1:] for copy in left if copy[0] == number]
    fetched = fetch_attempt(PinnedTasks(require_running()), own_copy, of_tasks, root, submitted_s)
    notes = [*fetched.notes]
    if not (is_last := attempt in (None, number)):
        notes.append(
            f"these are the files of attempt {number + 1}, which was interrupted; no running host has later ones"
        )
    # The programs of a job that has succeeded have brought the files of their tasks into its copy.
    silent = set() if own_copy and has_succeeded else _silent_hosts(answers)
    if silent:
        notes.append(f"{some(silent)} did not respond, and may have further files of the job; fetch again later")
    return fetched._replace(has_all=fetched.has_all and is_last and not silent, notes=notes)


def _silent_hosts(answers: Sequence[tuple[dict[str, Any], Any]]) -> set[str]:
    answered = {one["host"] for one, own in answers if own is not None}  # a host may have a new node
    present = [one for one, _ in answers if one["state"] != "left"]
    return {one["host"] for one in (*present, *_dead_members())} - answered


def remove(job_id: str) -> list[str]:
    """Delete the copies of all attempts of a job. Return the names of the running hosts that may still have one."""
    return [one["host"] for one, is_gone in _ask_hosts(jobs.remove, job_id) if not is_gone and _takes_jobs(one)]
