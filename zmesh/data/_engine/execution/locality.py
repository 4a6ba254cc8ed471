"""Divides blocks between readers so that few bytes cross the network."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._base.own_work import own_work
from zmesh.actor import ActorHandle
from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.tables.blocks import compact
from zmesh.data._engine.tables.pieces import Block, Span, split_blocks
from zmesh.exceptions import MeshError
from zmesh.remote_function import remote
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

BLOCKS_AHEAD_MAX = 3  # a reader is given its host's blocks until it is this many blocks ahead of another
ACTOR_WAIT_S = 2.0  # how long to wait for the actors in `locality_hints` to start
CUT_BYTES_MIN = 1 << 20  # sending a smaller block to every reader costs less than a task that splits it
CUT_WAIT_S = 5.0  # how long to wait for a block's host to split it

HostOf = Callable[[Block], str]


def host_of_block(block: Block) -> str:
    """Return the ID of the node that stores a block, or "" if it is unknown."""
    return internal.node_of_object(block.ref)


def hosts_of_hints(hints: Sequence[object] | None, count: int) -> list[str]:
    """Return a node ID or "" for each reader, or an empty list if the hints do not distinguish any hosts.

    Only node IDs and actor handles are used. Other hints are ignored.
    """
    if not isinstance(hints, Sequence) or len(hints) != count:
        return []
    if actors := [hint for hint in hints if isinstance(hint, ActorHandle) and not internal.node_of_actor(hint)]:
        started = [actor.__zmesh_ready__.remote() for actor in actors]
        api.wait(started, num_returns=len(started), timeout=ACTOR_WAIT_S)
    hosts = [internal.node_of_actor(hint) if isinstance(hint, ActorHandle) else hint for hint in hints]
    known = [host if isinstance(host, str) else "" for host in hosts]
    return known if len(set(known)) > 1 else []


def split_by_host(
    blocks: Sequence[Block], sizes: Sequence[int], hosts: Sequence[str], host_of: HostOf = host_of_block
) -> list[list[Block]]:
    """Split blocks into parts with these numbers of rows. Each part first takes the blocks on its own host."""
    by_host: dict[str, list[Block]] = {}
    for block in blocks:
        by_host.setdefault(host_of(block), []).append(block)
    parts = []
    for size, host in zip(sizes, hosts, strict=True):
        local = by_host.get(host, []) if host else []
        part, local[:] = split_blocks(local, [size, sum(block.rows for block in local)])
        parts.append(part)
    leftover = [block for remaining in by_host.values() for block in remaining]
    lacking = [size - sum(block.rows for block in part) for size, part in zip(sizes, parts, strict=True)]
    return [part + extra for part, extra in zip(parts, split_blocks(leftover, lacking), strict=True)]


def next_reader(block: Block, rows: Sequence[int], hosts: Sequence[str], host_of: HostOf = host_of_block) -> int:
    """Return the reader that gets a whole block, given the number of rows that each has received."""
    fewest, host = min(rows), host_of(block) if hosts else ""
    local = [reader for reader, its_host in enumerate(hosts) if host and its_host == host]
    reader = min(local, key=rows.__getitem__, default=None)
    return rows.index(fewest) if reader is None or rows[reader] - fewest >= BLOCKS_AHEAD_MAX * block.rows else reader


def cut_at_source(block: Block, parts: list[list[Block]], unusable_hosts: set[str]) -> list[list[Block]]:
    """Store each reader's view of a block as a separate object, so that no host has to fetch the whole block.

    The task is bound to the block's host, because the scheduler would also give it to an idle host that it hopes to
    reach quickly, and moving it never pays. But a bound task waits for as long as its host refuses work, as one does
    that is leaving or short of memory. So if it is late or fails, the scheduler places another, and the host is added
    to `unusable_hosts`, to which no task is bound.
    """
    views = [view for part in parts for view in part if view.ref is block.ref]
    if len(views) < 2 or block.bytes < CUT_BYTES_MIN:
        return parts
    spans = [Span(view.start, view.rows) for view in views]
    task, host, results = _cut.options(num_returns=1 + len(views)), host_of_block(block), None
    if host in internal.node_cpus() and host not in unusable_hosts:
        bound = task.options(scheduling_strategy=NodeAffinitySchedulingStrategy(host, soft=True))
        results = bound.remote(block.ref, spans)
        try:
            api.get(results[0], timeout=CUT_WAIT_S)
        except MeshError:
            api.cancel(results[0])
            unusable_hosts.add(host)
            results = None
    refs = iter((results or task.remote(block.ref, spans))[1:])
    lineage_refs = (*block.lineage_refs, block.ref) if block.is_replicated else block.lineage_refs
    return [
        [
            replace(view, ref=next(refs), start=0, is_part=False, is_replicated=False, lineage_refs=lineage_refs)
            if view.ref is block.ref
            else view
            for view in part
        ]
        for part in parts
    ]


@own_work
def cut(table: Table, spans: list[Span]) -> list[Table | None]:
    """Return None, which shows success without a transfer, and a copy of each range of rows."""
    return [None, *(compact(span.read(table)) for span in spans)]


_cut: Any = remote(num_cpus=0)(cut)  # the readers may hold all CPUs
