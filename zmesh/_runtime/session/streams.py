"""Reads streams, the results of generator tasks: waits for the next item, or for a mix of streams and refs."""

import sys
from time import monotonic
from typing import TYPE_CHECKING

from zmesh._core.records import Entry, Task
from zmesh._runtime.reactor.waiter import Callback, Waiter, listen, unlisten
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._wire.messages import ERROR, INLINE, PENDING
from zmesh.exceptions import GetTimeoutError

if TYPE_CHECKING:
    from concurrent.futures import Future

    from zmesh._runtime.session.interface import SessionInterface


class Streams:
    """The streams that one session reads. Thread-safe."""

    def __init__(self, session: "SessionInterface") -> None:
        self._session = session
        self._core, self._reactor = session.core, session.reactor

    def next_item(self, task: Task, index: int, timeout: float | None) -> Entry | None:
        """Wait for the stream item at `index` and return its object table entry, or None if the stream ends first.

        Raises:
            GetTimeoutError: the item was not ready within `timeout` seconds.
        """
        outputs = task.outputs
        assert outputs is not None
        while index >= len(outputs):
            if task.status != PENDING:
                return None
            before = len(outputs)
            waiter = Waiter(1)
            with self._reactor.lock:
                if len(outputs) > before or task.status != PENDING:
                    continue
                listen(task, waiter)
            deadline = None if timeout is None else monotonic() + timeout
            try:
                satisfied = self._session.wait_for(waiter, deadline)
            finally:
                with self._reactor.lock:
                    unlisten(task, waiter)
            if not satisfied:
                raise GetTimeoutError(f"item {index} of {task.spec.name} was not ready after timeout={timeout} s")
        if task.spec.options.get("backpressure"):
            with self._reactor.turn():
                self._core.tasks.streams.consumed(task, index + 1)
        return outputs[index]

    def item_future(self, task: Task, index: int) -> "Future[Entry | None]":
        """Like `next_item`, but return a future instead of blocking a thread."""
        from concurrent.futures import Future

        future: Future[Entry | None] = Future()

        def check(_: Entry) -> None:
            if _is_ready(task, index):
                self._session.futures.settle_later(future, lambda: self.next_item(task, index, None))
            else:
                listen(task, Callback(check))

        with self._reactor.lock:
            check(task)
        self._reactor.nudge()
        return future

    def wait(self, awaited: list[tuple[Entry, int | None]], needed: int, timeout: float | None) -> None:
        """Wait until the number of ready refs and streams reaches `needed`.

        A stream is ready if it has another item or has ended.

        Args:
            awaited: (object table entry, None) for a ref; (task, number of items taken) for a stream.
        """
        deadline = None if timeout is None else monotonic() + timeout
        self._reactor.check_usable()
        waiter = Waiter(needed)

        def register() -> None:
            for entry, taken in awaited:
                if _is_ready(entry, taken):
                    waiter.resolved(entry)
                else:
                    listen(entry, waiter)
                    self._core.fetch(entry)

        try:
            self._session.wait_for(waiter, deadline, register)
        finally:
            with self._reactor.lock:
                for entry, taken in awaited:
                    if not _is_ready(entry, taken):
                        unlisten(entry, waiter)

    def ended(self, task: Task, taken: int) -> bool:
        """Return whether the task of a stream has ended and all its items were taken."""
        assert task.outputs is not None
        return task.status != PENDING and taken >= len(task.outputs)

    def completion(self, task: Task) -> ObjectRef[None]:
        """Return a ref that becomes ready when the task of a stream ends.

        The ref holds an error if the task was cancelled or lost. An exception that the generator raises is delivered as
        the stream's last item instead.
        """
        _, none, _, _ = self._session.values.pack(None, "the end of a stream")
        with self._reactor.turn():
            entry = self._core.references.put(PENDING, None, [])

        def ended(_: object) -> None:
            last = (task.outputs or [task])[-1]
            status, value = (ERROR, last.value) if last.status == ERROR else (INLINE, none)
            with self._reactor.turn() as now:
                self._core.tasks.give_value(entry, status, value, now)

        self.item_future(task, sys.maxsize).add_done_callback(ended)
        return ObjectRef(entry, self._session)

    def abandon(self, task: Task, taken: int) -> None:
        """Release a stream whose ObjectRefGenerator was deleted. Called by a finalizer, so it takes no lock.

        The remote generator runs to completion, unless it has backpressure. Then it is closed.
        """
        keeps_running = not task.spec.options.get("backpressure")

        def discard() -> None:
            if task.status != PENDING or not keeps_running:
                self._core.tasks.streams.abandon(task, taken)
                return
            assert task.outputs is not None
            for output in task.outputs[taken:]:
                self._core.references.drop(output)
            dropped = len(task.outputs)
            listen(task, Callback(lambda _: self.abandon(task, dropped)))

        self._reactor.unpinned.append(discard)
        self._reactor.nudge()


def _is_ready(entry: Entry, taken: int | None) -> bool:
    """Return whether a ref has a value or error, or a stream has another item or has ended."""
    if entry.status != PENDING:
        return True
    return taken is not None and isinstance(entry, Task) and entry.outputs is not None and len(entry.outputs) > taken
