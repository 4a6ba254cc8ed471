"""Reads the result of an SQL query through a DB-API connection, a batch at a time."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.conversion.block_builder import from_rows
from zmesh.data._engine.formats.sql_types import is_psycopg, type_without_values, with_declared_digits
from zmesh.data._engine.tables.blocks import deduplicate_names

FIRST_FETCH_ROWS = 100  # their size determines how many rows are fetched next
FETCH_ROWS_MAX = 10_000
FETCH_BYTES = 8 << 20
_SINGLE_QUERY = re.compile(r"(?is)(?:[\s(]|--[^\n]*|/\*.*?\*/)*+(?:select|with|values|table)\b[^;]*+[;\s]*")


def read_query(sql: str, params: Any, connection_factory: Callable[[], Any]) -> Iterator[Table]:
    """Yield the rows of a query as tables."""
    arguments = (sql,) if params is None else (sql, params)
    with closing(connection_factory()) as connection:
        cursor = _server_cursor(connection, arguments)
        if cursor is None:
            cursor = connection.cursor()
            cursor.execute(*arguments)
            yield from _fetch(cursor)
        else:
            with closing(cursor):
                yield from _fetch(cursor)


def _server_cursor(connection: Any, arguments: tuple[Any, ...]) -> Any:
    """Execute a query in a server-side cursor of psycopg, whose default cursor loads the whole result.

    Returns:
        The cursor, or None for other drivers and for statements that PostgreSQL does not accept in a cursor.
    """
    sql = arguments[0]
    if not (is_psycopg(connection) and isinstance(sql, str) and _SINGLE_QUERY.fullmatch(sql)):
        return None
    if not connection.autocommit:
        try:
            connection.cursor().execute("SAVEPOINT zmesh_read")  # the factory may have prepared the transaction
        except connection.DatabaseError:  # another database that speaks the protocol of PostgreSQL
            connection.rollback()
            return None
    cursor = connection.cursor("zmesh_read", withhold=connection.autocommit)
    try:
        cursor.execute(*arguments)
    except connection.ProgrammingError, connection.NotSupportedError:
        with suppress(connection.DatabaseError):  # psycopg2 tries to close it on the server
            cursor.close()
        if not connection.autocommit:
            connection.cursor().execute("ROLLBACK TO SAVEPOINT zmesh_read")
        return None
    return cursor


def _fetch(cursor: Any) -> Iterator[Table]:
    description = cursor.description
    rows = cursor.fetchmany(FIRST_FETCH_ROWS)
    description = description or cursor.description or ()  # a server-side cursor may have none before the first fetch
    names = deduplicate_names(column[0] for column in description)
    columns = dict(zip(names, description, strict=True))
    # A declared type is used only if no row has a value, because the connection may convert values to another.
    unseen = {name: kind for name in names if (kind := type_without_values(cursor, columns[name])) != pa.null()}
    if names and not rows:
        yield _typed(pa.table(dict.fromkeys(names, pa.nulls(0))), columns, unseen)
    while rows:
        table = from_rows([_as_dict(names, row) for row in rows], "read_sql")
        count = max(1, min(FETCH_ROWS_MAX, len(rows) * FETCH_BYTES // max(1, table.nbytes)))
        unseen = {
            field.name: unseen[field.name] for field in table.schema if field.name in unseen and field.type == pa.null()
        }
        if unseen:
            rows = cursor.fetchmany(count)
            yield _typed(table, columns, {} if rows else unseen)
        else:
            yield _typed(table, columns, {})
            rows = cursor.fetchmany(count)


def _typed(table: Table, descriptions: Mapping[str, Any], null_types: Mapping[str, pa.DataType]) -> Table:
    for index, name in enumerate(table.column_names):
        column = pa.nulls(len(table), null_types[name]) if name in null_types else table[name]
        table = table.set_column(index, name, with_declared_digits(column, descriptions.get(name, ())))
    return table


def _as_dict(names: Sequence[str], row: Any) -> dict[str, Any]:
    if not isinstance(row, Mapping):
        return dict(zip(names, row, strict=True))
    if len(row) < len(names):
        raise ValueError(
            f"the query has {len(names)} columns, but the connection returns mappings with {len(row)} keys; "
            "give each column its own name with AS"
        )
    return dict(row)
