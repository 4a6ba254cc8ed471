"""The preprocessor that fills in missing values."""

from collections.abc import Sequence
from numbers import Integral, Real
from typing import Any

import numpy as np
import pandas as pd

from zmesh.data.aggregate import Mean
from zmesh.data.dataset import Dataset
from zmesh.data.preprocessors._columns import (
    ColumnPreprocessor,
    floats,
    most_frequent,
    numeric_statistics,
    value_counts,
)

_STRATEGIES = ("mean", "most_frequent", "constant")


class SimpleImputer(ColumnPreprocessor):
    """Replaces missing values. A column that a batch lacks is added.

    Args:
        strategy: "mean", "most_frequent", or "constant", which needs no fitting.
        fill_value: The value for the strategy "constant". A column of integers that cannot hold it gets a wider type.
    """

    def __init__(
        self,
        columns: Sequence[str],
        strategy: str = "mean",
        fill_value: Any = None,
        *,
        output_columns: Sequence[str] | None = None,
    ) -> None:
        super().__init__(columns, output_columns)
        if strategy not in _STRATEGIES:
            raise ValueError(f"strategy must be one of {', '.join(_STRATEGIES)}; got {strategy!r}")
        if strategy == "constant" and fill_value is None:
            raise ValueError('strategy="constant" requires a fill_value')
        self.strategy, self.fill_value, self._is_fittable = strategy, fill_value, strategy != "constant"

    def _fit(self, ds: Dataset) -> None:
        if self.strategy == "mean":
            self.stats_ = numeric_statistics(ds, self.columns, Mean)
        else:
            for name, counts in value_counts(ds, self.columns).items():
                self.stats_[f"most_frequent({name})"] = next(iter(most_frequent(counts, 1)), None)
        for name in self.columns:
            if pd.isna(self.stats_[f"{self.strategy}({name})"]):
                raise ValueError(f'the column {name!r} has no values to learn from: use strategy="constant"')

    def _transform_pandas(self, df: pd.DataFrame) -> pd.DataFrame:
        return super()._transform_pandas(df.assign(**{name: None for name in self.columns if name not in df}))

    def _transform_column(self, name: str, values: pd.Series) -> Any:
        fill = self.fill_value if self.strategy == "constant" else self.stats_[f"{self.strategy}({name})"]
        if self.strategy == "mean" and not pd.api.types.is_float_dtype(values):
            values = pd.Series(floats(values), values.index)
        if isinstance(values.dtype, pd.CategoricalDtype):
            return (values if fill in values.cat.categories else values.cat.add_categories([fill])).fillna(fill)
        if isinstance(fill, Real) and values.dtype.kind in "iu" and not _holds(values.dtype, fill):
            values = values.astype("Int64" if isinstance(fill, Integral) and values.dtype.itemsize < 8 else "Float64")
        if values.isna().all():  # the dtype of a column without values is arbitrary
            return pd.Series(fill, values.index)
        return values.fillna(fill)


def _holds(dtype: Any, number: Any) -> bool:
    """Return whether an integer dtype can represent a number exactly."""
    limits = np.iinfo(getattr(dtype, "numpy_dtype", dtype))
    return bool(limits.min <= number <= limits.max and number == int(number))
