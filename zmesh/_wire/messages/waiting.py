"""Explanations of why a task or call is waiting."""

from enum import IntEnum
from typing import Annotated, Any

from zmesh._wire.ids import ObjectID, PeerID
from zmesh._wire.schema import Count, Empty, Shape, message


class WaitKind(IntEnum):
    """Whether awaited work is making progress. Messages contain it as a plain integer."""

    RUNS = 0  # the work is in progress
    STUCK = 1  # the work cannot finish soon
    DEADLOCK = 2  # the process that started the query reports the deadlock to the user
    DEADLOCK_REPORTED_ELSEWHERE = 3  # another process in the cycle reports the deadlock


RUNS, STUCK, DEADLOCK, DEADLOCK_REPORTED_ELSEWHERE = WaitKind


@message(4)
class Infeasible:
    """Node to client: no node can ever provide the resources of a Demand. `text` says what is missing."""

    shape: Shape
    text: str


@message(104)
class NoRoom:
    """Node to client: the only host on which these tasks may run is full. Sent once for a Demand of SPREAD tasks."""

    shape: Shape


@message(105)
class AskBooked:
    """Client to node: ask which tasks and actors hold the resources in `shape`, which the client is waiting for.

    If `process` is set, the client asks instead why that process on the node does not respond.
    """

    request: int
    shape: Shape
    process: PeerID | Empty = b""


@message(106)
class Booked:
    """Node to client: the reply to AskBooked.

    Each row is `[kind, name, job, pid, count, amounts, seconds]`, as in `_core/scheduling/resource_users.py`.

    `why` is any other reason for which the tasks are waiting.
    """

    request: int
    rows: Annotated[list[Any], list[tuple[str, str, bytes, Count, Count, Shape, float]]]
    why: str = ""


@message(107)
class AskWhy:
    """Client to client: ask an owner why an object is not ready, or ask an actor why the call `seq` has no result.

    `path` lists the processes that wait for each other, starting with the process that asked first and ending with the
    sender.
    """

    request: int
    object: ObjectID | Empty
    seq: int
    path: list[PeerID]


@message(108)
class Because:
    """Client to client: the reply to AskWhy, as text.

    `how` is 0 if the work is running, 1 if it is stuck, 2 for a deadlock, and 3 for a deadlock that another process
    reports.
    """

    request: int
    text: str
    how: Count


@message(131)
class Notice:
    """Node to client: a reason why the client's work makes no progress, to be shown to the user."""

    text: str


@message(183)
class Offline:
    """A remote client's node to its driver: whether this machine has lost contact with the mesh."""

    is_offline: bool


@message(184)
class AskIdle:
    """Node to an actor of an offline program: a request for an Idle message."""


@message(185)
class Idle:
    """Actor to its node: whether it has neither running nor queued calls."""

    is_idle: bool
