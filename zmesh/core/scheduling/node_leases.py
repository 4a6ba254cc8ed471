"""Stealing between nodes: a node with free resources serves clients of a node that has too much to do.

The thief's node parks FreeResources at nodes with a backlog. The victim's node answers with a NodeLease: that many of
your workers may serve this client. From then on the workers steal from the client as its own do, and the two nodes
forward their messages. A node books only its own resources, so no two nodes can overbook a third. It hands back what it
cannot use.

Knows demands and free resources; core/scheduling/matchmaking.py attaches the workers.

Sources: lifelines, Saraswat et al., PPoPP 2011; steal-half, Hendler and Shavit, PODC 2002; random victims are hard to
beat, Beranek et al. 2020 (arXiv 2010.11105).
"""

import random
from collections.abc import Callable, Container
from itertools import takewhile
from typing import Any

from zmesh.core.effects import Effect, Send
from zmesh.core.records import ShapeKey, in_group, shape_key
from zmesh.core.scheduling.workers import template_of
from zmesh.wire.constraints import SPREAD
from zmesh.wire.ids import NODE_ID_BYTES, NodeID, PeerID, node_peer
from zmesh.wire.messages import FreeResources, NodeLease, ReduceNodeLease, Shape
from zmesh.wire.messages.waiting import NoRoom

PARKED_AT_MAX = 3  # nodes at which what is free here is offered at once
BACKLOG_EXPIRY_S = 10.0  # a node repeats its backlog every 3 s; the message that ends one may be lost

Key = tuple[PeerID, ShapeKey]  # of a demand: (client, shape)


class NodeLeases:
    """Both halves for one node: what it lends to others' thieves, and what it offers to others.

    Args:
        demands: returns those of our own clients, with `overflow`, `lent`, `lacks` (core/scheduling/matchmaking.py).
        fits: how many workers of a shape fit into an amount of free resources.
        congested: whether the link to a node has too much waiting already.
        config_of: the settings of a job.
        members: those other than this one.
    """

    def __init__(
        self,
        rng: random.Random,
        effects: list[Effect],
        *,
        demands: Callable[[], list[Any]],
        fits: Callable[[Shape, Shape], int],
        congested: Callable[[NodeID], bool],
        config_of: Callable[[PeerID], dict[str, Any]],
        members: Container[NodeID],
    ) -> None:
        self._rng = rng
        self._effects = effects
        self._demands = demands
        self._fits = fits
        self._congested = congested
        self._config_of = config_of
        self._members = members
        self._spare: dict[NodeID, Shape] = {}  # {thief: what is free there and not leased out since it said so}
        self._leases: dict[Key, dict[NodeID, int]] = {}  # {demand: {thief: workers}}; none are 0
        self._numbers: dict[tuple[NodeID, Key], int] = {}  # {(thief, demand): number of its last lease}
        self._number = 0
        self._backlogs: dict[NodeID, list[Any]] = {}  # {victim: [[shape, workers], ...]} of those that have one
        self._backlog_expiry: dict[NodeID, float] = {}  # {victim: when its backlog expires}, the earliest first
        self._parked: dict[NodeID, Shape] = {}  # {victim: what it was told is free here}

    # As the victim's node.

    def spare(self, thief: NodeID, free: Shape) -> None:
        """A node says what is free there; the latest message counts."""
        self._spare.pop(thief, None)
        if free:
            self._spare[thief] = dict(free)
        self.lend()

    def lend(self) -> None:
        """Lease what our clients lack to nodes that offered, half of it to each; take back what is not lacking."""
        for demand in self._demands():
            key = (demand.client, demand.key)
            if demand.lent and demand.lacks < 0:
                self._reduce(key, demand, min(demand.lent, -demand.lacks))
            if demand.overflow > 0 and demand.host:
                self._ask_one(key, demand)
            if demand.overflow <= 0 or not self._spare:
                continue
            thieves = list(self._spare)
            self._rng.shuffle(thieves)
            for thief in thieves:
                free = self._spare[thief]
                fit = 0 if self._congested(thief) else self._fits(demand.needs, free)
                if fit > 0 and demand.overflow > 0:
                    self._lease(key, demand, thief, min(fit, -(-demand.overflow // 2) if len(thieves) > 1 else fit))

    def _ask_one(self, key: Key, demand: Any) -> None:
        """One node alone can serve this: lease it all, whatever is known of what is free there. It may refuse."""
        if demand.host in self._members and not (demand.refused or self._congested(demand.host)):
            self._lease(key, demand, demand.host, demand.overflow)
        elif SPREAD in demand.shape and not (demand.attached or demand.lent or demand.no_room_told):
            if demand.claiming or demand.overflow < demand.lacks:
                return  # room is being made, or a worker is on its way
            demand.no_room_told = True
            self._effects.append(Send(demand.client, NoRoom(dict(demand.shape))))

    def _lease(self, key: Key, demand: Any, thief: NodeID, workers: int) -> None:
        workers = min(workers, demand.overflow)
        leases = self._leases.setdefault(key, {})
        leases[thief] = leases.get(thief, 0) + workers
        demand.lent += workers
        demand.overflow -= workers
        free = self._spare.get(thief, {})
        for name, amount in demand.needs.items():
            free[name] = free.get(name, 0) - workers * amount
        self._tell(key, demand, thief, leases[thief])

    def _tell(self, key: Key, demand: Any, thief: NodeID, workers: int) -> None:
        self._number += 1
        self._numbers[thief, key] = self._number
        config = self._config_of(demand.job) if workers else {}
        template = template_of(demand.job, config, (), demand) if workers else None
        if template is not None:
            config = config | {"preload": template.modules}
        lease = NodeLease(
            key[0], demand.job, dict(demand.shape), workers, demand.depth, demand.priority, config, self._number
        )
        self._effects.append(Send(node_peer(thief), lease))

    def _reduce(self, key: Key, demand: Any, workers: int) -> None:
        """Ask for fewer: the youngest leases first."""
        leases = self._leases.get(key, {})
        for thief in reversed(list(leases)):
            less = min(workers, leases[thief])
            workers -= less
            demand.lent -= less
            leases[thief] -= less
            self._tell(key, demand, thief, leases[thief])
            if not leases[thief]:
                del leases[thief]
        if not leases:
            self._leases.pop(key, None)

    def came_back(self, thief: NodeID, demand: Any, key: Key, keeps: int, number: int) -> None:
        """A thief keeps so many only of the workers it was leased. An answer to an older lease is ignored."""
        leases = self._leases.get(key, {})
        if number != self._numbers.get((thief, key)) or keeps >= leases.get(thief, 0) or demand is None:
            return
        demand.refused = thief == demand.host
        demand.lent -= leases[thief] - keeps
        leases[thief] = keeps
        if not keeps:
            del leases[thief]
        if not leases:
            del self._leases[key]

    def client_gone(self, client: PeerID) -> None:
        """A client of this node is gone; the thieves are told, as they watch it."""
        for key in [key for key in self._leases if key[0] == client]:
            del self._leases[key]
        for both in [both for both in self._numbers if both[1][0] == client]:
            del self._numbers[both]

    # As the thief's node.

    def backlog(self, victim: NodeID, backlog: list[Any], free: Shape, now: float) -> None:
        """Gossip says what a node lacks: [[shape, workers], ...].

        Expired backlogs are dropped here. That needs no timer, as any node that they keep waiting repeats its own.
        """
        expired = takewhile(lambda node: self._backlog_expiry[node] <= now, self._backlog_expiry)
        for node in [victim, *expired]:
            self._forget_backlog(node)
        if backlog:
            self._backlogs[victim] = backlog
            self._backlog_expiry[victim] = now + BACKLOG_EXPIRY_S
        self.offer(free)

    def _forget_backlog(self, victim: NodeID) -> None:
        self._backlogs.pop(victim, None)
        self._backlog_expiry.pop(victim, None)

    def offer(self, free: Shape) -> None:
        """Update the offers that are parked, and park new ones at random nodes with a backlog that would fit here."""
        for victim, told in self._parked.items():
            if told != free:
                self._park(victim, free)
        served: list[NodeID] = []
        bound: list[NodeID] = []  # victims with a backlog of which some can run only in bundles here
        for victim, backlog in self._backlogs.items() if free else ():
            shapes = [shape for shape, _ in backlog if self._fits(dict(shape), free)]
            if shapes and victim not in self._parked:
                (bound if any(in_group(name) for shape in shapes for name in shape) else served).append(victim)
        self._rng.shuffle(served)
        busy = sum(victim in self._backlogs for victim in self._parked)
        for victim in [*bound, *served[: max(0, PARKED_AT_MAX - busy - len(bound))]]:
            idle = [one for one in self._parked if one not in self._backlogs]
            if len(self._parked) >= PARKED_AT_MAX and idle:
                self._park(idle[0], {})
                del self._parked[idle[0]]
            self._park(victim, free)

    def _park(self, victim: NodeID, free: Shape) -> None:
        self._parked[victim] = dict(free)
        self._effects.append(Send(node_peer(victim), FreeResources(dict(free))))

    def hand_back(self, demand: Any) -> None:
        """This node cannot serve now what was leased to it: others may."""
        workers = min(demand.overflow, demand.workers)
        if workers > 0:
            demand.workers -= workers
            demand.overflow -= workers
            back = ReduceNodeLease(demand.client, dict(demand.shape), demand.workers, demand.number)
            self._effects.append(Send(node_peer(demand.client[:NODE_ID_BYTES]), back))

    # Members.

    def node_gone(self, node: NodeID, demand_of: Callable[[Key], Any]) -> None:
        """A member is gone: what it was leased others may have."""
        self._spare.pop(node, None)
        self._forget_backlog(node)
        self._parked.pop(node, None)
        for both in [both for both in self._numbers if both[0] == node]:
            del self._numbers[both]
        for key, leases in list(self._leases.items()):
            workers = leases.pop(node, 0)
            demand = demand_of(key)
            if workers and demand is not None:
                demand.lent -= workers
            if not leases:
                del self._leases[key]

    def withdraw(self) -> None:
        """This node leaves: it steals nothing more."""
        self.offer({})

    def check(self, demands: list[Any]) -> None:
        """Verify the tables; for tests and the simulator."""
        for demand in demands:
            leases = self._leases.get((demand.client, demand.key), {})
            assert demand.lent == sum(leases.values()), (demand, leases)
            assert all(workers > 0 for workers in leases.values())


def lease_key(client: PeerID, shape: Shape) -> Key:
    """Return the key of the demand that a lease stands for."""
    return client, shape_key(shape)
