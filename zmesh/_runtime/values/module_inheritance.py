"""Gives the modules that a pool's worker imports the values that module_state.py has recorded in the driver.

A value that equals the driver's stays in place. Paths count as equal if they differ only in where the project or the
home directory is, and so do all random generators.
"""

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
from zmesh._runtime.values.main_module import PLAIN
from zmesh._runtime.values.module_state import DEPTH_MAX, ModuleState, Variable, dumps, is_immutable, parts_of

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
        self._places = dict.fromkeys(
            {os.path.expanduser("~"), home}, "\0~"
        )  # directories that correspond have one value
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
        if here != there:
            self._places |= dict.fromkeys((str(here), str(there)), f"\0{hash(there)}")
        self._update_all(module, state.variables)
        for key in state.deleted:
            vars(module).pop(key, None)

    def _update_all(self, owner: Any, variables: dict[Any, Variable]) -> None:
        for key, variable in variables.items():
            own = parts_of(owner).get(key, _ABSENT)
            if variable.identity in self._objects:
                _assign(owner, key, self._objects[variable.identity])
            elif variable.parts is None:
                try:
                    self._update(owner, key, variable)
                except Exception as error:  # unpickling runs user code
                    if variable.is_assigned:
                        text = f"a pool's worker cannot load the program's value of `{key}`, and uses its own"
                        warn("pool.variable", f"{text}: {error!r}. Set it only in the initializer", key=str(key))
            elif own is not _ABSENT and type(own) not in PLAIN:
                # Without its connection, an object must not be told that it is connected.
                is_partial = not isinstance(own, dict) and any(_is_missing(own, *p) for p in variable.parts.items())
                parts = {k: v for k, v in variable.parts.items() if v.is_assigned or not is_partial}
                if parts and self._is_claimed(own):
                    _assign(owner, key, own := copy.copy(own))
                self._update_all(own, parts)
            if variable.identity and key in parts_of(owner) and type(parts_of(owner)[key]) not in PLAIN:
                self._objects.setdefault(variable.identity, parts_of(owner)[key])

    def _update(self, owner: Any, key: Any, variable: Variable) -> None:
        own = parts_of(owner).get(key, _ABSENT)
        if self._is_claimed(own):
            own = _ABSENT
        if own is not _ABSENT and zlib.crc32(dumps(own, [], variable.is_assigned) or b"") == variable.checksum:
            return
        new = pickle.loads(self._fetch(variable.data))
        if self._is_same(own, new) and not (variable.is_assigned and is_generator(new)):
            return
        inputs = variable.inputs
        if inputs and own is not _ABSENT and not inputs & self._taken and (variable.is_fixed or inputs & self._kept):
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

    def _is_same(self, own: Any, new: Any) -> bool:
        theirs = type(own) is type(new) and dumps(new, [], True, normalize=self._normalize)
        return bool(theirs) and dumps(own, [], True, normalize=self._normalize) == theirs

    def _normalize(self, value: Any) -> bytes | None:
        """Return a stand-in for an object whose pickle differs between processes."""
        if type(value) is str or issubclass(type(value), pathlib.PurePath):
            text = str(value)
            for directory in sorted(filter(text.__contains__, self._places), key=len, reverse=True):
                text = text.replace(directory, self._places[directory], 1)
            return ascii((type(value), text)).encode()
        if type(value) in (set, frozenset) and all(type(item) in PLAIN for item in value):
            return ascii((type(value), sorted(map(repr, value)))).encode()
        return b"generator" if is_generator(value) else None

    def _keep_paths(self, own: Any, new: Any, depth: int) -> None:
        """Put this worker's paths and generators into a changed value, where the program has left them alone."""
        ours, theirs = (dict(enumerate(value)) if type(value) is list else parts_of(value) for value in (own, new))
        if depth and own is not new and type(own) is type(new) and not isinstance(new, type | types.ModuleType):
            for key in ours.keys() & theirs.keys():
                if not (isinstance(ours[key], str | pathlib.PurePath) or is_generator(ours[key])):
                    self._keep_paths(ours[key], theirs[key], depth - 1)
                elif ours[key] != theirs[key] and self._is_same(ours[key], theirs[key]):
                    (new if type(new) is list else theirs)[key] = ours[key]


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
