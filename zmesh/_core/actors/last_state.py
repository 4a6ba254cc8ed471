"""Makes an actor finish its work and save its state before its host leaves. The node waits for this."""

from zmesh._core.effects import Effect, Send
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.nodes import StateSaved


class LastState:
    """Whether the actor of one process has to get ready now.

    Attributes:
        due: the host leaves, and the node waits for the actor.
    """

    def __init__(self, node: PeerID, effects: list[Effect]) -> None:
        self._node = node
        self._effects = effects
        self._can_save = False
        self.due = False

    def can_save(self) -> None:
        """The actor can save its state, or has work to end."""
        self._can_save = True

    def host_leaves(self) -> None:
        """The host is about to leave."""
        self.due = self._can_save
        if not self.due:
            self.saved()

    def begin(self) -> None:
        """The actor gets ready, which takes a while."""
        self.due = False

    def saved(self) -> None:
        """The state is saved, or there is none: the host may leave."""
        self.due = False
        self._effects.append(Send(self._node, StateSaved()))
