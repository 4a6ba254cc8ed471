"""The routes of dask's graphs, and of its LocalCluster."""

import decimal
import functools
import os
import sys
import threading
import types
from collections import ChainMap, Counter
from collections.abc import Iterable, Iterator, MutableMapping
from typing import Any

import dask
from dask.core import flatten
from dask.task_spec import Alias, DataNode, Task, TaskRef
from dask.tokenize import tokenize

from zmesh._base.functions import closure_of
from zmesh._base.plural import plural
from zmesh._base.user_modules import is_user_module
from zmesh._launch import hidden, imports, report, trials
from zmesh._launch.routes import Route, StaysLocal
from zmesh._parallel.actors import proxy
from zmesh._runtime.values.code_names import assigned_names, global_names
from zmesh._runtime.values.module_state import is_immutable
from zmesh.exceptions import MeshError
from zmesh.util import dask as mesh_dask

_CLUSTER_OPTIONS = {"memory_limit", "n_workers", "threads_per_worker"}
_OF_DASK = {"cloudpickle", "dask", "numpy", "xarray"}  # their variables change as graphs are built
_OF_DATA = ("builtins", "collections", "numpy", "pandas", "scipy", "xarray")  # other objects may fill caches
_SETTINGS = (str, int, float, types.NoneType, os.PathLike, tuple, list, dict)  # unlike the entries of most caches
# The names of classes that have no state, for the purpose of a graph.
_STATELESS = ("Logger", "RootLogger", "_ArrayFunctionDispatcher", "_BroadcastTrick", "methodcaller", "slice", "ufunc")
_USE_PROCESSES = 'if no task modifies it, pass scheduler="processes"'
_CODE = (types.FunctionType, types.ModuleType, type)
_IGNORED_OPTIONS = {"dashboard_address", "name", "processes", "silence_logs"}


class ArgumentModified(MeshError):
    """A task has changed a value that dask's threads would share with other tasks, or with the program."""


def compute(original: Any, is_threaded: bool, dsk: Any, keys: Any, **options: Any) -> Any:
    """Compute a graph in the mesh, or else with the scheduler that dask has chosen."""
    route, wanted = Route("a dask graph"), list(flatten([keys]))
    config = dask.config.config if is_threaded else {}  # its processes have the default
    with route.deciding():
        route.check_process()
        graph, _ = mesh_dask._graphs_of(dsk, wanted)
        route.check((graph, config))
        packages = {module.partition(".")[0] for module in route.modules}
        has_own_code = any(map(imports.is_own, route.modules))
        if "xarray" in packages and has_own_code:
            packages.add("xarray.core.options")  # its own tasks get their options when the graph is built
        if "pandas" in packages and _has_default_pandas_options():
            packages.remove("pandas")
        _check_settings(packages - _OF_DASK)
        hidden.check_compiled(packages | hidden.packages_of(filter(imports.is_own, route.modules - {"__main__"})))
        if is_threaded:
            _check_isolation(list(route.definitions))
            _check_context()
            _check_delayed(_delayed_calls(graph.values(), graph))
        trials.check_modules(route.modules)
        if not options.get("pool"):
            uses = Counter([*wanted, *(key for node in graph.values() for key in node.dependencies)])
            watched = {key for key, count in uses.items() if count > 1 or not isinstance(key, str)}
            run = functools.partial(_run, config, watched if is_threaded and has_own_code else None)
            run_in_mesh = functools.partial(mesh_dask.get, dsk, keys, zmesh_run=route.guarded(run))
    if not (route.reason or options.get("pool")):
        report.calls[0] += len(graph)
        try:
            return run_in_mesh(zmesh_hosts=proxy.used_hosts)
        except ArgumentModified:
            # Unlike functions of chunks, delayed calls may have effects that must not be repeated.
            if any(_delayed_calls([node for key, node in graph.items() if isinstance(key, str)], graph)):
                raise
            report.calls[0] -= len(graph)
            report.note_local(route.name, "a function modifies its chunk")
    token = report.is_local.set(True)  # the scheduler may create a pool
    try:
        return original(dsk, keys, **options)
    finally:
        report.is_local.reset(token)


def _run(config: dict[str, Any], watched: set[Any] | None, node: Any, inputs: dict[Any, Any]) -> Any:
    """In a worker: run a task. Unless `watched` is None, it must not modify those inputs, or the data in the graph."""
    shared = [] if watched is None else [*(inputs[key] for key in inputs.keys() & watched), *_data_in(node)]
    shared = [value for value in shared if type(value).__module__.partition(".")[0] in _OF_DATA]
    before = tokenize(*shared)
    with dask.config.set(dask.config.merge(dask.config.config, config)):
        result = node(inputs)
    if tokenize(*shared) != before:
        raise ArgumentModified(f"{node.key} modifies a value that others use: copy it, or pass scheduler='threads'")
    return result


def _data_in(node: Any) -> Iterator[Any]:
    if isinstance(node, DataNode):
        yield node.value
    elif isinstance(node, Task):
        for part in node.args[0].values() if node.has_subgraph() else (*node.args, *node.kwargs.values()):
            yield from _data_in(part)


def _has_default_pandas_options() -> bool:
    """Importing `dask.dataframe` switches numexpr off, which changes no result."""
    config = sys.modules["pandas._config.config"]
    options = config._registered_options.keys() - {"compute.use_numexpr"}
    values = {name: functools.reduce(dict.__getitem__, name.split("."), config._global_config) for name in options}
    return all(value == config._registered_options[name].defval for name, value in values.items())


def _check_settings(packages: set[str]) -> None:
    """Raise StaysLocal if the program has put data into these packages or modules, which tasks would import again."""
    hidden.check_standard_library()
    for module in imports.modules():
        if packages & {module, module.partition(".")[0]} or is_user_module(module):
            for name, value in imports.changed_since_import(module, imports.globals_of(module)).items():
                if isinstance(value, threading.local):  # dask's threads do not see it either
                    continue
                parts = imports.new_parts(module, name, value)
                is_setting = not callable(value) if parts is None else all(isinstance(one, _SETTINGS) for one in parts)
                if is_setting or is_user_module(module):
                    raise StaysLocal(f"its tasks would lack the program's value of `{module}.{name}`")


def _check_isolation(definitions: list[Any]) -> None:
    """Raise StaysLocal if the program's code in a graph could notice that it has left the program's threads."""
    for definition in definitions:
        module = str(getattr(definition, "__module__", None) or definition.__name__)
        if not is_user_module(module):
            continue
        if type(definition) is not types.FunctionType:
            raise StaysLocal(f"its threads share the state of `{definition.__name__}` with the program")
        code, namespace = definition.__code__, definition.__globals__
        used = {name: namespace[name] for name in global_names(code) if name in namespace}
        for name, value in (used | closure_of(definition)).items():
            if not _is_stateless(value):
                raise StaysLocal(f"its threads share the variable `{name}` with the program: {_USE_PROCESSES}")
            if isinstance(value, _CODE) and value not in definitions:
                definitions.append(value)
        if names := assigned_names(code):
            raise StaysLocal(f"its threads share the variable `{min(names)}` with the program")


def _is_stateless(value: Any) -> bool:
    if isinstance(value, functools.partial):
        return all(map(_is_stateless, [value.func, *value.args, *value.keywords.values()]))
    if isinstance(value, types.MethodType | types.BuiltinMethodType):
        return _is_stateless(value.__self__)
    return isinstance(value, _CODE) or is_immutable(value) or type(value).__name__ in _STATELESS


def _check_context() -> None:
    """Raise StaysLocal if dask's threads would inherit a context variable that changes results."""
    context, default = decimal.getcontext(), decimal.Context()
    if (context.prec, context.rounding) != (default.prec, default.rounding):
        raise StaysLocal("its threads inherit the context of `decimal`")
    if "numpy" in sys.modules and "raise" in sys.modules["numpy"].geterr().values():
        raise StaysLocal("its threads inherit NumPy's error handling")


def _delayed_calls(nodes: Iterable[Any], graph: MutableMapping[Any, Any]) -> Iterator[list[Any]]:
    """Yield the function and the constant arguments of each delayed call. The keys of chunks are tuples."""
    for task in nodes:
        if not isinstance(task, Task):
            continue
        if task.has_subgraph():
            yield from _delayed_calls(task.args[0].values(), ChainMap(task.args[0], graph))
            continue
        is_of_dask = type(task.func) is types.FunctionType and task.func.__module__.partition(".")[0] in _OF_DASK
        if isinstance(task.key, str) and not is_of_dask:
            yield [task.func, *_constants_in(task, graph)]


def _check_delayed(calls: Iterable[list[Any]]) -> None:
    """Raise StaysLocal if a delayed call could modify an object of the program."""
    for values in calls:
        for value in values:
            if not _is_stateless(value):
                raise StaysLocal(f"its threads share a `{type(value).__name__}` with the program: {_USE_PROCESSES}")


def _constants_in(task: Any, graph: MutableMapping[Any, Any]) -> Iterator[Any]:
    """Yield the arguments of a task that no other task computes."""
    for argument in (*task.args, *task.kwargs.values()):
        if isinstance(argument, Task):  # such as a list of arguments
            yield from _constants_in(argument, graph)
        elif isinstance(argument, Alias | TaskRef):
            source = graph.get(argument.target if isinstance(argument, Alias) else argument.key)
            if isinstance(source, DataNode):
                yield source.value
        else:
            yield argument.value if isinstance(argument, DataNode) else argument


def cluster_for(args: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Return a cluster in the mesh for the arguments of a LocalCluster, or None."""
    route = Route("a LocalCluster")
    with route.deciding():
        route.check_process()
        if args or options.keys() - _CLUSTER_OPTIONS - _IGNORED_OPTIONS or options.get("processes") is False:
            raise StaysLocal("it has options for this machine")
        _check_settings(set())  # its spawned workers would run the script again
        hidden.check_compiled(hidden.packages_of(imports.own_modules()))
        report.clusters.append("a Dask cluster could not start in the mesh")
        cluster = mesh_dask.Cluster(**{name: options[name] for name in options.keys() & _CLUSTER_OPTIONS})
        hosts = {worker.node for worker in cluster.workers.values()} or {cluster.scheduler.node}
        report.clusters[-1] = f"a Dask cluster ran on {plural(len(hosts), 'host')}"
        return cluster
    return None
