"""Fetches the files that tasks wrote in copies of a driver's directory, after the job's workers have exited.

Tasks that need no CPU list the changes on each host, and read the files in parts. A host removes its copy only when
the driver has the files on disk. Every wait has a timeout, and the user is told what stays where.
"""

import contextlib
import os
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from time import monotonic
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._runtime.connect.pinned_tasks import DISCONNECTED, PinnedTasks
from zmesh._runtime.connect.written_files import Host, some, warn
from zmesh._runtime.files import host_tasks
from zmesh._runtime.files.copies import Kind
from zmesh._runtime.files.merge import Merge, Version
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.session import Session
from zmesh._wire.ids import NodeID
from zmesh.exceptions import MeshError

TIMEOUT_S = 30.0  # for the list of a host's changes, and for each batch
BRIEF_TIMEOUT_S = 5.0  # for a host that is not known to have files, and for removing copies
BATCH_BYTES_MAX, BATCH_PARTS_MAX = 1 << 20, 1000  # a batch arrives in time at 35 kB/s
BATCHES_IN_FLIGHT = 2
ANNOUNCED_BYTES, ANNOUNCED_FILES = 32 << 20, 500  # the user is told why a larger transfer delays the exit

Part = tuple[Version, int, int]  # (file, offset, length)


@dataclass(slots=True)
class _Copy:
    """One copy on one node."""

    node: NodeID
    host: Host
    path: str
    versions: list[Version] = field(default_factory=list)
    problem: str = "the program was interrupted"  # why its changes are unknown, or "" once they have been listed


def fetch(tasks: PinnedTasks, hosts: Mapping[NodeID, Host], *, was_announced: bool) -> None:
    """Fetch the files of these hosts, and report the outcome.

    Args:
        was_announced: Whether the user already knows that the files were not here while the program ran.
    """
    copies = _copies_of(hosts)
    try:
        with Merge(tasks.originals) as merge:
            _list(tasks, hosts, copies, merge)
            merge.apply_limits()
            sizes = [version.change.metadata.size for copy in copies for version in _to_download(copy)]
            if sum(sizes) > ANNOUNCED_BYTES or len(sizes) > ANNOUNCED_FILES:
                amount = f"{_files(len(sizes))} ({sum(sizes) / (1 << 20):,.1f} MiB)"
                warn(f"fetching {amount} that tasks wrote. Ctrl-C leaves the rest on their hosts")
            try:
                for copy in copies:
                    _download(tasks, copy, merge)
            finally:  # Ctrl-C keeps the files that have arrived
                unknown = [copy for copy in copies if copy.problem and copy.host.has_written]
                merge.finish(has_all_versions=not any(copy.host.copies[copy.path] for copy in unknown))
        _release(tasks, copies)
    finally:
        _report(copies, was_announced=was_announced)


def abandon(hosts: Mapping[NodeID, Host]) -> None:
    """Say where files stay, because the program was interrupted before it could fetch them."""
    _report([copy for copy in _copies_of(hosts) if copy.host.has_written], was_announced=True)


def _copies_of(hosts: Mapping[NodeID, Host]) -> list[_Copy]:
    return [_Copy(node, host, path) for node, host in hosts.items() for path in host.copies]


def _list(tasks: PinnedTasks, hosts: Mapping[NodeID, Host], copies: Sequence[_Copy], merge: Merge) -> None:
    began_s = monotonic()
    requests = {node: tasks.submit(node, host_tasks.list_changes, list(host.copies)) for node, host in hosts.items()}
    # A node that was restarted, as by `zmesh up --install`, has left its copies to the new node of its host.
    gone = [node for node, request in requests.items() if request is None]
    living = tasks.nodes_by_host() if gone else {}
    successors = {node: living[hosts[node].name] for node in gone if hosts[node].name in living}
    for node, successor in successors.items():
        requests[node] = tasks.submit(successor, host_tasks.list_changes, list(hosts[node].copies))
    by_node = {node: [copy for copy in copies if copy.node == node] for node in hosts}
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
            for change in changes:
                if (copy_id or f"{host.name}:{copy.path}", change.name) in seen:
                    continue  # nodes that share a cache use the same copy
                seen.add((copy_id or f"{host.name}:{copy.path}", change.name))
                if root in tasks.roots:
                    copy.versions.append(merge.add(host.name, root, change))
                else:
                    copy.versions.append(Version(host.name, "", change, "it is in a working_dir"))
            copy.problem = ""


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


def _download(tasks: PinnedTasks, copy: _Copy, merge: Merge) -> None:
    in_flight: deque[tuple[list[Part], ObjectRef[Any] | None]] = deque()

    def receive() -> None:
        batch, request = in_flight.popleft()
        for (version, _, _), data in zip(batch, tasks.result(request, monotonic() + TIMEOUT_S), strict=True):
            merge.append(version, data)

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


def _report(copies: Sequence[_Copy], *, was_announced: bool) -> None:
    versions = [version for copy in copies for version in copy.versions]
    lines = []
    if placed := [version for version in versions if version.path]:
        hosts = some({version.host for version in placed})
        count = _files(len({version.path for version in placed}))
        late = "" if was_announced else " (not here while the program ran)"
        lines.append(f"fetched {count} that tasks wrote on {hosts}{late}: {some(map(_local_name, placed))}")
    if replaced := [version for version in placed if version.has_replaced]:
        lines.append(
            f"replaced {some(map(_local_name, replaced))} only now. The program, and tasks on all hosts but the one "
            "that wrote a file, saw its old version, so whatever they computed from it is outdated. To pass data on "
            "during a run, return it from the task"
        )
    files = [one for one in placed if one.change.kind is Kind.FILE and one.digest != one.change.sent]
    writers = Counter(path for path, _ in {(one.path, one.host) for one in files if one.change.metadata.size})
    if merged := [one for one in files if writers[one.path] > 1]:
        lines.append(
            f"tasks on {some(one.host for one in merged)} left the same contents in {some(map(_local_name, merged))}, "
            "so one copy is kept. If they appended to it, it lacks the lines of the other hosts"
        )
    if renamed := [version for version in placed if version.is_renamed]:
        lines.append(
            f"there are different versions of {some(version.change.name for version in renamed)}, here or on several "
            f"hosts. Nothing was overwritten: those of the tasks are kept as {some(map(_local_name, renamed))}"
        )
    if unsent := [one.change.name for one in renamed if not one.change.sent and _exists_here(one)]:
        lines.append(
            f"your {some(unsent)} keeps its contents, because only files that were sent are replaced, and ignored, "
            "hidden, large or later ones are not sent. Delete such outputs before a run, or rename the tasks' versions"
        )
    deleted = [version for version in versions if version.change.kind is Kind.DELETED]
    if moved := [version for version in deleted if version.moved_to]:
        lines.append(
            f"tasks on {some(one.host for one in moved)} deleted or renamed {some(one.change.name for one in moved)}. "
            f"Yours were moved to {some(one.moved_to for one in moved)}, which you can remove"
        )
    if kept := [version for version in deleted if _exists_here(version)]:
        lines.append(
            f"tasks on {some(one.host for one in kept)} deleted {some(one.change.name for one in kept)}, which stays "
            "here, as it is protected or may have another version. Delete it if later runs must not read it"
        )
    for copy in copies:
        lines += _what_stays(copy)
    for line in lines:
        warn(line)


def _what_stays(copy: _Copy) -> list[str]:
    location = f"{copy.host.name}:{copy.path}"
    if copy.problem:
        what = "files that tasks wrote stay" if copy.host.has_written else "if tasks wrote files, they stay"
        return [f"{what} in {location}, because {copy.problem}"]
    reasons: dict[str, list[str]] = {}
    for version in copy.versions:
        if version.change.holds_data and not version.path:
            reasons.setdefault(version.problem or "the program was interrupted", []).append(version.change.name)
    return [
        f"{some(names)} stays in {location}, because {reason}. See `zmesh leftovers`"
        for reason, names in reasons.items()
    ]


def _exists_here(version: Version) -> bool:
    return os.path.lexists(os.path.join(version.root, version.change.name))


def _local_name(version: Version) -> str:
    return os.path.relpath(version.path, os.path.realpath(version.root))


def _files(count: int) -> str:
    return "1 file" if count == 1 else f"{count:,} files"


def report_old_hosts(session: Session, members: Sequence[Mapping[str, Any]]) -> None:
    """Say where tasks left files on members whose release can neither report nor return them."""
    sent = session.environments.sent
    packages = [f"files-{package.digest}" for package in sent.packages.values()] if sent else []
    tasks = PinnedTasks(session)
    function = host_tasks.leftovers_on_old_host([f"work-*-{session.job.hex()}*", *packages])
    requests = [(member, tasks.submit(bytes.fromhex(member["node"]), function)) for member in members]
    deadline = monotonic() + BRIEF_TIMEOUT_S
    for member, request in requests:
        try:
            host, files = tasks.result(request, deadline)
        except MeshError as error:
            warn(f"if tasks wrote files on {member['address']}, they stay in its cache, because {error}")
            continue
        if files:
            warn(
                f"the host {host} runs zmesh {member['version']}, which does not return what tasks write, and deletes "
                f"it in time. Copy these files from there: {some(path for path, _ in files)}"
            )
