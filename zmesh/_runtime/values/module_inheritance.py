"""Gives the modules that a pool's worker imports the values that module_state.py has recorded in the driver.

A value that equals the driver's stays in place. Paths count as equal if they differ only in where the project or the
home directory is.
"""

import atexit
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
from collections.abc import Callable, Collection, Iterator
from typing import Any

from zmesh._base.checksums import checksum_of
from zmesh._base.user_modules import is_user_file
from zmesh._runtime.program.silence import silenced
from zmesh._runtime.program.warning_filters import repeating_imports
from zmesh._runtime.values.main_module import PLAIN
from zmesh._runtime.values.module_state import (
    DEPTH_MAX,
    RESULT,
    ModuleState,
    Variable,
    assign,
    count_wrappers,
    dumps,
    is_immutable,
    origin_of,
    parts_of,
    received_spans,
)
from zmesh.exceptions import SerializationError

_ABSENT = object()


class Heir:
    """An import hook that updates each of the driver's modules once, when the outermost import has finished.

    Args:
        modules: What stands for the pickled ModuleState of each module.
        fetch: Returns the pickles for some of those, or for the `data` of variables.
        home: The driver's home directory.
        repeated: Further modules that the driver has imported, and whose imports the updates must wait for. A value
            may refer to any module of its package, which cannot be imported while another one is half finished.
        guard: Returns the context in which one of the program's own modules runs.
    """

    def __init__(
        self,
        modules: dict[str, Any],
        fetch: Callable[[list[Any]], list[bytes]],
        home: str,
        repeated: Collection[str],
        guard: Callable[[], contextlib.AbstractContextManager[None]],
    ) -> None:
        self._pending, self._fetch, self._repeated, self._guard = modules, fetch, repeated, guard
        # Directories that correspond have one value.
        self._places = dict.fromkeys({os.path.expanduser("~"), home}, "\0~")
        self._importing: set[int] = set()  # threads
        self._objects: dict[int, Any] = {}  # by the identity of the driver's object
        self._lists: list[list[Any]] = []  # among the values that were taken from the driver

    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        """Return the usual spec of one of the driver's modules, with a loader that also updates the module."""
        if name not in self._pending and name not in self._repeated:
            return None
        finders = [finder for finder in sys.meta_path if finder is not self and hasattr(finder, "find_spec")]
        spec: Any = next(filter(None, (finder.find_spec(name, path, target) for finder in finders)), None)

        def exec_module(module: types.ModuleType) -> None:
            del spec.loader.exec_module
            with self.importing():
                # What this module appends to a registry is there already, since the driver has imported it too.
                lengths = [(registry, len(registry)) for registry in self._lists]
                with silenced(), self._guard() if is_user_file(spec.origin) else contextlib.nullcontext():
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
            with repeating_imports(), self._without_exit_handlers():
                yield
                while names := [name for name in list(self._pending) if name in sys.modules]:
                    states = self._fetch([self._pending.get(name, b"") for name in names])
                    for name, state in zip(names, states, strict=True):
                        if name in self._pending:  # unless another thread was first
                            self._update_module(sys.modules[name], pickle.loads(state))
                            self._pending.pop(name, None)
        finally:
            self._importing.remove(thread)

    @contextlib.contextmanager
    def _without_exit_handlers(self) -> Iterator[None]:
        """Keep the driver's modules from registering their functions with `atexit` again.

        These would act on the driver's values, such as its temporary directory. A fork does not run them either.
        """
        register = atexit.register

        def register_others(function: Any, /, *args: Any, **kwargs: Any) -> Any:
            if threading.get_ident() in self._importing and getattr(function, "__module__", None) in self._pending:
                return function
            return register(function, *args, **kwargs)

        vars(atexit)["register"] = register_others
        try:
            yield
        finally:
            vars(atexit)["register"] = register

    def _update_module(self, module: types.ModuleType, state: ModuleState) -> None:
        here, there = pathlib.PurePath(str(module.__file__)), pathlib.PurePath(state.path)
        while here.name == there.name != "":
            here, there = here.parent, there.parent
        if here != there and there == there.parent:  # this host has the driver's whole path below another directory
            self._places[str(here)] = ""
        elif here != there:
            self._places |= dict.fromkeys((str(here), str(there)), f"\0{hash(there)}")
        self._update_all(module, state.variables)
        for key in vars(module).keys() - state.names:  # the program has deleted them
            value = vars(module)[key]
            if not (key.startswith("__") or callable(value) or isinstance(value, types.ModuleType)):
                del vars(module)[key]

    def _update_all(self, owner: Any, variables: dict[Any, Variable]) -> None:
        for key, variable in variables.items():
            own = parts_of(owner).get(key, _ABSENT)
            if type(own) is types.FunctionType and count_wrappers(own) < variable.wrappers:
                text = f"the program has decorated `{own.__module__}.{own.__qualname__}` after importing it"
                raise SerializationError(f"{text}. For a pool, do that in its initializer or in the module", str(key))
            if variable.identity in self._objects:
                if own is not self._objects[variable.identity]:
                    assign(owner, key, self._objects[variable.identity])
            elif variable.parts is None or (variable.data is not None and not self._is_counterpart(own, variable)):
                self._update(owner, key, variable)
            elif own is not _ABSENT and type(own) not in PLAIN:
                if variable.parts and self._is_claimed(own):
                    assign(owner, key, own := copy.copy(own))
                if variable.identity:
                    self._objects[variable.identity] = own  # its parts may refer to it
                self._update_all(own, variable.parts)
            if variable.identity and key in parts_of(owner) and type(parts_of(owner)[key]) not in PLAIN:
                self._objects.setdefault(variable.identity, parts_of(owner)[key])

    def _update(self, owner: Any, key: Any, variable: Variable) -> None:
        own = parts_of(owner).get(key, _ABSENT)
        if self._is_claimed(own):
            own = _ABSENT
        if own is not _ABSENT and checksum_of(dumps(own, []) or b"") == variable.checksum:
            return
        spans = {span: data for span, data in variable.spans if span not in received_spans}
        data, *memories = self._fetch([variable.data, *spans.values()])
        received_spans.update(zip(spans, map(bytearray, memories), strict=True))
        try:
            new = pickle.loads(data)
        except Exception as error:  # unpickling runs user code
            if key == RESULT or (own is not _ABSENT and not _can_be_copied(own)):
                return
            text = f"a pool's worker cannot load the program's value of `{key}`: {error!r}"
            raise SerializationError(f"{text}. Set it only in the pool's initializer", str(key)) from error
        if not variable.spans and self._is_same(own, new):
            return
        self._keep_paths(own, new, DEPTH_MAX)
        if not _copy_into(own, new):
            assign(owner, key, new)
        if type(new) is list:
            self._lists.append(parts_of(owner)[key])

    def _is_counterpart(self, own: Any, function: Variable) -> bool:
        """Return whether a function is updated in place, which keeps the cells that it shares with others."""
        return origin_of(own) == function.origin and not self._is_claimed(own)

    def _is_claimed(self, own: Any) -> bool:
        """Return whether an object stands for another one of the driver, where one of two aliases was reassigned."""
        return not is_immutable(own) and id(own) in map(id, self._objects.values())

    def _is_same(self, own: Any, new: Any) -> bool:
        theirs = type(own) is type(new) and dumps(new, [], self._normalize)
        return bool(theirs) and dumps(own, [], self._normalize) == theirs

    def _normalize(self, value: Any) -> bytes | None:
        """Return a stand-in for an object whose pickle differs between processes."""
        if type(value) is str or issubclass(type(value), pathlib.PurePath):
            text = str(value)
            for directory in sorted(filter(text.__contains__, self._places), key=len, reverse=True):
                text = text.replace(directory, self._places[directory], 1)
            return ascii((type(value), text)).encode()
        if type(value) in (set, frozenset) and all(type(item) in PLAIN for item in value):
            return ascii((type(value), sorted(map(repr, value)))).encode()
        return None

    def _keep_paths(self, own: Any, new: Any, depth: int) -> None:
        """Put this worker's paths into a changed value, where the program has left them alone."""
        ours, theirs = (dict(enumerate(value)) if type(value) is list else parts_of(value) for value in (own, new))
        if depth and own is not new and type(own) is type(new) and not isinstance(new, type | types.ModuleType):
            for key in ours.keys() & theirs.keys():
                if not isinstance(ours[key], str | pathlib.PurePath):
                    self._keep_paths(ours[key], theirs[key], depth - 1)
                elif ours[key] != theirs[key] and self._is_same(ours[key], theirs[key]):
                    (new if type(new) is list else theirs)[key] = ours[key]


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
    elif _is_ordinary(cls):
        object.__setattr__(own, "__dict__", vars(new))
    else:
        return False
    return True


def _is_ordinary(cls: Any) -> bool:
    """Return whether the instances of a class are just their `__dict__`, and not singletons such as loggers."""
    has_hooks = any(getattr(cls, name) is not getattr(object, name) for name in ("__new__", "__reduce__"))
    return not has_hooks and bool(cls.__dictoffset__) and not getattr(cls, "__slots__", ())


def _can_be_copied(value: Any) -> bool:
    try:
        pickle.loads(dumps(value, []) or b"")
    except Exception:
        return False
    return True
