"""Messages between a worker (the thief) and the client whose tasks it runs (the victim)."""

from collections.abc import Callable
from operator import itemgetter
from typing import Annotated, Any, Final

from zmesh._base.dataclass import field
from zmesh._wire.ids import ObjectID, PeerID
from zmesh._wire.schema import (
    CANCELLED,
    END,
    ITEM,
    LOST,
    MANY,
    RESOLVED,
    RETRYABLE,
    Count,
    Segment,
    Shape,
    are_ids,
    by_status,
    is_resolved,
    message,
    validator_for,
)

ABANDONED = -1  # a special value of Consumed.count: the stream's reader is gone

# Identifies an object that a worker still uses. It is the ObjectID if a node counts the object's references. If only
# the task's owner counts them, it is (task sequence number, result index).
Key = ObjectID | tuple[int, Count]
Attempt = tuple[int, Count]  # (seq, attempt)


# The following records are sent for every task. They stay the plain tuples that msgpack decodes, because building an
# object for each would slow down every task. In the comments, a field marked with ? is omitted when it is empty.

StoredArguments = tuple[int, int, PeerID, int]  # (segment, nbytes, producer, seq of the owner's object table entry)
PackedArguments = bytes | StoredArguments
# A task argument that is an object: (status, value, key). The key is None unless the value is in the object store.
Dependency = tuple[int, Any, Any]
# (seq, attempt, function spec index, depth, arguments, dependencies?)
TaskRecord = tuple[int, int, int, int, PackedArguments] | tuple[int, int, int, int, PackedArguments, list[Dependency]]
TASK_FIELDS: Final = 5  # the length of a TaskRecord without the dependencies

# (seq, attempt, status, value, nested references?)
Result = tuple[int, int, int, Any] | tuple[int, int, int, Any, list[ObjectID]]
RESULT_FIELDS: Final = 4  # the length of a Result without the nested references
ReturnValue = tuple[int, Any, list[ObjectID]]  # (status, value, nested references)
StreamItem = tuple[int, int, Any, list[ObjectID]]  # (index, status, value, nested references)
LostArgument = tuple[Key, Segment, PeerID]  # (key, segment, producer)

# Field getters, for searching a queue of task records without unpacking each record.
seq_of: Callable[[TaskRecord | Result], int] = itemgetter(0)
attempt_of: Callable[[TaskRecord], Attempt] = itemgetter(0, 1)
spec_index_of: Callable[[TaskRecord], int] = itemgetter(2)


def unpack_result(result: Result) -> tuple[int, int, int, Any, list[ObjectID] | None]:
    """Return (seq, attempt, status, value, nested references or None)."""
    if len(result) == RESULT_FIELDS:
        seq, attempt, status, value = result
        return seq, attempt, status, value, None
    return result


def _is_return_value(record: Any) -> bool:
    if type(record) is not tuple or len(record) != 3:
        return False
    status, value, inside = record
    return is_resolved((status, value)) and are_ids(inside)


def _is_item(record: Any) -> bool:
    if type(record) is not tuple or len(record) != 4:
        return False
    index, status, value, inside = record
    return _is_count(index) and _is_return_value((status, value, inside))


_is_count = validator_for(Count)
_is_attempt = validator_for(Attempt)
_is_outcome = by_status(
    RESOLVED
    | {
        CANCELLED: None,
        RETRYABLE: bytes,
        MANY: list[Annotated[Any, _is_return_value]],
        ITEM: Annotated[Any, _is_item],
        END: Count,
        LOST: list[LostArgument],
    }
)


def _is_result(record: Any) -> bool:
    if type(record) is not tuple or len(record) not in (RESULT_FIELDS, RESULT_FIELDS + 1):
        return False
    seq, attempt, status, value, *optional = record
    return _is_attempt((seq, attempt)) and _is_outcome((status, value)) and all(map(are_ids, optional))


@message(26)
class Steal:
    """Worker to client: request about `credit_s` seconds of work of this resource shape.

    The request stays pending until there is work.
    """

    epoch: int
    shape: Shape
    credit_s: float


@message(27)
class Work:
    """Client to worker: tasks to run.

    Each item of `specs` describes a function and its options. The item is `[index, job, name, num_returns, options,
    digest, function]`, and is sent once per attachment. specs.py describes the options.
    `num_returns` is -1 for a stream. `function` is a pickle, or
    `[ObjectID, segment, nbytes, producer]` of a stored one. The short form `[index, earlier index, name]` defines a
    renamed copy of an earlier spec, and `[index]` alone evicts a spec.

    Each item of `tasks` is `[seq, attempt, spec index, depth, arguments, dependencies?]`. `arguments` is either bytes
    or `[segment, nbytes, producer, seq]`, which locates an object that the client owns. A dependency is
    `[status, value, key]`, where the key identifies the dependency in `Done.kept`. The key is an ObjectID if the node
    counts the object's references, `[seq, index]` if only the client counts them, and nil if the object is not in the
    store.

    `recall` lists earlier tasks to give back if they have not started. `submitted` changes whenever the client has
    queued a task other than a returned one, and so tells the worker that shared files may have changed.
    """

    specs: list[Any]
    # The task records are not validated: only nodes validate messages, and nodes never read these records.
    tasks: list[Annotated[TaskRecord, Any]]
    recall: list[int] = field(default_factory=list)
    submitted: int = 0


@message(28)
class Done:
    """Worker to client: task results. Each finished task makes room for the client to send more work.

    Each item of `results` is `[seq, attempt, status, value, nested ObjectIDs?]`. Each item of `timings` is
    `[spec index, mean run in seconds]`, and covers the runs since the last Done. `kept` lists the objects that the
    worker still holds after a task has finished: dependencies by key, and references by ObjectID. The worker holds
    these objects until it sends Unpin or Release, and need not list them again.
    """

    results: list[Annotated[Result, _is_result]]
    timings: list[tuple[Count, float]]
    kept: list[Key]


@message(29)
class GiveBack:
    """Worker to client: return tasks that have not started.

    The client sends no more tasks until it receives the worker's next Done, unless it has `recalled` these.
    """

    tasks: list[Attempt]
    recalled: bool = False


@message(30)
class Unsteal:
    """Worker to client: withdraw the request for work numbered `epoch`.

    The reply, Unstolen, follows any work that was already sent.

    Epoch 0 only asks for the reply. A node sends it to find out whether a client responds, and an exiting worker to
    learn that its results have arrived.
    """

    epoch: int


@message(31)
class Unstolen:
    """Client to worker: the reply to Unsteal. No more tasks will be sent for the request `epoch`."""

    epoch: int


@message(32)
class Cancel:
    """Client to worker: drop this task, or interrupt it if it is running.

    If `recursive` is true, the task's child tasks are cancelled too.
    """

    seq: int
    attempt: int
    recursive: bool


@message(127)
class CancelObject:
    """Client to the owner's node: cancel the task that produces this object.

    The node forwards the message to the object's owner.
    """

    object: ObjectID
    force: bool
    recursive: bool


@message(33)
class Consumed:
    """Client to worker: the reader of the stream `seq` has consumed `count` items in total.

    A count of -1 means that the reader is gone, and closes the generator.
    """

    seq: int
    count: int


@message(34)
class Unpin:
    """Worker to client: the worker no longer has array views of these objects.

    The objects were listed in an earlier `Done.kept`. Each object is given as `[seq, index]`.
    """

    objects: list[tuple[int, Count]]


@message(35)
class Taken:
    """Client to worker: the references inside a result or stream item of task `seq` are now counted for the client.

    The worker can therefore drop its own references to those objects.

    One Taken is sent for each value that contained references, in the order of those values.
    """

    seq: int


@message(110)
class Wrote:
    """Worker to client, before a Done: these workers have printed something since the last such message.

    `versions` contains a number for each worker, which increases when the worker prints. The client ignores versions
    that it has already seen.
    """

    workers: list[PeerID]
    versions: list[int] = field(default_factory=list)


@message(130)
class HostFailure:
    """Worker to client, before a task's error: the error may be a fault of the host rather than of the task.

    `started` says whether the task began to run.
    """

    seq: int
    started: bool
    reason: str
    is_caught: bool = False  # the task will not fail, because it reports the error in its result


@message(160)
class Bandwidth:
    """Node to a client that it has given workers: the measured bandwidth of the node's link, in bytes per second."""

    rate: Count
