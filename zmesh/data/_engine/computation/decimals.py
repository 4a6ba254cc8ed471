"""Exact arithmetic on decimals whose result type is too wide for Arrow, or for which it has no kernel.

The operands are treated as their unscaled integers. Arrow computes in 256 bits whatever precision a type declares, so
viewing them as a narrow type bypasses its limit on the precision of a result. A floating-point estimate ensures
beforehand that 256 bits do not overflow.
"""

from collections.abc import Iterable
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.aliases import Column
from zmesh.data._engine.base.lazy_modules import pc, pl
from zmesh.data._engine.conversion import arrow_numpy

_DIGITS = pa.decimal256(1, 0)
_INT256_SAFE = 9.9e74
_KERNELS = {"+": "add", "-": "subtract", "*": "multiply"}


def scale_of(kind: pa.DataType) -> int:
    """Return the number of digits after the point; 0 for integers."""
    return int(getattr(kind, "scale", 0))


def _shifts(sign: str, left: pa.Array, right: pa.Array, scale: int) -> tuple[int, int]:
    """Return the powers of ten by which to multiply the unscaled operands."""
    left_scale, right_scale = scale_of(left.type), scale_of(right.type)
    if sign == "*":
        return 0, 0
    difference = right_scale - left_scale + (scale if sign == "/" else 0)
    return max(0, difference), max(0, -difference)


def calculate_small(sign: str, left: Column, right: Column, kind: pa.DataType) -> pa.ChunkedArray | None:
    """A fast path for `calculate` that uses 128 bits. Return None unless the operands are too small to overflow."""
    are_native = all(
        pa.types.is_decimal128(column.type) or pa.types.is_integer(column.type) for column in (left, right)
    )
    if sign not in _KERNELS or not (are_native and pa.types.is_decimal128(kind) and len(left) and len(right)):
        return None
    operands = [_integers(left), _integers(right)]
    factors = [10**shift for shift in _shifts(sign, left, right, kind.scale)]

    def fits(bounds: Iterable[int]) -> bool:
        left_bound, right_bound = (max(1, bound) * factor for bound, factor in zip(bounds, factors, strict=True))
        return bool((left_bound * right_bound if sign == "*" else left_bound + right_bound) < 10**kind.precision)

    declared = (
        10**column.type.precision if pa.types.is_decimal(column.type) else 2**column.type.bit_width
        for column in (left, right)
    )
    if not (fits(declared) or fits(map(magnitude, operands))):
        return None
    left_digits, right_digits = (
        values * pl.Series([factor], dtype=pl.Int128) if factor > 1 else values
        for values, factor in zip(operands, factors, strict=True)
    )
    result = (
        left_digits * right_digits
        if sign == "*"
        else left_digits + right_digits
        if sign == "+"
        else left_digits - right_digits
    )
    return _view(result.cast(pl.Decimal(38, 0)).to_frame().to_arrow()[0], kind)


def magnitude(integers: Any) -> int:
    """Return the largest absolute value in a polars series."""
    return int(max(integers.max() or 0, -(integers.min() or 0)))


def _integers(values: Column) -> Any:
    """Return the unscaled values as a polars series of 128-bit integers."""
    values = _view(values, pa.decimal128(38, 0)) if pa.types.is_decimal(values.type) else values
    return pl.from_arrow(pa.table({"values": values}), rechunk=False).to_series().to_physical().cast(pl.Int128)


def _view(values: Column, kind: pa.DataType) -> pa.ChunkedArray:
    return pa.chunked_array([chunk.view(kind) for chunk in getattr(values, "chunks", [values])], kind)


def calculate(sign: str, left: pa.Array, right: pa.Array, kind: pa.DataType) -> pa.Array | None:
    """Apply one of `+ - * / // %` to integers or decimals. An operand of length 1 is broadcast.

    Returns:
        Decimals of the given type, or None if an intermediate value has more than about 74 digits.

    Raises:
        OverflowError: A result does not fit the type.
        pyarrow.ArrowInvalid: A divisor is zero.
    """
    rows = len(right) if len(left) == 1 else len(left)
    left, right = (values if len(values) == rows else pa.repeat(values[0], rows) for values in (left, right))
    shifts = _shifts(sign, left, right, kind.scale)
    left_digits, right_digits = _unscaled(left), _unscaled(right)
    sizes = [
        _magnitudes(values) * 10.0**shift for values, shift in zip((left_digits, right_digits), shifts, strict=True)
    ]
    largest = sizes[0] * sizes[1] if sign == "*" else (sizes[0] + sizes[1]) * (1 if sign in "+-" else 100)
    if max(shifts) > 75 or (largest > _INT256_SAFE).any():
        return None
    left_digits, right_digits = (
        _call("multiply", values, _constant(10**shift, rows)) if shift else values
        for values, shift in zip((left_digits, right_digits), shifts, strict=True)
    )
    result = (
        _call(_KERNELS[sign], left_digits, right_digits)
        if sign in _KERNELS
        else _divide(sign, left_digits, right_digits)
    )
    unscaled = result.view(pa.decimal256(76, 0))
    is_large = pc.greater(pc.abs(unscaled), pa.scalar(Decimal(10**kind.precision - 1), unscaled.type))
    for row in pc.indices_nonzero(is_large)[:1].to_pylist():
        raise OverflowError(f'overflow: {left[row]} {sign} {right[row]} does not fit {kind}; cast to "float64" first')
    return result.view(pa.decimal256(kind.precision, kind.scale)).cast(kind)


def _divide(sign: str, left: pa.Array, right: pa.Array) -> pa.Array:
    # These types minimize the fractional digits that Arrow computes. The cast below truncates them.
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
