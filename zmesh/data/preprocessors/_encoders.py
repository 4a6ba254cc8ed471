"""Preprocessors that encode categories. Categories are numbered in sorted order; missing values are an error."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pandas as pd

from zmesh.data.dataset import Dataset
from zmesh.data.preprocessors._columns import (
    ColumnPreprocessor,
    factorize,
    is_list,
    items,
    most_frequent,
    value_counts,
    vector_column,
)


class _Encoder(ColumnPreprocessor):
    def _fit_codes(self, ds: Dataset, limits: Mapping[str, int], *, split_lists: bool) -> None:
        for name, counts in value_counts(ds, self.columns, split_lists=split_lists).items():
            if None in counts:
                raise _missing_values(name)
            values = most_frequent(counts, limits[name]) if name in limits else counts
            self.stats_[f"unique_values({name})"] = {value: code for code, value in enumerate(sorted(values))}

    def _codes(self, name: str, values: pd.Series) -> dict[Any, int]:
        """Return {category: code} for a column that is about to be encoded."""
        if values.isna().any():
            raise _missing_values(name)
        codes: dict[Any, int] = self.stats_[f"unique_values({name})"]
        return codes


def _missing_values(name: str) -> ValueError:
    return ValueError(f"the column {name!r} has missing values, which cannot be encoded: apply a SimpleImputer first")


def _category(value: Any) -> Any:
    return items(value) if is_list(value) else value


class OrdinalEncoder(_Encoder):
    """Replaces each category by an integer. A category that was not seen when fitting becomes NaN.

    Args:
        encode_lists: Encode each element of a list, rather than the list as one category.
    """

    def __init__(
        self, columns: Sequence[str], *, encode_lists: bool = True, output_columns: Sequence[str] | None = None
    ) -> None:
        super().__init__(columns, output_columns)
        self.encode_lists = encode_lists

    def _fit(self, ds: Dataset) -> None:
        self._fit_codes(ds, {}, split_lists=self.encode_lists)

    def _transform_column(self, name: str, values: pd.Series) -> Any:
        codes = self._codes(name, values)
        if self.encode_lists and len(values) and is_list(values.iloc[0]):
            return pd.Series([[codes.get(item) for item in items(value)] for value in values], values.index)
        indexes, cells = factorize(values)
        return np.array([codes.get(_category(cell), np.nan) for cell in cells])[indexes]


class LabelEncoder(OrdinalEncoder):
    """Replaces each label in one column by an integer. A label that was not seen when fitting becomes NaN.

    Args:
        label_column: The column to encode.
        output_column: A name for the result. Default: it replaces the column.
    """

    def __init__(self, label_column: str, *, output_column: str | None = None) -> None:
        self.label_column, self.output_column = label_column, output_column or label_column
        super().__init__([label_column], encode_lists=False, output_columns=[self.output_column])

    def inverse_transform(self, ds: Dataset) -> Dataset:
        """Return a dataset in which the integers in `output_column` are turned back into labels in `label_column`."""
        self._check_fitted()
        source, target = self.output_column, self.label_column
        labels = {code: label for label, code in self.stats_[f"unique_values({target})"].items()}
        return ds.map_batches(lambda df: df.assign(**{target: df[source].map(labels)}), batch_format="pandas")


class OneHotEncoder(_Encoder):
    """Replaces each category by a vector with a 1 at its position. An unknown category becomes a vector of zeros.

    Args:
        max_categories: `{column: n}`, to encode only the n most frequent categories of these columns.
    """

    _splits_lists = False

    def __init__(
        self,
        columns: Sequence[str],
        *,
        max_categories: Mapping[str, int] | None = None,
        output_columns: Sequence[str] | None = None,
    ) -> None:
        super().__init__(columns, output_columns)
        self.max_categories = dict(max_categories or {})
        if any(name not in self.columns or limit < 1 for name, limit in self.max_categories.items()):
            raise ValueError(f"max_categories must map some of {self.columns} to at least 1; got {max_categories!r}")

    def _fit(self, ds: Dataset) -> None:
        self._fit_codes(ds, self.max_categories, split_lists=self._splits_lists)

    def _transform_column(self, name: str, values: pd.Series) -> Any:
        codes = self._codes(name, values)
        indexes, cells = factorize(values)
        vectors = np.zeros((len(cells), len(codes)), np.int64 if self._splits_lists else np.uint8)
        for row, value in enumerate(cells):
            for category in items(value) if self._splits_lists and is_list(value) else [_category(value)]:
                if category in codes:
                    vectors[row, codes[category]] += 1
        return vector_column(self, vectors.take(indexes, axis=0), values.index)


class MultiHotEncoder(OneHotEncoder):
    """Replaces each list of categories by a vector that counts how often each category occurs in it."""

    _splits_lists = True


class Categorizer(ColumnPreprocessor):
    """Converts columns to the categorical type of pandas, with the same categories in every batch.

    Args:
        dtypes: `{column: pandas.CategoricalDtype}` for columns whose categories are known. The others are fitted.
    """

    def __init__(
        self,
        columns: Sequence[str],
        dtypes: Mapping[str, pd.CategoricalDtype] | None = None,
        output_columns: Sequence[str] | None = None,
    ) -> None:
        super().__init__(columns, output_columns)
        self.dtypes = dict(dtypes or {})

    def _fit(self, ds: Dataset) -> None:
        self.stats_ = dict(self.dtypes)
        if columns_to_fit := [name for name in self.columns if name not in self.dtypes]:
            for name, counts in value_counts(ds, columns_to_fit).items():
                self.stats_[name] = pd.CategoricalDtype(sorted(value for value in counts if value is not None))

    def _transform_column(self, name: str, values: pd.Series) -> Any:
        dtype = self.stats_[name]
        return pd.Categorical.from_codes(dtype.categories.get_indexer(values), dtype=dtype)
