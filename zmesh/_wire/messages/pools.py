"""Autoscaling pools. A pool is a set of similar hosts that are started and stopped by two shell commands."""

from typing import Annotated, Any, Final, Literal

from zmesh._base.dataclass import field
from zmesh._wire.ids import NodeID
from zmesh._wire.schema import Count, Empty, Shape, message

ORDERED: Final = "ordered"
UP: Final = "up"
LEAVING: Final = "leaving"
STOPPING: Final = "stopping"
POOL_LABEL = "zmesh-pool"  # the key of the label that `{up}` gives a host; its value is the pool's name
HELD_WORK_INTERVAL_S = 1.0  # how often a client repeats HeldWork
# The fields of HostRow are (number, state, Unix time of entering that state, node, value of {host}, command output,
# failed stop attempts).
HostState = Literal["ordered", "up", "leaving", "stopping"]
HostRow = tuple[Count, HostState, int, NodeID | Empty, str, str, Annotated[int, range(1000)]]


@message(121)
class Pool:
    """Node to node: the state of a pool, sent by the pool's leader.

    The reply is PoolKept, or a Pool message if the receiver has a later version. The nodes listed in `keepers` store
    the whole state, and the first live node in that list is the leader. When the message is sent to any other node,
    `hosts` lists only the hosts that are leaving, dead or stopping.

    `resources` contains the resources of one host, and `places` lists the values for the {host} placeholder. `where`
    lists the labels that a node must have to become the leader. `number` is the number of the next host, `came_s` is
    how long hosts took to join, and `failed_s` is when a host last failed to join. `stuck` means that no host can be
    started now. `why` tells clients why the pool is inactive. `is_labelled` means that all hosts have been started with
    the label POOL_LABEL. `useless` counts the consecutive times that hosts joined but could not run the waiting work.
    """

    name: str
    start: str
    stop: str
    resources: Shape
    most: Count
    least: Count = 0
    boot_s: float = 60.0
    idle_s: float = 300.0
    where: list[tuple[str, str]] = field(default_factory=list)
    places: list[str] = field(default_factory=list)
    removed: bool = False
    version: int = 0
    keepers: list[NodeID] = field(default_factory=list)
    number: int = 0
    came_s: float = 0.0
    failed_s: int = 0
    hosts: list[HostRow] = field(default_factory=list)
    stuck: bool = False
    why: str = ""
    is_labelled: bool = False
    useless: Count = 0


@message(122)
class PoolKept:
    """Node to node: acknowledges that the sender has stored this version of a Pool record."""

    name: str
    version: int


@message(123)
class LeaveMesh:
    """Node to node: the receiver's host is no longer needed, and should leave the mesh gracefully."""


@message(124)
class PoolRequest:
    """Client to node: create, update or remove a pool; the fields are as in Pool. Without a `name`, list all pools."""

    request: int
    name: str = ""
    start: str = ""
    stop: str = ""
    resources: Shape = field(default_factory=dict)
    most: Count = 0
    least: Count = 0
    boot_s: float = 60.0
    idle_s: float = 300.0
    where: list[tuple[str, str]] = field(default_factory=list)
    places: list[str] = field(default_factory=list)
    removed: bool = False


@message(125)
class PoolReply:
    """Node to client: the reply to PoolRequest. `pools` lists the fields of each Pool.

    If `ask` is set, the client must send its request to that node, which is the pool's leader. If there is no leader,
    `error` gives the reason.
    """

    request: int
    pools: list[Any]
    ask: NodeID | Empty = b""
    error: str = ""


@message(135)
class HeldWork:
    """Client to node: work that the client would submit if the mesh had more hosts. It expires unless it is repeated.

    Each of `queues` is `[resources of an item, items, their estimated total run time, seconds stalled]`. The last field
    is positive for items that hold their resources indefinitely, like actors.
    """

    queues: list[tuple[Shape, Count, float, float]]
