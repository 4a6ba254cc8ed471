"""`Dataset.streaming_split`: a coordinator actor executes the dataset and distributes its blocks to several readers."""

import asyncio
import threading
import uuid
import weakref
from collections import deque
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._base.log import warn
from zmesh._base.own_work import own_work
from zmesh.data._counts import parse_count
from zmesh.data._dataset_protocol import DatasetLike
from zmesh.data._engine.execution import locality
from zmesh.data._engine.execution.chain import count_live_hosts
from zmesh.data._engine.execution.dependencies import PANDAS_MODULES
from zmesh.data._engine.execution.executor import execute
from zmesh.data._engine.execution.report import REFRESH_INTERVAL_S, RunStats
from zmesh.data._engine.execution.settings import RunSettings
from zmesh.data._engine.operators.columns import Schema
from zmesh.data._engine.plan import Materialized, result_of
from zmesh.data._engine.tables.pieces import Block, split_blocks
from zmesh.data.context import DataContext
from zmesh.data.iterator import DataIterator
from zmesh.exceptions import OwnerDiedError
from zmesh.remote_function import remote

STALL_WARNING_S = 10.0  # a reader warns after waiting this long for one that has never read
STALLS_MAX = 30  # or this many times as long for one that has, which may just be slow
HEARTBEAT_INTERVAL_S = 1.0  # interval between checks that a reader's process is alive


class Epoch:
    """One execution of the dataset, and the blocks assigned to each reader.

    Attributes:
        budget_bytes: The total size of queued blocks at which the execution pauses.
        queues: The blocks that each reader has been assigned but has not fetched.
        active_readers: The readers that have not finished their loop.
        error: The exception that ended the execution, if any.
    """

    def __init__(self, dataset: DatasetLike, readers: int, equal: bool, hosts: Sequence[str] = ()) -> None:
        dataset._report = RunStats(dataset.name or "")
        settings = RunSettings(dataset._report, readers=readers)
        self.budget_bytes = settings.budget_bytes
        self.queues: list[deque[Block]] = [deque() for _ in range(readers)]
        self.active_readers = set(range(readers))
        self.error: Exception | None = None
        self._source = execute(dataset._node, settings)
        self._rows_assigned = [0] * readers
        self._equal = equal
        self._hosts = hosts
        self._unassigned: list[Block] = []  # rows held back until they can be divided equally
        self._has_other_hosts = count_live_hosts() > 1
        self._unusable_hosts: set[str] = set()

    def advance(self) -> bool:
        """Distribute the next block, and return whether there was one."""
        block = next(self._source, None)
        if block is not None and (self._hosts or (self._equal and self._has_other_hosts)):
            api.wait([block.ref], fetch_local=False)  # this asks the owner of a materialized block where it is
        if self._equal and self._hosts:
            parts = self._equal_parts_by_host(block)
            if block is None and not any(parts):
                return False
        elif block is None:
            return False
        elif self._equal:
            self._unassigned.append(block)
            rows_per_reader, remainder = divmod(sum(pending.rows for pending in self._unassigned), len(self.queues))
            *parts, self._unassigned = split_blocks(
                self._unassigned, [rows_per_reader] * len(self.queues) + [remainder]
            )
            if self._has_other_hosts:
                parts = locality.cut_at_source(block, parts, self._unusable_hosts)
        else:
            chosen = locality.next_reader(block, self._rows_assigned, self._hosts)
            self._rows_assigned[chosen] += block.rows
            parts = [[block] if reader == chosen else [] for reader in range(len(self.queues))]
        for reader in self.active_readers:
            self.queues[reader].extend(parts[reader])
        return True

    def _equal_parts_by_host(self, block: Block | None) -> list[list[Block]]:
        """Collect about two blocks for each reader, and then divide them. `block` is None after the last one."""
        readers = len(self.queues)
        if block is not None:
            self._unassigned.append(block)
            unassigned_bytes = sum(pending.bytes for pending in self._unassigned)
            if len(self._unassigned) < 2 * readers and unassigned_bytes < self.budget_bytes / 2:
                return [[] for _ in range(readers)]
        rows_per_reader, remainder = divmod(sum(pending.rows for pending in self._unassigned), readers)
        *parts, self._unassigned = locality.split_by_host(
            self._unassigned, [rows_per_reader] * readers + [remainder], [*self._hosts, ""]
        )
        return parts

    def leave(self, reader: int) -> None:
        """Remove a reader that needs no more blocks. The execution stops when the last one has left."""
        self.active_readers.discard(reader)
        self.queues[reader].clear()
        if not self.active_readers:
            self._source.close()  # type: ignore[attr-defined]  # it is a generator


@own_work
class SplitCoordinator:
    """The actor that serves all readers. They may be in different epochs, but queued bytes are limited.

    A reader announces with `leave` that it is about to close a stream. A stream that closes without that announcement
    means that the reader's process has died, so its rows would be lost. The other readers then get an error in the
    first epoch that the dead one did not finish, unless it died between two epochs and another process takes over its
    iterator.

    Args:
        readers: The number of readers.
        equal: Give every reader the same number of rows, and drop the remainder.
        hosts: The node of each reader, if they are known and differ.
    """

    __preload__ = PANDAS_MODULES

    def __init__(
        self, dataset: DatasetLike, readers: int, equal: bool, context: DataContext, hosts: Sequence[str] = ()
    ) -> None:
        DataContext._current = context
        self._dataset = dataset
        self._epoch_args = dataset, readers, equal, hosts
        self._epochs: dict[int, Epoch] = {}  # {number: epoch}, until all readers have finished it
        self._epochs_started = [0] * readers  # the number of epochs that each reader has started
        self._leaving: set[str] = set()  # the streams for which `leave` has been called
        self._progress = asyncio.Event()  # set when a queue shrinks, or a reader leaves or dies
        self._dead_readers: dict[int, int] = {}  # {dead reader: the first epoch that it did not finish}

    async def read(self, reader: int, stream: str) -> AsyncIterator[Block]:
        """Yield the blocks of the next epoch of a reader. `stream` names this call for `leave`."""
        _allow_blocking()
        number = self._epochs_started[reader]
        self._epochs_started[reader] += 1
        if self._dead_readers.get(reader) == number:  # it died between two epochs, and another process is taking over
            del self._dead_readers[reader]
            self._progress.set()
        if number not in self._epochs:
            self._epochs[number] = Epoch(*self._epoch_args)
        epoch = self._epochs[number]
        try:
            while await self._has_more(number, reader, stream):
                self._progress.set()
                yield epoch.queues[reader].popleft()
        except GeneratorExit:
            self._closed(stream, reader, number)
            raise
        finally:
            epoch.leave(reader)
            if not epoch.active_readers:
                del self._epochs[number]
            self._progress.set()

    async def heartbeat(self, reader: int, stream: str) -> AsyncIterator[None]:
        """Yield periodically. The stream is closed if its reader dies, even between epochs."""
        try:
            while True:
                yield None
                await asyncio.sleep(HEARTBEAT_INTERVAL_S)
        except GeneratorExit:
            self._closed(stream, reader, self._epochs_started[reader])
            raise

    async def schema(self) -> Schema | None:
        """Return the columns and their types."""
        _allow_blocking()
        return self._dataset.schema()

    async def stats(self) -> str:
        """Return the statistics of the last epoch."""
        return self._dataset.stats()

    async def leave(self, stream: str) -> None:
        """Record that a reader is about to close a stream on purpose."""
        self._leaving.add(stream)
        self._progress.set()

    def _closed(self, stream: str, reader: int, number: int) -> None:
        """Handle a stream that was closed early. If its reader has died, `number` is its first unfinished epoch."""
        if stream not in self._leaving:
            self._dead_readers[reader] = min(number, self._dead_readers.get(reader, number))
            self._progress.set()
        self._leaving.discard(stream)

    async def _has_more(self, number: int, reader: int, stream: str) -> bool:
        """Wait until a reader has a block, or return False if its epoch is finished.

        Computing a block does not yield to the event loop, so all other calls wait meanwhile.
        """
        epoch, stalls = self._epochs[number], 0
        while epoch.error is None and not epoch.queues[reader]:
            if stream in self._leaving:  # closing takes effect only at a yield, which may never be reached
                self._leaving.discard(stream)
                return False
            self._check_readers(number)
            lagging = self._lagging_readers(epoch.budget_bytes)
            if not lagging:
                try:
                    if epoch.advance():
                        continue
                except Exception as error:  # usually from a user function; every reader raises it
                    epoch.error = error
                    break
                if not any(unfinished <= number for unfinished in self._dead_readers.values()):
                    return False
            self._progress.clear()
            try:
                await asyncio.wait_for(self._progress.wait(), STALL_WARNING_S)
            except TimeoutError:
                self._check_readers(number, allows_takeover=False)
                stalls += 1
                if lagging and (0 in self._epochs_started or stalls >= STALLS_MAX):
                    warn(
                        "data.waiting_reader",
                        f"reader {reader} of streaming_split is waiting for reader {lagging}; "
                        "all must read concurrently",
                    )
        self._check_readers(number)
        if epoch.error is not None:
            raise epoch.error
        return True

    def _check_readers(self, number: int, *, allows_takeover: bool = True) -> None:
        """Raise OwnerDiedError if a reader died before it finished this epoch, because its rows would be lost.

        Args:
            allows_takeover: Ignore a reader that died between two epochs, as another process may take its place.
        """
        for reader, unfinished in self._dead_readers.items():
            if unfinished <= number and not (allows_takeover and unfinished == self._epochs_started[reader]):
                raise OwnerDiedError(f"reader {reader} of streaming_split has died")

    def _lagging_readers(self, budget_bytes: int) -> str:
        """Return the readers that have queued blocks if the queues exceed the budget, and otherwise ""."""
        queued_bytes = [
            (reader, sum(block.bytes for block in queue))
            for epoch in self._epochs.values()
            for reader, queue in enumerate(epoch.queues)
        ]
        if sum(size for _, size in queued_bytes) < budget_bytes:
            return ""
        return ", ".join(str(reader) for reader in sorted({reader for reader, size in queued_bytes if size}))


def _allow_blocking() -> None:
    """Suppress the warning about a `get` in the coordinator's event loop, where executions block by design."""
    if (loop := internal.actor_loop()) is not None:
        loop.may_wait = True


def streaming_split(
    dataset: DatasetLike, count: int, equal: bool, hints: Sequence[object] | None
) -> list[DataIterator]:
    """Return an iterator for each reader."""
    count = parse_count("n", count)
    actor: Any = remote(SplitCoordinator)
    hosts = locality.hosts_of_hints(hints, count)
    arguments = (dataset, count, equal, DataContext.get_current(), *([hosts] if hosts else []))
    coordinator = actor.options(num_cpus=0).remote(*arguments)
    sources = [_SplitSource(coordinator, number) for number in range(count)]
    for source in sources:
        source._node = result_of(dataset._node, ())
    return [DataIterator(source) for source in sources]


class _SplitSource:
    """The block source of one reader. Each call of `_run` starts an epoch."""

    _node = Materialized(())  # stands for the plan in `result_of`

    def __init__(self, coordinator: Any, number: int, is_sent: bool = False) -> None:
        self._coordinator, self._number = coordinator, number
        # Only an unpickled copy needs a heartbeat. The original is in the process that owns the actor, and the actor
        # exits when that process does.
        self._is_sent = is_sent
        self._finalizer: weakref.finalize[..., Any] | None = None

    def __reduce__(self) -> Any:
        return _SplitSource, (self._coordinator, self._number, True), {"_node": self._node}

    def schema(self) -> Schema | None:
        """See Dataset.schema."""
        schema: Schema | None = api.get(self._coordinator.schema.remote())
        return schema

    def stats(self) -> str:
        """See Dataset.stats."""
        text: str = api.get(self._coordinator.stats.remote())
        return text

    def _run(
        self, rows_max: int | None = None, stop: threading.Event | None = None, *, needs_refs: bool = False
    ) -> Iterator[Block]:
        if self._is_sent:
            self._start_heartbeat()
        name = uuid.uuid4().hex
        # The actor prepares one block ahead while the reader processes the current one.
        stream = self._coordinator.read.options(generator_backpressure=1).remote(self._number, name)
        try:
            while stop is None or not stop.is_set():
                if not api.wait([stream], timeout=REFRESH_INTERVAL_S)[0]:
                    continue
                ref = next(stream, None)
                if ref is None:
                    stream = None
                    return
                yield api.get(ref)
        finally:
            if stream is not None:
                _leave(self._coordinator, name, stream)

    def _start_heartbeat(self) -> None:
        """Open a stream that closes if this process dies, replacing the stream of the previous epoch."""
        if self._finalizer is not None:
            self._finalizer()
        name = uuid.uuid4().hex
        stream = self._coordinator.heartbeat.remote(self._number, name)
        self._finalizer = weakref.finalize(self, _leave, self._coordinator, name, stream)
        self._finalizer.atexit = False  # the session has ended by then


def _leave(coordinator: Any, name: str, stream: Any) -> None:
    """Release a stream after the actor has acknowledged `leave`. Closed earlier, it would look like a dead reader."""
    coordinator.leave.remote(name).future().add_done_callback(lambda _: stream)
