"""Sends the directories of a job to the hosts that hold its record, unless all hosts have the very directories."""

import contextlib
import functools
import os
from collections.abc import Mapping, Sequence
from typing import Any

from zmesh._api import internal, job_files
from zmesh._base import stamps
from zmesh._base.plural import plural, some
from zmesh._jobs import hosts
from zmesh._jobs.manager import ensure_manager
from zmesh._jobs.record import EMPTY, IN_PLACE, SENT, Chunk, Directory, Order, Upload
from zmesh._options.ignore_files import IGNORE_FILES
from zmesh._options.limits import SHARE_VARIABLE
from zmesh._replication.peers import START_TIMEOUT_S
from zmesh._replication.record import COPIES, ranked
from zmesh.exceptions import ConfigError, MeshError


def upload(
    order: Order, nodes: Sequence[str], project: str | None, further: Sequence[str], progress: hosts.Progress
) -> Upload:
    """Send what is needed of a job's directories, and return their description for its order.

    Args:
        nodes: The live hosts with the job's Python version.
        project: The directory to run in, which is then always copied. With None, it is the current one.
        further: Directories to take besides those in ZMESH_SHARE.

    Raises:
        ConfigError: A directory is invalid or unreadable, or the files do not fit on any host.
        MeshError: No host has accepted them.
    """
    root, share, paths = _directories_of(project, further)
    members = {node: member for node, member in hosts.live_members().items() if node in nodes}
    managers, before, seen = _exchange_stamps(ranked(order.id, members), paths)
    names = {node: members[node]["host"] for node in managers}
    able = [node for node in managers if _can_run(order, members[node]["total"])]

    has_pool, directories = internal.planned_pool_cpus() > 0, []
    for index, (path, stamp) in enumerate(zip(paths, before, strict=True)):
        having = _hosts_with(path, stamp, {node: seen[node][index] for node in seen})
        is_copy_wanted = project is not None and path == root
        if not share.contains(path):
            state = EMPTY
        elif not is_copy_wanted and _is_everywhere(path, having, able, has_pool=has_pool):
            state = IN_PLACE
        else:
            state = SENT
        host_names = [names[node] for node in having]
        is_named = share.is_named(path)
        directories.append(Directory(path, state, is_named, () if is_copy_wanted else stamp[1:], host_names))

    description = Upload(
        root, list(share.named), directories, dict(share.aliases), fence=job_files.fencing.describe(share)
    )
    if not (sent := [directory for directory in directories if directory.state == SENT]):
        return description
    selection = job_files.select(share, [directory.path for directory in sent], paths)
    manifest, unfit = _send_files(selection, sent, managers, names, able or list(managers), progress)
    return description._replace(manifest=manifest, unfit=unfit)


def _directories_of(project: str | None, further: Sequence[str]) -> tuple[str, job_files.Share, list[str]]:
    """Return the directory in which a job runs, what it would share, and the paths of all its directories."""
    if project is not None and not os.path.isdir(project):
        raise ConfigError(f"the working_dir of a job must be a directory; got {project}")
    root = os.path.realpath(os.curdir if project is None else project)
    share = job_files.describe(root, further)
    if project is not None and not share.contains(root):
        share = job_files.describe(root, [*further, root])  # naming it raises the reason, or overrides it
    paths = [*share.roots]
    if not share.contains(root) or (project is not None and root not in paths):
        paths.append(root)
    return root, share, paths


def _exchange_stamps(
    nodes: list[str], paths: list[str]
) -> tuple[dict[str, Any], list[stamps.Stamp], dict[str, list[stamps.Stamp]]]:
    """Stamp directories. Return the job managers that reply, the stamps, and what each of those nodes then reads."""
    managers = hosts.connect(nodes, functools.partial(ensure_manager, timeout_s=START_TIMEOUT_S))
    own = [stamps.stamp(path) for path in paths]
    seen, errors = hosts.ask(managers, _read_stamps, paths)
    if not seen:
        raise MeshError(f"no host accepted the job: {next(iter(errors.values()), 'none can start a job manager')}")
    return {node: managers[node] for node in seen}, own, seen


def _is_everywhere(path: str, having: list[str], able: list[str], *, has_pool: bool) -> bool:
    """Return whether all hosts that can run a job have a directory, including those that a pool may add."""
    if has_pool and not job_files.is_on_network(path):
        return False
    return bool(able) and set(able) <= set(having)


def _hosts_with(path: str, stamp: stamps.Stamp, seen: dict[str, stamps.Stamp]) -> list[str]:
    """Return the nodes that have this very directory, given its stamp and what each has read since."""
    # Hosts from one image have equal inode numbers, but not a ctime from just now.
    now = stamps.read(path)
    return [node for node, theirs in seen.items() if stamps.matches(stamp, theirs) and stamps.matches(theirs, now)]


def _send_files(
    selection: job_files.Selection,
    sent: list[Directory],
    managers: dict[str, Any],
    names: dict[str, str],
    candidates: list[str],
    progress: hosts.Progress,
) -> tuple[Chunk, list[str]]:
    """Store the selected files on some hosts. Return their manifest, and the hosts that lack the space to run the job.

    Args:
        names: The host name of each node.
        candidates: The nodes that could run the job, of which one must have the space.
    """
    size = sum(selection.sizes.values())
    copy_sizes = {node: size * any(names[node] not in one.hosts or not one.stamp for one in sent) for node in managers}
    candidate_names = {node: names[node] for node in candidates}

    capacities, errors = hosts.ask(managers, functools.partial(job_files.chunks.capacity, keeps_recent=False))
    _check_fit(selection.sizes, copy_sizes, capacities, candidate_names, errors)
    with progress(f"reading {plural(len(selection.sizes), 'file')} of {some(one.path for one in sent)}", size) as step:
        manifest, chunks = selection.describe(step)
    chunks.append(manifest)

    inventories, errors = hosts.ask(managers, _inventory, chunks)
    lacking = {node: missing for node, (missing, _) in inventories.items()}
    capacities = {node: capacity for node, (_, capacity) in inventories.items()}
    needed = {node: hosts.size_of(lacking[node]) + copy_sizes[node] for node in lacking}
    _check_fit(selection.sizes, needed, capacities, candidate_names, errors)
    keepers = [node for node in lacking if hosts.size_of(lacking[node]) <= capacities[node]][:COPIES]

    _send_chunks(selection, chunks, lacking, {node: managers[node] for node in keepers}, progress)
    return manifest, [node for node in needed if needed[node] > capacities[node]]


def _send_chunks(
    selection: job_files.Selection,
    chunks: list[Chunk],
    lacking: dict[str, set[Chunk]],
    keepers: dict[str, Any],
    progress: hosts.Progress,
) -> None:
    """Upload the chunks that no host has to the first keeper, and have all keepers gather the rest."""
    first, *others = keepers
    everywhere_missing = set.intersection(*lacking.values())
    new = [chunk for chunk in chunks if chunk in everywhere_missing]
    with progress("uploading", hosts.size_of(new)) as step:
        hosts.store(keepers[first], new, lambda batch: [selection.read(chunk) for chunk in batch], step)
    lacking[first] -= everywhere_missing
    with progress("copying between hosts", sum(hosts.size_of(lacking[node]) for node in keepers)) as step:
        hosts.gather(keepers[first], chunks, step)
        for node in others:
            with contextlib.suppress(MeshError):  # its manager tries again once it holds the record
                hosts.gather(keepers[node], chunks, step)


def _can_run(order: Order, total: Mapping[str, float]) -> bool:
    return all(total.get(name, 0.0) >= amount for name, amount in order.needs.items())


def _read_stamps(paths: Sequence[str]) -> list[stamps.Stamp]:
    return [stamps.read(path) for path in paths]


def _inventory(chunks: list[Chunk]) -> tuple[set[Chunk], int]:
    return job_files.chunks.missing(chunks), job_files.chunks.capacity()


def _check_fit(
    sizes: Mapping[str, int],
    needed: Mapping[str, int],
    capacities: Mapping[str, int],
    names: Mapping[str, str],
    errors: Mapping[str, Any],
) -> None:
    """Raise unless the files fit on one of some hosts. All but `sizes` are by node ID."""
    if not (nodes := names.keys() & capacities.keys()):
        raise MeshError(f"no host accepted the job's files: {next(iter(errors.values()))}")
    best = max(nodes, key=lambda node: capacities[node] - needed[node])
    if needed[best] > capacities[best]:
        largest = sorted(sizes, key=sizes.__getitem__, reverse=True)[:3]
        raise ConfigError(
            f"the job's files do not fit on any host: they need {needed[best]:,} bytes in the cache of {names[best]}, "
            f"which has {capacities[best]:,}. The largest are {', '.join(largest)}. List those that the job does not "
            f"need in {IGNORE_FILES[0]}, remove directories from {SHARE_VARIABLE}, or start a node with "
            "ZMESH_CACHE_DIR on a larger disk"
        )
