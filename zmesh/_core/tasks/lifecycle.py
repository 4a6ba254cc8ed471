"""The lifecycle of the tasks that this process owns: submission, retries, timeouts, cancellation and the result.

    WAITING --inputs ready--> QUEUED --sent--> LEASED --result, error, cancel--> RESOLVED
                                 ^------------- given back, retried ----'

A success of any attempt resolves an unresolved task, but a failure counts only if it comes from the current attempt. A
task that a worker returns unstarted has not used an attempt. _core/tasks/victim.py assigns tasks to workers, and
_core/objects/references.py decides how long results are kept.
"""

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Any, Protocol

from zmesh._core.effects import Effect, Resolved, Send
from zmesh._core.host_names import WAS_OFFLINE, node_text
from zmesh._core.objects.locations import Locations
from zmesh._core.objects.nested_references import NestedReferences
from zmesh._core.objects.references import References
from zmesh._core.records import (
    IS_UNLISTED,
    LEASED,
    NOT_STARTED,
    QUEUED,
    RESOLVED,
    WAITING,
    Entry,
    ExitStatus,
    Inputs,
    Spec,
    Task,
    TaskID,
)
from zmesh._core.tasks.streams import OwnedStreams, is_abandoned
from zmesh._core.tasks.unhandled_errors import UnhandledErrors
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages import (
    CANCELLED,
    END,
    ERROR,
    FAILED,
    FAILURE_STATUSES,
    INLINE,
    MANY,
    PENDING,
    RETRYABLE,
    STORED,
    Cancel,
    Kill,
    Outcome,
    Result,
    ReturnValue,
    unpack_result,
)
from zmesh._wire.messages.nodes import (
    IT_LEFT,
    KILL_CANCELLED,
    KILL_GROUP_REMOVED,
    KILL_JOB_ENDED,
    KILL_OOM,
    KILL_TIMEOUT,
)

# A task fails if its inputs are lost this many times before it can start, since the hosts are then probably faulty.
STARVED_MAX = 16

# Gets a task, its system error or else None, and the input from which it has that error, if any.
FailureCallback = Callable[[Task, Any, Entry | None], None]


class TaskOwner(Protocol):
    """What OwnedTasks needs from the other components of its client."""

    def queue_task(self, task: Task, now: float, front: bool) -> None:
        """Queue a task or call whose dependencies are ready."""

    def dequeue_task(self, task: Task) -> None:
        """Remove a task or call from its queue."""

    def actor_task_resolved(self, task: Task) -> None:
        """Handle an actor's creation task or method call that has finished, or has failed permanently."""

    def record_lineage(self, task: Task, results: list[Entry]) -> None:
        """Record how to recompute a task's stored results. Called before the task's arguments are released."""


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"


def _why_not_retried(task: Task) -> str:
    if not task.changed_input:
        return ""
    return f". It is not run again, because it had changed {task.changed_input}, which it reads: check that file"


def death_text(name: str, how: str, attempts: int, pid: int, tail: str, host: str) -> str:
    """Return the text of a WorkerDiedError."""
    where = f" on {host}" if host else ""
    text = f"the worker (pid {pid}){where} that ran {name} {how}; the task was started {_times(attempts)}"
    if "SIGKILL" in how:
        text += ". A SIGKILL of unknown origin is often the kernel's out-of-memory killer: see dmesg"
    return f"{text}. The end of its stderr:\n{tail}" if tail else f"{text}. It wrote nothing to stderr."


class OwnedTasks:
    """The tasks of one client."""

    def __init__(
        self,
        effects: list[Effect],
        timers: Timers,
        references: References,
        nested: NestedReferences,
        locations: Locations,
        owner: TaskOwner,
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._references = references
        self._nested = nested
        self._owner = owner
        self.streams = OwnedStreams(effects, timers, references, nested, locations)
        # The tasks and callbacks that wait for each pending object, by the object's id(). Each is mapped to the number
        # of its arguments that are this object.
        self.dependents: dict[int, dict[Task | Callable[[float], None], int]] = {}
        self._propagating: deque[Entry] = deque()  # resolved objects whose dependents are being notified
        self.retried: dict[int, Task] = {}  # unresolved tasks that have been retried, by seq
        self.parents: dict[TaskID, dict[int, Task]] = {}  # in a worker, the unresolved children of each task, by seq
        self._oom_kills: dict[int, int] = {}  # the number of out-of-memory kills of each retried task, by seq
        self._moves: dict[int, int] = {}  # how often each task was retried because its host left, by seq
        self.many: dict[int, Task] = {}  # unresolved tasks whose num_returns is not 1, by seq
        self.open = 0  # unresolved tasks
        self.is_ending = False  # the job is ending, so a task that loses its worker does not run again
        self.unhandled = UnhandledErrors(effects, timers)
        self._failure_callback: FailureCallback = lambda task, error, failed_input: None

    def set_failure_callback(self, callback: FailureCallback) -> None:
        """Set the callback to run when a task fails with a system error, as opposed to an exception in user code."""
        self._failure_callback = callback

    # Submission.

    def add(self) -> None:
        """Count a new task that is not passed to `submit`, because it has no inputs or was rejected."""
        self.open += 1

    def submit(self, task: Task, now: float) -> None:
        """Register a new task, and queue it as soon as all its dependencies are ready."""
        self.open += 1
        spec = task.spec
        if spec.num_returns != 1:
            count = max(spec.num_returns, 0)
            task.outputs = task.outputs or [Entry(task.seq, index) for index in range(count)]
            self.many[task.seq] = task
            if spec.num_returns < 0:
                self.streams.begin(task)
        if task.parent is not None:
            self.parents.setdefault(task.parent, {})[task.seq] = task
        inputs = task.inputs
        if inputs is not None:
            for entry in inputs.deps:
                entry.refs += 1
            for entry in inputs.held:
                entry.refs += 1
            inputs.refs = ()
            self._await_inputs(task, inputs)
            if task.state is RESOLVED or inputs.missing:
                return
        self._owner.queue_task(task, now, False)

    def _await_inputs(self, task: Task, inputs: Inputs) -> None:
        for entry in inputs.deps:
            if entry.status == PENDING:
                task.state = WAITING
                inputs.missing += 1
                self._add_dependent(task, entry)
                self._references.fetch(entry)
        for entry in inputs.deps:
            if entry.status in FAILURE_STATUSES:
                self._fail_dependent(task, entry)
                return

    def entry_resolved(self, entry: Entry, now: float) -> None:
        """Notify the dependents of an object that has received its value or error.

        A failure also resolves the dependent tasks and actors, and resolving them calls this method again. The nested
        calls only append to a queue, so the stack depth does not grow with the length of the dependency chain.
        """
        if id(entry) not in self.dependents:
            return
        queue = self._propagating
        queue.append(entry)
        if len(queue) > 1:
            return
        while queue:
            self._notify_dependents(queue[0], now)
            queue.popleft()

    def _notify_dependents(self, entry: Entry, now: float) -> None:
        for task, count in self.dependents.pop(id(entry), {}).items():
            if not isinstance(task, Task):
                task(now)
                continue
            if task.state is not WAITING:
                continue  # the task was cancelled, or has already failed because of another input
            assert task.inputs is not None
            task.inputs.missing -= count
            if entry.status in FAILURE_STATUSES:
                self._fail_dependent(task, entry)
                self.announce(task, now)
            elif not task.inputs.missing:
                self._owner.queue_task(task, now, False)

    def give_value(self, entry: Entry, status: int, value: Any, now: float) -> None:
        """Resolve an owned object that is not the result of a task."""
        self._references.give_value(entry, status, value)
        self.entry_resolved(entry, now)

    def _add_dependent(self, dependent: Task | Callable[[float], None], entry: Entry) -> None:
        waiting = self.dependents.setdefault(id(entry), {})
        waiting[dependent] = waiting.get(dependent, 0) + 1

    def _remove_dependent(self, task: Task, entry: Entry) -> None:
        """Remove a failed or cancelled task from the dependents of a pending input.

        The input may never resolve, in which case nothing else would remove the task.
        """
        waiting = self.dependents.get(id(entry), {})
        waiting.pop(task, None)
        if not waiting:
            self.dependents.pop(id(entry), None)

    def when_resolved(self, entry: Entry, then: Callable[[float], None]) -> None:
        """Call `then` once a pending object has its value or error."""
        self._add_dependent(then, entry)

    def starved(self, task: Task, tickets: list[Entry], now: float) -> None:
        """Make an unstarted task wait for its inputs again, because the worker could not fetch those inputs.

        Args:
            tickets: A future for each lost input. The future succeeds when the input is available again, and fails if
                the input cannot be recovered.
        """
        inputs = task.inputs
        if task.timer:
            self._timers.cancel(task.timer)
            task.timer = 0
        failed = [ticket for ticket in tickets if ticket.status == ERROR]
        pending = [ticket for ticket in tickets if ticket.status == PENDING]
        if task.cancelled or inputs is None:
            self._cancelled(task)
        elif failed:
            self._fail_dependent(task, failed[0])
        elif inputs.starved >= STARVED_MAX:
            text = f"inputs of {task.spec.name} were lost {STARVED_MAX} times before it could start"
            self.resolve(task, ERROR, ("ObjectLostError", text, {}))
        else:
            inputs.starved += 1
            inputs.missing = len(pending)
            for ticket in pending:
                task.state = WAITING
                self._add_dependent(task, ticket)
            if not pending:
                self._owner.queue_task(task, now, True)
            return
        self.announce(task, now)

    def announce(self, task: Task, now: float) -> None:
        """Notify the dependents of all results of a resolved task."""
        self.entry_resolved(task, now)
        for output in task.outputs or ():
            self.entry_resolved(output, now)

    def _fail_dependent(self, task: Task, entry: Entry) -> None:
        """Fail a task with the error of its failed input."""
        self.unhandled.mark_retrieved(entry)
        self.resolve(task, entry.status, entry.value, entry)

    # Outcomes.

    def outcome(self, task: Task, result: Result, now: float) -> None:
        """Handle a task result from a worker. The result may be a late success of an earlier attempt."""
        _, attempt, status, value, inside = unpack_result(result)
        if status in (INLINE, STORED):
            if inside is not None:
                self._nested.inside(task, inside)
            if status == STORED:
                self._owner.record_lineage(task, [task])
            self.resolve(task, status, value)
        elif attempt != task.attempt and status not in (MANY, END):
            return  # ignore the failure of an earlier attempt
        elif status == MANY:
            self._many(task, value)
        elif status == END:
            self._end(task, value)
        elif task.cancelled or status == CANCELLED:
            self._cancelled(task, started=status != ERROR)
        elif status == RETRYABLE and self._may_retry(task):
            self._retry(task, now)
            return
        else:
            self.resolve(task, FAILED if status == RETRYABLE else status, value)
        self.announce(task, now)

    def late(self, peer: PeerID, result: Result, now: float) -> None:
        """Handle a result for a task that is no longer assigned to `peer`.

        Only an earlier attempt's inline result is accepted. A stored one may be gone; see store/dead_producers.py.
        """
        seq, _, status, value, _ = unpack_result(result)
        task = self.retried.get(seq)
        # If the retry has already been sent to a worker, wait for the retry's result instead.
        if task is not None and task.state is not LEASED and status == INLINE:
            if task.state is QUEUED:
                self._owner.dequeue_task(task)
            self.outcome(task, result, now)
        elif status == STORED:
            self._references.free_segment(value)
        self._nested.take(peer, result)

    def _many(self, task: Task, values: list[ReturnValue]) -> None:
        assert task.outputs is not None
        stored = [output for output, (status, _, _) in zip(task.outputs, values, strict=True) if status == STORED]
        if stored:
            self._owner.record_lineage(task, stored)
        for output, (status, value, inside) in zip(task.outputs, values, strict=True):
            if inside:
                self._nested.inside(output, inside)
            self._references.give_value(output, status, value, task.spec)
        self.resolve(task, INLINE, None)

    def _end(self, task: Task, count: int) -> None:
        """Finish a stream, and verify the number of items unless the reader closed the stream early."""
        assert task.outputs is not None
        if count != len(task.outputs) and not is_abandoned(task):
            text = f"{task.spec.name} gave {len(task.outputs)} items, but {count} when it was retried"
            self.resolve(task, ERROR, ("StreamReplayError", text, {}))
        else:
            stored = [output for output in task.outputs if output.status == STORED and output.refs]
            if stored:
                self._owner.record_lineage(task, stored)
            self.resolve(task, INLINE, None)

    def resolve(self, task: Task, status: int, value: Any, failed_input: Entry | None = None) -> None:
        """Set the task's final outcome. An error is also assigned to each of the task's pending outputs."""
        assert task.state is not RESOLVED, "a task is resolved once"
        task.state = RESOLVED
        self.open -= 1
        task.status = status
        task.value = value
        task.args = None
        if task.attempt:
            self.retried.pop(task.seq, None)
            self._oom_kills.pop(task.seq, None)
            self._moves.pop(task.seq, None)
        if task.timer:
            self._timers.cancel(task.timer)
        if task.parent is not None:
            children = self.parents[task.parent]
            del children[task.seq]
            if not children:
                del self.parents[task.parent]
        if task.outputs is not None:
            self.many.pop(task.seq, None)
            self.streams.task_resolved(task)
            if status in FAILURE_STATUSES:
                self._fail_outputs(task, status, value)
        if task.waiter is not None:
            Resolved.add(self._effects, task)
        if status in FAILURE_STATUSES:
            # Track the error before `_references.resolved` below, which frees the value if it has no references.
            self.unhandled.failed(task)
            if status == ERROR or failed_input is not None:
                self._failure_callback(task, value if status == ERROR else None, failed_input)
        if task.share is not None or status == STORED:
            self._references.resolved(task, task.spec)
        inputs = task.inputs
        if inputs is not None:
            task.inputs = None
            for entry in inputs.deps:
                if entry.status == PENDING and inputs.missing:
                    self._remove_dependent(task, entry)
                self._references.drop(entry)
            for entry in inputs.held:
                self._references.drop(entry)
        if type(task) is not Task:
            self._owner.actor_task_resolved(task)

    def _fail_outputs(self, task: Task, status: int, value: Any) -> None:
        assert task.outputs is not None
        if task.spec.num_returns < 0:
            task.outputs.append(Entry(task.seq, len(task.outputs), refs=1 if task.refs else 0))
        for output in task.outputs:
            if output.status == PENDING:
                self._references.give_value(output, status, value, task.spec)

    # Retries, deaths, time limits.

    def charged(self, task: Task) -> int:
        """Return how many of an unresolved task's retries count towards `max_retries`."""
        # Out-of-memory kills have their own limit, and a host that leaves is not the task's fault.
        return task.attempt - self._oom_kills.get(task.seq, 0) - self._moves.get(task.seq, 0)

    def retries_left(self, task: Task) -> float:
        """Return how often an unresolved task may still be retried."""
        if is_abandoned(task):
            return 0
        retries = task.spec.max_retries
        return inf if retries < 0 else retries - self.charged(task)

    def _may_retry(self, task: Task) -> bool:
        return self.retries_left(task) > 0

    def _may_retry_for_memory(self, task: Task) -> bool:
        kills = self._oom_kills.get(task.seq, 0)
        if is_abandoned(task) or not task.spec.max_retries or 0 <= task.spec.oom_retries <= kills:
            return False
        self._oom_kills[task.seq] = kills + 1
        return True

    def _may_retry_death(self, task: Task, reason: str) -> bool:
        return self._may_retry_for_memory(task) if reason == KILL_OOM else self._may_retry(task)

    def _may_move(self, task: Task) -> bool:
        """Return whether a task whose host has left may run elsewhere. If so, no retry is used up."""
        if is_abandoned(task) or not task.spec.max_retries:
            return False
        self._moves[task.seq] = self._moves.get(task.seq, 0) + 1
        return True

    def _retry(self, task: Task, now: float) -> None:
        if task.timer:
            self._timers.cancel(task.timer)
            task.timer = 0
        task.attempt += 1
        self.streams.retried(task)
        self.retried[task.seq] = task
        self._owner.queue_task(task, now, True)

    def worker_died(
        self,
        task: Task,
        pid: int,
        exit_status: ExitStatus,
        reason: str,
        tail: str,
        now: float,
        *,
        detail: str = "",
        host: str = "",
    ) -> None:
        """Retry or fail a task that was running when its worker died. The interrupted run counts as an attempt.

        Args:
            reason: Why the node killed the worker, or "" if the node did not kill it.
            detail: A longer description of `reason`.
            host: The name of the worker's host, if it is known.
        """
        if task.cancelled:
            self.resolve(task, ERROR, ("TaskCancelledError", f"{task.spec.name} was cancelled", {IS_UNLISTED: True}))
        elif reason == KILL_GROUP_REMOVED:
            text = f"{task.spec.name} was stopped because its placement group was removed"
            self.resolve(task, ERROR, ("TaskPlacementGroupRemovedError", text, {IS_UNLISTED: True}))
        elif not (task.changed_input or self.is_ending) and self._may_retry_death(task, reason):
            self._retry(task, now)
            return
        elif reason == KILL_JOB_ENDED and type(task) is Task:
            text = f"zmesh was shut down before the result of {task.spec.name} had arrived"
            self.resolve(task, ERROR, ("NotRunningError", text, {IS_UNLISTED: True}))
        else:
            exit_code, signal_name, text = exit_status
            attempts = task.attempt + 1
            name = "WorkerDiedError"
            if reason == KILL_TIMEOUT:
                name = "TaskTimeoutError"
                text = f"was killed because the task ran longer than timeout={task.spec.timeout_s:g} s"
            elif reason == KILL_OOM:
                name = "OutOfMemoryError"
                text = detail or "was killed by the kernel's out-of-memory killer"
            elif detail:
                text = detail
            attributes = {
                "exit_code": exit_code,
                "signal_name": signal_name,
                "stderr_tail": tail,
                "attempts": attempts,
                "pid": pid,
            }
            message = death_text(task.spec.name, text + _why_not_retried(task), attempts, pid, tail, host)
            self.resolve(task, ERROR, (name, message, attributes))
        self.announce(task, now)

    def node_died(self, task: Task, node: NodeID, why: str, now: float) -> None:
        """Retry or fail a task whose node is gone. This uses up a retry unless the node left gracefully."""
        if task.cancelled:
            self._cancelled(task)
        elif not task.changed_input and (self._may_move(task) if why == IT_LEFT else self._may_retry(task)):
            if why not in (IT_LEFT, WAS_OFFLINE):
                text = f"{node_text(node)} that ran {task.spec.name} is gone ({why}); it is retried"
                self._failure_callback(task, ("NodeDiedError", text, {}), None)
            self._retry(task, now)
            return
        else:
            attempts = task.attempt + 1
            text = f"{node_text(node)} that ran {task.spec.name} is gone ({why}); it was started {_times(attempts)}"
            if why == WAS_OFFLINE:
                text = f"{task.spec.name} was stopped, because {why} for too long; it was started {_times(attempts)}"
            self.resolve(task, ERROR, ("NodeDiedError", text + _why_not_retried(task), {"attempts": attempts}))
        self.announce(task, now)

    def interrupted(
        self, task: Task, failure: Outcome | None, now: float, *, final: bool, started: bool = True
    ) -> None:
        """Retry a call that may have been running when its actor died, or fail it with `failure`.

        Args:
            final: Whether the actor is permanently dead, in which case the call is not retried.
            started: Whether the call may have started. If not, sending it again does not count as a retry.
        """
        if task.cancelled:
            self._cancelled(task)
        elif not final and self._may_retry(task):
            if started:
                self._retry(task, now)
            else:
                self._owner.queue_task(task, now, True)
            return
        else:
            assert failure is not None, "only a cancelled call needs no failure"
            self.resolve(task, *failure)
        self.announce(task, now)

    def _kill(self, worker: PeerID, seq: int, attempt: int, reason: str) -> None:
        """Ask a worker's node to kill the worker if the worker is still running this attempt of the task."""
        self._effects.append(Send(node_peer(worker[:NODE_ID_BYTES]), Kill(worker, seq, attempt, reason)))

    def limit_time(self, task: Task, now: float) -> None:
        """Start the timeout of a task that was just sent to a worker.

        A task with a timeout is never batched, so it starts running as soon as it arrives.
        """
        timeout_s = task.spec.timeout_s
        assert timeout_s is not None
        attempt = task.attempt

        def expire(then: float) -> None:
            task.timer = 0
            if task.state is LEASED and task.attempt == attempt and task.thief is not None:
                self._kill(task.thief.peer, task.seq, attempt, KILL_TIMEOUT)
                # Repeat the request later, because the node ignores a Kill that arrives before the task has started.
                task.timer = self._timers.set(then + max(0.05, timeout_s / 10), expire)

        task.timer = self._timers.set(now + timeout_s, expire)

    # Cancellation.

    def cancel(self, task: Task, now: float, *, force: bool, recursive: bool) -> None:
        """Cancel a task. A resolved task keeps its outcome, but its error is no longer reported as unhandled."""
        if task.state is RESOLVED:
            self.unhandled.mark_retrieved(task)
            return
        if task.state is LEASED:
            assert task.thief is not None
            task.cancelled = True
            self._effects.append(Send(task.thief.peer, Cancel(task.seq, task.attempt, recursive)))
            if force:
                self._kill(task.thief.peer, task.seq, task.attempt, KILL_CANCELLED)
            return
        if task.state is QUEUED:
            self._owner.dequeue_task(task)
        self._cancelled(task)
        self.announce(task, now)

    def withdraw(self, call: Task, now: float) -> None:
        """Cancel an actor call unless it has started. If it has, it keeps its subtasks and its result or exception."""
        if call.state is LEASED:
            assert call.thief is not None
            self._effects.append(Send(call.thief.peer, Cancel(call.seq, call.attempt, False)))
        elif call.state is RESOLVED:
            self.unhandled.mark_retrieved(call)
        else:
            if call.state is QUEUED:
                self._owner.dequeue_task(call)
            self.resolve(call, ERROR, NOT_STARTED)
            self.announce(call, now)

    def _cancelled(self, task: Task, *, started: bool = False) -> None:
        attributes = {"function": task.spec.name, IS_UNLISTED: True} if started else {}
        self.resolve(task, ERROR, ("TaskCancelledError", f"{task.spec.name} was cancelled", attributes))

    def cancel_children(self, parent: TaskID, now: float) -> None:
        """Cancel all tasks that the task `parent` submitted from this process."""
        for task in list(self.parents.get(parent, {}).values()):
            self.cancel(task, now, force=False, recursive=True)

    # Queries.

    def producer_of(self, entry: Entry) -> Task | None:
        """Return the unresolved task of this process that produces the object, if any."""
        if isinstance(entry, Task):
            return entry
        task = self.many.get(entry.seq)
        outputs = task.outputs if task is not None else None
        return task if outputs and entry.index < len(outputs) and outputs[entry.index] is entry else None

    def is_passed_on(self, entry: Entry) -> bool:
        """Return whether a pending object is an argument of a waiting task, or was shared with another process."""
        return id(entry) in self.dependents or (entry.share is not None and entry.share.promoted)

    def waiting(self) -> list[Task]:
        """Return the tasks that wait for inputs."""
        tasks = [task for waiting in self.dependents.values() for task in waiting if isinstance(task, Task)]
        return list({task.seq: task for task in tasks if task.state is WAITING}.values())

    @staticmethod
    def waits_for(task: Task) -> str:
        """Return a message for the user that explains why the task has no result yet."""
        spec: Spec = task.spec
        if task.state is WAITING:
            assert task.inputs is not None
            return f"{spec.name} waits for {task.inputs.missing} of its arguments"
        if task.state is QUEUED:
            return f"{spec.name} is queued"
        if task.state is LEASED:
            assert task.thief is not None
            return f"{spec.name} was sent to worker {task.thief.peer.hex()[-8:]}, attempt {task.attempt + 1}"
        return f"{spec.name} is done"
