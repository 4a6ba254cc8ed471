"""`GroupedData`: the result of `Dataset.groupby`."""

from collections import Counter
from collections.abc import Sequence
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any, Unpack

from zmesh.data import aggregate as aggregates
from zmesh.data._engine import plan
from zmesh.data._engine.computation import grouping
from zmesh.data._engine.operators import columns, exchange
from zmesh.data._engine.operators.operations import Reduce
from zmesh.data._engine.operators.options import parse_resources
from zmesh.data._engine.operators.steps import BatchStep
from zmesh.data._engine.tables import blocks
from zmesh.data._identity import recipes
from zmesh.data._types import (
    BatchFormat,
    BatchFunction,
    MapOptions,
)
from zmesh.data.expressions import Expr

if TYPE_CHECKING:
    from zmesh.data.dataset import Dataset


class GroupedData:
    """The rows of a dataset, grouped by key columns. Missing keys form a group of their own."""

    def __init__(self, dataset: "Dataset", keys: list[str], num_partitions: int | None) -> None:
        self._dataset, self._keys, self._parts = dataset, keys, num_partitions

    def _get_recipe(self) -> recipes.Recipe:
        arguments = {"key": self._keys, "num_partitions": self._parts}
        return *self._dataset._get_recipe(), ("groupby", 1, (), arguments)

    @recipes.recorded
    def aggregate(self, *aggs: aggregates.AnyAggregate) -> "Dataset":
        """Return a row for each group, with the keys followed by a column for each aggregation.

        A repeated aggregation name gets a suffix, as in `quantile(x)_2`.

        Raises:
            TypeError: An argument is not an aggregation.
            ValueError: There is no aggregation, or one has the name of a key.
        """
        for agg in aggs:
            if not isinstance(agg, aggregates.AnyAggregate):
                raise TypeError(
                    f"aggregate requires aggregations such as zmesh.data.aggregate.Sum('price'); got {agg!r}"
                )
        aggs = _with_unique_names(aggs)
        names = [*self._keys, *(agg.name for agg in aggs)]
        if not aggs or len(set(names)) < len(names):
            raise ValueError(
                f"expected aggregations whose names differ from the keys (see alias_name=); got {list(aggs)}"
            )
        source = self._dataset
        computed = {agg.on: agg.expression for agg in aggs if agg.on is not None and agg.expression is not None}
        source = source.with_columns(computed) if computed else source
        input_columns = list(dict.fromkeys([*self._keys, *(agg.on for agg in aggs if agg.on is not None)]))
        plan.require_columns(source._node, input_columns)
        if all(agg.is_mergeable for agg in aggs):  # then only the partial results of each block are shuffled
            step = partial(columns.partial_aggregates, self._keys, aggs)
            source = source._add_step(
                "aggregate",
                step,
                operation=Reduce(input_columns),
                takes_frames=True,
                reduces=not self._keys,
                groups=bool(self._keys),
                extend=partial(grouping.aggregate_query, self._keys, aggs),
            )
        elif not any(isinstance(agg, aggregates.AggregateFn) for agg in aggs):  # an AggregateFn needs all columns
            source = source.select_columns(input_columns)
        return source._add_exchange("groupby", partial(exchange.aggregate, self._keys, aggs, self._parts), names=names)

    @recipes.recorded
    def map_groups(
        self, fn: BatchFunction, *, batch_format: BatchFormat = "default", **options: Unpack[MapOptions]
    ) -> "Dataset":
        """Apply a function that takes all rows of a group as a batch and returns a batch; see `Dataset.map`."""
        pool = parse_resources(fn, {"compute": options.get("compute"), "concurrency": options.get("concurrency")}).pool
        groups = self._dataset._add_exchange(
            "groupby", partial(exchange.groups, self._keys, self._parts, max(1, pool[0]) if pool else 1)
        )
        return groups._add_udf(BatchStep, "map_groups", fn, options, size=blocks.PER_TABLE, batch_format=batch_format)

    def _aggregate_columns(
        self, kind: type[aggregates.Aggregate], on: str | Expr | Sequence[str] | None, options: dict[str, Any]
    ) -> "Dataset":
        names = self._dataset.columns() if on is None else None
        value_columns = None if names is None else [name for name in names if name not in self._keys]
        return self.aggregate(*make_aggregates(kind, on, value_columns, options))

    def count(self) -> "Dataset":
        """Return the number of rows in each group, in the column `count()`."""
        return self.aggregate(aggregates.Count())

    def sum(self, on: str | Expr | Sequence[str] | None = None, ignore_nulls: bool = True) -> "Dataset":
        """Return the sums of the columns `on` for each group. The default is all columns except the keys."""
        return self._aggregate_columns(aggregates.Sum, on, {"ignore_nulls": ignore_nulls})

    def min(self, on: str | Expr | Sequence[str] | None = None, ignore_nulls: bool = True) -> "Dataset":
        """Return the minimums for each group; see `sum`."""
        return self._aggregate_columns(aggregates.Min, on, {"ignore_nulls": ignore_nulls})

    def max(self, on: str | Expr | Sequence[str] | None = None, ignore_nulls: bool = True) -> "Dataset":
        """Return the maximums for each group; see `sum`."""
        return self._aggregate_columns(aggregates.Max, on, {"ignore_nulls": ignore_nulls})

    def mean(self, on: str | Expr | Sequence[str] | None = None, ignore_nulls: bool = True) -> "Dataset":
        """Return the means for each group; see `sum`."""
        return self._aggregate_columns(aggregates.Mean, on, {"ignore_nulls": ignore_nulls})

    def std(self, on: str | Expr | Sequence[str] | None = None, ddof: int = 1, ignore_nulls: bool = True) -> "Dataset":
        """Return the standard deviations for each group, with the divisor n - ddof; see `sum`."""
        return self._aggregate_columns(aggregates.Std, on, {"ddof": ddof, "ignore_nulls": ignore_nulls})

    def __repr__(self) -> str:
        return f"GroupedData({repr(self._dataset).splitlines()[0]}, key={self._keys})"


def make_aggregates(
    kind: type[aggregates.Aggregate],
    on: str | Expr | Sequence[str] | None,
    names: Sequence[str] | None,
    options: dict[str, Any],
) -> list[aggregates.Aggregate]:
    """Return an aggregate for each column: those of `on`, or all of `names`."""
    targets = [on] if isinstance(on, str | Expr) else on if on is not None else names or []
    return [kind(name, **options) for name in targets]


def _with_unique_names(aggs: Sequence[aggregates.AnyAggregate]) -> tuple[aggregates.AnyAggregate, ...]:
    """Return copies of the aggregations, with repeated names numbered as in Ray: `sum(x)`, `sum(x)_2`."""
    name_counts: Counter[str] = Counter()
    copies = tuple(map(copy, aggs))
    for number, agg in enumerate(copies):
        if isinstance(agg, aggregates.Aggregate) and agg.expression is not None:
            agg.on = f"{agg.on} #{number}"  # different expressions can print alike, but need separate columns
        name_counts[agg.name] += 1
        if name_counts[agg.name] > 1:
            agg.name = f"{agg.name}_{name_counts[agg.name]}"
    return copies
