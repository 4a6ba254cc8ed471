"""Thief and victim: a worker, and the client whose tasks it takes."""

from typing import Annotated, Any

from zmesh._wire.ids import ObjectID, PeerID
from zmesh._wire.schema import RESOLVED, Count, Segment, Shape, are_ids, by_status, check_of, is_resolved, message

# Only in Done.results, beside those of schema.py.
CANCELLED, RETRYABLE, MANY, ITEM, END, LOST = 5, 6, 7, 8, 9, 10
ABANDONED = -1  # only in Consumed.count

Key = ObjectID | tuple[int, Count]  # of what a thief keeps: an ObjectID if the node counts it, else (seq, index)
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
    """Thief to victim: I am free for about `credit_s` seconds of this shape. Stays parked until there is work."""

    epoch: int
    shape: Shape
    credit_s: float


@message(27)
class Work:
    """Victim to thief: run these.

    `specs`: `[index, job, name, num_returns, options, digest, function]`, each sent once an attachment; `num_returns`
    is -1 for a stream; `[index]` alone: to be forgotten. `tasks`: `[seq, attempt, spec index, depth, arguments,
    dependencies?]`. `arguments`: bytes, or `[segment, nbytes, producer, seq]` of an entry of the victim's. A dependency
    is `[status, value, key]`. The key, nil for what is not stored, names it in `Done.kept`: an ObjectID if the node
    counts the object, `[seq, index]` if only the victim does.
    """

    specs: list[Any]
    tasks: list[Any]


@message(28)
class Done:
    """Thief to victim: results, and so much of the credit back.

    `results`: `[seq, attempt, status, value, ObjectIDs inside?]`. `timings`: `[spec index, longest run in seconds]`
    since the last Done. `kept`: keys of dependencies, and ObjectIDs of references, that the thief still holds although
    their task is over; Unpin or Release ends that.
    """

    results: list[Annotated[Any, _is_result]]
    timings: list[tuple[Count, float]]
    kept: list[Key]


@message(29)
class GiveBack:
    """Thief to victim: these did not start. The victim sends nothing more before the thief's next Done."""

    tasks: list[Attempt]


@message(30)
class Unsteal:
    """Thief to victim: the steal `epoch` is withdrawn. Answered by Unstolen: work sent before lies before it."""

    epoch: int


@message(31)
class Unstolen:
    """Victim to thief: no work will follow for `epoch`."""

    epoch: int


@message(32)
class Cancel:
    """Victim to thief: drop this task, or interrupt it if it runs. `recursive`: and also what it submitted."""

    seq: int
    attempt: int
    recursive: bool


@message(127)
class CancelObject:
    """Client to the owner's node, and that to the owner: cancel the task that makes this object."""

    object: ObjectID
    force: bool
    recursive: bool


@message(33)
class Consumed:
    """Victim to thief: the reader of the stream `seq` has taken `count` items in all.

    -1: it has no reader any longer, close the generator.
    """

    seq: int
    count: int


@message(34)
class Unpin:
    """Thief to victim: views of these `[seq, index]`, which a Done listed as kept, have ended."""

    objects: list[tuple[int, Count]]


@message(35)
class Taken:
    """Victim to thief: the node counts the victim for the references in a result or item of `seq`. Drop yours.

    One for each that contained references, in the order they were sent.
    """

    seq: int


@message(110)
class Wrote:
    """Thief to victim, before a Done: these workers have written something since the victim was told last."""

    workers: list[PeerID]
