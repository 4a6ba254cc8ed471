"""Detects members that have been silent for too long, and decides when a suspect is declared dead.

Silence alone is no accusation: a ping must go unanswered too. A suspicion ends with evidence of life, or after a time
that is long at first and shrinks with each node that suspects the same member. A node that hears hardly any member
doubts itself. Several false alarms or delays of its own loop are a sign of overload, to which further alarms would
add: then it waits longer. _core/members/membership.py applies the verdict to the table.

Sources: SWIM, Das et al. 2002; Lifeguard, Dadgar et al. 2018 (arXiv 1707.00788); memberlist's suspicion.go.
"""

import math
from collections import deque
from dataclasses import field

from zmesh._base.dataclass import dataclass
from zmesh._core.members.limits import GossipLimits
from zmesh._wire.ids import NodeID

_SMOOTHING = 0.125  # of the gaps between heartbeats. Source: RFC 6298


@dataclass(slots=True)
class Pulse:
    """What this node has heard of one publisher itself."""

    heard_s: float
    seq: int = 0
    gap_s: float = 1.0  # mean between two messages
    spread_s: float = 0.1  # mean deviation from that
    ping: int = 0  # number of the ping under way, 0 if none
    guest: bool = False  # the silence of a guest does not show that this node is deaf


@dataclass(slots=True)
class Suspicion:
    """One suspect."""

    inc: int
    seq: int  # the last that the first accuser had heard
    since_s: float
    accusers: dict[NodeID, bool] = field(default_factory=dict)
    refused: bool = False  # a node was refused when it dialled
    timer: int = 0


class FailureDetector:
    """Pulses, suspicions and our own health."""

    def __init__(self, limits: GossipLimits) -> None:
        self._limits = limits
        self.pulses: dict[NodeID, Pulse] = {}
        self.suspicions: dict[NodeID, Suspicion] = {}
        self.health = 0  # 0: sound; each point makes this node more patient
        self._false_alarms: dict[NodeID, float] = {}  # {suspect that turned out to be alive: when}
        self._lags: deque[float] = deque(maxlen=limits.patience_max * limits.false_alarms_per_step)  # when
        self.hears_s = 0.0  # when this node last heard at least half of the members it should

    # Hearing.

    def start(self, now: float) -> None:
        """This node joins: until now there was nothing to hear."""
        self.hears_s = now

    def watch(self, node: NodeID, now: float) -> None:
        """This node subscribes to a member from now on."""
        self.pulses[node] = Pulse(now)

    def watch_guest(self, guest: NodeID, now: float, *, ours: bool) -> None:
        """Only its relay hears a guest; `ours`: that is this node, now."""
        if not ours:
            self.unwatch(guest)
        elif guest not in self.pulses:
            self.pulses[guest] = Pulse(now, guest=True)

    def unwatch(self, node: NodeID) -> None:
        """This node does not subscribe to a member any longer."""
        self.pulses.pop(node, None)

    def published(self, node: NodeID, seq: int, now: float) -> bool:
        """Note a publication; returns whether some before it got lost."""
        pulse = self.pulses.get(node)
        if pulse is None or not seq:
            return False
        gap = now - pulse.heard_s
        if pulse.seq:
            pulse.spread_s += _SMOOTHING * (abs(gap - pulse.gap_s) - pulse.spread_s)
            pulse.gap_s += _SMOOTHING * (gap - pulse.gap_s)
        lost = bool(pulse.seq) and seq > pulse.seq + 1
        pulse.heard_s, pulse.seq, pulse.ping = now, max(seq, pulse.seq), 0
        return lost

    def check_hearing(self, now: float) -> None:
        """Once a heartbeat: note whether this node hears at least half of the members it should."""
        recent = now - 1.6 * self._limits.heartbeat_s
        heard = [pulse.heard_s >= recent for pulse in self.pulses.values() if not pulse.guest]
        if 2 * sum(heard) >= len(heard):
            self.hears_s = now

    def rx_age(self, now: float) -> float:
        """Return for how many seconds this node has heard less than half."""
        return max(0.0, now - self.hears_s)

    def deaf(self, now: float) -> bool:
        """Whether this node hears so little that the silence of others may be its own fault."""
        return self.rx_age(now) > self._limits.deaf_s

    def may_accuse(self, now: float) -> bool:
        """Whether this node may accuse others: not while it is going deaf, again once it must be alone."""
        age = self.rx_age(now)
        if sum(not pulse.guest for pulse in self.pulses.values()) <= 1:
            return True  # there is no other member to judge our hearing by
        return age <= self._limits.hard_of_hearing_s or age > self._limits.alone_s

    def silent(self, now: float) -> list[NodeID]:
        """Return the members to ping: those silent for longer than usual."""
        limits = self._limits
        found, factor = [], self.timeout_factor(now)
        for node, pulse in self.pulses.items():
            patience = max(limits.silence_s, pulse.gap_s + limits.silence_sigmas * 1.25 * pulse.spread_s)
            # The first message of a publisher comes only after a handshake, which is slow when many nodes join.
            times = factor if pulse.seq or pulse.guest else max(factor, limits.patience_max)
            if not pulse.ping and now - pulse.heard_s > patience * times:
                found.append(node)
        return found

    def fresh(self, node: NodeID, seq: int, now: float) -> bool:
        """Whether this node heard more of a member than its accuser, and lately."""
        pulse = self.pulses.get(node)
        return pulse is not None and pulse.seq > seq and now - pulse.heard_s < self._limits.silence_s / 2

    # Health.

    def change_health(self, change: int) -> None:
        """Change the health of this node: by 1 if a sign says that it is slow, by -1 if one says that it is not."""
        self.health = min(self._limits.health_max, max(0, self.health + change))

    def false_alarm(self, node: NodeID, now: float) -> None:
        """A suspect has turned out to be alive."""
        self._false_alarms[node] = now

    def lagged(self, now: float) -> None:
        """The loop of this node has run late."""
        self.change_health(1)
        self._lags.append(now)

    def timeout_factor(self, now: float) -> int:
        """Return the factor by which this node waits longer for a heartbeat, or for the reply to a ping."""
        return max(1 + self.health, self.patience(now))

    def patience(self, now: float) -> int:
        """Return the factor by which recent false alarms and lags lengthen silences and suspicions."""
        limits = self._limits
        oldest_s = now - limits.false_alarm_s
        if self._false_alarms:
            self._false_alarms = {node: then for node, then in self._false_alarms.items() if then > oldest_s}
        signs = len(self._false_alarms) + sum(then > oldest_s for then in self._lags)
        return min(limits.patience_max, 1 + signs // limits.false_alarms_per_step)

    # Suspicion.

    def suspect(self, node: NodeID, inc: int, seq: int, now: float) -> Suspicion:
        """Begin to suspect a member."""
        suspicion = self.suspicions[node] = Suspicion(inc, seq, now)
        return suspicion

    def clear(self, node: NodeID) -> Suspicion | None:
        """Do not suspect a member any longer."""
        return self.suspicions.pop(node, None)

    def deadline(self, suspicion: Suspicion, members: int, *, guest: bool = False) -> float:
        """Return when the suspect is dead if nothing speaks for it.

        Args:
            members: of the mesh, this node included.
            guest: only its relay hears it, and it may be looking for another.
        """
        limits = self._limits
        if guest:
            return suspicion.since_s + limits.guest_s
        confirmations = len(suspicion.accusers) - 1
        if suspicion.refused and (confirmations >= 1 or members <= 2):
            return suspicion.since_s + limits.fast_s
        least = limits.suspicion_s * max(1.0, math.log10(members))
        wanted = 0 if members <= limits.lonely_members else limits.confirmations
        most = least * (limits.suspicion_max_factor if wanted else 1.0)
        if not wanted:
            return suspicion.since_s + least
        shrunk = math.log(confirmations + 1) / math.log(wanted + 1)
        return suspicion.since_s + max(least, most - (most - least) * shrunk)
