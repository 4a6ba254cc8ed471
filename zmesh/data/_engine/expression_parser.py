"""Parses the string form of an expression, which `Dataset.filter(expr=...)` accepts."""

import ast
from collections.abc import Callable, Iterable
from typing import Any

from zmesh.data.expressions import Expr, col, lit


def parse_expression(text: str) -> Expr:
    """Parse a string such as "a > 3 and b in [1, 2]".

    Raises:
        ValueError: The string is not a supported expression.
    """
    try:
        found: Expr = _parse_node(ast.parse(text, mode="eval").body)
        return found
    except SyntaxError:
        raise ValueError(f"{text!r} is not a valid expression, such as 'price > 3 and kind == \"a\"'") from None


_OPERATORS: dict[type, Callable[[Any, Any], Any]] = {
    ast.Add: lambda one, two: one + two,
    ast.Sub: lambda one, two: one - two,
    ast.Mult: lambda one, two: one * two,
    ast.Div: lambda one, two: one / two,
    ast.FloorDiv: lambda one, two: one // two,
    ast.Mod: lambda one, two: one % two,
    ast.Eq: lambda one, two: one == two,
    ast.NotEq: lambda one, two: one != two,
    ast.Lt: lambda one, two: one < two,
    ast.LtE: lambda one, two: one <= two,
    ast.Gt: lambda one, two: one > two,
    ast.GtE: lambda one, two: one >= two,
    ast.And: lambda one, two: one & two,
    ast.Or: lambda one, two: one | two,
}


def _parse_node(node: ast.expr) -> Any:
    match node:
        case ast.Name(id=name):
            return col(name)
        case ast.Constant(value=value):
            return lit(value)
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            return ~_parse_node(operand)
        case ast.UnaryOp(op=ast.USub(), operand=ast.Constant(value=value)):
            return lit(-value)  # type: ignore[operator]  # of another constant it is the user's mistake
        case ast.UnaryOp(op=ast.USub(), operand=operand):
            return -_parse_node(operand)
        case ast.BinOp(left=left, op=sign, right=right) if type(sign) in _OPERATORS:
            return _OPERATORS[type(sign)](_parse_node(left), _parse_node(right))
        case ast.Compare(left=left, ops=[ast.In() | ast.NotIn() as sign], comparators=[values]):
            given = ast.literal_eval(values)  # as in SQL, `c in (1)` has one value
            found = _parse_node(left).is_in(given if isinstance(given, Iterable) else [given])
            return found if isinstance(sign, ast.In) else ~found
        case ast.Compare(left=left, ops=[sign], comparators=[right]) if type(sign) in _OPERATORS:
            return _OPERATORS[type(sign)](_parse_node(left), _parse_node(right))
        case ast.BoolOp(op=sign, values=values):
            found, *others = map(_parse_node, values)
            for other in others:
                found = _OPERATORS[type(sign)](found, other)
            return found
    raise ValueError(f"{ast.unparse(node)!r} is not supported in a string expression; pass a function, or use col()")
