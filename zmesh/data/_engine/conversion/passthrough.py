"""Preserves the columns that a user function returns without modifying them.

Python, NumPy and pandas cannot express all of Arrow's types, so converting a column back would change it. A column is
recognized by the identity of its array or cells, and then taken from the input. Equal arrays are not enough: a function
may have converted integers to floats on purpose.

Integers in rows are the exception. They are Python integers there, and become int64 like the others that a function
returns, because NumPy and pandas would silently overflow a narrower type in a later step. uint64 is preserved, because
they would convert a mix of uint64 and int64 to floats.
"""

import io
import operator
import pickle
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.aliases import Column, Table
from zmesh.data._engine.conversion import arrow_numpy
from zmesh.data._engine.conversion.batch_formats import column_to_cells, column_to_numpy, rows_from_cells, to_batch
from zmesh.data._engine.conversion.block_builder import from_batch, from_rows, from_series, is_masked
from zmesh.data._engine.tables import blocks

_TIMESTAMP_DTYPES = [f"datetime64[{unit}]" for unit in ("s", "ms", "us", "ns")]
_INFERRED_TYPES = (pa.null(), pa.bool_(), pa.int64(), pa.float64(), pa.string(), pa.binary())


class _Cells:
    """The Python objects that a function received for one column."""

    def __init__(self, column: pa.ChunkedArray, cells: Sequence[Any], convert: Callable[[], Sequence[Any]]) -> None:
        self._column, self._cells, self._convert = column, list(cells), convert
        self._rows: dict[int, int | None] = {}
        self._pristine: Sequence[Any] | None = None

    def find(self, values: Sequence[Any]) -> Column | None:
        """Return the column of these values if all are unmodified cells or None, in any order and number."""
        self._rows = self._rows or {
            **dict(zip(map(id, self._cells), range(len(self._cells)), strict=True)),
            id(None): None,
        }
        try:
            rows = [self._rows[id(value)] for value in values]
            may_differ = any(map(_is_mutable, values))
        except KeyError:
            if len(values) != len(self._cells) or not _are_equal([values[0]], self._cells[:1]):
                return _as_map(values, self._column.type)
            rows, may_differ = list(range(len(values))), True  # they may be copies
        if may_differ:
            self._pristine = self._convert() if self._pristine is None else self._pristine
            if not _are_equal(list(values), [None if row is None else self._pristine[row] for row in rows]):
                return _as_map(values, self._column.type)
        selected = self._column.take(arrow_numpy.array(rows).cast(pa.int64()))
        return _without_unused_types(blocks.single_chunk(selected))


class RowInput:
    """The rows of a table, as a function receives them."""

    def __init__(self, table: Table) -> None:
        cells = [column_to_cells(column) for column in table.columns]
        self.rows = rows_from_cells(table, cells)
        self._cells = {
            name: _Cells(column, values, partial(column_to_cells, column))
            for name, column, values in zip(table.column_names, table.columns, cells, strict=True)
            if _needs_cells(column)
        }

    def to_table(self, rows: Sequence[Any], caller: str) -> Table:
        """Convert rows that the function has returned."""
        return from_rows(rows, caller, self._restore)

    def _restore(self, name: str, values: list[Any]) -> Column | None:
        column = self._cells[name].find(values) if name in self._cells else None
        if column is None:
            return None
        kind = _wide_type(column.type)
        return column if kind == column.type else column.cast(kind)


class BatchInput:
    """A table, and the batch that a function receives for it."""

    def __init__(
        self,
        table: Table,
        batch_format: str | None,
        *,
        writable: bool,
        packs_tensors: bool = False,
    ) -> None:
        self.table, self.batch = table, to_batch(table, batch_format, writable=writable, packs_tensors=packs_tensors)
        self._format = batch_format
        inputs = {} if isinstance(self.batch, pa.Table) else {name: self.batch[name] for name in self.batch}
        if isinstance(self.batch, dict):  # numbers without nulls survive the conversion
            inputs = {
                name: inputs[name]
                for name, column in zip(table.column_names, table.columns, strict=True)
                if column.null_count or column.type.id not in arrow_numpy.DTYPES
            }
        self._dtypes = {name: values.dtype for name, values in inputs.items()}
        self._arrays = inputs if isinstance(self.batch, dict) else {}
        self._names = {id(values): name for name, values in self._arrays.items()}
        self._tensors = {  # the cells of a DataFrame's tensor columns, if the function cannot modify them
            name: values.tolist()
            for name, values in inputs.items()
            if batch_format == "pandas" and _has_read_only_tensors(table[name], values)
        }
        self._cells = {
            name: _Cells(table[name], values.tolist(), partial(_batch_cells, table.select([name]), batch_format))
            for name, values in inputs.items()
            if values.dtype == object and values.ndim == 1 and _needs_cells(table[name])
        }

    def add_aliases(self, arrays: dict[str, Any]) -> None:
        """Recognize equal arrays that the function received in place of the batch's. The caller keeps them alive."""
        self._names.update({id(arrays[name]): name for name in self._arrays})

    def to_table(self, batch: Any, caller: str) -> Table:
        """Convert a batch that the function has returned."""
        table = from_batch(batch, caller, self._restore)
        if self._format not in ("pyarrow", None):
            return table
        for field in self.table.schema:
            index = table.schema.get_field_index(field.name) if isinstance(field.type, blocks.Dicts) else -1
            if index >= 0 and table[index].equals(self.batch[field.name]):
                table = table.set_column(index, field.name, self.table[field.name])
        return table

    def _restore(self, name: str, values: Any) -> Column | None:
        is_same_array = id(values) in self._names
        name = self._names.get(id(values), name)
        if name not in self._dtypes or is_masked(values):
            return None
        if name in self._cells and isinstance(values, list):
            return self._cells[name].find(values)
        is_series = hasattr(values, "iloc")
        if not (is_series or isinstance(values, np.ndarray)) or values.ndim != 1:
            return None
        cells = self._tensors.get(name, ())
        if len(cells) == len(values) > 0 and all(map(operator.is_, values.tolist(), cells, strict=False)):
            return self.table[name]
        zone = getattr(self.table[name].type, "tz", None)
        if zone and self._arrays and str(values.dtype) in _TIMESTAMP_DTYPES:  # the function has received them in UTC
            times = pa.array(values)
            return times.cast(pa.timestamp(times.type.unit, zone))
        if values.dtype is not self._dtypes[name] and str(values.dtype) != str(self._dtypes[name]):
            return None
        if name in self._cells:
            return self._cells[name].find(values.tolist())
        column = self.table[name]
        if is_series:
            return _restore_series(values, column) if self._format == "pandas" else None
        return _restore_array(values, column, is_same_array)


def _wide_type(kind: pa.DataType) -> pa.DataType:
    """Return a type with int64 in place of its narrower integers."""

    def wide_field(field: pa.Field) -> pa.Field:
        return field.with_type(_wide_type(field.type))

    if pa.types.is_integer(kind):
        return pa.int64() if kind.bit_width < 64 else kind
    if pa.types.is_dictionary(kind):
        return pa.dictionary(kind.index_type, _wide_type(kind.value_type), kind.ordered)
    if pa.types.is_struct(kind):
        return pa.struct([*map(wide_field, kind)])
    if pa.types.is_fixed_size_list(kind):
        return pa.list_(wide_field(kind.value_field), kind.list_size)
    if pa.types.is_list(kind) or pa.types.is_large_list(kind):
        return (pa.list_ if pa.types.is_list(kind) else pa.large_list)(wide_field(kind.value_field))
    return kind


def _has_read_only_tensors(column: pa.ChunkedArray, series: Any) -> bool:
    is_dense = isinstance(column.type, pa.FixedShapeTensorType) and len(column) > 0 and not column.null_count
    return is_dense and series.dtype == object and not series.iloc[0].flags.writeable


def _batch_cells(table: Table, batch_format: str | None) -> Any:
    return to_batch(table, batch_format)[table.column_names[0]].tolist()


def _needs_cells(column: pa.ChunkedArray) -> bool:
    """Return whether inference from the cells of a column may give another type."""
    if isinstance(column.type, pa.FixedShapeTensorType):
        return bool(column.null_count)
    return column.type not in _INFERRED_TYPES and not blocks.is_tensor_or_object(column.type)


def _restore_array(values: Any, column: pa.ChunkedArray, is_same_array: bool) -> Column | None:
    """Return the column for an array of numbers or times that has the dtype in which `column` was passed."""
    kind = column.type
    if (
        values.dtype == object
        or pa.types.is_timestamp(kind)
        or (kind.id in arrow_numpy.DTYPES and not column.null_count)
    ):
        return None
    original = column_to_numpy(column)
    if is_same_array and np.array_equal(values, original, equal_nan=True):
        return column
    is_plain = kind.id in arrow_numpy.DTYPES
    if is_plain and np.count_nonzero(np.isnan(original)) != column.null_count:
        return None
    # A selection of the rows. Plain numbers stay floats, because `astype(float)` would give the same array.
    distinct, rows = np.unique(original, return_index=True)
    positions = np.searchsorted(distinct, values).clip(max=len(distinct) - 1)
    if not np.array_equal(distinct[positions], values, equal_nan=True):
        return None
    selected = column.take(arrow_numpy.array(rows[positions]))
    return selected.cast(arrow_numpy.TYPES[values.dtype], safe=False) if is_plain else selected


def _restore_series(series: Any, column: pa.ChunkedArray) -> Column | None:
    """Return the column for a pandas Series that has the dtype in which `column` was passed."""
    if pa.types.is_floating(column.type):  # pandas has NaN for both NaN and null
        return column if np.array_equal(series.to_numpy(), column_to_numpy(column), equal_nan=True) else None
    if series.dtype == object:
        return None
    array = from_series(series)
    if array.type != column.type and getattr(array.type, "ordered", None) == getattr(column.type, "ordered", None):
        actual_type, original_type = (
            blocks.canonical_type(getattr(kind, "value_type", kind)) for kind in (array.type, column.type)
        )
        with suppress(pa.ArrowException):
            return array.cast(column.type) if actual_type == original_type else array
    return array


def _is_mutable(value: Any) -> bool:
    if isinstance(value, np.ndarray):
        return bool(value.flags.writeable)
    return isinstance(value, list | dict)


def _are_equal(values: list[Any], others: list[Any]) -> bool:
    """Compare nested values strictly. Unlike `==`, their pickles tell 1 from 1.0, and match arrays and NaN."""
    streams = io.BytesIO(), io.BytesIO()
    for stream, cells in zip(streams, (values, others), strict=True):
        pickler = pickle.Pickler(stream, protocol=4)  # protocol 5 records whether an array is writable
        pickler.fast = True  # disable the memo, so that object identity does not affect the pickle
        try:
            pickler.dump(cells)
        except Exception:  # the function has added something that Arrow never returns
            return False
    return streams[0].getvalue() == streams[1].getvalue()


def _as_map(values: Sequence[Any], kind: pa.DataType) -> Column | None:
    """Convert modified lists of pairs back to a map, if that is lossless. Arrow never infers a map type."""
    if pa.types.is_map(kind):
        with suppress(pa.ArrowException, TypeError, ValueError, OverflowError):
            array = pa.array(values, kind)
            return array if any(values) and array.to_pylist() == list(values) else None
    return None


def _without_unused_types(array: pa.Array) -> pa.Array:
    """Give the null type to all-null parts of a column, because the function may change their type in other rows."""
    kind = array.type
    if array.null_count == len(array):
        return pa.nulls(len(array))
    if pa.types.is_struct(kind):
        fields = [_without_unused_types(field) for field in array.flatten()]
        if [field.type for field in fields] != [field.type for field in kind]:
            return pa.StructArray.from_arrays(fields, [field.name for field in kind], mask=array.is_null())
    elif pa.types.is_list(kind) or pa.types.is_large_list(kind):
        items = _without_unused_types(array.values)
        if items.type != kind.value_type:
            return type(array).from_arrays(array.offsets, items, mask=array.is_null())
    return array
