"""Joins a mesh by contacting seeds repeatedly, until one replies with the member table or refuses."""

import random

from zmesh._core.effects import Address, Effect, Joined
from zmesh._core.members.gossip_sender import GossipSender
from zmesh._core.members.limits import GossipLimits
from zmesh._core.members.member_table import Members
from zmesh._core.timers import Timers
from zmesh._version import __version__
from zmesh._wire.gossip import Busy, Join, JoinRefused, parse_address
from zmesh._wire.versions import refusal


class Joiner:
    """Sends this node's requests to join a mesh, and handles the replies."""

    def __init__(
        self,
        sender: GossipSender,
        members: Members,
        limits: GossipLimits,
        rng: random.Random,
        effects: list[Effect],
        timers: Timers,
    ) -> None:
        self._sender = sender
        self._members = members
        self._limits = limits
        self._rng = rng
        self._effects = effects
        self._timers = timers
        self._seeds: list[Address] = []
        self._referral_timer = 0  # timer for sending a join request to an address suggested in a Busy reply
        self.joined = False

    def start(self, seeds: list[Address], now: float) -> None:
        """Send join requests to the seed addresses. If there are none, this node starts a new mesh."""
        self._seeds = seeds
        if seeds:
            self._ask_all(now, self._limits.join_retry_s * self._rng.uniform(0.9, 1.1))
        else:
            self.answered()

    def replace_seeds(self, seeds: list[Address]) -> None:
        """Send future join requests to these seed addresses. If there are none, this node starts a new mesh."""
        self._seeds = seeds
        if not seeds:
            self.answered()

    def _ask_all(self, now: float, pause_s: float) -> None:
        if not self.joined:
            for seed in self._seeds:
                self._ask(seed)
            longer_s = min(pause_s * self._limits.join_backoff, self._limits.join_retry_max_s)
            self._timers.set(now + pause_s, lambda then: self._ask_all(then, longer_s))

    def _ask(self, address: Address) -> None:
        if not self.joined:
            me = self._members.me
            self._sender.send(b"", address, Join(self._sender.cluster, me.node, list(me.packed())))

    def answered(self) -> bool:
        """Mark this node as joined. Return False if it had joined already."""
        if self.joined:
            return False
        self.joined = True
        self._effects.append(Joined())
        return True

    def refused(self, message: JoinRefused) -> None:
        """Report that a member has refused this node's request to join."""
        if message.to == self._members.me.node and not self.joined:
            why = message.why
            if message.version != __version__:
                why = refusal("this host", __version__, "the mesh", message.version)
            self._effects.append(Joined(refused=why))

    def busy(self, message: Busy, now: float) -> None:
        """Handle a Busy reply from an overloaded member by trying a suggested address after a random delay."""
        limits = self._limits
        addresses = [address for raw in message.ask[: limits.busy_addresses] if (address := parse_address(raw))]
        if addresses and not self._referral_timer:
            jitter_max_s = min(limits.join_jitter_s, message.members * limits.join_jitter_per_member_s)
            address = self._rng.choice(addresses)
            self._referral_timer = self._timers.set(
                now + limits.push_pull_window_s + self._rng.uniform(0, jitter_max_s),
                lambda then: self._ask_other(address),
            )

    def _ask_other(self, address: Address) -> None:
        # Try one suggested address at a time: trying every address in every Busy reply would multiply the requests.
        self._referral_timer = 0
        self._ask(address)
