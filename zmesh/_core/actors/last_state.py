"""Makes an actor finish its calls and save its state before its host leaves.

The node delays its departure for these steps.

The actor still serves calls that come from the departing host, because the work that must finish on that host may
depend on those calls.
"""

from typing import TYPE_CHECKING

from zmesh._core.effects import Effect, Send
from zmesh._core.records import TaskID
from zmesh._wire.ids import NODE_ID_BYTES, PeerID
from zmesh._wire.messages.nodes import StateSaved

if TYPE_CHECKING:
    from zmesh._core.actors.server import ActorServer

# What an actor does with its calls when its host leaves. With FINISH, it finishes the running calls. With MOVE, it also
# returns the unstarted calls to their callers.
FINISH, MOVE = "finish", "move"


class LastState:
    """Tracks an actor's preparation for the departure of its host.

    Attributes:
        due: Whether the actor must save its state now, because the host is leaving.
        leaver: The peer that announced its host's departure (the node, or a detached actor's supervisor), or None.
    """

    def __init__(self, server: "ActorServer", effects: list[Effect]) -> None:
        self._server = server
        self._effects = effects
        self._can_save = False
        self._drain = ""
        self._is_saving = False
        self._calls: list[TaskID] = []  # (caller, seq) of the calls that must finish first
        self._waiting: list[PeerID] = []  # the peers that wait for a StateSaved message
        self.leaver: PeerID | None = None
        self.due = False

    def can_save(self) -> None:
        """Record that the actor has state to save, or work to finish, when its host leaves."""
        self._can_save = True

    def set_drain(self, drain: str) -> None:
        """Set what happens to calls when the host leaves: FINISH, MOVE, or "" if they are simply interrupted."""
        self._drain = drain
        if self.leaver:
            self.host_leaves(self.leaver)

    def host_leaves(self, peer: PeerID) -> None:
        """Prepare the actor to exit. The host of `peer` is about to leave, and the actor cannot outlive that host."""
        self.leaver, host = peer, peer[:NODE_ID_BYTES]
        self._waiting.append(peer)
        if self._drain == MOVE:
            self._server.pause(host)
        if self._drain:
            self._calls = [(caller, seq) for caller, seq in self._server.running if not caller.startswith(host)]
        self.due = self._can_save
        self._report()

    def call_finished(self) -> None:
        """Handle a call that finished while the host is leaving. After the last such call, the state is saved."""
        if self._drain:
            self._server.flush()
            self._calls = [call for call in self._calls if call in self._server.running]
            self.due = self.due or (self._can_save and not self._calls)
            self._report()

    def begin(self) -> None:
        """Record that the actor has started saving its state."""
        self.due, self._is_saving = False, True

    def saved(self) -> None:
        """Record that the save started by the last `begin` has completed."""
        self._is_saving = False
        self._report()

    def _report(self) -> None:
        if not (self.due or self._is_saving or self._calls):
            self._effects += [Send(peer, StateSaved()) for peer in self._waiting]
            self._waiting.clear()
