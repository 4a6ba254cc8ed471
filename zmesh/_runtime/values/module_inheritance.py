"""Gives the modules that a pool's worker imports the values that module_state.py has recorded in the driver.

A difference has one of two causes. Either the program has changed the variable, or the import gives each process or
host its own value, as in `HERE = Path(__file__).parent`. The worker takes the driver's value, except for:

- a value that the import computes and that nothing can have changed since, and whatever the import derives from it;
- a path that differs only in where the project or the home directory is;
- a random generator, and what the driver could not pickle, such as a connection.
"""

import ast
import contextlib
import copy
import importlib
import importlib.machinery
import os
import pathlib
import pickle
import sys
import threading
import types
import zlib
from collections.abc import Callable, Iterator
from typing import Any

from zmesh._base.log import warn
from zmesh._runtime.program.surprises import is_generator
from zmesh._runtime.program.warning_filters import repeating_imports
from zmesh._runtime.values import reducers
from zmesh._runtime.values.main_module import PLAIN
from zmesh._runtime.values.module_state import (
    DEPTH_MAX,
    ModuleState,
    Variable,
    dumps,
    is_immutable,
    parts_of,
    source_of,
)

_ABSENT = object()


class Heir:
    """An import hook that updates each of the driver's modules once, when the outermost import has finished.

    Args:
        modules: The pickled ModuleState of each module.
        fetch: Returns the pickle for the `data` of a variable.
        home: The driver's home directory.
    """

    def __init__(self, modules: dict[str, bytes], fetch: Callable[[Any], bytes], home: str) -> None:
        self._pending, self._fetch = modules, fetch
        self._moves = {(os.path.expanduser("~"), home)}  # (a directory here, the driver's)
        self._importing: set[int] = set()  # threads
        self._objects: dict[int, Any] = {}  # by the identity of the driver's object
        self._taken: set[Any] = set()  # the names of the variables that differed, and now have the driver's value
        self._lists: list[list[Any]] = []  # among their values
        self._kept: set[Any] = set()  # of those that still differ

    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        """Return the usual spec of one of the driver's modules, with a loader that also updates the module."""
        if name not in self._pending:
            return None
        finders = [finder for finder in sys.meta_path if finder is not self and hasattr(finder, "find_spec")]
        spec: Any = next(filter(None, (finder.find_spec(name, path, target) for finder in finders)), None)

        def exec_module(module: types.ModuleType) -> None:
            del spec.loader.exec_module
            with self.importing():
                # What this module appends to a registry is there already, since the driver has imported it too.
                lengths = [(registry, len(registry)) for registry in self._lists]
                spec.loader.exec_module(module)
                for registry, length in lengths:
                    del registry[length:]

        if isinstance(getattr(spec, "loader", None), importlib.machinery.SourceFileLoader):
            spec.loader.exec_module = exec_module
        return spec

    @contextlib.contextmanager
    def importing(self) -> Iterator[None]:
        """Update the modules after a block that repeats the driver's imports."""
        if (thread := threading.get_ident()) in self._importing:
            yield
            return
        self._importing.add(thread)
        try:
            with repeating_imports():
                yield
                while name := next((name for name in list(self._pending) if name in sys.modules), None):
                    if state := self._pending.pop(name, None):
                        self._update_module(sys.modules[name], pickle.loads(state))
        finally:
            self._importing.remove(thread)

    def _update_module(self, module: types.ModuleType, state: ModuleState) -> None:
        here, there = pathlib.PurePath(str(module.__file__)), pathlib.PurePath(state.path)
        while here.name == there.name != "":
            here, there = here.parent, there.parent
        self._moves.add((str(here), str(there)))
        body = ast.parse(source_of(module)).body
        missing = {key for key, variable in state.variables.items() if _is_missing(module, key, variable)}
        containers = {key for key, value in vars(module).items() if type(value).__hash__ is None}
        for key in _guards(body, missing, containers):
            state.variables.pop(key, None)
        self._update_all(module, state.variables, body)
        for key in state.deleted:
            vars(module).pop(key, None)

    def _update_all(self, owner: Any, variables: dict[Any, Variable], body: list[ast.stmt]) -> None:
        inputs = _inputs(body)
        for key, variable in variables.items():
            own = parts_of(owner).get(key, _ABSENT)
            if variable.identity in self._objects:
                _assign(owner, key, self._objects[variable.identity])
            elif variable.parts is None:
                try:
                    self._update(owner, key, variable, inputs.get(key, set()))
                except Exception as error:  # unpickling runs user code
                    if variable.is_assigned:
                        text = f"a pool's worker cannot load the program's value of `{key}`, and uses its own"
                        warn("pool.variable", f"{text}: {error!r}. Set it only in the initializer", key=str(key))
            elif own is not _ABSENT and type(own) not in PLAIN:
                # Without its connection, an object must not be told that it is connected.
                is_partial = not isinstance(own, dict) and any(_is_missing(own, *p) for p in variable.parts.items())
                parts = {k: v for k, v in variable.parts.items() if v.is_assigned or not is_partial}
                inner = next((node.body for node in body if isinstance(node, ast.ClassDef) and node.name == key), [])
                if parts and self._is_claimed(own):
                    _assign(owner, key, own := copy.copy(own))
                self._update_all(own, parts, inner)
            if variable.identity and key in parts_of(owner) and type(parts_of(owner)[key]) not in PLAIN:
                self._objects.setdefault(variable.identity, parts_of(owner)[key])

    def _update(self, owner: Any, key: Any, variable: Variable, inputs: set[str]) -> None:
        own = parts_of(owner).get(key, _ABSENT)
        if self._is_claimed(own):
            own = _ABSENT
        if own is not _ABSENT and zlib.crc32(dumps(own, [], variable.is_assigned) or b"") == variable.checksum:
            return
        new = pickle.loads(self._fetch(variable.data))
        if self._is_same(own, new, {}) and not (variable.is_assigned and is_generator(new)):
            return
        if inputs and not (variable.is_assigned or inputs & self._taken) and (variable.is_fixed or inputs & self._kept):
            self._kept.add(key)
            return
        self._taken.add(key)
        self._keep_paths(own, new, DEPTH_MAX)
        if variable.is_assigned or not _copy_into(own, new):
            _assign(owner, key, new)
        if type(new) is list:
            self._lists.append(parts_of(owner)[key])

    def _is_claimed(self, own: Any) -> bool:
        """Return whether an object stands for another one of the driver, where one of two aliases was reassigned."""
        return id(own) in map(id, self._objects.values()) and not is_immutable(own)

    def _is_same(self, own: Any, new: Any, seen: dict[tuple[int, int], Any]) -> bool:
        """Compare two values by what pickle sees of them. Their pickles also depend on the order of sets."""
        cls = type(own)
        if own is new or cls is not type(new) or (id(own), id(new)) in seen or is_generator(own):
            return cls is type(new)
        if isinstance(own, str | pathlib.PurePath):
            return own == new or any(str(own).replace(*move, 1) == str(new) for move in self._moves)
        if cls in (*PLAIN, set, frozenset, bytearray, object) or isinstance(own, type | types.ModuleType):
            return bool(own == new)
        seen[id(own), id(new)] = own, new
        try:
            return all(self._is_same(*pair, seen) for pair in zip(_content(own), _content(new), strict=True))
        except Exception:  # the lengths differ, or `own` cannot be pickled
            return False

    def _keep_paths(self, own: Any, new: Any, depth: int) -> None:
        """Put this worker's paths and generators into a changed value, where the program has left them alone."""
        ours, theirs = (dict(enumerate(value)) if type(value) is list else parts_of(value) for value in (own, new))
        if depth and own is not new and type(own) is type(new) and not isinstance(new, type | types.ModuleType):
            for key in ours.keys() & theirs.keys():
                if not (isinstance(ours[key], str | pathlib.PurePath) or is_generator(ours[key])):
                    self._keep_paths(ours[key], theirs[key], depth - 1)
                elif ours[key] != theirs[key] and self._is_same(ours[key], theirs[key], {}):
                    (new if type(new) is list else theirs)[key] = ours[key]


def _content(value: Any) -> Any:
    if type(value) in (list, tuple, dict):
        return value.items() if type(value) is dict else value
    if type(value) is pickle.PickleBuffer:
        return [bytes(value)]
    if type(value) is types.FunctionType:
        code, cells = value.__code__, [cell.cell_contents for cell in value.__closure__ or ()]
        return value.__module__, {code}, value.__defaults__, value.__kwdefaults__, cells
    reducer = reducers.plain_table().get(type(value))
    reduced = reducer(value) if reducer else value.__reduce_ex__(4)
    if isinstance(reduced, str):
        return [id(value)]
    return [part and list(part) if index in (3, 4) else part for index, part in enumerate(reduced)]


def _assign(owner: Any, key: Any, value: Any) -> None:
    if isinstance(owner, type):
        setattr(owner, key, value)
    else:
        parts_of(owner)[key] = value


def _copy_into(own: Any, new: Any) -> bool:
    """Try to modify a value in place, because a default argument or another object may refer to it."""
    cls: Any = type(own)
    if cls is not type(new):
        return False
    if cls is list:
        own[:] = new
    elif cls is types.SimpleNamespace:
        return _copy_into(vars(own), vars(new))
    elif isinstance(own, dict | set) and cls.__module__ in ("builtins", "collections"):
        own.clear()
        own.update(new)
    elif cls.__new__ is vars(object)["__new__"] and cls.__dictoffset__ and not getattr(cls, "__slots__", ()):
        object.__setattr__(own, "__dict__", vars(new))
    else:
        return False
    return True


def _is_missing(owner: Any, key: Any, variable: Variable) -> bool:
    """Return whether the driver has created something that it cannot send, and that the import does not create."""
    return variable.data is None and parts_of(owner).get(key) is None


def _guards(body: list[ast.stmt], missing: set[str], containers: set[str]) -> Iterator[str]:
    """Yield flags such as `is_ready`, which make a function do something once that the worker does not inherit.

    The function either sets a `missing` variable, or makes calls that change none of its module's variables.
    """
    for function in (node for statement in body for node in ast.walk(statement)):
        nodes = list(ast.walk(function)) if isinstance(function, ast.FunctionDef) else []
        declared = {name for node in nodes if isinstance(node, ast.Global) for name in node.names}
        names = [node for node in nodes if isinstance(node, ast.Name) and node.id in declared]
        first = {node.id: node for node in sorted(names, key=lambda node: (-node.lineno, -node.col_offset))}
        tested = {part for node in nodes if isinstance(node, ast.If) for part in ast.walk(node.test)}
        assigned = {node.id for node in names if isinstance(node.ctx, ast.Store)}
        is_flag = any(isinstance(node, ast.Assign) and getattr(node.value, "value", None) is True for node in nodes)
        is_external = len(assigned) == 1 and containers.isdisjoint(getattr(node, "id", "") for node in nodes)
        if assigned & missing or (is_flag and is_external and ast.Call in map(type, nodes)):
            yield from (name for name in assigned if first[name] in tested)


def _inputs(body: list[ast.stmt]) -> dict[str, set[str]]:
    """Return the names from which a module or class computes each variable. A literal has none."""
    inputs: dict[str, set[str]] = {}
    for statement in body:
        if not isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            nodes = set(ast.walk(statement))
            nodes -= set(ast.walk(statement.annotation)) if isinstance(statement, ast.AnnAssign) else set()
            stored = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
            stored |= {node.asname or node.name for node in nodes if isinstance(node, ast.alias)}
            used = {getattr(node, "id", "") or getattr(node, "attr", "") for node in nodes if _is_load(node)}
            used |= {node.name for node in nodes if isinstance(node, ast.alias)}
            for name in () if isinstance(statement, ast.If) and "__name__" in used else stored:
                inputs.setdefault(name, set()).update(used)
    return inputs


def _is_load(node: ast.AST) -> bool:
    return isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Load)
