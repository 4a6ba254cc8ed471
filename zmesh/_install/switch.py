"""Makes a verified environment the current one, and restarts the node in it, while the rest of its mesh runs.

It runs on the host, in that environment. The node has the same version of zmesh; otherwise see version_change.py.
"""

import json
import os
import sys
from pathlib import Path
from typing import Any

from zmesh import _system, lifecycle
from zmesh._install import nodes
from zmesh._install.nodes import Reply
from zmesh._runtime.host import rundir
from zmesh.exceptions import MeshError


def main(request: dict[str, Any]) -> None:
    """Switch the node request["name"] to this environment, with request["settings"] replacing its own."""

    def step(name: str, changes: dict[str, Any]) -> Reply:
        reply = _switch(name, changes)
        nodes.remove_unused()
        return reply

    nodes.serve(request, step)


def _switch(name: str, changes: dict[str, Any]) -> Reply:
    old, record = nodes.linked(), rundir.find(name)
    nodes.link(Path(sys.prefix).name)
    if record is None:
        return {}
    if nodes.python_of(record) == sys.executable:
        requested = json.loads(json.dumps(changes))
        differs = any(value not in (record["settings"].get(key), record.get(key)) for key, value in requested.items())
        return {"notes": ["its node keeps its options: stop it first to change them"] * differs}
    if not nodes.is_in_foreground(record):
        return _restart(name, record, changes, old)
    if nodes.is_unit(record):
        notes = [nodes.UNIT_OPTIONS_NOTE] * bool(changes)
        notes += _notes_on_jobs(record["pid"])
        if not (error := nodes.restart_unit(name)):
            return {"notes": notes, "restarted": True}
        nodes.link(old)
        return _failure(error, nodes.restart_unit(name))
    command = nodes.CURRENT.absolute() / "bin/zmesh"
    return {"error": f"its node runs with --foreground, so it was left running: restart it with {command}"}


def _restart(name: str, record: dict[str, Any], changes: dict[str, Any], old: str | None) -> Reply:
    """Restart a node in this environment. If that fails, go back to the environment `old`."""
    old_launch = nodes.launch_of(record)
    launch = nodes.in_this_environment(old_launch, changes)
    interrupted = _notes_on_jobs(record["pid"])
    try:
        members = lifecycle.status(name)["members"]  # those that it once joined may be gone
        stopped = lifecycle.stop(name)
    except MeshError as failure:
        nodes.link(old)
        return {"error": f"its node was not restarted: {failure}"}
    seeds = [row["address"] for row in members if row["state"] == "alive" and row["node"] != record["node"]]
    notes = [*[f"{stopped.lost} object(s) were lost"] * bool(stopped.lost), *stopped.notes, *interrupted]
    notes += nodes.notes_on_launch(old_launch, launch)
    if not (error := nodes.start(name, launch, seeds)):
        return {"notes": notes, "restarted": True}
    nodes.link(old)
    return {"notes": notes} | _failure(error, nodes.start(name, old_launch, seeds))


def _notes_on_jobs(node_pid: int) -> list[str]:
    """Name the jobs that run below a node."""
    jobs = set()
    for pid in nodes.other_pids():
        job, ancestor = _system.initial_environment(pid).get(b"ZMESH_JOB"), pid
        while job and ancestor > 1:
            if (ancestor := _system.parent_of(ancestor)) == node_pid:
                jobs.add(os.fsdecode(job))
    return [f"the restart has stopped job {job}; unless it has --restarts, submit it again" for job in sorted(jobs)]


def _failure(new_error: str, old_error: str) -> Reply:
    outcome = f"Nor did the old one: {old_error}" if old_error else "The old one is running again."
    return {"error": f"the new node did not start: {new_error}\n{outcome}", "is_down": bool(old_error)}
