"""Placement groups, as a client sees them: their state, and the tasks and threads that wait for them.

A client subscribes to a group when a remote function targets the group or a thread waits for the group. Tasks wait as
long as their group may still be placed, and fail when the group is removed. A client does not know which nodes hold the
bundles.
"""

from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import Effect, Send, Warn
from zmesh._core.host_names import node_text
from zmesh._core.records import BUNDLE_TASKS_MAX, Entry, Handles
from zmesh._core.shapes import BUNDLE, ShapeKey, bundle_names, group_of, is_bundle
from zmesh._core.tickets import Tickets
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, is_durable, node_peer
from zmesh._wire.messages import ERROR, INLINE, PENDING, Failure, Shape
from zmesh._wire.messages.actors import SUPERSEDED
from zmesh._wire.messages.groups import (
    HELD_BY_GROUPS,
    CreateGroup,
    GroupReply,
    GroupState,
    GroupStatus,
    RemoveGroup,
    WatchGroup,
)

# A wait for a group that is already infeasible fails after this delay, unless a suitable node joins first.
GRACE_S = 1.0
FAILURES: dict[str, str] = {
    GroupStatus.REMOVED: "TaskPlacementGroupRemovedError",
    GroupStatus.INFEASIBLE: "TaskUnschedulableError",
}


@dataclass(slots=True)
class Watched:
    """This client's view of one group. `keys` identifies the queues of the group's tasks."""

    state: str = GroupStatus.PENDING  # may be a plain string from a message, so compare with == rather than `is`
    text: str = ""
    waiters: list[tuple[Entry, bytes]] = field(default_factory=list)  # (future, its value once the group is ready)
    keys: dict[ShapeKey, bool] = field(default_factory=dict)
    bundles: list[Shape] = field(default_factory=list)


class ClientGroups:
    """The groups of one client.

    Args:
        tickets: Tracks the client's requests to nodes.
        totals: A dict that this class fills in. It maps each group to the total resources of the group's bundles.
        resolve: Called with (object table entry, status, value, now) to set an entry's value or error.
        fail: Called with (key, error, now) to make the tasks of a resource shape fail. The error is a (class name,
            message) pair, or None to clear an earlier error.
    """

    def __init__(
        self,
        effects: list[Effect],
        timers: Timers,
        totals: dict[bytes, Shape],
        tickets: Tickets,
        *,
        resolve: Callable[[Entry, int, Any, float], None],
        fail: Callable[[ShapeKey, tuple[str, str] | None, float], None],
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._totals = totals
        self._tickets = tickets
        self._resolve = resolve
        self._fail = fail
        self._groups: dict[bytes, Watched] = {}
        self._requests: dict[int, bytes] = {}  # the group that each pending request creates or removes
        self._moved: dict[bytes, NodeID] = {}  # the new coordinator of each detached group that has failed over
        # Starts looking up a detached group's new coordinator; the lookup calls `relocated` or marks the group REMOVED.
        self.relocate: Callable[[bytes], None] | None = None
        self._lost: Failure | None = None  # the error for all waits, once the client's own node is gone
        self.stays_pending: Callable[[], bool] = lambda: False  # whether an infeasible group waits for more nodes

    def coordinator(self, group: bytes) -> NodeID:
        """Return the last known coordinator of a group."""
        return self._moved.get(group, group[:NODE_ID_BYTES])

    def relocated(self, group: bytes, node: NodeID) -> None:
        """Record that `node` is the new coordinator of a detached group."""
        self._moved[group] = node
        if group in self._groups:
            if self._groups[group].state == GroupStatus.REMOVED:
                # The group was marked as removed only because its coordinator was unreachable.
                self._groups[group].state = GroupStatus.RESCHEDULING
            self._effects.append(Send(node_peer(node), WatchGroup(group)))

    def _find_new_coordinator(self, group: bytes) -> bool:
        """Start looking up a group's new coordinator. Return False if the group cannot fail over."""
        watched = self._groups[group]
        if self.relocate is None or not is_durable(group) or watched.state == GroupStatus.REMOVED:
            return False
        watched.state, watched.text = GroupStatus.RESCHEDULING, "its node is gone, and another has yet to take it over"
        self.relocate(group)
        return True

    def create(
        self,
        group: bytes,
        job: PeerID,
        name: str,
        strategy: str,
        bundles: list[Shape],
        description: bytes = b"",
        nodes: Sequence[NodeID] = (),
    ) -> Entry:
        """Request a new group. Return a future that resolves when the coordinator has replied or died.

        If the name is already taken, the error's `holder` attribute identifies the group that has the name.
        """
        ticket = self._tickets.ask()
        self._requests[ticket.seq] = group
        message = CreateGroup(ticket.seq, group, job, name, strategy, bundles, description, list(nodes))
        self._effects.append(Send(node_peer(self.coordinator(group)), message))
        return ticket

    def remove(self, group: bytes, *, superseded: bool = False) -> Entry:
        """Request a group's removal. Return a future that resolves when the coordinator has replied or died."""
        ticket = self._tickets.ask()
        self._requests[ticket.seq] = group
        self._effects.append(Send(node_peer(self.coordinator(group)), RemoveGroup(ticket.seq, group, superseded)))
        return ticket

    def replied(self, m: GroupReply) -> None:
        """Resolve a request with the coordinator's reply, which may be an error."""
        self._requests.pop(m.request, None)
        failure: Failure | None = (
            ("ConfigError", m.error, {"holder": m.holder} if m.holder else {}) if m.error else None
        )
        self._tickets.answered(m.request, INLINE if failure is None else ERROR, failure)

    def _watch(self, group: bytes) -> Watched:
        watched = self._groups.get(group)
        if watched is None:
            watched = self._groups[group] = Watched()
            self._effects.append(Send(node_peer(self.coordinator(group)), WatchGroup(group)))
        return watched

    def need(self, shape: Shape, key: ShapeKey) -> tuple[str, str] | None:
        """Subscribe to the group named in `shape`, if any.

        Return (error class, message) if the group's tasks must fail.
        """
        group = group_of(shape)
        if not group:
            return None
        watched = self._watch(group)
        watched.keys[key] = True
        return self._failure(group, watched)

    def _failure(self, group: bytes, watched: Watched) -> tuple[str, str] | None:
        name = FAILURES.get(watched.state)
        return None if name is None else (name, self._why(group, watched))

    def await_ready(self, group: bytes, entry: Entry, value: bytes, now: float) -> None:
        """Resolve a future with `value` once all the group's bundles are reserved.

        If the group will never be ready, resolve the future with an error instead.
        """
        if self._lost is not None:
            self._resolve(entry, ERROR, self._lost, now)
            return
        watched = self._watch(group)
        watched.waiters = [(waiter, result) for waiter, result in watched.waiters if waiter.refs]
        watched.waiters.append((entry, value))
        if watched.state in (GroupStatus.CREATED, GroupStatus.REMOVED):
            self._resolve_waiters(group, watched, now)
        elif watched.state == GroupStatus.INFEASIBLE:
            self._timers.set(now + GRACE_S, lambda then: self._resolve_waiters(group, watched, then))

    def _resolve_waiters(self, group: bytes, watched: Watched, now: float) -> None:
        if watched.state not in (GroupStatus.CREATED, *FAILURES):
            return
        waiters, watched.waiters = watched.waiters, []
        name = (
            "PlacementGroupUnschedulableError"
            if watched.state == GroupStatus.INFEASIBLE
            else FAILURES[GroupStatus.REMOVED]
        )
        for entry, value in waiters:
            if watched.state == GroupStatus.CREATED:
                self._resolve(entry, INLINE, value, now)
            else:
                self._resolve(entry, ERROR, (name, self._why(group, watched), {}), now)

    @staticmethod
    def _why(group: bytes, watched: Watched) -> str:
        what = "can never be placed" if watched.state == GroupStatus.INFEASIBLE else "no longer exists"
        return f"placement group {group.hex()} {what}: {watched.text}"

    def state_changed(self, m: GroupState, now: float) -> None:
        """Apply a state update from the group's coordinator."""
        watched = self._groups.get(m.group)
        if (
            watched is None
            or watched.state == GroupStatus.REMOVED
            or (m.text == SUPERSEDED and self._find_new_coordinator(m.group))
        ):
            return
        is_pending = m.state == GroupStatus.INFEASIBLE and self.stays_pending()
        if is_pending and m.text != watched.text:
            self._effects.append(
                Warn(
                    "connect.pending_group",
                    f"placement group {m.group.hex()} is pending until more nodes join: {m.text}",
                )
            )
        if m.state == GroupStatus.RESCHEDULING and m.text == HELD_BY_GROUPS != watched.text:
            # The work in its other bundles may wait for the lost one, and a wait for running work is never reported.
            text = f"placement group {m.group.hex()} has lost a bundle and cannot replace it: {m.text}"
            self._effects.append(Warn("connect.lost_bundle", f"{text}. Remove one of the groups, or add a node"))
        watched.state, watched.text = GroupStatus.PENDING if is_pending else m.state, m.text
        watched.bundles = [dict(shape) for shape in m.bundles if is_bundle(shape)]
        self._totals[m.group] = _totals(m.group, m.bundles)
        for key in watched.keys:
            self._fail(key, self._failure(m.group, watched), now)
        self._resolve_waiters(m.group, watched, now)
        if m.state == GroupStatus.REMOVED:
            self._totals.pop(m.group)
            if not watched.keys:
                del self._groups[m.group]  # forget the group; if it is needed later, `_watch` subscribes to it again

    def node_gone(self, node: NodeID, why: str, now: float) -> None:
        """Handle the loss of a member: the groups that it coordinated are removed, unless they can fail over."""
        for group in [group for group in self._groups if self.coordinator(group) == node]:
            text = f"{node_text(node)}, which coordinated it, is gone: {why}"
            if not self._find_new_coordinator(group):
                self.state_changed(GroupState(group, GroupStatus.REMOVED.value, text, []), now)
        for request in [request for request, group in self._requests.items() if self.coordinator(group) == node]:
            self.replied(GroupReply(request))

    def lose(self, error: Failure, now: float) -> None:
        """Fail all current and future waits, because the client's own node is gone and no updates will arrive."""
        self._lost = error
        for watched in self._groups.values():
            waiters, watched.waiters = watched.waiters, []
            for entry, _ in waiters:
                self._resolve(entry, ERROR, error, now)

    def waits_for(self, entry: Entry) -> str:
        """Describe the group that a future is waiting for, or return "" if there is none."""
        group = self.awaited_by(entry)
        return self.describe(group) if group else ""

    def is_ready(self, group: bytes) -> bool:
        """Return whether all bundles of a subscribed placement group are reserved."""
        return self._groups[group].state == GroupStatus.CREATED

    def awaited(self) -> list[Entry]:
        """Return the pending futures that wait for a placement group to become ready."""
        return [entry for watched in self._groups.values() for entry, _ in watched.waiters]

    def awaited_by(self, entry: Entry) -> bytes:
        """Return the group that a future is waiting for, or b"" if there is none."""
        for group, watched in self._groups.items():
            if entry.status == PENDING and any(waiter is entry for waiter, _ in watched.waiters):
                return group
        return b""

    def bundles(self, group: bytes) -> list[Shape]:
        """Return the bundles of a watched group, as reported by its coordinator."""
        return self._groups[group].bundles

    def describe(self, group: bytes) -> str:
        """Describe the state of a watched group for the user."""
        watched = self._groups[group]
        return f"placement group {group.hex()} is {watched.state}{watched.text and ': '}{watched.text}"

    handles: ClassVar[Handles] = {
        GroupState: lambda self, _, message, now: self.state_changed(message, now),
        GroupReply: lambda self, _, message, now: self.replied(message),
    }


def _totals(group: bytes, bundles: list[Any]) -> Shape:
    """Return the total resources of a group's bundles, under the resource names that tasks request."""
    totals: Shape = {}
    for index, shape in enumerate(bundles):
        amounts = dict(shape) if is_bundle(shape) else {}
        for base, amount in (amounts | {BUNDLE: BUNDLE_TASKS_MAX}).items():
            indexed, wildcard = bundle_names(group, index, base)
            totals[indexed] = amount
            totals[wildcard] = totals.get(wildcard, 0) + amount
    return totals
