"""Sends a remote client's directory with a job, and brings back what the job has written, as for a program's tasks."""

import contextlib
import io
import os
import re
import zipfile
from collections.abc import Callable, Sequence
from math import inf
from pathlib import Path
from time import monotonic
from typing import Any, NamedTuple

from zmesh._api.cluster import host_name, members_of, other_python
from zmesh._api.connection import require_running
from zmesh._base import stamps
from zmesh._base.log import warn
from zmesh._base.plural import plural
from zmesh._core.effects import Send
from zmesh._options import archives
from zmesh._options.ignore_files import Exclusions
from zmesh._runtime.connect.pinned_tasks import PinnedTasks
from zmesh._runtime.files import copies, job_copies, layout
from zmesh._runtime.files.cache import cache_root
from zmesh._runtime.files.job_copies import lacks as lacks
from zmesh._runtime.files.returning import fetching, merge, outputs
from zmesh._runtime.files.returning.write_order import Copy
from zmesh._runtime.files.sending import selection as selections
from zmesh._runtime.files.sending import sent
from zmesh._runtime.files.sending.selection import files_beside as files_beside
from zmesh._runtime.files.watching.written_files import Host, some
from zmesh._runtime.program.files import is_below
from zmesh._wire import versions
from zmesh._wire.messages import CopyEvent, CopyReport
from zmesh.exceptions import MeshError

TIMEOUT_S = 30.0


class Fetched(NamedTuple):
    """The outcome of `fetch`."""

    directory: str
    files: int
    has_all: bool  # False if files may stay on a host, or are of an earlier attempt
    notes: Sequence[str] = ()
    has_conflicts: bool = False


def _members() -> list[dict[str, Any]]:
    return members_of(require_running().status(brief=True))


def _dead_members() -> list[dict[str, Any]]:
    """Ask a remote client's relay, since the client knows only the deaths that it has seen itself."""
    session = require_running()
    report = session.status(node=session.information.get("relay") or "", brief=True)
    return [member for member in members_of(report) if member["state"] == "dead"]


def _is_old(member: dict[str, Any]) -> bool:
    return not versions.supports(member.get("version", ""), versions.JOB_COPIES)


def _takes_jobs(member: dict[str, Any]) -> bool:
    return member["state"] in ("alive", "suspect") and not other_python(member)


def _ask_hosts(function: Callable[..., Any], *args: Any) -> list[tuple[dict[str, Any], Any]]:
    """Return (member, result) for each host that has this function. The result is None if it does not respond."""
    members = [member for member in _members() if not _is_old(member)]
    tasks, deadline, results = PinnedTasks(require_running()), monotonic() + TIMEOUT_S, []
    for member, request in [(one, tasks.submit(bytes.fromhex(one["node"]), function, *args)) for one in members]:
        try:
            results.append((member, tasks.result(request, deadline)))
        except MeshError:
            results.append((member, None))
    return results


def scripts_of(command: str) -> list[str]:
    """Return the files in the current directory that a command runs."""
    words = re.findall(r"""[^\s'";&|<>()=]+""", command)
    commands = [word for word in words if os.sep in word and not os.path.isabs(word) and os.access(word, os.X_OK)]
    names = [word for word in words if word.endswith(archives.SCRIPT_SUFFIXES) or word in commands]
    for module in re.findall(r"\s-m\s+([\w.]+)", command):
        names += [module.replace(".", os.sep) + suffix for suffix in (".py", "/__main__.py")]
    if "make" in words:
        names += sorted({"GNUmakefile", "makefile", "Makefile"}.intersection(os.listdir()))
    return [name for name in map(os.path.relpath, names) if os.path.isfile(name) and not name.startswith(os.pardir)]


def needs_of(command: str) -> tuple[list[str], bool]:
    """Return the arguments of `lacks` for a command line. Its first command may create the scripts of the others."""
    return scripts_of(re.split(r"&&|\|\||[;\n]", command.strip())[0]), selections.has_entries(os.curdir)


def should_upload(root: str, command: str) -> bool:
    """Return whether `lacks` may hold on a host, and all hosts can choose between their directory and a copy."""
    answers = _ask_hosts(lacks, root, *needs_of(command))
    if any(result is False for _, result in answers):
        _check_own_directories(root, command)
    lacking = [host_name(member) for member, result in answers if result]
    if old := [host_name(member) for member in _members() if _is_old(member) and _takes_jobs(member)]:
        if lacking:
            warn(
                "jobs.omitted_files",
                f"the job's files in {root} are missing on {some(lacking)}, and are not sent because of the older "
                f"zmesh on {some(old)}. Upgrade it, or pass --working-dir",
            )
        return False
    return bool(lacking) or any(result is None and _takes_jobs(member) for member, result in answers)


def _check_own_directories(root: str, command: str) -> None:
    """Warn if a job may run in a host's own directory whose files are older than those here."""
    selection = selections.select_beside(root, [os.path.join(root, name) for name in scripts_of(command)], as_ray=False)
    files = {file.name: (file.changed_ns, copies.digest_of(os.path.realpath(file.path))) for file in selection.files}
    stamped = layout.encode(layout.Layout(0, {root: stamps.stamp(root)}))
    answers = _ask_hosts(job_copies.outdated, root, needs_of(command), stamped, files)
    if by_host := {host_name(member): names for member, names in answers if names}:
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
        if is_outside and (hosts := [host_name(one) for one, result in _ask_hosts(lacks, path, [], False) if result]):
            warn(
                "jobs.omitted_files",
                f"the job cannot share {path}, which is missing on {some(hosts)}. Copy it there or into {root}",
            )
    return paths


def with_layout(package: bytes, root: str, directories: Sequence[str] = ()) -> bytes:
    """Add the times, links and empty directories to a package of `root`, as `create` expects."""
    selection, buffer = selections.Selection(directories=[*directories]), io.BytesIO(package)
    with zipfile.ZipFile(buffer, "a") as archive:
        for name in archive.namelist():
            with contextlib.suppress(OSError):
                selection.files.append(archives.file_at(name, os.path.join(root, name)))
        times_ns = {file.name: file.changed_ns for file in selection.files}
        details = layout.Layout(directories=directories, modified_ns=times_ns, links=sent.links_of(root, selection))
        archive.writestr(job_copies.LAYOUT, layout.encode(details))
    return buffer.getvalue()


def select(root: str, scripts: Sequence[str]) -> selections.Selection:
    """Select the files that a program in this directory would send. Warn of omissions, since the job may start late."""
    selection = selections.select_beside(root, [os.path.join(root, name) for name in scripts], as_ray=False)
    sent._add_outputs(root, earlier := outputs.load(root), selection)
    advice = "If the job needs them, pass --working-dir, or use storage that the hosts can reach"
    if any(file.name not in earlier for file in selection.oversized):
        names = some(name or "*" for name, reason in selection.omitted.items() if reason == selections.TOO_LARGE)
        warn("jobs.omitted_files", f"{names} are too large to be sent. {advice}. Otherwise list them in .zmeshignore")
    if (reason := selection.omitted.get("")) == selections.UNREADABLE:
        warn("jobs.omitted_files", f"no files of {root} are sent, because a part of it cannot be read")
    elif reason == selections.NOT_A_PROJECT and (modules := _unsent_imports(root, selection.files)):
        warn(
            "jobs.omitted_files",
            f"the job will lack {some(modules)}: only its scripts are sent from a home or world-writable directory. "
            "Move them into a directory of their own",
        )
    return selection


def describe_upload(root: str, selection: selections.Selection) -> str:
    """Return a line about what is uploaded. It names the files that the user has not excluded for zmesh's sake."""
    earlier, own_rules = outputs.load(root), Exclusions(root, gitignore=False)
    ignored = [
        name
        for name, reason in selection.omitted.items()
        if reason == selections.IGNORED and (name in selection.emptied or os.path.isfile(os.path.join(root, name)))
        if not (name in earlier or own_rules.excludes(name))
    ]
    line = f"uploading {plural(len(selection.files), 'file')} of {root}, without hidden ones"
    if ignored:
        line += f" and {some(ignored)}, which .gitignore lists. A .zmeshignore would take its place"
    return line


def _unsent_imports(root: str, files: Sequence[archives.File]) -> list[str]:
    names = set()
    for file in (file for file in files if file.name.endswith(".py")):
        with contextlib.suppress(OSError):
            lines = re.findall(r"(?m)^[ \t]*(?:from +(\w+)|import +([\w., ]+))", Path(file.path).read_text("latin-1"))
            for module in re.findall(r"\w+", " ".join(map("".join, lines))):
                names |= {os.path.join(os.path.dirname(file.name), module + end) for end in (".py", "/__init__.py")}
    return sorted(name for name in names - {file.name for file in files} if os.path.isfile(os.path.join(root, name)))


def create(job_id: str, attempt: int, package: bytes, root: str) -> str:
    """In a job's runner, unpack its files and return their directory. The node keeps its host until they return."""
    copy, session = job_copies.create(job_id, attempt, package, root), require_running()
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
    answers = _ask_hosts(job_copies.find_all, job_id)

    def rows(kind: int) -> list[Any]:
        return [(*copy, one) for one, own in answers if own for copy in own[kind] if not node or copy[0] == attempt]

    found, left = rows(0), rows(1)
    if not (found or left):
        return Fetched("", 0, False) if any(one["node"] == node and own is None for one, own in answers) else None
    number = max(copy[0] for copy in found + left)
    _, path, root, digests, member = next((copy for copy in found if copy[0] == number), (number, "", root, {}, {}))
    tasks = PinnedTasks(require_running())
    if has_root := os.path.isdir(root):
        tasks.originals.add_digests(root, digests)
    else:  # it may be a colleague's job
        root, submitted_s = os.getcwd(), 0.0
    # The job's own files come first. Those of each program's tasks follow, as if that program had fetched them.
    steps: dict[tuple[str, str], list[Any]] = {("", root): [(member, path)]} if path else {}
    for its_attempt, its_path, folder, its_member in left:
        directory = os.path.normpath(os.path.join(root, folder))
        if its_attempt == number and is_below(os.path.realpath(directory), os.path.realpath(root)):
            steps.setdefault((os.path.basename(its_path), directory), []).append((its_member, its_path))
    merged: list[Copy] = []
    older: set[str] = set()
    for (_, directory), sources in steps.items():
        with contextlib.suppress(OSError):  # the download reports it
            os.makedirs(directory, exist_ok=True)
        tasks.roots = {directory}
        times_s = {os.path.join(directory, name): one.mtime_ns / 1e9 for name, one in outputs.load(directory).items()}
        replaceable = {local for local, time_s in times_s.items() if time_s < submitted_s and os.path.lexists(local)}
        older |= replaceable
        # An output that counts as read is replaced only if it was sent.
        read = dict.fromkeys(times_s.keys() - replaceable, inf)
        hosts = {
            bytes.fromhex(one["node"]): Host(host_name(one), {source: directory}, has_written=True, read=read)
            for one, source in sources
        }
        merged += fetching.fetch(tasks, hosts, "", has_total_limit=False, releases=has_root, reports_replaced=False)
    wanted = [one for copy in merged for one in copy.versions if one.change.holds_data and not one.is_excluded]
    placed, notes = [version for version in wanted if version.path and not version.conflict], []
    if replaced := [one.change.name for one in placed if one.local in older and one.is_news and not one.change.sent]:
        kept = os.path.join(cache_root(), copies.PROJECTS, merge.SUPERSEDED)
        notes.append(f"the job ran without the earlier {some(replaced)}, now moved to {kept}")
    if not (is_last := attempt in (None, number)):
        notes.append(
            f"these are the files of attempt {number + 1}, which was interrupted; no running host has later ones"
        )
    # The programs of a job that has succeeded have brought the files of their tasks into its copy.
    answered = {host_name(one) for one, own in answers if own is not None}  # a host may have a new node
    present = [one for one, _ in answers if one["state"] != "left"]
    expected = [] if path and has_succeeded else [*present, *_dead_members()]
    silent = set(map(host_name, expected)) - answered
    if silent:
        notes.append(f"{some(silent)} did not respond, and may have further files of the job; fetch again later")
    has_arrived = all(version.path for version in wanted) and not any(copy.problem for copy in merged)
    return Fetched(root, len(placed), is_last and has_arrived and not silent, notes, len(placed) < len(wanted))


def remove(job_id: str) -> list[str]:
    """Delete the copies of all attempts of a job. Return the names of the running hosts that may still have one."""
    return [
        host_name(one) for one, is_gone in _ask_hosts(job_copies.remove, job_id) if not is_gone and _takes_jobs(one)
    ]
