"""Helpers of the built-in preprocessors: column-wise transformation, and column statistics."""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa

from zmesh._api import internal
from zmesh._base import pickling
from zmesh.data._engine.conversion.block_builder import build_column
from zmesh.data.aggregate import Aggregate
from zmesh.data.dataset import Dataset
from zmesh.data.preprocessor import Preprocessor


class ColumnPreprocessor(Preprocessor):
    """A preprocessor that computes each output column from one input column.

    Args:
        columns: The columns to transform.
        output_columns: A name for the result of each. Default: the results replace the columns.
    """

    def __init__(self, columns: Sequence[str], output_columns: Sequence[str] | None = None) -> None:
        self.columns = column_names("columns", columns)
        self.output_columns = self.columns if output_columns is None else column_names("output_columns", output_columns)
        if len(self.output_columns) != len(self.columns):
            raise ValueError(f"output_columns must have one name for each of {self.columns}; got {output_columns!r}")

    def _transform_column(self, name: str, values: pd.Series) -> Any:
        raise NotImplementedError

    def _transform_pandas(self, df: pd.DataFrame) -> pd.DataFrame:
        results = [self._transform_column(name, df[name]) for name in self.columns]
        for name, result in zip(self.output_columns, results, strict=True):
            df[name] = result
        return df


def column_names(argument: str, names: Sequence[str]) -> list[str]:
    """Validate a list of column names."""
    if isinstance(names, str) or not len(names) or not all(isinstance(name, str) for name in names):
        raise ValueError(f'{argument} must be a non-empty list of names, such as ["price"]; got {names!r}')
    return list(names)


def floats(values: pd.Series) -> np.ndarray[Any, Any]:
    """Return a column as 64-bit floats, with NaN for missing values."""
    if values.dtype.kind in "mM":  # NaT would become the smallest integer
        raise TypeError(f"the column {values.name!r} holds times: convert it to numbers first")
    return np.asarray(values.to_numpy(dtype=np.float64, na_value=np.nan))


def to_array(values: pd.Series) -> np.ndarray[Any, Any]:
    """Return a column as an array, of floats if it holds integers or booleans with missing values."""
    kind = pd.api.types.infer_dtype(values)
    has_missing = kind in ("boolean", "empty", "integer") and values.isna().any()
    return floats(values) if has_missing else np.asarray(values.to_numpy(getattr(values.dtype, "numpy_dtype", None)))


def vector_column(owner: Preprocessor, vectors: np.ndarray[Any, Any], index: pd.Index) -> pd.Series:
    """Return a column whose cells are the rows of `vectors`.

    Numeric vectors are packed into one Arrow tensor array, which avoids an object for each row, and `transform_batch`
    unpacks them. If `owner` is a user's subclass, which may inspect the cells, each is a NumPy array.
    """
    if vectors.size and vectors.dtype.kind in "iuf" and type(owner).__module__.startswith(__package__):
        return pd.Series(pd.arrays.ArrowExtensionArray(build_column(vectors, "", "")), index)
    return pd.Series(list(vectors), index, dtype=object)


def factorize(values: pd.Series) -> tuple[np.ndarray[Any, Any], list[Any]]:
    """Return `(indexes, cells)` such that row i has the value `cells[indexes[i]]`.

    The cells are distinct, except in a column of Python objects other than strings, which may be unhashable.
    """
    if values.dtype == object and pd.api.types.infer_dtype(values, skipna=False) != "string":
        return np.arange(len(values)), values.tolist()
    indexes, distinct = pd.factorize(values, use_na_sentinel=False)
    return indexes, distinct.tolist()


def is_list(value: object) -> bool:
    """Return whether a cell is a list, tuple or array."""
    return isinstance(value, list | tuple | np.ndarray)


def items(cell: Any) -> tuple[Any, ...]:
    """Return the elements of a list, tuple or array as Python objects."""
    return tuple(cell.tolist() if isinstance(cell, np.ndarray) else cell)


def numeric_statistics(ds: Dataset, columns: list[str], *aggregates: Callable[[str], Aggregate]) -> dict[str, float]:
    """Compute aggregates of each column in one execution. They are NaN for a column without values."""

    def as_floats(df: pd.DataFrame) -> pa.Table:
        return pa.table({name: pa.array(floats(df[name]), from_pandas=True) for name in columns})

    aggs = [aggregate(name) for name in columns for aggregate in aggregates]
    results = ds.select_columns(columns).map_batches(as_floats, batch_format="pandas").aggregate(*aggs) or {}
    return {agg.name: np.nan if results.get(agg.name) is None else results[agg.name] for agg in aggs}


def value_counts(ds: Dataset, columns: list[str], *, split_lists: bool = False) -> dict[str, Counter[Any]]:
    """Count the values of each column in one execution. None stands for missing values, and tuples for lists."""

    # The counts are pickled, because Arrow could convert the values, and the transformation must find them unchanged.
    def count(df: pd.DataFrame) -> dict[str, list[bytes]]:
        counts = {name: _count(df[name], split_lists) for name in columns}
        return {"counts": [pickling.cloud_dumps(counts)]}

    totals: dict[str, Counter[Any]] = {name: Counter() for name in columns}
    for row in ds.select_columns(columns).map_batches(count, batch_format="pandas").iter_rows():
        for name, counts in internal.cloud_loads(row["counts"]).items():
            totals[name].update(counts)
    return totals


def _count(values: pd.Series, split_lists: bool) -> Counter[Any]:
    indexes, cells = factorize(values)
    counts: Counter[Any] = Counter()
    for cell, count in zip(cells, np.bincount(indexes, minlength=len(cells)).tolist(), strict=True):
        for value in items(cell) if split_lists and is_list(cell) else (cell,):
            counts[items(value) if is_list(value) else None if pd.isna(value) else value] += count
    return counts


def most_frequent(counts: Counter[Any], limit: int) -> list[Any]:
    """Return the most frequent values. Ties go to the smaller value, so the row order does not matter."""
    return sorted(sorted(value for value in counts if value is not None), key=lambda value: -counts[value])[:limit]
