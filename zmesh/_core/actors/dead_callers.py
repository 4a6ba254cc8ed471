"""Takes over the references in a dead caller's calls, once the actor has unpacked their arguments."""

from zmesh._core.actors.server import ActorServer
from zmesh._core.objects.borrowed_arguments import BorrowedArguments
from zmesh._wire.ids import PeerID


class DeadCallers:
    """The dead callers of one process."""

    def __init__(self, server: ActorServer, borrowed: BorrowedArguments) -> None:
        self._server = server
        self._borrowed = borrowed
        self.waiting: dict[PeerID, bool] = {}  # dead callers with a call that is still unpacking its arguments

    def add(self, caller: PeerID) -> None:
        """A caller is dead."""
        self.waiting[caller] = True
        self.count()

    def count(self) -> None:
        """Register as the holder of each dead caller's references, once all its running calls have unpacked them."""
        for caller in [caller for caller in self.waiting if not self._server.unpacks(caller)]:
            del self.waiting[caller]
            self._borrowed.count_from_dead(caller)
