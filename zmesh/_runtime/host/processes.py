"""Starts and stops nodes for drivers and CLI commands, and watches processes by pidfd."""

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
from typing import TYPE_CHECKING, Any

from zmesh import _system, exceptions
from zmesh._options.variables import HASH_SEED, without_launcher
from zmesh._runtime.host import rundir
from zmesh.exceptions import ConfigError, NotRunningError

# How long to wait for a new node; generous, because a node that fails reports its error at once anyway.
START_TIMEOUT_S = 60.0
JOIN_TIMEOUT_S = 10.0
JOIN_BUSY_S = 80.0  # extra time to join the mesh if a member has accepted the node's connection but is slow to reply
COMMAND_BYTES_MAX = 1024
CLOCK_STEP_S = 0.01
NOW_TIMEOUT_S = 5.0
SIGTERM_INTERVAL_S = 0.2
SILENT_S = 10.0  # the user is told if a stopping node goes this long without reporting what it is waiting for
# Time between progress reports while a node stops. A node that no other host depends on exits before the first report.
PROGRESS_INTERVAL_S = 1.5
# Settings and environment variables that hold paths. The paths are made absolute, as the node runs in another
# directory.
_PATH_SETTINGS = ("key_file", "spill_directory")
PATH_VARIABLES = ("TMPDIR", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_RUNTIME_DIR", "XDG_STATE_HOME", "ZMESH_CACHE_DIR")
# The node starts with garbage collection disabled, because collection slows imports and frees almost nothing. The node
# enables collection after start-up.
_BOOT = (
    "import gc, sys; gc.disable(); sys.path[:] = {path!r}; from zmesh._runtime.node.start import main; main({ready})"
)
_BOOT_DASHBOARD = "import sys; sys.path[:] = {path!r}; from zmesh._dashboard.child import main; main()"


if TYPE_CHECKING:
    import subprocess  # imported lazily, because most programs use a running node

type Child = "subprocess.Popen[bytes]"

# The modules that a private node preloads in its workers. zmesh's libraries add theirs when this program imports them.
libraries: list[str] = []


class NodeProcess:
    """A node that this process has started. `record` is what rundir.find returns."""

    def __init__(self, record: dict[str, Any]) -> None:
        self.record = record
        self.pid: int = record["pid"]


def describe_status(status: int) -> tuple[int | None, str | None, str]:
    """Return (exit code, signal name, a phrase such as "exited with code 1") for a wait status."""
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
    """The offset from monotonic time to Unix time. It stays constant unless the system clock is adjusted."""

    def __init__(self) -> None:
        self._offset = time() - monotonic()

    def __call__(self) -> float:
        """Return the offset in seconds."""
        offset = time() - monotonic()
        if abs(offset - self._offset) > CLOCK_STEP_S:
            self._offset = offset
        return self._offset


def command_of(pid: int) -> str:
    """Return the command line of a process, or "" if the process has exited."""
    # Redact credentials before truncating, because a truncated URL might no longer be recognized as containing any.
    from zmesh._base.urls import redact

    return redact(_system.command_of(pid, 2 * COMMAND_BYTES_MAX))[:COMMAND_BYTES_MAX]


def open_pidfd(pid: int) -> int | None:
    """Return a descriptor that becomes readable when a process exits, or None if the process has already exited."""
    try:
        return _system.watch_process(pid)
    except OSError as error:
        # EINVAL and ENOENT mean that the pid belongs to a thread.
        if error.errno not in (errno.ESRCH, errno.EINVAL, errno.ENOENT):
            raise
        return None


def wait_exit(pidfd: int, timeout_s: float | None) -> bool:
    """Wait until the process that a pidfd refers to has exited. Return False if the timeout expires first."""
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(None if timeout_s is None else timeout_s * 1000))


def kill(pidfd: int, number: int = signal.SIGKILL) -> None:
    """Send a signal to the process that a pidfd refers to. Do nothing if the process has exited."""
    with contextlib.suppress(ProcessLookupError):
        _system.signal_process(pidfd, number)


def current_directory() -> str:
    """Return the working directory of this process, or "" if the directory was deleted."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def import_path() -> list[str]:
    """Return sys.path with its entries made absolute, so that a process in another directory can use them."""
    cwd = current_directory()  # if the working directory was deleted, relative entries are omitted
    return [os.path.normpath(os.path.join(cwd, path)) for path in sys.path if cwd or os.path.isabs(path)]


def absolute_path(path: str) -> str:
    """Make a path absolute, so that a process in another directory can use it.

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
    """Return a copy of a node's settings in which paths are absolute."""
    paths = {key: settings[key] for key in _PATH_SETTINGS if settings.get(key)}
    return settings | {key: absolute_path(os.path.expanduser(path)) for key, path in paths.items()}


def start_node(
    settings: dict[str, Any],
    *,
    private: bool,
    name: str = "default",
    late_settings: Callable[[], dict[str, Any]] = dict,
    meanwhile: Callable[[], None] = lambda: None,
) -> NodeProcess:
    """Start a node and wait until it is ready.

    Args:
        settings: see _runtime/host/capacity.py. They are sent through a pipe, not in argv or the environment.
        private: whether the node exits with this process. Otherwise it keeps running, and drivers find it by name.
        name: name of a node that is not private.
        late_settings: returns further settings while Python starts. If it raises, the node has created nothing yet.
        meanwhile: called while the node starts, so that the caller can do other work in the meantime.

    Raises:
        AlreadyRunningError: a node with this name is already running.
        ConfigError: a setting is invalid.
        NotRunningError: the node died before it was ready, or belongs to a remote client and reached no member.
    """
    config = resolved(settings) | {"name": None if private else name, "driver": os.getpid() if private else 0}
    # Preload libraries only in a private node, because a shared node also serves jobs that do not need them.
    config["libraries"] = libraries if private else []
    process, ready_read = _launch(private=private)
    assert process.stdin is not None
    assert process.stderr is not None
    try:
        config |= late_settings()
        join_s = JOIN_TIMEOUT_S + JOIN_BUSY_S if config.get("join") else 0.0
        timeout_s = START_TIMEOUT_S + (settings.get("give_up") or join_s)
        deadline = monotonic() + timeout_s
        with contextlib.suppress(BrokenPipeError):
            process.stdin.write(json.dumps(config).encode())
            process.stdin.close()
        meanwhile()
        reply = _read_reply(ready_read, deadline)
    except BaseException:  # usually Ctrl-C; the node does not receive that signal, so it must be killed here
        process.kill()
        process.wait()
        process.stdin.close()
        process.stderr.close()
        raise
    finally:
        os.close(ready_read)
    if reply is None:
        raise _failed_start(process, timeout_s if monotonic() >= deadline else None)
    process.stderr.close()
    if "error" in reply:
        process.wait()
        raise getattr(exceptions, reply["kind"])(reply["error"])
    _adopt(process)
    return NodeProcess(reply)


def _launch(*, private: bool) -> "tuple[subprocess.Popen[bytes], int]":
    """Start the process of a node. Also return the descriptor on which it reports that it is ready."""
    import subprocess

    path_variables = {key: absolute_path(os.environ[key]) for key in PATH_VARIABLES if os.environ.get(key)}
    # The node must import the same zmesh as this process, so add zmesh's directory in case it is no longer on sys.path.
    # An editable install is the exception. It needs no path entry, and adding its repository would let the other
    # packages there, such as `tests`, shadow the user's packages.
    is_editable = any("__editable___zmesh" in str(getattr(finder, "__module__", "")) for finder in sys.meta_path)
    path = import_path() + ([] if is_editable else [os.path.dirname(os.path.dirname(exceptions.__file__))])
    variables = without_launcher(os.environ) | path_variables
    if not (private and variables.get("PYTHONHASHSEED", "").isdigit()):
        variables["PYTHONHASHSEED"] = HASH_SEED
    if not private:  # ssh and systemd activate no environment
        from zmesh._runtime.host import conda

        variables = conda.activated(variables)
    ready_read, ready_write = _pipe()
    try:
        # Python runs without -S, because workers must import editable installs, and without -E, because they need
        # PYTHONHASHSEED.
        # A private node stays in its driver's Unix session. Linux divides CPU time between sessions first (autogroup,
        # see sched(7)), so in a separate session the node's replies could be delayed by other processes of the driver's
        # session. The node does get its own process group, so that Ctrl-C does not reach it.
        process = subprocess.Popen(
            [sys.executable, "-P", "-c", _BOOT.format(path=path, ready=ready_write)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            pass_fds=[ready_write],
            start_new_session=not private,
            process_group=0 if private else None,
            cwd="/",
            env=variables,
        )
    except BaseException:
        os.close(ready_read)
        raise
    finally:
        os.close(ready_write)
    return process, ready_read


def start_dashboard(config: dict[str, Any], log: int, descriptors: Sequence[int] = ()) -> Child:
    """Start a dashboard that exits with this process.

    The first line that the dashboard prints is either its address or an error.

    Args:
        config: the settings that zmesh/_dashboard/child.py reads: "node", "token", and "port" or "listener".
        log: the descriptor for the dashboard's stderr.
        descriptors: additional descriptors for the dashboard to inherit.
    """
    import subprocess

    path = [*import_path(), os.path.dirname(os.path.dirname(exceptions.__file__))]
    process = subprocess.Popen(
        [sys.executable, "-P", "-c", _BOOT_DASHBOARD.format(path=path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=log,
        pass_fds=descriptors,
        process_group=0,  # so that Ctrl-C in a notebook or script does not stop the dashboard
        cwd="/",
    )
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError):
        process.stdin.write(json.dumps(config | {"parent": os.getpid()}).encode())
        process.stdin.close()
    return process


def start_command(text: str, output: int) -> Child:
    """Start a shell command in the user's home directory, in a new session.

    Args:
        output: the descriptor for the command's stdout and stderr.
    """
    import subprocess

    path = f"{os.environ.get('PATH', os.defpath)}:{os.path.dirname(sys.executable)}"  # so that `zmesh` is found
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
    """Kill a session leader and its process group. The leader must not have been reaped yet."""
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
    """Suppress the "still running" warning that `subprocess` emits when the node's Popen object is deleted."""
    process.returncode = 0


def _failed_start(process: Child, timeout_s: float | None) -> NotRunningError:
    """Kill a node that did not become ready, and return the error.

    `timeout_s` is None unless the start-up timed out.
    """
    assert process.stderr is not None
    process.kill()
    with process.stderr:
        tail = process.stderr.read()[-2000:].decode(errors="replace")
    code = process.wait()
    reason = (
        f"exit code {code}" if timeout_s is None else f"not ready after {timeout_s:g} s: the machine may be overloaded"
    )
    return NotRunningError(f"the node did not start ({reason}). Its last output:\n{tail}")


def _read_reply(fd: int, deadline: float) -> dict[str, Any] | None:
    """Read the line of JSON that a node writes when it is ready.

    Return None if the node exits or the deadline passes first.
    """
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
    reply: dict[str, Any] = json.loads(data)
    return reply


def stop_node(
    record: dict[str, Any],
    timeout_s: float,
    *,
    now: bool = False,
    on_progress: Callable[[str], None] = lambda text: None,
) -> dict[str, Any]:
    """Stop a node, and kill it if the timeout expires. Do nothing if the node has already exited.

    Args:
        record: the record of the node, from rundir.find.
        timeout_s: seconds to wait for the node to exit.
        now: stop without waiting for other hosts, and kill the node after NOW_TIMEOUT_S.
        on_progress: called with the node's current activity, if the node does not exit immediately.

    Returns:
        The node's shutdown report. If the node had objects that other hosts need, the report contains the keys "moved",
        "lost" and "notes".
    """
    pidfd = open_pidfd(record["pid"])
    if pidfd is None:
        return {}
    leave_report = rundir.open_leave_report(record["path"])
    try:
        # Check the node's record only after opening the pidfd. This ensures that the pidfd refers to the node, and not
        # to a process that has reused the node's pid.
        current = rundir.running(record["path"])
        if current is None or (current["pid"], current["node"]) != (record["pid"], record["node"]):
            return {}
        timeout_s = min(timeout_s, NOW_TIMEOUT_S) if now else timeout_s
        has_exited = _request_exit(pidfd, timeout_s, now, _progress_reporter(leave_report, on_progress))
        if not has_exited:
            kill(pidfd)
            wait_exit(pidfd, timeout_s)
        fd, leave_report = leave_report, None
        report = rundir.read_leave_report(fd) if fd is not None else {}
        return (
            report
            if has_exited
            else report | {"notes": [f"the node did not stop within {timeout_s:g} s and was killed"]}
        )
    finally:
        os.close(pidfd)
        if leave_report is not None:
            os.close(leave_report)


def _progress_reporter(leave_report: int | None, on_progress: Callable[[str], None]) -> Callable[[], None]:
    """Return a function that passes a stopping node's current activity to `on_progress`.

    If the node reports no activity, `on_progress` is not called until SILENT_S has passed.
    """
    no_reason, explained_s = rundir.current_activity(None), monotonic()

    def report_progress() -> None:
        nonlocal explained_s
        activity = rundir.current_activity(leave_report)
        if activity != no_reason:
            explained_s = monotonic()
        if activity != no_reason or monotonic() - explained_s >= SILENT_S:
            on_progress(activity)

    return report_progress


def _request_exit(pidfd: int, timeout_s: float, now: bool, report_progress: Callable[[], None]) -> bool:
    """Send SIGTERM, and return whether the node exited in time.

    If `now` is True, the signal is repeated, which makes the node exit without waiting for other hosts.
    """
    deadline = monotonic() + timeout_s
    kill(pidfd, signal.SIGTERM)
    kill(pidfd, signal.SIGCONT)  # the node may be suspended
    while not wait_exit(
        pidfd, min(SIGTERM_INTERVAL_S if now else PROGRESS_INTERVAL_S, max(0.0, deadline - monotonic()))
    ):
        if monotonic() >= deadline:
            return False
        if now:
            kill(pidfd, signal.SIGTERM)
        else:
            report_progress()
    return True


def reap(pid: int) -> None:
    """Collect the exit status of a child process, so that it does not stay as a zombie."""
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)


def fork() -> int:
    """Fork with Python's warning about multi-threaded forks suppressed.

    Under `-W error`, Python 3.15 would raise the warning after forking, and the child's pid would be lost.
    """
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        return os.fork()
