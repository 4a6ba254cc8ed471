"""Mounts a FUSE file system without root, on Linux: in new namespaces, or else through fusermount3.

Sources: user_namespaces(7), mount_namespaces(7), fuse(4), and util/fusermount.c of libfuse for `_FUSE_COMMFD`.
"""

import contextlib
import fcntl
import functools
import os
import resource
import socket
import sys
import time
from collections.abc import Iterator, Mapping
from typing import Any

from zmesh import _system

DEVICE = "/dev/fuse"
_NEW_USER, _NEW_MOUNT = 0x10000000, 0x20000
_READ_ONLY, _NO_SUID_OR_DEVICES, _REMOUNT, _BIND, _MOVE, _RECURSIVE = 1, 6, 0x20, 0x1000, 0x2000, 0x4000
_UNBINDABLE, _PRIVATE, _SLAVE = 1 << 17, 1 << 18, 1 << 19
_DETACH = 2
_CLONE_DEVICE = 0x8004E500
_CAPABILITY_VERSION = 0x20080522
_O_PATH: int = getattr(os, "O_PATH", 0)
_RLIMIT_LOCKS = 10
_SIGNALED, _KILL_PENDING = 0x400, 1 << 8  # in the flags and the pending signals of a thread
_NETWORK_TYPES = ("nfs", "lustre", "gpfs", "cifs", "smb", "ceph", "beegfs", "wekafs", "panfs", "afs", "fuse.gluster")
_CONTAINER_REMEDY = (
    f"start its container with `--device {DEVICE} --cap-add SYS_ADMIN --security-opt apparmor=unconfined`"
)
_READLINK_CALLS = {"x86_64": (89, 267), "aarch64": (78,), "riscv64": (78,), "ppc64le": (85, 296), "s390x": (85, 298)}
_ASLEEP_TRIES, _ASLEEP_S = 100, 0.005
_MODPROBE_S = 30.0
# {setting: (the value that denies user namespaces, one that allows them)}
_SETTINGS = {
    "kernel.apparmor_restrict_unprivileged_userns": ("1", "0"),
    "kernel.unprivileged_userns_clone": ("0", "1"),
    "user.max_user_namespaces": ("0", "10000"),
}
# `auto_unmount` does nothing for an ordinary account in fusermount3 3.14, so a shell waits for the socket to close.
_FUSERMOUNT = """trap "" HUP INT TERM; _FUSE_COMMFD=3 "$0" -o fsname=zmesh,subtype=zmesh -- "$1" 3<&0 &&
{ exec 2>/dev/null; read end; "$0" -uz -- "$1"; }; rmdir "$1"
"""


@functools.cache
def _libc() -> Any:
    import ctypes

    return ctypes.CDLL(None, use_errno=True)


def _call(name: str, *arguments: str | bytes | int | None) -> None:
    import ctypes

    if getattr(_libc(), name)(*(os.fsencode(value) if isinstance(value, str) else value for value in arguments)):
        number = ctypes.get_errno()
        paths = " ".join(value for value in arguments[1:2] if isinstance(value, str))
        raise OSError(number, os.strerror(number), f"{name} {paths}".strip())


# What a host can do.


def why_no_device() -> str:
    """Return why this account cannot use FUSE at all, or ""."""
    if sys.platform != "linux" or not hasattr(os, "eventfd"):
        return "only Linux can mount them"
    try:
        os.close(os.open(DEVICE, os.O_RDWR))
    except PermissionError:
        return f"this account may not open {DEVICE}: an administrator can run `sudo chmod 666 {DEVICE}`"
    except OSError:
        return f"it has no {DEVICE}: run `sudo modprobe fuse`, or {_CONTAINER_REMEDY}"
    return ""


def can_use_namespace() -> bool:
    """Return whether `unshare` and `mount_fuse` work, by trying them in a child process."""
    pid = os.fork()
    if pid == 0:
        try:
            unshare()
            mount_fuse("/proc")
            os._exit(0)
        finally:
            os._exit(1)
    return os.waitpid(pid, 0)[1] == 0


def why_no_fusermount(directory: str) -> str:
    """Return why `fusermount` does not work in a directory, or "", by trying it in a child process."""
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            for fd in fusermount(os.path.join(directory, f"@probe-{os.urandom(6).hex()}")):
                os.close(fd)
            os.wait()
        except OSError as error:
            os.write(writer, str(error).encode(errors="replace"))
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, errors="replace") as pipe:
        problem = pipe.read()
    os.waitpid(pid, 0)
    return " ".join(problem.split())


def namespace_remedy() -> str:
    """Return how to allow user namespaces for good. A setting is named only if it denies them."""
    for name, (denied, allowed) in _SETTINGS.items():
        with contextlib.suppress(OSError), open(f"/proc/sys/{name.replace('.', '/')}") as file:
            if file.read().strip() == denied:
                return (
                    f"an administrator can run `sudo sysctl -w {name}={allowed} | sudo tee /etc/sysctl.d/60-zmesh.conf`"
                )
    return f"run the node outside its sandbox or chroot, or {_CONTAINER_REMEDY}"


def load_cuda_module() -> None:
    """Do what CUDA does at its first use after a boot, through a setuid program that is useless in a user namespace."""
    if not os.path.exists("/dev/nvidia-uvm"):
        import shutil

        if program := shutil.which("nvidia-modprobe") or shutil.which("/usr/bin/nvidia-modprobe"):
            import subprocess

            with contextlib.suppress(OSError, subprocess.TimeoutExpired):
                subprocess.run(
                    [program, "-u", "-c=0"], input=b"", capture_output=True, timeout=_MODPROBE_S, check=False
                )


def fusermount_path() -> str:
    """Return the path of fusermount3 or its predecessor, or ""."""
    folders = [*os.get_exec_path(), "/usr/bin", "/bin"]
    paths = (os.path.join(folder, name) for name in ("fusermount3", "fusermount") for folder in folders)
    usable = [path for path in paths if os.path.isfile(path) and os.access(path, os.X_OK)]
    return max(usable, key=lambda path: os.stat(path).st_mode & 0o4000, default="")  # conda's is not setuid


def is_on_network(path: str) -> bool:
    """Return whether a path is on a file system that several hosts may have mounted."""
    return _system.file_system_type(path).startswith(_NETWORK_TYPES)


def network_mounts() -> dict[str, str]:
    """Return the source of each such file system, by mount point, without contacting any."""
    table = _mount_table()
    return {point: f"{kind[1]} {fields[3]}" for point, fields, kind in table if kind[0].startswith(_NETWORK_TYPES)}


def mount_points() -> set[str]:
    """Return the paths on which something is mounted, without examining any."""
    return {point for point, _, _ in _mount_table()}


def _mount_table() -> list[tuple[str, list[str], list[str]]]:
    """Return each mount point, with the fields before and after the hyphen. Source: proc_pid_mountinfo(5)."""
    table = []
    with contextlib.suppress(OSError), open("/proc/self/mountinfo", errors="surrogateescape") as file:
        for line in file:
            fields, kind = (part.split(" ") for part in line.split(" - ", 1))
            table.append((fields[4].replace("\\040", " "), fields, kind))
    return table


# Namespaces. The calling process must have only one thread.


def unshare() -> list[int]:
    """Move this process to a new mount namespace in which it may mount. Return the descriptors for `enter`."""
    uid, gid, kinds = os.getuid(), os.getgid(), ["mnt"]
    try:
        _call("unshare", _NEW_MOUNT)
    except PermissionError:
        _call("unshare", _NEW_USER | _NEW_MOUNT)
        kinds.insert(0, "user")
        for name, text in (("setgroups", "deny"), ("uid_map", f"{uid} {uid} 1"), ("gid_map", f"{gid} {gid} 1")):
            with open(f"/proc/self/{name}", "w") as file:
                file.write(text)
    _call("mount", None, "/", None, _RECURSIVE | _SLAVE, None)  # the host's later mounts appear, but ours stay here
    for point, fields, _ in _mount_table():
        if "unbindable" in fields[6:]:  # or no directory above it could be mounted elsewhere
            with contextlib.suppress(OSError):
                _call("mount", None, point, None, _PRIVATE, None)
    return [os.open(f"/proc/self/ns/{kind}", os.O_RDONLY) for kind in kinds]


def namespace_paths(pid: int, kinds: list[str]) -> list[str]:
    """Return the paths with which another process can `enter` some namespaces of a process."""
    return [f"/proc/{pid}/ns/{kind}" for kind in kinds]


def enter(paths: list[str], *, may_mount: bool = False) -> None:
    """Join the namespaces of the descriptors at these paths."""
    for fd in [os.open(path, os.O_RDONLY) for path in paths]:
        _call("setns", fd, 0)
        os.close(fd)
    if len(paths) > 1 and os.getuid() and not may_mount:  # with its capabilities, tasks could ignore file modes
        _call("capset", _CAPABILITY_VERSION.to_bytes(4, sys.byteorder) + bytes(4), bytes(24))


def mount_fuse(path: str) -> int:
    """Mount a file system that only this account can use, and return the descriptor of its connection."""
    fd = os.open(DEVICE, os.O_RDWR)
    options = f"fd={fd},rootmode=40000,user_id={os.getuid()},group_id={os.getgid()}"
    _call("mount", "zmesh", path, "fuse.zmesh", _NO_SUID_OR_DEVICES, options)
    return fd


def clone(connection: int) -> int:
    """Return another descriptor of a connection, with its own list of requests. Call this where it was mounted."""
    fd = os.open(DEVICE, os.O_RDWR)
    try:
        fcntl.ioctl(fd, _CLONE_DEVICE, connection.to_bytes(4, sys.byteorder))
    except OSError:  # a sandbox lacks the call
        os.dup2(connection, fd, inheritable=False)
    return fd


def pin(path: str) -> str:
    """Return a path that leads to this directory for the life of this process, even after it is mounted over."""
    return f"/proc/self/fd/{os.open(path, _O_PATH)}"


def bind(source: str, target: str) -> None:
    """Make a file or directory, with the mounts in it, appear at another path."""
    _call("mount", source, target, None, _BIND | _RECURSIVE, None)


@contextlib.contextmanager
def filling(path: str) -> Iterator[None]:
    """Cover a directory with an empty one, which becomes read-only at the end of the block."""
    _call("mount", "tmpfs", path, "tmpfs", 0, "mode=755")
    yield
    _call("mount", None, path, None, _REMOUNT | _READ_ONLY, None)


def rebuild(directory: str, added: list[str], staging: str) -> None:
    """Replace a directory with a read-only one that has the same entries, and these further paths as directories."""
    if _system.file_system_type(directory) == "autofs":
        raise OSError(f"{directory} is mounted on demand, by autofs, so nothing can be added to it")
    _call("mount", "tmpfs", staging, "tmpfs", 0, "mode=755")
    _call("mount", None, staging, None, _UNBINDABLE, None)
    for path in added:
        os.makedirs(os.path.join(staging, os.path.relpath(path, directory)), exist_ok=True)
    provided = {*os.listdir(staging)}
    with os.scandir(directory) as entries:
        for entry in entries:
            if entry.name not in provided:
                with contextlib.suppress(OSError):  # it has gone, or is a mount that this account cannot use
                    _mirror(entry, os.path.join(staging, entry.name))
    _call("mount", None, staging, None, _REMOUNT | _READ_ONLY, None)  # or files there would vanish with the namespace
    _call("mount", None, staging, None, _PRIVATE, None)
    if directory == "/":
        os.chdir(staging)
        _call("pivot_root", ".", ".")
        _call("umount2", ".", _DETACH)
        os.chdir("/")
    else:
        _call("mount", staging, directory, None, _MOVE, None)


def _mirror(entry: os.DirEntry[str], target: str) -> None:
    if entry.is_symlink():
        os.symlink(os.readlink(entry), target)
        return
    if entry.is_dir():
        os.mkdir(target, 0)  # if binding fails, it must not look like an empty directory
    else:
        os.close(os.open(target, os.O_CREAT, 0))
    bind(entry.path, target)


def replace_files(contents: Mapping[str, bytes], staging: str) -> None:
    """Cover some files with read-only ones that belong to this account."""
    _call("mount", "tmpfs", staging, "tmpfs", 0, "mode=700")
    for number, (path, data) in enumerate(contents.items()):
        with contextlib.suppress(OSError):
            with open(os.open(copy := f"{staging}/{number}", os.O_WRONLY | os.O_CREAT, 0o444), "wb") as file:
                file.write(data)
            bind(copy, path)
    _call("umount2", staging, _DETACH)


def fusermount(path: str) -> tuple[int, int]:
    """Create a directory and mount on it. Return the connection, and a descriptor whose last close undoes both."""
    import subprocess

    if not (program := fusermount_path()):
        raise OSError("fusermount3 is missing: install the package fuse3")
    os.mkdir(path, 0o700)
    ours, theirs = socket.socketpair()
    with theirs:
        command = ["/bin/sh", "-c", _FUSERMOUNT, program, path]
        shell = subprocess.Popen(command, stdin=theirs.fileno(), stderr=subprocess.PIPE, start_new_session=True)
    _, fds, _, _ = socket.recv_fds(ours, 1, 1)
    if not fds:
        raise OSError(shell.communicate()[1].decode(errors="replace").strip() or f"{program} has failed")
    return fds[0], ours.detach()


# The processes that use a mount.


def mark_of(thread: int) -> int:
    """Return the number that `mark_descendants` has given to a thread's process, or 0."""
    try:
        if sys.platform == "linux" and thread:
            return resource.prlimit(thread, _RLIMIT_LOCKS)[0]
    except OSError:
        return 0
    return 0


def mapped_pages(thread: int) -> int:
    """Return the size of the address space of a thread's process, or 0. Source: proc_pid_statm(5)."""
    with contextlib.suppress(OSError, IndexError), open(f"/proc/{thread}/statm", "rb", 0) as file:
        return int(file.read(256).split()[0])
    return 0


def is_reading_link(thread: int) -> bool | None:
    """Return whether a thread waits in `readlink`, or None if that is hidden. Source: proc_pid_syscall(5)."""
    numbers = _READLINK_CALLS.get(os.uname().machine)
    if numbers is None:
        return None
    with contextlib.suppress(OSError, ValueError):
        for _ in range(_ASLEEP_TRIES):
            with open(f"/proc/{thread}/syscall") as file:
                number, *_ = file.read().split()
            if number != "running":
                return int(number) in numbers
            time.sleep(_ASLEEP_S)
    return None


def blocked_marks() -> set[int]:
    """Return the marks of the threads that wait uninterruptibly, as for a directory or page that another has locked."""
    import glob

    marks = set()
    for path in glob.iglob("/proc/[0-9]*/task/*/stat"):
        with contextlib.suppress(OSError), open(path, "rb") as file:
            if file.read().rpartition(b")")[2].startswith(b" D"):
                marks.add(mark_of(int(path.split("/")[-2])))
    return marks


def is_dying(thread: int) -> bool:
    """Return whether a thread has received a fatal signal. One that is exiting by itself must still close its files."""
    with contextlib.suppress(OSError, IndexError), open(f"/proc/{thread}/task/{thread}/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
        flags, pending = (int(fields[number - 3]) for number in (9, 31))  # as numbered in proc_pid_stat(5)
        return bool(pending & _KILL_PENDING or flags & _SIGNALED)
    return False
