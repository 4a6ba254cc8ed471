"""Decides whether calls would do in the mesh what they do on this machine. In doubt, they stay here."""

import contextlib
import os
import pathlib
import pickle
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
from zmesh._launch import imports, report
from zmesh._runtime.values import by_value, importability, module_state
from zmesh._runtime.values.change_detection import CapturedGlobals
from zmesh._runtime.values.code_names import global_names
from zmesh._runtime.values.state import THREAD

# The classes whose instances can be pickled, but then work only on this machine.
_LOCAL_CLASSES = r"multiprocess(ing)?\.(connection\.Connection|managers\.Token)"

_MACHINERY = {"cloudpickle", "dill", "joblib", "multiprocess", "pathos", "tqdm"}  # their variables hold pools and locks


class StaysLocal(Exception):
    """Its text is the reason."""


def _check_paths(data: Any) -> None:
    """Look in a pickle for paths that mean another file on each host. Hosts refuse those that are just not shared."""
    home, temporary = (re.escape(os.fsencode(path)) for path in (os.path.expanduser("~"), tempfile.gettempdir()))
    for pattern, is_hidden in (home + rb"/\.[^\x94\0]+", True), (temporary + rb"/[^/\x94\0]+(?=\x94)", False):
        for path in map(os.fsdecode, re.findall(pattern, data)):
            is_of_python = path.endswith(".py") or path.startswith((sys.prefix, sys.base_prefix, sys.argv[0] or "\0"))
            is_new = os.path.isdir(os.path.dirname(path)) and not os.path.exists(path)
            if (is_hidden or is_new) and not (is_of_python or internal.is_shared(path)) and _has_other_hosts():
                raise StaysLocal(f"each host has its own {path}: add its directory to ZMESH_SHARE")


def _has_other_hosts() -> bool:
    return bool(internal.node_cpus().keys() - {internal.node_info().id})


def _is_bookkeeping(module: str, parts: list[Any]) -> bool:
    """Return whether a package's variable has gained what workers make themselves, such as a progress bar's lock."""
    packages = {str(type(part).__module__).partition(".")[0] for part in parts}
    return module.partition(".")[0] == "numpy" or bool(packages & _MACHINERY)  # in NumPy, only caches change in place


def _can_be_copied(value: Any) -> bool:
    try:
        pickle.loads(module_state.dumps(value, []) or b"")
    except Exception:
        return False
    return True


class _Probe(by_value._Pickler):
    """Pickles a call without sending it, and tells its route what the call refers to."""

    route: "Route"

    def reducer_override(self, value: Any) -> Any:
        cls = type(value)
        if cls is types.ModuleType:
            self.route.modules.add(value.__name__)
        elif cls is types.FunctionType or issubclass(cls, type):
            is_new = value not in self.route.definitions
            self.route.definitions.add(value)
            self.route.modules.add(str(value.__module__))
            if cls is types.FunctionType and value.__globals__.get("__name__") == "__main__":
                self.route.script_names.update(global_names(value.__code__))
            if (
                not is_new
                and value.__module__ == "__main__"
                and importability.is_bound(value)
                and cls is types.FunctionType
            ):
                return str, ()  # it may take long to pickle its globals again
        elif issubclass(cls, pathlib.PurePath):
            _check_paths(os.fsencode(value) + b"\x94")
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
        """Raise StaysLocal if there is no mesh, or the program has memory that a worker might write to."""
        if problem := report.mesh_problem():
            raise StaysLocal(problem)
        if mappings := _system.shared_mappings():
            raise StaysLocal(f"the program has shared memory ({mappings[0]})")

    def check(self, value: Any) -> None:
        """Raise StaysLocal unless a function or its arguments can travel."""
        by_value._register_by_value_modules()
        file = types.SimpleNamespace(write=_check_paths)
        probe = by_value._with_cloudpickle(_Probe)(file, lambda _: None, None, CapturedGlobals())
        probe.route = self
        try:
            with THREAD.using(ref_lists=[[]]):
                probe.dump(value)
        except StaysLocal:
            raise
        except Exception as error:  # pickling runs the program's code
            raise StaysLocal(f"it needs a value that cannot travel ({error})") from None


class Fork:
    """What a pool's workers have inherited, and those in the mesh must be given.

    Spawned workers count too, because they run the script again, which may assign the variables of modules.

    Attributes:
        variables: By module, the globals to send: all of the program's own modules, and the changed ones of packages.
    """

    def __init__(self, start_method: str) -> None:
        if start_method == "fork" and (found := report.locks()):
            raise StaysLocal(f"the program has a {type(found[0]).__name__} of multiprocessing, which workers inherit")
        self._values = {module: imports.globals_of(module) for module in imports.modules()}
        self._holder = imports.Variables("", {})  # it lets `imports.forget` release them
        self._holder.values = self._values
        own = ["__main__", *filter(is_user_module, self._values)]
        self._own = {module: imports.Variables(module, imports.globals_of(module)) for module in own}
        self._packages: set[str] = set()  # those that have been examined
        self._lacking: dict[str, str] = {}  # by module: a changed variable that workers do not get
        self._module_count = -1
        self.variables: dict[str, dict[str, Any]] = {}

    def check(self, route: Route, *, has_started: bool) -> None:
        """Add the variables that the route's calls may need. Raise StaysLocal if workers cannot get their values."""
        script, now = self._own["__main__"], vars(sys.modules["__main__"])
        for name in route.script_names:
            if name in ("eval", "exec", "globals"):
                raise StaysLocal(f"its function uses {name}(), which hides the variables that it needs")
            if (name in now or name in script.values) and script.has_changed(name, now.get(name, script)):
                raise StaysLocal(f"`{name}` has changed since its workers were forked")
        if len(route.modules) == self._module_count:
            return
        self._module_count = len(route.modules)
        own = self._own.keys() - {"__main__"}
        needed = self._packages_of((route.modules - {"__main__"}) | (own if own & route.modules else set()))
        packages = (needed | self._packages_of({*self._own})) - self._packages - _MACHINERY
        self._packages |= packages
        for module, values in self._values.items():
            if module in own and not has_started:
                self.variables[module] = values
                if name := next(filter(self._own[module].is_modified, values), ""):
                    raise StaysLocal(f"`{module}.{name}` has changed since its workers were forked")
            if module.partition(".")[0] in packages or (module in own and not has_started):
                self._add(module, imports.changed_since_import(module, values), has_started=has_started)
        for module, name in self._lacking.items():
            if module.partition(".")[0] in needed:
                raise StaysLocal(f"its workers would lack the program's value of `{module}.{name}`")

    def _add(self, module: str, changed: dict[str, Any], *, has_started: bool) -> None:
        for name, value in list(changed.items()):
            parts = imports.new_parts(module, name, value)
            if module in self._own:
                data = None if has_started else module_state.dumps([value, parts], [])
                _check_paths(data or b"")
                is_sent = data is not None
            elif parts is not None and _is_bookkeeping(module, parts):
                del changed[name]
                continue
            else:
                is_sent = not has_started and _can_be_copied([value, parts])
            if not is_sent:
                self._lacking[module] = name
                del changed[name]
        if changed and module not in self._own:
            self.variables[module] = changed
            self.variables.setdefault(module.partition(".")[0], {})  # so that workers first finish importing it

    def _packages_of(self, modules: set[str]) -> set[str]:
        """Return the top-level packages of these modules, and of what they have imported."""
        names = set(modules)
        for module in modules:
            for value in (self._own[module].values if module in self._own else self._values.get(module, {})).values():
                if type(value) is types.ModuleType:
                    names.add(str(vars(value).get("__name__")))
                elif type(value) is types.FunctionType or issubclass(type(value), type):
                    names.add(str(value.__module__))
        return {name.partition(".")[0] for name in names}
