"""Builds the polars expressions for two-phase aggregation: the totals of each block, and the merge of those totals.

Integers, decimals and times are summed exactly, in 128 bits, so a result does not depend on how the rows are split
into blocks. Arrow has no 128-bit integers, so the totals are stored as decimals between the phases, and an all-null
column named `like` carries the type of the result. If blocks differ in type, their totals are widened like any column.
"""

from decimal import Decimal
from typing import Any

from zmesh.data._engine.base.aliases import Frame
from zmesh.data._engine.base.lazy_modules import pl
from zmesh.data._engine.computation.decimals import magnitude

DIGITS_MAX = 38  # the maximum precision of a decimal in polars
ROWS_DIGITS = 12  # a task is assumed to have fewer than 10**ROWS_DIGITS rows
WRAPS_ABOVE = 1.5e38  # between 10**38 and 2**127, and far enough from both to detect overflow with floats
ORIGIN_ABOVE = 2**32  # the float mean of smaller integers is accurate to six decimal places
NANOSECONDS = {"ns": 1, "us": 10**3, "ms": 10**6}
DAY_NS = 86_400 * 10**9


def partial_expressions(kind: str, value: Any, series: Any, *, has_rows: bool = True) -> dict[str, Any]:
    """Return {name: expression} for the totals of `value`, apart from its counts.

    `series` holds the values of the column. If `has_rows` is false, it is empty and only provides the type.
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
    """Return whether every subset of these decimals can be summed without overflow."""
    digits = series.dtype.precision
    return bool((10**digits if digits < DIGITS_MAX else magnitude(series.to_physical())) * len(series) < 10**DIGITS_MAX)


def _extreme(kind: str, value: Any, dtype: Any) -> Any:
    """Return the minimum or maximum. Lists and structs are sorted, because polars returns null or fails for them."""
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
    result_type = dtype if dtype.is_temporal() or dtype == pl.UInt64 else pl.Int64
    totals = {"max" if kind == "abs_max" else "sum": as_decimal(total * _int128(_unit_ns(dtype)), 0)}
    return totals if kind == "mean" and dtype.is_integer() else totals | {"like": pl.lit(None, result_type)}


def _moments(value: Any, series: Any) -> dict[str, Any]:
    """Return the mean and the sum of squared deviations. Large integers are shifted first, to avoid rounding."""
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
        prefix: The common prefix of this aggregate's columns in `totals`.
        totals: The totals of all aggregates.
    """

    def __init__(self, aggregate: Any, prefix: str, totals: Frame) -> None:
        self._aggregate, self._prefix = aggregate, prefix
        self._types = {
            name.removeprefix(prefix): kind for name, kind in totals.schema.items() if name.startswith(prefix)
        }
        self._count = self._part("count").cast(pl.Int64).sum()  # signed, so that differences in NumPy do not wrap
        self._has_values = bool(totals[f"{prefix}count"].min())  # every group has a non-null value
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
        """Return the expressions to evaluate for each group. Pass the resulting frame to `result`."""
        kind = self._aggregate.kind
        if kind == "count":
            return [self._count.alias(f"{self._prefix}value")]
        outputs = {"value": self._value()}
        if kind == "sum" and self._may_wrap:
            outputs["wrapped"] = self._part("sum").to_physical().cast(pl.Float64).sum().abs() >= WRAPS_ABOVE
            if "overflow" in self._types:
                outputs["wrapped"] |= self._part("overflow").any()
        if self._has_values and self._aggregate.ignore_nulls:
            return [output.alias(self._prefix + name) for name, output in outputs.items()]
        is_known = self._count > 0
        if not self._aggregate.ignore_nulls:
            is_known &= self._part("nulls").cast(pl.Int64).sum() == 0
        return [pl.when(is_known).then(output).alias(self._prefix + name) for name, output in outputs.items()]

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
        total_type, result_type = self._types.get("sum", self._types.get("max")), self._types.get("like")
        if total_type is None or not total_type.is_decimal() or values.dtype.is_float() or self._is_small_decimal:
            return values
        value = pl.first()
        if result_type is not None and total_type.scale == 0 and "overflow" not in self._types:
            output_type = result_type
            units = value.to_physical().sign() * (value.to_physical().abs() // _int128(_unit_ns(result_type)))
            value = units.cast(pl.Int64 if result_type.is_temporal() else result_type, strict=False).cast(result_type)
        elif self._aggregate.kind == "sum":
            output_type = pl.Decimal(DIGITS_MAX, total_type.scale)
            value = as_decimal(pl.when(value.abs() < _int128(10**DIGITS_MAX)).then(value), total_type.scale)
        else:
            return values
        results = values.to_frame().select(value).to_series().alias(values.name)
        wrapped = groups.get_column(f"{self._prefix}wrapped", default=None)
        if results.null_count() > values.null_count() or (wrapped is not None and wrapped.any()):
            wider = '"float64"' if output_type.is_decimal() else "pyarrow.decimal128(38, 0)"
            raise OverflowError(
                f"overflow: {self._aggregate.name} does not fit {output_type}; cast the column to {wider} first"
            )
        return results


def _unit_ns(dtype: Any) -> int:
    """Return the number of nanoseconds in one unit of a temporal type, or 1 for any other type."""
    return DAY_NS if dtype == pl.Date else NANOSECONDS[getattr(dtype, "time_unit", "ns")]


def _int128(number: int) -> Any:
    return pl.lit(number, pl.Int128)


def as_decimal(digits: Any, scale: int) -> Any:
    """Reinterpret unscaled integers as decimals with `scale` decimal places."""
    unscaled = digits.cast(pl.Decimal(DIGITS_MAX, 0))
    return unscaled * pl.lit(Decimal(1).scaleb(-scale), pl.Decimal(DIGITS_MAX, scale)) if scale else unscaled
