"""Handles workers' replies about the tasks that were sent to them, and the death of a worker or its node."""

from collections.abc import Callable
from typing import ClassVar

from zmesh._core.actors.caller import ActorCalls
from zmesh._core.effects import Disconnect, Effect, Send, SendByNode
from zmesh._core.host_names import host_name
from zmesh._core.objects.nested_references import NestedReferences
from zmesh._core.objects.references import References
from zmesh._core.records import QUEUED, Creation, Entry, ExitStatus, Handles, Specs, Task
from zmesh._core.shapes import shape_key
from zmesh._core.tasks.host_failures import HostFailures
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.lineage import Lineage
from zmesh._core.tasks.queues import CLOSING, TaskQueue, Thief
from zmesh._core.tasks.victim import Victim
from zmesh._core.timers import Timers
from zmesh._wire.errors import own_error
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, home_of
from zmesh._wire.messages import (
    CALLS_SETTLED,
    END,
    ERROR,
    FAILED,
    INLINE,
    ITEM,
    KILL_OOM,
    KILL_TIMEOUT,
    LOST,
    MANY,
    RESULT_FIELDS,
    RETRYABLE,
    STORED,
    Bandwidth,
    Blocked,
    Done,
    GiveBack,
    HostFailure,
    InputChanged,
    Result,
    Steal,
    Unblocked,
    Unsteal,
    Unstolen,
    WorkerDied,
    unpack_result,
)
from zmesh._wire.messages.actors import CallsPaused
from zmesh._wire.messages.store import SegmentsInUse

LISTED_MAX = 100_000  # the most segments in SegmentsInUse. With more, the message is not sent, and none is freed
DRAIN_S = 0.05  # how long to wait for messages that a worker sent just before it died
# The reasons for a worker's death (WorkerDied.reason) that may be the fault of its host, each with a description.
_HOST_CAUSES = {"": "", KILL_OOM: "it ran out of memory", KILL_TIMEOUT: "it exceeded its timeout"}


class TaskLeases:
    """Tracks the tasks that one client has sent to workers.

    Args:
        push: Called with (task, now, front) to queue a task.
        describe_status: turns a waitpid status into (exit code, signal name, text).
    """

    def __init__(
        self,
        effects: list[Effect],
        timers: Timers,
        *,
        specs: Specs,
        victim: Victim,
        tasks: OwnedTasks,
        actors: ActorCalls,
        references: References,
        nested: NestedReferences,
        lineage: Lineage,
        host_failures: HostFailures,
        push: Callable[[Task, float, bool], None],
        describe_status: Callable[[int], ExitStatus],
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._specs = specs
        self._victim = victim
        self._tasks = tasks
        self._actors = actors
        self._references = references
        self._nested = nested
        self._lineage = lineage
        self._host_failures = host_failures
        self._push = push
        self._describe_status = describe_status
        # For each worker that has just crashed, the other workers on the same host that have asked for tasks since the
        # crash. These requests are delayed until the crash has been recorded as a host failure. Otherwise a broken host
        # would fail many more tasks during the DRAIN_S delay.
        self._crashed: dict[PeerID, list[Thief]] = {}

    # Messages from workers.

    def steal(self, peer: PeerID, message: Steal, now: float) -> None:
        """Handle a worker's request for tasks of a resource shape."""
        key = shape_key(message.shape)
        queue = self._victim.queues.get(key)
        if queue is None:
            queue = self._victim.queues[key] = TaskQueue(key, dict(message.shape))
        thief = self._victim.steal(peer, message.epoch, queue, message.credit_s)
        for crashed, replacements in self._crashed.items():
            if crashed[:NODE_ID_BYTES] == peer[:NODE_ID_BYTES]:
                replacements.append(thief)
                return
        self._victim.refill(thief, now)

    def done(self, peer: PeerID, message: Done, now: float) -> None:
        """Handle a batch of results from a worker. This is the hot path."""
        if message.kept:
            self._nested.kept(peer, message.kept, self._needed_by)
        if peer in self._actors.serving and self._actors.done(peer, message.results, now):
            return
        victim, tasks = self._victim, self._tasks
        thief = victim.thieves.get(peer)
        if thief is None:
            for result in message.results:
                tasks.late(peer, result, now)
            return
        leased = thief.leased
        victim.timed(self._specs, message.timings)
        victim.compare_hosts(thief, self._specs, message, now)
        victim.answered(thief, message, now)
        if victim.host_filter is not None or thief.failures:
            self._record_successes(thief, message, now)
        for result in message.results:
            seq, _, status, value = result[:RESULT_FIELDS]
            task = leased.get(seq)
            if task is None:
                tasks.late(peer, result, now)
            elif status == INLINE and len(result) == RESULT_FIELDS and not task.attempt:
                victim.returned(thief, task, now)
                tasks.resolve(task, INLINE, value)
                if tasks.dependents:
                    victim.prefer(thief, task)
                    tasks.entry_resolved(task, now)
            elif status == ITEM:
                tasks.streams.item(task, value)
                self._nested.take(peer, result)
                if type(task) is Creation:
                    victim.became_actor(thief, now)
                    self._actors.ready(task, peer, now)
            elif status == LOST:
                victim.returned(thief, task)
                self._lineage.starved(task, value, now)
            elif status in (FAILED, RETRYABLE):
                self._raised(thief, task, result, now)
            else:
                victim.returned(thief, task, now)
                if tasks.dependents:
                    victim.prefer(thief, task)
                tasks.outcome(task, result, now)
                if status == STORED:
                    victim.stored_result(thief, task, now)
                self._nested.take(peer, result)
        victim.refill(thief, now)
        if thief.state is CLOSING and not leased:
            victim.thief_gone(thief, now)

    def _record_successes(self, thief: Thief, message: Done, now: float) -> None:
        for seq, _, status, _, _ in map(unpack_result, message.results):
            task = thief.leased.get(seq)
            has_returned = status in (INLINE, STORED, MANY, END) or (status, type(task)) == (ITEM, Creation)
            if task is not None and has_returned and thief.failures.pop(seq, None) is None:
                self._host_failures.succeeded(task, thief.peer[:NODE_ID_BYTES], now)

    def _host_failure(self, peer: PeerID, message: HostFailure, now: float) -> None:
        thief = self._victim.thieves.get(peer)
        if thief is not None and message.seq in thief.leased:
            thief.failures[message.seq] = message
            if message.is_caught:
                self._host_failures.caught(thief.leased[message.seq], thief.host, message.reason, now)

    def _raised(self, thief: Thief, task: Task, result: Result, now: float) -> None:
        """Handle a task's exception. A task that failed before starting may still load successfully on another host."""
        report, host = thief.failures.pop(task.seq, None), thief.peer[:NODE_ID_BYTES]
        _, _, status, error, _ = unpack_result(result)
        is_retryable = status == RETRYABLE
        self._victim.returned(thief, task)
        if report is not None and not report.started:
            if self._host_failures.not_started(task, host, report.reason, now):
                self._queue_again(task, now)
                return
        elif report is not None or is_retryable:
            reason = "it raised an exception" if report is None else report.reason
            self._host_failures.failed(task, host, reason, self._tasks.retries_left(task) if is_retryable else 0, now)
        elif len(self._victim.totals) > 1 and type(task) is Task and (reason := own_error(error)):
            self._host_failures.raised(task, host, reason, now)
        self._tasks.outcome(task, result, now)
        self._nested.take(thief.peer, result)

    def _needed_by(self, peer: PeerID) -> list[Entry]:
        """Return the objects needed by the unfinished tasks and calls that were sent to a process."""
        thief, actor = self._victim.thieves.get(peer), self._actors.serving.get(peer)
        in_flight: list[Task] = [*thief.leased.values()] if thief is not None else []
        in_flight += actor.sent.values() if actor is not None else ()
        inputs = [task.inputs for task in in_flight if task.inputs is not None]
        return [entry for task_inputs in inputs for entry in (*task_inputs.deps, *task_inputs.held)]

    def give_back(self, peer: PeerID, message: GiveBack, now: float) -> None:
        """Requeue the tasks that a worker has returned without starting them."""
        thief = self._victim.thieves.get(peer)
        if thief is None:
            return
        tasks = [thief.leased[seq] for seq, _ in message.tasks if seq in thief.leased]
        self._victim.gave_back(thief, tasks, now, was_recalled=message.recalled)
        self._requeue(thief, tasks, now)
        if thief.state is CLOSING and not thief.leased:
            self._victim.thief_gone(thief, now)  # the worker withdrew its request while these tasks were in transit
        elif message.recalled and not thief.leased:
            self._victim.refill(thief, now)
        self._victim.serve(now, thief.queue)

    def _requeue(self, thief: Thief, tasks: list[Task], now: float) -> None:
        """Move a worker's unstarted tasks back to the front of the queue, in their original order."""
        for task in sorted(tasks, key=lambda task: task.seq, reverse=True):
            self._victim.returned(thief, task)
            self._queue_again(task, now)

    def _queue_again(self, task: Task, now: float) -> None:
        if task.timer:
            self._timers.cancel(task.timer)
            task.timer = 0
        if task.cancelled:
            task.state = QUEUED  # the task never started, so there is nothing to interrupt
            self._tasks.resolve(task, ERROR, ("TaskCancelledError", f"{task.spec.name} was cancelled", {}))
            self._tasks.announce(task, now)
        else:
            self._push(task, now, True)

    def unsteal(self, peer: PeerID, message: Unsteal, now: float) -> None:
        """Handle a worker's withdrawal of its request for tasks."""
        thief = self._victim.thieves.get(peer)
        if thief is not None and thief.epoch == message.epoch:
            thief.enter(CLOSING)
            if not thief.leased:
                self._victim.thief_gone(thief, now)
        self._effects.append(Send(peer, Unstolen(message.epoch)))

    # Worker and node deaths.

    def _input_changed(self, peer: PeerID, message: InputChanged, now: float) -> None:
        """Keep a task from running again, unless its retries are unlimited. Its parent would submit it again too."""
        thief = self._victim.thieves.get(message.worker)
        task = thief.leased.get(message.seq) if thief is not None else None
        if task is None or type(task) is Creation or task.changed_input or task.spec.max_retries < 0:
            return
        task.changed_input = message.path
        if task.parent is not None:
            owner, seq = task.parent
            report = InputChanged(owner, self._references.me, seq, message.path)
            self._effects.append(Send(self._references.node, report))

    def worker_died(self, peer: PeerID, message: WorkerDied, now: float) -> None:
        """Handle a worker's death. First wait DRAIN_S seconds for results that are still in transit.

        The task that was running counts as a failed attempt. The worker's other tasks are requeued.
        """
        del peer
        thief = self._victim.thieves.get(message.worker)
        if thief is not None:
            thief.enter(CLOSING)
            if type(thief.leased.get(message.seq)) is Task and not message.over and len(self._victim.totals) > 1:
                self._crashed.setdefault(message.worker, [])
        _, _, description = self._describe_status(message.status)
        how = message.detail or description
        self._actors.dying(message.worker, how, message.call if message.caller == self._references.me else 0)
        self._timers.set(now + DRAIN_S, lambda then: self._drained(message, then))

    def _drained(self, message: WorkerDied, now: float) -> None:
        """Finish handling a worker's death, once DRAIN_S has passed."""
        self._settle_death(message, now)
        for thief in self._crashed.pop(message.worker, ()):
            self._victim.refill(thief, now)
        if message.has_segments and len(used := self._references.catalog.segments_of(message.worker)) <= LISTED_MAX:
            node, reply = home_of(message.worker), SegmentsInUse(message.worker, used)
            self._effects.append(Send(node, reply) if node == self._references.node else SendByNode(node, reply))

    def _settle_death(self, message: WorkerDied, now: float) -> None:
        self._references.readers_died(message.worker)
        self._nested.victim_died(message.worker)
        self._nested.death_handled(message.worker)
        # Close the connection on which replies were sent to the dead worker.
        self._effects.append(Disconnect(message.worker))
        thief = self._victim.thieves.get(message.worker)
        if thief is None:
            if message.call == CALLS_SETTLED:  # take the unanswered calls back, as calls that have not started
                ActorCalls.handles[CallsPaused](self._actors, message.worker, CallsPaused([]), now)
            self._actors.lost(message.worker)
            return
        charged = thief.leased.get(message.seq) if message.owner == self._references.me else None
        if type(charged) is Creation and message.over and charged.outputs:
            # The actor has exited normally, but the message that says so was lost with the worker.
            self._victim.returned(thief, charged)
            self._tasks.resolve(charged, INLINE, None)
            charged = None
        elif message.over and charged is not None and charged.spec.max_retries and not charged.cancelled:
            charged = None  # the task finished and only the result is lost, so the rerun does not use up a retry
        is_ending = self._tasks.is_ending
        failed = [task for task in thief.leased.values() if task is charged or task.changed_input or is_ending]
        self._requeue(thief, [task for task in thief.leased.values() if task not in failed], now)
        for task in failed:
            self._fail_attempt(thief, task, message, now, was_running=task is charged)
        self._victim.thief_gone(thief, now)
        self._victim.serve(now)

    def _fail_attempt(self, thief: Thief, task: Task, message: WorkerDied, now: float, *, was_running: bool) -> None:
        """Retry or fail a task whose worker has died, and hold that against the host if it may be the cause."""
        self._victim.returned(thief, task)
        exit_status = self._describe_status(message.status)
        _, _, how = exit_status
        has_served = type(task) is Creation and task.actor.peer
        may_blame_host = was_running and message.reason in _HOST_CAUSES and not task.cancelled
        if may_blame_host and (task.attempt or not has_served):
            host, reason = message.worker[:NODE_ID_BYTES], _HOST_CAUSES[message.reason] or f"its worker {how}"
            retries = 0 if task.changed_input else self._tasks.retries_left(task)
            self._host_failures.failed(task, host, reason, retries, now, blames_host=not has_served)
        self._tasks.worker_died(
            task,
            message.pid,
            exit_status,
            message.reason,
            message.tail,
            now,
            detail=message.detail,
            host=host_name(thief.host),
        )

    def node_gone(self, node: NodeID, why: str, now: float) -> None:
        """Retry the tasks that were sent to a dead node's workers. It is not known which tasks had started."""
        self._victim.placement.transfers.node_gone(node)
        self._victim.speeds.node_gone(node)
        gone = [thief for thief in self._victim.thieves.values() if thief.host == node]
        for thief in gone:
            thief.enter(CLOSING)
        for thief in gone:
            self._nested.victim_died(thief.peer)
            # The first task sent to the worker was probably running, and may have killed the host, so only that task
            # uses up a retry.
            started = next(iter(thief.leased.values()), None)
            failed = [task for task in thief.leased.values() if task is started or task.changed_input]
            self._requeue(thief, [task for task in thief.leased.values() if task not in failed], now)
            for task in failed:
                self._victim.returned(thief, task)
                self._tasks.node_died(task, node, why, now)
            self._victim.thief_gone(thief, now)

    handles: ClassVar[Handles] = {
        Done: done,
        Blocked: lambda self, peer, message, now: self._victim.blocked(peer, True, now),
        Unblocked: lambda self, peer, message, now: self._victim.blocked(peer, False, now),
        HostFailure: _host_failure,
        Bandwidth: lambda self, peer, message, now: self._victim.placement.transfers.measured(
            peer[:NODE_ID_BYTES], message.rate, now
        ),
        Steal: steal,
        GiveBack: give_back,
        InputChanged: _input_changed,
        Unsteal: unsteal,
        WorkerDied: worker_died,
    }
