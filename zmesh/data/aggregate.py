"""Aggregations for `GroupedData.aggregate` and `Dataset.aggregate`, with the names and defaults of Ray Data."""

from collections.abc import Callable, Sequence
from typing import Any

from zmesh._base.validation import as_integer
from zmesh.data._counts import check_number
from zmesh.data.expressions import Expr


class Aggregate:
    """Base class of the built-in aggregations, which compute one value for each group.

    Nulls and NaN are ignored. With `ignore_nulls=False`, any of them makes the result null.

    Args:
        on: The column or expression to aggregate. Only `Count` accepts None.
        ignore_nulls: Whether to ignore nulls and NaN.
        alias_name: The name of the result column. The default has the form `sum(x)`.

    Attributes:
        kind: The operation that the engine computes.
        name: The name of the result column.
        is_mergeable: Whether blocks can be aggregated separately and their results merged.

    Raises:
        TypeError: `on` is neither a string nor an expression.
        ValueError: `on` is missing.
    """

    kind = ""
    is_mergeable = True
    expression: Expr | None = None
    ddof = 1
    q = 0.5

    def __init__(self, on: str | Expr | None = None, ignore_nulls: bool = True, alias_name: str | None = None) -> None:
        if isinstance(on, Expr):
            self.expression, on = on, on.name or repr(on)
        if on is not None and not isinstance(on, str):
            raise TypeError(f"{type(self).__name__} requires a column name or an expression; got {on!r}")
        if on is None and self.kind != "count":
            raise ValueError(f"{type(self).__name__} requires a column name, as in {type(self).__name__}('x')")
        self.on, self.ignore_nulls = on, ignore_nulls
        self.name = alias_name or f"{self.kind}({on or ''})"

    def __repr__(self) -> str:
        return self.name


class Count(Aggregate):
    """The number of rows. With `on` and `ignore_nulls=True`, the number of non-null values in that column."""

    kind = "count"

    def __init__(self, on: str | Expr | None = None, ignore_nulls: bool = False, alias_name: str | None = None) -> None:
        super().__init__(on, ignore_nulls, alias_name)


class Sum(Aggregate):
    """The sum."""

    kind = "sum"


class Min(Aggregate):
    """The minimum."""

    kind = "min"


class Max(Aggregate):
    """The maximum."""

    kind = "max"


class Mean(Aggregate):
    """The mean."""

    kind = "mean"


class Std(Aggregate):
    """The standard deviation, with the divisor n - ddof."""

    kind = "std"

    def __init__(
        self, on: str | Expr | None = None, ddof: int = 1, ignore_nulls: bool = True, alias_name: str | None = None
    ) -> None:
        super().__init__(on, ignore_nulls, alias_name)
        check_number("ddof", ddof)
        self.ddof = ddof


class AbsMax(Aggregate):
    """The maximum absolute value."""

    kind = "abs_max"


class Quantile(Aggregate):
    """The `q`-th quantile, for `q` between 0 and 1, with linear interpolation between values."""

    kind = "quantile"
    is_mergeable = False

    def __init__(
        self, on: str | Expr | None = None, q: float = 0.5, ignore_nulls: bool = True, alias_name: str | None = None
    ) -> None:
        super().__init__(on, ignore_nulls, alias_name)
        if not 0 <= q <= 1:
            raise ValueError(f"q must be between 0 and 1; got {q}")
        self.q = q


class Unique(Aggregate):
    """A list of the distinct values. By default it includes null."""

    kind = "unique"
    is_mergeable = False

    def __init__(self, on: str | Expr | None = None, ignore_nulls: bool = False, alias_name: str | None = None) -> None:
        super().__init__(on, ignore_nulls, alias_name)


class CountDistinct(Aggregate):
    """The number of distinct values."""

    kind = "count_distinct"
    is_mergeable = False


class AsList(Aggregate):
    """A list of all values. By default it includes nulls."""

    kind = "list"
    is_mergeable = False

    def __init__(self, on: str | Expr | None = None, alias_name: str | None = None, ignore_nulls: bool = False) -> None:
        super().__init__(on, ignore_nulls, alias_name)


class ValueCounter(Aggregate):
    """How often each value occurs, as `{"values": [...], "counts": [...]}`."""

    kind = "value_counter"
    is_mergeable = False

    def __init__(self, on: str | Expr, alias_name: str | None = None) -> None:
        super().__init__(on, True, alias_name)


class MissingValuePercentage(Aggregate):
    """The percentage of nulls and NaN."""

    kind = "missing_pct"
    is_mergeable = False

    def __init__(self, on: str | Expr, alias_name: str | None = None) -> None:
        super().__init__(on, False, alias_name)


class ZeroPercentage(Aggregate):
    """The percentage of zeros. With `ignore_nulls=False`, nulls count as values that are not zero."""

    kind = "zero_pct"
    is_mergeable = False


class ApproximateQuantile(Aggregate):
    """A list with the value whose rank is nearest to each of `quantiles`. `quantile_precision` is ignored."""

    kind = "approx_quantile"
    is_mergeable = False

    def __init__(
        self, on: str | Expr, quantiles: Sequence[float], quantile_precision: int = 800, alias_name: str | None = None
    ) -> None:
        super().__init__(on, True, alias_name)
        self.quantiles = list(quantiles)
        if not self.quantiles or not all(0 <= q <= 1 for q in self.quantiles):
            raise ValueError(f"quantiles must be one or more numbers between 0 and 1; got {quantiles!r}")


class TopKUnique(Aggregate):
    """A list of the `k` most frequent values. Ties go to the smaller value. By default null counts as a value.

    With `encode_lists=True`, the elements of lists are counted.
    """

    kind = "topk_unique"
    is_mergeable = False

    def __init__(
        self,
        on: str | Expr,
        k: int,
        ignore_nulls: bool = False,
        alias_name: str | None = None,
        encode_lists: bool = False,
    ) -> None:
        super().__init__(on, ignore_nulls, alias_name)
        k = as_integer("k", k, 1)
        self.k, self.encode_lists = k, encode_lists


class ApproximateTopK(TopKUnique):
    """The `k` most frequent non-null values, as `[{column: value, "count": n}, ...]`.

    The result is exact, and `log_capacity` is ignored.
    """

    kind = "approx_topk"

    def __init__(
        self, on: str | Expr, k: int, log_capacity: int = 15, alias_name: str | None = None, encode_lists: bool = False
    ) -> None:
        super().__init__(on, k, True, alias_name, encode_lists)


class AggregateFn:
    """A custom aggregation, defined by functions that fold the rows of a group into a state.

    Args:
        init: Takes the key of a group and returns the initial state.
        merge: Combines two states. Accepted for compatibility with Ray but never called, because one task processes all
            rows of a group.
        name: The name of the result column.
        accumulate_row: Takes the state and a row, and returns the next state.
        finalize: Takes the final state and returns the result. By default the state is the result.

    Raises:
        TypeError: `accumulate_row` or `name` is missing.
    """

    kind = "python"
    is_mergeable = False
    on = expression = None

    def __init__(
        self,
        init: Callable[[Any], Any],
        merge: Callable[[Any, Any], Any] | None = None,
        name: str = "",
        accumulate_row: Callable[[Any, dict[str, Any]], Any] | None = None,
        finalize: Callable[[Any], Any] | None = None,
    ) -> None:
        if not callable(accumulate_row) or not name:
            raise TypeError("AggregateFn requires init=, accumulate_row= and name=")
        self.init, self.accumulate_row, self.name = init, accumulate_row, name
        self.finalize = finalize or (lambda state: state)


AnyAggregate = Aggregate | AggregateFn
