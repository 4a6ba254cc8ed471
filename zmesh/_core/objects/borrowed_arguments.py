"""Tracks the references and array views that this process received as arguments and still uses.

The process that sends a task or actor call (the *sender*) keeps the arguments alive until the task finishes. The worker
then lists the arguments that it still uses in Done.kept, and the sender registers the worker as their holder. If the
sender dies before that registration arrives, the worker registers itself. The node waits for the worker to do so before
it releases the sender's references (_core/objects/dead_holders.py), so the objects always have a holder.
"""

from collections.abc import Iterator
from typing import Any

from zmesh._core.effects import Effect, Send
from zmesh._core.objects.holds import HoldReporter
from zmesh._core.records import Copy, Entry, ViewedArgument
from zmesh._core.store.pulls import Pulls
from zmesh._core.tickets import Tickets
from zmesh._wire.ids import ObjectID, PeerID, home_of
from zmesh._wire.messages import DeathHandled, Release, Unpin
from zmesh._wire.messages.objects import HoldAtLeast

# Identifies an argument of which this process has array views. It is the ObjectID of a shared object, (sender, seq,
# index) for an object that only its sender counts, or the Copy of a remote object.
Key = Any
OF_TASK: PeerID = b""  # stands for the sender of the running or most recent task, where a sender's PeerID is expected


class BorrowedArguments:
    """The task and actor call arguments that this process has received and still references.

    Args:
        node: PeerID of this host's node.
    """

    def __init__(
        self, node: PeerID, effects: list[Effect], tickets: Tickets, hold_reporter: HoldReporter, pulls: Pulls
    ) -> None:
        self._node = node
        self._effects = effects
        self._tickets = tickets
        self._hold_reporter = hold_reporter
        self._pulls = pulls
        self._views: dict[Key, ViewedArgument] = {}
        # The views that have yet to be listed in Done.kept, by sender. The inner tables are never empty.
        self._unreported: dict[PeerID, dict[Key, ViewedArgument]] = {}
        # References for which this process is not yet a registered holder, by object ID. Each maps to its object table
        # entry and the senders that keep the object alive meanwhile.
        self._uncounted: dict[ObjectID, tuple[Entry, dict[PeerID, bool]]] = {}
        # References that this process has told a sender it still uses (in Done.kept), by object ID. Each maps to its
        # object table entry and that sender, which must register this process as a holder.
        self._reported: dict[ObjectID, tuple[Entry, PeerID]] = {}

    # References.

    def came(self, oid: ObjectID, entry: Entry, sender: PeerID, *, new: bool) -> None:
        """Record a reference that arrived with a task or call, unless this process is already a registered holder."""
        if new:
            self._uncounted[oid] = (entry, {sender: True})
        elif oid in self._uncounted:
            _, senders = self._uncounted[oid]
            senders[sender] = True

    def counted(self, oid: ObjectID) -> None:
        """Record that the node of the object's owner counts this process as a holder."""
        self._uncounted.pop(oid, None)

    def freed(self, oid: ObjectID) -> None:
        """Stop tracking a borrowed object, because this process has dropped its last reference."""
        self._uncounted.pop(oid, None)
        self._reported.pop(oid, None)

    # Views of arguments.

    def view_opened(self, sender: PeerID, key: Any) -> Key:
        """Record a new array view of an argument, and return the key to pass to `view_closed`."""
        if isinstance(key, Copy):
            self._pulls.use(key)
            return key
        view_key: Key = key if isinstance(key, bytes) else (sender, *key)
        view = self._views.get(view_key)
        if view is None:
            view = self._views[view_key] = ViewedArgument(sender)
            self._mark_unreported(view_key, view)
        view.count += 1
        return view_key

    def _mark_unreported(self, view_key: Key, view: ViewedArgument) -> None:
        view.kept = 0
        self._unreported.setdefault(view.victim, {})[view_key] = view

    def view_closed(self, view_key: Key) -> None:
        """Record that an array view of an argument was deleted.

        If this was the object's last view and the view outlived its task, notify the object's owner or the owner's
        node.
        """
        if isinstance(view_key, Copy):
            self._pulls.drop(view_key)
            return
        view = self._views[view_key]
        view.count -= 1
        if view.count:
            return
        del self._views[view_key]
        if not view.kept:
            del self._unreported[view.victim][view_key]
            if not self._unreported[view.victim]:
                del self._unreported[view.victim]
        elif isinstance(view_key, bytes):
            self._effects.append(Send(home_of(view_key), Release([(view_key, view.kept, True)])))
        else:
            _, seq, index = view_key
            self._effects.append(Send(view.victim, Unpin([(seq, index)])))

    @property
    def watched(self) -> list[PeerID]:
        """The senders of the arguments that are still mapped here.

        The connections to these senders must stay open, so that each can be sent Unpin when its argument is unmapped.
        """
        return list(dict.fromkeys(view.victim for key, view in self._views.items() if not isinstance(key, bytes)))

    # Reports to senders and to the owners' nodes.

    @property
    def nothing(self) -> bool:
        """Whether there is nothing to report. This cheap check lets most tasks skip `keys_for`."""
        return not self._unreported and not self._uncounted

    def keys_for(self, sender: PeerID) -> list[Any]:
        """Return the keys of the arguments from `sender` that are still in use, except those returned earlier.

        The keys are reported in Done.kept when the sender's task or call ends. Each is reported only once, so the cost
        of a call does not grow with the number of arrays that an actor keeps.
        """
        keys: list[Any] = []
        for view_key, view in self._unreported.pop(sender, {}).items():
            view.kept = 1
            if isinstance(view_key, bytes):
                self._hold_reporter.wake()
                keys.append(view_key)
            else:
                _, seq, index = view_key
                keys.append((seq, index))
        for oid, (entry, senders) in list(self._uncounted.items()):
            if sender in senders or OF_TASK in senders:
                del self._uncounted[oid]
                assert entry.share is not None
                entry.share.holds += 1
                self._reported[oid] = (entry, sender)
                keys.append(oid)
        return keys

    def held(self) -> Iterator[tuple[ObjectID, int]]:
        """Yield (object ID, reference count) for the array views that the owners' nodes should be counting."""
        for key, view in self._views.items():
            if view.kept and isinstance(key, bytes):
                yield key, view.kept

    def uncounted(self, oid: ObjectID) -> None:
        """Record that the owner's node has freed an object, so no Release is sent when the object's views close."""
        view = self._views.get(oid)
        if view is not None:
            self._mark_unreported(oid, view)

    # Senders that die.

    def sender_died(self, sender: PeerID) -> None:
        """Stop sending Unpin messages to a sender that has died. Views of the arguments that it sent remain valid."""
        for view_key, view in self._views.items():
            if view.victim == sender and not isinstance(view_key, bytes):
                self._mark_unreported(view_key, view)

    def count_from_dead(self, dead: PeerID, *, of_task: bool = False) -> None:
        """Register as a holder of the references received from a dead sender, then send DeathHandled.

        Args:
            of_task: Whether the dead process sent the running or most recent task.
        """
        by_home: dict[PeerID, list[Any]] = {}
        for oid, entry in self._left_by(dead, of_task).items():
            assert entry.share is not None
            if entry.share.holds:
                by_home.setdefault(home_of(oid), []).append((oid, entry.share.holds))
        if not by_home:
            self._effects.append(Send(self._node, DeathHandled(dead)))
            return
        request = self._tickets.number()
        self._effects += [Send(home, HoldAtLeast(request, objects)) for home, objects in by_home.items()]
        self._tickets.await_all(request, by_home, lambda: self._effects.append(Send(self._node, DeathHandled(dead))))

    def _left_by(self, dead: PeerID, of_task: bool) -> dict[ObjectID, Entry]:
        """Take over the references that a dead sender may not have registered. Return the objects, by ID."""
        unregistered: dict[ObjectID, Entry] = {}
        for oid, (entry, senders) in list(self._uncounted.items()):
            senders.pop(dead, None)
            if of_task:
                senders.pop(OF_TASK, None)
            if not senders:
                del self._uncounted[oid]
                assert entry.share is not None
                entry.share.holds += 1
                unregistered[oid] = entry
        for oid, (entry, reported_to) in list(self._reported.items()):
            if reported_to == dead:
                del self._reported[oid]
                unregistered[oid] = entry
        return unregistered

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert all(view.count > 0 for view in self._views.values())
        unreported = {key: view for views in self._unreported.values() for key, view in views.items()}
        assert unreported == {key: view for key, view in self._views.items() if not view.kept}
