"""Copies objects that are stored only on a departing node to their owner's host or their home node.

    leaving node --Leaving--> members --Leaving--> their clients
                 <-Evacuated-         <-Evacuated-
                 --Leaving--> clients that have a direct link to it: its last message there (links/direct_links.py)

A client has its results copied to its host and keeps the copies. A node does so with the shared objects that it counts.
A reader that fails at the old place then asks the object's home node (_core/store/object_transfer.py). Objects that the
leaving node counts itself become replicas (_core/objects/replicas.py). The runtime decides how long to wait.
"""

from collections.abc import Collection
from dataclasses import field
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._core.store.copies import Copies
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID, PeerID, node_peer
from zmesh._wire.messages import Evacuated, Leaving


@dataclass(slots=True)
class EvacuationRound:
    """One leaving node, as a member deals with it."""

    clients: dict[PeerID, bool]  # {client: True} that have not answered
    objects: dict[ObjectID, bool] = field(default_factory=dict)  # {shared object: True} that are not here yet
    moved: int = 0
    lost: int = 0
    why: str = ""  # the first of them was lost


@dataclass(slots=True)
class LeaveReport:
    """What became of the objects that lay on this node alone: a report for the command that stopped it.

    `notes` are whole sentences about what was lost, or may be.
    """

    moved: int = 0
    lost: int = 0
    notes: list[str] = field(default_factory=list)


class Evacuation:
    """Both sides of it, for one node.

    Args:
        copies: those of this host.
        members: the others.
        clients: those of this node.
        directly: clients of other nodes that have a direct link to this one.
    """

    def __init__(
        self,
        node: NodeID,
        effects: list[Effect],
        *,
        copies: Copies,
        members: Collection[NodeID],
        clients: Collection[PeerID],
        directly: Collection[PeerID],
    ) -> None:
        self._node = node
        self._effects = effects
        self._copies = copies
        self._members = members
        self._clients = clients
        self._directly = directly
        self._leavers: dict[NodeID, bool] = {}  # {member that said it leaves: True}, until it is gone
        self._rounds: dict[NodeID, EvacuationRound] = {}  # those not over
        self._rescued: dict[ObjectID, bool] = {}  # {shared object this node has copied here: whether it is here}
        self._asked: dict[NodeID, bool] | None = None  # {member that has not answered: True}; None: this node stays
        self._report = LeaveReport()

    # The node that leaves.

    def leave(self) -> None:
        """Tell the others to take what they need."""
        self._asked = dict.fromkeys(self._members, True)
        self._effects += [Send(client, Leaving(self._node)) for client in self._directly]
        self._effects += [Send(node_peer(node), Leaving(self._node)) for node in self._asked]

    @property
    def done(self) -> bool:
        """Whether every member that is still there has what it needs of this node, or failed to get it."""
        return self._asked is not None and not self._asked

    def report(self, ours: int) -> LeaveReport:
        """Return what was moved and what was lost, as far as is known now; `ours` of its own are lost too."""
        told = self._report
        notes = list(told.notes)
        if ours:
            notes.append(
                f"{ours} object(s) that other hosts hold belong to programs on this node, and are lost when it stops"
            )
        notes += [
            f"node {node.hex()} did not confirm that it has copied what it needs from this node. If a program there "
            "is suspended, its results that were stored here are lost, and only those of tasks can be recomputed"
            for node in self._asked or ()
        ]
        return LeaveReport(told.moved, told.lost + ours, notes)

    # The others.

    def leaving(self, node: NodeID, objects: list[tuple[ObjectID, Any]]) -> None:
        """A member is about to leave.

        Args:
            objects: the shared objects counted here that lie there, with their places.
        """
        if node in self._leavers:
            return
        self._leavers[node] = True
        one = self._rounds[node] = EvacuationRound(dict.fromkeys(self._clients, True))
        self._effects += [Send(client, Leaving(node)) for client in self._clients]
        one.objects = {oid: True for oid, _ in objects if oid not in self._rescued}
        for oid, location in objects:
            self._rescue(oid, location)
        self._finish(node, one)

    def _rescue(self, oid: ObjectID, location: Any) -> None:
        if oid not in self._rescued:
            self._rescued[oid] = False
            self._copies.keep(oid, *location)

    def stored(self, oid: ObjectID, location: Any) -> None:
        """A shared object counted here has its bytes on another node; if that one leaves, they are copied at once."""
        node = location[2][:NODE_ID_BYTES]
        if node in self._rounds and oid not in self._rescued:
            self._rounds[node].objects[oid] = True  # a result that arrived shortly before the message
        if node in self._leavers or node not in self._members:
            self._rescue(oid, location)

    def has(self, oid: ObjectID) -> bool:
        """Whether a shared object that lies elsewhere was copied here, to stay."""
        return self._rescued.get(oid, False)

    def freed(self, oid: ObjectID) -> None:
        """A shared object is gone."""
        if self._rescued.pop(oid, None) is not None:
            self._copies.drop(oid)
            self._object_done(oid)

    def copied(self, oid: ObjectID, error: str) -> None:
        """A copy this node asked for is here, or `error` says why it never will be."""
        if error:
            del self._rescued[oid]
            self._copies.drop(oid)
        else:
            self._rescued[oid] = True
        self._object_done(oid, int(not error), error)

    def _object_done(self, oid: ObjectID, moved: int = 0, error: str = "") -> None:
        for node, one in list(self._rounds.items()):
            if one.objects.pop(oid, False):
                self._count(one, moved, int(bool(error)), error)
                self._finish(node, one)

    @staticmethod
    def _count(one: EvacuationRound, moved: int, lost: int, why: str) -> None:
        one.moved += moved
        one.lost += lost
        one.why = one.why or why

    def _finish(self, node: NodeID, one: EvacuationRound) -> None:
        if not one.clients and not one.objects and self._rounds.pop(node, None) is not None:
            self._effects.append(Send(node_peer(node), Evacuated(node, one.moved, one.lost, one.why)))

    def evacuated(self, peer: PeerID, word: Evacuated) -> None:
        """A client has copied what it could."""
        one = self._rounds.get(word.node)
        if one is not None and one.clients.pop(peer, False):
            self._count(one, word.moved, word.lost, word.why)
            self._finish(word.node, one)

    def client_gone(self, peer: PeerID) -> None:
        """A client is dead: no answer of it is due."""
        for node, one in list(self._rounds.items()):
            if one.clients.pop(peer, False):
                self._finish(node, one)

    # Between nodes.

    def member_evacuated(self, node: NodeID, word: Evacuated) -> None:
        """A member has copied what it could, as this node leaves."""
        if self._asked is not None and self._asked.pop(node, False):
            told = self._report
            told.moved += word.moved
            told.lost += word.lost
            if word.lost:
                told.notes.append(f"{word.lost} object(s) could not be moved to node {node.hex()}: {word.why}")

    def node_gone(self, node: NodeID) -> None:
        """A member is gone, in whatever role."""
        self._leavers.pop(node, None)
        self._rounds.pop(node, None)
        if self._asked is not None:
            self._asked.pop(node, None)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert all(node in self._leavers for node in self._rounds)
        for one in self._rounds.values():
            assert one.clients or one.objects, "a round that is over was not told"
            assert all(self._rescued.get(oid) is False for oid in one.objects)
