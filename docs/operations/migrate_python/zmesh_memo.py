"""Pairs the `memo=` results of two runs of one program, in the old environment and in the new one.

Both runs have the same source, so a call can be named by its values and by where its functions are defined. In the
first run, each call records that name with the file that zmesh has chosen for it. In the second, a call that is
not cached loads that file instead of running, and zmesh stores the value under the new key.

Every process of both runs imports this module, with zmesh 0.5.0 or later.
"""

import copy
import enum
import functools
import importlib.util
import inspect
import io
import json
import os
import pathlib
import pickle
import re
import sys
import threading
import types
from collections.abc import Callable
from typing import Any

import numpy
from zmesh_bytecode import key_in

import zmesh
from zmesh._base.user_modules import is_user_file
from zmesh._memo import calls
from zmesh._memo.folder import Folder

_last = threading.local()  # its `file` is the one that this thread has last read or written


def install(records: str, old_python: str, sources: list[str]) -> None:
    """Replace methods of zmesh. Without `old_python`, this is the first run."""
    call, run = calls.Memo.call, calls.Memo.__call__

    def call_now(*arguments: Any) -> Any:
        ref = call(*arguments)
        ref.binary()  # a result is otherwise left unread until it is needed
        return ref

    def run_and_record(memo: Any, request: Any, /, *args: Any, **kwargs: Any) -> Any:
        version = memo._versioned[1] if hasattr(memo, "_versioned") else memo._version
        name = _digest((memo._folder.path, memo._place, memo._function, version, memo._names(args, kwargs)))
        record = pathlib.Path(records, name)
        value = run(_loading(memo, record) if old_python else memo, request, *args, **kwargs)
        folder = memo._folder
        details = [folder.describe(_last.file), _last.file, folder.path, _last.was_written]
        _write(record.with_suffix(".new" if old_python else ".old"), details)
        return value

    calls.Memo.call, calls.Memo.__call__ = call_now, run_and_record
    calls.Memo._load_or_run = lambda memo, session, file, submit: submit()  # only a worker has all the values
    Folder.read, Folder.write = _noting_file(Folder.read), _noting_file(Folder.write)
    if old_python:
        _convert_on_load(old_python, sources)


def _convert_on_load(old_python: str, sources: list[str]) -> None:
    """Convert the bytecode of any stored value that this process loads: a result, but also that of a `Store`."""
    from zmesh_pickles import Migration

    from zmesh import stored

    def initialize(unpickler: Any, file: io.BytesIO, buffers: Any = None) -> None:
        buffers = [*(buffers or ())]
        converted = Migration(old_python, sources).stream(file.getvalue(), [*map(memoryview, buffers)])
        pickle.Unpickler.__init__(unpickler, io.BytesIO(converted), buffers=buffers)

    stored._Unpickler.__init__ = initialize


def _noting_file(method: Callable[..., Any]) -> Callable[..., Any]:
    def noting(folder: Any, name: str, *args: Any, **kwargs: Any) -> Any:
        try:
            return method(folder, name, *args, **kwargs)
        finally:
            _last.file, _last.was_written = name, method.__name__ == "write"

    return noting


def _loading(memo: Any, record: pathlib.Path) -> Any:
    """Return a copy of a Memo that loads the result of the first run, if there is one, in place of computing it."""
    if not record.with_suffix(".old").exists():
        return memo
    name, file, _, was_computed = json.loads(record.with_suffix(".old").read_text())
    if was_computed:  # it may have asked for other results, which this run must ask for too
        return memo

    @functools.wraps(memo._function)
    def load(*args: Any, **kwargs: Any) -> Any:
        problem = "it is missing or damaged"
        try:
            if name in _carried_before(record.parent):
                problem = "it has been carried over before, and the code has changed or the copy has gone since"
            elif (found := memo._folder.read(file)) is not None:
                return found[0]
        except Exception as error:  # unpickling runs the user's code
            problem = f"{type(error).__name__}: {error}"
        _write(record.with_suffix(".problem"), problem)
        return memo._function(*args, **kwargs)

    loading = copy.copy(memo)
    loading._function = load
    return loading


@functools.cache
def _carried_before(records: pathlib.Path) -> frozenset[str]:
    return frozenset(json.loads((records / "carried").read_text()))


def _write(path: pathlib.Path, value: Any) -> None:
    partial = path.with_suffix(f".{os.getpid()}-{threading.get_ident()}")
    partial.write_text(json.dumps(value))
    partial.replace(path)


def _digest(value: Any) -> str:
    """Return a digest that does not depend on the version of Python. 0.5.0 appends those of earlier releases."""
    return str(_portable_digests().digest(value, lambda ref: _digest(zmesh.get(ref)))).partition("\0")[0]


@functools.cache
def _portable_digests() -> Any:
    """Return a second instance of zmesh's module for digests, which leaves out all that Python itself determines."""
    spec: Any = importlib.util.find_spec("zmesh._memo.digests")
    spec = importlib.util.spec_from_file_location("zmesh_portable_digests", spec.origin)
    digests: Any = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = digests
    spec.loader.exec_module(digests)

    class Hasher(digests._Hasher):
        def _substitute(self, value: Any) -> Any:
            if isinstance(value, pathlib.PurePath):
                return "path", type(value).__name__, str(value)
            if isinstance(value, enum.Enum):
                return "member", type(value), value.name, value.value
            if isinstance(value, numpy.dtype):
                return "dtype", repr(value)
            return super()._substitute(value)

        def _of_function(self, function: types.FunctionType) -> Any:
            kind, module, name, instructions, given, used = super()._of_function(function)
            return kind, module, name, _definition_of(function) or instructions, given, used

        def _of_class(self, cls: type) -> Any:
            body = {name: value for name, value in vars(cls).items() if _is_written_by_user(name, value)}
            return "class", cls.__module__, cls.__qualname__, cls.__bases__, self._attributes(body)

    digests._Hasher = Hasher
    digests.rest_of_function = lambda function: {}  # 0.5.0 lacks it, and both runs have the same source
    if imported_code := getattr(digests, "imported_code", None):
        digests.imported_code = lambda *args, **kwargs: dict.fromkeys(imported_code(*args, **kwargs))
    return digests


def _definition_of(function: types.FunctionType) -> Any:
    """Return where a function is defined, or None if it has no source."""
    code = function.__code__
    path = code.co_filename
    if path.startswith("<frozen ") or (not path.startswith("<") and not is_user_file(path)):
        return "library", os.path.basename(path), code.co_qualname, code.co_name == "<lambda>" and code.co_firstlineno
    key = key_in(path, code)
    return key and (os.path.realpath(path), *key)


def _is_written_by_user(name: str, value: Any) -> bool:
    """Return whether an attribute of a class is not one of those that Python, dataclasses, enums and so on generate."""
    function = value.fget if isinstance(value, property) else getattr(value, "__func__", value)
    if not name.startswith("_"):
        return type(value).__name__ != "_tuplegetter"
    if isinstance(function, types.FunctionType) and not name.startswith("__annotate"):
        path = getattr(inspect.unwrap(function), "__code__", function.__code__).co_filename
        return not path.startswith("<") and is_user_file(path)
    return not re.fullmatch(r"_.*_|_abc_impl", name)
