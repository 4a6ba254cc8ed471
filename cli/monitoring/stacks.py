"""`zmesh stack`: prints the Python stacks of processes, even if they hang or hold the GIL."""

import json
from typing import Any

import click

from ..formatting import plain, plain_lines
from ..options import JSON, nodes


@click.command()
@click.option(
    "--node",
    "--name",
    "name",
    envvar="ZMESH_NODE",
    shell_complete=nodes,
    metavar="NODE",
    help="Node to inspect. Default: all of your nodes on this host.",
)
@click.argument("what", metavar="[TASK|PID]", required=False)
@click.option("--all", "everywhere", is_flag=True, help="Inspect all processes on all members of the mesh.")
@JSON
def stack(name: str | None, what: str | None, everywhere: bool, as_json: bool) -> None:
    """Print the Python stacks of a node and its workers, even if they hang.

    With a task ID, print the stacks of the process that runs the task, on any host. With a PID, print only the stacks
    of that process on this host.
    """
    found = (
        _mesh_stacks(name or "default", what)
        if everywhere or (what and not _is_pid(what))
        else _local_stacks(name, what)
    )
    if as_json:
        click.echo(json.dumps(found, indent=2))
        return
    for one in found:
        click.echo(plain(f"== {one['what']} {one['pid']} of node {one['node_name'] or one['node']}"))
        click.echo(f"{plain_lines(one['stacks'])}\n")
    if not found:
        click.echo(
            f"no zmesh process {what} is running on this host" if what else "you have no running nodes on this host"
        )


def _is_pid(text: str) -> bool:
    return text.isdecimal() and len(text) < 8


def _local_stacks(name: str | None, pid: str | None) -> list[dict[str, Any]]:
    """Query the processes on this host directly, because the node itself may hang."""
    from zmesh import lifecycle

    found = []
    for title, stacks in lifecycle.stacks(name):
        what, of, _, _, node = title.split(" ", 4)
        found.append({"node": node, "node_name": node, "pid": int(of), "what": what, "stacks": stacks})
    return [one for one in found if pid is None or one["pid"] == int(pid)]


def _mesh_stacks(name: str, task: str | None) -> list[dict[str, Any]]:
    from zmesh.watch.watch import Watch

    with Watch(name) as watch:
        rows: list[dict[str, Any]] = watch.stacks(task=task or "")["rows"]
        return rows
