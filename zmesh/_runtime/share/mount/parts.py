"""What the handlers of the kernel's requests have in common."""

from zmesh._runtime.share.mount.blocks import Blocks
from zmesh._runtime.share.mount.calls import Calls
from zmesh._runtime.share.mount.device import Device
from zmesh._runtime.share.mount.host import Supervisor
from zmesh._runtime.share.mount.inputs import Inputs
from zmesh._runtime.share.mount.listings import Listings
from zmesh._runtime.share.mount.locks import Locks
from zmesh._runtime.share.mount.nodes import Nodes
from zmesh._runtime.share.mount.order import Ordering
from zmesh._runtime.share.mount.packs import Packs
from zmesh._runtime.share.mount.workers import Workers


class Parts:
    """The parts of one mount."""

    def __init__(
        self, calls: Calls, kernel: Device, supervisor: Supervisor, blocks: Blocks, listings: Listings, nodes: Nodes
    ) -> None:
        self.calls = calls
        self.kernel = kernel
        self.supervisor = supervisor
        self.blocks = blocks
        self.listings = listings
        self.nodes = nodes
        self.packs = Packs(calls, blocks, listings)
        self.order = Ordering(calls, kernel)
        self.inputs = Inputs(supervisor)
        self.locks = Locks(calls, kernel, supervisor, self.order, listings)
        self.workers = Workers(calls, kernel, supervisor, self.order, listings)
