"""Splits a training run's datasets into one shard per rank.

A dataset with a `streaming_split` method splits itself. For lists, arrays, tables and other iterables, each rank gets
every n-th item.
"""

import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

from zmesh.exceptions import ConfigError
from zmesh.train._execution.order import fingerprinted
from zmesh.train._execution.worker import _ActorSession
from zmesh.train.context import current


@dataclass(frozen=True)
class DataConfig:
    """Which datasets to split across the ranks.

    Attributes:
        datasets_to_split: A list of dataset names, or "all". Every rank gets the whole of the other datasets.

    Example:
        >>> zmesh.train.DataConfig(datasets_to_split=["train"])
        DataConfig(datasets_to_split=['train'])
    """

    datasets_to_split: str | Sequence[str] = "all"

    def __post_init__(self) -> None:
        if isinstance(self.datasets_to_split, str) and self.datasets_to_split != "all":
            raise ConfigError(f'datasets_to_split must be "all" or a list of names; got {self.datasets_to_split!r}')


class Datasets:
    """The validated `datasets=` argument of a trainer.

    Args:
        datasets: {name: dataset, or a function that returns one}. Functions are called when the ranks start.
        config: Which datasets to split.

    Raises:
        ConfigError: A dataset cannot be split, or the config names an unknown dataset.
    """

    def __init__(self, datasets: Mapping[str, Any], config: DataConfig) -> None:
        self._given = dict(datasets)
        self._split = set(datasets) if config.datasets_to_split == "all" else set(config.datasets_to_split)
        unknown = ", ".join(sorted(self._split - set(datasets)))
        if unknown:
            raise ConfigError(
                f"datasets_to_split has unknown names: {unknown}; the trainer's datasets are: "
                f"{', '.join(datasets) or 'none'}"
            )
        for name, dataset in datasets.items():
            if not _is_function(dataset):
                _check_dataset(name, dataset)

    @cached_property
    def _made(self) -> dict[str, Any]:
        """The datasets by name, with each function replaced by its result."""
        datasets = {name: dataset() if _is_function(dataset) else dataset for name, dataset in self._given.items()}
        for name, dataset in datasets.items():
            _check_dataset(name, dataset)
        return datasets

    def shards(self, size: int, *, per_process: bool = False, nodes: Sequence[str] = ()) -> list[dict[str, Any]]:
        """Return {name: shard} for each rank. The shards of a dataset have equal length.

        Args:
            size: The number of ranks.
            per_process: Whether each rank calls this method separately and uses only its own shard.
            nodes: The node ID of each rank, if they are known.
        """
        parts = {
            name: self._split_dataset(name, dataset, size, per_process, nodes) for name, dataset in self._made.items()
        }
        return [{name: split[rank] for name, split in parts.items()} for rank in range(size)]

    def _split_dataset(
        self, name: str, dataset: Any, size: int, per_process: bool, nodes: Sequence[str]
    ) -> Sequence[Any]:
        splits_itself = hasattr(dataset, "streaming_split")
        if name not in self._split:
            return [dataset.streaming_split(1, equal=True)[0] if splits_itself else dataset for _ in range(size)]
        if splits_itself:
            # If each process split the stream, the other ranks' shards would stay unread in the object store.
            split = dataset.split if per_process and size > 1 else dataset.streaming_split
            hints = {"locality_hints": nodes} if _is_unordered(dataset) else {}
            parts: Sequence[Any] = split(size, equal=True, **hints)
            return parts
        return [_shard(dataset, rank, size, name) for rank in range(size)]


def _is_unordered(dataset: Any) -> bool:
    """Return whether a rank's rows may depend on where blocks are stored. Otherwise a seeded run must be repeatable."""
    data = sys.modules.get("zmesh.data")
    if data is None or not isinstance(dataset, data.Dataset):
        return False
    return not data.DataContext.get_current().execution_options.preserve_order


def _is_function(dataset: Any) -> bool:
    return callable(dataset) and not isinstance(dataset, Iterable)


def _check_dataset(name: str, dataset: Any) -> None:
    """Raise ConfigError if a dataset cannot be split."""
    if hasattr(dataset, "streaming_split"):
        return
    if isinstance(dataset, Iterator):
        raise ConfigError(
            f"the dataset {name!r} is a {type(dataset).__name__}, which can be read only once. Pass a list instead"
        )
    if isinstance(dataset, tuple) and dataset and all(getattr(item, "ndim", 0) for item in dataset):
        raise ConfigError(
            f"the dataset {name!r} is a tuple of arrays. Pass list(zip(X, y)), or pass each array under its own name"
        )
    is_sequence = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    if isinstance(dataset, str | bytes | Mapping | Set) or not (is_sequence or isinstance(dataset, Iterable)):
        raise ConfigError(
            f"the dataset {name!r} must be a list, an array, a table or another iterable of rows; got "
            f"{type(dataset).__name__}"
        )


def _shard(dataset: Any, rank: int, size: int, name: str) -> Any:
    """Return every n-th item, of the same type if the dataset can be sliced."""
    if not (hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")):
        return _EveryNth(dataset, rank, size, name)
    length = _length(dataset) // size
    if not length and _length(dataset):
        raise ConfigError(
            f"the dataset {name!r} has fewer items than the {size} ranks, so their shards of equal length would all be "
            "empty. Use fewer ranks, or leave it out of DataConfig(datasets_to_split=[...])"
        )
    try:
        part = dataset[rank : length * size : size]
    except Exception:  # the class does not support slices
        part = None
    return part if type(part) is type(dataset) and _length(part) == length else _EveryNthOfSequence(dataset, rank, size)


def _length(dataset: Any) -> int:
    """Return the number of items. A sparse matrix does not support `len`."""
    return int(dataset.shape[0] if hasattr(dataset, "nnz") else len(dataset))


class _EveryNth:
    """Every n-th item of an iterable, starting at index `rank`."""

    def __init__(self, dataset: Any, rank: int, size: int, name: str) -> None:
        self._dataset, self._rank, self._size, self._name = dataset, rank, size, name
        self._register_with_torch()

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._register_with_torch()

    def _register_with_torch(self) -> None:
        """Make a DataLoader iterate over the shard of an IterableDataset, instead of indexing it."""
        if (data := sys.modules.get("torch.utils.data")) is not None:
            data.IterableDataset.register(_EveryNth)

    def __iter__(self) -> Iterator[Any]:
        items, session = iter(self._dataset), current()
        if self._size > 1 and isinstance(session, _ActorSession) and session.pid == os.getpid():
            items = fingerprinted(items, partial(session.record_order, self._name))
        return (group[self._rank] for group in zip(*[items] * self._size, strict=False))


class _EveryNthOfSequence:
    """Every n-th item of a sequence, with random access so that a DataLoader can shuffle it."""

    def __init__(self, dataset: Any, rank: int, size: int) -> None:
        self._dataset, self._rank, self._size = dataset, rank, size

    def __len__(self) -> int:
        return len(self._dataset) // self._size

    def __getitem__(self, index: int) -> Any:
        if not 0 <= index < len(self):
            raise IndexError(index)
        return self._dataset[self._rank + index * self._size]

    def __iter__(self) -> Iterator[Any]:
        return (self[index] for index in range(len(self)))
