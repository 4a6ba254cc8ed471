"""The members whose gossip this node subscribes to: all in a small mesh, or its predecessor and a random sample.

"Before it" is on the ring of IDs, which makes sure that every member has a subscriber. The random ones carry a rumour
to all members in log N steps. _core/members/failure_detector.py looks at what is heard.

Source: HyParView, a partial view of log n + c; its size from simulation, perf/membership.py.
"""

import math
import random
from collections.abc import Callable

from zmesh._core.effects import Effect, Subscribe, Unsubscribe
from zmesh._core.members.limits import GossipLimits
from zmesh._core.members.member_table import Members
from zmesh._wire.ids import NodeID


class PartialView:
    """The publishers that this node subscribes to.

    Args:
        watch, unwatch: called with each publisher that comes or goes.
    """

    def __init__(
        self,
        rng: random.Random,
        effects: list[Effect],
        limits: GossipLimits,
        members: Members,
        watch: Callable[[NodeID, float], None],
        unwatch: Callable[[NodeID], None],
    ) -> None:
        self._rng = rng
        self._effects = effects
        self._limits = limits
        self._members = members
        self._watch = watch
        self._unwatch = unwatch
        self._nodes: dict[NodeID, bool] = {}  # {publisher: True}
        self._ring: NodeID | None = None  # the one before this node

    def __contains__(self, node: NodeID) -> bool:
        return node in self._nodes

    def __len__(self) -> int:
        return len(self._nodes)

    @property
    def size(self) -> int:
        """How many publishers a mesh of this size wants; a guest hears its relay alone, without asking for it."""
        if self._members.me.relay:
            return 0
        members = self._members.living + 1
        if members <= self._limits.view_all:
            return members - 1
        return math.ceil(math.log2(members)) + self._limits.view_extra

    def _new(self, node: NodeID) -> bool:
        return node not in self._nodes and not self._members[node].row.relay

    def _add(self, node: NodeID, now: float) -> None:
        self._nodes[node] = True
        self._effects.append(Subscribe(node, self._members[node].row.address))
        self._watch(node, now)

    def drop(self, node: NodeID) -> None:
        """Unsubscribe from a member, if this node subscribes to it."""
        if self._nodes.pop(node, None):
            self._effects.append(Unsubscribe(node))
            self._unwatch(node)

    def clear(self) -> None:
        """Unsubscribe from all."""
        for node in list(self._nodes):
            self.drop(node)

    def fit(self, now: float) -> None:
        """Bring the view to its size after members came or went."""
        size = self.size
        if size == self._members.living:
            if len(self._nodes) < size:
                for node, member in self._members.items():
                    if member.alive and self._new(node):
                        self._add(node, now)
            return
        if not size:
            return
        self._ring = self._members.before(1)[0]
        if self._ring not in self._nodes:
            self._add(self._ring, now)
        while len(self._nodes) > size:
            self._drop_one()
        while len(self._nodes) < size:
            self._add(self._another(), now)

    def _another(self) -> NodeID:
        """Return a member that is not heard yet, by chance; there is one."""
        node = self._members.pick(self._rng, self._new)
        assert node is not None
        return node

    def _drop_one(self) -> None:
        self.drop(self._rng.choice([node for node in self._nodes if node != self._ring]))

    def welcome(self, nodes: list[NodeID], now: float) -> None:
        """Consider new members: about as many shall subscribe to each as to any other, without waiting for shuffles.

        They are drawn together. One at a time, most subscriptions would be closed again as soon as they were opened.
        """
        size, living = self.size, self._members.living
        if 0 < size < living:
            fresh = [node for node in dict.fromkeys(nodes) if self._members[node].alive and self._new(node)]
            drawn = [node for node in fresh if self._rng.random() < size / living]
            drawn = self._rng.sample(drawn, min(len(drawn), size - 1))  # one slot is for the ring
            while len(self._nodes) + len(drawn) > size:
                self._drop_one()
            for node in drawn:
                self._add(node, now)
        self.fit(now)

    def shuffle(self, now: float) -> None:
        """Draw one slot anew, in a mesh larger than the view."""
        if 0 < self.size < self._members.living:
            node = self._another()
            self._drop_one()
            self._add(node, now)

    def check(self) -> None:
        """Verify that exactly the right number of the living are heard."""
        assert all(node in self._members and self._members[node].alive for node in self._nodes)
        assert len(self._nodes) == self.size, f"{len(self._nodes)} publishers, {self.size} wanted"
