"""Gives each variable of a by-value class a version, which is pickled with the class. Runs user code.

The variables of a class are its attributes, and the globals of the functions that these reach. Before a process pickles
a class, it advances the version of each variable that has changed since it last sent or received that variable.
merging.py compares the versions when a process gets two copies of a class.
"""

import contextlib
import os
import sys
import types
from collections.abc import Container, Iterator, Mapping
from typing import Any, NamedTuple

from zmesh._base.checksums import checksum_of
from zmesh._base.digest import blake2b
from zmesh._base.functions import closure_of
from zmesh._base.pickling import CachedFunction
from zmesh._core.objects.variables import Fingerprint, Variable, Version
from zmesh._runtime.values import importability, reducers, views
from zmesh._runtime.values.code_names import global_names
from zmesh._runtime.values.scanning import by_class, scan
from zmesh._runtime.values.state import CLASSES, TASK, THREAD, Table, VariableKey

LARGE_BYTES = 64 << 10
UNDEFINED = object()  # the value of a variable that does not exist
_TABLE = "__zmesh_variables__"  # the key of a table in the globals that a pickle has created
_AUTHOR = os.urandom(8).hex()  # with a pid, it identifies a process
_ABSENT = Fingerprint()

_module_tables: dict[str, Table] = {}  # of real modules


class Scope(NamedTuple):
    """The attributes of one copy of a class, or one copy of a module's globals."""

    name: str  # the identity of the class, or the name of the module
    target: type[Any] | dict[str, Any]
    values: Mapping[str, Any]
    table: Table


Manifest = dict[VariableKey, tuple[tuple[Any, ...], int]]  # the version and checksum, unless both are the defaults
Attributes = Mapping[type[Any], Mapping[str, Any]]


class Hasher:
    """Hashes a value, without the attributes of classes and the globals of functions, which have their own versions."""

    def __init__(self) -> None:
        self._reducers = reducers.table()

    def fingerprint(self, value: Any, checksum: int | None = None, *, is_strict: bool = False) -> Fingerprint:
        """Return the fingerprint of a value. Given the sender's `checksum`, its large buffers are not read.

        A value that cannot be pickled always counts as changed, unless `is_strict` asks for the error.
        """
        self.functions: list[types.FunctionType] = []  # those in the value
        if value is UNDEFINED:
            return _ABSENT
        self._hash, self._nbytes, self._has_code = blake2b(digest_size=16), 0, False
        if type(value) is types.FunctionType and len(outline := self._outline(value)) == 2:
            return Fingerprint(id(value), repr(outline[1]).encode(), 0, self._has_code)  # most variables are methods
        self._checksum, self._reads_buffers = checksum or 0, checksum is None
        try:
            scan(value, self._reducers, by_class(self._outline), self._write, self._add_buffer)
        except Exception:
            if is_strict:
                raise
            self._hash.update(os.urandom(16))
        return Fingerprint(id(value), self._hash.digest(), self._checksum, self._has_code, self._nbytes > LARGE_BYTES)

    def objects_in(self, value: Any) -> dict[int, tuple[int, Any]]:
        """Return a pickler's memo of the objects in a value, apart from numbers, class attributes and globals."""
        self.functions = []
        memo: dict[int, tuple[int, Any]] = {}
        with contextlib.suppress(Exception):
            scan(value, self._reducers, by_class(self._outline), lambda _: None, lambda _: None, memo)
        return memo

    def _write(self, view: memoryview) -> None:
        self._nbytes += len(view)
        self._hash.update(view)

    def _add_buffer(self, view: memoryview) -> bool:
        if len(view) <= LARGE_BYTES:
            return True  # the pickler writes it
        self._nbytes += len(view)
        self._checksum = checksum_of(view, self._checksum) if self._reads_buffers else self._checksum
        return False

    def _outline(self, value: Any) -> Any:
        """Replace a class or function with an outline."""
        if type(value) is CachedFunction:
            return tuple, (value.__wrapped__,)
        if isinstance(value, type) and value is not tuple:
            from cloudpickle.cloudpickle import _get_or_create_tracker_id

            return tuple, (_get_or_create_tracker_id(value),)
        if id(value) in THREAD.spans:  # arrays that overlap must be replaced together
            return views.reduce_view(value, THREAD.spans[id(value)])
        if type(value) is not types.FunctionType:
            return reducers.reduce_singleton(value, stored=False)
        self.functions.append(value)
        code = id(value.__code__), hash(value.__code__)
        if importability.is_by_name(value):
            return tuple, code
        self._has_code = True
        cells = [*closure_of(value).values()]
        state = value.__defaults__, value.__kwdefaults__, vars(value), cells
        return (tuple, code, state) if any(state) else (tuple, code)


def _is_of_module(namespace: dict[str, Any]) -> bool:
    return getattr(sys.modules.get(str(namespace.get("__name__"))), "__dict__", None) is namespace


def _has_copied_globals(function: types.FunctionType) -> bool:
    return function.__globals__.get("__name__") == "__main__" or not _is_of_module(function.__globals__)


def table_of(namespace: dict[str, Any]) -> Table:
    """Return the table of some globals. Those of a real module are kept outside it."""
    is_real = _TABLE not in namespace and _is_of_module(namespace)
    tables, key = (_module_tables, namespace["__name__"]) if is_real else (namespace, _TABLE)
    table: Table = tables.setdefault(key, Table())
    return table


def author() -> str:
    """Return the name of this process in a `Version`. It changes when a worker becomes an actor."""
    return f"{_AUTHOR} {os.getpid()} {TASK.definitions is None:d}"


def refresh(table: Table, name: str, fingerprint: Fingerprint) -> Variable:
    """Advance the version of a variable if its fingerprint has changed, and return the variable."""
    variable: Variable = table.get(name) or Variable()
    if fingerprint != variable.fingerprint:
        CLASSES.variable_changes += 1
        depth = TASK.depth or int(table.is_received)  # only one driver is the script of a class
        is_mutation = fingerprint.identity == variable.fingerprint.identity
        version = variable.version.advanced(depth, author(), CLASSES.variable_changes, is_mutation)
        variable = table[name] = Variable(version, variable.received, fingerprint)
    return variable


def _walk(
    scopes: list[Scope],
    checksums: Manifest | None,
    pickled: Container[types.FunctionType] = (),
    only_code: bool = False,
) -> Iterator[tuple[Scope, str, Fingerprint]]:
    """Yield the variables of some classes, and append the globals of each function that they reach to `scopes`."""
    hasher, seen, omitted = Hasher(), set[Any](), THREAD.omitted
    for scope in scopes:
        for name, value in scope.values.items():
            known = scope.table.get(name)
            is_skipped = (name, known) in omitted or (only_code and not (known and known.fingerprint.has_code))
            if is_skipped or name == "_abc_impl" or (id(scope.table), name) in seen:
                continue
            seen.add((id(scope.table), name))
            checksum = None if checksums is None else checksums.get((scope.name, name), ((), 0))[1]
            yield scope, name, hasher.fingerprint(value, checksum)
            for function in hasher.functions:
                if function not in seen and (function in pickled or _has_copied_globals(function)):
                    seen.add(function)
                    namespace = function.__globals__
                    used = {name: namespace.get(name, UNDEFINED) for name in global_names(function.__code__)}
                    scopes.append(Scope(str(namespace.get("__name__")), namespace, used, table_of(namespace)))


def scopes_of(classes: Attributes, tables: Mapping[type[Any], Table]) -> list[Scope]:
    """Return the scopes of received classes, followed by each dict of globals that they reach."""
    scopes = [Scope(CLASSES.identities[cls], cls, values, tables[cls]) for cls, values in classes.items()]
    for _ in _walk(scopes, {}, only_code=True):
        pass
    return list({id(s.table): s._replace(values=s.target) if type(s.target) is dict else s for s in scopes}.values())


def describe(classes: Attributes, pickled: Container[types.FunctionType], sent: list[tuple[Any, Any, Any]]) -> Manifest:
    """Return the current versions for classes and functions that were just pickled. Add their entries to `sent`."""
    scopes, manifest = [], Manifest()
    known = {cls for cls in classes if CLASSES.tables.get(cls)}  # any new attribute of these is a change
    for cls, attributes in classes.items():
        table = CLASSES.tables.setdefault(cls, Table())
        deleted = {name: UNDEFINED for name in list(table) if name not in vars(cls)}
        scopes.append(Scope(CLASSES.identities[cls], cls, deleted | dict(attributes), table))
        sent.append((CLASSES.tables, cls, table))
    for scope, name, fingerprint in _walk(scopes, None, pickled):
        is_global = type(scope.target) is dict
        if name not in scope.table and (is_global or scope.target not in known):
            scope.table[name] = Variable(fingerprint=fingerprint)
        is_deleted_global = is_global and fingerprint is _ABSENT  # stored values keep their copy
        variable = scope.table[name] if is_deleted_global else refresh(scope.table, name, fingerprint)
        sent.append((scope.table, name, variable))
        if any(variable.version.counts) or fingerprint.checksum:
            entry = tuple(variable.version), fingerprint.checksum
            manifest[scope.name, name] = max(entry, manifest.get((scope.name, name), entry))
    return manifest


def track(classes: Attributes, manifest: Manifest, default: tuple[Any, ...] = ()) -> dict[type[Any], Table]:
    """Return tables for classes that were just unpickled, so that later changes to their variables are noticed."""
    scopes, tables = [], {cls: Table() for cls in classes}
    for cls, attributes in classes.items():
        identity = CLASSES.identities[cls]
        deleted = {name: UNDEFINED for scope, name in manifest if scope == identity}
        scopes.append(Scope(identity, cls, deleted | dict(attributes), tables[cls]))
        tables[cls].has_assignments = any(Version(*version).author for version, _ in manifest.values())
    for scope, name, fingerprint in _walk(scopes, manifest):
        version = Version(*manifest.get((scope.name, name), (default, 0))[0])
        scope.table.is_received = True
        scope.table.setdefault(name, Variable(version, version, fingerprint))  # the running function may own the table
    return tables
