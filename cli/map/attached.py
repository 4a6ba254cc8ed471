"""Runs the command of `zmesh exec` on a host with room for it, and passes on this process's input and signals."""

import contextlib
import os
import queue
import signal
import sys
import threading
from collections.abc import Sequence
from typing import Any

import zmesh
from zmesh._api import growth
from zmesh.exceptions import ConfigError, MeshError

from .amounts import jobs_that_fit
from .halt import HaltPolicy
from .jobs.task import INLINE_BYTES, INSIDE, PART_BYTES, BatchJournal, Task
from .jobs.worker import Attached
from .reporting.joblog import MemoryJobLog
from .runner import Job, Runner, RunOptions
from .submit import AHEAD_MAX, capture_environment, pinned, select_nodes

SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)


def run_attached(command: str, needs: dict[str, float], on: Sequence[str]) -> int:
    """Return the exit code of a command. It runs at most once."""
    # A command that another one starts, as in a recursive make, must not wait for the CPU that the outer one holds.
    actor = _create_actor(command, {"CPU": 0 if on or INSIDE in os.environb else 1} | needs, on)
    _attach_to(actor)
    log, options = MemoryJobLog(), RunOptions(slots=1, live=True, whole_lines=False, rerun_lost=False)
    submit = actor.run.options(generator_backpressure=AHEAD_MAX).remote
    Runner(iter([Job(1, [], Task(command))]), options, HaltPolicy("never"), submit, BatchJournal(), log).run()
    (entry,) = log.entries
    return entry.code or (entry.signal and 128 + entry.signal)


def _create_actor(command: str, needs: dict[str, float], on: Sequence[str]) -> Any:
    """Create the actor that will run a command, on a host that is able to."""
    nodes = [
        node
        for node in select_nodes(on)
        if jobs_that_fit({"CPU": 1e-4} | needs, node["Resources"]) or not any(needs.values())
    ]
    if not nodes and (on or not growth.planned_pool_cpus()):
        raise ConfigError("no host has what --num-cpus, --num-gpus and --memory ask for; see `zmesh status`")
    job_env = capture_environment(
        finds_own_python=os.path.dirname(sys.executable) in os.get_exec_path(),
        has_gpus=bool(needs.get("GPU")),
        piece_bytes=INLINE_BYTES - 1024,
    )
    if job_env.inherited.reopen_actions(command):  # such as the pipe of a `<(...)`, which only this host can open
        nodes = [node for node in (nodes[:1] if on else nodes) if node["NodeID"] == job_env.node]
        if not nodes:
            raise ConfigError(
                "the command names a file descriptor of this machine, as `<(...)` does, and cannot run here. "
                "Pipe the data to it, or quote the whole command"
            )
        on = [job_env.node]
    factory: Any = zmesh.remote(Attached)
    resources = {"num_cpus": needs["CPU"], "num_gpus": needs.get("GPU"), "memory": needs.get("memory")}
    factory = factory.options(max_concurrency=3, **resources)
    return (pinned(factory, nodes[0]["NodeID"]) if on else factory).remote(job_env)


def _attach_to(actor: Any) -> None:
    """Wait until an actor is ready, and from then on pass it this process's signals and input."""
    handled = [number for number in SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]  # as under nohup
    for number in handled:
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    zmesh.get(actor.__ray_ready__.remote())
    received: queue.SimpleQueue[int] = queue.SimpleQueue()
    for number in handled:
        signal.signal(number, lambda number, _: received.put(number))
    signal.signal(signal.SIGTTIN, signal.SIG_IGN)  # in the background, reading the terminal fails instead of stopping
    threading.Thread(target=_pass_signals, args=(actor, received), daemon=True).start()
    threading.Thread(target=_pass_input, args=(actor,), daemon=True).start()


def _pass_signals(actor: Any, received: "queue.SimpleQueue[int]") -> None:
    with contextlib.suppress(MeshError):  # the command has ended
        while True:
            zmesh.get(actor.send_signal.remote(signal.Signals(received.get()).name))


def _pass_input(actor: Any) -> None:
    with contextlib.suppress(MeshError):
        while zmesh.get(actor.write.remote(_read_input())):
            pass


def _read_input() -> bytes:
    try:
        return os.read(0, PART_BYTES)
    except OSError:  # it is closed, or a terminal that another job has
        return b""
