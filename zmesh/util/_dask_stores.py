"""Separates the tasks of `dask.array.store` from the rest of a graph, so that the program can run them.

A worker would write to its own copy of an array, or to its own host's disk, and could not share a lock.
"""

import sys
from collections.abc import Iterable, Iterator
from typing import Any

from dask.core import reverse_dict
from dask.task_spec import Alias, DataNode, GraphNode, Task, TaskRef

Graph = dict[Any, GraphNode]

_TARGET_POSITIONS = {"load_store_chunk": 1, "load_chunk": 0}  # of the target, in these functions of dask.array
_LOCAL_PROTOCOLS = {"file", "local", "memory"}


def split_off_stores(graph: Graph) -> tuple[Graph, Graph]:
    """Return the tasks for the mesh, and those for the program: stores, their targets, and all that depends on them."""
    if "dask.array" not in sys.modules:
        return graph, {}
    unfused: Graph = {}
    groups = []
    for key, node in graph.items():
        if not _has_store(node):
            unfused[key] = node
            continue
        parts = dict(_unfuse(node, key))
        unfused |= parts
        groups.append(list(parts))
    stores = [key for group in groups for key in group if _is_local_store(unfused[key], unfused)]
    if not stores:
        return graph, {}
    dependencies = {key: node.dependencies for key, node in unfused.items()}
    dependents = reverse_dict(dependencies)
    targets = [_target_of(unfused[key]) for key in stores]
    target_keys = [key for target in targets for key in _dependencies_of(target)]
    local = _reachable(stores, dependents) | _reachable(target_keys, dependencies)
    local |= {key for key, node in unfused.items() if _is_data(node, unfused) and dependents[key] <= local}
    remote = {key: node for key, node in unfused.items() if key not in local or dependents[key] - local}
    remote |= {key: unfused[key] for key in _reachable(remote, dependencies)}
    for group in groups:
        _fuse_again(remote, [key for key in group if key in remote], dependents)
    return remote, {key: unfused[key] for key in local}


def with_key(node: GraphNode, key: Any) -> GraphNode:
    """Return `node` named `key`. A node's own key may differ from its key in the graph, which breaks fusion."""
    if node.key == key:
        return node
    return Alias(key, node.target) if isinstance(node, Alias) else node.substitute({}, key=key)


def _is_store(node: Any) -> bool:
    is_dasks = isinstance(node, Task) and getattr(node.func, "__module__", None) == "dask.array.core"
    return is_dasks and getattr(node.func, "__name__", None) in _TARGET_POSITIONS


def _has_store(node: Any) -> bool:
    return _is_store(node) or (
        isinstance(node, Task) and node.has_subgraph() and any(map(_has_store, node.args[0].values()))
    )


def _target_of(store: Task) -> Any:
    return store.args[_TARGET_POSITIONS[store.func.__name__]]


def _dependencies_of(argument: Any) -> Iterable[Any]:
    if isinstance(argument, TaskRef):
        return [argument.key]
    return argument.dependencies if isinstance(argument, GraphNode) else ()


def _resolve(argument: Any, graph: Graph) -> Any:
    while isinstance(argument, TaskRef | Alias):
        argument = graph[argument.target if isinstance(argument, Alias) else argument.key]
    return argument


def _is_data(node: GraphNode, graph: Graph) -> bool:
    return isinstance(_resolve(node, graph), DataNode)


def _is_local_store(node: GraphNode, graph: Graph) -> bool:
    """Return whether a task is a store whose target is anything but a Zarr array at a URL."""
    if not _is_store(node):
        return False
    target = _resolve(_target_of(node), graph)
    target = target.value if isinstance(target, DataNode) else target
    if "zarr" not in sys.modules or not isinstance(target, sys.modules["zarr"].Array):
        return True
    files = getattr(target.store, "fs", None)
    protocols = getattr(files, "sync_fs", files).protocol if files is not None else "local"
    return not _LOCAL_PROTOCOLS.isdisjoint([protocols] if isinstance(protocols, str) else protocols)


def _unfuse(node: GraphNode, key: Any) -> Iterator[tuple[Any, GraphNode]]:
    """Yield the tasks that dask has fused with a store, with keys of their own. The result keeps `key`."""
    if _is_store(node) or not _has_store(node):
        yield key, with_key(node, key)
        return
    inner, result, names, *inputs = node.args
    keys = {old: ("store-part", repr(key), index) for index, old in enumerate([*inner, *names])}
    for name, value in zip(names, inputs, strict=True):
        if isinstance(value, TaskRef):
            value = Alias(keys[name], value.key)
        yield from _unfuse(value if isinstance(value, GraphNode) else DataNode(keys[name], value), keys[name])
    for old, part in inner.items():
        yield from _unfuse(part.substitute(keys, key=keys[old]), keys[old])
    yield key, Alias(key, keys[result])


def _fuse_again(graph: Graph, keys: list[Any], dependents: dict[Any, set[Any]]) -> None:
    """Replace some tasks by one, if only one of their results is used by others."""
    results = [key for key in keys if not dependents[key] or dependents[key].difference(keys)]
    if len(results) == 1 and len(keys) > 1:
        graph[results[0]] = Task.fuse(*map(graph.pop, keys), key=results[0])


def _reachable(keys: Iterable[Any], edges: dict[Any, Any]) -> set[Any]:
    pending = list(keys)
    found = set(pending)
    while pending:
        new = edges[pending.pop()] - found
        found |= new
        pending += new
    return found
