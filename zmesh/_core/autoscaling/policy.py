"""The scaling policy: a pure function from the leader's view of the mesh to the hosts that a pool should have.

A host is worth starting only for work that will remain after the host has booted. Suppose that `W` seconds of work are
queued, that the running and booting hosts can run `C` tasks at once, and that a host boots in `B` seconds. Then W - C x
B seconds of work remain for new hosts. A stalled queue, in which no task starts, has no such estimate. A host is
started for such a queue once the stall has lasted as long as a host takes to boot.

_core/autoscaling/autoscaler.py chooses the leader, and replicates each decision before it takes effect.
"""

import dataclasses
import math
from collections.abc import Sequence
from typing import NamedTuple

from zmesh._core.groups.bin_packing import plan
from zmesh._core.scheduling.labels import amount_of
from zmesh._wire.constraints import LABEL, SPREAD, amounts_of
from zmesh._wire.ids import NodeID
from zmesh._wire.messages import Shape
from zmesh._wire.messages.pools import LEAVING, ORDERED, POOL_LABEL, STOPPING, UP, HostState, Pool

LATE_FACTOR = 3  # a host that has not joined within this multiple of `boot_s` is stopped
DEAD_S = 600.0  # a host is stopped only after appearing dead this long, since it may just be partitioned
START_RETRY_S = 5  # another host is ordered this long after one whose start command failed; doubles with each such host
USELESS_BACKOFF_MAX_S = 3600.0
NUMBERS = 10**9  # a pool's first host number is the Unix time modulo this
NODE_DEAD, LATE = "its node is dead", "it did not join in time"
# A host is started only if there is at least this many seconds of work for each task that it can run at once, however
# fast it boots.
MIN_WORK_PER_SLOT_S = 60.0
# A queue must be stalled for this long to count, because a shorter stall may be over before gossip reports it.
STALL_MIN_S = 5.0


class Host(NamedTuple):
    """One host of a pool: a HostRow tuple with named fields."""

    number: int
    state: HostState
    since_s: int  # the Unix time at which the host entered this state
    node: NodeID = b""
    machine: str = ""  # the value of `{host}` in the start and stop commands
    error: str = ""  # the output of a failed command, or a description of another problem
    failures: int = 0  # how often the command of this state has failed


class Work(NamedTuple):
    """Tasks of one resource shape that are queued anywhere in the mesh."""

    needs: Shape
    tasks: int
    seconds: float


class Stall(NamedTuple):
    """A queue in which no task has started for a while.

    `actors` counts the queued actors, which will hold their resources until they exit.
    """

    needs: Shape
    seconds: float
    actors: int


class Group(NamedTuple):
    """A pending placement group.

    `bundles` maps the index of each unplaced bundle to its resources. `waited_s` is how long the group has waited.
    """

    strategy: str
    bundles: dict[int, Shape]
    waited_s: float


class Member(NamedTuple):
    """A member of the mesh, as the scaling policy sees it."""

    node: NodeID
    name: str
    alive: bool
    total: Shape
    idle_s: float = 0.0  # how long the member has had no tasks or actors
    dead_s: float = 0.0
    store_bytes: int = 0
    free: Shape = {}  # noqa: RUF012  # unallocated resources; never mutated
    kept: Shape = {}  # noqa: RUF012  # resources held by actors and bundles; never mutated


def slots(total: Shape, needs: Shape) -> int:
    """Return how many tasks fit in the resources `total`, if each task requests the resources `needs`.

    Returns 0 if the tasks request no resources.
    """
    wanted = {name: amount for name, amount in needs.items() if amount and name != SPREAD}
    return min((amount_of(name, total) // amount for name, amount in wanted.items()), default=0)


def _slots_for_tasks(member: Member, needs: Shape) -> int:
    """Return how many tasks fit on a member, excluding the resources held by actors and placement groups."""
    return slots({name: max(0, amount - member.kept.get(name, 0)) for name, amount in member.total.items()}, needs)


def number_in(pool: Pool, member: Member, wall_s: int) -> int | None:
    """Return a member's host number if the pool has started it, even if the record of that is lost. Otherwise None.

    A name is not enough, since a permanent node may be called `gpu-1`. Hosts that start without `{up}` have no label.
    Their number must be one that the pool's counter can have had in the last few years.
    """
    name, _, digits = member.name.rpartition("-")
    if name != pool.name or not digits.isdecimal() or digits != str(number := int(digits)):
        return None
    has_label = f"{LABEL}{POOL_LABEL}={pool.name}" in member.total
    counter = pool.number or wall_s % NUMBERS
    return number if has_label or (not pool.is_labelled and counter * 3 // 4 <= number < counter + pool.most) else None


def backoff_s(pool: Pool, wall_s: float) -> float:
    """Return for how much longer a pool starts no host, because one was late or useless."""
    period_s = LATE_FACTOR * pool.boot_s
    if pool.useless:
        period_s = max(period_s, min((period_s + pool.idle_s) * 2 ** min(pool.useless, 16), USELESS_BACKOFF_MAX_S))
    return max(0.0, pool.failed_s + period_s - wall_s) if pool.failed_s else 0.0


def is_wanted(pool: Pool, work: Sequence[Work], stalls: Sequence[Stall], groups: Sequence[Group]) -> bool:
    """Return whether any waiting work fits a host of the pool."""
    return bool(_fitting(pool, work, stalls, groups))


def _fitting(pool: Pool, work: Sequence[Work], stalls: Sequence[Stall], groups: Sequence[Group]) -> list[Shape]:
    shapes = [item.needs for item in work if item.tasks] + [item.needs for item in stalls]
    shapes += [shape for group in groups for shape in _shapes_of(group)]
    return [shape for shape in shapes if slots(pool.resources, shape)]


def _shapes_of(group: Group) -> list[Shape]:
    """Return the parts of a placement group that must each fit on one host."""
    bundles = list(group.bundles.values())
    if group.strategy == "STRICT_PACK":
        return [{name: sum(other.get(name, 0) for other in bundles) for shape in bundles for name in shape}]
    return bundles


def review(
    pool: Pool,
    members: Sequence[Member],
    work: Sequence[Work],
    wall_s: int,
    *,
    stalls: Sequence[Stall] = (),
    groups: Sequence[Group] = (),
    closing: bool = False,
    unwanted_s: float = 0.0,
) -> Pool:
    """Return the pool with updated host states, including the hosts to start and those that should leave.

    Args:
        members: All members of the mesh, including dead ones.
        work, stalls, groups: The queued tasks, stalled queues and pending placement groups that no other pool will
            serve.
        wall_s: The Unix time.
        closing: Make all hosts leave, and start no new ones.
        unwanted_s: For how long no waiting work has fitted the pool.
    """
    max_hosts = 0 if pool.removed or closing else pool.most
    alive = {member.node: member for member in members if member.alive}
    pool = _follow_members(pool, members, wall_s)
    pool = _mark_useless(pool, alive, _fitting(pool, work, stalls, groups), stalls, wall_s)
    hosts = [Host(*row) for row in pool.hosts]
    is_unwanted = unwanted_s > max(pool.idle_s, STALL_MIN_S)
    hosts = _cancel(hosts, min(pool.least, max_hosts) if is_unwanted else max_hosts, alive, wall_s)
    hosts = _shrink(pool, hosts, alive, max_hosts, wall_s)
    backing_off = backoff_s(pool, wall_s) > 0
    working = _working_despite_backoff(pool, hosts, alive, wall_s)
    if working:
        work = [item for item in work if _any_can_run(working, item.needs)]
        stalls = [item for item in stalls if _any_can_run(working, item.needs)]
        groups = [item for item in groups if all(_any_can_run(working, shape) for shape in _shapes_of(item))]
    wanted = 0
    if working or not backing_off:
        coming = _count_coming(pool, hosts, wall_s)
        lacking = min(pool.least, max_hosts) - coming - sum(_serves(host, alive) for host in hosts)
        boot_s = pool.came_s or pool.boot_s
        for_groups = [hosts_for(group, pool, members, coming, boot_s) for group in groups]
        for_stalls = _for_stalls(pool, hosts, stalls, boot_s, wall_s) - coming
        wanted = max([lacking, _hosts_for_work(pool, hosts, coming, members, work, boot_s), for_stalls, *for_groups])
    pool = _order(dataclasses.replace(pool, hosts=[*hosts]), members, wanted, max_hosts, wall_s)
    return dataclasses.replace(pool, stuck=pool.stuck or backing_off)


def _order(pool: Pool, members: Sequence[Member], wanted: int, max_hosts: int, wall_s: int) -> Pool:
    """Add up to `wanted` new hosts. The pool is stuck if it could not take another."""
    hosts = [Host(*row) for row in pool.hosts]
    number, names = pool.number, [member.name for member in members]
    taken = [host.machine for host in hosts]
    free = [machine for machine in pool.places if machine not in taken]
    capacity = min(max_hosts - len(hosts), len(free) if pool.places else max_hosts)
    for _ in range(min(wanted, capacity)):
        while f"{pool.name}-{number}" in names:
            number += 1
        hosts.append(Host(number, ORDERED, wall_s, machine=free.pop(0) if free else ""))
        number += 1
    is_full = len(hosts) >= max_hosts or bool(pool.places and not free)
    return dataclasses.replace(pool, hosts=[*hosts], number=number, stuck=is_full)


def _follow_members(pool: Pool, members: Sequence[Member], wall_s: int) -> Pool:
    """Update the hosts that have joined, died or left, and those that are late."""
    named = {member.name: member for member in members if not member.alive}
    named |= {member.name: member for member in members if member.alive}
    hosts: list[Host] = []
    for host in (Host(*row) for row in pool.hosts):
        member = named.pop(f"{pool.name}-{host.number}", None)
        if member is not None and member.alive:
            if host.state == ORDERED:
                pool = _after_boot(pool, float(max(0, wall_s - host.since_s)))
            host = _as_member(host, member, wall_s)
        elif host.state == ORDERED and wall_s - host.since_s > LATE_FACTOR * pool.boot_s:
            pool = _after_failure(pool, host, wall_s)
            host = _stopping(host, wall_s)._replace(error=host.error or LATE)
        elif host.state in (UP, LEAVING) and (member is None or member.dead_s > DEAD_S):
            host = _stopping(host, wall_s)
        elif host.state == UP:
            host = host._replace(error=NODE_DEAD)
        hosts.append(host)
    unlisted = [(number_in(pool, member, wall_s), member.node) for member in named.values() if member.alive]
    hosts += [Host(number, UP, wall_s, node) for number, node in unlisted if number is not None]
    return dataclasses.replace(pool, hosts=[*hosts])


def _stopping(host: Host, wall_s: int) -> Host:
    return host._replace(state=STOPPING, since_s=wall_s, failures=0)


def _after_boot(pool: Pool, took_s: float) -> Pool:
    """Update the estimate of how long a host takes to join."""
    came_s = 0.7 * pool.came_s + 0.3 * took_s if pool.came_s else max(1.0, took_s)
    return dataclasses.replace(pool, came_s=came_s)


def _as_member(host: Host, member: Member, wall_s: int) -> Host:
    """Update a host whose node is alive. It is UP even if it has joined late and was about to be stopped."""
    if host.state in (ORDERED, STOPPING):
        return host._replace(state=UP, since_s=wall_s, node=member.node, error="", failures=0)
    if host.state == UP and host.error == NODE_DEAD:
        return host._replace(error="")
    return host


def _after_failure(pool: Pool, host: Host, wall_s: int) -> Pool:
    """Begin to back off, and try the host's machine last from now on."""
    places = sorted(pool.places, key=lambda machine: machine == host.machine)
    return dataclasses.replace(pool, failed_s=wall_s, places=places)


def _mark_useless(
    pool: Pool, alive: dict[NodeID, Member], shapes: list[Shape], stalls: Sequence[Stall], wall_s: int
) -> Pool:
    """Treat a host as a failed start if it cannot run waiting work that fits the pool's `resources`.

    Otherwise that work would order hosts endlessly. Work that has other hosts to run on is judged only by its stalls.
    """
    unplaced = [shape for shape in shapes if not any(slots(member.total, shape) for member in alive.values())]
    stalled_s = max((stall.seconds for stall in stalls if slots(pool.resources, stall.needs)), default=0.0)
    hosts, useless = [Host(*row) for row in pool.hosts], pool.useless
    for index, host in enumerate(hosts):
        if not _serves(host, alive) or host.error:
            continue
        member = alive[host.node]
        lacks = [shape for shape in shapes if not slots(member.total, shape)]
        error = _why_useless(pool, member, unplaced, stalled_s)
        if not error:
            if shapes and not lacks and pool.failed_s < host.since_s < wall_s - pool.idle_s - 2 * STALL_MIN_S:
                useless = 0  # this later host would have been found useless by now
            continue
        hosts[index] = host._replace(error=error)
        is_backing_off = backoff_s(pool, wall_s) > 0
        useless += not is_backing_off  # hosts that were ordered together count once
        if not (is_backing_off and pool.useless and lacks and host.since_s > pool.failed_s + LATE_FACTOR * pool.boot_s):
            pool = _after_failure(pool, host, wall_s)  # unless it was ordered for other work, during the backoff
    return dataclasses.replace(pool, hosts=[*hosts], useless=useless)


def _why_useless(pool: Pool, member: Member, unplaced: list[Shape], stalled_s: float) -> str:
    """Return the error of a useless host, or "". No live member can run the work in `unplaced`."""
    if unplaced:
        needs = amounts_of(unplaced[0])
        return f"it lacks resources that the pool promises: work needs {needs}, it has {amounts_of(member.total)}"
    if min(stalled_s, member.idle_s) >= max(pool.idle_s, STALL_MIN_S):
        return "it stayed idle although work waited: compare its Python version and resources in `zmesh status`"
    return ""


def _working_despite_backoff(pool: Pool, hosts: list[Host], alive: dict[NodeID, Member], wall_s: int) -> list[Member]:
    """Return the busy hosts of a pool that backs off only because hosts were useless for some work.

    They show that the pool is useful for other work, for which it therefore keeps growing.
    """
    if not backoff_s(pool, wall_s) or wall_s < pool.failed_s + LATE_FACTOR * pool.boot_s:
        return []  # the first part of a backoff may be due to a late host
    return [alive[host.node] for host in hosts if _serves(host, alive) and not alive[host.node].idle_s]


def _any_can_run(members: Sequence[Member], needs: Shape) -> bool:
    return any(slots(member.total, needs) for member in members)


def _cancel(hosts: list[Host], most: int, alive: dict[NodeID, Member], wall_s: int) -> list[Host]:
    """Stop the latest of the hosts that have not joined yet, until the pool has only `most` hosts."""
    ordered = [host for host in reversed(hosts) if host.state == ORDERED]
    cancelled = ordered[: max(0, len(ordered) + sum(_serves(host, alive) for host in hosts) - most)]
    return [_stopping(host, wall_s) if host in cancelled else host for host in hosts]


def _count_coming(pool: Pool, hosts: list[Host], wall_s: int) -> int:
    """Return how many hosts are expected to join.

    A host whose start command has failed may still join, so it counts towards the maximum until it is late. But the
    pool soon stops expecting it, and does so at once if it can try another machine.
    """
    ordered = [host for host in hosts if host.state == ORDERED]
    failed_s = [host.since_s for host in ordered if host.failures]
    is_due = failed_s and (pool.places or wall_s - max(failed_s) >= START_RETRY_S * 2 ** (len(failed_s) - 1))
    return len(ordered) - len(failed_s) if is_due else len(ordered)


def _count_active(hosts: list[Host]) -> int:
    return sum(host.state in (ORDERED, UP) for host in hosts)


def _serves(host: Host, alive: dict[NodeID, Member]) -> bool:
    return host.state == UP and host.node in alive


def _shrink(pool: Pool, hosts: list[Host], members: dict[NodeID, Member], most: int, wall_s: int) -> list[Host]:
    """Mark the hosts that exceed the pool's maximum size as LEAVING.

    If there are no such hosts and the pool is above its minimum size, mark the idle host with the least data to move.
    Useless hosts leave whenever they are idle.
    """
    up = [host for host in hosts if _serves(host, members)]
    up.sort(key=lambda host: (-members[host.node].idle_s, members[host.node].store_bytes))
    leaving = up[: max(0, _count_active(hosts) - most)]
    idle = [host for host in up if members[host.node].idle_s >= pool.idle_s]
    if not leaving and idle and _count_active(hosts) > pool.least:
        leaving = [min(idle, key=lambda host: members[host.node].store_bytes)]
    leaving += [host for host in idle if host.error]  # even below the minimum, since a replacement may be better
    return [host._replace(state=LEAVING, since_s=wall_s) if host in leaving else host for host in hosts]


def _hosts_for_work(
    pool: Pool, hosts: list[Host], coming: int, members: Sequence[Member], work: Sequence[Work], boot_s: float
) -> int:
    """Return how many hosts are worth starting for the work that is queued."""
    needed = 0
    for needs, tasks, seconds in work:
        slots_per_host = slots(pool.resources, needs)
        if not slots_per_host or not tasks:
            continue
        able = [member for member in members if member.alive and slots(member.total, needs)]
        if not able and not coming + needed:
            needed += 1  # no member can run these tasks, so their run time is unknown: start one host
            continue
        serving = max(1, sum(_slots_for_tasks(member, needs) for member in able) + slots_per_host * (coming + needed))
        left_s = seconds - serving * boot_s
        # Grow the pool to at most twice its size, to limit the cost of a wrong estimate.
        most = max(1, _count_active(hosts))
        needed += max(
            0,
            min(
                -(-tasks // slots_per_host) - coming - needed,
                int(left_s / (slots_per_host * max(boot_s, MIN_WORK_PER_SLOT_S))),
                most,
            ),
        )
    return needed


def _for_stalls(pool: Pool, hosts: list[Host], stalls: Sequence[Stall], boot_s: float, wall_s: int) -> int:
    """Return how many hosts to start for stalled queues.

    Enough hosts are started to run the queued actors. If only tasks are queued, one host is started, so that the run
    times of the tasks can be measured.
    """
    patience_s = max(boot_s, STALL_MIN_S)
    if any(host.state == UP and wall_s - host.since_s <= patience_s for host in hosts):
        return 0  # a host has just joined, and may be about to take the stalled work
    shares = [
        actors / each
        for needs, seconds, actors in stalls
        if seconds > patience_s and (each := slots(pool.resources, needs))
    ]
    return max(1, math.ceil(round(sum(shares), 6))) if shares else 0


def hosts_for(group: Group, pool: Pool, members: Sequence[Member], coming: int, boot_s: float) -> int:
    """Return how many more hosts a placement group needs, or 0 if this pool cannot help.

    `coming` is the number of hosts that are already booting. Resources that are in use count as available until the
    group has waited for `boot_s`.
    """
    late = group.waited_s > boot_s
    existing = {member.node: member.free if late else member.total for member in members if member.alive}

    def is_enough(count: int) -> bool:
        capacity = existing | {b"%d" % index: pool.resources for index in range(count)}
        totals = capacity | {member.node: member.total for member in members}
        return plan(group.strategy, group.bundles, capacity, [], totals).nodes is not None

    most = min(pool.most, coming + len(group.bundles))
    least = max(coming, _hosts_at_least(group, pool, existing))
    if least > most or not is_enough(most):
        return 0
    # `least` is only a lower bound, but searching for the exact number of hosts would be slow. If `least` hosts are not
    # enough, request just one more. The next periodic review adds further hosts if they are needed.
    return least - coming if is_enough(least) else least + 1 - coming


def _hosts_at_least(group: Group, pool: Pool, existing: dict[NodeID, Shape]) -> int:
    """Return a lower bound on the hosts that a group needs, by treating its bundles as divisible."""
    lacking: Shape = {}
    for shape in group.bundles.values():
        for name, amount in shape.items():
            lacking[name] = lacking.get(name, 0) + amount
    for capacity in existing.values():
        lacking = {name: amount - capacity.get(name, 0) for name, amount in lacking.items()}
    needed = len(group.bundles) - len(existing) if group.strategy == "STRICT_SPREAD" else 0
    each = [(amount, pool.resources.get(name, 0)) for name, amount in lacking.items() if amount > 0]
    return max([needed, 0, *(-(-amount // size) for amount, size in each if size)])
