"""Aggregates in two steps, as polars expressions: the totals of each block, and the result that they merge into.

Integers, decimals and times are summed exactly, in 128 bits, so a result does not depend on how the rows are split
into blocks. Arrow has no such integers: between the steps they are decimals, beside an empty column `like` that has
the type of the result. Blocks may have different types; their totals are widened as any other columns are.
"""

import functools
from decimal import Decimal
from typing import Any

from zmesh.data._engine.aliases import Frame
from zmesh.data._engine.decimals import magnitude
from zmesh.data._engine.lazy_modules import pl

DIGITS_MAX = 38  # of a decimal in polars
ROWS_DIGITS = 12  # no task has more rows
WRAPS_ABOVE = 1.5e38  # between 10**38 and 2**127, far enough from both for an estimate in floats
ORIGIN_ABOVE = 2**32  # the mean of smaller integers is exact to six digits after the point
NANOSECONDS = {"ns": 1, "us": 10**3, "ms": 10**6}
DAY_NS = 86_400 * 10**9


def partial_expressions(kind: str, value: Any, series: Any, *, has_rows: bool = True) -> dict[str, Any]:
    """Return {name: expression} for the totals of `value`, apart from its counts.

    `series` has its values, or without `has_rows` only its type.
    """
    dtype = series.dtype
    if kind == "count":
        return {}
    if kind in ("min", "max"):
        return {kind: _extreme(kind, value, dtype)}
    if kind == "std":
        return _moments(value, series)
    if dtype == pl.Null:  # other blocks decide the type
        return {"max" if kind == "abs_max" else "sum": pl.lit(None)}
    if dtype.is_integer() or dtype == pl.Duration or (kind == "mean" and dtype.is_temporal()):
        return _exact_totals(kind, value, dtype)
    if kind == "abs_max":
        return {"max": value.abs().max()}
    if dtype.is_decimal():
        digits = value.to_physical()
        if _sum_fits(series) if has_rows else dtype.precision + ROWS_DIGITS <= DIGITS_MAX:
            exact = value.cast(pl.Decimal(DIGITS_MAX, dtype.scale)).sum()
            return {"sum": exact.cast(pl.Float64)} if kind == "mean" else {"sum": exact, "overflow": pl.lit(False)}
        estimate = digits.cast(pl.Float64).sum()
        total = digits.sum()
        fits = (estimate.abs() < WRAPS_ABOVE) & (total.abs() < _int128(10**DIGITS_MAX))
        exact = as_decimal(pl.when(fits).then(total), dtype.scale)
        if kind == "mean":
            return {"sum": pl.coalesce(exact.cast(pl.Float64), estimate / 10.0**dtype.scale)}
        return {"sum": exact, "overflow": ~fits}
    return {"sum": (value.cast(pl.Float64) if kind == "mean" else value).sum()}


def _sum_fits(series: Any) -> bool:
    """Return whether no sum of some of these decimals can overflow."""
    digits = series.dtype.precision
    return bool((10**digits if digits < DIGITS_MAX else magnitude(series.to_physical())) * len(series) < 10**DIGITS_MAX)


def _extreme(kind: str, value: Any, dtype: Any) -> Any:
    """Return the minimum or maximum. For lists and structs, those of polars are null or an error."""
    if dtype == pl.Null:
        return pl.lit(None)
    return value.drop_nulls().sort(descending=kind == "max").first() if dtype.is_nested() else getattr(value, kind)()


def _exact_totals(kind: str, value: Any, dtype: Any) -> dict[str, Any]:
    """Return the totals of integers, or of times in nanoseconds."""
    number = value.to_physical()
    if kind == "abs_max":
        total = pl.max_horizontal(number.max().cast(pl.Int128).abs(), number.min().cast(pl.Int128).abs())
    elif dtype in (pl.Int8, pl.Int16, pl.Int32):  # polars has fewer than 2**32 rows
        total = number.cast(pl.Int64).sum().cast(pl.Int128)
    else:
        total = number.cast(pl.Int128).sum()
    like = dtype if dtype.is_temporal() or dtype == pl.UInt64 else pl.Int64
    totals = {"max" if kind == "abs_max" else "sum": as_decimal(total * _int128(_unit_ns(dtype)), 0)}
    return totals if kind == "mean" and dtype.is_integer() else totals | {"like": pl.lit(None, like)}


def _moments(value: Any, series: Any) -> dict[str, Any]:
    """Return the mean and the sum of squares. Large integers count from an origin, as floats would round them."""
    origin = {}
    if series.dtype.is_integer() and magnitude(series) > ORIGIN_ABOVE:
        origin["origin"] = as_decimal(value.max(), 0)
        value = value.cast(pl.Int128) - value.max().cast(pl.Int128)
    value = value.cast(pl.Float64)
    return {**origin, "mean": value.mean(), "spread": ((value - value.mean()) ** 2).sum()}


class AggregateMerger:
    """Merges the totals of one aggregate.

    Args:
        aggregate: One of `zmesh.data.aggregate`.
        prefix: What the names of its columns begin with.
        totals: The totals of all aggregates.
    """

    def __init__(self, aggregate: Any, prefix: str, totals: Frame) -> None:
        self._aggregate, self._prefix = aggregate, prefix
        self._types = {
            name.removeprefix(prefix): kind for name, kind in totals.schema.items() if name.startswith(prefix)
        }
        self._count = self._part("count").cast(pl.Int64).sum()  # signed, as NumPy would wrap differences
        self._has_values = bool(totals[f"{prefix}count"].min())  # in every group
        self._may_wrap = (
            "sum" in self._types
            and self._types["sum"].is_decimal()
            and (
                ("overflow" in self._types and totals[f"{prefix}overflow"].any())
                or not _sum_fits(totals[f"{prefix}sum"])
            )
        )
        self._is_small_decimal = "overflow" in self._types and self._types["sum"].is_decimal() and not self._may_wrap

    def _part(self, name: str) -> Any:
        return pl.col(self._prefix + name)

    def expressions(self) -> list[Any]:
        """Return what to compute for each group, for `result`."""
        kind = self._aggregate.kind
        if kind == "count":
            return [self._count.alias(f"{self._prefix}value")]
        wanted = {"value": self._value()}
        if kind == "sum" and self._may_wrap:
            wanted["wrapped"] = self._part("sum").to_physical().cast(pl.Float64).sum().abs() >= WRAPS_ABOVE
            if "overflow" in self._types:
                wanted["wrapped"] |= self._part("overflow").any()
        if self._has_values and self._aggregate.ignore_nulls:
            return [one.alias(self._prefix + name) for name, one in wanted.items()]
        is_known = self._count > 0
        if not self._aggregate.ignore_nulls:
            is_known &= self._part("nulls").cast(pl.Int64).sum() == 0
        return [pl.when(is_known).then(one).alias(self._prefix + name) for name, one in wanted.items()]

    def _value(self) -> Any:
        kind = self._aggregate.kind
        if kind == "std":
            return self._deviation()
        if kind == "min":
            return _extreme("min", self._part("min"), self._types["min"])
        if kind in ("max", "abs_max"):
            return _extreme("max", self._part("max"), self._types["max"])
        if self._types["sum"] == pl.Null:
            return pl.lit(None, pl.Float64 if kind == "mean" else pl.Null)
        is_exact = self._types["sum"].is_decimal() and not self._is_small_decimal
        total = (self._part("sum").to_physical() if is_exact else self._part("sum")).sum()
        if kind == "sum":
            return total
        if is_exact and "like" in self._types:  # a time, rounded towards zero
            return total.sign() * (total.abs() // self._count.clip(1).cast(pl.Int128))
        return total.cast(pl.Float64) / self._count

    def _deviation(self) -> Any:
        """Return the standard deviation. Source: Chan, Golub, LeVeque 1979, for merging partial sums of squares."""
        counts, means, ddof = self._part("count"), self._part("mean"), self._aggregate.ddof
        if "origin" in self._types:
            origins = self._part("origin").to_physical()
            means += (origins.fill_null(0) - origins.max().fill_null(0)).cast(pl.Float64)
        mean = (means * counts).sum() / self._count
        squares = self._part("spread").sum() + (counts * (means - mean) ** 2).sum()
        return pl.when(self._count > ddof).then((squares / (self._count - ddof)).sqrt()).otherwise(float("nan"))

    def result(self, groups: Any) -> Any:
        """Return the series of results, from a frame with the columns of `expressions`.

        Raises:
            OverflowError: A result does not fit its type.
        """
        values = groups[f"{self._prefix}value"]
        totals, like = self._types.get("sum", self._types.get("max")), self._types.get("like")
        if totals is None or not totals.is_decimal() or values.dtype.is_float() or self._is_small_decimal:
            return values
        value = pl.first()
        if like is not None and totals.scale == 0 and "overflow" not in self._types:
            kind = like
            units = value.to_physical().sign() * (value.to_physical().abs() // _int128(_unit_ns(like)))
            value = units.cast(pl.Int64 if like.is_temporal() else like, strict=False).cast(like)
        elif self._aggregate.kind == "sum":
            kind = pl.Decimal(DIGITS_MAX, totals.scale)
            value = as_decimal(pl.when(value.abs() < _int128(10**DIGITS_MAX)).then(value), totals.scale)
        else:
            return values
        results = values.to_frame().select(value).to_series().alias(values.name)
        wrapped = groups.get_column(f"{self._prefix}wrapped", default=None)
        if results.null_count() > values.null_count() or (wrapped is not None and wrapped.any()):
            wider = '"float64"' if kind.is_decimal() else "pyarrow.decimal128(38, 0)"
            raise OverflowError(
                f"overflow: {self._aggregate.name} does not fit {kind}; cast the column to {wider} first"
            )
        return results


def _unit_ns(dtype: Any) -> int:
    """Return the nanoseconds in one unit of a type of times; 1 for any other type."""
    return DAY_NS if dtype == pl.Date else NANOSECONDS[getattr(dtype, "time_unit", "ns")]


def _int128(number: int) -> Any:
    return pl.lit(number, pl.Int128)


def as_decimal(digits: Any, scale: int) -> Any:
    """Return the decimals that have these integers as their digits, `scale` of them after the point."""
    if scale and not _can_shift_all_digits():
        text = digits.cast(pl.String).str.zfill(scale + 2)
        return (text.str.head(-scale) + "." + text.str.tail(scale)).cast(pl.Decimal(DIGITS_MAX, scale))
    return _shifted(digits, scale)


@functools.cache
def _can_shift_all_digits() -> bool:
    """Return whether `_shifted` works for large numbers. polars 1.34 makes nulls of them."""
    digits = pl.Series("digits", [10**DIGITS_MAX - 1] * 2, pl.Int128).to_frame()
    try:
        return not digits.select(_shifted(pl.first(), 2)).to_series().null_count()
    except pl.exceptions.PolarsError:
        return False


def _shifted(digits: Any, scale: int) -> Any:
    whole = digits.cast(pl.Decimal(DIGITS_MAX, 0))
    return whole * pl.lit(Decimal(1).scaleb(-scale), pl.Decimal(DIGITS_MAX, scale)) if scale else whole
