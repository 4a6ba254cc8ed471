"""The other nodes, as this one sees them: their resources, the clients there, and the nodes that watch our clients.

A node that keeps something about a client of another node *watches* it: it asks that node, once, to report its end. So
nothing is kept for dead clients, and a death is reported only where it matters. _core/members/membership.py knows the
members.
"""

from typing import Any

from zmesh._core.effects import Effect, Send
from zmesh._core.scheduling.labels import provides
from zmesh._wire.constraints import NODE
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages import PeersGone, Shape, WatchPeers


class RemoteNodes:
    """The other members, their clients that concern this node, and the members that its own clients concern."""

    def __init__(self, node: NodeID, effects: list[Effect]) -> None:
        self._node = node
        self._effects = effects
        self.totals: dict[NodeID, Shape] = {}  # {living member: its resources in all}
        self.hosts: dict[NodeID, Shape] = {}  # those that have any, and so may keep something for others; no guests
        self.foreign: dict[NodeID, str] = {}  # {member on another minor version of Python: which}: no code crosses
        self._watched: dict[NodeID, dict[PeerID, bool]] = {}  # {member: {its client that is watched: True}}
        self._watchers: dict[PeerID, dict[NodeID, bool]] = {}  # {own client: {member that watches it: True}}

    def up(self, node: NodeID, total: Shape, *, foreign: str = "") -> bool:
        """A member is there, or has other resources than before; returns whether that is news."""
        news = self.totals.get(node) != total
        self.totals[node] = dict(total)
        if total:
            self.hosts[node] = self.totals[node]
        if foreign:
            self.foreign[node] = foreign
        return news

    def hears(self, link: bytes) -> bool:
        """Whether messages of a link make sense here: its other end is a member, or no node at all."""
        return len(link) != NODE_ID_BYTES or link in self.totals

    @property
    def usable(self) -> list[Shape]:
        """What the members have in all that can load our functions."""
        return [total for node, total in self.totals.items() if node not in self.foreign]

    def down(self, node: NodeID) -> list[PeerID]:
        """A member is gone; returns its clients that were watched."""
        self.totals.pop(node, None)
        self.hosts.pop(node, None)
        self.foreign.pop(node, None)
        for watchers in self._watchers.values():
            watchers.pop(node, None)
        return list(self._watched.pop(node, {}))

    def alive(self, peer: PeerID) -> bool:
        """Whether a client of another node lives, as far as is known; it is watched from now on."""
        node = peer[:NODE_ID_BYTES]
        if node not in self.totals:
            return False
        theirs = self._watched.setdefault(node, {})
        if peer not in theirs:
            theirs[peer] = True
            self._effects.append(Send(node_peer(node), WatchPeers([peer])))
        return True

    def known(self, peer: PeerID) -> bool:
        """Whether a client of another node is watched, and not known to have ended."""
        return peer in self._watched.get(peer[:NODE_ID_BYTES], ())

    def forget(self, peers: list[PeerID]) -> list[PeerID]:
        """Their node says that these are gone; returns those that were watched."""
        return [peer for peer in peers if self._watched.get(peer[:NODE_ID_BYTES], {}).pop(peer, False)]

    def watch(self, node: NodeID, peers: list[PeerID], living: Any) -> None:
        """A member wants to hear of the end of own clients; of those that are not `living` it does at once."""
        gone = [peer for peer in peers if not living(peer)]
        for peer in peers:
            if peer not in gone:
                self._watchers.setdefault(peer, {})[node] = True
        if gone:
            self._effects.append(Send(node_peer(node), PeersGone(gone)))

    def watchers(self, peer: PeerID) -> list[NodeID]:
        """Return the members that watch an own client."""
        return list(self._watchers.get(peer, ()))

    def client_ended(self, peer: PeerID) -> None:
        """An own client is dead, and every process that may have borrowed from it has handled that."""
        for node in self._watchers.pop(peer, {}):
            self._effects.append(Send(node_peer(node), PeersGone([peer])))

    def elsewhere(self, shape: Shape) -> bool:
        """Whether some other member could ever give a shape."""
        return any(provides(total, shape) and node not in self.foreign for node, total in self.totals.items())

    def explain(self, shape: Shape, missing: str) -> str:
        """Say why no member can give a shape; `missing` is what this node lacks."""
        for node, python in self.foreign.items():
            if provides(self.totals[node], shape):
                return (
                    f"node {node.hex()} could, but runs Python {python}, not this program's, and functions pickled by "
                    "one may not load on the other: start a node with the Python of this program there"
                )
        for name in shape:
            own = name == f"{NODE}{self._node.hex()}"
            if name.startswith(NODE) and not (own or any(name in total for total in self.totals.values())):
                return f"it is for {name}, which is not a member of the mesh: `zmesh status` lists the members"
        return missing

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert self._node not in self.totals
        assert all(node in self.totals for node in self.foreign)
        assert all(node in self.totals for node in self._watched)
