"""Column expressions such as `col("price") * 2 > lit(5)`, with the names of Ray Data. Arrow evaluates them.

Integers never wrap around: an expression or aggregation returns the correct value or raises OverflowError. To avoid an
overflow, first use `cast("int64")`, `cast(pyarrow.decimal128(38, 0))`, or `cast("float64", safe=False)`, which may
round.

- `+`, `-`, `*` and `power` return the common type of their operands, so int32 times int32 is int32. A Python `int`
  counts as int64. uint64 with a signed integer gives int64, or uint64 in the blocks that need it.
- `power` of a decimal is exact if the exponent is a positive `int` and the result type has up to 76 digits. Otherwise
  it is a float.
- `/` of two integers is an integer, rounded towards zero, as in Ray. A quotient of decimals is truncated after the last
  digit of its type.
- `//` and `%` follow Python: `//` rounds down, and `%` has the sign of the divisor.
- Comparisons and `is_in` compare integers exactly, even with floats. A decimal and a float are compared as floats, and
  a date and a timestamp as timestamps. A Python `float` is rounded to float32 for a column of that type, as in NumPy.
- `fill_null` keeps the column's type if that can hold the value. A naive time is in the column's time zone.
- `floor`, `ceil` and `trunc` of integers are float64, so they overflow beyond `2**53`.
- The aggregations `sum` and `AbsMax` are exact for integers, decimals and durations, however the rows are divided into
  blocks. The result must fit in 64 bits, or 38 digits for decimals.
- `.str.find` counts characters. In `.dt.strftime`, `%S` is whole seconds and `%f` is microseconds, as in Python.
- A date or string that is compared with timestamps is in their time zone, unless it has an offset. `.dt.floor`, `ceil`
  and `round` follow the local clock.
- `<` and `>` compare ordered categories by their order. `.list[n]` counts from the end if `n` is negative, and is null
  for a list that is too short.

If a column has integers in some blocks and floats in others, `/` treats them all as floats where that is known in
advance: directly after `materialize()`, or after a `union` of files. Elsewhere, such as after `map`, the run raises
SchemaError once one block has dropped a remainder and another has floats. Cast the column first.

Floats follow IEEE 754, as in NumPy: they are rounded, and become infinite or NaN instead of raising an error. float16
is computed as float32. Dividing an integer or a decimal by zero raises `pyarrow.ArrowInvalid`. A value that
the result does not need may never be computed, and then raises no error. To guard a division, use `when`.
"""

import contextlib
import datetime
import functools
import inspect
import numbers
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.base.lazy_modules import pc
from zmesh.data._engine.base.task_context import record_division
from zmesh.data._engine.computation import arithmetic, kernels, lists, temporal
from zmesh.data._engine.conversion import arrow_numpy, categories
from zmesh.data._engine.conversion.block_builder import build_column
from zmesh.data._engine.tables.schemas import concat_tables, unify_schemas
from zmesh.data._types import (
    TypeLike,
)
from zmesh.data.datatype import DataType
from zmesh.exceptions import SchemaError

Text = str  # within `Expr`, the property `str` shadows the built-in type
# The maximum length of an expression's repr. Each subexpression stores the text of its operands, so without a limit the
# memory of a long expression would be quadratic.
_TEXT_MAX = 2000


class Expr:
    """An expression that has a value for each row. Build one from `col`, `lit`, operators and methods.

    Attributes:
        name: The name of the result column, or None if it has none yet.

    Example:
        >>> from zmesh.data.expressions import col
        >>> zmesh.data.range(3).with_column("twice", col("id") * 2).take_all()[2]
        {'id': 2, 'twice': 4}
    """

    def __init__(self, function: Callable[..., Any], parts: Sequence[Any], text: str, name: str | None = None) -> None:
        if len(text) > _TEXT_MAX:  # the checksum keeps different expressions apart
            text = f"{text[: _TEXT_MAX // 4]} ...{zlib.crc32(ascii(text).encode()):08x}... {text[-_TEXT_MAX // 4 :]}"
        self._function, self._parts, self._text, self.name = function, parts, text, name

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Pickle the expression as a flat list, because it may be nested too deeply for recursion."""
        if not _children(self):
            return super().__reduce_ex__(protocol)
        nodes = list(_walk(self))
        slots = {id(node): _Slot(number) for number, node in enumerate(nodes)}
        return _rebuild, (
            [
                (
                    type(node),
                    {
                        **vars(node),
                        "_parts": [slots[id(part)] if isinstance(part, Expr) else part for part in node._parts],
                    },
                )
                for node in nodes
            ],
        )

    def __zmesh_key__(self) -> Any:
        """Return what cache keys hash in place of this expression; see `zmesh._memo.keys`."""
        from zmesh.data._identity import expression_keys

        return expression_keys.key_of(_walk(self))

    def compute(self, column: Callable[[str], Any], step: int | None = None) -> Any:
        """Evaluate the expression to an array or a scalar.

        Args:
            column: Returns the column with a given name.
            step: Identifies the step in which integer divisions are recorded. With None, they are not recorded.
        """
        return _fold(
            self, lambda node, values: node._apply(values, column, step), lambda node: node._function is not _choose
        )

    def _apply(self, values: Any, column: Callable[[Text], Any], step: int | None) -> Any:
        """Return the value of this expression, given those of its parts."""
        if self._function is _column:
            return column(values[0])
        if self._function is _choose:
            return _choose(values, column, step)
        if self._function is arithmetic.is_in:
            candidates = [_as_time(value, values[0]) for value in values[1]]
            values = [values[0], [value.as_py() if isinstance(value, pa.Scalar) else value for value in candidates]]
        if self._function is arithmetic.fill_null:
            values = [values[0], _in_zone_of(values[0], values[1])]
        is_comparison = self._function in (*_range_predicates(), pc.not_equal)
        if is_comparison:
            values = [_as_time(*values), _as_time(*reversed(values))]
        for operand in values:
            if isinstance(operand, pa.Array | pa.ChunkedArray) and pa.types.is_null(operand.type):
                return _without_type(self._function, values, operand)
        result = _compare(self._function, *values) if is_comparison else self._function(*values)
        if self._function is _divide and step is not None and not isinstance(result, pa.Scalar):
            is_integer = pa.types.is_integer(result.type)
            if not is_integer or arithmetic.has_remainder(values[0], values[1], result):
                record_division(step, self._text, is_integer)
        return result

    def may_hold(self, bounds: "dict[Text, tuple[Any, Any] | None]") -> bool:
        """Return False if the expression is certainly false for all rows within the bounds.

        Args:
            bounds: {column: (minimum, maximum), or None if they are unknown}.
        """

        def visit(node: Expr, values: Any) -> bool:
            if _is_connective(node):
                return all(values) if node._function is pc.and_kleene else any(values)
            if node._function is arithmetic.is_in:
                column, candidates = values
                return any(value is None or column._may_compare(pc.equal, value, bounds) for value in candidates)
            if node._function in _range_predicates() and values[1]._function is _identity:
                return bool(values[0]._may_compare(node._function, values[1]._parts[0], bounds))
            return True

        return bool(_fold(self, visit, _is_connective))

    def _may_compare(self, function: Any, value: Any, bounds: "dict[Text, tuple[Any, Any] | None]") -> bool:
        """Return False if this expression is a column, and no value within its bounds satisfies the comparison."""
        extremes = bounds.get(self._parts[0]) if self._function is _column else None
        if extremes is None or isinstance(value, Expr) or (isinstance(value, float | np.floating) and np.isnan(value)):
            return True
        if type(extremes[0]) is datetime.date and isinstance(value, Text):
            with contextlib.suppress(ValueError):
                value = datetime.date.fromisoformat(value)
        is_float = isinstance(extremes[0], float) and isinstance(value, float)
        if is_float and _range_predicates()[function](*extremes, arithmetic.nearest_float32(value)):
            return True  # the column may be float32
        if {type(extremes[0]), type(value)} == {Decimal, float}:
            extremes, value = (float(extremes[0]), float(extremes[1])), float(value)  # as `compute` compares them
        try:
            return bool(_range_predicates()[function](extremes[0], extremes[1], value))
        except TypeError:  # the column has another type, which is converted when it is compared
            return True

    def alias(self, name: str) -> "Expr":
        """Return the expression with another name for its result."""
        return Expr(_identity, [self], f"{self._text} as {name}", name)

    def cast(self, target_type: TypeLike, *, safe: bool = True) -> "Expr":
        """Convert the values to a `DataType`, an Arrow type or a type name such as "int64".

        With `safe=False`, a conversion that loses information is allowed.
        """
        kind = getattr(target_type, "to_arrow_dtype", lambda: target_type)()
        return Expr(partial(arithmetic.cast, kind=kind, safe=safe), [self], f"{self._text}.cast({kind})")

    def is_null(self) -> "Expr":
        """Test whether the value is null."""
        return self._call(pc.is_null, "is_null")

    def is_not_null(self) -> "Expr":
        """Test whether the value is not null."""
        return self._call(pc.is_valid, "is_not_null")

    def fill_null(self, fill_value: object) -> "Expr":
        """Replace nulls with a value. An integer column becomes float if the value has a fractional part."""
        return self._call(arithmetic.fill_null, "fill_null", fill_value)

    def is_in(self, values: Iterable[object]) -> "Expr":
        """Test whether the value is one of `values`. A string or bytes object is a single value."""
        return self._call(arithmetic.is_in, "is_in", (values,) if isinstance(values, Text | bytes) else tuple(values))

    def between(self, lower: object, upper: object) -> "Expr":
        """Test whether the value is at least `lower` and at most `upper`."""
        return (self >= lower) & (self <= upper)

    def not_in(self, values: Iterable[object]) -> "Expr":
        """Test whether the value is none of `values`."""
        return ~self.is_in(values)

    def _call(self, function: Callable[..., Any], name: str, *others: Any) -> "Expr":
        return Expr(function, [self, *others], f"{self._text}.{name}({', '.join(map(repr, others))})")

    def _binary(self, other: object, function: Callable[..., Any], sign: str, *, is_swapped: bool = False) -> "Expr":
        other = other if isinstance(other, Expr) else lit(other)
        left, right = (other, self) if is_swapped else (self, other)
        return Expr(function, [left, right], f"({left._text} {sign} {right._text})")

    def _calculate(self, other: object, sign: str, *, is_swapped: bool = False) -> "Expr":
        return self._binary(other, partial(arithmetic.calculate, sign), sign, is_swapped=is_swapped)

    def __add__(self, other: object) -> "Expr":
        return self._binary(other, _add, "+")

    def __radd__(self, other: object) -> "Expr":
        return self._binary(other, _add, "+", is_swapped=True)

    def __sub__(self, other: object) -> "Expr":
        return self._calculate(other, "-")

    def __rsub__(self, other: object) -> "Expr":
        return self._calculate(other, "-", is_swapped=True)

    def __mul__(self, other: object) -> "Expr":
        return self._calculate(other, "*")

    __rmul__ = __mul__

    def __truediv__(self, other: object) -> "Expr":
        return self._binary(other, _divide, "/")

    def __rtruediv__(self, other: object) -> "Expr":
        return self._binary(other, _divide, "/", is_swapped=True)

    def __floordiv__(self, other: object) -> "Expr":
        return self._calculate(other, "//")

    def __rfloordiv__(self, other: object) -> "Expr":
        return self._calculate(other, "//", is_swapped=True)

    def __mod__(self, other: object) -> "Expr":
        return self._calculate(other, "%")

    def __rmod__(self, other: object) -> "Expr":
        return self._calculate(other, "%", is_swapped=True)

    def __neg__(self) -> "Expr":
        return self._call(arithmetic.negate, "negate")

    def __gt__(self, other: object) -> "Expr":
        return self._binary(other, pc.greater, ">")

    def __ge__(self, other: object) -> "Expr":
        return self._binary(other, pc.greater_equal, ">=")

    def __lt__(self, other: object) -> "Expr":
        return self._binary(other, pc.less, "<")

    def __le__(self, other: object) -> "Expr":
        return self._binary(other, pc.less_equal, "<=")

    def __eq__(self, other: object) -> "Expr":  # type: ignore[override]  # as in Ray, pandas and polars
        return self._binary(other, pc.equal, "==")

    def __ne__(self, other: object) -> "Expr":  # type: ignore[override]  # as in Ray, pandas and polars
        return self._binary(other, pc.not_equal, "!=")

    __hash__ = object.__hash__

    def __and__(self, other: object) -> "Expr":
        return self._binary(other, pc.and_kleene, "&")

    def __or__(self, other: object) -> "Expr":
        return self._binary(other, pc.or_kleene, "|")

    def __invert__(self) -> "Expr":
        return Expr(pc.invert, [self], f"~{self._text}")

    def __bool__(self) -> bool:
        raise TypeError(f"{self._text} has no single truth value; use &, | and ~ instead of and, or and not")

    @property
    def str(self) -> "_Namespace":
        """String functions, as in `col("name").str.upper()`."""
        return _Namespace(self, "str", _string_functions())

    @property
    def dt(self) -> "_Namespace":
        """Date and time functions, as in `col("day").dt.year()`."""
        return _Namespace(self, "dt", _temporal_functions())

    @property
    def list(self) -> "_Namespace":
        """List functions, as in `col("words").list.len()`. `.list[0]` is the first item; slices work too."""
        return _Namespace(self, "list", _list_functions())

    @property
    def struct(self) -> "_Namespace":
        """Access to struct fields, as in `col("user").struct["age"]`."""
        return _Namespace(self, "struct", {"field": pc.struct_field, "field_by_index": pc.struct_field})

    def __getattr__(self, name: Text) -> "Callable[..., Expr]":
        if name in _numeric_functions():
            return _Namespace(self, "", _numeric_functions()).__getattr__(name)
        raise AttributeError(f"Expr has no attribute {name!r}")

    def __repr__(self) -> Text:
        return self._text


class _When:
    """A condition whose value has yet to be set with `then`; see `when`."""

    def __init__(self, earlier: Sequence[Expr], condition: Expr) -> None:
        if not isinstance(condition, Expr):
            raise TypeError(f"when requires an expression such as col('price') > 3; got {condition!r}")
        self._parts = [*earlier, condition]

    def then(self, value: object) -> "_Cases":
        """Set the value for the rows for which the condition is true."""
        parts = [*self._parts, value if isinstance(value, Expr) else lit(value)]
        cases = zip(parts[::2], parts[1::2], strict=True)
        return _Cases(_choose, parts, ".".join(f"when({condition}).then({result})" for condition, result in cases))


class _Cases(Expr):
    """A conditional expression that can take further cases."""

    def when(self, condition: Expr) -> _When:
        """Add a case for the rows that no earlier one has matched."""
        return _When(self._parts, condition)

    def otherwise(self, value: object) -> Expr:
        """Set the value for the rows that no case has matched."""
        return Expr(_choose, self.when(lit(True)).then(value)._parts, f"{self}.otherwise({value!r})")


def _choose(parts: Sequence[Expr], column: Callable[[str], Any], step: int | None) -> Any:
    """Evaluate alternating conditions and values, each only on the rows that reach it."""
    names = referenced_columns(*parts)
    count = len(column(names[0])) if names else 1

    def evaluate(part: Expr, rows: Any) -> Any:
        indexes = arrow_numpy.array(rows)
        return _as_array(
            part.compute(column if len(rows) == count else lambda name: column(name).take(indexes), step), len(rows)
        )

    remaining, positions, results = np.arange(count), np.empty(count, "int64"), []
    for condition, value in zip([*parts[::2], lit(True)], [*parts[1::2], lit(None)], strict=True):
        mask = evaluate(condition, remaining)
        if mask.type not in (pa.bool_(), pa.null()):
            raise TypeError(f"when requires a boolean condition, but {condition} is {mask.type}")
        is_true = np.zeros(len(remaining), bool)
        if len(remaining):
            is_true[arrow_numpy.to_numpy(pc.indices_nonzero(mask.cast(pa.bool_())))] = True
        rows, assigned = remaining[is_true], count - len(remaining)
        positions[rows], remaining = np.arange(assigned, assigned + len(rows)), remaining[~is_true]
        results.append(pa.table({"then": evaluate(value, rows)}))
    try:
        unify_schemas([result.schema for result in results])  # includes the cases that matched no row
    except SchemaError:
        descriptions = ", ".join(
            f"{value} is {result[0].type}" for value, result in zip(parts[1::2], results, strict=False)
        )
        raise SchemaError(f"the values of when() have no common type: {descriptions}; cast them to one") from None
    values = concat_tables(results)[0].take(arrow_numpy.array(positions))
    return values if names else values[0]


class _Namespace:
    """Exposes Arrow functions as methods of an expression, as `.str` and `.dt` do."""

    def __init__(self, value: Expr, space: str, names: dict[str, Any]) -> None:
        self._value, self._space, self._names = value, space, names

    def __getattr__(self, name: str) -> Callable[..., Expr]:
        function = self._names.get(name)
        if function is None:
            raise AttributeError(f".{self._space} has no function {name!r}; available: {', '.join(self._names)}")
        called = f"{self._space}.{name}".lstrip(".")
        return lambda *args, **named: self._value._call(partial(_on_values, function, **named), called, *args)

    def __getitem__(self, key: Any) -> Expr:
        if isinstance(key, slice):
            return self.slice(key.start or 0, key.stop, key.step or 1)
        return self.field(key) if self._space == "struct" else self.get(key)


def _on_values(function: Callable[..., Any], value: Any, /, *args: Any, **options: Any) -> Any:
    return function(categories.decode(value), *args, **options)


def _stripped(side: str, value: Any, characters: str | None = None) -> Any:
    if characters is None:
        return getattr(pc, f"utf8_{side}trim_whitespace")(value)
    return getattr(pc, f"utf8_{side}trim")(value, characters)


def _padded(value: Any, width: int, fillchar: str = " ", side: str = "right") -> Any:
    return {"left": pc.utf8_lpad, "right": pc.utf8_rpad, "both": pc.utf8_center}[side](value, width, fillchar)


def _find(name: str, value: Any, *args: Any, **options: Any) -> Any:
    """Return the index of a match in characters, as `slice` and `len` count. Arrow counts bytes."""
    value = arithmetic.operand(value)
    if isinstance(value, pa.Scalar):
        return _find(name, pa.repeat(value, 1), *args, **options)[0]
    offsets = getattr(pc, name)(value, *args, **options)
    if value.type not in (pa.string(), pa.large_string()) or pc.all(pc.string_is_ascii(value), min_count=0).as_py():
        return offsets
    pairs = zip(value.cast(pa.large_binary()).to_pylist(), offsets.to_pylist(), strict=True)
    return pa.array(
        [len(text[:offset].decode()) if offset and offset > 0 else offset for text, offset in pairs], offsets.type
    )


def _strftime(value: Any, format: str = "%Y-%m-%dT%H:%M:%S", locale: str = "C") -> Any:  # noqa: A002  # Arrow's name
    """Format times as Python does. Arrow appends the fraction to `%S`, and lacks `%f`."""
    value = arithmetic.operand(value)
    kind = value.type
    if pa.types.is_date(kind):
        value, kind = value.cast(pa.timestamp("s")), pa.timestamp("s")
    if not (pa.types.is_timestamp(kind) or pa.types.is_time(kind)):
        return pc.strftime(value, format, locale)
    is_time = pa.types.is_time(kind)
    naive = value if is_time else value.cast(pa.timestamp(kind.unit))
    whole_seconds = pc.floor_temporal(naive, unit="second").cast(
        pa.time32("s") if is_time else pa.timestamp("s", kind.tz)
    )
    patterns = [""]
    for token in re.findall(r"(?s)%?.", format):
        patterns[-1:] = [patterns[-1], ""] if token == "%f" else [patterns[-1] + token]
    parts = [pc.strftime(whole_seconds, pattern, locale) for pattern in patterns]
    if len(parts) == 1:
        return parts[0]
    digits = (pc.utf8_lpad(part(naive).cast(pa.string()), 3, "0") for part in (pc.millisecond, pc.microsecond))
    return pc.binary_join_element_wise(*parts, pc.binary_join_element_wise(*digits, arrow_numpy.scalar("")))


_CASE_FUNCTIONS = ("upper", "lower", "capitalize", "title", "swapcase")
_LAYOUT_FUNCTIONS = ("reverse", "lpad", "rpad", "center", "replace_slice", "split_whitespace")
_TRANSCENDENTAL = ("ln", "log10", "log2", "exp", "sin", "cos", "tan", "asin", "acos", "atan")
_CHARACTER_CLASSES = ("alnum", "alpha", "decimal", "digit", "lower", "numeric", "printable", "space", "title", "upper")


@functools.cache
def _string_functions() -> dict[str, Any]:
    return {
        **{name: getattr(pc, f"utf8_{name}") for name in (*_CASE_FUNCTIONS, *_LAYOUT_FUNCTIONS)},
        **{f"is_{name}": getattr(pc, f"utf8_is_{name}") for name in _CHARACTER_CLASSES},
        **{f"{side}strip": partial(_stripped, side) for side in ("", "l", "r")},
        "len": pc.utf8_length,
        "byte_len": pc.binary_length,
        "is_ascii": pc.string_is_ascii,
        "pad": _padded,
        "starts_with": pc.starts_with,
        "ends_with": pc.ends_with,
        "contains": pc.match_substring,
        "match": pc.match_like,
        "count": pc.count_substring,
        "find": partial(_find, "find_substring"),
        "replace": pc.replace_substring,
        "split": pc.split_pattern,
        "match_regex": pc.match_substring_regex,
        "count_regex": pc.count_substring_regex,
        "extract": pc.extract_regex,
        "find_regex": partial(_find, "find_substring_regex"),
        "replace_regex": pc.replace_substring_regex,
        "split_regex": pc.split_pattern_regex,
        "slice": pc.utf8_slice_codeunits,
        "repeat": pc.binary_repeat,
    }


@functools.cache
def _temporal_functions() -> dict[str, Any]:
    return (
        {
            name: getattr(pc, name)
            for name in ("year", "month", "day", "hour", "minute", "second", "quarter", "day_of_week")
        }
        | {"strftime": _strftime}
        | {how: partial(temporal.round_time, how) for how in ("floor", "ceil", "round")}
    )


@functools.cache
def _list_functions() -> dict[str, Any]:
    return {"len": pc.list_value_length, "get": lists.list_item, "slice": lists.list_slice, "sort": kernels.sort_lists}


@functools.cache
def _numeric_functions() -> dict[str, Any]:
    return {
        **{name: partial(arithmetic.unary, name) for name in ("ceil", "floor", "round", "trunc", "sign")},
        **{name: partial(arithmetic.approximate, name) for name in _TRANSCENDENTAL},
        "abs": partial(arithmetic.unary, "abs_checked"),
        "negate": arithmetic.negate,
        "power": arithmetic.power,
    }


def _column(name: str) -> Any:
    raise AssertionError("Expr.compute looks up columns itself")


def _identity(value: Any) -> Any:
    return value


@functools.cache
def _range_predicates() -> dict[Any, Callable[[Any, Any, Any], Any]]:
    """Return {comparison: a test of whether any value between a minimum and a maximum can satisfy it}."""
    return {
        pc.less: lambda low, high, value: low < value,
        pc.less_equal: lambda low, high, value: low <= value,
        pc.greater: lambda low, high, value: high > value,
        pc.greater_equal: lambda low, high, value: high >= value,
        pc.equal: lambda low, high, value: low <= value <= high,
    }


def _without_type(function: Callable[..., Any], values: list[Any], nulls: Any) -> Any:
    """Apply a function when the operand `nulls` has the null type, for which Arrow lacks many kernels."""
    if function in (pc.and_kleene, pc.or_kleene):
        return function(*(pc.cast(operand, pa.bool_()) for operand in values))
    if function is arithmetic.fill_null:
        fill_value = arithmetic.operand(values[1])
        return function(values[0].cast(fill_value.type), fill_value) if nulls is values[0] else values[0]
    if function is arithmetic.is_in:
        return pa.repeat(arrow_numpy.scalar(None in values[1]), len(nulls))
    try:
        return function(*values)
    except pa.ArrowNotImplementedError:
        return nulls


def _from_numpy_time(value: Any) -> Any:
    """Convert a NumPy time to a Python one if Arrow lacks its unit, such as days. Return other values unchanged."""
    if isinstance(value, np.datetime64) and np.datetime_data(value.dtype)[0] in "YMWDhm":
        return value.item()
    return value.item() if isinstance(value, np.timedelta64) and np.datetime_data(value.dtype)[0] in "WDhm" else value


def _in_zone_of(times: Any, value: Any) -> Any:
    """If a column has a time zone, interpret a date, naive time or string in it. Return other values unchanged."""
    if not getattr(_type_of(times), "tz", None) or not isinstance(value, Text | datetime.date):
        return value
    if getattr(value, "tzinfo", None) is not None or Text(value) == "NaT":
        return value
    return temporal.parse_time(Text(value), times.type).as_py()


def _as_time(value: Any, other: object) -> Any:
    """Convert a string or date to the temporal type of the operand `other`. Return other values unchanged."""
    kind, value = _type_of(other), _from_numpy_time(value)
    kind = kind.value_type if pa.types.is_dictionary(kind) else kind
    if getattr(kind, "tz", None) and (type(value) is datetime.date or pa.types.is_date(_type_of(value))):
        return temporal.start_of_day(value, kind.tz)
    return temporal.parse_time(value, kind) if isinstance(value, str) and pa.types.is_temporal(kind) else value


def _compare(function: Callable[[Any, Any], Any], left: Any, right: Any) -> Any:
    try:
        return arithmetic.compare(function, left, right)
    except pa.ArrowNotImplementedError as error:
        if any(_type_of(part) in (pa.string(), pa.large_string()) for part in (left, right)):
            error.add_note(
                "zmesh.data: the column holds strings; convert it with cast(). Columns from directories such as "
                'year=2026 are strings unless you pass partitioning=Partitioning("hive", field_types={"year": int})'
            )
        raise


def _add(left: Any, right: Any) -> Any:
    """Add numbers, or concatenate strings."""
    left, right = map(arithmetic.operand, (left, right))
    left, right = (part.cast(pa.string()) if part.type == pa.large_string() else part for part in (left, right))
    if pa.string() in (left.type, right.type):
        return pc.binary_join_element_wise(left, right, arrow_numpy.scalar(""))
    return arithmetic.calculate("+", left, right)


def _divide(left: Any, right: Any) -> Any:
    return arithmetic.calculate("/", left, right)


def _type_of(value: Any) -> Any:
    return getattr(value, "type", pa.null())


def col(name: str) -> Expr:
    """Return an expression that refers to a column."""
    return Expr(_column, [name], f"col({name!r})", name)


def lit(value: object) -> Expr:
    """Return an expression with the same value for every row."""
    return Expr(_identity, [_from_numpy_time(value)], repr(value))


def when(condition: Expr) -> _When:
    """Begin a conditional expression: `when(a).then(x).when(b).then(y).otherwise(z)`.

    A row gets the value of the first condition that is true, or null if there is none and no `otherwise`. A value is
    computed only for its own rows, so a condition can guard a division. Strings are values, not column names.

    Example:
        >>> from zmesh.data.expressions import col, when
        >>> zmesh.data.range(3).sum(when(col("id") > 0).then(6 / col("id")).otherwise(0))
        9
    """
    return _When((), condition)


def udf(return_dtype: "TypeLike | None" = None) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that makes a function of Arrow arrays usable in expressions: `@udf()`.

    It also decorates a class with `__call__`. Instances are then created where they are first called, in the workers.

    The function returns an array or a list with one value for each row.

    Args:
        return_dtype: The type to cast the result to. By default it is not cast.

    Raises:
        TypeError: The parentheses are missing, or a class has no `__call__`.
    """
    if inspect.isfunction(return_dtype):
        raise TypeError(f"decorate {return_dtype.__name__} with @udf(), including the parentheses")
    kind = (return_dtype if isinstance(return_dtype, DataType) else DataType(return_dtype)).to_arrow_dtype()

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        if isinstance(function, type):
            if not issubclass(function, Callable):  # type: ignore[arg-type]
                raise TypeError(f"udf requires a function, but {function.__name__} is a class without __call__")
            return lambda *args, **named: decorate(_LazyInstance(function, args, named))

        @functools.wraps(function)
        def call(*args: Any, **named: Any) -> Expr:
            shown = ", ".join([*map(repr, args), *(f"{name}={value!r}" for name, value in named.items())])
            called = partial(_call_udf, function, kind, tuple(named))
            return Expr(called, [*args, *named.values()], f"{function.__name__}({shown})")

        return call

    return decorate


class _LazyInstance:
    """A proxy for an instance of a callable class. The first call creates the instance, which is never pickled."""

    def __init__(self, cls: type, args: Sequence[Any], named: Mapping[str, Any]) -> None:
        self.__name__, self._recipe = cls.__name__, (cls, args, named)
        self._instance: Any = None

    def __call__(self, *args: Any, **named: Any) -> Any:
        if self._instance is None:
            cls, init_args, init_named = self._recipe
            self._instance = cls(*init_args, **init_named)
        return self._instance(*args, **named)

    def __reduce__(self) -> tuple[Any, ...]:
        return _LazyInstance, self._recipe


def _call_udf(function: Callable[..., Any], kind: Any, names: Sequence[str], *args: Any) -> Any:
    """Call a UDF and return its result as a column. The trailing `args` are the keyword arguments in `names`."""
    positional, caller = len(args) - len(names), f"udf({function.__name__})"
    result = function(*args[:positional], **dict(zip(names, args[positional:], strict=True)))
    if not isinstance(result, pa.Scalar):
        is_series_or_iterator = hasattr(result, "iloc") or hasattr(result, "__next__")
        result = pa.array(result) if is_series_or_iterator else build_column(result, "result", caller)
        for argument in args:
            if isinstance(argument, pa.Array | pa.ChunkedArray) and len(argument) != len(result):
                raise ValueError(
                    f"{caller} returned {len(result):,} values for {len(argument):,} rows; expected one per row"
                )
    return result if kind is None else result.cast(kind)


# Used by the engine


class _Slot(int):
    """The position of a part in a pickled expression."""


def _rebuild(states: Sequence[tuple[type[Expr], dict[str, Any]]]) -> Expr:
    nodes: list[Expr] = []
    for cls, state in states:
        node = object.__new__(cls)
        vars(node).update(state, _parts=[nodes[part] if isinstance(part, _Slot) else part for part in state["_parts"]])
        nodes.append(node)
    return nodes[-1]


def _children(node: Expr) -> list[Expr]:
    return [part for part in node._parts if isinstance(part, Expr)]


def _walk(*roots: Any, enters: Callable[[Expr], bool] = lambda node: True) -> Iterator[Expr]:
    """Yield each distinct subexpression after its parts, without recursion. Descend only where `enters` is true."""
    seen: set[int] = set()
    stack = [(root, False) for root in reversed(roots) if isinstance(root, Expr)]
    while stack:
        node, is_done = stack.pop()
        if is_done:
            yield node
        elif id(node) not in seen:
            seen.add(id(node))
            stack += [(node, True), *((part, False) for part in reversed(_children(node)) if enters(node))]


def _fold(
    root: Expr, visit: Callable[[Expr, list[Any]], Any], enters: Callable[[Expr], bool] = lambda node: True
) -> Any:
    """Evaluate an expression bottom-up, without recursion.

    `visit` receives each subexpression and the results for its parts. Where `enters` is false, it receives the parts
    themselves.
    """
    results: list[Any] = []
    stack: list[tuple[Any, bool]] = [(root, False)]
    while stack:
        node, is_done = stack.pop()
        if is_done:
            start = len(results) - len(node._parts)
            results[start:] = [visit(node, results[start:])]
        elif isinstance(node, Expr) and enters(node):
            stack += [(node, True), *((part, False) for part in reversed(node._parts))]
        else:
            results.append(visit(node, list(node._parts)) if isinstance(node, Expr) else node)
    return results[0]


def _is_connective(node: Expr) -> bool:
    return node._function in (pc.and_kleene, pc.or_kleene)


def referenced_columns(*parts: Any) -> list[str]:
    """Return the names of the columns that the expressions read."""
    return list(dict.fromkeys(node._parts[0] for node in _walk(*parts) if node._function is _column))


def divided_columns(*parts: Any) -> list[str]:
    """Return the names of the columns that the expressions use in a division."""
    return referenced_columns(*(node for node in _walk(*parts) if node._function is _divide))


def has_only_numbers(*parts: object) -> bool:
    """Return whether all literals in the expressions are numbers, booleans or None."""
    literals = (part for node in _walk(*parts) if node._function is not _column for part in node._parts)
    values = (value for part in literals for value in (part if isinstance(part, tuple) else (part,)))
    return all(isinstance(value, Expr | numbers.Real | None) for value in values)


def where(expression: Expr, table: Table, task: Any, step: int | None = None) -> Any:
    """Return the rows of a table for which the expression is true."""
    mask = _evaluate(table, expression, step)
    return kernels.filter_rows(table, mask.cast(pa.bool_()) if pa.types.is_null(mask.type) else mask)


def with_columns(expressions: Mapping[str, Expr], table: Table, task: Any, step: int | None = None) -> Any:
    """Return the table with columns added or replaced by the values of expressions."""
    computed = {name: _evaluate(table, expression, step) for name, expression in expressions.items()}
    if not isinstance(table, pa.Table) and computed and kernels.fits_frame(added := pa.table(computed)):
        return table.with_columns(kernels.as_frame(added).get_columns())
    table = kernels.as_table(table)
    columns = dict(zip(table.column_names, table.columns, strict=True)) | computed
    return pa.table(columns)


def _evaluate(table: Table, expression: Expr, step: int | None) -> Any:
    """Return an array with the value for each row."""
    try:
        value = expression.compute(functools.cache(partial(kernels.column, table)), step)
    except (pa.ArrowException, OverflowError, TypeError) as error:
        error.add_note(f"zmesh.data: while computing {expression!r}")
        raise
    return _as_array(value, len(table))


def _as_array(value: Any, rows: int) -> Any:
    if isinstance(value, pa.Array | pa.ChunkedArray):
        return value
    value = value if isinstance(value, pa.Scalar) else arithmetic.operand(value)
    return pa.repeat(value, rows)
