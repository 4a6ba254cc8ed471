"""Modifies the modules that have pools, right after their import. Keep imports lazy: many programs use no pool."""

import atexit
import functools
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from typing import Any

from zmesh._launch import imports, report

_ROUTE = "_zmesh_route"  # the attribute of a pool that holds its route


def watch() -> None:
    """Follow the imports from now on, and print the summary at exit."""
    for module in _PATCHES.keys() & sys.modules.keys():
        _PATCHES[module](sys.modules[module])
    for module in list(sys.modules):
        if module.partition(".")[0] in sys.stdlib_module_names:
            imports.note_import(module, has_begun=True)
            imports.note_import(module, has_begun=False)
    ModuleSpec.__setattr__ = _set_attribute  # type: ignore[assignment,method-assign]
    atexit.register(imports.forget)
    atexit.register(report.print_line, report.is_command())


def _set_attribute(spec: ModuleSpec, name: str, value: Any) -> None:
    """The import system sets `_initializing` around each module's code. A wrapped loader would show in tracebacks."""
    object.__setattr__(spec, name, value)
    if name == "_initializing":
        if not value and spec.name in _PATCHES and spec.name in sys.modules:
            _PATCHES[spec.name](sys.modules[spec.name])
        imports.note_import(spec.name, has_begun=value)


def _wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function. The wrapper gets the original as its first argument."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def patched(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs) if report.is_launched() else original(*args, **kwargs)

    setattr(owner, name, patched)


def _route(cls: Any, constructor: str, route: str, methods: str) -> None:
    """Have the constructor of a class create a route, and these methods call its methods of the same names."""

    def construct(original: Any, pool: Any, /, *args: Any, **kwargs: Any) -> Any:
        original = functools.partial(_noting_locks, original)
        if getattr(type(pool), "_wrap_exception", None) is False:  # a ThreadPool
            return original(pool, *args, **kwargs)
        from zmesh._launch import pools

        vars(pool)[_ROUTE] = created = getattr(pools, route)(type(pool), cls)
        return created.construct(original, pool, *args, **kwargs)

    def call(name: str, original: Any, pool: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _ROUTE not in vars(pool):
            return original(pool, *args, **kwargs)
        return vars(pool)[_ROUTE].call(name, functools.partial(original, pool), *args, **kwargs)

    _wrap(cls, constructor, construct)
    for name in methods.split():
        _wrap(cls, name, functools.partial(call, name))


def _noting_locks(constructor: Any, *args: Any, **kwargs: Any) -> Any:
    before = report.locks()
    result = constructor(*args, **kwargs)
    report.of_pools.update(lock for lock in report.locks() if lock not in before)
    return result


def _patch_context(module: Any) -> None:
    def manager(original: Any, context: Any) -> Any:
        if report.mesh_problem():
            return original(context)
        from zmesh._api.internal import node_info
        from zmesh._parallel import managers
        from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        if not node_info().relay:  # it is nearest there, and its values may need this machine's files
            managers.actor_options["scheduling_strategy"] = NodeAffinitySchedulingStrategy(node_info().id)
        return managers.Manager()

    @functools.wraps(own_count := module.BaseContext.cpu_count)
    def cpu_count(context: Any) -> Any:
        return (report.mesh_cpus() if report.is_launched() else report.inherited_cpus()) or own_count(context)

    module.BaseContext.cpu_count = cpu_count
    _wrap(module.BaseContext, "Manager", manager)
    if module.__name__ == "multiprocess.context":  # the mesh's pools raise the standard class
        from multiprocessing import TimeoutError  # noqa: A004

        module.TimeoutError = module.BaseContext.TimeoutError = TimeoutError


def _patch_pool(module: Any) -> None:
    submitting = "apply_async map map_async starmap starmap_async imap imap_unordered"
    _route(module.Pool, "__init__", "PoolRoute", f"{submitting} close terminate join __exit__")


def _patch_executor(module: Any) -> None:
    methods = "submit map shutdown __exit__ kill_workers terminate_workers"
    _route(module.ProcessPoolExecutor, "__init__", "ExecutorRoute", methods)


def _patch_joblib(module: Any) -> None:
    """The backend "multiprocessing" needs nothing but its number of jobs, since it uses a Pool."""

    def count_jobs(original: Any, backend: Any, n_jobs: int | None) -> Any:
        if n_jobs is not None and n_jobs < 0 and (cpus := report.mesh_cpus()):
            n_jobs = max(1, cpus + 1 + n_jobs)
        return original(backend, n_jobs)

    if hasattr(module.LokyBackend, "submit"):
        methods = "submit retrieve_result_callback start_call stop_call terminate abort_everything"
        _route(module.LokyBackend, "configure", "JoblibRoute", methods)
        _wrap(module.LokyBackend, "effective_n_jobs", count_jobs)
    _wrap(module.MultiprocessingBackend, "effective_n_jobs", count_jobs)


def _patch_dask(module: Any) -> None:
    def get_scheduler(original: Any, get: Any = None, scheduler: Any = None, *args: Any, **kwargs: Any) -> Any:
        found, named = original(get, scheduler, *args, **kwargs), module.named_schedulers
        is_default = not (scheduler or module.config.get("scheduler", None))
        is_threaded = found is named["threads"] and is_default
        if (found is not named["processes"] and not is_threaded) or module.config.get("pool", None):
            return found
        return functools.partial(_compute, found, is_threaded)

    _wrap(module, "get_scheduler", get_scheduler)


def _compute(*args: Any, **kwargs: Any) -> Any:
    from zmesh._launch import graphs

    return graphs.compute(*args, **kwargs)


def _patch_distributed(module: Any) -> None:
    def create(cls: Any, *args: Any, **options: Any) -> Any:
        from zmesh._launch import graphs

        is_wanted = cls is module.LocalCluster and report.is_launched()
        return (is_wanted and graphs.cluster_for(args, options)) or object.__new__(cls)

    module.LocalCluster.__new__ = staticmethod(create)


def _patch_client(module: Any) -> None:
    """`Client()` would create a LocalCluster, but then connect without TLS."""
    named = module.Client.__init__.__code__.co_varnames[: module.Client.__init__.__code__.co_argcount]

    def construct(original: Any, client: Any, /, *args: Any, **kwargs: Any) -> None:
        from zmesh._launch import graphs

        options = {name: value for name, value in kwargs.items() if name not in named}
        has_address = args or module.dask.config.get("scheduler-address", None)
        is_plain = not has_address and kwargs.keys() - options.keys() <= {"name", "set_as_default", "timeout"}
        if is_plain and (cluster := graphs.cluster_for((), options)) is not None:
            original(client, cluster, **{name: kwargs[name] for name in kwargs.keys() - options.keys()})
            client._start_arg = None  # so that it closes the cluster
        else:
            original(client, *args, **kwargs)

    _wrap(module.Client, "__init__", construct)


_PATCHES: dict[str, Callable[[Any], None]] = {
    **dict.fromkeys(("multiprocessing.context", "multiprocess.context"), _patch_context),
    **dict.fromkeys(("multiprocessing.pool", "multiprocess.pool"), _patch_pool),
    "concurrent.futures.process": _patch_executor,
    "joblib._parallel_backends": _patch_joblib,
    "dask.base": _patch_dask,
    "distributed.client": _patch_client,
    "distributed.deploy.local": _patch_distributed,
}
