"""Makes a loop `ready, refs = zmesh.wait(refs)` fast: each call checks only the refs that are new.

Checking n refs in each of n calls would take quadratic time. So the list of pending refs that `wait` returns carries a
WaitLoop, which is notified as each object becomes ready. If that list is passed in again, unchanged or with refs
appended, the old refs need not be checked.
"""

import threading
from bisect import bisect_left
from heapq import heappop, heappush
from time import monotonic
from typing import TYPE_CHECKING, Any

from zmesh._core.records import Entry
from zmesh._runtime.reactor.waiter import Waiter, listen, unlisten
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._wire.messages import PENDING

if TYPE_CHECKING:
    from zmesh._runtime.session.interface import SessionInterface


class RestList(list[Any]):
    """The list of pending refs that `wait` returns. It behaves and is pickled like a plain list."""

    __slots__ = ("zmesh_wait_loop",)

    def __init__(self, refs: list[Any], zmesh_wait_loop: "WaitLoop | None") -> None:
        super().__init__(refs)
        self.zmesh_wait_loop = zmesh_wait_loop

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


class WaitLoop:
    """Tracks which refs of a list are ready across `wait` calls.

    While one thread is inside the `wait` method, calls from other threads return None.

    Args:
        session: the session of the refs.
        refs: refs without duplicates.
    """

    def __init__(self, session: "SessionInterface", refs: list[ObjectRef[Any]]) -> None:
        self._session = session
        self._in_use = threading.Lock()
        self._waiter = Waiter(1)
        self._refs: list[ObjectRef[Any]] = []  # the pending refs, in the order of the caller's list
        self._numbers: list[int] = []  # the sequence number of each ref; ascending, for binary search
        self._number_of: dict[int, int] = {}  # each ref's sequence number, by the id() of its object table entry
        self._next = 0
        self._ready: list[int] = []  # a heap of the sequence numbers of the ready refs
        self._add(refs)

    def _add(self, refs: list[ObjectRef[Any]]) -> None:
        session = self._session
        with session.reactor.lock:
            for ref in refs:
                entry = ref._entry
                self._number_of[id(entry)] = self._next
                self._refs.append(ref)
                self._numbers.append(self._next)
                self._next += 1
                if entry.status == PENDING:
                    listen(entry, self._waiter)
                    session.core.fetch(entry)
                else:
                    self._waiter.ready.append(entry)

    def wait(
        self, refs: list[Any], num_returns: int, timeout: float | None
    ) -> tuple[list[ObjectRef[Any]], RestList] | None:
        """Like `zmesh.wait`. Return None unless `refs` starts with the pending refs of the last call."""
        if not self._in_use.acquire(blocking=False):
            return None
        try:
            if not self._extend_to(refs) or not 0 < num_returns <= len(refs):
                return None
            self._wait(num_returns, None if timeout is None else monotonic() + timeout)
            return self._take(num_returns), RestList(self._refs, self)
        finally:
            self._in_use.release()

    def _extend_to(self, refs: list[Any]) -> bool:
        """If `refs` consists of the known refs followed by any new refs, add the new refs and return True."""
        known = len(self._refs)
        more = refs[known:]
        if (refs[:known] if more else refs) != self._refs:
            return False
        entries = [ref._entry for ref in more if isinstance(ref, ObjectRef)]
        new = {id(entry): True for entry in entries if id(entry) not in self._number_of}
        if len(new) < len(more):
            return False
        self._add(more)
        return True

    def _wait(self, needed: int, deadline: float | None) -> None:
        session, waiter = self._session, self._waiter
        reactor = session.reactor
        reactor.check_usable()
        self._drain()
        if len(self._ready) >= needed:
            return
        with reactor.lock:
            self._drain()
            waiter.remaining = needed - len(self._ready)
            waiter.satisfied = waiter.remaining <= 0
        session.wait_for(waiter, deadline)
        self._drain()

    def _drain(self) -> None:
        resolved, number_of = self._waiter.ready, self._number_of
        while resolved:
            heappush(self._ready, number_of[id(resolved.popleft())])

    def _take(self, count: int) -> list[ObjectRef[Any]]:
        """Remove and return the first `count` ready refs, in the order of the caller's list."""
        taken = []
        for _ in range(min(count, len(self._ready))):
            index = bisect_left(self._numbers, heappop(self._ready))
            del self._numbers[index]
            taken.append(self._refs.pop(index))
            del self._number_of[id(taken[-1]._entry)]
        return taken

    def __del__(self) -> None:
        # This may run in any thread, even while the session's lock is held, so it only queues the cleanup.
        waiter, entries = self._waiter, [ref._entry for ref in self._refs]
        self._session.reactor.unpinned.append(lambda: _unlisten_all(entries, waiter))


def _unlisten_all(entries: list[Entry], waiter: Waiter) -> None:
    for entry in entries:
        if entry.status == PENDING:
            unlisten(entry, waiter)


def rest_of(session: "SessionInterface", waited_for: Any, rest: list[Any]) -> RestList:
    """Wrap the pending refs of a `wait`. Attach a WaitLoop if `waited_for` came from an earlier `wait`."""
    # A second wait suggests a loop. For a single wait, a WaitLoop would cost more than it saves.
    return RestList(rest, WaitLoop(session, rest) if rest and isinstance(waited_for, RestList) else None)
