"""Messages between a worker (the thief) and the client whose tasks it runs (the victim)."""

from dataclasses import field
from typing import Annotated, Any

from zmesh._wire.ids import ObjectID, PeerID
from zmesh._wire.schema import RESOLVED, Count, Segment, Shape, are_ids, by_status, check_of, is_resolved, message

# Statuses that occur only in Done.results, in addition to those in schema.py.
CANCELLED, RETRYABLE, MANY, ITEM, END, LOST = 5, 6, 7, 8, 9, 10
ABANDONED = -1  # only in Consumed.count

# Identifies an object that a thief retains: an ObjectID if the node counts its references, otherwise (seq, index).
Key = ObjectID | tuple[int, Count]
Attempt = tuple[int, Count]  # (seq, attempt)


def _is_part(value: Any) -> bool:
    return type(value) is tuple and len(value) == 3 and is_resolved(value[:2]) and are_ids(value[2])


def _is_item(value: Any) -> bool:
    return type(value) is tuple and len(value) == 4 and _is_attempt((0, value[0])) and _is_part(value[1:])


_is_attempt = check_of(Attempt)
_is_outcome = by_status(
    RESOLVED
    | {
        CANCELLED: None,
        RETRYABLE: bytes,
        MANY: list[Annotated[Any, _is_part]],
        ITEM: Annotated[Any, _is_item],
        END: Count,
        LOST: list[tuple[Key, Segment, PeerID]],
    }
)


def _is_result(value: Any) -> bool:
    return (
        type(value) is tuple
        and 4 <= len(value) <= 5
        and _is_attempt(value[:2])
        and _is_outcome(value[2:4])
        and (len(value) == 4 or are_ids(value[4]))
    )


@message(26)
class Steal:
    """Thief to victim: request about `credit_s` seconds of work of this shape. Stays pending until there is work."""

    epoch: int
    shape: Shape
    credit_s: float


@message(27)
class Work:
    """Victim to thief: tasks to run.

    `specs` has `[index, job, name, num_returns, options, digest, function]`, each sent once per attachment.
    `num_returns` is -1 for a stream, and `[index]` alone evicts a spec. `tasks` has `[seq, attempt, spec index, depth,
    arguments, dependencies?]`. `arguments` is bytes, or `[segment, nbytes, producer, seq]` of an object of the victim.
    A dependency is `[status, value, key]`. The key identifies it in `Done.kept`: an ObjectID if the node counts the
    object, `[seq, index]` if only the victim does, and nil if it is not in the store.
    """

    specs: list[Any]
    tasks: list[Any]


@message(28)
class Done:
    """Thief to victim: results, which also return their credit.

    `results` has `[seq, attempt, status, value, ObjectIDs inside?]`. `timings` has `[spec index, longest run in
    seconds]` since the last Done. `kept` has the keys of dependencies and the ObjectIDs of references that the thief
    still holds after their task has finished, until Unpin or Release.
    """

    results: list[Annotated[Any, _is_result]]
    timings: list[tuple[Count, float]]
    kept: list[Key]


@message(29)
class GiveBack:
    """Thief to victim: return tasks that have not started. The victim sends no more before the thief's next Done."""

    tasks: list[Attempt]


@message(30)
class Unsteal:
    """Thief to victim: withdraw the steal `epoch`. The reply, Unstolen, follows any work that was already sent.

    A node sends epoch 0 to find out whether a client responds.
    """

    epoch: int


@message(31)
class Unstolen:
    """Victim to thief: no work will follow for `epoch`."""

    epoch: int


@message(32)
class Cancel:
    """Victim to thief: drop this task, or interrupt it if it is running. `recursive` includes its child tasks."""

    seq: int
    attempt: int
    recursive: bool


@message(127)
class CancelObject:
    """Client to the owner's node, which forwards it to the owner: cancel the task that produces this object."""

    object: ObjectID
    force: bool
    recursive: bool


@message(33)
class Consumed:
    """Victim to thief: the reader of the stream `seq` has consumed `count` items in total.

    A count of -1 means that the reader is gone, and closes the generator.
    """

    seq: int
    count: int


@message(34)
class Unpin:
    """Thief to victim: the views of these `[seq, index]`, which a Done listed as kept, have been released."""

    objects: list[tuple[int, Count]]


@message(35)
class Taken:
    """Victim to thief: the victim's references inside a result or item of `seq` are counted; the thief drops its own.

    One is sent for each value that contained references, in the order of those values.
    """

    seq: int


@message(110)
class Wrote:
    """Thief to victim, before a Done: these workers have printed something since the last such message.

    `versions` has a number for each worker, which grows with its output. The victim ignores a version that it knows.
    """

    workers: list[PeerID]
    versions: list[int] = field(default_factory=list)


@message(130)
class HostFailure:
    """Thief to victim, ahead of a task's error: the host may be the cause. Unless `started`, the task did not run."""

    seq: int
    started: bool
    reason: str
