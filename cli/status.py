"""`zmesh status` and `zmesh objects`: summaries of a node and of the objects in its mesh."""

import json
import os
import sys
from collections import Counter
from datetime import timedelta
from typing import Any

import click

from zmesh._base.escaping import escape_unprintable

from .formatting import size
from .options import JSON, NODE


@click.command(short_help="Show a node's resources and the members of its mesh.")
@NODE
@JSON
def status(name: str, as_json: bool) -> None:
    """Show a node's workers, resources, queue and object store, and the members of its mesh."""
    from zmesh import lifecycle

    report = lifecycle.status(name)
    if as_json:
        json.dump(report, sys.stdout, indent=2)
        click.echo()
        return
    click.echo(describe(name, report))


@click.command(short_help="List objects, their sizes and where they were created.")
@NODE
@JSON
def objects(name: str, as_json: bool) -> None:
    """List the objects in the mesh, with their sizes, owners, readers and the lines that created them."""
    from zmesh import lifecycle

    rows = lifecycle.objects(name)
    click.echo(json.dumps(rows, indent=2) if as_json else list_objects(rows))


def describe(name: str, report: dict[str, Any]) -> str:
    """Format a node's status report. `zmesh.status` lists its keys."""
    members = with_host_names(_current_members(report.get("members") or []))
    address = next((f"  address {one['address']}" for one in members if one["node"] == report["node"]), "")
    lines = [f"node {name}  id {report['node']}  pid {report['pid']}{address}"]
    if pythons := describe_pythons(members):
        lines.append(f"  {'Python':10} {pythons}: different minor versions share no work")
    return "\n".join([*lines, *_resource_lines(report), *_work_lines(report), *_member_lines(report, members)])


def _resource_lines(report: dict[str, Any]) -> list[str]:
    total, available = report["resources"]["total"], report["resources"]["available"]
    lines = []
    for resource, amount in sorted(total.items()):
        used = amount - available.get(resource, 0)
        if resource == "memory":
            lines.append(f"  {resource:10} {size(used)} of {size(amount)} reserved")
        else:
            lines.append(f"  {resource:10} {used:g} of {amount:g} reserved")
    store = report.get("store") or {}
    if store:
        spilled = f", {size(store['spilled'])} on disk" if store.get("spilled") else ""
        used = f"{size(store['used'])} of {size(store['capacity'])} used"
        kept = " by objects, or kept for the next" if store["used"] else ""
        lines.append(f"  {'store':10} {used}{kept}{spilled}")
    return lines


def _work_lines(report: dict[str, Any]) -> list[str]:
    lines = [*_worker_lines(report["workers"]), *_queue_lines(report["demands"])]
    if detached := report.get("detached"):
        lines.append(f"  {'detached':10} {len(detached)} actor(s)")
        lines += [f"    {one['name']}  {one['class_name']}  {one['state']}" for one in detached]
    if services := report.get("services"):
        lines.append(f"  {'services':10} {', '.join(services)}")
    groups = [one for one in (report.get("placement_groups") or {}).values() if one["state"] != "REMOVED"]
    if groups:
        lines.append(f"  {'groups':10} {len(groups)} placement group(s)")
        for group in groups:
            lines.append(f"    {group['name'] or group['placement_group_id']}  {group['strategy']}  {group['state']}")
    return lines


def _worker_lines(workers: list[dict[str, Any]]) -> list[str]:
    workers = [worker for worker in workers if not worker.get("internal")]
    states = Counter(worker["state"] for worker in workers)
    busy = ", ".join(f"{count} {state}" for state, count in sorted(states.items())) or "none"
    return [f"  {'workers':10} {busy}", *(f"    pid {worker['pid'] or '-':<8} {worker['state']}" for worker in workers)]


def _queue_lines(demands: list[dict[str, Any]]) -> list[str]:
    queue = f"{len(demands)} kind(s) of work" if demands else "empty"
    lines = [f"  {'queue':10} {queue}"]
    for demand in demands:
        shape = ", ".join(f"{resource} {amount:g}" for resource, amount in demand["shape"].items()) or "no resources"
        why = f": {demand['waits_for']}" if demand.get("waits_for") else ""
        count = f"{demand['attached']} of {demand['workers']} workers" if demand["workers"] else "workers kept"
        lines.append(f"    {count} for {shape}{why}")
    return lines


def _member_lines(report: dict[str, Any], members: list[dict[str, Any]]) -> list[str]:
    lines = []
    if len(members) > 1:
        dead = sum(member["state"] == "dead" for member in members)
        lines.append(f"  {'members':10} {len(members) - dead}{f', and {dead} dead' if dead else ''}")
        lines += _table([_member(member) for member in members])
    if offline := report.get("offline"):
        lines.append(f"  {'offline':10} {len(offline)} program(s)")
        for client in offline:
            times = f"{timedelta(seconds=client['seconds'])} of at most {timedelta(seconds=int(client['limit']))}"
            lines.append(escape_unprintable(f"    {client['program']} on {client['host']}, for {times}"))
    troubled = [member for member in members if member.get("problem")]
    if troubled:
        lines.append(f"  {'problems':10} {len(troubled)}")
        lines += [f"    {one['name'] or '-'} at {one['address']}: {one['problem']}" for one in troubled]
    return lines


def with_host_names(members: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the members as HOST, or NAME@HOST if the node has a name. If all are on this host, nothing changes."""
    if {one["host"] for one in members} <= {os.uname().nodename}:
        return members
    return [
        one | {"name": f"{one['name']}@{one['host']}".removeprefix("default@").removeprefix("@")} for one in members
    ]


def describe_pythons(members: list[dict[str, Any]]) -> str:
    """Describe which live members use which minor version of Python. Returns "" if all use the same."""
    addresses: dict[str, list[str]] = {}
    for member in members:
        if member["state"] not in ("dead", "left") and member.get("python"):
            addresses.setdefault(".".join(member["python"].split(".")[:2]), []).append(member["host"])
    groups = [
        f"{minor} at {', '.join(some[:3])}{f' and {len(some) - 3} more' if some[3:] else ''}"
        for minor, some in sorted(addresses.items())
    ]
    return "; ".join(groups) if groups[1:] else ""


def _current_members(members: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the members, except for those that left gracefully."""
    return [member for member in members if member["state"] != "left"]


def _table(rows: list[list[str]]) -> list[str]:
    """Align rows in columns that are as narrow as possible, to fit an 80-column terminal."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [f"    {'  '.join(map(str.ljust, row, widths, strict=False))}".rstrip() for row in rows]


def _member(member: dict[str, Any]) -> list[str]:
    total, available = member["total"], member["available"]
    cpus = total.get("CPU", 0)
    used = f"{cpus - available.get('CPU', 0):g}" if available else "?"  # a new member has not reported yet
    booked = f"CPU {used} of {cpus:g}"
    store = f"store {size(member['store'][0])}" if member["store"] else ""
    usage = ["", ""] if member["state"] == "dead" else [booked, store]
    return [member["name"] or "-", member["state"], member["address"], member["node"], *usage]


def list_objects(rows: list[dict[str, Any]]) -> str:
    """Format the output of `zmesh objects`: one line per object, then the total."""
    lines = [f"{'size':>9} {'state':9} {'copies':>6} {'holders':>7} {'readers':>7} {'owner':>8}  made by"]
    for row in rows:
        made = f"{row['function']} at {row['made_at']}" if row["made_at"] else row["function"] or "-"
        lines.append(
            f"{size(row['size']):>9} {row['state']:9} {row['copies']:>6} {row['holders']:>7} {row['readers']:>7} "
            f"{row['owner_pid'] or '-':>8}  {made}"
        )
    return "\n".join([*lines, f"{len(rows)} object(s), {size(sum(row['size'] for row in rows))}"])
