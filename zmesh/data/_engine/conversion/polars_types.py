"""Carries columns through polars, which lacks some of Arrow's types and reads some names as patterns.

`encode` gives a column a type that polars has, with the same order and equality, and `decode` restores it.
"""

import pyarrow as pa

from zmesh.data._engine.base.aliases import Column
from zmesh.data._engine.computation import aggregation, arithmetic
from zmesh.data._engine.conversion import arrow_numpy, categories
from zmesh.data._engine.tables import blocks

_PLAIN_IDS = {
    *(set(arrow_numpy.DTYPES) - {pa.float16().id}),
    *(kind.id for kind in (pa.null(), pa.bool_(), pa.date32(), pa.string(), pa.binary(), *blocks.CANONICAL_TYPES)),
}


def is_plain_name(name: str) -> bool:
    """Return whether polars takes a column name literally."""
    return name not in ("", "*") and not (name.startswith("^") and name.endswith("$"))


def is_native(kind: pa.DataType) -> bool:
    """Return whether polars returns a column of this type unchanged."""
    if kind.id in _PLAIN_IDS:
        return True
    if isinstance(kind, pa.ListType | pa.LargeListType | pa.StructType) and not pa.types.is_map(kind):
        return bool(kind.num_fields) and all(is_native(kind.field(n).type) for n in range(kind.num_fields))
    is_flat = isinstance(kind, pa.TimestampType | pa.DurationType | pa.Time64Type | pa.Decimal128Type)
    return is_flat and _nearest_type(kind) == kind


def _nearest_type(kind: pa.DataType) -> pa.DataType:
    """Return the closest type that polars supports and that can represent all values of `kind`."""
    if isinstance(kind, pa.BaseExtensionType):
        return _nearest_type(kind.storage_type)
    if pa.types.is_dictionary(kind):
        return _nearest_type(kind.value_type)
    if pa.types.is_decimal(kind):
        digits = min(kind.precision - min(kind.scale, 0), aggregation.DIGITS_MAX)
        return pa.decimal128(digits, max(kind.scale, 0))
    if pa.types.is_timestamp(kind):
        zone = "UTC" if (kind.tz or "").startswith(("+", "-")) else kind.tz
        return pa.timestamp("ms" if kind.unit == "s" else kind.unit, zone)
    if pa.types.is_time(kind):
        return pa.time64("ns")
    if pa.types.is_fixed_size_binary(kind):
        return pa.binary()
    if pa.types.is_struct(kind):
        return pa.struct([field.with_type(_nearest_type(field.type)) for field in kind])
    if pa.types.is_list(kind) or pa.types.is_large_list(kind):
        return pa.large_list(_nearest_type(kind.value_type))
    pairs = ((pa.float16(), pa.float32()), (pa.date64(), pa.date32()), (pa.duration("s"), pa.duration("ms")))
    return next((nearest for original, nearest in pairs if original == kind), kind)


def encode(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Convert a column to a type that polars supports. Ordered categories become ranks; others are decoded."""
    if is_native(column.type):
        return column
    column = categories.unify(column)
    if categories.is_ordered(column.type):
        return pa.chunked_array([chunk.indices for chunk in column.chunks], column.type.index_type)
    column = categories.decode(column)
    if isinstance(column.type, pa.BaseExtensionType):
        column = pa.chunked_array([chunk.storage for chunk in column.chunks], column.type.storage_type)
    with arithmetic.overflow_errors():
        return column.cast(_nearest_type(column.type))


def decode(values: Column, original: pa.ChunkedArray) -> Column:
    """Return values that were taken from `encode(original)` in the original type."""
    if is_native(original.type):
        return values
    values = blocks.single_chunk(values) if isinstance(values, pa.ChunkedArray) else values
    original = categories.unify(original)
    kind = original.type
    if categories.is_ordered(kind):
        return categories.from_ranks(values, categories.dictionary_of(original), kind)
    kind = blocks.canonical_type(kind.value_type if pa.types.is_dictionary(kind) else kind)
    if isinstance(kind, pa.BaseExtensionType):
        return pa.ExtensionArray.from_storage(kind, values.cast(kind.storage_type))
    return values.cast(kind)
