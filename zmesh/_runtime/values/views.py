"""Pickles NumPy arrays that overlap, such as `grid` and `grid[1:-1]`, so that they still do, as in a fork."""

import ctypes
import functools
import gc
import itertools
import sys
import types
from collections import deque
from collections.abc import Iterable
from typing import Any

from zmesh._base.user_modules import is_user_module

OVERLAP_WORK_MAX = 10_000  # arrays count as overlapping if it takes NumPy more steps to find out
COMPARED_MAX = 50  # and so do more than this many whose memory is interleaved
SLACK = 2  # arrays with interleaved memory are sent with all of it, if that is at most this many times their size
_CONTAINERS = (list, tuple, dict, deque, types.SimpleNamespace, types.CellType, types.MethodType, functools.partial)


def arrays_in(values: Iterable[Any]) -> list[Any]:
    """Return the arrays among some values, and inside their containers and instances of the program's classes.

    Those in a library's objects are left out: pandas copies a view before it writes, which it would not know to do.
    """
    if (ndarray := getattr(sys.modules.get("numpy"), "ndarray", None)) is None:
        return []
    found: dict[int, Any] = {}
    level = list(values)
    while level:
        kinds = {cls for cls in set(map(type, level)) if cls is ndarray or _is_container(cls)}
        new = {id(part): part for part in level if type(part) in kinds and id(part) not in found} if kinds else {}
        found |= new
        level = gc.get_referents(*new.values())
    return [part for part in found.values() if type(part) is ndarray]


def _is_container(cls: type[Any]) -> bool:
    return issubclass(cls, _CONTAINERS) or is_user_module(str(cls.__module__))


def spans_of(arrays: Iterable[Any]) -> dict[int, Any]:
    """Return the memory of each writable array that overlaps another, by its id(). A group of them has one object."""
    writable = {id(array): array for array in arrays if array.size and array.flags.writeable}
    if all(array.base is None for array in writable.values()):
        return {}
    bounds = {key: bounds_of([array]) for key, array in writable.items() if not array.dtype.hasobject}
    groups: list[list[Any]] = []
    reached = 0
    for key, (start, end) in sorted(bounds.items(), key=lambda item: item[1]):
        if start >= reached:
            groups.append([])
        groups[-1].append(writable[key])
        reached = max(reached, end)
    spans: dict[int, Any] = {}
    for group in (group for group in groups if len(group) > 1):
        span = memory_at(*bounds_of(group))
        is_dense = span.nbytes <= SLACK * sum(array.nbytes for array in group)
        if is_dense or len(group) > COMPARED_MAX or any(itertools.starmap(_overlap, itertools.combinations(group, 2))):
            spans |= dict.fromkeys(map(id, group), span)
    return spans


def _overlap(first: Any, second: Any) -> bool:
    import numpy

    try:
        return numpy.shares_memory(first, second, max_work=OVERLAP_WORK_MAX)
    except numpy.exceptions.TooHardError:
        return True


def bounds_of(arrays: list[Any]) -> tuple[int, int]:
    """Return the addresses between which arrays lie."""
    from numpy.lib.array_utils import byte_bounds

    starts, ends = zip(*map(byte_bounds, arrays), strict=True)
    return min(starts), max(ends)


def memory_at(start: int, end: int) -> Any:
    """Return an array of the bytes between two addresses. The caller keeps their owner alive."""
    import numpy

    return numpy.frombuffer((ctypes.c_char * (end - start)).from_address(start), "u1")


def reduce_view(array: Any, span: Any, sent_span: Any = None) -> Any:
    """Return a reduce tuple for an array as a view of a span. `sent_span` is pickled in place of that, if given."""
    memory = span if sent_span is None else sent_span
    return type(array), (array.shape, array.dtype, memory, array.ctypes.data - span.ctypes.data, array.strides)
