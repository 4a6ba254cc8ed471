"""Finds out who holds the resources that a pending task needs, and summarizes the replies from all nodes."""

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from zmesh._base.dataclass import dataclass
from zmesh._core.records import Client, Executing
from zmesh._core.scheduling.labels import amount_of
from zmesh._core.shapes import add_to, in_group
from zmesh._wire.constraints import is_constraint
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import UNIT, Shape

if TYPE_CHECKING:  # clients import this module too, and need none of the node's scheduler
    from zmesh._core.scheduling.resources import Bundle
    from zmesh._core.scheduling.workers import Worker

ACTOR, TASK, PARENT, GROUP = "actor", "task", "parent", "group"  # PARENT is a task that waits for other tasks
LONG_S = 5.0  # a task that has run for longer than this is not expected to finish soon
ROWS_MAX = 32  # maximum number of resource holders that one node reports
NAMES_MAX = 4  # maximum number of resource holders named in the message to the user

Row = list[Any]  # the fields of a ResourceUser as a list, which is how a Booked message carries them


@dataclass(slots=True)
class ResourceUser:
    """A holder of resources.

    A holder is a placement group, all tasks of one function in a job, or all actors of one class in a job.
    """

    kind: str  # ACTOR, TASK, PARENT or GROUP
    name: str  # the name of the function or class, or the ID of the placement group
    job: PeerID
    pid: int  # the pid of the job's driver; 0 if the driver runs on another host
    count: int
    amounts: Shape
    seconds: float  # how long the most recently started task has been running

    def row(self) -> Row:
        """Return this record in its wire format."""
        return [self.kind, self.name, self.job, self.pid, self.count, self.amounts, self.seconds]


def rows(
    needs: Shape,
    workers: "Iterable[Worker]",
    bundles: "Iterable[Bundle]",
    executing: Callable[[int], Executing | None],
    label: Callable[[int], str],
    clients: Mapping[PeerID, Client],
    now: float,
) -> list[Row]:
    """Return a row for each holder on this node that uses any of the resources listed in `needs`.

    Idle workers are omitted, because they can be preempted.
    """
    users: list[ResourceUser] = []

    def add(kind: str, name: str, job: PeerID, shape: Shape, seconds: float) -> None:
        amounts = {
            resource: shape[resource] for resource in needs if shape.get(resource) and not is_constraint(resource)
        }
        if amounts:
            users.append(ResourceUser(kind, name, job, clients[job].pid if job in clients else 0, 1, amounts, seconds))

    for worker in workers:
        if worker.allocation is None:
            continue
        waits = worker.allocation.blocked  # a blocked task releases all of its resources except GPUs
        shape = {key: amount for key, amount in worker.allocation.shape.items() if not waits or key.startswith("GPU")}
        box = executing(worker.slot)
        if worker.hosts_actor:
            add(ACTOR, label(worker.slot), worker.job, shape, 0.0)
        elif box is not None:
            add(PARENT if waits else TASK, label(worker.slot), worker.job, shape, now - box.start_s)
    for bundle in bundles:
        add(GROUP, bundle.group.hex(), b"", bundle.held.shape, 0.0)
    return [user.row() for user in sorted(_merged(users), key=lambda user: -user.count)[:ROWS_MAX]]


def _merged(users: Iterable[ResourceUser]) -> list[ResourceUser]:
    """Combine the resource users that have the same kind, name and job."""
    merged: dict[tuple[str, str, PeerID], ResourceUser] = {}
    for user in users:
        key = (user.kind, user.name, user.job)
        total = merged.setdefault(key, ResourceUser(*key, user.pid, 0, {}, user.seconds))
        total.count += user.count
        add_to(total.amounts, user.amounts)
        total.seconds = min(total.seconds, user.seconds)
    return list(merged.values())


def _scarcest(needs: Shape, totals: list[Shape], users: list[ResourceUser]) -> str | None:
    """Return the needed resource with the highest utilization, or None if no needed resource is in use."""
    taken = {name: sum(user.amounts.get(name, 0) for user in users) for name in needs if not is_constraint(name)}
    total = {name: sum(amount_of(name, node_total) for node_total in totals) for name in taken}
    used = [name for name in taken if taken[name]]
    return max(used, key=lambda name: taken[name] / max(1, total[name])) if used else None


def describe(needs: Shape, totals: list[Shape], replies: list[Row], job: PeerID) -> str:
    """Return a message that says who holds the scarcest resource in `needs`, and suggests a remedy.

    Return "" if none of the needed resources is in use.
    """
    users = [ResourceUser(*row) for row in replies]
    name = _scarcest(needs, totals, users)
    if not name:
        return ""
    holding = _merged(user for user in users if user.amounts.get(name))
    holding.sort(key=lambda user: -user.amounts[name])
    taken = sum(user.amounts[name] for user in holding)
    total = sum(amount_of(name, node_total) for node_total in totals)
    base = name.partition("@")[0] if in_group(name) else name
    scale, what = UNIT, f"{base} is"
    if base == "memory":
        scale, what = UNIT * 10**9, "GB of memory are"
    elif base in ("CPU", "GPU"):
        what = f"{base}s are"
    names = ", ".join(_format_user(user, job) for user in holding[:NAMES_MAX])
    if len(holding) > NAMES_MAX:
        names += f" and {len(holding) - NAMES_MAX} others"
    return f"{taken / scale:.4g} of {total / scale:.4g} {what} held by {names}. {_advice(holding[0], job, base)}"


def is_progressing(needs: Shape, totals: list[Shape], replies: list[Row], job: PeerID) -> bool:
    """Whether the scarcest resource is held by running tasks that belong to this job or have started recently."""
    users = [ResourceUser(*row) for row in replies]
    name = _scarcest(needs, totals, users)
    return name is not None and any(
        user.kind == TASK and (user.job == job or user.seconds < LONG_S) and user.amounts.get(name) for user in users
    )


def _format_user(user: ResourceUser, job: PeerID) -> str:
    if user.kind == GROUP:
        return f"placement group {user.name}"
    whose = "" if user.job == job else f" of another program (pid {user.pid})" if user.pid else " of another program"
    if user.kind == ACTOR:
        return f"actors {user.name} ({user.count}){whose}"
    blocked = ", which wait themselves" if user.kind == PARENT else ""
    return f"tasks {user.name} ({user.count}, for {user.seconds:.0f} s{blocked}){whose}"


def _advice(user: ResourceUser, job: PeerID, base: str) -> str:
    option = {"CPU": "num_cpus=0", "GPU": "a smaller num_gpus=", "memory": "a smaller memory="}.get(
        base, "less in resources="
    )
    if user.kind == GROUP:
        return "Run it in the group, with PlacementGroupSchedulingStrategy, or remove the group, or add a host"
    if user.kind == ACTOR and user.job == job:
        return (
            f"An actor holds them as long as it lives: create it with {option}, or stop some actors with zmesh.kill()"
        )
    if user.kind == ACTOR:
        return "They are released when these actors exit. To add a host, use zmesh up --join"
    if user.kind == PARENT:
        return "A blocked task releases its CPUs, not its GPUs: return refs instead of waiting, or give the parent none"
    return "It starts when one of these finishes"
