"""What may be told of the groups of `groupby`, or of a whole dataset. Names and defaults are Ray's."""

from collections.abc import Callable
from typing import Any


class Aggregate:
    """Base class: a number, list or text for each group.

    Missing values and NaN are left out. With `ignore_nulls=False` one of them makes the result null.

    Attributes:
        kind: what `engine/kernels.py` computes.
        on: the column; None: rows are counted.
        name: of the column with the results, e.g. `sum(x)`.
        is_mergeable: blocks may be looked at one by one.
    """

    kind = ""
    is_mergeable = True
    ddof = 1
    q = 0.5

    def __init__(self, on: str | None = None, ignore_nulls: bool = True, alias_name: str | None = None) -> None:
        if on is not None and not isinstance(on, str):
            raise TypeError(f"{type(self).__name__} takes the name of a column, not {on!r}")
        if on is None and self.kind != "count":
            raise ValueError(f"{type(self).__name__} needs the name of a column: {type(self).__name__}('x')")
        self.on, self.ignore_nulls = on, ignore_nulls
        self.name = alias_name or f"{self.kind}({on or ''})"

    def __repr__(self) -> str:
        return self.name


class Count(Aggregate):
    """How many rows there are; with `on` and `ignore_nulls=True`, how many have a value."""

    kind = "count"

    def __init__(self, on: str | None = None, ignore_nulls: bool = False, alias_name: str | None = None) -> None:
        super().__init__(on, ignore_nulls, alias_name)


class Sum(Aggregate):
    """The sum."""

    kind = "sum"


class Min(Aggregate):
    """The least value."""

    kind = "min"


class Max(Aggregate):
    """The greatest value."""

    kind = "max"


class Mean(Aggregate):
    """The mean."""

    kind = "mean"


class Std(Aggregate):
    """The standard deviation, with the divisor n - ddof."""

    kind = "std"

    def __init__(
        self, on: str | None = None, ddof: int = 1, ignore_nulls: bool = True, alias_name: str | None = None
    ) -> None:
        super().__init__(on, ignore_nulls, alias_name)
        self.ddof = ddof


class AbsMax(Aggregate):
    """The greatest absolute value."""

    kind = "abs_max"


class Quantile(Aggregate):
    """The value below which a share `q` of the values lies; between two values it is interpolated."""

    kind = "quantile"
    is_mergeable = False

    def __init__(
        self, on: str | None = None, q: float = 0.5, ignore_nulls: bool = True, alias_name: str | None = None
    ) -> None:
        super().__init__(on, ignore_nulls, alias_name)
        if not 0 <= q <= 1:
            raise ValueError(f"q must be from 0 to 1, not {q}")
        self.q = q


class Unique(Aggregate):
    """The list of unlike values; by default null is one of them."""

    kind = "unique"
    is_mergeable = False

    def __init__(self, on: str | None = None, ignore_nulls: bool = False, alias_name: str | None = None) -> None:
        super().__init__(on, ignore_nulls, alias_name)


class CountDistinct(Aggregate):
    """How many unlike values there are."""

    kind = "count_distinct"
    is_mergeable = False


class AsList(Aggregate):
    """The list of all values; by default with the nulls."""

    kind = "list"
    is_mergeable = False

    def __init__(self, on: str | None = None, alias_name: str | None = None, ignore_nulls: bool = False) -> None:
        super().__init__(on, ignore_nulls, alias_name)


class AggregateFn:
    """An aggregate of your own.

    Args:
        init: called with the key of a group, returns the first state.
        accumulate_row: called with the state and a row, returns the next state.
        merge: called with two states of a group, returns one. All rows of a group are looked at in one task, so that
            it is not needed here; programs for Ray have it.
        finalize: called with the last state, returns the result.
        name: of the column with the results.

    Raises:
        TypeError: `accumulate_row` or `name` is missing.
    """

    kind = "python"
    is_mergeable = False
    on = None

    def __init__(
        self,
        init: Callable[[Any], Any],
        merge: Callable[[Any, Any], Any] | None = None,
        name: str = "",
        accumulate_row: Callable[[Any, dict[str, Any]], Any] | None = None,
        finalize: Callable[[Any], Any] | None = None,
    ) -> None:
        if not callable(accumulate_row) or not name:
            raise TypeError("AggregateFn needs init=, accumulate_row= and name=")
        self.init, self.accumulate_row, self.name = init, accumulate_row, name
        self.finalize = finalize or (lambda state: state)


AnyAggregate = Aggregate | AggregateFn
