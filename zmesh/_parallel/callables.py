"""Captures a callable when it is submitted to an Executor, and restores it in the worker for each call.

A callable has two parts. Its *code* consists of the script's functions and classes, with the global variables that they
use. The code is sent again only after it changes, and a worker loads it once. The *rest*, such
as the instance of a bound method or the arguments of a partial, is pickled at every submission and unpickled for every
call, as in ProcessPoolExecutor.
"""

import functools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from zmesh._base.user_modules import is_zmesh_module
from zmesh._parallel import members
from zmesh._runtime.values import shared_arrays
from zmesh._runtime.values.snapshots import is_constant

CODES_MAX = 32  # maximum number of functions whose code an executor caches
_SERIES_MARK = "_zmesh_series"


class Pickled(NamedTuple):
    """A pickle and the refs inside it, which it keeps alive."""

    data: bytes
    refs: list[Any]


Rest = Pickled | Callable[..., Any] | None


class Captured:
    """A snapshot of a callable, taken when it was submitted.

    Attributes:
        code: The functions and classes in the form that the workers load, or None if the callable needs none.
        rest: The callable without its code, or None if it is a function or class within the code. In local mode this is
            the callable itself, which then shares its variables with the program.
        error: The exception raised while pickling it, if any.
        variables: Those of its code.
        is_checked: Whether it has passed `local_proxies.check`.
        name: That of the user's function, for monitoring.
    """

    __slots__ = ("code", "error", "is_checked", "name", "rest", "variables")

    def __init__(self, code: Any, rest: Rest, error: BaseException | None = None) -> None:
        self.code = code
        self.rest = rest
        self.error = error
        self.name, self.is_checked = "call", False
        self.variables: Any = None

    def for_arguments(self, args: Any, kwargs: dict[str, Any]) -> tuple["Captured", Any, dict[str, Any]]:
        """Return the callable and the arguments to send for a call."""
        return self, args, kwargs

    def has_members_in(self, items: list[Any]) -> bool:
        """Return whether some items are parts of the callable, and would be sent as such."""
        return False

    def for_inputs(self, *iterables: Iterable[Any]) -> "Captured":
        """Prepare for the items of a map. A generator among its inputs may change the callable between them."""
        return self


class _WithMembers(Captured):
    """A callable that arguments may be part of; see members.py. It keeps the callable alive, so it is not cached."""

    def __init__(
        self, plain: Captured, function: Callable[..., Any], instances: list[Any], capturer: "Capturer"
    ) -> None:
        super().__init__(plain.code, plain.rest)
        self.variables, self.name, self.is_checked = plain.variables, plain.name, plain.is_checked
        self._plain, self._capturer = plain, capturer
        self._members, self._may_change = members.Members(instances, capturer.split), False
        self._caller: Any = functools.partial(members.call_with_members, function, instances)
        self._captured: Captured | None = None

    def for_arguments(self, args: Any, kwargs: dict[str, Any]) -> tuple[Captured, Any, dict[str, Any]]:
        indexed = self._members.with_indices(given := (args, kwargs))
        if indexed is not given and (self._captured is None or self._may_change):
            current = self._capturer.capture(self._caller)
            self._captured = self._captured or current
            if current.rest != self._captured.rest:  # only a copy of the argument has its current state
                return self._plain, args, kwargs
        args, kwargs = indexed
        return self._captured or self._plain, args, kwargs

    def has_members_in(self, items: list[Any]) -> bool:
        return self._members.with_indices(items) is not items

    def for_inputs(self, *iterables: Iterable[Any]) -> Captured:
        self._may_change = any(map(members.may_change_members, iterables))
        return self


class Capturer:
    """Captures the callables of one executor. Each kind of workers has a subclass. Thread-safe."""

    def __init__(self) -> None:
        self._last = Captured(None, None)  # the last callable with a `rest`
        self._last_caller = Captured(None, None)  # likewise, for the calls that have members as arguments

    def capture(self, function: Callable[..., Any]) -> Captured:
        """Return a snapshot of a callable: the previous object if nothing has changed. Runs user code."""
        raise NotImplementedError

    def split(self, value: Any, name: str) -> tuple[Pickled, list[Any], list[Any]]:
        """Pickle a value without its code. Also return the parts of that, and the instances of the user's classes."""
        raise NotImplementedError

    def clear(self) -> None:
        """Release the callables."""
        self._last = self._last_caller = Captured(None, None)

    def _with_rest(
        self, function: Callable[..., Any], code: Any, variables: Any, rest: Pickled, instances: list[Any]
    ) -> Captured:
        """Return the snapshot of a callable that has been split."""
        is_caller = type(function) is functools.partial and function.func is members.call_with_members
        captured = self._last_caller if is_caller else self._last
        if captured.code is not code or not isinstance(captured.rest, Pickled) or captured.rest.data != rest.data:
            captured = Captured(code, rest)
            captured.name, captured.variables = name_of(function), variables
        if is_caller:
            self._last_caller = captured
            return captured
        self._last = captured
        return _WithMembers(captured, function, instances, self) if instances else captured


def name_of(function: Any) -> str:
    """Return the name of the function that a callable calls in the end, also through zmesh's own wrappers."""
    while type(function) is functools.partial:
        is_wrapper = is_zmesh_module(str(getattr(function.func, "__module__", "")))
        function = next(filter(callable, function.args), function.func) if is_wrapper else function.func
    return str(getattr(function, "__qualname__", type(function).__qualname__))


def keep_for_series(function: "functools.partial[Any]") -> Callable[..., Any]:
    """Mark a callable whose consecutive calls share one copy of it, as long as their first arguments are equal."""
    vars(function)[_SERIES_MARK] = True
    return function


class Restorer:
    """Holds the callable that a worker received last, and restores it for each call.

    Args:
        load: Unpickles the rest of a callable.
    """

    def __init__(self, load: Callable[[bytes], Any]) -> None:
        self._load = load
        self._rest: Rest = None
        self._constant: Callable[..., Any] | None = None  # the callable, if calls cannot change it
        self._series: tuple[Any, Callable[..., Any]] | None = None  # see `keep_for_series`

    def receive(self, rest: Rest) -> None:
        """Store a callable whose code has been loaded, or its pickle."""
        self._rest, self._series = rest, None
        self._constant = None if isinstance(rest, Pickled) else rest

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Run one call."""
        function = self._restore(args)
        result = function(*args, **kwargs)
        if shared_arrays.COPIES.checksums:
            shared_arrays.check_tensors()
        return result

    def _restore(self, args: tuple[Any, ...]) -> Callable[..., Any]:
        function = self._constant
        if self._series is not None and self._series[0] == args[0]:
            return self._series[1]
        if function is None:
            assert isinstance(self._rest, Pickled)
            function = self._load(self._rest.data)
            if is_constant(function):
                self._constant = function
            elif type(function) is functools.partial and _SERIES_MARK in vars(function):
                self._series = args[0], function
        return function
