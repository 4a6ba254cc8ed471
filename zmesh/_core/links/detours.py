"""Routes around a missing connection between two members, and gives up on a member that no route reaches.

A member counts as alive as long as any node hears from it, so gossip does not detect a firewall between one pair of
hosts. Without a direct connection, frames are therefore relayed through a third member, chosen separately for each
direction. The reliable link tolerates the lost, repeated and reordered frames that may result. The only sign that a
relay works is that retransmissions stop. As long as they continue, this node keeps trying other relays at random.
"""

import random
from collections.abc import Callable, Mapping

from zmesh._base.dataclass import dataclass
from zmesh._wire.ids import NodeID
from zmesh._wire.messages import Shape

DETOUR_AFTER_S = 3.0  # time without a connection before a relay is used; connecting normally takes milliseconds
# How long to use a relay before trying another. This allows for three retransmissions, because the first two may be
# lost while the connections to and from the relay are still being opened.
NEXT_RELAY_S = 5.0
GIVE_UP_S = 20.0  # a member is unreachable after this long with no connection and no progress through relays


@dataclass(slots=True)
class Outage:
    """A period without a connection to a member, starting at the first frame that could not be sent."""

    began_s: float
    relay: NodeID = b""
    chosen_s: float = 0.0
    stalled_s: float | None = None  # when the link began to retransmit without being acknowledged


class Detours:
    """Chooses a relay for each member to which this node has no direct connection.

    Args:
        hosts: The other members that can act as relays, which are those that accept connections.
        give_up: Called with (member, now) if the link to a member makes no progress on any route.
        stalled: Called with (member, now) if the link to a member is connected but makes no progress.
    """

    def __init__(
        self,
        rng: random.Random,
        hosts: Mapping[NodeID, Shape],
        give_up: Callable[[NodeID, float], None],
        stalled: Callable[[NodeID, float], None] = lambda node, now: None,
    ) -> None:
        self._rng = rng
        self._hosts = hosts
        self._give_up = give_up
        self._stalled = stalled
        self._outages: dict[NodeID, Outage] = {}
        self._complaints: dict[NodeID, float] = {}  # when each member last reported that it cannot reach this node

    def relay_for(self, node: NodeID, now: float) -> NodeID:
        """Return the member that should relay a frame to a disconnected node, or b"" if the frame should be dropped."""
        if node not in self._hosts:
            return b""
        outage = self._outages.setdefault(node, Outage(now))
        if outage.relay not in self._hosts:
            self._choose(outage, now)
        return outage.relay

    def _choose(self, outage: Outage, now: float) -> None:
        if now - outage.began_s >= DETOUR_AFTER_S:
            usable = [node for node in self._hosts if node not in self._outages]
            others = [node for node in usable if node != outage.relay]
            outage.relay, outage.chosen_s = self._rng.choice(others or usable or [b""]), now

    def repeated(self, node: NodeID, now: float) -> None:
        """Handle a retransmission by either side. The relay may be losing frames, so replace it after NEXT_RELAY_S."""
        outage = self._outages.get(node)
        if outage is not None and now - outage.chosen_s >= NEXT_RELAY_S:
            self._choose(outage, now)

    def timed_out(self, node: NodeID, now: float, retried_s: float = 0.0) -> None:
        """Handle an acknowledgement timeout on a link that has been retransmitting for `retried_s` seconds."""
        self.repeated(node, now)
        outage = self._outages.get(node)
        if outage is None:
            if retried_s >= GIVE_UP_S and node in self._hosts:
                self._stalled(node, now)
            return
        if outage.stalled_s is None:
            outage.stalled_s = now
        elif now - outage.stalled_s >= GIVE_UP_S:
            self._give_up(node, now)

    def recovered(self, node: NodeID) -> None:
        """Mark a link as no longer stalled, because an acknowledgement has arrived after a timeout."""
        if node in self._outages:
            self._outages[node].stalled_s = None

    def is_new_complaint(self, node: NodeID, now: float) -> bool:
        """Record a member's report that it cannot reach this node. Return False if the report is a repeat."""
        self._complaints = {other: at for other, at in self._complaints.items() if now - at < GIVE_UP_S}
        if node in self._complaints or node not in self._hosts:
            return False
        self._complaints[node] = now
        return True

    def forget(self, node: NodeID) -> None:
        """Forget the outage of a member that has reconnected or is gone."""
        self._outages.pop(node, None)
