"""The pools that a node knows, and those that it decides for: what it ordered is known elsewhere before it happens.

A pool has three *keepers*, nodes that know all of it. The first of them that lives decides. It changes the record, and
carries out what that says once the other keepers have it. So a keeper that takes over waits for a host that was
ordered, and orders no other in its place. A node that sees fewer than half of the members of ten minutes ago may be cut
off, and decides nothing: else both halves would order hosts, or stop each other's.

If all keepers die at once, another node that may decide takes over, also one that has just come: the others tell it the
settings, and the hosts that are still to be stopped. Without any such node the hosts leave by themselves. The last one
that leaves in good order has them leave.
"""

import dataclasses
from collections.abc import Callable, Collection
from typing import Any

from zmesh._core.autoscaling.policy import (
    DEAD_S,
    LATE_FACTOR,
    Group,
    Host,
    Member,
    Stall,
    Work,
    hosts_for,
    review,
    slots,
)
from zmesh._core.effects import Effect, LeaveNow, RunCommand, Send
from zmesh._core.timers import Timers
from zmesh._wire.constraints import CONSTRAINT_PLENTY, LABEL
from zmesh._wire.ids import NodeID, PeerID, node_peer
from zmesh._wire.messages import UNIT, Shape
from zmesh._wire.messages.pools import LEAVING, ORDERED, STOPPING, UP, LeaveMesh, Pool, PoolKept, PoolReply, PoolRequest

LOOK_S = 1.0  # between two looks of a keeper
FAR_LOOK_S = 10.0  # and of others
KEEPERS = 3
STOP_AGAIN_S = 60  # a stop command that fails is retried until it succeeds, this much later for each failure
STOP_FAILURES_MAX = 10  # counted for that delay
SEEDS = 3  # members that a new host is told to join
TERM = 1 << 20  # added to the version when another node takes over: higher than all that the one before it may say
CUT_OFF = "waiting: most members of the last 10 minutes are gone, so this part of the mesh may be partitioned"
UNSTOPPED = "the stop command fails, so hosts may still cost money. It is retried until it succeeds"
_SAID_MAX = 200
_THERE = ("alive", "suspect")  # states of members that are not about to leave
_SETTINGS = [one.name for one in dataclasses.fields(PoolRequest)][1:]


class Autoscaler:
    """One node's part.

    Args:
        node: its ID.
        members: rows about all members as `zmesh status` shows them, this node first.
        others: all other members that live, also guests.
        guest: this node is one: it learns which work need not fail, and decides nothing.
        clock: what must be added to `now` to have seconds since 1970.

    Attributes:
        known: {name: pool}, also those that were removed, so that an old record does not bring them back.
    """

    def __init__(
        self,
        node: NodeID,
        effects: list[Effect],
        timers: Timers,
        *,
        members: Callable[[], list[dict[str, Any]]],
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
        self._kept: dict[tuple[str, NodeID], int] = {}  # {(pool, member): the version that it has}
        self._settings: dict[str, tuple[Pool, int]] = {}  # {pool: (its `_brief`, as of which version)}: for all
        self._begun: dict[tuple[str, int], str] = {}  # {(pool, host): state for which this node has run a command}
        self._busy_s: dict[NodeID, float] = {}  # {member: when it was last seen to run something}
        self._seen_s: dict[NodeID, float] = {}  # {member that died: when it was last seen alive}
        self._waits_s: dict[str, float] = {}  # {placement group: since when it lacks bundles}
        self._leaves = False
        self._unstopped: dict[str, bool] = {}  # hosts whose stop command has failed since this node began to leave
        self._timer = 0
        self._stoppable_s = 0.0  # when there was last a node that could stop this host, if a pool has started it
        self.of_nodes: dict[type[Any], Callable[[NodeID, Any, float], None]] = {
            Pool: self._keep,
            PoolKept: self._was_kept,
            LeaveMesh: lambda node, m, now: effects.append(LeaveNow()),
        }
        self.of_clients: dict[type[Any], Callable[[PeerID, Any, float], None]] = {PoolRequest: self._request}

    def could_serve(self, needs: Shape) -> str:
        """Return the name of a pool whose hosts could run what needs this; "" if there is none."""
        fit = (one.name for one in self.known.values() if one.most and not one.removed and slots(one.resources, needs))
        return next(fit, "")

    def could_hold(self, strategy: str, bundles: list[Shape]) -> str:
        """Return the name of a pool with whose hosts a placement group could be made; "" if there is none."""
        group = Group(strategy, dict(enumerate(bundles)), 0.0)
        members = [_member(row) for row in self._members() if row["state"] in _THERE]
        able = (one.name for one in self.known.values() if not one.removed and hosts_for(group, one, members, 0, 0.0))
        return next(able, "")

    # What users ask for.

    def _request(self, peer: PeerID, m: PoolRequest, now: float) -> None:
        if not m.name:
            why = CUT_OFF if self._cut_off(now) else ""
            pools = [
                dataclasses.replace(one, why=why or one.why or self._rests(one, now))
                for one in self.known.values()
                if not one.removed or one.why
            ]
            self._effects.append(Send(peer, PoolReply(m.request, [_packed(one) for one in pools])))
            return
        asked = Pool(**{name: getattr(m, name) for name in _SETTINGS})
        known = self.known.get(asked.name)
        rows = self._members()
        ask = next((node for node in known.keepers if self._lives(node)), b"") if known is not None else b""
        allowed = self._allowed(asked, rows)
        if not ask and allowed:
            ask = self._node if self._node in allowed else allowed[0]
        if not ask:
            text = "no live member can lead this pool: none has the labels in `where`"
            self._effects.append(Send(peer, PoolReply(m.request, [], b"", text)))
        elif ask != self._node:
            self._effects.append(Send(peer, PoolReply(m.request, [], ask)))
        else:
            old = known or dataclasses.replace(asked, keepers=[], hosts=[])
            kept = {name: getattr(old, name) for name in ("keepers", "number", "came_s", "hosts", "version")}
            self._change(dataclasses.replace(asked, failed_s=0, stuck=False, **kept), rows, now)
            self._wake(now)
            self._effects.append(Send(peer, PoolReply(m.request, [_packed(self.known[asked.name])])))

    def _rests(self, pool: Pool, now: float) -> str:
        """Return why no host is ordered just now, after one that did not come; else ""."""
        left_s = pool.failed_s + LATE_FACTOR * pool.boot_s - now - self._clock() if pool.failed_s else 0.0
        return f"a host did not join in time, so no host is started for {left_s:.0f} s" if left_s > 0 else ""

    # Keeping.

    def _keep(self, node: NodeID, m: Pool, now: float) -> None:
        """Another node decides for a pool, or believes so."""
        known = self.known.get(m.name)
        if known is not None and _rank(known) > _rank(m):
            self._effects.append(Send(node_peer(node), known))
            return
        if self._node in m.keepers and not (known is not None and self._node in known.keepers):
            self._timers.cancel(self._timer)  # which may be far away
            self._timer = 0
        self.known[m.name] = m
        self._settings.pop(m.name, None)
        self._effects.append(Send(node_peer(node), PoolKept(m.name, m.version)))
        self._wake(now)

    def _was_kept(self, node: NodeID, m: PoolKept, now: float) -> None:
        self._kept[m.name, node] = max(m.version, self._kept.get((m.name, node), 0))
        pool = self.known.get(m.name)
        if pool is not None and self._decides(pool):
            self._carry_out(pool, now)

    def _alive(self, node: NodeID) -> bool:
        return node in self._others()

    def _lives(self, node: NodeID) -> bool:
        return node == self._node or self._alive(node)

    def _decides(self, pool: Pool) -> bool:
        return next((node for node in pool.keepers if self._lives(node)), b"") == self._node

    def _allowed(self, pool: Pool, rows: list[dict[str, Any]]) -> list[NodeID]:
        """Return the living members that may decide for a pool: started by no pool, with the labels that it names."""
        return [
            bytes.fromhex(row["node"])
            for row in rows
            if row["state"] in _THERE
            and row["name"].rpartition("-")[0] not in self.known
            and all(row["labels"].get(label) == value for label, value in pool.where)
        ]

    def _change(self, pool: Pool, rows: list[dict[str, Any]], now: float) -> None:
        """Take a new record, and tell the other keepers. Nothing of it is carried out before they have it."""
        took_over = pool.keepers[:1] != [self._node]
        others = [
            node for node in (*pool.keepers, *self._allowed(pool, rows)) if node != self._node and self._alive(node)
        ]
        keepers = [self._node, *list(dict.fromkeys(others))[: KEEPERS - 1]]
        version = (pool.version // TERM + 1) * TERM if took_over else pool.version + 1
        if not pool.number:  # of those that knew the last number none is left, if there was one
            pool = dataclasses.replace(pool, number=int(self._clock() + now) % 10**9)
        why = UNSTOPPED if any(Host(*row).failures for row in pool.hosts) else ""
        pool = self.known[pool.name] = dataclasses.replace(pool, keepers=keepers, version=version, why=why)
        self._effects += [Send(node_peer(node), pool) for node in keepers[1:]]
        if self._settings.get(pool.name, (None, 0))[0] != _brief(pool):
            self._settings[pool.name] = _brief(pool), version

    # Deciding.

    def _wake(self, now: float) -> None:
        if not (self._timer or self._guest):
            self._timer = self._timers.set(now + LOOK_S, self._look)

    def _look(self, now: float) -> None:
        """Every second: see to the pools that this node decides for."""
        keeps = any(self._node in pool.keepers for pool in self.known.values())
        self._timer = self._timers.set(now + (LOOK_S if keeps else FAR_LOOK_S), self._look)
        rows = self._members()
        members = self._note(rows, now)  # by all, as any of them may have to decide next
        self._leave_if_forgotten(rows, now)
        self.tell_others()
        if not rows or rows[0]["state"] not in _THERE or self._cut_off(now):
            return
        if not self._leaves:
            self._take_over(rows, now)
        mine = [pool for pool in self.known.values() if self._decides(pool)]
        work = [Work(*one) for row in rows if row["state"] in _THERE for one in row["work"]]
        stalls = [Stall(*one) for row in rows if row["state"] in _THERE for one in row["stalled"]]
        groups = self._note_groups(rows, now)
        for pool in mine:
            if pool.keepers[0] != self._node:  # what it ordered may be under way
                self._begun |= {(pool.name, row[0]): ORDERED for row in pool.hosts if row[1] == ORDERED}
            ahead = [one for one in self.known.values() if one.name < pool.name and not one.stuck and not one.removed]
            left = [one for one in work if not any(slots(other.resources, one.needs) for other in ahead)]
            stalled = [one for one in stalls if not any(slots(other.resources, one.needs) for other in ahead)]
            alone = [one for one in groups if not any(hosts_for(one, other, members, 0, 0.0) for other in ahead)]
            closing = self._leaves and self._only_here(pool, rows)
            changed = review(
                pool, members, left, int(now + self._clock()), stalls=stalled, groups=alone, closing=closing
            )
            living = sum(map(self._lives, pool.keepers))
            few = living < min(KEEPERS, len(self._allowed(pool, rows)))
            if changed != pool or pool.keepers[0] != self._node or few:
                self._change(changed, rows, now)
            self._carry_out(self.known[pool.name], now)

    def _note_groups(self, rows: list[dict[str, Any]], now: float) -> list[Group]:
        """Return the placement groups that wait anywhere, and note since when."""
        told = [one for row in rows if row["state"] in _THERE for one in row["groups"]]
        self._waits_s = {group: self._waits_s.get(group, now) for group, _, _ in told}
        shapes = {group: [shape for shape, count in bundles for _ in range(count)] for group, _, bundles in told}
        return [Group(how, dict(enumerate(shapes[group])), now - self._waits_s[group]) for group, how, _ in told]

    def _leave_if_forgotten(self, rows: list[dict[str, Any]], now: float) -> None:
        """Have a host of a pool leave when it idles, and no node has been there for DEAD_S that could stop it."""
        pool = self.known.get(rows[0]["name"].rpartition("-")[0]) if rows else None
        if pool is None or self._allowed(pool, rows):
            self._stoppable_s = now
        elif now - self._stoppable_s > DEAD_S and now - self._busy_s[self._node] > pool.idle_s:
            self._effects.append(LeaveNow())

    def _take_over(self, rows: list[dict[str, Any]], now: float) -> None:
        """Decide for pools whose keepers are all dead, or tell them to the node that has to."""
        orphaned = [one for one in self.known.values() if not any(map(self._lives, one.keepers))]
        for pool in [one for one in orphaned if one.hosts or not one.removed]:
            first = min(self._allowed(pool, rows), default=b"")
            if first == self._node:  # hosts that were ordered may still come: none is ordered for a while
                self._change(dataclasses.replace(pool, failed_s=int(now + self._clock())), rows, now)
            elif first and self._kept.get((pool.name, first), -1) < pool.version:
                self._effects.append(Send(node_peer(first), pool))

    def _only_here(self, pool: Pool, rows: list[dict[str, Any]]) -> bool:
        """Return whether no other node could stop the hosts of a pool."""
        return not any(node != self._node for node in self._allowed(pool, rows))

    def _note(self, rows: list[dict[str, Any]], now: float) -> list[Member]:
        """Note which members live and work, as only a longer look shows which idle, or are cut off."""
        members = []
        for row in rows:
            node, alive = bytes.fromhex(row["node"]), row["state"] in ("alive", "suspect", "leaving")
            if row["busy"] or node not in self._busy_s:
                self._busy_s[node] = now
            if alive or node not in self._seen_s:
                self._seen_s[node] = now
            if row["state"] == "left":
                self._seen_s.pop(node)
                continue
            idle_s = now - self._busy_s[node] if alive else 0.0
            members.append(_member(row)._replace(alive=alive, idle_s=idle_s, dead_s=now - self._seen_s[node]))
        for table in (self._busy_s, self._seen_s):
            for node in [
                node for node, since_s in table.items() if now - since_s > 2 * DEAD_S and not self._lives(node)
            ]:
                del table[node]
        return members

    def _cut_off(self, now: float) -> bool:
        """Whether most members of the last ten minutes are gone. Of two halves that with the least ID goes on."""
        recent = [node for node, seen_s in self._seen_s.items() if now - seen_s < DEAD_S]
        living = [node for node in recent if self._lives(node)]
        half = 2 * len(living) == len(recent) and min(recent, default=b"") not in living
        return bool(recent) and (half or 2 * len(living) < len(recent))

    def tell_others(self) -> None:
        """Tell all members the settings of each pool of ours: which work need not fail, and which node decides."""
        others = self._others()
        for key in [key for key in self._kept if key[1] not in others]:
            del self._kept[key]
        for pool in [one for one in self.known.values() if self._decides(one)]:
            brief, version = self._settings.setdefault(pool.name, (_brief(pool), pool.version))
            for node in others:
                if node not in pool.keepers and self._kept.get((pool.name, node), -1) < version:
                    self._kept[pool.name, node] = pool.version
                    self._effects.append(Send(node_peer(node), dataclasses.replace(brief, version=pool.version)))

    # Doing.

    def _carry_out(self, pool: Pool, now: float) -> None:
        """Run the commands for what the record says, once the other keepers have it."""
        late = [
            node
            for node in pool.keepers[1:]
            if self._alive(node) and self._kept.get((pool.name, node), 0) < pool.version
        ]
        if late:
            return
        for host in (Host(*row) for row in pool.hosts):
            key, waited_s = (pool.name, host.number), now + self._clock() - host.since_s
            untried = self._leaves and f"{pool.name}-{host.number}" not in self._unstopped
            last_chance = untried and self._only_here(pool, self._members())
            if host.state == LEAVING:
                self._effects.append(Send(node_peer(host.node), LeaveMesh()))
            elif host.state == UP or self._begun.get(key) == host.state:
                continue
            elif not host.failures or waited_s > STOP_AGAIN_S * host.failures or last_chance:
                self._begun[key] = host.state
                text = self._filled_in(pool.start if host.state == ORDERED else pool.stop, pool, host)
                self._effects.append(RunCommand(pool.name, host.number, host.state, text))

    def _filled_in(self, text: str, pool: Pool, host: Host) -> str:
        """Return a command with its placeholders replaced; other braces stay."""
        name = f"{pool.name}-{host.number}"
        rows = self._members()
        allowed = [node.hex() for node in self._allowed(pool, rows)]
        seeds = [row["address"] for row in rows if row["node"] in allowed][:SEEDS] or [rows[0]["address"]]
        up = f"zmesh up --name {name} --host auto {' '.join(f'--join {seed}' for seed in seeds)}"
        return text.replace("{up}", up).replace("{id}", name).replace("{host}", host.place)

    def ran(self, name: str, number: int, state: str, code: int, output: str, now: float) -> None:
        """A command has ended, with that exit code and last output."""
        pool = self.known.get(name)
        if pool is None or not self._decides(pool):
            return
        said = (output[-_SAID_MAX:] or f"exit code {code}") if code else ""
        hosts: list[Host] = []
        for host in (Host(*row) for row in pool.hosts):
            if host.number != number or host.state != state:
                hosts.append(host)
            elif state == ORDERED:  # it may come all the same
                hosts.append(host._replace(said=said))
            elif code:
                self._begun.pop((name, number), None)
                if self._leaves:
                    self._unstopped[f"{name}-{number}"] = True
                failures = min(host.failures + 1, STOP_FAILURES_MAX)
                hosts.append(host._replace(failures=failures, since_s=int(now + self._clock()), said=said))
            else:
                self._begun.pop((name, number), None)
        if hosts != list(pool.hosts):
            self._change(dataclasses.replace(pool, hosts=[*hosts]), self._members(), now)

    def abandoned(self) -> list[str]:
        """Return the hosts that no node can stop once this one has gone."""
        rows = self._members()
        mine = [pool for pool in self.known.values() if self._decides(pool) and self._only_here(pool, rows)]
        return [f"{pool.name}-{row[0]}" for pool in mine for row in pool.hosts]

    def stopping(self) -> bool:
        """Return whether a leaving node should wait for abandoned hosts. It does not after their stop has failed."""
        return any(host not in self._unstopped for host in self.abandoned())

    def leave(self) -> None:
        """This node is about to leave: have the hosts leave that no other node can stop."""
        self._leaves = True

    def hurry(self, now: float) -> None:
        """This node leaves soon: stop those that have not left by themselves."""
        rows, wall_s = self._members(), int(now + self._clock())
        for pool in [one for one in self.known.values() if self._decides(one) and self._only_here(one, rows)]:
            hosts = [Host(*row) for row in pool.hosts]
            if any(host.state != STOPPING for host in hosts):
                hosts = [
                    one if one.state == STOPPING else one._replace(state=STOPPING, since_s=wall_s) for one in hosts
                ]
                self._change(dataclasses.replace(pool, hosts=[*hosts]), rows, now)
            self._carry_out(self.known[pool.name], now)

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        for pool in self.known.values():
            numbers = [row[0] for row in pool.hosts]
            assert len(dict.fromkeys(numbers)) == len(numbers), "a host is there once"


def _brief(pool: Pool) -> Pool:
    """Return what all members are told of a pool. Of its hosts, those that have no living node to be found by."""
    hosts = [Host(*row) for row in pool.hosts]
    going = [host for host in hosts if host.state in (LEAVING, STOPPING) or (host.state == UP and host.said)]
    return dataclasses.replace(pool, hosts=[*going], number=0, came_s=0.0, failed_s=0, version=0)


def _packed(pool: Pool) -> tuple[Any, ...]:
    return tuple(getattr(pool, one.name) for one in dataclasses.fields(Pool))


def _member(row: dict[str, Any]) -> Member:
    """Return a living member with what it has, as _core/scheduling/labels.py wants it."""
    marks = [mark for label, value in row["labels"].items() for mark in (f"{LABEL}{label}", f"{LABEL}{label}={value}")]
    told = row["total"], row["available"] or row["total"], row["kept"]  # a new one has not said yet what is free
    total, free, kept = ({name: round(amount * UNIT) for name, amount in one.items()} for one in told)
    total |= dict.fromkeys(marks, CONSTRAINT_PLENTY)
    store = row["store"][0] if row["store"] else 0
    return Member(bytes.fromhex(row["node"]), row["name"], True, total, store_bytes=store, free=free, kept=kept)


def _rank(pool: Pool) -> tuple[int, list[NodeID]]:
    return pool.version, list(pool.keepers)
