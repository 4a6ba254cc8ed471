"""Starts a node process: imports what it shares with its workers, forks the fork server, and imports the rest.

A program waits for this each time it starts a private node. After the fork, the node and the forkserver import their
own modules at the same time. If the program uses a library whose processes stay, memory counts for more than the start:
an import writes to most pages of a process, so all is imported before the fork then.
"""

import contextlib
import errno
import fcntl
import functools
import gc
import importlib
import json
import os
import sys
import termios
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zmesh import _system
from zmesh._runtime.host import descriptors, machine, rundir, stacks, time_slices, trace
from zmesh._runtime.host.rundir import RunDir
from zmesh._runtime.network import local_sockets as sockets  # noqa: F401
from zmesh._runtime.store import client as store  # noqa: F401
from zmesh._runtime.worker.blackbox import BlackBoxes
from zmesh._runtime.worker.forkserver import ForkServer, WorkerStart, may_preload, settle
from zmesh._wire.ids import NODE_ID_BYTES, PeerID, node_peer
from zmesh.exceptions import MeshError

if TYPE_CHECKING:
    from zmesh._runtime.node.main import Node

BOX_SLOTS = 4096
PICKLED = ("cloudpickle", "zmesh.actor", "zmesh.runtime_context")  # what many functions and handles refer to
# What the first job of `zmesh map` would wait for. All workers have it at no cost: they share it.
JOBS = tuple(f"zmesh_cli.map.jobs.{name}" for name in ("lines", "shell", "worker"))


def main(ready: int) -> None:
    """Run a node. It reads its settings as JSON from stdin, and writes a line of JSON to `ready` when it is up."""
    os.umask(0o077)
    time_slices.shorten()  # of the workers, too
    _system.mark_descendants(0)  # also if a task has started the program
    _leave_terminal()
    errors = os.dup(2)  # read by the program that waits; `_start` turns stderr to the log
    try:
        settings = json.load(sys.stdin)
        node = _start(settings, [ready, errors])
        node.join(settings.get("give_up"))
    except (MeshError, OSError) as error:
        if isinstance(error, MeshError):
            answer = {"error": str(error), "kind": type(error).__name__}
        else:
            answer = {"error": _trouble(error), "kind": "ConfigError"}
        os.write(ready, json.dumps(answer).encode() + b"\n")
        raise SystemExit(2) from None
    except BaseException:  # a module that cannot be imported, for one
        os.dup2(errors, 2)  # Python prints the traceback when this process ends
        raise
    os.close(errors)
    os.write(ready, json.dumps(node.record).encode() + b"\n")
    os.close(ready)
    gc.enable()
    node.run()
    sys.stderr.flush()
    os._exit(0)  # all is closed; the interpreter would free each object first, while `zmesh.shutdown` waits


def _leave_terminal() -> None:
    """Detach from the terminal. Otherwise a task that asks for a password would be suspended like a background job.

    Source: tty_ioctl(4): this applies only to this process and those that it starts later.
    """
    with contextlib.suppress(OSError):  # there is none
        terminal = os.open("/dev/tty", os.O_RDWR | os.O_CLOEXEC)
        try:
            fcntl.ioctl(terminal, termios.TIOCNOTTY)
        finally:
            os.close(terminal)


def _trouble(error: OSError) -> str:
    """Return the error for a node that the system did not let start, with advice if it could not write its files."""
    text = f"the node could not be started: {error}"
    keys, path = os.path.abspath(os.path.expanduser("~/.config/zmesh/")), str(error.filename)
    if f"{keys}/".startswith(f"{path}/") or path.startswith(f"{keys}/"):
        return (
            f"{text}. A node keeps the key of its mesh in the home directory: set HOME or XDG_CONFIG_HOME to a "
            "writable directory, or pass --key-file"
        )
    return f"{text}. {rundir.remedy()}" if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EROFS) else text


def _start(settings: dict[str, Any], to_program: list[int]) -> "Node":
    """Take the lock, fork the forkserver, and only then open sockets.

    Args:
        to_program: descriptors that workers must not keep: the program that starts this node reads them to their end.
    """
    machine.total_resources(settings)  # a setting that makes no sense is refused before anything is made
    machine.store_bytes(settings)
    machine.spill_settings(settings)
    if not may_preload():
        settings["libraries"] = []
    descriptors.raise_limit()
    descriptors.check_limit()
    run_dir = RunDir.create(settings["name"])
    try:
        log = os.open(run_dir.log_path(), os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        null = os.open(os.devnull, os.O_RDONLY)
        os.dup2(null, 0)
        os.dup2(log, 1)
        os.dup2(log, 2)
        os.close(log)
        os.close(null)
        stacks.listen(run_dir)
        trace.write_to_program(settings["driver"])
        boxes = BlackBoxes(BOX_SLOTS)
        node_id = os.urandom(NODE_ID_BYTES)
        named = node_peer(node_id)
        make_worker = _no_worker if settings.get("guest") else _maker(named, run_dir, settings)
        if not settings["driver"]:
            make_worker = functools.partial(_in_own_session, make_worker)
        forks = ForkServer.start(boxes, make_worker, [*run_dir.locks, *to_program], _prepare)
        from zmesh._runtime.node.main import Node

        node = Node(node_id, settings, run_dir, forks, boxes, settings["driver"])
        run_dir.write_record(node.record | {"settings": settings})
        run_dir.write_leave_report({})
    except BaseException:
        run_dir.remove()
        raise
    return node


def _maker(node: PeerID, run_dir: RunDir, settings: dict[str, Any]) -> Callable[[], Callable[[WorkerStart], None]]:
    """Return what the forkserver calls first. With libraries, all of that is done here, so the node shares it."""
    libraries = settings["libraries"]
    if not libraries:
        return lambda: _make_worker(node, run_dir)
    for name in ("zmesh._runtime.node.main", "zmesh._runtime.worker.main"):
        importlib.import_module(name)
    gc.collect()  # what these imports have left makes room for the next ones
    for name in libraries:
        with contextlib.suppress(ModuleNotFoundError):  # of an extra that is not installed: the worker raises the error
            importlib.import_module(name)
    run = _make_worker(node, run_dir)
    settle()
    return lambda: run


def _make_worker(node: PeerID, run_dir: RunDir) -> Callable[[WorkerStart], None]:
    """Import what workers need, and return the function that each of them runs."""
    from zmesh._runtime.worker import interpreter
    from zmesh._runtime.worker.main import make_worker

    for name in PICKLED:
        importlib.import_module(name)
    with contextlib.suppress(ModuleNotFoundError):  # the library was copied without the command
        for name in JOBS:
            importlib.import_module(name)
    return functools.partial(interpreter.run, make_worker(node, run_dir))


def _in_own_session(make_worker: Callable[[], Callable[[WorkerStart], None]]) -> Callable[[WorkerStart], None]:
    """Move the forkserver and its workers to a new session. A node that they starve would be declared dead.

    Linux shares the CPUs first between sessions (autogroup, see sched(7)). A higher niceness would work everywhere, but
    jobs of `zmesh map` could not undo it.
    """
    os.setsid()
    return make_worker()


def _no_worker() -> Callable[[WorkerStart], None]:
    """Stand for `_make_worker` in the node of a guest, which has no workers."""
    return lambda start: None


def _prepare(order: dict[str, Any]) -> bool:
    from zmesh._runtime.program.preload import import_ahead

    return import_ahead(order)
