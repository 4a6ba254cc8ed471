"""Detects that a function's variables have changed since it was pickled, so that it is pickled again.

Before each remote call, the variables that the function and its helpers use are checked: by identity to detect
reassignment, and against snapshots (snapshots.py) to detect mutation. In a notebook, the user may also edit modules
between cells, so each function is pickled again at its first call in a cell. If the new pickle equals the old one,
workers keep the function that they have.
"""

import abc
import contextlib
import enum
import importlib
import operator
import os
import sys
import types
from collections.abc import Callable, Collection, Iterable, Mapping
from importlib.machinery import ModuleSpec
from typing import Any

from zmesh._base.pickling import Call
from zmesh._base.user_modules import is_user_file, is_zmesh_module
from zmesh._runtime.program import notebook, working_directory
from zmesh._runtime.values import snapshots
from zmesh._runtime.values.registrations import virtual_subclasses
from zmesh._runtime.values.snapshots import Snapshot, is_constant
from zmesh._runtime.values.state import CLASSES, ClassVersions

# These modules wrap each dataclass's `__repr__` in a recursion guard. The guard captures a mutable set, but the set is
# empty between calls, so it need not be checked for changes.
_REPR_MODULES = ("dataclasses", "reprlib")

_ENVIRONMENT: dict[bytes, bytes] = vars(os.environ)["_data"]  # comparing `os.environ` itself takes 80 times as long
_UNDEFINED = object()


class _Surroundings:
    """Copies of what tasks inherit from this process, as of the last check for changes."""

    def __init__(self) -> None:
        self.import_path = list(sys.path)
        self.environment = dict(_ENVIRONMENT)


class _UserModules:
    """What is known about the user's modules, by name."""

    def __init__(self) -> None:
        self.in_notebook = False
        self.count = 0  # the size of `sys.modules` at the last scan
        self.specs: dict[str, ModuleSpec | None] = {}  # a new one means that the module was reloaded
        self.mtimes: dict[str, int] = {}  # each file's modification time when first seen, in nanoseconds
        self.reimport_counts: dict[str, int] = {}
        # The latest version received for each edited module, so that a worker reloads the module once per version.
        self.versions: dict[str, int] = {}
        self.fetch_sources: Callable[[], None] | None = None  # see `before_reloads`


_surroundings = _Surroundings()
_modules = _UserModules()


class CapturedGlobals:
    """Tracks the globals, closures and classes that were pickled with a function, to detect later changes.

    Args:
        previous: The tracker of the function's previous pickle. The variables that it found to be volatile remain
            so; see `Snapshot.is_volatile`.

    Attributes:
        classes: The classes that are pickled by value.
        class_versions: Their versions; see session/sent_classes.py.
        defined: The functions and classes that workers define in `__main__`, by name.
        used: The globals to which the function refers, directly or through other functions.
        refs: The ObjectRefs in the pickle, kept alive here because a `__reduce__` method may have just created them.
        variables: The (table, name, entry) of each variable of those classes; see versions.py.
    """

    def __init__(self, previous: "CapturedGlobals | None" = None) -> None:
        self.classes: list[type[Any]] = []
        self.class_versions: ClassVersions = {}
        self.defined: dict[str, Any] = {}
        self.used: dict[str, Any] = {}
        self.refs: list[Any] = []
        self.variables: list[tuple[Mapping[Any, Any], Any, Any]] = []
        self._variable_changes = -1
        _detect_notebook()
        self._cell = changes()
        self._is_empty = False
        # The (namespace, name, value) of each global when it was pickled, by the id() of the namespace and the name.
        self._bindings: dict[tuple[int, str], tuple[Mapping[str, Any], str, Any]] = {}
        # Pairs of a function that returns some watched objects, and the objects that it returned at pickling time.
        self._readings: list[tuple[Callable[[], Collection[Any]], tuple[Any, ...]]] = []
        # The name and value of each mutable variable, by the value's id().
        self._values: dict[int, tuple[str, Any]] = {}
        # Each tracked function, with its `_outline` at the time it was pickled.
        self._functions: list[tuple[types.FunctionType, tuple[Any, ...]]] = []
        self._snapshots: list[Snapshot] = []
        self._volatile: set[str] = set() if previous is None else previous._volatile

    def add_callable(self, function: Any) -> None:
        """Track the callable itself, which may be a partial, a bound method or an object with state."""
        if type(function).__module__.startswith("zmesh."):
            # One of zmesh's libraries has wrapped the user's function. The wrapper never changes, so track the function
            # inside it.
            function = getattr(function, "__wrapped__", None)
        self.add_value(getattr(function, "__qualname__", type(function).__qualname__), function)

    def add_function(self, function: types.FunctionType, names: Iterable[str]) -> None:
        """Track a function that is pickled by value, and the global names that it uses."""
        namespace = function.__globals__
        if namespace.get("__name__") in _REPR_MODULES:
            return
        self._functions.append((function, _outline(function)))
        self.add_globals(namespace, names)
        self.used |= {name: namespace[name] for name in names if name in namespace}
        cells = {
            name: cell
            for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
            if _is_set(cell)
        }
        if cells:
            self._watch(lambda: [cell.cell_contents for cell in cells.values()], cells)
        defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
        if defaults:
            self._watch(lambda: (function.__defaults__, *(function.__kwdefaults__ or {}).values()))
            for value in defaults:
                self.add_value(f"a default argument of {function.__qualname__}", value)
        if vars(function) or function.__name__ in names:
            self._watch(vars(function).values, [f"{function.__qualname__}.{name}" for name in vars(function)])

    def add_class(self, cls: type[Any], unsent: Collection[str] = ()) -> None:
        """Track a class that is pickled by value, except for the contents of its `unsent` attributes."""
        self.classes.append(cls)
        self._watch(vars(cls).values)
        if isinstance(cls, abc.ABCMeta):
            self._watch(lambda: virtual_subclasses(cls))
        if isinstance(cls, enum.EnumType):
            for member in cls.__members__.values():
                own = [key for key in vars(member) if not key.startswith("_")]
                self.add_globals(vars(member), own)
        for name, value in vars(cls).items():
            # Skip the attributes that Python or a library has set.
            if not (name[0] == name[-1] == "_" or name == "_abc_impl" or name in unsent):
                self.add_value(f"{cls.__qualname__}.{name}", value)

    def add_module(self, module: types.ModuleType) -> None:
        """Track a module that is pickled by value."""
        self._watch(vars(module).values)
        for name, value in vars(module).items():
            if not name.startswith("__"):
                self.add_value(f"{module.__name__}.{name}", value)

    def add_base(self, cls: type[Any]) -> None:
        """Watch a class for new subclasses, which must be pickled with it."""
        self._watch(lambda: type.__subclasses__(cls))

    def add_globals(self, namespace: Mapping[str, Any], names: Iterable[str]) -> None:
        """Watch these names for reassignment and mutation, even if the namespace does not define them yet."""
        for name in names:
            value = namespace.get(name, _UNDEFINED)
            self._bindings[id(namespace), name] = namespace, name, value
            self.add_value(name, value)
            if _file_of(name, value):
                # The value is one of the user's modules. Reloading a module keeps the module object but replaces its
                # `__spec__`, so watch that too.
                self._bindings[id(vars(value)), "__spec__"] = vars(value), "__spec__", value.__spec__

    def add_value(self, name: str, value: Any) -> None:
        """Track a value that is pickled with the function."""
        if id(value) not in self._values and not is_constant(value):
            self._values[id(value)] = name, value

    def _watch(self, read: Callable[[], Collection[Any]], names: Iterable[str] = ()) -> None:
        """Watch for changes in the objects that `read()` returns.

        Every object is compared by identity. If `names` gives the objects' names, they are also checked for mutation.
        """
        objects = tuple(read())
        self._readings.append((read, objects))
        for name, value in zip(names, objects, strict=False):
            self.add_value(name, value)

    def is_constant(self) -> bool:
        """Return whether all captured values are immutable."""
        return not self._values

    def complete(self) -> None:
        """Take a snapshot of every value. Call this once the function has been pickled."""
        self.add_globals(vars(sys.modules["__main__"]), [name for name in self.defined if "." not in name])
        self._snapshots = [Snapshot(name, value) for name, value in self._values.values()]
        self._snapshots.sort(key=lambda snapshot: snapshot.cost_s)
        for snapshot in self._snapshots:
            snapshot.is_volatile = snapshot.name in self._volatile
        self._is_empty = not (self._bindings or self._readings or self._snapshots)

    def check_missed(self) -> None:
        """Raise SerializationError if a variable has changed while its comparisons were postponed."""
        for snapshot in self._snapshots:
            if snapshot.missed is not None:
                raise snapshot.missed.error()

    def is_stale(self, exactly: bool = False) -> bool:
        """Like `outdated`, but fast for a function that uses no variables."""
        return changes() is not self._cell if self._is_empty else self.outdated(exactly)

    def outdated(self, exactly: bool = False) -> bool:
        """Return whether the function must be pickled again. `exactly` lifts the time limit on comparing values."""
        if changes() is not self._cell:
            return True
        if self.variables and self._variable_changes != (count := CLASSES.variable_changes):
            # Another pickle may have seen a change that has since been reverted.
            if any(table.get(name) is not entry for table, name, entry in self.variables):
                return True
            self._variable_changes = count
        if exactly and self.has_edited_function():
            return True
        for namespace, name, value in self._bindings.values():
            if namespace.get(name, _UNDEFINED) is not value:
                return True
        for read, before in self._readings:
            try:
                now = read()
                if len(now) != len(before) or not all(map(operator.is_, now, before, strict=False)):
                    return True
            except ValueError, RuntimeError:  # a variable was deleted, or another thread is changing a class
                return True
        cheap_s = snapshots.CHEAP_S
        for snapshot in self._snapshots:
            cheap_s -= snapshot.cost_s
            if snapshot.changed(exactly or cheap_s >= 0):
                if snapshot.is_volatile:
                    self._volatile.add(snapshot.name)
                return True
        return False

    def has_edited_function(self) -> bool:
        """Return whether a function has got other code, or its first defaults or attributes. This is rare."""
        return any(_outline(function) != outline for function, outline in self._functions)


def _outline(function: types.FunctionType) -> tuple[Any, ...]:
    """Return a function's code and whether it has defaults, attributes and filled closure cells.

    Defaults, attributes and cells are watched only if they existed at pickling time. Comparing this summary detects
    those that were added later.
    """
    has_defaults = bool(function.__defaults__ or function.__kwdefaults__)
    return function.__code__, has_defaults, len(vars(function)), *map(_is_set, function.__closure__ or ())


def _is_set(cell: types.CellType) -> bool:
    return cell != types.CellType()  # comparing with an empty cell never calls `__eq__` on the contents


def _detect_notebook() -> None:
    if not _modules.in_notebook and notebook.watch():
        _modules.in_notebook = True
        edited_modules()


def changes() -> notebook.Cell:
    """Return a token that is replaced, and expires, when all functions must next be pickled again. Thread-safe.

    That happens when a new notebook cell starts, or the import path or an environment variable has changed. In a
    session, it also happens when the working directory changes or a module is reloaded; see wrapped_functions.py.
    """
    known = _surroundings
    if working_directory.has_changed() or sys.path != known.import_path or known.environment != _ENVIRONMENT:
        import_path, environment = list(sys.path), dict(_ENVIRONMENT)
        notebook.invalidate()  # first, so that another thread does not take the old token for current
        known.import_path, known.environment = import_path, environment
    return notebook.cell()


def user_modules() -> list[types.ModuleType]:
    """Return the imported modules whose source is not part of Python or of an installed package."""
    if len(sys.modules) != _modules.count:
        _modules.count = len(sys.modules)
        for name, module in sys.modules.copy().items():
            if name not in _modules.specs and _file_of(name, module):
                _modules.specs[name] = module.__spec__
    return [found for name in list(_modules.specs) if type(found := sys.modules.get(name)) is types.ModuleType]


def edited_modules() -> dict[str, int]:
    """Return {name: version} for the user's modules that workers must reload.

    These are the modules that the driver has reloaded or imported again. In a notebook, modules whose files were edited
    are included too.
    """
    user_modules()
    for name, known in list(_modules.specs.items()):
        spec = getattr(sys.modules.get(name), "__spec__", known)
        if spec is not known:
            _modules.specs[name], _modules.reimport_counts[name] = spec, _modules.reimport_counts.get(name, 0) + 1
    edited = _edited_in_notebook() if _modules.in_notebook else _modules.reimport_counts
    return edited | _modules.versions  # a worker also forwards the versions that it received


def _edited_in_notebook() -> dict[str, int]:
    edited = notebook.edited_unimported() | _modules.reimport_counts
    for name in list(_modules.specs):
        with contextlib.suppress(OSError):
            mtime_ns = os.stat(_file_of(name, sys.modules.get(name))).st_mtime_ns
            if _modules.mtimes.setdefault(name, mtime_ns) != mtime_ns:
                edited[name] = mtime_ns + _modules.reimport_counts.get(name, 0)
    return edited


def _file_of(name: str, module: Any) -> str:
    """Return the source file of one of the user's modules, or "" for any other module."""
    if type(module) is not types.ModuleType or name.startswith("__") or is_zmesh_module(name):
        return ""
    path = str(vars(module).get("__file__"))
    return path if path.endswith(".py") and is_user_file(path) else ""


def reload_first(modules: dict[str, int], value: Any) -> Call:
    """Wrap a value so that its receiver reloads the edited modules before unpickling it."""
    return Call(_second, Call(reload_edited, modules), value)


def _second(_: Any, value: Any) -> Any:
    return value


def mark_reloaded(modules: dict[str, int]) -> None:
    """In a fork of the program, record that it has these versions of `edited_modules` already."""
    _modules.versions.update(modules)


def before_reloads(fetch_sources: Callable[[], None]) -> None:
    """In a worker, register what gets the edited source of the program's modules to this host."""
    _modules.fetch_sources = fetch_sources


def reload_edited(modules: dict[str, int]) -> None:
    """In a worker, reload the modules of which `edited_modules` has returned other versions in the program."""
    if _modules.fetch_sources is not None and not modules.items() <= _modules.versions.items():
        _modules.fetch_sources()
    for name, version in modules.items():
        if _modules.versions.get(name) != version:
            _modules.versions[name] = version
            if name in sys.modules:
                importlib.invalidate_caches()
                with contextlib.suppress(ModuleNotFoundError):  # the module's directory is no longer on the import path
                    importlib.reload(sys.modules[name])
