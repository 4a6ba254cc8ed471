"""The members that are suspected of being dead, and the evidence that they are alive.

    alive --silent and ping unanswered, or connection refused--> suspected --timeout--> dead
      ^----------message received, or another member heard from it--'

_core/members/failure_detector.py knows which member was silent for too long, and how long a suspicion lasts.
_core/members/membership.py decides what a death means for the table.
"""

from collections.abc import Callable
from typing import Any

from zmesh._core.members.broadcast_queue import Urgency
from zmesh._core.members.failure_detector import FailureDetector, Suspicion
from zmesh._core.members.gossip_sender import GossipSender
from zmesh._core.members.limits import GossipLimits
from zmesh._core.members.member_table import Members
from zmesh._core.timers import Timers
from zmesh._wire.gossip import ALIVE, LEAVING, ROW, SUSPECT, VOUCH, Ping, Row
from zmesh._wire.ids import NodeID


class Suspicions:
    """Tracks the members that this node suspects of being dead.

    Args:
        died: Called with (row, now, reason) when a suspicion times out.
    """

    def __init__(
        self,
        members: Members,
        detector: FailureDetector,
        limits: GossipLimits,
        timers: Timers,
        sender: GossipSender,
        died: Callable[[Row, float, str], None],
    ) -> None:
        self._members = members
        self._detector = detector
        self._limits = limits
        self._timers = timers
        self._sender = sender
        self._died = died
        self._pings = 0
        self._vouched: dict[NodeID, float] = {}  # when this node last reported each suspect as alive
        # For each former suspect, the sequence number that proved it alive, and the time of that proof.
        self._acquitted: dict[NodeID, tuple[int, float]] = {}
        self._connecting_s: dict[NodeID, float] = {}  # when each member joined or last changed its encryption key

    def connecting(self, node: NodeID, now: float) -> None:
        """Start the grace period of a member that is new or has a new key. It may be silent while it connects."""
        self._connecting_s[node] = now

    def probe(self, node: NodeID, now: float) -> None:
        """Ping a silent member, and suspect it if it does not reply in time."""
        pulse = self._detector.pulses[node]
        self._pings += 1
        number = pulse.ping = self._pings
        suspicion = self._detector.suspicions.get(node)
        accused = suspicion.inc if suspicion is not None else -1
        self._ping(node, number, accused)

        def unanswered(then: float) -> None:
            current = self._detector.pulses.get(node)
            if current is not None and current.ping == number:
                current.ping = 0
                self._detector.change_health(0 if current.guest else 1)
                self.accuse(node, then, refused=False)

        self._timers.set(now + self._limits.ping_s * self._detector.timeout_factor(now), unanswered)

    def _ping(self, node: NodeID, number: int, accused: int) -> None:
        self._sender.send_to(node, Ping(self._sender.cluster, self._members.me.node, node, number, accused))

    def accuse(self, node: NodeID, now: float, *, refused: bool) -> None:
        """Start suspecting a member. `refused` is true if its port is closed, and false if it is merely silent."""
        # A guest node monitors only the member that relays its traffic. Any other member can take that role, so a guest
        # reconnects instead of reporting its relay as suspected.
        if self._members.me.relay:
            self._sender.redial(node)
            return
        member = self._members.get(node)
        if member is None or not member.alive or not (refused or self._detector.may_accuse(now)):
            return
        pulse = self._detector.pulses.get(node)
        seq = pulse.seq if pulse is not None else 0
        self.accused(member.row, self._members.me.node, seq, refused, now)

    def accused(self, row: Row, accuser: NodeID, seq: int, refused: bool, now: float) -> None:
        """Handle a report that a member seems dead: start or confirm a suspicion, and forward the report.

        `accuser` is the reporting node, which may be this node.
        """
        detector = self._detector
        second_hand = accuser != self._members.me.node and not refused
        if second_hand and detector.fresh(row.node, seq, now):
            self.vouch(row.node, now)
            return
        if second_hand and self._is_stale(row.node, seq, now):
            return
        suspicion = detector.suspicions.get(row.node)
        if suspicion is None or suspicion.inc < row.inc:
            self.clear(row.node)
            suspicion = detector.suspect(row.node, row.inc, seq, now)
            if row.state != LEAVING:
                self._members.put(row.at(row.inc, SUSPECT), now)
        if refused and not suspicion.refused:
            # A closed port shortens the timeout, so forward this report even if its accuser is already known.
            suspicion.refused = True
        elif accuser in suspicion.accusers or len(suspicion.accusers) > self._limits.confirmations:
            return
        suspicion.accusers[accuser] = True
        self._await_death(row.node, suspicion, now)
        rumour = [ROW, row.at(row.inc, SUSPECT).packed(), accuser, seq, refused]
        self._sender.spread(Urgency.SUSPECT, (row.node, accuser), rumour, now)

    def _is_stale(self, node: NodeID, seq: int, now: float) -> bool:
        """Return whether a suspicion report is out of date, because the member has since proved to be alive.

        Without this check, delayed copies of the report would be gossiped again.
        """
        alive_seq, then = self._acquitted.get(node, (0, now))
        return seq < alive_seq and now - then < self._limits.false_alarm_s * self._detector.overload_factor(now)

    def _await_death(self, node: NodeID, suspicion: Suspicion, now: float) -> None:
        self._timers.cancel(suspicion.timer)
        row = self._members[node].row
        offline_s = row.meta.get("offline_s", 0.0) if row.relay else None
        due = max(now, self._detector.deadline(suspicion, self._members.living + 1, offline_s=offline_s))
        suspicion.timer = self._timers.set(due, lambda then: self._expired(node, suspicion, then))

    def _expired(self, node: NodeID, suspicion: Suspicion, now: float) -> None:
        if self._detector.suspicions.get(node) is not suspicion:
            return
        if not suspicion.refused and (relay := self._members.me.relay) and not self._detector.hears(relay, now):
            # This guest is offline, and may have missed the refutation. The timeout begins again when it returns.
            self._await_contact(node, suspicion, now)
            return
        if not suspicion.refused and not (self._detector.may_accuse(now) and self._is_due(node, suspicion, now)):
            suspicion.timer = self._timers.set(now + 1.0, lambda then: self._expired(node, suspicion, then))
            return
        silent_s = now - suspicion.since_s
        why = "its port is closed" if suspicion.refused else f"silent, for {silent_s:.1f} s after the alarm"
        self._died(self._members[node].row, now, why)

    def _await_contact(self, node: NodeID, suspicion: Suspicion, now: float) -> None:
        if self._detector.hears(self._members.me.relay, now):
            suspicion.since_s = now
            self._await_death(node, suspicion, now)
        else:
            suspicion.timer = self._timers.set(now + 1.0, lambda then: self._await_contact(node, suspicion, then))

    def _is_due(self, node: NodeID, suspicion: Suspicion, now: float) -> bool:
        """Return whether a member whose suspicion has timed out may now be declared dead.

        The declaration is postponed during a new member's grace period, and while this node is overloaded.
        """
        members = self._members.living + 1
        grace_s = min(self._limits.grace_max_s, members * self._limits.grace_per_member_s)
        if node in self._connecting_s and now - self._connecting_s[node] < grace_s:
            return False
        usual_s = self._detector.deadline(suspicion, members) - suspicion.since_s
        overload_factor = self._detector.overload_factor(now)
        if members <= self._limits.small_mesh_members and len(suspicion.accusers) == 1 and self._has_witness(node):
            # A third host would soon confirm a death. If it does not, only the link to the accuser may be down.
            # Ask again, because it vouches only if it has just heard from the suspect.
            (accuser,) = suspicion.accusers
            rumour = [ROW, self._members[node].row.at(suspicion.inc, SUSPECT).packed(), accuser, suspicion.seq, False]
            self._sender.spread(Urgency.SUSPECT, (node, accuser), rumour, now)
            return now - suspicion.since_s >= self._limits.suspicion_max_factor * usual_s
        return overload_factor == 1 or now - suspicion.since_s >= overload_factor * usual_s

    def _has_witness(self, suspect: NodeID) -> bool:
        """Return whether this host monitors another one that could confirm a suspicion."""
        others = (node for node, pulse in self._detector.pulses.items() if node != suspect and not pulse.guest)
        return not self._members.me.relay and any(node not in self._detector.suspicions for node in others)

    # Evidence that a suspect is alive.

    def clear(self, node: NodeID) -> None:
        """Stop suspecting a member, without changing its state in the member table."""
        suspicion = self._detector.clear(node)
        if suspicion is not None:
            self._timers.cancel(suspicion.timer)

    def acquit(self, node: NodeID, seq: int, now: float) -> None:
        """Mark a suspected member as alive again. `seq` is the sequence number of the message that proves it."""
        self.clear(node)
        self._acquitted[node] = (seq, now)
        self._detector.false_alarm(node, now)
        row = self._members[node].row
        if row.state == SUSPECT:
            self._members.put(row.at(row.inc, ALIVE), now)

    def vouch(self, node: NodeID, now: float) -> None:
        """Gossip that this node has recently heard from a suspect, and prompt the suspect to refute the suspicion."""
        pulse = self._detector.pulses[node]
        if now - self._vouched.get(node, -1e9) < self._limits.vouch_s:
            return
        self._vouched[node] = now
        row = self._members[node].row
        rumour = [VOUCH, node, row.inc, pulse.seq, now - pulse.heard_s]
        self._sender.spread(Urgency.ALIVE, (VOUCH, node), rumour, now)
        self._ping(node, 0, row.inc)

    def vouched_for(self, rumour: list[Any], now: float) -> None:
        """Handle a report that a suspect is alive (VOUCH).

        The suspicion is cleared if the evidence is recent and newer than the accusation.
        """
        _, node, inc, seq, age = rumour
        suspicion = self._detector.suspicions.get(node)
        if suspicion is None or suspicion.inc > inc or seq <= suspicion.seq or age > self._limits.silence_s:
            return
        self.acquit(node, seq, now)
        self._sender.spread(Urgency.ALIVE, (VOUCH, node), rumour, now)

    def forget(self, node: NodeID) -> None:
        """Drop the state of a member that was removed from the table."""
        self._vouched.pop(node, None)
        self._acquitted.pop(node, None)
        self._connecting_s.pop(node, None)
