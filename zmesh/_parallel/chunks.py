"""Helpers for `Executor.map`: splitting the input into chunks, and yielding results in order."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from itertools import islice
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any


class ItemFuture[R]:
    """A minimal future for one call of `map`, which takes a tenth of the time and memory of a real one.

    Args:
        completions: A queue shared by all calls of this `map`, which receives an entry whenever one finishes.
    """

    __slots__ = ("_cancelled", "_completions", "_done", "_error", "_value")

    def __init__(self, completions: "SimpleQueue[None]") -> None:
        self._completions = completions
        self._done = self._cancelled = False
        self._error: BaseException | None = None
        self._value: R

    def set_running_or_notify_cancel(self) -> bool:
        """Return whether the call should start."""
        return not self._cancelled

    def cancelled(self) -> bool:
        """Return whether the call was cancelled."""
        return self._cancelled

    def cancel(self) -> None:
        """Prevent the call from starting. If it is already running, its result is discarded."""
        if not self._done:
            self._cancelled = True
            self.set_exception(futures.CancelledError())

    def set_result(self, value: R) -> None:
        """Record the call's return value. Thread-safe."""
        self._value = value
        self._done = True
        self._completions.put(None)

    def set_exception(self, error: BaseException) -> None:
        """Record the call's exception. Thread-safe."""
        self._error = error
        self._done = True
        self._completions.put(None)

    def result(self, timeout: float | None = None) -> R:
        """Wait for the call and return its result. Only the thread that iterates over the results calls this."""
        deadline = None if timeout is None else monotonic() + timeout
        while not self._done:
            try:
                self._completions.get(timeout=None if deadline is None else max(0.0, deadline - monotonic()))
            except Empty:
                raise TimeoutError from None
        try:
            if self._error is not None:
                raise self._error
            return self._value
        finally:
            del self  # the traceback of the error has this frame


type AnyFuture[R] = futures.Future[R] | ItemFuture[R]


def chunks_of(items: Iterable[Any], size: int) -> Iterator[tuple[Any, ...]]:
    """Yield tuples of `size` items. The last may be shorter."""
    iterator = iter(items)
    return iter(lambda: tuple(islice(iterator, size)), ())


def call_each[R](function: Callable[..., R], items: Iterable[Any]) -> list[R]:
    """Call a function once for each tuple of arguments. Runs in a worker."""
    return [function(*item) for item in items]


def flatten[R](chunks: Iterator[list[R]]) -> Iterator[R]:
    """Yield the items of each chunk."""
    for chunk in chunks:
        chunk.reverse()
        while chunk:
            yield chunk.pop()  # keeps no reference to the result


def iter_results[R](
    waiting: "deque[AnyFuture[R]]",
    following: "Iterator[AnyFuture[R]]",
    deadline: float | None,
    verify: Callable[[], None],
) -> Iterator[R]:
    """Yield results in order, submitting one call from `following` after each. Cancel the remainder on exit.

    Args:
        verify: Called before each result; see `Refusals.verify`.
    """
    try:
        while waiting:
            verify()
            yield _result(waiting.popleft(), deadline)  # keeps no reference to the result
            waiting.extend(islice(following, 1))
    finally:
        for item in waiting:
            item.cancel()


def _result[R](item: "AnyFuture[R]", deadline: float | None) -> R:
    try:
        return item.result(None if deadline is None else deadline - monotonic())
    except BaseException:
        item.cancel()  # after a timeout
        raise
    finally:
        del item
