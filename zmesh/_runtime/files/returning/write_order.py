"""Orders the writes of tasks against the reads and deletions of the program and of other hosts' tasks."""

import math
import os
from collections.abc import Iterable, Sequence
from time import monotonic, time_ns
from typing import NamedTuple

from zmesh._base.dataclass import dataclass, field
from zmesh._base.log import warn
from zmesh._base.plural import some
from zmesh._runtime.files import host_tasks
from zmesh._runtime.files.copies import TICK_NS, Kind
from zmesh._runtime.files.returning.downloads import Version
from zmesh._runtime.files.tasks import Tasks
from zmesh._runtime.files.watching import listings, program_accesses
from zmesh._runtime.files.watching.program_accesses import Moment
from zmesh._runtime.files.watching.written_files import Host, warn_read_too_early
from zmesh._wire.ids import NodeID
from zmesh.exceptions import MeshError

TIMEOUT_S = 30.0
CLOCK_READINGS = 3  # of a host's clock; the fastest counts
DRIFT_MAX = 1e-4  # by how much the rates of two clocks may differ


class _Interval(NamedTuple):
    """When something happened on a host, by this host's clock."""

    earliest_ns: float = -math.inf
    latest_ns: float = math.inf


@dataclass(slots=True)
class Copy:
    """One copy on one node."""

    node: NodeID
    host: Host
    path: str
    versions: list[Version] = field(default_factory=list)
    sharers: set[str] = field(default_factory=set)  # the hosts that use this very copy, through a shared cache
    problem: str = "the program was interrupted"  # why its changes are unknown, or "" once they have been listed


def reads_of(hosts: Iterable[Host]) -> listings.OtherReads:
    """Return the reads of the program and its tasks whose time is known."""
    of_tasks = [(path, ns) for host in hosts for path, ns in host.read.items() if ns < math.inf]
    return listings.OtherReads([*program_accesses.of_process.reads(), *of_tasks])


def order_against_program(tasks: Tasks, copy: Copy, last_calls: str, reads: listings.OtherReads) -> list[Version]:
    """Order a copy's changes against the program's deletions, and return those that preceded a read of the program."""
    accesses, affected = program_accesses.of_process, []
    for version in copy.versions:
        if version.root:
            listed = reads if os.path.lexists(version.local) != version.change.holds_data else None
            use = None if version.change.is_directory else accesses.last_use(version.local, listed)
            if not use and (read_ns := tasks.originals.read_ns(version.local)):
                use = Moment(read_ns + TICK_NS, "unknown")
            deletion = accesses.last_deletion(version.local)
            gone_ns = tasks.originals.gone_ns.get(tasks.originals.missing_ancestor(version.local))
            if use or deletion or gone_ns:
                affected.append((version, use, deletion, deletion.time_ns if deletion else gone_ns))

    def is_after(moment: Moment | None, event: _Interval) -> bool:
        return moment is not None and (moment.calls == last_calls or moment.time_ns > event.latest_ns)

    missed, outdated, removed_ns = [], [], dict[str, float](copy.host.missing)
    times = _times(tasks, copy, [version.change.name for version, *_ in affected])
    for (version, use, deletion, deleted_ns), (changed, accessed) in zip(affected, times, strict=True):
        if version.change.kind is Kind.DELETED:
            removed_ns[version.local] = changed.latest_ns
        changed = _narrowed(changed, copy.host.wrote_ns.get(version.local))
        if is_after(use, changed):
            missed.append(version)
        if deleted_ns is not None:
            version.follows_deletion = deleted_ns < changed.earliest_ns
            version.precedes_deletion = is_after(deletion, changed) and not version.follows_deletion
            # The atime is that of a file's creation, or of its first read after a write.
            was_extended = version.is_appended and accessed.latest_ns < deleted_ns < changed.latest_ns
            was_read = (
                changed.latest_ns < deleted_ns < max(accessed.earliest_ns, copy.host.reread_ns.get(version.local, 0))
            )
            if version.change.kind is Kind.FILE and (was_read or (was_extended and not version.precedes_deletion)):
                outdated.append(version.change.name)
    for path in removed_ns.keys() & copy.host.wrote_ns.keys():  # one task has written it, and another deleted it
        use = accesses.last_use(path)
        if use and copy.host.wrote_ns[path] < use.time_ns < removed_ns[path]:
            warn_read_too_early("the program", [path], [copy.host.name])
    if outdated:
        warn(
            "files.deleted_only_here",
            f"the program deleted {some(outdated)}, but tasks on {copy.host.name} still had it, and used it again. "
            "Use a new directory for each round, or share it with ZMESH_SHARE",
        )
    return missed


def _narrowed(changed: _Interval, reported_ns: int | None) -> _Interval:
    """Place a write at its task's report, if the clocks allow that. This orders it exactly against `get`."""
    if reported_ns is None or reported_ns < changed.earliest_ns:  # something else has written the file since
        return changed
    return _Interval(*(min(reported_ns, changed.latest_ns),) * 2)


def _times(tasks: Tasks, copy: Copy, names: Sequence[str]) -> list[tuple[_Interval, _Interval]]:
    """Return the ctime and atime of each name in a copy."""
    least_ns, most_ns = -math.inf, math.inf  # how far this clock is ahead
    function, times_ns = host_tasks.change_times, list[tuple[int, int]]()
    try:
        for reading in range(CLOCK_READINGS if names else 0):
            began_ns, request = time_ns(), tasks.submit(copy.node, function, copy.path, () if reading else names)
            now_ns, listed = tasks.result(request, monotonic() + TIMEOUT_S)
            least_ns, most_ns = max(least_ns, began_ns - now_ns), min(most_ns, time_ns() - now_ns)
            times_ns += listed
    except MeshError:
        return [(_Interval(), _Interval())] * len(names)

    def here(theirs_ns: int) -> _Interval:
        drift_ns = abs(now_ns - theirs_ns) * DRIFT_MAX
        return _Interval(theirs_ns + least_ns - drift_ns, theirs_ns + most_ns + drift_ns + TICK_NS)

    return [(here(changed_ns), here(accessed_ns)) for changed_ns, accessed_ns in times_ns]


def missed_by_tasks(tasks: Tasks, copies: Sequence[Copy], hosts: Iterable[Host]) -> list[Version]:
    """Return the changes that tasks on other hosts have missed."""
    writers: dict[str, set[str]] = {}  # the hosts that have each changed path, including those that share their cache
    for copy in copies:
        for version in copy.versions:
            writers.setdefault(version.local, set()).update(copy.sharers)
    readers = [(host, listings.OtherReads(host.read.items() if host.listed else ())) for host in hosts]
    missed = []
    for copy in copies:
        reads = []
        for version in copy.versions:
            others = ((host, own) for host, own in readers if host.name not in writers[version.local])
            if (
                version.root
                and version.change.holds_data
                and (ns := max((_read_ns(*other, version) for other in others), default=0))
            ):
                reads.append((version, ns))
        times = _times(tasks, copy, [version.change.name for version, _ in reads])
        for (version, read_ns), (changed, _) in zip(reads, times, strict=True):
            if read_ns > min(changed.latest_ns, max(changed.earliest_ns, copy.host.written_ns)):
                missed.append(version)
    return missed


def _read_ns(host: Host, reads: listings.OtherReads, version: Version) -> float:
    """Return by when tasks on a host last read or looked for a file, inf if that is unknown, or 0 if they did not."""
    path = version.local
    for directory, pattern, has_hidden in () if version.change.sent else host.listed:
        if listings.would_show(directory, pattern, has_hidden, path) and not reads.explain(directory, pattern, 0, path):
            return math.inf
    return host.read.get(path, math.inf if path in host.missing else 0)
