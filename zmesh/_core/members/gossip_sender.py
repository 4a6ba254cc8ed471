"""Sends a node's gossip: updates and heartbeats to all subscribers, and direct messages to single members."""

from typing import Any

from zmesh._core.effects import Address, Effect, Publish, Redial, SendGossip
from zmesh._core.members.broadcast_queue import BroadcastQueue, Urgency
from zmesh._core.members.limits import GossipLimits
from zmesh._core.members.member_table import Members
from zmesh._core.timers import Timers
from zmesh._wire.codec import encoded_bytes
from zmesh._wire.gossip import ROW, Heartbeat, News, Row
from zmesh._wire.ids import NodeID


class GossipSender:
    """Numbers, rate-limits and sends one node's gossip messages.

    Attributes:
        seq: The sequence number of the latest publication.
    """

    def __init__(
        self, cluster: bytes, members: Members, limits: GossipLimits, effects: list[Effect], timers: Timers
    ) -> None:
        self.cluster = cluster
        self._members = members
        self._limits = limits
        self._effects = effects
        self._timers = timers
        self._rumours = BroadcastQueue(limits)
        self._timer = 0
        self._has_left = False
        self.seq = 0

    def send(self, node: NodeID, address: Address, message: Any) -> None:
        """Send a message to an address. `node` is the recipient's ID, or b"" if the ID is unknown."""
        self._effects.append(SendGossip(node, address, message))

    def send_to(self, node: NodeID, message: Any) -> None:
        """Send a message to a member. Do nothing if the member is unknown."""
        member = self._members.get(node)
        if member is not None:
            self.send(node, member.row.address, message)

    def redial(self, node: NodeID) -> None:
        """Reconnect to a node."""
        self._effects.append(Redial(node))

    def spread(self, urgency: Urgency, key: Any, rumour: Any, now: float) -> None:
        """Queue a gossip update. Updates queued within `coalesce_s` are published together."""
        self._rumours.add(urgency, key, rumour, encoded_bytes(rumour))
        if not self._timer:
            self._timer = self._timers.set(now + self._limits.coalesce_s, self.flush)

    def spread_row(self, urgency: Urgency, row: Row, now: float) -> None:
        """Queue a member's table row to be gossiped."""
        self.spread(urgency, row.node, rumour_of(row), now)

    def flush(self, now: float) -> None:
        """Publish the queued gossip updates, up to the rate limit."""
        self._timers.cancel(self._timer)
        self._timer = 0
        for rumours in self._rumours.take(now):
            self.publish(rumours)
        if len(self._rumours) and not self._has_left:
            self._timer = self._timers.set(now + self._rumours.wait_s(), self.flush)

    def publish(self, rumours: list[Any]) -> None:
        """Publish gossip updates immediately, bypassing the queue."""
        self.seq += 1
        self._effects.append(Publish(News(self.cluster, self._members.me.node, self.seq, rumours)))

    def beat(self, rx_age_s: float, load: dict[str, Any]) -> None:
        """Publish a heartbeat."""
        self.seq += 1
        me = self._members.me
        self._effects.append(Publish(Heartbeat(self.cluster, me.node, self.seq, me.inc, rx_age_s, load)))

    def end(self) -> None:
        """Stop rescheduling rate-limited gossip updates, because this node has left."""
        self._has_left = True

    def check(self) -> None:
        """Assert that the internal state is consistent. Used by tests and the simulator."""
        self._rumours.check()


def rumour_of(row: Row) -> list[Any]:
    """Wrap a member table row in a gossip update. The fields that describe a suspicion are left empty."""
    return [ROW, row.packed(), b"", 0, False]
