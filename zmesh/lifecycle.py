"""Nodes that outlive a program: the functions behind `zmesh up`, `down` and `status`, for scripts. Any thread."""

import contextlib
import json
import os
import signal
import time
from collections.abc import Callable
from dataclasses import asdict, field
from typing import Any

from zmesh._dataclass import dataclass
from zmesh.exceptions import AlreadyRunningError, ConfigError, GetTimeoutError, NodeDiedError, NotRunningError
from zmesh.options import init as init_settings

STOP_TIMEOUT_S = 65.0  # 30 s for tasks of other hosts, 30 s to copy objects to other hosts, and some time to end
JOBS_FOLDER = ".jobs"  # beside the directories of the nodes, with a folder for each; no node can have this name
STOPPED_FILE = "stopped"  # in such a folder: the IDs of the nodes that `stop` has ended


@dataclass(slots=True, frozen=True)
class RunningNode:
    """A node of this user on this host."""

    name: str
    id: str
    pid: int
    address: str  # HOST:PORT, by which other hosts find it
    warning: str = ""  # e.g. that it may open few files
    new: bool = True  # False: it ran already
    dashboard: str = ""  # the address of its page, if it has one


@dataclass(slots=True, frozen=True)
class StoppedNode:
    """A node that was stopped, and what became of objects that only this node had and other hosts need."""

    name: str
    moved: int = 0  # number of objects that were copied to other hosts
    lost: int = 0  # number of objects that were lost
    notes: list[str] = field(default_factory=list)  # sentences about what was lost, or may be


def start(name: str, settings: dict[str, Any]) -> RunningNode:
    """Start a node that outlives this program, or return the node of this name if it runs with these settings.

    Waits until the node is up.

    Args:
        name: 1 to 32 letters, digits, dots, dashes or underscores.
        settings: as the options of `zmesh up`, each optional: "host", "port", "advertise", "join" (pairs of host and
            port), "key_file", "labels", "num_cpus", "num_gpus", "resources", "store_bytes", "spill_directory",
            "spill_bytes_max", "spill_compression", "memory_limit" (bytes that its workers may use together), "preload"
            (modules that workers have imported when they start), "dashboard" (port of its page; None: it has none).
            "leave_when" is a shell command that is run every 5 s: when it succeeds the node leaves. "leave_within" is
            how many seconds it then has, or after a SIGTERM; "give_up" how many it looks for the members to join.
            "memory_steady_at" and "memory_kill_at" are shares of the memory, by default 0.8 and 0.92: above the first
            the node starts no more tasks, above the second it kills some.

    Raises:
        AlreadyRunningError: a node of this name runs with other settings; the text says which.
        ConfigError: a setting is invalid.
        NotRunningError: a node of this name runs and does not answer.
    """
    from zmesh.runtime.host import processes, rundir

    settings = settings | {"preload": init_settings.check_modules(settings.get("preload") or ())}
    record = rundir.find(name)
    if record is None or record["private"]:
        try:
            return _described(name, processes.start_node(settings, private=False, name=name).record, new=True)
        except AlreadyRunningError:  # another process starts this node now, and it may not be ready yet
            deadline = time.monotonic() + processes.START_TIMEOUT_S
            while (record := rundir.find(name)) is None:
                if time.monotonic() >= deadline:
                    raise
                time.sleep(0.02)
    had = record.get("settings")  # the first release does not record them
    # Only settings that were given must agree. A host or port may also agree with what the node chose by itself.
    asked = {
        key: value for key, value in processes.resolved(settings).items() if value not in (None, [], (), {}, "none")
    }
    asked = json.loads(json.dumps(asked))
    had = had or asked | {key: record[key] for key in ("host", "port")}
    differs = {key: value for key, value in asked.items() if value not in (had.get(key), record.get(key))}
    if differs:
        wrong = "; ".join(f"{key} is {had.get(key)!r}, not {value!r}" for key, value in sorted(differs.items()))
        text = f"node {name!r} runs already (pid {record['pid']}), with other settings: {wrong}"
        raise AlreadyRunningError(f"{text}. Stop it first with `zmesh down`, or use another --name")
    from zmesh.runtime.connect import connect

    try:
        connect.observe(name, any_release=True).shutdown()
    except NotRunningError:
        if rundir.find(name) is not None:
            raise
        return start(name, settings)  # it was killed a moment ago
    return _described(name, record, new=False)


def _described(name: str, record: dict[str, Any], *, new: bool) -> RunningNode:
    from zmesh.runtime.host import machine, rundir

    address = machine.format_address(record["host"], record["port"])
    warning = rundir.mismatch(record, "this command") or record.get("warning", "")
    return RunningNode(name, record["node"], record["pid"], address, warning, new, record.get("dashboard", ""))


def parse_address(text: str, but: str = "") -> tuple[str, int]:
    """Return (host, port) of a member.

    Args:
        text: the name of a node on this host, `host`, `host:port` or `[v6]:port`; the port is 27700 if none is given.
        but: the name of a node that is not meant, as it is the one that looks for others.

    Raises:
        ConfigError: the text is neither a name nor an address.
    """
    from zmesh.runtime.host import machine, rundir

    record = rundir.find(text) if text != but else None
    return machine.parse_address(text) if record is None else (record["host"], record["port"])


def stop(
    name: str, *, now: bool = False, within_s: float | None = None, tell: Callable[[str], None] = lambda text: None
) -> StoppedNode:
    """Stop a node that this user started, and wait for its end: up to 65 s if other hosts need it.

    Args:
        name: name of the node.
        now: do not wait for other hosts. Their tasks on this node run again elsewhere, and objects that only this node
            has are lost.
        within_s: seconds in which it has to end, instead of 65.
        tell: is called with a sentence that says what the node waits for, each time that changes.

    Raises:
        NotRunningError: no node of this name runs.
        ConfigError: `name` is an address.
    """
    from zmesh.runtime.host import processes, rundir

    record = rundir.find(name)
    if record is None and rundir.is_address(name):
        raise ConfigError(f"{name!r} is an address: log in to that host and stop the node there by its name")
    if record is None:
        raise NotRunningError(rundir.absence(name))
    if within_s is not None:
        rundir.limit_leaving(record["path"], within_s)
    _note_stop(record)
    last = ""

    def pass_on(doing: str) -> None:
        nonlocal last
        if doing != last:
            tell(f"node {name} (pid {record['pid']}) still runs: {doing}")
        last = doing

    timeout_s = within_s or record.get("settings", {}).get("leave_within") or STOP_TIMEOUT_S
    return StoppedNode(name, **processes.stop_node(record, timeout_s, now=now, tell=pass_on))


def _note_stop(record: dict[str, Any]) -> None:
    """Note that a node is stopped on purpose, so that its jobs use up no restart when the next node finds them."""
    top, name = os.path.split(record["path"])
    path = os.path.join(top, JOBS_FOLDER, name, STOPPED_FILE)
    with contextlib.suppress(OSError), open(path, "ab") as file:  # without jobs there is no folder
        file.write(f"{record['node']}\n".encode())


def stop_all(**how: Any) -> list[StoppedNode]:
    """Stop all nodes that this user started with `zmesh up`, one after the other; `how`: see `stop`."""
    return [stop(name, **how) for name in running()]


def running() -> list[str]:
    """Return the names of the nodes that this user started here with `zmesh up`."""
    from zmesh.runtime.host import rundir

    return [record["name"] for record in rundir.list_running() if not record["private"]]


def status(name: str) -> dict[str, Any]:
    """Return the status of a node; see zmesh.status().

    Raises:
        NotRunningError: no node of this name runs.
    """
    from zmesh.runtime.connect import connect

    session = connect.observe(name, any_release=True)
    try:
        return session.status()
    finally:
        session.shutdown()


def objects(name: str) -> list[dict[str, Any]]:
    """Return the objects in the mesh of a node; see zmesh.util.state.list_objects.

    Raises:
        NotRunningError: no node of this name runs.
    """
    from zmesh.runtime.connect import connect
    from zmesh.runtime.session import listing

    session = connect.observe(name)
    try:
        return listing.list_objects(session)
    finally:
        session.shutdown()


def stacks(name: str | None = None) -> list[tuple[str, str]]:
    """Return (process, Python stacks of its threads) for each process of a node, also if the node hangs.

    Args:
        name: name of the node; None: all nodes of this user on this host, including private ones.

    Raises:
        NotRunningError: no node of this name runs.
    """
    from zmesh.runtime.host import rundir
    from zmesh.runtime.host import stacks as written

    records = [rundir.find(name)] if name is not None else rundir.list_running()
    if records == [None]:
        raise NotRunningError(rundir.absence(str(name)))
    found = []
    for record in filter(None, records):
        run_dir = rundir.RunDir(record["path"])
        for pid, what in written.processes_of(record["pid"]):
            found.append((f"{what} {pid} of node {record['name'] or record['node']}", written.read(run_dir, pid)))
    return found


def check_host(name: str = "default", key_file: str | None = None) -> list[dict[str, str]]:
    """Return the checks of `zmesh doctor` on this host, each with "name", "status", "found" and "advice".

    Args:
        name: of the node whose key and log are checked, if it runs here.
        key_file: the keyring to check instead.
    """
    from zmesh.runtime.connect import checks

    return [asdict(check) for check in checks.check_host(name, key_file)]


def ask_all(name: str, timeout: float) -> list[tuple[dict[str, Any], dict[str, Any] | None]]:
    """Return for each member (its row in the node's status, its own status, or None if it did not answer).

    Args:
        name: name of the node that is asked for its members.
        timeout: seconds to wait for each member.

    Raises:
        NotRunningError: no node of this name runs.
    """
    from zmesh.runtime.connect import connect

    session = connect.observe(name)
    try:
        own = session.status()
        found: list[tuple[dict[str, Any], dict[str, Any] | None]] = []
        for member in own["members"]:
            told: dict[str, Any] | None = own if member["node"] == own["node"] else None
            if told is None and member["state"] in ("alive", "suspect"):
                with contextlib.suppress(GetTimeoutError):
                    told = session.status(timeout, member["node"])
            found.append((member, told))
        return found
    finally:
        session.shutdown()


def run(name: str, settings: dict[str, Any], announce: Callable[[RunningNode], None]) -> StoppedNode:
    """Start a node and wait until it ends. SIGINT, SIGTERM or SIGHUP stops it; a second signal stops it at once.

    Main thread only, as it sets signal handlers.

    Args:
        name: name of the node.
        settings: as for `start`.
        announce: is called when the node is up.

    Raises:
        AlreadyRunningError: a node of this name runs already.
        NodeDiedError: the node was killed or crashed.
    """
    from zmesh.runtime.host import processes, rundir

    def interrupt(number: int, frame: Any) -> None:
        raise KeyboardInterrupt

    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, interrupt)
    node = start(name, settings)
    if not node.new:
        raise AlreadyRunningError(f"node {name!r} runs already (pid {node.pid}): stop it first with `zmesh down`")
    leave_report = rundir.open_leave_report(os.path.join(rundir.base(), name))
    try:
        announce(node)
        pidfd = processes.open_pidfd(node.pid)
        if pidfd is not None:
            processes.wait_exit(pidfd, None)
            os.close(pidfd)
    except KeyboardInterrupt:
        with contextlib.suppress(NotRunningError):
            try:
                return stop(name)
            except KeyboardInterrupt:
                return stop(name)  # sends a second SIGTERM, upon which the node ends without waiting
    if rundir.was_killed(name, node.id):
        words = rundir.RunDir(os.path.join(rundir.base(), name)).last_words()
        raise NodeDiedError(f"node {name!r} (pid {node.pid}) was killed, or crashed{words}")
    return StoppedNode(name, **(rundir.read_leave_report(leave_report) if leave_report is not None else {}))
