"""Converts the rows, batches and columns that user code supplies into Arrow tables."""

import datetime
import itertools
import sys
from collections.abc import Iterable, Sequence
from typing import Any

import cloudpickle
import numpy as np
import pyarrow as pa

from zmesh.data._engine import arrow_numpy
from zmesh.data._engine.aliases import Column, Table
from zmesh.data._engine.blocks import (
    NestedList,
    Objects,
    RaggedTensor,
    canonicalize,
    deduplicate_names,
    table_without_columns,
    tensor_value_type,
)
from zmesh.exceptions import SchemaError

SCALARS = (bool, int, float, str, bytes, np.generic)  # those of unlike types are a mistake, and no column of objects
NON_ARROW_KINDS = "OcV"  # kinds of dtypes for which Arrow has no type: objects, complex numbers, records
NUMPY_ONLY_UNITS = {"M": ("[Y]", "[M]", "[W]", "[h]", "[m]"), "m": ("[W]", "[D]", "[h]", "[m]")}  # {kind: not Arrow's}


def from_batch(batch: Any, caller: str) -> Table:
    """Convert a dict of columns, or an Arrow, pandas or polars table, to an Arrow table.

    Args:
        caller: The function that supplied the batch, for error messages.

    Raises:
        TypeError: The batch has an unsupported type.
        ValueError: The columns have different lengths.
        SchemaError: The values of a column have incompatible types.
    """
    if isinstance(batch, pa.Table | pa.RecordBatch):
        table = batch if isinstance(batch, pa.Table) else pa.Table.from_batches([batch])
        return (
            canonicalize(table) if pa.string_view() in table.schema.types else table
        )  # Arrow can do little with views
    if isinstance(batch, dict):
        columns = {str(name): build_column(values, str(name), caller) for name, values in batch.items()}
        lengths = {name: len(values) for name, values in columns.items()}
        if len(set(lengths.values())) > 1:
            raise ValueError(f"{caller} returned columns of different lengths: {lengths}")
        return pa.table(columns)
    module = type(batch).__module__.partition(".")[0]
    if module == "pandas" and hasattr(batch, "columns"):
        each = (from_series(series) for _, series in batch.items())
        return from_batch(dict(zip(deduplicate_names(map(str, batch.columns)), each, strict=True)), caller)
    if module == "polars" and hasattr(batch, "to_arrow"):
        return canonicalize(batch.to_arrow())
    raise TypeError(
        f"{caller} returned {type(batch).__name__}; a batch must be a dict of arrays or lists, a pandas.DataFrame or a "
        "pyarrow.Table"
    )


def from_series(series: Any) -> Any:
    """Return the values of a column of pandas. Its missing values are nulls, as it has no other mark for them."""
    if series.dtype == object:
        values = series.tolist()
        return [None if value is None or value != value else value for value in values] if _has_nan(values) else values
    return pa.array(series, from_pandas=True)


def _has_nan(values: list[Any]) -> bool:
    return any(isinstance(value, float) and value != value for value in values)


def from_rows(rows: Sequence[Any], caller: str) -> Table:
    """Convert dicts to a table. A key that a row lacks becomes null.

    Raises:
        TypeError: A row is not a dict.
        SchemaError: The values of a column have incompatible types.
    """
    for kind in dict.fromkeys(map(type, rows)):
        if not issubclass(kind, dict):
            raise TypeError(f"{caller} returned {kind.__name__}; a row must be a dict, such as {{'value': ...}}")
    names = dict.fromkeys(itertools.chain.from_iterable(rows))
    if not names:
        return table_without_columns(len(rows))
    return pa.table({str(name): build_column([row.get(name) for row in rows], str(name), caller) for name in names})


def build_column(values: Any, name: str, caller: str) -> Column:
    """Return an Arrow array of the values of a column."""
    if isinstance(values, pa.Array | pa.ChunkedArray):
        return values
    if hasattr(values, "detach"):  # a tensor of torch
        values = values.detach().cpu().numpy()
    if isinstance(values, np.ndarray) and values.dtype.kind not in NON_ARROW_KINDS:
        if values.ndim == 0:
            raise ValueError(f"{caller} returned a scalar for the column {name!r}; expected a list or an array")
        return _tensor_column(values) if values.ndim > 1 else _from_vector(values)
    if isinstance(values, str | bytes) or not hasattr(values, "__len__"):
        kind = type(values).__name__
        raise ValueError(f"{caller} returned {kind} for the column {name!r}; expected a list or an array")
    if "torch" in sys.modules:
        values = [value.detach().cpu().numpy() if hasattr(value, "detach") else value for value in values]
    else:
        values = list(values)
    first = next((value for value in values if value is not None), None)
    if isinstance(first, np.ndarray):
        if any(isinstance(value, NestedList) for value in values):
            values = [_to_nested_lists(value) for value in values]
        elif first.ndim and first.dtype.kind not in NON_ARROW_KINDS:
            return _from_arrays(values)
    if type(first) is datetime.date and any(isinstance(value, datetime.datetime) for value in values):
        raise SchemaError(f"{caller}: the column {name!r} cannot hold date and datetime")  # Arrow would drop the hours
    try:
        if isinstance(first, np.datetime64 | np.timedelta64):
            return _from_vector(np.array(values, dtype=first.dtype))
        if type(first).__module__.startswith("pandas") and any(map(_nanoseconds, values)):
            return pa.array(sys.modules["pandas"].Series(values))  # Arrow would cut them off
        array = arrow_numpy.array(values)
    except (pa.ArrowException, OverflowError, TypeError, ValueError) as error:
        kinds = {type(value) for value in values if value is not None}
        if kinds == {int} and all(0 <= value < 2**64 for value in values if value is not None):
            return pa.array(values, pa.uint64())
        if len(kinds) > 1 and _has_nan(values):  # among texts it is how pandas marks a missing one
            return build_column(
                [None if isinstance(one, float) and one != one else one for one in values], name, caller
            )
        if len(kinds) > 1 and all(issubclass(kind, SCALARS) for kind in kinds):
            names = " and ".join(sorted(kind.__name__ for kind in kinds))
            raise SchemaError(f"{caller}: the column {name!r} cannot hold {names}: {error}") from None
        return object_column(values)
    if _has_time_offsets(values, array.type):
        return object_column(values)
    mixture = _coerced(values, array.type)
    if mixture and _has_nan(values):
        return build_column([None if isinstance(one, float) and one != one else one for one in values], name, caller)
    if mixture:
        raise SchemaError(f"{caller}: the column {name!r} cannot hold {mixture}: convert the values to one type")
    return array


def _has_time_offsets(values: Iterable[Any], kind: pa.DataType) -> bool:
    """Return whether there are times of day with an offset, which Arrow drops, also within lists and dicts."""
    if pa.types.is_list(kind):
        return _has_time_offsets((item for value in values if value is not None for item in value), kind.value_type)
    if pa.types.is_struct(kind):
        dicts = [value for value in values if isinstance(value, dict)]
        return any(_has_time_offsets((value.get(field.name) for value in dicts), field.type) for field in kind)
    return pa.types.is_time(kind) and any(getattr(value, "tzinfo", None) is not None for value in values)


def _coerced(values: list[Any], kind: pa.DataType) -> str | None:
    """Return the kinds of values that Arrow has silently converted to one type, if there are such."""
    if pa.types.is_floating(kind):
        return "bool and float" if {bool, np.bool_} & set(map(type, values)) else None
    if pa.types.is_binary(kind):
        return "bytes and str" if {str, np.str_} & set(map(type, values)) else None
    if (pa.types.is_timestamp(kind) or pa.types.is_date(kind)) and {int, float} & set(map(type, values)):
        return "times and numbers"
    if pa.types.is_timestamp(kind):
        is_naive = {one.tzinfo is None for one in values if isinstance(one, datetime.datetime) and one == one}
        return "datetimes with and without a time zone" if len(is_naive) > 1 else None
    return None


def object_column(values: Iterable[Any]) -> Column:
    """Return a column of Python objects."""
    cells = [None if value is None else cloudpickle.dumps(value) for value in values]
    return pa.ExtensionArray.from_storage(Objects(), pa.array(cells, pa.binary()))


def _nanoseconds(value: Any) -> int:
    """Return those of a time or a duration of pandas; 0 of anything else."""
    return getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0)


def _to_nested_lists(value: Any) -> Any:
    """Return an array of several dimensions, or of arrays, as lists of arrays that have one."""
    is_nested = isinstance(value, np.ndarray) and (value.ndim > 1 or value.dtype == object)
    return [_to_nested_lists(one) for one in value] if is_nested else value


def _from_vector(values: Any) -> Column:
    """Return a column from an array of one dimension. Arrow has not all units of time that numpy has."""
    values = values if values.dtype.isnative else values.astype(values.dtype.newbyteorder())
    if values.dtype.kind in "mM" and values.dtype.name.endswith(NUMPY_ONLY_UNITS[values.dtype.kind]):
        values = values.astype(f"{values.dtype.kind}8[s]")
    return arrow_numpy.array(values)


def _tensor_column(values: Any) -> Column:
    """Return a column of tensors from an array whose first dimension is the rows."""
    if not len(values):
        kind = pa.fixed_shape_tensor(pa.from_numpy_dtype(values.dtype), values.shape[1:])
        return pa.ExtensionArray.from_storage(kind, pa.array([], kind.storage_type))
    if not values.size:  # parquet cannot hold lists whose fixed size is 0
        return ragged_column(values, RaggedTensor(pa.from_numpy_dtype(values.dtype)))
    flat = _from_vector(values.ravel())
    kind = pa.fixed_shape_tensor(flat.type, values.shape[1:], permutation=[*range(values.ndim - 1)])
    return pa.ExtensionArray.from_storage(kind, pa.FixedSizeListArray.from_arrays(flat, values[0].size))


def _from_arrays(values: list[Any]) -> Column:
    shapes = {None if value is None else np.shape(value) for value in values}
    if len(shapes) == 1:
        return _tensor_column(np.stack(values))
    dtype = np.result_type(*{np.asarray(value).dtype for value in values if value is not None})
    return ragged_column(values, RaggedTensor(pa.from_numpy_dtype(dtype)))


def ragged_column(values: Iterable[Any], kind: RaggedTensor) -> Column:
    dtype = tensor_value_type(kind).to_pandas_dtype()
    cells = [
        None if one is None else {"data": np.asarray(one, dtype).ravel(), "shape": np.array(np.shape(one), "int32")}
        for one in values
    ]
    return pa.ExtensionArray.from_storage(kind, pa.array(cells, kind.storage_type))
