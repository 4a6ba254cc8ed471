"""Placement groups: resources reserved together.

A group's ID is the NodeID of its *coordinator*, the node of the client that made it, and 8 random bytes. A
*participant* is a node that holds bundles of it.
"""

from zmesh._wire.ids import PeerID
from zmesh._wire.schema import Count, Empty, Shape, message

GroupID = PeerID  # as long


@message(53)
class CreateGroup:
    """Client to its own node, the coordinator: reserve these bundles, as `strategy` says. Answered by GroupReply.

    `job`: the driver with which the group ends, empty if it is detached. `description`: for clients that find the group
    by its name.
    """

    request: int
    group: GroupID
    job: PeerID | Empty
    name: str
    strategy: str
    bundles: list[Shape]
    description: bytes = b""


@message(54)
class RemoveGroup:
    """Client to coordinator: end that group and what runs in it. Answered by GroupReply."""

    request: int
    group: GroupID


@message(55)
class GroupReply:
    """Coordinator to client: `request` is done. `error`: "" or why not. `holder`: what has the name already."""

    request: int
    error: str = ""
    holder: GroupID | Empty = b""


@message(56)
class WatchGroup:
    """Client to coordinator: tell me the state of that group now, and each change. Answered by GroupState."""

    group: GroupID


@message(57)
class GroupState:
    """Coordinator to client: "PENDING", "CREATED", "RESCHEDULING", "INFEASIBLE" or "REMOVED", and why in words."""

    group: GroupID
    state: str
    text: str
    bundles: list[Shape]


@message(58)
class Reserve:
    """Coordinator to participant: set aside all of these `[index, shape]`, or none. Answered by Reserved or Refused.

    The participant may wait as long as `patience_s` for tasks to make way.
    """

    group: GroupID
    epoch: int
    bundles: list[tuple[Count, Shape]]
    patience_s: float


@message(59)
class Reserved:
    """Participant to coordinator: they are set aside until Commit or ReleaseBundles."""

    group: GroupID
    epoch: int


@message(60)
class Refused:
    """Participant to coordinator: there is no room for them. So much is free."""

    group: GroupID
    epoch: int
    free: Shape


@message(61)
class Commit:
    """Coordinator to participant: all of the group is reserved. Tasks may run in the bundles of this epoch."""

    group: GroupID
    epoch: int


@message(62)
class ReleaseBundles:
    """Coordinator to participant: give back what was reserved under that epoch; 0: all of the group."""

    group: GroupID
    epoch: int


@message(63)
class AskGroup:
    """Participant to coordinator, after 5 s without Commit: what becomes of this reservation?

    Answered by Commit or ReleaseBundles, maybe later.
    """

    group: GroupID
    epoch: int
