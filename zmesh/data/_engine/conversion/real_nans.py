"""Tells the NaNs of the data from those that stand for missing numbers, after a union or join has mixed them.

The former get a payload in their mantissa. It moves with the value and changes no result, whereas replacing the latter
by nulls would change those of later filters and functions.
"""

import struct

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.task_context import TaskContext

_MARKED = bytes.fromhex("7ffda40000000000")  # a quiet NaN whose payload fits into floats of any width


def is_missing(value: object) -> bool:
    """Return whether a value is a NaN without the mark."""
    return isinstance(value, float | np.floating) and value != value and struct.pack(">d", abs(value)) != _MARKED


def mark(table: pa.Table, task: TaskContext) -> pa.Table:
    """Mark the NaNs in columns of floats, lists and tensors."""
    for index, field in enumerate(table.schema):
        table = table.set_column(index, field, pa.chunked_array(map(_marked, table[index].chunks), field.type))
    return table


def _marked(array: pa.Array) -> pa.Array:
    kind = array.type
    if not len(array):
        return array
    if isinstance(array, pa.ExtensionArray):
        return pa.ExtensionArray.from_storage(kind, _marked(array.storage))
    if isinstance(kind, pa.ListType | pa.LargeListType | pa.FixedSizeListType) and not pa.types.is_map(kind):
        buffers, children = array.buffers()[: kind.num_buffers], [_marked(array.values)]
        return pa.Array.from_buffers(kind, len(array), buffers, offset=array.offset, children=children)
    if pa.types.is_floating(kind):
        validity, data = array.buffers()
        values = np.frombuffer(data, f"f{kind.byte_width}", array.offset + len(array))
        if np.isnan(values[array.offset :]).any():
            values = np.where(np.isnan(values), np.frombuffer(_MARKED, ">f8").astype(values.dtype), values)
            return pa.Array.from_buffers(kind, len(array), [validity, pa.py_buffer(values)], offset=array.offset)
    return array
