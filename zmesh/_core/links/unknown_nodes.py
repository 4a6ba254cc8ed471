"""Temporarily buffers the messages that clients send to unknown nodes, because gossip may yet announce those nodes.

Another process can tell a client about a process on a new host before the client's node knows of that host. If the node
treated the new host as dead, objects on that host would wrongly be reported as lost.
"""

from collections.abc import Callable

from zmesh._core.effects import Effect, Send
from zmesh._core.timers import Timers
from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.messages import NodeGone

# How long to wait for gossip to announce an unknown node. Gossip reaches all members within a second, and lost updates
# are recovered within a few seconds.
DISCOVERY_TIMEOUT_S = 5.0
FRAMES_MAX = 1000  # maximum total number of buffered frames; the sender of any further frame receives NodeGone


class UnknownNodes:
    """Buffers frames whose destination node is not yet known to this node.

    Args:
        send: Called with (source, to, frame, now) to forward a frame once its node is known.
        dead: Returns whether a node is known to be dead.
    """

    def __init__(
        self,
        effects: list[Effect],
        timers: Timers,
        *,
        send: Callable[[PeerID, PeerID, bytes, float], None],
        dead: Callable[[NodeID], bool],
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._send = send
        self._dead = dead
        self._buffered: dict[NodeID, list[tuple[PeerID, PeerID, bytes]]] = {}  # {node: [(source, to, frame)]}
        self._expiry_timers: dict[NodeID, int] = {}

    def keep(self, node: NodeID, source: PeerID, to: PeerID, frame: bytes, now: float) -> None:
        """Buffer a frame for an unknown node. Reply with NodeGone if the node is dead or the buffer is full."""
        if self._dead(node) or sum(map(len, self._buffered.values())) >= FRAMES_MAX:
            self._report_gone(source, node)
            return
        if node not in self._buffered:
            self._buffered[node] = []
            self._expiry_timers[node] = self._timers.set(now + DISCOVERY_TIMEOUT_S, lambda then: self._give_up(node))
        self._buffered[node].append((source, to, frame))

    def met(self, node: NodeID, now: float) -> None:
        """Forward the buffered frames in their original order, now that their destination node is known."""
        for source, to, frame in self._forget(node):
            self._send(source, to, frame, now)

    def _give_up(self, node: NodeID) -> None:
        for source in dict.fromkeys(source for source, _, _ in self._forget(node)):
            self._report_gone(source, node)

    def _forget(self, node: NodeID) -> list[tuple[PeerID, PeerID, bytes]]:
        self._timers.cancel(self._expiry_timers.pop(node, 0))
        return self._buffered.pop(node, [])

    def _report_gone(self, source: PeerID, node: NodeID) -> None:
        # Send NodeGone even if it is a repeat, because the client may have learned of another object on that node in
        # the meantime.
        self._effects.append(Send(source, NodeGone(node, "it is not a member of the mesh")))

    def check(self) -> None:
        """Assert that the internal state is consistent. Used by tests and the simulator."""
        assert list(self._buffered) == list(self._expiry_timers)
        assert all(self._buffered.values())
