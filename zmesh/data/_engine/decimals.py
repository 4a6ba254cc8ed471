"""Exact arithmetic on decimals whose result type is too wide for Arrow, or for which it has no kernel.

The operands are treated as their unscaled integers. Arrow computes in 256 bits whatever precision a type declares, so
viewing them in a narrow type lifts its limit on the result. Estimates in floats rule out that 256 bits overflow.
"""

from collections.abc import Callable
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine import arrow_numpy
from zmesh.data._engine.lazy_modules import pc

_DIGITS = pa.decimal256(1, 0)
_INT64_MAX = 2**63 - 1
_INT256_SAFE = 9.9e74
_NUMPY: dict[str, Callable[[Any, Any], Any]] = {"+": np.add, "-": np.subtract, "*": np.multiply}


def scale_of(kind: pa.DataType) -> int:
    """Return the number of digits after the point; 0 for integers."""
    return int(getattr(kind, "scale", 0))


def _shifts(sign: str, one: pa.Array, two: pa.Array, scale: int) -> tuple[int, int]:
    """Return the powers of ten by which to multiply the unscaled operands."""
    left, right = scale_of(one.type), scale_of(two.type)
    if sign == "*":
        return 0, 0
    difference = right - left + (scale if sign == "/" else 0)
    return max(0, difference), max(0, -difference)


def small_integers(values: pa.Array) -> tuple[Any, int] | None:
    """Return the unscaled values as int64 and their largest magnitude; None if they do not fit, or have nulls."""
    if values.null_count or not len(values):
        return None
    if pa.types.is_signed_integer(values.type):
        low = arrow_numpy.to_numpy(values).astype("int64", copy=False)
    elif pa.types.is_decimal128(values.type):
        words = np.frombuffer(values.buffers()[1], "<i8", 2 * len(values), 16 * values.offset)
        low = words[::2].copy()
        if not np.array_equal(words[1::2], low >> 63):
            return None
    else:
        return None
    return low, max(int(low.max()), -int(low.min()))


def calculate_small(sign: str, one: pa.Array, two: pa.Array, kind: pa.DataType) -> pa.Array | None:
    """Return `calculate` if everything fits 64 bits, as money does, which is several times faster; otherwise None."""
    if sign not in _NUMPY or not pa.types.is_decimal128(kind):
        return None
    operands, bounds = [], []
    for values, shift in zip((one, two), _shifts(sign, one, two, kind.scale), strict=True):
        found = small_integers(values)
        if found is None or max(1, found[1]) * 10**shift > _INT64_MAX:
            return None
        operands.append(found[0] * 10**shift if shift else found[0])
        bounds.append(found[1] * 10**shift)
    if (bounds[0] * bounds[1] if sign == "*" else sum(bounds)) > min(_INT64_MAX, 10**kind.precision - 1):
        return None
    low = _NUMPY[sign](*operands)
    words = np.empty((len(low), 2), "<i8")
    words[:, 0], words[:, 1] = low, low >> 63
    return pa.Array.from_buffers(kind, len(low), [None, pa.py_buffer(words)])


def calculate(sign: str, one: pa.Array, two: pa.Array, kind: pa.DataType) -> pa.Array | None:
    """Apply one of `+ - * / // %` to integers or decimals. An operand with one value stands for all rows.

    Returns:
        Decimals of the given type, or None if an intermediate value has more than about 74 digits.

    Raises:
        OverflowError: A result does not fit the type.
        pyarrow.ArrowInvalid: A divisor is zero.
    """
    rows = len(two) if len(one) == 1 else len(one)
    one, two = (values if len(values) == rows else pa.repeat(values[0], rows) for values in (one, two))
    shifts = _shifts(sign, one, two, kind.scale)
    left, right = _unscaled(one), _unscaled(two)
    sizes = [_magnitudes(values) * 10.0**shift for values, shift in zip((left, right), shifts, strict=True)]
    largest = sizes[0] * sizes[1] if sign == "*" else (sizes[0] + sizes[1]) * (1 if sign in "+-" else 100)
    if max(shifts) > 75 or (largest > _INT256_SAFE).any():
        return None
    left, right = (
        _call("multiply", values, _constant(10**shift, rows)) if shift else values
        for values, shift in zip((left, right), shifts, strict=True)
    )
    result = _call(_NUMPY[sign].__name__, left, right) if sign in _NUMPY else _divide(sign, left, right)
    whole = result.view(pa.decimal256(76, 0))
    is_large = pc.greater(pc.abs(whole), pa.scalar(Decimal(10**kind.precision - 1), whole.type))
    for row in pc.indices_nonzero(is_large)[:1].to_pylist():
        raise OverflowError(f'overflow: {one[row]} {sign} {two[row]} does not fit {kind}; cast to "float64" first')
    return result.view(pa.decimal256(kind.precision, kind.scale)).cast(kind)


def _divide(sign: str, left: pa.Array, right: pa.Array) -> pa.Array:
    # With these types, Arrow computes as few further digits as it can. They are then cut off.
    fraction = pc.divide_checked(left.view(pa.decimal256(74, 4)), right)
    fraction = fraction.view(pa.decimal256(76, fraction.type.scale - 4))
    quotient = fraction.cast(pa.decimal256(76, 0), safe=False).view(_DIGITS)
    if sign == "/":
        return quotient
    remainder = _call("subtract", left, _call("multiply", quotient, right))
    is_rounded_up = pc.less(pc.multiply(pc.sign(remainder), pc.sign(right)), arrow_numpy.scalar(0))
    if sign == "%":
        return pc.if_else(is_rounded_up, _call("add", remainder, right), remainder)
    return pc.if_else(is_rounded_up, _call("subtract", quotient, _constant(1, len(left))), quotient)


def _call(name: str, left: pa.Array, right: pa.Array) -> pa.Array:
    return getattr(pc, name)(left.view(pa.decimal256(74, 0)), right).view(_DIGITS)


def _constant(value: int, rows: int) -> pa.Array:
    return pa.repeat(pa.scalar(Decimal(value), pa.decimal256(76, 0)), rows).view(_DIGITS)


def _unscaled(values: pa.Array) -> pa.Array:
    return values.cast(pa.decimal256(76, scale_of(values.type))).view(_DIGITS)


def _magnitudes(values: pa.Array) -> Any:
    return np.abs(arrow_numpy.to_numpy(values.view(pa.decimal256(76, 0)).cast(pa.float64())))
