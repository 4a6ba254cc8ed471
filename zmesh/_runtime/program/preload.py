"""Imports heavy modules once on each host, in a process from which workers are forked.

`import torch` takes seconds and 150 MB in each process. A driver tells its node which heavy packages its functions use
(`heavy_modules`). A child forkserver imports them (`preload_modules`) and then forks the workers. This is automatic for
installed packages only. The user's own modules may open a connection or seed a generator when they are imported, which
each worker must do for itself.
"""

import contextlib
import functools
import gc
import importlib
import os
import sys
from collections.abc import Iterable
from types import FunctionType, MethodType, ModuleType
from typing import Any

from zmesh import _system
from zmesh._base.functions import code_objects
from zmesh._base.user_modules import is_installed, is_user_file
from zmesh._runtime.host import gpus
from zmesh._runtime.host.processes import fork
from zmesh._runtime.program import generators, ray_mode
from zmesh._runtime.program.files import ProgramFiles

# A package with this many imported submodules counts as heavy; numpy has 80. Importing a smaller package takes
# milliseconds, which does not justify a preloading process.
HEAVY_MODULES = 50
MODULES_MAX = 64  # the most heavy packages that a driver reports for one function
# Background threads that do not make forking unsafe, because forked workers can do without them. The first deletes
# polars' spill files. The second belongs to Arrow's allocator (pandas and scikit-learn import Arrow) and releases freed
# memory; without the thread, the allocator does this during its ordinary calls.
DISPENSABLE_THREADS = ("polars-ooc-clea", "jemalloc_bg_thd")
# The slow modules that a package imports only when it is used. A model's own module takes a fraction of their time.
DEFERRED = {"transformers": ("modeling_utils", "models.auto.modeling_auto", "models.auto.tokenization_auto")}
VALUES_MAX = 10_000  # that `referenced_values` collects


# Functions that run in the driver.


def heavy_modules(values: Iterable[Any]) -> list[str]:
    """Return the slow-to-import packages that these modules, functions, classes and objects come from.

    Their own modules are listed too, because a package may import those only on demand.

    For a value from one of the user's modules, the whole module is searched. A class, object or function can declare
    a `__preload__` attribute, which lists the names of modules that it will import and any values that it will receive.
    """
    seen: set[str] = set()
    todo = list(values)
    declared = [item for value in todo for item in _declared_by(value)]
    packages: dict[str, None] = dict.fromkeys(item for item in declared if isinstance(item, str))
    todo += [item for item in declared if not isinstance(item, str)]
    modules: list[str] = []
    while todo and len(packages) < MODULES_MAX:
        value = todo.pop()
        name = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", None)
        if type(name) is not str or name in seen:
            continue
        seen.add(name)
        path = getattr(sys.modules.get(name), "__file__", None) or ""
        package = name.partition(".")[0]
        if package == "zmesh":  # the forkserver has already imported zmesh
            continue
        if is_installed(path):
            if package in packages or package in DEFERRED or _is_heavy(package):
                packages[package] = None
                modules.append(name)
        elif path and is_user_file(path) and package != "__main__":
            todo += vars(sys.modules[name]).values()
    return list(packages | dict.fromkeys(modules[:MODULES_MAX]))


def _declared_by(value: Any) -> Any:
    """Return the `__preload__` that a function, a class or the class of an object defines itself."""
    owner = value if isinstance(value, type | FunctionType) else type(value)
    return value.__preload__ if "__preload__" in vars(owner) else ()


def referenced_values(roots: Iterable[Any]) -> list[Any]:
    """Return these values, and the globals, closures and members of the user's functions and classes among them."""
    values: dict[int, Any] = {}
    todo = list(roots)
    while todo and len(values) < VALUES_MAX:
        value = todo.pop()
        if id(value) in values:
            continue
        values[id(value)], cls = value, type(value)
        if cls in (MethodType, staticmethod, classmethod, property):
            todo += gc.get_referents(value)
        elif cls is functools.partial:
            todo += [value.func, *value.args, *value.keywords.values()]
        elif cls is FunctionType:
            todo += gc.get_referents(*value.__closure__ or ())  # a library's decorator may hold the user's function
            if value.__globals__.get("__name__") == "__main__":
                todo += (value.__globals__.get(name) for code in code_objects(value.__code__) for name in code.co_names)
        elif issubclass(cls, type):
            todo += [*value.__bases__, *vars(value).values()] if value.__module__ == "__main__" else ()
        elif cls.__module__ == "__main__":
            todo += [cls, *(vars(value).values() if cls.__dictoffset__ else ())]
    return list(values.values())


def _is_heavy(package: str) -> bool:
    inside = f"{package}."
    return sum(name.startswith(inside) for name in list(sys.modules)) >= HEAVY_MODULES


# Functions that run in a child forkserver.


def preload_modules(order: dict[str, Any]) -> bool:
    """Import modules for the workers of a job, and return whether workers may be forked from this process.

    Forking is unsafe in three cases: a thread is running that the forks would lack; a descriptor was left open, so two
    processes would share a connection or device; or a package has generated an ID that should be unique. Failed imports
    are ignored here, because the worker raises the error.

    Args:
        order: {"modules": module names, "cpus": CPUs per worker, "config": the driver's `program_context()` or {}}.
    """
    variables = order["config"].get("env_vars", {})
    if special := variables.keys() & {*gpus.VARIABLES, "TMPDIR", "TZ"}:  # a worker does more than to set these
        _log_refusal(order["modules"], f"the program sets {', '.join(sorted(special))} for its workers")
        return False
    if order["config"]:
        ProgramFiles().take_over(order["config"])
    if "ZMESH_KEEP_THREADS" not in os.environ:
        os.environ["OMP_NUM_THREADS"] = str(order["cpus"])
    if not (ray_mode.has_semantics() and gpus.ray_leaves_visible({}, has_gpus=False)):
        gpus.select([])  # hide all GPUs; workers that use GPUs import the modules themselves
    os.environ.update(variables)
    before = _system.open_descriptors()
    with generators.watching_imports() as with_ids:
        for name in order["modules"]:
            with contextlib.suppress(Exception, SystemExit):
                importlib.import_module(name)
                for deferred in DEFERRED.get(name, ()):
                    importlib.import_module(f"{name}.{deferred}")

    problem = f"{with_ids[0]} draws a random ID on import" if with_ids else _leftovers(before)
    if problem and not with_ids:
        gc.collect()  # garbage may hold descriptors; after large imports, this takes a twentieth of their time
        problem = _leftovers(before)
    if problem:
        _log_refusal(order["modules"], problem)
    return not problem


def _log_refusal(modules: list[str], reason: str) -> None:
    """Write to the node's log why workers cannot share an import."""
    print(f"each worker imports {', '.join(modules)} itself, because {reason}", file=sys.stderr, flush=True)


def _leftovers(before: dict[int, str]) -> str:
    """Return what the imports have left behind that a fork cannot take over, or ""."""
    if (after := _system.open_descriptors()) != before:
        changed = sorted(name for _, name in after.items() ^ before.items())
        return f"the import opens or closes {', '.join(changed)}"
    return "the import starts a thread" if _has_threads() else ""


def _has_threads() -> bool:
    """Return whether extra threads remain after a trial fork.

    The fork is needed because some libraries stop their threads before a fork and restart them later.
    """
    pid = fork()
    if pid == 0:
        os._exit(0)
    os.waitpid(pid, 0)
    return sum(name not in DISPENSABLE_THREADS for name in _system.thread_names()) > 1
