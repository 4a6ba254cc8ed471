"""Finds the tasks that hold the resources another task is waiting for, and summarizes the replies of all nodes.

    row    [kind, name, job, pid, count, amounts, seconds]

`kind` is one of those below. `name` is that of the function or class, or the ID of a placement group. `pid` is 0 for a
program of another host. `seconds` is how long the youngest task has run.
"""

from collections.abc import Callable, Iterable
from typing import Any

from zmesh._core.scheduling.labels import amount_of
from zmesh._core.scheduling.workers import SERVING
from zmesh._core.shapes import add_to, in_group
from zmesh._wire.constraints import is_constraint
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import UNIT, Shape

ACTOR, TASK, PARENT, GROUP = "actor", "task", "parent", "group"  # a parent is a task that waits for others
LONG_S = 5.0  # a task that has run for longer is not expected to finish soon
ROWS_MAX = 32  # rows in one node's reply
NAMES_MAX = 4  # resource users named in the message

Row = list[Any]


def rows(
    needs: Shape,
    workers: Iterable[Any],
    bundles: Iterable[Any],
    executing: Callable[[int], Any],
    label: Callable[[int], str],
    clients: Any,
    now: float,
) -> list[Row]:
    """Return the users of these resources on this node. Idle workers are omitted, because they can be preempted."""
    merged: dict[Any, Row] = {}

    def add(kind: str, name: str, job: PeerID, shape: Shape, seconds: float) -> None:
        amounts = {
            resource: shape[resource] for resource in needs if shape.get(resource) and not is_constraint(resource)
        }
        if not amounts:
            return
        _add(merged, [kind, name, job, _pid(clients, job), 1, amounts, seconds])

    for worker in workers:
        if worker.booking is None:
            continue
        waits = worker.booking.blocked  # then it lends all but its GPUs
        shape = {key: amount for key, amount in worker.booking.shape.items() if not waits or key.startswith("GPU")}
        box = executing(worker.slot)
        if worker.state == SERVING:
            add(ACTOR, label(worker.slot), worker.job, shape, 0.0)
        elif box is not None:
            add(PARENT if waits else TASK, label(worker.slot), worker.job, shape, now - box.start_s)
    for bundle in bundles:
        add(GROUP, bundle.group.hex(), b"", bundle.held.shape, 0.0)
    return sorted(merged.values(), key=lambda row: -row[4])[:ROWS_MAX]


def _add(merged: dict[Any, Row], row: Row) -> None:
    """Add a row to those of the same function and program."""
    kind, name, job, pid, count, amounts, seconds = row
    so_far = merged.setdefault((kind, name, job), [kind, name, job, pid, 0, {}, seconds])
    so_far[4] += count
    add_to(so_far[5], amounts)
    so_far[6] = min(so_far[6], seconds)


def _pid(clients: Any, job: PeerID) -> int:
    return int(clients[job].pid) if job in clients else 0


def scarce(needs: Shape, totals: Iterable[Shape], replies: list[Row]) -> str:
    """Return the needed resource with the highest utilization, or "" if none of them is in use."""
    taken = {name: sum(row[5].get(name, 0) for row in replies) for name in needs if not is_constraint(name)}
    total = {name: sum(amount_of(name, node_total) for node_total in totals) for name in taken}
    return max((name for name in taken if taken[name]), key=lambda name: taken[name] / max(1, total[name]), default="")


def describe(needs: Shape, totals: list[Shape], replies: list[Row], job: PeerID) -> str:
    """Return a message that names the users of the scarcest resource and suggests a remedy; "" if it has none."""
    name = scarce(needs, totals, replies)
    if not name:
        return ""
    merged: dict[Any, Row] = {}
    for row in replies:
        if row[5].get(name):
            _add(merged, row)
    holding = sorted(merged.values(), key=lambda row: -row[5][name])
    taken = sum(row[5][name] for row in holding)
    total = sum(amount_of(name, node_total) for node_total in totals)
    base = name.partition("@")[0] if in_group(name) else name
    scale, what = UNIT, f"{base} is"
    if base == "memory":
        scale, what = UNIT * 10**9, "GB of memory are"
    elif base in ("CPU", "GPU"):
        what = f"{base}s are"
    names = ", ".join(_format_user(row, job) for row in holding[:NAMES_MAX])
    if len(holding) > NAMES_MAX:
        names += f" and {len(holding) - NAMES_MAX} others"
    return f"{taken / scale:.4g} of {total / scale:.4g} {what} held by {names}. {_advice(holding[0], job, base)}"


def moves(needs: Shape, totals: list[Shape], replies: list[Row]) -> bool:
    """Whether recently started tasks hold the scarcest resource, so that it is likely to be released soon."""
    name = scarce(needs, totals, replies)
    return any(row[0] == TASK and row[6] < LONG_S and row[5].get(name) for row in replies)


def _format_user(row: Row, job: PeerID) -> str:
    kind, name, user_job, pid, count, _, seconds = row
    if kind == GROUP:
        return f"placement group {name}"
    whose = "" if user_job == job else f" of another program (pid {pid})" if pid else " of another program"
    if kind == ACTOR:
        return f"actors {name} ({count}){whose}"
    return f"tasks {name} ({count}, for {seconds:.0f} s{', which wait themselves' if kind == PARENT else ''}){whose}"


def _advice(row: Row, job: PeerID, base: str) -> str:
    option = {"CPU": "num_cpus=0", "GPU": "a smaller num_gpus=", "memory": "a smaller memory="}.get(
        base, "less in resources="
    )
    if row[0] == GROUP:
        return "Run it in the group, with PlacementGroupSchedulingStrategy, or remove the group"
    if row[0] == ACTOR and row[2] == job:
        return (
            f"An actor holds them as long as it lives: create it with {option}, or stop some actors with zmesh.kill()"
        )
    if row[0] == ACTOR:
        return "They are released when these actors exit. To add a host, use zmesh up --join"
    if row[0] == PARENT:
        return "A blocked task releases its CPUs, not its GPUs: return refs instead of waiting, or give the parent none"
    return "It starts when one of these finishes"
