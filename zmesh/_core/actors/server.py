"""The actor's side of calls: which call runs next in this worker, and when results are sent.

Calls start in arrival order. Links are FIFO, so arrival order matches each caller's submission order. Each concurrency
group limits how many of its calls run at once; the default group, "", allows one call unless configured otherwise.
Results are sent when nothing is left to run, or before the oldest result has been buffered for too long.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar

from zmesh._base.bounded import BoundedDict
from zmesh._core.effects import Effect, Interrupt, Send
from zmesh._core.records import NOT_STARTED, Handles, TaskID
from zmesh._core.store.pulls import Pulls
from zmesh._core.tasks.execution import Arguments, Running, WorkSpec
from zmesh._core.tasks.outbox import FLUSH_AGE_S, STALL_S, Outbox
from zmesh._core.timers import Timers
from zmesh._wire.errors import as_started
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID
from zmesh._wire.messages import (
    CANCELLED,
    ERROR,
    ITEM,
    LOST,
    Cancel,
    Key,
    Outcome,
    Result,
    TaskRecord,
    attempt_of,
    seq_of,
    spec_index_of,
)
from zmesh._wire.messages.actors import Call, CallsPaused, Retire

GONE_MAX = 1024  # how many dead callers are remembered, so that their calls still in flight can be ignored


QueuedCall = tuple[PeerID, TaskRecord]  # (caller, call)


class Caller:
    """A process that calls this actor."""

    __slots__ = ("lost", "specs")

    def __init__(self) -> None:
        self.specs: dict[int, WorkSpec] = {}
        # How many of this caller's calls were rejected because their arguments were lost. A Call message with a lower
        # count was sent before the caller learned of a rejection. It is ignored, because the caller will resend its
        # calls.
        self.lost = 0


class ConcurrencyGroup:
    """Calls that share a concurrency limit."""

    __slots__ = ("busy", "limit", "queue")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.busy = 0
        self.queue: deque[QueuedCall] = deque()  # in arrival order


class ActorServer:
    """The incoming calls of one actor. Unused in a worker that is not an actor.

    Args:
        node: PeerID of this host's node.
        keeps: Returns the keys of a caller's arguments that the actor still uses. The keys are sent in Done.kept.
        pulls: Manages local copies of remote objects.
    """

    def __init__(
        self, node: PeerID, effects: list[Effect], *, keeps: Callable[[PeerID], list[Key]], pulls: Pulls
    ) -> None:
        self._node_id = node[:NODE_ID_BYTES]
        self._effects = effects
        self._outbox = Outbox(effects, keeps)
        self.arguments = Arguments(pulls)
        self.groups: dict[str, ConcurrencyGroup] = {}  # empty until the actor has been created
        self.running: dict[TaskID, Running] = {}  # {(caller, seq): call}
        self.may_have_calls = False  # whether any call may be queued; it can be true although none is
        self.retired = False  # whether no handle to the actor remains, in which case it exits once it is idle
        self.failure: Outcome | None = None  # the result of every call, once the actor has ended
        self.is_settled = False  # whether the calls that still start have no effect; see CALLS_SETTLED
        self._callers: dict[PeerID, Caller] = {}
        self._gone: BoundedDict[PeerID, bool] = BoundedDict(GONE_MAX)  # dead callers on this host, oldest first
        self._flush_timer = 0
        # While the actor is paused, the only host whose calls are still served; see `pause`.
        self._only_from: NodeID | None = None

    def open(self, limits: dict[str, int]) -> None:
        """Start accepting calls. `limits` maps each concurrency group to its limit; the default group is ""."""
        self.groups = {name: ConcurrencyGroup(count) for name, count in limits.items()}

    # Messages from callers.

    def called(self, peer: PeerID, message: Call, now: float) -> None:
        """Queue the calls of a caller."""
        if peer in self._gone or not self.groups:
            return
        caller = self._callers.get(peer)
        if caller is None:
            caller = self._callers[peer] = Caller()
        if message.specs:
            self._update_specs(peer, caller, message.specs)
        if message.lost < caller.lost:
            # The caller sent these calls before receiving LOST for an earlier call, and will resend them in order.
            return
        if self.failure is not None:
            for record in message.calls:
                self._add(peer, (*attempt_of(record), *self.failure), 0, now)
            self.flush()
            return
        if self._only_from and not peer.startswith(self._only_from):
            self._give_back(peer)
            return
        self.arguments.fetch(peer, message.calls)
        self.may_have_calls = True
        for record in message.calls:
            name = caller.specs[spec_index_of(record)].options.get("concurrency_group", "")
            group = self.groups.get(name)
            if group is None:
                self.arguments.forget(peer, [record])
                text = f"the actor has no concurrency group {name!r}; it has: {', '.join(filter(None, self.groups))}"
                self._add(peer, (*attempt_of(record), ERROR, ("ConfigError", text, {})), 0, now)
            else:
                group.queue.append((peer, record))

    def pause(self, host: NodeID) -> None:
        """Send all unstarted and future calls back to their callers. Calls from callers on `host` are still served."""
        self._only_from = host
        for peer in self._callers:
            if not peer.startswith(host):
                self._drop_queued(peer)
                self._give_back(peer)

    def _give_back(self, peer: PeerID) -> None:
        self.flush()  # send finished results first, or the caller would treat those calls as unstarted and resend them
        self._effects.append(Send(peer, CallsPaused([seq for caller, seq in self.running if caller == peer])))

    def _update_specs(self, peer: PeerID, caller: Caller, records: list[Any]) -> None:
        """Add new method specs, and drop those that the caller no longer references.

        A spec is kept if a queued call still needs it, which happens if the caller has abandoned that call.
        """
        caller.specs |= {record[0]: WorkSpec(record) for record in records if len(record) > 1}
        if unused := [index for index, *definition in records if not definition]:
            queued = [record for group in self.groups.values() for sender, record in group.queue if sender == peer]
            needed = dict.fromkeys(map(spec_index_of, queued))
            for index in unused:
                if index not in needed:
                    caller.specs.pop(index, None)

    def pulled(self, now: float) -> None:
        """Handle finished transfers: dequeue the calls whose arguments are lost, and report those calls as LOST.

        A serial actor also drops that caller's later calls, to preserve their order. The caller resends them all.
        """
        has_replies = False
        for group in self.groups.values():
            lost = [(entry, lost_arguments) for entry in group.queue if (lost_arguments := self.arguments.lost(*entry))]
            for entry, lost_arguments in lost:
                peer, call = entry
                if entry not in group.queue:
                    continue  # already dropped with an earlier call
                has_replies = True
                self._add(peer, (*attempt_of(call), LOST, lost_arguments), 64 * len(lost_arguments), now)
                returned = [entry]
                if self._ordered:
                    self._callers[peer].lost += 1
                    later = list(group.queue)[group.queue.index(entry) :]
                    returned = [(caller, record) for caller, record in later if caller == peer]
                self.arguments.forget(peer, [record for _, record in returned])
                group.queue = deque(queued for queued in group.queue if queued not in returned)
        if has_replies:
            self.flush()

    @property
    def _ordered(self) -> bool:
        return [group.limit for group in self.groups.values()] == [1]

    def cancel(self, peer: PeerID, message: Cancel, now: float) -> bool:
        """Drop a queued call, or request the interruption of a running one. Return whether the call was found."""
        running = self.running.get((peer, message.seq))
        if running is not None:
            if running.attempt == message.attempt:
                running.cancelled = True
                running.stopped = CANCELLED
                self._effects.append(Interrupt(peer, message.seq, message.attempt))
            return True
        for group in self.groups.values():
            for entry in group.queue:
                caller, record = entry
                if caller == peer and seq_of(record) == message.seq:
                    group.queue.remove(entry)
                    self.arguments.forget(peer, [record])
                    self._add(peer, (message.seq, message.attempt, ERROR, NOT_STARTED), 0, now)
                    self.flush()
                    return True
        return False

    def caller_gone(self, peer: PeerID) -> None:
        """Drop a dead caller's queued calls and buffered results, and stop its streams.

        Only local callers are remembered as dead, because a remote caller may just be partitioned and call again later.
        Remote calls and the notification of the caller's death both pass through the local node, so they arrive in
        order.
        """
        if peer[:NODE_ID_BYTES] == self._node_id:
            self._gone[peer] = True
        self._callers.pop(peer, None)
        self._outbox.forget(peer)
        for running in self.running.values():
            if running.victim == peer:
                running.stopped = CANCELLED
        self._drop_queued(peer)

    def _drop_queued(self, peer: PeerID) -> None:
        for group in self.groups.values():
            self.arguments.forget(peer, [record for caller, record in group.queue if caller == peer])
            group.queue = deque((caller, record) for caller, record in group.queue if caller != peer)

    def unpacks(self, peer: PeerID) -> bool:
        """Return whether a running call of this caller is still deserializing its arguments."""
        return any(running.victim == peer and not running.unpacked for running in self.running.values())

    def retire(self) -> None:
        """Record that no more calls will arrive, and interrupt the running calls that were cancelled.

        Interrupting the cancelled calls is now safe, because no other call can be affected.
        """
        if not self.retired:
            self.retired = True
            cancelled = [running for running in self.running.values() if running.cancelled]
            self._effects += [Interrupt(running.victim, running.seq, running.attempt) for running in cancelled]

    # Methods called by the worker's own loop.

    def next(self, now: float) -> Running | None:
        """Return the next call to start, or None.

        The buffered results are sent first if running the call would delay them for too long.
        """
        queued = False
        for group in self.groups.values():
            if group.queue:
                queued = True
                if group.busy < group.limit:
                    entry = self._next_ready(group) if self.arguments.awaited else group.queue.popleft()
                    if entry is not None:
                        return self._start(group, entry, now)
        self.may_have_calls = queued
        if self._outbox.due:
            self._outbox.flush([])
        return None

    def _next_ready(self, group: ConcurrencyGroup) -> QueuedCall | None:
        """Dequeue the first call whose arguments are local, preserving each caller's order in a serial group."""
        held: dict[PeerID, bool] = {}
        for entry in group.queue:
            peer, record = entry
            if self.arguments.ready(peer, record) and peer not in held:
                if entry is group.queue[0]:
                    return group.queue.popleft()
                group.queue.remove(entry)
                return entry
            if group.limit == 1:
                held[peer] = True
        return None

    def _start(self, group: ConcurrencyGroup, entry: QueuedCall, now: float) -> Running:
        peer, record = entry
        running = Running(peer, self._callers[peer].specs, record, now)
        # A retried call may have caused the previous crash, and another crash would lose the buffered results.
        if self._outbox.due and (running.attempt or self._outbox.cannot_wait(running.spec.expected_s, now)):
            self.flush()
        self.running[peer, running.seq] = running
        group.busy += 1
        if self.arguments.awaited:
            self.arguments.localize(running)
        return running

    def item(self, running: Running, status: int, value: Any, inside: list[bytes], now: float) -> None:
        """Send an item that a streaming call has yielded, without buffering it."""
        if self.failure is not None:
            return  # `end` has already failed the stream
        item = (running.items, status, value, inside)
        running.items += 1
        self._add(running.victim, (running.seq, running.attempt, ITEM, item), 0, now)
        self.flush()

    def finished(self, running: Running, status: int, value: Any, inside: list[bytes], size: int, now: float) -> None:
        """Record the result of a call. `size` is the result's encoded size in bytes."""
        del self.running[running.victim, running.seq]
        self.groups[running.spec.options.get("concurrency_group", "")].busy -= 1
        if running.copies:
            self.arguments.drop(running)
        if self.failure is not None:
            return  # `end` has already failed this call
        running.spec.ran(now - running.started)
        result = (running.seq, running.attempt, status, value)
        self._add(running.victim, (*result, inside) if inside else result, size, now)

    def _add(self, peer: PeerID, result: Result, size: int, now: float) -> None:
        if peer in self._callers:  # otherwise the caller has died in the meantime
            self._outbox.add(peer, result, size, now)

    def flush(self) -> None:
        """Send the buffered results."""
        if self._outbox.due:
            self._outbox.flush([])

    def hold_results(self, following: Running, timers: Timers, now: float) -> bool:
        """In a threaded actor, return whether the buffered results may be delayed until the next call finishes.

        The delay is allowed if the next call's method has returned quickly so far. If the call turns out to be slow, a
        timer sends the results.
        """
        if not self._outbox.due or self._outbox.cannot_wait(following.spec.expected_s, now):
            return False
        if not self._flush_timer:
            self._flush_timer = timers.set(now + FLUSH_AGE_S, self._flush_held)
        return True

    def _flush_held(self, now: float) -> None:
        self._flush_timer = 0
        self.flush()

    def stalled(self, now: float) -> float | None:
        """Flush the buffered results if a call has been running for STALL_S.

        Returns when to call this method again, if results are waiting and no call has run that long yet.
        """
        if not self._outbox.due or not self.running:
            return None
        due = min(running.started for running in self.running.values()) + STALL_S
        if now < due:
            return due
        self.flush()
        return None

    def taken(self, peer: PeerID, seq: int, count: int) -> bool:
        """Record that a stream's reader has consumed `count` items. Return whether that call is running here."""
        running = self.running.get((peer, seq))
        if running is not None:
            running.consumed(count)
        return running is not None

    def waits(self, peer: PeerID, seq: int) -> bool:
        """Return whether a call is queued in a concurrency group that is at its limit."""
        full = [group for group in self.groups.values() if group.busy >= group.limit]
        return any((sender, seq_of(record)) == (peer, seq) for group in full for sender, record in group.queue)

    @property
    def idle(self) -> bool:
        """Whether no call is running or queued."""
        return not self.running and not any(group.queue for group in self.groups.values())

    @property
    def can_exit(self) -> bool:
        """Whether the actor has no handles left and is idle, and so can exit."""
        return self.retired and self.idle

    def end(self, failure: Outcome, now: float) -> None:
        """Fail all running, queued and future calls, because the actor is exiting."""
        self.failure = failure
        interrupted = failure if self.is_settled else as_started(failure)
        for running in self.running.values():
            running.stopped = CANCELLED
            self._add(running.victim, (running.seq, running.attempt, *interrupted), 0, now)
        for group in self.groups.values():
            for peer, record in group.queue:
                self.arguments.forget(peer, [record])
                self._add(peer, (*attempt_of(record), *failure), 0, now)
            group.queue.clear()
        self.flush()

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        assert sum(group.busy for group in self.groups.values()) == len(self.running)
        assert all(group.busy <= group.limit for group in self.groups.values())
        assert all(peer in self._callers for peer in self._outbox.due)
        assert self.may_have_calls or not any(group.queue for group in self.groups.values())

    handles: ClassVar[Handles] = {Call: called, Retire: lambda self, peer, message, now: self.retire()}
