"""Asks all members of the mesh what ran, runs and waits, side by side: for those that watch. Any thread."""

from collections.abc import Mapping
from time import time
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Send
from zmesh._core.monitoring.node_side import FAN_OUT, patience_s, shares
from zmesh._core.monitoring.rows import Row, merge
from zmesh._runtime.session.session import Session
from zmesh._wire.ids import NodeID, node_peer
from zmesh._wire.messages import INLINE
from zmesh._wire.messages.monitoring import Look
from zmesh._wire.messages.monitoring import Seen as Answer

SMALL_MAX = 1000  # rows that each member may give; of more each gives its share
SLACK_S = 0.5  # for the way, beyond the time that nodes give their clients


@dataclass(slots=True)
class Seen:
    """The answer of all. `more`: how many rows the limit left out; `silent`: sentences about what did not answer."""

    rows: list[Row]
    more: int
    silent: list[str]


def look_at_each(session: Session, members: list[str], what: list[str], *, limit: int = 100) -> dict[str, Seen]:
    """Return what each member says for itself, {NodeID: rows}. FAN_OUT are asked at once."""
    found: dict[str, Seen] = {}
    for at in range(0, len(members), FAN_OUT):
        some = members[at : at + FAN_OUT]
        for node, answer in zip(
            some, _ask(session, [[bytes.fromhex(one)] for one in some], what, {}, 0.0, limit), strict=True
        ):
            found[node] = _seen([(bytes.fromhex(node), answer)], limit)
    return found


def look(
    session: Session,
    members: list[str],
    what: list[str],
    *,
    filters: Mapping[str, Any] | None = None,
    since: float = 0.0,
    limit: int = 100,
) -> Seen:
    """Return rows as in _core/monitoring/rows.py. Waits for busy processes: 1.5 s, and 0.5 s more above 32 members.

    Args:
        members: NodeIDs in hexadecimal.
        since: seconds since 1970.
        limit: rows of each kind.
    """
    given = shares([bytes.fromhex(one) for one in members])
    answers = _ask(session, given, what, dict(filters or {}), since, limit)
    return _seen([(first, answer) for (first, *_), answer in zip(given, answers, strict=True)], limit)


def _ask(
    session: Session, given: list[list[NodeID]], what: list[str], filters: dict[str, Any], since: float, limit: int
) -> list[Answer | None]:
    """Ask the first of each list for all in it; returns the answers, None where there was none in time."""
    tickets = []
    with session.reactor.lock:
        for first, *others in given:
            ticket = session.core.tickets.ask()
            most = limit if limit <= SMALL_MAX else max(SMALL_MAX, limit // len(given))
            question = Look(ticket.seq, what, filters, since, most, time(), others)
            session.core.effects.append(Send(node_peer(first), question))
            tickets.append(ticket)
    others_max = max((len(others) for _, *others in given), default=0)
    session.wait(tickets, len(tickets), patience_s(others_max, what, filters) + SLACK_S)
    return [ticket.value if ticket.status == INLINE else None for ticket in tickets]


def _seen(answers: list[tuple[NodeID, Answer | None]], limit: int) -> Seen:
    """Put answers together."""
    told = [answer for _, answer in answers if answer is not None]
    silent = [text for answer in told for text in answer.silent]
    silent += [f"node {node.hex()} did not respond in time" for node, answer in answers if answer is None]
    rows, more = merge((row for answer in told for row in answer.rows), limit)
    return Seen(rows, more + sum(answer.more for answer in told), silent)
