"""Direct links between a driver and a remote node; see _core/links/direct_links.py."""

from zmesh._wire.ids import PeerID, Token
from zmesh._wire.schema import Empty, message


@message(48)
class OfferDirectLink:
    """Node to a remote driver that its workers serve: connect to the node's control port with `token`.

    See [Direct links](#between-hosts).
    """

    token: Token
    host: str
    port: int


@message(49)
class Switch:
    """Driver to remote node, and back: the last message through the driver's node. Later ones use the direct link."""

    token: Token


@message(50)
class Carry:
    """Driver to remote node, and back: a frame sent through the driver's node while the direct link is disconnected.

    With `seq` 0, it is an acknowledgement.
    """

    token: Token
    epoch: int
    seq: int
    ack: int
    more: bool
    source: PeerID | Empty
    to: PeerID | Empty
    frame: bytes
