"""A node's run directory, with its sockets, record, lock and log. It is private, and removed when the node exits.

    $XDG_RUNTIME_DIR/zmesh or /tmp/zmesh-<uid>     mode 0700, owned by the user, not a symlink
        default/  or another name of `zmesh up`     lock, node.json, log, detached.log, and the sockets
        p-<8 hex>/                                  the directory of a private node

The node holds the lock (flock) for as long as it lives. If the lock is free, the node was killed, and the next start
cleans up. Other processes also take the lock briefly, to probe or clean up, so a starting node retries for a while. A
node is alive only if its lock is held and the process in its record exists with the recorded start time.

A node exits when its directory, lock or record is missing: drivers and workers could not find it, and a second node of
the same name would start. systemd-logind removes $XDG_RUNTIME_DIR when a user logs out for the last time.

The directory itself is locked too. systemd-tmpfiles deletes files in /tmp that were not used for ten days, but skips
locked directories.
"""

import contextlib
import fcntl
import json
import os
import re
import stat
import time
from typing import Any

from zmesh import _system
from zmesh._version import __version__
from zmesh._wire.ids import NODE_ID_BYTES, PeerID
from zmesh._wire.versions import refusal
from zmesh.exceptions import AlreadyRunningError, ConfigError, MeshError

DETACHED_LOGS = ("detached.log", "detached.log.old")  # the current and the rotated log of detached actors' output
TRANSIENT_JOBS = "transient-jobs"  # subdirectory for the job records that are deleted when the node exits
_NAME = re.compile(r"[A-Za-z0-9._-]{1,32}")
_TMP = "/tmp"
_PRIVATE = "p-"
_NODE_FILES = (
    "node.json",
    "node.json.new",
    "log",
    "stacks",
    "leave_report",
    "leave_within",
    *DETACHED_LOGS,
)  # files that are deleted, along with the sockets, when a run directory is cleaned up
_LOG_TAIL_BYTES, _LOG_TAIL_LINES = 4096, 12
_LOCK_WAIT_S = 0.2
_LOCK_RETRY_S = 0.002


def base() -> str:
    """Return the parent directory of all of this user's run directories, creating it if necessary.

    Raises:
        ConfigError: the directory cannot be created, or other users can open it.
    """
    runtime = os.environ.get("XDG_RUNTIME_DIR", "")
    path = os.path.join(runtime, "zmesh") if runtime and _is_ours(runtime) else f"{_TMP}/zmesh-{os.getuid()}"
    try:
        os.mkdir(path, 0o700)
    except FileExistsError:
        pass
    except OSError as error:
        raise ConfigError(f"the node's directory cannot be created: {error}. {remedy()}") from None
    if not _is_ours(path):
        owner = os.lstat(path).st_uid
        text = f"{path} must be a directory that belongs to you and has mode 0700, not a symlink"
        if owner == os.getuid():
            raise ConfigError(f"{text}: remove it and try again")
        advice = (
            "set XDG_RUNTIME_DIR to a directory of yours with mode 0700, for all programs and commands of this node"
        )
        raise ConfigError(f"{text}, but it belongs to the user with ID {owner}: {advice}")
    return path


def remedy() -> str:
    """Return the advice for a node that cannot write its files."""
    directory = os.environ.get("XDG_RUNTIME_DIR") or _TMP
    return (
        f"A node keeps its sockets and log in {directory}: make that writable and free some space there, or set "
        "XDG_RUNTIME_DIR to another directory"
    )


def _for_private_nodes() -> tuple[str, str]:
    """Return the parent directory and name prefix for private nodes' run directories.

    The parent is /tmp if the directory from `base` is unusable.
    """
    with contextlib.suppress(ConfigError):
        top = base()
        if os.access(top, os.W_OK):  # False on a read-only file system
            return top, _PRIVATE
    return _TMP, f"zmesh-{os.getuid()}-"


def _is_ours(path: str) -> bool:
    try:
        info = os.lstat(path)
    except OSError:
        return False
    return stat.S_ISDIR(info.st_mode) and info.st_uid == os.getuid() and not info.st_mode & 0o077


class RunDir:
    """The run directory of a node. In the node itself, `locks` contains the descriptors that hold the node's locks."""

    def __init__(self, path: str, locks: tuple[int, ...] = ()) -> None:
        self.path = path
        self.locks = locks
        self._leave_report = -1
        longest = os.path.join(path, "0" * 16)
        if len(longest.encode()) > _system.SOCKET_PATH_BYTES_MAX:
            raise ConfigError(
                f"the path of the socket {longest} is longer than {_system.SOCKET_PATH_BYTES_MAX} bytes: set "
                "XDG_RUNTIME_DIR to a directory with a shorter path"
            )

    @classmethod
    def create(cls, name: str | None) -> "RunDir":
        """Create the directory of a new node and take its lock.

        Args:
            name: name of the node; None for a private node.

        Raises:
            AlreadyRunningError: a node with this name is already running.
            ConfigError: the name is invalid, or the directory cannot be created.
        """
        if name is not None:
            check_name(name)
        top, private = _for_private_nodes() if name is None else (base(), _PRIVATE)
        _sweep(top, private)
        path = os.path.join(top, name if name is not None else f"{private}{os.urandom(4).hex()}")
        while True:
            with contextlib.suppress(FileExistsError):
                os.mkdir(path, 0o700)
            try:
                fd = _take_lock(path, _LOCK_WAIT_S)
            except FileNotFoundError:
                continue  # another process has just removed the directory as stale, so create it again
            if fd is not None:
                break
            holder = _record(path)
            pid = holder["pid"] if holder else "?"
            raise AlreadyRunningError(
                f"a node named {name!r} is already running (pid {pid}): stop it with `zmesh down` or use another --name"
            )
        _delete_node_files(path)
        directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC | os.O_NOFOLLOW)
        fcntl.flock(directory, fcntl.LOCK_SH)
        return cls(path, (fd, directory))

    def socket_of(self, peer: PeerID) -> str:
        """Return the socket path of a process of this host. The node's own path ends with zeros."""
        return os.path.join(self.path, peer[NODE_ID_BYTES:].hex())

    def remove_socket(self, peer: PeerID) -> None:
        """Remove the socket file of a process that has exited or disconnected. ZeroMQ leaves the file behind."""
        with contextlib.suppress(OSError):
            os.unlink(self.socket_of(peer))

    def segments_socket(self) -> str:
        """Return the path of the socket that serves shared memory."""
        return os.path.join(self.path, "segments")

    def log_path(self) -> str:
        """Return the path of the node's log."""
        return os.path.join(self.path, "log")

    def stacks_path(self) -> str:
        """Return the path of the file into which the node's processes write their stacks (_runtime/host/stacks.py)."""
        return os.path.join(self.path, "stacks")

    def log_tail(self) -> str:
        """Return the last lines of the node's log as a suffix for an error message, or "" if the log is empty."""
        try:
            with open(self.log_path(), "rb") as file:
                file.seek(max(0, os.fstat(file.fileno()).st_size - _LOG_TAIL_BYTES))
                lines = file.read().decode(errors="replace").splitlines()[-_LOG_TAIL_LINES:]
        except OSError:
            return ""
        heading = [f". The end of its log, {self.log_path()}:"] if lines else []
        return "\n    ".join(heading + lines)

    def write_record(self, record: dict[str, Any]) -> None:
        """Atomically write node.json, which drivers read to find this node."""
        path = os.path.join(self.path, "node.json")
        with open(path + ".new", "w") as file:
            start_ticks = _system.start_ticks(record["pid"])
            json.dump(record | {"path": self.path, "name": os.path.basename(self.path), "born": start_ticks}, file)
        os.rename(path + ".new", path)

    def write_leave_report(self, report: dict[str, Any]) -> None:
        """Write the shutdown report for `zmesh down`: what the node is waiting for, or what became of its objects.

        The file is created at start-up, so that the command can open it in advance and still read it after the
        directory is removed. If the disk is full, nothing is written.
        """
        with contextlib.suppress(OSError):
            if self._leave_report < 0:
                flags = os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
                self._leave_report = os.open(os.path.join(self.path, "leave_report"), flags, 0o600)
            os.ftruncate(self._leave_report, 0)
            os.pwrite(self._leave_report, json.dumps(report).encode(), 0)

    def is_discoverable(self) -> bool:
        """Return whether drivers can still find this node. Only the node itself may call this."""
        return self._is_ours() and os.path.exists(os.path.join(self.path, "node.json"))

    def _is_ours(self) -> bool:
        """Return whether the directory's lock file is still this node's, and has not been deleted or replaced."""
        try:
            return os.path.samestat(os.fstat(self.locks[0]), os.lstat(os.path.join(self.path, "lock")))
        except OSError:
            return False

    def leave_within(self) -> float | None:
        """Return the time limit in seconds that `zmesh down --within` has set, if any."""
        with contextlib.suppress(OSError, ValueError), open(os.path.join(self.path, "leave_within")) as file:
            return float(file.read())
        return None

    def remove(self) -> None:
        """Delete the directory if it still belongs to this node. The lock is released last."""
        if self._is_ours():
            _delete_node_files(self.path)
            with contextlib.suppress(OSError):
                os.unlink(os.path.join(self.path, "lock"))
                os.rmdir(self.path)
        for fd in (*self.locks, self._leave_report):
            if fd >= 0:
                os.close(fd)
        self.locks, self._leave_report = (), -1


def _take_lock(path: str, wait_s: float) -> int | None:
    """Lock a run directory and return the lock's descriptor.

    Return None if another process still holds the lock after `wait_s` seconds.

    Raises:
        FileNotFoundError: the directory does not exist.
    """
    deadline = time.monotonic() + wait_s
    lock = os.path.join(path, "lock")
    while True:
        fd = os.open(lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.path.samestat(os.fstat(fd), os.lstat(lock)):
                return fd
        except BlockingIOError:
            if time.monotonic() >= deadline:
                os.close(fd)
                return None
            time.sleep(_LOCK_RETRY_S)
        except FileNotFoundError:
            pass
        # Reopen the file on each attempt: its owner may have deleted it, and a lock on a deleted file means nothing.
        os.close(fd)


def _is_held(path: str) -> bool:
    try:
        fd = os.open(os.path.join(path, "lock"), os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
    except OSError:
        return False
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)  # shared, so that several processes may probe at once
    except OSError:
        return True
    else:
        return False
    finally:
        os.close(fd)


def _delete_node_files(path: str) -> None:
    """Delete a node's sockets, record and logs, and the files of Serve and of transient jobs. Keep all other files."""
    for name in ("serve", TRANSIENT_JOBS):  # zmesh/serve/_server/listener.py describes the "serve" directory
        if os.path.isdir(directory := os.path.join(path, name)):
            import shutil

            shutil.rmtree(directory, ignore_errors=True)
    with contextlib.suppress(OSError):
        for entry in os.scandir(path):
            if entry.name in _NODE_FILES or stat.S_ISSOCK(entry.stat(follow_symlinks=False).st_mode):
                with contextlib.suppress(OSError):
                    os.unlink(entry.path)


def _sweep(top: str, private: str) -> None:
    """Remove the directories of private nodes that were killed."""
    for entry in os.scandir(top):
        if not entry.name.startswith(private) or not _is_ours(entry.path):
            continue
        with contextlib.suppress(OSError):
            fd = _take_lock(entry.path, 0.0)
            if fd is not None:
                RunDir(entry.path, (fd,)).remove()


def _record(path: str) -> dict[str, Any] | None:
    try:
        with open(os.path.join(path, "node.json")) as file:
            record: dict[str, Any] = json.load(file)
            return record
    except OSError, ValueError:
        return None


def check_name(name: str) -> None:
    """Raise ConfigError if a string is not a valid name for a node."""
    if is_address(name):
        raise ConfigError(f"{name!r} is an address, not a name for a node: --host sets the address")
    if not _NAME.fullmatch(name) or name.startswith((_PRIVATE, ".")):
        text = "use 1 to 32 letters, digits, dots, dashes or underscores, and do not begin with a dot or `p-`"
        raise ConfigError(f"{name!r} is not a valid name for a node: {text}")


def is_address(text: str) -> bool:
    """Return whether a string is an address (it has a colon or is an IP address), or a list, and not a name."""
    if "," in text:
        return True
    if ":" in text or not text or text.strip("0123456789."):
        return ":" in text
    import socket  # imported lazily, because it is slow to import and is needed only for names made of digits and dots

    try:
        return bool(socket.inet_pton(socket.AF_INET, text))
    except OSError:
        return False


def state_directory(name: str, keyring: str) -> str:
    """Return the path of the directory in which a node keeps state across reboots.

    The directory is not created. The result is "" if the user has no home directory.

    The path includes the host name, because hosts may share a home directory. It also includes a hash of the key file's
    path, because the same node name may be used in several meshes.
    """
    import zlib

    top = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    node = f"{name}-{zlib.crc32(os.fsencode(keyring)):08x}"
    return os.path.join(top, "zmesh", os.uname().nodename, node) if os.path.isabs(top) else ""


def find(name: str) -> dict[str, Any] | None:
    """Return the record of the running node with this name, or None if there is no such node.

    The record's keys include "pid", "node", "path", "name", "private" and "version".
    """
    with contextlib.suppress(ConfigError):  # if the base directory is unusable, no named node can be running
        return running(os.path.join(base(), name)) if _NAME.fullmatch(name) else None
    return None


def running(path: str) -> dict[str, Any] | None:
    """Return the contents of node.json in this run directory, or None if its node is not running."""
    record = _record(path) if _is_held(path) else None
    return record if record is not None and record.get("born") == _system.start_ticks(record["pid"]) != 0 else None


def check_version(record: dict[str, Any], who: str) -> None:
    """Raise MeshError if a running node has another version of zmesh. `who` is "this program" or "this command"."""
    if record["version"] != __version__:
        raise MeshError(refusal(who, __version__, f"node {record['name']!r} (pid {record['pid']})", record["version"]))


def describe_missing(name: str) -> str:
    """Return the error message for a node that is not running.

    If the previous node with this name was killed or crashed, the message says so and points to its log.
    """
    text = f"no node named {name!r} of this user is running on this host"
    path = os.path.join(base(), name)
    last = _record(path) if _NAME.fullmatch(name) else None
    return text if last is None else f"{text}: the last one (pid {last['pid']}) was killed, or crashed; see {path}/log"


def was_killed(name: str, node: str) -> bool:
    """Return whether a node was killed. A killed node leaves node.json behind, whereas a clean exit deletes it."""
    record = _record(os.path.join(base(), name))
    return record is not None and record["node"] == node


def open_leave_report(path: str) -> int | None:
    """Open the shutdown report in a run directory. Return the descriptor, or None if the report is missing."""
    try:
        return os.open(os.path.join(path, "leave_report"), os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
    except OSError:
        return None


def set_leave_timeout(path: str, seconds: float) -> None:
    """Set the time limit for a node's shutdown. Call this before stopping the node."""
    with contextlib.suppress(OSError), open(os.path.join(path, "leave_within"), "w") as file:
        file.write(f"{seconds!r}")


def read_leave_report(fd: int) -> dict[str, Any]:
    """Read an exited node's shutdown report and close the descriptor. Return {} if the node was killed."""
    try:
        with open(fd) as file:
            report: dict[str, Any] = json.load(file)
            return {name: value for name, value in report.items() if name != "doing"}
    except ValueError:
        return {}


def current_activity(fd: int | None) -> str:
    """Return the current activity of a stopping node, from its shutdown report. The descriptor stays open."""
    with contextlib.suppress(ValueError):  # the node is still writing the report
        report = json.loads(os.pread(fd, 1 << 16, 0)) if fd is not None else {}
        if "doing" in report:
            return str(report["doing"])
    return "it gave no reason"


def list_running() -> list[dict[str, Any]]:
    """Return the records of all running nodes of this user, private ones included."""
    records = [running(entry.path) for entry in os.scandir(base())]
    return [record for record in records if record is not None]
