"""Preprocessors that rescale numbers. Their results are 64-bit floats, and missing values stay missing."""

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import pandas as pd

from zmesh.data.aggregate import AbsMax, Max, Mean, Min, Quantile, Std
from zmesh.data.dataset import Dataset
from zmesh.data.preprocessors._columns import ColumnPreprocessor, floats, numeric_statistics

_NORMS = {"l1": 1, "l2": 2, "max": np.inf}
_ROUNDING = 10 * np.finfo(np.float64).eps  # a standard deviation below this fraction of the mean is rounding error


class StandardScaler(ColumnPreprocessor):
    """Subtracts the mean of each column and divides by its standard deviation. A constant column becomes zeros."""

    def _fit(self, ds: Dataset) -> None:
        self.stats_ = numeric_statistics(ds, self.columns, Mean, partial(Std, ddof=0))

    def _transform_column(self, name: str, values: pd.Series) -> Any:
        mean, std = self.stats_[f"mean({name})"], self.stats_[f"std({name})"]
        return (floats(values) - mean) / (1 if std <= _ROUNDING * abs(mean) else std)


class MinMaxScaler(ColumnPreprocessor):
    """Scales each column to the range from 0 to 1. A constant column becomes zeros."""

    def _fit(self, ds: Dataset) -> None:
        self.stats_ = numeric_statistics(ds, self.columns, Min, Max)

    def _transform_column(self, name: str, values: pd.Series) -> Any:
        low, high = self.stats_[f"min({name})"], self.stats_[f"max({name})"]
        return (floats(values) - low) / (high - low or 1)


class MaxAbsScaler(ColumnPreprocessor):
    """Divides each column by its largest absolute value, unless that is zero."""

    def _fit(self, ds: Dataset) -> None:
        self.stats_ = numeric_statistics(ds, self.columns, AbsMax)

    def _transform_column(self, name: str, values: pd.Series) -> Any:
        return floats(values) / (self.stats_[f"abs_max({name})"] or 1)


class RobustScaler(ColumnPreprocessor):
    """Subtracts the median of each column and divides by the distance between two quantiles.

    The quantiles are exact, with linear interpolation. As in Ray, a column becomes zeros if they are equal.

    Args:
        quantile_range: The two quantiles, between 0 and 1.
        quantile_precision: Ignored.
    """

    def __init__(
        self,
        columns: Sequence[str],
        quantile_range: tuple[float, float] = (0.25, 0.75),
        output_columns: Sequence[str] | None = None,
        quantile_precision: int | None = None,
    ) -> None:
        super().__init__(columns, output_columns)
        if not 0 <= quantile_range[0] < quantile_range[1] <= 1:
            raise ValueError(f"quantile_range must be two increasing numbers from 0 to 1; got {quantile_range!r}")
        self.quantile_range = quantile_range

    def _fit(self, ds: Dataset) -> None:
        def quantile(label: str, q: float, name: str) -> Quantile:
            return Quantile(name, q=q, alias_name=f"{label}({name})")

        levels = {"low_quantile": self.quantile_range[0], "median": 0.5, "high_quantile": self.quantile_range[1]}
        self.stats_ = numeric_statistics(ds, self.columns, *(partial(quantile, *level) for level in levels.items()))

    def _transform_column(self, name: str, values: pd.Series) -> Any:
        spread = self.stats_[f"high_quantile({name})"] - self.stats_[f"low_quantile({name})"]
        return (floats(values) - self.stats_[f"median({name})"]) / (spread or np.inf)


class Normalizer(ColumnPreprocessor):
    """Scales each row so that its values in `columns` have a norm of 1. Rows of zeros are unchanged. Needs no fitting.

    Args:
        norm: "l1", "l2" or "max".
    """

    _is_fittable = False

    def __init__(
        self, columns: Sequence[str], norm: str = "l2", *, output_columns: Sequence[str] | None = None
    ) -> None:
        super().__init__(columns, output_columns)
        if norm not in _NORMS:
            raise ValueError(f"norm must be one of {', '.join(_NORMS)}; got {norm!r}")
        self.norm = norm

    def _transform_pandas(self, df: pd.DataFrame) -> pd.DataFrame:
        rows = np.column_stack([floats(df[name]) for name in self.columns])
        norms = np.linalg.norm(np.where(np.isnan(rows), 0, rows), _NORMS[self.norm], axis=1, keepdims=True)
        df[self.output_columns] = rows / np.where(norms, norms, 1)
        return df
