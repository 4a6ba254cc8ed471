"""Examines, stops and starts the node of a host. It runs there, in the new environment.

The working directory is the node's directory. The running node may have any version of zmesh.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from zmesh import _system, keys, lifecycle
from zmesh._install.build import ARCHIVES, READY_FILE, locked
from zmesh._runtime.host import processes, rundir
from zmesh._version import __version__
from zmesh.exceptions import MeshError

UNIT = "zmesh.service"
UNIT_OPTIONS_NOTE = f"its node takes its options from {UNIT}, not from this command"
UNIT_START_TIMEOUT_S = 60.0
SEEDS_MAX = 8
CURRENT = Path("current")
_COMMAND_BYTES_MAX = 8192
_PYTHON_VARIABLES = ("PYTHONHOME", "PYTHONPATH", "VIRTUAL_ENV", "CONDA_PREFIX")
_START = """
import json, sys
from zmesh import exceptions, lifecycle
try:
    lifecycle.start(*json.load(sys.stdin))
except exceptions.MeshError as error:
    sys.exit(str(error))
"""

Reply = dict[str, Any]  # to rollout.py, which reports its "notes" and its "error"


class Launch(NamedTuple):
    """How a node is started."""

    python: str
    settings: dict[str, Any]
    variables: dict[str, str]


def serve(request: dict[str, Any], step: Callable[[str, dict[str, Any]], Reply]) -> None:
    """Take a step for the node request["name"], with the settings that are to replace its own, and print the reply.

    The reply is a line of JSON, written only at the end, so that a broken connection cannot interrupt the step.
    """
    signal.signal(signal.SIGHUP, lambda number, frame: None)
    with locked():
        if not Path(sys.prefix, READY_FILE).exists():
            sys.exit("another installation has replaced this one")
        with contextlib.chdir(Path.home()):  # where `up --hosts` starts a node
            settings = processes.resolved(request["settings"])
        try:
            keys.import_text(request["key"], settings.get("key_file"))  # this refuses a host of another mesh
        except MeshError as error:
            reply: Reply = {"error": str(error)}
        else:
            reply = step(request["name"], settings)
    print(json.dumps(reply))


def python_of(record: dict[str, Any]) -> str:
    """Return the interpreter of a running node."""
    return _system.command_of(record["pid"], _COMMAND_BYTES_MAX).partition(" -P -c ")[0]


def is_in_foreground(record: dict[str, Any]) -> bool:
    """Return whether something supervises a node, which would start it again, or take its exit for the end of a job."""
    return "--foreground" in _system.command_of(_system.parent_of(record["pid"]), _COMMAND_BYTES_MAX)


def is_unit(record: dict[str, Any]) -> bool:
    """Return whether systemd runs a node, in the current environment."""
    parent = _system.parent_of(record["pid"])
    command = _system.command_of(parent, _COMMAND_BYTES_MAX)
    return "/current/bin/zmesh" in command and systemctl("show", "--property=MainPID", "--value") == str(parent)


def launch_of(record: dict[str, Any]) -> Launch:
    """Return how a running node starts again as it is, at the same address. It joins no mesh."""
    settings: dict[str, Any] = record.get("settings", {}) | {"join": []}
    if not settings.get("advertise"):
        settings["port"] = record["port"]
        if settings.get("host", "auto") == "auto":
            settings["host"] = record["host"]
    inherited = _system.initial_environment(record["pid"])
    variables = {os.fsdecode(key): os.fsdecode(value) for key, value in inherited.items() if key}
    return Launch(python_of(record), settings, variables or dict(os.environ))


def in_this_environment(old: Launch, changes: dict[str, Any]) -> Launch:
    """Return how a node starts in this environment, with these changes to its settings."""
    # Variables such as CUDA_VISIBLE_DEVICES are kept, but not those that select the old Python environment.
    variables = {key: value for key, value in old.variables.items() if key not in _PYTHON_VARIABLES}
    if old_prefix := old.variables.get("CONDA_PREFIX"):  # its activation has set variables that lead into it
        variables = _without_prefix(variables, old_prefix)
    variables |= {key: os.environ[key] for key in _PYTHON_VARIABLES if key in os.environ}
    path = [*os.environ["PATH"].split(":"), *old.variables.get("PATH", "").split(":")]
    variables["PATH"] = ":".join(dict.fromkeys(filter(None, path)))
    return Launch(sys.executable, old.settings | changes, variables)


def notes_on_launch(old: Launch, new: Launch) -> list[str]:
    """Say what the new node lacks of the old one."""
    if old.variables.get("PYTHONPATH") and "PYTHONPATH" not in new.variables:
        return [f"the new node does not get the old one's PYTHONPATH, {old.variables['PYTHONPATH']}"]
    return []


def _without_prefix(variables: dict[str, str], prefix: str) -> dict[str, str]:
    """Drop the variables that lead into a directory. A list of paths keeps its other entries."""
    kept = {}
    for key, value in variables.items():
        entries = value.split(":") if key.endswith(("PATH", "_DIRS", "_PRELOAD")) else [value]
        others = [entry for entry in entries if f"{prefix}/" not in entry]
        if others == entries or any(others):
            kept[key] = ":".join(others)
    return kept


def linked() -> str | None:
    """Return the environment at which `current` points."""
    return os.readlink(CURRENT) if CURRENT.is_symlink() else None


def link(environment: str | None) -> None:
    """Point `current` at an environment atomically, or remove it."""
    if environment is None:
        CURRENT.unlink(missing_ok=True)
        return
    link = Path("current.new")
    link.unlink(missing_ok=True)
    link.symlink_to(environment)
    link.rename(CURRENT)


def start(name: str, launch: Launch, seeds: list[str]) -> str:
    """Start a node that joins the members at these addresses. Return the error, or ""."""
    join = [lifecycle.parse_address(address) for address in seeds[:SEEDS_MAX]]
    command, arguments = [launch.python, "-P", "-c", _START], json.dumps([name, launch.settings | {"join": join}])
    try:
        process = subprocess.run(
            command, input=arguments, env=launch.variables, capture_output=True, text=True, check=False
        )
    except OSError as error:
        return str(error)
    return process.stderr.strip() or f"exit code {process.returncode}" if process.returncode else ""


def restart_unit(name: str) -> str:
    """Have systemd start the node afresh, and wait until it has joined its mesh. Return the error, or ""."""
    old = rundir.find(name) or {"node": ""}
    systemctl("restart")
    deadline = time.monotonic() + UNIT_START_TIMEOUT_S
    while time.monotonic() < deadline and systemctl("is-active") == "active":
        record = rundir.find(name)
        if record is not None and record["node"] != old["node"] and _has_joined(record):
            return ""
        time.sleep(0.2)
    return f"see `journalctl --user -u {UNIT}` on that host"


def _has_joined(record: dict[str, Any]) -> bool:
    if record["version"] != __version__:  # it cannot be asked
        return True
    try:
        members = lifecycle.status(record["name"])["members"]
    except MeshError:
        return False
    return len(members) > 1 or not record["settings"].get("join") or bool(record.get("warning"))


def systemctl(*arguments: str) -> str:
    """Run a command on the node's unit, and return its output."""
    command = ["systemctl", "--user", *arguments, UNIT]
    try:
        return subprocess.run(command, capture_output=True, text=True, errors="replace", check=False).stdout.strip()
    except FileNotFoundError:
        return ""


def _other_commands() -> list[str]:
    return [_system.command_of(pid, _COMMAND_BYTES_MAX) for pid in other_pids()]


def other_pids() -> list[int]:
    """Return all other processes, or none if this host lacks `ps`."""
    try:
        pids = subprocess.run(["ps", "-A", "-o", "pid="], capture_output=True, check=False).stdout.split()
    except FileNotFoundError:
        return []
    return [pid for pid in map(int, pids) if pid != os.getpid()]


def remove_unused() -> None:
    """Remove the environments that are neither current nor used by a node, and the archives that only they need."""
    used = {CURRENT.resolve(), *(Path(python_of(record)).parent.parent.resolve() for record in rundir.list_running())}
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
