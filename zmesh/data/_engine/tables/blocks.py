"""The block format: an Arrow table, with extension types for what Arrow lacks. Also small operations on one table.

Arrays of two or more dimensions are tensor columns: Arrow's own type if all rows have the same shape, and otherwise
`RaggedTensor`. Values without an Arrow type are pickled in a column of `Objects`.
"""

import difflib
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base import allocators
from zmesh.data._engine.base.aliases import Frame, Table
from zmesh.data._engine.base.lazy_modules import pc
from zmesh.data._engine.conversion import arrow_numpy

CHUNKS_MAX = 16  # a column with more chunks is compacted, because each takes about 20 us to pickle
ROW_TEXT_MAX = 200  # the maximum number of characters of a row in an error message
EXACT_MAX = 2**53  # float64 represents every integer up to this exactly
PER_TABLE = 0  # a special batch size: each input table is one batch
CANONICAL_TYPES = {
    pa.large_string(): pa.string(),
    pa.string_view(): pa.string(),
    pa.large_binary(): pa.binary(),
    pa.binary_view(): pa.binary(),
}


class RaggedTensor(pa.ExtensionType):  # type: ignore[misc]  # pyarrow is Any to mypy
    """The type of a column of arrays with different shapes."""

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


class RaggedVector(pa.ExtensionType):  # type: ignore[misc]  # as above
    """How files store a `RaggedTensor` column of one-dimensional arrays, so that other readers see plain lists."""

    def __init__(self, storage: pa.DataType) -> None:
        super().__init__(storage, "zmesh.ragged_vector")

    def __arrow_ext_serialize__(self) -> bytes:
        return b""

    @classmethod
    def __arrow_ext_deserialize__(cls, storage: Any, serialized: bytes) -> "RaggedVector":
        return cls(storage)

    def __hash__(self) -> int:
        return hash(self.storage_type)


pa.register_extension_type(RaggedTensor(pa.uint8()))
pa.register_extension_type(RaggedVector(pa.list_(pa.uint8())))


def with_vectors(table: Table) -> Table:
    """Convert the `RaggedTensor` columns whose arrays all have one dimension to `RaggedVector`."""
    for index, field in enumerate(table.schema):
        if isinstance(field.type, RaggedTensor):
            values, shapes = single_chunk(table[index]).storage.flatten()
            if set(shapes.value_lengths().unique().to_pylist()) <= {1, None}:
                table = table.set_column(index, field.name, RaggedVector(values.type).wrap_array(values))
    return table


def from_vectors(table: Table) -> Table:
    """Undo `with_vectors`."""
    for index, field in enumerate(table.schema):
        if isinstance(field.type, RaggedVector):
            values, kind = single_chunk(table[index]).storage, canonical_type(field.type)
            shapes = pa.FixedSizeListArray.from_arrays(values.value_lengths(), 1)
            cells = pa.StructArray.from_arrays([values, shapes], ["data", "shape"], mask=values.is_null())
            table = table.set_column(index, field.name, kind.wrap_array(cells.cast(kind.storage_type)))
    return table


class Objects(pa.ExtensionType):  # type: ignore[misc]  # as above
    """The type of a column of pickled Python objects. It is not registered, so that no file can supply pickles."""

    def __init__(self) -> None:
        super().__init__(pa.binary(), "zmesh.objects")

    def __arrow_ext_serialize__(self) -> bytes:
        return b""

    @classmethod
    def __arrow_ext_deserialize__(cls, storage: Any, serialized: bytes) -> "Objects":
        return cls()

    def __hash__(self) -> int:
        return hash(self.extension_name)


class Dicts(pa.ExtensionType):  # type: ignore[misc]  # as above
    """The type of pickled dicts with differing keys, or of lists of them. A struct would add the missing keys.

    Attributes:
        arrow_type: The struct-based type to which the column is converted for Arrow, as in expressions and files.
    """

    def __init__(self, arrow_type: pa.DataType) -> None:
        self.arrow_type = arrow_type
        super().__init__(pa.binary(), "zmesh.dicts")

    def __arrow_ext_serialize__(self) -> bytes:
        return bytes(pa.schema({"": self.arrow_type}).serialize())

    @classmethod
    def __arrow_ext_deserialize__(cls, storage: Any, serialized: bytes) -> "Dicts":
        return cls(pa.ipc.read_schema(pa.py_buffer(serialized)).types[0])

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Dicts) and self.arrow_type == other.arrow_type

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(self.extension_name)


def arrow_type(kind: pa.DataType) -> pa.DataType:
    """Return the type that a column has outside the engine."""
    return kind.arrow_type if isinstance(kind, Dicts) else kind


def arrow_schema(schema: pa.Schema) -> pa.Schema:
    """Return a schema with the `arrow_type` of each column."""
    return pa.schema([field.with_type(arrow_type(field.type)) for field in schema], schema.metadata)


class NestedList(np.ndarray):
    """A cell of equally long nested lists, viewed as one array. A column of these converts back to lists."""


def canonicalize(table: Table) -> Table:
    """Cast large and view types, which other engines prefer, to Arrow's standard types."""
    is_plain = all(canonical_type(kind) == kind for kind in table.schema.types)
    return table if is_plain else table.cast(canonical_schema(table.schema))


def without_views(table: Table) -> Table:
    """Convert views and run-end encoded columns, for which Arrow lacks kernels, to the standard types."""
    for index, field in enumerate(table.schema):
        if pa.types.is_run_end_encoded(field.type):
            table = table.set_column(index, field.name, pc.run_end_decode(table[index]))
        elif isinstance(field.type, pa.ListViewType | pa.LargeListViewType):
            views = single_chunk(table[index])
            offsets = np.cumsum(np.append(np.int64(0), views.value_lengths().fill_null(0)))
            table = table.set_column(
                index, field.name, pa.ListArray.from_arrays(offsets, views.flatten(), mask=views.is_null())
            )
    has_views = pa.string_view() in table.schema.types or pa.binary_view() in table.schema.types
    return canonicalize(table) if has_views else table


def canonical_schema(schema: pa.Schema) -> pa.Schema:
    """Return a schema with the `canonical_type` of each column, and without metadata."""
    return pa.schema([field.with_type(canonical_type(field.type)).remove_metadata() for field in schema])


def canonical_type(kind: pa.DataType) -> pa.DataType:
    """Return a type with the standard strings, bytes and lists in place of large ones and views."""
    if kind.id in arrow_numpy.DTYPES:  # fast path: hashing a type formats it as a string, which is slow
        return kind
    if isinstance(kind, RaggedVector):
        return RaggedTensor(kind.storage_type.value_type)
    if pa.types.is_struct(kind):
        return pa.struct([pa.field(field.name, canonical_type(field.type)) for field in kind])
    if pa.types.is_list(kind) or pa.types.is_large_list(kind):
        return pa.list_(canonical_type(kind.value_type))
    return kind if isinstance(kind, pa.BaseExtensionType) else CANONICAL_TYPES.get(kind, kind)


def single_chunk(chunks: pa.ChunkedArray) -> pa.Array:
    if not chunks.num_chunks:
        return pa.nulls(0, chunks.type)
    if chunks.num_chunks > 1 and chunks.type.id in arrow_numpy.DTYPES and not chunks.null_count:
        # NumPy reuses pages that the system allocator has retained, whereas Arrow would fault in new ones.
        return arrow_numpy.array(np.concatenate([arrow_numpy.to_numpy(chunk) for chunk in chunks.chunks]))
    return chunks.chunk(0) if chunks.num_chunks == 1 else chunks.combine_chunks()


def is_any_list(kind: pa.DataType) -> bool:
    """Return whether a type is a list, a large list or a fixed-size list. A map is not."""
    return bool(pa.types.is_list(kind) or pa.types.is_large_list(kind) or pa.types.is_fixed_size_list(kind))


def is_tensor_or_object(kind: pa.DataType) -> bool:
    """Return whether a column of this type holds tensors or Python objects."""
    return isinstance(kind, RaggedTensor | pa.FixedShapeTensorType | Objects | Dicts)


def tensor_value_type(kind: pa.DataType) -> pa.DataType:
    return kind.value_type if isinstance(kind, pa.FixedShapeTensorType) else kind.storage_type[0].type.value_type


def with_keys(table: Table, keys: Sequence[str]) -> Table:
    """Add the keys as empty columns if a table has neither rows nor columns. Return any other table unchanged."""
    return pa.table({name: pa.nulls(0) for name in keys}) if table.shape == (0, 0) else table


def table_without_columns(rows: int) -> Table:
    return pa.table({"any": pa.nulls(rows)}).select([])


def without_metadata(table: Table) -> Table:
    """Remove the schema metadata. A table without columns is left alone, because it would lose its row count."""
    return table.replace_schema_metadata(None) if table.num_columns else table


def deduplicate_names(names: Iterable[str]) -> list[str]:
    """Make column names unique by appending `_1`, `_2` and so on to repeats."""
    suffixes: dict[str, int] = {}  # {name: the last suffix that was tried for it}
    for name in names:
        candidate = name
        while candidate in suffixes:
            suffixes[name] += 1
            candidate = f"{name}_{suffixes[name]}"
        suffixes[candidate] = 0
    return list(suffixes)


def column_names(table: Table | Frame) -> list[str]:
    """Return the names of the columns."""
    return list(table.column_names if isinstance(table, pa.Table) else table.columns)


def check_columns(table: Table | Frame, names: Iterable[str]) -> None:
    """Raise a KeyError that lists the available columns if one of `names` is missing."""
    check_names(column_names(table), names)


def check_names(available: Sequence[str], names: Iterable[str], source: str = "") -> None:
    """Like `check_columns`, but for a list of names. `source` says in the error where they come from."""
    for name in names:
        if name not in available:
            suggestions = difflib.get_close_matches(str(name), available, 1)
            hint = f"; did you mean {suggestions[0]!r}?" if suggestions else ""
            for delimiter in ";\t|":
                if len(available) == 1 and name in available[0].split(delimiter):
                    hint = f"; if the file is CSV, use read_csv(..., delimiter={delimiter!r})"
            subject = f"{source} has" if source else "there is"
            raise KeyError(f"{subject} no column {name!r}; available columns: {', '.join(map(repr, available))}{hint}")


def compact(table: Table) -> Table:
    """Copy a table if it keeps larger buffers alive or has many chunks. A pickled slice includes its whole parent."""
    chunks = max((column.num_chunks for column in table.columns), default=0)
    size = allocators.size_of(table)
    if table.get_total_buffer_size() <= 1.1 * size + 4096 and chunks <= CHUNKS_MAX:
        return table
    return copy(table, size)


def copy(table: Table, size: int) -> Table:
    """Return a copy of a table of this size, with one chunk for each column."""
    # `concat_arrays` does not copy a single array, so an empty one is appended.
    pool = allocators.pool_for(size)
    columns = [
        pa.concat_arrays([*column.chunks, column.chunk(0)[:0]], pool) if column.num_chunks else column
        for column in table
    ]
    return pa.table(columns, schema=table.schema) if columns else table


def short_repr(row: Any) -> str:
    """Return the repr of a row, truncated for an error message."""
    text = repr(row)
    return text if len(text) <= ROW_TEXT_MAX else f"{text[:ROW_TEXT_MAX]}..."


def is_numeric(schema: pa.Schema) -> bool:
    """Return whether all columns hold integers, floats or booleans, or fixed-shape tensors of these."""
    kinds = (kind.value_type if isinstance(kind, pa.FixedShapeTensorType) else kind for kind in schema.types)
    return all(kind.id in arrow_numpy.DTYPES or pa.types.is_boolean(kind) for kind in kinds)
