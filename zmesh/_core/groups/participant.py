"""The participant's side of placement groups: this node's reservations and their deadlines.

    WAITING --fits--> HELD --Commit--> COMMITTED
       |                |                  |
       '--no capacity, timeout, ReleaseBundles, death of the coordinator--> released

A node reserves only its own resources. If another group holds the resources that a request needs, the node refuses at
once. A group therefore never keeps one reservation while it waits for another group's reservation, which could cause a
deadlock. If tasks hold the resources, the node waits until those tasks finish or release the resources.
_core/groups/coordinator.py decides which node reserves which bundles.

If the coordinator of a detached group dies, the committed bundles are kept for ORPHAN_S seconds, so that a new
coordinator can take them over.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import Any, Protocol

from zmesh._base.dataclass import dataclass
from zmesh._core.scheduling.resources import Resources
from zmesh._core.shapes import add_to, is_bundle
from zmesh._core.timers import Timers
from zmesh._wire.constraints import is_constraint
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, is_durable
from zmesh._wire.messages import Shape
from zmesh._wire.messages.groups import AskGroup, BundlesReleased, Refused, ReleaseBundles, Reserve, Reserved

ORPHAN_S = 60.0
QUERY_INTERVAL_S = 5.0  # the interval at which the coordinator is asked about an uncommitted reservation


class ReservationState(Enum):
    """The progress of a reservation."""

    WAITING = auto()  # waiting for running tasks to release the resources
    HELD = auto()  # the resources are reserved, but tasks may not use them yet
    COMMITTED = auto()


WAITING, HELD, COMMITTED = ReservationState


@dataclass(slots=True)
class Reservation:
    """The bundles of one group that a single Reserve message requested from this node."""

    group: bytes
    epoch: int
    shapes: dict[int, Shape]
    coordinator: NodeID  # b"" after the coordinator has died
    state: ReservationState = WAITING
    # In the WAITING state, this timer ends the wait. In the HELD state, the timer sends the next AskGroup message.
    # After the coordinator has died, the timer releases the bundles.
    timer: int = 0


class ParticipantContext(Protocol):
    """What GroupParticipant needs from its node."""

    def send(self, node: NodeID, message: Any, now: float) -> None:
        """Send a message to a node, which may be this one."""

    def request_resources(self, group: bytes, shape: Shape, grant: Callable[[float], None], now: float) -> None:
        """Call `grant` once the resources in `shape` are free."""

    def cancel_request(self, group: bytes) -> None:
        """Cancel a group's pending `request_resources` call."""

    def evict(self, now: float) -> None:
        """Detach or kill the workers in removed bundles."""

    def orphan_expired(self, now: float) -> None:
        """Handle bundles that were released because their dead coordinator was not replaced in time."""

    def is_draining(self) -> bool:
        """Return whether this node has stopped accepting work."""


class GroupParticipant:
    """The placement group reservations of one node."""

    def __init__(self, timers: Timers, resources: Resources, context: ParticipantContext) -> None:
        self._timers = timers
        self._resources = resources
        self._context = context
        self._reservations: dict[bytes, dict[int, Reservation]] = {}  # {group: {epoch: reservation}}
        self._waiting: dict[tuple[bytes, int], Reservation] = {}  # the WAITING reservations, by (group, epoch)

    # From coordinators.

    def reserve(self, node: NodeID, m: Reserve, now: float) -> None:
        """Reserve bundles, now or once tasks have released the resources. Replies with Reserved or Refused."""
        shapes = _parse_bundles(m.bundles)
        total = _sum(shapes)
        if m.group[:NODE_ID_BYTES] != node and not is_durable(m.group):
            return
        if self._take_over(node, m, shapes, now) or m.epoch in self._reservations.get(m.group, ()):
            return
        taken = any((m.group, index) in self._resources.bundles for index in shapes)
        if not shapes or taken or self._context.is_draining() or not self._resources.fits_unreserved(total):
            self._context.send(
                node, Refused(m.group, m.epoch, {} if self._context.is_draining() else self._free()), now
            )
            return
        part = self._waiting[m.group, m.epoch] = Reservation(m.group, m.epoch, shapes, node)
        self._reservations.setdefault(m.group, {})[m.epoch] = part
        part.timer = self._timers.set(now + m.patience_s, lambda then: self._give_up(part, then))
        self._context.request_resources(m.group, total, lambda then: self._granted(part, then), now)

    def _take_over(self, node: NodeID, m: Reserve, shapes: dict[int, Shape], now: float) -> bool:
        """Transfer a group's committed bundles to its new coordinator, and return whether they were transferred.

        If the request does not match those bundles exactly, release the former coordinator's reservations instead.
        """
        former = [part for part in self._reservations.get(m.group, {}).values() if part.coordinator != node]
        held = {index: shape for part in former for index, shape in part.shapes.items()}
        if not former or held != shapes or any(part.state is not COMMITTED for part in former):
            self._drop(former, now)
            return False
        for part in former:
            self._forget(part)
        self._reservations.setdefault(m.group, {})[m.epoch] = Reservation(m.group, m.epoch, shapes, node, COMMITTED)
        self._context.send(node, Reserved(m.group, m.epoch), now)
        return True

    def _granted(self, part: Reservation, now: float) -> None:
        # `hold` can fail even if enough resources are free in total, because free halves of two GPUs do not make a
        # whole GPU.
        if not self._resources.hold(part.group, part.shapes):
            self._give_up(part, now)
            return
        self._timers.cancel(part.timer)
        part.state = HELD
        del self._waiting[part.group, part.epoch]
        part.timer = self._timers.set(now + QUERY_INTERVAL_S, lambda then: self._ask(part, then))
        self._context.send(part.coordinator, Reserved(part.group, part.epoch), now)
        for other in list(self._waiting.values()):
            if not self._resources.fits_unreserved(_sum(other.shapes)):
                self._give_up(other, now)

    def held_for(self, coordinator: NodeID) -> Shape:
        """Return the total resources of the bundles that a node has reserved here."""
        held: Shape = {}
        for parts in self._reservations.values():
            for part in parts.values():
                if part.coordinator == coordinator:
                    for shape in part.shapes.values():
                        add_to(held, shape)
        return held

    def _give_up(self, part: Reservation, now: float) -> None:
        """Stop waiting for resources, and refuse the reservation."""
        self._context.cancel_request(part.group)
        self._forget(part)
        self._context.send(part.coordinator, Refused(part.group, part.epoch, self._free()), now)

    def _forget(self, part: Reservation) -> None:
        self._timers.cancel(part.timer)
        self._waiting.pop((part.group, part.epoch), None)
        del self._reservations[part.group][part.epoch]
        if not self._reservations[part.group]:
            del self._reservations[part.group]

    def _all(self) -> list[Reservation]:
        return [part for parts in self._reservations.values() for part in parts.values()]

    def _ask(self, part: Reservation, now: float) -> None:
        part.timer = self._timers.set(now + QUERY_INTERVAL_S, lambda then: self._ask(part, then))
        self._context.send(part.coordinator, AskGroup(part.group, part.epoch), now)

    def commit(self, node: NodeID, group: bytes, epoch: int) -> None:
        """Allow tasks to run in the bundles that the placement attempt `epoch` has reserved. Idempotent."""
        part = self._reservations.get(group, {}).get(epoch)
        if part is not None and part.state is HELD and part.coordinator == node:
            self._timers.cancel(part.timer)
            part.state = COMMITTED
            for index in part.shapes:
                self._resources.open(group, index)

    def release(self, node: NodeID, m: ReleaseBundles, now: float) -> None:
        """Release the bundles of one placement attempt, or all the group's bundles if `m.epoch` is 0. Idempotent."""
        parts = self._reservations.get(m.group, {}).values()
        self._drop([part for part in parts if m.epoch in (0, part.epoch) and part.coordinator in (node, b"")], now)

    def release_unused(self, node: NodeID, group: bytes, used: list[int], now: float) -> None:
        """Release a group's committed reservations, except those that contain a bundle listed in `used`."""
        for part in list(self._reservations.get(group, {}).values()):
            if (part.coordinator, part.state) == (node, COMMITTED) and not any(index in part.shapes for index in used):
                self._drop([part], now)
                self._context.send(node, BundlesReleased(group, part.epoch), now)

    def node_gone(self, node: NodeID, now: float) -> None:
        """Release a dead coordinator's reservations, except those that a new coordinator may take over."""
        for part in self._all():
            if part.coordinator == node and part.state is COMMITTED and is_durable(part.group):
                self._orphan(part, now)
        self._drop([part for part in self._all() if part.coordinator == node], now)

    def _orphan(self, part: Reservation, now: float) -> None:
        part.coordinator = b""
        part.timer = self._timers.set(now + ORPHAN_S, lambda then: self._expire(part, then))

    def _expire(self, part: Reservation, now: float) -> None:
        self._drop([part], now)
        self._context.orphan_expired(now)

    def _drop(self, parts: list[Reservation], now: float) -> None:
        dropped = []
        for part in parts:
            self._forget(part)
            if part.state is WAITING:
                self._context.cancel_request(part.group)
            else:
                dropped += [self._resources.drop(part.group, index) for index in part.shapes]
        if dropped:
            self._context.evict(now)

    def _free(self) -> Shape:
        free = self._resources.available
        return {name: free[name] for name in self._resources.total if free[name] > 0 and not is_constraint(name)}

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        held: dict[tuple[bytes, int], bool] = {}
        for part in self._all():
            assert (part.state is WAITING) == ((part.group, part.epoch) in self._waiting)
            if part.state is not WAITING:
                for index in part.shapes:
                    assert (part.group, index) not in held, "a bundle is held once"
                    held[part.group, index] = True
                    assert self._resources.bundles[part.group, index].open == (part.state is COMMITTED)
        assert len(held) == len(self._resources.bundles)


def _parse_bundles(bundles: list[Any]) -> dict[int, Shape]:
    """Return {index: shape} for the bundles of a Reserve message, or {} if any is invalid."""
    shapes: dict[int, Shape] = {}
    for bundle in bundles:
        if not isinstance(bundle, list | tuple) or len(bundle) != 2:
            return {}
        index, shape = bundle
        if type(index) is not int or not is_bundle(shape):
            return {}
        shapes[index] = dict(shape)
    return shapes


def _sum(shapes: dict[int, Shape]) -> Shape:
    total: Shape = {}
    for shape in shapes.values():
        for name, amount in shape.items():
            total[name] = total.get(name, 0) + amount
    return total
