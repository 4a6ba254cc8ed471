"""Lists what would stop with a mesh. This source runs in the old node's interpreter, so it uses only the public API."""

import json
import sys
from collections.abc import Iterator
from typing import Any

import zmesh
from zmesh import lifecycle, pools
from zmesh.watch.watch import Watch

TIMEOUT_S = 10.0
QUERIES_MAX = 4  # each waits 1.5 s for a busy process
SERVE = "Serve"  # among a node's services
_SERVICES_OF_0_5_0 = {"serve": [SERVE], "_zmesh": []}  # it lists them among the detached actors, in these namespaces


def survey(name: str) -> dict[str, Any]:
    """Return the "work" in a node's mesh, as lines, and its live "members", as {node ID: host name}."""
    replies = [(member, status) for member, status in lifecycle.ask_all(name, TIMEOUT_S) if member["total"]]
    members = {member["node"]: member["host"] for member, _ in replies if member["state"] not in ("dead", "left")}
    zmesh.init(name, log_to_driver=False)
    work = [*_programs_and_jobs()]
    for member, status in replies:
        if status is not None:
            work += _detached(status)
        elif member["node"] in members:
            work.append(f"whatever runs on {member['host']}, which does not respond")
    if any(SERVE in _services(status) for _, status in replies if status):
        work += [f"application {application}" for application in zmesh.serve.status().applications]
    for pool in pools.list_pools(name):
        work.append(f"autoscaling pool {pool['name']}, whose hosts nobody would stop: run `zmesh pool remove` first")
    return {"work": sorted(set(work)), "members": members}


def _programs_and_jobs() -> Iterator[str]:
    own_id = zmesh.get_runtime_context().get_job_id()
    replies = [Watch().jobs()]
    while (silent := set.intersection(*({*reply["silent"]} for reply in replies))) and len(replies) < QUERIES_MAX:
        replies.append(Watch().jobs())
    yield from (f"whatever runs in a process that does not respond: {text}" for text in silent)
    for row in (row for reply in replies for row in reply["rows"]):
        if row["state"] in ("PENDING", "RUNNING") and row["id"] != own_id:
            is_program = row["node"] and row["id"].startswith(row["node"])  # a process's ID begins with its node's
            yield f"program {row['command']}" if is_program else f"job {row['id']}: {row['command']}"


def _services(status: dict[str, Any]) -> list[str]:
    older = [service for actor in status["detached"] for service in _SERVICES_OF_0_5_0.get(actor["namespace"], ())]
    return list(status.get("services", older))


def _detached(status: dict[str, Any]) -> Iterator[str]:
    for actor in status["detached"]:
        if actor["state"] != "dead" and actor["namespace"] not in _SERVICES_OF_0_5_0:
            yield f"detached actor {actor['name'] or actor['actor_id']} ({actor['class_name']})"
    yield from (service for service in _services(status) if service != SERVE)
    for group in status["placement_groups"].values():
        if group["state"] != "REMOVED":
            yield f"placement group {group['name'] or group['placement_group_id']}"
    for client in status["offline"]:
        yield f"program {client['program']} on {client['host']}, which is offline"


if __name__ == "__main__":
    _, node_name, node_version = sys.argv
    if node_version != zmesh.__version__:
        sys.exit(f"zmesh {zmesh.__version__} has already replaced its installation in {sys.prefix}")
    print(json.dumps(survey(node_name)))
