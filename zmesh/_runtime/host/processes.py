"""Starts and stops nodes for programs and commands, and watches processes by pidfd."""

import contextlib
import errno
import fcntl
import json
import os
import select
import signal
import sys
import warnings
from collections.abc import Callable, Sequence
from time import monotonic, time
from typing import TYPE_CHECKING, Any, TypeAlias

import zmesh
from zmesh import _system, exceptions
from zmesh._base.urls import redact
from zmesh._runtime.host import rundir
from zmesh.exceptions import ConfigError, NotRunningError

START_TIMEOUT_S = 60.0  # a node that fails says so at once; on a busy host a good one may take long
JOIN_TIMEOUT_S = 10.0
JOIN_BUSY_S = 80.0  # a node waits so much longer to join if a member has accepted its connection
COMMAND_BYTES_MAX = 1024
CLOCK_SET_S = 0.01
NOW_TIMEOUT_S = 5.0
ASK_AGAIN_S = 0.2
SILENT_S = 10.0  # a node that gives no reason is just saying goodbye, unless it takes longer than this
LOOK_AGAIN_S = 1.5  # a node that other hosts do not need has ended within this time
# Settings and variables with paths. They are made absolute, as the node runs in another directory.
_PATH_SETTINGS = ("key_file", "spill_directory")
PATH_VARIABLES = ("TMPDIR", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_RUNTIME_DIR", "XDG_STATE_HOME", "ZMESH_CACHE_DIR")
# Modules make no garbage worth a tenth of the time that their import takes. The node collects again once it runs.
_BOOT = (
    "import gc, sys; gc.disable(); sys.path[:] = {path!r}; from zmesh._runtime.node.start import main; main({ready})"
)
_BOOT_DASHBOARD = "import sys; sys.path[:] = {path!r}; from zmesh._dashboard.child import main; main()"


if TYPE_CHECKING:
    import subprocess  # a third of the time that this module takes to import, and most programs find a node

Child: TypeAlias = "subprocess.Popen[bytes]"

libraries: list[str] = []  # modules that the libraries of zmesh which this program has imported need in its workers


class NodeProcess:
    """A node that this program has started. `record` is what rundir.find returns."""

    def __init__(self, record: dict[str, Any]) -> None:
        self.record = record
        self.pid: int = record["pid"]


def describe_status(status: int) -> tuple[int | None, str | None, str]:
    """Return (exit code, signal name, end of a sentence) for a status of waitpid."""
    if os.WIFSIGNALED(status):
        number = os.WTERMSIG(status)
        try:
            name = signal.Signals(number).name
        except ValueError:
            name = f"signal {number}"
        return None, name, f"was killed by {name}"
    code = os.waitstatus_to_exitcode(status)
    return code, None, f"exited with code {code}"


class WallClock:
    """Says what to add to the monotonic time to have seconds since 1970: the same each time, until a clock is set."""

    def __init__(self) -> None:
        self._offset = time() - monotonic()

    def __call__(self) -> float:
        """Return it."""
        offset = time() - monotonic()
        if abs(offset - self._offset) > CLOCK_SET_S:
            self._offset = offset
        return self._offset


def command_of(pid: int) -> str:
    """Return the command line of a process; "" if it has ended."""
    return redact(_system.command_of(pid, 2 * COMMAND_BYTES_MAX))[:COMMAND_BYTES_MAX]  # cutting may split a URL


def open_pidfd(pid: int) -> int | None:
    """Return a descriptor that is readable when the process has ended; None if it has ended already."""
    try:
        return _system.watch_process(pid)
    except OSError as error:
        if error.errno not in (errno.ESRCH, errno.EINVAL, errno.ENOENT):  # the last two: the pid is that of a thread
            raise
        return None


def wait_exit(pidfd: int, timeout_s: float | None) -> bool:
    """Wait until the process of a pidfd has ended. Return False if it has not within the timeout."""
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(None if timeout_s is None else timeout_s * 1000))


def kill(pidfd: int, number: int = signal.SIGKILL) -> None:
    """Send a signal to the process of a pidfd, if it has not ended."""
    with contextlib.suppress(ProcessLookupError):
        _system.signal_process(pidfd, number)


def current_directory() -> str:
    """Return the working directory of this process; "" if it was deleted."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def import_path() -> list[str]:
    """Return sys.path with absolute paths, for a process in another directory."""
    here = current_directory()  # relative paths in a deleted directory are left out
    return [os.path.normpath(os.path.join(here, path)) for path in sys.path if here or os.path.isabs(path)]


def from_here(path: str) -> str:
    """Return an absolute path, for a process in another directory.

    Raises:
        ConfigError: the path is relative, and the working directory was deleted.
    """
    try:
        return os.path.abspath(path)
    except FileNotFoundError:
        raise ConfigError(
            f"the relative path {path!r} cannot be used, as the working directory of this program was deleted: give an "
            "absolute path"
        ) from None


def resolved(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of a node with absolute paths."""
    paths = {key: settings[key] for key in _PATH_SETTINGS if settings.get(key)}
    return settings | {key: from_here(os.path.expanduser(path)) for key, path in paths.items()}


def start_node(
    settings: dict[str, Any], *, private: bool, name: str = "default", meanwhile: Callable[[], None] = lambda: None
) -> NodeProcess:
    """Start a node and wait until it is ready.

    Args:
        settings: see _runtime/host/machine.py. They are sent through a pipe, not in argv or the environment.
        private: the node ends with this process. Otherwise it outlives it, and is found by its name.
        name: name of a node that is not private.
        meanwhile: called while the node starts, which takes more than 50 ms.

    Raises:
        AlreadyRunningError: a node of this name runs.
        ConfigError: a setting is invalid.
        NotRunningError: the node died before it was ready, or is a guest and reached no member.
    """
    import subprocess

    order = resolved(settings) | {"name": None if private else name, "driver": os.getpid() if private else 0}
    order["libraries"] = libraries if private else []  # the workers of others do not need them
    places = {key: from_here(os.environ[key]) for key in PATH_VARIABLES if os.environ.get(key)}
    # The node runs the same zmesh as this program, whose directory may have left the import path. An editable install
    # needs none, and the other packages of its clone, such as `tests`, would hide those of the user.
    is_editable = any("__editable___zmesh" in str(getattr(finder, "__module__", "")) for finder in sys.meta_path)
    path = import_path() + ([] if is_editable else [os.path.dirname(os.path.dirname(zmesh.__file__))])
    ready_read, ready_write = _pipe()
    try:
        # Not -S: workers must import editable installs. Not -E: they need PYTHONHASHSEED.
        # Linux shares the CPUs first between sessions (autogroup, see sched(7)). So a private node stays in the session
        # of its program, or answers could wait for other processes there. A group of its own protects it from Ctrl-C.
        process = subprocess.Popen(
            [sys.executable, "-P", "-c", _BOOT.format(path=path, ready=ready_write)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            pass_fds=[ready_write],
            start_new_session=not private,
            process_group=0 if private else None,
            cwd="/",
            env=os.environ | places,
        )
    except BaseException:
        os.close(ready_read)
        raise
    finally:
        os.close(ready_write)
    assert process.stdin is not None
    assert process.stderr is not None
    join_s = JOIN_TIMEOUT_S + JOIN_BUSY_S if settings.get("join") else 0.0
    timeout_s = START_TIMEOUT_S + (settings.get("give_up") or join_s)
    deadline = monotonic() + timeout_s
    try:
        with contextlib.suppress(BrokenPipeError):
            process.stdin.write(json.dumps(order).encode())
            process.stdin.close()
        meanwhile()
        answer = _read_answer(ready_read, deadline)
    except BaseException:  # mostly Ctrl-C, which does not reach the node
        process.kill()
        process.wait()
        process.stdin.close()
        process.stderr.close()
        raise
    finally:
        os.close(ready_read)
    if answer is None:
        raise _failed_start(process, timeout_s if monotonic() >= deadline else None)
    process.stderr.close()
    if "error" in answer:
        process.wait()
        raise getattr(exceptions, answer["kind"])(answer["error"])
    _adopt(process)
    return NodeProcess(answer)


def start_dashboard(order: dict[str, Any], log: int, descriptors: Sequence[int] = ()) -> Child:
    """Start a dashboard that ends with this process. Its first line of output is its address, or what is wrong.

    Args:
        order: what zmesh/_dashboard/child.py reads: "node", "token", and "port" or "listener".
        log: the descriptor to which it writes errors.
        descriptors: those that it inherits.
    """
    import subprocess

    path = [*import_path(), os.path.dirname(os.path.dirname(zmesh.__file__))]
    process = subprocess.Popen(
        [sys.executable, "-P", "-c", _BOOT_DASHBOARD.format(path=path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=log,
        pass_fds=descriptors,
        process_group=0,  # Ctrl-C in a notebook or program does not end it
        cwd="/",
    )
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError):
        process.stdin.write(json.dumps(order | {"parent": os.getpid()}).encode())
        process.stdin.close()
    return process


def start_command(text: str, output: int) -> Child:
    """Start a command of the shell in the user's home directory, in a session of its own.

    Args:
        output: the descriptor to which it writes its output and its errors.
    """
    import subprocess

    path = f"{os.environ.get('PATH', os.defpath)}:{os.path.dirname(sys.executable)}"  # `zmesh` is there, at least
    home = os.path.expanduser("~")
    return subprocess.Popen(
        ["/bin/sh", "-c", text],
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        start_new_session=True,
        cwd=home if os.path.isdir(home) else "/",
        env=os.environ | {"PATH": path},
    )


def kill_session(pid: int) -> None:
    """Kill a process that leads a session, with all in its group. It must not have been waited for yet."""
    with contextlib.suppress(ProcessLookupError):
        _system.signal_group(pid, signal.SIGKILL)


def _pipe() -> tuple[int, int]:
    """Return a pipe with descriptors above 2, even if the program has closed its standard streams.

    Source: fcntl(2): F_DUPFD_CLOEXEC returns the lowest free number that is not below its argument.
    """
    ends = os.pipe()
    try:
        read, write = (fcntl.fcntl(end, fcntl.F_DUPFD_CLOEXEC, 3) for end in ends)
    finally:
        for end in ends:
            os.close(end)
    return read, write


def _adopt(process: Child) -> None:
    """Keep subprocess from warning that the node still runs when the Popen object is deleted."""
    process.returncode = 0


def _failed_start(process: Child, late_s: float | None) -> NotRunningError:
    """End a node that did not become ready, and return the error; `late_s` is how long it had, if that was why."""
    assert process.stderr is not None
    process.kill()
    with process.stderr:
        tail = process.stderr.read()[-2000:].decode(errors="replace")
    code = process.wait()
    why = f"exit code {code}" if late_s is None else f"not ready after {late_s:g} s: the machine may be overloaded"
    return NotRunningError(f"the node did not start ({why}). Its last output:\n{tail}")


def _read_answer(fd: int, deadline: float) -> dict[str, Any] | None:
    """Read the line of JSON that a node writes when it is ready; None if it has ended, or has not by the deadline."""
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    data = b""
    while not data.endswith(b"\n"):
        if not poll.poll(max(0.0, (deadline - monotonic()) * 1000)):
            return None
        chunk = os.read(fd, 65536)
        if not chunk:
            return None
        data += chunk
    answer: dict[str, Any] = json.loads(data)
    return answer


def stop_node(
    record: dict[str, Any], timeout_s: float, *, now: bool = False, tell: Callable[[str], None] = lambda text: None
) -> dict[str, Any]:
    """Stop a node, and kill it after the timeout. Does nothing if it has ended already.

    Args:
        record: the record of the node, from rundir.find.
        timeout_s: seconds to wait for its end.
        now: the node does not wait for other hosts, and is killed after NOW_TIMEOUT_S.
        tell: called with what the node still does, if it does not end at once.

    Returns:
        The leave report of the node: "moved", "lost" and "notes", if it had objects that other hosts need.
    """
    pidfd = open_pidfd(record["pid"])
    if pidfd is None:
        return {}
    leave_report = rundir.open_leave_report(record["path"])
    try:
        # After opening the pidfd, so that the check is about the process of the pidfd, not a later one with its pid.
        found = rundir.running(record["path"])
        if found is None or (found["pid"], found["node"]) != (record["pid"], record["node"]):
            return {}
        timeout_s = min(timeout_s, NOW_TIMEOUT_S) if now else timeout_s
        obeyed = _ask_to_end(pidfd, timeout_s, now, _teller(leave_report, tell))
        if not obeyed:
            kill(pidfd)
            wait_exit(pidfd, timeout_s)
        fd, leave_report = leave_report, None
        told = rundir.read_leave_report(fd) if fd is not None else {}
        return told if obeyed else told | {"notes": [f"the node did not stop within {timeout_s:g} s and was killed"]}
    finally:
        os.close(pidfd)
        if leave_report is not None:
            os.close(leave_report)


def _teller(leave_report: int | None, tell: Callable[[str], None]) -> Callable[[], None]:
    """Return a function that tells what a node waits for. That it gives no reason is told only after SILENT_S."""
    no_reason, explained_s = rundir.still_does(None), monotonic()

    def look() -> None:
        nonlocal explained_s
        doing = rundir.still_does(leave_report)
        if doing != no_reason:
            explained_s = monotonic()
        if doing != no_reason or monotonic() - explained_s >= SILENT_S:
            tell(doing)

    return look


def _ask_to_end(pidfd: int, timeout_s: float, now: bool, look: Callable[[], None]) -> bool:
    """Ask a node to end, and return whether it did in time. After a second SIGTERM it does not wait for other hosts."""
    deadline = monotonic() + timeout_s
    kill(pidfd, signal.SIGTERM)
    kill(pidfd, signal.SIGCONT)  # it may be suspended
    while not wait_exit(pidfd, min(ASK_AGAIN_S if now else LOOK_AGAIN_S, max(0.0, deadline - monotonic()))):
        if monotonic() >= deadline:
            return False
        if now:
            kill(pidfd, signal.SIGTERM)
        else:
            look()
    return True


def reap(pid: int) -> None:
    """Collect the exit status of a child process, so that it does not stay as a zombie."""
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)


def fork() -> int:
    """Fork without Python's warning about threads. Under `-W error`, Python 3.15 raises it and loses the pid."""
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        return os.fork()
