"""Names of actors and placement groups, which are unique across the mesh.

A name has a home, the living node that comes first in an order that each pair of name and node has of its own. The home
decides which actor gets a name. It hears of names only from the nodes of the actors that have them: when members come
or go, each node reports its names to their new homes. So a new home says "free" only after SURE_S. Placement groups
have a namespace of their own, and their coordinator takes names for them.
"""

from collections.abc import Callable

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._core.rendezvous import hash64
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID, PeerID, node_peer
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

SURE_S = 1.0  # so long after members came or went all nodes have noticed, and have told a new home their names

Key = tuple[str, str]  # (namespace, name)
Entry = tuple[str, str, ObjectID, bytes]  # see messages.NameRequest


@dataclass(slots=True)
class PendingRequest:
    """A question that was passed on to the home of its name."""

    asker: PeerID
    message: NameRequest
    home: NodeID


class Names:
    """The names that one node is the home of, the names of its own actors, and the questions of its clients.

    Args:
        node: its ID.
        members: the other living members.
        alive: whether a client of this node lives.
        lost: called with (namespace, name, actor) of an actor of this node whose name another got, while members took
            this node for dead.
        homes: the living nodes that may be the home of a name, this one too if it may: all but guests.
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
        self._entries: dict[Key, Entry] = {}  # of the names that this node is the home of
        self._ours: dict[ObjectID, tuple[Entry, NodeID]] = {}  # {actor of this node: (its entry, the home that knows)}
        self._asked: dict[int, PendingRequest] = {}
        self._waiting: list[tuple[PeerID, NameRequest]] = []  # for names that may be free, or not told to this home yet
        self._left: dict[NodeID, int] = {}  # {member that went a moment ago: timer}: homes that this node may follow
        self._new = 0  # a timer, while this node may be the home of any name that it has not heard of
        self._requests = 0
        self._known_homes: dict[NodeID, None] = {node: None}  # as of the last change of members
        self._takers: dict[int, Callable[[Entry], None]] = {}  # {request of this node's own: what takes the answer}

    def home(self, key: Key) -> NodeID:
        """Return the node that decides which actor has a name."""
        return self._first(key, self._homes())

    def _first(self, key: Key, nodes: list[NodeID]) -> NodeID:
        mark = hash64(f"{key[0]}\0{key[1]}".encode())
        return min(nodes or [self._node], key=lambda node: hash64(node, mark))

    # Questions.

    def take(self, namespace: str, name: str, owner: bytes, description: bytes, then: Callable[[Entry], None]) -> None:
        """Take a name for something of this node's own; `then` gets the entry that has it."""
        entry = (namespace, name, owner, description)

        def told(found: Entry) -> None:
            if found[2] == owner:
                self._ours[owner] = entry, self.home(entry[:2])
            then(found)

        self._ask_home(NAME_TAKE, entry, told)

    def _ask_home(self, kind: int, entry: Entry, then: Callable[[Entry], None]) -> None:
        self._requests += 1
        self._takers[self._requests] = then
        self.ask(node_peer(self._node), NameRequest(self._requests, kind, *entry))

    def ask(self, peer: PeerID, message: NameRequest) -> None:
        """A client of this node asks, or another node that takes this one for the home."""
        key = (message.namespace, message.name)
        home = self.home(key)
        if home != self._node:  # that one comes before this in the order: so nothing goes round in circles
            self._pass_on(peer, message, home)
        elif message.kind != NAME_DROP:
            self._decide(peer, message, key)
        elif key in self._entries and self._entries[key][2] == message.actor:
            del self._entries[key]

    def _pass_on(self, peer: PeerID, message: NameRequest, home: NodeID) -> None:
        request = 0
        if message.kind != NAME_DROP:
            request = self._requests = self._requests + 1
            self._asked[request] = PendingRequest(peer, message, home)
        fields = (message.kind, message.namespace, message.name, message.actor, message.description)
        self._effects.append(Send(node_peer(home), NameRequest(request, *fields)))

    def _decide(self, peer: PeerID, message: NameRequest, key: Key) -> None:
        """Say what has a name of this home, or give it away; later, if this node may not have heard of it yet."""
        held, gives = self._entries.get(key), message.kind != NAME_FIND
        if gives and message.actor[:NODE_ID_BYTES] not in (self._node, *self._members()):
            return  # its node is gone, or asks again once both know each other
        sure = not self._new and self._first(key, [self._node, *self._left]) == self._node
        if held is None and gives and (sure or message.kind == NAME_KEEP):
            held = self._entries[key] = (*key, message.actor, message.description)
            self._tell(peer, message, held, self._node)
            self._ask_again()
        elif held is None and not sure:
            self._waiting.append((peer, message))
        else:
            self._tell(peer, message, held, self._node)

    def _ask_again(self) -> None:
        """Something has changed for questions that wait."""
        waiting, self._waiting = self._waiting, []
        for peer, message in waiting:
            self.ask(peer, message)

    def _tell(self, peer: PeerID, message: NameRequest, entry: Entry | None, home: NodeID) -> None:
        """Answer a question: the home of the name has."""
        if peer == node_peer(self._node):
            told = self._takers.pop(message.request)
            if entry is not None:
                told(entry)
            return
        if message.kind == NAME_TAKE and entry and entry[2] == message.actor and peer[:NODE_ID_BYTES] == self._node:
            self._ours[message.actor] = entry, home
            if not self._alive(peer):
                self.actor_gone(message.actor)
                return
        self._effects.append(Send(peer, NameReply(message.request, entry or ())))

    def answered(self, message: NameReply) -> None:
        """The home answers a question that was passed on to it."""
        asked, found = self._asked.pop(message.request, None), message.found
        if asked is not None:
            self._tell(asked.asker, asked.message, found or None, asked.home)
        elif found and found[2][:NODE_ID_BYTES] == self._node and not self._lives(found[2]):
            self._drop(found)  # it was asked again elsewhere, and its actor has ended since

    def _lives(self, actor: ObjectID) -> bool:
        """Whether an actor of this node has a name, or is about to."""
        questions = [*(asked.message for asked in self._asked.values()), *(message for _, message in self._waiting)]
        return actor in self._ours or any(message.actor == actor for message in questions)

    # What happens to actors and members.

    def actor_gone(self, actor: ObjectID) -> None:
        """An actor of this node is dead: its name is free."""
        entry, _ = self._ours.pop(actor, (None, b""))
        if entry is not None:
            self._drop(entry)

    def _drop(self, entry: Entry) -> None:
        self.ask(node_peer(self._node), NameRequest(0, NAME_DROP, *entry[:3]))

    def members_changed(self, now: float, gone: NodeID = b"") -> None:
        """A member came, or `gone` is dead, with its actors. Our names are reported to homes that have changed."""
        members = self._members()
        if gone:
            self._timers.cancel(self._left.pop(gone, 0))
            self._left[gone] = self._timers.set(now + SURE_S, lambda then: self._forget_left(gone))
        elif len(members) == 1:
            self.met(now)
        living = dict.fromkeys((self._node, *members))
        homes = dict.fromkeys(self._homes())
        added = [node for node in homes if node not in self._known_homes]
        self._known_homes = homes

        def moved(key: Key, home: NodeID) -> bool:
            if home not in homes:
                return self.home(key) != home
            return bool(added) and self._first(key, [home, *added]) != home

        for key, entry in list(self._entries.items()):
            if moved(key, self._node) or entry[2][:NODE_ID_BYTES] not in living:
                del self._entries[key]
        for entry, home in list(self._ours.values()):
            if moved(entry[:2], home):
                self._tell_home(NAME_KEEP, entry)
        for request, asked in list(self._asked.items()):
            if moved((asked.message.namespace, asked.message.name), asked.home):
                del self._asked[request]
                self.ask(asked.asker, asked.message)
        self._ask_again()

    def _tell_home(self, kind: int, entry: Entry) -> None:
        self._ours[entry[2]] = entry, self.home(entry[:2])
        self._ask_home(kind, entry, lambda found: self._looked(entry, found))

    def _looked(self, entry: Entry, found: Entry) -> None:
        """The home says whether an actor of this node still has its name."""
        if found[2] == entry[2] and entry[2] not in self._ours:
            self._drop(entry)  # it has ended meanwhile
        elif found[2] != entry[2] and self._ours.pop(entry[2], None) is not None:
            self._lost(*entry[:3])

    def _forget_left(self, gone: NodeID) -> None:
        del self._left[gone]
        self._ask_again()

    def met(self, now: float) -> None:
        """This node and others meet, for the first time or again: they may have names that are unknown here."""

        def heard_all(then: float) -> None:
            del then
            self._new = 0
            self._ask_again()

        self._timers.cancel(self._new)
        self._new = self._timers.set(now + SURE_S, heard_all)

    def taken_for_dead(self, now: float) -> None:
        """A member took this node for dead. Other actors may have our names now, and keep them."""
        self.met(now)
        for entry, _ in list(self._ours.values()):
            if self._entries.get(entry[:2]) == entry:
                del self._entries[entry[:2]]
        for entry, _ in list(self._ours.values()):
            self._tell_home(NAME_TAKE, entry)

    def listed(self) -> list[Key]:
        """Return the names of actors this node is the home of."""
        return sorted(key for key in self._entries if key[0] not in (GROUPS, SUPERVISORS))

    def of_actors(self) -> list[Entry]:
        """Return the names of actors of this node."""
        return [entry for entry, _ in self._ours.values() if entry[0] != GROUPS]

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert all(key == entry[:2] for key, entry in self._entries.items())
        assert all(actor == entry[2] for actor, (entry, _) in self._ours.items())
        assert all(self.home(key) == self._node for key in self._entries)
