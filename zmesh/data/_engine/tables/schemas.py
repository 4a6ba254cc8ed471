"""Unifies the schemas of blocks, and concatenates tables whose schemas may differ."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.base.lazy_modules import pc
from zmesh.data._engine.conversion import categories
from zmesh.data._engine.conversion.batch_formats import column_to_cells, column_to_numpy
from zmesh.data._engine.conversion.block_builder import object_column, ragged_column
from zmesh.data._engine.tables.blocks import (
    PER_TABLE,
    Dicts,
    Objects,
    RaggedTensor,
    arrow_type,
    from_vectors,
    is_any_list,
    is_tensor_or_object,
    single_chunk,
    table_without_columns,
    tensor_value_type,
    without_metadata,
)
from zmesh.exceptions import SchemaError

# The exact totals of `aggregate_block` are decimals. If another block has floats, the result is rounded in any case.
_PARTIAL_TOTAL = re.compile(r"\d+\.(sum|max|origin)")


def concat_tables(tables: Sequence[Table], origins: Sequence[str] | None = None) -> Table:
    """Concatenate tables. Missing columns become null. See `unify_schemas` for `origins`.

    Raises:
        SchemaError: A column has incompatible types.
    """
    if not any(table.num_columns for table in tables):
        return table_without_columns(sum(map(len, tables)))
    kept = [table for table in tables if table.shape != (0, 0)]
    if len(kept) == 1:
        return kept[0]
    try:
        schema = unify_blocks([table.schema for table in kept])
    except SchemaError:  # an empty table may have arbitrary types: NumPy gives an empty list float64
        kept = [table for table in kept if len(table)] or kept[:1]
        kept_origins = origins and [origin for origin, table in zip(origins, tables, strict=True) if len(table)]
        schema = unify_blocks([table.schema for table in kept], kept_origins)
    try:
        return _concat_as(kept, schema)
    except SchemaError:  # some integers do not fit a float, but the floats may be integers with NaN for null
        for name in promoted_columns([table.schema for table in kept]):
            kept = _as_integers(kept, name)
        schema = unify_blocks([table.schema for table in kept])
        return _concat_as(kept, schema)


def _concat_as(tables: Sequence[Table], schema: pa.Schema) -> Table:
    table = pa.concat_tables([conform(table, schema) for table in tables])
    for index, field in enumerate(schema):
        if categories.is_ordered(field.type):
            table = table.set_column(index, field.name, categories.unify(table[index]))
    return table


def widen(schema: pa.Schema, *tables: Table) -> Table:
    """Concatenate some blocks, with the columns and types that `unify_blocks` has found for all."""
    if tables and all(table.schema.equals(schema) for table in tables):
        return concat_tables(tables)
    return concat_tables([conform(pa.table({}), schema), *filter(len, tables)])


def unify_blocks(schemas: Sequence[pa.Schema], origins: Sequence[str] | None = None) -> pa.Schema:
    """Return `unify_schemas`, but with `Dicts` where a struct would gain the fields of other blocks."""
    schema = unify_schemas(schemas, origins)
    for index, field in enumerate(schema):
        if pa.types.is_nested(field.type):
            kinds = (
                block_schema.field(field.name).type
                for block_schema in schemas
                if block_schema.get_field_index(field.name) >= 0
            )
            if any(_gains_fields(kind, field.type) for kind in kinds):
                schema = schema.set(index, field.with_type(Dicts(field.type)))
    return schema


def _gains_fields(original: pa.DataType, kind: pa.DataType) -> bool:
    if original == kind:
        return False
    if pa.types.is_struct(original) and pa.types.is_struct(kind):
        return len(original) < len(kind) or any(
            _gains_fields(field.type, kind.field(field.name).type) for field in original
        )
    return is_any_list(original) and is_any_list(kind) and _gains_fields(original.value_type, kind.value_type)


def _element_type(kind: pa.DataType) -> pa.DataType:
    """Return the type of the numbers in tensors or nested lists."""
    if isinstance(kind, RaggedTensor | pa.FixedShapeTensorType):
        return tensor_value_type(kind)
    return _element_type(kind.value_type) if is_any_list(kind) else kind


def _as_integers(tables: list[Table], name: str) -> list[Table]:
    """Convert a float column to int64 in all tables, provided that every value is integral or NaN."""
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


def as_floats(table: Table, names: Sequence[str]) -> Table:
    """Cast the named columns to float64 if they are integers."""
    fields = [
        field.with_type(pa.float64()) if field.name in names and pa.types.is_integer(field.type) else field
        for field in table.schema
    ]
    return conform(table, pa.schema(fields))


def unify_schemas(schemas: Sequence[pa.Schema], origins: Sequence[str] | None = None) -> pa.Schema:
    """Return a schema that can hold the rows of all. Null yields to any type, and integers are promoted.

    Args:
        origins: The source of each schema, for error messages.

    Raises:
        SchemaError: A column has incompatible types.
    """
    first = next((schema for schema in schemas if len(schema)), pa.schema([]))
    if all(schema is first or not len(schema) or schema.equals(first) for schema in schemas):
        return first.remove_metadata()
    kinds: dict[str, tuple[Any, str]] = {}  # {column: (its common type so far, the origin of that type)}
    for schema, origin in zip(schemas, origins or [""] * len(schemas), strict=False):
        for field in schema:
            earlier_type, earlier_origin = kinds.get(field.name, (field.type, origin))
            kind = (
                earlier_type
                if earlier_type == field.type
                else common_type(field.name, earlier_type, field.type, (earlier_origin, origin))
            )
            kinds[field.name] = kind, earlier_origin if kind == earlier_type else origin
    return pa.schema([(name, kind) for name, (kind, _) in kinds.items()])


def promoted_columns(schemas: Sequence[pa.Schema]) -> list[str]:
    """Return the columns that are integers in one schema and floats in another."""
    if all(schema.equals(schemas[0]) for schema in schemas[1:]):
        return []
    integers = {field.name for schema in schemas for field in schema if pa.types.is_integer(field.type)}
    floats = {field.name for schema in schemas for field in schema if pa.types.is_floating(field.type)}
    return sorted(integers & floats)


def is_flat(kind: pa.DataType) -> bool:
    """Return whether a type is neither nested, dictionary-encoded nor an extension."""
    return not (pa.types.is_nested(kind) or pa.types.is_dictionary(kind) or isinstance(kind, pa.BaseExtensionType))


def common_type(name: str, left: pa.DataType, right: pa.DataType, origins: tuple[str, str] = ("", "")) -> pa.DataType:
    """Return a type that holds the values of both. `name` and `origins` ("" if unknown) are for error messages."""
    if left == right or pa.types.is_null(left):
        return right
    if pa.types.is_null(right):
        return left
    for rule in (_common_number, _common_object, _common_with_rebuilt):
        if (kind := rule(left, right)) is not None:
            return kind
    kinds = (left, right)
    if getattr(left, "ordered", None) != getattr(right, "ordered", None):  # categories become their values
        return common_type(name, *(kind.value_type if pa.types.is_dictionary(kind) else kind for kind in (left, right)))
    if all(pa.types.is_timestamp(kind) and kind.tz for kind in kinds) and left.tz != right.tz:
        return common_type(name, pa.timestamp(left.unit, "UTC"), pa.timestamp(right.unit, "UTC"))
    tensors = sum(isinstance(kind, RaggedTensor | pa.FixedShapeTensorType) for kind in kinds)
    if tensors and tensors + sum(map(is_any_list, kinds)) == len(kinds):
        return _common_tensor(left, right, common_type(name, _element_type(left), _element_type(right), origins))
    return _promoted_by_arrow(name, left, right, origins)


def _common_number(left: pa.DataType, right: pa.DataType) -> pa.DataType | None:
    kinds = (left, right)
    if kinds in ((pa.int64(), pa.uint64()), (pa.uint64(), pa.int64())):
        return pa.uint64()  # `build_column` chooses uint64 only for blocks whose values need it
    if not any(map(pa.types.is_decimal, kinds)):
        return None
    if any(map(pa.types.is_floating, kinds)):
        return pa.float64()
    if not all(pa.types.is_decimal(kind) or pa.types.is_integer(kind) for kind in kinds):
        return None
    scale = max(getattr(kind, "scale", 0) for kind in kinds)
    digits = scale + max(kind.precision - kind.scale if pa.types.is_decimal(kind) else 20 for kind in kinds)
    is_wide = digits > 38 or any(map(pa.types.is_decimal256, kinds))
    return (pa.decimal256 if is_wide else pa.decimal128)(min(digits, 76), scale)


def _common_object(left: pa.DataType, right: pa.DataType) -> pa.DataType | None:
    kinds = (left, right)
    has_flat = any(map(is_flat, kinds))
    if any(isinstance(kind, Objects) for kind in kinds) and (not has_flat or any(map(pa.types.is_time, kinds))):
        return Objects()
    if any(isinstance(kind, Dicts) for kind in kinds) and not has_flat:
        try:
            return Dicts(common_type("", arrow_type(left), arrow_type(right)))
        except SchemaError:
            return Objects()
    return None


def _common_with_rebuilt(left: pa.DataType, right: pa.DataType) -> pa.DataType | None:
    """Return the type of a column of which a function has rebuilt some cells, and passed on others."""
    for rich, plain in ((left, right), (right, left)):
        if pa.types.is_map(rich) and plain == pa.list_(pa.null()):
            return rich
        if isinstance(rich, pa.UuidType) and plain == pa.binary():
            return plain
    return None


def _common_tensor(left: pa.DataType, right: pa.DataType, values: pa.DataType) -> pa.DataType:
    if all(isinstance(kind, pa.FixedShapeTensorType) for kind in (left, right)) and left.shape == right.shape:
        return pa.fixed_shape_tensor(values, left.shape)
    return RaggedTensor(values)


def _promoted_by_arrow(name: str, left: pa.DataType, right: pa.DataType, origins: tuple[str, str]) -> pa.DataType:
    try:
        merged = pa.unify_schemas([pa.schema({name: left}), pa.schema({name: right})], promote_options="permissive")
    except pa.ArrowInvalid, pa.ArrowTypeError:
        left_origin, right_origin = origins[0] or "one block", origins[1] or "another"
        if left_origin == right_origin:
            left_origin, right_origin = f"one block of {left_origin}", "another"
        raise SchemaError(
            f"the column {name!r} is {left} in {left_origin} and {right} in {right_origin}; convert it with map, or "
            "set its type when reading: mode= for images, column_types= for CSV"
        ) from None
    return merged.field(name).type


def conform(table: Table, schema: pa.Schema, *, may_round: bool = False) -> Table:
    """Convert a table to a schema that `unify_schemas` has derived from its own.

    Raises:
        SchemaError: A value would change. With `may_round`, decimals may become the nearest floats.
    """
    if table.schema.equals(schema):
        return without_metadata(table)
    table = from_vectors(table) if any(isinstance(kind, RaggedTensor) for kind in schema.types) else table
    columns = []
    present = {*table.column_names}
    for field in schema:
        if field.name not in present:
            columns.append(_nulls(len(table), field.type))
        elif is_tensor_or_object(field.type) and table[field.name].type != field.type:
            columns.append(_cast_extension(table[field.name], field.type))
        else:
            try:
                rounds = may_round or bool(_PARTIAL_TOTAL.fullmatch(field.name))
                columns.append(cast_column(table[field.name], field.type, may_round=rounds))
            except pa.ArrowInvalid as error:
                raise SchemaError(f"the column {field.name!r} is {field.type} in other rows: {error}") from None
    return pa.table(columns, schema=schema)


def cast_column(values: pa.ChunkedArray, kind: pa.DataType, *, may_round: bool = False) -> pa.ChunkedArray:
    """Cast a column. Decimals become floats by way of text, as Arrow's own cast misses the nearest float.

    Raises:
        pyarrow.ArrowInvalid: A value would change; see `conform`.
    """
    if pa.types.is_null(values.type):
        return pa.chunked_array([_nulls(len(values), kind)])
    if pa.types.is_map(kind) and values.type == pa.list_(pa.null()):
        return pa.chunked_array([pa.array(values.to_pylist(), kind)])
    values = values if pa.types.is_dictionary(kind) else categories.decode(values)
    as_text = kind if values.type == kind else _decimals_as_text(values.type, kind)
    if as_text == values.type:
        return values.cast(kind)
    if not may_round:
        for chunk in values.chunks:
            _check_decimals(chunk, kind)
    return values.cast(as_text).cast(kind)


def _decimals_as_text(original: pa.DataType, kind: pa.DataType) -> pa.DataType:
    """Return a type with strings in place of those decimals that are floats in `kind`."""
    if pa.types.is_decimal(original) and pa.types.is_floating(kind):
        return pa.string()
    if pa.types.is_struct(original) and pa.types.is_struct(kind):
        types = {field.name: field.type for field in kind}
        return pa.struct(
            [field.with_type(_decimals_as_text(field.type, types.get(field.name, field.type))) for field in original]
        )
    if pa.types.is_map(original) and pa.types.is_map(kind):
        items = _decimals_as_text(original.item_type, kind.item_type)
        return original if items == original.item_type else pa.map_(original.key_type, items)
    if all(
        isinstance(candidate, pa.ListType | pa.LargeListType | pa.FixedSizeListType) for candidate in (original, kind)
    ):
        items = _decimals_as_text(original.value_type, kind.value_type)
        return original if items == original.value_type else pa.large_list(items)
    return original


def _check_decimals(values: pa.Array, kind: pa.DataType) -> None:
    """Raise pyarrow.ArrowInvalid if a decimal, also within lists and structs, would lose digits as a float."""
    if _decimals_as_text(values.type, kind) == values.type:
        return
    if pa.types.is_decimal(values.type):
        restored = values.cast(pa.string()).cast(kind).cast(pa.string()).cast(values.type, safe=False)
        if len(changed := values.filter(pc.not_equal(values, restored))):
            raise pa.ArrowInvalid(f"{changed[0]} has more digits than a float holds")
    elif pa.types.is_struct(kind):
        for field in kind:
            if values.type.get_field_index(field.name) >= 0:
                _check_decimals(pc.struct_field(values, [field.name]), field.type)
    elif pa.types.is_map(kind):
        _check_decimals(values.items, kind.item_type)
    else:
        _check_decimals(values.flatten(), kind.value_type)


def _nulls(count: int, kind: pa.DataType) -> Any:
    if isinstance(kind, pa.BaseExtensionType):
        return pa.ExtensionArray.from_storage(kind, pa.nulls(count, kind.storage_type))
    return pa.nulls(count, kind)


def _cast_extension(chunks: pa.ChunkedArray, kind: pa.DataType) -> Any:
    if pa.types.is_null(chunks.type):
        return _nulls(len(chunks), kind)
    if isinstance(kind, Objects | Dicts) and not isinstance(chunks.type, Objects | Dicts):
        return object_column(column_to_cells(chunks), kind)
    if is_any_list(chunks.type):  # a missing integer must raise an error, which NaN in an array would not
        try:
            return ragged_column(chunks.to_pylist(), kind)
        except (TypeError, ValueError) as error:
            raise SchemaError(f"a column has arrays in some rows, and other lists elsewhere: {error}") from None
    if isinstance(kind, RaggedTensor):
        return ragged_column(column_to_numpy(chunks), kind)
    return pa.ExtensionArray.from_storage(kind, single_chunk(chunks).storage.cast(kind.storage_type))


def rebatch(
    tables: Iterable[Table],
    size: int | None,
    *,
    drop_last: bool = False,
    origin: Callable[[], str] = str,
) -> Iterator[Table]:
    """Yield tables of `size` rows; the last may be smaller. None yields one table, and PER_TABLE the input tables.

    Args:
        origin: Returns the source of the most recent table, for error messages.
    """
    if size == PER_TABLE:
        yield from tables
        return
    buffered: list[Table] = []
    origins: list[str] = []
    count = 0
    for table in tables:
        buffered.append(table)
        origins.append(origin())
        count += len(table)
        if size is None or count < size:
            continue
        combined = concat_tables(buffered, origins)
        for start in range(0, count - count % size, size):
            yield combined.slice(start, size)
        buffered = [combined.slice(count - count % size)] if count % size else []
        origins = origins[-1:] if buffered else []
        count %= size
    if buffered and (count or size is None) and not drop_last:
        yield concat_tables(buffered, origins)
