"""Work stealing on a node with spare resources: sends offers to backlogged nodes, and declines excess leases.

An offer lists this node's free resources, and the workers that a job could claim as its fair share. The offer stays
pending ("parked") at the backlogged node, the *victim*, which replies with leases (_core/scheduling/node_leases.py).

Sources: lifelines, Saraswat et al., PPoPP 2011; random victims are hard to beat, Beranek et al. 2020 (arXiv
2010.11105).
"""

import random
from collections.abc import Callable, Sequence
from itertools import takewhile
from math import inf
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Effect, Send
from zmesh._core.scheduling.matchmaking import Matchmaking
from zmesh._core.scheduling.resources import Resources
from zmesh._core.scheduling.workers import ClientDemand
from zmesh._core.shapes import ShapeKey, in_group, shape_key
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages import FreeResources, LeasePending, ReduceNodeLease, Shape

PARKED_AT_MAX = 3  # maximum number of nodes with which this node has a resource offer outstanding
# Another node's backlog is forgotten after this many seconds, because the announcement that the backlog has ended may
# be lost. As long as a backlog lasts, its node repeats the announcement every 3 s.
BACKLOG_EXPIRY_S = 10.0
# A node with a backlog replies at once to an offer of resources that its tasks can use. If no lease arrives within this
# many seconds, the backlog has probably ended, which gossip can take seconds to report, and other nodes get the offer
# first. On a slower network, a late lease is still served if the resources are free.
OFFER_TIMEOUT_S = 0.05
# The timeout is at least this many round trips. Otherwise an overloaded mesh would add offers and connections.
OFFER_ROUND_TRIPS = 2
# When a node announces an unchanged backlog again, offers are recomputed at most once in this interval.
REVIEW_S = 1.0
# Seconds between checks for surplus workers that have become idle. The node has to poll, because workers report
# finished tasks only to their clients.
SURPLUS_POLL_S = 0.1

NOTHING = FreeResources({}, [])


@dataclass(slots=True)
class Backlog:
    """The tasks for which another node has announced that it lacks resources."""

    entries: list[tuple[PeerID, Shape]]  # (job, resources of one task)
    needs_bundles: bool
    expiry_s: float
    order: float  # random tie-breaker between nodes that have a backlog of the same job
    lease_due_s: float = inf  # when our offer of free resources times out; infinite if no reply is expected


class Offers:
    """Offers this node's spare resources to nodes that have unmet resource demand.

    Args:
        round_trip_s: Returns how long other nodes take to reply.
    """

    def __init__(
        self, rng: random.Random, effects: list[Effect], matchmaking: Matchmaking, round_trip_s: Callable[[], float]
    ) -> None:
        self._round_trip_s = round_trip_s
        self._rng = rng
        self._effects = effects
        self._matchmaking = matchmaking
        self._backlogs: dict[NodeID, Backlog] = {}  # in order of expiry
        # The resource offer last sent to each node; None if it must be resent.
        self._parked: dict[NodeID, FreeResources | None] = {}
        self._used: dict[NodeID, bool] = {}  # the set of nodes that have sent a lease since our last offer to them
        self._updated_s = 0.0

    def backlog(self, victim: NodeID, entries: Sequence[tuple[Shape, int, PeerID]], now: float) -> bool:
        """Record the backlog that a node has announced, and return whether this node's offers may need to change.

        Each item of the backlog is a (shape, workers, job) tuple. Expired backlogs are dropped here, and no timer is
        needed for that. An expired backlog does harm only by taking up one of the few offers that a node with a real
        backlog could use. Such a node keeps announcing its backlog, so this method is then called regularly.
        """
        before = self._backlogs.pop(victim, None)
        expired = list(takewhile(lambda node: self._backlogs[node].expiry_s <= now, self._backlogs))
        for node in expired:
            del self._backlogs[node]
        unmet = [(job, shape) for shape, _, job in entries]
        changed = bool(expired) or unmet != (before.entries if before is not None else [])
        if entries:
            self._backlogs[victim] = Backlog(
                unmet,
                any(in_group(name) for shape, _, _ in entries for name in shape),
                now + BACKLOG_EXPIRY_S,
                before.order if before is not None else self._rng.random(),
            )
            if before is not None and before.lease_due_s <= now:
                changed = True  # the backlog was presumed to have ended
            # If that node has replied to our last offer with a lease, it has subtracted the leased resources from the
            # offer. Resend the offer even if our free resources are unchanged.
            if self._used.pop(victim, False):
                self._parked[victim], changed = None, True
        return changed or (bool(entries) and now - self._updated_s >= REVIEW_S)

    def backlog_entries(self, now: float) -> list[tuple[PeerID, Shape]]:
        """Return the entries of all unexpired backlogs. Those of placement groups name no job."""
        return [entry for backlog in self._backlogs.values() if now < backlog.expiry_s for entry in backlog.entries]

    def leased(self, victim: NodeID) -> None:
        """Record that a node has replied to our offer with a lease."""
        if victim in self._parked:
            self._used[victim] = True
        if victim in self._backlogs:
            self._backlogs[victim].lease_due_s = inf

    def update(self, now: float) -> None:
        """Send offers to the backlogged nodes whose jobs use the fewest CPUs here. Nodes that ignored one come last.

        Earlier offers to other nodes stay open, as long as there are at most PARKED_AT_MAX offers and backlogs.
        """
        if not self._backlogs and not self._parked:
            return
        self._updated_s = now
        surplus, more = self._matchmaking.fair_shares.surplus()
        if more and self._backlogs:
            self._matchmaking.match_at(now + SURPLUS_POLL_S)
        spare = self._matchmaking.spare(surplus)
        plain = {name: amount for name, amount in spare.items() if not in_group(name)}
        offers = self._choose(spare, plain, now) if self._backlogs else {}
        for victim in list(self._parked):
            if victim not in offers and (backlog := self._backlogs.get(victim)) and now < backlog.lease_due_s:
                backlog.lease_due_s = inf  # an offer that is withdrawn or no longer fits needs no reply
            if victim not in offers and len(offers) < PARKED_AT_MAX and not self._has_many_backlogs:
                offers[victim] = FreeResources(plain, [])
            elif victim not in offers:
                self._send(victim, NOTHING)
                self._unpark(victim)
        for victim, offer in offers.items():
            self._send(victim, offer)

    @property
    def _has_many_backlogs(self) -> bool:
        return len(self._backlogs) > PARKED_AT_MAX

    def _choose(self, spare: Shape, plain: Shape, now: float) -> dict[NodeID, FreeResources]:
        """Return the offers for nodes with a backlog.

        A node whose tasks need a bundle on this node gets an offer even if that exceeds the PARKED_AT_MAX limit. Among
        many nodes, those with equal backlogs get one in turn, because each may need a new connection.
        """
        shares = self._matchmaking.fair_shares
        usage = shares.usage()
        claims: dict[tuple[PeerID, ShapeKey], int] = {}  # workers that a job could claim, by (job, resource shape)

        def claimable(job: PeerID, shape: Shape) -> int:
            if not job or all(other == job for other in usage):
                return 0
            key = (job, shape_key(shape))
            if key not in claims:
                fit = Resources.count(shape, spare) if spare else 0
                claims[key] = max(0, self._matchmaking.claimable(job, shape, now) - fit)
            return claims[key]

        def standing(victim: NodeID) -> tuple[Any, ...]:
            backlog = self._backlogs[victim]
            least = min((usage.get(job, {}).get("CPU", 0), shares.rank(job)) for job, _ in backlog.entries)
            return backlog.lease_due_s <= now, least, victim not in self._parked, backlog.order

        offers: dict[NodeID, FreeResources] = {}
        for victim in sorted(self._backlogs, key=standing):
            backlog = self._backlogs[victim]
            is_repeat = self._has_many_backlogs and any(self._backlogs[n].entries == backlog.entries for n in offers)
            if (len(offers) >= PARKED_AT_MAX or is_repeat) and not backlog.needs_bundles:
                continue
            free = spare if backlog.needs_bundles else plain
            fitting = [shape for _, shape in backlog.entries if free and Resources.count(shape, free)]
            fair = [(job, shape, count) for job, shape in backlog.entries if (count := claimable(job, shape))]
            bound = any(in_group(name) for shape in fitting for name in shape)
            if bound or ((fitting or fair) and len(offers) < PARKED_AT_MAX):
                offers[victim] = FreeResources(free, fair)
                if fitting and self._has_many_backlogs:
                    self._expect_lease(backlog, now)
        return offers

    def _expect_lease(self, backlog: Backlog, now: float) -> None:
        """Start the timeout of an offer, unless it has already started, and update the offers when it expires."""
        timeout_s = max(OFFER_TIMEOUT_S, OFFER_ROUND_TRIPS * self._round_trip_s())
        backlog.lease_due_s = min(backlog.lease_due_s, now + timeout_s)
        if now < backlog.lease_due_s:
            self._matchmaking.match_at(backlog.lease_due_s)

    def withdraw(self) -> None:
        """Withdraw all of this node's resource offers."""
        for victim in self._parked:
            self._send(victim, NOTHING)

    def _send(self, victim: NodeID, offer: FreeResources) -> None:
        if self._parked.get(victim, NOTHING) != offer:
            self._parked[victim] = offer
            self._used.pop(victim, None)
            self._effects.append(Send(node_peer(victim), offer))

    def _unpark(self, victim: NodeID) -> None:
        self._parked.pop(victim, None)
        self._used.pop(victim, None)

    def reply_to_lease(self, demand: ClientDemand) -> None:
        """Tell the requesting node how many leased workers this node cannot provide, or can provide only later."""
        victim = node_peer(demand.client[:NODE_ID_BYTES])
        workers = min(demand.overflow, demand.workers)
        if workers > 0:
            demand.workers -= workers
            demand.overflow -= workers
            back = ReduceNodeLease(demand.client, dict(demand.shape), demand.workers, demand.number)
            self._effects.append(Send(victim, back))
        if demand.delayed != demand.delayed_reported:
            demand.delayed_reported = demand.delayed
            self._effects.append(Send(victim, LeasePending(demand.client, dict(demand.shape), demand.delayed)))

    def node_gone(self, node: NodeID) -> None:
        """Forget the backlog of a dead member, and our offer to it."""
        self._backlogs.pop(node, None)
        self._unpark(node)
