"""The steps that a host takes when its node changes to this version of zmesh. together.py directs them.

It runs on the host, in the new environment. Between `stop` and `start`, the file STOPPED records how the node ran, so
that a repeated command completes an upgrade that was interrupted.
"""

import functools
import inspect
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from zmesh import lifecycle
from zmesh._install import nodes, running_work
from zmesh._install.nodes import Launch, Reply
from zmesh._runtime.host import machine, rundir
from zmesh.exceptions import MeshError

STOPPED = Path("stopped.json")
SURVEY_TIMEOUT_S = 120.0


def main(request: dict[str, Any]) -> None:
    """Take the step request["step"], with the keyword arguments request["arguments"]."""
    steps: dict[str, Any] = {"examine": _examine, "survey": _survey, "stop": _stop, "start": _start}
    nodes.serve(request, functools.partial(steps[request["step"]], **request["arguments"]))


def _examine(name: str, changes: dict[str, Any]) -> Reply:
    """Return the fields of a `together.Node`."""
    record = rundir.find(name)
    if record is None:
        if not STOPPED.exists():
            return {}
        stopped = json.loads(STOPPED.read_text())
        return {key: stopped[key] for key in ("version", "address", "is_unit")}
    STOPPED.unlink(missing_ok=True)  # someone has started the node since
    is_unit = nodes.is_unit(record)
    found = {"version": record["version"], "node_id": record["node"], "address": _address_of(record)}
    return found | {"is_unit": is_unit, "is_supervised": nodes.is_in_foreground(record) and not is_unit}


def _address_of(record: dict[str, Any]) -> str:
    return machine.format_address(record["host"], record["port"])


def _survey(name: str, changes: dict[str, Any]) -> Reply:
    """Return what `running_work.survey` finds, or the "problem". Only the node's own version can ask its mesh."""
    record = rundir.find(name)
    if record is None:
        return {"work": [], "members": {}}
    launch = nodes.launch_of(record)
    command = [launch.python, "-P", "-c", inspect.getsource(running_work), name, record["version"]]
    try:
        with tempfile.TemporaryDirectory() as empty:  # a program's files are sent to other hosts
            done = subprocess.run(
                command, cwd=empty, env=launch.variables, capture_output=True, timeout=SURVEY_TIMEOUT_S, check=False
            )
    except (OSError, subprocess.TimeoutExpired) as error:
        return {"problem": f"{type(error).__name__} in {launch.python}"}
    if done.returncode:
        return {"problem": done.stderr.decode(errors="replace").strip().rpartition("\n")[2]}
    reply: Reply = json.loads(done.stdout.splitlines()[-1])
    return reply


def _stop(name: str, changes: dict[str, Any]) -> Reply:
    record = rundir.find(name)
    if record is None:
        return {"error": "its node has exited meanwhile"}
    is_unit = nodes.is_unit(record)
    stopped = {"version": record["version"], "address": _address_of(record), "is_unit": is_unit, "link": nodes.linked()}
    draft = STOPPED.with_suffix(".new")
    with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w") as file:  # variables may be secret
        json.dump(stopped | {"launch": nodes.launch_of(record)}, file)
    draft.rename(STOPPED)
    try:
        nodes.systemctl("stop") if is_unit else lifecycle.stop(name)
    except MeshError as error:
        return {"error": f"its node was not stopped: {error}"}
    return {"error": "its node did not stop"} if rundir.find(name) else {}


def _start(name: str, changes: dict[str, Any], *, seeds: list[str], is_old: bool) -> Reply:
    """Start the stopped node in this environment, or as it was if `is_old` is set. Return its "address"."""
    stopped = json.loads(STOPPED.read_text())
    old = Launch(*stopped["launch"])
    launch = old if is_old else nodes.in_this_environment(old, changes)
    nodes.link(stopped["link"] if is_old else Path(sys.prefix).name)
    if stopped["is_unit"]:
        notes = [nodes.UNIT_OPTIONS_NOTE] * bool(changes)
        if error := nodes.restart_unit(name):
            nodes.systemctl("stop")
    else:
        notes, error = nodes.notes_on_launch(old, launch), nodes.start(name, launch, seeds)
    record = rundir.find(name)
    if error or record is None:
        nodes.link(stopped["link"])
        return {"error": f"the {'old' if is_old else 'new'} node did not start: {error or 'it has exited'}"}
    STOPPED.unlink()
    nodes.remove_unused()
    return {"notes": [] if is_old else notes, "address": _address_of(record)}
