"""Sends requests to the leader of an autoscaling pool, which any member can name."""

import contextlib
from typing import TYPE_CHECKING, Any

from zmesh._core.effects import Send
from zmesh._runtime.connect import connect
from zmesh._wire.ids import NodeID, node_peer
from zmesh._wire.messages.pools import Pool, PoolReply, PoolRequest
from zmesh.exceptions import ConfigError, GetTimeoutError, NotRunningError

if TYPE_CHECKING:
    from zmesh._runtime.session.session import Session

TIMEOUT_S = 10.0
DEAD_S = 3.0  # a node that has not answered after this time is dead, or as good as that
ASKED_MAX = 8  # nodes that name another, while these come and go


def change(name: str, settings: dict[str, Any]) -> Pool:
    """Have a pool made or changed, and return it.

    Args:
        name: of a node of this host, or the address of a member.
        settings: the fields of PoolRequest.

    Raises:
        NotRunningError: there is no such node, or none that decides.
        ConfigError: no living member may decide for this pool.
    """
    session = connect.observe(name)
    try:
        node = bytes.fromhex(session.status()["node"])
        for _ in range(ASKED_MAX):
            reply = _ask(session, node, settings)
            if reply.error:
                raise ConfigError(reply.error)
            if not reply.ask:
                return Pool(*reply.pools[0])
            node = reply.ask
        raise NotRunningError("membership is changing too quickly to find the pool's leader: try again")
    finally:
        session.shutdown()


def all_known(session: "Session") -> list[Pool]:
    """Return all pools, each as the node that decides for it knows it; if that has just died, as another does."""
    pools = {pool.name: pool for pool in _known(session, bytes.fromhex(session.status()["node"]))}
    for node in dict.fromkeys(pool.keepers[0] for pool in pools.values()):
        with contextlib.suppress(GetTimeoutError):
            told = _known(session, node, DEAD_S)  # without those that were removed a moment ago
            others = [pool for pool in pools.values() if pool.keepers[0] != node]
            pools = {pool.name: pool for pool in (*others, *(pool for pool in told if pool.keepers[0] == node))}
    return list(pools.values())


def _known(session: "Session", node: NodeID, timeout_s: float = TIMEOUT_S) -> list[Pool]:
    return [Pool(*row) for row in _ask(session, node, {}, timeout_s).pools]


def _ask(session: "Session", node: NodeID, settings: dict[str, Any], timeout_s: float = TIMEOUT_S) -> PoolReply:
    with session.reactor.lock:
        ticket = session.core.tickets.ask()
        session.core.effects.append(Send(node_peer(node), PoolRequest(ticket.seq, **settings)))
    reply: PoolReply = session.redeem(ticket, timeout_s)
    return reply
