"""Creates or rejects the tasks, actors and actor calls that a client submits."""

from collections.abc import Callable
from typing import Any

from zmesh._core.actors.caller import ActorCalls
from zmesh._core.monitoring.submission_times import SubmissionTimes
from zmesh._core.objects.references import References
from zmesh._core.records import Actor, Creation, Entry, Handle, Inputs, MethodCall, Spec, Task, TaskID
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.unschedulable import Unschedulable
from zmesh._core.tasks.victim import Victim
from zmesh._wire.ids import detached_key
from zmesh._wire.messages import ERROR, Failure, Outcome


class Submission:
    """Creates and submits one client's tasks, actors and actor calls.

    Args:
        parent: Returns the (owner, seq) pair of the task or call that is making the submission. Used only in a worker.
        times: Records submission times.
    """

    def __init__(
        self,
        *,
        tasks: OwnedTasks,
        victim: Victim,
        unschedulable: Unschedulable,
        actors: ActorCalls,
        references: References,
        parent: Callable[[], TaskID | None] | None,
        times: SubmissionTimes,
    ) -> None:
        self._tasks = tasks
        self._victim = victim
        self._unschedulable = unschedulable
        self._actors = actors
        self._references = references
        self._seqs = references.seqs
        self._parent = parent
        self._times = times
        self._refusal: Failure | None = None  # if set, every new task and call fails with this error
        self._plain = parent is None  # whether tasks without dependencies may take the fast path

    def submit(self, spec: Spec, args: Any, inputs: Inputs | None, depth: int, now: float) -> Task:
        """Create and submit a task. Each of its results starts with one reference."""
        task = Task(next(self._seqs), spec, args, depth)
        if now >= self._times.due_s:
            self._times.note(task.seq, now)
        if inputs is None and self._plain and spec.plain and not self._unschedulable.shapes:
            self._tasks.add()
            self._victim.submitted += 1
            self._victim.push(task, now)
            return task
        task.inputs = inputs
        task.parent = None if self._parent is None else self._parent()
        if self._refusal is not None:
            self._refuse(task, (ERROR, self._refusal))
        else:
            self._tasks.submit(task, now)
        return task

    def refuse(self, failure: Failure) -> None:
        """Fail all further submissions, because the node is gone or this process's actor has exited."""
        self._refusal = failure
        self._plain = False

    def _refuse(self, task: Task, failure: Outcome) -> None:
        """Fail a task before it is submitted."""
        task.inputs = None
        task.parent = None
        self._tasks.add()
        if task.spec.num_returns != 1:
            task.outputs = [Entry(task.seq, index) for index in range(max(task.spec.num_returns, 0))]
        self._tasks.resolve(task, *failure)

    def new_actor(
        self, spec: Spec, args: Any, inputs: Inputs | None, depth: int, *, name: str, ordered: bool, key: bytes = b""
    ) -> Handle:
        """Prepare an actor for `start_actor`, and return its first handle.

        `key` is given only for a detached actor. It is the part of the actor's ID that stays the same when the actor
        gets a new owner; see _wire/ids.py.
        """
        spec.alone = True
        creation = Creation(int.from_bytes(key, "big") or next(self._seqs), spec, args, depth)
        creation.inputs = inputs
        creation.refs = 0  # only the actor's handles are counted; nothing reads the creation task's output
        return self._actors.create(creation, self._references.me, name, ordered=ordered)

    def start_actor(self, handle: Handle, now: float) -> None:
        """Submit an actor's creation task, unless the actor was already killed."""
        creation = handle.actor.creation
        assert creation is not None
        self._times.note(next(self._seqs) if detached_key(handle.actor.oid) else creation.seq, now)
        if handle.actor.failure is not None:
            self._actors.abandon(handle, "")
        elif self._refusal is not None:
            self._refuse(creation, (ERROR, self._refusal))
        else:
            self._tasks.submit(creation, now)

    def call(
        self, actor: Actor, handle: Entry, spec: Spec, args: Any, inputs: Inputs | None, depth: int, now: float
    ) -> Task:
        """Submit an actor method call and return it. Each of its results starts with one reference."""
        failure = (ERROR, self._refusal) if self._refusal is not None else actor.failure
        if failure is not None:
            refused = Task(next(self._seqs), spec, args, depth)
            self._refuse(refused, failure)
            return refused
        call = MethodCall(next(self._seqs), spec, args, depth)
        if now >= self._times.due_s:
            self._times.note(call.seq, now)
        call.actor = actor
        call.inputs = inputs
        call.parent = None if self._parent is None else self._parent()
        self._actors.opened(call, handle)
        self._tasks.submit(call, now)
        return call
