"""Names of actors and placement groups, which are unique across the mesh.

Each name has a *home*, a live node chosen by rendezvous hashing. The home decides which actor gets the name. Names are
not replicated: after a membership change, each node reports its own actors' names to their new homes. A new home
therefore waits SETTLE_S seconds before reporting an unknown name as free. Placement groups have their own namespace,
and their coordinator registers their names.

Replicas would give immediate replies after a failure, but a stale one would bring back the name of a dead actor.
"""

from collections.abc import Callable
from typing import NamedTuple

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._core.rendezvous import hash64
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, PEER_ID_BYTES, NodeID, ObjectID, PeerID, node_peer
from zmesh._wire.messages.actors import (
    GROUPS,
    NAME_DROP,
    NAME_FIND,
    NAME_KEEP,
    NAME_TAKE,
    SUPERVISORS,
    NameReply,
    NameRequest,
)

# The time allowed for all nodes to notice a membership change and report names to the nodes that now manage those
# names.
SETTLE_S = 1.0

Key = tuple[str, str]  # (namespace, name)


class Registration(NamedTuple):
    """A name and its holder. Messages carry these fields as a plain tuple."""

    namespace: str
    name: str
    holder: bytes  # the ID of an actor or placement group
    description: bytes

    @property
    def key(self) -> Key:
        """The name, qualified by its namespace."""
        return self.namespace, self.name


@dataclass(slots=True)
class PendingRequest:
    """A request that was forwarded to the node responsible for the name."""

    requester: PeerID
    message: NameRequest
    home: NodeID


class Names:
    """The names for which this node is responsible, the names of its own actors, and its clients' pending requests.

    Args:
        node: This node's ID.
        members: the other living members.
        alive: Returns whether a client of this node is alive.
        lost: Called with (namespace, name, actor) when a local actor has lost its name to another actor while this node
            was considered dead.
        homes: Returns the live nodes that can manage names, including this node. Guest nodes, which only connect a
            remote program to the mesh, cannot.
    """

    def __init__(
        self,
        node: NodeID,
        effects: list[Effect],
        timers: Timers,
        *,
        members: Callable[[], list[NodeID]],
        alive: Callable[[PeerID], bool],
        lost: Callable[[str, str, ObjectID], None],
        homes: Callable[[], list[NodeID]] | None = None,
    ) -> None:
        self._node = node
        self._effects = effects
        self._timers = timers
        self._members = members
        self._homes = homes or (lambda: [node, *members()])
        self._alive = alive
        self._lost = lost
        self._entries: dict[Key, Registration] = {}  # the names for which this node is responsible
        # Maps the ID of each named actor of this node to (registration, node at which the name is registered).
        self._ours: dict[ObjectID, tuple[Registration, NodeID]] = {}
        self._asked: dict[int, PendingRequest] = {}
        # Deferred requests for unknown names. Such a name may be in use even though no node has reported it here yet.
        self._waiting: list[tuple[PeerID, NameRequest]] = []
        # Recently departed members, each with an expiry timer. Until the timer fires, names that the member managed may
        # still be re-registered at this node.
        self._left: dict[NodeID, int] = {}
        # This timer is active for SETTLE_S after this node joins other nodes. Until it fires, those nodes may still
        # report names that are in use, so an unknown name must not be assumed to be free.
        self._settle_timer = 0
        self._requests = 0
        # The candidate nodes for managing names, as of the last membership change.
        self._known_homes: dict[NodeID, None] = {node: None}
        # Callbacks for this node's own requests, by request number.
        self._callbacks: dict[int, Callable[[Registration], None]] = {}

    def home(self, key: Key) -> NodeID:
        """Return the node that manages a name, chosen by rendezvous hashing."""
        return self._first(key, self._homes())

    def _first(self, key: Key, nodes: list[NodeID]) -> NodeID:
        namespace, name = key
        mark = hash64(f"{namespace}\0{name}".encode())
        return min(nodes or [self._node], key=lambda node: hash64(node, mark))

    # Requests.

    def take(
        self, namespace: str, name: str, owner: bytes, description: bytes, then: Callable[[Registration], None]
    ) -> None:
        """Register a name for this node rather than for a client.

        The callback `then` receives the winning registration, which may belong to another holder.
        """
        entry = Registration(namespace, name, owner, description)

        def on_reply(current: Registration) -> None:
            if current.holder == owner:
                self._ours[owner] = entry, self.home(entry.key)
            then(current)

        self._ask_home(NAME_TAKE, entry, on_reply)

    def _ask_home(self, kind: int, entry: Registration, then: Callable[[Registration], None]) -> None:
        self._requests += 1
        self._callbacks[self._requests] = then
        self.ask(node_peer(self._node), NameRequest(self._requests, kind, *entry))

    def ask(self, peer: PeerID, message: NameRequest) -> None:
        """Handle a request from a local client, or from a node that considers this node responsible for the name."""
        key = (message.namespace, message.name)
        home = self.home(key)
        if home != self._node:
            # Forwarding cannot loop: all nodes rank the candidates for a name in the same order, and each hop goes to a
            # node of higher rank.
            self._forward(peer, message, home)
        elif message.kind != NAME_DROP:
            self._decide(peer, message, key)
        elif key in self._entries and self._entries[key].holder == message.actor:
            del self._entries[key]

    def _forward(self, peer: PeerID, message: NameRequest, home: NodeID) -> None:
        request = 0
        if message.kind != NAME_DROP:
            request = self._requests = self._requests + 1
            self._asked[request] = PendingRequest(peer, message, home)
        fields = (message.kind, message.namespace, message.name, message.actor, message.description)
        self._effects.append(Send(node_peer(home), NameRequest(request, *fields)))

    def _decide(self, peer: PeerID, message: NameRequest, key: Key) -> None:
        """Look up or assign a name that this node manages.

        Shortly after a membership change, defer requests for unknown names, because another node may still report those
        names.
        """
        held, registers = self._entries.get(key), message.kind != NAME_FIND
        if registers and message.actor[:NODE_ID_BYTES] not in (self._node, *self._members()):
            return  # the actor's node is not a known member: either it is dead, or it will ask again after joining
        is_settled = not self._settle_timer and self._first(key, [self._node, *self._left]) == self._node
        if held is None and registers and (is_settled or message.kind == NAME_KEEP):
            held = self._entries[key] = Registration(*key, message.actor, message.description)
            self._reply(peer, message, held, self._node)
            self._retry_waiting()
        elif held is None and not is_settled:
            self._waiting.append((peer, message))
        else:
            self._reply(peer, message, held, self._node)

    def _retry_waiting(self) -> None:
        """Process the deferred requests again."""
        waiting, self._waiting = self._waiting, []
        for peer, message in waiting:
            self.ask(peer, message)

    def _reply(self, peer: PeerID, message: NameRequest, entry: Registration | None, home: NodeID) -> None:
        """Deliver the outcome of a name lookup or registration to the requester."""
        if peer == node_peer(self._node):
            callback = self._callbacks.pop(message.request)
            if entry is not None:
                callback(entry)
            return
        if message.kind == NAME_TAKE and entry and entry.holder == message.actor and peer[:NODE_ID_BYTES] == self._node:
            self._ours[message.actor] = entry, home
            if not self._alive(peer):
                self.actor_gone(message.actor)
                return
        self._effects.append(Send(peer, NameReply(message.request, (*entry,) if entry is not None else ())))

    def answered(self, message: NameReply) -> None:
        """Handle the reply to a request that was forwarded to the node responsible for the name."""
        asked = self._asked.pop(message.request, None)
        current = Registration._make(message.found) if message.found else None
        if asked is not None:
            self._reply(asked.requester, asked.message, current, asked.home)
        elif current and current.holder[:NODE_ID_BYTES] == self._node and not self._has_name(current.holder):
            # Release the name: this is a late reply to a request that was resent elsewhere, and the actor has since
            # exited.
            self._drop(current)

    def _has_name(self, actor: ObjectID) -> bool:
        """Return whether an actor of this node has a name, or a pending request for a name."""
        requests = [*(asked.message for asked in self._asked.values()), *(message for _, message in self._waiting)]
        return actor in self._ours or any(message.actor == actor for message in requests)

    # Actor deaths and membership changes.

    def actor_gone(self, actor: ObjectID) -> None:
        """Release the name of a dead actor of this node."""
        entry, _ = self._ours.pop(actor, (None, b""))
        if entry is not None:
            self._drop(entry)
        self._withdraw_requests(actor)

    def _withdraw_requests(self, actor: ObjectID) -> None:
        """End the pending requests for a dead actor's name, as if it had got the name and then died.

        Its creator was interrupted while it waited. If the name's home grants the request, `answered` releases it.
        """
        owner = actor[:PEER_ID_BYTES]
        if owner == node_peer(self._node):
            return
        asked = [key for key, one in self._asked.items() if (one.requester, one.message.actor) == (owner, actor)]
        messages = [self._asked.pop(key).message for key in asked]
        messages += [message for peer, message in self._waiting if (peer, message.actor) == (owner, actor)]
        self._waiting = [(peer, message) for peer, message in self._waiting if message not in messages]
        for message in messages:
            found = message.namespace, message.name, actor, message.description
            self._effects.append(Send(owner, NameReply(message.request, found)))

    def _drop(self, entry: Registration) -> None:
        self.ask(node_peer(self._node), NameRequest(0, NAME_DROP, entry.namespace, entry.name, entry.holder))

    def members_changed(self, now: float, gone: NodeID | None = None) -> None:
        """Re-register the names that hash to a different node after a membership change.

        `gone` is the member that has died, or None if a member has joined.
        """
        members = self._members()
        if gone:
            self._timers.cancel(self._left.pop(gone, 0))
            self._left[gone] = self._timers.set(now + SETTLE_S, lambda then: self._forget_left(gone))
        elif len(members) == 1:
            self.met(now)
        living = dict.fromkeys((self._node, *members))
        homes = dict.fromkeys(self._homes())
        added = sorted(homes.keys() - self._known_homes.keys())
        self._known_homes = homes

        def moved(key: Key, home: NodeID) -> bool:
            if home not in homes:
                return self.home(key) != home
            return bool(added) and self._first(key, [home, *added]) != home

        for key, entry in list(self._entries.items()):
            if moved(key, self._node) or entry.holder[:NODE_ID_BYTES] not in living:
                del self._entries[key]
        for entry, home in list(self._ours.values()):
            if moved(entry.key, home):
                self._register(NAME_KEEP, entry)
        for request, asked in list(self._asked.items()):
            if moved((asked.message.namespace, asked.message.name), asked.home):
                del self._asked[request]
                self.ask(asked.requester, asked.message)
        self._retry_waiting()

    def _register(self, kind: int, entry: Registration) -> None:
        self._ours[entry.holder] = entry, self.home(entry.key)
        self._ask_home(kind, entry, lambda current: self._confirm_ownership(entry, current))

    def _confirm_ownership(self, entry: Registration, current: Registration) -> None:
        """Handle the reply to a re-registration, which says whether a local actor has kept its name."""
        if current.holder == entry.holder and entry.holder not in self._ours:
            self._drop(entry)  # the actor died while the request was pending
        elif current.holder != entry.holder and self._ours.pop(entry.holder, None) is not None:
            self._lost(entry.namespace, entry.name, entry.holder)

    def _forget_left(self, gone: NodeID) -> None:
        del self._left[gone]
        self._retry_waiting()

    def met(self, now: float) -> None:
        """Defer requests for unknown names during the next SETTLE_S seconds.

        Called after this node joins other nodes, because those nodes may already be using the names.
        """

        def settled(then: float) -> None:
            del then
            self._settle_timer = 0
            self._retry_waiting()

        self._timers.cancel(self._settle_timer)
        self._settle_timer = self._timers.set(now + SETTLE_S, settled)

    def declared_dead(self, now: float) -> None:
        """Register local names again after this node was declared dead.

        If another actor has taken one of the names in the meantime, that actor keeps it.
        """
        self.met(now)
        for entry, _ in list(self._ours.values()):
            if self._entries.get(entry.key) == entry:
                del self._entries[entry.key]
        for entry, _ in list(self._ours.values()):
            self._register(NAME_TAKE, entry)

    def listed(self) -> list[Key]:
        """Return the actor names for which this node is responsible."""
        return sorted(key for key, entry in self._entries.items() if entry.namespace not in (GROUPS, SUPERVISORS))

    def of_actors(self) -> list[Registration]:
        """Return the names of actors of this node."""
        return [entry for entry, _ in self._ours.values() if entry.namespace != GROUPS]

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert all(key == entry.key for key, entry in self._entries.items())
        assert all(actor == entry.holder for actor, (entry, _) in self._ours.items())
        assert all(self.home(key) == self._node for key in self._entries)
