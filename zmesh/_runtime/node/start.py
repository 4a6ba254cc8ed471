"""Starts a node process: imports the modules shared with workers, forks the fork server, then imports the rest.

A driver waits for these steps each time it starts a private node. To save time, the node and the forkserver normally
import their own modules in parallel, after the fork. If the driver uses a zmesh library with long-lived processes,
memory matters more than start-up time. Everything is then imported before the fork, because a later import would write
to most of the pages that the processes share, and so force each process to copy them.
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
from zmesh._runtime.host import capacity, descriptors, rundir, stacks, time_slices, trace
from zmesh._runtime.host.rundir import RunDir
from zmesh._runtime.network import local_sockets as sockets  # noqa: F401
from zmesh._runtime.worker.blackbox import BlackBoxes
from zmesh._runtime.worker.forkserver import ForkServer, WorkerStart, may_preload, settle
from zmesh._wire.ids import NODE_ID_BYTES, PeerID, node_peer
from zmesh.exceptions import MeshError

if TYPE_CHECKING:
    from zmesh._runtime.node.main import Node

BOX_SLOTS = 4096
# Modules that workers preload, because many pickles need them.
PICKLED = ("cloudpickle", "numbers", "zmesh._runtime.values.by_value", "zmesh.actor", "zmesh.runtime_context")


def main(ready: int) -> None:
    """Run a node.

    The node reads its settings as JSON from stdin. Once it is running, it writes a line of JSON to the descriptor
    `ready`.
    """
    os.umask(0o077)
    time_slices.shorten()  # workers inherit the short time slices
    # Processes that a task starts carry a marker, so that they can be killed when the task's worker exits. This node
    # has inherited the marker if its driver was started by a task. Clear it.
    _system.mark_descendants(0)
    _leave_terminal()
    # Duplicate stderr before `_start` redirects it to the log. The waiting driver reads the original stderr.
    errors = os.dup(2)
    try:
        settings = json.load(sys.stdin)
        node = _start(settings, [ready, errors])
        node.join(settings.get("give_up"))
    except (MeshError, OSError) as error:
        if isinstance(error, MeshError):
            reply = {"error": str(error), "kind": type(error).__name__}
        else:
            reply = {"error": _describe_os_error(error), "kind": "ConfigError"}
        os.write(ready, json.dumps(reply).encode() + b"\n")
        raise SystemExit(2) from None
    except BaseException:  # for example, a failed import
        os.dup2(errors, 2)  # restore the original stderr, so that the driver receives the traceback
        raise
    os.close(errors)
    os.write(ready, json.dumps(node.record).encode() + b"\n")
    os.close(ready)
    gc.enable()
    node.run()
    sys.stderr.flush()
    # Skip interpreter cleanup. Everything is already closed, and freeing every object would only delay
    # `zmesh.shutdown`.
    os._exit(0)


def _leave_terminal() -> None:
    """Detach from the terminal. Otherwise a task that asks for a password would be suspended like a background job.

    Source: tty_ioctl(4): TIOCNOTTY applies only to this process and those that it starts later.
    """
    with contextlib.suppress(OSError):  # the process has no controlling terminal
        terminal = os.open("/dev/tty", os.O_RDWR | os.O_CLOEXEC)
        try:
            fcntl.ioctl(terminal, termios.TIOCNOTTY)
        finally:
            os.close(terminal)


def _describe_os_error(error: OSError) -> str:
    """Return the message for an OS error during start-up, with advice if the node could not write its files."""
    text = f"the node could not be started: {error}"
    keys, path = os.path.abspath(os.path.expanduser("~/.config/zmesh/")), str(error.filename)
    if f"{keys}/".startswith(f"{path}/") or path.startswith(f"{keys}/"):
        return (
            f"{text}. A node keeps the key of its mesh in the home directory: set HOME or XDG_CONFIG_HOME to a "
            "writable directory, or pass --key-file"
        )
    return f"{text}. {rundir.remedy()}" if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EROFS) else text


def _start(settings: dict[str, Any], to_program: list[int]) -> "Node":
    """Lock the run directory, start the fork server and create the node, which opens sockets only after the fork.

    Args:
        to_program: descriptors that workers must not keep open, because the process that starts this node reads them
            until EOF.
    """
    capacity.total_resources(settings)  # validates the settings before anything is created
    capacity.store_bytes(settings)
    capacity.spill_settings(settings)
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
        peer = node_peer(node_id)
        make_worker = _no_worker if settings.get("guest") else _fork_server_initializer(peer, run_dir, settings)
        if not settings["driver"]:
            make_worker = functools.partial(_in_own_session, make_worker)
        forks = ForkServer.start(boxes, make_worker, [*run_dir.locks, *to_program], _prepare)
        from zmesh._runtime.node.main import Node

        share_ability: tuple[str, ...] = ()
        if not settings["driver"]:
            from zmesh._runtime.share import ability

            share_ability = ability.probe(os.path.dirname(run_dir.path))
        node = Node(node_id, settings | {"share_ability": share_ability}, run_dir, forks, boxes, settings["driver"])
        run_dir.write_record(node.record | {"settings": settings})
        run_dir.write_leave_report({})
    except BaseException:
        run_dir.remove()
        raise
    return node


def _fork_server_initializer(
    node: PeerID, run_dir: RunDir, settings: dict[str, Any]
) -> Callable[[], Callable[[WorkerStart], None]]:
    """Return the fork server's initializer.

    If libraries are preloaded, the imports happen now, before the fork, so that node and workers share their memory.
    """
    libraries = settings["libraries"]
    if not libraries:
        return lambda: _make_worker(node, run_dir, is_private=bool(settings["driver"]))
    for name in ("zmesh._runtime.node.main", "zmesh._runtime.worker.main"):
        importlib.import_module(name)
    gc.collect()  # collect now, so that the imports below reuse the freed memory
    for name in libraries:
        # If an optional dependency is missing, the worker that needs it raises the error later.
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(name)
    run = _make_worker(node, run_dir, is_private=bool(settings["driver"]))
    return lambda: run


def _make_worker(node: PeerID, run_dir: RunDir, *, is_private: bool) -> Callable[[WorkerStart], None]:
    """Import what workers need, and return the function that each of them runs."""
    from zmesh._runtime.worker import environments, interpreter
    from zmesh._runtime.worker.main import make_worker

    if not is_private:
        environments.prepare_for_other_hosts()
    for name in PICKLED:
        importlib.import_module(name)
    # Preload the modules of `zmesh map`, whose jobs any node may run. Otherwise each worker would import them while its
    # first job waits. This is the engine's only import of the command-line package.
    with contextlib.suppress(ModuleNotFoundError):  # zmesh was copied without its command-line package
        import zmesh_cli.map.jobs.lines
        import zmesh_cli.map.jobs.shell
        import zmesh_cli.map.jobs.worker  # noqa: F401
    run = functools.partial(interpreter.run, make_worker(node, run_dir))
    settle()
    return run


def _in_own_session(make_worker: Callable[[], Callable[[WorkerStart], None]]) -> Callable[[WorkerStart], None]:
    """Move the fork server and its workers to a new Unix session, so that they cannot starve the node of CPU time.

    A starved node would be declared dead. Linux divides CPU time between sessions first (autogroup, see sched(7)).
    Raising the workers' nice value would work on every system, but `zmesh map` jobs could not lower the value again.
    """
    os.setsid()
    return make_worker()


def _no_worker() -> Callable[[WorkerStart], None]:
    """Return a no-op worker function for a remote client's node, which has no workers."""
    return lambda start: None


def _prepare(order: dict[str, Any]) -> bool:
    from zmesh._runtime.program.preload import preload_modules

    return preload_modules(order)
