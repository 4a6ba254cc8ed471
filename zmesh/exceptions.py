"""All errors that zmesh raises, in one tree. The text of each says what happened, to what, and what to do::

    MeshError
      you     ConfigError > ArgumentError, AlreadyRunningError, NotRunningError, LocalProtocolError,
              SerializationError, TaskUnschedulableError, PlacementGroupUnschedulableError
      they    TaskError (also an instance of the user's own class), TaskCancelledError > TaskInterruptedError,
              TaskTimeoutError, WorkerDiedError > OutOfMemoryError, NodeDiedError, GetTimeoutError,
              ObjectLostError > OwnerDiedError, StoreFullError > SpillError,
              RemoteProtocolError > UnknownWordError,
              StreamReplayError, TaskPlacementGroupRemovedError, RuntimeEnvError,
              ActorError > ActorDiedError > ActorPlacementGroupRemovedError, ActorError > ActorUnavailableError,
              ActorNotFoundError, ActorAlreadyExistsError, PendingCallsLimitExceededError, TuneError,
              TrainingFailedError > WorkerGroupError, EnvError, DivergedError
      us      InternalError

"You" are mistakes of the program, "they" are failures of tasks, workers, nodes or objects, "us" are bugs of zmesh.
RemoteTraceback is the `__cause__` of a TaskError. Attributes hold the facts of the text. All errors can be pickled.
"""

from _pickle import PicklingError  # that of `pickle`, without 2 ms for the rest
from typing import Any


class MeshError(Exception):
    """The base class of all errors of zmesh."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), self.args, self.__dict__)


def bare(cls: type["MeshError"]) -> "MeshError":
    """Make an error without running its __init__, by the __new__ of the built-in exception whose layout it has."""
    builtin: Any = cls
    while builtin.__module__ != "builtins":
        builtin = builtin.__base__
    made: MeshError = builtin.__new__(cls)
    return made


def _rebuild(cls: type[MeshError], args: tuple[Any, ...], attributes: dict[str, Any]) -> MeshError:
    """Make an error without running its __init__, whose signature may ask for more than `args`."""
    error = bare(cls)
    error.args = args
    error.__dict__.update(attributes)
    return error


# You: the program asked for something impossible or invalid.


class ConfigError(MeshError, ValueError):
    """A setting, an option or a command line is invalid; the text says what is valid."""


class ArgumentError(ConfigError, TypeError):
    """An argument has the wrong type, e.g. a value where an ObjectRef is needed.

    It is a TypeError and a ValueError, since Ray raises one or the other.
    """


class AlreadyRunningError(ConfigError):
    """A node of this name runs on this host already, with other settings."""


class NotRunningError(MeshError, ConnectionError):
    """The call needs a running node and there is none."""


class LocalProtocolError(MeshError, RuntimeError):
    """The program called zmesh at a time or place where that is not allowed; the text says what is."""


class SerializationError(MeshError, PicklingError, TypeError):
    """A value cannot be pickled.

    Attributes:
        path: the part of the value that cannot be pickled, e.g. `args[0].model.lock`.
    """

    def __init__(self, text: str, path: str = "") -> None:
        super().__init__(text)
        self.path = path


class TaskUnschedulableError(MeshError, RuntimeError):
    """No node can ever run this task; the text says which resource is missing."""


class PlacementGroupUnschedulableError(MeshError, RuntimeError):
    """The nodes of the mesh can never provide the bundles of this placement group; the text says what is missing."""


# They: the task, a worker, a node or an object failed.


class TaskError(MeshError):
    """The code of a task raised an exception. What `get` raises is an instance of TaskError and of its class.

    Attributes:
        cause: the exception that the task raised, or None if it could not be pickled.
        function: name of the remote function.
        traceback_text: the worker's traceback.
        pid: process id of the worker.
    """

    cause: BaseException | None = None
    function: str = ""
    traceback_text: str = ""
    pid: int = 0


class RemoteTraceback(MeshError):
    """The traceback of the task as text; the `__cause__` of a TaskError."""

    def __str__(self) -> str:
        return f"\n{self.args[0]}"


class TaskCancelledError(MeshError):
    """The task was cancelled before it had a result."""


class TaskInterruptedError(TaskCancelledError, TaskError):
    """The task was cancelled while it ran. As in Ray, this is both a TaskCancelledError and a TaskError."""


class TaskPlacementGroupRemovedError(MeshError):
    """The task's placement group was removed, or ended with its program or its node."""


class RuntimeEnvError(MeshError):
    """A worker could not set up the `runtime_env=` of a task, which did not run; the text ends with pip's output."""


class WorkerDiedError(MeshError):
    """The worker process that ran the task died, and no retries are left.

    Attributes:
        exit_code: exit code of the process, or None if a signal ended it.
        signal_name: e.g. "SIGSEGV", or None if the process exited.
        stderr_tail: the last 4 KiB at most that it wrote to stderr.
        attempts: how often the task was started.
        pid: process id of the last worker.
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
    """Memory ran out, and the node or the kernel killed the task's worker; the text lists the largest processes."""


class TaskTimeoutError(WorkerDiedError, TimeoutError):
    """The task ran longer than its `timeout=`; its worker was killed."""


class NodeDiedError(MeshError, ConnectionError):
    """The node of this program died. Its tasks and refs are lost: call `zmesh.shutdown()`, then start anew."""


class ActorError(MeshError):
    """An actor failed, rather than the method that was called.

    Attributes:
        actor_id: ID of the actor, hexadecimal.
    """

    actor_id: str = ""


class ActorDiedError(ActorError):
    """The actor is dead and will not be restarted; the text says why.

    Attributes:
        class_name: name of the actor's class.
        actor_init_failed: whether its `__init__` raised; the text then has the traceback.
        may_have_run: whether the call may have begun before the actor died. If not, it may be made anew elsewhere.
        exit_code, signal_name, stderr_tail, pid, attempts: as in WorkerDiedError, if the actor's process died.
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
    """The actor's placement group was removed, or ended with its program or its node."""


class ActorNotFoundError(MeshError, ValueError):
    """No actor has that name."""


class ActorAlreadyExistsError(MeshError, ValueError):
    """Another actor has that name in that namespace."""


class ActorUnavailableError(ActorError):
    """The actor's process died or was cut off during this call. The call may or may not have run.

    With `max_task_retries` such calls are sent again.
    """


class PendingCallsLimitExceededError(MeshError):
    """The call was not made, as `max_pending_calls` earlier calls of this process have no result yet."""


class TuneError(MeshError, RuntimeError):
    """A trial of a parameter search failed, or no trial has what was asked for; the text says which and why."""


class TrainingFailedError(MeshError, RuntimeError):
    """A training run has failed; the text says why."""


class WorkerGroupError(TrainingFailedError):
    """Ranks of a training run have failed.

    Attributes:
        worker_failures: {rank: its error}. The first is the cause; others may only have lost their connection to it.
    """

    worker_failures: dict[int, BaseException]


class EnvError(MeshError, ValueError):
    """An environment of `zmesh.rl` does not keep to its spaces; the text says which, and at which step."""


class DivergedError(MeshError, RuntimeError):
    """Training in `zmesh.rl` has numbers that are not finite; the text says what may help."""


class SchemaError(MeshError, ValueError):
    """Columns of a dataset do not fit together; the text names the column and both types."""


class GetTimeoutError(MeshError, TimeoutError):
    """The value was not ready within the timeout; the text says what the task waits for. The task goes on."""


class ObjectLostError(MeshError):
    """The bytes of an object are lost and cannot be made again; the text says why."""


class OwnerDiedError(ObjectLostError):
    """The process that submitted the task died before the task had a result."""


class StoreFullError(MeshError, MemoryError):
    """An object does not fit into shared memory; the text has the numbers."""


class SpillError(StoreFullError):
    """An object does not fit into shared memory, and the disk that takes older objects is full too."""


class RemoteProtocolError(MeshError):
    """A message from another process violated the protocol and was dropped."""


class UnknownWordError(RemoteProtocolError):
    """A message has an unknown type; a newer version of zmesh may have sent it."""


# Us.


class InternalError(MeshError, AssertionError):
    """A bug of zmesh: please report it, with the traceback."""


class StreamReplayError(MeshError):
    """A generator task that was run again yielded another number of values than the first time."""


# Ray's names of the same errors, for programs written for Ray.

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
