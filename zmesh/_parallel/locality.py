"""Gives an Executor's call to a worker on the host that stores its inputs.

Calls leave the queue in order, each with a free worker, because they may wait for each other. Those that have left it
then swap their workers. A call waits for a worker of its *home* for at most as long as the transfer would take, by the
estimate that tasks use (_core/tasks/transfer_times.py).
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from threading import Event
from time import monotonic
from typing import Any

from zmesh._api.internal import node_of_object
from zmesh._core.records import Entry, Task
from zmesh._core.tasks.placement import WAIT_MAX_S
from zmesh._parallel.worker_proxy import Call, WorkerProxy
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._wire.messages import STORED

DEPTH_MAX, ITEMS_MAX = 2, 8  # how far lists and tuples are searched for refs; `starmap` nests its arguments twice
POLL_S = 0.1  # the interval at which a waiting call checks for a new estimate, and for the end of its pool
_IMMUTABLE = frozenset((bool, int, float, complex, str, bytes, range, type(None), ObjectRef))


def is_immutable(value: Any) -> bool:
    """Return whether a value's pickle cannot change. That of a function or class can, with the variables it uses."""
    return all(map(is_immutable, value)) if type(value) is tuple else type(value) in _IMMUTABLE


def results_in(values: Iterable[Any], depth: int = DEPTH_MAX) -> Iterator[ObjectRef[Any]]:
    """Yield the refs of stored task results. Waiting for unfinished ones would delay the start of workers."""
    for value in islice(values, ITEMS_MAX):
        if type(value) is ObjectRef:
            entry = value._entry
            if entry.status == STORED and (isinstance(entry, Task) or entry.index):
                yield value
        elif depth and (type(value) is list or type(value) is tuple):
            yield from results_in(value, depth - 1)


class Assignment:
    """A call that has left the queue, and the free worker that it gets unless a nearer one turns up.

    Attributes:
        home: The node that can have all inputs soonest, or "" if it is unknown.
    """

    def __init__(self, call: Call, inputs: list[ObjectRef[Any]], worker: WorkerProxy) -> None:
        session = inputs[0]._session
        self._reactor, self._transfers = session.reactor, session.core.victim.placement.transfers
        self._inputs = inputs
        self._is_home = Event()
        self.call, self.worker = call, worker
        self.home = ""

    def find_home(self) -> None:
        """Set `home`."""
        self.home = min(filter(None, dict.fromkeys(map(node_of_object, self._inputs))), key=self._delay_s, default="")

    def swap(self, worker: WorkerProxy) -> WorkerProxy:
        """Take another worker, and return the former one."""
        former, self.worker = self.worker, worker
        if worker.host == self.home:
            self._is_home.set()
        return former

    def wait(self, is_stopped: Callable[[], bool]) -> None:
        """Wait until the call has a worker of its home, or has waited for as long as that would save.

        Arguments are pickled only afterwards. A program may rely on that happening as soon as a worker is free, so a
        call waits only if its arguments are immutable.
        """
        call, began_s = self.call, monotonic()
        may_wait = is_immutable((*call.args, *call.kwargs.values()))
        while may_wait and not (is_stopped() or call.future.cancelled()):
            saved_s = min(WAIT_MAX_S, self._delay_s(self.worker.host) - self._delay_s(self.home))
            left_s = began_s + saved_s - monotonic()
            if left_s <= 0 or self._is_home.wait(min(left_s, POLL_S)):
                return

    def record_transfers(self) -> None:
        """Let later estimates count the transfers to the call's worker."""
        with self._reactor.turn(poll=False) as now:
            self._transfers.requested(self._stored(), bytes.fromhex(self.worker.host), now)

    def _delay_s(self, node: str) -> float:
        with self._reactor.turn(poll=False) as now:
            return self._transfers.delay_s(self._stored(), bytes.fromhex(node), now)

    def _stored(self) -> list[Entry]:
        return [ref._entry for ref in self._inputs if ref._entry.status == STORED]


class Assignments:
    """The calls of one Executor that may still swap their workers. The caller holds the Executor's lock."""

    def __init__(self) -> None:
        self.open: list[Assignment] = []
        self._previous: set[tuple[int, int]] = set()

    def inputs_of(self, call: Call) -> list[ObjectRef[Any]]:
        """Return the next call's large inputs, except those of the previous call, which every host will need."""
        refs = {(ref._entry.seq, ref._entry.index): ref for ref in results_in((*call.args, *call.kwargs.values()))}
        previous, self._previous = self._previous, set(refs)
        return [ref for key, ref in refs.items() if key not in previous]

    def begin(self, call: Call, inputs: list[ObjectRef[Any]], worker: WorkerProxy) -> Assignment | None:
        """Open the assignment of a call that leaves the queue, unless it was cancelled."""
        if call.future.cancelled():
            return None
        self.open.append(Assignment(call, inputs, worker))
        return self.open[-1]

    def offer(self, worker: WorkerProxy) -> WorkerProxy:
        """Give a free worker to the first call that waits for its host, and return the worker that is then free."""
        while worker.host and (taker := next((other for other in self._away() if other.home == worker.host), None)):
            worker = taker.swap(worker)
        return worker

    def take_from_another(self, assignment: Assignment) -> None:
        """Swap with a call that has a worker of this one's home, and no use for that."""
        if giver := next((other for other in self._away() if other.worker.host == assignment.home), None):
            giver.swap(assignment.swap(giver.worker))

    def _away(self) -> Iterator[Assignment]:
        return (assignment for assignment in self.open if assignment.worker.host != assignment.home)
