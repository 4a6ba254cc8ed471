"""Examines callables. Plain functions are classified without `inspect`, which is slow to import."""

import functools
from collections.abc import Iterator
from types import CellType, CodeType, FunctionType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import inspect

# Flags of code objects, as documented in `inspect`.
CO_VARARGS = 0x04
CO_VARKEYWORDS = 0x08
CO_GENERATOR = 0x20
CO_COROUTINE = 0x80
CO_ASYNC_GENERATOR = 0x200


def plain_function(target: Any) -> FunctionType | None:
    """Return the Python function that `target` is, or is a `functools.partial` of.

    Return None for any other callable, and if an attribute such as `__signature__` could override the function's code.
    """
    if type(target) is functools.partial and not vars(target):
        target = target.func
    return target if type(target) is FunctionType and not vars(target) else None


def is_generator_function(target: Any) -> bool:
    """Whether calling `target` returns a generator or an asynchronous generator."""
    if function := plain_function(target):
        return bool(function.__code__.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR))
    import inspect

    return inspect.isgeneratorfunction(target) or inspect.isasyncgenfunction(target)


def is_coroutine_function(target: Any) -> bool:
    """Whether calling `target` returns a coroutine."""
    if function := plain_function(target):
        return bool(function.__code__.co_flags & CO_COROUTINE)
    import inspect

    return inspect.iscoroutinefunction(target)


def closure_of(function: FunctionType) -> dict[str, Any]:
    """Return the variables of a function's closure by name, except those that are not assigned yet."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return {name: cell.cell_contents for name, cell in cells if cell != CellType()}


def code_objects(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, and those of the functions and classes inside it at any depth."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from code_objects(constant)


def is_singledispatch(function: FunctionType) -> bool:
    """Return whether `singledispatch` has made this function. A wrapper around one only has its attributes."""
    return function.__globals__.get("__name__") == "functools" and "registry" in vars(function)


def signature_of(function: Any, *, follow_wrapped: bool = True) -> "inspect.Signature":
    """Like `inspect.signature`, which raises NameError if an annotation has a name that only type checkers import."""
    import inspect
    from annotationlib import Format

    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
