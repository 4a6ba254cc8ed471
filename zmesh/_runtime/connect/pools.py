"""Sends requests to the member that manages an autoscaling pool (its leader). Other members redirect to it."""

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
LEADER_TIMEOUT_S = 3.0  # when pools are listed, a leader that does not reply within this time is treated as dead
# Limits how often a request follows a redirection; more than one is needed only while the leader changes.
REDIRECTS_MAX = 8


def change(name: str, settings: dict[str, Any]) -> Pool:
    """Create or update a pool, and return it.

    Args:
        name: the name of a local node, or the address of a mesh member.
        settings: the fields of PoolRequest.

    Raises:
        NotRunningError: There is no such node, or the leader was not found.
        ConfigError: No live member is eligible to lead this pool.
    """
    session = connect.observe(name)
    try:
        node = bytes.fromhex(session.status()["node"])
        for _ in range(REDIRECTS_MAX):
            reply = _request(session, node, settings)
            if reply.error:
                raise ConfigError(reply.error)
            if not reply.ask:
                return Pool(*reply.pools[0])
            node = reply.ask
        raise NotRunningError("membership is changing too quickly to find the pool's leader: try again")
    finally:
        session.shutdown()


def all_known(session: "Session") -> list[Pool]:
    """Return the state of each pool, as reported by the pool's leader.

    If a leader does not reply, the connected node's copy of the state is used instead.
    """
    pools = {pool.name: pool for pool in _list_pools(session, bytes.fromhex(session.status()["node"]))}
    for node in dict.fromkeys(pool.keepers[0] for pool in pools.values()):
        with contextlib.suppress(GetTimeoutError):
            # The leader's list replaces the node's copy, which may still include pools that were just removed.
            listed = _list_pools(session, node, LEADER_TIMEOUT_S)
            others = [pool for pool in pools.values() if pool.keepers[0] != node]
            pools = {pool.name: pool for pool in (*others, *(pool for pool in listed if pool.keepers[0] == node))}
    return list(pools.values())


def _list_pools(session: "Session", node: NodeID, timeout_s: float = TIMEOUT_S) -> list[Pool]:
    return [Pool(*row) for row in _request(session, node, {}, timeout_s).pools]


def _request(session: "Session", node: NodeID, settings: dict[str, Any], timeout_s: float = TIMEOUT_S) -> PoolReply:
    with session.reactor.lock:
        ticket = session.core.tickets.ask()
        session.core.effects.append(Send(node_peer(node), PoolRequest(ticket.seq, **settings)))
    reply: PoolReply = session.redeem(ticket, timeout_s)
    return reply
