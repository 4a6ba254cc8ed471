"""Lists the tasks, actors and other contents of the mesh, like Ray's state API.

The functions query the nodes, which know what their workers have run, and the programs, which know what is pending.
They wait up to 1.5 s for busy processes. `filters` is a list of `(key, "=" or "!=", value)`. For the keys, see
docs/operations/monitoring.md.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from zmesh._api import cluster
from zmesh._base.validation import INT32_MAX, as_integer
from zmesh.watch._filters import check_filters, passes
from zmesh.watch.schema import ActorRow, FailureRow, JobRow, TaskRow, WorkerRow
from zmesh.watch.watch import ROWS_MAX, Watch, check_state

Filters = Iterable[Sequence[Any]] | None


def list_tasks(filters: Filters = None, limit: int = 100) -> list[TaskRow]:
    """Return a dict for each task attempt: running ones first, then failed and pending ones, then the most recent.

    Consecutive, very short runs of one function are combined into one row with a `count`.

    Args:
        filters: Conditions such as `[("state", "=", "FAILED"), ("function", "=", "load")]`. Ray's state names are also
            accepted.
        limit: Maximum number of rows.

    Raises:
        ConfigError: A filter is invalid.

    Example:
        >>> from zmesh.util.state import list_tasks
        >>> list_tasks(filters=[("state", "=", "FAILED")])
        []
    """
    conditions = check_filters(filters, TaskRow.__annotations__)
    conditions = [
        (key, operator, check_state(value) if key == "state" else value) for key, operator, value in conditions
    ]
    # The nodes apply these equality filters themselves. All other filters are applied here.
    node_filters = {
        key: value
        for key, operator, value in conditions
        if operator == "=" and key in ("state", "function", "job", "node")
    }
    local_filters = [
        (key, operator, value) for key, operator, value in conditions if operator != "=" or key not in node_filters
    ]
    rows = Watch().tasks(**node_filters, limit=ROWS_MAX if local_filters else limit)["rows"]
    return [row for row in rows if passes(row, local_filters)][:limit]


def get_task(id: str) -> dict[str, Any] | None:  # noqa: A002  # Ray's name
    """Return the dict of one task, or None if it is unknown.

    The dict also has the keys "attempts" (all of them), "why" (what the task is waiting for) and "next".

    Args:
        id: The task's ID, as returned by `ref.task_id()`.
    """
    return Watch().task(id) or None


def summarize_tasks() -> dict[str, Any]:
    """Return the number of tasks of each function in each state, counted since the nodes started.

    The result has Ray's format::

        {"cluster": {"summary": {function: {"func_or_class_name": ..., "state_counts": {state: count}}},
                     "total_tasks": count}}

    Example:
        >>> from zmesh.util.state import summarize_tasks
        >>> summarize_tasks()["cluster"]["total_tasks"] >= 0
        True
    """
    return _summarize_tasks(Watch())


def _summarize_tasks(watch: Watch) -> dict[str, Any]:
    summary = {}
    total = 0
    states = {
        "FINISHED": "done",
        "FAILED": "failed",
        "CANCELLED": "cancelled",
        "RUNNING": "running",
        "QUEUED": "queued",
        "WAITING": "waiting",
    }
    for row in watch.now()["functions"]:
        counts: dict[str, int] = {state: row[key] for state, key in states.items()}  # type: ignore[literal-required]
        counts["FAILED"] += row["died"]
        counts = {state: count for state, count in counts.items() if count}
        summary[row["function"]] = {"func_or_class_name": row["function"], "state_counts": counts}
        total += sum(counts.values())
    return {"cluster": {"summary": summary, "total_tasks": total}}


def list_failures(limit: int = 100) -> list[FailureRow]:
    """Return a dict for each kind of failure, most recent first. Failures are grouped by function, class and line.

    Example:
        >>> from zmesh.util.state import list_failures
        >>> [(row["count"], row["error_type"]) for row in list_failures()]
        []
    """
    rows: list[FailureRow] = Watch().failures(limit=limit)["rows"]
    return rows


def list_actors(filters: Filters = None, limit: int = 100) -> list[ActorRow]:
    """Return a dict for each actor of the running programs, starting with those that are not alive."""
    limit = as_integer("limit", limit, 1, INT32_MAX)
    conditions = check_filters(filters, ActorRow.__annotations__)
    return [row for row in Watch().actors(limit=ROWS_MAX)["rows"] if passes(row, conditions)][:limit]


def list_workers(filters: Filters = None, limit: int = 100) -> list[WorkerRow]:
    """Return a dict for each worker process, starting with the busy ones."""
    limit = as_integer("limit", limit, 1, INT32_MAX)
    conditions = check_filters(filters, WorkerRow.__annotations__)
    return [row for row in Watch().workers(limit=ROWS_MAX)["rows"] if passes(row, conditions)][:limit]


def list_nodes(filters: Filters = None, limit: int = 100) -> list[dict[str, Any]]:
    """Return a dict for each member of the mesh, as `zmesh.status()["members"]`."""
    limit = as_integer("limit", limit, 1, INT32_MAX)
    rows = Watch().members()
    conditions = check_filters(filters, rows[0])
    return [row for row in rows if passes(row, conditions)][:limit]


def list_jobs(filters: Filters = None, limit: int = 100) -> list[JobRow]:
    """Return a dict for each program that is connected to the mesh."""
    limit = as_integer("limit", limit, 1, INT32_MAX)
    conditions = check_filters(filters, JobRow.__annotations__)
    return [row for row in Watch().jobs()["rows"] if passes(row, conditions)][:limit]


def list_placement_groups(filters: Filters = None, limit: int = 100) -> list[dict[str, Any]]:
    """Return a dict for each placement group, as `zmesh.util.placement_group_table()`."""
    limit = as_integer("limit", limit, 1, INT32_MAX)
    keys = ("placement_group_id", "name", "strategy", "state", "why", "bundles", "bundles_to_node_id")
    conditions = check_filters(filters, keys)
    return [row for row in Watch().groups() if passes(row, conditions)][:limit]


def list_objects(*, limit: int = 100) -> list[dict[str, Any]]:
    """Return a dict for each object that is in shared memory or shared between processes, largest first.

    Small values that only one process refers to are not listed. Waits up to 1 s for busy processes. Each dict has these
    keys:

    - `object_id`, `owner`, `node`: The IDs of the object, its owner and the owner's node, in hexadecimal.
    - `owner_pid`: The owner's process ID, or None if it has exited.
    - `size`: The size in bytes.
    - `state`: "memory", "disk", "elsewhere" (created on a host other than the owner's), "inline", "pending", "failed"
      or "lost".
    - `copies`: The number of hosts that have the data.
    - `refs`: The number of refs in the owner, including its tasks that need the object and its values that contain it.
    - `readers`: The number of processes that use the object's arrays, as far as the owner knows.
    - `holders`: The number of other processes and objects that hold a ref. 0 means that only the owner does.
    - `function`, `made_at`: "put" or the task's name, and the file and line of the call. They are "" if unknown.

    Args:
        limit: Maximum number of objects.

    Example:
        >>> from zmesh.util.state import list_objects
        >>> for found in list_objects(limit=10):
        ...     print(found["size"], found["made_at"])
    """
    return cluster.objects()[:limit]
