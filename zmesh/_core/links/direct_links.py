"""Direct links from a driver to remote nodes whose workers serve it, which bypass the driver's own node.

A frame wakes some ten threads on its way through two nodes and back; a direct link saves half of them. It is a reliable
link like that between nodes (_core/links/reliable_link.py), so its connection may be cut at any time.

    far node --OfferDirectLink(token, address)--> driver     by way of the driver's node, with the first lease
    driver   dials the far node's control port
    driver   --Switch--> far node                     the last message by the old way; all others take the new one
    far node --Switch--> driver                       the same, in the other direction

Messages may come by the new way before the Switch has come by the old one. These are held back, so the rooms above see
one FIFO link. While there is no connection, parcels take the old way, as Carry. A direct link ends with the client, or
when one of the two nodes takes the other for dead. Parcels of one that has ended, or of another epoch than 0, are
ignored.
"""

import random
from collections.abc import Callable
from dataclasses import field
from typing import Any, ClassVar

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Address, DialNode, Effect, HangUp, Post, PostAck, Send, SendByNode
from zmesh._core.links.reliable_link import Links
from zmesh._core.records import Handles
from zmesh._wire.codec import encode
from zmesh._wire.ids import NODE_ID_BYTES, TOKEN_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages.links import Carry, OfferDirectLink, Switch

Parcel = tuple[int, int, int, bool, PeerID, PeerID, bytes]  # epoch, seq, ack, more, source, to, frame
LinkName = bytes  # of a direct link at the far node: LINK_NAME and the token
LINK_NAME = b"\x03"
LINK_NAME_BYTES = len(LINK_NAME) + TOKEN_BYTES
DIRECT_LINKS_MAX = (
    64  # of one driver; other nodes are reached by way of its own. Each takes 4 of the 1024 descriptors of a program
)
HELD_MAX = 1024  # parcels that came before the Switch; what does not fit is sent again
HELD_BYTES_MAX = 9 * 1024 * 1024  # of them: the window of a link, and one piece beyond it


def carry(token: bytes, effect: Post | PostAck) -> Carry:
    """Return the message that carries a parcel, or, without one, an acknowledgement."""
    if isinstance(effect, PostAck):
        return Carry(token, effect.epoch, 0, effect.ack, effect.missing, b"", b"", b"")
    e = effect
    return Carry(token, e.epoch, e.seq, e.ack, e.more, e.source, e.to, e.frame)


def take(links: Any, name: bytes, word: Carry, now: float) -> None:
    """Feed a link with what was carried by the old way."""
    if word.seq:
        links.receive(name, word.epoch, word.seq, word.ack, word.more, word.source, word.to, word.frame, now)
    else:
        links.acknowledged(name, word.epoch, word.ack, word.more, now)


@dataclass(slots=True)
class DirectLink:
    """One direct link, as either side sees it."""

    token: bytes
    switched: bool = False  # the Switch has come by the old way
    held: list[Parcel] = field(default_factory=list)  # what came before that, with rising numbers
    held_bytes: int = 0

    def hold(self, parcel: Parcel) -> None:
        """Keep a parcel until the Switch has come. One that was sent again is kept once."""
        room = len(self.held) < HELD_MAX and self.held_bytes + len(parcel[6]) <= HELD_BYTES_MAX
        if room and (not self.held or parcel[1] > self.held[-1][1]):
            self.held.append(parcel)
            self.held_bytes += len(parcel[6])

    def take_held(self) -> list[Parcel]:
        """The Switch has come: return what was kept."""
        held, self.held, self.switched = self.held, [], True
        return held


class DirectLinks:
    """Those of one driver. Effects: DialNode, HangUp, SendByNode, and those of the links.

    Args:
        links: its Links (_core/links/reliable_link.py), one to each node there is a direct link to.
    """

    def __init__(self, me: PeerID, effects: list[Effect], links: Links) -> None:
        self.me = me
        self._effects = effects
        self.links = links
        self._links_by_peer: dict[NodeID, DirectLink] = {}
        self.open: dict[NodeID, bool] = {}  # {node: True} that is sent to by the new way

    def offered(self, peer: PeerID, word: OfferDirectLink, now: float) -> None:
        """A node that serves this driver may be dialled, unless there are enough of them."""
        del now
        node = peer[:NODE_ID_BYTES]
        self._forget(node)
        if len(self._links_by_peer) >= DIRECT_LINKS_MAX:
            return
        self._links_by_peer[node] = DirectLink(word.token)
        self._effects.append(DialNode(node, (word.host, word.port), word.token))

    def _link(self, node: NodeID, token: bytes) -> DirectLink | None:
        """Return the direct link to that node; None if the one with that token is over."""
        link = self._links_by_peer.get(node)
        return link if link is not None and link.token == token else None

    def connected(self, node: NodeID, token: bytes, now: float) -> None:
        """Our connection to that node, under that token, was made, or made anew."""
        link = self._link(node, token)
        if link is not None:
            if node not in self.open:
                self.open[node] = True
                self._effects.append(SendByNode(node_peer(node), Switch(link.token)))
            self.links.reconnected(node, now)

    def send(self, to: PeerID, frame: bytes, now: float) -> None:
        """Send a frame to a peer on a node that is open."""
        self.links.send(to[:NODE_ID_BYTES], self.me, to, frame, now)

    def sends_directly(self, node: NodeID) -> bool:
        """Whether that node sends by the new way."""
        return node in self._links_by_peer and self._links_by_peer[node].switched

    def unsent(self, effect: Post | PostAck) -> None:
        """There is no connection to post this on: it takes the old way."""
        link = self._links_by_peer.get(effect.node)
        if link is not None:
            self._effects.append(SendByNode(node_peer(effect.node), carry(link.token, effect)))

    def switch(self, peer: PeerID, word: Switch, now: float) -> None:
        """The last message by the old way has come."""
        link = self._link(peer[:NODE_ID_BYTES], word.token)
        if link is not None:
            for parcel in link.take_held():
                self.links.receive(peer[:NODE_ID_BYTES], *parcel, now)

    def parcel(self, node: NodeID, token: bytes, parcel: Parcel, now: float) -> None:
        """A parcel came by the new way, under that token. Only those of that host are taken."""
        link = self._link(node, token)
        if link is None or parcel[0] or parcel[4][:NODE_ID_BYTES] != node:
            return
        if link.switched:
            self.links.receive(node, *parcel, now)
        else:
            link.hold(parcel)

    def acknowledged(self, node: NodeID, token: bytes, epoch: int, ack: int, missing: bool, now: float) -> None:
        """The node says which parcels arrived."""
        if self._link(node, token) is not None and not epoch:
            self.links.acknowledged(node, epoch, ack, missing, now)

    def carried(self, peer: PeerID, word: Carry, now: float) -> None:
        """A parcel came by the old way, after the Switch, as there was no connection."""
        node = peer[:NODE_ID_BYTES]
        theirs = not word.seq or word.source[:NODE_ID_BYTES] == node
        if self._link(node, word.token) is not None and not word.epoch and theirs:
            take(self.links, node, word, now)

    def node_gone(self, node: NodeID) -> None:
        """That node is dead to the driver's own node, and so to the driver."""
        if node in self._links_by_peer:
            self._forget(node)
            self._effects.append(HangUp(node))

    def _forget(self, node: NodeID) -> None:
        self._links_by_peer.pop(node, None)
        self.open.pop(node, None)
        self.links.forget(node)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        self.links.check()
        assert len(self._links_by_peer) <= DIRECT_LINKS_MAX
        assert all(node in self._links_by_peer for node in self.open)
        assert not any(link.switched and link.held for link in self._links_by_peer.values())

    handles: ClassVar[Handles] = {OfferDirectLink: offered, Switch: switch, Carry: carried}


class OfferedLinks:
    """Those of drivers elsewhere that one node offered.

    Args:
        node: its ID.
        links: its links; a direct link is one of them, under its own name.
        address: where it can be dialled, None if nowhere.
    """

    def __init__(
        self,
        node: NodeID,
        rng: random.Random,
        effects: list[Effect],
        links: Links,
        *,
        address: Callable[[], Address | None],
    ) -> None:
        self._me = node_peer(node)
        self._rng = rng
        self._effects = effects
        self._links = links
        self._address = address
        self._links_by_peer: dict[PeerID, DirectLink] = {}
        self._clients: dict[LinkName, PeerID] = {}
        self.names: dict[PeerID, LinkName] = {}  # {client that is sent to by the new way: name of the link}

    def offer(self, client: PeerID) -> None:
        """Workers of this node are going to serve a driver elsewhere: it may dial this node. Once for each."""
        address = self._address()
        if client not in self._links_by_peer and address is not None:
            link = self._links_by_peer[client] = DirectLink(self._rng.randbytes(TOKEN_BYTES))
            self._clients[LINK_NAME + link.token] = client
            self._effects.append(Send(client, OfferDirectLink(link.token, *address)))

    def switch(self, client: PeerID, word: Switch, now: float) -> None:
        """The client's last message by the old way has come. The answer is this node's last one."""
        link = self._links_by_peer.get(client)
        if link is None or link.token != word.token or link.switched:
            return
        name = LINK_NAME + link.token
        # Not an effect: nothing may leave by the new way before this took the old one.
        self._links.send(client[:NODE_ID_BYTES], self._me, client, encode(Switch(link.token)), now)
        self.names[client] = name
        for parcel in link.take_held():
            self._links.receive(name, *parcel, now)

    def parcel(self, name: LinkName, parcel: Parcel, now: float) -> None:
        """A parcel came by the new way. Only the client's own are taken, and none of a link that has ended."""
        client = self._clients.get(name)
        if client is None or parcel[0] or parcel[4] != client:
            return
        link = self._links_by_peer[client]
        if link.switched:
            self._links.receive(name, *parcel, now)
        else:
            link.hold(parcel)

    def acknowledged(self, name: LinkName, epoch: int, ack: int, missing: bool, now: float) -> None:
        """The client says which parcels arrived."""
        if name in self._clients and not epoch:
            self._links.acknowledged(name, epoch, ack, missing, now)

    def unsent(self, effect: Post | PostAck, now: float) -> None:
        """The client is not connected: this takes the old way."""
        client = self._clients.get(effect.node)
        if client is not None:
            word = encode(carry(self._links_by_peer[client].token, effect))
            self._links.send(client[:NODE_ID_BYTES], self._me, client, word, now)

    def carried(self, client: PeerID, word: Carry, now: float) -> None:
        """A parcel came by the old way, after the Switch, as there was no connection."""
        link = self._links_by_peer.get(client)
        theirs = not word.seq or word.source == client
        if link is not None and link.token == word.token and not word.epoch and theirs:
            take(self._links, LINK_NAME + link.token, word, now)

    def client_gone(self, client: PeerID) -> None:
        """A client is gone, or its node is dead to this one."""
        link = self._links_by_peer.pop(client, None)
        if link is not None:
            name = LINK_NAME + link.token
            del self._clients[name]
            self.names.pop(client, None)
            self._links.forget(name)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert len(self._links_by_peer) == len(self._clients)
        assert all(self._clients[name] == client for client, name in self.names.items())
