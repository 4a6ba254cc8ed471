"""The owner's side of streams: which items are accepted, the reader's position, and when the generator may stop.

    worker --ITEM 0, 1, ...--> owner: accepts each index once, whichever attempt it comes from
           <--Consumed(n)----- the reader took n: the generator may be so many items ahead of that
           <--Consumed(-1)---- there is no reader left: the generator is closed where it yields next

A retry starts at item 0. It learns at once how far the reader is; otherwise back-pressure would block both. Items whose
bytes were lost with a node come again with the next attempt.
"""

from collections.abc import Callable, Iterable
from typing import Any

from zmesh._core.effects import Effect, Resolved, Send
from zmesh._core.objects.locations import Locations
from zmesh._core.objects.nested_references import NestedReferences
from zmesh._core.objects.references import References
from zmesh._core.records import LEASED, Creation, Entry, Task
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID
from zmesh._wire.messages import ABANDONED, COUNT_MAX, PENDING, STORED, Consumed

REPLAY_WAIT_S = 10.0  # for the news that a node is gone after its bytes cannot be had: longer than its suspicion lasts

Over = Callable[[bool, float], None]  # called with whether an item has another place now, and the time


class OwnedStreams:
    """Streaming tasks and calls of one client."""

    def __init__(
        self, effects: list[Effect], timers: Timers, references: References, nested: NestedReferences, places: Locations
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._references = references
        self._nested = nested
        self._places = places
        self._open: dict[int, Task] = {}  # {seq: unresolved stream}
        self._replays: dict[int, bool] = {}  # {seq of an unresolved stream that repeats a finished one: True}
        self._taken: dict[int, int] = {}  # {seq of an unresolved stream with back-pressure: items its reader took}
        self._seen: dict[int, int] = {}  # {seq of an unresolved stream that was retried: items of this attempt}
        # {seq of an unresolved stream: {member that is gone, with the bytes of some items: True}}
        self._gone: dict[int, dict[NodeID, bool]] = {}
        self._missed: dict[tuple[int, int], list[Over]] = {}  # {(seq, index) of a lost item: callbacks}

    def begin(self, task: Task) -> None:
        """A streaming task was submitted."""
        self._open[task.seq] = task

    def prepare_replay(self, task: Task, count: int, kept: Iterable[int]) -> None:
        """Set up a new task that repeats a finished stream of `count` items. It has no reader to wait for."""
        task.outputs = [Entry(task.seq, index, refs=0) for index in range(count)]
        for index in kept:
            task.outputs[index].refs = 1
        self._replays[task.seq] = True
        self.consumed(task, COUNT_MAX)

    def retried(self, task: Task) -> None:
        """A new attempt of a task, which may be a stream, will begin with item 0."""
        self._seen.pop(task.seq, None)

    def item(self, task: Task, item: Any) -> None:
        """A running stream yielded: [index, status, value, references inside]. The task goes on."""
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
        elif task.seq in self._replays:  # it has more items than the first time, and fails at its end
            output = Entry(task.seq, index, refs=0)
        else:
            assert index == len(task.outputs), "the items of a stream arrive in order"
            output = Entry(task.seq, index, refs=1 if task.refs else 0)  # without the generator, nothing will take it
            task.outputs.append(output)
        if inside:
            self._nested.inside(output, inside)
        self._references.give_value(output, status, value, task.spec)
        if task.waiter is not None:
            Resolved.add(self._effects, task)

    def _replayed(self, task: Task, item: Any) -> None:
        """An item comes once more, by a retry: it is of use if the bytes of the first went with a node."""
        index, status, value, inside = item
        assert task.outputs is not None
        output = task.outputs[index]
        if _node_of(output) in self._gone.get(task.seq, ()):
            made = Entry(task.seq, index, status, value)
            if inside:
                self._nested.inside(made, inside)
            self._places.replace(output, made)
        elif status == STORED:
            self._references.free_segment(value)
        self._tell_missed(task.seq, index, made=True)

    def _tell_missed(self, seq: int, index: int, *, made: bool) -> None:
        for over in self._missed.pop((seq, index), ()):
            self._timers.set(0.0, lambda now, over=over: over(made, now))  # type: ignore[misc]  # `over` is bound

    def await_item(self, item: Entry, place: Any, now: float, over: Over) -> bool:
        """Wait until a lost item is yielded again; False, and nothing else, if it will not be."""
        task = self._open.get(item.seq)
        if task is None:
            return False
        if task.state == LEASED and not (task.attempt and self._seen.get(item.seq, 0) <= item.index):
            assert task.thief is not None
            node, attempt = place[2][:NODE_ID_BYTES], task.attempt
            if task.thief.peer and task.thief.peer[:NODE_ID_BYTES] != node:
                return False

            def expire(then: float) -> None:
                del then
                if task.state == LEASED and task.attempt == attempt:
                    self._tell_missed(item.seq, item.index, made=False)

            self._timers.set(now + REPLAY_WAIT_S, expire)
        self._missed.setdefault((item.seq, item.index), []).append(over)
        return True

    def over(self, task: Task) -> None:
        """A task, which may be a stream, is resolved: lost items that it has not yielded again never come."""
        self._open.pop(task.seq, None)
        self._replays.pop(task.seq, None)
        self._taken.pop(task.seq, None)
        self._seen.pop(task.seq, None)
        self._gone.pop(task.seq, None)
        for seq, index in [key for key in self._missed if key[0] == task.seq]:
            self._tell_missed(seq, index, made=False)

    def node_gone(self, node: NodeID) -> None:
        """A member is gone, with the bytes that lay there. Call this before its tasks are retried."""
        for task in self._open.values():
            if any(_node_of(output) == node for output in task.outputs or ()):
                self._gone.setdefault(task.seq, {})[node] = True

    def _begun(self, task: Task) -> None:
        """An attempt has yielded for the first time: tell it how far the reader is, as earlier ones were."""
        if is_abandoned(task):
            self._tell(task, ABANDONED)
        elif task.seq in self._taken:
            self._tell(task, self._taken[task.seq])

    def _tell(self, task: Task, count: int) -> None:
        # An actor has no peer between its death and the news of it.
        if task.state == LEASED and task.thief is not None and task.thief.peer:
            self._effects.append(Send(task.thief.peer, Consumed(task.seq, count)))

    def consumed(self, task: Task, count: int) -> None:
        """The reader took `count` items of a stream in all; the generator may run ahead of that again."""
        if task.status == PENDING and task.spec.options.get("backpressure"):
            self._taken[task.seq] = count
            self._tell(task, count)

    def abandon(self, task: Task, taken: int) -> None:
        """The reader of a stream is gone: free the items it did not take, and have the generator stop."""
        task.refs = 0
        assert task.outputs is not None
        for output in task.outputs[taken:]:
            self._references.drop(output)
        self._tell(task, ABANDONED)


def _node_of(output: Entry) -> NodeID | None:
    """Return the node on which the bytes of an item lie, None if it has none."""
    node: NodeID | None = output.value[2][:NODE_ID_BYTES] if output.status == STORED and output.value else None
    return node


def is_abandoned(task: Task) -> bool:
    """Whether a stream has no reader any longer. An actor's creation never had one."""
    return not task.refs and task.spec.num_returns < 0 and type(task) is not Creation
