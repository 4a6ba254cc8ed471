"""Buffers clients' messages for unknown nodes for a while, because gossip may still announce those nodes.

A client may hear of a process on a new host before its own node does, from a process that knows the host already. If
the node took the new host for dead, living objects would become errors.
"""

from collections.abc import Callable

from zmesh._core.effects import Effect, Send
from zmesh._core.timers import Timers
from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.messages import NodeGone

PATIENCE_S = 5.0  # gossip reaches all members within a second, and digests find what it loses within some
FRAMES_MAX = 1000  # kept in all; the sender of one more is told that the node is gone


class UnknownNodes:
    """Frames for nodes that one node does not know yet.

    Args:
        send: passes on a frame to a node that is known now: (source, to, frame, now).
        dead: whether a node is known to be dead.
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
        self._kept: dict[NodeID, list[tuple[PeerID, PeerID, bytes]]] = {}  # {node: [(source, to, frame)]}
        self._alarms: dict[NodeID, int] = {}

    def keep(self, node: NodeID, source: PeerID, to: PeerID, frame: bytes, now: float) -> None:
        """A client has a message for a peer of a node that this one does not know as a member."""
        if self._dead(node) or sum(map(len, self._kept.values())) >= FRAMES_MAX:
            self._tell(source, node)
            return
        if node not in self._kept:
            self._kept[node] = []
            self._alarms[node] = self._timers.set(now + PATIENCE_S, lambda then: self._give_up(node))
        self._kept[node].append((source, to, frame))

    def met(self, node: NodeID, now: float) -> None:
        """A member is there: what was said to its peers goes on its way, in order."""
        for source, to, frame in self._forget(node):
            self._send(source, to, frame, now)

    def _give_up(self, node: NodeID) -> None:
        for source in dict.fromkeys(source for source, _, _ in self._forget(node)):
            self._tell(source, node)

    def _forget(self, node: NodeID) -> list[tuple[PeerID, PeerID, bytes]]:
        self._timers.cancel(self._alarms.pop(node, 0))
        return self._kept.pop(node, [])

    def _tell(self, source: PeerID, node: NodeID) -> None:
        # It was told once, but may have learnt of what lay there only afterwards.
        self._effects.append(Send(source, NodeGone(node, "it is not a member of the mesh")))

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert list(self._kept) == list(self._alarms)
        assert all(self._kept.values())
