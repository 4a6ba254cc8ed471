"""Serializes a call's arguments as a pickled (args, kwargs), with a placeholder for each top-level ObjectRef."""

import pickle
import sys
from typing import Any

from zmesh._base import hidden_paths
from zmesh._base.tracebacks import call_site as call_site
from zmesh._runtime.program.surprises import report_draws, watched

# Values larger than this go to shared memory. The limit is based on the cost of a `put`, as measured by
# perf/benchmarks/arrays.py.
INLINE_BYTES_MAX = 64 * 1024

_NO_KEYWORDS: dict[str, Any] = {}

NONE = pickle.dumps(None, 5)  # the pickled result of a function that returns None


class Placeholder:
    """Stands in for one of a call's ObjectRef arguments. `index` is its position among those arguments."""

    __slots__ = ("index",)

    def __init__(self, index: int) -> None:
        self.index = index

    def __reduce__(self) -> tuple[Any, ...]:
        return Placeholder, (self.index,)


# The pickled arguments of calls that take only refs, by their number. Such calls need no pickling on either side.
ONLY_REFS = {count: pickle.dumps((tuple(map(Placeholder, range(count))), _NO_KEYWORDS), 5) for count in range(1, 5)}

_SMALL = frozenset((int, float, bool, type(None), Placeholder))
_PLAIN = _SMALL | {str, bytes}


def pack_plain(args: tuple[Any, ...]) -> bytes | None:
    """Pickle arguments that are all built-in scalars or placeholders. Return None if they are too large to be inline.

    Also return None for other types. They need full serialization, because they may contain refs, buffers or
    user-defined classes.
    """
    has_text = not _SMALL.issuperset(map(type, args))
    if has_text and (not _PLAIN.issuperset(map(type, args)) or sum(map(sys.getsizeof, args)) > INLINE_BYTES_MAX):
        return None
    data = pickle.dumps((args, _NO_KEYWORDS), 5)
    if has_text:
        hidden_paths.note(data)
    return data if len(data) <= INLINE_BYTES_MAX else None


def pack_plain_value(value: Any) -> bytes | None:
    """Pickle a result that is a built-in scalar. Return None if it has another type or is too large to be inline."""
    if watched:  # every call's result passes here
        report_draws()
    if type(value) not in _SMALL and (type(value) not in _PLAIN or sys.getsizeof(value) > INLINE_BYTES_MAX):
        return None
    data = pickle.dumps(value, 5)
    return data if len(data) <= INLINE_BYTES_MAX else None


def fill(values: tuple[Any, ...], dependencies: list[Any]) -> tuple[Any, ...]:
    """Replace each placeholder with the value of the ObjectRef argument that it stands for."""
    return tuple([dependencies[value.index] if type(value) is Placeholder else value for value in values])


def split_results(value: Any, count: int, name: str) -> list[Any] | Exception:
    """Split a function's return value into `count` results. Return an error if the number of values is wrong.

    The error is returned, not raised, so that it has no traceback inside zmesh. Runs user code, which may raise.
    """
    try:
        iterator = iter(value)
    except TypeError:
        kind = type(value).__name__
        return TypeError(f"{name} has num_returns={count}, but returned a single {kind}: return {count} values")
    values = list(iterator)
    if len(values) != count:
        return ValueError(f"{name} has num_returns={count}, but returned {len(values)} values: return {count}")
    return values
