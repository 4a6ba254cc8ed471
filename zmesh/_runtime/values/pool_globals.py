"""Keeps one copy of the script's globals in each Executor or Pool worker.

All calls in a worker share that copy, as they do in `multiprocessing`.

A variable is sent with every function that uses it, together with a version: a digest of its value in the driver. The
worker's value is replaced only when the version changes, so a value that a call assigns persists until the driver
changes that variable. Variables that the initializer sets or mutates are never replaced. Class attributes follow the
same rules.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from zmesh._base.pickling import CachedFunction
from zmesh._base.user_modules import is_user_module
from zmesh._runtime.values import classes, definitions, main_module
from zmesh._runtime.values.code_names import assigned_by, global_names, reached_from
from zmesh._runtime.values.sharing import Parts
from zmesh._runtime.values.snapshots import Snapshot, is_constant
from zmesh._runtime.values.state import CLASSES
from zmesh._runtime.values.versions import Hasher

_ABSENT = object()


class Scope:
    """The globals of a script, or the attributes of one of its classes, in a pool worker.

    Attributes:
        pinned: The variables that the initializer has set or modified.
        versions: The digest of each variable's value as the driver last sent it; empty if it had none.
    """

    def __init__(self, target: dict[str, Any] | type[Any]) -> None:
        self.target = target
        self.values: Mapping[str, Any] = target if isinstance(target, dict) else vars(target)
        self.pinned: set[str] = set()
        self.versions: dict[str, bytes] = {}


class _Loaded(NamedTuple):
    """A new copy of a global that the worker had already."""

    namespace: dict[str, Any]
    name: str
    value: Any
    is_dropped: bool


class _PoolWorker:
    """The state of this process, if it is a pool's worker."""

    def __init__(self) -> None:
        self.is_started = False
        # This worker's copy of each of the driver's globals dicts, by the key that the driver assigned.
        self.namespaces: dict[Any, dict[str, Any]] = {}
        self.scopes: dict[int, Scope] = {}  # by id() of the namespace or class
        self.script: dict[str, Any] | None = None  # see `use_script`
        self.loaded: dict[tuple[int, str], _Loaded] | None = None  # see `replacing_together`


_worker = _PoolWorker()


def _merge(scope: Scope, values: dict[str, Any], versions: dict[str, bytes]) -> None:
    keep = scope.pinned | {name for name in values if scope.versions.get(name) == versions.get(name, _ABSENT)}
    if isinstance(scope.target, dict):
        for name in versions.keys() - values.keys() - keep:
            if scope.versions.get(name):  # the script has deleted it
                scope.target.pop(name, None)
        if (loaded := _worker.loaded) is not None:
            for name in values.keys() - scope.pinned:
                if scope.versions.get(name):
                    loaded.setdefault((id(scope), name), _Loaded(scope.target, name, values[name], name in keep))
        if changed := {name for name in values.keys() - keep if scope.versions.get(name)}:
            _clear_caches(scope.target, changed)
        scope.versions |= versions
        for name, value in values.items():
            if name not in keep:
                scope.target[name] = value
            elif main_module.is_defined(name, value) and name in scope.values:
                # Unpickling bound this name to a new copy. Rebind the name to the existing copy, because pickle looks
                # up functions and classes by name.
                main_module.define(name, scope.values[name])
    else:
        # Replace the versions instead of merging them, because a class always arrives with all its attributes.
        scope.versions = versions
        classes.set_attributes(scope.target, values, keep, replace=False)


def _clear_caches(namespace: dict[str, Any], changed: set[str]) -> None:
    """Empty the caches of the functions that use one of these globals."""
    for cached in [value for value in namespace.values() if type(value) is CachedFunction]:
        if any(not changed.isdisjoint(global_names(function.__code__)) for function in reached_from(cached)):
            cached.cache_clear()


@contextlib.contextmanager
def replacing_together() -> Iterator[None]:
    """After loading code, also replace the unchanged globals that share a mutable object with a changed one."""
    _worker.loaded = {}
    try:
        yield
        loaded = [one for one in _worker.loaded.values() if not is_constant(one.value)]
    finally:
        _worker.loaded = None
    if len({one.is_dropped for one in loaded}) < 2:
        return
    replaced = [_parts_of(one.value) for one in loaded if not one.is_dropped]
    dropped = {_parts_of(one.value): one for one in loaded if one.is_dropped}
    for parts in replaced:
        for other in list(filter(parts.overlap, dropped)):
            namespace, name, value, _ = dropped.pop(other)
            namespace[name] = value
            replaced.append(other)


def _parts_of(value: Any) -> Parts:
    pickled = [part for _, part in Hasher().objects_in(value).values()]
    return Parts(value, pickled, lambda cls: classes.is_received(cls) or is_user_module(cls.__module__))


def start() -> None:
    """Make this process a pool worker, unless it is the driver itself, as in local mode."""
    _worker.is_started = main_module.is_worker()


def use_script(imported: dict[str, Any]) -> None:
    """Let a lambda that arrives use the globals of this worker's own import of the script, and only add to them."""
    _worker.script = imported
    scope = _worker.scopes[id(imported)] = Scope(imported)
    scope.pinned |= imported.keys()


def run_initializer(initializer: Callable[..., object], initargs: tuple[Any, ...]) -> None:
    """Call the pool's initializer, and protect the variables that it sets or modifies from later overwriting."""
    before = {key: dict(scope.values) for key, scope in _worker.scopes.items()}
    snapshots = [
        (_worker.scopes[key], Snapshot(name, value))
        for key, values in before.items()
        for name, value in values.items()
        if not name.startswith("__") and not is_constant(value)
    ]
    defined = dict(main_module.names())
    initializer(*initargs)
    # What it has set in the module `__main__` belongs to the script's globals, which are a dict of their own here.
    of_module = {name: value for name, value in main_module.names().items() if defined.get(name, _ABSENT) is not value}
    for key, values in before.items():
        scope = _worker.scopes[key]
        if isinstance(scope.target, dict) and scope.target.get("__name__") == "__main__":
            scope.target |= of_module
            scope.pinned |= assigned_by(initializer)  # even to the value that it had
        scope.pinned |= {name for name, value in scope.values.items() if values.get(name, _ABSENT) is not value}
    for scope, snapshot in snapshots:
        if snapshot.name not in scope.pinned and snapshot.differs():
            scope.pinned.add(snapshot.name)


def namespace(key: Any, initial: dict[str, Any]) -> dict[str, Any]:
    """Return the globals for a function that is being unpickled."""
    if not _worker.is_started:
        return initial
    if key[0] == "__main__" and _worker.script is not None:
        return _worker.script
    if key not in _worker.namespaces:
        _worker.namespaces[key] = initial
        _worker.scopes[id(initial)] = Scope(initial)
    return _worker.namespaces[key]


def fill_function(function: Any, state: tuple[Any, Any, dict[str, Any], dict[str, bytes]]) -> None:
    """Set an unpickled function's state and globals. A pool worker takes only the globals that the driver changed."""
    setter, own, values, versions = state
    setter(function, own)
    scope = _worker.scopes.get(id(function.__globals__))
    if scope is None:
        function.__globals__.update(values)
    else:
        definitions.step(_merge, scope, values, versions)


def fill_class(cls: type[Any], attributes: dict[str, Any], versions: dict[str, bytes]) -> None:
    """Apply the attributes of an unpickled class. A pool worker takes only those that the driver has changed."""
    if not _worker.is_started:
        definitions.fill_class(cls, attributes)
        return
    if id(cls) not in _worker.scopes:
        _worker.scopes[id(cls)] = Scope(cls)
        definitions.pool_classes.add(cls)  # other pickles no longer change its attributes
        CLASSES.tables.pop(cls, None)
    definitions.step(_merge, _worker.scopes[id(cls)], attributes, versions)


def known_to_caller() -> Mapping[str, Any] | None:
    """In a pool worker, return the driver's classes by name.

    Pickled results refer to these classes by name, so the worker's globals are not sent back to the driver.
    """
    if not _worker.is_started:
        return None
    if _worker.script is not None:
        return _worker.script
    return {name: definition for name, definition in main_module.names().items() if id(definition) in _worker.scopes}
