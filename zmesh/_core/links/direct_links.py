"""Direct links, which let a driver bypass its own node when it talks to the remote nodes that run its tasks.

A round trip through two nodes wakes about ten threads, and a direct link halves that number. A direct link uses the
same reliable protocol as the links between nodes (_core/links/reliable_link.py), so it survives a lost connection.
Below, the *old route* means the route through the driver's node.

    remote node --OfferDirectLink(token, address)--> driver    on the old route, with the first lease
    driver connects to the remote node's control port
    driver      --Switch--> remote node                        the driver's last message on the old route
    remote node --Switch--> driver                             the node's last message on the old route

Frames on the direct link can overtake messages that are still on the old route. The receiver therefore buffers them
until the Switch arrives, which proves that the old route has drained. Higher layers thus see one FIFO channel. While
the link is disconnected, its frames travel on the old route inside Carry messages.

A direct link ends when the client exits, or when either node declares the other dead. A frame is ignored if its link
has ended. A direct link is never restarted, so its epoch is always 0, and frames with any other epoch are ignored too.
"""

import random
from collections.abc import Callable
from typing import ClassVar

from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import Address, DialNode, Effect, HangUp, Post, PostAck, Send, SendByNode
from zmesh._core.links.reliable_link import Links
from zmesh._core.records import Handles
from zmesh._wire.codec import encode
from zmesh._wire.ids import NODE_ID_BYTES, TOKEN_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages.links import Carry, OfferDirectLink, Switch

Parcel = tuple[int, int, int, bool, PeerID, PeerID, bytes]  # epoch, seq, ack, more, source, to, frame
LinkName = bytes  # identifies a direct link at the remote node: LINK_NAME followed by the token
LINK_NAME = b"\x03"
LINK_NAME_BYTES = len(LINK_NAME) + TOKEN_BYTES
# Maximum number of direct links per driver. Each link uses 4 file descriptors, and a process is often limited to 1024.
# Further nodes are reached through the driver's own node.
DIRECT_LINKS_MAX = 64
# Maximum number of frames buffered until the Switch message arrives. Further frames are dropped, and the sender
# retransmits them.
HELD_MAX = 1024
HELD_BYTES_MAX = 9 * 1024 * 1024  # maximum size of the buffered frames: a link's send window plus one fragment


def carry(token: bytes, effect: Post | PostAck) -> Carry:
    """Wrap a data frame or an acknowledgement in a Carry message."""
    if isinstance(effect, PostAck):
        return Carry(token, effect.epoch, 0, effect.ack, effect.missing, b"", b"", b"")
    e = effect
    return Carry(token, e.epoch, e.seq, e.ack, e.more, e.source, e.to, e.frame)


def take(links: Links, name: bytes, message: Carry, now: float) -> None:
    """Unwrap a Carry message, and pass its data frame or acknowledgement to the link."""
    if message.seq:
        links.receive(
            name, message.epoch, message.seq, message.ack, message.more, message.source, message.to, message.frame, now
        )
    else:
        links.acknowledged(name, message.epoch, message.ack, message.more, now)


@dataclass(slots=True)
class DirectLink:
    """The state that the driver and the remote node each keep for a direct link."""

    token: bytes
    switched: bool = False  # the peer's Switch message has arrived, so the peer now sends on the direct link
    held: list[Parcel] = field(default_factory=list)  # frames that arrived before the Switch, in sequence order
    held_bytes: int = 0
    last_held_seq: int = 0

    def hold(self, parcel: Parcel) -> None:
        """Buffer a frame until the peer's Switch message arrives, ignoring duplicates."""
        _, seq, _, _, _, _, frame = parcel
        fits = len(self.held) < HELD_MAX and self.held_bytes + len(frame) <= HELD_BYTES_MAX
        if fits and (not self.held or seq > self.last_held_seq):
            self.last_held_seq = seq
            self.held.append(parcel)
            self.held_bytes += len(frame)

    def take_held(self) -> list[Parcel]:
        """Record the arrival of the Switch, and return the buffered frames."""
        held, self.held, self.switched = self.held, [], True
        return held


class DirectLinks:
    """The driver's side of its direct links.

    This class emits the effects DialNode, HangUp and SendByNode, in addition to the effects that Links emits.

    Args:
        links: The underlying reliable links (_core/links/reliable_link.py), one per remote node.
    """

    def __init__(self, me: PeerID, effects: list[Effect], links: Links) -> None:
        self.me = me
        self._effects = effects
        self.links = links
        self._links_by_peer: dict[NodeID, DirectLink] = {}
        self.open: dict[NodeID, bool] = {}  # the set of nodes to which this driver sends directly

    def offered(self, peer: PeerID, message: OfferDirectLink, now: float) -> None:
        """Connect to a node that offers a direct link, unless DIRECT_LINKS_MAX has been reached."""
        del now
        node = peer[:NODE_ID_BYTES]
        self._forget(node)
        if len(self._links_by_peer) >= DIRECT_LINKS_MAX:
            return
        self._links_by_peer[node] = DirectLink(message.token)
        self._effects.append(DialNode(node, (message.host, message.port), message.token))

    def _link(self, node: NodeID, token: bytes) -> DirectLink | None:
        """Return the direct link to a node, or None if the link with this token has ended."""
        link = self._links_by_peer.get(node)
        return link if link is not None and link.token == token else None

    def connected(self, node: NodeID, token: bytes, now: float) -> None:
        """Handle a new connection to a node. The Switch message is sent only the first time that a link connects."""
        link = self._link(node, token)
        if link is not None:
            if node not in self.open:
                self.open[node] = True
                self._effects.append(SendByNode(node_peer(node), Switch(link.token)))
            self.links.reconnected(node, now)

    def send(self, to: PeerID, frame: bytes, now: float) -> None:
        """Send a frame over a direct link. The recipient's node must be listed in `self.open`."""
        self.links.send(to[:NODE_ID_BYTES], self.me, to, frame, now)

    def sends_directly(self, node: NodeID) -> bool:
        """Whether a node has switched to the direct link."""
        return node in self._links_by_peer and self._links_by_peer[node].switched

    def unsent(self, effect: Post | PostAck) -> None:
        """Send a frame or acknowledgement through the driver's node, because the direct link is disconnected."""
        link = self._links_by_peer.get(effect.node)
        if link is not None:
            self._effects.append(SendByNode(node_peer(effect.node), carry(link.token, effect)))

    def switch(self, peer: PeerID, message: Switch, now: float) -> None:
        """Handle a node's Switch message by delivering the buffered frames. All earlier messages have now arrived."""
        link = self._link(peer[:NODE_ID_BYTES], message.token)
        if link is not None:
            for parcel in link.take_held():
                self.links.receive(peer[:NODE_ID_BYTES], *parcel, now)

    def parcel(self, node: NodeID, token: bytes, parcel: Parcel, now: float) -> None:
        """Receive a frame from the direct link to `node`. Ignore the frame if it did not originate on that node."""
        link = self._link(node, token)
        epoch, _, _, _, source, _, _ = parcel
        if link is None or epoch or source[:NODE_ID_BYTES] != node:
            return
        if link.switched:
            self.links.receive(node, *parcel, now)
        else:
            link.hold(parcel)

    def acknowledged(self, node: NodeID, token: bytes, epoch: int, ack: int, missing: bool, now: float) -> None:
        """Handle an acknowledgement from the node."""
        if self._link(node, token) is not None and not epoch:
            self.links.acknowledged(node, epoch, ack, missing, now)

    def carried(self, peer: PeerID, message: Carry, now: float) -> None:
        """Receive a frame that came through the driver's node because the direct link was disconnected."""
        node = peer[:NODE_ID_BYTES]
        is_valid_source = not message.seq or message.source[:NODE_ID_BYTES] == node
        if self._link(node, message.token) is not None and not message.epoch and is_valid_source:
            take(self.links, node, message, now)

    def node_gone(self, node: NodeID) -> None:
        """Close the direct link to a node that the driver's own node has declared dead."""
        if node in self._links_by_peer:
            self._forget(node)
            self._effects.append(HangUp(node))

    def _forget(self, node: NodeID) -> None:
        self._links_by_peer.pop(node, None)
        self.open.pop(node, None)
        self.links.forget(node)

    def check(self) -> None:
        """Assert that the internal state is consistent. Used by tests and the simulator."""
        self.links.check()
        assert len(self._links_by_peer) <= DIRECT_LINKS_MAX
        assert all(node in self._links_by_peer for node in self.open)
        assert not any(link.switched and link.held for link in self._links_by_peer.values())

    handles: ClassVar[Handles] = {OfferDirectLink: offered, Switch: switch, Carry: carried}


class OfferedLinks:
    """A node's side of the direct links that it has offered to remote drivers.

    Args:
        node: This node's ID.
        links: The node's reliable links. Each direct link is one of them, keyed by its LinkName.
        address: Returns the node's listening address, or None if it has none.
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
        self.names: dict[PeerID, LinkName] = {}  # link name of each client to which this node sends directly

    def node_of(self, name: bytes) -> NodeID:
        """Return the node at the other end of a link, which may be a direct one."""
        return self._clients.get(name, name)[:NODE_ID_BYTES]

    def offer(self, client: PeerID) -> None:
        """Offer a direct link to a remote driver that this node's workers are about to serve.

        Each driver receives only one offer.
        """
        address = self._address()
        if client not in self._links_by_peer and address is not None:
            link = self._links_by_peer[client] = DirectLink(self._rng.randbytes(TOKEN_BYTES))
            self._clients[LINK_NAME + link.token] = client
            self._effects.append(Send(client, OfferDirectLink(link.token, *address)))

    def switch(self, client: PeerID, message: Switch, now: float) -> None:
        """Move a client's traffic to its direct link: reply to its Switch message, and deliver the buffered frames."""
        link = self._links_by_peer.get(client)
        if link is None or link.token != message.token or link.switched:
            return
        name = LINK_NAME + link.token
        # The Switch message must travel through the driver's node, so queue it on the link to that node now. A Send
        # effect would be carried out only after the next line has added the client to `names`, and would therefore take
        # the direct link.
        self._links.send(client[:NODE_ID_BYTES], self._me, client, encode(Switch(link.token)), now)
        self.names[client] = name
        for parcel in link.take_held():
            self._links.receive(name, *parcel, now)

    def parcel(self, name: LinkName, parcel: Parcel, now: float) -> None:
        """Receive a frame from a direct link.

        The frame is ignored if the link has ended, or if the sender is not the client to which the link was offered.
        """
        client = self._clients.get(name)
        epoch, _, _, _, source, _, _ = parcel
        if client is None or epoch or source != client:
            return
        link = self._links_by_peer[client]
        if link.switched:
            self._links.receive(name, *parcel, now)
        else:
            link.hold(parcel)

    def acknowledged(self, name: LinkName, epoch: int, ack: int, missing: bool, now: float) -> None:
        """Handle an acknowledgement from the client."""
        if name in self._clients and not epoch:
            self._links.acknowledged(name, epoch, ack, missing, now)

    def unsent(self, effect: Post | PostAck, now: float) -> None:
        """Send a frame or acknowledgement through the client's node, because the direct link is disconnected."""
        client = self._clients.get(effect.node)
        if client is not None:
            message = encode(carry(self._links_by_peer[client].token, effect))
            self._links.send(client[:NODE_ID_BYTES], self._me, client, message, now)

    def carried(self, client: PeerID, message: Carry, now: float) -> None:
        """Receive a frame that came through the client's node because the direct link was disconnected."""
        link = self._links_by_peer.get(client)
        is_valid_source = not message.seq or message.source == client
        if link is not None and link.token == message.token and not message.epoch and is_valid_source:
            take(self._links, LINK_NAME + link.token, message, now)

    def client_gone(self, client: PeerID) -> None:
        """Drop the direct link of a client that has exited, or whose node was declared dead."""
        link = self._links_by_peer.pop(client, None)
        if link is not None:
            name = LINK_NAME + link.token
            del self._clients[name]
            self.names.pop(client, None)
            self._links.forget(name)

    def check(self) -> None:
        """Assert that the internal state is consistent. Used by tests and the simulator."""
        assert len(self._links_by_peer) == len(self._clients)
        assert all(self._clients[name] == client for client, name in self.names.items())
