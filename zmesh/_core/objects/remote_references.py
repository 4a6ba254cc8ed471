"""Keeps remotely owned objects alive while references to them are nested in values registered on this node.

This node is registered as a holder of each such object, by a Hold message to the object's node. The owner of the
containing value sends that Hold on this node's behalf. If this node sent it, the owner's own Release of the object
could arrive first and free the object. This node sends the matching Release when the containing value is freed.
"""

from collections.abc import Callable, Iterable

from zmesh._core.effects import Effect, Send
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID, node_peer
from zmesh._wire.messages import Release
from zmesh._wire.messages.objects import HoldAtLeast


class RemoteReferences:
    """The references to remotely owned objects that are nested in one node's values.

    Args:
        wake: Called when a reference is added, to start the periodic reference count reports.
    """

    def __init__(self, node: NodeID, effects: list[Effect], wake: Callable[[], None] = lambda: None) -> None:
        self._node = node
        self._effects = effects
        self._wake = wake
        self._held: dict[ObjectID, int] = {}  # how many times local values refer to each remote object

    def _remote(self, inside: list[ObjectID]) -> list[ObjectID]:
        return [oid for oid in inside if oid[:NODE_ID_BYTES] != self._node]

    def added(self, inside: list[ObjectID]) -> None:
        """Record the references nested in a newly registered value.

        The value's owner sends the Hold message on this node's behalf.
        """
        for oid in self._remote(inside):
            self._held[oid] = self._held.get(oid, 0) + 1
            self._wake()

    def removed(self, inside: list[ObjectID], *, clean: bool) -> None:
        """Release the references in a value that was freed."""
        for oid in self._remote(inside):
            holds = self._held.pop(oid, 0)
            if holds:
                self._release(oid, clean)
            if holds > 1:
                self._held[oid] = holds - 1

    def refused(self, inside: list[ObjectID]) -> None:
        """Release the references nested in a value that this node did not store.

        This cancels the Hold message that the value's owner sent on this node's behalf.
        """
        for oid in self._remote(inside):
            self._release(oid, clean=True)

    def vouch(self, inside: Iterable[ObjectID]) -> None:
        """Send this node's reference counts for these objects to their owners' nodes.

        The process that should have registered the references has died, possibly before it did so.
        """
        by_home: dict[NodeID, dict[ObjectID, int]] = {}
        for oid in inside:
            if oid in self._held:
                by_home.setdefault(oid[:NODE_ID_BYTES], {})[oid] = self._held[oid]
        self._effects += [Send(node_peer(home), HoldAtLeast(0, list(holds.items()))) for home, holds in by_home.items()]

    def _release(self, oid: ObjectID, clean: bool) -> None:
        self._effects.append(Send(node_peer(oid[:NODE_ID_BYTES]), Release([(oid, 1, clean)])))

    def held(self) -> Iterable[tuple[ObjectID, int]]:
        """Return (object ID, reference count) for every held object."""
        return self._held.items()

    def lost(self, oids: list[ObjectID]) -> None:
        """Forget objects that their owner's node has already freed."""
        for oid in oids:
            self._held.pop(oid, None)
