"""Placement groups, as a client sees them: their state, and the tasks and threads that wait for them.

A client watches each group that one of its functions is for, or that a thread waits for. Tasks for a group wait while
it may still be placed, and fail when it is removed. A client does not know on which nodes the bundles are.
"""

from collections.abc import Callable, Sequence
from dataclasses import field
from typing import Any, ClassVar

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send, Warn
from zmesh._core.records import BUNDLE_TASKS_MAX, Entry, Handles
from zmesh._core.shapes import BUNDLE, ShapeKey, bundle_names, group_of, is_bundle
from zmesh._core.tickets import Tickets
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, is_durable, node_peer
from zmesh._wire.messages import ERROR, INLINE, PENDING, Shape
from zmesh._wire.messages.actors import SUPERSEDED
from zmesh._wire.messages.groups import CreateGroup, GroupReply, GroupState, RemoveGroup, WatchGroup

GRACE_S = 1.0  # a wait for a group that is infeasible already fails after this time
FAILURES = {"REMOVED": "TaskPlacementGroupRemovedError", "INFEASIBLE": "TaskUnschedulableError"}


@dataclass(slots=True)
class Watched:
    """What this client knows of one group. `keys` are those of the queues of its tasks."""

    state: str = "PENDING"
    text: str = ""
    waiters: list[tuple[Entry, bytes]] = field(default_factory=list)  # (entry, its value once the group is there)
    keys: dict[ShapeKey, bool] = field(default_factory=dict)
    bundles: list[Shape] = field(default_factory=list)


class ClientGroups:
    """The groups of one client.

    Args:
        tickets: for what the client asks of nodes.
        totals: filled with what the bundles of each group have, {group: {name: amount}}.
        resolve: gives an entry its value or error: (entry, status, value, now).
        fail: tasks of a shape fail from now on, (key, (class, text), now); with None they do not any longer.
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
        self._asked: dict[int, bytes] = {}  # {request: group to be made or removed}
        self._moved: dict[bytes, NodeID] = {}  # {detached group: its coordinator, if its ID names another}
        self.relocate: Callable[[bytes], None] | None = None  # starts a search that ends in `relocated` or REMOVED
        self._lost: Any = None  # the failure of everything, once our own node is gone
        self.stays_pending: Callable[[], bool] = lambda: False  # whether an infeasible group waits for more nodes

    def coordinator(self, group: bytes) -> NodeID:
        """Return the last known coordinator of a group."""
        return self._moved.get(group, group[:NODE_ID_BYTES])

    def relocated(self, group: bytes, node: NodeID) -> None:
        """This node coordinates a detached group now."""
        self._moved[group] = node
        if group in self._groups:
            if self._groups[group].state == "REMOVED":  # it was only out of reach
                self._groups[group].state = "RESCHEDULING"
            self._effects.append(Send(node_peer(node), WatchGroup(group)))

    def _seek(self, group: bytes) -> bool:
        """Have the next coordinator of a watched group looked for; returns False if it cannot have one."""
        watched = self._groups[group]
        if self.relocate is None or not is_durable(group) or watched.state == "REMOVED":
            return False
        watched.state, watched.text = "RESCHEDULING", "its node is gone, and another has yet to take it over"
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
        """Have the node that the ID names make a group; the entry resolves when it has taken that on, or is gone.

        An error has the attribute `holder` if another group has its name.
        """
        ticket = self._tickets.ask()
        self._asked[ticket.seq] = group
        message = CreateGroup(ticket.seq, group, job, name, strategy, bundles, description, list(nodes))
        self._effects.append(Send(node_peer(self.coordinator(group)), message))
        return ticket

    def remove(self, group: bytes, *, superseded: bool = False) -> Entry:
        """Have a group removed; the entry resolves when its coordinator has done so, or is gone."""
        ticket = self._tickets.ask()
        self._asked[ticket.seq] = group
        self._effects.append(Send(node_peer(self.coordinator(group)), RemoveGroup(ticket.seq, group, superseded)))
        return ticket

    def replied(self, m: GroupReply) -> None:
        """The coordinator has done what was asked, or says why not."""
        self._asked.pop(m.request, None)
        failure: Any = ("ConfigError", m.error, {"holder": m.holder} if m.holder else {}) if m.error else None
        self._tickets.answered(m.request, INLINE if failure is None else ERROR, failure)

    def _watch(self, group: bytes) -> Watched:
        watched = self._groups.get(group)
        if watched is None:
            watched = self._groups[group] = Watched()
            self._effects.append(Send(node_peer(self.coordinator(group)), WatchGroup(group)))
        return watched

    def need(self, shape: Shape, key: ShapeKey) -> tuple[str, str] | None:
        """A function has this shape: if that is for a group, watch it. Returns (class, text) if its tasks fail."""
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
        """Give the entry that value once the group has all its bundles, or an error when it cannot."""
        if self._lost is not None:
            self._resolve(entry, ERROR, self._lost, now)
            return
        watched = self._watch(group)
        watched.waiters = [waiter for waiter in watched.waiters if waiter[0].refs]  # the others are not needed
        watched.waiters.append((entry, value))
        if watched.state in ("CREATED", "REMOVED"):
            self._answer(group, watched, now)
        elif watched.state == "INFEASIBLE":
            self._timers.set(now + GRACE_S, lambda then: self._answer(group, watched, then))

    def _answer(self, group: bytes, watched: Watched, now: float) -> None:
        if watched.state not in ("CREATED", *FAILURES):
            return
        waiters, watched.waiters = watched.waiters, []
        name = "PlacementGroupUnschedulableError" if watched.state == "INFEASIBLE" else FAILURES["REMOVED"]
        for entry, value in waiters:
            if watched.state == "CREATED":
                self._resolve(entry, INLINE, value, now)
            else:
                self._resolve(entry, ERROR, (name, self._why(group, watched), {}), now)

    @staticmethod
    def _why(group: bytes, watched: Watched) -> str:
        what = "can never be placed" if watched.state == "INFEASIBLE" else "is no more"
        return f"placement group {group.hex()} {what}: {watched.text}"

    def state_changed(self, m: GroupState, now: float) -> None:
        """The coordinator says how a group is."""
        watched = self._groups.get(m.group)
        if watched is None or watched.state == "REMOVED" or (m.text == SUPERSEDED and self._seek(m.group)):
            return
        is_pending = m.state == "INFEASIBLE" and self.stays_pending()
        if is_pending and m.text != watched.text:
            self._effects.append(Warn(f"placement group {m.group.hex()} is pending until more nodes join: {m.text}"))
        watched.state, watched.text = "PENDING" if is_pending else m.state, m.text
        watched.bundles = [dict(shape) for shape in m.bundles if is_bundle(shape)]
        self._totals[m.group] = _totals(m.group, m.bundles)
        for key in watched.keys:
            self._fail(key, self._failure(m.group, watched), now)
        self._answer(m.group, watched, now)
        if m.state == "REMOVED":
            self._totals.pop(m.group)
            if not watched.keys:
                del self._groups[m.group]  # a later request is answered anew

    def node_gone(self, node: NodeID, why: str, now: float) -> None:
        """A member is gone, and the groups it coordinated."""
        for group in [group for group in self._groups if self.coordinator(group) == node]:
            text = f"node {node.hex()}, which coordinated it, is gone: {why}"
            if not self._seek(group):
                self.state_changed(GroupState(group, "REMOVED", text, []), now)
        for request in [request for request, group in self._asked.items() if self.coordinator(group) == node]:
            self.replied(GroupReply(request))

    def lose(self, error: Any, now: float) -> None:
        """The client's own node is gone: no news of groups will come."""
        self._lost = error
        for watched in self._groups.values():
            waiters, watched.waiters = watched.waiters, []
            for entry, _ in waiters:
                self._resolve(entry, ERROR, error, now)

    def waits_for(self, entry: Entry) -> str:
        """Say why an entry that waits for a group has no value yet; "" if it waits for none."""
        group = self.awaited_by(entry)
        return self.describe(group) if group else ""

    def is_there(self, group: bytes) -> bool:
        """Whether a watched group has its bundles."""
        return self._groups[group].state == "CREATED"

    def awaited(self) -> list[Entry]:
        """Return the entries that wait for a group."""
        return [entry for watched in self._groups.values() for entry, _ in watched.waiters]

    def awaited_by(self, entry: Entry) -> bytes:
        """Return the group that an entry waits for, b"" if none."""
        for group, watched in self._groups.items():
            if entry.status == PENDING and any(waiter is entry for waiter, _ in watched.waiters):
                return group
        return b""

    def bundles(self, group: bytes) -> list[Shape]:
        """Return what the bundles of a watched group need, as its coordinator said."""
        return self._groups[group].bundles

    def describe(self, group: bytes) -> str:
        """Say how a watched group is, in words."""
        watched = self._groups[group]
        return f"placement group {group.hex()} is {watched.state}{watched.text and ': '}{watched.text}"

    handles: ClassVar[Handles] = {
        GroupState: lambda self, _, message, now: self.state_changed(message, now),
        GroupReply: lambda self, _, message, now: self.replied(message),
    }


def _totals(group: bytes, bundles: list[Any]) -> Shape:
    """Return what the bundles of a group have, by the names that tasks use."""
    totals: Shape = {}
    for index, shape in enumerate(bundles):
        amounts = dict(shape) if is_bundle(shape) else {}
        for base, amount in (amounts | {BUNDLE: BUNDLE_TASKS_MAX}).items():
            one, every = bundle_names(group, index, base)
            totals[one] = amount
            totals[every] = totals.get(every, 0) + amount
    return totals
