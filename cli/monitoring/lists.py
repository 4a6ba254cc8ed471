"""`zmesh tasks`, `actors`, `workers`, `failures` and `why`: list the contents of a mesh, and explain waits."""

import json
import re
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from zmesh.exceptions import ConfigError
from zmesh.watch._ids import short

from ..formatting import ago, missing_records, plain_lines, size, span, table
from ..options import JSON, NODE

if TYPE_CHECKING:
    from zmesh.watch.schema import ActorRow, FailureRow, TaskRow, WorkerRow
    from zmesh.watch.watch import Watch

_STATE = click.option("--state", default="", metavar="STATE", help="Show only entries in this state.")
_FUNCTION = click.option(
    "--function", default="", metavar="NAME", help="Show only entries of this function, method (Class.name) or class."
)
_JOB = click.option("--job", default="", metavar="ID", help="Show only entries of this program.")
_LIMIT = click.option(
    "--limit", type=click.IntRange(min=1), default=100, show_default=True, metavar="N", help="Show up to N entries."
)
_ID = re.compile(r"\b[0-9a-f]{48}\b")  # of a task


def _watch(name: str) -> "Watch":
    from zmesh.watch.watch import Watch

    return Watch(name)


def _print_result(result: dict[str, Any], as_json: bool, show: Callable[[list[Any]], str], none: str) -> None:
    """Print the rows of a result as JSON or as a table, and report omitted rows and unresponsive processes."""
    rows = result["rows"]
    if as_json:
        click.echo(json.dumps(rows, indent=2))
    else:
        click.echo(show(rows) if rows else none)
        if result.get("more"):
            click.echo(f"... and {result['more']:,} more; --limit shows more")
    for text in (*result.get("silent", ()), *missing_records(result.get("missing", ()))):
        click.echo(f"zmesh: {text}", err=True)


@click.command()
@NODE
@_STATE
@_FUNCTION
@_JOB
@_LIMIT
@JSON
def tasks(name: str, state: str, function: str, job: str, limit: int, as_json: bool) -> None:
    """List tasks: the longest running first, then failed and waiting ones, then the most recent.

    The states are WAITING (for arguments), QUEUED, RUNNING, FINISHED, FAILED and CANCELLED. Very short runs of one
    function are combined into one row with a count.
    """
    with _watch(name) as watch:
        result = watch.tasks(state=state, function=function, job=job, limit=limit)
    _print_result(result, as_json, task_table, "no tasks: none has run here, or none matches the filters")


def task_table(rows: list["TaskRow"]) -> str:
    """Return the table of tasks."""

    def took(task: "TaskRow") -> str:
        """Format how long a task ran, or how long it has been running or waiting."""
        if task["started_s"] is None and task["ended_s"]:
            may_have_run = task["error_type"] in ("", "ActorDiedError", "ActorUnavailableError", "NodeDiedError")
            return "-" if may_have_run else "never ran"
        since = task["started_s"] or task["submitted_s"]
        return "-" if since is None else span(max(0.0, (task["ended_s"] or time.time()) - since))

    lines = [
        (
            task["state"],
            task["name"] + (f" x {task['count']}" if task["count"] > 1 else ""),
            took(task),
            task["node_name"] or task["node"],
            task["pid"] or "",
            short(task["task_id"]),
            task["reason"] or task["waits_for"],
        )
        for task in rows
    ]
    return table(("STATE", "FUNCTION", "TIME", "NODE", "PID", "TASK", ""), lines)


@click.command()
@NODE
@_STATE
@_FUNCTION
@_JOB
@_LIMIT
@JSON
def actors(name: str, state: str, function: str, job: str, limit: int, as_json: bool) -> None:
    """List actors, with the method that each is running and its number of pending calls."""
    with _watch(name) as watch:
        result = watch.actors(state=state, function=function, job=job, limit=limit)
    _print_result(result, as_json, _actors, "no actors: none has been created, or none matches the filters")


def _actors(rows: list["ActorRow"]) -> str:
    lines = [
        (
            actor["state"],
            actor["class_name"],
            actor["name"],
            actor["calls"],
            actor["runs"],
            ago(actor["since_s"]) if actor["runs"] else "",
            actor["restarts"],
            actor["node_name"] or actor["node"],
            actor["pid"] or "",
            short(actor["actor_id"]),
            actor["why"],
        )
        for actor in rows
    ]
    return table(("STATE", "CLASS", "NAME", "CALLS", "RUNS", "SINCE", "RESTARTS", "NODE", "PID", "ACTOR", ""), lines)


@click.command()
@NODE
@_STATE
@_FUNCTION
@_JOB
@_LIMIT
@JSON
def workers(name: str, state: str, function: str, job: str, limit: int, as_json: bool) -> None:
    """List worker processes, with the function that each is running and its private memory."""
    with _watch(name) as watch:
        result = watch.workers(state=state, function=function, job=job, limit=limit)
    _print_result(result, as_json, _workers, "no workers: none has started yet, or none matches the filters")


def _workers(rows: list["WorkerRow"]) -> str:
    lines = [
        (
            worker["state"],
            worker["pid"],
            worker["function"] if worker["task_id"] else "",
            ago(worker["since_s"]),
            size(worker["memory"]),
            worker["node_name"] or worker["node"],
            short(worker["job"]),
        )
        for worker in rows
    ]
    return table(("STATE", "PID", "RUNS", "SINCE", "MEMORY", "NODE", "JOB"), lines)


@click.command()
@NODE
@_LIMIT
@JSON
def failures(name: str, limit: int, as_json: bool) -> None:
    """Show task failures, grouped by cause, each with a count and one traceback."""
    with _watch(name) as watch:
        result = watch.failures(limit=limit)
    _print_result(result, as_json, _failures, "nothing has failed")


def _failures(rows: list["FailureRow"]) -> str:
    shown = []
    for failure in reversed(rows):  # newest last, next to the prompt
        hosts = ", ".join(name or node for name, node in zip(failure["node_names"], failure["nodes"], strict=True))
        at = f" at {failure['at']}" if failure["at"] else ""
        head = f"{failure['count']:,} x {failure['function']}: {failure['error_type']}{at}"
        first, last = ago(failure["first_s"]), ago(failure["last_s"])
        times = f"first {first}, last {last}, on {hosts}; task {short(failure['task_id'])}"
        shown.append(f"{head}\n  {times}\n" + "".join(f"    {line}\n" for line in failure["error"].splitlines()))
    return plain_lines("\n".join(shown).rstrip())


@click.command()
@NODE
@click.argument("what", metavar="TASK|ACTOR|GROUP|REF")
@JSON
def why(name: str, what: str, as_json: bool) -> None:
    """Explain what a task, actor, placement group or object reference is waiting for, and what is blocking it.

    Use an ID from `zmesh tasks`, `zmesh actors` or `ref.hex()`.
    """
    with _watch(name) as watch:
        result = watch.why(what)
    if not result:
        raise ConfigError(f"nothing in this mesh has the ID {what!r}: `zmesh tasks` and `zmesh actors` list IDs")
    if as_json:
        click.echo(json.dumps(result, indent=2))
    else:
        click.echo(_ID.sub(lambda match: short(match[0]), plain_lines("\n".join(result["why"]))))
