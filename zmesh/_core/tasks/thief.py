"""The worker's side of work stealing: what this worker runs next, and when it sends its results.

A worker is attached to one task owner, its *victim*, at a time: FREE -> ATTACHED -> CLOSING -> FREE. Tasks that cannot
start soon are returned to the owner, so that no task waits behind a long-running task. This module handles task records
in their wire format, and never runs or unpickles them.
"""

from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from math import inf
from typing import Any, ClassVar

from zmesh._core.effects import Connect, Disconnect, Effect, Interrupt, Send
from zmesh._core.records import NOT_STARTED, Handles
from zmesh._core.store.pulls import Pulls
from zmesh._core.tasks.execution import Arguments, Running, WorkSpec
from zmesh._core.tasks.outbox import STALL_S, Outbox
from zmesh._wire.ids import NODE_ID_BYTES, PeerID
from zmesh._wire.messages import (
    CANCELLED,
    ERROR,
    ITEM,
    LOST,
    Attach,
    Blocked,
    Cancel,
    Detach,
    GiveBack,
    HostFailure,
    Key,
    Shape,
    Steal,
    TaskRecord,
    Unblocked,
    Unsteal,
    Unstolen,
    Work,
    WorkerFree,
    attempt_of,
    seq_of,
    spec_index_of,
)
from zmesh._wire.messages.actors import BecomeActor

# Seconds of work to prefetch. This covers two round trips on a busy host. It is also small enough that few tasks have
# to be returned when a task runs for a long time.
CREDIT_S = 0.005
# Seconds of work to prefetch from a task owner on another host; covers the round trips of a LAN and a busy relay.
REMOTE_CREDIT_S = 0.05
# The maximum time that a remote owner's tasks stay queued behind a running task, even if the running task normally
# takes this long.
REMOTE_STALL_MAX_S = 5.0
# A worker that is detached from a task owner before running any task may still start one task within this many seconds.
# After that time, the node may already have given the worker's resources to another worker.
RUN_FIRST_S = 0.5
PREFETCHED_S = 2.0  # a task whose arguments were prefetched waits at least this long behind a running task
LINKS_MAX = 64  # the limit on open connections to task owners; a worker usually serves only a few


class AttachmentState(Enum):
    """The state of a worker's assignment to a task owner."""

    FREE = auto()
    ATTACHED = auto()
    CLOSING = auto()  # detached, but a task is still running or more work may be in flight


FREE, ATTACHED, CLOSING = AttachmentState


class Attachment:
    """A worker's assignment to one task owner, with the tasks received from that owner.

    Args:
        node: PeerID of this host's node.
        keeps: Returns the keys of an owner's arguments that this worker still uses. The keys are sent in Done.kept.
        pulls: Manages local copies of remote objects.
        watched: Returns the task owners to which the link must stay open.
        unconfirmed: See WorkerExit. An owner is removed once the worker cannot become free before it has all results.
    """

    def __init__(
        self,
        node: PeerID,
        effects: list[Effect],
        *,
        keeps: Callable[[PeerID], list[Key]],
        watched: Callable[[], list[PeerID]],
        pulls: Pulls,
        unconfirmed: dict[PeerID, None],
    ) -> None:
        self._node = node
        self._effects = effects
        self._watched = watched
        self._unconfirmed = unconfirmed
        self.state = FREE
        self.victim: PeerID = b""
        self.epoch = 0
        self.shape: Shape = {}
        self.job: PeerID = b""
        self.running: Running | None = None
        self.blocked = False
        self._has_run = False  # whether a task has started since the worker was assigned to this owner
        self._keep_first_until = -inf
        self._stalled = False  # whether the running task is slow; if so, new tasks are returned to their owner at once
        self._withdrawn = False  # whether the task owner has confirmed that it will send no more tasks
        self.victim_dead = False  # whether the task owner has died, in which case results are discarded
        self._specs: dict[int, WorkSpec] = {}
        self._digests: dict[bytes, int] = {}  # {function digest: the number of function specs that use it}
        # The functions that have run since results were last sent, by function spec index.
        self._ran: dict[int, WorkSpec] = {}
        self._forgotten: list[WorkSpec] = []  # functions that the task owner no longer references
        self._queue: deque[TaskRecord] = deque()  # tasks that have not started, in arrival order
        self._outbox = Outbox(effects, keeps)
        self._links: dict[PeerID, bool] = {}  # the task owners to which a connection is open
        self.arguments = Arguments(pulls)
        self.is_loaded: Callable[[bytes], bool] = lambda digest: False  # whether the runtime has cached a function
        self._has_stored_functions = False

    # Messages from the node.

    def attach(self, message: Attach) -> None:
        """Start requesting tasks from the owner to which the node has assigned this worker."""
        self._become_free()  # if the previous owner has returned this worker, the node may send no Detach
        self.state = ATTACHED
        self.victim, self.epoch, self.shape, self.job = message.victim, message.epoch, message.shape, message.job
        self._withdrawn = self.victim_dead = self._has_run = False
        is_remote = message.victim[:NODE_ID_BYTES] != self._node[:NODE_ID_BYTES]
        if not is_remote and message.victim not in self._links:
            self._link(message.victim)
        credit_s = REMOTE_CREDIT_S if is_remote else CREDIT_S
        self._effects.append(Send(message.victim, Steal(message.epoch, message.shape, credit_s)))
        if self.blocked:  # it has reached `max_calls`, and stays only for its own tasks and objects
            self._effects.append(Send(self._node, Blocked()))

    def _link(self, victim: PeerID) -> None:
        """Connect to a task owner.

        The connection is kept open, because messages on a new connection could overtake messages on the old connection.
        """
        if len(self._links) >= LINKS_MAX:
            watched = self._watched()
            idle = [peer for peer in self._links if peer not in watched]
            for peer in idle[:1]:
                self._unlink(peer)
        self._links[victim] = True
        self._effects.append(Connect(victim))

    def _unlink(self, victim: PeerID) -> None:
        self._unconfirmed.pop(victim, None)  # it can no longer be asked
        if self._links.pop(victim, False):
            self._effects.append(Disconnect(victim))

    def detach(self, message: Detach, now: float) -> None:
        """Detach from the task owner as soon as none of the owner's tasks is running here."""
        if message.dead:
            self._unlink(message.victim)
        if self.state is FREE or message.epoch != self.epoch:
            return  # the node sent this Detach before it learned that this worker had already detached
        if message.returned:
            self._unconfirmed.pop(self.victim, None)
            self._become_free()
        elif message.dead:
            self.arguments.forget(self.victim, self._queue)
            self._queue.clear()
            self._outbox.forget(self.victim)
            self._withdrawn = self.victim_dead = True
            if self.running is not None:
                # Stop a running stream, which would otherwise wait for its dead reader forever.
                self.running.stopped = CANCELLED
            self.state = CLOSING
        elif self.state is ATTACHED:
            self.state = CLOSING
            self._keep_first_until = now + RUN_FIRST_S if message.run_first else -inf
            self._give_back_closing(now)
            self.flush()
            self._unconfirmed.pop(self.victim, None)
            self._effects.append(Send(self.victim, Unsteal(self.epoch)))
        self._leave()

    def _give_back_closing(self, now: float) -> None:
        """Return the queued tasks to their owner.

        A worker that has not run any task for this owner keeps the first task, under two conditions. The node's Detach
        message must have allowed this less than RUN_FIRST_S seconds ago, and the task must have no remote arguments.
        """
        records = list(self._queue)
        may_keep = records and not self._has_run and now < self._keep_first_until
        self._return(records[1:] if may_keep and not self.arguments.awaits(self.victim, records[0]) else records)

    def _leave(self) -> None:
        if self.state is not CLOSING or self.running is not None or self._queue or not self._withdrawn:
            return
        self._become_free()
        self._effects.append(Send(self._node, WorkerFree(self.epoch)))

    def _become_free(self) -> None:
        assert self.running is None
        assert not self._queue
        assert not self._outbox.due
        self.state = FREE
        self.victim = b""
        self._specs, self._digests, self._ran = {}, {}, {}

    # Messages from the task owner.

    def work(self, peer: PeerID, message: Work, now: float) -> None:
        """Queue the tasks that the owner sent, or send them back if they cannot start soon."""
        if peer != self.victim:
            return
        unused = []
        for record in message.specs:
            match record:
                case (index,):
                    unused.append(index)
                case (index, base_index, name):
                    self._learn(self._specs[base_index].renamed(index, name))
                case _:
                    self._learn(WorkSpec(record))
        if unused:
            self._forget(unused)
        self._queue.extend(message.tasks)
        self.arguments.fetch(peer, message.tasks)
        if self._has_stored_functions:
            self._fetch_functions(message.tasks)
        if message.recall:
            self._return([record for record in self._queue if seq_of(record) in message.recall], recalled=True)
            self._leave()
        if self.blocked or self.victim_dead:
            self.give_back()
        elif self.state is CLOSING:
            self._give_back_closing(now)
        elif self._stalled:
            self._give_back_stalled()

    def _fetch_functions(self, records: list[TaskRecord]) -> None:
        """Let tasks wait for stored functions as for arguments, so that the transfer does not count as run time."""
        for record in records:
            spec = self._specs[spec_index_of(record)]
            if type(spec.blob) is not bytes and not self.is_loaded(spec.digest):
                self.arguments.fetch_function(self.victim, seq_of(record), spec)

    def _learn(self, spec: WorkSpec) -> None:
        if type(spec.blob) is not bytes:
            self._has_stored_functions = True
        self._specs[spec.index] = spec
        self._digests[spec.digest] = self._digests.get(spec.digest, 0) + 1

    def _forget(self, indexes: list[int]) -> None:
        """Drop the functions that the task owner no longer references.

        A function is kept if a queued task still needs it, which happens if the owner has abandoned that task.
        """
        needed = dict.fromkeys(map(spec_index_of, self._queue))
        for index in indexes:
            if index in needed or index not in self._specs:
                continue
            gone = self._specs.pop(index)
            self._digests[gone.digest] -= 1
            if not self._digests[gone.digest]:
                del self._digests[gone.digest]
                self._forgotten.append(gone)

    def digests(self) -> dict[bytes, None]:
        """Return the digests of the functions that the current task owner has sent and still uses."""
        return dict.fromkeys(self._digests)

    def take_forgotten(self) -> list[WorkSpec]:
        """Return the functions that the task owner has dropped since the last call."""
        gone, self._forgotten = self._forgotten, []
        return gone

    def unstolen(self, peer: PeerID, message: Unstolen) -> None:
        """Handle the owner's confirmation that no more work will follow. The worker is free once its task ends."""
        if peer == self.victim and message.epoch == self.epoch:
            self._withdrawn = True
            self._leave()

    def cancel(self, peer: PeerID, message: Cancel, now: float) -> bool:
        """Drop a queued task or interrupt a running one. Return whether the task was running."""
        if peer != self.victim:
            return False
        running = self.running
        if running is not None and (running.seq, running.attempt) == (message.seq, message.attempt):
            self._effects.append(Interrupt(peer, message.seq, message.attempt))
            return True
        for record in self._queue:
            if seq_of(record) == message.seq:
                self._queue.remove(record)
                self.arguments.forget(peer, [record])
                self._outbox.add(peer, (message.seq, message.attempt, ERROR, NOT_STARTED), 0, now)
                self.flush()
                self._leave()
                break
        return False

    # Methods called by the worker's main loop.

    def next(self, now: float) -> Running | None:
        """Return the next task to run, or None.

        The buffered results are sent first if running the task would delay them for too long.
        """
        record = self.arguments.next_ready(self.victim, self._queue) if self._queue else None
        if record is None:
            if self._outbox.due:
                self.flush()
            return None
        running = Running(self.victim, self._specs, record, now)
        spec = running.spec
        if spec.expected_s is None and self._ran:
            # There is no run time estimate yet. Reuse the previous task's estimate if that task ran the same function
            # with different options.
            last = next(reversed(self._ran.values()))
            spec.expected_s = last.expected_s if last.digest == spec.digest else None
        if self._outbox.due and self._outbox.cannot_wait(spec.expected_s, now):
            self.flush()
        self._has_run = True
        self.running = running
        if self.arguments.awaited:
            self.arguments.localize(running)
        return running

    @property
    def has_queued(self) -> bool:
        """Whether a task waits behind the running one."""
        return bool(self._queue)

    def pulled(self, now: float) -> None:
        """Handle finished transfers: dequeue the tasks whose arguments are lost, and report those tasks as LOST."""
        for record in list(self._queue):
            lost = self.arguments.lost(self.victim, record)
            if lost:
                self._queue.remove(record)
                self.arguments.forget(self.victim, [record])
                self._outbox.add(self.victim, (*attempt_of(record), LOST, lost), 64 * len(lost), now)
                self.flush()

    def finished(self, status: int, value: Any, inside: list[bytes], size: int, now: float) -> None:
        """Record the result of the running task. `size` is the result's encoded size in bytes."""
        running = self.running
        assert running is not None
        self.running = None
        self._stalled = False
        if running.copies:
            self.arguments.drop(running)
        running.spec.ran(now - running.started)
        self._ran[running.spec.index] = running.spec
        if self.victim_dead:
            self._leave()
            return
        result = (running.seq, running.attempt, status, value)
        self._outbox.add(self.victim, (*result, inside) if inside else result, size, now)
        if self.state is CLOSING:
            self.flush()
            self._leave()

    def report_failure(self, reason: str, *, started: bool, is_caught: bool = False) -> None:
        """Tell the owner that the running task is about to fail, possibly because of this host."""
        if self.running is not None and not self.victim_dead:
            self._effects.append(Send(self.victim, HostFailure(self.running.seq, started, reason, is_caught)))

    def item(self, status: int, value: Any, inside: list[bytes], now: float) -> None:
        """Send an item that the running stream has yielded, without buffering it."""
        running = self.running
        assert running is not None
        item = (running.items, status, value, inside)
        running.items += 1
        self._outbox.add(self.victim, (running.seq, running.attempt, ITEM, item), 0, now)
        self.flush()

    def flush(self) -> None:
        """Send the buffered results."""
        if not self._outbox.due:
            return
        timings = [(index, spec.take_mean_s()) for index, spec in self._ran.items()]
        self._ran.clear()
        self._outbox.flush(timings)

    def give_back(self) -> None:
        """Send all unstarted tasks back to their owner, newest first."""
        self._return(list(self._queue))

    def _return(self, records: list[TaskRecord], *, recalled: bool = False) -> None:
        if not records:
            return
        if len(records) == len(self._queue):
            self._queue.clear()
        else:
            for record in records:
                self._queue.remove(record)
        self.arguments.forget(self.victim, records)
        self._effects.append(Send(self.victim, GiveBack([*map(attempt_of, reversed(records))], recalled)))

    def block(self) -> None:
        """Release the running task's resources while it waits for other tasks.

        Send queued tasks back to their owner.
        """
        self.flush()
        self.give_back()
        self.blocked = True  # tasks that arrive from now on are returned to their owner at once
        self._notify_node_and_victim(Blocked())

    def unblock(self) -> None:
        """Report that the blocked task has resumed."""
        if self.blocked:
            self.blocked = False
            self._notify_node_and_victim(Unblocked())

    def _notify_node_and_victim(self, message: Blocked | Unblocked) -> None:
        self._effects.append(Send(self._node, message))
        if self.running is not None and "actor" not in self.running.spec.options and not self.victim_dead:
            self._effects.append(Send(self.victim, message))

    def release_creation_resources(self, lent: Shape) -> None:
        """Return to the node the resources that an actor needed only for its creation."""
        shape = {name: amount - lent.get(name, 0) for name, amount in self.shape.items()}
        self.shape = {name: amount for name, amount in shape.items() if amount > 0}
        self._effects.append(Send(self._node, BecomeActor(lent)))

    def stalled(self, now: float) -> float | None:
        """If the running task is slow, flush the buffered results and send back the tasks queued behind it.

        Returns when to call this method again, if the task has not yet run long enough to count as slow.
        """
        if self.running is None:
            return None
        timeout_s = STALL_S
        # A remote owner deliberately sends tasks early to hide latency, so allow them to wait longer.
        if self.victim[:NODE_ID_BYTES] != self._node[:NODE_ID_BYTES]:
            timeout_s = min(max(STALL_S, 2 * (self.running.spec.expected_s or 0.0)), REMOTE_STALL_MAX_S)
        due = self.running.started + timeout_s
        if now < due:
            return due
        self._stalled = True
        self.flush()
        self._give_back_stalled()
        due = self.running.started + max(PREFETCHED_S, 2 * (self.running.spec.expected_s or 0.0))
        if now >= due:
            self.give_back()
        return due if self._queue else None

    def _give_back_stalled(self) -> None:
        # One task with remote arguments stays for longer, so that its transfer overlaps the running task.
        staying = next((record for record in self._queue if self.arguments.awaits(self.victim, record)), None)
        self._return([record for record in self._queue if record is not staying])

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        self.arguments.check(self.victim, self._queue)
        if self.state is FREE:
            assert not self._queue
            assert not self._outbox.due
            assert self.running is None

    handles: ClassVar[Handles] = {
        Work: lambda self, peer, message, now: self.work(peer, message, now),
    }
