"""Merges what a job and its tasks have written into the directory of a remote client."""

import contextlib
import os
from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from zmesh._base.plural import some
from zmesh._runtime.files import copies
from zmesh._runtime.files.cache import cache_root
from zmesh._runtime.files.returning import fetching, merge, outputs
from zmesh._runtime.files.returning.write_order import Copy
from zmesh._runtime.files.tasks import Tasks
from zmesh._runtime.files.watching.written_files import Host
from zmesh._runtime.program.files import is_below

Member = tuple[str, str]  # (hexadecimal node ID, host name)


class Fetched(NamedTuple):
    """The outcome of fetching the files of a job."""

    directory: str
    files: int
    has_all: bool  # False if files may stay on a host, or are of an earlier attempt
    notes: Sequence[str] = ()
    has_conflicts: bool = False


def fetch_attempt(
    tasks: Tasks,
    own_copy: tuple[str, str, dict[str, str], Member] | None,
    of_tasks: Sequence[tuple[str, str, Member]],
    root: str,
    submitted_s: float,
) -> Fetched:
    """Merge the files of one attempt into its directory, or into the current one if this machine lacks that.

    Args:
        own_copy: The copy in which the job ran, as (path, uploaded directory, digests of what was sent, member).
        of_tasks: Those of its tasks, as (path, folder in the job's directory, member).
        root: The uploaded directory, in case there is no `own_copy`.
        submitted_s: Untouched outputs from before this time may be replaced, even if they were not sent.
    """
    path, root, digests, member = own_copy or ("", root, {}, ("", ""))
    if has_root := os.path.isdir(root):
        tasks.originals.add_digests(root, digests)
    else:  # it may be a colleague's job
        root, submitted_s = os.getcwd(), 0.0
    # The job's own files come first. Those of each program's tasks follow, as if that program had fetched them.
    steps: dict[tuple[str, str], list[tuple[Member, str]]] = {("", root): [(member, path)]} if path else {}
    for its_path, folder, its_member in of_tasks:
        directory = os.path.normpath(os.path.join(root, folder))
        if is_below(os.path.realpath(directory), os.path.realpath(root)):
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
            bytes.fromhex(node): Host(name, {source: directory}, has_written=True, read=read)
            for (node, name), source in sources
        }
        merged += fetching.fetch(tasks, hosts, "", has_total_limit=False, releases=has_root, reports_replaced=False)
    return _outcome(root, merged, older)


def _outcome(root: str, merged: Sequence[Copy], older: set[str]) -> Fetched:
    wanted = [one for copy in merged for one in copy.versions if one.change.holds_data and not one.is_excluded]
    placed, notes = [version for version in wanted if version.path and not version.conflict], []
    if replaced := [one.change.name for one in placed if one.local in older and one.is_news and not one.change.sent]:
        kept = os.path.join(cache_root(), copies.PROJECTS, merge.SUPERSEDED)
        notes.append(f"the job ran without the earlier {some(replaced)}, now moved to {kept}")
    has_arrived = all(version.path for version in wanted) and not any(copy.problem for copy in merged)
    return Fetched(root, len(placed), has_arrived, notes, len(placed) < len(wanted))
