"""Converts Arrow tables into what user code receives: NumPy or pandas batches, and rows."""

import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh import stored
from zmesh._base.extras import require
from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.conversion import arrow_numpy, categories
from zmesh.data._engine.tables.blocks import (
    EXACT_MAX,
    Dicts,
    NestedList,
    Objects,
    RaggedTensor,
    check_columns,
    is_any_list,
    is_tensor_or_object,
    single_chunk,
)

BATCH_FORMATS = ("default", "numpy", "pandas", "pyarrow", None)
ROWS_AT_ONCE = 256  # dicts that are built together; more would leave the cache
BLOCK_FORMAT = "block"  # internal: the table in the engine's own representation


def to_batch(table: Table, batch_format: str | None, *, writable: bool = False, packs_tensors: bool = False) -> Any:
    """Convert a table to one of `BATCH_FORMATS`.

    Args:
        writable: Return arrays that the caller may modify, instead of views of the object store.
        packs_tensors: In a DataFrame, keep fixed-shape tensors as an Arrow array instead of one object per row.
    """
    if batch_format == BLOCK_FORMAT:
        return table
    if batch_format in ("pyarrow", None):
        return with_structs(table)
    if batch_format == "pandas":
        return _to_dataframe(table, writable=writable, packs_tensors=packs_tensors)
    arrays = {name: column_to_numpy(table[name]) for name in table.column_names}
    return {name: array.copy() if writable and not array.flags.writeable else array for name, array in arrays.items()}


def _to_dataframe(table: Table, *, writable: bool, packs_tensors: bool) -> Any:
    require("Conversion to a DataFrame", "pandas")
    import pandas

    columns = {name: table[name] for name in table.column_names}
    custom_columns = {
        name: cells for name, column in columns.items() if (cells := _custom_cells(column, packs_tensors)) is not None
    }
    frame = table.drop_columns(list(custom_columns)).to_pandas(split_blocks=writable)
    for name, column in columns.items():
        if column.null_count and pa.types.is_integer(column.type):  # float64 would round large integers
            kind = f"{'U' * pa.types.is_unsigned_integer(column.type)}Int{column.type.bit_width}"
            frame[name] = pandas.api.types.pandas_dtype(kind).__from_arrow__(column)
    if writable:
        frame = frame.copy()
    for index, name in enumerate(columns):
        if name in custom_columns:
            dtype = object if isinstance(custom_columns[name], list) else None
            frame.insert(index, name, pandas.Series(custom_columns[name], index=frame.index, dtype=dtype))
    return frame


def _custom_cells(column: Any, packs_tensors: bool) -> Any:
    """Return the values of a column for a DataFrame, or None if Arrow's own conversion is right."""
    import pandas

    if packs_tensors and isinstance(column.type, pa.FixedShapeTensorType) and not column.null_count:
        return pandas.arrays.ArrowExtensionArray(column)
    if is_tensor_or_object(column.type) or _is_nested(column.type):
        return list(column_to_numpy(column))
    if pa.types.is_nested(column.type):  # keep integers with nulls exact within lists and dicts
        return single_chunk(column).to_pandas(integer_object_nulls=True).tolist()
    if pa.types.is_dictionary(column.type) and isinstance(column.type.value_type, pa.BaseExtensionType):
        return _categorical(single_chunk(column))
    return None


def _categorical(array: pa.DictionaryArray) -> Any:
    """Convert categories such as the intervals of `pandas.cut`, which Arrow would turn into dicts."""
    import pandas

    return pandas.Categorical.from_codes(array.indices.fill_null(-1), array.dictionary.to_pandas(), array.type.ordered)


def _is_period(kind: pa.DataType) -> bool:
    return getattr(kind, "extension_name", "") == "pandas.period"


def with_structs(table: Table) -> Table:
    """Convert the columns of `Dicts` to their Arrow types, in which a missing key is null."""
    for index, field in enumerate(table.schema):
        if isinstance(field.type, Dicts):
            try:
                values = pa.array(list(_objects(table[index])), field.type.arrow_type)
            except pa.ArrowException, OverflowError:  # the values of a key have no common type
                values = Objects().wrap_array(single_chunk(table[index]).storage)
            table = table.set_column(index, field.name, values)
    return table


def column_to_cells(column: pa.ChunkedArray) -> Any:
    """Convert a column to the Python values that appear in rows."""
    if pa.types.is_list(column.type) and _is_period(column.type.value_type):
        return [list(column_to_cells(pa.chunked_array([cell.values]))) if cell.is_valid else None for cell in column]
    if _is_period(column.type):
        return column.to_pandas().to_numpy(object, na_value=None)
    return list(column_to_numpy(column)) if is_tensor_or_object(column.type) else column.to_pylist()


def column_to_numpy(chunks: pa.ChunkedArray) -> Any:
    """Convert a column to an array. Strings, lists and the like have the dtype object."""
    chunks = categories.decode(chunks)
    kind = chunks.type
    if _is_period(kind):
        return np.fromiter(column_to_cells(chunks), object, len(chunks))
    if isinstance(kind, pa.FixedShapeTensorType) and not chunks.null_count:
        return _stacked(chunks)
    if is_tensor_or_object(kind):
        read = {RaggedTensor: _ragged, Objects: _objects, Dicts: _objects}.get(type(kind), _nullable_tensors)
        cells = np.empty(len(chunks), dtype=object)
        for index, cell in enumerate(read(chunks)):
            cells[index] = cell
        return cells
    if pa.types.is_struct(kind) and any(
        pa.types.is_integer(child.type) and child.null_count for child in chunks.flatten()
    ):
        return np.fromiter(chunks.to_pylist(), object, len(chunks))  # Arrow would convert them to floats
    if _would_round(chunks):
        return np.fromiter(chunks.to_pylist(), object, len(chunks))
    values = arrow_numpy.to_numpy(single_chunk(chunks))
    if values.dtype == object and _is_nested(kind):
        for index, cell in enumerate(values):
            stacked: Any = cell if cell is None else stack_arrays(cell)
            if stacked is not cell:
                values[index] = stacked.view(NestedList)
    return values


def _would_round(chunks: pa.ChunkedArray) -> bool:
    """Return whether nulls would turn integers into floats that cannot hold them, also within lists and structs."""
    kind = chunks.type
    if is_any_list(kind):
        return any(_would_round(pa.chunked_array([chunk.flatten()])) for chunk in chunks.chunks)
    if pa.types.is_struct(kind):
        return any(map(_would_round, chunks.flatten()))
    if not (pa.types.is_integer(kind) and kind.bit_width == 64 and chunks.null_count):
        return False
    return any((np.abs(arrow_numpy.to_numpy(chunk)) >= EXACT_MAX).any() for chunk in chunks.chunks if len(chunk))


def _is_nested(kind: pa.DataType) -> bool:
    return is_any_list(kind) and is_any_list(kind.value_type)


def stack_arrays(values: Any) -> Any:
    """Stack an object array of equally shaped arrays into one array; return any other array unchanged."""
    if values.dtype == object and len(values) and all(isinstance(cell, np.ndarray) for cell in values):
        parts = [stack_arrays(cell) for cell in values]
        if len({part.shape for part in parts}) == 1:
            return np.stack(parts)
    return values


def _stacked(chunks: pa.ChunkedArray) -> Any:
    """Return fixed-shape tensors without nulls as one array. Arrow can do that only for numeric tensors."""
    kind = chunks.type
    if not len(chunks):
        return np.empty((0, *kind.shape), kind.value_type.to_pandas_dtype())
    if pa.types.is_integer(kind.value_type) or pa.types.is_floating(kind.value_type):
        return single_chunk(chunks).to_numpy_ndarray()
    return single_chunk(chunks).storage.flatten().to_numpy(zero_copy_only=False).reshape(len(chunks), *kind.shape)


def _nullable_tensors(chunks: pa.ChunkedArray) -> Iterator[Any]:
    tensors = iter(_stacked(chunks.drop_null()))
    return (next(tensors) if is_valid else None for is_valid in chunks.is_valid().to_pylist())


def _ragged(chunks: pa.ChunkedArray) -> Iterator[Any]:
    dtype = chunks.type.storage_type.field("data").type.value_type.to_pandas_dtype()
    for chunk in chunks.chunks:
        for cell in chunk.storage:
            if cell.is_valid:
                yield cell["data"].values.to_numpy(zero_copy_only=False).astype(dtype).reshape(cell["shape"].as_py())
            else:
                yield None


def _objects(chunks: pa.ChunkedArray) -> Iterator[Any]:
    for chunk in chunks.chunks:
        for cell in chunk.storage:
            yield stored.load_cell(cell.as_buffer()) if cell.is_valid else None


def to_arrays(table: Table, column: str | None) -> Any:
    """Return {name: array} for a table, or only the array of `column` if that is given."""
    if column is None:
        return to_batch(table, "numpy")
    check_columns(table, [column])
    return column_to_numpy(table[column])


def to_rows(table: Table) -> Iterator[dict[str, Any]]:
    """Yield the rows: dicts of Python values. Cells of tensor columns are arrays."""
    return rows_from_cells(table, [column_to_cells(column) for column in table.columns])


def rows_from_cells(table: Table, columns: Sequence[Any]) -> Iterator[dict[str, Any]]:
    """Return the rows of a table, given `column_to_cells` of each column."""
    names = table.column_names
    blank = dict.fromkeys(names)

    def rows_from(start: int) -> list[dict[str, Any]]:
        rows = [blank.copy() for _ in range(min(ROWS_AT_ONCE, len(table) - start))]
        for name, cells in zip(names, columns, strict=True):  # twice as fast as `dict(zip(names, values))`
            for row, cell in zip(rows, cells[start : start + ROWS_AT_ONCE], strict=True):
                row[name] = cell
        return rows

    return itertools.chain.from_iterable(map(rows_from, range(0, len(table), ROWS_AT_ONCE)))


def check_batch_format(batch_format: Any) -> None:
    """Raise a ValueError if the batch format is unknown."""
    if batch_format not in BATCH_FORMATS:
        names = ", ".join(repr(name) for name in BATCH_FORMATS)
        raise ValueError(f"batch_format must be one of {names}; got {batch_format!r}")
