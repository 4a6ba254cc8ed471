"""Captures a callable when it is submitted to an Executor, and restores it in the worker for each call.

A callable has two parts. Its *code* consists of the functions and classes that are pickled by value, with the global
variables that they use. The code is pickled again only after it changes, and a worker loads it once. The *rest*, such
as the instance of a bound method or the arguments of a partial, is pickled at every submission and unpickled for every
call, as in ProcessPoolExecutor.
"""

import functools
import pickle
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from zmesh._base.user_modules import is_zmesh_module
from zmesh._parallel import members, memmaps
from zmesh._runtime.session.session import get_current
from zmesh._runtime.values import by_value, serialization
from zmesh._runtime.values.change_detection import CapturedGlobals, changes
from zmesh._runtime.values.change_detection import edited_modules as edited_modules
from zmesh._runtime.values.snapshots import is_constant

CODES_MAX = 32  # maximum number of code pickles that an executor caches
_SERIES_MARK = "_zmesh_series"


class Pickled(NamedTuple):
    """A pickle and the refs inside it, which it keeps alive."""

    data: bytes
    refs: list[Any]


Rest = Pickled | Callable[..., Any] | None


class Captured:
    """A snapshot of a callable, taken when it was submitted.

    Attributes:
        code: The pickled functions and classes, or None if the callable has none that are pickled by value.
        rest: The callable without its code, or None if it is a function or class within the code. In local mode this is
            the callable itself, which then shares its variables with the program.
        error: The exception raised while pickling it, if any.
        variables: Those of its code.
        is_checked: Whether it has passed `local_proxies.check`.
        name: That of the user's function, for monitoring.
    """

    __slots__ = ("code", "error", "is_checked", "name", "rest", "variables")

    def __init__(self, code: Pickled | None, rest: Rest, error: BaseException | None = None) -> None:
        self.code = code
        self.rest = rest
        self.error = error
        self.name, self.is_checked = "call", False
        self.variables: CapturedGlobals | None = None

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
        self._members, self._may_change = members.Members(instances), False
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


class _Code(NamedTuple):
    parts: list[Any]
    captured_globals: CapturedGlobals
    alone: Captured  # of a callable that is the only part


class Capturer:
    """Captures the callables of one executor, and caches their code. Thread-safe."""

    def __init__(self, pool: by_value.Pool) -> None:
        self._pool = pool
        self._codes: dict[tuple[int, ...], _Code] = {}  # {id() of each part: code}
        # (the last callable with a `rest` if it is pickled as a name, else None; its capture)
        self._last: tuple[Any, Captured] = None, Captured(None, None)
        self._last_caller = Captured(None, None)  # likewise, for the calls that have members as arguments
        self._edits = changes()  # expires when a module may have been edited since then

    def capture(self, function: Callable[..., Any] | Captured) -> Captured:
        """Return a snapshot of a callable: the previous object if nothing has changed. Runs user code."""
        code = self._codes.get((id(function),))
        if code is not None and not code.captured_globals.is_stale():
            return code.alone
        if isinstance(function, Captured):
            return function
        named, last = self._last
        if function is named is not None and self._edits is changes():
            return last
        session = get_current()
        if session is not None and session.information.get("local"):
            return Captured(None, function)
        try:
            return self._capture(function)
        except (Exception, SystemExit) as error:  # pickling runs user code
            return Captured(None, None, error)

    def clear(self) -> None:
        """Release the callables."""
        self._codes.clear()
        self._last_caller = Captured(None, None)
        self._last = None, Captured(None, None)

    def _capture(self, function: Callable[..., Any]) -> Captured:
        name = _name_of(function)
        self._edits = changes()
        packed, parts, instances = serialization.pack_split(function, name)
        code = self._code_of(parts, name) if parts or edited_modules() else None
        if code is not None and parts and parts[0] is function:
            return code.alone
        pickled = code and code.alone.code
        rest = Pickled(serialization.to_inline(packed), packed.refs)
        is_caller = type(function) is functools.partial and function.func is members.call_with_members
        captured = self._last_caller if is_caller else self._last[1]
        if captured.code is not pickled or not isinstance(captured.rest, Pickled) or captured.rest.data != rest.data:
            captured = Captured(pickled, rest)
            captured.name = name
            captured.variables = None if code is None else code.captured_globals
        if is_caller:
            self._last_caller = captured
            return captured
        self._last = function if code is None and is_constant(function) else None, captured
        return _WithMembers(captured, function, instances, self) if instances else captured

    def _code_of(self, parts: list[Any], name: str) -> _Code:
        key = tuple(map(id, parts)) or (0, *edited_modules().values())
        before = self._codes.get(key)
        if before is not None and not before.captured_globals.outdated():
            return before
        captured_globals = CapturedGlobals(before and before.captured_globals)
        with by_value.for_pool(self._pool), memmaps.inheriting():
            pickled = Pickled(*serialization.dumps_function(tuple(parts), name, captured_globals))
        for other, code in list(self._codes.items()):
            if len(self._codes) >= CODES_MAX or any(map(_is_local, code.parts)):
                self._codes.pop(other, None)
        code = self._codes[key] = _Code(parts, captured_globals, Captured(pickled, None))
        code.alone.variables, code.alone.name = captured_globals, _name_of(parts[0]) if parts else name
        return code


def _name_of(function: Any) -> str:
    """Return the name of the function that a callable calls in the end, also through zmesh's own wrappers."""
    while type(function) is functools.partial:
        is_wrapper = is_zmesh_module(str(getattr(function.func, "__module__", "")))
        function = next(filter(callable, function.args), function.func) if is_wrapper else function.func
    return str(getattr(function, "__qualname__", type(function).__qualname__))


def _is_local(part: Any) -> bool:
    """Return whether a function or class is typically created per call. Caching it would keep its closure alive."""
    return "<" in part.__qualname__


def keep_for_series(function: "functools.partial[Any]") -> Callable[..., Any]:
    """Mark a callable whose consecutive calls share one copy of it, as long as their first arguments are equal."""
    vars(function)[_SERIES_MARK] = True
    return function


class Restorer:
    """Holds the callable that a worker received last, and restores it for each call."""

    def __init__(self) -> None:
        self._parts: list[Any] = []
        self._received: tuple[Pickled | None, Rest] = None, None
        self._constant: Callable[..., Any] | None = None  # the callable, if calls cannot change it
        self._series: tuple[Any, Callable[..., Any]] | None = None  # see `keep_for_series`

    def receive(self, code: Pickled | None, rest: Rest) -> None:
        """Store a callable. If `code` is None, it has the same code as the previous one, or none."""
        self._constant = self._series = None
        if code is not None:
            self._parts = list(pickle.loads(code.data))
        self._received = code or self._received[0], rest
        if not isinstance(rest, Pickled):
            self._constant = self._parts[0] if rest is None else rest

    def restore(self, args: tuple[Any, ...]) -> Callable[..., Any]:
        """Return the callable for a call with these arguments."""
        function, rest = self._constant, self._received[1]
        if self._series is not None and self._series[0] == args[0]:
            return self._series[1]
        if function is None:
            assert isinstance(rest, Pickled)
            with by_value.join(self._parts):
                function = serialization.unpack_inline(rest.data)
            if is_constant(function):
                self._constant = function
            elif type(function) is functools.partial and _SERIES_MARK in vars(function):
                self._series = args[0], function
        return function
