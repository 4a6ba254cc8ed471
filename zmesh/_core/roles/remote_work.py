"""Shares work with other nodes after each scheduling round, and announces this node's unmet resource demand."""

from collections.abc import Callable, Iterable, KeysView
from typing import Any

from zmesh._core.effects import Effect, Send
from zmesh._core.groups.node_side import NodeGroups
from zmesh._core.host_calls import HostCalls
from zmesh._core.links.direct_links import OfferedLinks
from zmesh._core.roles.clients import Clients
from zmesh._core.roles.status import NodeStatus
from zmesh._core.scheduling.matchmaking import Matchmaking
from zmesh._core.scheduling.memory_monitor import MemoryMonitor
from zmesh._core.scheduling.node_leases import NodeLeases, lease_key
from zmesh._core.scheduling.offers import Offers
from zmesh._core.scheduling.remote_nodes import RemoteNodes
from zmesh._core.scheduling.resources import Resources
from zmesh._core.scheduling.workers import SERVING
from zmesh._core.shapes import ShapeKey
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages import Bandwidth, FreeResources, LeasePending, NodeLease, ReduceNodeLease, Shape
from zmesh._wire.messages.nodes import Demand, StateSaved

# A backlog that differs from the last one only in the amounts of its resources is announced at most this often. In a
# program whose tasks each request another amount, the backlog changes with every task.
AMOUNTS_INTERVAL_S = 0.02


def _kinds(backlog: Iterable[tuple[PeerID, ShapeKey]]) -> KeysView[tuple[PeerID, tuple[str, ...]]]:
    """Return the (job, resource names) of each entry of a backlog."""
    return {(job, tuple(dict(key))): None for job, key in backlog}.keys()


class RemoteWork:
    """Coordinates work stealing between this node and others: resource offers, leases and backlog announcements.

    Attributes:
        draining: This node is shutting down, and accepts no more remote work.
    """

    def __init__(
        self,
        host: HostCalls,
        effects: list[Effect],
        *,
        clients: Clients,
        resources: Resources,
        matchmaking: Matchmaking,
        memory_monitor: MemoryMonitor,
        remote_nodes: RemoteNodes,
        node_leases: NodeLeases,
        offers: Offers,
        offered_links: OfferedLinks,
        groups: NodeGroups,
        status: NodeStatus,
    ) -> None:
        self._host = host
        self._effects = effects
        self._clients = clients
        self._resources = resources
        self._matchmaking = matchmaking
        self._memory_monitor = memory_monitor
        self._remote_nodes = remote_nodes
        self._node_leases = node_leases
        self._offers = offers
        self._offered_links = offered_links
        self._groups = groups
        self._status = status
        # The set of (job, resource shape) pairs in the last announced backlog.
        self._announced: dict[tuple[PeerID, ShapeKey], bool] = {}
        self._announced_s = 0.0
        self._announced_held: Shape = {}  # the resources of placement groups
        self._rate = 0  # the measured bandwidth of this node's link, in bytes per second, or 0
        self._told_rate: dict[PeerID, None] = {}  # the clients that know it
        self.draining = False
        # While this node is leaving, the set of its actors that have not yet reported that their state is saved.
        self._saving: dict[PeerID, bool] = {}
        self.node_handlers: dict[type[Any], Callable[[NodeID, Any, float], None]] = {
            FreeResources: self._free_resources,
            NodeLease: self._lease,
            ReduceNodeLease: self._reduce_lease,
            LeasePending: self._lease_pending,
        }
        self.client_handlers: dict[type[Any], Callable[[PeerID, Any, float], None]] = {
            StateSaved: self._state_saved,
        }

    def load_changed(self, node: NodeID, load: dict[str, Any], now: float) -> None:
        """Handle another node's load report, and offer that node resources if it has a backlog of tasks."""
        if node in self._remote_nodes.totals and node not in self._remote_nodes.foreign:
            self._groups.load_changed(node, load, now)
            if self._offers.backlog(node, load.get("backlog", ()), now):
                self._offer(now)

    def bandwidth_measured(self, rate: int) -> None:
        """Tell the clients that have workers here about a new measurement, by which they place their tasks."""
        self._rate, self._told_rate = rate, {}
        for demand in self._matchmaking.demands.values():
            if demand.grant is None:
                self.tell_bandwidth(demand.client)
        for worker in self._matchmaking.workers.values():  # an Executor's workers are actors
            if worker.hosts_actor and self._clients.alive(worker.job):
                self.tell_bandwidth(worker.job)

    def tell_bandwidth(self, client: PeerID) -> None:
        """Send this node's bandwidth to a client that does not know it."""
        if self._rate and client not in self._told_rate:
            self._told_rate[client] = None
            self._effects.append(Send(client, Bandwidth(self._rate)))

    def client_gone(self, client: PeerID) -> None:
        """Forget a local or remote client."""
        self._told_rate.pop(client, None)

    def _state_saved(self, peer: PeerID, message: StateSaved, now: float) -> None:
        del message, now
        self._saving.pop(peer, None)

    def _free_resources(self, node: NodeID, message: FreeResources, now: float) -> None:
        del now
        if node not in self._remote_nodes.foreign:
            self._node_leases.offered(node, message)

    def _lease(self, node: NodeID, m: NodeLease, now: float) -> None:
        self._offers.leased(node)
        if m.client[:NODE_ID_BYTES] != node or not (self._clients.alive(m.client) and self._clients.alive(m.job)):
            return
        if m.workers:
            self.tell_bandwidth(m.client)
            self._clients.set_config(m.job, dict(m.config))
            if m.client == m.job:
                self._offered_links.offer(m.client)
        if m.workers and self.draining:
            self._effects.append(Send(node_peer(node), ReduceNodeLease(m.client, dict(m.shape), 0, m.number)))
            return
        demand = Demand(m.job, m.shape, m.workers, m.depth, m.priority, m.modules, overrides=m.overrides)
        self._matchmaking.demand(m.client, demand, now, lease=m.number)

    def _reduce_lease(self, node: NodeID, m: ReduceNodeLease, now: float) -> None:
        demand = self._matchmaking.demands.get(lease_key(m.client, m.shape))
        if demand is not None:
            self._node_leases.reduced(node, demand, m.workers, m.number)
        self._matchmaking.match(now)

    def _lease_pending(self, node: NodeID, m: LeasePending, now: float) -> None:
        demand = self._matchmaking.demands.get(lease_key(m.client, m.shape))
        if demand is not None:
            self._node_leases.delayed(node, demand, m.workers)
            self._matchmaking.match(now)

    def matched(self, now: float) -> None:
        """After a scheduling round, request missing workers from other nodes, and offer spare resources to others."""
        if not self._remote_nodes.totals:
            return
        self._node_leases.lend()
        for demand in self._matchmaking.demands.values():
            if demand.is_remote:
                self._offers.reply_to_lease(demand)
        self._offer(now)
        if self._resources.held != self._announced_held:
            # Programs read the available resources right after they have created or removed a placement group.
            self._announced_held = dict(self._resources.held)
            self._host.announce(self._status.load(), now, True)
        backlog = {(demand.job, demand.key): True for demand in self._matchmaking.own() if demand.overflow > 0}
        # Announce the end of a backlog immediately, just like its start. Each node may have only a few resource offers
        # outstanding, and other nodes would waste an offer on this node until they learned that the backlog had ended.
        if not backlog.keys() <= self._announced.keys() or (self._announced and not backlog):
            due = self._announced_s + AMOUNTS_INTERVAL_S
            if now < due and backlog and _kinds(backlog) <= _kinds(self._announced):
                self._matchmaking.match_at(due)
                return
            self._announced, self._announced_s = backlog, now
            self._host.announce(self._status.load(), now, True)

    def accepts_work(self, now: float) -> bool:
        """Return whether this node currently takes work from other hosts."""
        return not (self.draining or self._memory_monitor.shortage or self._matchmaking.is_paused(now))

    def _offer(self, now: float) -> None:
        if self.accepts_work(now):
            self._offers.update(now)
        else:
            self._offers.withdraw()

    def drain(self, now: float) -> None:
        """Stop accepting work from other nodes, and return remote tasks that have not started to their owners."""
        self.draining = True
        self._saving = {worker.peer: True for worker in self._matchmaking.workers.values() if worker.state is SERVING}
        self._offers.withdraw()
        self._matchmaking.drain()
        self.matched(now)

    @property
    def busy_actors(self) -> int:
        """The number of actors that have not yet finished their calls and saved their state."""
        return sum(peer in self._matchmaking.workers for peer in self._saving)

    @property
    def drained(self) -> bool:
        """Whether no worker serves a remote client any more, and all actors have saved their state."""
        saving = self.busy_actors
        return not saving and not any(
            demand.is_remote and demand.attached for demand in self._matchmaking.demands.values()
        )
