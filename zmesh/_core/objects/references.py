"""This process's references to owned and borrowed objects. Releasing the last one frees the object.

An own entry is freed when no ObjectRef, task, containing value, live view or reader is left; the node only hears of it
if it was promoted. A borrowed entry is counted by its home, the node of its owner: this process owes it as many
releases as it was given holds. Knows entries; never looks at tasks (_core/tasks/lifecycle.py does). Where their bytes
come from is in _core/objects/locations.py, and references inside values are in _core/objects/nested_references.py.
"""

from collections.abc import Callable, Iterator
from itertools import chain, count
from typing import Any, ClassVar

from zmesh._core.effects import Effect, Recycle, Resolved, Send
from zmesh._core.objects.borrowed_arguments import BorrowedArguments
from zmesh._core.objects.catalog import Catalog
from zmesh._core.objects.holds import HoldReporter, hold
from zmesh._core.records import Copy, Entry, Handle, Handles, Share, Spec, Task
from zmesh._core.store.pulls import Pulls
from zmesh._core.tickets import Tickets
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID, PeerID, home_of, object_id, split_object_id
from zmesh._wire.messages import ERROR, PENDING, STORED, Fetch, FreeSegments, Release, Resolve, Unpin
from zmesh._wire.messages.objects import ListObjects, Objects, Seek

FREED_PER_MESSAGE_MAX = 1024


class References:
    """The entries of one client.

    Args:
        me: PeerID of this process; objects it makes carry it.
        node: PeerID of this host's node.
        pulls: copies of what lies on other hosts.
        freed: called with own objects that this process does not need any longer, and their places if they are stored.
        unheld: called when this process is done with an object that it borrowed, and, with True, when an own actor that
            the node does not count has no handle left.
        failure_dropped: called when an error of an own task has no reference left.

    Attributes:
        seqs: numbers for what this process makes: tasks, and values that the user puts.
        catalog: stored objects of this process.
        hold_reporter: tells homes what this process holds.
        borrowed: what came with tasks and calls of others.
    """

    def __init__(
        self,
        me: PeerID,
        node: PeerID,
        effects: list[Effect],
        timers: Timers,
        tickets: Tickets,
        pulls: Pulls,
        *,
        freed: Callable[[Entry, Any], None],
        unheld: Callable[[ObjectID, bool], None],
        failure_dropped: Callable[[Entry], None],
    ) -> None:
        self.me = me
        self.node = node
        self._effects = effects
        self._tickets = tickets
        self._pulls = pulls
        self._freed = freed
        self._unheld = unheld
        self._failure_dropped = failure_dropped
        self.seqs = count(1)
        self.catalog = Catalog()
        self.hold_reporter = HoldReporter(effects, timers, self.held)
        self.borrowed = BorrowedArguments(node, effects, tickets, self.hold_reporter, pulls)
        self._lent: dict[tuple[int, int], Entry] = {}  # {(seq, index): own entry that others may name}
        self._borrowed: dict[ObjectID, Entry] = {}
        self._leavers: dict[NodeID, bool] = {}  # {member that is about to leave: True}

    # References and views in this process.

    def drop(self, entry: Entry) -> None:
        """One reference to the entry is gone; free it if it was the last."""
        entry.refs -= 1
        assert entry.refs >= 0, "an entry lost more references than it had"
        if not entry.refs:
            self.free_if_unused(entry)

    def pin(self, entry: Entry) -> None:
        """A view of the entry's segment was made in this process."""
        entry.need_share().pins += 1

    def unpin(self, entry: Entry) -> None:
        """The last array of such a view died."""
        assert entry.share is not None
        entry.share.pins -= 1
        assert entry.share.pins >= 0
        self.free_if_unused(entry)

    def free_if_unused(self, entry: Entry) -> None:
        """Free the entry, and what its value contained, unless something still needs it."""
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
        if status > STORED and (share is None or share.oid is None):
            self._failure_dropped(entry)
        entry.value = None
        if share is not None and share.copy is not None:
            self._pulls.drop(share.copy)
            share.copy = None
        if share is not None and share.oid is not None:
            self._borrowed.pop(share.oid, None)
            self.borrowed.freed(share.oid)
            self._release(share.oid, share)
            self._unheld(share.oid, False)
            return
        self._lent.pop((entry.seq, entry.index), None)
        if status == STORED:
            self.catalog.remove(entry)
        if share is not None and share.promoted:
            self._freed(entry, value)
            self._release(self.oid(entry), share)
        elif status == STORED:
            self.free_segment(value, clean=share is None or share.clean)
            self._freed(entry, value)
        elif type(entry) is Handle:
            self._unheld(self.oid(entry), True)

    def _release(self, oid: ObjectID, share: Share) -> None:
        if share.holds:
            self._effects.append(Send(home_of(oid), Release([(oid, share.holds, share.clean)])))
            share.holds = 0

    def free_segment(self, location: Any, *, clean: bool = True) -> None:
        """No process reads what lies at (segment, nbytes, producer): let its producer write there again."""
        segment, _, producer = location
        if producer == self.me and clean:
            self._effects.append(Recycle([location[0]]))
            return
        home, last = home_of(producer), self._effects[-1] if self._effects else None
        unsent = last.message if type(last) is Send and last.to == home else None
        if type(unsent) is FreeSegments and len(unsent.segments) < FREED_PER_MESSAGE_MAX:
            unsent.segments.append((producer, segment, clean))
        else:
            self._effects.append(Send(home, FreeSegments([(producer, segment, clean)])))

    # Own objects, as others know them.

    def put(self, status: int, value: Any, inside: list[Entry], made_at: str = "") -> Entry:
        """Own a value the user put; `inside` are the references in it, promoted before."""
        entry = Entry(next(self.seqs), 0, status, value)
        if status == STORED:
            entry.need_share().made_at = made_at
            self.catalog.add(entry, None)
        if inside:
            for inner in inside:
                inner.refs += 1
            entry.need_share().inside = list(inside)
        return entry

    def oid(self, entry: Entry) -> ObjectID:
        """Return the ObjectID of an own or borrowed entry."""
        if entry.share is not None and entry.share.oid is not None:
            return entry.share.oid
        return object_id(self.me, entry.seq, entry.index)

    def own_id(self, seq: int, index: int) -> ObjectID:
        """Return the ID of a result of this process's."""
        return object_id(self.me, seq, index)

    def own(self, seq: int, index: int) -> Entry | None:
        """Return an own entry that others may name, if this process still needs it."""
        return self._lent.get((seq, index))

    def find(self, oid: ObjectID) -> Entry | None:
        """Return the entry of an object that this process needs: one that it borrowed, or its own if others name it."""
        found = self._borrowed.get(oid)
        if found is None and oid.startswith(self.me):
            found = self.own(*split_object_id(oid)[1:])
        return found

    def give_value(self, entry: Entry, status: int, value: Any, maker: Spec | None = None) -> None:
        """Give an own entry its value or error; `maker` is the spec of the task that made it, if one did."""
        entry.status = status
        entry.value = value
        if entry.waiter is not None:
            Resolved.add(self._effects, entry)
        self.resolved(entry, maker)

    def resolved(self, entry: Entry, maker: Spec | None = None) -> None:
        """An own entry got its value: tell the node if others wait there, free it if nothing refers to it."""
        share = entry.share
        if entry.status == STORED and entry.refs:
            self.catalog.add(entry, maker)
        if share is not None and share.promoted:
            self.tell(entry)
        if entry.status == STORED and self._leavers and self._lies_on(entry, self._leavers):
            self.copy_of(entry)
        if not entry.refs:
            self.free_if_unused(entry)

    def tell(self, entry: Entry) -> None:
        """Tell the home what a promoted entry is now."""
        inside = [self.oid(inner) for inner in entry.share.inside] if entry.share is not None else []
        self.tell_value(self.oid(entry), entry.status, entry.value, inside)

    def tell_value(self, oid: ObjectID, status: int, value: Any, inside: list[ObjectID]) -> None:
        """Tell the home of an own object what it is now."""
        self._effects.append(Send(self.node, Resolve([(oid, status, value, inside)])))
        self.hold_for_home(inside)

    def hold_for_home(self, inside: list[ObjectID]) -> None:
        """Have the node hold what an own value contains and others count: the node counts that value from now on.

        This process reports it, not the node, as our own Release of these must not overtake it.
        """
        hold(self._effects, [(oid, self.node) for oid in inside if home_of(oid) != self.node])

    # Own objects that others read.

    def lend(self, entry: Entry) -> ObjectID | tuple[int, int]:
        """Return the key under which a thief names this dependency in Done.kept."""
        if entry.share is not None and entry.share.oid is not None:
            return entry.share.oid
        self._lent[entry.seq, entry.index] = entry
        return (entry.seq, entry.index)

    def arguments(self, task: Task) -> tuple[Any, list[Any]]:
        """Return the arguments and dependencies of a task as Work and Call carry them."""
        deps = []
        if task.inputs is not None:
            for entry in task.inputs.deps:
                key = self.lend(entry) if entry.status == STORED else None
                deps.append((entry.status, entry.value, key))
            for entry in task.inputs.held:
                if entry.status == STORED:
                    self.lend(entry)
        return task.args, deps

    def unpinned(self, peer: PeerID, keys: list[Any]) -> None:
        """A thief's views of own entries ended."""
        for key in keys:
            entry = self._lent.get(tuple(key))
            if entry is not None and entry.share is not None and entry.share.readers.pop(peer, False):
                self.free_if_unused(entry)

    def readers_died(self, dead: PeerID | NodeID) -> None:
        """A worker is dead, or a node with all its workers: what they read is never written again.

        A child process of theirs may still map it.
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
        """Return what Objects tells of what this process owns."""
        return self.catalog.rows(self._lent.values(), self.oid)

    # Borrowed objects.

    def borrow(self, oid: ObjectID, *, counted: bool = False, caller: PeerID = b"") -> Entry:
        """Return the entry of a reference that arrived inside a value, with one reference more.

        Args:
            counted: the node was told to count this process as a holder.
            caller: the process that sent the call of an actor with which it arrived; empty for a task.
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
        """Add a reference to another process's object if its home already counts this process; otherwise return None.

        This is the common case of `borrow` for a value with thousands of refs, and needs no bookkeeping.
        """
        entry = self._borrowed.get(oid)
        if entry is None or entry.share is None or not entry.share.holds or oid.startswith(self.me):
            return None
        entry.refs += 1
        return entry

    def fetch(self, entry: Entry) -> None:
        """Ask its home for the value of a borrowed entry, once."""
        share = entry.share
        if share is not None and share.oid is not None and entry.status == PENDING and not share.sent:
            share.sent = True
            self._effects.append(Send(home_of(share.oid), Fetch([share.oid])))

    def fetched(self, objects: list[Any]) -> list[Entry]:
        """The node told values; returns the entries that have one now."""
        found = []
        for oid, status, value in objects:
            entry = self._borrowed.get(oid)
            if entry is not None and entry.status == PENDING:
                self._tickets.resolve(entry, status, value)
                found.append(entry)
        return found

    def awaited(self) -> list[Entry]:
        """Return what others own and have not made yet."""
        return [entry for entry in self._borrowed.values() if entry.status == PENDING]

    # What homes count for this process.

    def held(self) -> Iterator[tuple[ObjectID, int]]:
        """Yield (object, number of holds) of all that homes should count for this process; one may come twice."""
        for entry in chain(self._lent.values(), self._borrowed.values()):
            if entry.share is not None and entry.share.holds:
                yield self.oid(entry), entry.share.holds
        yield from self.borrowed.held()

    def uncounted(self, oids: list[ObjectID]) -> list[Entry]:
        """Homes say that these are gone, though this process holds them; returns the entries that failed."""
        failed = []
        for oid in oids:
            self.borrowed.uncounted(oid)
            entry = self.find(oid)
            if entry is None or entry.share is None:
                continue
            entry.share.holds = 0
            if entry.share.oid is None:
                entry.share.promoted = False  # it is promoted anew before it leaves again
            elif entry.status == PENDING:
                text = f"object {oid.hex()} was freed: its home node lost contact with this process"
                self._tickets.resolve(entry, ERROR, ("ObjectLostError", text, {}))
                failed.append(entry)
        return failed

    # Nodes that come and go.

    def _lies_on(self, entry: Entry, nodes: dict[NodeID, bool]) -> bool:
        """Whether the bytes of a stored entry are on one of these hosts, and not of this process's making."""
        return entry.value[2][:NODE_ID_BYTES] in nodes and self._pulls.is_far(entry.value)

    def copy_of(self, entry: Entry) -> Copy:
        """Return the copy on this host of an entry that lies on another, asked for anew if it failed before."""
        share = entry.need_share()
        if share.copy is None or share.copy.status == ERROR:
            if share.copy is not None:
                self._pulls.drop(share.copy)
            share.copy = self._pulls.want(self.oid(entry), entry.value)
        return share.copy

    def flee(self, node: NodeID) -> list[Entry]:
        """A member leaves soon: return own entries whose bytes lie there and that this host's node does not count.

        What becomes known to lie there afterwards is copied here at once.
        """
        self._leavers[node] = True
        found = [entry for entry in self.catalog.entries() if self._lies_on(entry, {node: True})]
        return [entry for entry in found if entry.share is None or not entry.share.promoted]

    def node_gone(self, node: NodeID) -> None:
        """A member is gone: of the objects it was the home of there may be replicas."""
        self._leavers.pop(node, None)
        self.readers_died(node)
        sought = [oid for oid, one in self._borrowed.items() if oid.startswith(node) and one.status == PENDING]
        if sought:
            self._effects.append(Send(self.node, Seek(sought)))
        self.hold_reporter.home_gone(node)

    def lose(self, failure: Any) -> list[Entry]:
        """Our own node is gone: nothing borrowed will ever have a value. Returns the entries that failed."""
        pending = self.awaited()
        for entry in pending:
            self._tickets.resolve(entry, ERROR, failure)
        return pending

    @property
    def idle(self) -> bool:
        """Whether no other process may name an object of this one."""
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
