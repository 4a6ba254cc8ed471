"""Converts monitoring replies to the public dicts for workers, actors, jobs, pools, hosts and debuggers."""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from zmesh._base.urls import redact
from zmesh._wire.rows import (
    ActorInfo,
    ActorReport,
    DebugSession,
    DriverInfo,
    HostInfo,
    PendingTask,
    ProcessIdentity,
    Row,
    WorkerInfo,
    of_type,
)
from zmesh.watch._tasks import task_id
from zmesh.watch.schema import ActorRow, HostRow, JobRow, PoolRow, WorkerRow

_LAST_WORDS = {"left": "it was stopped", "dead": "it stopped responding"}


def worker_rows(rows: Sequence[Row], names: Mapping[str, str]) -> list[WorkerRow]:
    """Return the workers, except zmesh's own actors. The one whose task has run longest is first, idle ones last."""
    paused = {row.process.peer for row in of_type(DebugSession, rows)}
    workers: list[WorkerRow] = [
        {
            "node": row.process.node.hex(),
            "node_name": names.get(row.process.node.hex(), ""),
            "pid": row.process.pid,
            "state": "paused" if row.process.peer in paused else row.state,
            "function": row.function,
            "task_id": task_id(*row.task) if row.task else "",
            "actor_id": row.actor.hex(),
            "since_s": row.since or None,
            "memory": row.private_bytes,
            "job": row.process.job.hex() if any(row.process.job) else "",
        }
        for row in of_type(WorkerInfo, rows)
        if not row.is_internal
    ]
    return sorted(workers, key=lambda worker: (not worker["task_id"], worker["since_s"] or 0.0))


def actor_rows(rows: Sequence[Row], names: Mapping[str, str]) -> list[ActorRow]:
    """Return the actors. Actors that are not alive come first, followed by the actors with the most pending calls."""
    workers = {row.process.peer: row.process for row in of_type(WorkerInfo, rows)}
    oldest_by_worker: dict[bytes, PendingTask] = {}
    for task in of_type(PendingTask, rows):
        oldest = oldest_by_worker.get(task.worker, task)
        if task.state == "RUNNING" and task.since <= oldest.since:
            oldest_by_worker[task.worker] = task
    actors: list[ActorRow] = []
    for row in of_type(ActorInfo, rows):
        # If no node has reported the actor's worker, derive its identity from IDs. A worker's ID begins with its node's
        # ID, and an actor's ID begins with its owner's ID, which stands in for the job's.
        process = workers.get(row.worker, ProcessIdentity(row.worker[:8], pid=0, peer=b"", job=row.actor[:16]))
        call = oldest_by_worker.get(row.worker)
        actors.append(
            {
                "actor_id": row.actor.hex(),
                "class_name": row.class_name,
                "name": row.name,
                "namespace": row.namespace,
                "state": row.state,
                "node": process.node.hex(),
                "node_name": names.get(process.node.hex(), ""),
                "pid": process.pid,
                "job": process.job.hex(),
                "restarts": row.restarts,
                "calls": row.pending_calls,
                "runs": call.function if call else "",
                "since_s": call.since if call else None,
                "why": redact(row.death_cause),
            }
        )
    return sorted(actors, key=lambda actor: (actor["state"] == "ALIVE", -actor["calls"]))


def job_rows(rows: Sequence[Row], names: Mapping[str, str]) -> list[JobRow]:
    """Return the connected drivers and the submitted jobs, newest first."""
    listed: list[JobRow] = []
    jobs: dict[str, dict[str, Any]] = {}  # the most up-to-date record of each job among all hosts
    for report in of_type(ActorReport, rows):
        if report.topic == "job":
            job = json.loads(report.json)
            if job["id"] not in jobs or jobs[job["id"]]["rank"] < job["rank"]:
                jobs[job["id"]] = job
    drivers = of_type(DriverInfo, rows)
    programs = {driver.submitted_job: driver.process.peer.hex() for driver in drivers}
    for job in jobs.values():
        del job["rank"]
        job["program"] = programs.get(job["id"], "")
        times = {key: job[key] or None for key in ("started_s", "ended_s")}
        listed.append({**job, **times, "node_name": names.get(job["node"], "")})  # type: ignore[typeddict-item]
    for driver in [driver for driver in drivers if driver.submitted_job not in jobs]:
        command = redact(driver.command)
        words = command.split()
        script = next((word for word in words[1:] if not word.startswith("-")), "")
        listed.append(
            {
                "id": driver.process.peer.hex(),
                "name": script.rpartition("/")[2] or f"pid {driver.process.pid}",
                "command": command,
                "state": "RUNNING",
                "node": driver.process.node.hex(),
                "node_name": names.get(driver.process.node.hex(), driver.host),
                "attempt": 0,
                "submitted_s": driver.started_at,
                "started_s": driver.started_at,
                "ended_s": None,
                "exit_code": None,
                "why": "",
                "tail": "",
                "program": driver.process.peer.hex(),
            }
        )
    return sorted(listed, key=lambda row: -(row["submitted_s"] or 0.0))


def pool_row(pool: dict[str, Any]) -> PoolRow:
    """Summarize a pool from `zmesh.pools.list_pools`."""
    hosts = sorted(pool["members"], key=lambda host: host["since_s"])
    states = dict(Counter(host["state"] for host in hosts))
    error = next((" ".join(host["said"].split()) for host in reversed(hosts) if host["said"]), "")
    return {
        "name": pool["name"],
        "min": pool["min"],
        "max": pool["max"],
        "states": states,
        "said": redact(error),
        "why": redact(pool["why"]),
    }


def host_rows(rows: Sequence[Row], members: Sequence[dict[str, Any]], now: float) -> list[HostRow]:
    """Return one row per member, live members first."""
    reports = {row.node.hex(): row.stats for row in of_type(HostInfo, rows)}
    names = {member["node"]: member["name"] for member in members}
    workers = worker_rows(rows, names)
    hosts: list[HostRow] = []
    for member in members:
        node, stats = member["node"], reports.get(member["node"], {})
        total, free = member["total"].get("CPU", 0.0), member["available"].get("CPU", 0.0)
        used, capacity = (member["store"] or [0, 0])[:2]
        history = {"step_s": stats.get("step_s", 1.0), **stats.get("history", {})}
        hosts.append(
            {
                "node": node,
                "name": member["name"],
                "instance": member.get("instance", member["name"]),
                "state": member["state"],
                "address": member["address"],
                "labels": dict(member["labels"]),
                "link": member["link"],
                "since_s": stats.get("since"),
                "idle_s": None if stats.get("idle") is None else max(0.0, now - stats["idle"]),
                "problem": member.get("problem", ""),
                "last_words": "" if stats else _LAST_WORDS.get(member["state"], "it did not respond"),
                "cpus": total,
                "cpus_busy": max(0.0, total - free) if stats else 0.0,
                "memory": stats.get("memory", 0),
                "memory_used": round(stats["memory"] * stats["now"]["memory"]) if stats else 0,
                "store": capacity,
                "store_used": used,
                "spilled": stats.get("spilled", 0),
                "history": history,
                "deaths": dict(stats.get("deaths", {})),
                "workers": [worker for worker in workers if worker["node"] == node],
            }
        )
    return sorted(hosts, key=lambda host: (host["state"] != "alive", host["name"]))


def debug_row(row: DebugSession, names: Mapping[str, str]) -> dict[str, Any]:
    """Describe a task that is paused in a debugger."""
    node, pid, peer, job = row.process
    return {
        "function": row.function,
        "where": row.location,
        "since_s": row.since,
        "node": node.hex(),
        "node_name": names.get(node.hex(), ""),
        "pid": pid,
        "job": job.hex(),
        "worker": peer.hex(),
        "number": row.number,
        "state": row.state,
        "output": row.output,
        "seen": row.output_end,
    }
