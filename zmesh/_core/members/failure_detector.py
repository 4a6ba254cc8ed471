"""Detects members that have been silent for too long, and decides when a suspect is declared dead.

A silent member is suspected only after it also fails to reply to a ping. The suspicion ends with evidence that the
member is alive, or with a timeout. That timeout starts long and shrinks as other nodes confirm the suspicion.

The detector also allows for faults in its own node. If a node receives heartbeats from fewer than half of the members
that it subscribes to (its publishers), the node withholds its suspicions for a while. Repeated false alarms or event
loop lags indicate overload. More suspicions would make the overload worse, so the detector lengthens its timeouts.
_core/members/membership.py applies the result to the member table.

Sources: SWIM, Das et al. 2002; Lifeguard, Dadgar et al. 2018 (arXiv 1707.00788); memberlist's suspicion.go.
"""

import math
from collections import deque

from zmesh._base.dataclass import dataclass, field
from zmesh._core.members.limits import GossipLimits
from zmesh._wire.ids import NodeID

_SMOOTHING = 0.125  # weight of a new sample of the heartbeat interval. Source: RFC 6298


@dataclass(slots=True)
class Pulse:
    """Heartbeat statistics of one member that this node monitors directly."""

    heard_s: float
    seq: int = 0
    gap_s: float = 1.0  # mean interval between the member's messages
    spread_s: float = 0.1  # mean deviation of the interval from `gap_s`
    ping: int = 0  # number of the outstanding ping, or 0
    # Whether the member is a guest, a node that only connects a remote program to the mesh. The silence of a guest is
    # not taken as a sign that this node's own connection has failed.
    guest: bool = False


@dataclass(slots=True)
class Suspicion:
    """The state of one suspected member."""

    inc: int
    seq: int  # the last sequence number that the first accuser received from the suspect
    since_s: float
    accusers: dict[NodeID, bool] = field(default_factory=dict)
    refused: bool = False  # whether any node has found the suspect's port closed
    timer: int = 0


class FailureDetector:
    """Tracks heartbeats, suspicions and this node's own health."""

    def __init__(self, limits: GossipLimits) -> None:
        self._limits = limits
        self.pulses: dict[NodeID, Pulse] = {}
        self.suspicions: dict[NodeID, Suspicion] = {}
        # This node's health score, as in Lifeguard: 0 is healthy, and each point lengthens the timeouts.
        self.health = 0
        self._false_alarms: dict[NodeID, float] = {}  # when each former suspect turned out to be alive
        # Times of recent event loop lags.
        self._lags: deque[float] = deque(maxlen=limits.overload_factor_max * limits.false_alarms_per_step)
        self.receiving_s = 0.0  # when this node was last hearing from at least half of the members that it monitors

    # Heartbeats.

    def start(self, now: float) -> None:
        """Start the clock, so that the time before joining does not count as silence."""
        self.receiving_s = now

    def watch(self, node: NodeID, now: float) -> None:
        """Start monitoring a member that this node has subscribed to."""
        self.pulses[node] = Pulse(now)

    def watch_guest(self, guest: NodeID, now: float, *, ours: bool) -> None:
        """Start or stop monitoring a guest, a node that only connects a remote program to the mesh.

        A guest is monitored only by the node that relays its traffic. `ours` says whether that is this node.
        """
        if not ours:
            self.unwatch(guest)
        elif guest not in self.pulses:
            self.pulses[guest] = Pulse(now, guest=True)

    def unwatch(self, node: NodeID) -> None:
        """Stop monitoring a member."""
        self.pulses.pop(node, None)

    def published(self, node: NodeID, seq: int, now: float) -> bool:
        """Record a gossip message from a member. Return whether a gap in sequence numbers shows lost messages."""
        pulse = self.pulses.get(node)
        if pulse is None or not seq:
            return False
        gap = now - pulse.heard_s
        if pulse.seq and gap < self._limits.guest_s:  # a night of sleep says nothing about the next heartbeat
            pulse.spread_s += _SMOOTHING * (abs(gap - pulse.gap_s) - pulse.spread_s)
            pulse.gap_s += _SMOOTHING * (gap - pulse.gap_s)
        lost = bool(pulse.seq) and seq > pulse.seq + 1
        pulse.heard_s, pulse.seq, pulse.ping = now, max(seq, pulse.seq), 0
        return lost

    def check_reception(self, now: float) -> None:
        """Update `receiving_s` if this node has recently heard from at least half of the members that it monitors.

        Called once per heartbeat.
        """
        recent = now - 1.6 * self._limits.heartbeat_s
        heard = [pulse.heard_s >= recent for pulse in self.pulses.values() if not pulse.guest]
        if 2 * sum(heard) >= len(heard):
            self.receiving_s = now

    def rx_age(self, now: float) -> float:
        """Return the seconds since this node was last hearing from at least half of the members that it monitors."""
        return max(0.0, now - self.receiving_s)

    def deaf(self, now: float) -> bool:
        """Return whether this node hears from so few members that its own network connection may be at fault."""
        return self.rx_age(now) > self._limits.deaf_s

    def may_accuse(self, now: float) -> bool:
        """Return whether this node may report silent members as suspected of being dead.

        If most monitored members go silent, the likely cause is this node's own connection, so the node withholds such
        reports. After `alone_s` seconds, the node assumes a network partition and resumes reporting.
        """
        age = self.rx_age(now)
        if sum(not pulse.guest for pulse in self.pulses.values()) <= 1:
            return True  # with one monitored member, there is no way to tell which side is at fault
        return age <= self._limits.withhold_suspicion_s or age > self._limits.alone_s

    def silent(self, now: float) -> list[NodeID]:
        """Return the members that have been silent for longer than usual and should be pinged."""
        limits = self._limits
        silent, factor = [], self.timeout_factor(now)
        for node, pulse in self.pulses.items():
            timeout_s = max(limits.silence_s, pulse.gap_s + limits.silence_sigmas * 1.25 * pulse.spread_s)
            # The first message from a newly monitored member comes only after a handshake, which is slow when many
            # nodes join.
            times = factor if pulse.seq or pulse.guest else max(factor, limits.overload_factor_max)
            if not pulse.ping and now - pulse.heard_s > timeout_s * times:
                silent.append(node)
        return silent

    def hears(self, node: NodeID, now: float) -> bool:
        """Return whether a monitored member has sent anything lately."""
        return node in self.pulses and now - self.pulses[node].heard_s <= self._limits.silence_s

    def fresh(self, node: NodeID, seq: int, now: float) -> bool:
        """Whether a member has recently sent this node a message whose sequence number is greater than `seq`."""
        pulse = self.pulses.get(node)
        return pulse is not None and pulse.seq > seq and now - pulse.heard_s < self._limits.silence_s / 2

    # Health.

    def change_health(self, change: int) -> None:
        """Adjust the health score. `change` is 1 if this node appears to be slow, and -1 if it appears healthy."""
        self.health = min(self._limits.health_max, max(0, self.health + change))

    def false_alarm(self, node: NodeID, now: float) -> None:
        """Record that a suspected member has turned out to be alive."""
        self._false_alarms[node] = now

    def lagged(self, now: float) -> None:
        """Record that this node's event loop ran late."""
        self.change_health(1)
        self._lags.append(now)

    def timeout_factor(self, now: float) -> int:
        """Return the factor by which the heartbeat and ping timeouts are currently multiplied."""
        return max(1 + self.health, self.overload_factor(now))

    def overload_factor(self, now: float) -> int:
        """Return the multiplier for the silence and suspicion timeouts. It grows with recent false alarms and lags."""
        limits = self._limits
        oldest_s = now - limits.false_alarm_s
        if self._false_alarms:
            self._false_alarms = {node: then for node, then in self._false_alarms.items() if then > oldest_s}
        signs = len(self._false_alarms) + sum(then > oldest_s for then in self._lags)
        return min(limits.overload_factor_max, 1 + signs // limits.false_alarms_per_step)

    # Suspicion.

    def suspect(self, node: NodeID, inc: int, seq: int, now: float) -> Suspicion:
        """Record that a member is suspected of being dead, and return the new record."""
        suspicion = self.suspicions[node] = Suspicion(inc, seq, now)
        return suspicion

    def clear(self, node: NodeID) -> Suspicion | None:
        """Remove and return the record of the suspicion against a member, or return None if there is none."""
        return self.suspicions.pop(node, None)

    def deadline(self, suspicion: Suspicion, members: int, *, offline_s: float | None = None) -> float:
        """Return when a suspect will be declared dead, unless there is evidence that it is alive.

        Args:
            members: The size of the mesh, including this node.
            offline_s: If the suspect only connects a remote program to the mesh, how long it may be offline. Such a
                node is monitored only by the member that relays its traffic, and needs time to find a new relay.
        """
        limits = self._limits
        if offline_s is not None:
            return suspicion.since_s + max(limits.guest_s, 0.0 if suspicion.refused else offline_s)
        confirmations = len(suspicion.accusers) - 1
        if suspicion.refused and (confirmations >= 1 or members <= 2):
            return suspicion.since_s + limits.fast_s
        min_s = limits.suspicion_s * max(1.0, math.log10(members))
        wanted = 0 if members <= limits.small_mesh_members else limits.confirmations
        max_s = min_s * (limits.suspicion_max_factor if wanted else 1.0)
        if not wanted:
            return suspicion.since_s + min_s
        shrunk = math.log(confirmations + 1) / math.log(wanted + 1)
        return suspicion.since_s + max(min_s, max_s - (max_s - min_s) * shrunk)
