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
    from zmesh._api.internal import is_address

    dumps = (
        _mesh_stacks(name or "default", what)
        if everywhere or (not _is_pid(what) if what else is_address(name or ""))
        else _local_stacks(name, what)
    )
    if as_json:
        click.echo(json.dumps(dumps, indent=2))
        return
    for dump in dumps:
        click.echo(plain(f"== {dump['what']} {dump['pid']} of node {dump['node_name'] or dump['node']}"))
        click.echo(f"{plain_lines(dump['stacks'])}\n")
    if not dumps:
        click.echo(
            f"no zmesh process {what} is running on this host" if what else "you have no running nodes on this host"
        )


def _is_pid(text: str) -> bool:
    return text.isdecimal() and len(text) < 8


def _local_stacks(name: str | None, pid: str | None) -> list[dict[str, Any]]:
    """Query the processes on this host directly, because the node itself may hang."""
    from zmesh import lifecycle

    dumps = []
    for title, stacks in lifecycle.stacks(name):
        what, process_id, _, _, node = title.split(" ", 4)
        dumps.append({"node": node, "node_name": node, "pid": int(process_id), "what": what, "stacks": stacks})
    return [dump for dump in dumps if pid is None or dump["pid"] == int(pid)]


def _mesh_stacks(name: str, task: str | None) -> list[dict[str, Any]]:
    from zmesh.watch.watch import Watch

    with Watch(name) as watch:
        rows: list[dict[str, Any]] = watch.stacks(task=task or "")["rows"]
        return rows
