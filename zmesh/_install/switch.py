"""Makes a verified environment the current one, and restarts the node in it. It runs on the host, in that environment.

The working directory is the node's directory. The reply is a line of JSON, written only at the end, so that a broken
connection cannot interrupt a restart.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from zmesh import _system, keys, lifecycle
from zmesh._install.build import ARCHIVES, READY_FILE, locked
from zmesh._runtime.host import processes, rundir
from zmesh.exceptions import MeshError

UNIT = "zmesh.service"
UNIT_START_TIMEOUT_S = 60.0
SEEDS_MAX = 8
_CURRENT = Path("current")
_COMMAND_BYTES_MAX = 8192
_PYTHON_VARIABLES = ("PYTHONHOME", "PYTHONPATH", "VIRTUAL_ENV", "CONDA_PREFIX")
# The old node may be of an earlier release, so this uses only the public API.
_START = """
import json, sys
from zmesh import exceptions, lifecycle
try:
    lifecycle.start(*json.load(sys.stdin))
except exceptions.MeshError as error:
    sys.exit(str(error))
"""


def main(request: dict[str, Any]) -> None:
    """Switch the node request["name"] to this environment, with request["settings"] replacing its own."""
    signal.signal(signal.SIGHUP, lambda number, frame: None)
    with locked():
        if not Path(sys.prefix, READY_FILE).exists():
            sys.exit("another installation has replaced this one")
        with contextlib.chdir(Path.home()):  # where `up --hosts` starts a node
            settings = processes.resolved(request["settings"])
        try:
            keys.import_text(request["key"], settings.get("key_file"))  # this refuses a host of another mesh
        except MeshError as error:
            reply: dict[str, Any] = {"error": str(error)}
        else:
            reply = _switch(request["name"], settings)
        _remove_unused()
    print(json.dumps(reply))


def _switch(name: str, changes: dict[str, Any]) -> dict[str, Any]:
    old = os.readlink(_CURRENT) if _CURRENT.is_symlink() else None
    record = rundir.find(name)
    _link(Path(sys.prefix).name)
    if record is None:
        return {}
    if _python_of(record) == sys.executable:
        requested = json.loads(json.dumps(changes))
        differs = any(value not in (record["settings"].get(key), record.get(key)) for key, value in requested.items())
        return {"notes": ["its node keeps its options: stop it first to change them"] * differs}
    parent = _system.parent_of(record["pid"])
    parent_command = _system.command_of(parent, _COMMAND_BYTES_MAX)
    if "--foreground" not in parent_command:
        return _restart(name, record, changes, old)
    if "/current/bin/zmesh" in parent_command and _systemctl("show", "--property=MainPID", "--value") == str(parent):
        notes = [f"its node takes its options from {UNIT}, not from this command"] * bool(changes)
        notes += _notes_on_jobs(record["pid"])
        if not (error := _restart_unit(name, record)):
            return {"notes": notes, "restarted": True}
        _link(old)
        return _failure(error, _restart_unit(name, record))
    # Whatever supervises this node would start it again with its own command, or take its exit for the end of a job.
    command = _CURRENT.absolute() / "bin/zmesh"
    return {"error": f"its node runs with --foreground, so it was left running: restart it with {command}"}


def _restart(name: str, record: dict[str, Any], changes: dict[str, Any], old: str | None) -> dict[str, Any]:
    """Restart a node in this environment. If that fails, go back to the environment `old`."""
    old_python = _python_of(record)
    inherited = _system.initial_environment(record["pid"])
    old_variables = {os.fsdecode(key): os.fsdecode(value) for key, value in inherited.items() if key} or dict(
        os.environ
    )
    # Variables such as CUDA_VISIBLE_DEVICES are kept, but not those that select the old Python environment.
    variables = {key: value for key, value in old_variables.items() if key not in _PYTHON_VARIABLES}
    if old_prefix := old_variables.get("CONDA_PREFIX"):  # its activation has set variables that lead into it
        variables = _without_prefix(variables, old_prefix)
    variables |= {key: os.environ[key] for key in _PYTHON_VARIABLES if key in os.environ}
    path = [*os.environ["PATH"].split(":"), *old_variables.get("PATH", "").split(":")]
    variables["PATH"] = ":".join(dict.fromkeys(filter(None, path)))
    interrupted = _notes_on_jobs(record["pid"])
    try:
        settings = _settings_of(name, record)
        stopped = lifecycle.stop(name)
    except MeshError as failure:
        _link(old)
        return {"error": f"its node was not restarted: {failure}"}
    notes = [*[f"{stopped.lost} object(s) were lost"] * bool(stopped.lost), *stopped.notes, *interrupted]
    if old_variables.get("PYTHONPATH") and "PYTHONPATH" not in variables:
        notes.append(f"the new node does not get the old one's PYTHONPATH, {old_variables['PYTHONPATH']}")
    if not (error := _start(sys.executable, name, settings | changes, variables)):
        return {"notes": notes, "restarted": True}
    _link(old)
    return {"notes": notes} | _failure(error, _start(old_python, name, settings, old_variables))


def _notes_on_jobs(node_pid: int) -> list[str]:
    """Name the jobs that run below a node, which may be of any release."""
    jobs = set()
    for pid in _other_pids():
        job, ancestor = _system.initial_environment(pid).get(b"ZMESH_JOB"), pid
        while job and ancestor > 1:
            if (ancestor := _system.parent_of(ancestor)) == node_pid:
                jobs.add(os.fsdecode(job))
    return [f"the restart has stopped job {job}; unless it has --restarts, submit it again" for job in sorted(jobs)]


def _without_prefix(variables: dict[str, str], prefix: str) -> dict[str, str]:
    """Drop the variables that lead into a directory. A list of paths keeps its other entries."""
    kept = {}
    for key, value in variables.items():
        entries = value.split(":") if key.endswith(("PATH", "_DIRS", "_PRELOAD")) else [value]
        others = [entry for entry in entries if f"{prefix}/" not in entry]
        if others == entries or any(others):
            kept[key] = ":".join(others)
    return kept


def _failure(new_error: str, old_error: str) -> dict[str, Any]:
    outcome = f"Nor did the old one: {old_error}" if old_error else "The old one is running again."
    return {"error": f"the new node did not start: {new_error}\n{outcome}", "is_down": bool(old_error)}


def _link(environment: str | None) -> None:
    """Point `current` at an environment atomically, or remove it."""
    if environment is None:
        _CURRENT.unlink()
        return
    link = Path("current.new")
    link.unlink(missing_ok=True)
    link.symlink_to(environment)
    link.rename(_CURRENT)


def _python_of(record: dict[str, Any]) -> str:
    return _system.command_of(record["pid"], _COMMAND_BYTES_MAX).partition(" -P -c ")[0]


def _settings_of(name: str, record: dict[str, Any]) -> dict[str, Any]:
    """Return the settings with which a node starts again at the same address and in the same mesh."""
    settings: dict[str, Any] = dict(record.get("settings", {}))
    if not settings.get("advertise"):
        settings["port"] = record["port"]
        if settings.get("host", "auto") == "auto":
            settings["host"] = record["host"]
    members = lifecycle.status(name)["members"]  # those that it once joined may be gone
    others = [row["address"] for row in members if row["state"] == "alive" and row["node"] != record["node"]]
    return settings | {"join": [lifecycle.parse_address(address) for address in others[:SEEDS_MAX]]}


def _start(python: str, name: str, settings: dict[str, Any], variables: dict[str, str]) -> str:
    """Start a node with an interpreter. Return the error, or ""."""
    command, arguments = [python, "-P", "-c", _START], json.dumps([name, settings])
    try:
        process = subprocess.run(command, input=arguments, env=variables, capture_output=True, text=True, check=False)
    except OSError as error:
        return str(error)
    return process.stderr.strip() or f"exit code {process.returncode}" if process.returncode else ""


def _restart_unit(name: str, old: dict[str, Any]) -> str:
    """Have systemd restart the node, and wait until it responds. Return the error, or ""."""
    _systemctl("restart")
    deadline = time.monotonic() + UNIT_START_TIMEOUT_S
    while time.monotonic() < deadline and _systemctl("is-active") == "active":
        record = rundir.find(name)
        if record is not None and record["node"] != old["node"]:
            with contextlib.suppress(MeshError):
                members = lifecycle.status(name)["members"]
                if len(members) > 1 or not record["settings"].get("join") or record.get("warning"):
                    return ""
        time.sleep(0.2)
    return f"see `journalctl --user -u {UNIT}` on that host"


def _systemctl(*arguments: str) -> str:
    command = ["systemctl", "--user", *arguments, UNIT]
    try:
        return subprocess.run(command, capture_output=True, text=True, errors="replace", check=False).stdout.strip()
    except FileNotFoundError:
        return ""


def _other_commands() -> list[str]:
    return [_system.command_of(pid, _COMMAND_BYTES_MAX) for pid in _other_pids()]


def _other_pids() -> list[int]:
    """Return all other processes, or none if this host lacks `ps`."""
    try:
        pids = subprocess.run(["ps", "-A", "-o", "pid="], capture_output=True, check=False).stdout.split()
    except FileNotFoundError:
        return []
    return [pid for pid in map(int, pids) if pid != os.getpid()]


def _remove_unused() -> None:
    """Remove the environments that are neither current nor used by a node, and the archives that only they need."""
    used = {_CURRENT.resolve(), *(Path(_python_of(record)).parent.parent.resolve() for record in rundir.list_running())}
    commands = _other_commands()  # a node with another XDG_RUNTIME_DIR, as cron starts it, is not among the records
    archives: set[str] = set()
    for environment in Path().glob("env-*"):
        if environment.resolve() in used or any(line.startswith(f"{environment.resolve()}/") for line in commands):
            with contextlib.suppress(FileNotFoundError):
                archives.update(json.loads((environment / READY_FILE).read_text())["archives"])
        else:
            (environment / READY_FILE).unlink(missing_ok=True)
            shutil.rmtree(environment, ignore_errors=True)
    for directory in {*Path(ARCHIVES).glob("*")} - {Path(ARCHIVES, key).parent for key in archives}:
        shutil.rmtree(directory, ignore_errors=True)
