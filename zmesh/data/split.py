"""`streaming_split`: an actor runs the dataset, and gives its blocks to several readers."""

import asyncio
import logging
import threading
import uuid
import weakref
from collections import deque
from collections.abc import AsyncIterator, Iterator
from typing import Any

from zmesh import api
from zmesh.data.columns import Schema
from zmesh.data.context import DataContext
from zmesh.data.dataset import Dataset
from zmesh.data.engine.pieces import Block, views
from zmesh.data.engine.report import LIVE_S, Report
from zmesh.data.engine.run import NEEDED, Settings, blocks_of
from zmesh.data.iterator import DataIterator
from zmesh.exceptions import OwnerDiedError
from zmesh.remote_function import remote

STALL_S = 10.0  # so often a reader that waits for others says for whom
ALIVE_S = 1.0  # so often it is looked whether the process of a reader still lives

_log = logging.getLogger("zmesh.data")


class Epoch:
    """One run of the dataset, and what each reader gets of it.

    Attributes:
        shares: blocks that wait, for each reader.
        reading: readers that have not ended their loop.
        error: of the run.
    """

    def __init__(self, dataset: Dataset, readers: int, equal: bool) -> None:
        dataset._report = Report(dataset.name or "")
        settings = Settings(dataset._report, readers=readers)
        self.budget_bytes = settings.budget_bytes
        self.shares: list[deque[Block]] = [deque() for _ in range(readers)]
        self.reading = set(range(readers))
        self.error: Exception | None = None
        self._source = blocks_of(dataset._node, settings)
        self._given = [0] * readers  # rows
        self._equal = equal
        self._rest: list[Block] = []  # fewer rows than readers

    def advance(self) -> bool:
        """Share the next block out, and return whether there was one."""
        block = next(self._source, None)
        if block is None:
            return False
        if self._equal:
            self._rest.append(block)
            each, left = divmod(sum(one.rows for one in self._rest), len(self.shares))
            *parts, self._rest = views(self._rest, [each] * len(self.shares) + [left])
        else:  # whole, to the reader that had the fewest rows
            first = self._given.index(min(self._given))
            self._given[first] += block.rows
            parts = [[block] if reader == first else [] for reader in range(len(self.shares))]
        for reader in self.reading:
            self.shares[reader].extend(parts[reader])
        return True

    def leave(self, reader: int) -> None:
        """Hear that a reader needs nothing more. After the last one the run ends."""
        self.reading.discard(reader)
        self.shares[reader].clear()
        if not self.reading:
            self._source.close()  # type: ignore[attr-defined]  # it is a generator


class Splitter:
    """The actor. Readers need not be in the same epoch, but what waits for the slow ones has a limit.

    Args:
        readers: how many there are.
        equal: all get the same number of rows, and what is left over is dropped.
    """

    __preload__ = NEEDED

    def __init__(self, dataset: Dataset, readers: int, equal: bool, context: DataContext) -> None:
        DataContext._current = context
        self._dataset = dataset
        self._facts = dataset, readers, equal
        self._epochs: dict[int, Epoch] = {}  # {number: epoch}, those that not all readers have ended
        self._begun = [0] * readers  # epochs of each reader
        self._leaving: set[str] = set()  # streams of readers that need no more of them
        self._taken = asyncio.Event()  # set when less waits than before, or a reader has died
        self._died: dict[int, int] = {}  # {reader that has died: its first epoch without an end}

    async def read(self, reader: int, stream: str) -> AsyncIterator[Block]:
        """Yield the blocks of the next epoch of a reader. `stream` names this call for `leave`."""
        number = self._begun[reader]
        self._begun[reader] += 1
        if self._died.get(reader) == number:  # between two epochs; this is another process, which goes on for it
            del self._died[reader]
            self._taken.set()
        if number not in self._epochs:
            self._epochs[number] = Epoch(*self._facts)
        epoch = self._epochs[number]
        try:
            while await self._has_more(number, reader, stream):
                self._taken.set()
                yield epoch.shares[reader].popleft()
        except GeneratorExit:
            self._closed(stream, reader, number)
            raise
        finally:
            epoch.leave(reader)
            if not epoch.reading:
                del self._epochs[number]
            self._taken.set()

    async def attend(self, reader: int, stream: str) -> AsyncIterator[None]:
        """Notice the death of a reader also when it has all blocks of its epoch: then this stream is closed."""
        try:
            while True:
                yield None
                await asyncio.sleep(ALIVE_S)
        except GeneratorExit:
            self._closed(stream, reader, self._begun[reader])
            raise

    async def schema(self) -> Schema | None:
        """Return the columns and their types."""
        return self._dataset.schema()

    async def stats(self) -> str:
        """Return what the last epoch did."""
        return self._dataset.stats()

    async def leave(self, stream: str) -> None:
        """Hear that a reader needs no more of a stream. If one is closed before that, its reader has died."""
        self._leaving.add(stream)
        self._taken.set()

    def _closed(self, stream: str, reader: int, number: int) -> None:
        """Hear that a stream was closed before its end; `number` is the epoch that is missing if its reader died."""
        if stream not in self._leaving:
            self._died[reader] = min(number, self._died.get(reader, number))
            self._taken.set()
        self._leaving.discard(stream)

    async def _has_more(self, number: int, reader: int, stream: str) -> bool:
        """Return whether there is a block for a reader. While one is made, all calls wait."""
        epoch = self._epochs[number]
        while epoch.error is None and not epoch.shares[reader]:
            if stream in self._leaving:  # a stream is closed only where it yields
                self._leaving.discard(stream)
                return False
            self._check_readers(number)
            slow = self._slow(epoch.budget_bytes)
            if not slow:
                try:
                    if epoch.advance():
                        continue
                except Exception as error:  # of the user's functions, most likely
                    epoch.error = error
                    break
                if not any(missing <= number for missing in self._died.values()):
                    return False
            self._taken.clear()
            try:
                await asyncio.wait_for(self._taken.wait(), STALL_S)
            except TimeoutError:
                self._check_readers(number, may_return=False)
                _log.warning("reader %s of streaming_split waits for %s: all must read at the same time", reader, slow)
        self._check_readers(number)
        if epoch.error is not None:
            raise epoch.error
        return True

    def _check_readers(self, number: int, *, may_return: bool = True) -> None:
        """Raise an error if a reader has died that did not end this epoch: nobody would get its rows.

        Args:
            may_return: the next process may go on for one that died between two epochs.
        """
        for reader, missing in self._died.items():
            if missing <= number and not (may_return and missing == self._begun[reader]):
                raise OwnerDiedError(f"reader {reader} of streaming_split has died")

    def _slow(self, budget_bytes: int) -> str:
        """Return for which readers blocks wait, if these are as large as those of a run may be; else ""."""
        waiting = [
            (reader, sum(block.bytes for block in share))
            for epoch in self._epochs.values()
            for reader, share in enumerate(epoch.shares)
        ]
        if sum(size for _, size in waiting) < budget_bytes:
            return ""
        return ", ".join(str(reader) for reader in sorted({reader for reader, size in waiting if size}))


def split(dataset: Dataset, count: int, equal: bool) -> list[DataIterator]:
    """Return an iterator for each reader."""
    if count < 1:
        raise ValueError(f"streaming_split needs a whole number of readers from 1, not {count!r}")
    actor: Any = remote(Splitter)
    splitter = actor.options(num_cpus=0).remote(dataset, count, equal, DataContext.get_current())
    return [DataIterator(_Reader(splitter, number)) for number in range(count)]


class _Reader:
    """The blocks of one reader: a call begins an epoch."""

    def __init__(self, splitter: Any, number: int, is_sent: bool = False) -> None:
        self._splitter, self._number = splitter, number
        self._is_sent = is_sent  # to another process than that which owns the actor, and ends it by its own end
        self._let_go: weakref.finalize[..., Any] | None = None

    def __reduce__(self) -> Any:
        return _Reader, (self._splitter, self._number, True)

    def schema(self) -> Any:
        """See Dataset.schema."""
        return api.get(self._splitter.schema.remote())

    def stats(self) -> str:
        """See Dataset.stats."""
        told: str = api.get(self._splitter.stats.remote())
        return told

    def _run(self, rows_max: int | None = None, left: threading.Event | None = None) -> Iterator[Block]:
        if self._is_sent:
            self._attend()
        name = uuid.uuid4().hex
        # The next block is looked for while this one is read.
        stream = self._splitter.read.options(generator_backpressure=1).remote(self._number, name)
        try:
            while left is None or not left.is_set():
                if not api.wait([stream], timeout=LIVE_S)[0]:
                    continue
                ref = next(stream, None)
                if ref is None:
                    stream = None
                    return
                yield api.get(ref)
        finally:
            if stream is not None:
                _leave(self._splitter, name, stream)

    def _attend(self) -> None:
        """Let the actor notice if this process dies while it has this object. Each epoch has a new stream."""
        if self._let_go is not None:
            self._let_go()
        name = uuid.uuid4().hex
        stream = self._splitter.attend.remote(self._number, name)
        self._let_go = weakref.finalize(self, _leave, self._splitter, name, stream)
        self._let_go.atexit = False  # the session has ended by then


def _leave(splitter: Any, name: str, stream: Any) -> None:
    """Tell the actor that a stream is no longer needed, and keep it until the actor has heard: its end is faster."""
    splitter.leave.remote(name).future().add_done_callback(lambda _: stream)
