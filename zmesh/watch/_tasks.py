"""Builds one row per task attempt, from the runs that workers record and the pending tasks that owners report."""

from collections.abc import Mapping, Sequence

from zmesh._base.urls import redact
from zmesh._wire.rows import (
    CallSite,
    DebugSession,
    FailedTask,
    PendingTask,
    ProcessIdentity,
    Row,
    SubmissionTime,
    WorkerInfo,
    WorkerRuns,
    iter_runs,
    of_type,
)
from zmesh._wire.runs import CANCELLED, DIED, FAILED, FINISHED, RUNS, error_parts
from zmesh.watch.schema import NextRow, State, TaskRow

STATES = ("WAITING", "QUEUED", "RUNNING", "FINISHED", "FAILED", "CANCELLED")
_STATE_OF: dict[int, State] = {
    FINISHED: "FINISHED",
    FAILED: "FAILED",
    DIED: "FAILED",
    CANCELLED: "CANCELLED",
    RUNS: "RUNNING",
}
_RANKS = {"RUNNING": 0, "FAILED": 1, "QUEUED": 2, "WAITING": 2, "FINISHED": 3, "CANCELLED": 3}


def task_rows(rows: Sequence[Row], names: Mapping[str, str]) -> list[TaskRow]:
    """Return one row per task attempt: the longest running first, then failed and waiting ones, then the most recent.

    Args:
        rows: WorkerRuns, WorkerInfo, PendingTask, FailedTask, SubmissionTime, CallSite and DebugSession rows.
        names: Node names, by node ID.
    """
    tasks = _attempts(rows, names)
    _add_details(tasks, rows)
    return sorted(tasks, key=_position)


def _attempts(rows: Sequence[Row], names: Mapping[str, str]) -> list[TaskRow]:
    """Merge what workers and owners report about each attempt."""
    workers = {row.process.peer: row.process for row in rows if isinstance(row, WorkerRuns | WorkerInfo)}
    tasks = [task for row in of_type(WorkerRuns, rows) for task in run_rows(row, names)]
    by_attempt = {(task["task_id"], task["attempt"]): task for task in tasks}
    # Both an actor and its caller may report the same call. Handle the actor's report (RUNNING) first, so that it takes
    # precedence.
    for row in sorted(of_type(PendingTask, rows), key=lambda row: row.state != "RUNNING"):
        task = _pending_row(row, names, workers)
        known = by_attempt.get((task["task_id"], task["attempt"]))
        if known is None:
            tasks.append(task)
            by_attempt[task["task_id"], task["attempt"]] = task
        else:  # the task already has a row, so add only what the process that submitted it knows
            known["submitted_s"], known["made_at"] = task["submitted_s"], task["made_at"]
            known["parent_id"], known["actor_id"] = task["parent_id"], known["actor_id"] or task["actor_id"]
    tasks += [
        _failed_row(row) for row in of_type(FailedTask, rows) if (task_id(*row.task), row.attempt) not in by_attempt
    ]
    return tasks


def _add_details(tasks: list[TaskRow], rows: Sequence[Row]) -> None:
    """Fill in when and where the tasks were submitted, and which of them a debugger has paused."""
    submitted = {row.task: row.submitted_at for row in of_type(SubmissionTime, rows)}
    call_sites = {(row.owner, row.function): row.location for row in of_type(CallSite, rows)}
    paused = {task_id(*row.task): paused_text(row) for row in of_type(DebugSession, rows) if row.task}
    for task in tasks:
        if task["state"] == "RUNNING":
            task["waits_for"] = paused.get(task["task_id"], "")
        owner, seq = bytes.fromhex(task["task_id"][:32]), int(task["task_id"][32:], 16)
        if not task["submitted_s"]:
            task["submitted_s"] = submitted.get((owner, seq)) or None
        started = task["started_s"]
        if task["submitted_s"] is not None and started is not None:
            # The submission time is accurate only to 50 ms, so it could appear to be later than the start. Prevent
            # that.
            task["submitted_s"] = min(task["submitted_s"], started)
        task["made_at"] = task["made_at"] or call_sites.get((owner, task["function"]), "")


def paused_text(session: DebugSession) -> str:
    """Say that a task waits in the debugger."""
    return f"{session.function} is paused in the debugger at {session.location}: `zmesh debug` attaches to it"


def _position(task: TaskRow) -> tuple[int, float]:
    time = task["ended_s"] or task["started_s"] or task["submitted_s"] or 0
    return _RANKS[task["state"]], time if task["state"] == "RUNNING" else -time


def run_rows(row: WorkerRuns, names: Mapping[str, str]) -> list[TaskRow]:
    """Return the rows of one worker's runs, oldest first."""
    host = row.process.node.hex()
    tasks: list[TaskRow] = []
    for run in iter_runs(row.data):
        name = row.functions.get(run.function, "")
        error_text = row.errors.get(run.error_position, "") if run.outcome in (FAILED, DIED) else ""
        error_type, _, reason, arguments, traceback = error_parts(error_text)
        tasks.append(
            {
                "task_id": task_id(run.owner, run.seq),
                "attempt": run.attempt,
                "name": name,
                "function": name,
                "state": _STATE_OF[run.outcome],
                "node": host,
                "node_name": names.get(host, ""),
                "pid": row.process.pid,
                "job": row.process.job.hex(),
                "actor_id": "" if run.is_task else row.actor.hex(),
                "parent_id": "",
                "submitted_s": None,
                "started_s": run.started_at + row.clock,
                "ended_s": None if run.outcome == RUNS else run.ended_at + row.clock,
                "waits_for": "",
                "error_type": error_type,
                "reason": redact(reason),
                "error": redact(traceback),
                "arguments": arguments,
                "made_at": "",
                "count": run.calls,
            }
        )
    return tasks


def _pending_row(row: PendingTask, names: Mapping[str, str], workers: Mapping[bytes, ProcessIdentity]) -> TaskRow:
    """Return the row of a task that has no result yet.

    Args:
        workers: The known workers, by PeerID.
    """
    owner, seq = row.task
    is_running = row.state == "RUNNING"
    host = row.worker[:8].hex() if is_running else ""
    pid = workers[row.worker].pid if is_running and row.worker in workers else 0
    # A task that a worker submitted belongs to that worker's job. Otherwise the owner is a driver, whose PeerID is the
    # job's ID.
    job = workers[owner].job if owner in workers else owner
    return {
        "task_id": task_id(owner, seq),
        "attempt": row.attempt,
        "name": row.function,
        "function": row.function,
        "state": "QUEUED" if row.state == "SENT" else row.state,
        "node": host,
        "node_name": names.get(host, ""),
        "pid": pid,
        "job": job.hex(),
        "actor_id": row.actor.hex(),
        "parent_id": task_id(*row.parent) if row.parent else "",
        "submitted_s": None if is_running else row.since,
        "started_s": row.since if is_running else None,
        "ended_s": None,
        "waits_for": row.reason,
        "error_type": "",
        "reason": "",
        "error": "",
        "arguments": "",
        "made_at": row.call_site,
        "count": 1,
    }


def _failed_row(row: FailedTask) -> TaskRow:
    """Return the row of a task whose failure or cancellation no worker has recorded."""
    owner, seq = row.task
    return {
        "task_id": task_id(owner, seq),
        "attempt": row.attempt,
        "name": row.function,
        "function": row.function,
        "state": "FAILED" if row.error_type else "CANCELLED",
        "node": "",
        "node_name": "",
        "pid": 0,
        "job": row.job.hex(),
        "actor_id": "",
        "parent_id": "",
        "submitted_s": row.submitted_at,
        "started_s": None,
        "ended_s": row.ended_at,
        "waits_for": "",
        "error_type": row.error_type,
        "reason": redact(row.reason),
        "error": redact(row.error),
        "arguments": "",
        "made_at": row.call_site,
        "count": row.count,
    }


def dependents_of(task: str, rows: Sequence[Row]) -> list[NextRow]:
    """Return the tasks that have failed because of a task, as one row for each function."""
    groups: dict[str, NextRow] = {}
    for row in of_type(FailedTask, rows):
        if row.cause and task_id(*row.cause) == task:
            group = groups.setdefault(row.function, NextRow(function=row.function, count=0, task_id=task_id(*row.task)))
            group["count"] += row.count
    return list(groups.values())


def task_id(owner: bytes, seq: int) -> str:
    """Return the ID of a task as `ref.task_id()` does."""
    return (owner + seq.to_bytes(8, "big")).hex()
