"""Translates expressions into polars where it is certain to agree with Arrow, which defines their meaning.

The type of a result is found by applying Arrow to an empty input. A translation computes the same values or
fails, as when a number is too large for it. It never wraps around or rounds, as the arithmetic of polars would.
"""

import datetime
import functools
import operator
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from typing import Any, NamedTuple

import pyarrow as pa

from zmesh.data._engine.base.lazy_modules import pc, pl
from zmesh.data._engine.computation import aggregation, arithmetic, kernels, predicates, temporal
from zmesh.data._engine.computation.decimals import scale_of
from zmesh.data._engine.computation.queries import Query, UnsupportedError
from zmesh.data._engine.conversion.polars_types import is_native, is_plain_name
from zmesh.data._engine.tables.blocks import EXACT_MAX
from zmesh.data.expressions import Expr, _add, _choose, _column, _fold, _identity, _on_values
from zmesh.exceptions import SchemaError

TERMS_MAX = 200  # the maximum size of a translated expression, because polars processes it recursively
_ARITHMETIC = {"+": operator.add, "-": operator.sub, "*": operator.mul}
_EPOCH = datetime.datetime(1970, 1, 1)
_TIME_PARTS = ("year", "quarter", "month", "day", "hour", "minute", "second")
_TIME_UNITS = ("day", "hour", "minute", "second")  # polars abbreviates each to its first letter
# Patterns that mean the same to RE2 and to Rust: characters, plain classes, and groups that are at most optional.
_CLASS = r"\[\^?(?:a-z|A-Z|0-9|[A-Za-z0-9 /:=_@,.?#])++\]"
_REPEATED = rf"(?:(?:[A-Za-z0-9 /:=_@,.-]|\\[.?+*()]|{_CLASS})[*+?]?)"
_PORTABLE_REGEX = re.compile(rf"\^?(?:{_REPEATED}|\((?:\?:)?{_REPEATED}+\)\??)*\$?")
_PORTABLE_REPLACEMENT = re.compile(r"(?:[A-Za-z0-9 /:=_@,.-]|\\[0-9])*")


class _Term(NamedTuple):
    """A translated expression that reads columns. Literals stay Python values.

    Attributes:
        kind: Its Arrow type.
        unscaled: For the result of exact arithmetic, its digits as Int128 and a bound on their magnitude.
    """

    expression: Any
    kind: pa.DataType
    unscaled: tuple[Any, int] | None = None


def translate(expression: Expr, schema: pa.Schema, kind: pa.DataType | None = None) -> Any:
    """Return the polars expression for rows of a schema.

    Raises:
        UnsupportedError: polars might give another result, or the result does not have the type `kind`.
    """
    budget = iter(range(TERMS_MAX))

    def visit(node: Expr, parts: list[Any]) -> Any:
        _require(next(budget, None) is not None, "its expression is too long")
        try:
            return _translate(node, parts, schema)
        except UnsupportedError:
            types = " and ".join(str(part.kind) for part in parts if isinstance(part, _Term)) or "constants"
            raise UnsupportedError(f"{node} has no exact translation for {types}") from None

    try:
        term = _fold(expression, visit)
    except pa.ArrowException, SchemaError, KeyError, TypeError, OverflowError:  # the step itself reports these
        raise UnsupportedError(f"{expression} has no exact translation") from None
    _require(isinstance(term, _Term) and kind in (None, term.kind))
    return term.expression


def translate_conjuncts(condition: Expr, schema: pa.Schema) -> list[tuple[Expr, Any]]:
    """Split a condition at `&`, and return (part, translation) for the parts that have one."""
    if predicates.has_udf(condition):
        return []
    translated = []
    for part in predicates.conjuncts(condition)[:TERMS_MAX]:
        with suppress(UnsupportedError):
            translated.append((part, translate(part, schema, pa.bool_())))
    return translated


def filter_rows(condition: Expr, query: Query) -> Any:
    """Add a filter to a query."""
    parts = predicates.conjuncts(condition)
    _require(len(parts) <= TERMS_MAX)
    translated = [translate(part, query.schema, pa.bool_()) for part in parts]
    remaining = [term for term in translated if not any(map(term.meta.eq, query.conditions))]
    return query.lazy.filter(*remaining) if remaining else query.lazy


def with_columns(expressions: Mapping[str, Expr], query: Query) -> Any:
    """Add or replace columns of a query."""
    _require(all(map(is_plain_name, expressions)))
    return query.lazy.with_columns(
        [translate(expression, query.schema).alias(name) for name, expression in expressions.items()]
    )


def _require(condition: object, reason: str = "it has no exact translation") -> None:
    if not condition:
        raise UnsupportedError(reason)


def _translate(node: Expr, parts: list[Any], schema: pa.Schema) -> Any:
    function: Any = node._function
    if function is _column:
        return _Term(pl.col(parts[0]), schema.field(parts[0]).type)
    if function is _identity:
        return parts[0]
    kinds = [part.kind for part in parts if isinstance(part, _Term)]
    _require(kinds and all(map(_is_supported, kinds)))
    inner = getattr(function, "func", None)
    if function is _add or inner is arithmetic.calculate:
        return _calculate("+" if function is _add else function.args[0], parts)
    if function is _choose:
        kind = node.compute(lambda name: pa.nulls(0, schema.field(name).type)).type
        cases: Any = pl
        for condition, value in zip(parts[::2], parts[1::2], strict=True):
            cases = cases.when(_as(condition, pa.bool_())).then(_as(value, kind))
        _require(isinstance(parts[0], _Term))
        return _Term(cases, kind)
    connect: Any = {pc.and_kleene: operator.and_, pc.or_kleene: operator.or_, pc.invert: operator.invert}.get(function)
    if connect is not None:
        return _Term(connect(*(_as(part, pa.bool_()) for part in parts)), pa.bool_())
    _require(isinstance(parts[0], _Term))
    return _apply_to_term(function, parts[0], parts[1:])


def _apply_to_term(function: Any, first: _Term, others: list[Any]) -> _Term:
    """Translate a function whose first argument reads columns."""
    value, kind, inner = first.expression, first.kind, getattr(function, "func", None)
    if function in (pc.is_null, pc.is_valid):
        return _Term(value.is_null() if function is pc.is_null else value.is_not_null(), pa.bool_())
    if function is arithmetic.fill_null and not isinstance(others[0], _Term):
        return _Term(value.fill_null(_as(others[0], kind)), kind)
    if function is arithmetic.is_in and not (pa.types.is_decimal(kind) or pa.types.is_floating(kind) or _is_time(kind)):
        values = pl.Series([_literal(item, kind) for item in others[0]], dtype=_dtype(kind))
        return _Term(value.is_in(values.implode(), nulls_equal=True), pa.bool_())
    if inner is _on_values and not function.keywords:
        return _call_method(function.args[0], first, others)
    if inner is arithmetic.cast and function.keywords["kind"] in (pa.float64(), "float64"):
        _require(pa.types.is_floating(kind) or (pa.types.is_integer(kind) and kind.bit_width < 64))
        return _Term(value.cast(pl.Float64), pa.float64())
    _require(getattr(function, "__name__", "") in arithmetic.COMPARISONS)
    return _Term(_compare(arithmetic.COMPARISONS[function.__name__], first, *others), pa.bool_())


def _is_exact(kind: pa.DataType) -> bool:
    return bool(pa.types.is_signed_integer(kind) or (pa.types.is_decimal128(kind) and is_native(kind)))


def _is_time(kind: pa.DataType) -> bool:
    """Return whether a type is a naive or UTC timestamp, to which no time zone rules apply."""
    return bool(pa.types.is_timestamp(kind) and kind.tz in (None, "UTC") and is_native(kind))


def _is_supported(kind: pa.DataType) -> bool:
    return (
        _is_exact(kind) or _is_time(kind) or kind in (pa.bool_(), pa.string(), pa.date32(), pa.float32(), pa.float64())
    )


@functools.cache
def _dtype(kind: pa.DataType) -> Any:
    return kernels.as_frame(pa.table({"values": pa.nulls(0, kind)})).dtypes[0]


def _as(part: Any, kind: pa.DataType) -> Any:
    """Return the expression for a term of this type, or for a literal that the type holds."""
    _require(_is_supported(kind))
    if not isinstance(part, _Term):
        if _is_time(kind):
            return pl.lit(_literal(part, kind), pl.Int64).cast(_dtype(kind))
        return pl.lit(_literal(part, kind), _dtype(kind))
    _require(part.kind == kind)
    return part.expression


def _literal(value: Any, kind: pa.DataType) -> Any:
    """Return a value if the type holds it exactly. A timestamp becomes an integer."""
    if pa.types.is_decimal(kind) and type(value) in (int, Decimal):
        value = Decimal(value)
        _require(value.is_finite() and 0 <= -value.as_tuple().exponent <= kind.scale)
        _require(value.adjusted() < kind.precision - kind.scale)
    elif pa.types.is_integer(kind):
        _require(type(value) is int and abs(value) < 2 ** (kind.bit_width - 1))
    elif kind == pa.float64():
        _require(type(value) is float or (type(value) is int and abs(value) < EXACT_MAX))
        value = float(value)
    elif kind == pa.float32():
        _require(type(value) in (int, float) and abs(value) < 2**24 and arithmetic.nearest_float32(value) == value)
        _require(value == 0 or abs(value) > 1e-30)
        value = float(value)
    elif _is_time(kind):
        _require(type(value) is datetime.datetime and (value.tzinfo is None) == (kind.tz is None))
        microseconds = (value - _EPOCH.replace(tzinfo=value.tzinfo and datetime.UTC)) // datetime.timedelta.resolution
        value, remainder = divmod(1000 * microseconds, aggregation.NANOSECONDS[kind.unit])
        _require(not remainder and abs(value) < 2**63)
    else:
        _require(type(value) is {pa.string(): str, pa.date32(): datetime.date, pa.bool_(): bool}.get(kind))
    return value


def _call_method(function: Callable[..., Any], term: _Term, arguments: Sequence[Any]) -> _Term:
    if term.kind == pa.date32() and function in (pc.year, pc.month, pc.day) and not arguments:
        return _Term(getattr(term.expression.dt, function.__name__)().cast(pl.Int64), pa.int64())
    if _is_time(term.kind):
        return _call_time_method(function, term, arguments)
    _require(term.kind == pa.string())
    return _call_string_method(function, term, arguments)


def _call_time_method(function: Callable[..., Any], term: _Term, arguments: Sequence[Any]) -> _Term:
    name = getattr(function, "__name__", "")
    if name in _TIME_PARTS and function is getattr(pc, name) and not arguments:
        return _Term(getattr(term.expression.dt, name)().cast(pl.Int64), pa.int64())
    _require(getattr(function, "func", None) is temporal.round_time and getattr(function, "args", ()) == ("floor",))
    _require(len(arguments) == 1 and arguments[0] in _TIME_UNITS)
    return _Term(term.expression.dt.truncate(f"1{arguments[0][0]}"), term.kind)


def _call_string_method(function: Callable[..., Any], term: _Term, arguments: Sequence[Any]) -> _Term:
    text = term.expression.str
    if function in (pc.utf8_length, pc.binary_length) and not arguments:
        return _Term((text.len_chars() if function is pc.utf8_length else text.len_bytes()).cast(pl.Int32), pa.int32())
    if function is pc.replace_substring_regex and len(arguments) == 2:
        return _replace_prefix(term, *(_literal(argument, pa.string()) for argument in arguments))
    _require(len(arguments) == 1)
    pattern = _literal(arguments[0], pa.string())
    if function in (pc.starts_with, pc.ends_with):
        return _Term(getattr(text, function.__name__)(pattern), pa.bool_())
    is_literal = function is pc.match_substring
    _require(is_literal or (function is pc.match_substring_regex and _PORTABLE_REGEX.fullmatch(pattern)))
    return _Term(text.contains(pattern, literal=is_literal), pa.bool_())


def _replace_prefix(term: _Term, pattern: str, replacement: str) -> _Term:
    """Replace a pattern that matches only at the start. The engines differ in what follows an empty match."""
    _require(pattern.startswith("^") and _PORTABLE_REGEX.fullmatch(pattern))
    _require(_PORTABLE_REPLACEMENT.fullmatch(replacement))
    _require(all(int(number) <= re.compile(pattern).groups for number in re.findall(r"\\(\d)", replacement)))
    return _Term(term.expression.str.replace(pattern, re.sub(r"\\(\d)", r"${\1}", replacement)), term.kind)


def _compare(compare: Callable[[Any, Any], Any], term: _Term, other: Any) -> Any:
    if isinstance(other, _Term) and other.kind != term.kind:
        _require(_is_exact(term.kind) and _is_exact(other.kind))
        scale = max(scale_of(term.kind), scale_of(other.kind))
        return compare(_unscaled(term, scale)[0], _unscaled(other, scale)[0])
    if term.kind == pa.float32() and type(other) is float:
        other = arithmetic.nearest_float32(other)
    left, right = term.expression, _as(other, term.kind)
    result = compare(left, right)
    if not pa.types.is_floating(term.kind):
        return result
    if not isinstance(other, _Term) and other == other:  # polars orders NaN after all numbers
        return result & left.is_not_nan() if compare in (operator.gt, operator.ge) else result
    has_nan = (left.is_nan() | right.is_nan()) & result.is_not_null()
    return pl.when(has_nan).then(compare is operator.ne).otherwise(result)


def _calculate(sign: str, parts: Sequence[Any]) -> _Term:
    _require(sign in _ARITHMETIC and all(type(part) in (_Term, int, float, Decimal) for part in parts))
    samples = [pa.nulls(0, part.kind) if isinstance(part, _Term) else arithmetic.operand(part) for part in parts]
    kind, apply = arithmetic.calculate(sign, *samples).type, _ARITHMETIC[sign]
    if kind == pa.float64():
        _require(0 not in parts)  # polars skips the operation, which changes the sign of a zero
        floats = (
            part.expression.cast(pl.Float64)
            if isinstance(part, _Term) and (pa.types.is_integer(part.kind) or part.kind == pa.float32())
            else _as(part, kind)
            for part in parts
        )
        return _Term(apply(*floats), kind)
    _require(_is_exact(kind) and all(_is_exact(sample.type) for sample in samples))
    scales = [scale_of(sample.type if sign == "*" else kind) for sample in samples]
    (left, left_bound), (right, right_bound) = map(_unscaled, parts, scales, strict=False)
    digits, bound = apply(left, right), left_bound * right_bound if sign == "*" else left_bound + right_bound
    _require(bound < 10**aggregation.DIGITS_MAX)
    if pa.types.is_integer(kind):
        return _Term(digits.cast(_dtype(kind)), kind)
    return _Term(aggregation.as_decimal(digits, kind.scale).cast(_dtype(kind)), kind, (digits, bound))


def _unscaled(part: Any, scale: int) -> tuple[Any, int]:
    """Return a number times `10**scale` as Int128, and a bound on its magnitude. Beyond 64 bits, the query fails."""
    if not isinstance(part, _Term):
        number = int(Fraction(part) * 10**scale)
        _require(abs(number) < 2**63)
        return pl.lit(number, pl.Int128), abs(number)
    kind = part.kind
    _require(_is_exact(kind))
    declared = 10**kind.precision if pa.types.is_decimal(kind) else 2 ** (kind.bit_width - 1)
    digits, bound = part.unscaled or (part.expression.to_physical().cast(pl.Int128), declared)
    if bound > 2**63:
        digits, bound = digits.cast(pl.Int64).cast(pl.Int128), 2**63
    factor = 10 ** (scale - scale_of(kind))
    _require(factor < 2**63)
    return digits * pl.lit(factor, pl.Int128) if factor > 1 else digits, bound * factor
