"""Divides the chunks of `Pool.map` further while they run, so that all workers share items of unequal cost.

A chunk waits in the Executor's queue as one *slice*. Before a slice is sent, it is cut to the size that chunk_sizes.py
chooses, and the remainder keeps its place. A slice that overruns returns its other items to the front of the queue.
Each chunk still has one outcome: its results, or the error of its first failing item, after which no more are sent.
"""

import functools
import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError
from time import perf_counter
from types import FunctionType
from typing import Any

from zmesh._parallel.callables import Captured, keep_for_series
from zmesh._parallel.calls import Call
from zmesh._parallel.chunk_sizes import ChunkSizer
from zmesh._parallel.chunks import ItemFuture


def run_slice(function: Any, is_star: bool, series: bytes, limit_s: float, items: Any) -> tuple[float, list[Any]]:
    """In a worker, call a function for items until the time is up. Return the duration and the results."""
    del series
    results, clock = [], perf_counter
    deadline = (started := clock()) + limit_s
    for item in items:
        results.append(function(*item) if is_star else function(item))
        if clock() > deadline:
            break
    return perf_counter() - started, results


class LastMap:
    """What a pool's next map reuses if it has the same function."""

    def __init__(self) -> None:
        self._wrapped: tuple[Any, bool, Any] = None, False, None
        self._sized: tuple[Captured | None, ChunkSizer] = None, ChunkSizer()

    def sliced(self, function: Callable[..., Any], *, is_star: bool) -> Any:
        """Return the callable for the slices of a map. The previous one need not be pickled again."""
        previous, was_star, wrapper = self._wrapped
        if function is not previous or is_star != was_star:
            wrapper = keep_for_series(functools.partial(run_slice, function, is_star))
            self._wrapped = (function, is_star, wrapper) if type(function) is FunctionType else (None, False, None)
        return wrapper

    def sizer_for(self, function: Captured, workers: int) -> ChunkSizer:
        """Return the sizer for a map. The previous one knows how long the items take."""
        previous, sizer = self._sized
        if function is not previous:
            sizer = ChunkSizer()
            self._sized = function, sizer
        sizer.begin_map(workers)
        return sizer


class SlicedMap:
    """One call of `Pool.map`. Thread-safe.

    Args:
        function: The captured result of `LastMap.sliced`.
        requeue: Puts a call at the front of the Executor's queue.
    """

    def __init__(self, function: Captured, sizer: ChunkSizer, requeue: Callable[[Call], None]) -> None:
        self.function, self.sizer, self.requeue = function, sizer, requeue
        self.series = os.urandom(8)
        self.lock = threading.Lock()
        self.items_left = 0  # those of the slices that have not finished

    def add(self, items: Sequence[Any], future: ItemFuture[list[Any]]) -> "Slice":
        """Return the call for a chunk, whose results this future gets."""
        chunk = _Chunk(items, future)
        with self.lock:
            self.items_left += len(items)
        return Slice(self, chunk, 0, len(items))


class _Chunk:
    __slots__ = ("error", "failed_at", "future", "items", "left", "results")

    def __init__(self, items: Sequence[Any], future: ItemFuture[list[Any]]) -> None:
        self.items, self.future = items, future
        self.left = self.failed_at = len(items)
        self.results: list[Any] = [None] * len(items)
        self.error: BaseException | None = None


class _Range:
    """The items of a slice. It serves as that call's future."""

    __slots__ = ("chunk", "is_done", "map", "seconds", "start", "stop")

    def __init__(self, sliced_map: SlicedMap, chunk: _Chunk, start: int, stop: int) -> None:
        self.map, self.chunk, self.start, self.stop = sliced_map, chunk, start, stop
        self.is_done = False
        self.seconds: float | None = None  # how long its items have taken

    def cancelled(self) -> bool:
        return self.is_done or self.start > self.chunk.failed_at

    def set_running_or_notify_cancel(self) -> bool:
        if is_cancelled := self.cancelled():
            self._finish()
        return not is_cancelled

    def cancel(self) -> None:
        self.set_exception(CancelledError())

    def set_result(self, outcome: tuple[float, list[Any]]) -> None:
        seconds, results = outcome
        self.seconds = seconds
        self.map.sizer.record(seconds, len(results))
        end, stop = self.start + len(results), self.stop
        self.chunk.results[self.start : end], self.stop = results, end
        if end < stop:
            self.map.requeue(Slice(self.map, self.chunk, end, stop))
        self._finish()

    def set_exception(self, error: BaseException) -> None:
        with self.map.lock:
            if self.start < self.chunk.failed_at and not self.is_done:
                self.chunk.failed_at, self.chunk.error = self.start, error
        self._finish()

    def _finish(self) -> None:
        chunk = self.chunk
        with self.map.lock:
            count, self.is_done = 0 if self.is_done else self.stop - self.start, True
            self.map.items_left -= count
            chunk.left -= count
            if chunk.left or not count:
                return
        if chunk.error is None:
            chunk.future.set_result(chunk.results)
        else:
            chunk.future.set_exception(chunk.error)


class Slice(Call):
    """A call for consecutive items of a chunk. It has no arguments until it is cut."""

    __slots__ = ("range",)
    is_divisible = True

    def __init__(self, sliced_map: SlicedMap, chunk: _Chunk, start: int, stop: int) -> None:
        self.range = _Range(sliced_map, chunk, start, stop)
        super().__init__(sliced_map.function, (), {}, self.range)  # type: ignore[arg-type]

    def cut(self) -> "Slice | None":
        """Prepare this call for sending. Return the items that it has no room for. Requires the engine's lock."""
        own, stop = self.range, self.range.stop
        if not own.cancelled():
            own.stop = min(stop, own.start + own.map.sizer.size_for(own.map.items_left))
            self.args = own.map.series, own.map.sizer.overrun_s, own.chunk.items[own.start : own.stop]
        return Slice(own.map, own.chunk, own.stop, stop) if own.stop < stop else None

    def calls_expected(self) -> int:
        """Return about how many calls the map still needs."""
        sliced_map = self.range.map
        return sliced_map.items_left // sliced_map.sizer.size

    def has_failed(self) -> bool:
        """Return whether an item of the chunk has failed."""
        return self.range.chunk.error is not None


def record_overhead(calls: Sequence[Call], seconds: float) -> None:
    """Measure the overhead of slices, if a batch of calls that took this long had only finished ones."""
    ranges = [call.range for call in calls if type(call) is Slice and call.range.seconds is not None]
    if ranges and len(ranges) == len(calls) and ranges[-1].map.items_left:  # or the next map may have begun
        ranges[-1].map.sizer.record_overhead((seconds - sum(one.seconds or 0.0 for one in ranges)) / len(ranges))
