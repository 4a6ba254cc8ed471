"""Why something waits: what a node or another process tells a client of it."""

from typing import Annotated, Any

from zmesh._wire.ids import ObjectID, PeerID
from zmesh._wire.schema import Count, Empty, Shape, message

# How something waits: it is under way; it cannot come soon; never, as all of a circle wait for each other, which the
# process that asked first is to tell the user; never, and another process of the circle tells that.
RUNS, STUCK, CIRCLE, TOLD = 0, 1, 2, 3


@message(4)
class Infeasible:
    """Node to client: no node can ever give the shape of a Demand. `text`: what is missing."""

    shape: Shape
    text: str


@message(104)
class NoRoom:
    """Node to client: the one host that this shape is for has no room now. Told once of a Demand to be spread."""

    shape: Shape


@message(105)
class AskBooked:
    """Client to node: tasks of this shape wait for long. Which tasks have what they need on your host?"""

    request: int
    shape: Shape


@message(106)
class Booked:
    """Node to client: `[kind, name, job, pid, count, amounts, seconds]`, as in `_core/scheduling/resource_users.py`.

    `why`: what else keeps these tasks, if anything does.
    """

    request: int
    rows: Annotated[list[Any], list[tuple[str, str, bytes, Count, Count, Shape, float]]]
    why: str = ""


@message(107)
class AskWhy:
    """Client to client: why is this object of yours not there, or, to an actor, why has call `seq` of mine no result?

    `path`: the processes that wait for each other, from the first that wants to know to the sender.
    """

    request: int
    object: ObjectID | Empty
    seq: int
    path: list[PeerID]


@message(108)
class Because:
    """Client to client: the answer, in words.

    `how`: it runs (0), it is stuck (1), all of a circle wait for each other (2), as 2 but told by another (3).
    """

    request: int
    text: str
    how: Count
