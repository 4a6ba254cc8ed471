"""One node's membership protocol: joining, gossip, suspicion, refutation, anti-entropy and leaving.

Changes are flooded: a node republishes each update the first time that it sees the update. Anti-entropy recovers the
updates that PUB/SUB drops. A join request is sent directly, because a new node has no subscribers yet. A member is
declared dead after silence, an unanswered ping and a suspicion timeout. The member can refute the suspicion by
announcing a higher incarnation, even after it has been declared dead. Every message is validated first, and dropped if
it is malformed. docs/internals/membership.md explains the protocol.

Sources: SWIM, Das et al. 2002; Lifeguard, arXiv 1707.00788; memberlist and Serf of HashiCorp for constants and repair.
"""

import dataclasses
import random
from collections.abc import Callable
from typing import Any

from zmesh._core.effects import Address, Effect, MemberDown, MemberUp, Warn
from zmesh._core.members.anti_entropy import AntiEntropy
from zmesh._core.members.broadcast_queue import Urgency
from zmesh._core.members.failure_detector import FailureDetector
from zmesh._core.members.gossip_sender import GossipSender, rumour_of
from zmesh._core.members.join import Joiner
from zmesh._core.members.limits import GossipLimits
from zmesh._core.members.loads import Loads
from zmesh._core.members.member_table import BaseTable, Members, merge
from zmesh._core.members.partial_view import PartialView
from zmesh._core.members.suspicions import Suspicions
from zmesh._core.timers import Timers
from zmesh._version import __version__
from zmesh._wire.gossip import (
    ALIVE,
    BUCKETS,
    DEAD,
    GUEST_ADDRESS,
    INC_MAX,
    LEAVING,
    LEFT,
    LOAD,
    ROW,
    SUSPECT,
    VOUCH,
    Busy,
    Digest,
    Heartbeat,
    Join,
    JoinRefused,
    MemberState,
    News,
    Ping,
    Pong,
    Row,
    Rows,
    is_valid_rumour,
    parse_row,
)
from zmesh._wire.ids import NodeID
from zmesh._wire.messages.nodes import IT_LEFT
from zmesh._wire.schema import malformed
from zmesh._wire.versions import PROTOCOL, refusal

SYNC_MEMBERS = 3

_VERSION = {"major": PROTOCOL, "version": __version__}
_URGENCY = {
    ALIVE: Urgency.ALIVE,
    SUSPECT: Urgency.SUSPECT,
    DEAD: Urgency.DEAD,
    LEAVING: Urgency.ALIVE,
    LEFT: Urgency.LEFT,
}


class Membership:
    """The membership state machine of one node.

    Args:
        me: This node's own member table row, in the state ALIVE.
        cluster: 8 bytes that name the mesh; messages of another mesh are dropped.
        base: rows that many nodes of one simulation share.
        heard_load: called with (node, load, now) when a member reports a newer load.

    Attributes:
        members: The table of all other members, including dead ones, which may come back.
        loads: the loads that members have reported.
    """

    def __init__(
        self,
        me: Row,
        rng: random.Random,
        effects: list[Effect],
        timers: Timers,
        limits: GossipLimits | None = None,
        cluster: bytes = b"",
        base: BaseTable | None = None,
        heard_load: Callable[[NodeID, dict[str, Any], float], None] = lambda node, load, now: None,
    ) -> None:
        self._rng = rng
        self._effects = effects
        self._timers = timers
        self._limits = limits or GossipLimits()
        self._cluster = cluster
        self.members = Members(dataclasses.replace(me, meta=_VERSION | me.meta), base)
        self.detector = FailureDetector(self._limits)
        self.view = PartialView(rng, effects, self._limits, self.members, self.detector.watch, self.detector.unwatch)
        self._sender = GossipSender(cluster, self.members, self._limits, effects, timers)
        self._suspicions = Suspicions(
            self.members,
            self.detector,
            self._limits,
            timers,
            self._sender,
            died=lambda row, now, why: self._apply_row(row.at(row.inc, DEAD), now, why),
        )
        self.loads = Loads(
            self.members,
            self._limits,
            rng,
            timers,
            self._publish_load,
            self._forward_load,
            self._warn,
            heard=heard_load,
        )
        self._joiner = Joiner(self._sender, self.members, self._limits, rng, effects, timers)
        self._anti_entropy = AntiEntropy(self._sender, self.members, self._limits, rng, timers)
        self._seeds: list[Address] = []
        self._joined_at: Address | None = None  # the address of the first member to accept our join request
        self._gone = False
        self._push_pulls: dict[NodeID, bool] = {}  # the set of joining nodes that were just sent the member table
        self._newcomers: list[NodeID] = []  # members added by the message that is being handled
        self._warned: dict[str, bool] = {}
        self._inputs: dict[type[Any], Callable[[NodeID, Any, float], None]] = {
            Heartbeat: self._heartbeat,
            News: self._news,
            Join: self._join,
            JoinRefused: lambda sender, message, now: self._joiner.refused(message),
            Busy: lambda sender, message, now: self._joiner.busy(message, now),
            Rows: self._rows,
            Digest: self._digest,
            Ping: self._ping,
            Pong: self._pong,
        }

    # Outputs.

    @property
    def me(self) -> Row:
        """This node's own row in the member table."""
        return self.members.me

    def living(self) -> list[Row]:
        """Return the rows of all living members, this node first."""
        return [self.me, *(member.row for member in self.members.values() if member.alive)]

    def is_suspect(self, node: NodeID) -> bool:
        """Return whether a member is currently suspected of being dead."""
        return node in self.detector.suspicions

    def absent(self, now: float) -> dict[NodeID, float]:
        """Return since when each guest that is offline has been so. This node may be one of them."""
        suspicions, relay = self.detector.suspicions, self.me.relay
        absent = {node: suspicion.since_s for node, suspicion in suspicions.items() if self.members[node].row.relay}
        if relay and self._joiner.joined and not self.detector.hears(relay, now):
            absent[self.me.node] = self.detector.receiving_s
        return absent

    def deaf(self, now: float) -> bool:
        """Return whether this node has stopped hearing from most of the members that it monitors."""
        return bool(self.detector.pulses) and self.detector.deaf(now)

    @property
    def _size(self) -> int:
        return self.members.living + 1

    @property
    def _has_partial_view(self) -> bool:
        return self.view.size < self.members.living

    # Starting and leaving.

    def start(self, now: float, seeds: list[Address]) -> None:
        """Join a mesh through any of the seed addresses, or start a new mesh if there are none."""
        self._seeds = list(seeds)
        self.detector.start(now)
        limits = self._limits
        self._every(now, limits.heartbeat_s, limits.heartbeat_jitter, self._beat)
        self._every(now, limits.shuffle_s, limits.shuffle_jitter, self.view.shuffle)
        self._every(now, limits.anti_entropy_s, limits.anti_entropy_jitter, self._run_anti_entropy)
        self._every(now, limits.redial_s, limits.anti_entropy_jitter, self._anti_entropy.redial)
        self._every(now, limits.seed_s, limits.anti_entropy_jitter, self._contact_seed)
        self.view.fit(now)
        self._joiner.start(self._seeds, now)

    def replace_seeds(self, seeds: list[Address]) -> None:
        """Replace the seed addresses, after the seeds' host names have resolved to different addresses."""
        self._seeds = list(seeds)
        self._joiner.replace_seeds(self._seeds)

    def _every(self, now: float, seconds: float, jitter: float, action: Callable[[float], None]) -> None:
        def fire(then: float) -> None:
            if not self._gone:
                self._every(then, seconds, jitter, action)
                action(then)

        self._timers.set(now + seconds * self._rng.uniform(1 - jitter, 1 + jitter), fire)

    def set_relay(self, relay: NodeID, now: float) -> None:
        """Set the member that relays this node's traffic to all other members.

        Only a guest has a relay. A guest connects a remote program to the mesh, and accepts no connections.
        """
        if relay != self.me.relay:
            self.detector.unwatch(self.me.relay)
        self.set_meta(self.me.meta | {"relay": relay}, now)  # the new incarnation also refutes any suspicion
        self.detector.watch(relay, now)
        # Compare member tables with the relay, to recover the gossip that this node missed while it had no relay.
        self._sender.send(relay, GUEST_ADDRESS, self._anti_entropy.digest())

    def set_meta(self, meta: dict[str, Any], now: float) -> None:
        """Replace this node's metadata, and gossip the change."""
        self._renew(self.me.inc + 1, self.me.state, now, _VERSION | meta)

    def sync(self, now: float) -> None:
        """Compare member tables with a few random members now, in case they missed this node's gossip."""
        for _ in range(SYNC_MEMBERS):
            self._anti_entropy.compare(now)

    def set_load(self, load: dict[str, Any], now: float, *, urgent: bool) -> None:
        """Report this node's load with the next heartbeat or, if `urgent` is true, broadcast the load promptly."""
        self.loads.set(load, now, urgent=urgent and not self._gone)

    def _publish_load(self, now: float) -> None:
        if not self._gone and self.members.living + self.members.guests:
            self._sender.beat(self.detector.rx_age(now), self.loads.own)
            if self._has_partial_view:
                self._forward_load(self.me.node, self._sender.seq, self.loads.own, True, now)

    def _forward_load(self, node: NodeID, seq: int, load: dict[str, Any], urgent: bool, now: float) -> None:
        self._sender.spread(Urgency.OTHER, (LOAD, node), [LOAD, node, seq, load, urgent], now)

    def leave(self, now: float) -> None:
        """Announce that this node is leaving, and then stop gossiping.

        The LEAVING state is announced now. The LEFT state is announced several times in the next `leave_s` seconds.
        """
        self._renew(self.me.inc + 1, LEAVING, now, self.me.meta)
        self._sender.flush(now)
        limits = self._limits
        for time in range(limits.leave_times):
            self._timers.set(now + limits.leave_s * (0.2 + 0.8 * time / limits.leave_times), self._announce_left)
        self._timers.set(now + limits.leave_s, self._end)

    def _announce_left(self, now: float) -> None:
        if self.me.state != LEFT:
            self.members.set_me(self.me.at(self.me.inc + 1, LEFT))
        self._sender.publish([rumour_of(self.me)])
        del now

    def _end(self, now: float) -> None:
        del now
        self._gone = True
        self._sender.end()
        self.view.clear()

    def _beat(self, now: float) -> None:
        """Publish a heartbeat, and ping the members that are silent. Called once a second."""
        self.detector.check_reception(now)
        if self.members.living + self.members.guests:
            self._sender.beat(self.detector.rx_age(now), self.loads.own)
            if self._has_partial_view:
                self.loads.flood(self._sender.seq, now)
                # Send the updates together with the heartbeat, so that subscribers wake up only once.
                self._sender.flush(now)
            for node in self.detector.silent(now):
                self._suspicions.probe(node, now)

    # Suspicion.

    def link_down(self, node: NodeID, refused: bool, now: float) -> None:
        """Handle a lost connection to a member.

        If `refused` is true, the member's port is closed, so the member is suspected at once.
        """
        if refused:
            self._suspicions.accuse(node, now, refused=True)

    def lagged(self, seconds: float, now: float) -> None:
        """Record an event loop delay, which can make other members look silent."""
        if seconds > self._limits.lag_s:
            self.detector.lagged(now)

    def _renew(self, inc: int, state: MemberState, now: float, meta: dict[str, Any]) -> None:
        """Give this node's member table row a new incarnation number, and gossip the row to all members."""
        me = self.me
        self.members.set_me(Row(me.node, min(inc, INC_MAX), state, me.name, me.host, me.port, meta))
        self._sender.spread_row(Urgency.ALIVE, self.me, now)

    def _refute(self, accused: int, now: float) -> None:
        if accused >= self.me.inc and self.me.state in (ALIVE, LEAVING):
            self.detector.change_health(1)
            self._renew(accused + 1, self.me.state, now, self.me.meta)

    # Receiving.

    def receive(self, sender: NodeID, message: Any, now: float) -> None:
        """Handle a gossip message (see _wire/gossip.py). Drop it if it is malformed or belongs to another mesh."""
        if self._gone or type(message) not in self._inputs:
            return
        if message.cluster != self._cluster and isinstance(message, Join):
            self._refuse(message, "it belongs to another mesh: import this mesh's key with `zmesh key import`")
        elif message.cluster == self._cluster and not malformed(message) and message.node == sender != self.me.node:
            self._inputs[type(message)](sender, message, now)
            if self._newcomers:
                self.view.welcome(self._newcomers, now)
                self._newcomers = []
        elif message.node != self.me.node:
            self._warn(type(message).__name__)

    def _warn(self, what: str) -> None:
        if what not in self._warned:
            self._warned[what] = True
            self._effects.append(
                Warn("node.invalid_message", f"gossip: dropped an invalid {what}; others like it are dropped silently")
            )

    def _heartbeat(self, sender: NodeID, message: Heartbeat, now: float) -> None:
        self._published(sender, message.seq, now)
        member = self.members.get(sender)
        if member is None or not member.alive:
            return
        if message.inc > member.row.inc:
            self._anti_entropy.ask(sender, now)
        if self.loads.take(sender, message.load, message.seq, now) and self._has_partial_view:
            self.loads.catch_up(sender, now)

    def _published(self, sender: NodeID, seq: int, now: float) -> None:
        """Treat a gossip message as evidence that its sender is alive, and recover any earlier ones that were lost."""
        lost = self.detector.published(sender, seq, now)
        if lost:
            self._anti_entropy.ask(sender, now)
        suspicion = self.detector.suspicions.get(sender)
        if suspicion is not None and seq > suspicion.seq and sender in self.detector.pulses:
            self._suspicions.vouch(sender, now)
            self._suspicions.acquit(sender, seq, now)

    def _news(self, sender: NodeID, message: News, now: float) -> None:
        self._published(sender, message.seq, now)
        for rumour in message.rumours:
            if not is_valid_rumour(rumour):
                self._warn("rumour")
                continue
            if rumour[0] == LOAD and self.loads.has_seen(rumour[1], rumour[2]):
                continue  # most updates are of this kind, because every publisher forwards each one
            kind, *fields = rumour
            if kind == ROW:
                packed_row, accuser, seq, refused = fields
                row = parse_row(packed_row, self._limits.row_bytes_max, self._row_of)
                if row is None:
                    self._warn("row")
                else:
                    self._on_row_rumour(row, accuser, seq, refused, now)
            elif kind == VOUCH:
                self._suspicions.vouched_for([kind, *fields], now)
            else:
                node, seq, load, urgent = fields
                self.loads.news(node, seq, load, urgent, now)
        # The heartbeats of a small mesh flood no loads, but other members learn a guest's load only by flooding.
        if not self._has_partial_view:
            self.loads.forward_batch(now)

    def _row_of(self, node: NodeID) -> Row | None:
        member = self.members.get(node)
        return None if member is None else member.row

    def _on_row_rumour(self, row: Row, accuser: NodeID, seq: int, refused: bool, now: float) -> None:
        """Handle a gossip update about a member, which may be this node."""
        if row.node == self.me.node:
            if row.state in (SUSPECT, DEAD):
                self._refute(row.inc, now)
            return
        known = self.members.get(row.node)
        if row.state == SUSPECT:
            if known is not None and known.alive and known.row.inc <= row.inc and known.row.state != LEAVING:
                self._suspicions.accused(row, accuser or self.me.node, seq, refused, now)
            elif known is not None and known.alive and known.row.inc > row.inc:
                self._sender.spread_row(Urgency.ALIVE, known.row, now)
            return
        if row.state == DEAD and known is not None and known.alive and self.detector.fresh(row.node, seq, now):
            self._suspicions.vouch(row.node, now)
            return
        self._apply_row(row, now, "another member declared it dead")

    def _apply_row(self, row: Row, now: float, why: str = "") -> None:
        """Store and forward a member's row if it supersedes the stored row."""
        known = self.members.get(row.node)
        if known is None:
            if not row.alive or row.version != __version__ or len(self.members) >= self._limits.members_max:
                return
        elif merge(known.row, row) != row or known.row == row:
            return
        was_alive = known is not None and known.alive
        old = known.row if known is not None else None
        self._replace_at(row, now)
        self.members.put(row, now)
        if row.state == ALIVE and self.is_suspect(row.node):
            self.detector.false_alarm(row.node, now)
        self._suspicions.clear(row.node)
        self._sender.spread_row(_URGENCY[row.state], row, now)
        if row.alive:
            self._on_alive(row, old, was_alive, now)
        elif was_alive:
            self._on_gone(row, why, now)

    def _on_alive(self, row: Row, old: Row | None, was_alive: bool, now: float) -> None:
        """Act on the new row of a member that has joined, returned or changed."""
        if row.relay:
            self.detector.watch_guest(row.node, now, ours=row.relay == self.me.node)
        elif not was_alive:
            self._newcomers.append(row.node)
        if old is None or old.meta.get("key") != row.meta.get("key"):
            self._suspicions.connecting(row.node, now)
        if not was_alive:
            self._anti_entropy.sync_soon(now)
            self.loads.member_joined()
        if old is None or not was_alive or (old.meta, old.address, old.state) != (row.meta, row.address, row.state):
            self._effects.append(MemberUp(row))

    def _on_gone(self, row: Row, why: str, now: float) -> None:
        """Act on the new row of a member that has died or left."""
        self.view.drop(row.node)
        self.view.fit(now)
        self.detector.unwatch(row.node)
        self._effects.append(MemberDown(row.node, IT_LEFT if row.state == LEFT else why))
        if row.address in (*self._seeds, self._joined_at) and not (row.relay or self.me.relay):
            self._await_restart(row.address, now + self._limits.restart_s, now)
        # This member may have relayed the traffic of guest nodes, which no other member monitors. Suspect those
        # guests until they announce a new relay.
        for guest in self.members.guests_of(row.node):
            self._suspicions.accused(guest, self.me.node, 0, False, now)

    def _replace_at(self, row: Row, now: float) -> None:
        """If a new member has the same address as a known member, assume a restart and declare the old member dead."""
        if row.alive and not row.relay:
            before = self.members.at(row.address)
            if before is not None and before != row.node and row.node not in self.members:
                gone = self.members[before].row
                self._apply_row(gone.at(gone.inc, DEAD), now, "another node runs at its address")

    # Joining.

    def _join(self, sender: NodeID, message: Join, now: float) -> None:
        row = parse_row(message.row, self._limits.row_bytes_max)
        if row is None or row.node != sender:
            self._warn("Join")
        elif row.version != __version__:
            self._refuse(message, refusal("this host", row.version, "the mesh"))
        elif sender in self._push_pulls:  # ignore duplicate join requests, which pile up while a seed is overloaded
            return
        elif len(self._push_pulls) >= self._limits.push_pulls_max:
            ask = [list(self.members[node].row.address) for node in self.view._nodes][: self._limits.busy_addresses]
            self._sender.send(sender, row.address, Busy(self._cluster, self.me.node, self._size, ask))
        else:
            self._push_pulls[sender] = True
            self._timers.set(now + self._limits.push_pull_window_s, lambda then: self._served(sender))
            self._apply_row(row, now)
            self._anti_entropy.send_rows(sender, row.address, list(range(BUCKETS)), answer=False)

    def _served(self, node: NodeID) -> None:
        del self._push_pulls[node]

    def _refuse(self, message: Join, why: str) -> None:
        row = parse_row(message.row, self._limits.row_bytes_max) if not malformed(message) else None
        if row is not None:
            self._sender.send(
                row.node, row.address, JoinRefused(message.cluster, self.me.node, row.node, why, __version__)
            )

    def _merge_row(self, row: Row, sender: NodeID, now: float, *, is_from_guest: bool) -> None:
        """Merge one row of another node's table."""
        known = self.members.get(row.node)
        if is_from_guest and known is None and row.alive and row.node != self.me.node:
            # The member may have left and been forgotten while the guest was offline. Its row would displace a live
            # node at the same address.
            doubt = [ROW, row.at(row.inc, SUSPECT).packed(), self.me.node, 0, False]
            self._sender.send_to(sender, News(self._cluster, self.me.node, 0, [doubt]))
            return
        # A DEAD row in another table may be stale. Downgrade it to a suspicion, which the member can refute.
        if row.state == DEAD and (row.node == self.me.node or (known is not None and known.alive)):
            row = row.at(row.inc, SUSPECT)
        self._on_row_rumour(row, sender, 0, False, now)

    def _rows(self, sender: NodeID, message: Rows, now: float) -> None:
        address: Address | None = None
        is_from_guest = sender in self.members and bool(self.members[sender].row.relay)
        for raw in message.rows:
            row = parse_row(raw, self._limits.row_bytes_max, self._row_of)
            if row is None:
                self._warn("row")
                continue
            if row.node == sender:
                address = row.address
            self._merge_row(row, sender, now, is_from_guest=is_from_guest)
        member = self.members.get(sender)
        if address is None and member is not None:
            address = member.row.address
        if message.answer and address is not None:
            self._anti_entropy.send_rows(sender, address, list(message.buckets), answer=False)
        # The last Rows message completes a join. But if the sender is still not in the member table, its row was
        # rejected for its version, and this node has not joined.
        if not message.more and member is not None and self._joiner.answered():
            self._joined_at = address
            self._anti_entropy.sync_soon(now)

    def _digest(self, sender: NodeID, message: Digest, now: float) -> None:
        row = parse_row(message.row, self._limits.row_bytes_max)
        if row is None or row.node != sender:
            self._warn("Digest")
            return
        # Ignore a digest from a node of another version. A guest node sends a digest while it is joining,
        # and would take any reply to mean that it has been accepted.
        if row.version != __version__:
            return
        known = self.members.get(sender)
        if known is not None and not known.alive and row.inc <= known.row.inc and known.row.state == DEAD:
            # The sender does not know that this node declared it dead. The ping prompts the sender to announce a higher
            # incarnation, which proves that it is alive.
            self._sender.send(sender, row.address, Ping(self._cluster, self.me.node, sender, 0, known.row.inc))
        self._apply_row(row, now)
        differing = self.members.differing(message.buckets)
        if differing:
            self._anti_entropy.send_rows(sender, row.address, differing, answer=True)

    def _run_anti_entropy(self, now: float) -> None:
        """Periodically compare tables with a member, and forget members that have long been gone."""
        self._anti_entropy.compare(now)
        self.detector.change_health(-1)
        for node in self._anti_entropy.outdated(now):
            self.members.forget(node)
            self._anti_entropy.forget(node)
            self.loads.forget(node)
            self._suspicions.forget(node)

    def _contact_seed(self, now: float) -> None:
        """Contact a seed node, so that this node can rejoin the mesh if it has lost contact with all members."""
        if self._joiner.joined:
            self._anti_entropy.contact_seed(self._seeds, now)

    def _await_restart(self, address: Address, until: float, now: float) -> None:
        """Keep trying to contact a seed that has just died or left, at short intervals.

        The seed may restart without `--join`, and would then form a separate mesh.
        """

        def contact_seed(then: float) -> None:
            if not self._gone and then < until and self.members.at(address) is None:
                self._anti_entropy.contact_seed([address], then)
                self._await_restart(address, until, then)

        self._timers.set(now + self._size * self._limits.restart_retry_s * self._rng.uniform(0.5, 1.5), contact_seed)

    def _ping(self, sender: NodeID, message: Ping, now: float) -> None:
        if message.to != self.me.node:
            return
        if message.accused >= 0:
            self._refute(message.accused, now)
        member = self.members.get(sender)
        # If this node considers the sender dead, prompt the sender to announce that it is alive.
        if member is not None and member.row.state == DEAD:
            self._sender.send_to(sender, Ping(self._cluster, self.me.node, sender, 0, member.row.inc))
        if message.number:
            pong = Pong(self._cluster, self.me.node, sender, message.number, self._sender.seq, self.me.inc)
            self._sender.send_to(sender, pong)
        elif message.accused >= 0:  # reply directly, because the sender may not subscribe to this node
            self._sender.send_to(sender, News(self._cluster, self.me.node, 0, [rumour_of(self.me)]))

    def _pong(self, sender: NodeID, message: Pong, now: float) -> None:
        pulse = self.detector.pulses.get(sender)
        if message.to != self.me.node or pulse is None or pulse.ping != message.number:
            return
        pulse.heard_s, pulse.ping = now, 0
        self.detector.change_health(-1)
        if message.seq > pulse.seq + 1:
            self._anti_entropy.ask(sender, now)
        if sender in self.detector.suspicions:
            pulse.seq = max(pulse.seq, message.seq)
            self._suspicions.vouch(sender, now)
            self._suspicions.acquit(sender, pulse.seq, now)

    def check(self) -> None:
        """Assert that the internal state is consistent. Used by tests and the simulator."""
        self.members.check()
        self._sender.check()
        if not self._gone:
            self.view.check()
        for node in self.detector.suspicions:
            assert self.members[node].row.state in (SUSPECT, LEAVING), "a suspicion without a suspect"
