"""The replicated records of durable actors and placement groups. No I/O.

An *attempt* is the time that an actor spends under one owner, or a group under one coordinator.
"""

import pickle
from dataclasses import dataclass, field, replace
from typing import Self

from zmesh._base.validation import INT32_MAX
from zmesh._replication.record import RUNNING, ReplicatedOrder, ReplicatedRecord
from zmesh._runtime.session.detached import ActorRequest, GroupRequest, name_hash
from zmesh._wire.ids import DURABLE_MARK, detached_key
from zmesh._wire.messages import Shape
from zmesh._wire.messages.actors import GROUPS


@dataclass(slots=True, frozen=True, kw_only=True)
class DurableOrder(ReplicatedOrder):
    """Names a durable actor or group. Its `package` is the result of `orders.pack`, or a pickled `GroupRequest`.

    Attributes:
        namespace: The namespace of its name.
        shapes: An actor's resource request, followed by the fallbacks. A group has none.
        pinned_ids: The objects that the holders of the record must keep alive.
    """

    namespace: str
    shapes: list[Shape] = field(default_factory=list)
    pinned_ids: list[bytes] = field(default_factory=list)


@dataclass(slots=True, frozen=True)
class Durable(ReplicatedRecord):
    """The record of a durable actor or placement group. `stop` says that a program has killed or removed it."""

    order: DurableOrder

    @property
    def full_name(self) -> tuple[str, str]:
        """Its (namespace, name)."""
        return self.order.namespace, self.order.name

    @property
    def running_on(self) -> str:
        """The ID of the node on which this attempt has started, or "" if it is not running."""
        return self.node if self.state == RUNNING else ""


@dataclass(slots=True, frozen=True, kw_only=True)
class DurableActor(Durable):
    """The record of a detached actor that may restart on another node.

    Attributes:
        actor_id: Its ID under the current owner, or b"" until that owner has created it.
        owner_restarts: How often the current owner has restarted it.
        earlier_restarts: How often all previous owners have.
    """

    actor_id: bytes
    owner_restarts: int = 0
    earlier_restarts: int = 0

    @property
    def restarts_left(self) -> int:
        """How many restarts this attempt may use. If negative, the attempt must not start."""
        return self.order.restarts - (self.attempt - self.moved) - self.earlier_restarts

    @property
    def progress(self) -> tuple[int, ...]:
        """The restarts by its owners."""
        return self.owner_restarts, self.earlier_restarts

    def interrupted(self, why: str) -> Self:
        """Return the record without its current owner."""
        restarts = self.earlier_restarts + self.owner_restarts
        return replace(self, actor_id=b"", owner_restarts=0, earlier_restarts=restarts)


@dataclass(slots=True, frozen=True, kw_only=True)
class DurableGroup(Durable):
    """The record of a detached placement group.

    Attributes:
        bundle_nodes: {bundle index: node ID} under the last coordinator that placed the group.
    """

    bundle_nodes: dict[int, str] = field(default_factory=dict)

    def request(self) -> GroupRequest:
        """Return the creation request. The group must not have finished."""
        request: GroupRequest = pickle.loads(self.order.package or b"")
        return request


def record_id(instance_id: bytes) -> str:
    """Return the record ID for the ID of an actor or group. It starts with the `id_prefix` of its name."""
    key = detached_key(instance_id).removeprefix(DURABLE_MARK)
    return f"{key[:1].hex()}/{key[1:].hex()}"


def id_prefix(full_name: tuple[str, str]) -> str:
    """Return the part of a record ID that selects its holders, given the record's (namespace, name)."""
    return name_hash(full_name).hex()


def new_actor(
    actor_id: bytes, request: ActorRequest, package: bytes, pinned_ids: list[bytes], node: str, now: float
) -> DurableActor:
    """Return the first record of an actor whose owner runs on `node`.

    Args:
        package, pinned_ids: The results of `orders.pack`.
    """
    namespace, name = request.full_name
    max_restarts = request.spec["max_retries"]
    order = DurableOrder(
        record_id(actor_id),
        name,
        namespace=namespace,
        restarts=max_restarts if max_restarts > 0 else INT32_MAX,
        package=package,
        home=request.home.hex(),
        submitted_s=now,
        shapes=request.shapes,
        pinned_ids=pinned_ids,
    )
    return DurableActor(order, node=node, state=RUNNING, started_s=now, actor_id=actor_id)


def new_group(request: GroupRequest, node: str, now: float) -> DurableGroup:
    """Return the first record of a placement group that `node` coordinates."""
    order = DurableOrder(
        record_id(request.group),
        request.name,
        namespace=GROUPS,
        restarts=INT32_MAX,
        package=pickle.dumps(request),
        submitted_s=now,
    )
    return DurableGroup(order, node=node, state=RUNNING, started_s=now)
