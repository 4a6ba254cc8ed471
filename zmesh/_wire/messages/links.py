"""What a driver and a far node say of the direct link between them: _core/links/direct_links.py."""

from zmesh._wire.ids import PeerID, Token
from zmesh._wire.schema import Empty, message


@message(48)
class OfferDirectLink:
    """Node to a driver elsewhere that its workers serve: dial the node's control port under `token`.

    See [Direct links](#between-hosts).
    """

    token: Token
    host: str
    port: int


@message(49)
class Switch:
    """Driver to far node, and back: the last message by way of the driver's node. Later ones take the direct link."""

    token: Token


@message(50)
class Carry:
    """Driver to far node, and back: a parcel of a direct link without a connection. `seq` 0: an acknowledgement."""

    token: Token
    epoch: int
    seq: int
    ack: int
    more: bool
    source: PeerID | Empty
    to: PeerID | Empty
    frame: bytes
