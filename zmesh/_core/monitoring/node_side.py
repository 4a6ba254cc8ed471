"""Handles monitoring queries on a node, by merging its workers' records with its clients' pending tasks.

With more than FAN_OUT members, a query is forwarded along a tree: each node queries up to FAN_OUT others and merges
their replies. Two levels reach a thousand hosts, and no process receives replies from more than FAN_OUT of them.
"""

from collections.abc import Callable
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._core.host_calls import HostCalls
from zmesh._core.monitoring.rows import Row, merge
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, PEER_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages.monitoring import Look, Seen

FAN_OUT = 32
ANSWER_S = 1.0  # the timeout for a client's reply; the client may be busy
AGAIN_S = 10.0  # a client that timed out is skipped for this long, or until it replies
PROFILE_S_MAX = 60.0
EXPLAIN_TIMEOUT_S = 2.0  # the timeout if the client has to query other processes itself
STEP_S = 0.5  # added to the timeout for each level of the tree below a node
SKEW_S = 2.0  # smaller clock differences between hosts are not corrected
FORWARDED_LIMIT_MIN = 50  # each node may return this many rows per kind, however many nodes are queried
LOOKS_MAX = 256  # concurrent queries; further ones get an empty reply
# {row kind that clients report: indexes of its timestamp fields}
OF_CLIENTS: dict[str, tuple[int, ...]] = {
    "open": (7,),
    "task": (5,),
    "actor": (),
    "failure": (5, 6),
    "failed": (7, 8),
    "origin": (2,),
    "call": (),
    "why": (),
    "next": (),
    "metric": (7,),
    "told": (),
    "debug": (5,),
    "profile": (),
}


ORIGIN_BYTES = PEER_ID_BYTES + 8  # the length of a task ID: owner and sequence number
_STACKS = bytes(1)  # a placeholder peer in `waiting`, while the node itself collects stack traces


@dataclass(slots=True)
class _PendingQuery:
    """A query that is waiting for replies."""

    asker: PeerID
    look: Look
    clock: float  # the offset from this host's monotonic time to the requester's clock
    waiting: dict[PeerID, str]  # {process that has not replied: its description for the user}
    rows: list[Row]
    more: int
    silent: list[str]
    timer: int = 0


def shares(members: list[NodeID]) -> list[list[NodeID]]:
    """Split members into at most FAN_OUT lists. The first node of each gets the query and forwards it to the rest."""
    return [members[at::FAN_OUT] for at in range(min(FAN_OUT, len(members)))]


def patience_s(members: int, what: list[str], filters: dict[str, Any]) -> float:
    """Return the timeout for a query that is forwarded to `members` nodes, including any profiling time."""
    seconds = EXPLAIN_TIMEOUT_S if "why" in what else ANSWER_S
    duration = filters.get("seconds", 0.0)
    seconds += min(max(0.0, duration), PROFILE_S_MAX) if isinstance(duration, float | int) else 0.0
    while members:
        seconds += STEP_S
        members = (members - 1) // FAN_OUT
    return seconds


class NodeMonitoring:
    """Handles the monitoring queries of one node.

    Args:
        clients: returns the live clients that own tasks, with their pids. Given True, it includes idle workers.
    """

    def __init__(
        self,
        node: NodeID,
        host: HostCalls,
        effects: list[Effect],
        timers: Timers,
        *,
        clients: Callable[[bool], dict[PeerID, int]],
    ) -> None:
        self._node = node
        self._host = host
        self._effects = effects
        self._timers = timers
        self._clients = clients
        self._last_request = 0
        self._pending: dict[int, _PendingQuery] = {}
        self._late: dict[PeerID, float] = {}  # {client that timed out: time until which it is skipped}

    def request(self, peer: PeerID, message: Look, now: float) -> None:
        """Start a query: read the local records, and forward it to clients and other nodes."""
        if len(self._pending) >= LOOKS_MAX:
            self._effects.append(
                Send(peer, Seen(message.request, [], 0, [f"node {self._node.hex()} has too many monitoring requests"]))
            )
            return
        self._last_request += 1
        number = self._last_request
        clock = self._host.clock()
        skew = message.clock - clock - now
        if abs(skew) > SKEW_S:  # use the requester's clock, so that the timelines of all hosts line up
            clock += round(skew)  # rounded, so that repeated queries return the same timestamps
        rows, more = self._host.recorded(message, clock, now)
        pending = self._pending[number] = _PendingQuery(peer, message, clock, {}, rows, more, [])
        client_kinds = [kind for kind in message.what if kind in OF_CLIENTS]
        if client_kinds:
            # Idle workers are woken only for the actors that they own: detached ones, and those of finished tasks.
            living = self._clients("actor" in client_kinds)
            self._late = {client: until for client, until in self._late.items() if client in living and until > now}
            tasks = message.filters.get("tasks", b"")  # only their owners know when they were submitted
            owners = {tasks[at : at + PEER_ID_BYTES]: True for at in range(0, len(tasks), ORIGIN_BYTES)}
            for client, pid in living.items():
                if owners and client not in owners:
                    continue
                what = f"process {pid} of node {self._node.hex()}"
                if self._host.is_stopped(pid):
                    pending.silent.append(f"{what} is suspended: `kill -CONT {pid}` resumes it")
                    continue
                if client in self._late:
                    pending.silent.append(_late(what))
                    continue
                pending.waiting[client] = what
                query = Look(number, client_kinds, message.filters, message.since, message.limit, message.clock, [])
                self._effects.append(Send(client, query))
        for first, *others in [*shares(list(message.members)), *([guest] for guest in self._host.guests())]:
            pending.waiting[node_peer(first)] = f"node {first.hex()}"
            limit = max(FORWARDED_LIMIT_MIN, message.limit // FAN_OUT)  # avoids sorting 32 full-size replies here
            query = Look(number, list(message.what), message.filters, message.since, limit, clock + now, others)
            self._effects.append(Send(node_peer(first), query))
        if "text" in message.what:
            pending.waiting[_STACKS] = f"some process of node {self._node.hex()}"
            pid = message.filters.get("pid", 0)
            self._host.stacks(pid if type(pid) is int else 0, lambda rows: self._stacks_read(number, rows))
        if pending.waiting:
            pending.timer = self._timers.set(
                now + patience_s(len(message.members), message.what, message.filters),
                lambda then: self._reply(number, then),
            )
        else:
            self._reply(number, now)

    def _stacks_read(self, number: int, rows: list[Row]) -> None:
        """Add the stack traces of this host's processes to a query."""
        self.answered(_STACKS, Seen(number, rows), 0.0)

    def answered(self, peer: PeerID, message: Seen, now: float) -> None:
        """Handle a reply from a client or another node."""
        del now
        self._late.pop(peer, None)
        pending = self._pending.get(message.request)
        if pending is None or pending.waiting.pop(peer, None) is None:
            return
        rows = [list(row) for row in message.rows]
        if peer[NODE_ID_BYTES:].strip(b"\0"):  # a client of this host, which has the same monotonic clock
            location = f"{self._node.hex()} {self._clients(True).get(peer, 0)}"
            for row in rows:
                if row[0] == "open" and row[2] == "RUNNING":
                    row[4] = location
                for index in OF_CLIENTS[row[0]]:
                    row[index] += pending.clock
        pending.rows += rows
        pending.more += message.more
        pending.silent += message.silent
        if not pending.waiting:
            self._reply(message.request, 0.0)

    def _reply(self, number: int, now: float) -> None:
        pending = self._pending.pop(number)
        self._timers.cancel(pending.timer)
        self._late |= dict.fromkeys(pending.waiting, now + AGAIN_S)  # `request` discards peers that are not clients
        rows, more = merge(pending.rows, pending.look.limit)
        silent = [*pending.silent, *map(_late, pending.waiting.values())]
        self._effects.append(Send(pending.asker, Seen(pending.look.request, rows, pending.more + more, silent)))


def _late(what: str) -> str:
    return f"{what} did not respond in time"
