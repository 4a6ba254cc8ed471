"""Sends a monitoring query to members of the mesh in parallel, and merges their replies. Thread-safe."""

from collections.abc import Mapping
from time import time
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Send
from zmesh._core.host_names import node_text
from zmesh._core.monitoring.node_side import FAN_OUT, query_timeout_s, split_into_subtrees
from zmesh._core.monitoring.rows import merge
from zmesh._runtime.session.session import Session
from zmesh._wire.ids import NodeID, PeerID, home_of, node_peer
from zmesh._wire.messages import INLINE
from zmesh._wire.messages.monitoring import Query, QueryReply
from zmesh._wire.rows import DriverInfo, Row, of_type, unpack_rows

# A query is sent to several nodes, each of which forwards it to a subtree of other nodes. The query's row limit is
# divided among the subtrees, but no subtree's share is reduced below this.
SUBTREE_LIMIT_MIN = 1000
DRIVERS_MAX = 10_000  # on one host
SLACK_S = 0.5  # added to the nodes' query timeout, to allow for network latency


@dataclass(slots=True)
class QueryResult:
    """The merged replies to a query."""

    rows: list[Row]
    more: int  # the number of rows omitted because of the limit
    silent: list[str]  # messages about processes that did not respond


def query_each(session: Session, members: list[str], what: list[str], *, limit: int = 100) -> dict[str, QueryResult]:
    """Return a separate result for each member, by node ID. Queries FAN_OUT members at a time."""
    results: dict[str, QueryResult] = {}
    for start in range(0, len(members), FAN_OUT):
        batch = members[start : start + FAN_OUT]
        replies = _send_queries(session, [[bytes.fromhex(node)] for node in batch], what, {}, 0.0, limit)
        for node, reply in zip(batch, replies, strict=True):
            results[node] = _merge_replies([(bytes.fromhex(node), reply)], limit)
    return results


def query(
    session: Session,
    members: list[str],
    what: list[str],
    *,
    filters: Mapping[str, Any] | None = None,
    since: float = 0.0,
    limit: int = 100,
) -> QueryResult:
    """Query the members, and return their merged rows.

    Waits up to 1.5 s for busy processes, or 0.5 s longer with more than 32 members.

    Args:
        members: Node IDs in hexadecimal.
        what: The kinds of rows, as defined in _wire/rows.py.
        since: Excludes work that finished before this Unix time.
        limit: The maximum number of rows of each kind.
    """
    subtrees = split_into_subtrees([bytes.fromhex(node) for node in members])
    filters = {name: value for name, value in (filters or {}).items() if value is not None}
    replies = _send_queries(session, subtrees, what, filters, since, limit)
    return _merge_replies([(root, reply) for (root, *_), reply in zip(subtrees, replies, strict=True)], limit)


def is_running(session: Session, driver: PeerID) -> bool:
    """Return whether a program is connected. Blocks while its machine is offline."""
    tickets, node = session.core.tickets, home_of(driver)
    with session.reactor.lock:
        ticket = tickets.ask()
        tickets.await_all(ticket.seq, [node], lambda: tickets.answered(ticket.seq, INLINE, None))  # the node is gone
        session.core.effects.append(Send(node, Query(ticket.seq, [DriverInfo.KIND], {}, 0.0, DRIVERS_MAX, time(), [])))
    try:
        reply: QueryReply | None = session.redeem(ticket)
    finally:
        with session.reactor.lock:
            tickets.node_answered(ticket.seq, node)
    if reply is None:
        return False
    is_refused = bool(reply.silent) and not reply.rows
    return is_refused or any(row.process.peer == driver for row in of_type(DriverInfo, unpack_rows(reply.rows)))


def _send_queries(
    session: Session, subtrees: list[list[NodeID]], what: list[str], filters: dict[str, Any], since: float, limit: int
) -> list[QueryReply | None]:
    """Send a query to the first node of each list. That node forwards the query to the rest of its list.

    Returns one reply per list, or None in place of a reply that timed out.
    """
    tickets = []
    with session.reactor.lock:
        for root, *others in subtrees:
            ticket = session.core.tickets.ask()
            subtree_limit = min(limit, max(SUBTREE_LIMIT_MIN, limit // len(subtrees)))
            message = Query(ticket.seq, what, filters, since, subtree_limit, time(), others)
            session.core.effects.append(Send(node_peer(root), message))
            tickets.append(ticket)
    others_max = max((len(others) for _, *others in subtrees), default=0)
    session.wait(tickets, len(tickets), query_timeout_s(others_max, what, filters) + SLACK_S)
    return [ticket.value if ticket.status == INLINE else None for ticket in tickets]


def _merge_replies(replies: list[tuple[NodeID, QueryReply | None]], limit: int) -> QueryResult:
    received = [reply for _, reply in replies if reply is not None]
    silent = [text for reply in received for text in reply.silent]
    silent += [f"{node_text(node)} did not respond in time" for node, reply in replies if reply is None]
    rows, more = merge(unpack_rows(row for reply in received for row in reply.rows), limit)
    return QueryResult(rows, more + sum(reply.more for reply in received), silent)
