"""Connects a node's placement group coordinator, participant, resources and workers.

Messages from this node to itself are deferred with a timer, and then handled like any other. When a bundle is removed,
the node kills the workers that are running a task in that bundle, and detaches the bundle's other workers.
"""

import random
from collections.abc import Callable
from typing import Any

from zmesh._core.effects import Effect, KillProcess, Send
from zmesh._core.groups.coordinator import GroupContext, GroupCoordinator
from zmesh._core.groups.participant import GroupParticipant
from zmesh._core.scheduling.matchmaking import Matchmaking
from zmesh._core.scheduling.remote_nodes import RemoteNodes
from zmesh._core.scheduling.resources import Resources
from zmesh._core.shapes import group_of
from zmesh._core.timers import Timers
from zmesh._wire.ids import NodeID, PeerID, node_peer
from zmesh._wire.messages import KILL_GROUP_REMOVED, UNIT, Shape
from zmesh._wire.messages.groups import (
    AskGroup,
    BundlesReleased,
    Commit,
    CreateGroup,
    Refused,
    ReleaseBundles,
    ReleaseUnused,
    RemoveGroup,
    Reserve,
    Reserved,
    WatchGroup,
)

# A worker does not count as idle until this many seconds after it was assigned to a client, because its first task may
# still be on its way.
FRESH_S = 0.02
LEAVE_S = 2.0  # a worker that is still in a removed bundle after this time is killed, even if it is idle
EVICT_S = 0.05  # how often workers in removed bundles are checked again, since an idle worker may have started a task
EVICT_FIRST_S = 0.002  # the first such interval, which doubles up to EVICT_S


class NodeGroups:
    """A node's placement groups: those that it coordinates, and those for which it holds bundles.

    Attributes:
        client_handlers, node_handlers: The handlers for messages from clients and from nodes, by message class.
    """

    def __init__(
        self,
        node: NodeID,
        rng: random.Random,
        effects: list[Effect],
        timers: Timers,
        resources: Resources,
        matchmaking: Matchmaking,
        remote_nodes: RemoteNodes,
        context: GroupContext,
    ) -> None:
        self._node = node
        self._effects = effects
        self._timers = timers
        self._matchmaking = matchmaking
        self._timer = 0
        self._context = context
        # Maps each worker in a removed bundle to the time when its eviction began, or to None once it has been killed.
        self._leaving: dict[PeerID, float | None] = {}
        self.coordinator = GroupCoordinator(node, rng, effects, timers, resources, remote_nodes, context, self.send)
        self.participant = GroupParticipant(timers, resources, self)
        coordinator, bundles = self.coordinator, self.participant
        self.client_handlers: dict[type[Any], Callable[[PeerID, Any, float], None]] = {
            CreateGroup: coordinator.create,
            RemoveGroup: coordinator.remove,
            WatchGroup: lambda peer, m, now: coordinator.watch(peer, m),
        }
        self.node_handlers: dict[type[Any], Callable[[NodeID, Any, float], None]] = {
            Reserve: bundles.reserve,
            Reserved: coordinator.reserved,
            Refused: coordinator.refused,
            Commit: self._commit,
            ReleaseBundles: self._release,
            AskGroup: coordinator.asked,
            ReleaseUnused: self._release_unused,
            BundlesReleased: coordinator.released,
        }

    def send(self, node: NodeID, message: Any, now: float) -> None:
        """Send a message to a node, which may be this one."""
        if node == self._node:
            self._timers.set(now, lambda then: self.node_handlers[type(message)](node, message, then))
        else:
            self._effects.append(Send(node_peer(node), message))

    def request_resources(self, group: bytes, shape: Shape, grant: Callable[[float], None], now: float) -> None:
        """Call `grant` once the resources in `shape` are free."""
        self._matchmaking.reserve(group, shape, grant, now)

    def cancel_request(self, group: bytes) -> None:
        """Cancel a group's pending `request_resources` call."""
        self._matchmaking.client_gone(group)

    def orphan_expired(self, now: float) -> None:
        """Schedule tasks on the resources of released bundles.

        Called when bundles are released because their dead coordinator was not replaced in time.
        """
        self._matchmaking.match(now)

    def is_draining(self) -> bool:
        """Return whether this node has stopped accepting work."""
        return self._context.is_draining()

    def _commit(self, node: NodeID, m: Commit, now: float) -> None:
        self.participant.commit(node, m.group, m.epoch)
        self._matchmaking.match(now)

    def _release(self, node: NodeID, m: ReleaseBundles, now: float) -> None:
        self.participant.release(node, m, now)
        self._matchmaking.match(now)
        self.coordinator.retry_waiting(now)

    def _release_unused(self, node: NodeID, m: ReleaseUnused, now: float) -> None:
        allocated = [
            worker.allocation.bundle for worker in self._matchmaking.workers.values() if worker.allocation is not None
        ]
        used = [bundle.index for bundle in allocated if bundle is not None and bundle.group == m.group]
        self.participant.release_unused(node, m.group, used, now)
        self._matchmaking.match(now)

    def client_gone(self, peer: PeerID, now: float) -> None:
        """Handle the exit of a local or remote client."""
        self.coordinator.client_gone(peer, now)

    def node_gone(self, node: NodeID, now: float) -> None:
        """Release the reservations that a lost node coordinated, and reschedule the bundles that it held."""
        self.participant.node_gone(node, now)
        self.coordinator.node_gone(node, now)

    def load_changed(self, node: NodeID, load: dict[str, Any], now: float) -> None:
        """Handle a member's gossiped load report.

        The report may lack the resource amounts, which its sender omits if the report would be too large.
        """
        self.coordinator.waiting_elsewhere[node] = load.get("groups", ())
        if "available" in load:
            self.coordinator.load_changed(node, _units(load["available"]), _units(load.get("held", {})), now)
        for shape, _, _ in load.get("backlog", ()):
            group = group_of(shape)
            if group:
                self._recall_idle_workers(group, now)

    def _recall_idle_workers(self, group: bytes, now: float) -> None:
        """Detach the idle workers in a group's local bundles, to make room for another node's queued tasks."""
        for worker in list(self._matchmaking.workers.values()):
            bundle = worker.allocation.bundle if worker.allocation is not None else None
            parked = now - worker.attached_s >= FRESH_S and not self._matchmaking.executes(worker)
            if bundle is not None and bundle.group == group and parked:
                self._matchmaking.recall(worker)

    def evict(self, now: float, delay_s: float = EVICT_FIRST_S) -> None:
        """Detach or kill the workers in removed bundles, and repeat until none is left."""
        self._timers.cancel(self._timer)
        self._timer = 0
        before, self._leaving = self._leaving, {}
        for worker in list(self._matchmaking.workers.values()):
            bundle = worker.allocation.bundle if worker.allocation is not None else None
            if bundle is None or bundle.open:
                continue
            since = self._leaving[worker.peer] = before.get(worker.peer, now)
            if since is not None and (self._matchmaking.executes(worker) or now - since >= LEAVE_S):
                worker.reason = KILL_GROUP_REMOVED
                self._leaving[worker.peer] = None
                self._effects.append(KillProcess(worker.peer))
            elif since is not None:
                self._matchmaking.recall(worker)
        if self._leaving:
            self._timer = self._timers.set(now + delay_s, lambda then: self.evict(then, min(2 * delay_s, EVICT_S)))
        if any(peer not in self._leaving for peer in before):  # a bundle is freed when its last worker leaves
            self.coordinator.retry_waiting(now)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        self.coordinator.check()
        self.participant.check()


def _units(amounts: dict[str, float]) -> Shape:
    """Convert amounts to units of 1/10,000, omitting exhausted resources."""
    return {name: round(amount * UNIT) for name, amount in amounts.items() if amount > 0}
