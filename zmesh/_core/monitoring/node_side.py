"""Handles monitoring queries on a node, by merging its workers' records with its clients' pending tasks.

With more than FAN_OUT members, a query is forwarded along a tree: each node queries up to FAN_OUT others and merges
their replies. Two levels reach a thousand hosts, and no process receives replies from more than FAN_OUT nodes.
"""

from collections.abc import Callable
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._core.host_calls import HostCalls
from zmesh._core.host_names import node_text
from zmesh._core.monitoring.rows import merge
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, PEER_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages.monitoring import Keep, Query, QueryReply, invalid_filter
from zmesh._wire.rows import (
    CLIENT_ROWS,
    ActorInfo,
    PendingGroup,
    Row,
    StackDump,
    WaitReason,
    of_type,
    pack_rows,
    unpack_rows,
)
from zmesh._wire.schema import AMOUNT_MAX

FAN_OUT = 32
REPLY_TIMEOUT_S = 1.0  # the timeout for a client's reply; the client may be busy
SKIP_LATE_CLIENT_S = 10.0  # a client that timed out is skipped for this long, or until it replies
PROFILE_S_MAX = 60.0
# The timeout for looking up why a task is waiting. It is longer because the client may have to ask other processes.
EXPLAIN_TIMEOUT_S = 2.0
LEVEL_TIMEOUT_S = 0.5  # added to a query's timeout for each level of nodes that it is forwarded through
SKEW_S = 2.0  # clock skew between hosts is corrected only if it exceeds this
# A forwarded query's row limit is divided among the nodes, but each may return at least this many rows of each kind.
FORWARDED_LIMIT_MIN = 50
QUERIES_MAX = 256  # the maximum number of concurrent queries; further queries are refused
_CLIENT_KINDS = [cls.KIND for cls in CLIENT_ROWS]
TASK_ID_BYTES = PEER_ID_BYTES + 8  # the length of a task ID: owner and sequence number
# A fake peer ID. It is put in _PendingQuery.waiting while stack traces are being read, so that the query waits for them
# as it would for a peer's reply.
_STACKS = bytes(1)


@dataclass(slots=True)
class _PendingQuery:
    """A query that is waiting for replies."""

    requester: PeerID
    query: Query
    clock: float  # the offset from this host's monotonic time to the requester's clock
    waiting: dict[PeerID, str]  # a user-facing description of each process that has not replied yet
    rows: list[Row]
    more: int
    silent: list[str]
    timer: int = 0


def split_into_subtrees(members: list[NodeID]) -> list[list[NodeID]]:
    """Split members into at most FAN_OUT lists.

    The first node of each list receives the query, and forwards it to the other nodes in that list.
    """
    return [members[at::FAN_OUT] for at in range(min(FAN_OUT, len(members)))]


def query_timeout_s(members: int, what: list[str], filters: dict[str, Any]) -> float:
    """Return the timeout for a query that is forwarded to `members` nodes, including any profiling time."""
    seconds = EXPLAIN_TIMEOUT_S if WaitReason.KIND in what else REPLY_TIMEOUT_S
    duration = filters.get("seconds", 0.0)
    seconds += min(max(0.0, duration), PROFILE_S_MAX) if isinstance(duration, float | int) else 0.0
    while members:
        seconds += LEVEL_TIMEOUT_S
        members = (members - 1) // FAN_OUT
    return seconds


class NodeMonitoring:
    """Handles the monitoring queries of one node.

    Args:
        clients: returns the pids of the live clients that own tasks, by PeerID. When called with True, it also includes
            idle workers.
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
        self._late: dict[PeerID, float] = {}  # the time until which each timed-out client is skipped

    def handle_query(self, peer: PeerID, message: Query, now: float) -> None:
        """Start a query: read this host's worker records, and forward the query to clients and other nodes."""
        refusal = self._refusal(message)
        if refusal is not None:
            self._effects.append(Send(peer, QueryReply(message.request, [], 0, [refusal])))
            return
        self._last_request += 1
        number = self._last_request
        clock = self._host.clock()
        skew = message.clock - clock - now
        if abs(skew) > SKEW_S:  # use the requester's clock, so that the timelines of all hosts line up
            clock += round(skew)  # rounded, so that repeated queries return the same timestamps
        rows, more = self._host.recorded(message, clock, now)
        pending = self._pending[number] = _PendingQuery(peer, message, clock, {}, rows, more, [])
        client_kinds = [kind for kind in message.what if kind in _CLIENT_KINDS]
        if client_kinds:
            self._ask_clients(number, client_kinds, now)
        self._ask_nodes(number, now)
        if StackDump.KIND in message.what:
            pending.waiting[_STACKS] = f"some process of {node_text(self._node)}"
            self._host.stacks(message.filters.get("pid", 0), lambda rows: self._stacks_read(number, rows))
        if pending.waiting:
            pending.timer = self._timers.set(
                now + query_timeout_s(len(message.members), message.what, message.filters),
                lambda then: self._reply(number, then),
            )
        else:
            self._reply(number, now)

    def handle_keep(self, peer: PeerID, message: Keep, now: float) -> None:
        """Keep a program's rows. A remote client's node ends with its program, so its relay keeps them."""
        del peer
        if relay := self._host.relay():
            self._effects.append(Send(node_peer(relay), message))
        else:
            self._host.keep(message.rows, now)

    def _ask_clients(self, number: int, client_kinds: list[str], now: float) -> None:
        """Forward a pending query to this host's clients, and note those that cannot reply."""
        pending = self._pending[number]
        message = pending.query
        # Query idle workers only when listing actors. An idle worker can still own detached actors, and actors that
        # its finished tasks created.
        living = self._clients(ActorInfo.KIND in client_kinds)
        self._late = {client: until for client, until in self._late.items() if client in living and until > now}
        tasks = message.filters.get("tasks", b"")  # only a task's owner knows its submission time
        owners = {tasks[at : at + PEER_ID_BYTES]: True for at in range(0, len(tasks), TASK_ID_BYTES)}
        for client, pid in living.items():
            if owners and client not in owners:
                continue
            what = f"process {pid} of {node_text(self._node)}"
            if self._host.is_stopped(pid):
                pending.silent.append(f"{what} is suspended: `kill -CONT {pid}` resumes it")
                continue
            if client in self._late:
                pending.silent.append(_late(what))
                continue
            pending.waiting[client] = what
            query = Query(number, client_kinds, message.filters, message.since, message.limit, message.clock, [])
            self._effects.append(Send(client, query))

    def _ask_nodes(self, number: int, now: float) -> None:
        """Forward a pending query to the first member of each subtree, and to this node's guests."""
        pending = self._pending[number]
        message, clock = pending.query, pending.clock
        for first, *others in [
            *split_into_subtrees(list(message.members)),
            *([guest] for guest in self._host.guests()),
        ]:
            pending.waiting[node_peer(first)] = node_text(first)
            # Divide the row limit among the subtrees, so that this node need not sort FAN_OUT full-size replies.
            limit = max(FORWARDED_LIMIT_MIN, message.limit // FAN_OUT)
            query = Query(number, list(message.what), message.filters, message.since, limit, clock + now, others)
            self._effects.append(Send(node_peer(first), query))

    def _refusal(self, query: Query) -> str | None:
        """Return the reason for refusing a query, or None to accept it.

        The types of the filter values are validated only here; later code assumes that the types are correct.
        """
        if len(self._pending) >= QUERIES_MAX:
            return f"{node_text(self._node)} has too many monitoring requests"
        name = invalid_filter(query.filters)
        return None if name is None else f"{node_text(self._node)} received an invalid value for the filter {name!r}"

    def _stacks_read(self, number: int, rows: list[Any]) -> None:
        """Add the stack traces of this host's processes to a query. The rows are in wire form."""
        self.handle_reply(_STACKS, QueryReply(number, rows), 0.0)

    def handle_reply(self, peer: PeerID, message: QueryReply, now: float) -> None:
        """Handle a reply from a client or another node."""
        del now
        self._late.pop(peer, None)
        pending = self._pending.get(message.request)
        if pending is None or pending.waiting.pop(peer, None) is None:
            return
        rows = unpack_rows(message.rows)
        if peer[NODE_ID_BYTES:].strip(b"\0"):  # the sender is a local client, which shares this node's monotonic clock
            location = f"{self._node.hex()} {self._clients(True).get(peer, 0)}"
            rows = [row.shifted(pending.clock) for row in rows if row.KIND in _CLIENT_KINDS]
            for group in of_type(PendingGroup, rows):
                if group.state == "RUNNING":
                    group.needs = location
        pending.rows += rows
        pending.more += message.more
        pending.silent += message.silent
        if not pending.waiting:
            self._reply(message.request, 0.0)

    def _reply(self, number: int, now: float) -> None:
        pending = self._pending.pop(number)
        self._timers.cancel(pending.timer)
        # For SKIP_LATE_CLIENT_S seconds, later queries skip the clients that have timed out. This also adds the nodes
        # that have timed out, which is harmless: the next query keeps only the entries of live clients.
        self._late |= dict.fromkeys(pending.waiting, now + SKIP_LATE_CLIENT_S)
        rows, more = merge(pending.rows, pending.query.limit)
        silent = [*pending.silent, *map(_late, pending.waiting.values())]
        reply = QueryReply(pending.query.request, pack_rows(rows), min(pending.more + more, AMOUNT_MAX), silent)
        self._effects.append(Send(pending.requester, reply))


def _late(what: str) -> str:
    return f"{what} did not respond in time"
