"""Finds the source of stored bytecode under the Python that compiled it, and compiles that under the current one.

The old Python runs this file as a script, so it uses only the standard library.
"""

import collections
import contextlib
import dataclasses
import functools
import itertools
import marshal
import pickle
import subprocess
import sys
import types
import typing
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"

# Identifies a function of a file under any Python: (name, line, index among those with that name and line, their count)
Key = tuple[str, int, int, int]
# {"marshalled": bytes, "python": version}, or in format 1 {"fields": the arguments of CodeType}
StoredCode = dict[str, Any]
# The names of a named tuple's fields, or {name: (kind, arguments of `dataclasses.field`)} of a dataclass
Fields = tuple[str, ...] | dict[str, tuple[str, dict[str, Any]]]

_ANNOTATIONS = {"_FIELD": int, "_FIELD_INITVAR": dataclasses.InitVar, "_FIELD_CLASSVAR": typing.ClassVar}


class NotMigratedError(Exception):
    """Something cannot be carried over. The message says what, and why."""


def recompile(stored: StoredCode, sources: Sequence[str], classes: list[Fields], old_python: str) -> types.CodeType:
    """Return the same function for this Python.

    Args:
        sources: Files that may define it, besides the one that it names.
        classes: Those for which the standard library may have generated it.

    Raises:
        NotMigratedError: No file compiles to the stored code under the old Python.
    """
    answer = _ask(old_python, pickle.dumps((stored, [*sources], classes), 4))
    if isinstance(answer, str):
        raise NotMigratedError(answer)
    path, source, key, interface = answer
    code = functions_in(path, source).get(key)
    if code is None or _interface(code) != interface:
        raise NotMigratedError(f"Python {PYTHON} compiles {key[0]} in {path}, line {key[1]}, to another structure")
    return code


@functools.cache
def _ask(old_python: str, question: bytes) -> Any:
    done = subprocess.run([old_python, "-I", __file__], input=question, capture_output=True, check=False)
    if done.returncode:
        return f"{old_python} cannot read a function, so another Python has stored it"
    return pickle.loads(done.stdout)


def _answer(stored: StoredCode, sources: list[str], classes: list[Fields]) -> Any:
    """Under the old Python, return (path, generated source, key, interface) of stored code, or else why it has none."""
    if stored.get("python", PYTHON) != PYTHON:
        return f"Python {stored['python']} has stored a function, but the given Python is {PYTHON}"
    code = _rebuild(stored)
    paths = [path for path in dict.fromkeys([code.co_filename, *sources]) if not path.startswith("<")]
    for path in paths:
        if (key := key_in(path, code)) is not None:
            return path, None, key, _interface(code)
    for source in _generated_sources(classes):
        if (key := key_in(code.co_filename, code, source)) is not None:
            return code.co_filename, source, key, _interface(code)
    return f"the source of {code.co_qualname} is not in {', '.join(paths) or 'any file'}: name its file with --source"


def _generated_sources(classes: list[Fields]) -> list[bytes]:
    """Define classes with the same fields, in every variant, and return what the standard library compiles for them."""
    sources: list[bytes] = []
    sys.addaudithook(lambda event, arguments: sources.append(arguments[0]) if event == "compile" else None)
    for fields in classes:
        if isinstance(fields, tuple):
            collections.namedtuple("Twin", fields, rename=True)
            continue
        for init, frozen, slots, has_post_init in itertools.product((True, False), repeat=4):
            made = [
                (name, _ANNOTATIONS[kind], dataclasses.field(**options)) for name, (kind, options) in fields.items()
            ]
            body = {"__post_init__": None} if has_post_init else {}
            with contextlib.suppress(TypeError):  # these fields do not permit the variant
                dataclasses.make_dataclass(
                    "Twin", made, namespace=body, init=init, order=True, unsafe_hash=True, frozen=frozen, slots=slots
                )
    return [source for source in dict.fromkeys(sources) if isinstance(source, bytes)]


def _rebuild(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(map(_rebuild, value))
    if not isinstance(value, dict):
        return value
    return marshal.loads(value["marshalled"]) if "marshalled" in value else types.CodeType(*_rebuild(value["fields"]))


def key_in(path: str, code: types.CodeType, source: bytes | None = None) -> Key | None:
    """Return the key of the function in a file that compiles to this code, wherever in the file it is now."""
    wanted, functions = _instructions(code), functions_in(path, source).items()
    return next((key for key, other in functions if key[0] == code.co_name and _instructions(other) == wanted), None)


@functools.cache
def functions_in(path: str, source: bytes | None = None) -> dict[Key, types.CodeType]:
    """Compile a file or source without running it, and return its functions. What cannot be compiled has none."""
    try:
        with warnings.catch_warnings(action="ignore"):
            pending = [compile(source or Path(path).read_bytes(), path, "exec", dont_inherit=True)]
    except (OSError, SyntaxError, ValueError):
        return {}
    by_line: dict[tuple[str, int], list[types.CodeType]] = {}
    for code in pending:
        by_line.setdefault((code.co_name, code.co_firstlineno), []).append(code)
        pending += [constant for constant in code.co_consts if isinstance(constant, types.CodeType)]
    return {
        (name, line, index, len(codes)): code
        for (name, line), codes in sorted(by_line.items())
        for index, code in enumerate(sorted(codes, key=_start))
    }


def _start(code: types.CodeType) -> tuple[int, int]:
    """Return where the body begins, which orders the lambdas of one line."""
    starts = [(line, column) for line, _, column, end in code.co_positions() if line and column is not None and end]
    return min(starts, default=(0, 0))


def _interface(code: types.CodeType) -> tuple[Any, ...]:
    """Return what must fit the defaults and the closure that are stored beside the code."""
    return code.co_varnames[: code.co_argcount + code.co_kwonlyargcount], code.co_freevars


def _instructions(value: Any) -> Any:
    """Return all that determines the behaviour of code, or of one of its constants."""
    if isinstance(value, types.CodeType):
        names = value.co_names, value.co_varnames, value.co_freevars, value.co_cellvars
        arguments = value.co_argcount, value.co_posonlyargcount, value.co_kwonlyargcount
        return value.co_code, value.co_exceptiontable, value.co_flags, names, arguments, _instructions(value.co_consts)
    if isinstance(value, tuple):
        return tuple(map(_instructions, value))
    return frozenset(map(_instructions, value)) if isinstance(value, frozenset) else repr(value)


if __name__ == "__main__":
    pickle.dump(_answer(*pickle.load(sys.stdin.buffer)), sys.stdout.buffer, 4)
