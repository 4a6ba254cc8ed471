"""Fetches the files that tasks wrote in copies of a driver's directory, after the job's workers have exited.

Tasks that need no CPU list the changes on each host, and read the files in parts. A host removes its copy only when
the driver has the files on disk. Every wait has a timeout, and the user is told what stays where.
"""

import contextlib
import os
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from time import monotonic
from typing import Any

from zmesh._base.log import warn
from zmesh._base.plural import some
from zmesh._base.status_line import StatusLine
from zmesh._options.limits import SHARE_ADVICE
from zmesh._runtime.files import host_tasks, related
from zmesh._runtime.files.copies import Kind
from zmesh._runtime.files.returning.downloads import Downloads, Version
from zmesh._runtime.files.returning.merge import Merge
from zmesh._runtime.files.returning.report import report_merge, report_replaced
from zmesh._runtime.files.returning.write_order import Copy, missed_by_tasks, order_against_program, reads_of
from zmesh._runtime.files.tasks import DISCONNECTED, Tasks
from zmesh._runtime.files.watching import program_accesses
from zmesh._runtime.files.watching.written_files import Host, warn_read_too_early
from zmesh._wire.ids import NodeID
from zmesh.exceptions import MeshError

TIMEOUT_S = 30.0  # for the list of a host's changes, and for each batch
BRIEF_TIMEOUT_S = 5.0  # for a host that is not known to have files, and for removing copies
BATCH_BYTES_MAX, BATCH_PARTS_MAX = 1 << 20, 1000  # a batch arrives in time at 35 kB/s
BATCHES_IN_FLIGHT = 2
ANNOUNCED_BYTES, ANNOUNCED_FILES = 32 << 20, 500  # a terminal shows why a larger transfer delays the exit

Part = tuple[Version, int, int]  # (file, offset, length)


def fetch(
    tasks: Tasks,
    hosts: Mapping[NodeID, Host],
    last_calls: str,
    *,
    has_total_limit: bool = True,
    releases: bool = True,
    reports_replaced: bool = True,
) -> list[Copy]:
    """Fetch the files of these hosts, and report the outcome.

    Args:
        last_calls: What `ProgramAccesses.calls` returned after the program's last submission.
        releases: Whether the hosts may remove what has arrived.
        reports_replaced: False if the caller names the earlier outputs that tasks may have meant to extend.
    """
    unsettled = {node: host for node, host in hosts.items() if host.is_unsettled}
    copies, missed = _copies_of(unsettled), dict[str, list[Version]]()
    try:
        with Downloads() as downloads:
            runs_in_place = tasks.has_own_cpus() or any(not host.copies for host in hosts.values())
            _list(tasks, unsettled, copies, downloads, runs_in_place)
            for copy in copies:
                _ask_for_main_files(tasks, copy)
            reads = reads_of(hosts.values())
            missed["the program"] = [
                version for copy in copies for version in order_against_program(tasks, copy, last_calls, reads)
            ]
            missed["a task"] = missed_by_tasks(tasks, copies, hosts.values())
            downloads.apply_limits(has_total_limit=has_total_limit)
            try:
                _download_all(tasks, copies)
            finally:  # Ctrl-C keeps the files that have arrived
                unknown = {copy.host.copies[copy.path] for copy in copies if copy.problem and copy.host.has_written}
                for root in {version.root for version in downloads.versions}:
                    versions = [version for version in downloads.versions if version.root == root]
                    Merge(root, versions, tasks.originals, has_all_versions=root not in unknown).run()
        if releases:
            _release(tasks, copies)
    finally:
        for reader, versions in missed.items():
            if news := [version for version in versions if version.is_news and not version.conflict]:
                warn_read_too_early(reader, (one.change.name for one in news), (one.host for one in news))
        report_merge([version for copy in copies for version in copy.versions])
        if reports_replaced:
            report_replaced([version for copy in copies for version in copy.versions])
        _report_what_stays(copies)
    return copies


def abandon(hosts: Mapping[NodeID, Host]) -> None:
    """Say where files stay, because the program was interrupted before it could fetch them."""
    _report_what_stays(_copies_of(hosts))


def _copies_of(hosts: Mapping[NodeID, Host]) -> list[Copy]:
    return [Copy(node, host, path) for node, host in hosts.items() for path in host.copies]


def _list(
    tasks: Tasks, hosts: Mapping[NodeID, Host], copies: Sequence[Copy], downloads: Downloads, runs_in_place: bool
) -> None:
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
    written = {path for host in hosts.values() for path in host.wrote_ns}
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
            if root and host.has_written and not (copy_id or changes):
                warn(
                    "files.lost",
                    f"what tasks wrote on {host.name} is lost, because {copy.path} was deleted there. {SHARE_ADVICE}",
                )
            for change in changes:
                if (copy_id or f"{host.name}:{copy.path}", change.name) in seen:
                    continue  # nodes that share a cache use the same copy
                seen.add((copy_id or f"{host.name}:{copy.path}", change.name))
                if root in tasks.roots:
                    copy.versions.append(version := downloads.add(host.name, root, change))
                    version.is_read = version.local in read
                    version.is_written = version.local in written
                    version.is_appended = version.local in appended
                    version.may_have_rival = runs_in_place and not program_accesses.of_process.has_written(
                        version.local
                    )
                else:
                    copy.versions.append(Version(host.name, "", change, "it is in a working_dir"))
            copy.problem = ""


def _ask_for_main_files(tasks: Tasks, copy: Copy) -> None:
    """Find out which version a host had of each file that has changed here, and beside which tasks wrote a sidecar."""
    root, originals = copy.host.copies[copy.path], tasks.originals
    paths = {main: os.path.join(root, main) for one in copy.versions for main in related.main_files(one.change.name)}
    if names := [name for name, path in paths.items() if originals.was_sent(path) and originals.is_changed(path)]:
        with contextlib.suppress(MeshError):  # the sidecars then conflict
            request = tasks.submit(copy.node, host_tasks.sent_digests, copy.path, names)
            digests = tasks.result(request, monotonic() + TIMEOUT_S)
            for version in copy.versions:
                version.main_digests = digests


def _download_all(tasks: Tasks, copies: Sequence[Copy]) -> None:
    sizes, line = [version.change.metadata.size for copy in copies for version in _to_download(copy)], StatusLine()
    if line.is_live and (sum(sizes) > ANNOUNCED_BYTES or len(sizes) > ANNOUNCED_FILES):
        line.show(f"Fetching {sum(sizes) / (1 << 20):,.1f} MiB that tasks wrote. Ctrl-C leaves the rest on their hosts")
    try:
        for copy in copies:
            _download(tasks, copy)
    finally:
        line.hide()


def _to_download(copy: Copy) -> list[Version]:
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


def _download(tasks: Tasks, copy: Copy) -> None:
    in_flight: deque[tuple[list[Part], Any]] = deque()

    def receive() -> None:
        batch, request = in_flight.popleft()
        for (version, _, _), data in zip(batch, tasks.result(request, monotonic() + TIMEOUT_S), strict=True):
            Downloads.append(version, data)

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


def _release(tasks: Tasks, copies: Sequence[Copy]) -> None:
    requests = [
        tasks.submit(copy.node, host_tasks.release, copy.path, returned)
        for copy in copies
        if (returned := [(version.change, version.digest) for version in copy.versions if version.path])
    ]
    deadline = monotonic() + BRIEF_TIMEOUT_S
    for request in requests:
        with contextlib.suppress(MeshError):  # the host then keeps files that the program has too
            tasks.result(request, deadline)


def _report_what_stays(copies: Sequence[Copy]) -> None:
    for copy in copies:
        reasons = {copy.problem: ["what tasks wrote"]} if copy.problem and copy.host.has_written else {}
        for version in copy.versions:
            if version.change.holds_data and not (version.path or version.precedes_deletion):
                reasons.setdefault(version.problem or "the program was interrupted", []).append(version.change.name)
        for reason, names in reasons.items():
            location = f"{copy.host.name}:{copy.path}"
            warn(
                "files.left_on_host",
                f"{some(names)} stays in {location}, because {reason}. See `zmesh leftovers`. {SHARE_ADVICE}",
            )
