"""Signatures of functions and methods, so that a call with wrong arguments fails in `.remote()`, not in a worker."""

import functools
import types
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zmesh._base.dataclass import dataclass
from zmesh._base.functions import CO_VARARGS, CO_VARKEYWORDS, plain_function, signature_of
from zmesh.exceptions import ArgumentError

if TYPE_CHECKING:  # it is slow to import, and valid positional calls of plain functions do not need it
    import inspect

_UNLIMITED = 1 << 31
# The values of `inspect.Parameter.kind`.
_POSITIONAL_ONLY, _POSITIONAL_OR_KEYWORD, _VAR_POSITIONAL, _KEYWORD_ONLY, _VAR_KEYWORD = range(5)
_POSITIONAL = (_POSITIONAL_ONLY, _POSITIONAL_OR_KEYWORD)

Parameter = tuple[str, int, bool]  # (name, kind, whether it has a default)


@dataclass(slots=True, frozen=True)
class CallSignature:
    """A compact, picklable signature. It is sent with actor handles.

    A call without keywords whose number of arguments is within the two bounds is valid and needs no further check.

    Attributes:
        min_positional: The minimum number of positional arguments.
        max_positional: The maximum number of positional arguments.
        parameters: (name, kind, whether it has a default) for each parameter.
    """

    min_positional: int = 0
    max_positional: int = _UNLIMITED
    parameters: tuple[Parameter, ...] = (("args", _VAR_POSITIONAL, False), ("kwargs", _VAR_KEYWORD, False))

    def check(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Check the arguments of a call.

        Raises:
            ArgumentError: They do not match the signature.
        """
        if mismatch := _mismatch(self.parameters, len(args), *kwargs):
            raise ArgumentError(f"{name}.remote(): {mismatch}")


ANY = CallSignature()  # for functions without a known signature, e.g. of C extensions


def of_function(function: Callable[..., Any]) -> CallSignature:
    """Return the signature of a function. For a decorated function this is the wrapper's signature."""
    cls: Any = type(function)
    if type(cls.__call__) is types.FunctionType and not hasattr(function, "__signature__"):
        return _of_instances(cls)
    try:
        return _of(_parameters(function))
    except TypeError, ValueError:
        return ANY


@functools.lru_cache(maxsize=64)
def _of_instances(cls: type[Any]) -> CallSignature:
    """Return the signature of a class's instances. Cached, because `inspect` takes as long as a whole task."""
    return of_method(cls, "__call__")


def of_method(cls: type[Any], name: str) -> CallSignature:
    """Return the signature of a method, without `self`."""
    import inspect

    found = inspect.getattr_static(cls, name)
    if isinstance(found, staticmethod):
        return of_function(found.__func__)
    plain = found.__func__ if isinstance(found, classmethod) else found
    if not isinstance(plain, types.FunctionType):
        return ANY
    parameters = _parameters(plain)
    return _of(parameters[1:] if parameters and parameters[0][1] in _POSITIONAL else parameters)


def _parameters(function: Callable[..., Any]) -> list[Parameter]:
    """Return the parameters that `inspect.signature` reports, and raise what it raises."""
    if plain := plain_function(function):
        parameters = _parameters_from_code(plain)
        if not isinstance(function, functools.partial):
            return parameters
        has_gaps = any(arg is functools.Placeholder for arg in function.args)
        if not function.keywords and not has_gaps and len(function.args) <= plain.__code__.co_argcount:
            return parameters[len(function.args) :]
    signature = signature_of(function, follow_wrapped=False)
    return [(one.name, int(one.kind), one.default is not one.empty) for one in signature.parameters.values()]


def _parameters_from_code(function: types.FunctionType) -> list[Parameter]:
    code = function.__code__
    names = iter(code.co_varnames)  # positional parameters, keyword-only parameters, *args, **kwargs
    positional_only = code.co_posonlyargcount
    required = code.co_argcount - len(function.__defaults__ or ())
    parameters = [
        (
            next(names),
            _POSITIONAL_ONLY if index < positional_only else _POSITIONAL_OR_KEYWORD,
            index >= required,
        )
        for index in range(code.co_argcount)
    ]
    keywords = [next(names) for _ in range(code.co_kwonlyargcount)]
    if code.co_flags & CO_VARARGS:
        parameters.append((next(names), _VAR_POSITIONAL, False))
    parameters += [(name, _KEYWORD_ONLY, name in (function.__kwdefaults__ or ())) for name in keywords]
    if code.co_flags & CO_VARKEYWORDS:
        parameters.append((next(names), _VAR_KEYWORD, False))
    return parameters


def _of(parameters: list[Parameter]) -> CallSignature:
    kinds = [kind for _, kind, _ in parameters]
    required = [kind for _, kind, has_default in parameters if not has_default]
    max_positional = _UNLIMITED if _VAR_POSITIONAL in kinds else sum(kind in _POSITIONAL for kind in kinds)
    # A function with required keywords gets an empty range, so that every call is checked in full.
    min_positional = max_positional + 1 if _KEYWORD_ONLY in required else sum(kind in _POSITIONAL for kind in required)
    return CallSignature(min_positional, max_positional, tuple(parameters))


@functools.lru_cache(maxsize=1024)
def _mismatch(parameters: tuple[Parameter, ...], positional: int, *keywords: str) -> str:
    """Return why a call with this many positional arguments and these keywords is invalid, or "" if it is valid."""
    try:
        _signature(parameters).bind(*[None] * positional, **dict.fromkeys(keywords))
    except TypeError as error:
        return str(error)
    return ""


@functools.lru_cache(maxsize=1024)
def _signature(parameters: tuple[Parameter, ...]) -> "inspect.Signature":
    import inspect

    kind_of: Any = type(inspect.Parameter.VAR_KEYWORD)
    empty = inspect.Parameter.empty
    rebuilt = [inspect.Parameter(name, kind_of(kind), default=None if has else empty) for name, kind, has in parameters]
    return inspect.Signature(rebuilt)
