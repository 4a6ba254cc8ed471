"""`DataIterator`: streams the rows or batches of a dataset while the rest is still being computed."""

import copy
import threading
from collections import UserDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Literal, Protocol, overload

import numpy as np
import pyarrow as pa

from zmesh._api import functions as api
from zmesh.data._counts import check_number, parse_optional_count
from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.conversion import arrow_numpy
from zmesh.data._engine.conversion.batch_formats import (
    BLOCK_FORMAT,
    check_batch_format,
    stack_arrays,
    to_batch,
    to_rows,
)
from zmesh.data._engine.conversion.block_builder import convert_value
from zmesh.data._engine.operators.columns import Schema
from zmesh.data._engine.tables.pieces import Block
from zmesh.data._engine.tables.schemas import concat_tables, rebatch
from zmesh.data._types import (
    Batch,
    BatchFormat,
    NumpyBatch,
    NumpyFormat,
    Row,
    TorchDevice,
    TorchDtypes,
)
from zmesh.data.collate_fn import CollateFn
from zmesh.runtime_context import get_runtime_context

if TYPE_CHECKING:
    import pandas

    from zmesh.data.dataset import MaterializedDataset


_END = object()


class _Reiterable(Iterable[Any]):
    """An iterable that restarts for every loop, as a PyTorch DataLoader does."""

    def __init__(self, begin: Callable[[], Iterator[Any]]) -> None:
        self._begin = begin

    def __iter__(self) -> Iterator[Any]:
        return self._begin()


class _BlockSource(Protocol):
    """Supplies the blocks of an iterator: a dataset, or one reader's part of a `streaming_split`."""

    def _run(
        self, rows_max: int | None = None, stop: threading.Event | None = None, *, needs_refs: bool = False
    ) -> Iterator[Block]:
        """Yield the blocks. Another thread sets `stop` when the consumer has left its loop."""

    def schema(self) -> Schema | None:
        """See Dataset.schema."""

    def stats(self) -> str:
        """See Dataset.stats."""


class DataIterator:
    """Iterates over the rows of a dataset. It can be passed to tasks and actors.

    Each loop is an epoch, which starts again from the first row.
    """

    def __init__(self, source: _BlockSource) -> None:
        self._source = source

    def schema(self) -> Schema | None:
        """Return the column names and types; see `Dataset.schema`."""
        return self._source.schema()

    def stats(self) -> str:
        """Return statistics of the last execution; see `Dataset.stats`."""
        return self._source.stats()

    @overload
    def iter_batches(
        self,
        *,
        batch_format: NumpyFormat = "default",
        batch_size: int | None = 256,
        prefetch_batches: int = 1,
        drop_last: bool = False,
        local_shuffle_buffer_size: int | None = None,
        local_shuffle_seed: int | None = None,
    ) -> "Iterable[NumpyBatch]": ...
    @overload
    def iter_batches(
        self,
        *,
        batch_format: Literal["pandas"],
        batch_size: int | None = 256,
        prefetch_batches: int = 1,
        drop_last: bool = False,
        local_shuffle_buffer_size: int | None = None,
        local_shuffle_seed: int | None = None,
    ) -> "Iterable[pandas.DataFrame]": ...
    @overload
    def iter_batches(
        self,
        *,
        batch_format: Literal["pyarrow"] | None,
        batch_size: int | None = 256,
        prefetch_batches: int = 1,
        drop_last: bool = False,
        local_shuffle_buffer_size: int | None = None,
        local_shuffle_seed: int | None = None,
    ) -> "Iterable[pa.Table]": ...
    def iter_batches(
        self,
        *,
        batch_size: int | None = 256,
        prefetch_batches: int = 1,
        batch_format: BatchFormat = "default",
        drop_last: bool = False,
        local_shuffle_buffer_size: int | None = None,
        local_shuffle_seed: int | None = None,
    ) -> Iterable[Batch]:
        """Return an iterable of batches. Each loop over it starts again from the first row.

        Args:
            batch_size: Number of rows in each batch; the last may have fewer. None yields a batch for each block.
            prefetch_batches: Number of batches to prepare in a background thread. 0 disables prefetching.
            batch_format: "numpy" (the default), "pandas" or "pyarrow". Arrays are read-only views of shared memory
                where possible; copy one before modifying it.
            drop_last: Drop the last batch if it has fewer than `batch_size` rows.
            local_shuffle_buffer_size: If set, shuffle rows through a buffer of at least this many rows. Requires
                `batch_size`.
            local_shuffle_seed: The seed of that shuffle.
        """
        check_batch_format(batch_format)
        batch_size = parse_optional_count("batch_size", batch_size)
        local_shuffle_buffer_size = parse_optional_count("local_shuffle_buffer_size", local_shuffle_buffer_size, None)
        check_number("prefetch_batches", prefetch_batches)
        if local_shuffle_buffer_size is not None and batch_size is None:
            raise ValueError("local_shuffle_buffer_size requires a batch_size")
        mixing = local_shuffle_buffer_size, local_shuffle_seed
        return self._batches(batch_format, prefetch_batches, batch_size, mixing, drop_last=drop_last)

    def _batches(
        self,
        batch_format: str | None,
        prefetch_batches: int,
        batch_size: int | None = None,
        mixing: tuple[int | None, int | None] = (None, None),
        *,
        drop_last: bool = False,
    ) -> Iterable[Any]:
        """Return an iterable of batches. `mixing` is the buffer size and the seed of the local shuffle."""

        def batches(stop: threading.Event) -> Iterator[Any]:
            source = self._source._run(stop=stop)
            try:
                tables: Iterable[Any] = (block.table() for block in source if block.rows)
                if mixing[0] is not None:
                    tables = _shuffle_locally(tables, max(mixing[0], 1), mixing[1])
                if batch_size is not None:
                    tables = rebatch(tables, batch_size, drop_last=drop_last)
                for table in tables:
                    yield to_batch(table, batch_format)
            finally:
                source.close()  # type: ignore[attr-defined]  # it is a generator

        def begin() -> Iterator[Any]:
            stop = threading.Event()
            return _prefetch(batches(stop), prefetch_batches, stop) if prefetch_batches > 0 else batches(stop)

        return _Reiterable(begin)

    def iter_rows(self, *, prefetch_batches: int = 1) -> Iterable[Row]:
        """Return an iterable of rows as dicts; see `iter_batches`."""
        check_number("prefetch_batches", prefetch_batches)
        tables = self._batches(BLOCK_FORMAT, prefetch_batches)

        def rows() -> Iterator[Row]:
            for table in tables:
                yield from to_rows(table)

        return _Reiterable(rows)

    def iter_torch_batches(
        self,
        *,
        batch_size: int | None = 256,
        prefetch_batches: int = 1,
        dtypes: TorchDtypes = None,
        device: TorchDevice = "auto",
        collate_fn: Callable[[NumpyBatch], object] | None = None,
        drop_last: bool = False,
        local_shuffle_buffer_size: int | None = None,
        local_shuffle_seed: int | None = None,
        pin_memory: bool = False,
    ) -> Iterable[Any]:
        """Return an iterable of dicts of PyTorch tensors. See `iter_batches` for the other arguments.

        Args:
            dtypes: A torch dtype for all columns, or {column: dtype}.
            device: The device to move the tensors to. "auto" is the worker's device in a training run, and otherwise
                the CPU.
            collate_fn: Takes a dict of NumPy arrays and returns the batch to yield. Its tensors are moved to the
                device. The classes in `zmesh.data.collate_fn` take other formats.
            pin_memory: Copy through pinned memory, so that transfers to a GPU do not block.
        """
        import torch

        from zmesh.train.torch import get_device

        place = torch.device(get_device() if device == "auto" else device)
        batches = self.iter_batches(
            batch_size=batch_size,
            batch_format=collate_fn.batch_format if isinstance(collate_fn, CollateFn) else "default",
            prefetch_batches=prefetch_batches,
            drop_last=drop_last,
            local_shuffle_buffer_size=local_shuffle_buffer_size,
            local_shuffle_seed=local_shuffle_seed,
        )
        if collate_fn is not None and dtypes is not None:
            raise ValueError("pass either dtypes or collate_fn, which must then convert the types itself")

        def moved() -> Iterator[Any]:
            for batch in batches:
                tensors = collate_fn(batch) if collate_fn is not None else _to_tensors(batch, dtypes)
                yield _to_device(tensors, place, pin_memory=pin_memory)

        return _Reiterable(moved)

    def materialize(self) -> "MaterializedDataset":
        """Execute the source, and return its blocks as a dataset."""
        from zmesh.data._engine.plan import Materialized, result_of
        from zmesh.data.dataset import MaterializedDataset

        source = getattr(self._source, "_node", Materialized(()))
        return MaterializedDataset(result_of(source, self._source._run(needs_refs=True)))


def _to_tensors(batch: dict[str, Any], dtypes: Any) -> dict[str, Any]:
    """Convert a batch to a dict of tensors. Read-only arrays are copied, because tensors are always writable."""
    import torch

    tensors = {}
    for name, column in batch.items():
        values = stack_arrays(column)
        if values.dtype == object:
            values = stack_arrays(np.fromiter(map(convert_value, values), object))
        if values.dtype == object:
            raise TypeError(
                f"the column {name!r} holds strings or arrays of different shapes, so it cannot be a tensor; "
                "drop it, or pass collate_fn="
            )
        dtype = dtypes.get(name) if isinstance(dtypes, Mapping) else dtypes
        tensor = torch.as_tensor(values if values.flags.writeable else values.copy())
        tensors[name] = tensor if dtype is None else tensor.to(dtype)
    return tensors


def _to_device(value: Any, device: Any, *, pin_memory: bool) -> Any:
    """Move tensors to a device, including those nested in mappings, lists and tuples."""
    import torch

    if isinstance(value, torch.Tensor):
        if device.type == "cpu":
            return value
        return (value.pin_memory() if pin_memory else value).to(device, non_blocking=pin_memory)
    if isinstance(value, Mapping):
        if device.type == "cpu" and not isinstance(value, dict):
            return value
        moved = {name: _to_device(item, device, pin_memory=pin_memory) for name, item in value.items()}
        if not isinstance(value, UserDict):
            return moved
        value = copy.copy(value)  # a tokenizer's output has methods and attributes of its own
        value.update(moved)
    elif isinstance(value, list | tuple):
        items = (_to_device(item, device, pin_memory=pin_memory) for item in value)
        return getattr(value, "_make", type(value))(items)
    return value


def _shuffle_locally(tables: Iterable[Table], min_rows: int, seed: int | None) -> Iterator[Any]:
    """Shuffle rows through a buffer of at least `min_rows` rows."""
    rng = np.random.default_rng(seed)
    buffer: list[Any] = []
    rows = 0
    for table in tables:
        buffer.append(table)
        rows += len(table)
        if rows >= 2 * min_rows:
            shuffled = concat_tables(buffer)
            shuffled = shuffled.take(arrow_numpy.array(rng.permutation(rows)))
            yield shuffled.slice(min_rows)
            buffer, rows = [shuffled.slice(0, min_rows)], min_rows
    if rows:
        yield concat_tables(buffer).take(arrow_numpy.array(rng.permutation(rows)))


def _prefetch(items: Iterator[Any], count: int, stop: threading.Event) -> Iterator[Any]:
    """Yield items that a thread computes up to `count` ahead. If the caller stops early, `stop` ends the thread."""
    # Ctrl-C can leave the lock of a bounded `Queue` held, so the consumer acknowledges each item instead.
    ready: SimpleQueue[tuple[Any, BaseException | None]] = SimpleQueue()
    consumed: SimpleQueue[None] = SimpleQueue()

    def produce() -> None:
        if api.is_initialized():  # a small plan needs no node
            get_runtime_context().work_in_this_thread()
        try:
            for index, item in enumerate(items):
                if index >= count:
                    consumed.get()
                if stop.is_set():
                    break
                ready.put((item, None))
            items.close()  # type: ignore[attr-defined]  # it is a generator
            ready.put((_END, None))
        except BaseException as error:  # usually from a user function; the consumer raises it
            ready.put((_END, error))

    thread = threading.Thread(target=produce, name="zmesh.data: batches", daemon=True)
    try:
        thread.start()
        while True:
            item, error = ready.get()
            consumed.put(None)
            if error is not None:
                raise error
            if item is _END:
                return
            yield item
    finally:
        stop.set()
        consumed.put(None)
        while not ready.empty():
            ready.get()
