"""Batches and rows of a dataset, one after the other, while the rest is still being made."""

import threading
from collections.abc import Callable, Iterable, Iterator
from queue import Empty, Full, Queue
from typing import Any, Protocol

import numpy as np

from zmesh.data.engine import blocks
from zmesh.data.engine.imports import without_pandas
from zmesh.data.engine.pieces import Block
from zmesh.runtime_context import get_runtime_context

LOOK_S = 0.1  # a thread that has batches ready looks so often whether the loop was left

_END = object()


class Loops(Iterable[Any]):
    """Batches or rows. Each loop over it begins with the first again, as with a DataLoader of torch."""

    def __init__(self, begin: Callable[[], Iterator[Any]]) -> None:
        self._begin = begin

    def __iter__(self) -> Iterator[Any]:
        return self._begin()


class Source(Protocol):
    """What an iterator takes the rows from: a dataset, or the part of one that a reader gets."""

    def _run(self, rows_max: int | None = None, left: threading.Event | None = None) -> Iterator[Block]:
        """Yield the blocks. Another thread sets `left` when the loop was left."""

    def schema(self) -> Any:
        """See Dataset.schema."""

    def stats(self) -> str:
        """See Dataset.stats."""


class DataIterator:
    """Gives out the rows of a dataset, in batches. It may be passed to tasks and actors.

    Each loop begins with the first row again.
    """

    def __init__(self, source: Source) -> None:
        self._source = source

    def schema(self) -> Any:
        """Return the columns and their types; see Dataset.schema."""
        return self._source.schema()

    def stats(self) -> str:
        """Return what the last run did; see Dataset.stats."""
        return self._source.stats()

    def iter_batches(
        self,
        *,
        batch_size: int | None = 256,
        prefetch_batches: int = 1,
        batch_format: str | None = "default",
        drop_last: bool = False,
        local_shuffle_buffer_size: int | None = None,
        local_shuffle_seed: int | None = None,
    ) -> Iterable[Any]:
        """Return batches of exactly `batch_size` rows; the last may be smaller. None: a batch for each block.

        Each loop over what is returned is an epoch: it begins with the first row again.

        Args:
            prefetch_batches: so many are made ahead, in a thread; 0: none.
            batch_format: "numpy", "pandas" or "pyarrow". Arrays are views of shared memory where that is possible: copy
                one before you change it.
            drop_last: leave a smaller last batch out.
            local_shuffle_buffer_size: rows of a batch are drawn at random from at least so many.
        """
        check_format(batch_format)
        if batch_size is not None and batch_size < 1:
            raise ValueError(f"batch_size must be None or a whole number from 1, not {batch_size!r}")
        if local_shuffle_buffer_size is not None and batch_size is None:
            raise ValueError("local_shuffle_buffer_size needs a batch_size")
        mixing = local_shuffle_buffer_size, local_shuffle_seed

        def batches(left: threading.Event) -> Iterator[Any]:
            source = self._source._run(left=left)
            try:
                tables: Iterable[Any] = (block.table() for block in source if block.rows)
                if mixing[0] is not None:
                    tables = _mixed(tables, max(mixing[0], 1), mixing[1])
                if batch_size is not None:
                    tables = blocks.in_sizes(tables, batch_size, drop_last=drop_last)
                for table in tables:
                    yield blocks.to_batch(table, batch_format)
            finally:
                source.close()  # type: ignore[attr-defined]  # it is a generator

        def begin() -> Iterator[Any]:
            left = threading.Event()
            return _ahead(batches(left), prefetch_batches, left) if prefetch_batches > 0 else batches(left)

        return Loops(begin)

    def iter_rows(self, *, prefetch_batches: int = 1) -> Iterable[dict[str, Any]]:
        """Return the rows, as dicts; see `iter_batches`."""
        tables = self.iter_batches(batch_size=None, batch_format="pyarrow", prefetch_batches=prefetch_batches)
        return Loops(lambda: (row for table in tables for row in blocks.to_rows(table)))

    def iter_torch_batches(
        self,
        *,
        batch_size: int | None = 256,
        prefetch_batches: int = 1,
        dtypes: Any = None,
        device: Any = "auto",
        collate_fn: Callable[[dict[str, Any]], Any] | None = None,
        drop_last: bool = False,
        local_shuffle_buffer_size: int | None = None,
        local_shuffle_seed: int | None = None,
        pin_memory: bool = False,
    ) -> Iterable[Any]:
        """Return dicts of tensors that are on their device; see `iter_batches`.

        Args:
            dtypes: a type of torch for all columns, or {column: type}.
            device: "auto": that of the rank in a training, else the CPU.
            collate_fn: gets the dict of arrays of a batch, and returns what the loop gets; its tensors are moved.
            pin_memory: copy through pinned memory, so that a GPU need not wait.
        """
        import torch

        from zmesh.train.torch import get_device

        place = torch.device(get_device() if device == "auto" else device)
        batches = self.iter_batches(
            batch_size=batch_size,
            prefetch_batches=prefetch_batches,
            drop_last=drop_last,
            local_shuffle_buffer_size=local_shuffle_buffer_size,
            local_shuffle_seed=local_shuffle_seed,
        )

        def moved() -> Iterator[Any]:
            for batch in batches:
                made = collate_fn(batch) if collate_fn is not None else _tensors(batch, dtypes)
                yield _moved(made, place, pin_memory=pin_memory)

        return Loops(moved)

    def materialize(self) -> Any:
        """Run it, and return the dataset of its blocks."""
        from zmesh.data.dataset import MaterializedDataset
        from zmesh.data.plan import Held

        return MaterializedDataset(Held(tuple(self._source._run())))


def check_format(batch_format: Any) -> None:
    """Raise a ValueError if there is no such format of batches."""
    if batch_format not in blocks.FORMATS:
        names = ", ".join(repr(name) for name in blocks.FORMATS)
        raise ValueError(f"batch_format must be one of {names}, not {batch_format!r}")


def _tensors(batch: dict[str, Any], dtypes: Any) -> dict[str, Any]:
    """Return a dict of tensors. Arrays that may not be written are copied, as torch has no such tensors."""
    import torch

    made = {}
    for name, given in batch.items():
        values = blocks.dense(given)
        if values.dtype == object:
            raise TypeError(
                f"the column {name!r} has texts or arrays of unlike shapes, which are no tensor: drop it, or give "
                "collate_fn="
            )
        kind = dtypes.get(name) if isinstance(dtypes, dict) else dtypes
        tensor = torch.as_tensor(values if values.flags.writeable else values.copy())
        made[name] = tensor if kind is None else tensor.to(kind)
    return made


def _moved(value: Any, device: Any, *, pin_memory: bool) -> Any:
    """Return tensors, also those in dicts, lists and tuples, on a device."""
    import torch

    if isinstance(value, torch.Tensor):
        if device.type == "cpu":
            return value
        return (value.pin_memory() if pin_memory else value).to(device, non_blocking=pin_memory)
    if isinstance(value, dict):
        return {name: _moved(one, device, pin_memory=pin_memory) for name, one in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(_moved(one, device, pin_memory=pin_memory) for one in value)
    return value


def _mixed(tables: Iterable[Any], least: int, seed: int | None) -> Iterator[Any]:
    """Yield the rows in another order. Each is drawn from at least `least` rows, but for the last."""
    rng = np.random.default_rng(seed)
    kept: list[Any] = []
    count = 0
    for table in tables:
        kept.append(table)
        count += len(table)
        if count >= 2 * least:
            whole = blocks.unite(kept)
            whole = whole.take(without_pandas.array(rng.permutation(count)))
            yield whole.slice(least)
            kept, count = [whole.slice(0, least)], least
    if count:
        yield blocks.unite(kept).take(without_pandas.array(rng.permutation(count)))


def _ahead(items: Iterator[Any], count: int, left: threading.Event) -> Iterator[Any]:
    """Yield the items, which a thread makes `count` ahead. When the caller stops, `left` is set and the thread ends."""
    ready: Queue[tuple[Any, BaseException | None]] = Queue(count)

    def give(item: Any, error: BaseException | None = None) -> None:
        while not left.is_set():
            try:
                ready.put((item, error), timeout=LOOK_S)
                return
            except Full:
                continue

    def work() -> None:
        get_runtime_context().work_in_this_thread()
        try:
            for item in items:
                give(item)
                if left.is_set():
                    break
            items.close()  # type: ignore[attr-defined]  # it is a generator
            give(_END)
        except BaseException as error:  # of the user's functions, most likely; the loop raises it
            give(_END, error)

    thread = threading.Thread(target=work, name="zmesh.data: batches", daemon=True)
    thread.start()
    try:
        while True:
            item, error = ready.get()
            if error is not None:
                raise error
            if item is _END:
                return
            yield item
    finally:
        left.set()
        while True:
            try:
                ready.get_nowait()
            except Empty:
                break
