"""Direct links between a driver and a remote node; see _core/links/direct_links.py."""

from zmesh._wire.ids import PeerID, Token
from zmesh._wire.schema import Empty, message


@message(48)
class OfferDirectLink:
    """Node to a remote driver whose tasks run on that node: connect to the node's control port, using `token`.

    See [Direct links](#between-hosts).
    """

    token: Token
    host: str
    port: int


@message(49)
class Switch:
    """Driver to remote node, or the reverse: this is the last message that is routed through the driver's node.

    Later messages use the direct link.
    """

    token: Token


@message(50)
class Carry:
    """Driver to remote node, or the reverse: a frame routed through the driver's node while the direct link is down.

    If `seq` is 0, the message is an acknowledgement.
    """

    token: Token
    epoch: int
    seq: int
    ack: int
    more: bool
    source: PeerID | Empty
    to: PeerID | Empty
    frame: bytes
