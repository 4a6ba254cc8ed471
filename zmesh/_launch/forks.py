"""Gives the workers in the mesh the state that a pool's own workers start with, or finds that it cannot."""

import io
import logging
import pickle
import sys
import threading
import types
from collections.abc import Collection
from time import monotonic, thread_time
from typing import Any

from zmesh._base.generators import is_private_generator
from zmesh._base.pickling import Call
from zmesh._base.user_modules import is_user_module
from zmesh._launch import imports, report, spawns
from zmesh._launch.routes import Route, StaysLocal, check_paths
from zmesh._runtime.program import loggers
from zmesh._runtime.values import module_state

_MACHINERY = {"cloudpickle", "dill", "joblib", "multiprocess", "pathos", "tqdm"}  # their variables hold pools and locks
CHEAP_S = 0.002  # if comparing the contents of the script's globals takes longer, a series of single calls skips it
PAUSE_FACTOR = 10  # for this multiple of that time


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

    Args:
        generators: See `spawns.global_generators`.
        settings: Those to send instead of the program's; see `Spawned`.
    """

    def __init__(self, generators: dict[str, Any], settings: tuple[Any, Any] | None) -> None:
        self.settings = settings
        if "numpy.random" in generators:
            self["numpy.random"] = {}  # it is imported lazily
            self._add_generator("numpy.random.mtrand", "_rand", generators["numpy.random"])
        if "torch" in generators:
            self._add_generator("torch", "default_generator", generators["torch"])

    def _add_generator(self, module: str, name: str, state: Any) -> None:
        self[module] = {name: Call(_set_generator, module, name, state)}


class Fork:
    """What a pool's workers have inherited, and those in the mesh must be given.

    Workers that are not forked get those of the program's values that they have too. If they have others, they stay.

    Args:
        replaced: The globals of the script that the pool's initializer assigns.

    Attributes:
        logging, random_state: See `Start`.
    """

    def __init__(self, context: Any, replaced: Collection[str]) -> None:
        is_forked = context.get_start_method() == "fork"
        if is_forked and (found := report.locks()):
            raise StaysLocal(f"the program has a {type(found[0]).__name__} of multiprocessing, which workers inherit")
        self._spawned = spawned = None if is_forked else spawns.examine(context)
        if not is_forked and spawned is None:
            raise StaysLocal("its workers fail when they import the script")
        for name, handlers in spawned.handlers.items() if spawned else ():
            if spawns.log_handlers(name) != handlers:  # workers in the mesh would send their records to the program's
                raise StaysLocal(f"its workers have other handlers for the logger `{name or 'root'}` than the program")
        self.logging = spawned.logging if spawned else loggers.state()
        self._replaced = replaced
        self._values = {module: imports.globals_of(module) for module in imports.modules()}
        self._holder = imports.Variables("", {})  # it lets `imports.forget` release them
        self._holder.values = self._values
        own = ["__main__", *filter(is_user_module, self._values)]
        self._own = {module: imports.Variables(module, imports.globals_of(module)) for module in own}
        self._packages: set[str] = set()  # those that have been examined
        self._obstacles: dict[str, str] = {}  # by module: why calls that need its package stay local
        self._module_count = -1
        self._is_forked = is_forked
        self._examined: set[str] = set()  # the script's globals that are no obstacle
        self._compared: set[str] = set()  # those whose contents need no comparison until `_due_at`
        self._due_at = 0.0
        generators = spawned.generators if spawned else spawns.global_generators()
        self.variables = Inherited(generators, spawned.settings if spawned else None)
        self.random_state = generators.get("random")

    def check(self, route: Route, *, has_started: bool, is_map: bool) -> None:
        """Add the variables that the route's calls may need. Raise StaysLocal if workers cannot get their values."""
        if is_map or monotonic() > self._due_at:
            self._compared.clear()
        self._check_script(route.script_names)
        if len(route.modules) == self._module_count:
            return
        self._module_count = len(route.modules)
        own = self._own.keys() - {"__main__"}
        needed = self._packages_of((route.modules - {"__main__"}) | (own if own & route.modules else set()))
        packages = (needed | self._packages_of({*self._own})) - self._packages - _MACHINERY
        self._packages |= packages
        for module, values in self._values.items():
            if module in own and not has_started:
                self.variables[module] = dict(values)
                if name := next(filter(self._own[module].is_modified, values), ""):
                    raise StaysLocal(f"`{module}.{name}` has changed since its workers were forked")
                for name in values:
                    if reason := self._obstacle_in(module, name):
                        self._obstacles[module] = reason
            if module.partition(".")[0] in packages or (module in own and not has_started):
                self._add(module, self._changed_in(module), has_started=has_started)
        for module, reason in self._obstacles.items():
            if module.partition(".")[0] in needed:
                raise StaysLocal(reason)

    def _changed_in(self, module: str) -> dict[str, Any]:
        """Return the variables of a module that the original's workers have changed since its import."""
        values = self._values[module]
        changed = imports.changed_since_import(module, values)
        if self._spawned is None:
            return changed
        theirs = self._spawned.changed.get(module, {})
        for name in changed.keys() - theirs.keys():  # the import in the mesh gives what they have
            self.variables.get(module, {}).pop(name, None)
        for name, digest in theirs.items():
            # A package's caches and registries grow as it is used.
            has_grown = module not in self._own and imports.new_parts(module, name, values.get(name)) is not None
            if not has_grown and spawns.digest(values.get(name)) != digest:
                self._obstacles[module] = f"its workers have another value of `{module}.{name}` than the program"
        return {name: value for name, value in changed.items() if name in theirs}

    def _check_script(self, names: set[str]) -> None:
        """Raise StaysLocal unless the original's workers have the current values of these globals."""
        script, now = self._own["__main__"], vars(sys.modules["__main__"])
        for name in names - self._examined:
            if name in ("eval", "exec", "globals"):
                raise StaysLocal(f"its function uses {name}(), which hides the variables that it needs")
            if reason := self._obstacle_in("__main__", name) or self._difference_in(name):
                raise StaysLocal(reason)
        self._examined |= names
        for name in names:
            if (name in now or name in script.values) and script.is_assigned(name, now.get(name, script)):
                raise StaysLocal(f"`{name}` has changed since its workers were forked")
        started_s = thread_time()
        for name in names - self._compared:
            if script.is_modified(name):
                raise StaysLocal(f"`{name}` has changed since its workers were forked")
        if (seconds := thread_time() - started_s) > CHEAP_S:
            self._compared, self._due_at = set(names), monotonic() + PAUSE_FACTOR * seconds

    def _difference_in(self, name: str) -> str:
        """Return why a global of the script cannot be sent, or ""."""
        if self._spawned is None or name in self._replaced:
            return ""
        if name not in self._spawned.script:
            values = self._own["__main__"].values
            is_missed = name in values and not name.startswith("__")
            # Without a script, as in a notebook, the original's workers cannot load any function of `__main__`.
            has_script = "__file__" in values
            return f"its workers import the script again, and get no `{name}`" if is_missed and has_script else ""
        if spawns.digest(self._own["__main__"].values.get(name)) == self._spawned.script[name]:
            return ""
        return f"its workers import the script again, and get another value of `{name}` than the program has"

    def _obstacle_in(self, module: str, name: str) -> str:
        """Return why neither a copy nor a new import gives what the original's workers have in a variable, or ""."""
        contents = self._own[module].contents(name)
        if self._is_forked and any(map(_is_open_for_writing, contents)):
            return f"its workers share the open file in `{module}.{name}`"
        if not self._is_forked and any(map(is_private_generator, contents)):
            return f"each of its workers creates its own random generator in `{module}.{name}`"
        return ""

    def _add(self, module: str, changed: dict[str, Any], *, has_started: bool) -> None:
        for name, value in changed.items():
            parts = imports.new_parts(module, name, value)
            if is_thread_local := type(value) is threading.local:
                value = dict(vars(value))
            if module in self._own:
                data = None if has_started else module_state.dumps([value, parts], [])
                check_paths(data or b"")
                is_sent = data is not None
            elif parts is not None and _is_bookkeeping(module, parts):
                continue
            else:
                is_sent = not has_started and _can_be_copied([value, parts])
            if not is_sent:
                self._obstacles[module] = f"its workers would lack the program's value of `{module}.{name}`"
                continue
            sent = Call(_set_thread_local, module, name, value) if is_thread_local else value
            self.variables.setdefault(module, {})[name] = sent
            self.variables.setdefault(module.partition(".")[0], {})  # workers then first finish their imports in it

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
