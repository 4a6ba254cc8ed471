"""For a pool whose workers are forked from the program: those in the mesh get copies of its variables."""

import io
import logging
import pickle
import signal
import sys
import threading
import types
from typing import Any

from zmesh._base.pickling import CachedFunction, Call
from zmesh._base.user_modules import is_user_module
from zmesh._launch import digests, hidden, imports, report, trials
from zmesh._launch.routes import Route, StaysLocal, check_paths
from zmesh._runtime.program import library_settings, loggers, warning_filters
from zmesh._runtime.values import module_state
from zmesh._runtime.values.main_module import PLAIN

_MACHINERY = {"cloudpickle", "dill", "joblib", "multiprocess", "pathos", "tqdm"}  # their variables hold pools and locks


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


def _is_open_for_writing(value: Any) -> bool:
    """Return whether a value writes to a file, which another import of its module may truncate."""
    if issubclass(type(value), logging.Logger):
        return any(map(_is_open_for_writing, value.handlers))
    if issubclass(type(value), logging.FileHandler):
        return "w" in value.mode
    is_file = issubclass(type(value), io.FileIO | io.BufferedWriter | io.BufferedRandom | io.TextIOWrapper)
    return is_file and value not in (sys.stdout, sys.stderr) and not value.closed and value.writable()


def _is_filled_cache(value: Any) -> bool:
    """Return whether a value is a function of the program with cached results, which a copy would lack."""
    return type(value) is CachedFunction and is_user_module(value.__module__) and value.cache_info().currsize > 0


def _is_reordered(value: Any) -> bool:
    """Return whether a value is a set whose copy has another order."""
    return type(value) in (set, frozenset) and list(type(value)(list(value))) != list(value)


def _set_thread_local(module: str, name: str, attributes: dict[str, Any]) -> Any:
    """In a worker: fill a module's `threading.local` for the thread that runs the calls, and return it."""
    local = vars(sys.modules[module]).get(name) or threading.local()
    vars(local).update(attributes)
    return local


def _set_generator(module: str, name: str, state: Any) -> Any:
    """In a worker: set the state of a library's global random generator, and return it."""
    generator = vars(sys.modules[module])[name]
    generator.set_state(sys.modules["torch"].from_numpy(state.copy()) if module == "torch" else state)
    return generator


class Inherited(dict[str, dict[str, Any]]):
    """By module, the globals to send: all of the program's own modules, and the changed ones of packages.

    Attributes:
        settings: The warning filters and the settings of libraries, at the fork.
    """

    def __init__(self) -> None:
        self.settings = warning_filters.current(), library_settings.current()
        numpy = getattr(sys.modules.get("numpy.random.mtrand"), "_rand", None)
        if numpy is not None and numpy._bit_generator._seed_seq is None:  # it is seeded
            self["numpy.random"] = {}  # it is imported lazily
            self._add_generator("numpy.random.mtrand", "_rand", numpy.get_state(legacy=False))
        if (torch := getattr(sys.modules.get("torch"), "default_generator", None)) is not None:
            self._add_generator("torch", "default_generator", torch.get_state().numpy())

    def _add_generator(self, module: str, name: str, state: Any) -> None:
        self[module] = {name: Call(_set_generator, module, name, state)}


class Fork:
    """The program's state when a pool forks its workers. What the calls need of it is copied later, if unchanged.

    Args:
        start: The `Start` of the workers so far.

    Attributes:
        context: That for the pool in the mesh.
    """

    def __init__(self, start: Any) -> None:
        if found := report.locks():
            raise StaysLocal(f"the program has a {type(found[0]).__name__} of multiprocessing, which workers inherit")
        if is_user_module(str(getattr(signal.getsignal(signal.SIGALRM), "__module__", "signal"))):
            raise StaysLocal("its workers inherit the program's handler of SIGALRM")
        hidden.check_standard_library()
        self._start = start._replace(logging=loggers.state())
        self._own = imports.own_modules()
        self._digests = digests.of_program()
        self._holder = imports.Variables("", {})  # it lets `imports.forget` release the values
        self._values = self._holder.values
        self._values |= {module: imports.globals_of(module) for module in ("__main__", *imports.modules())}
        self._variables = Inherited()
        self._changed = {
            module: imports.Variables(module, changed)
            for module in imports.modules()
            if module.partition(".")[0] not in _MACHINERY
            and (changed := imports.changed_since_import(module, self._values[module]))
        }
        self._examined: set[str] = set()  # globals of the script
        self._obstacles: dict[str, str] = {}  # by module: why calls that need its package stay local
        self._packages: set[str] = set()  # those whose variables have been added
        self._module_count = -1
        self._has_started = False
        self.context = types.SimpleNamespace(zmesh_variables=self._variables)

    def start(self, route: Route) -> Any:
        """Return the `Start` of the workers, which can get no further variables from now on."""
        self._has_started = True
        return self._start

    def check(self, route: Route, call: Any) -> None:
        """Check a call, and add the variables that it may need. Raise StaysLocal if workers cannot get their values."""
        if route.check(call) or not self._has_started:
            self._check_script(route.script_names)
        if len(route.modules) == self._module_count:
            return
        self._module_count = len(route.modules)
        own = {*self._own} - {"__main__"}
        needed = hidden.packages_of((route.modules - {"__main__"}) | (own if own & route.modules else set()))
        packages = (needed | hidden.packages_of(self._own)) - self._packages - _MACHINERY
        hidden.check_compiled(packages)
        self._packages |= packages
        if not self._has_started:
            for module in own:
                self._add_own(module)
        for module, changed in self._changed.items():
            if module.partition(".")[0] in packages:
                self._add(module, changed)
            elif not self._has_started:  # the calls may use it indirectly
                self._add(module, changed, only_plain=True)
        for module, reason in self._obstacles.items():
            if module.partition(".")[0] in needed:
                raise StaysLocal(reason)
        trials.check_modules(route.modules)

    def _add_own(self, module: str) -> None:
        self._variables[module] = dict(self._values[module])
        for name, value in self._values[module].items():
            self._check_unchanged(module, name, value)
            contents = imports.contents(value, module)
            if any(map(_is_open_for_writing, contents)):
                self._obstacles[module] = f"its workers share the open file in `{module}.{name}`"
            if any(map(_is_filled_cache, contents)):
                self._obstacles[module] = f"its workers inherit the cached results of `{module}.{name}`"

    def _check_script(self, names: set[str]) -> None:
        """Raise StaysLocal unless copies of these globals are what the original's workers have."""
        then, now = self._values["__main__"], vars(sys.modules["__main__"])
        for name in names - self._examined:
            if name in ("eval", "exec", "globals"):
                raise StaysLocal(f"its function uses {name}(), which hides the variables that it needs")
            contents = imports.contents(now.get(name), "__main__")
            if any(map(_is_open_for_writing, contents)):
                raise StaysLocal(f"its workers share the open file in `{name}`")
            if any(map(_is_filled_cache, contents)):
                raise StaysLocal(f"its workers inherit the cached results of `{name}`")
            if any(map(_is_reordered, contents)):
                raise StaysLocal(f"a copy of the set in `{name}` would have another order")
        self._examined |= names
        for name in names:
            is_by_identity = callable(now.get(name)) or ("__main__", name) not in self._digests
            if is_by_identity and now.get(name, self) is not then.get(name, self):
                raise StaysLocal(f"`{name}` has changed since its workers were forked")
            self._check_unchanged("__main__", name, now.get(name, NotImplemented))

    def _check_unchanged(self, module: str, name: str, value: Any) -> None:
        if (module, name) in self._digests and digests.digest(value) != self._digests[module, name]:
            shown = f"{module}.{name}".removeprefix("__main__.")
            raise StaysLocal(f"`{shown}` has changed since its workers were forked")

    def _add(self, module: str, changed: imports.Variables, *, only_plain: bool = False) -> None:
        for name, value in changed.values.items():
            parts = imports.new_parts(module, name, value)
            if only_plain and not all(type(part) in PLAIN for part in ([value] if parts is None else parts)):
                continue
            if is_thread_local := type(value) is threading.local:
                value = dict(vars(value))
            if module in self._own:
                data = None if self._has_started else module_state.dumps([value, parts], [])
                check_paths(data or b"")
                is_sent = data is not None and not any(map(_is_reordered, imports.contents(value, module)))
            elif parts is not None and _is_bookkeeping(module, parts):
                continue
            else:
                is_sent = not (self._has_started or changed.is_modified(name)) and _can_be_copied([value, parts])
            if not is_sent:
                self._obstacles[module] = f"its workers would lack the program's value of `{module}.{name}`"
                continue
            sent = Call(_set_thread_local, module, name, value) if is_thread_local else value
            self._variables.setdefault(module, {})[name] = sent
            self._variables.setdefault(module.partition(".")[0], {})  # workers then first finish their imports in it
