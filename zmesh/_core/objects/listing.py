"""Lists all objects of a node, by combining the reports of its clients with the node's own records.

If a client does not reply in time, only the objects that it has registered with the node are listed.
"""

from collections.abc import Mapping
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import Effect, Send
from zmesh._core.host_calls import HostCalls
from zmesh._core.object_values import size_and_segment
from zmesh._core.objects.directory import Directory
from zmesh._core.records import Client, ClientKind
from zmesh._core.store.copies import Copies
from zmesh._core.timers import Timers
from zmesh._wire.ids import PEER_ID_BYTES, NodeID, ObjectID, PeerID
from zmesh._wire.messages import ERROR, FAILED, INLINE, PENDING, STORED
from zmesh._wire.messages.objects import ListObjects, Objects

REPLY_TIMEOUT_S = 1.0  # how long to wait for the clients to report their objects
STATES = {PENDING: "pending", INLINE: "inline", STORED: "memory", FAILED: "failed", ERROR: "lost"}
# The state to display for each Residency of a segment; None means that the segment is not on this node.
STORED_STATES: dict[str | None, str] = {None: "elsewhere", "resident": "memory", "lost": "lost"}


@dataclass(slots=True)
class _ListRequest:
    requester: PeerID
    request: int
    waiting: dict[PeerID, bool]
    rows: list[tuple[PeerID, Any]] = field(default_factory=list)
    timer: int = 0


class Listing:
    """The listing requests in progress on one node.

    Args:
        clients: A live view of the node's registered clients.
    """

    def __init__(
        self,
        node: NodeID,
        effects: list[Effect],
        timers: Timers,
        *,
        host: HostCalls,
        clients: Mapping[PeerID, Client],
        directory: Directory,
        copies: Copies,
    ) -> None:
        self._node = node
        self._effects = effects
        self._timers = timers
        self._clients = clients
        self._directory = directory
        self._copies = copies
        self._host = host
        self._numbers = 0
        self._requests: dict[int, _ListRequest] = {}

    def _owner_pids(self) -> dict[PeerID, int]:
        """Return the pid of each client that may own objects."""
        return {peer: client.pid for peer, client in self._clients.items() if client.kind is not ClientKind.OBSERVER}

    def request(self, peer: PeerID, message: ListObjects, now: float) -> None:
        """Handle a ListObjects request by asking every local client for the objects that it owns."""
        self._numbers += 1
        number = self._numbers
        pending = self._requests[number] = _ListRequest(peer, message.request, dict.fromkeys(self._owner_pids(), True))
        self._effects += [Send(client, ListObjects(number)) for client in pending.waiting]
        pending.timer = self._timers.set(now + REPLY_TIMEOUT_S, lambda then: self._reply(number))
        if not pending.waiting:
            self._reply(number)

    def answered(self, peer: PeerID, message: Objects, now: float) -> None:
        """Record the objects that a client reports as its own."""
        del now
        pending = self._requests.get(message.request)
        if pending is not None and pending.waiting.pop(peer, False):
            pending.rows += [(peer, row) for row in message.objects]
            if not pending.waiting:
                self._reply(message.request)

    def _reply(self, number: int) -> None:
        pending = self._requests.pop(number)
        self._timers.cancel(pending.timer)
        pids = self._owner_pids()
        holders = {oid: count for oid, _, _, count in self._directory.counted()}
        rows: dict[ObjectID, Any] = {}
        for peer, (oid, status, nbytes, segment, refs, pins, readers, function, call_site) in pending.rows:
            rows[oid] = self._row(oid, status, nbytes, segment) | {
                "owner_pid": pids.get(peer),
                "function": function,
                "made_at": call_site,
                "refs": refs,
                "readers": (pins > 0) + readers,
                "holders": holders.get(oid, 0),
            }
        for oid, status, value, count in self._directory.counted():
            handle = status == INLINE and not value  # actor handles are counted like objects, but have no data
            # The owner did not list the object, for example because it is dead or busy.
            if oid not in rows and not handle:
                rows[oid] = self._row(oid, status, *size_and_segment(status, value)) | {
                    "owner_pid": pids.get(oid[:PEER_ID_BYTES]),
                    "function": "",
                    "made_at": "",
                    "refs": 0,
                    "readers": 0,
                    "holders": count,
                }
        copies = [oid.hex() for oid in self._copies.stored_objects()]
        self._effects.append(Send(pending.requester, Objects(pending.request, [*rows.values(), {"copies": copies}])))

    def _row(self, oid: ObjectID, status: int, nbytes: int, segment: int) -> dict[str, Any]:
        state = STATES[status]
        if status == STORED:
            state = STORED_STATES.get(self._host.segment_state(segment), "disk")
        owner = oid[:PEER_ID_BYTES].hex()
        return {"object_id": oid.hex(), "owner": owner, "node": self._node.hex(), "size": nbytes, "state": state}
