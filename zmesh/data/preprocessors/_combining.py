"""Preprocessors that combine several columns, or several preprocessors."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa

from zmesh.data._engine.conversion.batch_formats import column_to_numpy
from zmesh.data.dataset import Dataset
from zmesh.data.preprocessor import Preprocessor
from zmesh.data.preprocessors._columns import column_names, is_list, to_array, vector_column


class Concatenator(Preprocessor):
    """Replaces columns by one column of vectors. Needs no fitting.

    Args:
        columns: The columns, in the order of the vector's elements.
        output_column_name: The name of the new column.
        dtype: The type of the elements. Default: one that holds the values of all columns.
        raise_if_missing: Ignored; a missing column is always an error.
        flatten: Join columns that hold vectors into one flat vector.
    """

    _is_fittable = False
    _takes_packed_tensors = True  # see `to_batch`

    def __init__(
        self,
        columns: Sequence[str],
        output_column_name: str = "concat_out",
        dtype: Any = None,
        raise_if_missing: bool = False,
        flatten: bool = False,
    ) -> None:
        self.columns = column_names("columns", columns)
        self.output_column_name, self.dtype, self.flatten = output_column_name, dtype, flatten

    def _transform_pandas(self, df: pd.DataFrame) -> pd.DataFrame:
        if missing := [name for name in self.columns if name not in df]:
            raise ValueError(f"Concatenator needs the columns {missing}, but the data has only {list(df.columns)}")
        arrays = [_array(df[name]) for name in self.columns]
        if self.dtype is not None and np.dtype(self.dtype).kind in "biu":
            for name, array in zip(self.columns, arrays, strict=True):
                if pd.isna(array).any():
                    raise ValueError(
                        f"the column {name!r} has missing values, which {np.dtype(self.dtype)} cannot hold: "
                        "apply a SimpleImputer first, or use a float dtype"
                    )
        if self.flatten and len(df):
            vectors = np.concatenate([array.reshape(len(df), -1) for array in arrays], axis=1)
        elif len({array.shape for array in arrays}) > 1:
            raise ValueError(f"the values in the columns {self.columns} have different shapes: pass flatten=True")
        else:
            vectors = np.stack(arrays, axis=1)
        column = vector_column(self, vectors.astype(self.dtype or vectors.dtype, copy=False), df.index)
        return df.drop(columns=self.columns).assign(**{self.output_column_name: column})


def _array(values: pd.Series) -> Any:
    """Return a column of scalars or vectors as one array, with a row for each cell."""
    if isinstance(getattr(values.dtype, "pyarrow_dtype", None), pa.FixedShapeTensorType):
        return column_to_numpy(values.array.__arrow_array__())
    if values.dtype != object or not any(map(is_list, values)):
        return to_array(values)
    if values.isna().any():
        raise ValueError(f"the column {values.name!r} has missing vectors, which cannot be concatenated")
    return np.stack(list(values))


class Chain(Preprocessor):
    """Applies preprocessors one after another. Each is fitted to the output of those before it."""

    def __init__(self, *preprocessors: Preprocessor) -> None:
        self.preprocessors = preprocessors

    def fit_status(self) -> Preprocessor.FitStatus:
        """Return the status that the fittable preprocessors share, or PARTIALLY_FITTED if they differ."""
        statuses = {step.fit_status() for step in self.preprocessors} - {self.FitStatus.NOT_FITTABLE}
        return self.FitStatus.PARTIALLY_FITTED if len(statuses) > 1 else min(statuses or [self.FitStatus.NOT_FITTABLE])

    def _fit(self, ds: Dataset) -> None:
        for preprocessor in self.preprocessors:
            ds = preprocessor.fit_transform(ds)

    def transform(self, ds: Dataset, **options: Any) -> Dataset:
        """Return a lazily transformed dataset. See `Preprocessor.transform`."""
        for preprocessor in self.preprocessors:
            ds = preprocessor.transform(ds, **options)
        return ds

    def transform_batch(self, data: Any) -> Any:
        """Transform a batch in this process. See `Preprocessor.transform_batch`."""
        for preprocessor in self.preprocessors:
            data = preprocessor.transform_batch(data)
        return data
