"""How an Executor captures a callable when it is submitted, and how its workers restore it for each call.

A callable has two parts. Its *code* is the functions and classes that travel by value, with the variables that they
use. That is pickled again only after a change, and a worker loads it once. The rest, such as the object of a bound
method or the arguments of a partial, is pickled at every submission and unpickled for every call, as
ProcessPoolExecutor does.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from zmesh.runtime.session.session import get_current
from zmesh.runtime.values import by_value, serialization
from zmesh.runtime.values.edits import Excerpt, edited_modules
from zmesh.runtime.values.snapshots import is_constant

CODES_MAX = 32  # the most sets of functions and classes whose pickles an executor keeps


class Pickled(NamedTuple):
    """A pickle, and the refs in it, which live as long as this."""

    data: bytes
    refs: list[Any]


Rest = Pickled | Callable[..., Any] | None


class Captured:
    """A callable as it was when it was submitted.

    Attributes:
        rest: the callable without its code; None if it is a function or class that is part of the code. In local
            mode it is the callable itself, which then shares its variables with the program.
        error: why it could not be pickled.
    """

    __slots__ = ("code", "error", "rest")

    def __init__(self, code: Pickled | None, rest: Rest, error: BaseException | None = None) -> None:
        self.code = code
        self.rest = rest
        self.error = error


class _Code(NamedTuple):
    parts: list[Any]
    excerpt: Excerpt
    alone: Captured  # of a callable that is the only part


class Capturer:
    """Captures the callables of one executor. Any thread."""

    def __init__(self, pool: by_value.Pool) -> None:
        self._pool = pool
        self._codes: dict[tuple[int, ...], _Code] = {}  # {id() of each part: code}
        # (the last callable with a `rest` if it is pickled as a name, else None; its capture)
        self._last: tuple[Any, Captured] = None, Captured(None, None)

    def capture(self, function: Callable[..., Any] | Captured) -> Captured:
        """Return the current state of a callable: the same object as before if that has not changed. Runs user code."""
        code = self._codes.get((id(function),))
        if code is not None and not (code.excerpt.since.over and code.excerpt.outdated()):
            return code.alone
        if isinstance(function, Captured):
            return function
        named, last = self._last
        if function is named is not None:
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
        self._last = None, Captured(None, None)

    def _capture(self, function: Callable[..., Any]) -> Captured:
        name = getattr(function, "__qualname__", type(function).__qualname__)
        packed, parts = serialization.pack_split(function, name)
        code = self._code_of(parts, name) if parts or edited_modules() else None
        if code is not None and parts and parts[0] is function:
            return code.alone
        pickled = code and code.alone.code
        rest = Pickled(serialization.to_inline(packed), packed.refs)
        _, captured = self._last
        if captured.code is not pickled or not isinstance(captured.rest, Pickled) or captured.rest.data != rest.data:
            captured = Captured(pickled, rest)
        self._last = function if code is None and is_constant(function) else None, captured
        return captured

    def _code_of(self, parts: list[Any], name: str) -> _Code:
        key = tuple(map(id, parts)) or (0, *edited_modules().values())
        before = self._codes.get(key)
        if before is not None and not before.excerpt.outdated():
            return before
        excerpt = Excerpt(before and before.excerpt)
        with by_value.for_pool(self._pool):
            pickled = Pickled(*serialization.dumps_function(tuple(parts), name, excerpt))
        for other, code in list(self._codes.items()):
            if len(self._codes) >= CODES_MAX or any(map(_is_local, code.parts)):
                self._codes.pop(other, None)
        code = self._codes[key] = _Code(parts, excerpt, Captured(pickled, None))
        return code


def _is_local(part: Any) -> bool:
    """Return whether a function or class is typically made for one call. Keeping it would keep what it captured."""
    return "<" in part.__qualname__


class Restorer:
    """The callable that a worker was sent last."""

    def __init__(self) -> None:
        self._parts: list[Any] = []
        self._kept: tuple[Pickled | None, Rest] = None, None
        self._constant: Callable[..., Any] | None = None  # the callable, if calls cannot change it

    def receive(self, code: Pickled | None, rest: Rest) -> None:
        """Take a callable. Without `code`, it has the same as the last one, or none."""
        self._constant = None
        if code is not None:
            self._parts = list(serialization.loads(code.data))
        self._kept = code or self._kept[0], rest
        if not isinstance(rest, Pickled):
            self._constant = self._parts[0] if rest is None else rest

    def restore(self) -> Callable[..., Any]:
        """Return the callable for one call."""
        function, rest = self._constant, self._kept[1]
        if function is None:
            assert isinstance(rest, Pickled)
            with by_value.join(self._parts):
                function = serialization.unpack_inline(rest.data)
            if is_constant(function):
                self._constant = function
        return function
