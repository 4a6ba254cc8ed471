"""The script's variables in a worker of an Executor or Pool: one set for all calls, as in `multiprocessing`.

A variable arrives with every function that uses it, together with a version: a digest of its value in the program. It
replaces the worker's value only if the version differs from the last one, so what calls store in a variable stays until
the program changes it. What the initializer has set or changed stays for good. Class attributes count as variables.
"""

from collections.abc import Callable, Mapping
from typing import Any

from zmesh._runtime.values import classes, definitions, main_module
from zmesh._runtime.values.snapshots import Snapshot, is_constant

_ABSENT = object()


class _Scope:
    """The globals of a script, or the attributes of one of its classes."""

    def __init__(self, target: dict[str, Any] | type[Any]) -> None:
        self._target = target
        self.values: Mapping[str, Any] = target if isinstance(target, dict) else vars(target)
        self.pinned: set[str] = set()
        self._versions: dict[str, bytes] = {}

    def merge(self, values: dict[str, Any], versions: dict[str, bytes]) -> None:
        keep = self.pinned | {name for name in values if self._versions.get(name) == versions[name]}
        if isinstance(self._target, dict):
            self._versions |= versions
            for name, value in values.items():
                if name not in keep:
                    self._target[name] = value
                elif main_module.is_defined(name, value) and name in self.values:
                    main_module.define(name, self.values[name])  # pickle must find the function that calls use
        else:
            self._versions = versions  # a class always arrives with all its attributes
            classes.set_attributes(self._target, values, keep, replace=False)


_is_pool_worker = False
_globals: dict[Any, dict[str, Any]] = {}  # {key of a namespace in the program: the namespace here}
_scopes: dict[int, _Scope] = {}  # {id() of a namespace or class: its scope}


def start() -> None:
    """Make this process a pool worker, unless it is the program itself, as in local mode."""
    global _is_pool_worker
    _is_pool_worker = main_module.is_worker()


def run_initializer(initializer: Callable[..., object], initargs: tuple[Any, ...]) -> None:
    """Call the initializer, and pin the variables that it sets or changes in place."""
    before = {key: dict(scope.values) for key, scope in _scopes.items()}
    snapshots = [
        (_scopes[key], Snapshot(name, value))
        for key, values in before.items()
        for name, value in values.items()
        if not name.startswith("__") and not is_constant(value)
    ]
    initializer(*initargs)
    for key, values in before.items():
        scope = _scopes[key]
        scope.pinned |= {name for name, value in scope.values.items() if values.get(name, _ABSENT) is not value}
    for scope, snapshot in snapshots:
        if snapshot.name not in scope.pinned and snapshot.differs():
            scope.pinned.add(snapshot.name)


def namespace(key: Any, initial: dict[str, Any]) -> dict[str, Any]:
    """Return the globals for a function that is being unpickled."""
    if not _is_pool_worker:
        return initial
    if key not in _globals:
        _globals[key] = initial
        _scopes[id(initial)] = _Scope(initial)
    return _globals[key]


def fill_function(function: Any, state: tuple[Any, Any, dict[str, Any], dict[str, bytes]]) -> None:
    """Set the state of a function, and merge the globals that it uses."""
    setter, own, values, versions = state
    setter(function, own)
    scope = _scopes.get(id(function.__globals__))
    if scope is None:
        function.__globals__.update(values)
    else:
        definitions.step(scope.merge, values, versions)


def fill_class(cls: type[Any], attributes: dict[str, Any], versions: dict[str, bytes]) -> None:
    """Merge the attributes of a class."""
    if not _is_pool_worker:
        definitions.fill_class(cls, attributes)
        return
    if id(cls) not in _scopes:
        _scopes[id(cls)] = _Scope(cls)
        definitions.leave_to_pool(cls)
    definitions.step(_scopes[id(cls)].merge, attributes, versions)


def known_to_caller() -> Mapping[str, Any] | None:
    """Return {name: class} that the program of this pool has, so that results need not bring the worker's globals."""
    if not _is_pool_worker:
        return None
    return {name: thing for name, thing in main_module.names().items() if id(thing) in _scopes}
