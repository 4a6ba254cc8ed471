"""Arrays of Arrow from numbers, texts and dates, and back, with the results that Arrow's own functions give.

Those import pandas if it is installed, only to see whether a value is of one of its types. So they get only the values
of other types.

Source: https://arrow.apache.org/docs/format/Columnar.html
"""

import datetime
import sys
from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa

NUMBERS = ("i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "f2", "f4", "f8")
TYPES = {dtype: pa.from_numpy_dtype(dtype) for dtype in map(np.dtype, NUMBERS)}  # {dtype: the same in Arrow}
DTYPES = {kind.id: dtype for dtype, kind in TYPES.items()}  # {id of a type of Arrow: the same in numpy}
TEXT_BYTES_MAX = 2**31 - 2  # of an array of texts; Arrow cuts more into chunks
FIRST_DAY = datetime.date(1970, 1, 1)
FILLERS: dict[type[Any], Any] = {  # {type of values: what lies in the place of None}
    bool: False, int: 0, float: 0.0, str: "", bytes: b"", datetime.date: FIRST_DAY,
}  # fmt: skip


def array(values: Any) -> Any:
    """Return what `pyarrow.array` does for a list or an array of numpy. Contiguous numbers are not copied.

    Unlike there, texts and bytes of numpy do not end at their first zero.
    """
    made = None
    if type(values) is list and "pandas" not in sys.modules:  # else Arrow is faster
        made = _of_list(values)
    elif type(values) is np.ndarray and values.ndim == 1:
        made = _of_list(values.tolist()) if values.dtype.kind in "US" and len(values) else _of_numbers(values)
    return pa.array(values) if made is None else made


def scalar(value: Any) -> Any:
    """Return what `pyarrow.scalar` does."""
    made = _of_list([value])
    return pa.scalar(value) if made is None else made[0]


def to_numpy(cells: Any) -> Any:
    """Return what `cells.to_numpy(zero_copy_only=False)` does: numbers without nulls are a read-only view."""
    dtype = DTYPES.get(cells.type.id)
    if dtype is not None and len(cells):
        there, data = cells.buffers()
        values = np.frombuffer(data, dtype, len(cells), cells.offset * dtype.itemsize)
        if cells.null_count:
            return np.where(_bits(there, cells), values, np.nan)
        values.flags.writeable = False
        return values
    if cells.type == pa.bool_() and len(cells) and not cells.null_count:
        return _bits(cells.buffers()[1], cells)
    if cells.type in (pa.string(), pa.binary()):
        return np.fromiter(cells.to_pylist(), object, len(cells))
    return cells.to_numpy(zero_copy_only=False)


def _of_list(values: list[Any]) -> Any:
    """Return the array of values that are all of one plain type, or None; None for others."""
    kinds = set(map(type, values))
    has_nulls = type(None) in kinds
    kinds.discard(type(None))
    if not kinds:
        return pa.nulls(len(values))
    kind = kinds.pop()
    if issubclass(kind, np.number) and not (kinds or has_nulls):
        return _of_numbers(np.array(values))
    if kinds or kind not in FILLERS:
        return None
    there = None
    if has_nulls:
        there = _packed(np.array([value is not None for value in values]))
        values = [FILLERS[kind] if value is None else value for value in values]
    if kind in (str, bytes):
        return _of_texts(values, there)
    if kind is datetime.date:
        return _of_numbers(np.array([(day - FIRST_DAY).days for day in values], "i4"), there).view(pa.date32())
    try:
        return _of_numbers(np.fromiter(values, "i8" if kind is int else kind, len(values)), there)
    except OverflowError:
        return None


def _of_numbers(values: Any, there: Any = None) -> Any:
    """Return the array of numbers or truth values; None for other dtypes. `there` has a 0 bit for each null."""
    if values.dtype == bool:
        return pa.Array.from_buffers(pa.bool_(), len(values), [there, _packed(values)])
    kind = TYPES.get(values.dtype)
    if kind is None:
        return None
    return pa.Array.from_buffers(kind, len(values), [there, pa.py_buffer(np.ascontiguousarray(values))])


def _of_texts(values: Sequence[Any], there: Any) -> Any:
    """Return the array of texts or bytes; None if they are too long for one."""
    kind = pa.string() if type(values[0]) is str else pa.binary()
    data = "".join(values).encode() if kind == pa.string() else b"".join(values)
    if len(data) > TEXT_BYTES_MAX:
        return None
    lengths = np.fromiter(map(len, values), "i4", len(values))
    if lengths.sum() < len(data):  # not all letters are one byte
        lengths = np.fromiter(map(len, map(str.encode, values)), "i4", len(values))
    ends = np.zeros(len(values) + 1, "i4")
    np.cumsum(lengths, out=ends[1:])
    return pa.Array.from_buffers(kind, len(values), [there, pa.py_buffer(ends), pa.py_buffer(data)])


def _packed(truths: Any) -> Any:
    return pa.py_buffer(np.packbits(truths, bitorder="little"))


def _bits(buffer: Any, cells: Any) -> Any:
    """Return the bits of a buffer of an array, as truth values."""
    first, skipped = divmod(cells.offset, 8)
    bits = np.unpackbits(np.frombuffer(buffer, "u1")[first:], count=skipped + len(cells), bitorder="little")
    return bits[skipped:].view(bool)
