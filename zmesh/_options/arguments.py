"""Signatures of functions and methods, so that a call with wrong arguments fails in `.remote()`, not in a worker."""

import functools
import inspect
import types
from collections.abc import Callable
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh.exceptions import ArgumentError

_UNLIMITED = 1 << 31
_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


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
    parameters: tuple[tuple[str, int, bool], ...] = (
        ("args", int(inspect.Parameter.VAR_POSITIONAL), False),
        ("kwargs", int(inspect.Parameter.VAR_KEYWORD), False),
    )

    def check(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Check the arguments of a call.

        Raises:
            ArgumentError: They do not match the signature.
        """
        if mismatch := _mismatch(self.parameters, len(args), *kwargs):
            raise ArgumentError(f"{name}.remote(): {mismatch}")


Takes = CallSignature  # its name in pickles of earlier releases
ANY = CallSignature()  # for functions without a known signature, e.g. of C extensions


def of_function(function: Callable[..., Any]) -> CallSignature:
    """Return the signature of a function. For a decorated function this is the wrapper's signature."""
    cls: Any = type(function)
    if type(cls.__call__) is types.FunctionType and not hasattr(function, "__signature__"):
        return _of_instances(cls)
    try:
        parameters = list(inspect.signature(function, follow_wrapped=False).parameters.values())
    except (TypeError, ValueError):
        return ANY
    return _of(parameters)


@functools.lru_cache(maxsize=64)
def _of_instances(cls: type[Any]) -> CallSignature:
    """Return the signature of a class's instances. Cached, because `inspect` takes as long as a whole task."""
    return of_method(cls, "__call__")


def of_method(cls: type[Any], name: str) -> CallSignature:
    """Return the signature of a method, without `self`."""
    found = inspect.getattr_static(cls, name)
    if isinstance(found, staticmethod):
        return of_function(found.__func__)
    plain = found.__func__ if isinstance(found, classmethod) else found
    if not isinstance(plain, types.FunctionType):
        return ANY
    parameters = list(inspect.signature(plain, follow_wrapped=False).parameters.values())
    return _of(parameters[1:] if parameters and parameters[0].kind in _POSITIONAL else parameters)


def _of(parameters: list[inspect.Parameter]) -> CallSignature:
    empty = inspect.Parameter.empty
    required = [one for one in parameters if one.default is empty]
    positional = [one for one in parameters if one.kind in _POSITIONAL]
    keywords = any(one.kind is inspect.Parameter.KEYWORD_ONLY for one in required)
    max_positional = (
        _UNLIMITED if any(one.kind is inspect.Parameter.VAR_POSITIONAL for one in parameters) else len(positional)
    )
    # A function with required keywords gets an empty range, so that every call is checked in full.
    min_positional = max_positional + 1 if keywords else sum(one.kind in _POSITIONAL for one in required)
    return CallSignature(
        min_positional, max_positional, tuple((one.name, int(one.kind), one.default is not empty) for one in parameters)
    )


@functools.lru_cache(maxsize=1024)
def _mismatch(parameters: tuple[tuple[str, int, bool], ...], positional: int, *keywords: str) -> str:
    """Return why a call with this many positional arguments and these keywords is invalid, or "" if it is valid."""
    try:
        _signature(parameters).bind(*[None] * positional, **dict.fromkeys(keywords))
    except TypeError as error:
        return str(error)
    return ""


@functools.lru_cache(maxsize=1024)
def _signature(parameters: tuple[tuple[str, int, bool], ...]) -> inspect.Signature:
    kind_of: Any = type(inspect.Parameter.VAR_KEYWORD)
    empty = inspect.Parameter.empty
    rebuilt = [inspect.Parameter(name, kind_of(kind), default=None if has else empty) for name, kind, has in parameters]
    return inspect.Signature(rebuilt)
