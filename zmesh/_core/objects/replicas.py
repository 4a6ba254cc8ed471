"""Decides which nodes keep replicas of an object, and finds a replica when the owner's node is gone.

    home --KeepReplica--> node --Replicated--> home        until DropReplica
    client --Seek--> its node --AskReplica--> members --ReplicaAt--> its node --Fetched--> client

The *home* node, which is the node of the object's owner, chooses the members that score highest for the object's ID, so
any node can later compute which members to ask. A replica whose home node is gone has no reference count. When the
store is full, such a replica is spilled like any object, and is deleted ORPHAN_S seconds later. If spilling is
impossible, it is deleted at once.

A departing node hands two kinds of data over to other nodes: objects that other hosts reference, and replicas whose
home node is gone.

A fixed expiry would lose replicas that a suspended process still needs. Asking every process would add a whole
protocol, only to save some memory after a host failure.

Source: rendezvous hashing, Thaler and Ravishankar 1998.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import Effect, Send
from zmesh._core.host_names import node_text
from zmesh._core.object_values import node_of
from zmesh._core.objects.directory import Directory
from zmesh._core.store.copies import Copies
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID, PeerID, node_peer
from zmesh._wire.messages import ERROR, STORED, Fetched, Location, Nothing, Outcome
from zmesh._wire.messages.objects import (
    AskReplica,
    DropReplica,
    KeepReplica,
    ReplicaAt,
    ReplicaCount,
    Replicate,
    Replicated,
    Seek,
    SmallReplica,
)
from zmesh._wire.schema import Shape

# How long an orphaned replica is kept after the store fills up. A replica is orphaned when its owner's node is gone.
# Orphans are not deleted at once, because a job that has just lost a host needs the replicas to recover.
ORPHAN_S = 3600.0
# The limit on the total size of inline values inherited from departed nodes. Above it, the oldest values are dropped.
SMALL_BYTES_MAX = 64 << 20
# How many of the members that rank highest for an object are asked for its replica. This is more than the usual number
# of replicas, because members that joined later may rank above those that store the replicas.
ASK_MAX = 8
# Among this many members that rank highest, those with CPUs are preferred. A host without CPUs usually runs a driver,
# whose link should carry only what the driver reads.
CANDIDATES = ASK_MAX // 2


@dataclass(slots=True)
class ReplicatedObject:
    """The record of an object's replicas, kept by the owner's node."""

    location: Location | None  # None if the object is not in the object store
    wanted: int
    nodes: dict[NodeID, bool] = field(default_factory=dict)  # whether each chosen node has confirmed its replica
    failed: dict[NodeID, str] = field(default_factory=dict)  # the error of each node that failed to make a replica
    requester: tuple[PeerID, int] | None = None  # the (client, request number) that waits for the outcome


@dataclass(slots=True)
class Search:
    """A search, on behalf of local clients, for a replica of an object whose owner's node is gone."""

    peers: dict[PeerID, bool] = field(default_factory=dict)
    asked: dict[NodeID, bool] = field(default_factory=dict)  # the nodes that have not replied yet


class Replicas:
    """Replicates this node's objects, stores replicas for other nodes, and finds replicas after a node is lost.

    Args:
        copies: This host's copies of remote objects.
        members: The total resources of each other member of the mesh.
        directory: Provides the locations of the objects owned on this node.
    """

    def __init__(
        self,
        effects: list[Effect],
        *,
        copies: Copies,
        members: Mapping[NodeID, Shape],
        directory: Directory,
    ) -> None:
        self._effects = effects
        self._copies = copies
        self._members = members
        self._directory = directory
        self._replicated: dict[ObjectID, ReplicatedObject] = {}
        # The node that requested each local replica, or b"" if that node is gone.
        self._kept: dict[ObjectID, NodeID] = {}
        self._small: dict[ObjectID, Outcome] = {}  # inline values and errors from departed nodes, oldest first
        self._small_bytes = 0
        # Locally owned objects whose data this node is fetching in order to hand it over before leaving.
        self._fetching: dict[ObjectID, bool] = {}
        self._crowded_s: dict[ObjectID, float] = {}  # when the store first needed each orphaned replica's space
        self._searches: dict[ObjectID, Search] = {}
        self.client_handlers: dict[type[Any], Callable[[PeerID, Any, float], None]] = {
            Replicate: lambda peer, m, now: self.replicate(peer, m.request, m.oid, m.copies),
            Seek: lambda peer, m, now: self.seek(peer, m.objects),
        }
        self.node_handlers: dict[type[Any], Callable[[NodeID, Any, float], None]] = {
            KeepReplica: lambda node, m, now: self.keep(m.oid, m.place, node),
            SmallReplica: lambda node, m, now: self._keep_small(m.oid, m.value),
            Replicated: lambda node, m, now: self.replicated(node, m.oid, m.why),
            DropReplica: lambda node, m, now: self.drop(m.oid),
            AskReplica: lambda node, m, now: self.asked(node, m.oid),
            ReplicaAt: lambda node, m, now: self.located(node, m.oid, m.place),
        }

    # Replicating the objects owned on this node.

    def replicate(self, peer: PeerID, request: int, oid: ObjectID, copies: int) -> None:
        """Replicate an object on `copies` hosts, including this one. The reply is ReplicaCount."""
        replicated = self._replicated[oid] = ReplicatedObject(
            self._directory.location_of(oid), copies - 1, requester=(peer, request)
        )
        self._fill(oid, replicated)

    def leave(self, objects: list[ObjectID]) -> None:
        """Copy these objects to other hosts before this node exits.

        Local replicas whose owner's node is gone are copied too.
        """
        locations = {oid: self._copies.location_of(oid) for oid, requester in self._kept.items() if not requester}
        small = dict(self._small)
        for oid in objects:
            if (value := self._directory.small_value(oid)) is not None:
                small[oid] = value
            else:
                locations[oid] = self._copies.location_of(oid) or self._directory.location_of(oid)
        for oid, value in small.items():
            self._effects += [Send(node_peer(node), SmallReplica(oid, value)) for node in _best(oid, self._members, 2)]
        for oid, location in locations.items():
            replicated = self._replicated.setdefault(oid, ReplicatedObject(location, 1))
            replicated.wanted = max(1, replicated.wanted)
            if location is None or oid in self._kept or node_of(location) not in self._members:
                self._fill(oid, replicated)
            else:
                # The data is stored on another host, which frees it when this node leaves. That host may also be chosen
                # for the replica, but cannot fetch it from itself. So copy the data to this node first, and replicate
                # it from here.
                self._fetching[oid] = True
                self._copies.keep(oid, *location)

    @property
    def complete(self) -> bool:
        """Whether all requested replicas have been confirmed."""
        return not self._fetching and all(all(replicated.nodes.values()) for replicated in self._replicated.values())

    def count_copied(self) -> tuple[int, int]:
        """After `leave`, return how many objects were copied to another host, and how many were not.

        Inline values and errors are not counted.
        """
        copied = sum(any(replicated.nodes.values()) for replicated in self._replicated.values())
        return copied, len(self._replicated) - copied

    def _fill(self, oid: ObjectID, replicated: ReplicatedObject) -> None:
        """Request the missing replicas. Once no replies are outstanding, report the count to the waiting client."""
        free = [node for node in self._members if node not in replicated.nodes and node not in replicated.failed]
        if replicated.location is not None:
            missing = max(0, replicated.wanted - len(replicated.nodes))
            candidates = _best(oid, free, max(missing, CANDIDATES))
            for node in sorted(candidates, key=lambda node: not self._members[node].get("CPU"))[:missing]:
                replicated.nodes[node] = False
                self._effects.append(Send(node_peer(node), KeepReplica(oid, replicated.location)))
        if replicated.requester is not None and all(replicated.nodes.values()):
            (peer, request), replicated.requester = replicated.requester, None
            why = next(iter(replicated.failed.values()), "the mesh has no more nodes")
            self._effects.append(Send(peer, ReplicaCount(request, 1 + len(replicated.nodes), why)))

    def replicated(self, node: NodeID, oid: ObjectID, why: str) -> None:
        """Handle a member's reply to KeepReplica. If `why` reports an error, try another member."""
        replicated = self._replicated.get(oid)
        if replicated is None or node not in replicated.nodes:
            # The object was freed meanwhile. DropReplica has already been sent, and will delete this replica.
            return
        if why:
            del replicated.nodes[node]
            replicated.failed[node] = why
        else:
            replicated.nodes[node] = True
        self._fill(oid, replicated)

    def freed(self, oid: ObjectID) -> None:
        """Drop the replicas of a freed object."""
        replicated = self._replicated.pop(oid, None)
        if replicated is not None:
            for node in replicated.nodes:
                self._effects.append(Send(node_peer(node), DropReplica(oid)))

    # Storing replicas.

    def keep(self, oid: ObjectID, location: Location, requester: NodeID | None = None) -> None:
        """Keep a replica until DropReplica arrives. `requester` defaults to the node of the object's owner."""
        known, self._kept[oid] = oid in self._kept, requester or oid[:NODE_ID_BYTES]
        if not known:
            self._copies.keep(oid, *location)
        elif self._copies.location_of(oid) is not None:
            self.copied(oid, "")

    def _keep_small(self, oid: ObjectID, value: Outcome) -> None:
        if (search := self._searches.pop(oid, None)) is not None:
            self._effects += [Send(peer, Fetched([(oid, *value)])) for peer in search.peers]
        if oid not in self._small:
            self._small[oid] = value
            self._small_bytes += _size(value)
        while self._small_bytes > SMALL_BYTES_MAX:
            self._small_bytes -= _size(self._small.pop(next(iter(self._small))))

    def copied(self, oid: ObjectID, error: str) -> bool:
        """Handle a finished or failed transfer. Return False if the transfer was unrelated to replication."""
        if self._fetching.pop(oid, False):
            if (replicated := self._replicated.get(oid)) is not None:
                replicated.location = self._copies.location_of(oid) or replicated.location
                self._fill(oid, replicated)
            return True
        if oid not in self._kept:
            return False
        self._effects.append(Send(node_peer(self._kept[oid] or oid[:NODE_ID_BYTES]), Replicated(oid, error)))
        if error:
            self.drop(oid)
        return True

    def drop(self, oid: ObjectID) -> None:
        """Delete a local replica that is no longer needed."""
        self._crowded_s.pop(oid, None)
        if self._kept.pop(oid, None) is not None:
            self._copies.drop(oid)

    def free_space(self, now: float, *, can_spill: bool) -> None:
        """Free space in a full store by deleting the replicas whose owner's node is gone.

        Each replica is deleted ORPHAN_S seconds after its space was first needed, or at once if spilling is impossible.
        """
        for oid in [oid for oid, counted in self._kept.items() if not counted]:
            if not can_spill or now - self._crowded_s.setdefault(oid, now) >= ORPHAN_S:
                self.drop(oid)

    # Finding replicas.

    def seek(self, peer: PeerID, oids: list[ObjectID]) -> None:
        """Search for replicas of objects whose owner's node is gone, and send `peer` a Fetched message for each."""
        for oid in oids:
            if oid in self._small:
                self._effects.append(Send(peer, Fetched([(oid, *self._small[oid])])))
                continue
            location = self._copies.location_of(oid)
            if location is not None:
                self._effects.append(Send(peer, Fetched([(oid, STORED, location)])))
                continue
            search = self._searches.get(oid)
            if search is None:
                search = self._searches[oid] = Search(asked=dict.fromkeys(_best(oid, self._members, ASK_MAX), True))
                self._effects += [Send(node_peer(node), AskReplica(oid)) for node in search.asked]
            search.peers[peer] = True
            self._give_up(oid, search)

    def asked(self, node: NodeID, oid: ObjectID) -> None:
        """Tell another node whether, and where, this node has a copy of an object."""
        if oid in self._small:
            self._effects.append(Send(node_peer(node), SmallReplica(oid, self._small[oid])))
        else:
            self._effects.append(Send(node_peer(node), ReplicaAt(oid, self._copies.location_of(oid) or ())))

    def located(self, node: NodeID, oid: ObjectID, location: Location | Nothing) -> None:
        """Handle a reply to AskReplica. An empty `location` means that the member has no copy."""
        search = self._searches.get(oid)
        if search is None:
            return  # another member replied first
        search.asked.pop(node, None)
        if not location:
            self._give_up(oid, search)
            return
        del self._searches[oid]
        self._effects += [Send(peer, Fetched([(oid, STORED, tuple(location))])) for peer in search.peers]

    def _give_up(self, oid: ObjectID, search: Search) -> None:
        if not search.asked:
            del self._searches[oid]
            text = (
                f"{node_text(oid[:NODE_ID_BYTES])}, which knew object {oid.hex()}, is gone, and no host has a replica"
            )
            lost = Fetched([(oid, ERROR, ("OwnerDiedError", text, {}))])
            self._effects += [Send(peer, lost) for peer in search.peers]

    # Members.

    def node_gone(self, node: NodeID) -> None:
        """Handle a lost node: recreate the replicas that it stored, and stop waiting for its replies.

        The local replicas that the lost node had requested are marked as orphans, which `free_space` may delete.
        """
        for oid, replicated in list(self._replicated.items()):
            replicated.failed.pop(node, None)
            if replicated.nodes.pop(node, None) is not None:
                self._fill(oid, replicated)
        self._kept |= {oid: b"" for oid, requester in self._kept.items() if requester == node}
        for oid, search in list(self._searches.items()):
            if search.asked.pop(node, False):
                self._give_up(oid, search)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        for replicated in self._replicated.values():
            assert len(replicated.nodes) <= max(0, replicated.wanted)
            assert replicated.requester is None or not all(replicated.nodes.values())
        assert all(search.asked and search.peers for search in self._searches.values())


def _size(outcome: Outcome) -> int:
    """Estimate the memory, in bytes, that an inline value or error occupies."""
    status, value = outcome
    return 256 + len(repr(value) if status == ERROR else value)


def _best(oid: ObjectID, nodes: Collection[NodeID], count: int) -> list[NodeID]:
    """Return the nodes that should store an object's replicas, best first. The ranking is the same on every node."""
    return sorted(nodes, key=lambda node: _score(oid, node), reverse=True)[:count]


def _score(oid: ObjectID, node: NodeID) -> int:
    mixed = int.from_bytes(oid + node, "big") % 0xFFFFFFFFFFFFFFC5
    mixed = (mixed ^ (mixed >> 31)) * 0x9E3779B97F4A7C15 % (1 << 64)
    return mixed ^ (mixed >> 29)
