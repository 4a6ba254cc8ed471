"""The interface through which object transfer calls the rest of the node."""

from collections.abc import Callable
from typing import Protocol

from zmesh._core.effects import Address
from zmesh._runtime.store.extents import Extent
from zmesh._runtime.store.server import Unavailable
from zmesh._wire.ids import NodeID, ObjectID

OpenCallback = Callable[[Extent | Unavailable, int], None]  # the second argument is the object's segment on this host


class BulkOwner(Protocol):
    """The node-side callbacks that object transfer uses. All are called in the event loop thread."""

    def open_object(self, oid: ObjectID, segment: int, callback: OpenCallback) -> None:
        """Locate an object's data and pass it to `callback`, possibly after this call returns.

        `segment` is the ID of the object's segment on the host that produced it.
        """

    def tunnel(self, node: NodeID, frames: tuple[bytes, ...]) -> None:
        """Send a message to another node's transfer thread through the control sockets."""

    def on_transfer_finished(self, oid: ObjectID, error: str, store_full: bool) -> None:
        """Handle the end of a fetch.

        `error` is "" on success. `store_full` is True if the fetch failed for lack of space.
        """

    def on_bandwidth_measured(self, rate: int) -> None:
        """Report a new estimate of this node's bandwidth, in bytes per second."""

    def on_port_blocked(self, address: Address) -> None:
        """Report that a member's object transfer port is unreachable. `address` is the member's base address."""

    def on_source_silent(self, node: NodeID) -> None:
        """Report that a node has stopped sending the chunks requested from it."""
