"""What `groupby` returns: groups, of which aggregates or functions of yours make rows."""

from collections import Counter
from collections.abc import Sequence
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any

from zmesh.data import aggregate as aggregates
from zmesh.data import columns, plan
from zmesh.data.engine import blocks, chain, exchange

if TYPE_CHECKING:
    from zmesh.data.dataset import Dataset


class GroupedData:
    """The rows of a dataset, grouped by columns. A missing value is a group of its own."""

    def __init__(self, dataset: "Dataset", keys: list[str], num_partitions: int | None) -> None:
        self._dataset, self._keys, self._parts = dataset, keys, num_partitions

    def aggregate(self, *aggs: aggregates.AnyAggregate) -> "Dataset":
        """Return a row for each group: the keys, then a column for each aggregate.

        An aggregate whose name another has before it gets a number: `quantile(x)_2`.

        Raises:
            ValueError: an aggregate has the name of a key.
        """
        for one in aggs:
            if not isinstance(one, aggregates.AnyAggregate):
                raise TypeError(f"aggregate takes aggregates, as Sum('price') of zmesh.data.aggregate, not {one!r}")
        aggs = _numbered(aggs)
        names = [*self._keys, *(one.name for one in aggs)]
        if not aggs or len(set(names)) < len(names):
            raise ValueError(f"aggregate needs aggregates with unlike names, not {list(aggs)}: give alias_name=")
        reads = [one.on for one in aggs if one.on is not None]
        plan.checked(self._dataset._node, reads)
        is_partial = all(one.is_mergeable for one in aggs)
        source = self._dataset
        if not any(isinstance(one, aggregates.AggregateFn) for one in aggs):  # these get whole rows
            source = source._with(plan.narrowed(source._node, [*self._keys, *reads]))
        if is_partial:  # each block tells little, and only that is moved
            tell = partial(columns.partial_aggregates, self._keys, aggs)
            source = source._step("aggregate", tell, takes_frames=True, reduces=not self._keys)
        make = partial(exchange.aggregated, self._keys, aggs, is_partial)
        return source._exchange("groupby", partial(exchange.by_hash, self._keys, self._parts, make), names=names)

    def map_groups(self, fn: Any, *, batch_format: str | None = "default", **options: Any) -> "Dataset":
        """Pass all rows of a group as a batch to a function, which returns another. `options`: see map_batches."""
        make = partial(exchange.in_groups, self._keys)
        groups = self._dataset._exchange("groupby", partial(exchange.by_hash, self._keys, self._parts, make))
        return groups._calls(chain.Batches, "map_groups", fn, options, size=blocks.EACH, batch_format=batch_format)

    def _aggregated(self, kind: Any, on: str | Sequence[str] | None, options: dict[str, Any]) -> "Dataset":
        names = self._dataset.columns() if on is None else None
        others = None if names is None else [name for name in names if name not in self._keys]
        return self.aggregate(*aggregates_for(kind, on, others, options))

    def count(self) -> "Dataset":
        """Return the number of rows of each group, as `count()`."""
        return self.aggregate(aggregates.Count())

    def sum(self, on: str | Sequence[str] | None = None, ignore_nulls: bool = True) -> "Dataset":
        """Return the sums of columns; None: of all others."""
        return self._aggregated(aggregates.Sum, on, {"ignore_nulls": ignore_nulls})

    def min(self, on: str | Sequence[str] | None = None, ignore_nulls: bool = True) -> "Dataset":
        """Return the least values."""
        return self._aggregated(aggregates.Min, on, {"ignore_nulls": ignore_nulls})

    def max(self, on: str | Sequence[str] | None = None, ignore_nulls: bool = True) -> "Dataset":
        """Return the greatest values."""
        return self._aggregated(aggregates.Max, on, {"ignore_nulls": ignore_nulls})

    def mean(self, on: str | Sequence[str] | None = None, ignore_nulls: bool = True) -> "Dataset":
        """Return the means."""
        return self._aggregated(aggregates.Mean, on, {"ignore_nulls": ignore_nulls})

    def std(self, on: str | Sequence[str] | None = None, ddof: int = 1, ignore_nulls: bool = True) -> "Dataset":
        """Return the standard deviations."""
        return self._aggregated(aggregates.Std, on, {"ddof": ddof, "ignore_nulls": ignore_nulls})

    def __repr__(self) -> str:
        return f"GroupedData({self._dataset}, key={self._keys})"


def aggregates_for(
    kind: Any, on: str | Sequence[str] | None, names: Sequence[str] | None, options: dict[str, Any]
) -> list[Any]:
    """Return an aggregate for each column: those of `on`, or all of `names`."""
    wanted = [on] if isinstance(on, str) else on if on is not None else names or []
    return [kind(name, **options) for name in wanted]


def _numbered(aggs: Sequence[aggregates.AnyAggregate]) -> tuple[aggregates.AnyAggregate, ...]:
    """Return copies of aggregates. The second of a name ends in `_2`, as in Ray."""
    seen: Counter[str] = Counter()
    made = tuple(map(copy, aggs))
    for one in made:
        seen[one.name] += 1
        if seen[one.name] > 1:
            one.name = f"{one.name}_{seen[one.name]}"
    return made
