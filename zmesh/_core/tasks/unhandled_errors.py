"""Reports task errors that user code never retrieved.

An error is reported when the last reference to the failed result is dropped, or when the process exits.

This is the equivalent of asyncio's "exception was never retrieved". Successful tasks cost nothing here.
"""

from typing import Any

from zmesh._core.effects import Effect, UnhandledError
from zmesh._core.object_values import error_class
from zmesh._core.records import WAITED, Creation, Entry, MethodCall, Task
from zmesh._core.timers import Timers

# How long to wait before reporting a dead actor's error, counted from when the last handle is dropped. User code may
# still retrieve the error during this time.
ACTOR_S = 1.0
# These errors are never reported as unhandled. Each is either caused deliberately by the user or ends the job anyway.
EXPECTED = (
    "TaskCancelledError",
    "TaskPlacementGroupRemovedError",
    "ActorPlacementGroupRemovedError",
    "ActorDiedError",
    "NodeDiedError",
    "NotRunningError",
)


class UnhandledErrors:
    """The failed tasks of one client whose errors user code may still retrieve.

    Attributes:
        hidden: The names of zmesh's own actors, whose errors user code cannot retrieve. They are never reported.
    """

    def __init__(self, effects: list[Effect], timers: Timers) -> None:
        self._effects = effects
        self._timers = timers
        self._reports_immediately = False
        self.hidden: dict[str, bool] = {}
        # Failed tasks by seq, or by actor ID if the actor's `__init__` failed.
        self._tasks: dict[int | str, Task] = {}

    def report_immediately(self) -> None:
        """Report failed actor creations immediately.

        This mode is for a process that creates actors on behalf of other processes, and so runs no user code that could
        retrieve the error.
        """
        self._reports_immediately = True

    def failed(self, task: Task) -> None:
        """Track a failed task. Report the error at once if no reference to the task's results remains."""
        actor = _dead_actor(task)
        if actor and type(task) is not Creation:
            if not held(task):
                self._report(actor)
        elif actor:
            self._tasks[actor] = task
            if self._reports_immediately or not task.actor.own.refs:  # type: ignore[attr-defined]  # a Creation
                self._report(actor)
        elif task.waiter is WAITED or error_class(task.status, task.value) in EXPECTED:
            return
        else:
            self._tasks[task.seq] = task
            if task.waiter is None and not held(task):
                self._report(task.seq)

    def dropped(self, entry: Entry) -> None:
        """Handle the release of a failed object's last reference, reporting the error if it was never retrieved."""
        task = self._task_of(entry)
        if task is not None and not held(task):
            # Do not report the error if the object was shared, because another process may have retrieved it.
            if task.share is not None and task.share.promoted:
                self._tasks.pop(task.seq, None)
            self._report(_dead_actor(task) or task.seq)

    def actor_dropped(self, actor: str, now: float) -> None:
        """Schedule the report of a dead actor's unretrieved error, now that its last handle has been dropped."""
        if actor in self._tasks:
            self._timers.set(now + ACTOR_S, lambda then: self._report(actor))

    def mark_retrieved(self, entry: Entry) -> None:
        """Mark an error as retrieved, by user code or by a dependent task. Thread-safe."""
        task = self._task_of(entry)
        if task is not None:
            self._tasks.pop(_dead_actor(task) or task.seq, None)

    def report_all(self) -> None:
        """Report the remaining errors when the process exits."""
        for key, task in list(self._tasks.items()):
            if task.share is None or not task.share.promoted:
                self._report(key)

    def _task_of(self, entry: Entry) -> Task | None:
        """Return the task that produced an object, or None if it is not tracked."""
        if isinstance(entry, Task):
            return entry
        task = self._tasks.get(entry.seq)
        return task if any(output is entry for output in (task and task.outputs) or ()) else None

    def _report(self, key: int | str) -> None:
        task = self._tasks.pop(key, None)
        if task is not None and task.spec.name not in self.hidden:
            self._effects.append(UnhandledError(task.spec.name, task.status, task.value))


def held(task: Task) -> bool:
    """Return whether any result of the task is still referenced."""
    return any(output.refs for output in task.outputs) if task.outputs is not None else task.refs > 0


def _dead_actor(task: Task) -> str | None:
    """Return the actor's ID if the task failed because an actor died, and None otherwise.

    The creation task and all of the actor's calls share the same error, so the error is reported only once. It is not
    reported at all if user code has retrieved it from any of those tasks.
    """
    name = error_class(task.status, task.value)
    attributes: dict[str, Any] = {}
    if name is not None:
        _, _, attributes = task.value
    if type(task) is Creation:
        return None if name in EXPECTED and "actor_init_failed" not in attributes else task.actor.oid.hex()
    if type(task) is MethodCall and task.actor.failure is not None:
        _, actor_error = task.actor.failure
        if actor_error is task.value:
            return task.actor.oid.hex()
    return str(attributes["actor_id"]) if name == "ActorDiedError" and "actor_id" in attributes else None
