"""Starts a new interpreter for a worker whose runtime_env requires one.

A new interpreter is required if the runtime_env sets `py_executable`, or sets environment variables that are read only
at startup. The worker is forked as usual and then calls exec. It keeps its pid, its parent, its pipes and its
shared-memory status record. A launcher such as `uv run` may take over that pid instead. The worker then runs as the
launcher's child, in the same process group.
"""

import gc
import json
import os
import re
import subprocess
import sys

from zmesh import _system
from zmesh._base.urls import redact
from zmesh._options.environments import LAUNCHER, Launcher
from zmesh._runtime.host import stacks
from zmesh._runtime.host.rundir import RunDir
from zmesh._runtime.program.files import is_trusted
from zmesh._runtime.share.settings import View
from zmesh._runtime.share.worker import shared
from zmesh._runtime.worker.blackbox import BlackBoxes
from zmesh._runtime.worker.environments import Environment
from zmesh._runtime.worker.forkserver import WorkerStart, run_and_exit
from zmesh._runtime.worker.main import Worker, make_worker
from zmesh._runtime.worker.package_fetch import fetch_in_child
from zmesh._runtime.worker.virtual_environments import TAIL_CHARS
from zmesh._version import __version__
from zmesh._wire.versions import refusal
from zmesh.exceptions import MeshError

PROBE_TIMEOUT_S = 60.0
LAUNCHER_TIMEOUT_S = 1800.0  # long, because a launcher such as `uv run` may install packages
READY = "zmesh: the worker can start"

# Import zmesh and its dependencies from the node's import path, regardless of PYTHONPATH.
_IMPORT = "import sys; sys.path[:] = {path!a}; from zmesh._runtime.worker.interpreter import check_version, main"


def run(worker: Worker, start: WorkerStart) -> None:
    """Run a newly forked worker. Switch to a new interpreter first if necessary."""
    if start.view:
        shared.enter(View(*start.view))
    if start.variables:
        worker.environment.start_error = (_launch if LAUNCHER in start.variables else _exec)(worker, start)
    worker.run(start)


def _exec(worker: Worker, start: WorkerStart) -> str:
    """Exec a new interpreter with the worker's environment variables. On failure, return an error message."""
    python, code = [sys.executable, "-P", "-c"], f"{_IMPORT.format(path=sys.path)}; check_version({__version__!a})"
    variables = os.environ | (start.variables or {})
    problem = f"runtime_env: Python does not start with the env_vars {start.variables}"
    # Try the interpreter in a child process first. If the worker itself died at startup, it could not report why.
    try:
        probe = subprocess.run([*python, code], env=variables, capture_output=True, timeout=PROBE_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"{problem}: {error}"
    if probe.returncode:
        return f"{problem} (exit code {probe.returncode}):\n{probe.stderr[-TAIL_CHARS:].decode(errors='replace')}"
    os.execve(sys.executable, [*python, f"{code}; main()", _prepare_exec(worker, start)], variables)


def _launch(worker: Worker, start: WorkerStart) -> str:
    """Exec the runtime_env's `py_executable` command. On failure, return an error message."""
    launcher = Launcher(*json.loads((start.variables or {})[LAUNCHER]))
    problem = redact(f"runtime_env: py_executable {launcher.command!r} does not start a worker")
    folder, descriptors = os.path.dirname(__file__), start.boxes.descriptors
    requirements = json.dumps(
        [__version__, sys.version_info[:2], os.path.normpath(f"{folder}/../../.."), sys.path, descriptors]
    )
    # As in Ray, the command is run by a shell, with the worker's script appended. `env` lets the command begin with
    # NAME=VALUE assignments.
    command = [
        "/bin/sh",
        "-c",
        f'exec /usr/bin/env {_with_python(launcher.command.strip())} "$@"',
        "sh",
        f"{folder}/bootstrap.py",
        requirements,
    ]
    variables = os.environ | launcher.variables
    try:
        if launcher.working_dir:
            digest, oid = launcher.working_dir
            files = Environment(lambda oid: fetch_in_child(worker.directory, oid)).files
            os.chdir(files.launcher_copy(digest, bytes.fromhex(oid)))
        elif is_trusted(launcher.directory, -1):
            os.chdir(launcher.directory)
        probe = subprocess.run(
            command, env=variables, capture_output=True, timeout=LAUNCHER_TIMEOUT_S, pass_fds=descriptors
        )
    except subprocess.TimeoutExpired:
        return f"{problem} within {LAUNCHER_TIMEOUT_S:g} s"
    except (OSError, MeshError) as error:
        return f"{problem}: {error}"
    if probe.returncode or READY.encode() not in probe.stdout:
        output = redact(probe.stderr.decode(errors="replace"))[-TAIL_CHARS:]
        return f"{problem} in {os.getcwd()} (exit code {probe.returncode}):\n{output}"
    os.execve(command[0], [*command, _prepare_exec(worker, start)], variables)


def _with_python(command: str) -> str:
    """Append `python` to a `uv run` command that lacks it.

    Otherwise uv would look for the user's project in the directory of zmesh's bootstrap script.
    """
    arguments = re.search(r"\buv\b.*?\srun(\s.*|$)", re.sub(r"\s(-p|--python)[\s=]+\S+", "", command), re.DOTALL)
    return f"{command} python" if arguments and not re.search(r"[\s/]python[\d.]*(\s|$)", arguments[1]) else command


def _prepare_exec(worker: Worker, start: WorkerStart) -> str:
    """Keep the worker's shared-memory descriptors open across exec, and return its settings as JSON for `main`."""
    for fd in *start.boxes.descriptors, start.helper:
        os.set_inheritable(fd, True)
    state = [worker.core.node.hex(), worker.directory, start.peer.hex(), start.slot, start.boxes.slots, os.getppid()]
    return json.dumps([*state, start.boxes.descriptors, start.helper, *shared.view])


def check_version(of_node: str) -> None:
    """In a new interpreter, exit if the node's installation has been replaced by another version since it started."""
    if of_node != __version__:
        sys.exit(refusal("a new worker", __version__, "its node", of_node))


def main(*, is_launched: bool = False) -> None:
    """Run the worker after exec, with the settings that `_prepare_exec` put on the command line."""
    node, directory, peer, slot, slots, parent, descriptors, helper, *view = json.loads(sys.argv.pop())
    shared.enter(View(*view))
    # Request the parent-death signal again, because not every system preserves it across exec.
    _system.die_with_parent(os.getppid() if is_launched else parent)
    for fd in *descriptors, helper:
        os.set_inheritable(fd, False)
    run_dir = RunDir(directory)
    stacks.listen(run_dir)
    worker = make_worker(bytes.fromhex(node), run_dir)
    worker.environment.program.has_own_interpreter = is_launched
    gc.freeze()
    run_and_exit(
        lambda: worker.run(WorkerStart(bytes.fromhex(peer), slot, BlackBoxes(slots, descriptors), helper=helper))
    )
