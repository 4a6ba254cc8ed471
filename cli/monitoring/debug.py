"""`zmesh debug`: attaches to the pdb session of a paused task, on any host."""

import json
import sys
import time
from typing import TYPE_CHECKING, Any

import click

from zmesh.exceptions import ConfigError

from ..formatting import ago, plain, table
from ..options import JSON, NODE

if TYPE_CHECKING:
    from zmesh.watch.watch import Watch

POLL_INTERVAL_S = 0.05


@click.command()
@NODE
@click.argument("number", type=click.IntRange(min=1), required=False)
@JSON
def debug(name: str, number: int | None, as_json: bool) -> None:
    """Attach to a task that is paused in the debugger.

    A task pauses at breakpoint(), and with ZMESH_POST_MORTEM=1 when it raises. If several tasks are paused, NUMBER
    selects one. The commands are those of Python's pdb. Ctrl-D detaches and leaves the task paused.
    """
    from zmesh.watch.watch import Watch

    with Watch(name) as watch:
        waiting = watch.debuggers()
        if as_json:
            click.echo(
                json.dumps([session | {"number": position} for position, session in enumerate(waiting, 1)], indent=2)
            )
        elif not waiting:
            click.echo("no task is paused in the debugger")
        elif len(waiting) > 1 and number is None:
            rows = [
                (
                    position,
                    session["function"],
                    session["where"],
                    ago(session["since_s"]),
                    session["node_name"] or session["node"],
                    session["pid"],
                )
                for position, session in enumerate(waiting, 1)
            ]
            click.echo(table(("NUMBER", "FUNCTION", "AT", "SINCE", "NODE", "PID"), rows))
            click.echo("attach to one with: zmesh debug NUMBER")
        elif (number or 1) > len(waiting):
            paused = "1 task is" if len(waiting) == 1 else f"{len(waiting)} tasks are"
            raise ConfigError(f"there is no task number {number}: {paused} paused in the debugger")
        else:
            _attach(watch, waiting[(number or 1) - 1])


def _attach(watch: "Watch", session: dict[str, Any]) -> None:
    """Relay input and output between the terminal and the debugger until the session ends."""
    host = session["node_name"] or session["node"]
    click.echo(f"{plain(session['function'])} at {session['where']}, process {session['pid']} of {host}")
    line = None
    while True:
        reply = watch.debug(session, line)
        line = None
        if not reply:
            click.echo("\nthe task has finished")
            return
        sys.stdout.write(reply["output"])
        sys.stdout.flush()
        session["seen"] = reply["seen"]
        if reply["state"] == "over":
            click.echo("the task has resumed")
            return
        if reply["state"] == "asks" and not reply["output"]:  # pdb waits for input, and all its output is shown
            line = sys.stdin.readline()
            if not line:
                click.echo("\nthe task is still paused; run `zmesh debug` to attach again")
                return
        else:
            time.sleep(POLL_INTERVAL_S)
