"""Chooses the members whose gossip this node subscribes to.

In a small mesh, a node subscribes to all members. Otherwise it subscribes to its predecessor and to a random sample.

Each node subscribes to its predecessor on the ring of IDs, which guarantees that every member has a subscriber. The
random subscriptions carry an update to all members in log N steps. _core/members/failure_detector.py monitors the
members in the view.

Source: HyParView, which uses a partial view of log n + c members. The size was chosen by simulation; see
perf/benchmarks/membership.py.
"""

import math
import random
from collections.abc import Callable

from zmesh._core.effects import Effect, Subscribe, Unsubscribe
from zmesh._core.members.limits import GossipLimits
from zmesh._core.members.member_table import Members
from zmesh._wire.ids import NodeID


class PartialView:
    """Maintains the set of members whose gossip this node subscribes to.

    Args:
        watch, unwatch: Called when a publisher is added to or removed from the view.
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
        self._nodes: dict[NodeID, bool] = {}  # the set of members that this node subscribes to
        self._ring: NodeID | None = None  # this node's predecessor on the ring

    def __contains__(self, node: NodeID) -> bool:
        return node in self._nodes

    def __len__(self) -> int:
        return len(self._nodes)

    @property
    def size(self) -> int:
        """The number of members to subscribe to.

        The number is 0 on a guest node, which gets all gossip from the member that relays its traffic.
        """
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
        """Unsubscribe from all members."""
        for node in list(self._nodes):
            self.drop(node)

    def fit(self, now: float) -> None:
        """Add or drop subscriptions to reach the target number, after members have joined or left."""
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
        """Return a random member that this node does not subscribe to. The caller ensures that one exists."""
        node = self._members.pick(self._rng, self._new)
        assert node is not None
        return node

    def _drop_one(self) -> None:
        self.drop(self._rng.choice([node for node in self._nodes if node != self._ring]))

    def welcome(self, nodes: list[NodeID], now: float) -> None:
        """Subscribe to a random sample of new members, so that they have subscribers without waiting for `shuffle`.

        The members are sampled as a batch. If they were added one by one, each would replace a random subscription,
        often one that had only just been opened for an earlier member of the batch.
        """
        size, living = self.size, self._members.living
        if 0 < size < living:
            fresh = [node for node in dict.fromkeys(nodes) if self._members[node].alive and self._new(node)]
            drawn = [node for node in fresh if self._rng.random() < size / living]
            # Leave one slot for this node's predecessor on the ring.
            drawn = self._rng.sample(drawn, min(len(drawn), size - 1))
            while len(self._nodes) + len(drawn) > size:
                self._drop_one()
            for node in drawn:
                self._add(node, now)
        self.fit(now)

    def shuffle(self, now: float) -> None:
        """Replace one subscription at random, unless this node subscribes to all members."""
        if 0 < self.size < self._members.living:
            node = self._another()
            self._drop_one()
            self._add(node, now)

    def check(self) -> None:
        """Verify that the view has its target size and contains only live members."""
        assert all(node in self._members and self._members[node].alive for node in self._nodes)
        assert len(self._nodes) == self.size, f"{len(self._nodes)} publishers, {self.size} wanted"
