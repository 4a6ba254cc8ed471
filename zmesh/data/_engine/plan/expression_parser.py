"""Parses the string form of an expression, which `Dataset.filter(expr=...)` accepts."""

import ast
import operator
from collections.abc import Callable, Iterable
from typing import Any

from zmesh.data.expressions import Expr, col, lit


def parse_expression(text: str) -> Expr:
    """Parse a string such as "a > 3 and b in [1, 2]".

    Raises:
        ValueError: The string is not a supported expression.
    """
    try:
        expression: Expr = _parse_node(ast.parse(text, mode="eval").body)
        return expression
    except SyntaxError:
        raise ValueError(f"{text!r} is not a valid expression, such as 'price > 3 and kind == \"a\"'") from None


_OPERATORS: dict[type, Callable[[Any, Any], Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
    ast.And: operator.and_,
    ast.Or: operator.or_,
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
            return lit(-value)  # type: ignore[operator]  # a non-numeric constant raises TypeError
        case ast.UnaryOp(op=ast.USub(), operand=operand):
            return -_parse_node(operand)
        case ast.BinOp(left=left, op=sign, right=right) if type(sign) in _OPERATORS:
            return _OPERATORS[type(sign)](_parse_node(left), _parse_node(right))
        case ast.Compare(left=left, ops=[ast.In() | ast.NotIn() as sign], comparators=[values]):
            literals = ast.literal_eval(values)  # as in SQL, `c in (1)` has one value
            expression = _parse_node(left).is_in(literals if isinstance(literals, Iterable) else [literals])
            return expression if isinstance(sign, ast.In) else ~expression
        case ast.Compare(left=left, ops=[sign], comparators=[right]) if type(sign) in _OPERATORS:
            return _OPERATORS[type(sign)](_parse_node(left), _parse_node(right))
        case ast.BoolOp(op=sign, values=values):
            expression, *others = map(_parse_node, values)
            for other in others:
                expression = _OPERATORS[type(sign)](expression, other)
            return expression
    raise ValueError(f"{ast.unparse(node)!r} is not supported in a string expression; pass a function, or use col()")
