"""Lets one thread wait for the objects of many workers."""

import math

from zmesh._core.records import Entry
from zmesh._runtime.reactor.waiter import Waiter, listen
from zmesh._runtime.session.interface import SessionInterface
from zmesh._wire.messages import PENDING


class Arrivals[Owner]:
    """The objects of one session that a thread waits for, each on behalf of an owner. Only `wake` is thread-safe."""

    def __init__(self, session: SessionInterface) -> None:
        self.session = session
        self._waiter = Waiter(1)
        self._owners: dict[Entry, Owner] = {}
        self._is_woken = False

    def watch(self, entries: list[Entry], owner: Owner) -> None:
        """Have `wait` return an owner whenever one of these objects gets a value or an error."""
        with self.session.reactor.lock:
            for entry in entries:
                if entry in self._owners:
                    continue
                self._owners[entry] = owner
                if entry.status == PENDING:
                    listen(entry, self._waiter)
                else:
                    self._waiter.ready.append(entry)

    def wait(self, deadline: float) -> list[Owner]:
        """Return the owners of the objects that have arrived, once there are any, or at the deadline or after `wake`.

        Raises:
            MeshError: The session has ended.
        """
        waiter = self._waiter

        def prepare() -> None:
            waiter.remaining, waiter.satisfied = 1, self._is_woken or bool(waiter.ready)

        self.session.reactor.check_usable()
        self.session.wait_for(waiter, None if deadline == math.inf else deadline, prepare)
        self._is_woken = False
        return [self._owners.pop(waiter.ready.popleft()) for _ in range(len(waiter.ready))]

    def wake(self) -> None:
        """Make the current or next `wait` return."""
        if not self.session.closed:
            self._is_woken = True
            self.session.reactor.satisfy(self._waiter)
