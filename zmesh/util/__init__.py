"""Utilities with Ray's names: actor pools, queues, placement groups and serializers."""

import itertools
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from zmesh._api import functions as api
from zmesh._base.lazy import lazy_exports
from zmesh._base.validation import INT32_MAX, as_integer
from zmesh._options.limits import lasting_namespace
from zmesh.exceptions import ConfigError

# As in Ray, the attribute `zmesh.util.placement_group` is the function. `from` imports still find the module.
from zmesh.util.placement_group import (
    PlacementGroup,
    get_current_placement_group,
    get_placement_group,
    placement_group,
    placement_group_table,
    remove_placement_group,
)

if TYPE_CHECKING:  # at run time each of these is imported when it is first used
    from zmesh.remote_function import RemoteFunction
    from zmesh.util import barrier as barrier
    from zmesh.util import checkpoint as checkpoint
    from zmesh.util import collective as collective
    from zmesh.util import dask as dask
    from zmesh.util import joblib as joblib
    from zmesh.util import metrics as metrics
    from zmesh.util import multiprocessing as multiprocessing
    from zmesh.util import queue as queue
    from zmesh.util import scheduling_strategies as scheduling_strategies
    from zmesh.util import semaphore as semaphore
    from zmesh.util import state as state
    from zmesh.util.actor_pool import ActorPool
    from zmesh.util.serialization import deregister_serializer, inspect_serializability, register_serializer

_EXPORTS = {
    "zmesh.util.actor_pool": ("ActorPool",),
    "zmesh.util.serialization": ("deregister_serializer", "inspect_serializability", "register_serializer"),
}
_MODULES = (
    "actor_pool",
    "barrier",
    "checkpoint",
    "collective",
    "dask",
    "joblib",
    "metrics",
    "multiprocessing",
    "queue",
    "scheduling_strategies",
    "semaphore",
    "serialization",
    "state",
)

__all__ = [
    "ActorPool",
    "PlacementGroup",
    "as_completed",
    "deregister_serializer",
    "get_current_placement_group",
    "get_node_ip_address",
    "get_placement_group",
    "inspect_serializability",
    "list_named_actors",
    "map_unordered",
    "placement_group",
    "placement_group_table",
    "register_serializer",
    "remove_placement_group",
    "scheduling_strategies",
]

if not TYPE_CHECKING:  # with a __getattr__, type checkers would accept any name
    __getattr__, __dir__ = lazy_exports(__name__, _EXPORTS, _MODULES)


def get_node_ip_address() -> str:
    """Return the address at which other hosts reach this process's node, or "127.0.0.1" for a private node.

    Example:
        >>> zmesh.util.get_node_ip_address()
        '127.0.0.1'
    """
    from zmesh._api import cluster

    address: str = cluster.nodes()[0]["NodeManagerAddress"]
    return address


def list_named_actors(all_namespaces: bool = False) -> list[Any]:
    """Return the names of the live named actors.

    Args:
        all_namespaces: List the actors of all namespaces, not only those of this program's namespace.

    Returns:
        A list of names or, with `all_namespaces`, a list of dicts with the keys `namespace` and `name`.

    Example:
        >>> settings = zmesh.remote(dict).options(name="settings").remote()
        >>> zmesh.util.list_named_actors()
        ['settings']
    """
    session = api.auto_init()
    names = session.actors.names()
    if all_namespaces:
        return [{"namespace": namespace, "name": name} for namespace, name in names]
    visible = session.actors.namespace, lasting_namespace(session.actors.namespace)
    return sorted(name for namespace, name in names if namespace in visible)


def as_completed(
    refs: Iterable[Any], *, chunk_size: int = 10, yield_obj_refs: bool = False, timeout: float | None = None
) -> Iterator[Any]:
    """Yield the values of ObjectRefs in the order in which they become ready. Raises the same errors as `zmesh.get`.

    Args:
        refs: The ObjectRefs.
        chunk_size: Ignored; each value is yielded as soon as it is ready.
        yield_obj_refs: Yield the refs instead of their values.
        timeout: Maximum number of seconds to wait for all refs. Default: no limit.

    Raises:
        GetTimeoutError: Not all refs were ready in time.
        TaskError: A task raised an exception. No further values are yielded.

    Example:
        >>> list(zmesh.util.as_completed([zmesh.put(1)]))
        [1]
    """
    as_integer("chunk_size", chunk_size, 1, INT32_MAX)
    for ref in api.as_completed(refs, timeout):
        yield ref if yield_obj_refs else api.get(ref)


def map_unordered(
    fn: "RemoteFunction[..., Any]",
    items: Iterable[Any],
    *,
    backpressure_size: int | None = 100,
    chunk_size: int = 10,
    yield_obj_refs: bool = False,
) -> Iterator[Any]:
    """Yield the result of `fn.remote(item)` for each item, in the order in which they become ready.

    Each item is a separate task. For many small calls, `zmesh.map_unordered` is faster.

    Args:
        fn: A remote function.
        items: The input. It is read as results are consumed, so it may be infinite.
        backpressure_size: Maximum number of unfinished tasks, at least 1, or None for no limit.
        chunk_size: Ignored; each result is yielded as soon as it is ready.
        yield_obj_refs: Yield refs instead of values.

    Raises:
        TaskError: A task raised an exception. No further results are yielded.

    Example:
        >>> sorted(zmesh.util.map_unordered(zmesh.remote(abs), [-1, -2]))
        [1, 2]
    """
    from zmesh.remote_function import RemoteFunction

    as_integer("chunk_size", chunk_size, 1, INT32_MAX)
    if backpressure_size is not None:
        backpressure_size = as_integer("backpressure_size", backpressure_size, 1, INT32_MAX)
    if not isinstance(fn, RemoteFunction):
        raise ConfigError(
            f"map_unordered() takes a remote function; got {fn!r}. Decorate it with @zmesh.remote, or use "
            "zmesh.map_unordered, which accepts regular functions"
        )
    source = iter(items)
    in_flight: list[Any] = [fn.remote(item) for item in itertools.islice(source, backpressure_size)]
    while in_flight:
        ready, in_flight = api.wait(in_flight)
        in_flight += [fn.remote(item) for item in itertools.islice(source, 1)]
        yield ready[0] if yield_obj_refs else api.get(ready[0])
