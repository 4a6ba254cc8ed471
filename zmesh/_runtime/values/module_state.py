"""Records the variables of the program's own modules for a pool, as a fork would. Runs user code.

Nothing tells the driver what a variable held right after its import. So it records every variable, and notes which of
them the program's source assigns. A worker imports the module itself, and compares; see module_inheritance.py.
"""

import abc
import contextlib
import functools
import importlib
import io
import linecache
import math
import os
import re
import sys
import threading
import types
import weakref
import zlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from zmesh._base.pickling import Call
from zmesh._runtime.host.interrupts import is_from_handler, wraps_handlers
from zmesh._runtime.values import by_value, importability
from zmesh._runtime.values.change_detection import CapturedGlobals, user_modules
from zmesh._runtime.values.main_module import PLAIN
from zmesh._runtime.values.state import THREAD

COMPARED_BYTES_MAX = 16 << 20  # a larger value is recorded only if the source assigns or modifies it by name
DEPTH_MAX = 3  # how deeply a value that cannot be pickled is split into its items or attributes
PARTS_MAX = 1000  # a value with more items is not split
SOURCES_MAX = 4096
ANY = "*"

_LOCKS = {type(threading.Lock()): "Lock", type(threading.RLock()): "RLock"}
_TARGETS = re.compile(r"(?m)^[ \t]*(?:del (.*)|(.*[^=!<>\n])=(?!=))")  # the left side of assignments
_ATTRIBUTE = re.compile(r"\b(\w+)\.(\w+) *(?=[-+*/|&]*(?:=(?!=)|$)|[,:][\w\s.,]*\)? *$)")
_MODIFIED = re.compile(r"(?m)(?:^|[:;])[ \t]*(?:\w+\.)?(\w+)(?:\[.*\] *[-+*/|&]?=(?!=)|\.\w+(?:\(| *=(?!=)))")
_FILLED = re.compile(r"(?m)^[ \t]*(?!print)[\w.]+\((.*)")  # a call whose result is not used
_DYNAMIC = re.compile(r"setattr\(|patch\.object\(|exec\(|(?:__dict__|vars\(.*\)|globals\(\))(?:\.update|\[.*\] *= )")
_EMPTY = r"(?m)^(\w+)[^=\n]*= *(?:\[\]|\{\}|set\(\)|None)"
_EXPOSED = re.compile(r"\b(\w+)\b(?!\[|\.get\(|\.[^\W_]\w*\b(?!\())")
_PASSED = re.compile(r"[(,] *(?:\w+\.)*(\w+) *(?=[,)])|\b(\w+)\.__dict__")


class Variable(NamedTuple):
    """The driver's value of a global, or of an item or attribute in it."""

    identity: int  # equal for variables that share one mutable object; otherwise 0
    is_assigned: bool  # by a function, or by another module
    data: Any = None  # the pickle or its ObjectRef; None if there is none
    checksum: int = 0
    parts: "dict[Any, Variable] | None" = None  # of a class, or of a value that cannot be pickled as a whole
    is_fixed: bool = False  # only an assignment can have changed it


class Source(NamedTuple):
    """What the text of a module says about changes to variables."""

    assigned: set[tuple[str, str]]  # (the last part of the owner's name, or "" for the module itself; variable or ANY)
    modified: set[str]  # the variables that a statement may modify in place after the import
    exposed: set[str]  # the words that it uses for more than reading an item or attribute
    imported: set[str]  # the words of import statements
    is_dynamic: bool  # whether it assigns variables without naming them


@functools.lru_cache(SOURCES_MAX)
def _scan(text: str, is_script: bool = False) -> Source:
    # Parsing would take seconds for a large project, and fail on a notebook's commands.
    assigned = {pair for match in _TARGETS.finditer(text) for pair in _ATTRIBUTE.findall(match[1] or match[2])}
    assigned |= {("", name) for name in _words(r"\bglobal ((?:[\w, ]|\\\n)+)", text)}
    imports = r"(?m)^[ \t]*(?:from|import) [^(\n;]*(?:\([^)]*)?"
    code, imported = re.sub(imports, "", text), _words(imports, text)
    is_dynamic = bool(_DYNAMIC.search(code))
    # Whoever receives a module, such as `setattr`, may assign any variable.
    assigned |= {(first or second, ANY) for first, second in _PASSED.findall(code) if (first or second) in imported}
    assigned |= {("", ANY)} if is_dynamic and ("globals()" in code or "modules[__name__]" in code) else set()
    aliases = {alias: name for name, alias in re.findall(r"\b(\w+) as (\w+)", text)}
    assigned |= {(aliases[owner], name) for owner, name in assigned if owner in aliases}
    later = code if is_script else re.sub(r"(?m)^(?!def )\S.*", "", code)
    modified = {*_MODIFIED.findall(later), *_words(_FILLED.pattern, later), *re.findall(_EMPTY, code)}
    uses = re.sub(r"(?m)^\w+(?=[:= ])", "", code)
    targets = " ".join(match[1] or match[2] for match in _TARGETS.finditer(uses))
    exposed = {*_EXPOSED.findall(uses), *_words(".+", targets), *aliases.values()}
    return Source(assigned, modified, exposed, imported, is_dynamic)


def _words(pattern: str, text: str) -> set[str]:
    return set(re.findall(r"\w+", " ".join(re.findall(pattern, text))))


def source_of(module: types.ModuleType) -> str:
    """Return a module's source, or "". That of `__main__` may be the command line, or the cells of a notebook."""
    if path := vars(module).get("__file__"):
        return "".join(linecache.getlines(path))
    return "\n".join([*sys.orig_argv, *vars(module).get("_ih", ())])


def parts_of(value: Any) -> Any:
    """Return the mapping that holds a value's items or attributes, which is empty if there is none."""
    return value if issubclass(type(value), dict) else vars(value) if type(value).__dictoffset__ else {}


def is_immutable(value: Any) -> bool:
    """Return whether a value is hashed by its content, as strings, paths and dates are."""
    cls: Any = type(value)
    if issubclass(cls, tuple) or (hasattr(cls, "__dataclass_fields__") and cls.__hash__ not in (None, object.__hash__)):
        parts = value if issubclass(cls, tuple) else [getattr(value, name, None) for name in cls.__dataclass_fields__]
        return all(map(is_immutable, parts))
    return cls in PLAIN or cls.__hash__ not in (None, object.__hash__)


class _File(io.BytesIO):
    bytes_max = math.inf

    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > self.bytes_max:
            raise OverflowError
        return super().write(data)


class _Pickler(by_value._Pickler):
    is_assigned, bytes_max = False, math.inf

    def reducer_override(self, value: Any) -> Any:
        cls = type(value)
        if self.is_assigned and cls in _LOCKS:
            return _new_lock, (_LOCKS[cls],)
        if value is os.environ:
            return getattr, (os, "environ")
        # Such an object owns a file, a directory or a connection, which a copy would lack or destroy.
        if cls is weakref.finalize or (hasattr(cls, "__del__") and not str(cls.__module__).startswith("zmesh")):
            raise TypeError
        if hasattr(cls, "nbytes") and (value.nbytes > self.bytes_max or getattr(value, "_mmap", None) is not None):
            raise OverflowError  # before the array is copied, or a mapped file is read
        return super().reducer_override(value)

    def _reduce_function(self, function: types.FunctionType, reduced: Any) -> Any:
        module = sys.modules.get(name := str(function.__globals__.get("__name__")))
        if module is None or name == "__main__" or importability.is_by_value(module):
            return super()._reduce_function(function, reduced)
        # A lambda or closure of a module must use the globals of the worker's module, and not a copy.
        create, (code, _, *rest), (attributes, slots), *others = reduced
        namespace = Call(vars, Call(importlib.import_module, name))
        return create, (code, namespace, *rest), (attributes, slots | {"__globals__": {}}), *others


def _new_lock(name: str) -> Any:
    return getattr(threading, name)()


def dumps(value: Any, refs: list[Any], is_assigned: bool = False, bytes_max: float = math.inf) -> bytes | None:
    """Pickle a variable, and add the ObjectRefs in it to `refs`. Return None if it cannot be sent."""
    file = _File()
    pickler = by_value._with_cloudpickle(_Pickler)(file, None, None, CapturedGlobals())
    pickler.is_assigned, pickler.bytes_max, file.bytes_max = is_assigned, bytes_max, bytes_max
    try:
        with THREAD.using(ref_lists=[refs]):
            pickler.dump(value)
    except BaseException as error:  # a value that no call needs must not end the program
        if is_from_handler(error) or not (isinstance(error, Exception) or wraps_handlers()):
            raise
        return None
    return file.getvalue()


class ModuleState(NamedTuple):
    """One of the driver's modules."""

    path: str
    variables: dict[str, Variable]
    deleted: list[str]


class Recorder:
    """Records the modules once. `wrap` turns a pickle into what the variable holds as its `data`."""

    def __init__(self, wrap: Callable[[bytes], Any]) -> None:
        self._wrap = wrap
        self.refs: list[Any] = []
        self._modules = {module.__name__: module for module in user_modules()}
        self._sources = {name: _scan(source_of(module)) for name, module in self._modules.items()}
        sources = [*self._sources.values(), _scan(source_of(sys.modules["__main__"]), is_script=True)]
        self._modified = set[str]().union(*(source.modified for source in sources))
        exposed = set[str]().union(*(source.exposed for source in sources))
        namespaces = [vars(module).copy() for module in (*self._modules.values(), sys.modules["__main__"])]
        self._exposed = {id(values[key]) for values in namespaces for key in values if key in exposed}
        self._assigned: dict[str, set[str]] = {}
        dynamic = {name.rpartition(".")[2] for name, source in self._sources.items() if source.is_dynamic}
        for source in sources:
            for owner, name in source.assigned:
                if name != ANY or source.is_dynamic or dynamic & source.imported:
                    self._assigned.setdefault(owner, set()).add(name)
        # A module that is passed to a function has another name there.
        on_any = {name for source in sources for owner, name in source.assigned if owner not in ("", "self")} - {ANY}
        for owner in {owner for source in sources for owner, name in source.assigned if name == ANY}:
            if any(name.rpartition(".")[2] == owner for name in self._modules):
                self._assigned.setdefault(owner, set()).update(on_any)
        imported = set[str]().union(*(source.imported for source in self._sources.values()))
        # Objects such as `sys.path` belong to a library, also if a module has a name for them.
        self._of_libraries = {
            id(value)
            for name, module in sys.modules.copy().items()
            if name.rpartition(".")[2] in imported and type(module) is types.ModuleType
            if name not in self._modules and name != "__main__"
            for value in list(vars(module).values())
            if not is_immutable(value)
        }
        self._pickled: dict[int, tuple[Any, Variable]] = {}  # by id(); the value keeps that from being reused

    def modules(self) -> Iterator[tuple[str, ModuleState]]:
        """Yield the name and state of each module that workers can import."""
        by_value._register_by_value_modules()
        for name, module in self._modules.items():
            if importability.is_by_value(module):
                continue
            short, values = name.rpartition(".")[2], vars(module).copy()
            assigned = {key for owner, key in self._sources[name].assigned if not owner}
            assigned |= self._assigned.get(short, set())
            variables = self._record_all(values, assigned, name, DEPTH_MAX)
            yield name, ModuleState(str(module.__file__), variables, list(assigned - values.keys()))

    def _record_all(self, values: Any, assigned: set[str], module: str, depth: int) -> dict[Any, Variable]:
        variables = {}
        for key, value in list(values.items()):
            if type(key) in PLAIN and not str(key).startswith(("__", "_abc_")):
                with contextlib.suppress(AttributeError, RuntimeError, TypeError):  # a proxy without a target
                    if variable := self._record(key, value, assigned, module, depth):
                        variables[key] = variable
        return variables

    def _record(self, key: Any, value: Any, assigned: set[str], module: str, depth: int) -> Variable | None:
        cls, of_value = type(value), self._assigned.get(key, set()) - {ANY}
        if issubclass(cls, type) and value.__module__ == module and value.__name__ == key and depth:
            # Another metaclass, such as that of an enum or a database model, manages the attributes itself.
            parts = {name: part for name, part in vars(value).items() if cls in (type, abc.ABCMeta) or name in of_value}
            of_value |= self._assigned.get("cls", set()) - {ANY}
            return Variable(0, False, parts=self._record_all(parts, of_value, module, depth - 1))
        if cls is types.FunctionType and value.__name__ == key and of_value & vars(value).keys() and depth:
            return Variable(0, False, parts=self._record_all(vars(value), of_value, module, depth - 1))
        if key not in assigned and id(value) in self._of_libraries:
            return None
        is_code = issubclass(cls, type | types.ModuleType) or hasattr(cls, "__get__")
        if key not in assigned and (is_code or (callable(value) and "__wrapped__" in parts_of(value))):
            is_replaceable = ANY in assigned and cls in (type, types.FunctionType) and value.__name__ != key
            if not is_replaceable:
                return None
        is_assigned = key in assigned or (ANY in assigned and is_immutable(value))
        if id(value) not in self._pickled:
            bytes_max = (
                math.inf if key in assigned or (key in self._modified and cls not in PLAIN) else COMPARED_BYTES_MAX
            )
            data = dumps(value, self.refs, key in assigned, bytes_max)
            if data is None:
                is_split = issubclass(cls, dict | types.SimpleNamespace) or cls.__module__ in self._modules
                parts = parts_of(value) if depth and is_split and len(parts_of(value)) <= PARTS_MAX else {}
                return Variable(id(value), is_assigned, parts=self._record_all(parts, of_value, module, depth - 1))
            identity = 0 if cls in PLAIN else id(value)
            self._pickled[id(value)] = value, Variable(identity, False, self._wrap(data), zlib.crc32(data))
        is_record = cls in (dict, types.SimpleNamespace) or cls.__module__ in self._modules
        is_only_read = depth == DEPTH_MAX and is_record and ANY not in assigned and id(value) not in self._exposed
        is_fixed = is_immutable(value) or (is_only_read and all(map(is_immutable, parts_of(value).values())))
        return self._pickled[id(value)][1]._replace(is_assigned=is_assigned, is_fixed=is_fixed)
