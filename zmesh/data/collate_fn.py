"""Base classes that select the batch format for a `collate_fn` of `iter_torch_batches`, as in Ray Data."""

from typing import Any

from zmesh.data._types import BatchFormat

__all__ = ["ArrowBatchCollateFn", "CollateFn", "NumpyBatchCollateFn", "PandasBatchCollateFn"]


class CollateFn[T]:
    """Converts a batch for `iter_torch_batches`. Derive your own from the Arrow, NumPy or pandas subclass."""

    batch_format: BatchFormat = "numpy"

    def __call__(self, batch: T) -> Any:
        """Return the value to yield for a batch, usually tensors."""
        raise NotImplementedError(f"{type(self).__name__} must implement __call__(batch)")


class ArrowBatchCollateFn(CollateFn[Any]):
    """Receives a `pyarrow.Table`."""

    batch_format = "pyarrow"


class NumpyBatchCollateFn(CollateFn[Any]):
    """Receives a dict of NumPy arrays."""


class PandasBatchCollateFn(CollateFn[Any]):
    """Receives a `pandas.DataFrame`."""

    batch_format = "pandas"
