"""The coordinator's half of placement groups: plans where bundles go, and reserves them in two phases.

    PENDING --all Reserved--> CREATED --a node with bundles died--> RESCHEDULING --all Reserved--> CREATED
       '-- no members like these could ever hold it --> INFEASIBLE (until they can)
    from each of them  --removed, its program ended--> REMOVED

The coordinator is the node of the client that made the group. The group's ID begins with its NodeID, so it is never
looked up. The coordinator asks each node for its share. If one refuses, all give back what they reserved, and the
coordinator plans again after a random pause, so that two groups that collided do not collide again. Each time the nodes
are asked to wait longer for running tasks. The other half is _core/groups/participant.py. A group ends with its
coordinator and with its program, unless it is detached: then zmesh/_detached/ has another node take it over.
"""

import random
from collections import deque
from collections.abc import Callable
from dataclasses import field
from itertools import islice
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._core.groups import bin_packing as packing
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
    Refused,
    ReleaseBundles,
    ReleaseUnused,
    RemoveGroup,
    Reserve,
    Reserved,
    WatchGroup,
)

PATIENCE_S = 0.5  # tasks are waited for so long at first; twice as long after each refusal
PATIENCE_MAX_S = 30.0
RETRY_S = 0.05  # after a refusal, half of it by chance; doubles too
RETRY_MAX_S = 1.0
ANSWER_S = 10.0  # beyond its patience, a node that has not answered is asked anew
GRACE_S = 1.0  # what no members could hold is called infeasible after this time, so that one may still join
STUCK_S = 5.0  # a group that lacks bundles for this long says why, and lets waiting groups have its unused ones
WAITING_MAX = 4  # groups that gossip tells of, for which hosts may be started
SEARCHES_KEPT = 5  # for each group: as many as one attempt makes
ENDED_MAX = 100  # groups that were removed, kept for the table

PENDING, CREATED, RESCHEDULING = "PENDING", "CREATED", "RESCHEDULING"
INFEASIBLE, REMOVED = "INFEASIBLE", "REMOVED"


@dataclass(slots=True)
class Group:
    """One placement group."""

    id: bytes
    job: PeerID  # with which it ends; b"" of a detached one
    name: str
    strategy: str
    bundles: list[Shape]
    nodes: list[NodeID]  # by bundle; b"" of one that has none
    epochs: list[int]  # by bundle: under which it is held
    state: str = PENDING
    text: str = ""
    epoch: int = 0  # of the last attempt
    plan: dict[int, NodeID] = field(default_factory=dict)  # of the attempt under way
    asked: dict[NodeID, bool] = field(default_factory=dict)  # {node: whether it has reserved}; {}: no attempt
    refused: dict[NodeID, bool] = field(default_factory=dict)  # {node that had no room when asked last: True}
    failures: int = 0
    stuck_s: float | None = None  # since when its attempts have failed
    created: bool = False  # it had all its bundles once
    timer: int = 0  # until the next attempt, or until this one takes too long
    grace_timer: int = 0
    watchers: dict[PeerID, bool] = field(default_factory=dict)  # {client: True}
    searches: list[tuple[Any, packing.Outcome]] = field(default_factory=list)  # (input, outcome), the latest last


class GroupCoordinator:
    """Groups that one node coordinates.

    Args:
        totals: returns {member: its resources in all}, this node first.
        resources: this node's own.
        tell: says something to a node, this one too: (node, message, now).
        alive: whether a client lives; from now on its end is told by `client_gone`.
        take: takes a name for a group: (group's message, what to do then with the ID of the group that has it).
        free: the name of a group is free again: (group).
        pool_for: returns the pool whose hosts could hold bundles that no members can, "" if none: (strategy, bundles).
    """

    def __init__(
        self,
        node: NodeID,
        rng: random.Random,
        effects: list[Effect],
        timers: Timers,
        resources: Resources,
        *,
        totals: Callable[[], dict[NodeID, Shape]],
        tell: Callable[[NodeID, Any, float], None],
        alive: Callable[[PeerID], bool],
        take: Callable[[CreateGroup, Callable[[bytes], None]], None],
        free: Callable[[bytes], None],
        pool_for: Callable[[str, list[Shape]], str],
    ) -> None:
        self._node = node
        self._rng = rng
        self._effects = effects
        self._timers = timers
        self._resources = resources
        self._totals = totals
        self._tell = tell
        self._alive = alive
        self._take = take
        self._free = free
        self._pool_for = pool_for
        self._groups: dict[bytes, Group] = {}
        self._incomplete: dict[bytes, Group] = {}  # those that lack bundles, the oldest first
        self._ended: deque[bytes] = deque()  # those that were removed, likewise
        # {group that waits for its name: what clients want of it meanwhile, to be called with the time}
        self._naming: dict[bytes, list[Callable[[float], None]]] = {}
        self._heard: dict[NodeID, tuple[Shape, Shape]] = {}  # {other member: (available, held by bundles) as it said}
        self._epochs = 0
        self.waiting_elsewhere: dict[NodeID, Any] = {}  # {other member: its `waiting()`, as gossip reports it}

    def name_holder(self, group: bytes) -> bytes:
        """Return the ID under which a group's name is registered, which must begin with that of a live node."""
        return self._node + group[NODE_ID_BYTES:]

    # From clients.

    def create(self, peer: PeerID, m: CreateGroup, now: float) -> None:
        """Make a group, once it has its name; answered before it has its bundles."""
        if m.nodes and m.group in self._ended:  # it returns to this node
            self._ended.remove(m.group)
            del self._groups[m.group]
        error = self._refusal(m)
        if m.name and not error:
            self._naming[m.group] = []

            def answered(holder: bytes) -> None:
                self._timers.set(0.0, lambda then: self._named(peer, m, holder, then))

            self._take(m, answered)
        else:
            self._make(peer, m, error, now)

    def _refusal(self, m: CreateGroup) -> str:
        if m.strategy not in packing.STRATEGIES:
            return f"strategy must be one of {', '.join(packing.STRATEGIES)}, not {m.strategy!r}"
        is_ours = m.group[:NODE_ID_BYTES] == self._node or (is_durable(m.group) and m.nodes)
        if len(m.group) != GROUP_ID_BYTES or not is_ours or self._knows(m.group):
            return "the group's ID belongs to another node, or is already in use"
        if not m.bundles or not all(isinstance(one, dict) and is_bundle(without_labels(one)) for one in m.bundles):
            return "each bundle must map names of resources to amounts above 0"
        return "the program that would own it has exited" if m.job and not self._alive(m.job) else ""

    def _knows(self, group: bytes) -> bool:
        return group in self._groups or group in self._naming

    def _named(self, peer: PeerID, m: CreateGroup, holder: bytes, now: float) -> None:
        """The group `holder` has the name: only if that is the new one, it is made."""
        waiting = self._naming.pop(m.group)
        if holder != self.name_holder(m.group):
            error = f"there is a placement group named {m.name!r} already: remove it, or use another name"
            self._effects.append(Send(peer, GroupReply(m.request, error, holder)))
        else:
            error = self._refusal(m)
            if error:
                self._free(m.group)
            self._make(peer, m, error, now)
        for action in waiting:
            action(now)

    def _make(self, peer: PeerID, m: CreateGroup, error: str, now: float) -> None:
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
                self._try(group, now)

    def remove(self, peer: PeerID, m: RemoveGroup, now: float) -> None:
        """End a group; one that is not known is none already."""
        if m.group in self._naming:
            self._naming[m.group].append(lambda then: self.remove(peer, m, then))
            return
        self._effects.append(Send(peer, GroupReply(m.request)))
        group = self._groups.get(m.group)
        if group is not None:
            self._end(group, SUPERSEDED if m.superseded else "it was removed", now)

    def nameless(self, group: bytes, now: float) -> None:
        """A group has lost its name to another. A detached one could never be found again, so it ends."""
        found = next((one for one in self._groups.values() if self.name_holder(one.id) == group), None)
        if found is not None and not found.job:
            text = "another group took its name while this node was considered dead"
            self._end(found, SUPERSEDED if is_durable(group) else text, now)

    def watch(self, peer: PeerID, m: WatchGroup) -> None:
        """Tell a client the state of a group, and of each change from now on."""
        if m.group in self._naming:
            self._naming[m.group].append(lambda then: self.watch(peer, m))
            return
        group = self._groups.get(m.group)
        if group is None:
            text = f"node {self._node.hex()} has no such placement group"
            self._effects.append(Send(peer, GroupState(m.group, REMOVED, text, [])))
        elif self._alive(peer):
            group.watchers[peer] = True
            self._effects.append(Send(peer, self._state_of(group)))

    def client_gone(self, peer: PeerID, now: float) -> None:
        """A client has ended: so do the groups of its job. It is not told of others any longer."""
        for group in list(self._groups.values()):
            group.watchers.pop(peer, None)
            if group.job == peer:
                self._end(group, "the program that owned it has exited", now)

    # From participants.

    def reserved(self, node: NodeID, m: Reserved, now: float) -> None:
        """A node has set aside its share; when all have, tasks may run."""
        group = self._groups.get(m.group)
        if group is None or m.epoch != group.epoch or node not in group.asked:
            self._tell(node, ReleaseBundles(m.group, m.epoch), now)
            return
        group.asked[node] = True
        if not all(group.asked.values()):
            return
        self._timers.cancel(group.timer)
        for one in group.asked:
            self._tell(one, Commit(group.id, group.epoch), now)
        for index, one in group.plan.items():
            group.nodes[index], group.epochs[index] = one, group.epoch
        group.asked, group.plan = {}, {}
        group.failures, group.refused, group.stuck_s = 0, {}, None
        group.created = group.created or all(group.nodes)
        if all(group.nodes):
            self._set(group, CREATED, "")
        else:
            self._try(group, now)  # another node died meanwhile

    def refused(self, node: NodeID, m: Refused, now: float) -> None:
        """A node has no room: the others give back, and another plan is made after a while."""
        group = self._groups.get(m.group)
        if node != self._node:
            self._heard[node] = (dict(m.free), self._heard.get(node, ({}, {}))[1])
        if group is not None and m.epoch == group.epoch and node in group.asked:
            del group.asked[node]
            group.refused[node] = True
            if self._is_stuck(group, now) and not group.text.startswith(NOT_FREE):
                self._set(group, group.state, NOT_FREE)
            self._give_up(group, now)

    def released(self, node: NodeID, m: BundlesReleased, now: float) -> None:
        """A node has released unused bundles, which must be placed again."""
        group = self._groups.get(m.group)
        if group is None or group.state == REMOVED:
            return
        for index, held in enumerate(zip(group.nodes, group.epochs, strict=True)):
            if held == (node, m.epoch):
                group.nodes[index], group.epochs[index] = b"", 0
        if group.state == CREATED and not all(group.nodes):
            self._set(group, RESCHEDULING, "")
        self._try(group, now)

    def asked(self, node: NodeID, m: AskGroup, now: float) -> None:
        """A node holds a reservation for long: say what becomes of it, if that is known."""
        group = self._groups.get(m.group)
        if group is not None and group.state != REMOVED:
            if m.epoch in group.epochs:
                self._tell(node, Commit(m.group, m.epoch), now)
                return
            if m.epoch == group.epoch and node in group.asked:
                self.reserved(node, Reserved(m.group, m.epoch), now)  # it says so again
                return
        self._tell(node, ReleaseBundles(m.group, m.epoch), now)

    # Members.

    def load_changed(self, node: NodeID, available: Shape, held: Shape, now: float) -> None:
        """Gossip says what is free at a member."""
        if self._heard.get(node) != (available, held):
            self._heard[node] = (available, held)
            self.retry_waiting(now)

    def retry_waiting(self, now: float) -> None:
        """A member came, or something has become free: groups that wait for that may have their bundles now."""
        failed: Group | None = None  # there is no use in planning again for a group like this
        for group in list(self._incomplete.values()):
            if not (group.failures or group.asked or (failed is not None and _alike(group, failed))):
                self._try(group, now)
                failed = failed if group.asked else group

    def node_gone(self, node: NodeID, now: float) -> None:
        """A member is gone: its bundles go elsewhere. Its clients are told of by `client_gone`."""
        self._heard.pop(node, None)
        self.waiting_elsewhere.pop(node, None)
        for group in list(self._groups.values()):
            lost = [index for index, one in enumerate(group.nodes) if one == node]
            for index in lost:
                group.nodes[index], group.epochs[index] = b"", 0
            if lost and group.state != REMOVED:
                self._set(group, RESCHEDULING, f"node {node.hex()}, which held {len(lost)} of its bundles, is gone")
            if group.asked.pop(node, None) is not None:
                self._give_up(group, now)
            elif lost:
                self._try(group, now)

    # Attempts.

    def _views(self) -> list[dict[NodeID, Shape]]:
        """Return what is free at each member, and what would be if all tasks made way."""
        free: dict[NodeID, Shape] = {}
        after: dict[NodeID, Shape] = {}
        for node, total in self._totals().items():
            available, held = self._heard.get(node, (total, {}))
            if node == self._node:
                available, held = self._resources.available, self._resources.held
            free[node] = {name: available[name] for name in total if name in available}
            after[node] = {name: amount - held.get(name, 0) for name, amount in total.items()}
        return [free, after]

    def _try(self, group: Group, now: float) -> None:
        """Ask nodes for the bundles that have none, if there is a plan."""
        lost = {index: group.bundles[index] for index, node in enumerate(group.nodes) if not node}
        if not lost or group.asked or group.state == REMOVED:
            return
        views = self._views()
        found = None
        # A node that refused just now is asked again only if there is no way without it.
        for view in [{n: free for n, free in one.items() if n not in group.refused} for one in views] + views:
            found = found or self._search(group, lost, view)[0]
        if found is None:
            self._judge(group, lost, now)
            if self._is_stuck(group, now) and any(group.nodes) and self._others_wait(group):
                for node in dict.fromkeys(filter(None, group.nodes)):
                    self._tell(node, ReleaseUnused(group.id), now)
            self._again(group, RETRY_MAX_S / 2, now)
            return
        self._reserve(group, found, now)

    @staticmethod
    def _is_stuck(group: Group, now: float) -> bool:
        if group.stuck_s is None:
            group.stuck_s = now
        return now - group.stuck_s >= STUCK_S

    def _others_wait(self, group: Group) -> bool:
        """Return whether another group lacks resources of a kind that this one holds."""
        held = {name: True for shape, node in zip(group.bundles, group.nodes, strict=True) if node for name in shape}
        rows = [row for rows in (self.waiting(), *self.waiting_elsewhere.values()) for row in rows]
        return any(name in held for row in rows if row[0] != group.id.hex() for shape, _ in row[2] for name in shape)

    def _timed_out(self, group: Group, now: float) -> None:
        """Prefer other nodes to those that did not reply. Earlier releases ignore a group that was taken over."""
        group.refused |= {node: True for node, has_reserved in group.asked.items() if not has_reserved}
        self._give_up(group, now)

    def _reserve(self, group: Group, found: dict[int, NodeID], now: float) -> None:
        self._possible(group)
        self._timers.cancel(group.timer)
        self._epochs += 1
        group.epoch, group.plan, group.asked = self._epochs, found, dict.fromkeys(found.values(), False)
        patience_s = min(PATIENCE_S * 2**group.failures, PATIENCE_MAX_S)
        group.timer = self._timers.set(now + patience_s + ANSWER_S, lambda then: self._timed_out(group, then))
        for node in group.asked:
            bundles = [(index, without_labels(group.bundles[index])) for index, one in found.items() if one == node]
            self._tell(node, Reserve(group.id, group.epoch, bundles, patience_s), now)
            available = self._heard.get(node, ({}, {}))[0]
            for _, shape in bundles:  # so that the next group's plan does not count on the same
                available |= {name: available.get(name, 0) - amount for name, amount in shape.items()}

    def _search(self, group: Group, lost: dict[int, Shape], free: dict[NodeID, Shape]) -> packing.Outcome:
        """Look for a plan. A group that waits tries often, so a recent search is not repeated."""
        asked = (list(group.nodes), free)
        outcome = next((known for earlier, known in group.searches if earlier == asked), None)
        if outcome is None:
            outcome = packing.plan(group.strategy, lost, free, [node for node in group.nodes if node], self._totals())
        others = [one for one in group.searches if one[0] != asked]
        group.searches = [*others, (asked, outcome)][-SEARCHES_KEPT:]
        return outcome

    def _give_up(self, group: Group, now: float) -> None:
        """An attempt failed: the nodes that did not refuse give back."""
        for node in group.asked:
            self._tell(node, ReleaseBundles(group.id, group.epoch), now)
        group.asked, group.plan = {}, {}
        group.failures = min(group.failures + 1, 30)
        self._again(group, min(RETRY_S * 2**group.failures, RETRY_MAX_S), now)

    def _again(self, group: Group, pause_s: float, now: float) -> None:
        self._timers.cancel(group.timer)
        at = now + pause_s * (0.5 + self._rng.random() / 2)
        group.timer = self._timers.set(at, lambda then: self._try(group, then))

    def _judge(self, group: Group, lost: dict[int, Shape], now: float) -> None:
        """There is no plan: find out whether there will ever be one."""
        found, certain = self._search(group, lost, {node: dict(total) for node, total in self._totals().items()})
        if found is not None or not certain:
            self._possible(group)
            text = HELD_BY_GROUPS if self._search(group, lost, self._views()[1])[1] and certain else GAVE_UP
            if self._is_stuck(group, now) and text != group.text:
                self._set(group, group.state, text)
        elif not group.grace_timer and group.state != INFEASIBLE:
            group.grace_timer = self._timers.set(now + GRACE_S, lambda then: self._condemn(group))

    def _possible(self, group: Group) -> None:
        """Members could hold it: it only waits."""
        self._timers.cancel(group.grace_timer)
        group.grace_timer = 0
        if group.state == INFEASIBLE:
            self._set(group, RESCHEDULING if group.created else PENDING, "")

    def _condemn(self, group: Group) -> None:
        group.grace_timer = 0
        pool = self._pool_for(
            group.strategy, [one for one, node in zip(group.bundles, group.nodes, strict=True) if not node]
        )
        if pool:
            text = f"it waits for hosts of pool {pool}"
            if text != group.text:
                self._set(group, RESCHEDULING if group.created else PENDING, text)
            return
        self._set(group, INFEASIBLE, packing.why_not(group.strategy, group.bundles, self._totals()))

    def _end(self, group: Group, text: str, now: float) -> None:
        if group.state == REMOVED:
            return
        self._timers.cancel(group.timer)
        self._timers.cancel(group.grace_timer)
        for node in dict.fromkeys([*(node for node in group.nodes if node), *group.asked]):
            self._tell(node, ReleaseBundles(group.id, 0), now)
        totals = self._totals()
        for node, shape in zip(group.nodes, group.bundles, strict=True):
            # Gossip takes seconds to report that the bundle is free.
            available, total = self._heard.get(node, ({}, {}))[0], totals.get(node, {})
            available |= {name: min(available.get(name, 0) + shape[name], total.get(name, 0)) for name in shape}
        group.asked, group.plan = {}, {}
        group.nodes, group.epochs = [b""] * len(group.bundles), [0] * len(group.bundles)
        self._free(group.id)
        self._set(group, REMOVED, text)
        group.watchers.clear()
        self._ended.append(group.id)
        if len(self._ended) > ENDED_MAX:
            del self._groups[self._ended.popleft()]

    # Outputs.

    def _set(self, group: Group, state: str, text: str) -> None:
        group.state, group.text = state, text
        if state in (CREATED, REMOVED):
            self._incomplete.pop(group.id, None)
            group.searches = []
        else:
            self._incomplete[group.id] = group
        self._effects += [Send(peer, self._state_of(group)) for peer in group.watchers]

    @staticmethod
    def _state_of(group: Group) -> GroupState:
        return GroupState(group.id, group.state, group.text, [without_labels(shape) for shape in group.bundles])

    def waiting(self) -> list[list[Any]]:
        """Return [group, strategy, [[bundle, how many], ...]] for those that lack bundles, the oldest first."""
        told = []
        for group in islice(self._incomplete.values(), WAITING_MAX):
            counts: dict[ShapeKey, int] = {}
            for shape, node in zip(group.bundles, group.nodes, strict=True):
                if not node:
                    counts[shape_key(shape)] = counts.get(shape_key(shape), 0) + 1
            told.append([group.id.hex(), group.strategy, [[dict(shape), count] for shape, count in counts.items()]])
        return told

    def detached(self, *, durable: bool = True) -> list[str]:
        """Return the names, else the IDs, of the detached groups, optionally without durable ones."""
        groups = [group for group in self._groups.values() if not group.job and group.state != REMOVED]
        return [group.name or group.id.hex() for group in groups if durable or not is_durable(group.id)]

    def describe(self) -> dict[str, Any]:
        """Return {ID: what the table tells}, in natural units."""
        return {
            group.id.hex(): {
                "placement_group_id": group.id.hex(),
                "name": group.name,
                "strategy": group.strategy,
                "state": group.state,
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
            assert all(node in members for node in group.nodes if node), "a bundle lies on a member"
            assert all(node in members for node in group.asked)
            assert (group.state == CREATED) == (group.state != REMOVED and all(group.nodes))
            assert all(bool(node) == bool(epoch) for node, epoch in zip(group.nodes, group.epochs, strict=True))
            assert group.state != REMOVED or not group.asked
            assert (group.id in self._incomplete) == (group.state not in (CREATED, REMOVED))


def _alike(one: Group, other: Group) -> bool:
    return (one.strategy, one.bundles, one.nodes, one.state) == (
        other.strategy,
        other.bundles,
        other.nodes,
        other.state,
    )
