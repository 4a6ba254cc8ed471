"""Finds the large inputs of a pool's calls, and where they are stored; see _core/pools/locality.py."""

import contextlib
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from zmesh._api.internal import node_of_object
from zmesh._core.records import Entry, Task
from zmesh._core.tasks.placement import WAIT_MAX_S
from zmesh._parallel.calls import Call
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._wire.messages import STORED
from zmesh.exceptions import MeshError

DEPTH_MAX, ITEMS_MAX = 2, 8  # how far lists and tuples are searched for refs; `starmap` nests its arguments twice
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


class Inputs:
    """The stored arguments of one call. It implements the `Inputs` of _core/pools/workers.py.

    If their session has ended, nothing is estimated. The call reports the error.
    """

    def __init__(self, call: Call, refs: list[ObjectRef[Any]]) -> None:
        session = refs[0]._session
        self._reactor, self._transfers = session.reactor, session.core.victim.placement.transfers
        self._refs = refs
        self.home = min(filter(None, dict.fromkeys(map(node_of_object, refs))), key=self.delay_s, default="")
        # Arguments are pickled only after the wait. A program may rely on that happening as soon as a worker is free.
        self.wait_max_s = WAIT_MAX_S if is_immutable((*call.args, *call.kwargs.values())) else 0.0

    def delay_s(self, node: str) -> float:
        """Return the estimated time until a node would have the inputs."""
        with contextlib.suppress(MeshError), self._reactor.turn(poll=False) as now:
            return self._transfers.delay_s(self._stored(), bytes.fromhex(node), now)
        return 0.0

    def record_transfers(self, node: str) -> None:
        """Let later estimates count the transfers to a node."""
        with contextlib.suppress(MeshError), self._reactor.turn(poll=False) as now:
            self._transfers.requested(self._stored(), bytes.fromhex(node), now)

    def _stored(self) -> list[Entry]:
        return [ref._entry for ref in self._refs if ref._entry.status == STORED]
