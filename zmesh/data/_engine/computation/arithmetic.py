"""Arithmetic on Arrow columns and scalars that returns the right value or raises OverflowError.

Result types follow Arrow's rules. Arrow's checked kernels compute the result where they can, and NumPy computes `//`
and `%`. For operands without a common Arrow type, such as a huge uint64 and a negative integer, `decimals` does it in
256 bits. Floats follow IEEE 754: they are rounded, and become infinite or NaN instead of raising.

Expressions refer to the public functions of this module, so their names are part of pickles and cache keys.
"""

import contextlib
import datetime
import functools
import math
import operator
import re
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from fractions import Fraction
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.lazy_modules import pc
from zmesh.data._engine.computation import decimals
from zmesh.data._engine.conversion import arrow_numpy, categories
from zmesh.data._engine.conversion.block_builder import build_column
from zmesh.data._engine.tables import blocks

QUOTIENT_SCALE_MIN = 6  # fractional digits of a decimal quotient that is too wide for Arrow's own rule
SLICE_ROWS = 1 << 15  # 256-bit arithmetic processes this many rows at a time
ADVICE = 'cast to a wider type first, such as "int64" or pyarrow.decimal128(38, 0)'
_CHECKED = {"+": "add_checked", "-": "subtract_checked", "*": "multiply_checked", "/": "divide_checked"}
COMPARISONS = {  # {name of an Arrow function: its operator}
    "less": operator.lt,
    "less_equal": operator.le,
    "greater": operator.gt,
    "greater_equal": operator.ge,
    "equal": operator.eq,
    "not_equal": operator.ne,
}
_EXACT: dict[str, Callable[[Any, Any], Any]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": Fraction,
    "//": operator.floordiv,
    "%": operator.mod,
    **COMPARISONS,
}
_OVERFLOW = re.compile(r"overflow|not in range|out of range|does not fit", re.IGNORECASE)


def calculate(sign: str, left: Any, right: Any) -> Any:
    """Apply one of `+ - * / // %`. For integers `/` rounds towards zero; `//` and `%` are those of Python.

    Raises:
        OverflowError: A result does not fit its type.
        pyarrow.ArrowInvalid: An integer or a decimal is divided by zero.
    """
    left, right = _in_same_zone(operand(left), operand(right))
    kinds = (left.type, right.type)
    with overflow_errors():
        if not all(map(is_number, kinds)):
            if sign not in _CHECKED and not any(map(pa.types.is_null, kinds)):
                raise TypeError(f"{sign} needs numbers; got {left.type} and {right.type}")
            return getattr(pc, _CHECKED.get(sign, "divide"))(left, right)
        if any(map(pa.types.is_floating, kinds)):
            return _as_floats(functools.partial(_apply, sign), left, right)
        if any(map(pa.types.is_decimal, kinds)):
            return _decimal_arithmetic(sign, left, right)
        return _integer_arithmetic(sign, left, right)


def has_remainder(dividend: Any, divisor: Any, quotient: Any) -> bool:
    """Return whether a division of integers has dropped a remainder in any row."""
    return bool(pc.any(compare(pc.not_equal, calculate("*", quotient, divisor), dividend)).as_py())


def compare(function: Callable[[Any, Any], Any], left: Any, right: Any) -> Any:
    """Apply a comparison of `pyarrow.compute`. Integers are compared exactly; a decimal and a float, as floats."""
    is_ordered = any(categories.is_ordered(value.type) for value in (left, right) if _is_arrow(value))
    if is_ordered and function not in (pc.equal, pc.not_equal):
        left, right = _category_ranks(left, right)
    left, right = _in_precision_of(right, left), _in_precision_of(left, right)
    left, right = _in_same_zone(operand(left), operand(right))
    if (
        isinstance(left.type, pa.BaseExtensionType)
        and left.type == right.type
        and not blocks.is_tensor_or_object(left.type)
    ):
        left, right = (
            value.value if isinstance(value, pa.Scalar) else _column(value).storage for value in (left, right)
        )
    if not (is_number(left.type) and is_number(right.type)):
        return function(left, right)
    kinds = (left.type, right.type)
    if any(map(pa.types.is_decimal, kinds)) and any(map(pa.types.is_floating, kinds)):
        return function(_float64(left), _float64(right))
    with contextlib.suppress(pa.ArrowInvalid):  # the operands have no common type
        return function(left, right)
    if not any(map(pa.types.is_floating, kinds)):
        scale = max(map(decimals.scale_of, kinds))
        with contextlib.suppress(pa.ArrowInvalid):
            return function(*(value.cast(pa.decimal256(76, scale)) for value in (left, right)))
        return _scalar_or_array(pa.array(_row_by_row(_EXACT[function.__name__], left, right), pa.bool_()), left, right)
    # Values that still differ after rounding compare correctly. In a tie, the float is an integer: compare exactly.
    rounded = _float64(left), _float64(right)
    is_tie, zero = pc.equal(*rounded), arrow_numpy.scalar(0.0)
    exact = (
        pc.if_else(is_tie, _float64(value), zero) if pa.types.is_floating(value.type) else value
        for value in (left, right)
    )
    return pc.if_else(is_tie, function(*(value.cast(pa.decimal128(38, 0)) for value in exact)), function(*rounded))


def _in_precision_of(column: Any, value: Any) -> Any:
    """Round a Python float that is compared with float32 to that type, as NumPy does. Return anything else as it is."""
    is_rounded = isinstance(value, float) and _is_arrow(column) and operand(column).type == pa.float32()
    return nearest_float32(value) if is_rounded else value


def nearest_float32(value: float) -> float:
    """Return a number rounded to float32, or unchanged if it is outside the range of that type."""
    with np.errstate(all="ignore"):
        rounded = float(np.float32(value))
    return rounded if rounded and math.isfinite(rounded) else value


def _in_same_zone(left: Any, right: Any) -> tuple[Any, Any]:
    """Convert two timestamps to one time zone. Arrow has no kernels for those that differ in both zone and unit."""
    if getattr(left.type, "tz", None) and getattr(right.type, "tz", None):
        return left, right.cast(pa.timestamp(right.type.unit, left.type.tz))
    return left, right


def _category_ranks(left: Any, right: Any) -> list[Any]:
    """Replace both operands by their ranks in the ordered categories that one of them has."""
    ordered = next(value for value in (left, right) if categories.is_ordered(getattr(value, "type", pa.null())))
    ordered = categories.unify(pa.chunked_array(getattr(ordered, "chunks", [ordered]), ordered.type))
    if not categories.is_ordered(ordered.type) or ordered.null_count == len(ordered):
        return [left, right]
    dictionary = categories.dictionary_of(ordered)
    values = [value if _is_arrow(value) else operand(value) for value in (left, right)]
    return [_scalar_or_array(categories.ranks_in(_column(value), dictionary), value, value) for value in values]


def negate(value: Any) -> Any:
    """Return `-value`, in a signed type."""
    value = operand(value)
    if pa.types.is_unsigned_integer(value.type):
        return calculate("-", _scalar(0, pa.int8()), value)
    return unary("negate_checked", value)


def power(base: Any, exponent: Any) -> Any:
    """Return `base ** exponent`: exact for integers, and for a decimal to a small constant power; else a float."""
    base, exponent = operand(base), operand(exponent)
    kinds = (base.type, exponent.type)
    if pa.types.is_decimal(base.type) and isinstance(exponent, pa.Scalar) and pa.types.is_integer(exponent.type):
        count = exponent.as_py() or 0
        digits, scale = base.type.precision * count, base.type.scale * count
        if 0 < digits <= 76:
            result = base
            for factors in range(2, count + 1):
                result = _calculate_exactly("*", result, base, pa.decimal256(76, base.type.scale * factors))
            return result.cast((pa.decimal128 if digits <= 38 else pa.decimal256)(digits, scale))
    with overflow_errors():
        if all(map(pa.types.is_integer, kinds)):
            try:
                return pc.power_checked(base, exponent)
            except pa.ArrowInvalid:
                if not _lack_common_type(*kinds):
                    raise
            return _int64_if_possible(pc.power_checked(base.cast(pa.uint64()), exponent.cast(pa.uint64())))
        return _as_floats(pc.power, base, exponent) if all(map(is_number, kinds)) else pc.power(base, exponent)


def unary(name: str, value: Any, *args: Any, **options: Any) -> Any:
    """Apply a function of `pyarrow.compute` whose result must be exact, such as `abs_checked` or `floor`."""
    with overflow_errors():
        return getattr(pc, name)(operand(value), *args, **options)


def approximate(name: str, value: Any) -> Any:
    """Apply a function of `pyarrow.compute` whose result is inherently inexact, such as `ln` or `sin`."""
    value = operand(value)
    return getattr(pc, name)(_float64(value) if pa.types.is_integer(value.type) else value)


def fill_null(value: Any, filler: Any) -> Any:
    """Replace nulls. The column keeps its type if that can represent the filler, and is widened otherwise."""
    value = value if _is_arrow(value) else operand(value)
    if pa.types.is_dictionary(value.type):
        array = _column(value)
        labels = array.dictionary.to_pylist()
        if not _is_arrow(filler) and filler in labels:
            return categories.from_ranks(array.indices.fill_null(labels.index(filler)), array.dictionary, array.type)
    value, filler = categories.decode(value), categories.decode(filler)
    if _would_truncate(filler, value.type):
        zone = getattr(value.type, "tz", None)
        value = value.cast(pa.duration("us") if pa.types.is_duration(value.type) else pa.timestamp("us", zone))
    if _is_arrow(filler) or isinstance(filler, int | float | Decimal | np.number):
        replacement = operand(filler)
        if is_number(value.type) and is_number(replacement.type):
            return _fill_numbers(value, replacement)
    return pc.fill_null(value, filler)


def _fill_numbers(value: Any, replacement: Any) -> Any:
    if isinstance(replacement, pa.Scalar):
        if pa.types.is_decimal(value.type) and replacement.is_valid and math.isfinite(replacement.as_py()):
            replacement = operand(Decimal(str(replacement.as_py())))
        if pa.types.is_floating(value.type):
            rounded = _float64(replacement).cast(value.type)
            is_lost = rounded.as_py() != replacement.as_py() and (
                pa.types.is_integer(replacement.type) or math.isinf(rounded.as_py())
            )
            if is_lost:
                return pc.coalesce(_float64(value), _float64(replacement))
            return pc.coalesce(operand(value), operand(rounded)).cast(value.type)
        with contextlib.suppress(pa.ArrowInvalid):
            return pc.coalesce(value, replacement.cast(value.type))
    with overflow_errors():
        return pc.coalesce(operand(value), replacement)


def _would_truncate(filler: Any, kind: Any) -> bool:
    """Return whether casting the filler to a date, timestamp or duration type would lose precision."""
    if isinstance(filler, datetime.datetime) and pa.types.is_date(kind):
        return filler.time() != datetime.time()
    if not (pa.types.is_timestamp(kind) or pa.types.is_duration(kind)):
        return False
    microseconds = getattr(filler, "microsecond", 0) or getattr(filler, "microseconds", 0)
    return bool(microseconds % {"s": 10**6, "ms": 10**3}.get(kind.unit, 1))


def cast(value: Any, kind: Any, safe: bool) -> Any:
    """Cast like `pyarrow.compute.cast`, except that a decimal becomes the nearest float64.

    Raises:
        OverflowError: A hexadecimal string does not fit a signed type. Arrow would wrap it to a negative number.
    """
    if _is_arrow(value) and pa.types.is_decimal(value.type) and kind in (pa.float64(), "float64", "double"):
        return _float64(operand(value))
    result = pc.cast(value, kind, safe=safe)
    source = operand(value).type if safe and pa.types.is_signed_integer(result.type) else pa.null()
    if getattr(source, "value_type", source) in (pa.string(), pa.large_string(), pa.binary(), pa.large_binary()):
        strings = _column(operand(value)).cast(pa.large_string())
        wrapped = strings.filter(
            pc.and_(pc.less(_column(result), _scalar(0, result.type)), pc.starts_with(strings, "0"))
        )
        if len(wrapped):
            raise OverflowError(f"overflow: {wrapped[0]} does not fit {result.type}; {ADVICE}")
    return result


def is_in(value: Any, values: Sequence[Any]) -> Any:
    """Return whether each value is one of `values`. Numbers are compared by value, whatever their types."""
    value = operand(value)
    kind = value.type
    if all(item is None for item in values):  # Arrow cannot infer a type from nulls alone
        return pc.and_(pc.is_null(value), arrow_numpy.scalar(bool(values)))
    if isinstance(kind, pa.BaseExtensionType) and not blocks.is_tensor_or_object(kind):
        candidates = build_column(values, "values", "is_in")
        if candidates.type == kind:
            return pc.is_in(_column(value).storage, candidates.storage)
    if pa.types.is_temporal(kind) or pa.types.is_boolean(kind):
        return pc.is_in(value, _representable(values, kind))
    if is_number(kind):
        items = [item.item() if isinstance(item, np.number) else item for item in values]
        _refuse_prefixed_strings(items, kind)
        if all(item is None or type(item) in (int, float, Decimal) for item in items):
            return _is_in_numbers(value, items)
    return pc.is_in(value, arrow_numpy.array(list(values)))


def _refuse_prefixed_strings(items: Sequence[Any], kind: pa.DataType) -> None:
    for item in items:
        if isinstance(item, str) and re.match(r"-?0[\dxX]|\+", item):  # Arrow would parse it, and lose the prefix
            raise TypeError(f"is_in cannot compare {kind} with the string {item!r}: pass numbers, or cast the column")


def _is_in_numbers(value: Any, items: Sequence[Any]) -> Any:
    numbers = [item for item in items if item is not None]
    if pa.types.is_floating(value.type):
        numbers = [_in_precision_of(value, item) for item in numbers]
        value = _float64(value)
    kind = value.type
    representable = _representable_numbers(numbers, kind)
    if None in items:
        return pc.is_in(value, pa.array([*representable, None], kind))
    if pa.types.is_decimal(kind):
        return pc.is_in(value, pa.array(representable, kind))
    return pc.is_in(value, arrow_numpy.array(np.array(representable, arrow_numpy.DTYPES[kind.id])))


def _representable_numbers(numbers: Sequence[Any], kind: pa.DataType) -> list[Any]:
    """Return those numbers that a value of float64, or of an integer or decimal type, can equal."""
    if pa.types.is_floating(kind):
        floats = [float(item) for item in numbers if not isinstance(item, int) or float(item) == item]
        return [*floats, 0.0, -0.0] if 0 in floats else floats  # Arrow treats the two zeros as different values
    finite = [item for item in numbers if math.isfinite(item)]
    if pa.types.is_integer(kind):
        limits = np.iinfo(arrow_numpy.DTYPES[kind.id])
        return [int(item) for item in finite if item == int(item) and limits.min <= item <= limits.max]
    scaled = [Fraction(str(item)) * Fraction(10) ** kind.scale for item in finite]
    return [Decimal(f"{item}e{-kind.scale}") for item in scaled if item % 1 == 0 and abs(item) < 10**kind.precision]


def _representable(values: Sequence[Any], kind: Any) -> Any:
    """Return the values that a temporal or boolean type can represent. Arrow would truncate the others."""
    if any(isinstance(value, datetime.datetime) for value in values):  # in a list of dates, Arrow would drop the times
        midnight = datetime.time()
        values = [
            datetime.datetime.combine(value, midnight) if type(value) is datetime.date else value for value in values
        ]
    candidates = arrow_numpy.array(list(values))
    if not (pa.types.is_temporal(candidates.type) or (is_number(candidates.type) and pa.types.is_boolean(kind))):
        return candidates
    restored = candidates.cast(kind, safe=False).cast(candidates.type, safe=False)
    return candidates.filter(pc.or_kleene(pc.equal(candidates, restored), candidates.is_null()))


def operand(value: Any) -> Any:
    """Return a value as a column or scalar of a type for which Arrow has kernels."""
    if type(value) is int and not -(2**63) <= value < 2**63:
        return pa.scalar(value, pa.uint64()) if 0 < value < 2**64 else pa.scalar(Decimal(value))
    if type(value).__name__ in ("Period", "Interval") and type(value).__module__.startswith("pandas"):
        return build_column([value], "literal", "an expression")[0]
    if not _is_arrow(value):
        value = arrow_numpy.scalar(value)
    value = categories.decode(value)
    if pa.types.is_float16(value.type):
        return value.cast(pa.float32())
    if pa.types.is_decimal(value.type) and value.type.bit_width < 128:
        return value.cast(pa.decimal128(value.type.precision, value.type.scale))
    return value


def is_number(kind: Any) -> bool:
    """Return whether an Arrow type is an integer, a float or a decimal."""
    return kind.id in arrow_numpy.DTYPES or bool(pa.types.is_decimal(kind))


@contextlib.contextmanager
def overflow_errors() -> Iterator[None]:
    """Raise the overflow errors of Arrow as OverflowError."""
    try:
        yield
    except pa.ArrowInvalid as error:
        if not _OVERFLOW.search(str(error)):
            raise
        detail = "" if str(error) == "overflow" else f" ({error})"
        raise OverflowError(f"overflow: a result does not fit its type{detail}; {ADVICE}") from None


def _as_floats(function: Callable[[Any, Any], Any], left: Any, right: Any) -> Any:
    """Call a function with floats. Arrow refuses to round large integers, so they are converted here."""
    if left.type == right.type and pa.types.is_floating(left.type):
        return function(left, right)
    result = function(_float64(left), _float64(right))
    is_float32 = all(kind == pa.float32() or pa.types.is_integer(kind) for kind in (left.type, right.type))
    return result.cast(pa.float32()) if is_float32 else result


def _integer_arithmetic(sign: str, left: Any, right: Any) -> Any:
    if not _lack_common_type(left.type, right.type):
        kind = pc.add(pa.nulls(0, left.type), pa.nulls(0, right.type)).type
        return _apply(sign, left.cast(kind), right.cast(kind))
    for kind in (pa.int64(), pa.uint64()):
        with contextlib.suppress(pa.ArrowInvalid):
            return _int64_if_possible(_apply(sign, left.cast(kind), right.cast(kind)))
    results = _calculate_exactly(sign, left, right, pa.decimal256(76, 0))
    for kind in (pa.int64(), pa.uint64()):
        with contextlib.suppress(pa.ArrowInvalid):
            return results.cast(kind)
    raise pa.ArrowInvalid("overflow")


def _lack_common_type(*kinds: Any) -> bool:
    return pa.uint64() in kinds and any(map(pa.types.is_signed_integer, kinds))


def _int64_if_possible(value: Any) -> Any:
    """Cast integers to int64 if they fit. As in `build_column`, only the blocks that need uint64 get it."""
    with contextlib.suppress(pa.ArrowInvalid):
        return value.cast(pa.int64())
    return value


def _decimal_arithmetic(sign: str, left: Any, right: Any) -> Any:
    if sign in _CHECKED:
        with contextlib.suppress(pa.ArrowInvalid):  # Arrow's type for the result would have too many digits
            kind = _apply(sign, pa.nulls(0, left.type), pa.nulls(0, right.type)).type
            result = _in_128_bits(sign, left, right, kind)
            return _apply(sign, left, right) if result is None else _scalar_or_array(result, left, right)
    scales = [getattr(value.type, "scale", 0) for value in (left, right)]
    scale = {"*": sum(scales), "/": max(*scales, QUOTIENT_SCALE_MIN), "//": 0}.get(sign, max(scales))
    is_wide = scale > 38 or any(pa.types.is_decimal256(value.type) for value in (left, right))
    kind = pa.decimal256(76, scale) if is_wide else pa.decimal128(38, scale)
    return _calculate_exactly(sign, left, right, kind)


def _in_128_bits(sign: str, left: Any, right: Any, kind: Any) -> Any:
    left, right = (_column(value) if isinstance(value, pa.Scalar) else value for value in (left, right))
    return decimals.calculate_small(sign, left, right, kind)


def _in_256_bits(sign: str, left: Any, right: Any, kind: Any) -> Any:
    """Call `decimals.calculate` on slices that fit the CPU cache. Return None if it does for any slice."""
    rows = next((len(value) for value in (left, right) if not isinstance(value, pa.Scalar)), 1)
    results = []
    for start in range(0, max(1, rows), SLICE_ROWS):
        parts = (value if isinstance(value, pa.Scalar) else value.slice(start, SLICE_ROWS) for value in (left, right))
        left_slice, right_slice = map(_column, parts)
        results.append(decimals.calculate(sign, left_slice, right_slice, kind))
        if results[-1] is None:
            return None
    return results[0] if len(results) == 1 else pa.chunked_array(results)


def _calculate_exactly(sign: str, left: Any, right: Any, kind: Any) -> Any:
    """Return the result for integers or decimals, as decimals of the given type."""
    for method in (_in_128_bits, _in_256_bits):
        result = method(sign, left, right, kind)
        if result is not None:
            return _scalar_or_array(result, left, right)
    scale = kind.scale
    unit = Fraction(10) ** scale

    def exact(left_value: Any, right_value: Any) -> Decimal:
        digits = int(_EXACT[sign](Fraction(left_value), Fraction(right_value)) * unit)
        if abs(digits) >= 10**kind.precision:
            raise OverflowError(
                f'overflow: {left_value} {sign} {right_value} does not fit {kind}; cast to "float64" first'
            )
        return Decimal(f"{digits}e{-scale}")

    return _scalar_or_array(pa.array(_row_by_row(exact, left, right), kind), left, right)


def _apply(sign: str, left: Any, right: Any) -> Any:
    """Apply an operator with a vectorized kernel. For `//` and `%` the operands must have the same type."""
    if sign == "/" and pa.types.is_floating(left.type):
        return pc.divide(left, right)  # the checked kernel refuses zero
    if sign in _CHECKED:
        return getattr(pc, _CHECKED[sign])(left, right)
    kind = left.type
    is_valid = pc.and_(pc.is_valid(left), pc.is_valid(right))
    if isinstance(is_valid, pa.Scalar):
        return _apply(sign, _column(left), _column(right))[0]
    neutral = _scalar(1, kind)
    dividend, divisor = (arrow_numpy.to_numpy(_column(pc.if_else(is_valid, value, neutral))) for value in (left, right))
    try:
        with np.errstate(all="raise" if pa.types.is_integer(kind) else "ignore"):
            result = arrow_numpy.array(
                np.floor_divide(dividend, divisor) if sign == "//" else np.remainder(dividend, divisor)
            )
    except FloatingPointError as error:
        raise pa.ArrowInvalid("overflow" if "overflow" in str(error) else "divide by zero") from None
    return pc.if_else(is_valid, result, pa.nulls(1, kind)[0])


def _row_by_row(function: Callable[[Any, Any], Any], left: Any, right: Any) -> list[Any]:
    count = next((len(value) for value in (left, right) if not isinstance(value, pa.Scalar)), 1)
    columns = [
        [value.as_py()] * count if isinstance(value, pa.Scalar) else value.to_pylist() for value in (left, right)
    ]
    try:
        return [None if None in pair else function(*pair) for pair in zip(*columns, strict=True)]
    except ZeroDivisionError:
        raise pa.ArrowInvalid("divide by zero") from None


def _scalar_or_array(result: Any, left: Any, right: Any) -> Any:
    """Return an array as a scalar if both operands were scalars."""
    return result[0] if isinstance(left, pa.Scalar) and isinstance(right, pa.Scalar) else result


def _column(value: Any) -> Any:
    """Return a scalar or a chunked column as one array."""
    if isinstance(value, pa.ChunkedArray):
        return blocks.single_chunk(value)
    return pa.repeat(value, 1) if isinstance(value, pa.Scalar) else value


def _float64(value: Any) -> Any:
    """Convert to the nearest float64. Arrow's cast of decimals is less exact: 879.93 would not equal itself."""
    kind = value.type
    if not pa.types.is_decimal(kind):
        return value.cast(pa.float64(), safe=False)
    unscaled_type = (pa.decimal128 if kind.bit_width == 128 else pa.decimal256)(kind.precision, 0)
    digits = _column(value).view(unscaled_type).cast(pa.float64())
    return _scalar_or_array(pc.divide(digits, arrow_numpy.scalar(10.0**kind.scale)), value, value)


def _scalar(number: int, kind: Any) -> Any:
    return arrow_numpy.scalar(number).cast(kind)


def _is_arrow(value: Any) -> bool:
    return isinstance(value, pa.Array | pa.ChunkedArray | pa.Scalar)
