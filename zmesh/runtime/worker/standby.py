"""The standby of a node: a process that has imported `zmesh map`, and forks a stand-in for each command that asks.

runtime/host/handover.py is the command's side. Nothing depends on the standby: without it commands start later. A
stand-in ends with its command and not with the node, so it can tell the user that the node has died.
"""

import contextlib
import faulthandler
import fcntl
import importlib
import json
import os
import resource
import select
import signal
import socket
import sys
import time
import traceback
from typing import Any, NoReturn

from zmesh.runtime.host import processes, stacks
from zmesh.runtime.host.handover import NUMBER, likeness
from zmesh.runtime.host.rundir import RunDir
from zmesh.runtime.worker.forkserver import die_with_parent, settle

COMMAND = "zmesh_cli.main"
MODULES = (
    *(COMMAND, "zmesh_cli.map.command", "zmesh_cli.map.commands", "zmesh.cluster"),
    *("zmesh.remote_function", "zmesh.runtime.connect.connect", "zmesh.runtime.connect.driver"),
)
LIMITS = 16  # Source: RLIM_NLIMITS of include/uapi/asm-generic/resource.h


def start(run_dir: RunDir) -> None:
    """Fork the standby, which ends with this process. Call it before any thread or ZeroMQ context exists."""
    settle()
    parent = os.getpid()
    try:
        if os.fork():
            return
    except OSError:  # no further process may start: commands do their work themselves
        return
    try:
        die_with_parent(parent)
        faulthandler.unregister(stacks.SIGNAL)  # or `zmesh stack` would take it for a worker
        for number in map(int, os.listdir("/proc/self/fd")):
            if number > 2:
                with contextlib.suppress(OSError):  # that of the listing
                    os.close(number)
        _serve(run_dir.standby_socket())
    except ModuleNotFoundError:
        pass  # the library was copied without the command
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)


def _serve(path: str) -> NoReturn:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        own = likeness()
        for name in MODULES:
            importlib.import_module(name)
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps
        while True:
            link, _ = listener.accept()
            with link, contextlib.suppress(OSError):  # without a fork the command does its work itself
                if os.fork() == 0:
                    listener.close()
                    _stand_in(link, own)


def _stand_in(link: socket.socket, own: list[Any]) -> NoReturn:
    """Run the command at the other end of a link, and tell it the exit code; or close the link without an answer."""
    try:
        with link.makefile("rb") as lines:
            told = json.loads(lines.readline())
        if told["likeness"] == own:
            _take_state(told)
            link.sendall(b"\n")
            answers, lifeline = _take_descriptors(link, told["descriptors"])
            _die_with(lifeline)
            _open_streams(told["encodings"])
            os.write(answers, NUMBER.pack(os.getpid()))
            code = _run()
            for number in told["descriptors"]:  # one may hold a lock, which the next command of the user wants
                os.close(number)
            os.write(answers, NUMBER.pack(code))
    finally:
        os._exit(0)


def _take_state(told: dict[str, Any]) -> None:
    """Become like the command.

    Raises:
        OSError: it may do more than this process, or has ended.
    """
    pid = told["pid"]
    os.setsid()
    os.chdir(f"/proc/{pid}/cwd")
    os.umask(told["umask"])
    os.setpriority(os.PRIO_PROCESS, 0, os.getpriority(os.PRIO_PROCESS, pid))
    os.sched_setaffinity(0, os.sched_getaffinity(pid))
    for limit in range(LIMITS):
        resource.prlimit(0, limit, resource.prlimit(pid, limit))
    os.environ.clear()
    os.environ.update(told["environment"])
    time.tzset()
    sys.argv[:], sys.path[:] = told["argv"], told["path"]
    processes.stand_in_for(pid)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGCHLD, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)


def _take_descriptors(link: socket.socket, numbers: list[int]) -> list[int]:
    """Give the descriptors of the command the numbers that they have there; returns those of the link and the lifeline.

    Raises:
        ValueError: the command has not waited.
        OSError: there is no room for them below the limit of open files.
    """
    came = socket.recv_fds(link, 1, 1 + len(numbers))[1]
    aside = []
    for number in (link.detach(), *came):
        aside.append(fcntl.fcntl(number, fcntl.F_DUPFD_CLOEXEC, max(numbers) + 1))
        os.close(number)
    for source, number in zip(aside[2:], numbers, strict=True):
        os.dup2(source, number)
        os.close(source)
    return aside[:2]


def _open_streams(encodings: list[list[str]]) -> None:
    for number, (name, (encoding, errors)) in enumerate(zip(("stdin", "stdout", "stderr"), encodings, strict=True)):
        by_line = 1 if name == "stderr" else -1
        stream = open(number, "w" if number else "r", by_line, encoding, errors, "\n", closefd=False)  # noqa: SIM115  # stays
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _die_with(lifeline: int) -> None:
    """Have the kernel kill this process when the command's end of a pipe is closed. Source: fcntl(2), F_SETSIG."""
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
    poll = select.poll()
    poll.register(lifeline, select.POLLIN)
    if poll.poll(0):
        os._exit(0)


def _run() -> int:
    """Run the command line; returns the exit code."""
    code = 0
    try:
        sys.modules[COMMAND].main(sys.argv[1:])
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    except KeyboardInterrupt:
        code = 128 + signal.SIGINT
    except Exception:
        traceback.print_exc()
        code = 1
    return code
