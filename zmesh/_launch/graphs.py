"""The routes of dask's graphs, and of its LocalCluster."""

import os
import types
from typing import Any

from dask.core import flatten

from zmesh._base.user_modules import is_user_module
from zmesh._launch import imports, report
from zmesh._launch.routes import Route, StaysLocal
from zmesh._parallel import worker_proxy
from zmesh._runtime.values.code_names import assigned_names, global_names
from zmesh._runtime.values.module_state import is_immutable
from zmesh.util import dask as mesh_dask

_CLUSTER_OPTIONS = {"memory_limit", "n_workers", "threads_per_worker"}
_OF_DASK = {"cloudpickle", "dask", "numpy", "xarray"}  # their variables change as graphs are built
_SETTINGS = (str, int, float, types.NoneType, os.PathLike, tuple, list, dict)  # unlike the entries of most caches
_STATELESS = ("Logger", "RootLogger", "builtin_function_or_method", "ufunc")  # for the purpose of a graph
_IGNORED_OPTIONS = {"dashboard_address", "name", "processes", "silence_logs"}


def compute(original: Any, is_threaded: bool, dsk: Any, keys: Any, **options: Any) -> Any:
    """Compute a graph in the mesh, or else with the scheduler that dask has chosen."""
    route = Route("a dask graph")
    with route.deciding():
        route.check_process()
        graph, _ = mesh_dask._graphs_of(dsk, list(flatten([keys])))
        route.check(graph)
        _check_settings({module.partition(".")[0] for module in route.modules} - _OF_DASK)
        if is_threaded:
            _check_isolation(list(route.definitions))
    if route.reason or options.get("pool"):
        token = report.is_local.set(True)  # the scheduler may create a pool
        try:
            return original(dsk, keys, **options)
        finally:
            report.is_local.reset(token)
    report.calls[0] += len(graph)
    return mesh_dask.get(dsk, keys, zmesh_hosts=worker_proxy.used_hosts)


def _check_settings(packages: set[str]) -> None:
    """Raise StaysLocal if the program has put data into one of these packages, which tasks would import again."""
    for module in imports.modules():
        if module.partition(".")[0] in packages or is_user_module(module):
            for name, value in imports.changed_since_import(module, imports.globals_of(module)).items():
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
        used |= {
            name: cell.cell_contents for name, cell in zip(code.co_freevars, definition.__closure__ or (), strict=True)
        }
        for name, value in used.items():
            is_code = isinstance(value, types.FunctionType | types.ModuleType | type)
            if not (is_code or is_immutable(value) or type(value).__name__ in _STATELESS):
                raise StaysLocal(f"its threads share the variable `{name}` with the program")
            if is_code and value not in definitions:
                definitions.append(value)
        if names := assigned_names(code):
            raise StaysLocal(f"its threads share the variable `{min(names)}` with the program")


def cluster_for(args: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Return a cluster in the mesh for the arguments of a LocalCluster, or None."""
    route = Route("a LocalCluster")
    with route.deciding():
        route.check_process()
        if args or options.keys() - _CLUSTER_OPTIONS - _IGNORED_OPTIONS or options.get("processes") is False:
            raise StaysLocal("it has options for this machine")
        cluster = mesh_dask.Cluster(**{name: options[name] for name in options.keys() & _CLUSTER_OPTIONS})
        report.local_pools["a LocalCluster ran in the mesh, whose calls are not counted"] = None
        return cluster
    return None
