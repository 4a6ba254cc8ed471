"""Helpers for the maps of pools: splitting the input into chunks, and yielding results in order."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from itertools import islice
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any

from zmesh._parallel.refusals import Refusals


class ItemFuture[R]:
    """A minimal future for a call that the program never sees, which takes a tenth of the time of a real one.

    Attributes:
        on_done: At most one function, which is called with this future by the thread that gives it its outcome. Set
            it before the call is submitted.
        error: The call's exception, if any.
    """

    __slots__ = ("_cancelled", "_value", "error", "is_done", "on_done")

    def __init__(self, *on_done: "Callable[[ItemFuture[R]], object]") -> None:
        self.on_done = list(on_done)  # taking it out is atomic
        self.is_done = self._cancelled = False
        self.error: BaseException | None = None
        self._value: R

    def set_running_or_notify_cancel(self) -> bool:
        """Return whether the call should start."""
        return not self._cancelled

    def cancelled(self) -> bool:
        """Return whether the call was cancelled."""
        return self._cancelled

    def cancel(self) -> None:
        """Prevent the call from starting. If it is already running, its result is discarded."""
        if not self.is_done:
            self._cancelled = True
            self.set_exception(futures.CancelledError())

    def set_result(self, value: R) -> None:
        """Record the call's return value. Thread-safe."""
        self._value = value
        self._finish()

    def set_exception(self, error: BaseException) -> None:
        """Record the call's exception. Thread-safe."""
        self.error = error
        self._finish()

    def _finish(self) -> None:
        self.is_done = True
        try:
            on_done = self.on_done.pop()
        except IndexError:  # it was cancelled while it ran
            return
        on_done(self)

    def outcome(self) -> R:
        """Return the result of a call that is done, or raise its exception."""
        try:
            if self.error is not None:
                raise self.error
            return self._value
        finally:
            del self  # the traceback of the error has this frame


class Completions:
    """Lets one thread wait for the `ItemFuture`s of a map, in any order."""

    def __init__(self, refusals: Refusals) -> None:
        self.refusals = refusals
        self._signals: SimpleQueue[None] = SimpleQueue()

    def signal(self, _: object) -> None:
        """Wake that thread, because a future is done. Thread-safe."""
        if self._signals.empty():
            self._signals.put(None)

    def wait_for(self, future: ItemFuture[Any], deadline: float | None) -> None:
        """Wait until a future is done. Raise `queue.Empty` at the deadline; a signal handler may raise TimeoutError."""
        while not future.is_done:
            self.refusals.check_wait(deadline)
            self._signals.get(timeout=None if deadline is None else max(0.0, deadline - monotonic()))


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
    completions: Completions,
) -> Iterator[R]:
    """Yield results in order, submitting one call from `following` after each. Cancel the remainder on exit."""
    try:
        while waiting:
            completions.refusals.verify()
            yield _result(waiting.popleft(), deadline, completions)  # keeps no reference to the result
            waiting.extend(islice(following, 1))
    finally:
        for item in waiting:
            item.cancel()


def _result[R](item: "AnyFuture[R]", deadline: float | None, completions: Completions) -> R:
    try:
        if isinstance(item, ItemFuture):
            try:
                completions.wait_for(item, deadline)
            except Empty:
                raise TimeoutError from None
            return item.outcome()
        return item.result(None if deadline is None else deadline - monotonic())
    except BaseException:
        item.cancel()  # after a timeout
        raise
    finally:
        del item
