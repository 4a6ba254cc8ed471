"""Tracks this process's references to owned and borrowed objects, and frees unreferenced objects.

An owned object is freed when no ObjectRef, task, containing value, array view or reader needs it. The node is notified
only if the object was *promoted*, that is, registered there for sharing. A borrowed object is counted by its *home*,
the node of its owner, and this process must release as many references as were registered on its behalf.

See _core/tasks/lifecycle.py for tasks, _core/objects/locations.py for fetching data, and
_core/objects/nested_references.py for references inside values.
"""

from collections.abc import Container, Iterator
from itertools import chain, count
from typing import Any, ClassVar, Protocol

from zmesh._core.effects import Effect, Recycle, Resolved, Send
from zmesh._core.object_values import node_of
from zmesh._core.objects.borrowed_arguments import BorrowedArguments
from zmesh._core.objects.catalog import Catalog
from zmesh._core.objects.holds import HoldReporter, hold
from zmesh._core.objects.read_ahead import ReadAhead
from zmesh._core.records import Copy, Entry, Handle, Handles, KnownCopies, Share, Spec, Task
from zmesh._core.store.pulls import Pulls
from zmesh._core.tickets import Tickets
from zmesh._core.timers import Timers
from zmesh._wire.ids import NodeID, ObjectID, PeerID, home_of, node_peer, object_id, split_object_id
from zmesh._wire.messages import (
    ERROR,
    FAILURE_STATUSES,
    INLINE,
    PENDING,
    STORED,
    Dependency,
    Failure,
    Fetch,
    FreeSegments,
    Location,
    PackedArguments,
    Release,
    ReleaseCopies,
    Resolve,
    Unpin,
)
from zmesh._wire.messages.objects import ListObjects, Objects, Seek


class ReleaseListener(Protocol):
    """Callbacks that are called when this process releases its last reference to an object."""

    def entry_freed(self, entry: Entry, value: Any) -> None:
        """Handle the release of an owned object that was in the object store or registered with the node."""

    def handle_released(self, oid: ObjectID, *, own: bool) -> None:
        """Handle the release of a reference that may be an actor handle.

        This is called for every borrowed object. It is also called, with `own=True`, for an owned actor whose handle is
        not registered with the node.
        """

    def failure_dropped(self, entry: Entry) -> None:
        """Handle the release of an owned object that has an error."""


class References:
    """One client's table of owned and borrowed objects, with their local reference counts.

    Args:
        me: PeerID of this process, which is part of the ID of each object that it owns.
        node: PeerID of this host's node.
        pulls: Manages local copies of remote objects.

    Attributes:
        seqs: Sequence numbers for this process's tasks and `put` values.
        being_read: The objects that each thread in `get` waits for. Each is copied here as soon as it is ready.
        catalog: The objects that this process owns in the object store.
        hold_reporter: Periodically reports this process's reference counts to the owners' nodes.
        borrowed: The references that arrived with other processes' tasks and calls.
    """

    def __init__(
        self,
        me: PeerID,
        node: PeerID,
        effects: list[Effect],
        timers: Timers,
        tickets: Tickets,
        pulls: Pulls,
        listener: ReleaseListener,
    ) -> None:
        self.me = me
        self.node = node
        self._effects = effects
        self._tickets = tickets
        self._pulls = pulls
        self._listener = listener
        self.seqs = count(1)
        self.being_read: dict[int, Container[Entry]] = {}
        self.catalog = Catalog()
        self._read_ahead = ReadAhead()
        self.hold_reporter = HoldReporter(effects, timers, self.held)
        self.borrowed = BorrowedArguments(node, effects, tickets, self.hold_reporter, pulls)
        self._lent: dict[tuple[int, int], Entry] = {}  # owned objects that others may refer to, by (seq, index)
        self._borrowed: dict[ObjectID, Entry] = {}
        self._leavers: dict[NodeID, bool] = {}  # the nodes that are about to leave

    # References and views in this process.

    def drop(self, entry: Entry) -> None:
        """Decrement an object's reference count, and free the object if nothing else uses it."""
        entry.refs -= 1
        assert entry.refs >= 0, "an entry lost more references than it had"
        if entry.refs:
            return
        if entry.share is None and entry.status == INLINE and type(entry) is not Handle and not self._lent:
            entry.value = None  # the fast path: no table lists this object
        else:
            self.free_if_unused(entry)

    def pin(self, entry: Entry) -> None:
        """Record a new array view of the object's data, which keeps the object from being freed."""
        entry.need_share().pins += 1

    def unpin(self, entry: Entry) -> None:
        """Undo `pin` after the last array of the view has been garbage collected."""
        assert entry.share is not None
        entry.share.pins -= 1
        assert entry.share.pins >= 0
        self.free_if_unused(entry)

    def free_if_unused(self, entry: Entry) -> None:
        """Free an object that has no references, views or readers left, and release the references nested in it."""
        todo = [entry]
        while todo:
            entry = todo.pop()
            share = entry.share
            if entry.refs or (entry.status == PENDING and (share is None or share.oid is None)):
                continue
            if share is not None and (share.pins or share.readers):
                continue
            self._free(entry, share)
            if share is not None:
                for inner in share.inside:
                    inner.refs -= 1
                    todo.append(inner)
                share.inside = []

    def _free(self, entry: Entry, share: Share | None) -> None:
        status, value = entry.status, entry.value
        if status in FAILURE_STATUSES and (share is None or share.oid is None):
            self._listener.failure_dropped(entry)
        entry.value = None
        if share is not None and share.copy is not None:
            self._pulls.drop(share.copy, is_final=share.oid is None and not share.promoted)
            share.copy = None
        if share is not None and share.oid is not None:
            self._borrowed.pop(share.oid, None)
            self.borrowed.freed(share.oid)
            self._release(share.oid, share)
            self._listener.handle_released(share.oid, own=False)
            return
        self._lent.pop((entry.seq, entry.index), None)
        if status == STORED:
            self.catalog.remove(entry)
        if share is not None and share.promoted:
            self._listener.entry_freed(entry, value)
            self._release(self.oid(entry), share)
        elif status == STORED:
            if share is not None and share.copies is not None:
                self._free_copies(self.oid(entry), share.copies)
            self.free_segment(value, clean=share is None or share.clean)
            self._listener.entry_freed(entry, value)
        elif type(entry) is Handle:
            self._listener.handle_released(self.oid(entry), own=True)

    def _free_copies(self, oid: ObjectID, copies: KnownCopies) -> None:
        """Let the hosts of an object's readers reuse the memory of their copies now, instead of when those expire."""
        for host in copies.used | copies.arriving:
            Send.merge(self._effects, node_peer(host), ReleaseCopies([], [oid]), "final")

    def _release(self, oid: ObjectID, share: Share) -> None:
        if share.holds:
            Send.merge(self._effects, home_of(oid), Release([(oid, share.holds, share.clean)]))
            share.holds = 0

    def free_segment(self, location: Location, *, clean: bool = True) -> None:
        """Return an unused segment to the process that wrote it. If `clean` is true, the segment may be reused."""
        segment, _, producer = location
        if producer == self.me and clean:
            self._effects.append(Recycle([segment]))
        else:
            Send.merge(self._effects, home_of(producer), FreeSegments([(producer, segment, clean)]), "segments")

    # Owned objects and their IDs.

    def put(self, status: int, value: Any, inside: list[Entry], call_site: str = "") -> Entry:
        """Create the object table entry for a value passed to `put`.

        `inside` lists the references nested in the value. They must be registered with the node.
        """
        entry = Entry(next(self.seqs), 0, status, value)
        if status == STORED:
            entry.need_share().call_site = call_site
            self.catalog.add(entry, None)
        if inside:
            self.nest(entry, inside)
        return entry

    def nest(self, entry: Entry, inside: list[Entry]) -> None:
        """Keep the references in an owned object's value until that object is freed."""
        for inner in inside:
            inner.refs += 1
        entry.need_share().inside = list(inside)

    def oid(self, entry: Entry) -> ObjectID:
        """Return the ObjectID of an owned or borrowed object."""
        if entry.share is not None and entry.share.oid is not None:
            return entry.share.oid
        return object_id(self.me, entry.seq, entry.index)

    def own_id(self, seq: int, index: int) -> ObjectID:
        """Return the ObjectID of a result that this process owns."""
        return object_id(self.me, seq, index)

    def own(self, seq: int, index: int) -> Entry | None:
        """Return an owned object that was passed to another process, unless the object has been freed."""
        return self._lent.get((seq, index))

    def find(self, oid: ObjectID) -> Entry | None:
        """Look up a borrowed object, or an owned object passed to another process. Return None if there is none."""
        entry = self._borrowed.get(oid)
        if entry is None and oid.startswith(self.me):
            _, seq, index = split_object_id(oid)
            entry = self.own(seq, index)
        return entry

    def give_value(self, entry: Entry, status: int, value: Any, spec: Spec | None = None) -> None:
        """Set the value or error of an owned object. `spec` describes the task that produced it, if any."""
        entry.status = status
        entry.value = value
        if entry.waiter is not None:
            Resolved.add(self._effects, entry)
        self.resolved(entry, spec)

    def resolved(self, entry: Entry, spec: Spec | None = None) -> None:
        """Handle an owned object that has just received its value or error.

        If the object is shared, notify the node. If the object has no references, free it.
        """
        share = entry.share
        if entry.status == STORED and entry.refs:
            self.catalog.add(entry, spec)
        if share is not None and share.promoted:
            self.report(entry)
        if entry.status == STORED and self._leavers and self._is_stored_on(entry, self._leavers):
            self.copy_of(entry)
        self.prefetch(entry)
        if not entry.refs:
            self.free_if_unused(entry)

    def prefetch(self, entry: Entry) -> None:
        """Start copying a remote object to this host, if a thread waits for it among others or may read it next."""
        if entry.status == STORED and self._pulls.is_remote(entry.value):
            is_expected = self._read_ahead.wants(entry.seq, entry.value[1]) and self._is_result(entry)
            if is_expected or any(entry in entries for entries in self.being_read.values()):
                self.copy_of(entry)

    def read_alone(self, entry: Entry) -> None:
        """Record that the program is reading one object, and start copying the results that may follow."""
        if entry.status == STORED and self._is_result(entry):
            for seq in self._read_ahead.read(entry.seq, entry.value[1]):
                if (later := self.catalog.first_result(seq)) is not None:
                    self.prefetch(later)

    def _is_result(self, entry: Entry) -> bool:
        return self.catalog.first_result(entry.seq) is entry

    def report(self, entry: Entry) -> None:
        """Send the current value of an owned object to the local node, which serves it to borrowers."""
        inside = [self.oid(inner) for inner in entry.share.inside] if entry.share is not None else []
        self.report_value(self.oid(entry), entry.status, entry.value, inside)

    def report_value(self, oid: ObjectID, status: int, value: Any, inside: list[ObjectID]) -> None:
        """Send the value of an owned object to the local node."""
        self._effects.append(Send(self.node, Resolve([(oid, status, value, inside)])))
        self.hold_for_home(inside)

    def hold_for_home(self, inside: list[ObjectID]) -> None:
        """Register the local node as a holder of the remotely owned objects that are nested in a shared value.

        This process sends the Hold on the node's behalf, so that a later Release from this process cannot overtake the
        Hold.
        """
        hold(self._effects, [(oid, self.node) for oid in inside if home_of(oid) != self.node])

    # Owned objects that workers read.

    def lend(self, entry: Entry) -> ObjectID | tuple[int, int]:
        """Record that an object is passed to a worker, and return the key by which the worker refers to it."""
        if entry.share is not None and entry.share.oid is not None:
            return entry.share.oid
        self._lent[entry.seq, entry.index] = entry
        return (entry.seq, entry.index)

    def arguments(self, task: Task) -> tuple[PackedArguments, list[Dependency]]:
        """Return a task's arguments and dependencies in the format of the Work and Call messages."""
        deps: list[Dependency] = []
        if task.inputs is not None:
            for entry in task.inputs.deps:
                key = self.lend(entry) if entry.status == STORED else None
                deps.append((entry.status, entry.value, key))
            for entry in task.inputs.held:
                if entry.status == STORED:
                    self.lend(entry)
        return task.args, deps

    def unpinned(self, peer: PeerID, keys: list[Any]) -> None:
        """Record that a worker has closed its views of these owned objects."""
        for key in keys:
            entry = self._lent.get(tuple(key))
            if entry is not None and entry.share is not None and entry.share.readers.pop(peer, False):
                self.free_if_unused(entry)

    def readers_died(self, dead: PeerID | NodeID) -> None:
        """Remove a dead worker, or all workers of a dead node, from the readers of owned objects.

        The segments of those objects are never reused, because a child process of the worker may still map them.
        """
        for entry in list(self._lent.values()):
            share = entry.share
            if share is not None and share.readers:
                gone = [reader for reader in share.readers if reader.startswith(dead)]
                for reader in gone:
                    del share.readers[reader]
                    share.clean = False
                if gone:
                    self.free_if_unused(entry)

    def listed(self) -> list[Any]:
        """Return the rows of the Objects message that lists this process's objects."""
        return self.catalog.rows(self._lent.values(), self.oid)

    # Borrowed objects.

    def borrow(self, oid: ObjectID, *, counted: bool = False, caller: PeerID = b"") -> Entry:
        """Return the object table entry of a reference received in a value, with its reference count incremented.

        Args:
            counted: Whether the owner's node is being told to count this process as a holder.
            caller: The sender of the actor call that carried the reference; empty for a task.
        """
        owner, seq, index = split_object_id(oid)
        entry = self._lent.get((seq, index)) if owner == self.me else None
        if entry is None:
            entry = self._borrowed.get(oid)
        new = entry is None
        if entry is None:
            entry = self._borrowed[oid] = Entry(seq, index, refs=0)
            entry.share = Share(oid)
            self.hold_reporter.wake()
        entry.refs += 1
        if counted:
            assert entry.share is not None
            entry.share.holds += 1
            self.borrowed.counted(oid)
        else:
            self.borrowed.came(oid, entry, caller, new=new)
        return entry

    def borrow_again(self, oid: ObjectID) -> Entry | None:
        """Add a reference to a borrowed object if this process is already a registered holder; otherwise return None.

        This is a fast path of `borrow`, for values that contain thousands of refs.
        """
        entry = self._borrowed.get(oid)
        if entry is None or entry.share is None or not entry.share.holds or oid.startswith(self.me):
            return None
        entry.refs += 1
        return entry

    def fetch(self, entry: Entry) -> None:
        """Request a borrowed object's value from the owner's node, unless it has already been requested."""
        share = entry.share
        if share is not None and share.oid is not None and entry.status == PENDING and not share.sent:
            share.sent = True
            Send.merge(self._effects, home_of(share.oid), Fetch([share.oid]))

    def fetched(self, objects: list[Any]) -> list[Entry]:
        """Apply the values in a Fetched message, and return the objects that they resolved."""
        resolved = []
        for oid, status, value in objects:
            entry = self._borrowed.get(oid)
            if entry is not None and entry.status == PENDING:
                self._tickets.resolve(entry, status, value)
                self.prefetch(entry)
                resolved.append(entry)
        return resolved

    def awaited(self) -> list[Entry]:
        """Return the borrowed objects that have no value yet."""
        return [entry for entry in self._borrowed.values() if entry.status == PENDING]

    # Reconciliation of reference counts with the owners' nodes.

    def held(self) -> Iterator[tuple[ObjectID, int]]:
        """Yield (object ID, count) for the references that nodes should be counting for this process.

        An object ID may appear more than once.
        """
        for entry in chain(self._lent.values(), self._borrowed.values()):
            if entry.share is not None and entry.share.holds:
                yield self.oid(entry), entry.share.holds
        yield from self.borrowed.held()

    def uncounted(self, oids: list[ObjectID]) -> list[Entry]:
        """Handle objects that a node has freed although this process still references them.

        Borrowed objects whose value has not arrived fail with ObjectLostError. Returns their object table entries.
        """
        failed = []
        for oid in oids:
            self.borrowed.uncounted(oid)
            entry = self.find(oid)
            if entry is None or entry.share is None:
                continue
            entry.share.holds = 0
            if entry.share.oid is None:
                # The object must be registered with the node again before a reference to it is next sent.
                entry.share.promoted = False
            elif entry.status == PENDING:
                text = f"object {oid.hex()} was freed: its home node lost contact with this process"
                self._tickets.resolve(entry, ERROR, ("ObjectLostError", text, {}))
                failed.append(entry)
        return failed

    # Membership changes.

    def _is_stored_on(self, entry: Entry, nodes: dict[NodeID, bool]) -> bool:
        """Return whether an object is stored remotely, on one of these nodes."""
        return node_of(entry.value) in nodes and self._pulls.is_remote(entry.value)

    def copy_of(self, entry: Entry) -> Copy:
        """Return the local copy of a remote object. Start a transfer if there is no copy or the last attempt failed."""
        share = entry.need_share()
        if share.copy is None or share.copy.status == ERROR:
            if share.copy is not None:
                self._pulls.drop(share.copy)
            share.copy = self._pulls.want(self.oid(entry), entry.value)
        return share.copy

    def start_evacuation(self, node: NodeID) -> list[Entry]:
        """Return the owned objects that this process must copy from a departing node.

        Objects that are registered with the local node are omitted, because that node copies them.

        Results that are stored on the departing node after this call are copied to this host as soon as they arrive.
        """
        self._leavers[node] = True
        stored = [entry for entry in self.catalog.entries() if self._is_stored_on(entry, {node: True})]
        return [entry for entry in stored if entry.share is None or not entry.share.promoted]

    def node_gone(self, node: NodeID) -> None:
        """Handle a lost node by unpinning the objects that its workers were reading.

        Also search for replicas of any pending borrowed objects whose owners ran on that node.
        """
        self._leavers.pop(node, None)
        self.readers_died(node)
        sought = [oid for oid, entry in self._borrowed.items() if oid.startswith(node) and entry.status == PENDING]
        if sought:
            self._effects.append(Send(self.node, Seek(sought)))
        self.hold_reporter.home_gone(node)

    def lose(self, failure: Failure) -> list[Entry]:
        """Fail and return all pending borrowed objects, because the local node is gone."""
        pending = self.awaited()
        for entry in pending:
            self._tickets.resolve(entry, ERROR, failure)
        return pending

    @property
    def idle(self) -> bool:
        """Whether all owned objects that were passed to other processes have been freed."""
        return not self._lent

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        for oid, entry in self._borrowed.items():
            assert entry.share is not None
            assert entry.share.oid == oid
            assert entry.refs or entry.share.pins or entry.share.readers, "a borrowed entry without a reference"
        self.borrowed.check()

    handles: ClassVar[Handles] = {
        Unpin: lambda self, peer, message, now: self.unpinned(peer, message.objects),
        ListObjects: lambda self, peer, message, now: self._effects.append(
            Send(peer, Objects(message.request, self.listed()))
        ),
    }
