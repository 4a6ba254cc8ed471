"""`Preprocessor`, the base class of transformations that are fitted to a dataset and then applied to data."""

import base64
import copy
import enum
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Self

import pyarrow as pa

from zmesh import stored
from zmesh.data._engine.conversion.batch_formats import column_to_numpy, to_batch
from zmesh.data._engine.conversion.block_builder import from_batch

if TYPE_CHECKING:
    from zmesh.data.dataset import Dataset

_METHODS = {"pandas": "_transform_pandas", "numpy": "_transform_numpy", "pyarrow": "_transform_arrow"}


class PreprocessorNotFittedException(RuntimeError):
    """A preprocessor was used before `fit`."""


class Preprocessor:
    """A transformation that learns its parameters from a dataset. `zmesh.data.preprocessors` has the built-in ones.

    A subclass implements one of `_transform_pandas(df)`, `_transform_numpy(batch)` and `_transform_arrow(table)`. It
    also implements `_fit(dataset)`, which stores what it learns in `self.stats_`, or sets `_is_fittable = False`.

    Example:
        >>> class Center(zmesh.data.Preprocessor):
        ...     def _fit(self, dataset):
        ...         self.stats_ = {"mean": dataset.mean("id")}
        ...     def _transform_numpy(self, batch):
        ...         return {"id": batch["id"] - self.stats_["mean"]}
        >>> Center().fit_transform(zmesh.data.range(3)).take_all()
        [{'id': -1.0}, {'id': 0.0}, {'id': 1.0}]
    """

    class FitStatus(enum.StrEnum):
        """Whether a preprocessor has been fitted. Only a chain can be partially fitted."""

        NOT_FITTABLE = "NOT_FITTABLE"
        NOT_FITTED = "NOT_FITTED"
        PARTIALLY_FITTED = "PARTIALLY_FITTED"
        FITTED = "FITTED"

    stats_: dict[str, Any]
    _is_fittable = True
    _fitted = False

    def fit_status(self) -> "Preprocessor.FitStatus":
        """Return whether the preprocessor has been fitted."""
        if not self._is_fittable:
            return self.FitStatus.NOT_FITTABLE
        return self.FitStatus.FITTED if self._fitted or getattr(self, "stats_", None) else self.FitStatus.NOT_FITTED

    def fit(self, ds: "Dataset") -> Self:
        """Execute a dataset to learn the parameters, which replace those of an earlier call. Return `self`."""
        if self._is_fittable:
            self._fitted, self.stats_ = False, {}
            try:
                self._fit(ds)
            except BaseException:
                self.stats_ = {}
                raise
            self._fitted = True
        return self

    def fit_transform(self, ds: "Dataset") -> "Dataset":
        """Fit to a dataset and return it transformed."""
        return self.fit(ds).transform(ds)

    def transform(self, ds: "Dataset", **options: Any) -> "Dataset":
        """Return a lazily transformed dataset. Fitting again later does not affect it.

        Args:
            ds: The dataset.
            options: Options of `Dataset.map_batches`, such as `batch_size`, `num_cpus`, `memory` and `concurrency`.

        Raises:
            PreprocessorNotFittedException: `fit` has not been called.
        """
        self._check_fitted()
        batch_format: Any = self._batch_format()
        function = getattr(copy.deepcopy(self), _METHODS[batch_format])
        return ds.map_batches(function, batch_format=batch_format, zero_copy_batch=False, **options)

    def transform_batch(self, data: Any) -> Any:
        """Transform a DataFrame, an Arrow table or a dict of arrays in this process, without changing the original.

        Returns:
            A batch in the format that the preprocessor works in: a DataFrame for the built-in ones.

        Raises:
            PreprocessorNotFittedException: `fit` has not been called.
        """
        self._check_fitted()
        data = dict(data) if isinstance(data, Mapping) and not isinstance(data, dict) else data
        input_format = "pyarrow" if isinstance(data, pa.Table) else "numpy" if isinstance(data, dict) else "pandas"
        batch_format: Any = input_format if self._implements(input_format) else self._batch_format()
        if batch_format != input_format:
            data = to_batch(from_batch(data, "transform_batch"), batch_format, writable=True)
        result = getattr(self, _METHODS[batch_format])(data if batch_format == "pyarrow" else copy.deepcopy(data))
        is_built_in = type(self).__module__.startswith("zmesh.")
        if not is_built_in or batch_format != "pandas":
            return result
        for name, dtype in result.dtypes.items():
            if isinstance(getattr(dtype, "pyarrow_dtype", None), pa.FixedShapeTensorType):  # see `vector_column`
                result[name] = list(column_to_numpy(result[name].array.__arrow_array__()).copy())
        return result

    def serialize(self) -> str:
        """Return the preprocessor, with its parameters, as a string."""
        return base64.b64encode(stored.cloud_dumps(self)).decode()

    @staticmethod
    def deserialize(serialized: str) -> Any:
        """Restore a preprocessor from the result of `serialize`. Load only trusted data: unpickling can run code."""
        return stored.loads(base64.b64decode(serialized), what="a preprocessor")

    @classmethod
    def preferred_batch_format(cls) -> str:
        """Return the format to use if a subclass implements several."""
        return "pandas"

    def _fit(self, ds: "Dataset") -> object:
        raise NotImplementedError(f"{type(self).__name__} must implement _fit(dataset), or set _is_fittable = False")

    def _implements(self, batch_format: str) -> bool:
        return hasattr(self, _METHODS[batch_format])

    def _batch_format(self) -> str:
        for batch_format in (self.preferred_batch_format(), *_METHODS):
            if self._implements(batch_format):
                return batch_format
        raise NotImplementedError(f"{type(self).__name__} must implement one of {', '.join(_METHODS.values())}")

    def _check_fitted(self) -> None:
        if self.fit_status() in (self.FitStatus.NOT_FITTED, self.FitStatus.PARTIALLY_FITTED):
            raise PreprocessorNotFittedException(
                f"{type(self).__name__} has not been fitted: call fit(dataset) first, or use fit_transform(dataset)"
            )

    def __repr__(self) -> str:
        settings = (f"{name}={value!r}" for name, value in vars(self).items() if "_" not in (name[0], name[-1]))
        return f"{type(self).__name__}({', '.join(settings)})"
