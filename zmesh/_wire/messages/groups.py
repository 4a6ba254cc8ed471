"""Placement groups: resources reserved together.

A group's ID is the NodeID of its *coordinator*, followed by 8 random bytes. The coordinator is the node of the client
that created the group. A *participant* is a node that holds some of the group's bundles. A detached group keeps its ID
when it gets another coordinator.
"""

from enum import StrEnum

from zmesh._base.dataclass import field
from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.schema import Count, Empty, Shape, message

GroupID = PeerID  # a group ID has the same length as a PeerID

# Reasons for which a group is pending.
NOT_FREE = "the nodes that could hold its bundles are busy or leaving"
HELD_BY_GROUPS = "placement groups hold the resources that its bundles need"
GAVE_UP = "the search for a way to fit its bundles on the nodes gave up; use fewer bundle sizes, or add a node"


class GroupStatus(StrEnum):
    """The state of a placement group. GroupState messages and node status reports contain it as a plain string."""

    PENDING = "PENDING"
    CREATED = "CREATED"
    RESCHEDULING = "RESCHEDULING"
    INFEASIBLE = "INFEASIBLE"
    REMOVED = "REMOVED"


@message(53)
class CreateGroup:
    """Client to its own node, the coordinator: reserve these bundles with this `strategy`. The reply is GroupReply.

    `job` identifies the driver whose exit removes the group; it is empty for a detached group. `description` is
    returned to clients that look the group up by name. If the node takes over a detached group, `nodes` lists the node
    that holds each bundle.
    """

    request: int
    group: GroupID
    job: PeerID | Empty
    name: str
    strategy: str
    bundles: list[Shape]
    description: bytes = b""
    nodes: list[NodeID | Empty] = field(default_factory=list)


@message(54)
class RemoveGroup:
    """Client to coordinator: remove the group, and stop its tasks and actors. The reply is GroupReply.

    `superseded` means that the group continues under another coordinator.
    """

    request: int
    group: GroupID
    superseded: bool = False


@message(55)
class GroupReply:
    """Coordinator to client: `request` has completed.

    `error` explains a failure, and is "" on success. If the requested name is taken, `holder` is the group with that
    name.
    """

    request: int
    error: str = ""
    holder: GroupID | Empty = b""


@message(56)
class WatchGroup:
    """Client to coordinator: subscribe to the group's state. GroupState follows now and after each change."""

    group: GroupID


@message(57)
class GroupState:
    """Coordinator to client: the current state of a placement group.

    `state` is "PENDING", "CREATED", "RESCHEDULING", "INFEASIBLE" or "REMOVED", and `text` explains the state.
    """

    group: GroupID
    state: str
    text: str
    bundles: list[Shape]


@message(58)
class Reserve:
    """Coordinator to participant: reserve all of these bundles, given as `[index, shape]`, or none of them.

    The participant may wait up to `patience_s` for tasks to release resources. The reply is Reserved or Refused.
    """

    group: GroupID
    epoch: int
    bundles: list[tuple[Count, Shape]]
    patience_s: float


@message(59)
class Reserved:
    """Participant to coordinator: the bundles are reserved until Commit or ReleaseBundles."""

    group: GroupID
    epoch: int


@message(60)
class Refused:
    """Participant to coordinator: the bundles do not fit. `free` contains the participant's free resources."""

    group: GroupID
    epoch: int
    free: Shape


@message(61)
class Commit:
    """Coordinator to participant: the whole group is reserved. Tasks may run in the bundles of this epoch."""

    group: GroupID
    epoch: int


@message(62)
class ReleaseBundles:
    """Coordinator to participant: release the bundles of the reservation with this epoch.

    If `epoch` is 0, all of the group's bundles are released.
    """

    group: GroupID
    epoch: int


@message(63)
class AskGroup:
    """Participant to coordinator: ask for the outcome of a reservation that has not been committed within 5 s.

    The reply is Commit or ReleaseBundles, and may be delayed.
    """

    group: GroupID
    epoch: int


@message(142)
class ReleaseUnused:
    """Coordinator to participant: the group is only partly placed, so release its unused reservations."""

    group: GroupID


@message(143)
class BundlesReleased:
    """Participant to coordinator: the reply to ReleaseUnused. The bundles of this epoch have been released."""

    group: GroupID
    epoch: int
