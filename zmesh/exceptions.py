"""The exceptions that zmesh raises. All derive from MeshError and can be pickled.

Parentheses show additional base classes. Errors in the program::

    ConfigError (ValueError)
        ArgumentError (TypeError)
        AlreadyRunningError
    NotRunningError (ConnectionError)
    LocalProtocolError (RuntimeError)
    SerializationError (PicklingError, TypeError)
    TaskUnschedulableError (RuntimeError)
    PlacementGroupUnschedulableError (RuntimeError)

Failures of tasks, actors, workers, nodes and objects::

    TaskError (the class of the task's exception)
    RemoteTraceback
    TaskCancelledError
        TaskInterruptedError (TaskError)
    TaskPlacementGroupRemovedError
    RuntimeEnvError
    WorkerDiedError
        OutOfMemoryError
        TaskTimeoutError (TimeoutError)
    NodeDiedError (ConnectionError)
    ActorError
        ActorDiedError
            ActorPlacementGroupRemovedError
        ActorUnavailableError
    ActorNotFoundError (ValueError)
    ActorAlreadyExistsError (ValueError)
    PendingCallsLimitExceededError
    GetTimeoutError (TimeoutError)
    ObjectLostError
        OwnerDiedError
    StoreFullError (MemoryError)
        SpillError
    StreamReplayError
    RemoteProtocolError
        UnknownWordError

Failures in the libraries::

    TuneError (RuntimeError)
    TrainingFailedError (RuntimeError)
        WorkerGroupError
    EnvError (ValueError)
    DivergedError (RuntimeError)
    SchemaError (ValueError)

Bugs in zmesh::

    InternalError (AssertionError)

Each message says what happened, to what, and what to do. Attributes hold the same facts for programs. Ray's names, such
as RayTaskError, are aliases of these classes.
"""

from _pickle import PicklingError  # that of `pickle`, without 2 ms for the rest
from typing import Any


class MeshError(Exception):
    """The base class of all zmesh exceptions."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), self.args, self.__dict__)


def bare(cls: type["MeshError"]) -> "MeshError":
    """Create an exception without calling `__init__`, using the `__new__` of its built-in base class."""
    builtin: Any = cls
    while builtin.__module__ != "builtins":
        builtin = builtin.__base__
    error: MeshError = builtin.__new__(cls)
    return error


def _rebuild(cls: type[MeshError], args: tuple[Any, ...], attributes: dict[str, Any]) -> MeshError:
    """Unpickle an exception without calling `__init__`, whose signature may require more than `args`."""
    error = bare(cls)
    error.args = args
    error.__dict__.update(attributes)
    return error


# Errors in the program.


class ConfigError(MeshError, ValueError):
    """A setting, an option or a command line is invalid. The message says what is accepted."""


class ArgumentError(ConfigError, TypeError):
    """An argument has the wrong type, such as a value where an ObjectRef is required.

    It is both a TypeError and a ValueError, because Ray raises either, depending on the function.
    """


class AlreadyRunningError(ConfigError):
    """A node with this name is already running on this host, with different settings."""


class NotRunningError(MeshError, ConnectionError):
    """The call requires a running node, and none was found."""


class LocalProtocolError(MeshError, RuntimeError):
    """The program called zmesh at a time or in a context where that is not allowed."""


class SerializationError(MeshError, PicklingError, TypeError):
    """A value cannot be pickled.

    Attributes:
        path: The part of the value that cannot be pickled, such as `args[0].model.lock`.
    """

    def __init__(self, text: str, path: str = "") -> None:
        super().__init__(text)
        self.path = path


class TaskUnschedulableError(MeshError, RuntimeError):
    """No node can ever run this task. The message names the missing resource."""


class PlacementGroupUnschedulableError(MeshError, RuntimeError):
    """The mesh can never provide this placement group's bundles. The message says what is missing."""


# Failures of tasks, actors, workers, nodes and objects.


class TaskError(MeshError):
    """A task raised an exception. The error that `get` raises is an instance of both TaskError and that class.

    If the task's exception cannot be pickled, `get` raises a plain TaskError. An exception whose class cannot be
    subclassed, such as pydantic's ValidationError, is raised as itself and is not a TaskError. StopIteration
    arrives as a RuntimeError that names it, with the original as `cause`.

    Attributes:
        cause: The exception that the task raised, or None if it could not be pickled.
        function: The name of the remote function.
        traceback_text: The worker's traceback.
        pid: The worker's process ID.
    """

    cause: BaseException | None = None
    function: str = ""
    traceback_text: str = ""
    pid: int = 0

    def as_instanceof_cause(self) -> "TaskError":
        """Return this error, which is already an instance of its cause's class. Provided for Ray compatibility."""
        return self


class RemoteTraceback(MeshError):
    """A task's traceback as a string. It is the `__cause__` of a TaskError."""

    def __str__(self) -> str:
        return f"\n{self.args[0]}"


class TaskCancelledError(MeshError):
    """The task was cancelled before it finished."""


class TaskInterruptedError(TaskCancelledError, TaskError):
    """The task was cancelled while running. As in Ray, this is both a TaskCancelledError and a TaskError."""


class TaskPlacementGroupRemovedError(MeshError):
    """The task's placement group was removed, explicitly or because its program or node stopped."""


class RuntimeEnvError(MeshError):
    """The task did not run because its `runtime_env` could not be set up. The message ends with pip's output."""


class WorkerDiedError(MeshError):
    """The worker process that was running the task died, and no retries are left.

    If native code crashed the worker, the task's Python stack is written to stderr.

    Attributes:
        exit_code: The exit code of the process, or None if a signal killed it.
        signal_name: The name of that signal, such as "SIGSEGV", or None if the process exited.
        stderr_tail: Up to the last 4 KiB that the process wrote to stderr.
        attempts: The number of times the task was started.
        pid: The process ID of the last worker.
    """

    def __init__(
        self,
        text: str,
        exit_code: int | None = None,
        signal_name: str | None = None,
        stderr_tail: str = "",
        attempts: int = 0,
        pid: int = 0,
    ) -> None:
        super().__init__(text)
        self.exit_code = exit_code
        self.signal_name = signal_name
        self.stderr_tail = stderr_tail
        self.attempts = attempts
        self.pid = pid


class OutOfMemoryError(WorkerDiedError):
    """The node or kernel killed the task's worker because memory ran out. The message lists the largest processes."""


class TaskTimeoutError(WorkerDiedError, TimeoutError):
    """The task ran longer than its `timeout`, so its worker was killed."""


class NodeDiedError(MeshError, ConnectionError):
    """This program's node died, and its tasks and objects are lost.

    The message includes the end of the node's log. All unfinished and new tasks fail with this error. Call
    `zmesh.shutdown()` and then `zmesh.init()` to start again.
    """


class ActorError(MeshError):
    """An actor failed, as opposed to one of its methods raising an exception.

    Attributes:
        actor_id: The actor's ID in hexadecimal.
    """

    actor_id: str = ""


class ActorDiedError(ActorError):
    """The actor is dead and will not be restarted. The message says why.

    If its process died, `exit_code`, `signal_name`, `stderr_tail`, `pid` and `attempts` are set as in WorkerDiedError.

    Attributes:
        class_name: The name of the actor's class.
        actor_init_failed: Whether `__init__` raised an exception. The message then includes the traceback.
        may_have_run: Whether the call may have started before the actor died. If not, it is safe to repeat elsewhere.
    """

    class_name: str = ""
    actor_init_failed: bool = False
    may_have_run: bool = False
    exit_code: int | None = None
    signal_name: str | None = None
    stderr_tail: str = ""
    pid: int = 0
    attempts: int = 0


class ActorPlacementGroupRemovedError(ActorDiedError):
    """The actor's placement group was removed, explicitly or because its program or node stopped."""


class ActorNotFoundError(MeshError, ValueError):
    """No actor has the requested name."""


class ActorAlreadyExistsError(MeshError, ValueError):
    """Another actor in the same namespace already has this name."""


class ActorUnavailableError(ActorError):
    """The actor's process died or became unreachable during this call, which may or may not have run.

    Set `max_task_retries` to resend such calls automatically.
    """


class PendingCallsLimitExceededError(MeshError):
    """The call was rejected because this process already has `max_pending_calls` unfinished calls to the actor."""


class TuneError(MeshError, RuntimeError):
    """A tuning trial failed, or no trial has the requested result. The message says which and why."""


class TrainingFailedError(MeshError, RuntimeError):
    """A training run failed. The message says why."""


class WorkerGroupError(TrainingFailedError):
    """One or more workers of a training run failed.

    Attributes:
        worker_failures: Maps each failed rank to its error. The first is the root cause; the others may only have lost
            their connection to it.
    """

    worker_failures: dict[int, BaseException]


class EnvError(MeshError, ValueError):
    """A `zmesh.rl` environment does not conform to its spaces. The message names the space and the step."""


class DivergedError(MeshError, RuntimeError):
    """Training in `zmesh.rl` produced values that are not finite. The message suggests remedies."""


class SchemaError(MeshError, ValueError):
    """A dataset has incompatible columns. The message names the column and both types."""


class GetTimeoutError(MeshError, TimeoutError):
    """A value was not ready in time. The task keeps running, and the message says what it is waiting for."""


class ObjectLostError(MeshError):
    """An object's data is lost and cannot be recomputed. The message says why."""


class OwnerDiedError(ObjectLostError):
    """The process that submitted the task died before the task finished."""


class StoreFullError(MeshError, MemoryError):
    """An object does not fit in the shared-memory object store. The message gives the sizes."""


class SpillError(StoreFullError):
    """An object does not fit in the object store, and the spill disk is full or has reached its limit."""


class RemoteProtocolError(MeshError):
    """A message from another process violated the protocol and was dropped."""


class UnknownWordError(RemoteProtocolError):
    """A message has an unknown type."""


# Bugs in zmesh.


class InternalError(MeshError, AssertionError):
    """A bug in zmesh. Please report it, with the traceback."""


class StreamReplayError(MeshError):
    """A generator task that was run again yielded a different number of values than the first time."""


# Ray's names for the same exceptions, for programs written for Ray.

RayError = MeshError
RayTaskError = UserCodeException = TaskError
WorkerCrashedError = WorkerDiedError
LocalRayletDiedError = NodeDiedError
RaySystemError = InternalError
RayActorError = ActorError
ActorHandleNotFoundError = ActorNotFoundError
ActorPlacementGroupRemoved = ActorPlacementGroupRemovedError
TaskPlacementGroupRemoved = TaskPlacementGroupRemovedError
ActorUnschedulableError = TaskUnschedulableError
PendingCallsLimitExceeded = PendingCallsLimitExceededError
ObjectStoreFullError = StoreFullError
OutOfDiskError = SpillError
ObjectReconstructionFailedError = ObjectLostError
RuntimeEnvSetupError = RuntimeEnvError
StreamingGeneratorReplayInconsistentError = StreamReplayError
