"""What a block is: an Arrow table. Rows and batches become tables here, and tables become rows and batches.

Arrays of two and more dimensions are tensor columns: Arrow's own type if all rows have one shape, else `RaggedTensor`.
What Arrow has no type for is a column of `Objects`.
"""

import datetime
import difflib
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import cloudpickle
import numpy as np
import pyarrow as pa

from zmesh.data.engine.imports import memory, without_pandas
from zmesh.data.engine.imports.later import pc
from zmesh.exceptions import SchemaError

FORMATS = ("default", "numpy", "pandas", "pyarrow", None)
CHUNKS_MAX = 16  # of a column: each costs some 20 us when a block is pickled
ROW_TEXT_MAX = 200  # characters of a row in an error
EXACT_MAX = 2**53  # a float holds every integer up to this
EACH = 0  # as the size of batches: each table is one
SCALARS = (bool, int, float, str, bytes, np.generic)  # those of unlike types are a mistake, and no column of objects
USUAL = {pa.large_string(): pa.string(), pa.string_view(): pa.string(), pa.large_binary(): pa.binary()}
NO_ARROW = "OcV"  # kinds of dtypes for which Arrow has no type: objects, complex numbers, records
UNITS_OF_NUMPY = {"M": ("[Y]", "[M]", "[W]", "[h]", "[m]"), "m": ("[W]", "[D]", "[h]", "[m]")}  # {kind: not Arrow's}


class RaggedTensor(pa.ExtensionType):  # type: ignore[misc]  # pyarrow is Any to mypy
    """The type of a column of arrays with unlike shapes."""

    def __init__(self, value_type: Any) -> None:
        storage = pa.struct([("data", pa.list_(value_type)), ("shape", pa.list_(pa.int32()))])
        super().__init__(storage, "zmesh.ragged_tensor")

    def __arrow_ext_serialize__(self) -> bytes:
        return b""

    @classmethod
    def __arrow_ext_deserialize__(cls, storage: Any, serialized: bytes) -> "RaggedTensor":
        return cls(storage.field("data").type.value_type)

    def __hash__(self) -> int:
        return hash(self.storage_type)


pa.register_extension_type(RaggedTensor(pa.uint8()))


class Objects(pa.ExtensionType):  # type: ignore[misc]  # as above
    """The type of a column of any Python objects, each pickled. It is not registered: no file can bring pickles in."""

    def __init__(self) -> None:
        super().__init__(pa.binary(), "zmesh.objects")

    def __arrow_ext_serialize__(self) -> bytes:
        return b""

    @classmethod
    def __arrow_ext_deserialize__(cls, storage: Any, serialized: bytes) -> "Objects":
        return cls()


class NestedList(np.ndarray):
    """A cell with lists of equal length in a list, as one array. A column of such stays one of lists."""


# Tables from what users give


def from_batch(batch: Any, giver: str) -> Any:
    """Return the table of a batch: a dict of columns, a table of Arrow, pandas or polars.

    Args:
        giver: the function that returned it, for errors.

    Raises:
        TypeError: it is nothing of these.
        ValueError: its columns have unlike lengths.
        SchemaError: values of a column do not fit together.
    """
    if isinstance(batch, pa.Table | pa.RecordBatch):
        table = batch if isinstance(batch, pa.Table) else pa.Table.from_batches([batch])
        return plain(table) if pa.string_view() in table.schema.types else table  # Arrow can do little with views
    if isinstance(batch, dict):
        columns = {str(name): column(values, str(name), giver) for name, values in batch.items()}
        lengths = {name: len(values) for name, values in columns.items()}
        if len(set(lengths.values())) > 1:
            raise ValueError(f"{giver} returned columns of unlike lengths: {lengths}")
        return pa.table(columns)
    module = type(batch).__module__.partition(".")[0]
    if module == "pandas" and hasattr(batch, "columns"):
        each = (of_series(series) for _, series in batch.items())
        return from_batch(dict(zip(unlike(map(str, batch.columns)), each, strict=True)), giver)
    if module == "polars" and hasattr(batch, "to_arrow"):
        return plain(batch.to_arrow())
    raise TypeError(
        f"{giver} returned {type(batch).__name__}: a batch is a dict of arrays or lists, a pandas.DataFrame or a "
        "pyarrow.Table"
    )


def of_series(series: Any) -> Any:
    """Return the values of a column of pandas. Its missing values are nulls, as it has no other mark for them."""
    if series.dtype == object:
        values = series.tolist()
        return [None if value is None or value != value else value for value in values] if _has_nan(values) else values
    return pa.array(series, from_pandas=True)


def _has_nan(values: list[Any]) -> bool:
    return any(isinstance(value, float) and value != value for value in values)


def from_rows(rows: Sequence[Any], giver: str) -> Any:
    """Return the table of rows, which are dicts. A key that a row lacks is null there.

    Raises:
        TypeError: a row is no dict.
        SchemaError: values of a column do not fit together.
    """
    for kind in dict.fromkeys(map(type, rows)):
        if not issubclass(kind, dict):
            raise TypeError(f"{giver} returned {kind.__name__}: a row is a dict, as {{'value': ...}}")
    names = dict.fromkeys(itertools.chain.from_iterable(rows))
    if not names:
        return _without_columns(len(rows))
    return pa.table({str(name): column([row.get(name) for row in rows], str(name), giver) for name in names})


def column(values: Any, name: str, giver: str) -> Any:
    """Return an Arrow array of the values of a column."""
    if isinstance(values, pa.Array | pa.ChunkedArray):
        return values
    if hasattr(values, "detach"):  # a tensor of torch
        values = values.detach().cpu().numpy()
    if isinstance(values, np.ndarray) and values.dtype.kind not in NO_ARROW:
        if values.ndim == 0:
            raise ValueError(f"{giver} returned one value for the column {name!r}: a column is an array or a list")
        return _tensors(values) if values.ndim > 1 else _of_numbers(values)
    if isinstance(values, str | bytes) or not hasattr(values, "__len__"):
        kind = type(values).__name__
        raise ValueError(f"{giver} returned {kind} for the column {name!r}: it needs a list or array, as [1]")
    if "torch" in sys.modules:
        values = [value.detach().cpu().numpy() if hasattr(value, "detach") else value for value in values]
    else:
        values = list(values)
    first = next((value for value in values if value is not None), None)
    if isinstance(first, np.ndarray):
        if any(isinstance(value, NestedList) for value in values):
            values = [_in_lists(value) for value in values]
        elif first.ndim and first.dtype.kind not in NO_ARROW:
            return _of_arrays(values)
    if type(first) is datetime.date and any(isinstance(value, datetime.datetime) for value in values):
        raise SchemaError(f"{giver}: the column {name!r} cannot hold date and datetime")  # Arrow would drop the hours
    try:
        if isinstance(first, np.datetime64 | np.timedelta64):
            return _of_numbers(np.array(values, dtype=first.dtype))
        if type(first).__module__.startswith("pandas") and any(map(_nanoseconds, values)):
            return pa.array(sys.modules["pandas"].Series(values))  # Arrow would cut them off
        array = without_pandas.array(values)
    except (pa.ArrowException, OverflowError, TypeError, ValueError) as error:
        kinds = {type(value) for value in values if value is not None}
        if kinds == {int} and all(0 <= value < 2**64 for value in values if value is not None):
            return pa.array(values, pa.uint64())
        if len(kinds) > 1 and _has_nan(values):  # among texts it is how pandas marks a missing one
            return column([None if isinstance(one, float) and one != one else one for one in values], name, giver)
        if len(kinds) > 1 and all(issubclass(kind, SCALARS) for kind in kinds):
            names = " and ".join(sorted(kind.__name__ for kind in kinds))
            raise SchemaError(f"{giver}: the column {name!r} cannot hold {names}: {error}") from None
        return objects(values)
    mixture = _coerced(values, array.type)
    if mixture and _has_nan(values):
        return column([None if isinstance(one, float) and one != one else one for one in values], name, giver)
    if mixture:
        raise SchemaError(f"{giver}: the column {name!r} cannot hold {mixture}: convert the values to one type")
    return array


def _coerced(values: list[Any], kind: Any) -> str | None:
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


def objects(values: Iterable[Any]) -> Any:
    """Return a column of Python objects."""
    cells = [None if value is None else cloudpickle.dumps(value) for value in values]
    return pa.ExtensionArray.from_storage(Objects(), pa.array(cells, pa.binary()))


def _nanoseconds(value: Any) -> int:
    """Return those of a time or a duration of pandas; 0 of anything else."""
    return getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0)


def _in_lists(value: Any) -> Any:
    """Return an array of several dimensions, or of arrays, as lists of arrays that have one."""
    is_nested = isinstance(value, np.ndarray) and (value.ndim > 1 or value.dtype == object)
    return [_in_lists(one) for one in value] if is_nested else value


def _of_numbers(values: Any) -> Any:
    """Return a column from an array of one dimension. Arrow has not all units of time that numpy has."""
    values = values if values.dtype.isnative else values.astype(values.dtype.newbyteorder())
    if values.dtype.kind in "mM" and values.dtype.name.endswith(UNITS_OF_NUMPY[values.dtype.kind]):
        values = values.astype(f"{values.dtype.kind}8[s]")
    return without_pandas.array(values)


def _tensors(values: Any) -> Any:
    """Return a column of tensors from an array whose first dimension is the rows."""
    if not len(values):
        kind = pa.fixed_shape_tensor(pa.from_numpy_dtype(values.dtype), values.shape[1:])
        return pa.ExtensionArray.from_storage(kind, pa.array([], kind.storage_type))
    if not values.size:  # parquet cannot hold lists whose fixed size is 0
        return _of_shapes(values, RaggedTensor(pa.from_numpy_dtype(values.dtype)))
    flat = _of_numbers(values.ravel())
    kind = pa.fixed_shape_tensor(flat.type, values.shape[1:], permutation=[*range(values.ndim - 1)])
    return pa.ExtensionArray.from_storage(kind, pa.FixedSizeListArray.from_arrays(flat, values[0].size))


def _of_arrays(values: list[Any]) -> Any:
    shapes = {None if value is None else np.shape(value) for value in values}
    if len(shapes) == 1:
        return _tensors(np.stack(values))
    dtype = np.result_type(*{np.asarray(value).dtype for value in values if value is not None})
    return _of_shapes(values, RaggedTensor(pa.from_numpy_dtype(dtype)))


def _of_shapes(values: Iterable[Any], kind: RaggedTensor) -> Any:
    dtype = _value_type(kind).to_pandas_dtype()
    cells = [
        None if one is None else {"data": np.asarray(one, dtype).ravel(), "shape": np.array(np.shape(one), "int32")}
        for one in values
    ]
    return pa.ExtensionArray.from_storage(kind, pa.array(cells, kind.storage_type))


def plain(table: Any) -> Any:
    """Return a table with Arrow's usual types in place of those that other engines prefer."""
    is_plain = all(_usual(kind) == kind for kind in table.schema.types)
    return table if is_plain else table.cast(plain_schema(table.schema))


def plain_schema(schema: Any) -> Any:
    """Return a schema with Arrow's usual types."""
    return pa.schema([field.with_type(_usual(field.type)).remove_metadata() for field in schema])


def _usual(kind: Any) -> Any:
    if kind.id in without_pandas.DTYPES:  # the hash of a type is that of its text, which takes long to make
        return kind
    if pa.types.is_struct(kind):
        return pa.struct([pa.field(field.name, _usual(field.type)) for field in kind])
    if pa.types.is_list(kind) or pa.types.is_large_list(kind):
        return pa.list_(_usual(kind.value_type))
    return USUAL.get(kind, kind)


# What users get from tables


def to_batch(table: Any, batch_format: str | None, *, writable: bool = False) -> Any:
    """Return a table as a batch of one of FORMATS.

    Args:
        writable: make arrays that the caller may change; else they are views of the store where that is possible.
    """
    if batch_format in ("pyarrow", None):
        return table
    if batch_format == "pandas":
        import pandas

        columns = {name: table[name] for name in table.column_names}
        tensors = {}
        for name, one in columns.items():
            if is_ours(one.type) or _is_nested(one.type):
                tensors[name] = list(to_numpy(one))
            elif pa.types.is_nested(one.type):  # as below, for numbers in lists and dicts
                tensors[name] = _one(one).to_pandas(integer_object_nulls=True).tolist()
        frame = table.drop_columns(list(tensors)).to_pandas(split_blocks=writable)
        for name, one in columns.items():
            if one.null_count and pa.types.is_integer(one.type):  # as floats, large ones would change
                kind = f"{'U' * pa.types.is_unsigned_integer(one.type)}Int{one.type.bit_width}"
                frame[name] = pandas.api.types.pandas_dtype(kind).__from_arrow__(one)
        if writable:
            frame = frame.copy()
        for place, name in enumerate(columns):
            if name in tensors:
                frame.insert(place, name, pandas.Series(tensors[name], index=frame.index, dtype=object))
        return frame
    arrays = {name: to_numpy(table[name]) for name in table.column_names}
    return {name: one.copy() if writable and not one.flags.writeable else one for name, one in arrays.items()}


def to_numpy(chunks: Any) -> Any:
    """Return a column as an array: of objects for texts, lists and the like."""
    kind = chunks.type
    if isinstance(kind, pa.FixedShapeTensorType) and not chunks.null_count:
        return _stacked(chunks)
    if is_ours(kind):
        read = _ragged if isinstance(kind, RaggedTensor) else _objects if isinstance(kind, Objects) else _with_gaps
        cells = np.empty(len(chunks), dtype=object)
        for place, cell in enumerate(read(chunks)):
            cells[place] = cell
        return cells
    if pa.types.is_struct(kind) and any(pa.types.is_integer(one.type) and one.null_count for one in chunks.flatten()):
        return np.fromiter(chunks.to_pylist(), object, len(chunks))  # Arrow would make floats of all
    if _would_round(chunks):
        return np.fromiter(chunks.to_pylist(), object, len(chunks))
    values = without_pandas.to_numpy(_one(chunks))
    if values.dtype == object and _is_nested(kind):
        for place, cell in enumerate(values):
            whole: Any = cell if cell is None else dense(cell)
            if whole is not cell:
                values[place] = whole.view(NestedList)
    return values


def _would_round(chunks: Any) -> bool:
    """Return whether nulls would turn integers into floats that cannot hold them, also within lists and structs."""
    kind = chunks.type
    if _is_list(kind):
        return any(_would_round(pa.chunked_array([chunk.flatten()])) for chunk in chunks.chunks)
    if pa.types.is_struct(kind):
        return any(map(_would_round, chunks.flatten()))
    if not (pa.types.is_integer(kind) and kind.bit_width == 64 and chunks.null_count):
        return False
    return any((np.abs(without_pandas.to_numpy(chunk)) >= EXACT_MAX).any() for chunk in chunks.chunks if len(chunk))


def _is_nested(kind: Any) -> bool:
    return _is_list(kind) and _is_list(kind.value_type)


def _is_list(kind: Any) -> bool:
    return bool(pa.types.is_list(kind) or pa.types.is_large_list(kind) or pa.types.is_fixed_size_list(kind))


def dense(values: Any) -> Any:
    """Return an array of arrays with one shape, as lists of equal length are, as one array; any other as it is."""
    if values.dtype == object and len(values) and all(isinstance(one, np.ndarray) for one in values):
        parts = [dense(one) for one in values]
        if len({one.shape for one in parts}) == 1:
            return np.stack(parts)
    return values


def _one(chunks: Any) -> Any:
    if chunks.num_chunks > 1 and chunks.type.id in without_pandas.DTYPES and not chunks.null_count:
        # numpy uses pages that the C library has kept, and Arrow would take fresh ones.
        return without_pandas.array(np.concatenate([without_pandas.to_numpy(one) for one in chunks.chunks]))
    return chunks.chunk(0) if chunks.num_chunks == 1 else chunks.combine_chunks()


def _stacked(chunks: Any) -> Any:
    """Return tensors of one shape, of which none is missing, as one array. Arrow itself does that for numbers only."""
    kind = chunks.type
    if not len(chunks):
        return np.empty((0, *kind.shape), kind.value_type.to_pandas_dtype())
    if pa.types.is_integer(kind.value_type) or pa.types.is_floating(kind.value_type):
        return _one(chunks).to_numpy_ndarray()
    return _one(chunks).storage.flatten().to_numpy(zero_copy_only=False).reshape(len(chunks), *kind.shape)


def _with_gaps(chunks: Any) -> Iterator[Any]:
    there = iter(_stacked(chunks.drop_null()))
    return (next(there) if is_there else None for is_there in chunks.is_valid().to_pylist())


def _ragged(chunks: Any) -> Iterator[Any]:
    dtype = chunks.type.storage_type.field("data").type.value_type.to_pandas_dtype()
    for chunk in chunks.chunks:
        for cell in chunk.storage:
            if cell.is_valid:
                yield cell["data"].values.to_numpy(zero_copy_only=False).astype(dtype).reshape(cell["shape"].as_py())
            else:
                yield None


def _objects(chunks: Any) -> Iterator[Any]:
    for chunk in chunks.chunks:
        for cell in chunk.storage:
            yield cloudpickle.loads(cell.as_buffer()) if cell.is_valid else None


def is_ours(kind: Any) -> bool:
    """Return whether a column of this type holds arrays or objects: `to_numpy` has its cells."""
    return isinstance(kind, RaggedTensor | pa.FixedShapeTensorType | Objects)


def to_arrays(table: Any, column: str | None) -> Any:
    """Return {column: array} of a table; with `column`, its array."""
    if column is None:
        return to_batch(table, "numpy")
    check_columns(table, [column])
    return to_numpy(table[column])


def to_rows(table: Any) -> Iterator[dict[str, Any]]:
    """Yield the rows: dicts of Python values. Cells of tensor columns are arrays."""
    names = table.column_names
    columns = [to_numpy(one) if is_ours(one.type) else one.to_pylist() for one in table.columns]
    for values in zip(*columns, strict=True) if columns else [()] * len(table):
        yield dict(zip(names, values, strict=True))


# Tables from tables


def unite(tables: Sequence[Any], places: Sequence[str] | None = None) -> Any:
    """Return one table with the rows of all. Columns that one lacks are null there. For `places` see `union`.

    Raises:
        SchemaError: a column has types that do not fit together.
    """
    if not any(table.num_columns for table in tables):
        return _without_columns(sum(map(len, tables)))
    known = [table for table in tables if table.shape != (0, 0)]
    if len(known) == 1:
        return known[0]
    try:
        schema = union([table.schema for table in known])
    except SchemaError:  # the types of a table without rows may be anything: numpy takes an empty list for floats
        known = [table for table in known if len(table)] or known[:1]
        named = places and [place for place, table in zip(places, tables, strict=True) if len(table)]
        schema = union([table.schema for table in known], named)
    try:
        return pa.concat_tables([conform(table, schema) for table in known])
    except SchemaError:  # integers that no float holds; the floats may be integers too, with NaN for null
        for name in widened([table.schema for table in known]):
            known = _as_integers(known, name)
        schema = union([table.schema for table in known])
        return pa.concat_tables([conform(table, schema) for table in known])


def _as_integers(tables: list[Any], name: str) -> list[Any]:
    """Return tables with integers in place of the floats of a column, if all of these are whole or NaN."""
    converted = []
    for table in tables:
        if name in table.column_names and pa.types.is_floating(table[name].type):
            try:
                values = pc.if_else(pc.is_nan(table[name]), None, table[name]).cast(pa.int64())
            except pa.ArrowInvalid:
                return tables
            converted.append(table.set_column(table.column_names.index(name), name, values))
        else:
            converted.append(table)
    return converted


def as_floats(table: Any, names: Sequence[str]) -> Any:
    """Return a table in which those of the named columns that hold integers hold floats."""
    fields = [
        field.with_type(pa.float64()) if field.name in names and pa.types.is_integer(field.type) else field
        for field in table.schema
    ]
    return conform(table, pa.schema(fields))


def union(schemas: Sequence[Any], places: Sequence[str] | None = None) -> Any:
    """Return the schema that fits all: null yields to any type, whole numbers widen to others.

    Args:
        places: where each schema is from, for errors.

    Raises:
        SchemaError: a column has types that do not fit together.
    """
    first = next((schema for schema in schemas if len(schema)), pa.schema([]))
    if all(schema is first or not len(schema) or schema.equals(first) for schema in schemas):
        return first.remove_metadata()
    kinds: dict[str, tuple[Any, str]] = {}  # {column: (its type, where that is from)}
    for schema, place in zip(schemas, places or [""] * len(schemas), strict=False):
        for field in schema:
            before, its_place = kinds.get(field.name, (field.type, place))
            kind = before if before == field.type else wider(field.name, before, field.type, (its_place, place))
            kinds[field.name] = kind, its_place if kind == before else place
    return pa.schema([(name, kind) for name, (kind, _) in kinds.items()])


def widened(schemas: Sequence[Any]) -> list[str]:
    """Return the columns that have whole numbers in one schema and floats in another."""
    if all(schema.equals(schemas[0]) for schema in schemas[1:]):
        return []
    whole = {field.name for schema in schemas for field in schema if pa.types.is_integer(field.type)}
    floats = {field.name for schema in schemas for field in schema if pa.types.is_floating(field.type)}
    return sorted(whole & floats)


def is_flat(kind: Any) -> bool:
    """Return whether it is the type of numbers, texts, times or their like."""
    return not (pa.types.is_nested(kind) or pa.types.is_dictionary(kind) or isinstance(kind, pa.BaseExtensionType))


def wider(name: str, one: Any, other: Any, places: tuple[str, str] = ("", "")) -> Any:
    """Return the type that fits the values of two; see `union`. `name` and `places` ("": unknown) are for errors."""
    if one == other or pa.types.is_null(one):
        return other
    if pa.types.is_null(other):
        return one
    if (one, other) in ((pa.int64(), pa.uint64()), (pa.uint64(), pa.int64())):
        return pa.uint64()  # `column` takes it only in blocks whose numbers need it
    if pa.types.is_dictionary(one) != pa.types.is_dictionary(other):  # categories become their words
        return wider(name, *(kind.value_type if pa.types.is_dictionary(kind) else kind for kind in (one, other)))
    if all(pa.types.is_timestamp(kind) and kind.tz for kind in (one, other)) and one.tz != other.tz:
        return wider(name, pa.timestamp(one.unit, "UTC"), pa.timestamp(other.unit, "UTC"))
    if all(isinstance(kind, RaggedTensor | pa.FixedShapeTensorType) for kind in (one, other)):
        values = wider(name, _value_type(one), _value_type(other), places)
        if all(isinstance(kind, pa.FixedShapeTensorType) for kind in (one, other)) and one.shape == other.shape:
            return pa.fixed_shape_tensor(values, one.shape)
        return RaggedTensor(values)
    try:
        merged = pa.unify_schemas([pa.schema({name: one}), pa.schema({name: other})], promote_options="permissive")
    except (pa.ArrowInvalid, pa.ArrowTypeError):
        here, there = places[0] or "one block", places[1] or "another"
        if here == there:
            here, there = f"one block of {here}", "another"
        raise SchemaError(
            f"the column {name!r} is {one} in {here} and {other} in {there}: convert it in a map, or say its type "
            "where it is read: mode= for images, column_types= for CSV"
        ) from None
    return merged.field(name).type


def _value_type(kind: Any) -> Any:
    return kind.value_type if isinstance(kind, pa.FixedShapeTensorType) else kind.storage_type[0].type.value_type


def conform(table: Any, schema: Any) -> Any:
    """Return a table with the columns and types of a schema that `union` has made of its own and others."""
    if table.schema.equals(schema):
        return bare(table)
    columns = []
    present = {*table.column_names}
    for field in schema:
        if field.name not in present:
            columns.append(_nulls(len(table), field.type))
        elif is_ours(field.type) and table[field.name].type != field.type:
            columns.append(_widened(table[field.name], field.type))
        else:
            try:
                columns.append(table[field.name].cast(field.type))
            except pa.ArrowInvalid as error:
                raise SchemaError(f"the column {field.name!r} is {field.type} in other rows: {error}") from None
    return pa.table(columns, schema=schema)


def with_keys(table: Any, keys: Sequence[str]) -> Any:
    """Return a table whose columns are not known, as it has no rows, with these; any other as it is."""
    return pa.table({name: pa.nulls(0) for name in keys}) if table.shape == (0, 0) else table


def _without_columns(rows: int) -> Any:
    return pa.table({"any": pa.nulls(rows)}).select([])


def bare(table: Any) -> Any:
    """Return a table without the metadata of its schema. One without columns would lose its rows with them."""
    return table.replace_schema_metadata(None) if table.num_columns else table


def _nulls(count: int, kind: Any) -> Any:
    if isinstance(kind, pa.BaseExtensionType):
        return pa.ExtensionArray.from_storage(kind, pa.nulls(count, kind.storage_type))
    return pa.nulls(count, kind)


def _widened(chunks: Any, kind: Any) -> Any:
    if pa.types.is_null(chunks.type):
        return _nulls(len(chunks), kind)
    if isinstance(kind, RaggedTensor):
        return _of_shapes(to_numpy(chunks), kind)
    return pa.ExtensionArray.from_storage(kind, _one(chunks).storage.cast(kind.storage_type))


def unlike(names: Iterable[str]) -> list[str]:
    """Return names of columns. One that was there before gets `_1`, the next `_2`."""
    found: dict[str, int] = {}  # {name: the last number that was tried for it}
    for name in names:
        free = name
        while free in found:
            found[name] += 1
            free = f"{name}_{found[name]}"
        found[free] = 0
    return list(found)


def check_columns(table: Any, names: Iterable[str]) -> None:
    """Raise a KeyError that names the columns there are, if one of `names` is not among them."""
    check_names(table.column_names if isinstance(table, pa.Table) else table.columns, names)


def check_names(there: Sequence[str], names: Iterable[str], source: str = "") -> None:
    """As `check_columns`, for the names of the columns. `source` is what has them, for the error."""
    for name in names:
        if name not in there:
            near = difflib.get_close_matches(str(name), there, 1)
            hint = f"; did you mean {near[0]!r}?" if near else ""
            for mark in ";\t|" if len(there) == 1 else "":
                if name in there[0].split(mark):
                    hint = f"; if that is CSV, say read_csv(..., delimiter={mark!r})"
            lacks, has = (f"{source} has", "it has") if source else ("there is", "there are")
            raise KeyError(f"{lacks} no column {name!r}: {has} {', '.join(map(repr, there))}{hint}")


def compact(table: Any) -> Any:
    """Return a table without bytes that it does not show: pickled, a slice would take all of its parent along."""
    chunks = max((one.num_chunks for one in table.columns), default=0)
    size = memory.size_of(table)
    if table.get_total_buffer_size() <= 1.1 * size + 4096 and chunks <= CHUNKS_MAX:
        return table
    # An empty second piece, as one array alone is returned as it is.
    pool = memory.pool_for(size)
    whole = [pa.concat_arrays([*one.chunks, one.chunk(0)[:0]], pool) if one.num_chunks else one for one in table]
    return pa.table(whole, schema=table.schema)


def in_sizes(
    tables: Iterable[Any], size: int | None, *, drop_last: bool = False, where: Callable[[], str] = str
) -> Iterator[Any]:
    """Yield the rows in tables of `size` rows; the last may be smaller. None: all in one. EACH: as they are.

    Args:
        where: returns where the table that came last is from, for errors.
    """
    if size == EACH:
        yield from tables
        return
    kept: list[Any] = []
    places: list[str] = []
    count = 0
    for table in tables:
        kept.append(table)
        places.append(where())
        count += len(table)
        if size is None or count < size:
            continue
        whole = unite(kept, places)
        for start in range(0, count - count % size, size):
            yield whole.slice(start, size)
        kept = [whole.slice(count - count % size)] if count % size else []
        places = places[-1:] if kept else []
        count %= size
    if kept and (count or size is None) and not drop_last:
        yield unite(kept, places)


def shown(row: Any) -> str:
    """Return a row as a text that fits into an error."""
    text = repr(row)
    return text if len(text) <= ROW_TEXT_MAX else f"{text[:ROW_TEXT_MAX]}..."
