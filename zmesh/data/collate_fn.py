"""Base classes by which a `collate_fn` of `iter_torch_batches` chooses the format of its batches, as in Ray Data."""

from typing import Any, Generic, TypeVar

from zmesh.data._types import BatchFormat

__all__ = ["ArrowBatchCollateFn", "CollateFn", "NumpyBatchCollateFn", "PandasBatchCollateFn"]

T = TypeVar("T")


class CollateFn(Generic[T]):
    """Turns a batch into what `iter_torch_batches` yields. Subclass one of its subclasses."""

    batch_format: BatchFormat = "numpy"

    def __call__(self, batch: T) -> Any:
        """Return tensors, or anything else, for a batch."""
        raise NotImplementedError(f"{type(self).__name__} must implement __call__(batch)")


class ArrowBatchCollateFn(CollateFn[Any]):
    """Receives a `pyarrow.Table`."""

    batch_format = "pyarrow"


class NumpyBatchCollateFn(CollateFn[Any]):
    """Receives a dict of NumPy arrays."""


class PandasBatchCollateFn(CollateFn[Any]):
    """Receives a `pandas.DataFrame`."""

    batch_format = "pandas"
