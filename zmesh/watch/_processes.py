"""Converts the raw rows from nodes and owners to rows about workers, actors, jobs, pools, hosts and debuggers."""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from zmesh._base.urls import redact
from zmesh.watch._tasks import task_id
from zmesh.watch.schema import ActorRow, HostRow, JobRow, PoolRow, WorkerRow


def worker_rows(rows: Sequence[Any], names: Mapping[str, str]) -> list[WorkerRow]:
    """Return the workers: busy ones first, longest-running first."""
    found: list[WorkerRow] = []
    for row in rows:
        if row[0] == "worker":
            _, (node, pid, _, job), state, function, task, since, memory = row
            found.append(
                {
                    "node": node.hex(),
                    "node_name": names.get(node.hex(), ""),
                    "pid": pid,
                    "state": state,
                    "function": function,
                    "task_id": task_id(*task) if task else "",
                    "since_s": since or None,
                    "memory": memory,
                    "job": job.hex() if any(job) else "",
                }
            )
    return sorted(found, key=lambda one: (not one["task_id"], one["since_s"] or 0.0))


def actor_rows(rows: Sequence[Any], names: Mapping[str, str]) -> list[ActorRow]:
    """Return the actors: those that are not alive first, then by number of pending calls."""
    workers = {row[1][2]: row[1] for row in rows if row[0] == "worker"}
    running: dict[bytes, Any] = {}  # {worker: the call that it runs longest}
    for row in rows:
        if row[0] == "task" and row[4] == "RUNNING" and row[5] <= running.get(row[10], row)[5]:
            running[row[10]] = row
    found: list[ActorRow] = []
    for row in rows:
        if row[0] == "actor":
            _, oid, class_name, name, state, worker, restarts, calls, why = row
            node, pid, _, job = workers.get(worker, (worker[:8], 0, b"", oid[:16]))
            call = running.get(worker)
            found.append(
                {
                    "actor_id": oid.hex(),
                    "class_name": class_name,
                    "name": name,
                    "state": state,
                    "node": node.hex(),
                    "node_name": names.get(node.hex(), ""),
                    "pid": pid,
                    "job": job.hex(),
                    "restarts": restarts,
                    "calls": calls,
                    "runs": call[3] if call else "",
                    "since_s": call[5] if call else None,
                    "why": redact(why),
                }
            )
    return sorted(found, key=lambda one: (one["state"] == "ALIVE", -one["calls"]))


def job_rows(rows: Sequence[Any], names: Mapping[str, str]) -> list[JobRow]:
    """Return the connected programs and the jobs, newest first."""
    found: list[JobRow] = []
    jobs: dict[str, dict[str, Any]] = {}  # the most up-to-date record of each job among all hosts
    for row in rows:
        if row[:2] == ["told", "job"]:
            job = json.loads(row[2])
            if job["id"] not in jobs or jobs[job["id"]]["rank"] < job["rank"]:
                jobs[job["id"]] = job
    for job in jobs.values():
        del job["rank"]
        job |= {key: redact(job[key]) for key in ("name", "command", "why", "tail")}  # zmesh 0.2 does not
        times = {key: job[key] or None for key in ("started_s", "ended_s")}
        found.append({**job, **times, "node_name": names.get(job["node"], "")})  # type: ignore[typeddict-item]
    for row in rows:
        if row[0] == "job":
            _, (node, pid, peer, _), command, since = row
            command = redact(command)
            words = command.split()
            script = next((word for word in words[1:] if not word.startswith("-")), "")
            found.append(
                {
                    "id": peer.hex(),
                    "name": script.rpartition("/")[2] or f"pid {pid}",
                    "command": command,
                    "state": "RUNNING",
                    "node": node.hex(),
                    "node_name": names.get(node.hex(), ""),
                    "attempt": 0,
                    "submitted_s": since,
                    "started_s": since,
                    "ended_s": None,
                    "exit_code": None,
                    "why": "",
                    "tail": "",
                }
            )
    return sorted(found, key=lambda one: -(one["submitted_s"] or 0.0))


def pool_row(pool: dict[str, Any]) -> PoolRow:
    """Summarize a pool from `zmesh.pools.list_pools`."""
    hosts = sorted(pool["members"], key=lambda host: host["since_s"])
    states = dict(Counter(host["state"] for host in hosts))
    said = next((" ".join(host["said"].split()) for host in reversed(hosts) if host["said"]), "")
    return {
        "name": pool["name"],
        "min": pool["min"],
        "max": pool["max"],
        "states": states,
        "said": redact(said),
        "why": redact(pool["why"]),
    }


def host_rows(rows: Sequence[Any], members: Sequence[dict[str, Any]], now: float) -> list[HostRow]:
    """Return one row per member, live members first."""
    reports = {row[1].hex(): row[2] for row in rows if row[0] == "host"}
    names = {one["node"]: one["name"] for one in members}
    workers = worker_rows(rows, names)
    found: list[HostRow] = []
    for member in members:
        node, host = member["node"], reports.get(member["node"], {})
        total, free = member["total"].get("CPU", 0.0), member["available"].get("CPU", 0.0)
        used, capacity = (member["store"] or [0, 0])[:2]
        history = {"step_s": host.get("step_s", 1.0), **host.get("history", {})}
        found.append(
            {
                "node": node,
                "name": member["name"],
                "state": member["state"],
                "address": member["address"],
                "labels": dict(member["labels"]),
                "link": member["link"],
                "since_s": host.get("since"),
                "idle_s": None if host.get("idle") is None else max(0.0, now - host["idle"]),
                "problem": member.get("problem", ""),
                "last_words": "" if host else f"it is {member['state']}, or did not respond",
                "cpus": total,
                "cpus_busy": max(0.0, total - free) if host else 0.0,
                "memory": host.get("memory", 0),
                "memory_used": round(host["memory"] * host["now"]["memory"]) if host else 0,
                "store": capacity,
                "store_used": used,
                "spilled": host.get("spilled", 0),
                "history": history,
                "deaths": dict(host.get("deaths", {})),
                "workers": [one for one in workers if one["node"] == node],
            }
        )
    return sorted(found, key=lambda one: (one["state"] != "alive", one["name"]))


def debug_row(row: Any, names: Mapping[str, str]) -> dict[str, Any]:
    """Describe a task that is paused in a debugger."""
    _, (node, pid, peer, job), number, function, where, since, state, output, end = row
    return {
        "function": function,
        "where": where,
        "since_s": since,
        "node": node.hex(),
        "node_name": names.get(node.hex(), ""),
        "pid": pid,
        "job": job.hex(),
        "worker": peer.hex(),
        "number": number,
        "state": state,
        "output": output,
        "seen": end,
    }
