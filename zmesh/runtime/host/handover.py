"""A command hands its work over to a stand-in: a fork of its node's standby, which has imported all that it needs.

Imports are five sixths of the time to the first output of `zmesh map`. The stand-in gets the arguments, variables and
descriptors of the command, which only passes on signals and waits for the exit code. If no stand-in is to be had, the
command does its work itself. runtime/worker/standby.py is the other side; docs/protocol.md has what they say.

Source: `chg` of Mercurial starts in this way.
"""

import _socket  # `socket` takes 3 ms longer to import
import contextlib
import json
import os
import signal
import struct
import sys
from typing import Any, NoReturn

from zmesh.runtime.host import rundir

ANSWER_S = 1.0  # a standby that takes longer is suspended, or starved
NUMBER = struct.Struct("i")  # a pid, a descriptor or an exit code
_READ_AT_START = ("PYTHON", "LD_", "ZMESH_")  # variables that begin so
_RIGHTS = ("Uid:", "Gid:", "Groups:", "CapEff:", "NoNewPrivs:", "Seccomp:")  # Source: proc_pid_status(5)


def likeness() -> list[Any]:
    """Return what a stand-in cannot take over, so that the command and the standby must have it in common."""
    variables = {name: value for name, value in os.environ.items() if name.startswith(_READ_AT_START)}
    variables.pop("ZMESH_NODE", None)
    root = os.stat("/")
    with open("/proc/self/status", errors="replace") as status:
        rights = [line for line in status if line.startswith(_RIGHTS)]
    return [
        *(sys.prefix, sys.version, sys.getfilesystemencoding(), variables, __file__, os.stat(__file__).st_mtime_ns),
        *(os.readlink(f"/proc/self/ns/{kind}") for kind in ("mnt", "net", "pid", "user")),
        *(root.st_dev, root.st_ino, rights),
    ]


def hand_over() -> None:
    """Have a stand-in run this command, and end as that does. Returns if none can; nothing has happened then.

    Main thread only, before anything is read or written.
    """
    record = rundir.find(os.environ.get("ZMESH_NODE") or "default")
    if record is None or None in (sys.stdin, sys.stdout, sys.stderr):
        return
    with contextlib.closing(_socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)) as link:
        try:
            stand_in = _ask(link, rundir.RunDir(record["path"]).standby_socket())
        except OSError:
            return
        _wait(link, stand_in)


def _ask(link: _socket.socket, path: str) -> int:
    """Get a stand-in, and let it begin; returns its pid.

    Descriptors go last: in the queue of a standby that does not answer, they would keep a pipe open.

    Raises:
        OSError: there is no standby, it is unlike this process, or cannot take its descriptors.
    """
    descriptors = [number for number in map(int, os.listdir("/proc/self/fd")) if _is_inherited(number)]
    umask = os.umask(0)
    os.umask(umask)
    told = {
        "likeness": likeness(),
        "pid": os.getpid(),
        "argv": sys.argv,
        "path": sys.path,
        "environment": dict(os.environ),
        "umask": umask,
        "encodings": [(stream.encoding, stream.errors) for stream in (sys.stdin, sys.stdout, sys.stderr)],
        "descriptors": descriptors,
    }
    link.settimeout(ANSWER_S)
    link.connect(path)
    link.sendall(json.dumps(told).encode() + b"\n")
    _receive(link, 1)
    lifeline, _ = os.pipe()  # the other end stays open as long as this process lives
    numbers = b"".join(map(NUMBER.pack, (lifeline, *descriptors)))
    link.sendmsg([b"\n"], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, numbers)])
    link.settimeout(None)
    (pid,) = NUMBER.unpack(_receive(link, NUMBER.size))
    return int(pid)


def _receive(link: _socket.socket, count: int) -> bytes:
    answer = link.recv(count)
    if not answer:
        raise ConnectionResetError
    return answer


def _is_inherited(descriptor: int) -> bool:
    try:
        return os.get_inheritable(descriptor)
    except OSError:  # that of the listing
        return False


def _wait(link: _socket.socket, pid: int) -> NoReturn:
    """Pass on signals until the stand-in has ended, and end likewise. A signal that ends this process ends it, too."""
    last = 0

    def send(number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)

    def end(number: int, frame: object) -> None:
        nonlocal last
        send(last := number)

    def suspend(number: int, frame: object) -> None:
        send(signal.SIGSTOP)
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)  # returns after `fg` or `bg`
        signal.signal(number, suspend)
        send(signal.SIGCONT)

    for number, handler in ((signal.SIGINT, end), (signal.SIGTERM, end), (signal.SIGTSTP, suspend)):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, handler)
    with contextlib.suppress(ConnectionResetError):
        os._exit(*NUMBER.unpack(_receive(link, NUMBER.size)))
    if not last:  # it was killed, as for want of memory
        signal.raise_signal(signal.SIGKILL)
    os._exit(128 + last)
