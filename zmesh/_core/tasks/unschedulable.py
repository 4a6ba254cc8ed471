"""Fails tasks that cannot run anywhere, because no node has their resources or their placement group is gone.

Tasks that no node can run fail after a short grace period, in which a suitable node may still join. Tasks of a removed
or infeasible placement group fail immediately. Tasks that a former member could run stay queued with a warning for
a limited time, since that member may be restarting. In Ray-compatible mode, all tasks that only lack a suitable node
stay queued without limit.
"""

from collections.abc import Callable, Iterable
from math import inf
from typing import ClassVar

from zmesh._core.effects import Effect, Warn
from zmesh._core.records import Handles, Spec, Task
from zmesh._core.scheduling.labels import provides
from zmesh._core.shapes import ShapeKey, group_of, host_of, in_group, shape_key, without_environment
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.victim import Victim
from zmesh._core.timers import Timers
from zmesh._wire.constraints import NODE
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import ERROR, Shape
from zmesh._wire.messages.waiting import Infeasible

# Tasks that no node can run fail after this delay. The delay gives a suitable node time to join.
INFEASIBLE_GRACE_S = 1.0
# Tasks wait for a departed node for this long. With the time to notice a departure, that is at most five minutes.
RETURN_WAIT_S = 285.0
DEPARTED_MAX = 1024  # the maximum number of departed nodes whose resources are remembered


class Unschedulable:
    """Tracks the resource shapes that one client's tasks request but no node can provide.

    Args:
        push: Called with (task, now, front) to queue a task.

    Attributes:
        shapes: The error, as (class name, message), for the tasks of each infeasible resource shape.
        stays_pending: Returns whether tasks wait for a suitable node instead of failing.
    """

    def __init__(
        self,
        effects: list[Effect],
        timers: Timers,
        victim: Victim,
        tasks: OwnedTasks,
        push: Callable[[Task, float, bool], None],
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._victim = victim
        self._tasks = tasks
        self._push = push
        self.shapes: dict[ShapeKey, tuple[str, str]] = {}
        self.stays_pending: Callable[[], bool] = lambda: False
        # The total resources of each node that has left the mesh, and the time until which tasks that it could run wait
        # for it to return. A node is omitted if a current member can run all the same tasks.
        self._departed: list[tuple[Shape, float]] = []
        # The infeasible resource shapes that the user was warned about, with the timer that ends their wait, or 0.
        self._explained: dict[ShapeKey, int] = {}

    def add(self, key: ShapeKey, failure: tuple[str, str]) -> None:
        """Record the error with which tasks of this resource shape will fail."""
        self.shapes[key] = failure

    def queued(self, task: Task, now: float) -> None:
        """Schedule the failure of a newly queued task if its resource shape is known to be infeasible."""
        key = task.spec.shape_key
        if key in self._explained:
            if not (task.spec.host or task.spec.fallbacks):
                return  # the task stays pending, like earlier tasks of this resource shape
            self._timers.cancel(self._explained.pop(key))
        if key in self.shapes:
            grace_s = 0.0 if group_of(task.spec.shape) else INFEASIBLE_GRACE_S
            self._timers.set(now + grace_s, lambda then: self._fail(key, then))

    def infeasible(self, peer: PeerID, message: Infeasible, now: float) -> None:
        """Handle the local node's report that no node can provide a resource shape."""
        del peer
        key = shape_key(message.shape)
        if key in self._victim.queues:
            self._victim.refused(self._victim.queues[key])
        if key in self._explained:
            # The user was already warned; the node sends Infeasible again for every request for workers.
            return
        self.shapes[key] = ("TaskUnschedulableError", message.text)
        self._timers.set(now + INFEASIBLE_GRACE_S, lambda then: self._fail(key, then))

    def members_changed(self, before: list[Shape], now: float) -> None:
        """After a membership change, reconsider the infeasible resource shapes that are not in a placement group.

        Args:
            before: the resources of each member before the change.
        """
        old, new = ({host_of(total): total for total in totals} for totals in (before, self._victim.totals))
        joined = [total for host, total in new.items() if host not in old]
        self._departed = [
            (total, until_s)
            for total, until_s in self._departed[-DEPARTED_MAX:]
            if until_s > now and not _is_replaced(total, joined)
        ]
        self._departed += [
            (total, now + RETURN_WAIT_S)
            for host, total in old.items()
            if not (host in new or _is_replaced(total, new.values()))
        ]
        for key in [key for key in self.shapes if not any(in_group(name) for name, _ in key)]:
            del self.shapes[key]
            self._timers.cancel(self._explained.pop(key, 0))

    def group_changed(self, key: ShapeKey, failure: tuple[str, str] | None, now: float) -> None:
        """Fail the tasks in one of a placement group's queues, or request workers for them if `failure` is None."""
        self.shapes.pop(key, None)
        queue = self._victim.queues.get(key)
        if failure is not None:
            self.shapes[key] = failure
            self._fail(key, now)
        elif queue is not None and queue.count:
            # Request workers again. The maximum number of workers depends on the group's bundles, which are now known.
            self._victim.demand.request_workers(queue, now)

    def _fail(self, key: ShapeKey, now: float) -> None:
        """Fail the queued tasks of a resource shape that is still infeasible."""
        failure, queue = self.shapes.get(key), self._victim.queues.get(key)
        if failure is None or queue is None:
            return
        if key in self._explained:
            return  # every queued task sets a timer, and an earlier timer has already handled the whole queue
        name, text = failure
        # As in Ray, a task that is pinned to one node, or whose placement group was removed, fails instead of waiting.
        needs = without_environment(queue.shape)
        until_s = max((until_s for total, until_s in self._departed if provides(total, needs)), default=now)
        if self.stays_pending():
            until_s = inf
        waits = until_s > now and not (group_of(queue.shape) or host_of(queue.shape))
        for task in self._victim.take_all(queue):
            if task.spec.host or _has_fallback(task.spec, key):
                self._push(task, now, False)
                continue
            if waits:
                self._keep_pending(task, text, now, until_s)
                continue
            self._tasks.resolve(task, ERROR, (name, f"{task.spec.name}: {text}", {}))
            self._tasks.announce(task, now)
        self._victim.serve(now, queue)

    def _keep_pending(self, task: Task, reason: str, now: float, until_s: float) -> None:
        """Requeue a task, and let it wait until `until_s`. Warn about pending tasks once per resource shape."""
        self._victim.push(task, now)
        key = task.spec.shape_key
        if key not in self._explained:
            is_limited = until_s < inf
            self._explained[key] = (
                self._timers.set(until_s, lambda then: self._end_wait(key, then)) if is_limited else 0
            )
            limit = f", for up to {until_s - now:.0f} s" if is_limited else ""
            self._effects.append(
                Warn(
                    "connect.pending_task", f"{task.spec.name} is pending until a suitable node joins{limit}: {reason}"
                )
            )

    def _end_wait(self, key: ShapeKey, now: float) -> None:
        del self._explained[key]
        self._fail(key, now)

    handles: ClassVar[Handles] = {Infeasible: infeasible}


def _is_replaced(total: Shape, others: Iterable[Shape]) -> bool:
    """Return whether another node can run every task that a given node could run.

    `total` contains the resources of the given node, and `others` lists the resources of the other nodes.
    """
    needs = {name: amount for name, amount in total.items() if not name.startswith(NODE)}
    return any(provides(other, needs) for other in others)


def _has_fallback(spec: Spec, key: ShapeKey) -> bool:
    """Switch to the next fallback resource shape, if any. Return whether the shape now differs from `key`."""
    if spec.fallbacks and spec.shape_key == key:
        spec.shape = spec.fallbacks.pop(0)
        spec.shape_key = shape_key(spec.shape)
        if spec.round_robin is not None:
            spec.round_robin.invalidate()
    return spec.shape_key != key
