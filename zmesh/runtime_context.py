"""`get_runtime_context`: the running task, its worker and its node."""

import os
from time import monotonic
from typing import TYPE_CHECKING, Any

from zmesh import api, cluster
from zmesh.exceptions import LocalProtocolError
from zmesh.runtime.host import gpus
from zmesh.wire.constraints import UNIT, is_constraint

if TYPE_CHECKING:
    from zmesh.actor import ActorHandle
    from zmesh.core.tasks.execution import Running
    from zmesh.runtime.session.session import Session
    from zmesh.runtime.worker.main import Worker


class RuntimeContext:
    """Facts about the running task and its process. Each method tells what holds when it is called. Any thread."""

    def __init__(self, session: "Session") -> None:
        self._session = session

    def _worker(self) -> "Worker | None":
        worker: Worker | None = getattr(self._session, "worker", None)
        return worker

    def get_node_id(self) -> str:
        """Return the node's ID, 16 hexadecimal digits."""
        node: str = self._session.information["node"]
        return node

    def get_job_id(self) -> str:
        """Return the ID of the program that this task works for, 32 hexadecimal digits."""
        job: bytes = self._session.job
        return job.hex()

    def get_worker_id(self) -> str:
        """Return the ID of this process, 32 hexadecimal digits."""
        me: bytes = self._session.core.me
        return me.hex()

    def get_task_id(self) -> str | None:
        """Return the ID of the running task, or None in a driver. It stays the same when the task is retried."""
        running = self._running()
        return None if running is None else (running.victim + running.seq.to_bytes(8, "big")).hex()

    def get_task_name(self) -> str | None:
        """Return the name of the running task's function, or None in a driver."""
        running = self._running()
        return None if running is None else running.spec.name

    def get_attempt_number(self) -> int:
        """Return how often the running task was started before: 0 for the first attempt, and in a driver."""
        running = self._running()
        return 0 if running is None else running.attempt

    def get_assigned_resources(self) -> dict[str, float]:
        """Return {resource: amount} that the running task has booked; {} in a driver."""
        worker = self._worker()
        if worker is None:
            return {}
        shape = {name: amount for name, amount in worker.core.thief.shape.items() if not is_constraint(name)}
        booked = {name.partition("@")[0]: amount / UNIT for name, amount in shape.items()}
        booked.pop("bundle", None)
        return booked

    def get_accelerator_ids(self) -> dict[str, list[str]]:
        """Return {"GPU": [ID, ...]}, the GPUs that the running task has booked, as strings."""
        return {"GPU": [str(gpu) for gpu in get_gpu_ids()]}

    def get_placement_group_id(self) -> str | None:
        """Return the ID of the running task's placement group, or None."""
        group = current_group()
        return None if group is None else group["id"]

    def get_actor_id(self) -> str | None:
        """Return the ID of the actor whose method runs, or None."""
        actor = self._session.in_actor()
        return None if actor is None else actor.id.hex()

    def get_actor_name(self) -> str | None:
        """Return the name of the actor whose method runs, "" if it has none; None outside an actor."""
        actor = self._session.in_actor()
        return None if actor is None else actor.called

    @property
    def namespace(self) -> str:
        """The namespace in which this program looks for names of actors."""
        text: str = self._session.actors.namespace
        return text

    @property
    def was_current_actor_reconstructed(self) -> bool:
        """Whether the actor whose method runs was restarted after its process died."""
        actor = self._session.in_actor()
        return actor is not None and actor.restarts > 0

    @property
    def current_actor(self) -> "ActorHandle":
        """A handle of the actor whose method runs, e.g. to give to other actors. It keeps the actor alive.

        Raises:
            LocalProtocolError: the caller is not a method of an actor.
        """
        from zmesh.actor import ActorHandle

        actor = self._session.in_actor()
        if actor is None:
            raise LocalProtocolError(
                "current_actor must be read by a method of an actor; no actor runs in this process"
            )
        return ActorHandle(self._session.own_handle(), self._session, actor.description)

    @property
    def runtime_env(self) -> dict[str, Any]:
        """The runtime environment of the running task, with the paths on its host; in a driver, that of `init`."""
        return dict(self._session.environments.here)

    def get_node_labels(self) -> dict[str, str]:
        """Return {label: value} of the node."""
        labels: dict[str, str] = cluster.nodes()[0]["Labels"]
        return labels

    def is_canceled(self) -> bool:
        """Return whether the running call of the actor was cancelled.

        A plain method that takes long should ask now and then, and return: `zmesh.cancel` does not interrupt it.
        """
        running = self._running()
        return running is not None and running.cancelled

    def work_in_this_thread(self) -> None:
        """Say that this thread does the work of the running task, which waits for it.

        Then the CPU of the task is lent while this thread waits for results, as it is while the task itself does.
        """
        if self._worker() is not None:
            self._session.in_task_thread()

    def leaving_in(self) -> float | None:
        """Return in how many seconds this host leaves the mesh at the latest; None if it stays, as far as is known.

        It leaves after `zmesh down`, a SIGTERM to its node, or when `zmesh up --leave-when` says so. A task that runs
        has so much time to end or to save what it has; then it starts anew on another host.
        """
        leaves_s: float | None = self._session.core.leaves_s
        return None if leaves_s is None else max(0.0, leaves_s - monotonic())

    def get_pid(self) -> int:
        """Return the process ID."""
        return os.getpid()

    def _running(self) -> "Running | None":
        worker = self._worker()
        return None if worker is None else worker.current()


def get_runtime_context() -> RuntimeContext:
    """Return the context of the running task, or of the driver. Starts zmesh if it does not run.

    Example:
        >>> len(zmesh.get_runtime_context().get_node_id())
        16
    """
    return RuntimeContext(api.auto_init())


def get_gpu_ids() -> list[int | str]:
    """Return the GPUs that the running task has booked: indexes as integers, UUIDs and MIG names as strings.

    Example:
        >>> zmesh.get(zmesh.remote(zmesh.get_gpu_ids).remote())
        []
    """
    devices = gpus.visible() if gpus.variable() else []
    return [int(name) if name.isdecimal() else name for name in devices]


def current_group() -> dict[str, Any] | None:
    """Return {"id", "bundles", "capture"} of the running task's placement group, or None."""
    worker = getattr(api.require_running(), "worker", None)
    if worker is None:
        return None
    running = worker.running if worker.actor is None else worker.actor.creation  # calls are where their actor is
    return None if running is None else running.spec.options.get("group")
