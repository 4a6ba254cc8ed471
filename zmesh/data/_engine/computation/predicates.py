"""Analyzes and rewrites the conditions of filters, for the optimizer."""

import functools
import operator
from collections.abc import Collection, Mapping
from typing import Any

from zmesh.data._engine.base.lazy_modules import pc
from zmesh.data._engine.computation import arithmetic
from zmesh.data.expressions import (
    Expr,
    _call_udf,
    _column,
    _fold,
    _identity,
    _is_connective,
    _on_values,
    _range_predicates,
    _walk,
    col,
    referenced_columns,
)


def has_udf(*parts: Expr) -> bool:
    """Return whether the expressions call a user function."""
    return any(getattr(node._function, "func", None) is _call_udf for node in _walk(*parts))


def is_total(condition: Expr) -> bool:
    """Return whether a condition has a result for every value of its columns, unlike a cast or a division."""
    tests = (pc.is_null, pc.is_valid, pc.invert, pc.and_kleene, pc.or_kleene, pc.not_equal, *_range_predicates())
    matches = (pc.starts_with, pc.ends_with, pc.match_substring, pc.match_like, pc.match_substring_regex)
    return all(
        node._function in (_column, _identity, arithmetic.is_in, *tests)
        or (
            isinstance(node._function, functools.partial)
            and node._function.func is _on_values
            and node._function.args[0] in matches
        )
        for node in _walk(condition)
    )


def conjuncts(condition: Expr) -> list[Expr]:
    """Return the conditions that `&` connects."""
    nodes = _walk(condition, enters=lambda node: node._function is pc.and_kleene)
    return [node for node in nodes if node._function is not pc.and_kleene]


def implied_condition(condition: Expr, names: Collection[str]) -> Expr | None:
    """Return a condition on only these columns that is true wherever the given one is, or None."""

    def visit(node: Expr, values: list[Any]) -> Any:
        if not _is_connective(node):
            return node if names and all(name in names for name in referenced_columns(node)) else None
        known = [value for value in values if value is not None]
        if node._function is pc.or_kleene:
            return known[0] | known[1] if len(known) == len(values) else None
        return functools.reduce(operator.and_, known) if known else None

    result: Expr | None = _fold(condition, visit, _is_connective)
    return result


def with_renamed_columns(expression: Expr, names: Mapping[str, str]) -> Expr:
    """Return an expression that reads other columns. It keeps the text that the user wrote."""

    def visit(node: Expr, parts: list[Any]) -> Expr:
        return col(names[parts[0]]) if node._function is _column else Expr(node._function, parts, node._text, node.name)

    result: Expr = _fold(expression, visit)
    return result
