"""The signatures of functions and methods. A call with wrong arguments fails at `.remote()`, not later in a worker."""

import functools
import inspect
import types
from collections.abc import Callable
from typing import Any

from zmesh._dataclass import dataclass
from zmesh.exceptions import ArgumentError

_MANY = 1 << 31
_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


@dataclass(slots=True, frozen=True)
class Takes:
    """The arguments that a function takes. It travels with handles of actors.

    Attributes:
        least, most: a call with so many positional arguments and no keywords is valid; such calls need no other check.
        parameters: (name, kind, whether it has a default) of each parameter.
    """

    least: int = 0
    most: int = _MANY
    parameters: tuple[tuple[str, int, bool], ...] = (
        ("args", int(inspect.Parameter.VAR_POSITIONAL), False),
        ("kwargs", int(inspect.Parameter.VAR_KEYWORD), False),
    )

    def check(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Check the arguments of a call.

        Raises:
            ArgumentError: the function does not take them.
        """
        try:
            _signature(self.parameters).bind(*args, **kwargs)
        except TypeError as error:
            raise ArgumentError(f"{name}.remote(): {error}") from None


ANY = Takes()  # for functions without a known signature, e.g. of C extensions


def of_function(function: Callable[..., Any]) -> Takes:
    """Return the arguments of a function. A decorated function takes those of its wrapper."""
    cls: Any = type(function)
    if type(cls.__call__) is types.FunctionType and not hasattr(function, "__signature__"):
        return _of_instances(cls)
    try:
        parameters = list(inspect.signature(function, follow_wrapped=False).parameters.values())
    except (TypeError, ValueError):
        return ANY
    return _of(parameters)


@functools.lru_cache(maxsize=64)
def _of_instances(cls: type[Any]) -> Takes:
    """Return the arguments of the objects of a class. `inspect` would take as long for each as a task does."""
    return of_method(cls, "__call__")


def of_method(cls: type[Any], name: str) -> Takes:
    """Return the arguments of a method, without `self`."""
    found = inspect.getattr_static(cls, name)
    if isinstance(found, staticmethod):
        return of_function(found.__func__)
    plain = found.__func__ if isinstance(found, classmethod) else found
    if not isinstance(plain, types.FunctionType):
        return ANY
    parameters = list(inspect.signature(plain, follow_wrapped=False).parameters.values())
    return _of(parameters[1:] if parameters and parameters[0].kind in _POSITIONAL else parameters)


def _of(parameters: list[inspect.Parameter]) -> Takes:
    empty = inspect.Parameter.empty
    needed = [one for one in parameters if one.default is empty]
    positional = [one for one in parameters if one.kind in _POSITIONAL]
    keywords = any(one.kind is inspect.Parameter.KEYWORD_ONLY for one in needed)
    most = _MANY if any(one.kind is inspect.Parameter.VAR_POSITIONAL for one in parameters) else len(positional)
    # A function with required keywords gets an empty range, so that every call is checked in full.
    least = most + 1 if keywords else sum(one.kind in _POSITIONAL for one in needed)
    return Takes(least, most, tuple((one.name, int(one.kind), one.default is not empty) for one in parameters))


@functools.lru_cache(maxsize=1024)
def _signature(parameters: tuple[tuple[str, int, bool], ...]) -> inspect.Signature:
    kind_of: Any = type(inspect.Parameter.VAR_KEYWORD)
    empty = inspect.Parameter.empty
    made = [inspect.Parameter(name, kind_of(kind), default=None if has else empty) for name, kind, has in parameters]
    return inspect.Signature(made)
