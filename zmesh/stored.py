"""Format versions and stable names for the pickles that zmesh stores. This module's path is part of those formats.

A stored pickle must open in every later release, wherever the code has moved by then. So it never names an internal
module: it calls `find` with the public path of a class or function, or with an alias from `MODULES`.

Files begin with `HEADER`, which holds the format version. The header consists of pickle opcodes that have no effect, so
`pickle.load` can still read a file that holds a single pickle. Files of format 1 have no header.
"""

import contextlib
import functools
import importlib
import io
import marshal
import operator
import pickle
import re
import sys
import types
from collections.abc import Iterable
from typing import Any

import msgpack

from zmesh._base import pickling
from zmesh._base.formats import check_format
from zmesh._moved import MERGED, current_name, current_path
from zmesh._runtime.program import ray_mode
from zmesh._runtime.values import by_value, foreign_classes, serialization, task_errors, tensors
from zmesh._version import __version__
from zmesh.exceptions import ConfigError, RemoteTraceback, SerializationError, TaskError

FORMAT = 2
# PROTO 5, a string of 11 bytes, POP. Its 16 bytes keep the buffers that follow aligned.
HEADER = b"\x80\x05\x8c\x0bzmesh v%04d0" % FORMAT
_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
_ANY_HEADER = re.compile(rb"\x80\x05\x8c\x0bzmesh v(\d{4})0")
_HAS_CODE = re.compile(rb"cloudpickle")
_MIGRATION = 'convert it with migrate_python, as "Another version of Python" in docs/operations/upgrading.md describes'
UNUSED_CODE = "_memory.<locals>.Memory."  # a class of zmesh that format 1 stores with OptunaSearch, and nothing calls

# {alias: the modules that hold or held its names, newest first}. When names move to another module, add it at the
# front. Never remove an alias: stored pickles name it. For the paths of other modules, see `zmesh._moved`.
MODULES = {
    "code": ("zmesh._runtime.values.by_value",),
    "code-classes": ("zmesh._runtime.values.classes",),
    "code-reducers": ("zmesh._runtime.values.reducers",),
    "code-registrations": ("zmesh._runtime.values.registrations",),
    "code-hints": ("zmesh._base.type_hints",),
    "code-edits": ("zmesh._runtime.values.change_detection",),
    "code-main": ("zmesh._runtime.values.main_module",),
    "code-modules": ("zmesh._runtime.values.modules",),
    "errors": ("zmesh._runtime.values.errors",),
    "task-errors": ("zmesh._runtime.values.task_errors",),
    "folder": ("zmesh._memo.folder",),
    "memo": ("zmesh._memo.calls",),
    "job": ("zmesh._jobs.upgrade", "zmesh._jobs.record"),
    "checkpoint": ("zmesh._runs.checkpoints",),
    "run-result": ("zmesh._runs.results",),
    "run-settings": ("zmesh._runs.settings",),
    "storage": ("zmesh._runs.storage",),
    "tuner": ("zmesh.tune.tuner",),
    "search-space": ("zmesh.tune.search.sample",),
    "searcher": ("zmesh.tune.search.searcher",),
    "random-search": ("zmesh.tune.search.basic_variant",),
    "scheduler": ("zmesh.tune.schedulers.scheduler",),
    "asha": ("zmesh.tune.schedulers.async_hyperband",),
    "hyperband": ("zmesh.tune.schedulers.hyperband",),
    "median-stopping": ("zmesh.tune.schedulers.median_stopping_rule",),
    "pbt": ("zmesh.tune.schedulers.pbt",),
}
_ALIASES = {module: alias for alias, modules in MODULES.items() for module in modules}


def check_header(content: bytes | bytearray | memoryview, what: str) -> int:
    """Check the format of a file, given at least its first bytes, and return the length of its header.

    Raises:
        ConfigError: the file has a newer format.
    """
    match = _ANY_HEADER.match(content)
    if match is None:
        return 0
    check_format(int(match[1]), FORMAT, what)
    return match.end()


# Writing.


def dumps(value: Any, buffer_callback: Any = None) -> bytes:
    """Pickle a value as `pickle.dumps` does, with stable names, after `HEADER`."""
    return _dumps(pickle.Pickler, value, buffer_callback)


def cloud_dumps(value: Any) -> bytes:
    """Pickle a value as `cloudpickle.dumps` does, with stable names, after `HEADER`."""
    from zmesh._base.cloud_pickler import CloudPickler

    return _dumps(CloudPickler, value, None)


def dump_cell(value: Any) -> bytes:
    """Pickle a cell of a dataset, whose table may be stored. Only one with bytecode pays for a version marker."""
    cell = pickling.cloud_dumps(value)
    if b"CodeType" not in cell:
        return cell
    from zmesh._base.cloud_pickler import CloudPickler

    with io.BytesIO() as file:
        _with_stable_names(CloudPickler)(file, 5).dump(value)
        return file.getvalue()


def pack(value: Any, what: str) -> serialization.Packed:
    """Pickle a value as `serialization.pack` does, with stable names. The script's own classes are stored by name.

    Raises:
        SerializationError: the value cannot be pickled, or holds refs, which end with their program.
    """
    known = vars(sys.modules["__main__"])
    with tensors.native_format():
        packed = serialization.pack(value, what, known)
        # No name spans two chunks. The name of cloudpickle indicates bytecode.
        if not packed.refs and any(b"zmesh." in chunk or b"cloudpickle" in chunk for chunk in packed.chunks):
            packed = serialization.pack_with_reducer(value, what, known, _reduce)
    if packed.refs:
        raise SerializationError(
            f"{what}: the value holds an ObjectRef or the handle of an actor, which end with the program, so it "
            "cannot be kept in a file: use the values of the refs",
            what,
        )
    return packed


@ray_mode.durable_pickle()
def _dumps(base: Any, value: Any, buffer_callback: Any) -> bytes:
    with io.BytesIO() as file:
        file.write(HEADER)
        _with_stable_names(base)(file, 5, buffer_callback=buffer_callback).dump(value)
        return file.getvalue()


@functools.cache
def _with_stable_names(base: type[pickle.Pickler]) -> Any:
    inherited = getattr(base, "reducer_override", None)

    def reducer_override(self: pickle.Pickler, value: Any) -> Any:
        reduced = pickling.REDUCERS.get(type(value), _reduce)(value)
        return inherited(self, value) if reduced is NotImplemented and inherited is not None else reduced

    return type("Pickler", (base,), {"reducer_override": reducer_override})


def _reduce(value: Any) -> Any:
    """Return how to store bytecode, a class or function of zmesh, or the error of a task; else NotImplemented."""
    cls = type(value)
    if cls is types.CodeType:
        return code, (_PYTHON, marshal.dumps(value))
    if cls is types.FunctionType or issubclass(cls, type):
        name = stable_name(value)
        return NotImplemented if name is None else (find, (name,))
    if issubclass(cls, TaskError) and cls.__reduce_ex__ is task_errors._reduce_task_error:
        cause = None  # its own reducer would hide a pickle with internal names inside a message
        with contextlib.suppress(Exception):
            cause = by_value.dumps(value.cause, reducer=_reduce)
        details = type(value.cause).__qualname__, str(value), value.function, value.pid, value.traceback_text
        return task_error, (cause, *details)
    return NotImplemented


def stable_name(thing: Any) -> str | None:
    """Return the name for `find` of a class or function in an internal module; None if it needs or has none."""
    module, name = str(thing.__module__), thing.__qualname__
    if not module.startswith("zmesh.") or _attribute(sys.modules.get(module), name) is not thing:
        return None
    if module in _ALIASES:
        return f"{_ALIASES[module]}:{name}"
    while "." in module:
        module = module.rpartition(".")[0]
        package = sys.modules[module]
        if name.partition(".")[0] in getattr(package, "__all__", ()) and _attribute(package, name) is thing:
            return f"{module}:{name}"
    return None


def _attribute(module: types.ModuleType | None, name: str) -> Any:
    try:
        return operator.attrgetter(name)(module)
    except AttributeError:
        return None


# Reading. Stored pickles call `find`, `code` and `task_error`, so their signatures are fixed.


def find(stable: str) -> Any:
    """Return the class or function with a stable name, such as "zmesh.train:ScalingConfig" or "tuner:TuneConfig".

    Raises:
        AttributeError: this release has no such name.
    """
    place, _, name = stable.partition(":")
    for old_module in MODULES.get(place, (place,)):
        module, qualified_name = current_name(old_module, name)
        try:
            found = _attribute(importlib.import_module(module), qualified_name)
        except ModuleNotFoundError as error:
            if not f"{module}.".startswith(f"{error.name}."):
                raise  # the module exists, but needs a package that is not installed
        else:
            if found is not None:
                return found
    raise AttributeError(f"the stored value needs {stable}, which zmesh {__version__} does not have: upgrade zmesh")


def code(python: str, marshalled: bytes) -> types.CodeType:
    """Rebuild the bytecode of a function that was stored by value.

    Raises:
        ConfigError: Another minor version of Python compiled it. Running it would crash the interpreter.
    """
    if python != _PYTHON:
        raise ConfigError(
            f"the stored value contains a function that Python {python} compiled, which Python {_PYTHON} cannot run: "
            f"{_MIGRATION}"
        )
    found: types.CodeType = marshal.loads(marshalled)
    return found


def task_error(
    pickled_cause: bytes | None, class_name: str, text: str, function: str, pid: int, traceback_text: str
) -> BaseException:
    """Rebuild the error of a task. If its original class cannot be loaded, the result is a plain TaskError."""
    cause = task_errors._loaded_error(pickled_cause and _nested(pickled_cause))
    error = task_errors._task_error(cause, class_name, text, function, pid, traceback_text)
    object.__setattr__(error, "__cause__", RemoteTraceback(traceback_text))
    return error


def loads(stream: bytes | memoryview, buffers: Iterable[Any] | None = None, what: str = "a stored value") -> Any:
    """Unpickle a stored value, which `what` names in errors. Runs user code.

    Raises:
        ConfigError: it has a newer format.
    """
    check_header(stream, what)
    return _Unpickler(io.BytesIO(stream), buffers=buffers).load()


def load_cell(cell: bytes | memoryview) -> Any:
    """Unpickle a cell of a dataset. Runs user code.

    Raises:
        ConfigError: It holds the bytecode of another Python.
    """
    if not _HAS_CODE.search(cell):
        with contextlib.suppress(AttributeError, ModuleNotFoundError):  # it names code of zmesh that has moved
            return foreign_classes.cloud_loads(cell)
    return _Unpickler(io.BytesIO(cell)).load()


def unpack(content: memoryview) -> Any:
    """Return the value of which `content` holds the `serialization.inline_parts`. Its arrays are writable views."""
    if content[0] == pickle.PROTO[0]:
        return loads(content)
    stream, buffers, had_read_only = serialization.split_packed(content, serialization.INLINE_ALIGN)
    if not had_read_only:
        return loads(stream, buffers)
    import numpy

    return _ThawingUnpickler(io.BytesIO(stream), buffers=map(numpy.asarray, buffers)).load()


class _Unpickler(foreign_classes.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        """Follow the old paths and names of zmesh to where they are today."""
        module, name = current_name(module, name)
        if merged := MERGED.get(f"{module}:{name}"):
            function, argument = merged
            return functools.partial(find(function), argument)
        if name == "subimport" and module.startswith("cloudpickle."):
            return _import_module
        if name == "_builtin_type" and module.startswith("cloudpickle."):
            return lambda kind: _code_without_version if kind == "CodeType" else getattr(types, kind)
        if module in _ALIASES:
            return _NESTED_LOADERS.get((_ALIASES[module], name)) or find(f"{_ALIASES[module]}:{name}")
        return super().find_class(module, name)


class _ThawingUnpickler(_Unpickler, serialization._Thawing):
    pass


def _is_of_this_python(instructions: bytes) -> bool:
    """Opcodes differ between minor versions of Python, so foreign code does not decode as a function."""
    import dis

    names, at = [], 0
    while at < len(instructions):
        names.append(name := dis.opname[instructions[at]])
        start, at = at + 2, at + 2 + 2 * vars(dis)["_inline_cache_entries"].get(name, 0)
        if name not in dis.opmap or name.startswith(("CACHE", "INSTRUMENTED")) or any(instructions[start:at]):
            return False
    return "RESUME" in names and names[-1].startswith(("RETURN_VALUE", "RERAISE", "RAISE_VARARGS", "JUMP"))


def _code_without_version(*fields: Any) -> types.CodeType:
    """Rebuild the bytecode of format 1 or of a cell of 0.5.0, which may be that of any Python, from its fields."""
    if _is_of_this_python(fields[6]):
        return types.CodeType(*fields)
    name, free_variables = fields[12], fields[16]
    if not name.startswith(UNUSED_CODE):
        raise ConfigError(f"the stored value contains the function {name}, from another Python: {_MIGRATION}")
    return (lambda: None).__code__.replace(co_freevars=free_variables)


def _import_module(name: str) -> types.ModuleType:
    """Import a module that was pickled with a function.

    cloudpickle includes each submodule that is named like an attribute in the function's code, such as `zmesh.local`
    for `settings.local`. So a module of zmesh that no longer exists is replaced by an empty one.
    """
    path = current_path(name)
    try:
        return importlib.import_module(path)
    except ModuleNotFoundError as error:
        if not str(error.name).startswith("zmesh."):
            raise
        return types.ModuleType(name)


def _nested(pickled: bytes) -> bytes:
    """Wrap a pickle inside a stored value, so that `pickle.loads` passes it to `loads`."""
    return pickle.dumps(pickling.Call(loads, pickled))


def _unpack_error(blob: bytes) -> BaseException:
    *details, cause = msgpack.unpackb(blob)
    return task_errors.unpack_error(msgpack.packb([*details, cause and _nested(cause)]))


def _open_definition(digest: bytes, blob: bytes, name: str) -> Any:
    return by_value._open(digest, _nested(blob), name)


# {(alias, name): its replacement}, for the functions to which format 1 passes another pickle.
_NESTED_LOADERS = {("task-errors", "unpack_error"): _unpack_error, ("code", "_open"): _open_definition}
