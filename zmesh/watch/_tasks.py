"""Merges the runs recorded by workers with the pending tasks reported by owners, into one row per task attempt."""

from collections.abc import Mapping, Sequence
from typing import Any

from zmesh._base.urls import redact
from zmesh._wire.runs import CANCELLED, DIED, FAILED, FINISHED, RUN, RUNS, error_parts
from zmesh.watch.schema import State, TaskRow

STATES = ("WAITING", "QUEUED", "RUNNING", "FINISHED", "FAILED", "CANCELLED")
_STATE_OF: dict[int, State] = {
    FINISHED: "FINISHED",
    FAILED: "FAILED",
    DIED: "FAILED",
    CANCELLED: "CANCELLED",
    RUNS: "RUNNING",
}
_RANKS = {"FAILED": 0, "RUNNING": 1, "QUEUED": 1, "WAITING": 1, "FINISHED": 2, "CANCELLED": 2}


def task_rows(rows: Sequence[Any], names: Mapping[str, str]) -> list[TaskRow]:
    """Return one row per task attempt: failed ones first, then running and waiting ones, then the most recent.

    Args:
        rows: Rows of the kinds runs, task, origin and call, as defined in _core/monitoring/rows.py.
        names: {NodeID: name}.
    """
    kinds: dict[str, list[Any]] = {"runs": [], "task": [], "origin": [], "call": []}
    for row in rows:
        if row[0] in kinds:
            kinds[row[0]].append(row)
    submitted = {(row[1][0], row[1][1]): row[2] for row in kinds["origin"]}
    called = {(row[1], row[2]): row[3] for row in kinds["call"]}
    workers = {row[1][2]: row[1] for row in rows if row[0] in ("runs", "worker")}
    found = [one for row in kinds["runs"] for one in run_rows(row, names)]
    by_attempt = {(one["task_id"], one["attempt"]): one for one in found}
    for row in sorted(kinds["task"], key=lambda row: row[4] != "RUNNING"):  # the actor's own report takes precedence
        one = _open_row(row, names, workers)
        known = by_attempt.get((one["task_id"], one["attempt"]))
        if known is None:
            found.append(one)
            by_attempt[one["task_id"], one["attempt"]] = one
        else:  # it was sent, and a worker has it by now
            known["submitted_s"], known["made_at"] = one["submitted_s"], one["made_at"]
            known["parent_id"], known["actor_id"] = one["parent_id"], known["actor_id"] or one["actor_id"]
    found += [_failed_row(row) for row in rows if row[0] == "failed" and (task_id(*row[1]), row[2]) not in by_attempt]
    for one in found:
        owner, seq = bytes.fromhex(one["task_id"][:32]), int(one["task_id"][32:], 16)
        if not one["submitted_s"]:
            one["submitted_s"] = submitted.get((owner, seq)) or None
        started = one["started_s"]
        if one["submitted_s"] is not None and started is not None:
            one["submitted_s"] = min(one["submitted_s"], started)  # known to within 50 ms
        one["made_at"] = one["made_at"] or called.get((owner, one["function"]), "")
    found.sort(key=lambda one: (_RANKS[one["state"]], -(one["ended_s"] or one["started_s"] or one["submitted_s"] or 0)))
    return found


def run_rows(row: Any, names: Mapping[str, str]) -> list[TaskRow]:
    """Return the rows of one worker's runs, oldest first."""
    _, (node, pid, _, job), actor, clock, functions, data, texts = row
    host = node.hex()
    found: list[TaskRow] = []
    for owner, seq, started, ended, _, count, text, function, attempt, outcome, _, _ in RUN.iter_unpack(data):
        name = functions.get(function, "")
        error_text = texts.get(text, "") if outcome == FAILED else texts.get(0, "") if outcome == DIED else ""
        kind, _, given, traceback = error_parts(error_text)
        found.append(
            {
                "task_id": task_id(owner, seq),
                "attempt": attempt,
                "name": name,
                "function": name,
                "state": _STATE_OF[outcome],
                "node": host,
                "node_name": names.get(host, ""),
                "pid": pid,
                "job": job.hex(),
                "actor_id": actor.hex(),
                "parent_id": "",
                "submitted_s": None,
                "started_s": started + clock,
                "ended_s": None if outcome == RUNS else ended + clock,
                "waits_for": "",
                "error_type": kind,
                "error": redact(traceback),
                "arguments": given,
                "made_at": "",
                "count": count,
            }
        )
    return found


def _open_row(row: Any, names: Mapping[str, str], workers: Mapping[bytes, Any]) -> TaskRow:
    """Return the row of a task that has no result yet.

    Args:
        workers: {PeerID: (node, pid, itself, job)}, as far as known.
    """
    _, (owner, seq), attempt, name, state, since, why, parent, actor, made_at, worker = row
    runs = state == "RUNNING"
    host, pid = worker[:8].hex() if runs else "", workers[worker][1] if runs and worker in workers else 0
    job = workers[owner][3] if owner in workers else owner  # a program is its own job
    return {
        "task_id": task_id(owner, seq),
        "attempt": attempt,
        "name": name,
        "function": name,
        "state": "QUEUED" if state == "SENT" else state,
        "node": host,
        "node_name": names.get(host, ""),
        "pid": pid,
        "job": job.hex(),
        "actor_id": actor.hex(),
        "parent_id": task_id(*parent) if parent else "",
        "submitted_s": None if runs else since,
        "started_s": since if runs else None,
        "ended_s": None,
        "waits_for": why,
        "error_type": "",
        "error": "",
        "arguments": "",
        "made_at": made_at,
        "count": 1,
    }


def _failed_row(row: Any) -> TaskRow:
    """Return the row of a task that failed without a run."""
    _, (owner, seq), attempt, name, kind, text, line, submitted, ended = row
    return {
        "task_id": task_id(owner, seq),
        "attempt": attempt,
        "name": name,
        "function": name,
        "state": "FAILED",
        "node": "",
        "node_name": "",
        "pid": 0,
        "job": owner.hex(),
        "actor_id": "",
        "parent_id": "",
        "submitted_s": submitted,
        "started_s": None,
        "ended_s": ended,
        "waits_for": "",
        "error_type": kind,
        "error": redact(text),
        "arguments": "",
        "made_at": line,
        "count": 1,
    }


def task_id(owner: bytes, seq: int) -> str:
    """Return the ID of a task as `ref.task_id()` does."""
    return (owner + seq.to_bytes(8, "big")).hex()
