"""The owner's side of streams: which items are accepted, the reader's position, and when the generator may stop.

    worker --ITEM 0, 1, ...--> owner: accepts each index once, whichever attempt it comes from
           <--Consumed(n)----- the reader has consumed n items; back-pressure counts from there
           <--Consumed(-1)---- there is no reader left: the generator is closed where it yields next

A retry starts again at item 0. After receiving that item, the owner sends the reader's position to the worker.
Otherwise back-pressure would pause the generator before it caught up with the reader. Items that were lost with a node
are replaced when the retry yields them again.
"""

from collections.abc import Callable, Iterable

from zmesh._core.effects import Effect, Resolved, Send
from zmesh._core.object_values import node_of
from zmesh._core.objects.locations import Locations
from zmesh._core.objects.nested_references import NestedReferences
from zmesh._core.objects.references import References
from zmesh._core.records import LEASED, Creation, Entry, Task
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID
from zmesh._wire.messages import ABANDONED, COUNT_MAX, PENDING, STORED, Consumed, Location, StreamItem

# After a stream item could not be fetched, how long to wait for the node that runs the stream to be declared dead,
# which causes a retry. This is longer than the failure detector's suspicion timeout.
REPLAY_WAIT_S = 10.0

# Called with (replayed, now), where `replayed` is true if the item was yielded again.
ReplayCallback = Callable[[bool, float], None]


class OwnedStreams:
    """Streaming tasks and calls of one client."""

    def __init__(
        self,
        effects: list[Effect],
        timers: Timers,
        references: References,
        nested: NestedReferences,
        locations: Locations,
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._references = references
        self._nested = nested
        self._locations = locations
        self._open: dict[int, Task] = {}  # {seq: unresolved stream}
        self._replays: dict[int, bool] = {}  # seqs of the running streams that are reruns of finished streams
        self._taken: dict[int, int] = {}  # items consumed from each running stream with back-pressure, by seq
        self._seen: dict[int, int] = {}  # items yielded by the current attempt of each retried stream, by seq
        # Maps the seq of each unresolved stream to the lost nodes that stored any of the stream's items.
        self._gone: dict[int, dict[NodeID, bool]] = {}
        # Callbacks that wait for a lost item to be yielded again, by (seq, index).
        self._missed: dict[tuple[int, int], list[ReplayCallback]] = {}

    def begin(self, task: Task) -> None:
        """Register a newly submitted streaming task."""
        self._open[task.seq] = task

    def prepare_replay(self, task: Task, count: int, kept: Iterable[int]) -> None:
        """Set up a task that reruns a finished stream of `count` items.

        The rerun has no reader, so back-pressure is off.
        """
        task.outputs = [Entry(task.seq, index, refs=0) for index in range(count)]
        for index in kept:
            task.outputs[index].refs = 1
        self._replays[task.seq] = True
        self.consumed(task, COUNT_MAX)

    def retried(self, task: Task) -> None:
        """Reset a stream's item count, because its retry starts at item 0. Does nothing for other tasks."""
        self._seen.pop(task.seq, None)

    def item(self, task: Task, item: StreamItem) -> None:
        """Accept an item of a running stream: (index, status, value, nested references)."""
        index, status, value, inside = item
        assert task.outputs is not None
        if not index:
            self._begun(task)
        if task.attempt:
            self._seen[task.seq] = index + 1
        if index < len(task.outputs):
            output = task.outputs[index]
            if output.status != PENDING:
                self._replayed(task, item)
                return
        elif task.seq in self._replays:
            # The rerun has yielded more items than the original run. The rerun will fail when the stream ends.
            output = Entry(task.seq, index, refs=0)
        else:
            assert index == len(task.outputs), "the items of a stream arrive in order"
            # If the reader has dropped the generator, nothing will consume the item. The item then starts with no
            # references.
            output = Entry(task.seq, index, refs=1 if task.refs else 0)
            task.outputs.append(output)
        if inside:
            self._nested.inside(output, inside)
        self._references.give_value(output, status, value, task.spec)
        if task.waiter is not None:
            Resolved.add(self._effects, task)

    def _replayed(self, task: Task, item: StreamItem) -> None:
        """Handle an item that a retry has yielded again. Keep the new value only if the original's node was lost."""
        index, status, value, inside = item
        assert task.outputs is not None
        output = task.outputs[index]
        if _stored_on(output) in self._gone.get(task.seq, ()):
            replacement = Entry(task.seq, index, status, value)
            if inside:
                self._nested.inside(replacement, inside)
            self._locations.replace(output, replacement)
        elif status == STORED:
            self._references.free_segment(value)
        self._notify_waiters(task.seq, index, replayed=True)

    def _notify_waiters(self, seq: int, index: int, *, replayed: bool) -> None:
        for callback in self._missed.pop((seq, index), ()):
            self._timers.set(0.0, lambda now, callback=callback: callback(replayed, now))  # type: ignore[misc]

    def await_item(self, item: Entry, location: Location, now: float, callback: ReplayCallback) -> bool:
        """Call `callback` when a retry yields a lost stream item again. Return False if no retry will yield it."""
        task = self._open.get(item.seq)
        if task is None:
            return False
        if task.state is LEASED and not (task.attempt and self._seen.get(item.seq, 0) <= item.index):
            assert task.thief is not None
            node, attempt = node_of(location), task.attempt
            if task.thief.peer and task.thief.peer[:NODE_ID_BYTES] != node:
                return False

            def expire(then: float) -> None:
                del then
                if task.state is LEASED and task.attempt == attempt:
                    self._notify_waiters(item.seq, item.index, replayed=False)

            self._timers.set(now + REPLAY_WAIT_S, expire)
        self._missed.setdefault((item.seq, item.index), []).append(callback)
        return True

    def task_resolved(self, task: Task) -> None:
        """Drop the stream state of a resolved task.

        Callbacks that are still waiting for a lost item are told that the item was not yielded again.
        """
        self._open.pop(task.seq, None)
        self._replays.pop(task.seq, None)
        self._taken.pop(task.seq, None)
        self._seen.pop(task.seq, None)
        self._gone.pop(task.seq, None)
        for seq, index in [(seq, index) for seq, index in self._missed if seq == task.seq]:
            self._notify_waiters(seq, index, replayed=False)

    def node_gone(self, node: NodeID) -> None:
        """Record which streams had items on a lost node. Call this before the node's tasks are retried."""
        for task in self._open.values():
            if any(_stored_on(output) == node for output in task.outputs or ()):
                self._gone.setdefault(task.seq, {})[node] = True

    def _begun(self, task: Task) -> None:
        """Tell the worker how many items the reader has consumed. Called on the first item of each attempt."""
        if is_abandoned(task):
            self._send_consumed(task, ABANDONED)
        elif task.seq in self._taken:
            self._send_consumed(task, self._taken[task.seq])

    def _send_consumed(self, task: Task, count: int) -> None:
        # `peer` is empty if the actor's worker has died and the actor's new state has not been reported yet.
        if task.state is LEASED and task.thief is not None and task.thief.peer:
            self._effects.append(Send(task.thief.peer, Consumed(task.seq, count)))

    def consumed(self, task: Task, count: int) -> None:
        """Record that the reader has consumed `count` items in total, so that a paused generator can continue."""
        if task.status == PENDING and task.spec.options.get("backpressure"):
            self._taken[task.seq] = count
            self._send_consumed(task, count)

    def abandon(self, task: Task, taken: int) -> None:
        """Free the unread items of a stream whose reader is gone, and tell the worker to stop the generator."""
        task.refs = 0
        assert task.outputs is not None
        for output in task.outputs[taken:]:
            self._references.drop(output)
        self._send_consumed(task, ABANDONED)


def _stored_on(output: Entry) -> NodeID | None:
    """Return the node that stores an item, or None if the item is not in the object store."""
    return node_of(output.value) if output.status == STORED and output.value else None


def is_abandoned(task: Task) -> bool:
    """Return whether a stream has lost its reader. Always False for an actor creation task, which has no reader."""
    return not task.refs and task.spec.num_returns < 0 and type(task) is not Creation
