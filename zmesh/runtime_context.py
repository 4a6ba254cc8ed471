"""`get_runtime_context`: information about the current task, its worker and its node."""

import os
from time import monotonic
from typing import TYPE_CHECKING, Any

from zmesh._api import cluster
from zmesh._api import functions as api
from zmesh._base.ray_variants import has_ray_attributes
from zmesh._runtime.host import gpus
from zmesh._wire.constraints import UNIT, is_constraint
from zmesh.exceptions import LocalProtocolError

if TYPE_CHECKING:
    from zmesh._core.tasks.execution import Running
    from zmesh._runtime.session.session import Session
    from zmesh._runtime.worker.main import Worker
    from zmesh.actor import ActorHandle


@has_ray_attributes(
    "actor_id",
    "gcs_address",
    "get",
    "get_session_name",
    "get_task_function_name",
    "job_id",
    "node_id",
    "task_id",
    "worker",
)
class RuntimeContext:
    """Information about the current task and its process, as of each method call. Thread-safe."""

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
        """Return the ID of the program that the current task belongs to, 32 hexadecimal digits."""
        job: bytes = self._session.job
        return job.hex()

    def get_worker_id(self) -> str:
        """Return the ID of this process, 32 hexadecimal digits."""
        me: bytes = self._session.core.me
        return me.hex()

    def get_task_id(self) -> str | None:
        """Return the current task's ID, 48 hexadecimal digits, or None in a driver. Retries have the same ID."""
        running = self._running()
        return None if running is None else (running.victim + running.seq.to_bytes(8, "big")).hex()

    def get_task_name(self) -> str | None:
        """Return the current task's name, or None in a driver."""
        running = self._running()
        return None if running is None else running.spec.name

    def get_attempt_number(self) -> int:
        """Return the number of earlier attempts of the current task: 0 for the first attempt, and in a driver."""
        running = self._running()
        return 0 if running is None else running.attempt

    def get_assigned_resources(self) -> dict[str, float]:
        """Return the resources reserved by the current task as `{name: amount}`, or `{}` in a driver."""
        worker = self._worker()
        if worker is None:
            return {}
        shape = {name: amount for name, amount in worker.core.thief.shape.items() if not is_constraint(name)}
        booked = {name.partition("@")[0]: amount / UNIT for name, amount in shape.items()}
        booked.pop("bundle", None)
        return booked

    def get_accelerator_ids(self) -> dict[str, list[str]]:
        """Return the GPUs reserved by the current task as `{"GPU": [ID, ...]}`, where the IDs are strings."""
        return {"GPU": [str(gpu) for gpu in get_gpu_ids()]}

    def get_placement_group_id(self) -> str | None:
        """Return the ID of the current task's placement group, 32 hexadecimal digits, or None if it has none."""
        group = current_group()
        return None if group is None else group["id"]

    def get_actor_id(self) -> str | None:
        """Return the current actor's ID, 56 hexadecimal digits, or None outside an actor."""
        actor = self._session.in_actor()
        return None if actor is None else actor.id.hex()

    def get_actor_name(self) -> str | None:
        """Return the current actor's name, "" if it is unnamed, or None outside an actor."""
        actor = self._session.in_actor()
        return None if actor is None else actor.registered_name

    @property
    def namespace(self) -> str:
        """The namespace in which this program looks up named actors."""
        text: str = self._session.actors.namespace
        return text

    @property
    def was_current_actor_reconstructed(self) -> bool:
        """Whether the current actor was restarted after its process died."""
        actor = self._session.in_actor()
        return actor is not None and actor.restarts > 0

    @property
    def current_actor(self) -> "ActorHandle":
        """A handle to the current actor, for example to pass to other actors. The handle keeps the actor alive.

        Raises:
            LocalProtocolError: The caller is not an actor method.
        """
        from zmesh.actor import ActorHandle

        actor = self._session.in_actor()
        if actor is None:
            raise LocalProtocolError(
                "current_actor is available only in an actor method, but this process is not an actor"
            )
        return ActorHandle(self._session.own_handle(), self._session, actor.description)

    @property
    def runtime_env(self) -> dict[str, Any]:
        """The current task's runtime environment, with the paths on its host. In a driver, the one given to `init`."""
        return dict(self._session.environments.here)

    def get_node_labels(self) -> dict[str, str]:
        """Return the node's labels as `{label: value}`."""
        labels: dict[str, str] = cluster.nodes()[0]["Labels"]
        return labels

    def is_canceled(self) -> bool:
        """Return whether the current actor call has been cancelled.

        `zmesh.cancel` does not interrupt a synchronous actor method, so one that runs for long should poll this and
        return early.
        """
        running = self._running()
        return running is not None and running.cancelled

    def work_in_this_thread(self) -> None:
        """Declare that the calling thread does the work of the current task, which is waiting for it.

        The task's CPU is then released while this thread blocks on results, as it is when the task itself blocks.
        """
        if self._worker() is not None:
            self._session.in_task_thread()

    def leaving_in(self) -> float | None:
        """Return the maximum number of seconds until this host leaves the mesh, or None if no departure is known.

        A host leaves after `zmesh down`, after its node receives SIGTERM, or when the condition of `zmesh up
        --leave-when` is met. A running task has this much time to finish or save its state, and is then restarted on
        another host.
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
    """Return the `RuntimeContext` of the current task, or of the driver. Starts zmesh if it is not running.

    Example:
        >>> len(zmesh.get_runtime_context().get_node_id())
        16
    """
    return RuntimeContext(api.auto_init())


def get_gpu_ids() -> list[int | str]:
    """Return the GPUs reserved by the current task: indexes as integers, UUIDs and MIG names as strings.

    Outside of tasks and actors, these are the GPUs that the environment variables of this process name.

    Example:
        >>> zmesh.get(zmesh.remote(zmesh.get_gpu_ids).remote())
        []
    """
    from zmesh._runtime.session.session import get_current

    worker: Worker | None = getattr(get_current(), "worker", None)
    if worker is not None and not worker.has_terminal:  # else tasks run in the program's own process
        devices = worker.gpus.devices
    else:
        devices = gpus.visible() if gpus.variable() else []
    return [int(name) if name.isdecimal() else name for name in devices]


def current_group() -> dict[str, Any] | None:
    """Return the current task's placement group as {"id", "bundles", "capture"}, or None."""
    worker = getattr(api.require_running(), "worker", None)
    if worker is None:
        return None
    running = worker.running if worker.actor is None else worker.actor.creation  # a call is in its actor's group
    return None if running is None else running.spec.options.get("group")
