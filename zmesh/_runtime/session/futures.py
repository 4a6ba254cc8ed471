"""Futures for ObjectRefs. A dedicated thread completes them, so user callbacks never run under the reactor's lock."""

import threading
from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING, Any

from zmesh._base.tracebacks import shorten
from zmesh._core.records import Entry
from zmesh._runtime.reactor.waiter import Callback, listen
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._wire.messages import PENDING

if TYPE_CHECKING:
    import asyncio
    from concurrent.futures import Future
    from queue import SimpleQueue

    from zmesh._runtime.session.interface import SessionInterface


class Futures:
    """The futures of one session. Thread-safe."""

    def __init__(self, session: "SessionInterface") -> None:
        self._session = session
        self._actions: SimpleQueue[Callable[[], None] | None] | None = None  # created on first use

    def of(self, ref: ObjectRef[Any], *, read: bool = True) -> "Future[Any]":
        """Return a future for a ref's value. If `read` is False, the future only signals readiness and yields None."""
        from concurrent.futures import Future

        session = self._session
        future: Future[Any] = Future()

        def resolved(_: Entry) -> None:
            # The lambda captures `ref`, which keeps the object alive until its value has been read.
            self.settle_later(future, lambda: session.values.read(ref._entry) if read else None)

        self.call_when_ready(ref._entry, resolved, future=future)
        session.nudge()
        return future

    def call_when_ready(
        self, entry: Entry, call: Callable[[Entry], None], *, closely: bool = True, future: Any = None
    ) -> None:
        """Call `call(entry)` under the reactor's lock once the object has a value or an error.

        Args:
            closely: make the background thread poll the sockets frequently, because the caller does not poll them.
            future: the future that `call` completes, if any. Once it is cancelled, the object no longer counts as
                awaited.
        """
        session = self._session
        with session.reactor.lock:
            if entry.status != PENDING:
                call(entry)
                return
            if closely:
                session.reactor.watch_closely()
            stalls = session.core.stalls
            callback = Callback(call, stalls.waits, future)
            listen(entry, callback)
            session.core.fetch(entry)
            stalls.watch(monotonic())

    def settle_later(self, future: "Future[Any]", action: Callable[[], Any]) -> None:
        """Queue `action` for the futures thread, which completes `future` with its result.

        The caller must hold the reactor's lock.
        """
        if self._actions is None:
            from queue import SimpleQueue

            self._actions = SimpleQueue()
            threading.Thread(target=_run_all, args=(self._actions,), name="zmesh-futures", daemon=True).start()
        self._actions.put(lambda: settle(future, action))

    def close(self) -> None:
        """Stop the thread once it has run the queued actions."""
        if self._actions is not None:
            self._actions.put(None)


def _run_all(actions: "SimpleQueue[Callable[[], None] | None]") -> None:
    while (action := actions.get()) is not None:
        action()
        del action  # otherwise its ObjectRef and value stay alive until the next action arrives


def settle(future: "Future[Any] | asyncio.Future[Any]", action: Callable[[], Any]) -> None:
    """Complete a future with the result or exception of `action`."""
    try:
        try:
            value = action()
        except StopIteration as error:  # an asyncio future rejects StopIteration, and would never complete
            raise RuntimeError("unpickling the value raised StopIteration") from error
    except BaseException as error:
        shorten(error)
        _complete(future, future.set_exception, error)
    else:
        _complete(future, future.set_result, value)


def _complete(future: "Future[Any] | asyncio.Future[Any]", setter: Callable[[Any], None], outcome: Any) -> None:
    """Set a future's outcome, unless the future is already done.

    Calling `done()` first would not be enough, because another thread may cancel the future at any time.
    """
    try:
        setter(outcome)
    # If the future is done, the exception is an InvalidStateError. It is not caught by name, because importing asyncio
    # or concurrent.futures for it would be slow.
    except Exception:
        if not future.done():
            raise
