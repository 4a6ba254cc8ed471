"""Builds a Chrome trace for Perfetto, `vizviewer` or chrome://tracing: one row per worker, one slice per run."""

from collections.abc import Iterable, Mapping
from typing import Any

from zmesh.watch.schema import TaskRow


def chrome_trace(tasks: Iterable[TaskRow], names: Mapping[str, str], *, now: float) -> dict[str, Any]:
    """Return the trace of the given tasks. Overlapping calls of an actor get separate rows.

    Perfetto requires integer process and thread IDs, and the slices of a row must either nest or not overlap.

    Args:
        tasks: The tasks to include.
        names: Node names, by node ID.
        now: The Unix time at which the slices of running tasks end.
    """
    runs = sorted((task for task in tasks if task["started_s"] is not None), key=lambda task: task["started_s"] or 0.0)
    hosts = {node: number for number, node in enumerate(dict.fromkeys(task["node"] for task in runs), 1)}
    events: list[dict[str, Any]] = [
        {
            "ph": "M",
            "name": "process_name",
            "pid": number,
            "tid": 0,
            "args": {"name": f"node {names.get(host) or host}"},
        }
        for host, number in hosts.items()
    ]
    ends: dict[tuple[int, int], list[int]] = {}  # for each worker, the end time of the last slice in each of its rows
    for task in runs:
        start = round((task["started_s"] or 0.0) * 1e6)
        end = max(start, round((task["ended_s"] or now) * 1e6))
        rows = ends.setdefault((hosts[task["node"]], task["pid"]), [])
        lane = next((number for number, last in enumerate(rows) if last <= start), len(rows))
        rows[lane : lane + 1] = [end]
        # Give each row of a worker its own thread ID, by adding a multiple of 2^22 to the worker's PID. Linux PIDs are
        # below 2^22, so the IDs cannot collide.
        thread = task["pid"] + lane * (1 << 22)
        args = {"task_id": task["task_id"], "state": task["state"], "attempt": task["attempt"], "count": task["count"]}
        if task["error_type"]:
            args["error_type"] = task["error_type"]
        events.append(
            {
                "ph": "X",
                "cat": "task" if task["count"] == 1 else "burst",
                "name": task["name"],
                "pid": hosts[task["node"]],
                "tid": thread,
                "ts": start,
                "dur": end - start,
                "args": args,
            }
        )
    for (host, pid), rows in ends.items():
        for lane in range(len(rows)):
            name = f"worker {pid}" if not lane else f"worker {pid}, more calls"
            thread = pid + lane * (1 << 22)
            events.append({"ph": "M", "name": "thread_name", "pid": host, "tid": thread, "args": {"name": name}})
    return {"traceEvents": events, "displayTimeUnit": "ms"}
