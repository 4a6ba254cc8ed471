"""Decides whether calls would do in the mesh what they do on this machine. In doubt, they stay here."""

import contextlib
import functools
import os
import pathlib
import re
import sys
import tempfile
import threading
import types
import weakref
from collections.abc import Iterator
from typing import Any

from zmesh import _system
from zmesh._api import internal
from zmesh._base.user_modules import is_user_module
from zmesh._launch import imports, report, worker_start
from zmesh._options.limits import PER_HOST_VARIABLE
from zmesh._runtime.host import gpus, rundir
from zmesh._runtime.share import fence
from zmesh._runtime.values import by_value, importability
from zmesh._runtime.values.change_detection import CapturedGlobals
from zmesh._runtime.values.code_names import global_names
from zmesh._runtime.values.state import THREAD

# The classes whose instances can be pickled, but then work only on this machine.
_LOCAL_CLASSES = r"multiprocess(ing)?\.(connection\.Connection|managers\.Token)"


class StaysLocal(Exception):
    """Its text is the reason."""


def check_paths(data: Any) -> None:
    """Look in a pickle for hidden and temporary paths, which mean another file on each host."""
    for prefix in {os.path.expanduser("~/."), "/tmp/", f"{tempfile.gettempdir()}/"}:
        for match in re.finditer(b"(" + re.escape(os.fsencode(prefix)) + rb"[^/\x94\0]+)[^\x94\0]*", data):
            path, top = map(os.fsdecode, match.group(0, 1))
            is_of_python = path.endswith(".py") or path.startswith((sys.prefix, sys.base_prefix, sys.argv[0] or "\0"))
            is_here = prefix.endswith(".") or path == top or os.path.exists(top)  # otherwise it is the end of a path
            is_of_node = os.path.dirname(path) == rundir.base()  # the proxies of a manager name that
            if is_here and not (is_of_python or is_of_node or internal.is_shared(path)) and _differs_on_hosts(path):
                raise StaysLocal(f"each host has its own {path}: add its directory to ZMESH_SHARE")


def _differs_on_hosts(path: str) -> bool:
    """Return whether there are other hosts, and the user has not declared that each may have its own path."""
    return {*fence.ancestors(path)}.isdisjoint(fence.per_host_directories(())) and _has_other_hosts()


def _is_of_tempfile(value: Any) -> bool:
    is_definition = issubclass(type(value), type | types.FunctionType)
    return value is tempfile or (is_definition and value.__module__ == "tempfile")


def _has_other_hosts() -> bool:
    return bool(internal.node_cpus().keys() - {internal.node_info().id})


class _Probe(by_value._Pickler):
    """Pickles a call without sending it, and tells its route what the call refers to."""

    route: "Route"
    uses_script = False

    def reducer_override(self, value: Any) -> Any:
        cls = type(value)
        if cls is types.ModuleType:
            self.route.modules.add(value.__name__)
        elif cls is types.FunctionType or issubclass(cls, type):
            is_new = value not in self.route.definitions
            self.uses_script |= value.__module__ == "__main__"
            self.route.definitions.add(value)
            self.route.modules.add(str(value.__module__))
            if cls is types.FunctionType and value.__globals__.get("__name__") == "__main__":
                self.route.script_names.update(global_names(value.__code__))
            if value.__module__ == "__main__" and importability.is_bound(value):
                self.route.script_names.add(value.__qualname__.partition(".")[0])
            if (
                not is_new
                and value.__module__ == "__main__"
                and importability.is_bound(value)
                and cls is types.FunctionType
            ):
                return str, ()  # it may take long to pickle its globals again
        elif issubclass(cls, pathlib.PurePath):
            check_paths(os.fsencode(value) + b"\x94")
        elif re.fullmatch(_LOCAL_CLASSES, f"{cls.__module__}.{cls.__name__}"):
            raise StaysLocal(f"it is given a {cls.__name__} of {cls.__module__}")
        elif issubclass(cls, getattr(sys.modules.get("torch"), "Tensor", ())) and value.is_shared():
            raise StaysLocal("it is given a tensor in shared or GPU memory")
        return super().reducer_override(value)

    def _reduce_definition(self, value: Any, name: str) -> Any:
        self._shares = True  # a cached pickle would hide what the definition refers to
        return super()._reduce_definition(value, name)


class Route:
    """Where the calls of one pool go. Thread-safe.

    Attributes:
        reason: Why they stay local from now on, or "".
        definitions: The functions and classes that they have referred to so far.
        modules: Likewise, the names of modules.
        script_names: Likewise, the globals of the script.
    """

    def __init__(self, name: str) -> None:
        self.name, self.reason = name, ""
        self.lock = threading.RLock()
        self.definitions: weakref.WeakSet[Any] = weakref.WeakSet()
        self.modules: set[str] = set()
        self.script_names: set[str] = set()
        self._is_guarded: bool | None = None

    @contextlib.contextmanager
    def deciding(self) -> Iterator[None]:
        """Within this block, StaysLocal makes the pool local."""
        with self.lock:
            try:
                yield
            except StaysLocal as reason:
                self.reason = str(reason)
                report.note_local(self.name, self.reason)

    def check_process(self) -> None:
        """Raise StaysLocal if there is no mesh, or the program has a GPU or memory that a worker might use."""
        if problem := report.mesh_problem():
            raise StaysLocal(problem)
        if gpus.visible():
            raise StaysLocal(f"workers in the mesh would lack the program's GPU: to do without it, set {gpus.CUDA}=")
        if mappings := _system.shared_mappings():
            raise StaysLocal(f"the program has shared memory ({mappings[0][2]})")

    def guarded(self, function: Any) -> Any:
        """Return a callable that raises instead of returning the name of a temporary file on another host."""
        if self._is_guarded is None:
            self._is_guarded = _differs_on_hosts("/tmp")
        return functools.partial(worker_start.call, internal.node_info().id, function) if self._is_guarded else function

    def check(self, value: Any) -> bool:
        """Raise StaysLocal unless a function or its arguments can travel. Return whether they use the script."""
        by_value._register_by_value_modules()
        file = types.SimpleNamespace(write=check_paths)
        probe = by_value._with_cloudpickle(_Probe)(file, lambda _: None, None, CapturedGlobals())
        probe.route = self
        known = set(self.modules)
        try:
            with THREAD.using(ref_lists=[[]]):
                probe.dump(value)
        except StaysLocal:
            raise
        except Exception as error:  # pickling runs the program's code
            raise StaysLocal(f"it needs a value that cannot travel ({error})") from None
        for module in self.modules - known:
            is_own = module != "__main__" and is_user_module(module)
            has_files = module == "tempfile" or (
                is_own and any(map(_is_of_tempfile, imports.globals_of(module).values()))
            )
            if has_files and _differs_on_hosts("/tmp"):  # a call may return the name of one
                use = f"`{module}` imports" if is_own else "its calls use"
                raise StaysLocal(f"{use} tempfile: if such files may stay on the hosts, set {PER_HOST_VARIABLE}=/tmp")
        return bool(probe.uses_script)
