"""When a caller dies, registers the actor as the holder of the ObjectRefs that the caller had passed in."""

from zmesh._core.actors.server import ActorServer
from zmesh._core.objects.borrowed_arguments import BorrowedArguments
from zmesh._wire.ids import PeerID


class DeadCallers:
    """Tracks an actor's dead callers until the ObjectRefs in their calls have been deserialized."""

    def __init__(self, server: ActorServer, borrowed: BorrowedArguments) -> None:
        self._server = server
        self._borrowed = borrowed
        self.waiting: dict[PeerID, bool] = {}  # dead callers with a call that is still unpacking its arguments

    def add(self, caller: PeerID) -> None:
        """Record that a caller has died, and take over its references as soon as possible."""
        self.waiting[caller] = True
        self.count()

    def count(self) -> None:
        """Take over the references received from dead callers.

        A caller is skipped while any of its running calls is still deserializing arguments.
        """
        for caller in [caller for caller in self.waiting if not self._server.unpacks(caller)]:
            del self.waiting[caller]
            self._borrowed.count_from_dead(caller)
