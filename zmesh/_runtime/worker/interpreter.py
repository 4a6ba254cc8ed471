"""Gives a worker a new interpreter, if its runtime environment sets variables that a process reads when it starts.

Such a worker is forked like any other and then calls exec. It keeps its pid, its parent, its pipes and its black box.
"""

import gc
import json
import os
import subprocess
import sys

from zmesh import _system
from zmesh._runtime.host import stacks
from zmesh._runtime.host.rundir import RunDir
from zmesh._runtime.worker.blackbox import BlackBoxes
from zmesh._runtime.worker.environments import TAIL_CHARS
from zmesh._runtime.worker.forkserver import WorkerStart, run_and_exit
from zmesh._runtime.worker.main import Worker, make_worker

PROBE_TIMEOUT_S = 60.0

# zmesh and its dependencies come from the node's import path, whatever PYTHONPATH says.
_IMPORT = "import sys; sys.path[:] = {path!a}; from zmesh._runtime.worker.interpreter import main"


def run(worker: Worker, start: WorkerStart) -> None:
    """Run a worker that was just forked, in a new interpreter if it needs one."""
    if start.variables:
        worker.environment.start_error = _exec(worker, start)
    worker.run(start)


def _exec(worker: Worker, start: WorkerStart) -> str:
    """Replace this process. Returns only if no interpreter starts with these variables, with the reason."""
    python, code = [sys.executable, "-P", "-c"], _IMPORT.format(path=sys.path)
    variables = os.environ | (start.variables or {})
    problem = f"runtime_env: Python does not start with the env_vars {start.variables}"
    # A worker that died while starting could not tell its task why, so a child process tries first.
    try:
        probe = subprocess.run([*python, code], env=variables, capture_output=True, timeout=PROBE_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"{problem}: {error}"
    if probe.returncode:
        return f"{problem} (exit code {probe.returncode}):\n{probe.stderr[-TAIL_CHARS:].decode(errors='replace')}"
    for fd in start.boxes.descriptors:
        os.set_inheritable(fd, True)
    state = [worker.core.node.hex(), worker.directory, start.peer.hex(), start.slot, start.boxes.slots, os.getppid()]
    os.execve(sys.executable, [*python, f"{code}; main()", json.dumps([*state, start.boxes.descriptors])], variables)


def main() -> None:
    """Continue as the worker in the new interpreter."""
    node, directory, peer, slot, slots, parent, descriptors = json.loads(sys.argv.pop())
    _system.die_with_parent(parent)  # not every system keeps this across exec
    for fd in descriptors:
        os.set_inheritable(fd, False)
    run_dir = RunDir(directory)
    stacks.listen(run_dir)
    worker = make_worker(bytes.fromhex(node), run_dir)
    gc.freeze()
    run_and_exit(lambda: worker.run(WorkerStart(bytes.fromhex(peer), slot, BlackBoxes(slots, descriptors))))
