"""Indexes and slices the lists in a column as Python does."""

from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.lazy_modules import pc
from zmesh.data._engine.computation import arithmetic
from zmesh.data._engine.conversion import arrow_numpy
from zmesh.data._engine.tables import blocks


def list_item(lists: Any, index: Any) -> Any:
    """Return an item of each list, or null if it is too short. A negative index counts from the end."""
    lists = arithmetic.operand(lists)
    if isinstance(lists, pa.Scalar):
        return list_item(pa.repeat(lists, 1), index)[0]
    zero, index = arrow_numpy.scalar(0), arithmetic.operand(index).cast(pa.int64())
    lengths = pc.coalesce(pc.list_value_length(lists).cast(pa.int64()), zero)
    index = pc.if_else(pc.less(index, zero), pc.add(lengths, index), index)
    exists = pc.and_(pc.greater_equal(index, zero), pc.less(index, lengths))
    positions = pc.add(pc.subtract(pc.cumulative_sum(lengths), lengths), index)
    return pc.list_flatten(lists).take(pc.if_else(exists, positions, pa.nulls(1, pa.int64())[0]))


def list_slice(lists: Any, start: int = 0, stop: int | None = None, step: int = 1, **options: Any) -> Any:
    """Slice each list as Python does. Arrow supports neither negative indexes nor empty ranges."""
    if start >= 0 and step > 0 and (stop is None or stop > start):
        return pc.list_slice(lists, start, stop, step, **options)
    if step < 1:
        raise ValueError(f"the step of a list slice must be positive; got {step}")
    lists = blocks.single_chunk(lists) if isinstance(lists, pa.ChunkedArray) else lists
    lengths = arrow_numpy.to_numpy(pc.coalesce(pc.list_value_length(lists), arrow_numpy.scalar(0)))
    first, last = (lengths if end is None else np.clip(end + lengths * (end < 0), 0, lengths) for end in (start, stop))
    counts = np.maximum(0, -((first - last) // step))
    offsets = np.concatenate([[0], np.cumsum(counts)])
    positions = np.repeat(np.cumsum(lengths) - lengths + first - step * offsets[:-1], counts) + step * np.arange(
        offsets[-1]
    )
    items = pc.list_flatten(lists).take(arrow_numpy.array(positions))
    return pa.ListArray.from_arrays(arrow_numpy.array(offsets).cast(pa.int32()), items, mask=lists.is_null())
