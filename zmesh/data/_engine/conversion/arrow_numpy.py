"""Converts numbers, booleans and a few strings between Arrow and NumPy without importing pandas.

pyarrow's own conversions import pandas if it is installed, only to check whether a value has one of its types. That
costs 35 MB, which a purely numeric plan can save. All other values are passed to pyarrow; see `dependencies.py`.

Source: https://arrow.apache.org/docs/format/Columnar.html
"""

import itertools
from typing import Any

import numpy as np
import pyarrow as pa

NUMBERS = ("i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "f2", "f4", "f8")
TYPES = {dtype: pa.from_numpy_dtype(dtype) for dtype in map(np.dtype, NUMBERS)}  # {NumPy dtype: Arrow type}
DTYPES = {kind.id: dtype for dtype, kind in TYPES.items()}  # {ID of an Arrow type: NumPy dtype}
TEXTS_MAX, TEXT_LENGTH_MAX = 256, 1 << 20  # pyarrow is faster for more strings, or for more characters in all
_PYTHON_DTYPES: dict[type[Any], str] = {bool: "?", int: "i8", float: "f8"}


def array(values: Any) -> pa.Array:
    """Return `pyarrow.array(values)` for a list or a NumPy array. Contiguous numbers are not copied.

    Unlike in pyarrow, NumPy strings and bytes are not truncated at their first zero byte.
    """
    result = None
    if type(values) is list:
        result = _from_list(values)
    elif type(values) is np.ndarray and values.ndim == 1:
        if values.dtype.kind in "US" and len(values):
            return pa.array(values.tolist())
        result = _from_numpy(values)
    return pa.array(values) if result is None else result


def scalar(value: object) -> pa.Scalar:
    """Return `pyarrow.scalar(value)`."""
    result = _from_list([value])
    return pa.scalar(value) if result is None else result[0]


def to_numpy(cells: pa.Array) -> Any:
    """Return `cells.to_numpy(zero_copy_only=False)`. Numbers without nulls are a read-only view."""
    dtype = DTYPES.get(cells.type.id)
    if dtype is not None and len(cells):
        validity, data = cells.buffers()
        values = np.frombuffer(data, dtype, len(cells), cells.offset * dtype.itemsize)
        if cells.null_count:
            return np.where(_unpack_bits(validity, cells), values, np.nan)
        values.flags.writeable = False
        return values
    if cells.type == pa.bool_() and len(cells) and not cells.null_count:
        return _unpack_bits(cells.buffers()[1], cells)
    return cells.to_numpy(zero_copy_only=False)


def _from_list(values: list[Any]) -> pa.Array | None:
    """Convert numbers, booleans or texts of one type, with None as null. Return None for any other list."""
    first = next((value for value in values if value is not None), None)
    if first is None:
        return pa.nulls(len(values))
    kind = type(first)
    if kind in (str, bytes):
        return _from_texts(values, kind)
    if kind not in _PYTHON_DTYPES and not issubclass(kind, np.number):
        return None
    kinds = set(map(type, values))
    if issubclass(kind, np.number):
        return _from_numpy(np.array(values)) if len(kinds) == 1 else None
    if not kinds <= {kind, type(None)}:
        return None
    validity = None
    if type(None) in kinds:
        validity = _pack_bits(np.array([value is not None for value in values]))
        values = [0 if value is None else value for value in values]
    try:
        return _from_numpy(np.fromiter(values, _PYTHON_DTYPES[kind], len(values)), validity)
    except OverflowError:
        return None


def _from_texts(values: list[Any], kind: type[Any]) -> pa.Array | None:
    """Convert a few strings or byte strings without nulls, such as options. Return None for any other list."""
    if len(values) > TEXTS_MAX or set(map(type, values)) != {kind} or sum(map(len, values)) > TEXT_LENGTH_MAX:
        return None
    encoded = [value.encode() for value in values] if kind is str else values
    offsets = np.array([0, *itertools.accumulate(map(len, encoded))], np.int32)
    buffers = [None, pa.py_buffer(offsets), pa.py_buffer(b"".join(encoded))]
    return pa.Array.from_buffers(pa.string() if kind is str else pa.binary(), len(values), buffers)


def _from_numpy(values: Any, validity: pa.Buffer | None = None) -> pa.Array | None:
    """Convert numbers or booleans; return None for other dtypes. `validity` has a 0 bit for each null."""
    if values.dtype == bool:
        return pa.Array.from_buffers(pa.bool_(), len(values), [validity, _pack_bits(values)])
    kind = TYPES.get(values.dtype)
    if kind is None:
        return None
    return pa.Array.from_buffers(kind, len(values), [validity, pa.py_buffer(np.ascontiguousarray(values))])


def _pack_bits(booleans: Any) -> pa.Buffer:
    return pa.py_buffer(np.packbits(booleans, bitorder="little"))


def _unpack_bits(buffer: pa.Buffer, cells: pa.Array) -> Any:
    """Return the bits of one of the buffers of an array as booleans."""
    first_byte, skipped_bits = divmod(cells.offset, 8)
    bits = np.unpackbits(np.frombuffer(buffer, "u1")[first_byte:], count=skipped_bits + len(cells), bitorder="little")
    return bits[skipped_bits:].view(bool)
