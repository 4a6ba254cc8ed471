"""Work stealing on the node with excess work: which other nodes may serve its clients, and with how many workers.

A node with spare resources, the *thief*, sends an offer (_core/scheduling/offers.py), which this node keeps until it is
needed. This node replies with a NodeLease, which allows a number of the thief's workers to serve one client. Those
workers then take tasks from the client just as local workers do, and the two nodes forward the messages. A node
allocates only its own resources, so two nodes cannot oversubscribe a third: the thief declines any part of a lease that
it cannot serve.

Source: steal-half, Hendler and Shavit, PODC 2002.
"""

import random
from collections.abc import Callable, Container, Iterable
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._core.scheduling.resources import Resources
from zmesh._core.scheduling.workers import ClientDemand, template_of
from zmesh._core.shapes import ShapeKey, add_to, shape_key
from zmesh._wire.constraints import SPREAD, for_other_nodes
from zmesh._wire.ids import NodeID, PeerID, node_peer
from zmesh._wire.messages import FreeResources, NodeLease, Shape
from zmesh._wire.messages.waiting import NoRoom

Key = tuple[PeerID, ShapeKey]  # identifies a request for workers: (client, resource shape)


@dataclass(slots=True)
class Offer:
    """The resources that another node last offered, minus those that have been leased since."""

    free: Shape
    # The number of the offering node's workers that a job could get if that node preempted other jobs that exceed their
    # fair share. The keys are (job, resources of one task).
    claimable: dict[tuple[PeerID, ShapeKey], int]


@dataclass(slots=True)
class Lease:
    """Permission for another node to run a local client's tasks on a given number of workers."""

    workers: int = 0
    pending: int = 0  # how many of the leased workers are waiting for another job's task to finish
    number: int = 0


class NodeLeases:
    """The leases that one node has granted. Each lets another node's workers serve a local client.

    Args:
        demands: Returns the local clients' requests for workers.
        congested: Returns whether the link to a node is congested.
        config_of: Returns a job's configuration.
        members: The other members of the mesh.
    """

    def __init__(
        self,
        rng: random.Random,
        effects: list[Effect],
        *,
        demands: Callable[[], list[ClientDemand]],
        congested: Callable[[NodeID], bool],
        config_of: Callable[[PeerID], dict[str, Any]],
        members: Container[NodeID],
    ) -> None:
        self._rng = rng
        self._effects = effects
        self._demands = demands
        self._congested = congested
        self._config_of = config_of
        self._members = members
        self._offers: dict[NodeID, Offer] = {}
        # The leases for each request, by the node that provides the workers; oldest first, and never empty.
        self._leases: dict[Key, dict[NodeID, Lease]] = {}
        self._number = 0

    def offered(self, thief: NodeID, message: FreeResources) -> None:
        """Record a node's latest offer in place of any earlier offer, and use it to serve unmet resource requests."""
        self._offers.pop(thief, None)
        if message.free or message.claimable:
            claimable = {(job, shape_key(shape)): workers for job, shape, workers in message.claimable}
            self._offers[thief] = Offer(dict(message.free), claimable)
            for demand in self._by_need():
                self._use_offers(demand, [thief])

    def lend(self) -> None:
        """Grant leases for unmet local requests for workers, and reduce leases that are no longer needed.

        If there are several offers, each lease on free resources covers at most half of the workers that are still
        needed.
        """
        for demand in self._by_need():
            if demand.has_new_hosts:
                self._lease_to_named_nodes(demand)
            if demand.pending > max(0, demand.deficit):
                self._reduce(demand, demand.pending - max(0, demand.deficit), pending=True)
            # A named node may still refuse, so the leases that it would replace stay until the client names none.
            if demand.leased and demand.deficit < 0 and not (demand.hosts and demand.workers):
                self._reduce(demand, -demand.deficit, pending=False)
            if demand.overflow > 0 and demand.host:
                self._lease_to_required_node(demand)
            if demand.overflow > 0 and self._offers:
                self._use_offers(demand, self._rng.sample(list(self._offers), len(self._offers)))

    def revoke(self, demand: ClientDemand, thieves: Iterable[NodeID]) -> None:
        """Cancel the leases that let these nodes' workers serve a resource request."""
        for thief in thieves:
            lease = self._leases.get((demand.client, demand.key), {}).get(thief)
            if lease is not None:
                self._resize(demand, thief, lease, 0, 0)
                self._send_lease(demand, thief, lease)

    def _by_need(self) -> list[ClientDemand]:
        demands = [demand for demand in self._demands() if demand.leased or demand.overflow > 0 or demand.has_new_hosts]
        return sorted(demands, key=lambda demand: demand.leased)

    def _use_offers(self, demand: ClientDemand, thieves: list[NodeID]) -> None:
        if demand.avoid:
            thieves = [thief for thief in thieves if thief not in demand.avoid]
        for thief in thieves:
            if demand.overflow <= 0:
                return
            offer = self._offers[thief]
            fit = Resources.count(demand.needs, offer.free) if offer.free else 0
            if fit > 0 and not self._congested(thief):
                self._lease(demand, thief, min(fit, -(-demand.overflow // min(2, len(self._offers)))))
        # Free resources are exhausted, so ask other nodes to preempt other jobs. Workers that are already waiting for
        # such a preemption are not requested twice.
        claim = (demand.job, shape_key(demand.needs))
        for thief in thieves:
            claimable = self._offers[thief].claimable
            workers = min(claimable.get(claim, 0), demand.overflow - demand.pending)
            if workers > 0 and not self._congested(thief):
                claimable[claim] -= workers
                self._lease(demand, thief, workers)

    def _lease_to_named_nodes(self, demand: ClientDemand) -> None:
        """Ask the nodes that have a client's data for workers, without waiting for an offer. Each is asked once."""
        demand.has_new_hosts = False
        for node, workers in demand.hosts.items():
            lease = self._leases.get((demand.client, demand.key), {}).get(node)
            lacking = workers - (0 if lease is None else lease.workers)
            if lacking > 0 and node in self._members and node not in demand.avoid and not self._congested(node):
                self._lease(demand, node, lacking)

    def _lease_to_required_node(self, demand: ClientDemand) -> None:
        """Request all missing workers from the node that a resource request is pinned to, without waiting for an offer.

        That node may refuse the request.
        """
        if demand.host in self._members and not (demand.refused or self._congested(demand.host)):
            self._lease(demand, demand.host, demand.overflow)
        elif SPREAD in demand.shape and not (demand.attached or demand.leased > demand.pending or demand.no_room_sent):
            if demand.claiming or demand.overflow < demand.deficit:
                return  # workers are already detaching or starting for this resource request
            demand.no_room_sent = True
            self._effects.append(Send(demand.client, NoRoom(dict(demand.shape))))

    def _lease(self, demand: ClientDemand, thief: NodeID, workers: int) -> None:
        lease = self._leases.setdefault((demand.client, demand.key), {}).setdefault(thief, Lease())
        self._resize(demand, thief, lease, lease.workers + workers, lease.pending)
        demand.overflow = max(0, demand.overflow - workers)
        if thief in self._offers:
            add_to(self._offers[thief].free, demand.needs, -workers)
        self._send_lease(demand, thief, lease)

    def _resize(self, demand: ClientDemand, thief: NodeID, lease: Lease, workers: int, pending: int) -> None:
        """Resize a lease, and update the resource request's totals of leased and pending workers to match."""
        pending = min(pending, workers)
        demand.leased += workers - lease.workers
        demand.pending += pending - lease.pending
        lease.workers, lease.pending = workers, pending
        if not workers:
            self._forget((demand.client, demand.key), thief)

    def _forget(self, key: Key, thief: NodeID) -> None:
        del self._leases[key][thief]
        if not self._leases[key]:
            del self._leases[key]

    def _send_lease(self, demand: ClientDemand, thief: NodeID, lease: Lease) -> None:
        self._number += 1
        lease.number = self._number
        config = for_other_nodes(self._config_of(demand.job)) if lease.workers else {}
        template = template_of(demand.job, config, (), demand) if lease.workers else None
        message = NodeLease(
            demand.client,
            demand.job,
            dict(demand.shape),
            lease.workers,
            demand.depth,
            demand.priority,
            config,
            lease.number,
            template.modules if template else [],
            demand.overrides,
        )
        self._effects.append(Send(node_peer(thief), message))

    def _reduce(self, demand: ClientDemand, workers: int, *, pending: bool) -> None:
        """Remove the given number of workers from a resource request's leases, starting with the newest lease.

        If `pending` is true, remove only workers that are still waiting for another job's task to finish.
        """
        cuts = []
        for thief, lease in reversed(self._leases.get((demand.client, demand.key), {}).items()):
            less = min(workers, lease.pending if pending else lease.workers)
            if less:
                cuts.append((thief, lease, less))
                workers -= less
            if not workers:
                break
        for thief, lease, less in cuts:
            self._resize(demand, thief, lease, lease.workers - less, max(0, lease.pending - less))
            self._send_lease(demand, thief, lease)

    def reduced(self, thief: NodeID, demand: ClientDemand, keeps: int, number: int) -> None:
        """Handle a ReduceNodeLease message. `keeps` is the number of workers that the other node still provides.

        A reply to an older lease is ignored.
        """
        lease = self._leases.get((demand.client, demand.key), {}).get(thief)
        if lease is not None and number == lease.number and keeps < lease.workers:
            demand.refused = thief == demand.host
            self._resize(demand, thief, lease, keeps, lease.pending)

    def delayed(self, thief: NodeID, demand: ClientDemand, workers: int) -> None:
        """Handle LeasePending, which reports that some leased workers must first wait for another job's tasks.

        Those tasks may run for a long time, so the same number of workers may be requested from other nodes.
        """
        lease = self._leases.get((demand.client, demand.key), {}).get(thief)
        if lease is not None:
            demand.refused = demand.refused or (thief == demand.host and workers > 0)
            self._resize(demand, thief, lease, lease.workers, workers)

    def client_gone(self, client: PeerID) -> None:
        """Drop the leases of a dead local client.

        The nodes that hold the leases learn of the death separately, so no message is sent.
        """
        for key in [(owner, shape) for owner, shape in self._leases if owner == client]:
            del self._leases[key]

    def node_gone(self, node: NodeID, demand_of: Callable[[Key], ClientDemand | None]) -> None:
        """Drop the offer and leases of a dead member, so that other nodes can take over its work."""
        self._offers.pop(node, None)
        for key in [key for key, leases in self._leases.items() if node in leases]:
            demand = demand_of(key)
            if demand is None:
                self._forget(key, node)
            else:
                self._resize(demand, node, self._leases[key][node], 0, 0)

    def check(self, demands: list[ClientDemand]) -> None:
        """Assert that the internal state is consistent. Used by tests and the simulator."""
        for demand in demands:
            leases = self._leases.get((demand.client, demand.key), {}).values()
            assert demand.leased == sum(lease.workers for lease in leases), (demand, leases)
            assert demand.pending == sum(lease.pending for lease in leases), (demand, leases)
            assert all(lease.workers > 0 for lease in leases)


def lease_key(client: PeerID, shape: Shape) -> Key:
    """Return the key of a client's request for workers of a resource shape. The request's leases use the same key."""
    return client, shape_key(shape)
