"""Lists and cancels a client's unfinished work, and stops that work when the job exits."""

from zmesh._core.actors.caller import ActorCalls
from zmesh._core.records import RESOLVED, WAITED, Actor, Creation, MethodCall, Task
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.unhandled_errors import held
from zmesh._core.tasks.victim import Victim


class Unresolved:
    """Lists and cancels one client's unfinished tasks and actors. The client then requests fewer workers."""

    def __init__(self, tasks: OwnedTasks, victim: Victim, actors: ActorCalls) -> None:
        self._tasks = tasks
        self._victim = victim
        self._actors = actors

    def all(self) -> list[Task]:
        """Return all unfinished tasks: those sent to workers, those queued, and those waiting for arguments."""
        leased = [task for thief in self._victim.thieves.values() for task in thief.leased.values()]
        queued = [task for queue in self._victim.queues.values() for task in queue]
        return leased + queued + self._actors.unresolved() + self._tasks.waiting()

    def calls(self) -> list[Task]:
        """Return the actor method calls that have not finished."""
        return [task for task in self.all() if type(task) is MethodCall]

    def cancel(self, task: Task, now: float, *, force: bool = False, recursive: bool = True) -> None:
        """Cancel one task; see OwnedTasks.cancel."""
        self._tasks.cancel(task, now, force=force, recursive=recursive)
        if (queue := self._victim.queues.get(task.spec.shape_key)) is not None:
            self._victim.serve(now, queue)

    def kill(self, actor: Actor, now: float, *, no_restart: bool, is_exit: bool = False) -> None:
        """Kill an actor immediately; see ActorCalls.kill."""
        self._actors.kill(actor, now, no_restart=no_restart, is_exit=is_exit)
        self._victim.serve(now)

    def drop_tasks(self, now: float) -> list[Task]:
        """Cancel the tasks of a job that is ending. Return those whose results were never requested."""
        self._tasks.is_ending = True
        tasks = [task for task in self.all() if type(task) is Task]
        lost = [
            task
            for task in tasks
            if task.waiter is None and task.spec.num_returns >= 0 and not (held(task) or task.cancelled)
        ]
        # Skip tasks that a thread is waiting for: the thread should see that the job ended, not a cancellation.
        self._cancel([task for task in tasks if task.waiter is None or task.waiter is WAITED], now)
        return lost

    def retire_actors(self, now: float, *, interrupt: bool = False) -> list[Creation]:
        """Stop the actors that have no pending calls, because the job is ending.

        Return the creation tasks of all live actors.

        Args:
            interrupt: If true, cancel the pending calls, so that busy actors are stopped too.
        """
        if interrupt:
            self._cancel([call for call in self.calls() if not call.cancelled], now)
        living: list[Creation] = []
        for actor in self._actors.known.values():
            creation = actor.creation
            if creation is None or creation.seq not in self._tasks.many:
                continue  # owned by another process, already dead, or never started
            living.append(creation)
            if not actor.retiring and (interrupt or not actor.open):
                actor.retiring = True
                if actor.peer:
                    self._actors.retire(actor, now)
        return living

    def _cancel(self, tasks: list[Task], now: float) -> None:
        for task in tasks:
            if task.state is not RESOLVED:  # the task may have been resolved when a dependency was cancelled
                self._tasks.cancel(task, now, force=False, recursive=True)
        self._victim.serve(now)
