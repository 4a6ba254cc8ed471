"""Takes from a cursor's description what the values of a query cannot tell about the types of its columns."""

import datetime
from contextlib import suppress
from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.aliases import Column

DIGITS_MAX = 38  # of a decimal128, which is the widest that Delta Lake and polars have
# Without a declared type, batches may differ in scale, and must still fit DIGITS_MAX together.
WHOLE_DIGITS, SCALE_MAX = 18, 10
QUOTIENT_DIGITS = 30, 20  # for a larger scale, such as an average's, which PostgreSQL chooses by the size of the value
_NUMERIC, _TIMESTAMPTZ = 1700, 1184
# What Arrow infers from psycopg's values, by the OID of the type. Source: PostgreSQL's catalog pg_type.
_POSTGRES_TYPES = {
    16: pa.bool_(),
    17: pa.binary(),
    **dict.fromkeys((20, 21, 23), pa.int64()),
    **dict.fromkeys((25, 1042, 1043), pa.string()),
    **dict.fromkeys((700, 701), pa.float64()),
    **dict.fromkeys((1005, 1007, 1016), pa.list_(pa.int64())),
    **dict.fromkeys((1009, 1015), pa.list_(pa.string())),
    **dict.fromkeys((1021, 1022), pa.list_(pa.float64())),
    1082: pa.date32(),
    1083: pa.time64("us"),
    1114: pa.timestamp("us"),
    1186: pa.duration("us"),
}


def is_psycopg(value: object) -> bool:
    """Return whether a connection or cursor is one of psycopg 2 or 3."""
    return any(base.__module__.partition(".")[0] in ("psycopg", "psycopg2") for base in type(value).__mro__)


def type_without_values(cursor: Any, description: Any) -> pa.DataType:
    """Return the type of a column that has only nulls, or the null type if the driver does not tell."""
    if not is_psycopg(cursor):
        return pa.null()
    if description[1] == _NUMERIC and (digits := _declared_digits(description)):
        return pa.decimal128(*digits)
    if description[1] == _TIMESTAMPTZ:
        zone = getattr(cursor.connection.info, "timezone", datetime.UTC)
        return pa.scalar(datetime.datetime.now(zone)).type
    return _POSTGRES_TYPES.get(description[1], pa.null())


def _declared_digits(description: Any) -> tuple[int, int] | None:
    fields: list[Any] = [*description, *[None] * 6]
    precision, scale = fields[4:6]
    is_valid = type(precision) is type(scale) is int and 0 <= scale <= precision and 0 < precision <= DIGITS_MAX
    return (precision, scale) if is_valid else None


def with_declared_digits(column: Column, description: Any) -> Column:
    """Give decimals the precision and scale of their SQL type, or else room for larger values."""
    if not pa.types.is_decimal128(column.type):
        return column
    scale = column.type.scale
    digits = _declared_digits(description) or ((WHOLE_DIGITS + scale, scale) if scale <= SCALE_MAX else QUOTIENT_DIGITS)
    with suppress(pa.ArrowInvalid):  # the values have more digits
        return column.cast(pa.decimal128(*digits))
    return column
