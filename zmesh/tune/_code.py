"""Fingerprints the code of a trainable, so that an experiment can warn if it resumes with other code.

The fingerprint covers the user's function or class, and the functions and classes of the same module that it names.
It ignores comments, line numbers and the values of variables, which may differ between runs for good reasons. It is
made of bytecode, so only fingerprints from one version of Python are comparable.
"""

import contextlib
import functools
import types
from collections.abc import Iterator
from typing import Any

from zmesh._base.fingerprints import Fingerprinter


def code_fingerprint(trainable: Any) -> str:
    """Return the fingerprint of a function, a class or a callable instance."""
    pending, visited, codes = [trainable], {}, []
    while pending:
        value = pending.pop()
        if id(value) not in visited:
            visited[id(value)] = value
            if isinstance(value, types.FunctionType) and not _is_zmesh(value):
                codes.append(value.__code__)
            pending += _parts(value)
    return Fingerprinter()(codes)


def _is_zmesh(value: Any) -> bool:
    return str(value.__module__).partition(".")[0] == "zmesh"


def _parts(value: Any) -> list[Any]:
    """Return the objects whose code runs when a value is called."""
    if isinstance(value, functools.partial):
        return [value.func]
    if isinstance(value, types.MethodType | staticmethod | classmethod):
        return [value.__func__]
    if isinstance(value, type):
        members = (item for cls in value.__mro__ if not _is_zmesh(cls) for item in sorted(vars(cls).items()))
        return [member for _, member in members if isinstance(member, types.FunctionType | staticmethod | classmethod)]
    if not isinstance(value, types.FunctionType):
        return [type(value), *filter(_is_code, getattr(value, "__dict__", {}).values())]  # such as a trainer's function
    named = [value.__globals__.get(name) for name in _names(value.__code__)]
    parts = [part for part in named if _is_code(part) and part.__module__ == value.__module__ and not _is_zmesh(part)]
    for cell in value.__closure__ or ():  # a wrapper holds what it wraps there
        with contextlib.suppress(ValueError):  # it is empty
            if _is_zmesh(value) or _is_code(cell.cell_contents):
                parts.append(cell.cell_contents)
    return parts


def _is_code(value: Any) -> bool:
    return isinstance(value, types.FunctionType | types.MethodType | functools.partial | type)


def _names(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _names(constant)
