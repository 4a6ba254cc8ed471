"""Start, stop and inspect long-running nodes: the Python API behind `zmesh up`, `down` and `status`.

These nodes outlive the program that starts them. All functions except `run` can be called from any thread.
"""

import contextlib
import json
import os
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._options import init as init_settings
from zmesh._wire.messages.nodes import ACTIVE_STATES
from zmesh.exceptions import AlreadyRunningError, ConfigError, GetTimeoutError, NodeDiedError, NotRunningError

STOP_TIMEOUT_S = 65.0  # 30 s for other hosts' tasks, 30 s to copy objects to other hosts, and time to exit
JOBS_FOLDER = ".jobs"  # next to the nodes' directories, with one subdirectory per node; not a valid node name
STOPPED_FILE = "stopped"  # in such a subdirectory: the IDs of the nodes that `stop` has stopped


@dataclass(slots=True, frozen=True)
class RunningNode:
    """A node that this user runs on this host.

    Attributes:
        name: The name of the node.
        id: The node ID.
        pid: The process ID of the node.
        address: The HOST:PORT at which other hosts reach it.
        warning: A warning for the user, such as a low limit on open files, or "".
        new: False if the node was already running.
        dashboard: The URL of its dashboard, or "" if it has none.
    """

    name: str
    id: str
    pid: int
    address: str
    warning: str = ""
    new: bool = True
    dashboard: str = ""


@dataclass(slots=True, frozen=True)
class StoppedNode:
    """A stopped node, and what happened to the objects that only it held and that other hosts need.

    Attributes:
        name: The name of the node.
        moved: The number of objects that were copied to other hosts.
        lost: The number of objects that were lost.
        notes: Messages about anything that was or may have been lost.
    """

    name: str
    moved: int = 0
    lost: int = 0
    notes: list[str] = field(default_factory=list)


def start(name: str, settings: dict[str, Any]) -> RunningNode:
    """Start a node that outlives this program, and wait until it is up.

    If a node of this name is already running with the same settings, it is returned instead.

    Args:
        name: The name of the node: 1 to 32 letters, digits, dots, dashes or underscores.
        settings: Optional settings that correspond to the options of `zmesh up`: "host", "port", "advertise", "join" (a
            list of (host, port) pairs), "key_file", "labels", "num_cpus", "num_gpus", "resources", "store_bytes",
            "spill_directory", "spill_bytes_max", "spill_compression", "memory_limit" (total bytes for all workers),
            "preload" (modules imported before workers start), "trusted_network" and "dashboard" (a port, or None for no
            dashboard).
            "leave_when" is a shell command that runs every 5 s; the node leaves the mesh when it succeeds.
            "leave_within" is the time in seconds allowed for leaving, also after SIGTERM. "give_up" is the time in
            seconds allowed for reaching the "join" members. "memory_steady_at" and "memory_kill_at" are fractions of
            the memory, 0.8 and 0.92 by default: above the first the node starts no more tasks, and above the second it
            kills some.

    Raises:
        AlreadyRunningError: A node of this name is running with different settings, which the message lists.
        ConfigError: A setting is invalid.
        MeshError: A node of this name is running with another version of zmesh.
        NotRunningError: A node of this name exists but does not respond.
    """
    from zmesh._runtime.host import processes, rundir

    settings = settings | {"preload": init_settings.check_modules(settings.get("preload") or ())}
    record = rundir.find(name)
    if record is None or record["private"]:
        try:
            record = processes.start_node(settings, private=False, name=name).record
            warning = ". ".join(filter(None, (record.get("warning"), _resume_jobs(record))))
            return _described(name, record | {"warning": warning}, new=True)
        except AlreadyRunningError:  # another process is starting this node, and it may not be ready yet
            deadline = time.monotonic() + processes.START_TIMEOUT_S
            while (record := rundir.find(name)) is None:
                if time.monotonic() >= deadline:
                    raise
                time.sleep(0.02)
    rundir.check_version(record, "this command")
    had = record["settings"]
    # Only settings that were given must agree. A host or port may also agree with what the node chose by itself.
    asked = {
        key: value for key, value in processes.resolved(settings).items() if value not in (None, [], (), {}, "none")
    }
    asked = json.loads(json.dumps(asked))
    differs = {key: value for key, value in asked.items() if value not in (had.get(key), record.get(key))}
    if differs:
        wrong = "; ".join(f"{key} is {had.get(key)!r}, not {value!r}" for key, value in sorted(differs.items()))
        text = f"node {name!r} is already running (pid {record['pid']}) with different settings: {wrong}"
        raise AlreadyRunningError(f"{text}. Stop it first with `zmesh down`, or use another --name")
    from zmesh._runtime.connect import connect

    try:
        connect.observe(name).shutdown()
    except NotRunningError:
        if rundir.find(name) is not None:
            raise
        return start(name, settings)  # it was killed a moment ago
    return _described(name, record, new=False)


def _job_folders(run_dir: str) -> list[str]:
    """Return where a node's job records may be: in its state directory, if it has one, and the runtime directory."""
    from zmesh._runtime.host import rundir

    top, name = os.path.split(run_dir)
    record = rundir.running(run_dir) or {}
    if record.get("settings", {}).get("ray"):  # scripts expect `ray start` to give a cluster without earlier jobs
        return [os.path.join(run_dir, rundir.TRANSIENT_JOBS)]
    state = record.get("state_directory")
    return [*([state] if state else []), os.path.join(top, JOBS_FOLDER, name)]


def _resume_jobs(record: dict[str, Any]) -> str:
    """Start the job manager of a new node if an earlier one has left records. Return a warning, or ""."""
    import glob
    import subprocess
    import tempfile

    if not any(glob.glob("*/states/*", root_dir=folder) for folder in _job_folders(record["path"])):
        return ""
    command = [sys.executable, "-P", "-m", "zmesh._jobs.resume", record["name"]]  # this process may have a session
    try:
        # In a directory without files, because a program's files are sent to other hosts.
        with tempfile.TemporaryDirectory(dir=record["path"]) as empty:
            done = subprocess.run(command, cwd=empty, capture_output=True, timeout=60, check=True)
    except OSError, subprocess.SubprocessError:
        return "its saved jobs were not resumed: run `zmesh job list` to try again and see why"
    if jobs := done.stdout.decode(errors="replace").splitlines():
        others = f" and {len(jobs) - 1} more" if len(jobs) > 1 else ""
        return f"it resumes the unfinished job {jobs[0]}{others}: check `zmesh job list` before you submit a job again"
    return ""


def _described(name: str, record: dict[str, Any], *, new: bool) -> RunningNode:
    from zmesh._runtime.host import machine

    address = machine.format_address(record["host"], record["port"])
    warning = record.get("warning", "")
    return RunningNode(name, record["node"], record["pid"], address, warning, new, record.get("dashboard", ""))


def parse_address(text: str, but: str = "") -> tuple[str, int]:
    """Resolve the name or address of a member to (host, port).

    Args:
        text: The name of a node on this host, `host`, `host:port` or `[v6]:port`. The port defaults to 27700.
        but: A node name that is not resolved locally, because it is the node that is joining.

    Raises:
        ConfigError: The text is neither a node name nor an address.
    """
    from zmesh._runtime.host import machine, rundir

    record = rundir.find(text) if text != but else None
    return machine.parse_address(text) if record is None else (record["host"], record["port"])


def stop(
    name: str, *, now: bool = False, within_s: float | None = None, tell: Callable[[str], None] = lambda text: None
) -> StoppedNode:
    """Stop a node that this user started, and wait for it to exit: up to 65 s if other hosts depend on it.

    Args:
        name: The name of the node.
        now: Do not wait for other hosts. Their tasks on this node are retried elsewhere, and objects stored only on
            this node are lost.
        within_s: The time limit in seconds, instead of 65.
        tell: Called with a message about what the node is waiting for, whenever that changes.

    Raises:
        NotRunningError: No node of this name is running.
        ConfigError: `name` is an address.
    """
    from zmesh._runtime.host import processes, rundir

    record = rundir.find(name)
    if record is None and rundir.is_address(name):
        raise ConfigError(f"{name!r} is an address: log in to that host and stop the node there by its name")
    if record is None:
        raise NotRunningError(rundir.describe_missing(name))
    if within_s is not None:
        rundir.set_leave_timeout(record["path"], within_s)
    _record_stop(record)
    last = ""

    def pass_on(doing: str) -> None:
        nonlocal last
        if doing != last:
            tell(f"node {name} (pid {record['pid']}) is still running: {doing}")
        last = doing

    timeout_s = within_s or record.get("settings", {}).get("leave_within") or STOP_TIMEOUT_S
    return StoppedNode(name, **processes.stop_node(record, timeout_s, now=now, on_progress=pass_on))


def _record_stop(record: dict[str, Any]) -> None:
    """Record that a node is stopped deliberately, so that its jobs do not use up a restart when they resume."""
    for folder in _job_folders(record["path"]):  # without jobs there is no folder
        with contextlib.suppress(OSError), open(os.path.join(folder, STOPPED_FILE), "ab") as file:
            file.write(f"{record['node']}\n".encode())


def stop_all(**how: Any) -> list[StoppedNode]:
    """Stop all nodes that this user started with `zmesh up`, one at a time. Takes the keyword arguments of `stop`."""
    return [stop(name, **how) for name in running()]


def running() -> list[str]:
    """Return the names of the nodes that this user started on this host with `zmesh up`."""
    from zmesh._runtime.host import rundir

    return [record["name"] for record in rundir.list_running() if not record["private"]]


def status(name: str) -> dict[str, Any]:
    """Return the status of a node, in the format of `zmesh.status()`.

    Raises:
        NotRunningError: No node of this name is running.
    """
    from zmesh._runtime.connect import connect

    session = connect.observe(name)
    try:
        return session.status()
    finally:
        session.shutdown()


def objects(name: str) -> list[dict[str, Any]]:
    """Return the objects in a node's mesh, in the format of `zmesh.util.state.list_objects`.

    Raises:
        NotRunningError: No node of this name is running.
    """
    from zmesh._runtime.connect import connect
    from zmesh._runtime.session import listing

    session = connect.observe(name)
    try:
        return listing.list_objects(session)
    finally:
        session.shutdown()


def stacks(name: str | None = None) -> list[tuple[str, str]]:
    """Return (description, Python stacks of all threads) for each process of a node, even if the node hangs.

    Args:
        name: The name of the node. None selects all of this user's nodes on this host, including private ones.

    Raises:
        NotRunningError: No node of this name is running.
    """
    from zmesh._runtime.host import rundir
    from zmesh._runtime.host import stacks as stack_dumps

    records = [rundir.find(name)] if name is not None else rundir.list_running()
    if records == [None]:
        raise NotRunningError(rundir.describe_missing(str(name)))
    found = []
    for record in filter(None, records):
        run_dir = rundir.RunDir(record["path"])
        for pid, what in stack_dumps.processes_of(record["pid"]):
            if text := stack_dumps.read(run_dir, pid, what):
                found.append((f"{what} {pid} of node {record['name'] or record['node']}", text))
    return found


def check_host(name: str = "default", key_file: str | None = None) -> list[dict[str, str]]:
    """Run the host checks of `zmesh doctor`. Each result has the keys "name", "status", "found" and "advice".

    Args:
        name: The node whose key and log are checked, if it is running on this host.
        key_file: A keyring to check instead of the node's.
    """
    from zmesh._runtime.connect import doctor

    return [asdict(check) for check in doctor.check_host(name, key_file)]


def ask_all(name: str, timeout: float) -> list[tuple[dict[str, Any], dict[str, Any] | None]]:
    """Request the status of every member of a node's mesh.

    Args:
        name: The name of the node that provides the list of members.
        timeout: The time to wait for each member, in seconds.

    Returns:
        One pair per member: its row in the node's status, and its own status or None if it did not respond.
        That status also has the key `packages`: the version of each distribution by name.

    Raises:
        NotRunningError: No node of this name is running.
    """
    from zmesh._runtime.connect import connect

    session = connect.observe(name)
    try:
        own = session.status(packages=True)
        found: list[tuple[dict[str, Any], dict[str, Any] | None]] = []
        for member in own["members"]:
            reply: dict[str, Any] | None = own if member["node"] == own["node"] else None
            if reply is None and member["state"] in ACTIVE_STATES:
                with contextlib.suppress(GetTimeoutError):
                    reply = session.status(timeout, member["node"], packages=True)
            found.append((member, reply))
        return found
    finally:
        session.shutdown()


def run(name: str, settings: dict[str, Any], announce: Callable[[RunningNode], None]) -> StoppedNode:
    """Start a node and wait until it exits.

    SIGINT, SIGTERM or SIGHUP stops the node gracefully, and a second signal stops it immediately. Call this only from
    the main thread, because it installs signal handlers.

    Args:
        name: The name of the node.
        settings: As for `start`.
        announce: Called once the node is up.

    Raises:
        AlreadyRunningError: A node of this name is already running.
        NodeDiedError: The node was killed or crashed.
    """
    from zmesh._runtime.host import processes, rundir

    def interrupt(number: int, frame: Any) -> None:
        raise KeyboardInterrupt

    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, interrupt)
    node = start(name, settings)
    if not node.new:
        raise AlreadyRunningError(f"node {name!r} is already running (pid {node.pid}): stop it first with `zmesh down`")
    leave_report = rundir.open_leave_report(os.path.join(rundir.base(), name))
    try:
        announce(node)
        pidfd = processes.open_pidfd(node.pid)
        if pidfd is not None:
            while not processes.wait_exit(pidfd, 0.5):  # a signal that comes just before a wait does not interrupt it
                pass
            os.close(pidfd)
    except KeyboardInterrupt:
        with contextlib.suppress(NotRunningError):
            try:
                return stop(name)
            except KeyboardInterrupt:
                return stop(name)  # sends a second SIGTERM, which makes the node exit without waiting
    if rundir.was_killed(name, node.id):
        words = rundir.RunDir(os.path.join(rundir.base(), name)).log_tail()
        raise NodeDiedError(f"node {name!r} (pid {node.pid}) was killed, or crashed{words}")
    return StoppedNode(name, **(rundir.read_leave_report(leave_report) if leave_report is not None else {}))
