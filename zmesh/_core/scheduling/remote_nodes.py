"""Tracks the resources and clients of other nodes, and which nodes must be notified when a local client dies.

A node that keeps state about a remote client *watches* that client: it sends the client's node a single request to
report the client's death. As a result, no state is left behind for dead clients, and a death is reported only to the
affected nodes. Membership itself is tracked in _core/members/membership.py.
"""

from collections.abc import Callable

from zmesh._core.effects import Effect, Send
from zmesh._core.host_names import node_text
from zmesh._core.scheduling.labels import provides
from zmesh._core.shapes import amount_text
from zmesh._wire.constraints import NODE
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages import PeersGone, Shape, WatchPeers


class RemoteNodes:
    """Tracks the other nodes' resources, and which nodes have asked to be notified of which clients' deaths."""

    def __init__(self, node: NodeID, effects: list[Effect]) -> None:
        self._node = node
        self._effects = effects
        self.totals: dict[NodeID, Shape] = {}  # total resources of each live member
        # Like `totals`, but without guest nodes. A guest node only connects a remote program to the mesh; it has no
        # resources and stores nothing for other nodes.
        self.hosts: dict[NodeID, Shape] = {}
        # The Python version of each member whose minor version differs from ours. Such a member cannot load our
        # functions.
        self.foreign: dict[NodeID, str] = {}
        self._watched: dict[NodeID, dict[PeerID, bool]] = {}  # for each node, the clients whose death it must report
        self._watchers: dict[PeerID, dict[NodeID, bool]] = {}  # for each local client, the nodes to notify of its death

    def up(self, node: NodeID, total: Shape, *, foreign: str = "") -> bool:
        """Record a live member and its total resources. Return whether anything has changed."""
        has_changed = self.totals.get(node) != total
        self.totals[node] = dict(total)
        if total:
            self.hosts[node] = self.totals[node]
        if foreign:
            self.foreign[node] = foreign
        return has_changed

    def accepts_from(self, link: bytes) -> bool:
        """Whether to accept messages from a link. Links to known members and drivers' direct links are accepted."""
        return len(link) != NODE_ID_BYTES or link in self.totals

    @property
    def usable(self) -> list[Shape]:
        """The total resources of each other node that runs a compatible Python version."""
        return [total for node, total in self.totals.items() if node not in self.foreign]

    def down(self, node: NodeID) -> list[PeerID]:
        """Forget a dead member, and return those of its clients that this node was watching."""
        self.totals.pop(node, None)
        self.hosts.pop(node, None)
        self.foreign.pop(node, None)
        for watchers in self._watchers.values():
            watchers.pop(node, None)
        return list(self._watched.pop(node, {}))

    def alive(self, peer: PeerID) -> bool:
        """Return whether a remote client is presumed alive. If so, ask its node to report the client's death."""
        node = peer[:NODE_ID_BYTES]
        if node not in self.totals:
            return False
        theirs = self._watched.setdefault(node, {})
        if peer not in theirs:
            theirs[peer] = True
            self._effects.append(Send(node_peer(node), WatchPeers([peer])))
        return True

    def known(self, peer: PeerID) -> bool:
        """Return whether this node has asked to be notified of a remote client's death, and is still waiting."""
        return peer in self._watched.get(peer[:NODE_ID_BYTES], ())

    def forget(self, peers: list[PeerID]) -> list[PeerID]:
        """Stop watching clients that have been reported dead. Return the clients that were actually being watched."""
        return [peer for peer in peers if self._watched.get(peer[:NODE_ID_BYTES], {}).pop(peer, False)]

    def watch(self, node: NodeID, peers: list[PeerID], is_alive: Callable[[PeerID], bool]) -> None:
        """Arrange to notify another node when these local clients die. Report clients that are already dead at once."""
        gone = [peer for peer in peers if not is_alive(peer)]
        for peer in peers:
            if peer not in gone:
                self._watchers.setdefault(peer, {})[node] = True
        if gone:
            self._effects.append(Send(node_peer(node), PeersGone(gone)))

    def watchers(self, peer: PeerID) -> list[NodeID]:
        """Return the nodes that have asked to be notified when a local client dies."""
        return list(self._watchers.get(peer, ()))

    def client_ended(self, peer: PeerID) -> None:
        """Report a local client's death to the subscribed nodes.

        Called after the death has been handled by every process that may have borrowed references from the client.
        """
        for node in self._watchers.pop(peer, {}):
            self._effects.append(Send(node_peer(node), PeersGone([peer])))

    def can_run(self, shape: Shape) -> bool:
        """Whether some other member has enough total resources to run a task of this resource shape."""
        return any(provides(total, shape) and node not in self.foreign for node, total in self.totals.items())

    def explain(self, shape: Shape, missing: Callable[[Shape], str | None]) -> str:
        """Return why a resource shape is infeasible on every member. `missing` says what this node lacks of one."""
        for node, python in self.foreign.items():
            if provides(self.totals[node], shape):
                return (
                    f"{node_text(node)} could, but runs Python {python}, not this program's, and functions pickled by "
                    "one may not load on the other: start a node with the Python of this program there"
                )
        for name in shape:
            own = name == f"{NODE}{self._node.hex()}"
            if own and missing({name: shape[name]}):
                return "it is for the node of a remote client, which runs no tasks: `zmesh status` lists the members"
            if name.startswith(NODE) and not (own or any(name in total for total in self.totals.values())):
                return f"it is for {name}, which is not a member of the mesh: `zmesh status` lists the members"
        if not self.hosts:
            return missing(shape) or ""
        # This node may lack resources that others have, as a laptop without CPUs does.
        lacked = {name: amount for name, amount in shape.items() if not self.can_run({name: amount})}
        for name, amount in lacked.items():
            most = max((total.get(name, 0) for total in self.usable), default=0)
            if most and missing({name: most}):  # this node is not the largest
                needs, has = amount_text(name, amount), amount_text(name, most)
                return f"it needs {needs}, and the largest node has {has} in total: request less, or add a larger node"
        if lacked_by_all := missing(lacked):
            return f"{lacked_by_all}. No other member can provide it either"
        return f"no member has all of its resources together. On this node, {missing(shape)}"

    def check(self) -> None:
        """Assert that the internal state is consistent. Used by tests and the simulator."""
        assert self._node not in self.totals
        assert all(node in self.totals for node in self.foreign)
        assert all(node in self.totals for node in self._watched)
