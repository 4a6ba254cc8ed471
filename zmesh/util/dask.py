"""A dask scheduler. Each task of a graph runs as a zmesh task, and intermediate results stay in the mesh."""

import sys
import weakref
from collections import Counter
from collections.abc import Iterable
from functools import lru_cache, partial
from typing import Any, SupportsIndex

import dask
from dask import threaded
from dask.callbacks import local_callbacks, unpack_callbacks
from dask.core import flatten
from dask.local import nested_get
from dask.optimization import cull
from dask.order import order
from dask.task_spec import Alias, DataNode, GraphNode, Task
from dask.tokenize import normalize_token
from dask.utils import funcname, key_split

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.values.serialization import current_pickle
from zmesh.remote_function import RemoteFunction, remote
from zmesh.util._dask_shuffle import Shuffle, StoreLease, replace_partds
from zmesh.util._dask_stores import Graph, split_off_stores, with_key
from zmesh.util._private_api import private_api

with private_api("dask", "2026.11"):
    from dask._task_spec import convert_legacy_graph, fuse_linear_task_spec

__all__ = ["get", "persist"]  # and Cluster; see `__getattr__`

# The task option for each resource in a dask annotation. All other resources are custom resources.
_RESOURCE_OPTIONS = {"CPU": "num_cpus", "GPU": "num_gpus", "memory": "memory"}
_COLLECTIONS = ("dask.array", "dask.bag", "dask.dataframe")
_STORE_OPTION = "zmesh.store-in-workers"  # of dask's configuration


def get(dsk: Any, keys: Any, **options: Any) -> Any:
    """Compute keys of a dask graph in the mesh. Thread-safe.

    Select it with `dask.config.set(scheduler=get)` or `x.compute(scheduler=get)`. Only the values of the requested keys
    are transferred to this process, and the chunks of `dask.array.store`, which it writes. Workers write those of a
    Zarr array at a URL, and all of them after `dask.config.set({"zmesh.store-in-workers": True})`.

    Args:
        dsk: A graph, or an expression that has one.
        keys: A key, or an arbitrarily nested list of keys.

    Returns:
        The value of the key, or a tuple for a list of keys.

    Raises:
        KeyError: A key is not in the graph.
        TaskError: A task raised an exception; the error is also an instance of its class. The other tasks are
            cancelled.

    Example:
        >>> import dask
        >>> from zmesh.util.dask import get
        >>> dask.compute(dask.delayed(sum)([1, 2]), scheduler=get)
        (3,)
    """
    wanted = list(flatten([keys]))
    remote_graph, local_graph = _graphs_of(dsk, wanted)
    inputs = dict.fromkeys(key for node in local_graph.values() for key in node.dependencies) | dict.fromkeys(wanted)
    with local_callbacks() as callbacks:
        lease = StoreLease()
        needed = [key for key in inputs if key not in local_graph]
        refs, completions = _submit(dsk, remote_graph, needed, lease, options.get("zmesh_run"))
        try:
            if local_graph:
                local_graph |= {key: Task(key, partial(_take, refs, key)) for key in refs}
                values = threaded.get(local_graph, wanted, callbacks=callbacks)
            else:
                if callbacks:
                    _report_progress(completions, *unpack_callbacks(callbacks))
                values = api.get([refs[key] for key in wanted])
        except BaseException:
            for ref in completions.values():
                api.cancel(ref)
                ref.future()  # marks its error as read
            raise
        if (hosts := options.get("zmesh_hosts")) is not None:  # `zmesh launch` reports them
            hosts.update(api.get(list(completions.values())))
        lease.release()
        return nested_get(keys, dict(zip(wanted, values, strict=True)))


def _take(refs: dict[Any, ObjectRef[Any]], key: Any) -> Any:
    """Return a value, and let the mesh free it."""
    return api.get(refs.pop(key))


def _graphs_of(dsk: Any, keys: list[Any]) -> tuple[Graph, Graph]:
    """Return the tasks that these keys need: those for the mesh, and those for this process."""
    graph, _ = cull(convert_legacy_graph(dsk if hasattr(dsk, "keys") else dsk.__dask_graph__()), keys)
    graph = {key: with_key(node, key) for key, node in graph.items()}
    return (graph, {}) if dask.config.get(_STORE_OPTION, False) else split_off_stores(graph)


def persist(collections: Iterable[Any], **options: Any) -> list[Any]:
    """Start computing collections, and return new ones that refer to the results, which stay in the mesh.

    dask calls this for `x.persist(scheduler=get)`. It does not wait for the tasks.
    """
    return list(dask.persist(*collections, traverse=False, scheduler=_get_lazily, **options))


# dask derives keys by hashing the tasks of a graph, and the tasks of a persisted collection contain refs.
normalize_token.register(ObjectRef, ObjectRef.hex)
get.persist = persist  # type: ignore[attr-defined]  # where `dask.persist` looks for it


def _report_progress(
    completions: dict[Any, ObjectRef[Any]], start: Any, start_state: Any, pretask: Any, posttask: Any, finish: Any
) -> None:
    """Wait for all tasks, and report progress to callbacks such as dask's ProgressBar."""
    del start_state, posttask
    keys = {ref: key for key, ref in completions.items()}
    state: dict[str, Any] = {"waiting": dict.fromkeys(completions), "ready": (), "running": (), "finished": {}}
    for callback in start:
        callback(completions)
    try:
        for ref in api.as_completed(completions.values()):
            api.get(ref)  # raises the error of the task
            key = keys[ref]
            state["finished"][key] = state["waiting"].pop(key)
            for callback in pretask:
                callback(key, completions, state)
    finally:
        for callback in finish:
            callback(completions, state, bool(state["waiting"]))


def _get_lazily(dsk: Any, keys: list[Any], **_: Any) -> list[GraphNode]:
    """Return tasks that fetch the results. Other schedulers can run them, and dask may fuse them with others."""
    remote_graph, local_graph = _graphs_of(dsk, keys)
    if local_graph:
        return [DataNode(key, value) for key, value in zip(keys, get(dsk, keys), strict=True)]
    refs, _completions = _submit(dsk, remote_graph, keys, StoreLease())
    return [_Persisted(key, api.get, refs[key]) for key in keys]


class _Persisted(Task):  # type: ignore[misc]  # dask has no types
    """A chunk of a persisted collection."""

    __slots__ = ()

    def result(self) -> Any:
        """Return the value, as the futures of dask's distributed scheduler do."""
        return self({})

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        if current_pickle() is None:  # user code is pickling the collection, and that pickle may outlive the ref
            return DataNode, (self.key, self.result())
        return super().__reduce_ex__(protocol)


def _submit(
    dsk: Any, graph: Graph, keys: list[Any], lease: StoreLease, runner: Any = None
) -> tuple[dict[Any, ObjectRef[Any]], dict[Any, ObjectRef[Any]]]:
    """Submit a part of the graph `dsk`, in the order that dask considers best for memory use.

    Args:
        runner: Called in the worker with each task and its inputs, to run it. `zmesh launch` has one.

    Returns:
        ({key: ref to its value} for the requested keys, {key: ref that is ready when the task finishes} for all tasks).
        Intermediate values are freed when the last task that needs them finishes.
    """
    annotations = dsk.__dask_annotations__() if hasattr(dsk, "__dask_annotations__") else {}
    resources, retries = annotations.get("resources", {}), annotations.get("retries", {})
    replace_partds(graph, lease)
    runner = runner and api.put(runner)
    # A shuffle needs additional workers, for its actor and for the tasks that wait for it. Preloading lets those
    # workers start with dask already imported.
    _run.__preload__ = [name for name in _COLLECTIONS if name in sys.modules]  # type: ignore[attr-defined]
    if not annotations:  # annotations apply to keys, which fusion would merge
        graph = fuse_linear_task_spec(graph, keys)  # a linear chain becomes one task, which saves transfers
    dependents = Counter(dependency for node in graph.values() for dependency in node.dependencies)
    dependents.update(keys)  # the requested values are never freed
    values: dict[Any, ObjectRef[Any]] = {}
    completions: dict[Any, ObjectRef[Any]] = {}
    for key in sorted(graph, key=order(graph).__getitem__):
        node = graph[key]
        dependencies = tuple(node.dependencies)
        if isinstance(node, Alias):
            values[key] = values[node.target]
        elif isinstance(node, DataNode):
            values[key] = node.value if isinstance(node.value, ObjectRef) else api.put(node.value)
        elif isinstance(node, _Persisted):
            (values[key],) = node.args
        else:
            required = tuple(resources.get(key, {}).items())
            run = _remote_function_for(_name_of(node), bool(dependencies), required, retries.get(key, 0))
            values[key], completions[key] = run.remote(
                runner, node, dependencies, *(values[dependency] for dependency in dependencies)
            )
        for dependency in dependencies:
            dependents[dependency] -= 1
            if not dependents[dependency]:
                del values[dependency]
    return {key: values[key] for key in keys}, completions


def _name_of(node: Task) -> str:
    """Return a task's name for logs and errors. That is "sum" for the key "sum-0c3f", or else its function's name."""
    name = str(key_split(node.key))
    return name if name != node.key else str(funcname(node.func))


@lru_cache(1000)
def _remote_function_for(
    name: str, has_dependencies: bool, resources: tuple[tuple[str, float], ...], retries: int
) -> RemoteFunction[..., Any]:
    """Return the remote function that runs a task. Tasks with inputs have priority, because they free memory."""
    options: dict[str, Any] = {
        _RESOURCE_OPTIONS[resource]: amount for resource, amount in resources if resource in _RESOURCE_OPTIONS
    }
    options["resources"] = {resource: amount for resource, amount in resources if resource not in _RESOURCE_OPTIONS}
    if retries:
        options |= {"max_retries": retries, "retry_exceptions": True}
    return remote(_run).options(
        name=internal.DASK_TASK + name, num_returns=2, priority=int(has_dependencies), **options
    )


def _run(runner: Any, node: GraphNode, dependencies: tuple[Any, ...], *values: Any) -> tuple[Any, str]:
    inputs = dict(zip(dependencies, values, strict=True))
    result = runner(node, inputs) if runner else node(inputs)
    for value in values:
        if type(value) is Shuffle:
            value.commit(node.key)
    if isinstance(result, weakref.ProxyTypes):  # the referent may be freed when this call returns, so return it instead
        result = result.__repr__.__self__
    return result, internal.node_info().id


def __getattr__(name: str) -> Any:
    if name != "Cluster":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from zmesh.util._dask_cluster import Cluster  # it needs the package `distributed`

    return Cluster
