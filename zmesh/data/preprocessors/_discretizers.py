"""Preprocessors that replace numbers by the index of their bin. A number outside all bins becomes a missing value."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pandas as pd

from zmesh.data.aggregate import Max, Min
from zmesh.data.dataset import Dataset
from zmesh.data.preprocessors._columns import ColumnPreprocessor, floats, numeric_statistics


class _Discretizer(ColumnPreprocessor):
    def __init__(
        self,
        columns: Sequence[str],
        bins: Any,
        *,
        right: bool = True,
        include_lowest: bool = False,
        duplicates: str = "raise",
        dtypes: Mapping[str, Any] | None = None,
        output_columns: Sequence[str] | None = None,
    ) -> None:
        super().__init__(columns, output_columns)
        if isinstance(bins, Mapping) and not all(name in bins for name in self.columns):
            raise ValueError(f"bins must have an entry for each of {self.columns}; got {list(bins)}")
        self.bins, self.right, self.include_lowest, self.duplicates = bins, right, include_lowest, duplicates
        self.dtypes = dict(dtypes or {})

    def _bins(self, name: str) -> Any:
        return self.bins[name] if isinstance(self.bins, Mapping) else self.bins

    def _transform_column(self, name: str, values: pd.Series) -> Any:
        edges = self.stats_[name] if self._is_fittable else self._bins(name)
        options = {"right": self.right, "include_lowest": self.include_lowest, "duplicates": self.duplicates}
        dtype = self.dtypes.get(name)
        if isinstance(dtype, pd.CategoricalDtype):
            return pd.cut(floats(values), edges, labels=dtype.categories, ordered=dtype.ordered, **options)
        indexes = pd.Series(pd.cut(floats(values), edges, labels=False, **options), values.index)
        return indexes if dtype is None else indexes.astype(dtype)


class CustomKBinsDiscretizer(_Discretizer):
    """Sorts numbers into given bins. Needs no fitting.

    Args:
        bins: The edges of the bins, or `{column: edges}`.
        right, include_lowest, duplicates: As in `pandas.cut`.
        dtypes: `{column: type of its result}`. The categories of a `pandas.CategoricalDtype` label the bins.
    """

    _is_fittable = False

    def _bins(self, name: str) -> Any:
        edges = super()._bins(name)
        if isinstance(edges, int):  # pandas would choose different edges for each batch
            raise ValueError(f"bins must be a list of edges; got {edges}. For a number, use UniformKBinsDiscretizer")
        return edges


class UniformKBinsDiscretizer(_Discretizer):
    """Sorts numbers into bins of equal width. `bins` is their number, or `{column: number}`.

    The other arguments are those of `CustomKBinsDiscretizer`.
    """

    def _fit(self, ds: Dataset) -> None:
        statistics = numeric_statistics(ds, self.columns, Min, Max)
        for name in self.columns:
            extremes = np.array([statistics[f"min({name})"], statistics[f"max({name})"]])
            if not np.isfinite(extremes).all():
                raise ValueError(f"the column {name!r} has no finite range to divide into bins")
            self.stats_[name] = pd.cut(extremes, int(self._bins(name)), right=self.right, retbins=True)[1]
