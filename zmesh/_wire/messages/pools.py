"""Pools: hosts of one kind that two shell commands start and stop."""

from dataclasses import field
from typing import Annotated, Any, Final, Literal

from zmesh._wire.ids import NodeID
from zmesh._wire.schema import Count, Empty, Shape, message

ORDERED: Final = "ordered"
UP: Final = "up"
LEAVING: Final = "leaving"
STOPPING: Final = "stopping"
# A host: (number, state, since when in seconds since 1970, its node, place, what its command said, stops that failed).
HostState = Literal["ordered", "up", "leaving", "stopping"]
HostRow = tuple[Count, HostState, int, NodeID | Empty, str, str, Annotated[int, range(1000)]]


@message(121)
class Pool:
    """Node to node: what the deciding node knows of a pool. Answered by PoolKept, or by a later `version`.

    `keepers` have all of it, and the first that lives decides; others are told only the `hosts` that are leaving, dead
    or stopping. `resources` are those of one host, `places` the values of {host}. Only nodes with the labels `where`
    decide. `number` is that of the next host, `came_s` how long hosts took to come, `failed_s` when one did not.
    `stuck`: it can start none just now. `why`, for clients: nothing happens to it, for this reason.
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


@message(122)
class PoolKept:
    """Node to node: the answer to Pool."""

    name: str
    version: int


@message(123)
class LeaveMesh:
    """Node to node: this host is needed no longer. It leaves in good order."""


@message(124)
class PoolRequest:
    """Client to node: take over these settings of a pool; they are those of Pool. Without a `name`: list all pools."""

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
    """Node to client: the fields of each Pool that it knows. `ask`: that node decides, not this. `error`: none can."""

    request: int
    pools: list[Any]
    ask: NodeID | Empty = b""
    error: str = ""
