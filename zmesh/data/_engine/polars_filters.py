"""Translates conditions into polars where it is certain to agree with Arrow, which defines their meaning.

polars can then filter while it decodes a file, and strings need no conversion. Floats are left out, because polars
orders NaN, and so is every comparison that would convert a column.
"""

import datetime
import functools
import operator
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

import pyarrow as pa

from zmesh.data._engine import arithmetic, predicates
from zmesh.data._engine.aliases import Frame, Table
from zmesh.data._engine.lazy_modules import pc, pl
from zmesh.data._engine.task_context import TaskContext
from zmesh.data.expressions import Expr, _column, _identity, _on_values, _walk, where

TERMS_MAX = 200  # polars and `_translate` recurse
_OPERATORS = {
    "less": operator.lt,
    "less_equal": operator.le,
    "greater": operator.gt,
    "greater_equal": operator.ge,
    "equal": operator.eq,
    "not_equal": operator.ne,
}


class _UntranslatableError(Exception):
    """polars might give another result."""


def filter_rows(condition: Expr, table: Table | Frame, task: TaskContext, step: int | None = None) -> Table | Frame:
    """Return the rows for which a condition is true."""
    if isinstance(table, pa.Table):
        return where(condition, table, task, step)
    translated, others = translate(condition, table.schema)
    table = table.filter(*translated) if translated else table
    return where(functools.reduce(operator.and_, others), table, task, step) if others else table


def translate(condition: Expr, schema: Mapping[str, Any]) -> tuple[list[Any], list[Expr]]:
    """Split a condition at `&` into expressions of polars, and the parts that have no translation."""
    if predicates.has_udf(condition) or sum(1 for _ in _walk(condition)) > TERMS_MAX:
        return [], [condition]
    translated, others = [], []
    for part in predicates.conjuncts(condition):
        try:
            translated.append(_translate(part, schema))
        except _UntranslatableError:
            others.append(part)
    return translated, others


def _translate(node: Expr, schema: Mapping[str, Any]) -> Any:
    function: Any = node._function
    connect: Any = {pc.and_kleene: operator.and_, pc.or_kleene: operator.or_, pc.invert: operator.invert}.get(function)
    if connect is not None:
        return connect(*(_translate(part, schema) for part in node._parts))
    first, *others = node._parts
    column, kind = _column_of(first, schema)
    if function in (pc.is_null, pc.is_valid):
        return column.is_null() if function is pc.is_null else column.is_not_null()
    if function is arithmetic.is_in and not kind.is_decimal():
        values = pl.Series([_literal(value, kind) for value in others[0]], dtype=kind)
        return column.is_in(values.implode(), nulls_equal=True)
    if (
        getattr(function, "func", None) is _on_values
        and kind == pl.String
        and len(others) == 1
        and not function.keywords
    ):
        contains = functools.partial(column.str.contains, literal=True)
        methods = {
            pc.starts_with: column.str.starts_with,
            pc.ends_with: column.str.ends_with,
            pc.match_substring: contains,
        }
        if function.args[0] in methods:
            return methods[function.args[0]](_literal(others[0], kind))
    compare = _OPERATORS.get(getattr(function, "__name__", ""))
    if compare is not None and others[0]._function is _identity:
        return compare(column, pl.lit(_literal(others[0]._parts[0], kind), kind))
    if compare is not None:
        other, other_kind = _column_of(others[0], schema)
        if other_kind == kind:
            return compare(column, other)
    raise _UntranslatableError


def _column_of(node: Any, schema: Mapping[str, Any]) -> tuple[Any, Any]:
    kind = schema.get(node._parts[0]) if isinstance(node, Expr) and node._function is _column else None
    if kind is None or not (kind in (pl.Int32, pl.Int64, pl.String, pl.Date) or kind.is_decimal()):
        raise _UntranslatableError
    return pl.col(node._parts[0]), kind


def _literal(value: Any, kind: Any) -> Any:
    """Return a value if the type holds it exactly."""
    if kind.is_decimal() and type(value) in (int, Decimal):
        value = Decimal(value)
        fits = (
            value.is_finite()
            and 0 <= -value.as_tuple().exponent <= kind.scale
            and value.adjusted() < kind.precision - kind.scale
        )
    elif kind.is_integer():
        fits = type(value) is int and abs(value) < 2 ** (31 if kind == pl.Int32 else 63)
    else:
        fits = (kind == pl.String and type(value) is str) or (kind == pl.Date and type(value) is datetime.date)
    if not fits:
        raise _UntranslatableError
    return value
