"""Tracks the keys that only some rows have: those of a column of dicts, and the columns that a union adds."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import pyarrow as pa

from zmesh._base.sparse_dicts import Padded, Unpadded
from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.tables.blocks import is_any_list

_PADDING = {b"zmesh.padding": b""}  # field metadata that marks a column that a union has added

Converter = Callable[[Any], Any]


def unpadder(kind: pa.DataType) -> Converter | None:
    """Return a function that makes the absent keys of a cell read as None, or None if the type has no dicts."""
    if pa.types.is_struct(kind):
        names = dict.fromkeys(field.name for field in kind)
        nested = {field.name: convert for field in kind if (convert := unpadder(field.type))}

        def convert_dict(value: Any) -> Any:
            if type(value) is not dict:
                return value
            for name in nested.keys() & value.keys():
                value[name] = nested[name](value[name])
            return value if len(value) == len(names) else Unpadded.of(value, names)

        return convert_dict
    convert_item = unpadder(kind.value_type) if is_any_list(kind) else None
    if convert_item is None:
        return None
    return lambda value: type(value)(map(convert_item, value)) if type(value) in (list, tuple) else value


def plain(value: Any) -> Any:
    """Undo `unpadder`. Otherwise the pickle of each cell would list all keys of the column."""
    if type(value) in (dict, Unpadded):
        return {key: plain(item) if isinstance(item, dict | list) else item for key, item in value.items()}
    is_nested = type(value) is list and any(isinstance(item, dict | list) for item in value)
    return [*map(plain, value)] if is_nested else value


def with_optional_fields(kind: pa.DataType, values: Iterable[Any]) -> pa.DataType:
    """Extend the type that Arrow has inferred for values by the optional keys that none of them has."""
    if pa.types.is_list(kind):
        items = (item for value in values if value is not None for item in value)
        return pa.list_(with_optional_fields(kind.value_type, items))
    if not pa.types.is_struct(kind):
        return kind
    dicts = [value for value in values if isinstance(value, dict)]
    optional = {id(value.optional): value.optional for value in dicts if type(value) is Unpadded}
    types = {field.name: with_optional_fields(field.type, _values_of(dicts, field.name)) for field in kind}
    return pa.struct(types | {name: pa.null() for names in optional.values() for name in names if name not in types})


def _values_of(dicts: list[dict[Any, Any]], key: str) -> Iterable[Any]:
    return (value.get(key) for value in dicts)


def padding(table: Table) -> list[str]:
    """Return the columns that a union has added. A mark is obsolete once the column also has rows with values."""
    marked = (field.name for field in table.schema if field.metadata == _PADDING)
    return [name for name in marked if table[name].null_count == len(table)]


def mark_padding(table: Table, names: Sequence[str]) -> Table:
    """Return a table in which these columns, and no others, are marked as added by a union."""
    for index, field in enumerate(table.schema):
        if (field.name in names) != (field.metadata == _PADDING):
            marked = field.with_metadata(_PADDING) if field.name in names else field.remove_metadata()
            table = table.set_column(index, marked, table[index])
    return table


def keep_padding(before: Sequence[str], table: Table, results: Sequence[Any] = ()) -> Table:
    """Restore the padding mark on the columns in `before` that a step has left null and has not assigned."""
    names = [name for name in before if name in table.column_names and table[name].null_count == len(table)]
    names = [name for name in names if all(result.hides(name) for result in results if isinstance(result, Padded))]
    return mark_padding(table, names) if names else table
