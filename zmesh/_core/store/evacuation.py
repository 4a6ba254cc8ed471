"""Copies objects that are stored only on a departing node to the hosts of their owners.

    leaving node --Leaving--> members --Leaving--> their clients
                 <-Evacuated-         <-Evacuated-
                 --Leaving--> clients that have a direct link to it: its last message there (links/direct_links.py)

Each client copies its results to its own host and keeps the copies. Each node does the same for the shared objects that
its clients own; the node is the *home* of those objects. A reader that cannot find an object at the old location then
asks the home node (_core/store/object_transfer.py). Objects whose home is the departing node become replicas
(_core/objects/replicas.py). The runtime decides how long to wait.
"""

from collections.abc import Collection

from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import Effect, Send
from zmesh._core.host_names import node_text
from zmesh._core.object_values import node_of
from zmesh._core.store.copies import Copies
from zmesh._wire.ids import NodeID, ObjectID, PeerID, node_peer
from zmesh._wire.messages import Evacuated, Leaving, Location


@dataclass(slots=True)
class EvacuationRound:
    """This node's progress in copying objects from one departing node."""

    clients: dict[PeerID, bool]  # the clients that have not replied yet
    objects: dict[ObjectID, bool] = field(default_factory=dict)  # shared objects that are still being copied
    moved: int = 0
    lost: int = 0
    why: str = ""  # the error of the first object that could not be copied


@dataclass(slots=True)
class LeaveReport:
    """The numbers of objects that a departing node moved and lost, as reported to the command that stopped it.

    `notes` contains messages for the user about objects that were, or may have been, lost.
    """

    moved: int = 0
    lost: int = 0
    notes: list[str] = field(default_factory=list)


class Evacuation:
    """Coordinates the copying of objects off a departing node, which may be this node or another.

    Args:
        copies: This host's copies of remote objects.
        members: The other members of the mesh.
        clients: The clients of this node.
        directly: The clients of other nodes that have a direct link to this node.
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
        self._leavers: dict[NodeID, bool] = {}  # nodes that have announced their departure but are not gone yet
        self._rounds: dict[NodeID, EvacuationRound] = {}  # the object migrations in progress, by draining node
        # For each shared object that is migrated off a draining node, whether its copy has arrived.
        self._evacuated: dict[ObjectID, bool] = {}
        # The members that have not replied to this node's Leaving message, or None if this node is not leaving.
        self._asked: dict[NodeID, bool] | None = None
        self._report = LeaveReport()

    # The node that leaves.

    def leave(self) -> None:
        """Announce this node's departure, so that others copy the objects they need."""
        self._asked = dict.fromkeys(self._members, True)
        self._effects += [Send(client, Leaving(self._node)) for client in self._directly]
        self._effects += [Send(node_peer(node), Leaving(self._node)) for node in self._asked]

    @property
    def done(self) -> bool:
        """Whether every remaining member has finished copying objects from this node, successfully or not."""
        return self._asked is not None and not self._asked

    def report(self, ours: int) -> LeaveReport:
        """Return the numbers of objects moved and lost so far. `ours` counts the lost objects owned on this node."""
        totals = self._report
        notes = list(totals.notes)
        if ours:
            notes.append(f"{_objects(ours)} that other hosts hold will be lost with the programs on this node")
        notes += [
            f"{node_text(node)} did not confirm that it has copied what it needs from this node. If a program there "
            "is suspended, its results that were stored here are lost, and only those of tasks can be recomputed"
            for node in self._asked or ()
        ]
        return LeaveReport(totals.moved, totals.lost + ours, notes)

    # The nodes that stay.

    def leaving(self, node: NodeID, objects: list[tuple[ObjectID, Location]]) -> None:
        """Start copying objects from a node that has announced its departure, and tell local clients to do the same.

        Args:
            objects: An (object ID, location) pair for each object that is stored on the departing node and owned on
                this node.
        """
        if node in self._leavers:
            return
        self._leavers[node] = True
        progress = self._rounds[node] = EvacuationRound(dict.fromkeys(self._clients, True))
        self._effects += [Send(client, Leaving(node)) for client in self._clients]
        progress.objects = {oid: True for oid, _ in objects if not self._evacuated.get(oid)}
        for oid, location in objects:
            self._evacuate(oid, location)
        self._finish(node, progress)

    def _evacuate(self, oid: ObjectID, location: Location) -> None:
        if oid not in self._evacuated:
            self._evacuated[oid] = False
            self._copies.keep(oid, *location)

    def stored(self, oid: ObjectID, location: Location) -> None:
        """Handle a shared object stored on another node: copy it at once if that node is leaving or has left."""
        node = node_of(location)
        if node in self._rounds and oid not in self._evacuated:
            # The object was created after the node had announced its departure. The node must wait for this copy too.
            self._rounds[node].objects[oid] = True
        if node in self._leavers or node not in self._members:
            self._evacuate(oid, location)

    def has(self, oid: ObjectID) -> bool:
        """Return whether a shared object has been migrated from a draining node to this node."""
        return self._evacuated.get(oid, False)

    def freed(self, oid: ObjectID) -> None:
        """Drop a freed object's copy that was migrated off a draining node."""
        if self._evacuated.pop(oid, None) is not None:
            self._copies.drop(oid)
            self._object_done(oid)

    def copied(self, oid: ObjectID, error: str) -> None:
        """Handle the end of an object's transfer from a draining node. `error` is empty on success."""
        if error:
            del self._evacuated[oid]
            self._copies.drop(oid)
        else:
            self._evacuated[oid] = True
        self._object_done(oid, int(not error), error)

    def _object_done(self, oid: ObjectID, moved: int = 0, error: str = "") -> None:
        for node, progress in list(self._rounds.items()):
            if progress.objects.pop(oid, False):
                self._count(progress, moved, int(bool(error)), error)
                self._finish(node, progress)

    @staticmethod
    def _count(progress: EvacuationRound, moved: int, lost: int, why: str) -> None:
        progress.moved += moved
        progress.lost += lost
        progress.why = progress.why or why

    def _finish(self, node: NodeID, progress: EvacuationRound) -> None:
        if not progress.clients and not progress.objects and self._rounds.pop(node, None) is not None:
            self._effects.append(Send(node_peer(node), Evacuated(node, progress.moved, progress.lost, progress.why)))

    def evacuated(self, peer: PeerID, message: Evacuated) -> None:
        """Record a local client's report of how many objects it copied from the departing node."""
        progress = self._rounds.get(message.node)
        if progress is not None and progress.clients.pop(peer, False):
            self._count(progress, message.moved, message.lost, message.why)
            self._finish(message.node, progress)

    def client_gone(self, peer: PeerID) -> None:
        """Stop waiting for a dead client's reply."""
        for node, progress in list(self._rounds.items()):
            if progress.clients.pop(peer, False):
                self._finish(node, progress)

    # Messages and events from other nodes.

    def member_evacuated(self, node: NodeID, message: Evacuated) -> None:
        """Record a member's reply to this node's Leaving."""
        if self._asked is not None and self._asked.pop(node, False):
            totals = self._report
            totals.moved += message.moved
            totals.lost += message.lost
            if message.lost:
                totals.notes.append(f"{_objects(message.lost)} could not be moved to {node_text(node)}: {message.why}")

    def node_gone(self, node: NodeID) -> None:
        """Stop migrating objects off a node that is gone, and stop waiting for its reply."""
        self._leavers.pop(node, None)
        self._rounds.pop(node, None)
        if self._asked is not None:
            self._asked.pop(node, None)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert all(node in self._leavers for node in self._rounds)
        for progress in self._rounds.values():
            assert progress.clients or progress.objects, "a finished round was not reported"
            assert all(self._evacuated.get(oid) is False for oid in progress.objects)


def _objects(count: int) -> str:
    return "1 object" if count == 1 else f"{count} objects"
