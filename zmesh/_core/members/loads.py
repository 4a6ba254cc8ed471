"""Tracks the members' loads. A member reports its load with every heartbeat, and immediately after an urgent change.

A heartbeat reaches only a node's subscribers. If not all members subscribe, load reports are also flooded through the
mesh. The start and the end of a backlog (unmet demand for workers) are flooded at once. Other changes are rate-limited,
and sent in one batch with each heartbeat. Flooding a change from each of N members costs O(N^2) messages, so *minor*
changes, on which no decision depends, wait much longer.

When a job has nested tasks, most members have a backlog. A node forwards only a few backlogs at a time for each job and
resource shape. An idle node still learns of enough backlogs, and a node's traffic does not grow with the mesh. For each
job and resource shape, only the start of the first backlog and the end of the last backlog are forwarded at once. All
other announcements, including repeats, wait for the next heartbeat.
"""

import random
from collections.abc import Callable
from typing import Any

from zmesh._core.members.limits import GossipLimits
from zmesh._core.members.member_table import Member, Members
from zmesh._core.shapes import shape_key
from zmesh._core.timers import Timers
from zmesh._wire.gossip import packed_bytes, parse_load
from zmesh._wire.ids import NodeID

SCHEDULING_FIELDS = ("backlog", "available", "held", "problem", "unreachable")
AUTOSCALING_FIELDS = ("pools", "work", "stalled", "kept", "groups")  # used only if the mesh has an autoscaling pool


def _major_part(load: dict[str, Any]) -> list[Any]:
    """Return the load report fields whose changes are broadcast promptly.

    These are the fields that other nodes base decisions on, and the object store usage in MiB.
    """
    used_bytes, *_ = load.get("store", [0])
    part = [used_bytes >> 20, *map(load.get, SCHEDULING_FIELDS)]
    if load.get("pools"):
        part += [not load.get("busy"), *map(load.get, AUTOSCALING_FIELDS)]
    return part


class Loads:
    """The load of this node, and the gossip about other members' loads.

    Args:
        publish: Publishes this node's load immediately.
        forward: Floods a member's load. Called with (node, seq, load, urgent, now).
        warn: Called when an invalid load is dropped.
        heard: Called with (node, load, now) when a member reports a newer load.

    Attributes:
        own: the load of this node.
    """

    def __init__(
        self,
        members: Members,
        limits: GossipLimits,
        rng: random.Random,
        timers: Timers,
        publish: Callable[[float], None],
        forward: Callable[[NodeID, int, dict[str, Any], bool, float], None],
        warn: Callable[[str], None],
        heard: Callable[[NodeID, dict[str, Any], float], None],
    ) -> None:
        self._members = members
        self._limits = limits
        self._rng = rng
        self._timers = timers
        self._publish = publish
        self._forward = forward
        self._warn = warn
        self._heard = heard
        self.own: dict[str, Any] = {}
        self._published_s = -1e9
        self._timer = 0
        self._seen: dict[NodeID, int] = {}  # sequence number of each member's last flooded load report
        # For each member whose backlog was forwarded: the time of forwarding, and the backlog's jobs and resource
        # shapes.
        self._backlogs: dict[NodeID, tuple[float, list[Any]]] = {}
        # Load reports to forward with the next heartbeat, as (seq, load, urgent) by member. A report that a backlog has
        # started or ended is marked as urgent even though it has waited here. Receivers forward an urgent report only
        # selectively, but would forward an unmarked one to the whole mesh and so exceed the rate limit.
        self._batch: dict[NodeID, tuple[int, dict[str, Any], bool]] = {}
        self._floods_due = 0  # how many more times this node's load must be flooded
        self._has_changed = False  # this node's load has changed since it was last flooded
        self._next_flood_s: float | None = None
        self._turn = 0

    def set(self, load: dict[str, Any], now: float, *, urgent: bool) -> None:
        """Set this node's load, and publish it promptly if `urgent` is true."""
        limits = self._limits
        if load != self.own and packed_bytes(load) > limits.load_bytes_max:
            load = self._trimmed(load)
        if load != self.own:
            self._has_changed = True
            if _major_part(load) != _major_part(self.own):
                self._floods_due = limits.load_floods
        self.own = load
        if urgent and not self._timer:
            at = max(now + limits.coalesce_s / 2, self._published_s + limits.load_news_s / 5)
            self._timer = self._timers.set(at, self._fire)

    def _trimmed(self, load: dict[str, Any]) -> dict[str, Any]:
        """Return a load without its least important fields, so that it fits into `load_bytes_max`."""
        limits = self._limits
        backlog = list(load.get("backlog", ()))
        for dropped in (("kept",), ("work", "groups"), ("stalled",), ("problem",)):
            if packed_bytes(load) <= limits.load_bytes_max:
                break
            load = {name: value for name, value in load.items() if name not in dropped}
        # With many custom resources, the report may be too large even with only one backlog entry. In that case, omit
        # the resource amounts.
        if packed_bytes(load | {"backlog": backlog[:1]}) > limits.load_bytes_max:
            load = {name: value for name, value in load.items() if name not in ("available", "held")}
        while backlog and packed_bytes(load) > limits.load_bytes_max:
            backlog.pop()
            load = load | {"backlog": list(backlog)}
        return load if packed_bytes(load) <= limits.load_bytes_max else {}

    def _fire(self, now: float) -> None:
        self._timer = 0
        self._published_s = now
        self._publish(now)

    def member_joined(self) -> None:
        """Schedule another broadcast of this node's load, which the new member has not received."""
        if self.own:
            self._floods_due = self._limits.load_floods

    def flood(self, seq: int, now: float) -> None:
        """Forward the batched load reports of other members, and broadcast this node's own report if it is due."""
        limits = self._limits
        if self.own.get("backlog") and now - self._published_s >= limits.backlog_repeat_s:
            self._published_s = now
            self._forward(self._members.me.node, seq, self.own, True, now)
        # Members take turns to broadcast. A job changes the load of all members at the same moment, so they would
        # otherwise all broadcast at once.
        period_s = self._members.living / limits.load_changes_per_s
        if self._next_flood_s is None:
            phase = self._rng.random()
            self._next_flood_s, self._turn = now + phase * period_s, int(phase * limits.minor_change_turns)
        if now >= self._next_flood_s:
            self._next_flood_s = now + period_s * self._rng.uniform(0.75, 1.25)
            self._turn = (self._turn + 1) % limits.minor_change_turns
            if self._floods_due or (self._has_changed and not self._turn):
                self._floods_due, self._has_changed = max(0, self._floods_due - 1), False
                self._forward(self._members.me.node, seq, self.own, False, now)
        self.forward_batch(now)

    def forward_batch(self, now: float) -> None:
        """Forward the batched load reports of other members."""
        for node, rumour in self._batch.items():
            self._forward(node, *rumour, now)
        self._batch.clear()

    def take(self, node: NodeID, load: dict[str, Any], seq: int, now: float) -> bool:
        """Store a member's load report, which has sequence number `seq`. Return whether the report is valid and new."""
        member = self._members.get(node)
        if member is None or not member.alive or member.load_seq >= seq:
            return False
        parsed = self._parse(member, load)
        if parsed is None:
            self._warn("load")
            return False
        self._members.set_load(node, parsed, seq, now)
        self._heard(node, parsed, now)
        return True

    def _parse(self, member: Member, load: dict[str, Any]) -> dict[str, Any] | None:
        return member.load if load == member.load else parse_load(load, self._limits.load_bytes_max)

    def has_seen(self, node: NodeID, seq: int) -> bool:
        """Return whether a flooded load report, or a later one, has been handled."""
        return self._seen.get(node, -1) >= seq

    def news(self, node: NodeID, seq: int, load: dict[str, Any], urgent: bool, now: float) -> None:
        """Handle a load report that is being flooded through the mesh, and forward it at most once."""
        if self.has_seen(node, seq) or node not in self._members:
            return
        self._seen[node] = seq
        if self.take(node, load, seq, now):
            parsed: dict[str, Any] | None = self._members[node].load
        else:  # this node already has the load from a heartbeat, but must still forward the report
            parsed = self._parse(self._members[node], load) if self._members[node].alive else None
        if parsed is None or self._forward_backlog(node, seq, parsed, now):
            return
        if not (urgent or parsed.get("backlog")):
            self._batch[node] = (seq, load, False)

    def catch_up(self, node: NodeID, now: float) -> None:
        """If a member's heartbeat shows that its backlog has started or ended, forward that change once."""
        member = self._members[node]
        behind = bool(member.load.get("backlog")) != (node in self._backlogs)
        if behind and self._forward_backlog(node, member.load_seq, member.load, now):
            self._seen[node] = member.load_seq

    def _forward_backlog(self, node: NodeID, seq: int, load: dict[str, Any], now: float) -> bool:
        """Forward a member's announcement that it has a backlog, or that a previously forwarded backlog has ended.

        Return whether anything was queued.

        A new backlog is skipped if, for each of its jobs and resource shapes, `backlogs_passed_on` other backlogs have
        already been forwarded.
        """
        kinds = [(job, shape_key(shape)) for shape, _, job in load.get("backlog", ())]
        _, before = self._backlogs.pop(node, (now, []))
        if not (before or kinds):
            return False
        others = self._count_alike(kinds or before, now)
        if not before and others >= self._limits.backlogs_passed_on:
            return False
        if kinds:
            self._backlogs[node] = (now, kinds)
        self._batch[node] = (seq, load, True)
        is_repeat = bool(kinds) and all(kind in before for kind in kinds)
        if not (others or is_repeat):
            self._forward(node, *self._batch.pop(node), now)
        return True

    def _count_alike(self, kinds: list[Any], now: float) -> int:
        """Count the forwarded backlogs for each (job, resource shape) in `kinds`, and return the lowest count."""
        oldest_s = now - 2 * self._limits.backlog_repeat_s
        self._backlogs = {
            node: (sent_s, passed) for node, (sent_s, passed) in self._backlogs.items() if sent_s >= oldest_s
        }
        return min(sum(kind in passed for _, passed in self._backlogs.values()) for kind in kinds)

    def forget(self, node: NodeID) -> None:
        """Drop the state of a member that was removed from the table."""
        self._seen.pop(node, None)
        self._backlogs.pop(node, None)
        self._batch.pop(node, None)
