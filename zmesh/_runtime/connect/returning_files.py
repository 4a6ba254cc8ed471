"""Fetches the files that tasks wrote in copies of a driver's directory, after the job's workers have exited.

Tasks that need no CPU list the changes on each host, and read the files in parts. A host removes its copy only when
the driver has the files on disk. Every wait has a timeout, and the user is told what stays where.
"""

import contextlib
import math
import os
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from time import monotonic, time_ns
from typing import Any, NamedTuple

from zmesh._base.dataclass import dataclass, field
from zmesh._base.log import warn
from zmesh._base.status_line import StatusLine
from zmesh._runtime.connect.pinned_tasks import DISCONNECTED, PinnedTasks
from zmesh._runtime.connect.return_report import missed_by_tasks, report_merge
from zmesh._runtime.connect.written_files import Host, some, warn_read_too_early
from zmesh._runtime.files import host_tasks, program_accesses
from zmesh._runtime.files.copies import TICK_NS, Kind
from zmesh._runtime.files.downloads import Downloads, Version
from zmesh._runtime.files.merge import Merge
from zmesh._runtime.files.program_accesses import Moment
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.session import Session
from zmesh._wire.ids import NodeID
from zmesh.exceptions import MeshError

TIMEOUT_S = 30.0  # for the list of a host's changes, and for each batch
BRIEF_TIMEOUT_S = 5.0  # for a host that is not known to have files, and for removing copies
BATCH_BYTES_MAX, BATCH_PARTS_MAX = 1 << 20, 1000  # a batch arrives in time at 35 kB/s
BATCHES_IN_FLIGHT = 2
ANNOUNCED_BYTES, ANNOUNCED_FILES = 32 << 20, 500  # a terminal shows why a larger transfer delays the exit
CLOCK_READINGS = 3  # of a host's clock; the fastest counts
DRIFT_MAX = 1e-4  # by how much the rates of two clocks may differ

Part = tuple[Version, int, int]  # (file, offset, length)


class _Interval(NamedTuple):
    """When something happened on a host, by this host's clock."""

    earliest_ns: float = -math.inf
    latest_ns: float = math.inf


@dataclass(slots=True)
class _Copy:
    """One copy on one node."""

    node: NodeID
    host: Host
    path: str
    versions: list[Version] = field(default_factory=list)
    sharers: set[str] = field(default_factory=set)  # the hosts that use this very copy, through a shared cache
    problem: str = "the program was interrupted"  # why its changes are unknown, or "" once they have been listed


def fetch(tasks: PinnedTasks, hosts: Mapping[NodeID, Host], last_calls: str) -> None:
    """Fetch the files of these hosts, and report the outcome.

    Args:
        last_calls: What `ProgramAccesses.calls` returned after the program's last submission.
    """
    unsettled = {node: host for node, host in hosts.items() if host.is_unsettled}
    copies, missed = _copies_of(unsettled), dict[str, list[Version]]()
    try:
        with Downloads() as downloads:
            _list(tasks, unsettled, copies, downloads)
            missed["the program"] = [version for copy in copies for version in _order(tasks, copy, last_calls)]
            missed["a task"] = _missed_by_tasks(copies, hosts.values())
            downloads.apply_limits()
            try:
                _download_all(tasks, copies, downloads)
            finally:  # Ctrl-C keeps the files that have arrived
                unknown = {copy.host.copies[copy.path] for copy in copies if copy.problem and copy.host.has_written}
                for root in {version.root for version in downloads.versions}:
                    versions = [version for version in downloads.versions if version.root == root]
                    Merge(root, versions, tasks.originals, has_all_versions=root not in unknown).run()
        _release(tasks, copies)
    finally:
        for reader, versions in missed.items():
            if news := [version for version in versions if version.is_news and not version.conflict]:
                warn_read_too_early(reader, (one.change.name for one in news), (one.host for one in news))
        report_merge([version for copy in copies for version in copy.versions])
        _report_what_stays(copies)


def abandon(hosts: Mapping[NodeID, Host]) -> None:
    """Say where files stay, because the program was interrupted before it could fetch them."""
    _report_what_stays(_copies_of(hosts))


def _copies_of(hosts: Mapping[NodeID, Host]) -> list[_Copy]:
    return [_Copy(node, host, path) for node, host in hosts.items() for path in host.copies]


def _list(tasks: PinnedTasks, hosts: Mapping[NodeID, Host], copies: Sequence[_Copy], downloads: Downloads) -> None:
    began_s = monotonic()
    requests = {node: tasks.submit(node, host_tasks.list_changes, list(host.copies)) for node, host in hosts.items()}
    # A node that was restarted, as by `zmesh up --install`, has left its copies to the new node of its host.
    gone = [node for node, request in requests.items() if request is None]
    living = tasks.nodes_by_host() if gone else {}
    successors = {node: living[hosts[node].name] for node in gone if hosts[node].name in living}
    for node, successor in successors.items():
        requests[node] = tasks.submit(successor, host_tasks.list_changes, list(hosts[node].copies))
    by_node = {node: [copy for copy in copies if copy.node == node] for node in hosts}
    read = {path for host in hosts.values() for path in host.read}
    appended = {path for host in hosts.values() for path in host.appended}
    sharers: dict[str, set[str]] = {}
    seen: set[tuple[str, str]] = set()
    for node, host in sorted(hosts.items(), key=lambda item: item[1].name):
        own = by_node[node]
        try:
            listed = tasks.result(requests[node], began_s + (TIMEOUT_S if host.has_written else BRIEF_TIMEOUT_S))
        except MeshError as error:
            for copy in own:
                copy.problem = str(error)
            continue
        for copy, (copy_id, changes) in zip(own, listed, strict=True):
            if node in successors and not copy_id:  # it is another machine of that name, or the copy has no record
                copy.problem = DISCONNECTED
                continue
            root, copy.node = host.copies[copy.path], successors.get(node, node)
            copy.sharers = sharers.setdefault(copy_id or f"{host.name}:{copy.path}", set())
            copy.sharers.add(host.name)
            for change in changes:
                if (copy_id or f"{host.name}:{copy.path}", change.name) in seen:
                    continue  # nodes that share a cache use the same copy
                seen.add((copy_id or f"{host.name}:{copy.path}", change.name))
                if root in tasks.roots:
                    copy.versions.append(version := downloads.add(host.name, root, change))
                    version.is_read, version.is_appended = version.local in read, version.local in appended
                else:
                    copy.versions.append(Version(host.name, "", change, "it is in a working_dir"))
            copy.problem = ""


def _order(tasks: PinnedTasks, copy: _Copy, last_calls: str) -> list[Version]:
    """Order a copy's changes against the program's deletions, and return those that preceded a read of the program."""
    accesses, affected = program_accesses.of_process, []
    for version in copy.versions:
        if version.root:
            is_listed = os.path.lexists(version.local) != version.change.holds_data
            use = None if version.change.is_directory else accesses.last_use(version.local, is_listed=is_listed)
            deletion = accesses.last_deletion(version.local)
            gone_ns = tasks.originals.gone_ns.get(tasks.originals.missing_ancestor(version.local))
            if use or deletion or gone_ns:
                affected.append((version, use, deletion, deletion.time_ns if deletion else gone_ns))

    def is_after(moment: Moment | None, event: _Interval) -> bool:
        return moment is not None and (moment.calls == last_calls or moment.time_ns > event.latest_ns)

    missed, outdated = [], []
    times = _times(tasks, copy, [version.change.name for version, *_ in affected])
    for (version, use, deletion, deleted_ns), (changed, accessed) in zip(affected, times, strict=True):
        if is_after(use, changed):
            missed.append(version)
        if deleted_ns is not None:
            version.follows_deletion = deleted_ns < changed.earliest_ns
            version.precedes_deletion = is_after(deletion, changed) and not version.follows_deletion
            # The atime is that of a file's creation, or of its first read after a write.
            was_extended = version.is_appended and accessed.latest_ns < deleted_ns < changed.latest_ns
            was_read = changed.latest_ns < deleted_ns < accessed.earliest_ns
            if version.change.kind is Kind.FILE and (was_read or (was_extended and not version.precedes_deletion)):
                outdated.append(version.change.name)
    if outdated:
        warn(
            "files.deleted_only_here",
            f"the program deleted {some(outdated)}, but tasks on {copy.host.name} still had it, and used it again. "
            "Use a new directory for each round, or a file system that all hosts share",
        )
    return missed


def _times(tasks: PinnedTasks, copy: _Copy, names: Sequence[str]) -> list[tuple[_Interval, _Interval]]:
    """Return the ctime and atime of each name in a copy."""
    least_ns, most_ns = -math.inf, math.inf  # how far this clock is ahead
    function, times_ns = host_tasks.change_times(), list[tuple[int, int]]()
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


def _missed_by_tasks(copies: Sequence[_Copy], hosts: Iterable[Host]) -> list[Version]:
    writers: dict[str, set[str]] = {}  # the hosts that have each changed path, including those that share their cache
    for copy in copies:
        for version in copy.versions:
            writers.setdefault(version.local, set()).update(copy.sharers)
    readers = [host for host in hosts if host.read or host.listed]
    return [
        version
        for copy in copies
        for version in copy.versions
        if version.root and version.change.holds_data
        if missed_by_tasks(version, (host for host in readers if host.name not in writers[version.local]))
    ]


def _download_all(tasks: PinnedTasks, copies: Sequence[_Copy], downloads: Downloads) -> None:
    sizes, line = [version.change.metadata.size for copy in copies for version in _to_download(copy)], StatusLine()
    if line.is_live and (sum(sizes) > ANNOUNCED_BYTES or len(sizes) > ANNOUNCED_FILES):
        line.show(f"Fetching {sum(sizes) / (1 << 20):,.1f} MiB that tasks wrote. Ctrl-C leaves the rest on their hosts")
    try:
        for copy in copies:
            _download(tasks, copy, downloads)
    finally:
        line.hide()


def _to_download(copy: _Copy) -> list[Version]:
    return [version for version in copy.versions if version.change.kind is Kind.FILE and not version.problem]


def _batches(versions: Iterable[Version]) -> Iterator[list[Part]]:
    batch: list[Part] = []
    nbytes = 0
    for version in versions:
        size = version.change.metadata.size
        for offset in range(0, size or 1, BATCH_BYTES_MAX):
            if version.problem:
                break
            length = min(size - offset, BATCH_BYTES_MAX)
            if nbytes + length > BATCH_BYTES_MAX or len(batch) == BATCH_PARTS_MAX:
                yield batch
                batch, nbytes = [], 0
            batch.append((version, offset, length))
            nbytes += length
    if batch:
        yield batch


def _download(tasks: PinnedTasks, copy: _Copy, downloads: Downloads) -> None:
    in_flight: deque[tuple[list[Part], ObjectRef[Any] | None]] = deque()

    def receive() -> None:
        batch, request = in_flight.popleft()
        for (version, _, _), data in zip(batch, tasks.result(request, monotonic() + TIMEOUT_S), strict=True):
            downloads.append(version, data)

    try:
        for batch in _batches(_to_download(copy)):
            parts = [(version.change, offset, length) for version, offset, length in batch]
            in_flight.append((batch, tasks.submit(copy.node, host_tasks.read, copy.path, parts)))
            if len(in_flight) == BATCHES_IN_FLIGHT:
                receive()
        while in_flight:
            receive()
    except MeshError as error:
        for version in _to_download(copy):
            if not version.digest:
                version.problem = str(error)


def _release(tasks: PinnedTasks, copies: Sequence[_Copy]) -> None:
    requests = [
        tasks.submit(copy.node, host_tasks.release, copy.path, returned)
        for copy in copies
        if (returned := [(version.change, version.digest) for version in copy.versions if version.path])
    ]
    deadline = monotonic() + BRIEF_TIMEOUT_S
    for request in requests:
        with contextlib.suppress(MeshError):  # the host then keeps files that the program has too
            tasks.result(request, deadline)


def _report_what_stays(copies: Sequence[_Copy]) -> None:
    for copy in copies:
        reasons = {copy.problem: ["what tasks wrote"]} if copy.problem and copy.host.has_written else {}
        for version in copy.versions:
            if version.change.holds_data and not (version.path or version.precedes_deletion):
                reasons.setdefault(version.problem or "the program was interrupted", []).append(version.change.name)
        for reason, names in reasons.items():
            location = f"{copy.host.name}:{copy.path}"
            warn("files.left_on_host", f"{some(names)} stays in {location}, because {reason}. See `zmesh leftovers`")


def report_old_hosts(session: Session, members: Sequence[Mapping[str, Any]]) -> None:
    """Say where tasks left files on members whose release can neither report nor return them."""
    sent = session.environments.sent
    packages = [f"files-{package.digest}" for package in sent.packages.values()] if sent else []
    tasks = PinnedTasks(session)
    function = host_tasks.leftovers_on_old_host([f"work-*-{session.job.hex()}*", *packages])
    requests = [(member, tasks.submit(bytes.fromhex(member["node"]), function)) for member in members]
    deadline = monotonic() + BRIEF_TIMEOUT_S
    for member, request in requests:
        with contextlib.suppress(MeshError):
            host, files = tasks.result(request, deadline)
            if files:
                warn(
                    "files.old_host",
                    f"the host {host} runs zmesh {member['version']}, which does not return what tasks write, and "
                    f"deletes it in time. Upgrade it, and copy these from there: {some(path for path, _ in files)}",
                )
