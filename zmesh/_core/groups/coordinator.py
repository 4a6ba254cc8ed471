"""The coordinator's side of placement groups: plans where bundles go, and reserves them with a two-phase commit.

    PENDING --all Reserved--> CREATED --a node with bundles died--> RESCHEDULING --all Reserved--> CREATED
       '-- the current members can never hold it --> INFEASIBLE (until they can)
    any state --removed, or its program exited--> REMOVED

The coordinator is the node of the client that created the group. The group's ID begins with the coordinator's NodeID,
so the coordinator can be found without a lookup. The coordinator asks each node in the plan to reserve that node's
bundles. If one node refuses, all the other nodes release their reservations, and the coordinator plans again after a
random delay, so that two groups that collided do not collide again. Each attempt lets the nodes wait longer for running
tasks. _core/groups/participant.py is the other side.

A group is removed when its coordinator or its job exits. Detached groups are the exception: the code in
zmesh/_detached/ arranges for another node to take them over.
"""

import random
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Any, Protocol

from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import Effect, Send
from zmesh._core.groups import bin_packing as packing
from zmesh._core.host_names import node_text
from zmesh._core.scheduling.remote_nodes import RemoteNodes
from zmesh._core.scheduling.resources import Resources
from zmesh._core.shapes import GROUP_ID_BYTES, ShapeKey, is_bundle, shape_key, without_labels
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, is_durable
from zmesh._wire.messages import UNIT, Shape
from zmesh._wire.messages.actors import SUPERSEDED
from zmesh._wire.messages.groups import (
    GAVE_UP,
    HELD_BY_GROUPS,
    NOT_FREE,
    AskGroup,
    BundlesReleased,
    Commit,
    CreateGroup,
    GroupReply,
    GroupState,
    GroupStatus,
    Refused,
    ReleaseBundles,
    ReleaseUnused,
    RemoveGroup,
    Reserve,
    Reserved,
    WatchGroup,
)

RESERVE_WAIT_S = 0.5  # how long a reservation waits for running tasks; doubles after each refusal
RESERVE_WAIT_MAX_S = 30.0
RETRY_S = 0.05  # the base of the exponential backoff after a refusal; jitter shortens each delay by up to half
RETRY_MAX_S = 1.0
# How long the coordinator waits for a node's reply, on top of the time that the node may wait for running tasks.
REPLY_TIMEOUT_S = 10.0
# A group that does not fit on the current nodes is marked infeasible after this delay, in case another node joins.
GRACE_S = 1.0
# If a group still has unplaced bundles after this many seconds, its subscribers are told why. If other groups are
# waiting for the same resources, it also releases the bundles that no task is using.
STUCK_S = 5.0
WAITING_MAX = 4  # how many incomplete groups are gossiped, so that the autoscaler can start hosts for them
# How many results of the search for a placement are cached per group. One placement attempt runs up to this many
# searches, so an unchanged attempt needs no new search.
SEARCHES_KEPT = 5
ENDED_MAX = 100  # how many removed groups remain in the placement group table

PENDING, CREATED, RESCHEDULING, INFEASIBLE, REMOVED = GroupStatus


class GroupContext(Protocol):
    """What placement groups need from the higher layers of their node."""

    def is_client_alive(self, peer: PeerID) -> bool:
        """Return whether a client is alive. If it is, `client_gone` will be called when it exits."""

    def is_draining(self) -> bool:
        """Return whether this node has stopped accepting work."""

    def register_group_name(self, name: str, group: bytes, description: bytes, then: Callable[[bytes], None]) -> None:
        """Register a group's name. The callback `then` receives the ID of the group that holds the name."""

    def release_group_name(self, group: bytes) -> None:
        """Release a group's name, if it has one."""

    def pool_for_bundles(self, strategy: str, bundles: list[Shape]) -> str | None:
        """Return the name of an autoscaling pool whose hosts could hold these bundles."""


@dataclass(slots=True)
class MemberLoad:
    """The resources of another member, as last reported and then adjusted for this coordinator's own requests."""

    available: Shape = field(default_factory=dict)
    held: Shape = field(default_factory=dict)  # the resources reserved by placement group bundles


@dataclass(slots=True)
class Group:
    """One placement group."""

    id: bytes
    job: PeerID  # the job whose exit removes the group; b"" if the group is detached
    name: str
    strategy: str
    bundles: list[Shape]
    nodes: list[NodeID]  # the node of each bundle; b"" if it is not placed
    epochs: list[int]  # the number of the attempt that reserved each bundle; 0 if the bundle is not placed
    state: GroupStatus = PENDING
    text: str = ""
    epoch: int = 0  # the number of the latest reservation attempt
    plan: dict[int, NodeID] = field(default_factory=dict)  # the node of each bundle in the current attempt
    # Whether each node of the current attempt has reserved its bundles. Empty between attempts.
    asked: dict[NodeID, bool] = field(default_factory=dict)
    # Nodes that have refused a reservation or timed out since the last successful attempt.
    refused: dict[NodeID, bool] = field(default_factory=dict)
    failures: int = 0
    stuck_s: float | None = None  # when the current series of failed placement attempts began
    created: bool = False  # whether all bundles have been placed at some point
    timer: int = 0  # the timer that starts the next placement attempt, or times out the current attempt
    grace_timer: int = 0
    watchers: dict[PeerID, bool] = field(default_factory=dict)  # the clients that subscribe to the group's state
    searches: list[tuple[Any, packing.Plan]] = field(default_factory=list)  # cached (input, outcome), oldest first


class GroupCoordinator:
    """Groups that one node coordinates.

    Args:
        resources: This node's own resources.
        send: Called with (node, message, now) to send a message to a node, which may be this one.
    """

    def __init__(
        self,
        node: NodeID,
        rng: random.Random,
        effects: list[Effect],
        timers: Timers,
        resources: Resources,
        remote_nodes: RemoteNodes,
        context: GroupContext,
        send: Callable[[NodeID, Any, float], None],
    ) -> None:
        self._node = node
        self._rng = rng
        self._effects = effects
        self._timers = timers
        self._resources = resources
        self._remote_nodes = remote_nodes
        self._context = context
        self._send = send
        self._groups: dict[bytes, Group] = {}
        self._incomplete: dict[bytes, Group] = {}  # groups with unplaced bundles, oldest first
        self._ended: deque[bytes] = deque()  # the removed groups, oldest first
        # Client requests that are deferred until a group's name is registered, by group ID. Each is a callback that
        # takes the current time.
        self._naming: dict[bytes, list[Callable[[float], None]]] = {}
        self._loads: dict[NodeID, MemberLoad] = {}
        self._epochs = 0
        self.waiting_elsewhere: dict[NodeID, Any] = {}  # each other member's incomplete groups; see `waiting()`

    def _totals(self) -> dict[NodeID, Shape]:
        """Return the total resources of each member that can run our tasks. This node is listed first."""
        remote = self._remote_nodes
        others = {node: total for node, total in remote.totals.items() if node not in remote.foreign}
        return {self._node: self._resources.total, **others}

    def name_holder(self, group: bytes) -> bytes:
        """Return the ID under which a group's name is registered: the group's ID with this node's ID as its prefix.

        The name registry accepts only IDs that begin with the ID of a live node.
        """
        return self._node + group[NODE_ID_BYTES:]

    # From clients.

    def create(self, peer: PeerID, m: CreateGroup, now: float) -> None:
        """Create a group once its name is registered. Reply without waiting for the bundles to be reserved."""
        if m.nodes and m.group in self._ended:  # a group that was removed here is failing over to this node again
            self._ended.remove(m.group)
            del self._groups[m.group]
        error = self._refusal(m)
        if m.name and not error:
            self._naming[m.group] = []

            def on_reply(holder: bytes) -> None:
                self._timers.set(0.0, lambda then: self._named(peer, m, holder, then))

            self._context.register_group_name(m.name, self.name_holder(m.group), m.description, on_reply)
        else:
            self._add_group(peer, m, error, now)

    def _refusal(self, m: CreateGroup) -> str:
        if m.strategy not in packing.STRATEGIES:
            return f"strategy must be one of {', '.join(packing.STRATEGIES)}, not {m.strategy!r}"
        is_ours = m.group[:NODE_ID_BYTES] == self._node or (is_durable(m.group) and m.nodes)
        if len(m.group) != GROUP_ID_BYTES or not is_ours or self._knows(m.group):
            return "the group's ID belongs to another node, or is already in use"
        if not m.bundles or not all(
            isinstance(shape, dict) and is_bundle(without_labels(shape)) for shape in m.bundles
        ):
            return "each bundle must map names of resources to amounts above 0"
        return "the program that would own it has exited" if m.job and not self._context.is_client_alive(m.job) else ""

    def _knows(self, group: bytes) -> bool:
        return group in self._groups or group in self._naming

    def _named(self, peer: PeerID, m: CreateGroup, holder: bytes, now: float) -> None:
        """Create the group unless its name is taken. Then handle the requests deferred during name registration."""
        waiting = self._naming.pop(m.group)
        if holder != self.name_holder(m.group):
            error = f"there is a placement group named {m.name!r} already: remove it, or use another name"
            self._effects.append(Send(peer, GroupReply(m.request, error, holder)))
        else:
            error = self._refusal(m)
            if error:
                self._context.release_group_name(self.name_holder(m.group))
            self._add_group(peer, m, error, now)
        for action in waiting:
            action(now)

    def _add_group(self, peer: PeerID, m: CreateGroup, error: str, now: float) -> None:
        self._effects.append(Send(peer, GroupReply(m.request, error)))
        if not error:
            count = len(m.bundles)
            shapes = [dict(shape) for shape in m.bundles]
            group = Group(m.group, m.job, m.name, m.strategy, shapes, [b""] * count, [0] * count)
            self._groups[m.group] = self._incomplete[m.group] = group
            members = self._totals()
            if any(m.nodes):
                group.state, group.created = RESCHEDULING, True
            if surviving := {index: node for index, node in enumerate(m.nodes[:count]) if node in members}:
                self._reserve(group, surviving, now)
            else:
                self._attempt(group, now)

    def remove(self, peer: PeerID, m: RemoveGroup, now: float) -> None:
        """Remove a group. An unknown group counts as already removed."""
        if m.group in self._naming:
            self._naming[m.group].append(lambda then: self.remove(peer, m, then))
            return
        self._effects.append(Send(peer, GroupReply(m.request)))
        group = self._groups.get(m.group)
        if group is not None:
            self._remove(group, SUPERSEDED if m.superseded else "it was removed", now)

    def name_lost(self, group: bytes, now: float) -> None:
        """Remove a detached group whose name was taken by another group.

        Without its name, the detached group could never be found again.
        """
        loser = next((known for known in self._groups.values() if self.name_holder(known.id) == group), None)
        if loser is not None and not loser.job:
            text = "another group took its name while this node was considered dead"
            self._remove(loser, SUPERSEDED if is_durable(group) else text, now)

    def watch(self, peer: PeerID, m: WatchGroup) -> None:
        """Send a client the state of a group, now and after each change."""
        if m.group in self._naming:
            self._naming[m.group].append(lambda then: self.watch(peer, m))
            return
        group = self._groups.get(m.group)
        if group is None:
            text = f"{node_text(self._node)} has no such placement group"
            self._effects.append(Send(peer, GroupState(m.group, REMOVED.value, text, [])))
        elif self._context.is_client_alive(peer):
            group.watchers[peer] = True
            self._effects.append(Send(peer, self._state_of(group)))

    def client_gone(self, peer: PeerID, now: float) -> None:
        """When a client has exited, remove its subscriptions and the groups that it owned."""
        for group in list(self._groups.values()):
            group.watchers.pop(peer, None)
            if group.job == peer:
                self._remove(group, "the program that owned it has exited", now)

    # From participants.

    def reserved(self, node: NodeID, m: Reserved, now: float) -> None:
        """Record a node's reservation. Commit the attempt once every node in the plan has reserved its bundles."""
        group = self._groups.get(m.group)
        if group is not None and (node, m.epoch) in zip(group.nodes, group.epochs, strict=True):
            return  # this reservation is already committed
        if group is None or m.epoch != group.epoch or node not in group.asked:
            self._send(node, ReleaseBundles(m.group, m.epoch), now)
            return
        group.asked[node] = True
        if not all(group.asked.values()):
            return
        self._timers.cancel(group.timer)
        for participant in group.asked:
            self._send(participant, Commit(group.id, group.epoch), now)
        for index, participant in group.plan.items():
            group.nodes[index], group.epochs[index] = participant, group.epoch
        group.asked, group.plan = {}, {}
        group.failures, group.refused, group.stuck_s = 0, {}, None
        group.created = group.created or all(group.nodes)
        if all(group.nodes):
            self._set_state(group, CREATED, "")
        else:
            # Some bundles are still unplaced, for example because their node died during this attempt.
            self._attempt(group, now)

    def refused(self, node: NodeID, m: Refused, now: float) -> None:
        """Abort the attempt that a node has refused, and record that node's free resources."""
        group = self._groups.get(m.group)
        if node != self._node:
            self._loads.setdefault(node, MemberLoad()).available = dict(m.free)
        if group is not None and m.epoch == group.epoch and node in group.asked:
            del group.asked[node]
            group.refused[node] = True
            if self._is_stuck(group, now) and not group.text.startswith(NOT_FREE):
                self._set_state(group, group.state, NOT_FREE)
            self._abort_attempt(group, now)

    def released(self, node: NodeID, m: BundlesReleased, now: float) -> None:
        """Reschedule the unused bundles that a node has released."""
        group = self._groups.get(m.group)
        if group is None or group.state == REMOVED:
            return
        for index, held in enumerate(zip(group.nodes, group.epochs, strict=True)):
            if held == (node, m.epoch):
                group.nodes[index], group.epochs[index] = b"", 0
        if group.state == CREATED and not all(group.nodes):
            self._set_state(group, RESCHEDULING, "")
        self._attempt(group, now)

    def asked(self, node: NodeID, m: AskGroup, now: float) -> None:
        """Tell a node whether to commit or release its reservation. Send nothing while the attempt is undecided."""
        group = self._groups.get(m.group)
        if group is not None and group.state != REMOVED:
            if m.epoch in group.epochs:
                self._send(node, Commit(m.group, m.epoch), now)
                return
            if m.epoch == group.epoch and node in group.asked:
                # A node sends AskGroup only after it has reserved the bundles, so the query counts as a Reserved
                # message.
                self.reserved(node, Reserved(m.group, m.epoch), now)
                return
        self._send(node, ReleaseBundles(m.group, m.epoch), now)

    # Members.

    def load_changed(self, node: NodeID, available: Shape, held: Shape, now: float) -> None:
        """Record the resources that a member has gossiped. If they have changed, try to place the waiting groups."""
        if self._loads.get(node) != MemberLoad(available, held):
            self._loads[node] = MemberLoad(available, held)
            self.retry_waiting(now)

    def retry_waiting(self, now: float) -> None:
        """Try to place the waiting groups, because a member has joined or resources have become free."""
        # The last group that could not be placed; equivalent groups are skipped, since they would fail too.
        failed: Group | None = None
        for group in list(self._incomplete.values()):
            if not (group.failures or group.asked or (failed is not None and _equivalent(group, failed))):
                self._attempt(group, now)
                failed = failed if group.asked else group

    def node_gone(self, node: NodeID, now: float) -> None:
        """Reschedule the bundles of a member that is gone. `client_gone` is called separately for its clients."""
        self._loads.pop(node, None)
        self.waiting_elsewhere.pop(node, None)
        for group in list(self._groups.values()):
            lost = [index for index, holder in enumerate(group.nodes) if holder == node]
            for index in lost:
                group.nodes[index], group.epochs[index] = b"", 0
            if lost and group.state != REMOVED:
                self._set_state(
                    group, RESCHEDULING, f"{node_text(node)}, which held {len(lost)} of its bundles, is gone"
                )
            if group.asked.pop(node, None) is not None:
                self._abort_attempt(group, now)
            elif lost:
                self._attempt(group, now)

    # Attempts.

    def _capacities(self) -> tuple[dict[NodeID, Shape], dict[NodeID, Shape]]:
        """Return two tables by node: the currently free resources, and the resources that no bundle has reserved."""
        free: dict[NodeID, Shape] = {}
        unreserved: dict[NodeID, Shape] = {}
        for node, total in self._totals().items():
            if node == self._node:
                load = MemberLoad(self._resources.available, self._resources.held)
            else:
                load = self._loads.get(node) or MemberLoad(total)
            free[node] = {name: load.available[name] for name in total if name in load.available}
            unreserved[node] = {name: amount - load.held.get(name, 0) for name, amount in total.items()}
        return free, unreserved

    def _attempt(self, group: Group, now: float) -> None:
        """Plan and reserve the bundles that are not placed. If there is no plan, try again later."""
        lost = {index: group.bundles[index] for index, node in enumerate(group.nodes) if not node}
        if not lost or group.asked or group.state == REMOVED:
            return
        views = self._capacities()
        placement: dict[int, NodeID] | None = None
        # Prefer a placement that avoids the nodes that have recently refused a reservation.
        preferred = [{node: free for node, free in view.items() if node not in group.refused} for view in views]
        for view in (*preferred, *views):
            placement = placement or self._search(group, lost, view).nodes
        if placement is None:
            self._check_feasibility(group, lost, now)
            if self._is_stuck(group, now) and any(group.nodes) and self._others_wait(group):
                for node in dict.fromkeys(filter(None, group.nodes)):
                    self._send(node, ReleaseUnused(group.id), now)
            self._schedule_attempt(group, RETRY_MAX_S / 2, now)
            return
        self._reserve(group, placement, now)

    @staticmethod
    def _is_stuck(group: Group, now: float) -> bool:
        if group.stuck_s is None:
            group.stuck_s = now
        return now - group.stuck_s >= STUCK_S

    def _others_wait(self, group: Group) -> bool:
        """Return whether another placement group is waiting for a type of resource that this group has reserved."""
        held = {name: True for shape, node in zip(group.bundles, group.nodes, strict=True) if node for name in shape}
        rows = [row for rows in (self.waiting(), *self.waiting_elsewhere.values()) for row in rows]
        wanted = [shape for other, _, bundles in rows if other != group.id.hex() for shape, *_ in bundles]
        return any(name in held for shape in wanted for name in shape)

    def _timed_out(self, group: Group, now: float) -> None:
        """Abort an attempt that has timed out, and from now on prefer other nodes to those that did not reply."""
        group.refused |= {node: True for node, has_reserved in group.asked.items() if not has_reserved}
        self._abort_attempt(group, now)

    def _reserve(self, group: Group, placement: dict[int, NodeID], now: float) -> None:
        self._mark_feasible(group)
        self._timers.cancel(group.timer)
        self._epochs += 1
        group.epoch, group.plan, group.asked = self._epochs, placement, dict.fromkeys(placement.values(), False)
        wait_s = min(RESERVE_WAIT_S * 2**group.failures, RESERVE_WAIT_MAX_S)
        group.timer = self._timers.set(now + wait_s + REPLY_TIMEOUT_S, lambda then: self._timed_out(group, then))
        for node in group.asked:
            bundles = [
                (index, without_labels(group.bundles[index])) for index, target in placement.items() if target == node
            ]
            self._send(node, Reserve(group.id, group.epoch, bundles, wait_s), now)
            available = self._loads.get(node, MemberLoad()).available
            # Deduct the bundles from the node's free resources, so that the next group's plan does not count on them.
            for _, shape in bundles:
                available |= {name: available.get(name, 0) - amount for name, amount in shape.items()}

    def _search(self, group: Group, lost: dict[int, Shape], free: dict[NodeID, Shape]) -> packing.Plan:
        """Find nodes for the unplaced bundles. Results are cached, because a waiting group retries often."""
        problem = (list(group.nodes), free)
        outcome = next((known for earlier, known in group.searches if earlier == problem), None)
        if outcome is None:
            outcome = packing.plan(group.strategy, lost, free, [node for node in group.nodes if node], self._totals())
        others = [(earlier, known) for earlier, known in group.searches if earlier != problem]
        group.searches = [*others, (problem, outcome)][-SEARCHES_KEPT:]
        return outcome

    def _abort_attempt(self, group: Group, now: float) -> None:
        """Release the reservations of a failed attempt, and schedule the next one."""
        for node in group.asked:
            self._send(node, ReleaseBundles(group.id, group.epoch), now)
        group.asked, group.plan = {}, {}
        group.failures = min(group.failures + 1, 30)
        self._schedule_attempt(group, min(RETRY_S * 2**group.failures, RETRY_MAX_S), now)

    def _schedule_attempt(self, group: Group, pause_s: float, now: float) -> None:
        self._timers.cancel(group.timer)
        at = now + pause_s * (0.5 + self._rng.random() / 2)
        group.timer = self._timers.set(at, lambda then: self._attempt(group, then))

    def _check_feasibility(self, group: Group, lost: dict[int, Shape], now: float) -> None:
        """Decide whether a group that cannot be placed now is infeasible, or is only waiting for busy resources."""
        placement, certain = self._search(group, lost, {node: dict(total) for node, total in self._totals().items()})
        if placement is not None or not certain:
            self._mark_feasible(group)
            _, unreserved = self._capacities()
            text = HELD_BY_GROUPS if self._search(group, lost, unreserved).is_certain and certain else GAVE_UP
            if self._is_stuck(group, now) and text != group.text:
                self._set_state(group, group.state, text)
        elif not group.grace_timer and group.state != INFEASIBLE:
            group.grace_timer = self._timers.set(now + GRACE_S, lambda then: self._mark_infeasible(group))

    def _mark_feasible(self, group: Group) -> None:
        """Clear a group's INFEASIBLE state and its grace timer, because the group may fit on the current nodes."""
        self._timers.cancel(group.grace_timer)
        group.grace_timer = 0
        if group.state == INFEASIBLE:
            self._set_state(group, RESCHEDULING if group.created else PENDING, "")

    def _mark_infeasible(self, group: Group) -> None:
        group.grace_timer = 0
        pool = self._context.pool_for_bundles(
            group.strategy, [shape for shape, node in zip(group.bundles, group.nodes, strict=True) if not node]
        )
        if pool:
            text = f"it waits for hosts of pool {pool}"
            if text != group.text:
                self._set_state(group, RESCHEDULING if group.created else PENDING, text)
            return
        self._set_state(
            group,
            INFEASIBLE,
            packing.explain_infeasible(group.strategy, group.bundles, self._totals()),
        )

    def _remove(self, group: Group, text: str, now: float) -> None:
        if group.state == REMOVED:
            return
        self._timers.cancel(group.timer)
        self._timers.cancel(group.grace_timer)
        for node in dict.fromkeys([*(node for node in group.nodes if node), *group.asked]):
            self._send(node, ReleaseBundles(group.id, 0), now)
        totals = self._totals()
        for node, shape in zip(group.nodes, group.bundles, strict=True):
            # Count the bundle as free now, because gossip would take seconds to report it.
            available, total = self._loads.get(node, MemberLoad()).available, totals.get(node, {})
            available |= {name: min(available.get(name, 0) + shape[name], total.get(name, 0)) for name in shape}
        group.asked, group.plan = {}, {}
        group.nodes, group.epochs = [b""] * len(group.bundles), [0] * len(group.bundles)
        self._context.release_group_name(self.name_holder(group.id))
        self._set_state(group, REMOVED, text)
        group.watchers.clear()
        self._ended.append(group.id)
        if len(self._ended) > ENDED_MAX:
            del self._groups[self._ended.popleft()]

    # Outputs.

    def _set_state(self, group: Group, state: GroupStatus, text: str) -> None:
        group.state, group.text = state, text
        if state in (CREATED, REMOVED):
            self._incomplete.pop(group.id, None)
            group.searches = []
        else:
            self._incomplete[group.id] = group
        self._effects += [Send(peer, self._state_of(group)) for peer in group.watchers]

    @staticmethod
    def _state_of(group: Group) -> GroupState:
        return GroupState(group.id, group.state.value, group.text, [without_labels(shape) for shape in group.bundles])

    def waiting(self) -> list[list[Any]]:
        """Return [group, strategy, [[bundle, count], ...]] for the incomplete groups, oldest first."""
        rows = []
        for group in islice(self._incomplete.values(), WAITING_MAX):
            counts: dict[ShapeKey, int] = {}
            for shape, node in zip(group.bundles, group.nodes, strict=True):
                if not node:
                    counts[shape_key(shape)] = counts.get(shape_key(shape), 0) + 1
            rows.append([group.id.hex(), group.strategy, [[dict(shape), count] for shape, count in counts.items()]])
        return rows

    def detached(self, *, durable: bool = True) -> list[str]:
        """Return the name, or else the ID, of each detached group. `durable=False` omits groups that can fail over."""
        groups = [group for group in self._groups.values() if not group.job and group.state != REMOVED]
        return [group.name or group.id.hex() for group in groups if durable or not is_durable(group.id)]

    def describe(self) -> dict[str, Any]:
        """Return the rows of the placement group table by group ID. Resource amounts are floats, such as 0.5 CPUs."""
        return {
            group.id.hex(): {
                "placement_group_id": group.id.hex(),
                "name": group.name,
                "strategy": group.strategy,
                "state": group.state.value,
                "why": group.text,
                "bundles": {
                    index: {name: amount / UNIT for name, amount in without_labels(shape).items()}
                    for index, shape in enumerate(group.bundles)
                },
                "bundles_to_node_id": {index: node.hex() for index, node in enumerate(group.nodes)},
            }
            for group in self._groups.values()
        }

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        members = self._totals()
        for group in self._groups.values():
            assert all(node in members for node in group.nodes if node), "a bundle is placed on a node that is gone"
            assert all(node in members for node in group.asked)
            assert (group.state == CREATED) == (group.state != REMOVED and all(group.nodes))
            assert all(bool(node) == bool(epoch) for node, epoch in zip(group.nodes, group.epochs, strict=True))
            assert group.state != REMOVED or not group.asked
            assert (group.id in self._incomplete) == (group.state not in (CREATED, REMOVED))


def _equivalent(a: Group, b: Group) -> bool:
    return (a.strategy, a.bundles, a.nodes, a.state) == (b.strategy, b.bundles, b.nodes, b.state)
