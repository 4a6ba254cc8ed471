"""`ray status`, `ray health-check` and `ray list`. Scripts parse the headings and lines of the first."""

import datetime
import json
import re
import sys
from collections import Counter

import click

from zmesh import lifecycle
from zmesh._api import cluster, internal
from zmesh.as_ray import _state
from zmesh.exceptions import MeshError

from ..formatting import table
from ..serve_config import import_yaml
from .options import ADDRESS, ignored

_COLUMNS = {
    "actors": ("actor_id", "class_name", "state", "job_id", "name", "node_id", "pid"),
    "jobs": ("job_id", "submission_id", "entrypoint", "type", "status", "message"),
    "nodes": ("node_id", "node_ip", "is_head_node", "state", "node_name", "resources_total"),
    "objects": ("object_id", "object_size", "state", "node_id"),
    "placement-groups": ("placement_group_id", "name", "state"),
    "tasks": ("task_id", "attempt_number", "name", "state", "job_id", "node_id"),
    "workers": ("node_id", "pid", "state"),
}


@click.command()
@ADDRESS
@ignored("`zmesh status` shows each node", "-v,--verbose", is_flag=True)
def status(address: str | None) -> None:
    """Show the nodes of the cluster and the use of their resources."""
    members = cluster.members_of(lifecycle.status(internal.find_ray_node(address)))
    totals, free = cluster.resources_per_node(members), cluster.resources_per_node(members, available=True)
    total: Counter[str] = Counter()
    used: Counter[str] = Counter()
    for node, resources in totals.items():
        total.update(resources)
        used.update({name: amount - free[node].get(name, 0) for name, amount in resources.items()})
    names = sorted(name for name in total if not name.startswith(("node:", "accelerator_type:")))
    failures = [f" {member['address']}: dead" for member in members if member["state"] == "dead"]
    work = [work for member in members if member["node"] in totals for work in member.get("work", ())]
    demands = [f" {cluster.amounts_of(shape)}: {count}+ pending tasks/actors" for shape, count, _ in work]
    header = f"======== Autoscaler status: {datetime.datetime.now()} ========"
    lines = [header, "Node status", "-" * len(header), "Active:", *(f" 1 node_{node}" for node in totals)]
    lines += ["Pending:", " (no pending nodes)", "Recent failures:", *(failures or [" (no failures)"])]
    lines += ["", "Resources", "-" * len(header), "Total Usage:"]
    lines += [f" {_amount(name, used[name])}/{_amount(name, total[name])} {name}" for name in names]
    lines += ["", "Pending Demands:", *(demands or [" (no resource demands)"])]
    click.echo("\n".join(lines))


def _amount(name: str, amount: float) -> str:
    if name not in ("memory", "object_store_memory"):
        return str(round(float(amount), 4))
    power = min(4, (int(amount).bit_length() - 1) // 10)
    return f"{amount / 1024**power:.2f}{'KMGT'[power - 1]}iB" if power > 0 else f"{int(amount)}B"


@click.command("health-check")
@ADDRESS
@click.option("--skip-version-check", is_flag=True, hidden=True, expose_value=False)
@click.option("--component", help="The component to check: ray_client_server, for which the node itself stands.")
def health_check(address: str | None, component: str | None) -> None:
    """Exit with 0 if the node responds."""
    lifecycle.status(internal.find_ray_node(address))
    if component and component != "ray_client_server":
        raise MeshError(f"there is no component {component!r}; the only one is ray_client_server")


@click.command("list")
@click.argument("kind", type=click.Choice(list(_COLUMNS)))
@ADDRESS
@click.option("--format", "style", type=click.Choice(["default", "json", "table", "yaml"]), default="default")
@click.option("-f", "--filter", "filters", multiple=True, metavar="KEY=VALUE", help="Also KEY!=VALUE. Repeatable.")
@click.option("--limit", default=100, help="Maximum number of rows.")
@click.option("--detail", is_flag=True, help="Show all keys.")
@ignored("a query waits only briefly", "--timeout")
def list_command(
    kind: str, address: str | None, style: str, filters: tuple[str, ...], limit: int, detail: bool
) -> None:
    """List the nodes, actors or other contents of the cluster."""
    conditions = [re.split("(!?=)", text, maxsplit=1) for text in filters]
    rows = getattr(_state, f"list_{kind.replace('-', '_')}")(conditions, limit, address=address)
    if style == "json":
        click.echo(json.dumps(rows))
    elif style == "yaml" or (detail and style == "default"):
        click.echo(import_yaml().safe_dump(json.loads(json.dumps(rows)), sort_keys=False))
    else:
        columns = tuple(rows[0]) if detail and rows else _COLUMNS[kind]
        click.echo(f"Total: {len(rows)}\n")
        cells = [(number, *(row[key] for key in columns)) for number, row in enumerate(rows)]
        click.echo(table(("", *map(str.upper, columns)), cells, 0 if sys.stdout.isatty() else sys.maxsize))
