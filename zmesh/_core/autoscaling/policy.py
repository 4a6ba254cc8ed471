"""How many hosts a pool should have, and what becomes of each: a pure function of what the deciding node sees.

A host is worth starting only for work that will still be there when it is up. `W` seconds of work are queued, `C` slots
serve it or are starting, and a host takes `B` seconds to come: W - C x B seconds are left for new hosts by then.
Work that does not move has no such estimate: it gets a host when it has waited as long as a host takes to come.
_core/autoscaling/autoscaler.py sees to it that one node decides at a time, and that what it decided is known before it
happens.
"""

import dataclasses
import math
from collections.abc import Sequence
from typing import NamedTuple

from zmesh._core.groups.bin_packing import plan
from zmesh._core.scheduling.labels import amount_of
from zmesh._wire.constraints import SPREAD
from zmesh._wire.ids import NodeID
from zmesh._wire.messages import Shape
from zmesh._wire.messages.pools import LEAVING, ORDERED, STOPPING, UP, HostState, Pool

LATE_FACTOR = 3  # a host that has not come after so many times `boot_s` is given up
DEAD_S = 600.0  # one that is dead for so long is stopped: until then it may only be cut off
WORTH_S = 60.0  # a host is started for so much work a slot, however fast it comes
STALL_MIN_S = 5.0  # a shorter stall may be over already, as gossip takes time


class Host(NamedTuple):
    """A host of a pool, as in HostRow."""

    number: int
    state: HostState
    since_s: int  # since 1970
    node: NodeID = b""
    place: str = ""
    said: str = ""
    failures: int = 0


class Work(NamedTuple):
    """Tasks of one shape that are queued anywhere in the mesh."""

    needs: Shape
    tasks: int
    seconds: float


class Stall(NamedTuple):
    """A queue of which no task has started for a while, and how many actors in it will keep their resources."""

    needs: Shape
    seconds: float
    actors: int


class Group(NamedTuple):
    """A placement group, the bundles that it lacks, {index: shape}, and since when."""

    strategy: str
    bundles: dict[int, Shape]
    waited_s: float


class Member(NamedTuple):
    """What the deciding node knows of a member."""

    node: NodeID
    name: str
    alive: bool
    total: Shape
    idle_s: float = 0.0  # since when it has run nothing, and nothing lives there
    dead_s: float = 0.0
    store_bytes: int = 0
    free: Shape = {}  # noqa: RUF012  # never changed: what nothing has booked
    kept: Shape = {}  # noqa: RUF012  # never changed: what actors and bundles hold


def slots(total: Shape, needs: Shape) -> int:
    """Return how many tasks that need this run at once on a host that has `total`; 0 if they need nothing."""
    wanted = {name: amount for name, amount in needs.items() if amount and name != SPREAD}
    return min((amount_of(name, total) // amount for name, amount in wanted.items()), default=0)


def _slots_for_tasks(member: Member, needs: Shape) -> int:
    """Return the slots of a member that actors and bundles leave."""
    return slots({name: max(0, amount - member.kept.get(name, 0)) for name, amount in member.total.items()}, needs)


def review(
    pool: Pool,
    members: Sequence[Member],
    work: Sequence[Work],
    wall_s: int,
    *,
    stalls: Sequence[Stall] = (),
    groups: Sequence[Group] = (),
    closing: bool = False,
) -> Pool:
    """Return the pool as it should be: which hosts came or are gone, which are to be ordered, and which to leave.

    Args:
        members: of the whole mesh, also dead ones.
        work, stalls, groups: what no other pool will see to.
        wall_s: seconds since 1970.
        closing: all hosts are to leave, and none is ordered.
    """
    named = {member.name: member for member in members if not member.alive}
    named |= {member.name: member for member in members if member.alive}
    most = 0 if pool.removed or closing else pool.most
    came_s, failed_s = pool.came_s, pool.failed_s
    hosts: list[Host] = []
    for host in (Host(*row) for row in pool.hosts):
        member = named.pop(f"{pool.name}-{host.number}", None)
        there = member is not None and member.alive
        if host.state == ORDERED and there:
            took_s = float(max(0, wall_s - host.since_s))
            came_s = 0.7 * came_s + 0.3 * took_s if came_s else max(1.0, took_s)
        elif host.state == ORDERED and wall_s - host.since_s > LATE_FACTOR * pool.boot_s:
            failed_s = wall_s
            host = host._replace(state=STOPPING, since_s=wall_s, said=host.said or "it did not join in time")
        elif host.state in (UP, LEAVING) and not there and (member is None or member.dead_s > DEAD_S):
            host = host._replace(state=STOPPING, since_s=wall_s)
        elif host.state == UP:
            host = host._replace(said="" if there else "its node is dead")
        if there and member is not None and host.state in (ORDERED, STOPPING):  # or it came after it was given up
            host = host._replace(state=UP, since_s=wall_s, node=member.node, said="", failures=0)
        hosts.append(host)
    for name, member in named.items():  # those that came when nothing was known of them any longer
        suffix = name.removeprefix(f"{pool.name}-")
        if member.alive and suffix != name and suffix.isdecimal():
            hosts.append(Host(int(suffix), UP, wall_s, member.node))
    alive = {member.node: member for member in members if member.alive}
    hosts = _shrink(pool, hosts, alive, most, wall_s)
    resting = bool(failed_s) and wall_s - failed_s < LATE_FACTOR * pool.boot_s
    wanted = 0
    if not resting:
        lacking = min(pool.least, most) - sum(host.state == ORDERED or _serves(host, alive) for host in hosts)
        boot_s = came_s or pool.boot_s
        coming = sum(host.state == ORDERED for host in hosts)
        for_groups = [hosts_for(group, pool, members, coming, boot_s) for group in groups]
        for_stalls = _for_stalls(pool, hosts, stalls, boot_s, wall_s) - coming
        wanted = max([lacking, _missing(pool, hosts, members, work, boot_s), for_stalls, *for_groups])
    number = pool.number
    free = [place for place in pool.places if place not in [host.place for host in hosts]]
    for _ in range(min(wanted, most - len(hosts), len(free) if pool.places else most)):
        hosts.append(Host(number, ORDERED, wall_s, place=free.pop(0) if free else ""))
        number += 1
    stuck = resting or len(hosts) >= most or bool(pool.places and not free)
    return dataclasses.replace(pool, hosts=[*hosts], number=number, came_s=came_s, failed_s=failed_s, stuck=stuck)


def _there(hosts: list[Host]) -> int:
    return sum(host.state in (ORDERED, UP) for host in hosts)


def _serves(host: Host, alive: dict[NodeID, Member]) -> bool:
    return host.state == UP and host.node in alive


def _shrink(pool: Pool, hosts: list[Host], members: dict[NodeID, Member], most: int, wall_s: int) -> list[Host]:
    """Have hosts leave: those above the limit, else the one that idles and has the fewest bytes to move."""
    up = [host for host in hosts if _serves(host, members)]
    up.sort(key=lambda host: (-members[host.node].idle_s, members[host.node].store_bytes))
    go = up[: max(0, _there(hosts) - most)]
    idle = [host for host in up if members[host.node].idle_s >= pool.idle_s]
    if not go and idle and _there(hosts) > pool.least:
        go = [min(idle, key=lambda host: members[host.node].store_bytes)]
    return [host._replace(state=LEAVING, since_s=wall_s) if host in go else host for host in hosts]


def _missing(pool: Pool, hosts: list[Host], members: Sequence[Member], work: Sequence[Work], boot_s: float) -> int:
    """Return how many hosts are worth starting for the work that is queued."""
    coming = sum(host.state == ORDERED for host in hosts)
    found = 0
    for needs, tasks, seconds in work:
        each = slots(pool.resources, needs)
        if not each or not tasks:
            continue
        able = [member for member in members if member.alive and slots(member.total, needs)]
        if not able and not coming + found:
            found += 1  # nothing can run it, so nothing is known of how long it takes
            continue
        serving = max(1, sum(_slots_for_tasks(member, needs) for member in able) + each * (coming + found))
        left_s = seconds - serving * boot_s
        most = max(1, _there(hosts))  # as many as there are: an estimate that is wrong costs little
        found += max(0, min(-(-tasks // each) - coming - found, int(left_s / (each * max(boot_s, WORTH_S))), most))
    return found


def _for_stalls(pool: Pool, hosts: list[Host], stalls: Sequence[Stall], boot_s: float, wall_s: int) -> int:
    """Return how many hosts stalled queues need: room for all their actors, or else one host, which times the tasks."""
    patience_s = max(boot_s, STALL_MIN_S)
    if any(host.state == UP and wall_s - host.since_s <= patience_s for host in hosts):
        return 0  # it may be about to take the work
    shares = [
        actors / each
        for needs, seconds, actors in stalls
        if seconds > patience_s and (each := slots(pool.resources, needs))
    ]
    return max(1, math.ceil(round(sum(shares), 6))) if shares else 0


def hosts_for(group: Group, pool: Pool, members: Sequence[Member], coming: int, boot_s: float) -> int:
    """Return how many hosts a placement group lacks, beside those that come; 0 if hosts of this pool are no help.

    For what members have in use, it is worth waiting as long as a host takes to come, and no longer.
    """
    late = group.waited_s > boot_s
    there = {member.node: member.free if late else member.total for member in members if member.alive}

    def is_enough(count: int) -> bool:
        room = there | {b"%d" % index: pool.resources for index in range(count)}
        totals = room | {member.node: member.total for member in members}
        return plan(group.strategy, group.bundles, room, [], totals)[0] is not None

    most = min(pool.most, coming + len(group.bundles))
    least = max(coming, _hosts_at_least(group, pool, there))
    if least > most or not is_enough(most):
        return 0
    return least - coming if is_enough(least) else least + 1 - coming  # a plan takes long: the next look has the rest


def _hosts_at_least(group: Group, pool: Pool, there: dict[NodeID, Shape]) -> int:
    """Return how many hosts a group lacks at least, if its bundles could be cut to pieces."""
    lacking: Shape = {}
    for shape in group.bundles.values():
        for name, amount in shape.items():
            lacking[name] = lacking.get(name, 0) + amount
    for room in there.values():
        lacking = {name: amount - room.get(name, 0) for name, amount in lacking.items()}
    found = len(group.bundles) - len(there) if group.strategy == "STRICT_SPREAD" else 0
    each = [(amount, pool.resources.get(name, 0)) for name, amount in lacking.items() if amount > 0]
    return max([found, 0, *(-(-amount // size) for amount, size in each if size)])
