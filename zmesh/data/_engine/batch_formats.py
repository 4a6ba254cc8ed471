"""Converts Arrow tables into what user code receives: NumPy or pandas batches, and rows."""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh._api import internal
from zmesh._base.extras import require
from zmesh._base.sparse_dicts import Padded
from zmesh.data._engine import arrow_numpy, categories, optional_keys
from zmesh.data._engine.aliases import Table
from zmesh.data._engine.blocks import (
    EXACT_MAX,
    Dicts,
    NestedList,
    Objects,
    RaggedTensor,
    check_columns,
    is_tensor_or_object,
    single_chunk,
)

BATCH_FORMATS = ("default", "numpy", "pandas", "pyarrow", None)
BLOCK_FORMAT = "block"  # internal: the table as the engine holds it


def to_batch(table: Table, batch_format: str | None, *, writable: bool = False, packs_tensors: bool = False) -> Any:
    """Convert a table to one of `BATCH_FORMATS`.

    Args:
        writable: Return arrays that the caller may modify, instead of views of the object store.
        packs_tensors: In a DataFrame, leave a column of equal tensors in Arrow, without an object for each row.
    """
    if batch_format == BLOCK_FORMAT:
        return table
    if batch_format in ("pyarrow", None):
        return with_structs(table)
    if batch_format == "pandas":
        require("Conversion to a DataFrame", "pandas")
        import pandas

        columns = {name: table[name] for name in table.column_names}
        tensors = {}
        for name, one in columns.items():
            if packs_tensors and isinstance(one.type, pa.FixedShapeTensorType) and not one.null_count:
                tensors[name] = pandas.arrays.ArrowExtensionArray(one)
            elif is_tensor_or_object(one.type) or _is_nested(one.type):
                tensors[name] = list(column_to_numpy(one))
            elif pa.types.is_nested(one.type):  # as below, for numbers in lists and dicts
                tensors[name] = single_chunk(one).to_pandas(integer_object_nulls=True).tolist()
            elif pa.types.is_dictionary(one.type) and isinstance(one.type.value_type, pa.BaseExtensionType):
                tensors[name] = _categorical(single_chunk(one))
        frame = table.drop_columns(list(tensors)).to_pandas(split_blocks=writable)
        for name, one in columns.items():
            if one.null_count and pa.types.is_integer(one.type):  # as floats, large ones would change
                kind = f"{'U' * pa.types.is_unsigned_integer(one.type)}Int{one.type.bit_width}"
                frame[name] = pandas.api.types.pandas_dtype(kind).__from_arrow__(one)
        if writable:
            frame = frame.copy()
        for place, name in enumerate(columns):
            if name in tensors:
                dtype = object if isinstance(tensors[name], list) else None
                frame.insert(place, name, pandas.Series(tensors[name], index=frame.index, dtype=dtype))
        return frame
    arrays = {name: column_to_numpy(table[name]) for name in table.column_names}
    arrays = {name: one.copy() if writable and not one.flags.writeable else one for name, one in arrays.items()}
    padding = optional_keys.padding(table)
    return Padded.of(arrays, {name: arrays[name] for name in padding}) if padding else arrays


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
            except (pa.ArrowException, OverflowError):  # the values of a key have no common type
                values = Objects().wrap_array(single_chunk(table[index]).storage)
            table = table.set_column(index, field.name, values)
    return optional_keys.mark_padding(table, ())


def column_to_cells(column: pa.ChunkedArray) -> Any:
    """Return the values that a column has in rows."""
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
        read = {RaggedTensor: _ragged, Objects: _objects, Dicts: _dicts}.get(type(kind), _nullable_tensors)
        cells = np.empty(len(chunks), dtype=object)
        for place, cell in enumerate(read(chunks)):
            cells[place] = cell
        return cells
    if pa.types.is_struct(kind) and any(pa.types.is_integer(one.type) and one.null_count for one in chunks.flatten()):
        return np.fromiter(chunks.to_pylist(), object, len(chunks))  # Arrow would make floats of all
    if _would_round(chunks):
        return np.fromiter(chunks.to_pylist(), object, len(chunks))
    values = arrow_numpy.to_numpy(single_chunk(chunks))
    if values.dtype == object and _is_nested(kind):
        for place, cell in enumerate(values):
            whole: Any = cell if cell is None else stack_arrays(cell)
            if whole is not cell:
                values[place] = whole.view(NestedList)
    return values


def _would_round(chunks: pa.ChunkedArray) -> bool:
    """Return whether nulls would turn integers into floats that cannot hold them, also within lists and structs."""
    kind = chunks.type
    if _is_list(kind):
        return any(_would_round(pa.chunked_array([chunk.flatten()])) for chunk in chunks.chunks)
    if pa.types.is_struct(kind):
        return any(map(_would_round, chunks.flatten()))
    if not (pa.types.is_integer(kind) and kind.bit_width == 64 and chunks.null_count):
        return False
    return any((np.abs(arrow_numpy.to_numpy(chunk)) >= EXACT_MAX).any() for chunk in chunks.chunks if len(chunk))


def _is_nested(kind: pa.DataType) -> bool:
    return _is_list(kind) and _is_list(kind.value_type)


def _is_list(kind: pa.DataType) -> bool:
    return bool(pa.types.is_list(kind) or pa.types.is_large_list(kind) or pa.types.is_fixed_size_list(kind))


def stack_arrays(values: Any) -> Any:
    """Stack an object array of equally shaped arrays into one array; return any other array unchanged."""
    if values.dtype == object and len(values) and all(isinstance(one, np.ndarray) for one in values):
        parts = [stack_arrays(one) for one in values]
        if len({one.shape for one in parts}) == 1:
            return np.stack(parts)
    return values


def _stacked(chunks: pa.ChunkedArray) -> Any:
    """Return tensors of one shape, of which none is missing, as one array. Arrow itself does that for numbers only."""
    kind = chunks.type
    if not len(chunks):
        return np.empty((0, *kind.shape), kind.value_type.to_pandas_dtype())
    if pa.types.is_integer(kind.value_type) or pa.types.is_floating(kind.value_type):
        return single_chunk(chunks).to_numpy_ndarray()
    return single_chunk(chunks).storage.flatten().to_numpy(zero_copy_only=False).reshape(len(chunks), *kind.shape)


def _nullable_tensors(chunks: pa.ChunkedArray) -> Iterator[Any]:
    there = iter(_stacked(chunks.drop_null()))
    return (next(there) if is_there else None for is_there in chunks.is_valid().to_pylist())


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
            yield internal.cloud_loads(cell.as_buffer()) if cell.is_valid else None


def _dicts(chunks: pa.ChunkedArray) -> Iterator[Any]:
    convert = optional_keys.unpadder(chunks.type.arrow_type)
    return _objects(chunks) if convert is None else map(convert, _objects(chunks))


def to_arrays(table: Table, column: str | None) -> Any:
    """Return {column: array} of a table; with `column`, its array."""
    if column is None:
        return to_batch(table, "numpy")
    check_columns(table, [column])
    return column_to_numpy(table[column])


def to_rows(table: Table) -> Iterator[dict[str, Any]]:
    """Yield the rows: dicts of Python values. Cells of tensor columns are arrays."""
    return rows_from_cells(table, [column_to_cells(one) for one in table.columns])


def rows_from_cells(table: Table, columns: Sequence[Any]) -> Iterator[dict[str, Any]]:
    """Yield the rows of a table, given `column_to_cells` of each column."""
    names, padding = table.column_names, dict.fromkeys(optional_keys.padding(table))
    for values in zip(*columns, strict=True) if columns else [()] * len(table):
        row = dict(zip(names, values, strict=True))
        yield Padded.of(row, padding) if padding else row


def check_batch_format(batch_format: Any) -> None:
    """Raise a ValueError if the batch format is unknown."""
    if batch_format not in BATCH_FORMATS:
        names = ", ".join(repr(name) for name in BATCH_FORMATS)
        raise ValueError(f"batch_format must be one of {names}; got {batch_format!r}")
