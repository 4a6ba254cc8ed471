"""`Datasink`, the extension point for writing a dataset to a destination of your own, as in Ray Data."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import pyarrow as pa

from zmesh._api import internal
from zmesh._base import pickling
from zmesh._base.functions import signature_of
from zmesh.data._dataset_protocol import DatasetLike
from zmesh.data._engine.base.task_context import TaskContext
from zmesh.data._engine.conversion.batch_formats import with_structs
from zmesh.data._engine.execution.settings import RunSettings
from zmesh.data._engine.operators import exchange
from zmesh.data._engine.plan import Exchange
from zmesh.data._engine.tables.blocks import arrow_schema
from zmesh.data._engine.tables.pieces import Block, Piece
from zmesh.runtime_context import get_runtime_context
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

__all__ = ["Datasink", "WriteContext", "WriteResult"]


@dataclass(frozen=True)
class WriteContext:
    """Identifies a call of `Datasink.write`.

    Attributes:
        task_idx: A number that is unique within the write, and the same if the call is retried.
        kwargs: Empty; a sink may use it for its own values.
    """

    task_idx: int
    kwargs: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class WriteResult[T]:
    """The number of rows and bytes that were written, and the value returned by each `write`, in dataset order."""

    num_rows: int
    size_bytes: int
    write_returns: list[T]


class Datasink[T]:
    """Base class of destinations for `Dataset.write_datasink`. A subclass implements `write`.

    `write` runs in tasks, on a copy of the sink, while the dataset is still being computed. It is called again if its
    worker dies, unless `max_retries` is 0. The other methods run in the driver.
    """

    def on_write_start(self, schema: pa.Schema | None = None) -> None:
        """Prepare the destination, before the first `write`. `schema` is that of the first block, or None."""

    def write(self, blocks: Iterable[pa.Table], ctx: WriteContext) -> T:
        """Write Arrow tables, and return a value for `on_write_complete`."""
        raise NotImplementedError(f"{type(self).__name__} must implement write(blocks, ctx)")

    def on_write_complete(self, write_result: WriteResult[T]) -> None:
        """Commit the write, after all tasks have succeeded."""

    def on_write_failed(self, error: Exception) -> None:
        """Clean up after a failure. The error is raised afterwards."""

    def get_name(self) -> str:
        """Return the name that `stats()` shows."""
        return type(self).__name__.removeprefix("_").removesuffix("Datasink")

    @property
    def supports_distributed_writes(self) -> bool:
        """Whether `write` may run on other hosts. If not, a driver whose host has no CPUs calls it itself."""
        return True

    @property
    def min_rows_per_write(self) -> int | None:
        """The minimum number of rows per `write` if the dataset has that many, or None for no minimum."""
        return None


def write(dataset: DatasetLike, sink: Datasink[Any], options: Mapping[str, Any]) -> None:
    """Execute a dataset into a sink. See `Dataset.write_datasink`."""
    if not isinstance(sink, Datasink):
        raise TypeError(f"write_datasink() requires an instance of a Datasink subclass; got {sink!r}")
    options = dict(options)
    options |= options.pop("ray_remote_args", None) or {}
    is_in_driver = False
    if not sink.supports_distributed_writes:
        node = get_runtime_context().get_node_id()
        is_in_driver = not internal.node_cpus().get(node) and options.keys() <= {"concurrency"}
        options["scheduling_strategy"] = NodeAffinitySchedulingStrategy(node, False)
    source, min_rows = dataset, sink.min_rows_per_write
    if min_rows:
        source = dataset._add_exchange(f"at least {min_rows:,} rows", partial(exchange.coalesce, min_rows))
    writer = _Writer(sink)
    started = source._derive(Exchange("start the write", (source._node,), writer.pieces, needs_rows=False))
    # The pieces do the writing. The step gives their tasks a name and options.
    written = started._add_step(f"write {sink.get_name()}", _unchanged, options, whole=True)
    try:
        if is_in_driver:
            results = writer.write_here(source._run_for(dataset))
        else:
            results = (block.table() for block in written._run_for(dataset))
        calls = [call for table in results for call in table.to_pylist()]
        writer.start(None)
        returns = [internal.cloud_loads(call["returned"]) for call in calls]
        rows, size = (sum(call[key] for call in calls) for key in ("rows", "bytes"))
        sink.on_write_complete(WriteResult(rows, size, returns))
    except Exception as error:
        sink.on_write_failed(error)
        raise


class _Writer:
    """Calls `on_write_start` when the first rows arrive, so that tasks get the sink with the state that it has set."""

    def __init__(self, sink: Datasink[Any]) -> None:
        self._sink = sink
        self._is_started = False

    def start(self, schema: pa.Schema | None) -> None:
        if not self._is_started:
            self._is_started = True
            takes_schema = bool(signature_of(self._sink.on_write_start).parameters)  # not in older Ray versions
            self._sink.on_write_start(*([schema] if takes_schema else []))

    def _numbered(self, source: Iterable[Block]) -> Iterator[tuple[int, Block]]:
        for number, block in enumerate(block for block in source if block.rows):
            self.start(arrow_schema(block.schema))
            yield number, block

    def pieces(self, source: Iterable[Block], settings: RunSettings) -> Iterator[Piece]:
        for number, block in self._numbered(source):
            yield Piece(partial(_write_block, self._sink, number), (block,), 1, block.bytes, is_single_task=True)

    def write_here(self, source: Iterable[Block]) -> Iterator[pa.Table]:
        """Write the blocks in this process. Like a task, each call gets a copy of the sink."""
        for number, block in self._numbered(source):
            yield from _write_block(internal.cloud_loads(pickling.cloud_dumps(self._sink)), number, block.table())


def _write_block(sink: Datasink[Any], number: int, table: pa.Table) -> Iterator[pa.Table]:
    returned = pickling.cloud_dumps(sink.write(iter([with_structs(table)]), WriteContext(number)))
    yield pa.table({"rows": [table.num_rows], "bytes": [table.nbytes], "returned": [returned]})


def _unchanged(table: pa.Table, task: TaskContext) -> pa.Table:
    return table
