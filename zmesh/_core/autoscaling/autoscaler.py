"""Chooses each pool's leader, and replicates the leader's decisions before they take effect.

Up to three nodes, listed in `Pool.keepers`, hold a pool's full record. The first live one is the *leader*, and the
others are *followers*. The leader updates the record, and runs start and stop commands only after all live followers
have acknowledged the update. A follower that takes over therefore knows every host that was ordered, and waits for that
host instead of ordering another. A node makes no decisions if it has lost contact with more than half of the permanent
members seen in the last ten minutes, because the network may be partitioned. Otherwise both sides of the partition
would order hosts, or stop each other's hosts.

If the leader and all followers die at once, another eligible node takes over, even one that has just joined. The other
members send the new leader the pool's settings and the list of hosts that still have to be stopped. If there is no
eligible node, the pool's hosts leave on their own. When the last eligible node shuts down gracefully, it asks the hosts
to leave.
"""

import dataclasses
from collections.abc import Callable, Collection
from typing import Any

from zmesh._core.autoscaling.member_status import MemberStatus
from zmesh._core.autoscaling.policy import (
    DEAD_S,
    NUMBERS,
    Group,
    Host,
    Member,
    Stall,
    Work,
    backoff_s,
    hosts_for,
    is_wanted,
    number_in,
    review,
    slots,
)
from zmesh._core.effects import Effect, LeaveNow, RunCommand, Send, Warn
from zmesh._core.host_names import node_text
from zmesh._core.timers import Timers
from zmesh._wire.ids import NodeID, PeerID, node_peer
from zmesh._wire.messages import Shape
from zmesh._wire.messages.pools import (
    LEAVING,
    ORDERED,
    POOL_LABEL,
    STOPPING,
    UP,
    LeaveMesh,
    Pool,
    PoolKept,
    PoolReply,
    PoolRequest,
)

REVIEW_INTERVAL_S = 1.0  # how often a pool's leader and followers review the pool
BYSTANDER_INTERVAL_S = 10.0  # how often all other nodes review the pools
REPLICAS = 3
ACK_TIMEOUT_S = 20.0  # a live follower that acknowledges nothing for this long is replaced
# A failed stop command is retried until it succeeds. Each failure lengthens the retry delay by this many seconds.
STOP_RETRY_S = 60
STOP_FAILURES_MAX = 10  # the delay stops growing after this many failures
SEEDS = 3  # the number of member addresses that a new host is given to join the mesh
# A new leader rounds the version of the pool's record up to the next multiple of TERM. Its records then have a higher
# version than any that the previous leader may have sent, so those are rejected as stale.
TERM = 1 << 20
CUT_OFF = "waiting: most members of the last 10 minutes are gone, so this part of the mesh may be partitioned"
UNSTOPPED = "the stop command fails, so hosts may still cost money. It is retried until it succeeds"
REMOVED = "removed: its hosts are being stopped"
_OUTPUT_CHARS_MAX = 200
_SETTINGS = [field.name for field in dataclasses.fields(PoolRequest)][1:]


class Autoscaler:
    """The autoscaler of one node.

    Args:
        node: This node's ID.
        members: Returns the status of each member, with this node first.
        others: Returns the other live members, including guests.
        guest: Whether this node only connects a remote program to the mesh. A guest never leads a pool; it only learns
            which work a pool could run.
        clock: Returns the offset from `now` to Unix time.

    Attributes:
        known: All pools by name. Removed pools stay as tombstones, so that a stale record cannot restore them.
    """

    def __init__(
        self,
        node: NodeID,
        effects: list[Effect],
        timers: Timers,
        *,
        members: Callable[[], list[MemberStatus]],
        others: Callable[[], Collection[NodeID]],
        clock: Callable[[], float],
        guest: bool = False,
    ) -> None:
        self._node = node
        self._effects = effects
        self._timers = timers
        self._members = members
        self._others = others
        self._guest = guest
        self._clock = clock
        self.known: dict[str, Pool] = {}
        self._start_errors: dict[str, str] = {}  # by pool, the output of the last start command, if that failed
        # The latest version of each pool's record that each member has received, keyed by (pool name, member).
        self._acked_versions: dict[tuple[str, NodeID], int] = {}
        # For each pool, the summary that was sent to all members, and the version at which that summary last changed.
        self._summaries: dict[str, tuple[Pool, int]] = {}
        # When the wait for a member's acknowledgement began, by (pool, member).
        self._unacked_s: dict[tuple[str, NodeID], float] = {}
        # Maps (pool name, host number) to the state that the host was in when its start or stop command was run. This
        # prevents running the command twice.
        self._begun: dict[tuple[str, int], str] = {}
        self._starting: dict[tuple[str, int], bool] = {}  # the set of hosts whose start command is running
        self._wanted_s: dict[str, float] = {}  # when waiting work last fitted each pool that this node leads
        self._busy_s: dict[NodeID, float] = {}  # when each member was last seen running work
        self._seen_s: dict[NodeID, float] = {}  # when each member was last seen alive
        self._pool_hosts: dict[NodeID, bool] = {}  # the set of those members that a pool has started
        self._waits_s: dict[str, float] = {}  # when each pending placement group began to wait
        self._is_leaving = False
        self._unstopped: dict[str, bool] = {}  # hosts whose stop command has failed during this node's shutdown
        self._timer = 0
        self._now = 0.0  # the time of the last review or request
        # If a pool started this host: the last time at which a live node was eligible to lead that pool, and so could
        # have stopped this host.
        self._stoppable_s = 0.0
        self.node_handlers: dict[type[Any], Callable[[NodeID, Any, float], None]] = {
            Pool: self._on_pool,
            PoolKept: self._on_pool_ack,
            LeaveMesh: lambda node, message, now: effects.append(LeaveNow()),
        }
        self.client_handlers: dict[type[Any], Callable[[PeerID, Any, float], None]] = {PoolRequest: self._request}

    def could_serve(self, needs: Shape) -> str:
        """Return the name of a pool whose hosts have the resources in `needs`, or "" if there is no such pool."""
        fit = (
            pool.name for pool in self.known.values() if pool.most and not pool.removed and slots(pool.resources, needs)
        )
        return next(fit, "")

    def could_hold(self, strategy: str, bundles: list[Shape]) -> str:
        """Return the name of a pool whose hosts would make a placement group feasible, or ""."""
        group = Group(strategy, dict(enumerate(bundles)), 0.0)
        members = [status.to_member() for status in self._members() if status.is_active]
        names = (
            pool.name for pool in self.known.values() if not pool.removed and hosts_for(group, pool, members, 0, 0.0)
        )
        return next(names, "")

    # Client requests.

    def _request(self, peer: PeerID, message: PoolRequest, now: float) -> None:
        self._now = now
        reply = self._configure(message, now) if message.name else self._list_pools(message, now)
        self._effects.append(Send(peer, reply))

    def _list_pools(self, message: PoolRequest, now: float) -> PoolReply:
        why = CUT_OFF if self._may_be_partitioned(now) else ""
        pools = [
            dataclasses.replace(pool, why=why or pool.why or self._backoff_reason(pool, now))
            for pool in self.known.values()
            if not pool.removed or pool.why
        ]
        return PoolReply(message.request, [_packed(pool) for pool in pools])

    def _configure(self, message: PoolRequest, now: float) -> PoolReply:
        """Apply the settings of a pool, or name the member that leads it."""
        requested = Pool(**{name: getattr(message, name) for name in _SETTINGS})
        known = self.known.get(requested.name)
        statuses = self._members()
        leader = next((node for node in known.keepers if self._lives(node)), b"") if known is not None else b""
        eligible = self._eligible_leaders(requested, statuses)
        if not leader and eligible:
            leader = self._node if self._node in eligible else eligible[0]
        if not leader:
            text = "no live member can lead this pool: none has the labels in `where`"
            return PoolReply(message.request, [], b"", text)
        if leader != self._node:
            return PoolReply(message.request, [], leader)
        old = known or dataclasses.replace(requested, keepers=[], hosts=[], is_labelled=True)
        self._inherit_orders(old)
        kept = {name: getattr(old, name) for name in ("keepers", "number", "came_s", "hosts", "version")}
        kept["is_labelled"] = old.is_labelled and "{up}" in requested.start
        self._change(dataclasses.replace(requested, failed_s=0, stuck=False, **kept), statuses, now)
        self._wake(now)
        return PoolReply(message.request, [_packed(self.known[requested.name])])

    def _backoff_reason(self, pool: Pool, now: float) -> str:
        """Return a message if the pool is backing off because a host was late or useless, and otherwise ""."""
        cause = (
            "a host could not run the waiting work (check `resources`)"
            if pool.useless
            else "a host did not join in time"
        )
        if not pool.useless and pool.name in self._start_errors:
            cause = f"the start command failed ({self._start_errors[pool.name].strip()})"
        left_s = backoff_s(pool, now + self._clock())
        exception = ", except for work that its busy hosts can run" if pool.useless else ""
        return f"{cause}, so no host is started for {left_s:.0f} s{exception}" if left_s else ""

    # Replication.

    def _on_pool(self, node: NodeID, message: Pool, now: float) -> None:
        """Store and acknowledge a pool record from another node.

        If the received record is stale, reply with this node's record instead.
        """
        self._unacked_s.pop((message.name, node), None)
        known = self.known.get(message.name)
        if known is not None and _rank(known) > _rank(message):
            self._effects.append(Send(node_peer(node), known))
            return
        if self._node in message.keepers and not (known is not None and self._node in known.keepers):
            self._timers.cancel(self._timer)  # this node has become a follower, so it must review the pool more often
            self._timer = 0
        self.known[message.name] = message
        self._summaries.pop(message.name, None)
        self._effects.append(Send(node_peer(node), PoolKept(message.name, message.version)))
        self._wake(now)

    def _on_pool_ack(self, node: NodeID, message: PoolKept, now: float) -> None:
        self._unacked_s.pop((message.name, node), None)
        self._acked_versions[message.name, node] = max(
            message.version, self._acked_versions.get((message.name, node), 0)
        )
        pool = self.known.get(message.name)
        if pool is not None and self._is_leader(pool):
            self._run_commands(pool, now)

    def _unacked_followers(self, pool: Pool) -> list[NodeID]:
        return [
            node
            for node in pool.keepers[1:]
            if self._alive(node) and self._acked_versions.get((pool.name, node), 0) < pool.version
        ]

    def _is_silent(self, pool: Pool, node: NodeID, now: float) -> bool:
        return now - self._unacked_s.get((pool.name, node), now) >= ACK_TIMEOUT_S

    def _resend_record(self, pool: Pool, now: float) -> None:
        """Resend a pool's record to followers that have not acknowledged it, since a link reset loses messages."""
        for node in self._unacked_followers(pool):
            if self._unacked_s.setdefault((pool.name, node), now) < now:
                self._effects.append(Send(node_peer(node), pool))

    def _needs_other_followers(self, pool: Pool, statuses: list[MemberStatus], now: float) -> bool:
        living = [node for node in pool.keepers if self._lives(node)]
        candidates = [node for node in self._eligible_leaders(pool, statuses) if not self._is_silent(pool, node, now)]
        return len(living) < min(REPLICAS, len(candidates)) or any(self._is_silent(pool, node, now) for node in living)

    def _alive(self, node: NodeID) -> bool:
        return node in self._others()

    def _lives(self, node: NodeID) -> bool:
        return node == self._node or self._alive(node)

    def _is_leader(self, pool: Pool) -> bool:
        return next((node for node in pool.keepers if self._lives(node)), b"") == self._node

    def _eligible_leaders(self, pool: Pool, statuses: list[MemberStatus]) -> list[NodeID]:
        """Return the live members that may lead a pool.

        A leader must have the labels in `pool.where`, and must not itself have been started by a pool.
        """
        return [
            status.node
            for status in statuses
            if status.is_active
            and self._pool_of(status) is None
            and all(status.labels.get(label) == value for label, value in pool.where)
        ]

    def _pool_of(self, status: MemberStatus) -> Pool | None:
        """Return the pool that has started a member, if any."""
        pool = self.known.get(status.name.rpartition("-")[0])
        if pool is None or status.labels.get(POOL_LABEL) == pool.name:
            return pool
        if number_in(pool, status.to_member(), int(self._now + self._clock())) is not None:
            return pool
        return pool if any(host.node == status.node for host in _hosts(pool)) else None

    def _change(self, pool: Pool, statuses: list[MemberStatus], now: float) -> None:
        """Store a new version of a pool's record, and send that version to the followers.

        The new version names this node as the leader.
        """
        took_over = pool.keepers[:1] != [self._node]
        others = [
            node
            for node in (*pool.keepers, *self._eligible_leaders(pool, statuses))
            if node != self._node and self._alive(node) and not self._is_silent(pool, node, now)
        ]
        self._effects += [
            Warn(
                "node.silent_follower",
                f"{node_text(node)} does not acknowledge changes to pool {pool.name}, so it is no longer a follower",
            )
            for node in pool.keepers
            if self._is_silent(pool, node, now)
        ]
        keepers = [self._node, *list(dict.fromkeys(others))[: REPLICAS - 1]]
        version = (pool.version // TERM + 1) * TERM if took_over else pool.version + 1
        # The pool is new, or its host counter was lost when the leader and all followers died. Initialize the counter
        # from the current time, to avoid reusing a host name.
        if not pool.number:
            pool = dataclasses.replace(pool, number=int(self._clock() + now) % NUMBERS)
        why = REMOVED if pool.removed and pool.hosts else ""
        if any(host.failures and host.state == STOPPING for host in _hosts(pool)):
            why = UNSTOPPED
        pool = self.known[pool.name] = dataclasses.replace(pool, keepers=keepers, version=version, why=why)
        self._effects += [Send(node_peer(node), pool) for node in keepers[1:]]
        published, _ = self._summaries.get(pool.name, (None, 0))
        if published != _summary(pool):
            self._summaries[pool.name] = _summary(pool), version

    # Scaling decisions.

    def _wake(self, now: float) -> None:
        if not (self._timer or self._guest):
            self._timer = self._timers.set(now + REVIEW_INTERVAL_S, self._review_pools)

    def _review_pools(self, now: float) -> None:
        """Periodically track the members, and scale the pools that this node leads."""
        self._now = now
        is_replica = any(self._node in pool.keepers for pool in self.known.values())
        self._timer = self._timers.set(
            now + (REVIEW_INTERVAL_S if is_replica else BYSTANDER_INTERVAL_S), self._review_pools
        )
        statuses = self._members()
        members = self._track_members(statuses, now)  # every node tracks members, since any may become the leader
        self._leave_if_forgotten(statuses, now)
        self.publish_summaries()
        if not statuses or not statuses[0].is_active or self._may_be_partitioned(now):
            return
        if not self._is_leaving:
            self._take_over(statuses, now)
        led_pools = [pool for pool in self.known.values() if self._is_leader(pool)]
        work = [item for status in statuses if status.is_active for item in status.work]
        stalls = [item for status in statuses if status.is_active for item in status.stalls]
        groups = self._note_groups(statuses, now)
        for pool in led_pools:
            self._review_pool(pool, statuses, members, now, work=work, stalls=stalls, groups=groups)

    def _review_pool(
        self,
        pool: Pool,
        statuses: list[MemberStatus],
        members: list[Member],
        now: float,
        *,
        work: list[Work],
        stalls: list[Stall],
        groups: list[Group],
    ) -> None:
        """Scale a pool for the demand of the mesh that no cheaper pool can serve."""
        self._inherit_orders(pool)
        preferred = [
            item for item in self.known.values() if _rank_by_cost(item) < _rank_by_cost(pool) and self._can_grow(item)
        ]
        unserved_work = [item for item in work if not any(slots(other.resources, item.needs) for other in preferred)]
        stalled = [item for item in stalls if not any(slots(other.resources, item.needs) for other in preferred)]
        unserved_groups = [
            item for item in groups if not any(hosts_for(item, other, members, 0, 0.0) for other in preferred)
        ]
        closing = self._is_leaving and self._is_last_eligible(pool, statuses)
        if pool.keepers[0] != self._node or pool.name not in self._wanted_s or is_wanted(pool, work, stalls, groups):
            self._wanted_s[pool.name] = now
        changed = review(
            pool,
            members,
            unserved_work,
            int(now + self._clock()),
            stalls=stalled,
            groups=unserved_groups,
            closing=closing,
            unwanted_s=now - self._wanted_s[pool.name],
        )
        changed = self._without_unstarted(pool, changed)
        if changed != pool or pool.keepers[0] != self._node or self._needs_other_followers(pool, statuses, now):
            self._change(changed, statuses, now)
        self._resend_record(self.known[pool.name], now)
        self._run_commands(self.known[pool.name], now)

    def _inherit_orders(self, pool: Pool) -> None:
        """If this node is taking over a pool, assume that the previous leader has run the start commands."""
        if pool.keepers[:1] != [self._node]:
            self._begun |= {(pool.name, host.number): ORDERED for host in _hosts(pool) if host.state == ORDERED}

    def _without_unstarted(self, before: Pool, pool: Pool) -> Pool:
        """Forget the hosts that were cancelled before their start command ran. Their machines must not be stopped."""
        ordered = [host for host in _hosts(before) if host.state == ORDERED and not host.failures]
        unstarted = [host.number for host in ordered if (pool.name, host.number) not in self._begun]
        hosts = [host for host in _hosts(pool) if not (host.state == STOPPING and host.number in unstarted)]
        return dataclasses.replace(pool, hosts=[*hosts])

    def _can_grow(self, pool: Pool) -> bool:
        return bool(pool.most) and not pool.stuck and not pool.removed and any(map(self._lives, pool.keepers))

    def _note_groups(self, statuses: list[MemberStatus], now: float) -> list[Group]:
        """Return the pending placement groups of the whole mesh, and track how long each has waited."""
        reported = [pending for status in statuses if status.is_active for pending in status.groups]
        self._waits_s = {group: self._waits_s.get(group, now) for group, _, _ in reported}
        shapes = {group: [shape for shape, count in bundles for _ in range(count)] for group, _, bundles in reported}
        return [
            Group(strategy, dict(enumerate(shapes[group])), now - self._waits_s[group])
            for group, strategy, _ in reported
        ]

    def _leave_if_forgotten(self, statuses: list[MemberStatus], now: float) -> None:
        """Leave the mesh if a pool started this host, the host is idle, and no node remains that could stop it.

        The host leaves only after its pool has had no eligible leader for DEAD_S seconds.
        """
        pool = self._pool_of(statuses[0]) if statuses else None
        if pool is None or self._eligible_leaders(pool, statuses):
            self._stoppable_s = now
        elif now - self._stoppable_s > DEAD_S and now - self._busy_s[self._node] > pool.idle_s:
            self._effects.append(LeaveNow())

    def _take_over(self, statuses: list[MemberStatus], now: float) -> None:
        """Take over the pools whose leader and followers are all dead.

        If another node is next in line to lead such a pool, send the pool's record to that node instead.
        """
        orphaned = [known for known in self.known.values() if not any(map(self._lives, known.keepers))]
        for pool in [known for known in orphaned if known.hosts or not known.removed]:
            first = min(self._eligible_leaders(pool, statuses), default=b"")
            # Hosts that the previous leader started may still join, but their records were lost. Setting `failed_s`
            # pauses the starting of new hosts, so that they are not started twice.
            if first == self._node:
                self._inherit_orders(pool)
                self._change(dataclasses.replace(pool, failed_s=int(now + self._clock())), statuses, now)
            elif first and self._acked_versions.get((pool.name, first), -1) < pool.version:
                self._effects.append(Send(node_peer(first), pool))

    def _is_last_eligible(self, pool: Pool, statuses: list[MemberStatus]) -> bool:
        """Return whether no other node could stop the hosts of a pool."""
        return not any(node != self._node for node in self._eligible_leaders(pool, statuses))

    def _track_members(self, statuses: list[MemberStatus], now: float) -> list[Member]:
        """Return the members, and record when each member was last alive and last busy.

        These times are used to detect network partitions and idle hosts.
        """
        members = []
        for status in statuses:
            node, alive = status.node, status.is_alive
            if status.is_busy or node not in self._busy_s:
                self._busy_s[node] = now
            if alive or node not in self._seen_s:
                self._seen_s[node] = now
            if status.has_left:
                self._seen_s.pop(node)
                continue
            if self._pool_of(status) is not None:
                self._pool_hosts[node] = True
            idle_s = now - self._busy_s[node] if alive else 0.0
            members.append(status.to_member()._replace(alive=alive, idle_s=idle_s, dead_s=now - self._seen_s[node]))
        for table in (self._busy_s, self._seen_s):
            for node in [
                node for node, since_s in table.items() if now - since_s > 2 * DEAD_S and not self._lives(node)
            ]:
                del table[node]
        self._pool_hosts = {node: True for node in self._pool_hosts if node in self._seen_s}
        return members

    def _may_be_partitioned(self, now: float) -> bool:
        """Return whether this node may be on the minority side of a network partition.

        A partition is assumed if most members seen in the last ten minutes are gone. The hosts of pools do not count,
        because a provider may reclaim all of them at once.

        In an even split, the side with the lowest node ID stays active.
        """
        recent = [
            node for node, seen_s in self._seen_s.items() if now - seen_s < DEAD_S and node not in self._pool_hosts
        ]
        living = [node for node in recent if self._lives(node)]
        half = 2 * len(living) == len(recent) and min(recent, default=b"") not in living
        return bool(recent) and (half or 2 * len(living) < len(recent))

    def publish_summaries(self) -> None:
        """Send all members a summary of each pool that this node leads.

        The summary includes the pool's resources and its leader.
        """
        others = self._others()
        for key in [(name, node) for name, node in self._acked_versions if node not in others]:
            del self._acked_versions[key]
        self._unacked_s = {(name, node): since_s for (name, node), since_s in self._unacked_s.items() if node in others}
        for pool in [known for known in self.known.values() if self._is_leader(known)]:
            summary, version = self._summaries.setdefault(pool.name, (_summary(pool), pool.version))
            for node in others:
                if node not in pool.keepers and self._acked_versions.get((pool.name, node), -1) < version:
                    self._acked_versions[pool.name, node] = pool.version
                    self._effects.append(Send(node_peer(node), dataclasses.replace(summary, version=pool.version)))

    # Running commands.

    def _run_commands(self, pool: Pool, now: float) -> None:
        """Start and stop hosts as the pool's record specifies, once all live followers have acknowledged the record."""
        if self._unacked_followers(pool):
            return
        for host in _hosts(pool):
            key, waited_s = (pool.name, host.number), now + self._clock() - host.since_s
            untried = self._is_leaving and f"{pool.name}-{host.number}" not in self._unstopped
            last_chance = untried and self._is_last_eligible(pool, self._members())
            if host.state == LEAVING:
                self._effects.append(Send(node_peer(host.node), LeaveMesh()))
            elif host.state == UP or self._begun.get(key) == host.state:
                continue
            elif key in self._starting and not self._is_leaving:
                continue  # the stop command would find no host yet
            elif not host.failures or (
                host.state == STOPPING and (waited_s >= STOP_RETRY_S * host.failures or last_chance)
            ):
                self._begun[key] = host.state
                if host.state == ORDERED:
                    self._starting[key] = True
                text = self._expand_placeholders(pool.start if host.state == ORDERED else pool.stop, pool, host)
                self._effects.append(RunCommand(pool.name, host.number, host.state, text))

    def _expand_placeholders(self, text: str, pool: Pool, host: Host) -> str:
        """Substitute {up}, {id} and {host} in a start or stop command. Other braces are left unchanged."""
        name = f"{pool.name}-{host.number}"
        statuses = self._members()
        allowed = self._eligible_leaders(pool, statuses)
        seeds = [status.address for status in statuses if status.node in allowed][:SEEDS] or [statuses[0].address]
        up = f"zmesh up --name {name} --host auto {' '.join(f'--join {seed}' for seed in seeds)}"
        up += f" --label {POOL_LABEL}={pool.name}"
        return text.replace("{up}", up).replace("{id}", name).replace("{host}", host.machine)

    def command_finished(self, name: str, number: int, state: str, code: int, output: str, now: float) -> None:
        """Record the exit code and final output of a start or stop command."""
        if state == ORDERED:
            self._starting.pop((name, number), None)
        # A start command is never repeated: even one that has failed may have created a machine.
        if self._begun.get((name, number)) == state == STOPPING:
            del self._begun[name, number]
        pool = self.known.get(name)
        if pool is None or not self._is_leader(pool):
            return
        error = (output[-_OUTPUT_CHARS_MAX:] or f"exit code {code}") if code else ""
        if state == ORDERED and error and not pool.removed:
            self._start_errors[name] = error
        elif state == ORDERED or pool.removed:
            self._start_errors.pop(name, None)
        self._update_host(pool, number, state, error, now)

    def _update_host(self, pool: Pool, number: int, state: str, error: str, now: float) -> None:
        """Record that a host's command has ended, with an error or "". A host that has been stopped is removed."""
        hosts: list[Host] = []
        for host in _hosts(pool):
            if host.number != number or host.state != state:
                hosts.append(host)
            elif state == ORDERED:  # keep the host, which may join even if its start command has failed
                hosts.append(host._replace(error=error, failures=host.failures + 1 if error else 0))
            elif error:
                if self._is_leaving:
                    self._unstopped[f"{pool.name}-{number}"] = True
                failures = min(host.failures + 1, STOP_FAILURES_MAX)
                hosts.append(host._replace(failures=failures, since_s=int(now + self._clock()), error=error))
        if hosts != list(pool.hosts):
            self._change(dataclasses.replace(pool, hosts=[*hosts]), self._members(), now)
        if len(hosts) < len(pool.hosts):  # a replacement may be waiting for the stopped host's place
            self._timers.cancel(self._timer)
            self._timer = self._timers.set(now, self._review_pools)

    def _pools_without_successor(self, statuses: list[MemberStatus]) -> list[Pool]:
        """Return the pools that this node leads, and that no other node could take over."""
        return [
            pool for pool in self.known.values() if self._is_leader(pool) and self._is_last_eligible(pool, statuses)
        ]

    def abandoned(self) -> list[str]:
        """Return the names of the pool hosts that no other node could stop after this node exits."""
        pools = self._pools_without_successor(self._members())
        return [f"{pool.name}-{host.number}" for pool in pools for host in _hosts(pool)]

    def stopping(self) -> bool:
        """Return whether this leaving node should keep waiting for hosts that no other node can stop.

        The node does not wait for a host whose stop command has failed.
        """
        return any(host not in self._unstopped for host in self.abandoned())

    def leave(self) -> None:
        """Begin a graceful shutdown. The next periodic review drains the hosts that no other node could stop."""
        self._is_leaving = True

    def hurry(self, now: float) -> None:
        """Shortly before this node exits, stop the remaining hosts that no other node could stop."""
        statuses, wall_s = self._members(), int(now + self._clock())
        for pool in self._pools_without_successor(statuses):
            hosts = _hosts(pool)
            if any(host.state != STOPPING for host in hosts):
                hosts = [
                    host if host.state == STOPPING else host._replace(state=STOPPING, since_s=wall_s, failures=0)
                    for host in hosts
                ]
                self._change(dataclasses.replace(pool, hosts=[*hosts]), statuses, now)
            self._run_commands(self.known[pool.name], now)

    def check(self) -> None:
        """Assert that each pool's host numbers are unique; for tests and the simulator."""
        for pool in self.known.values():
            numbers = [host.number for host in _hosts(pool)]
            assert len(dict.fromkeys(numbers)) == len(numbers), "host numbers must be unique"


def _hosts(pool: Pool) -> list[Host]:
    return [Host(*row) for row in pool.hosts]


def _rank_by_cost(pool: Pool) -> tuple[bool, str]:
    """Return the order in which pools get the work that fits several of them."""
    return bool(pool.resources.get("GPU")), pool.name


def _summary(pool: Pool) -> Pool:
    """Return the shortened pool record for members other than the leader and its followers.

    The shortened record lists only hosts that are leaving, stopping or dead.
    """
    hosts = _hosts(pool)
    going = [host for host in hosts if host.state in (LEAVING, STOPPING) or (host.state == UP and host.error)]
    return dataclasses.replace(pool, hosts=[*going], number=0, came_s=0.0, failed_s=0, useless=0, version=0)


def _packed(pool: Pool) -> tuple[Any, ...]:
    return tuple(getattr(pool, field.name) for field in dataclasses.fields(Pool))


def _rank(pool: Pool) -> tuple[int, list[NodeID]]:
    return pool.version, list(pool.keepers)
