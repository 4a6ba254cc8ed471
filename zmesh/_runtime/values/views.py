"""Pickles NumPy arrays that overlap, such as `grid` and `grid[1:-1]`, so that they still do, as in a fork."""

import ctypes
import sys
from collections.abc import Iterable
from typing import Any

OVERLAP_WORK_MAX = 10_000  # arrays count as overlapping if it takes NumPy more steps to find out


def spans_of(values: Iterable[Any]) -> dict[int, Any]:
    """Return the memory of each writable array that overlaps another, by its id(). A group of them has one object."""
    if (numpy := sys.modules.get("numpy")) is None:
        return {}
    arrays = {id(value): value for value in values if type(value) is numpy.ndarray}
    groups: list[list[Any]] = []
    for array in arrays.values():
        if array.size and array.flags.writeable and not array.dtype.hasobject:
            joined = [array]
            for group in groups:
                if any(_overlap(array, other) for other in group):
                    joined += group
                    group.clear()
            groups.append(joined)
    spans: dict[int, Any] = {}
    for group in groups:
        if len(group) > 1:
            spans |= dict.fromkeys(map(id, group), memory_at(*bounds_of(group)))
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
