"""Lists all objects of a node: it asks its clients for what they own, and adds what only the node knows.

A client that does not answer in time is left out; the directory still knows the objects that it shares.
"""

from collections.abc import Callable
from dataclasses import field
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._core.timers import Timers
from zmesh._wire.ids import PEER_ID_BYTES, NodeID, ObjectID, PeerID
from zmesh._wire.messages import ERROR, FAILED, INLINE, PENDING, STORED
from zmesh._wire.messages.objects import ListObjects, Objects

ANSWER_S = 1.0  # the timeout for a busy client's reply
STATES = {PENDING: "pending", INLINE: "inline", STORED: "memory", FAILED: "failed", ERROR: "lost"}


@dataclass(slots=True)
class _ListRequest:
    asker: PeerID
    request: int
    waiting: dict[PeerID, bool]
    rows: list[tuple[PeerID, Any]] = field(default_factory=list)
    timer: int = 0


class Listing:
    """The listing requests in progress on one node.

    Args:
        clients: the living clients that own objects, with their pids.
        shared: (object, status, value, holders) of all objects the directory counts.
        copies: objects of other hosts that have a copy here.
        state: where the bytes of a segment of this host are: "resident", "spilled", ...; "" if it is none.
    """

    def __init__(
        self,
        node: NodeID,
        effects: list[Effect],
        timers: Timers,
        *,
        clients: Callable[[], dict[PeerID, int]],
        shared: Callable[[], list[tuple[ObjectID, int, Any, int]]],
        copies: Callable[[], list[ObjectID]],
        state: Callable[[int], str],
    ) -> None:
        self._node = node
        self._effects = effects
        self._timers = timers
        self._clients = clients
        self._shared = shared
        self._copies = copies
        self._state = state
        self._numbers = 0
        self._requests: dict[int, _ListRequest] = {}

    def request(self, peer: PeerID, message: ListObjects, now: float) -> None:
        """A client wants the list."""
        self._numbers += 1
        number = self._numbers
        pending = self._requests[number] = _ListRequest(peer, message.request, dict.fromkeys(self._clients(), True))
        self._effects += [Send(client, ListObjects(number)) for client in pending.waiting]
        pending.timer = self._timers.set(now + ANSWER_S, lambda then: self._answer(number))
        if not pending.waiting:
            self._answer(number)

    def answered(self, peer: PeerID, message: Objects, now: float) -> None:
        """A client says what it owns."""
        del now
        pending = self._requests.get(message.request)
        if pending is not None and pending.waiting.pop(peer, False):
            pending.rows += [(peer, row) for row in message.objects]
            if not pending.waiting:
                self._answer(message.request)

    def _answer(self, number: int) -> None:
        pending = self._requests.pop(number)
        self._timers.cancel(pending.timer)
        pids = self._clients()
        holders = {oid: count for oid, _, _, count in self._shared()}
        rows: dict[ObjectID, Any] = {}
        for peer, (oid, status, nbytes, segment, refs, pins, readers, function, made_at) in pending.rows:
            rows[oid] = self._row(oid, status, nbytes, segment) | {
                "owner_pid": pids.get(peer),
                "function": function,
                "made_at": made_at,
                "refs": refs,
                "readers": (pins > 0) + readers,
                "holders": holders.get(oid, 0),
            }
        for oid, status, value, count in self._shared():
            handle = status == INLINE and not value  # actor handles are counted like objects, but have no data
            if oid not in rows and not handle:  # its owner is dead, or busy
                nbytes = value[1] if status == STORED else len(value) if status == INLINE else 0
                rows[oid] = self._row(oid, status, nbytes, value[0] if status == STORED else 0) | {
                    "owner_pid": pids.get(oid[:PEER_ID_BYTES]),
                    "function": "",
                    "made_at": "",
                    "refs": 0,
                    "readers": 0,
                    "holders": count,
                }
        copies = [oid.hex() for oid in self._copies()]
        self._effects.append(Send(pending.asker, Objects(pending.request, [*rows.values(), {"copies": copies}])))

    def _row(self, oid: ObjectID, status: int, nbytes: int, segment: int) -> dict[str, Any]:
        state = STATES[status]
        if status == STORED:
            here = self._state(segment)
            state = {"": "elsewhere", "resident": "memory", "lost": "lost"}.get(here, "disk")
        owner = oid[:PEER_ID_BYTES].hex()
        return {"object_id": oid.hex(), "owner": owner, "node": self._node.hex(), "size": nbytes, "state": state}
