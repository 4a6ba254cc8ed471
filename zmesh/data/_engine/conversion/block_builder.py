"""Converts the rows, batches and columns that user code supplies into Arrow tables."""

import datetime
import itertools
import operator
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh import stored
from zmesh.data._engine.base.aliases import Column, Table
from zmesh.data._engine.conversion import arrow_numpy
from zmesh.data._engine.conversion.batch_formats import column_to_cells
from zmesh.data._engine.tables.blocks import (
    EXACT_MAX,
    Dicts,
    NestedList,
    Objects,
    RaggedTensor,
    canonicalize,
    deduplicate_names,
    from_vectors,
    table_without_columns,
    tensor_value_type,
    without_views,
)
from zmesh.exceptions import SchemaError

SCALARS = (bool, int, float, str, bytes, np.generic)  # a mix of these raises an error rather than being pickled
NON_ARROW_KINDS = "OcV"  # kinds of dtypes for which Arrow has no type: objects, complex numbers, records
# {dtype kind: the time units that Arrow does not support}
NUMPY_ONLY_UNITS = {"M": ("[Y]", "[M]", "[W]", "[h]", "[m]"), "m": ("[W]", "[D]", "[h]", "[m]")}

# Takes a column name and its values. Returns the original column if the user function left them unmodified, or None.
Restore = Callable[[str, Any], "Column | None"]


def from_batch(batch: Any, caller: str, restore: Restore | None = None) -> Table:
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
        return without_views(from_vectors(table))
    if isinstance(batch, Mapping):
        columns = {str(name): _column(values, str(name), caller, restore) for name, values in _aligned(batch).items()}
        lengths = {name: len(values) for name, values in columns.items()}
        if len(set(lengths.values())) > 1:
            raise ValueError(f"{caller} returned columns of different lengths: {lengths}")
        return pa.table(columns)
    module = type(batch).__module__.partition(".")[0]
    if module == "pandas" and hasattr(batch, "columns"):
        names = deduplicate_names(map(str, batch.columns))
        series = dict(zip(names, (values for _, values in batch.items()), strict=True))
        for level, name in enumerate(batch.index.names):
            if name is not None and str(name) not in series:
                series[str(name)] = batch.index.get_level_values(level).to_series()
        columns = {name: _column(values, name, caller, restore, from_series) for name, values in series.items()}
        return pa.table(columns)
    if module == "polars" and hasattr(batch, "to_arrow"):
        return canonicalize(batch.to_arrow())
    raise TypeError(
        f"{caller} returned {type(batch).__name__}; a batch must be a dict of arrays or lists, a pandas.DataFrame or a "
        "pyarrow.Table"
    )


def _column(
    values: Any, name: str, caller: str, restore: Restore | None, prepare: Callable[[Any], Any] | None = None
) -> Column:
    restored = None if restore is None else restore(name, values)
    return build_column(values if prepare is None else prepare(values), name, caller) if restored is None else restored


def _aligned(batch: Mapping[Any, Any]) -> dict[Any, Any]:
    """Put the pandas Series in a dict into the row order of the first one."""
    batch = {**batch}
    series = {name: values for name, values in batch.items() if hasattr(values, "iloc")}
    index = next((values.index for values in series.values()), None)
    return batch | {name: align(values, index) for name, values in series.items()}


def align(values: Any, index: Any) -> Any:
    """Reorder a Series or DataFrame whose index is a permutation of `index`, as assigning it in pandas would.

    Index levels that `groupby` has prepended are ignored. With any other index, values are matched by position.
    """
    own_index = values.index.get_level_values(-1) if index.nlevels == 1 else values.index
    if (
        own_index.equals(index)
        or own_index.names != index.names
        or len(own_index) != len(index)
        or not (own_index.is_unique and index.is_unique)
    ):
        return values
    positions = own_index.get_indexer(index)
    return values if (positions < 0).any() else values.iloc[positions]


def from_series(series: Any) -> Any:
    """Return the values of a pandas Series. NaN becomes null, because pandas uses it to mark missing values."""
    if series.dtype == object:
        values = series.tolist()
        return [None if value is None or value != value else value for value in values] if _has_nan(values) else values
    return pa.array(series, from_pandas=True)


def _has_nan(values: list[Any]) -> bool:
    return any(isinstance(value, float) and value != value for value in values)


def _nan_to_none(values: list[Any]) -> list[Any]:
    return [None if isinstance(value, float) and value != value else value for value in values]


def from_rows(rows: Sequence[Any], caller: str, restore: Restore | None = None) -> Table:
    """Convert dicts to a table. A key that a row lacks becomes null.

    Raises:
        TypeError: A row is not a dict.
        SchemaError: The values of a column have incompatible types.
    """
    for kind in dict.fromkeys(map(type, rows)):
        if not issubclass(kind, Mapping):
            raise TypeError(f"{caller} returned {kind.__name__}; a row must be a dict, such as {{'value': ...}}")
    names = dict.fromkeys(itertools.chain.from_iterable(rows))
    if not names:
        return table_without_columns(len(rows))
    return pa.table({str(name): _column([row.get(name) for row in rows], str(name), caller, restore) for name in names})


def build_column(values: Any, name: str, caller: str) -> Column:
    """Return an Arrow array of the values of a column."""
    if isinstance(values, pa.Array | pa.ChunkedArray):
        return values
    if _is_foreign_array(type(values)):
        values = to_numpy(values)
    if hasattr(getattr(values, "dtype", None), "na_value"):  # a pandas extension dtype, such as categorical
        with suppress(pa.ArrowException, TypeError):
            return pa.array(values, from_pandas=True)
    if isinstance(values, np.ndarray) and _is_narrow_float(values.dtype):
        values = values.astype(np.float32)
    if is_masked(values) and values.ndim > 1:
        values = _unmasked(values, name, caller)
    if isinstance(values, np.ndarray) and values.dtype.kind not in NON_ARROW_KINDS:
        if values.ndim == 0:
            raise ValueError(f"{caller} returned a scalar for the column {name!r}; expected a list or an array")
        return _tensor_column(values) if values.ndim > 1 else _from_vector(values)
    if isinstance(values, str | bytes) or not hasattr(values, "__len__"):
        kind = type(values).__name__
        raise ValueError(f"{caller} returned {kind} for the column {name!r}; expected a list or an array")
    return _from_list(list(values), name, caller)


def _from_list(values: list[Any], name: str, caller: str) -> Column:
    """Infer the type of a column from its Python values, and convert them without losing any."""
    values = _without_tensors_and_masks(values, name, caller)
    first = next((value for value in values if value is not None), None)
    if isinstance(first, np.ndarray):
        if any(isinstance(value, NestedList) for value in values):
            values = [_to_nested_lists(value) for value in values]
        elif first.ndim and first.dtype.kind not in NON_ARROW_KINDS:
            return _from_arrays(values)
    if type(first) is datetime.date and any(isinstance(value, datetime.datetime) for value in values):
        raise SchemaError(f"{caller}: the column {name!r} cannot hold date and datetime")  # Arrow would drop the times
    try:
        if (column := _from_special_values(values, first)) is not None:
            return column
        array = arrow_numpy.array(values)
    except (pa.ArrowException, OverflowError, TypeError, ValueError) as error:
        return _from_refused_values(values, name, caller, error)
    if _needs_objects(values, array.type):
        return object_column(values)
    if not _contains_dict(first) and _has_uneven_keys(values, array.type):
        return _dict_column(values, array.type)
    mixture = _describe_coercion(values, array.type)
    if not mixture:
        return array
    if _has_nan(values):
        return build_column(_nan_to_none(values), name, caller)
    raise SchemaError(f"{caller}: the column {name!r} cannot hold {mixture}: convert the values to one type")


def _without_tensors_and_masks(values: list[Any], name: str, caller: str) -> list[Any]:
    types = set(map(type, values))
    if tensors := set(filter(_is_tensor, types)):
        values = [to_numpy(value) if type(value) in tensors else value for value in values]
    if "numpy.ma" in sys.modules and any(issubclass(kind, np.ma.MaskedArray) for kind in types):
        values = [_unmasked(value, name, caller) if is_masked(value) else value for value in values]
    return values


def _from_special_values(values: list[Any], first: Any) -> Column | None:
    """Convert values that Arrow's inference handles badly, or return None. `first` is the first that is not None."""
    if isinstance(first, np.datetime64 | np.timedelta64):
        missing = np.array("NaT", first.dtype)[()]
        times = [missing if value is None else type(first)(value) for value in values]
        return _from_vector(_in_finest_unit(times))
    is_of_pandas = type(first).__module__.startswith("pandas")
    if is_of_pandas and type(first).__name__ in ("Period", "Interval"):
        return pa.array(sys.modules["pandas"].array(values))
    if _contains_dict(first):
        inferred = pa.infer_type(values)
        if _has_uneven_keys(values, inferred):
            return _dict_column(values, inferred)  # avoids building a struct with a field for every key
    if is_of_pandas and any(map(_nanoseconds, values)):
        return pa.array(sys.modules["pandas"].Series(values))  # Arrow would drop the nanoseconds
    return None


def _from_refused_values(values: list[Any], name: str, caller: str, error: Exception) -> Column:
    """Convert values for which Arrow has raised `error`."""
    kinds = {type(value) for value in values if value is not None}
    if kinds == {int} and all(0 <= value < 2**64 for value in values if value is not None):
        return pa.array(values, pa.uint64())
    if len(kinds) > 1 and _has_nan(values):  # pandas marks a missing string with NaN
        return build_column(_nan_to_none(values), name, caller)
    if len(kinds) > 1 and all(issubclass(kind, SCALARS) for kind in kinds):
        names = " and ".join(sorted(kind.__name__ for kind in kinds))
        raise SchemaError(f"{caller}: the column {name!r} cannot hold {names}: {error}") from None
    return object_column(values)


def _is_foreign_array(cls: type) -> bool:
    """Return whether NumPy can convert instances. Those of table libraries would lose their nulls and types."""
    if not (hasattr(cls, "__array__") or hasattr(cls, "__array_interface__")) or hasattr(cls, "units"):
        return False
    return not any(
        base.__module__.partition(".")[0] in ("numpy", "pandas", "polars", "pyarrow") for base in cls.__mro__
    )


def _is_tensor(cls: type) -> bool:
    """Return whether a class declares that it is an array. Images and other objects can merely be converted to one."""
    return _is_foreign_array(cls) and (hasattr(cls, "__dlpack__") or hasattr(cls, "__array_namespace__"))


def convert_objects(table: Table) -> Table:
    """Convert the mappings and convertible arrays in columns of Python objects, for a file that cannot hold those."""
    for index, field in enumerate(table.schema):
        if isinstance(field.type, Objects):
            cells = column_to_cells(table[index])
            if (converted := convert_value(cells)) is not cells:
                with suppress(SchemaError):
                    table = table.set_column(index, field.name, build_column(converted, field.name, ""))
    return table


def convert_value(value: Any) -> Any:
    """Return a value with dicts and NumPy arrays in place of their likes, or the value itself if it has none."""
    if isinstance(value, Mapping):
        values = [*value.values()]
        converted = convert_value(values)
        return value if isinstance(value, dict) and converted is values else dict(zip(value, converted, strict=True))
    if isinstance(value, list | tuple):
        converted = [*map(convert_value, value)]
        return value if all(map(operator.is_, converted, value, strict=False)) else converted
    return to_numpy(value) if _is_foreign_array(type(value)) else value


def _is_narrow_float(dtype: Any) -> bool:
    """Return whether this is a type such as JAX's bfloat16, which Arrow lacks."""
    return bool(dtype.type.__module__ == "ml_dtypes" and "float" in dtype.name)


def to_numpy(value: Any) -> Any:
    """Convert another library's array to a NumPy array or scalar, if it has one of NumPy's plain types."""
    if hasattr(value, "detach"):  # a PyTorch tensor
        value = value.detach().cpu()
        value = value.float() if str(value.dtype).startswith(("torch.bfloat", "torch.float8")) else value
        return value.numpy()[()]
    with suppress(TypeError, ValueError, RuntimeError):  # it is ragged or sparse, or holds random keys
        array = np.asanyarray(value)
        if _is_narrow_float(array.dtype):
            return array.astype(np.float32)[()]
        if array.dtype.kind not in NON_ARROW_KINDS:
            return array[()]
    return value


def is_masked(values: Any) -> bool:
    """Return whether a value is a masked array, without importing `numpy.ma`."""
    return "numpy.ma" in sys.modules and isinstance(values, np.ma.MaskedArray)


def _unmasked(array: Any, name: str, caller: str) -> Any:
    """Return None for a masked scalar, and NaN for the masked numbers of a tensor, which cannot hold nulls."""
    if not np.ma.is_masked(array):
        return array.data
    if not array.ndim:
        return None
    if array.dtype.kind == "f":
        return array.filled(np.nan)
    if array.dtype.kind in "iub" and not (np.abs(array.compressed().astype(float)) >= EXACT_MAX).any():
        return array.astype(float).filled(np.nan)
    raise SchemaError(f"{caller}: the column {name!r} cannot hold masked arrays of {array.dtype}; use filled() first")


def _in_finest_unit(times: list[Any]) -> Any:
    """Return NumPy times as one array. Raises OverflowError where NumPy would wrap around."""
    array = np.array(times)
    for time, converted in zip(times, array, strict=True):
        if time.dtype != array.dtype and not np.isnat(time) and converted.astype(time.dtype) != time:
            raise OverflowError(f"{time} does not fit {array.dtype}")
    return array


def _contains_dict(value: Any) -> bool:
    return isinstance(value, dict) or (isinstance(value, list) and bool(value) and _contains_dict(value[0]))


def _nested_values(values: Iterable[Any], kind: pa.DataType) -> Iterator[tuple[Iterable[Any], pa.DataType]]:
    """Yield the values and type of each part of a column that is not a list: its dicts, their fields, and so on."""
    if pa.types.is_list(kind):
        yield from _nested_values((item for value in values if value is not None for item in value), kind.value_type)
    elif pa.types.is_struct(kind):
        dicts = [value for value in values if isinstance(value, dict)]
        yield dicts, kind
        for field in kind:
            yield from _nested_values(map(operator.methodcaller("get", field.name), dicts), field.type)
    else:
        yield values, kind


def _has_uneven_keys(values: list[Any], kind: pa.DataType) -> bool:
    """Return whether a dict lacks a field of its struct."""
    parts = _nested_values(values, kind)
    return any(
        pa.types.is_struct(part_type) and set(map(len, cells)) - {part_type.num_fields} for cells, part_type in parts
    )


def _needs_objects(values: list[Any], kind: pa.DataType) -> bool:
    """Return whether Arrow would drop the UTC offset of a time of day, or make a float of a boolean in a dict."""
    is_in_dict = False
    for cells, part_type in _nested_values(values, kind):
        is_in_dict |= pa.types.is_struct(part_type)
        if pa.types.is_time(part_type) and any(getattr(cell, "tzinfo", None) for cell in cells):
            return True
        if is_in_dict and pa.types.is_floating(part_type) and {bool, np.bool_} & set(map(type, cells)):
            return True
    return False


def _dict_column(values: list[Any], kind: pa.DataType) -> Column:
    return object_column(values, None if _needs_objects(values, kind) else Dicts(kind))


def _describe_coercion(values: list[Any], kind: pa.DataType) -> str | None:
    """Describe the mix of Python types that Arrow has silently coerced to `kind`, or return None if there is none."""
    if pa.types.is_floating(kind):
        return "bool and float" if {bool, np.bool_} & set(map(type, values)) else None
    if pa.types.is_binary(kind):
        return "bytes and str" if {str, np.str_} & set(map(type, values)) else None
    if (pa.types.is_timestamp(kind) or pa.types.is_date(kind)) and {int, float} & set(map(type, values)):
        return "times and numbers"
    if pa.types.is_timestamp(kind):
        is_naive = {value.tzinfo is None for value in values if isinstance(value, datetime.datetime) and value == value}
        return "datetimes with and without a time zone" if len(is_naive) > 1 else None
    return None


def object_column(values: Iterable[Any], kind: Objects | Dicts | None = None) -> Column:
    """Return a column of Python objects."""
    values = map(_unshared, values) if isinstance(kind, Dicts) else values
    cells = [None if value is None else stored.dump_cell(value) for value in values]
    return pa.ExtensionArray.from_storage(kind or Objects(), pa.array(cells, pa.binary()))


def _unshared(value: Any) -> Any:
    """Copy nested dicts and lists, so that a part that occurs twice in a cell becomes two parts, as in a struct."""
    if type(value) is dict:
        return {key: _unshared(item) if isinstance(item, dict | list) else item for key, item in value.items()}
    is_nested = type(value) is list and any(isinstance(item, dict | list) for item in value)
    return [*map(_unshared, value)] if is_nested else value


def _nanoseconds(value: Any) -> int:
    """Return the nanosecond component of a pandas Timestamp or Timedelta, and 0 for any other value."""
    return getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0)


def _to_nested_lists(value: Any) -> Any:
    """Convert a multidimensional array, or an array of arrays, to nested lists of one-dimensional arrays."""
    is_nested = isinstance(value, np.ndarray) and (value.ndim > 1 or value.dtype == object)
    return [_to_nested_lists(item) for item in value] if is_nested else value


def _from_vector(values: Any) -> Column:
    """Convert a one-dimensional array to a column. Time units that Arrow does not support become seconds."""
    values = values if values.dtype.isnative else values.astype(values.dtype.newbyteorder())
    if values.dtype.kind in "mM" and values.dtype.name.endswith(NUMPY_ONLY_UNITS[values.dtype.kind]):
        values = values.astype(f"{values.dtype.kind}8[s]")
    return arrow_numpy.array(values)


def _tensor_column(values: Any) -> Column:
    """Return a column of tensors from an array whose first dimension is the rows."""
    if not len(values):
        kind = pa.fixed_shape_tensor(pa.from_numpy_dtype(values.dtype), values.shape[1:])
        return pa.ExtensionArray.from_storage(kind, pa.array([], kind.storage_type))
    if not values.size:  # Parquet cannot store fixed-size lists of length 0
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
        None
        if array is None
        else {"data": np.asarray(array, dtype).ravel(), "shape": np.array(np.shape(array), "int32")}
        for array in values
    ]
    return pa.ExtensionArray.from_storage(kind, pa.array(cells, kind.storage_type))
