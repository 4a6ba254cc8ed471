"""Recovers lost gossip: nodes compare their member tables, and contact members that were declared dead.

A digest summarizes the member table: it contains a fingerprint for each of the table's 256 buckets. The receiver of a
digest replies with its own rows from the buckets that differ, and gets the sender's rows in return. Two tables
therefore converge no matter how they diverged. _core/members/membership.py applies the rows.

Source: anti-entropy of Demers et al., PODC 1987; redialling dead members: Serf.
"""

import random
from typing import Any

from zmesh._core.effects import Address
from zmesh._core.members.gossip_sender import GossipSender
from zmesh._core.members.limits import GossipLimits
from zmesh._core.members.member_table import Members
from zmesh._core.timers import Timers
from zmesh._wire.gossip import DEAD, Digest, Rows, packed_bytes
from zmesh._wire.ids import NodeID


class AntiEntropy:
    """Compares this node's member table with those of other nodes, to recover lost gossip."""

    def __init__(
        self,
        sender: GossipSender,
        members: Members,
        limits: GossipLimits,
        rng: random.Random,
        timers: Timers,
    ) -> None:
        self._sender = sender
        self._members = members
        self._limits = limits
        self._rng = rng
        self._timers = timers
        # For each member, when this node last sent it a digest to recover missed gossip.
        self._asked: dict[NodeID, float] = {}
        self._sync_timer = 0

    def digest(self) -> Digest:
        """Return a digest of the member table. Another node can use the digest to find where their tables differ."""
        me = self._members.me
        return Digest(self._sender.cluster, me.node, list(me.packed()), self._members.digest())

    def ask(self, node: NodeID, now: float) -> None:
        """Compare member tables with a node whose gossip was missed. Do so at most once every `ask_s` seconds."""
        member = self._members.get(node)
        if member is not None and now - self._asked.get(node, -1e9) >= self._limits.ask_s:
            self._asked[node] = now
            self._sender.send(node, member.row.address, self.digest())

    def forget(self, node: NodeID) -> None:
        """Drop the state of a member that was removed from the table."""
        self._asked.pop(node, None)

    def send_rows(self, node: NodeID, address: Address, buckets: list[int], *, answer: bool) -> None:
        """Send the member table rows in these hash buckets, in messages of limited size.

        If `answer` is true, ask the peer to send its own rows in return.
        """
        me = self._members.me.node
        batch_rows: list[Any] = []
        batch_buckets: list[int] = []
        size = 0
        for bucket, rows in self._members.rows_of(buckets).items():
            batch_buckets.append(bucket)
            for row in rows:
                packed = row.packed()
                batch_rows.append(packed)
                size += packed_bytes(packed)
            if size > self._limits.rows_bytes_max:
                self._sender.send(
                    node, address, Rows(self._sender.cluster, me, batch_rows, batch_buckets, answer, True)
                )
                batch_rows, batch_buckets, size = [], [], 0
        self._sender.send(node, address, Rows(self._sender.cluster, me, batch_rows, batch_buckets, answer, False))

    def sync_soon(self, now: float) -> None:
        """Schedule a member table comparison, to recover gossip sent before a new subscription took effect."""
        if not self._sync_timer:
            self._sync_timer = self._timers.set(now + self._rng.uniform(0.3, 0.8), self.compare)

    def compare(self, now: float) -> None:
        """Start comparing member tables with a random live member, by sending it a digest."""
        del now
        self._timers.cancel(self._sync_timer)
        self._sync_timer = 0
        node = self._members.pick(self._rng, lambda node: True)
        if node is not None:
            self._sender.send(node, self._members[node].row.address, self.digest())

    def redial(self, now: float) -> None:
        """Occasionally contact a random dead member, so that the two sides of a healed partition find each other."""
        del now
        rows = [self._members[node].row for node in self._members.dead]
        dead = [row.node for row in rows if row.state == DEAD and not row.relay]
        if dead and self._rng.random() < min(1.0, len(dead) / max(1, self._members.living)):
            node = self._rng.choice(dead)
            self._sender.send(node, self._members[node].row.address, self.digest())

    def contact_seed(self, seeds: list[Address], now: float) -> None:
        """Send a member table digest to a random seed address at which no live member is known."""
        del now
        others = [seed for seed in seeds if self._members.at(seed) is None]
        if others:
            self._sender.send(b"", self._rng.choice(others), self.digest())

    def outdated(self, now: float) -> list[NodeID]:
        """Return the dead or departed members to forget, because their rows have expired or are too numerous."""
        limits = self._limits
        outdated: list[NodeID] = []
        for table, seconds, count_max in (
            (self._members.dead, limits.dead_s, limits.dead_max),
            (self._members.left, limits.tombstone_s, limits.members_max),
        ):
            old = {node: True for node, since in table.items() if now - since > seconds}
            extra = max(0, len(table) - len(old) - count_max)
            outdated += [*old, *[node for node in table if node not in old][:extra]]
        return outdated
