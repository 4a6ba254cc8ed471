"""The Linux implementation of `zmesh._system`. The docstrings here define what each name is for.

Some calls go through ctypes if Python lacks them, as builds do that are compiled against old headers, such as conda's.
Sandboxes such as gVisor lack some facilities altogether; the functions that need one fall back by themselves.
`socket` and `ctypes` are imported on demand, because they take milliseconds.

Source: the Linux manual pages of each call and of proc(5); include/uapi/asm-generic/unistd.h.
"""

import contextlib
import errno
import fcntl
import functools
import mmap
import os
import resource
import select
import signal
import struct
import sys
import time
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import socket

assert sys.platform == "linux"

IS_LINUX = True
CAN_FORK_AFTER_IMPORTS = True  # whether a process that has imported third-party packages may fork workers
CAN_RESET_MAPPINGS = True  # whether `reset_mapping` works, so that a private mapping can serve another reader
CAN_CLOSE_SENT_SOCKETS = True  # whether a socket stays intact if its sender closes it before it has been received
OPEN_FILES_MAX = 0  # the highest soft limit on open files that the system accepts; 0: the hard limit
SOCKET_PATH_BYTES_MAX = 107  # sun_path, less its final zero
STACK_SIGNAL = signal.SIGRTMIN + 3  # makes a process write its stacks; user code hardly uses it
WAKE_SIGNAL = signal.SIGRTMIN + 5  # wakes a worker's thread that writes them; see host/stacks.py
CANCEL_SIGNAL = signal.SIGRTMIN + 4  # not SIGUSR1, which programs handle themselves, for example under Slurm
C_STDOUT = "stdout"  # the symbol in the C library
DIRECTORY_HANDLE = os.O_PATH  # the flag that opens a directory only for `os.fchdir`
RECEIVE_FLAGS = 0x40000000  # MSG_CMSG_CLOEXEC: children do not inherit descriptors from a message socket
NVIDIA_GPUS = "/proc/driver/nvidia/gpus"
AMD_NODES = "/sys/class/kfd/kfd/topology/nodes"
OWN_DESCRIPTOR_DIRECTORIES = ("/dev/fd", "/proc/self/fd")  # through which a command line can name a descriptor
KERNEL_DIRECTORIES = ("/proc/", "/sys/")  # whose files the kernel generates

_MOUNTS = "/proc/self/mountinfo"
_F_ADD_SEALS, _F_GET_SEALS = 1033, 1034
_SEALS = 2 | 4  # F_SEAL_SHRINK | F_SEAL_GROW
_MEMFD_FLAGS = 1 | 2  # MFD_CLOEXEC | MFD_ALLOW_SEALING
_PUNCH_HOLE = 1 | 2  # FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE
_NO_RESERVE = getattr(mmap, "MAP_NORESERVE", 0x4000)
_POPULATE_WRITE = 23  # of madvise, from Linux 5.14
_COPY_ON_WRITE = mmap.MAP_PRIVATE | _NO_RESERVE  # only written pages count as memory
_PAGES_AT_ONCE = 65_536
# The three highest bits of an entry of /proc/self/pagemap mean: in memory, swapped, of a file. These are the values of
# the entry's highest byte for a page that is not mapped yet (00x) or is still shared with the file (101).
_NOT_WRITTEN = bytes([*range(0b01000000), *range(0b10100000, 0b11000000)])
_HIGHEST_BYTE = 7 if sys.byteorder == "little" else 0
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
_PR_SET_PDEATHSIG, _PR_SET_NAME, _PR_SET_CHILD_SUBREAPER = 1, 15, 36
# A limit without effect since Linux 2.4.25, see getrlimit(2). Descendants inherit it, whatever they execute and
# whatever process group they make.
_RLIMIT_LOCKS = 10
_POLL_INTERVAL_MS_MAX = 100  # between two checks whether a process has exited, without pidfds
# {architecture: numbers of sched_setattr and sched_getattr}. Other architectures keep the default time slices.
_SCHED_CALLS = {"x86_64": (314, 315), "aarch64": (274, 275), "riscv64": (274, 275)}.get(os.uname().machine)
_TGKILL = {"x86_64": 234, "aarch64": 131, "riscv64": 131, "ppc64le": 250}.get(os.uname().machine)
_STACK_THREAD = "zmesh-stacks"
_SCHED_ATTR = "<IIQiIQQQ"  # the layout of _SchedAttr
_STAT_STATE, _STAT_PARENT, _STAT_START_TICKS = 0, 1, 19  # indexes into the result of `_stat`
_STAT_CPU_TICKS = slice(11, 15)  # in user and kernel mode, of the process and of the children that it has waited for
_SIOCINQ, _SIOCOUTQ = 0x541B, 0x5411  # bytes not read yet, and written but not acknowledged yet; see tcp(7)
_TCP_COUNTS_AT = 120  # bytes acknowledged and bytes received, in struct tcp_info of linux/tcp.h
_TCP_CLOSE_WAIT = 8  # of linux/tcp_states.h; the peer has sent FIN, which counts as a byte
_GVISOR_VERSION = "#1 SMP Sun Jan 10 15:06:54 PST 2016"  # what gVisor's uname always reports

_polled: dict[int, tuple[int, int]] = {}  # {handle that is no pidfd: (pid, start time)}


class _SchedAttr(NamedTuple):
    """struct sched_attr of sched_setattr(2)."""

    size: int
    policy: int
    flags: int
    nice: int
    priority: int
    runtime: int  # with SCHED_OTHER, the time slice in nanoseconds
    deadline: int
    period: int


@functools.cache
def _libc() -> Any:
    import ctypes

    return ctypes.CDLL(None, use_errno=True)


def _checked(result: int) -> int:
    import ctypes

    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


# Files and shared memory.


def shared_mappings() -> list[tuple[int, int, str, int]]:
    """Return the start, end, name and inode of each writable, shared mapping, except semaphores and memory files."""
    with open("/proc/self/maps", "rb") as file:
        rows = [os.fsdecode(line).rstrip("\n").split(None, 5) for line in file if b" rw-s " in line]
    mappings = []
    for addresses, _, _, _, inode, *path in rows:
        start, _, end = addresses.partition("-")
        if not (name := "".join(path)).startswith(("/memfd:", "anon_inode:")) and "/sem." not in name:
            mappings.append((int(start, 16), int(end, 16), name, int(inode)))
    return mappings


def memory_file(name: str) -> int:
    """Return the descriptor of a new in-memory file without a path, which can be sealed and is closed on exec."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, _MEMFD_FLAGS)
    return _checked(_libc().memfd_create(name.encode(), _MEMFD_FLAGS))


def unnamed_file(directory: str) -> int:
    """Return the descriptor of a new file without a name in a directory. It disappears with the process."""
    try:
        return os.open(directory, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR, errno.EINVAL):
            raise
    from zmesh._system.fallbacks import create_unlinked

    return create_unlinked(directory)


def seal(fd: int) -> None:
    """Fix the size of a memory file. If it shrank, processes that map it would get SIGBUS."""
    fcntl.fcntl(fd, _F_ADD_SEALS, _SEALS)


def is_sealed(fd: int) -> bool:
    """Return whether `seal` was called for a file."""
    return fcntl.fcntl(fd, _F_GET_SEALS) & _SEALS == _SEALS


def reopen_for_reading(fd: int) -> int:
    """Return a new, read-only descriptor of an open file."""
    return os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)


def allocate(fd: int, start: int, nbytes: int) -> None:
    """Allocate a range of a file, so that a lack of space raises OSError now instead of SIGBUS later."""
    os.posix_fallocate(fd, start, nbytes)


def punch_hole(fd: int, start: int, nbytes: int) -> None:
    """Free a range of a file, if its file system supports that."""
    import ctypes

    _libc().fallocate(fd, _PUNCH_HOLE, ctypes.c_int64(start), ctypes.c_int64(nbytes))


def copy_range(to: int, source: int, start: int, nbytes: int) -> int:
    """Copy up to `nbytes` of a file to the current position of another. Return the number of bytes copied."""
    return os.sendfile(to, source, start, nbytes)


def map_shared(fd: int, size: int, offset: int = 0) -> Any:
    """Map a range of a file, and return a buffer of bytes. It is unmapped when its last view is deleted."""
    return mmap.mmap(fd, size, mmap.MAP_SHARED | _NO_RESERVE, offset=offset, trackfd=False)


def map_private(fd: int, size: int, offset: int = 0) -> Any:
    """Map a range of a file copy-on-write; read-only if the system limits private memory."""
    try:
        return mmap.mmap(fd, size, _COPY_ON_WRITE, offset=offset, trackfd=False)
    except OSError:  # a read-only mapping does not count as private memory
        return mmap.mmap(fd, size, _COPY_ON_WRITE, mmap.PROT_READ, offset=offset)


def _address(memory: Any, start: int) -> Any:
    import ctypes

    return ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(memory, start)))


def populate(memory: Any, start: int, nbytes: int) -> bool:
    """Allocate and map a range of a shared mapping, without the GIL. Return False if that is not possible.

    This takes half as long as `allocate` and a fault for each page.
    """
    import ctypes

    return not _libc().madvise(_address(memory, start), ctypes.c_size_t(nbytes), _POPULATE_WRITE)


def free_pages(memory: Any) -> bool:
    """Free the pages behind a shared mapping, so that they read as zeros. Return False if that is not possible."""
    try:
        memory.madvise(mmap.MADV_REMOVE)
    except OSError:
        return False
    return True


def reset_mapping(memory: Any, start: int, size: int) -> None:
    """Discard what was written to a range of a private mapping."""
    memory.madvise(mmap.MADV_DONTNEED, start, size)


def open_page_table() -> int:
    """Return a descriptor for `has_private_pages`. It describes only the process that opened it. May raise OSError."""
    return os.open("/proc/self/pagemap", os.O_RDONLY)


def has_private_pages(page_table: int, memory: Any, size: int) -> bool:
    """Return whether any page of a private mapping was written; True if the system does not say. May raise OSError."""
    import numpy

    page = numpy.frombuffer(memory, numpy.uint8).__array_interface__["data"][0] // mmap.PAGESIZE
    count = -(-size // mmap.PAGESIZE)
    for start in range(0, count, _PAGES_AT_ONCE):
        pages = min(_PAGES_AT_ONCE, count - start)
        entries = os.pread(page_table, 8 * pages, 8 * (page + start))
        if len(entries) < 8 * pages or entries[_HIGHEST_BYTE::8].translate(None, _NOT_WRITTEN):
            return True
    return False


def open_lifeline() -> tuple[int, object]:
    """Return a descriptor for `is_lifeline_held`, and a holder. May raise OSError.

    Forked children inherit the holder, and keep it even if they close all their descriptors. Here it is a mapping of a
    locked file: the lock of flock(2) belongs to the open file, which lasts as long as it is mapped.
    """
    fd = memory_file("lifeline")
    try:
        os.ftruncate(fd, mmap.PAGESIZE)
        fcntl.flock(fd, fcntl.LOCK_SH)
        holder = map_shared(fd, mmap.PAGESIZE)
        return reopen_for_reading(fd), holder
    finally:
        os.close(fd)


def is_lifeline_held(fd: int) -> bool:
    """Return whether any process still has the holder from `open_lifeline`. May raise OSError."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def file_system_type(path: str) -> str:
    """Return the type of the file system that holds a path, such as "ext4"; "" if it is unknown."""
    with contextlib.suppress(OSError), open(_MOUNTS, errors="replace") as mounts:
        device = os.stat(path).st_dev
        number = f"{os.major(device)}:{os.minor(device)}"
        for line in mounts:
            mount, _, file_system = line.partition(" - ")
            _, _, mount_device, *_ = mount.split()
            if mount_device == number:
                return file_system.partition(" ")[0]
    return ""


def is_in_memory(path: str) -> bool:
    """Return whether the files in a directory are kept in memory."""
    return file_system_type(path) in ("tmpfs", "ramfs")


# Descriptors, pipes and polling.


def count_descriptors() -> int:
    """Return the number of open descriptors. Takes 1 us; before Linux 6.2, 1 us for each of them."""
    return os.stat("/proc/self/fd").st_size or len(os.listdir("/proc/self/fd"))


def open_descriptors() -> dict[int, str]:
    """Return {descriptor: its path or kind, or "" if that is unknown} for this process."""
    found = {}
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # that of the listing is closed by now
            found[int(number)] = os.readlink(f"/proc/self/fd/{number}")
    return found


def may_be_locked(fd: int) -> bool:
    """Return False if no process, including this one, has a record lock on a file."""
    query = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)  # struct flock
    with contextlib.suppress(OSError):
        reply = fcntl.fcntl(fd, getattr(fcntl, "F_OFD_GETLK", 36), query)
        return bool(struct.unpack_from("h", reply)[0] != fcntl.F_UNLCK)
    return True


def descriptor_path(pid: int, fd: int) -> str:
    """Return the path by which other processes can open a descriptor of a process; "" if there is none."""
    return f"/proc/{pid}/fd/{fd}"


def open_stderr_of(pid: int) -> int:
    """Open the standard error of a process for appending."""
    return os.open(descriptor_path(pid, 2), os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)


def nonblocking_pipe() -> tuple[int, int]:
    """Return the read end and the write end of a pipe, neither of which blocks."""
    return os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)


def pipe_capacity(fd: int) -> int:
    """Return the number of bytes that an empty pipe is sure to hold."""
    return fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ)


def enlarge_pipe(fd: int, nbytes: int) -> None:
    """Raise the capacity of a pipe, if possible."""
    with contextlib.suppress(OSError):  # a user may not have many large pipes
        fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, nbytes)


def unread_bytes(fd: int) -> int:
    """Return the number of bytes in a pipe; `fd` may be either end."""
    count = bytearray(4)
    fcntl.ioctl(fd, _fionread(), count)
    return int.from_bytes(count, sys.byteorder)


@functools.cache
def _fionread() -> int:
    import termios

    return termios.FIONREAD


def open_wakeup() -> int:
    """Return a descriptor that is readable from `send_wakeup(fd, 1)` until `clear_wakeup(fd)`. It never blocks."""
    return os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)


# No wrappers: these run in every round trip. `send_wakeup` takes no lock, so finalizers may call it.
send_wakeup = os.eventfd_write
clear_wakeup = os.eventfd_read  # raises BlockingIOError if there was no wakeup
close_wakeup = os.close


def new_poller() -> Any:
    """Return an object with `register`, `unregister` and `poll` of `select.epoll`, for thousands of descriptors."""
    return select.epoll()


def selector_class() -> Any:
    """Return a class of `selectors` whose instances have a descriptor that can itself be polled."""
    import selectors

    return selectors.EpollSelector


# Sockets.


def message_socket(fileno: int | None = None) -> "socket.socket":
    """Return a Unix socket that preserves message boundaries, carries descriptors, and reports its peer's end."""
    import socket

    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET, fileno=fileno)


def message_socket_pair() -> "tuple[socket.socket, socket.socket]":
    """Return two connected message sockets."""
    import socket

    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def datagram_socket() -> "socket.socket":
    """Return a Unix datagram socket for messages of up to 64 KiB."""
    import socket

    return socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)


def peer_uid(connection: "socket.socket") -> int:
    """Return the ID of the user at the other end of a Unix socket; -1 if it is unknown."""
    import socket

    _, uid, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return int(uid)


def claim_port(port: int) -> "socket.socket | None":
    """Claim a port number among the nodes of this host, until the result is closed. None if another has claimed it."""
    import socket

    claim = socket.socket(socket.AF_UNIX)
    try:
        claim.bind(f"\0zmesh-port-{port}")  # an abstract name, which disappears with the process
    except OSError:
        claim.close()
        return None
    return claim


def counts_tcp_bytes() -> bool:
    """Return whether `tcp_byte_counts` works, and a poller reports connections that both sides have closed."""
    return not _is_gvisor()


def tcp_byte_counts(connection: "socket.socket") -> tuple[int, int]:
    """Return the total bytes (read from, written to) a connection, by all processes together; zeros if unknown."""
    import socket

    if not counts_tcp_bytes():
        return 0, 0
    queues = _tcp_queues(connection)
    while True:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_COUNTS_AT + 16)
        before, queues = queues, _tcp_queues(connection)
        if queues == before:  # nothing arrived or was acknowledged in between
            acknowledged, received = struct.unpack_from("<QQ", info, _TCP_COUNTS_AT)
            unread, unacknowledged = queues
            return received - unread - (info[0] == _TCP_CLOSE_WAIT), acknowledged + unacknowledged


def _tcp_queues(connection: "socket.socket") -> tuple[int, int]:
    unread, unacknowledged = [fcntl.ioctl(connection.fileno(), number, bytes(4)) for number in (_SIOCINQ, _SIOCOUTQ)]
    return int.from_bytes(unread, "little"), int.from_bytes(unacknowledged, "little")


# Watching and ending processes.


def watch_process(pid: int) -> int:
    """Return a handle: a descriptor that becomes readable when a process exits. The caller closes it.

    Raises:
        ProcessLookupError: There is no such process.
    """
    try:
        handle = os.pidfd_open(pid) if hasattr(os, "pidfd_open") else _checked(_libc().syscall(_PIDFD_OPEN, pid, 0))
    except OSError as error:
        if error.errno not in (errno.ENOSYS, errno.EPERM):  # gVisor, or the seccomp filter of an old container runtime
            raise
        return _watch_by_thread(pid)
    _polled.pop(handle, None)
    return handle


def _watch_by_thread(pid: int) -> int:
    """Return the read end of a pipe, to which a thread writes when the process has exited."""
    from zmesh._system.fallbacks import start_watcher

    started = start_ticks(pid)
    if not started:
        raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
    reader, writer = os.pipe()

    def watch() -> None:
        with contextlib.suppress(ChildProcessError):  # only a child can be awaited without polling
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        closed, interval_ms = select.poll(), 1
        closed.register(writer, 0)
        while _is_running(pid, started) and not closed.poll(interval_ms):
            interval_ms = min(2 * interval_ms, _POLL_INTERVAL_MS_MAX)
        with contextlib.suppress(BrokenPipeError):
            os.write(writer, b"\0")  # closing is not enough: a forked child may have a copy
        os.close(writer)

    _polled[reader] = pid, started
    start_watcher(watch)
    return reader


def _is_running(pid: int, started: int) -> bool:
    try:
        fields = _stat(pid)
    except OSError as error:  # running out of descriptors says nothing about the process
        return error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
    return fields[_STAT_STATE] not in (b"Z", b"X") and max(1, int(fields[_STAT_START_TICKS])) == started


def watch_this_process() -> int:
    """Return a handle of this process that can be sent to another one."""
    return watch_process(os.getpid())


def signal_process(handle: int, number: int) -> None:
    """Send a signal to the process of a handle, never to a later one with its pid.

    Raises:
        ProcessLookupError: It has exited.
    """
    if handle in _polled:
        pid, started = _polled[handle]
        if not _is_running(pid, started):
            raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
        os.kill(pid, number)
    elif hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(handle, number)
    else:
        _checked(_libc().syscall(_PIDFD_SEND_SIGNAL, handle, int(number), None, 0))


def signal_group(group: int, number: int) -> None:
    """Send a signal to a process group. May raise ProcessLookupError if none of its processes is running."""
    os.killpg(group, number)


def die_with_parent(parent: int, number: int = signal.SIGKILL) -> None:
    """Have this process signalled when the thread that started it ends; exit if that was before now.

    Args:
        parent: Its pid, read before the fork: afterwards `getppid` may already name the process that adopted this one.
    """
    _libc().prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


def adopt_orphans(enabled: bool) -> None:
    """Set whether this process becomes the parent of descendants that lose theirs."""
    _libc().prctl(_PR_SET_CHILD_SUBREAPER, int(enabled), 0, 0, 0)


def mark_descendants(mark: int) -> None:
    """Give this process, and all that it starts from now on, a number that `marked_children` reports."""
    with contextlib.suppress(OSError, ValueError):  # a sandbox does not know the limit, or the user has set it low
        _, hard = resource.getrlimit(_RLIMIT_LOCKS)
        resource.setrlimit(_RLIMIT_LOCKS, (mark, hard))


def marked_children(exclude: Collection[int]) -> dict[int, int]:
    """Return {pid: its mark} for the children of this process that are in its session, including adopted ones."""
    marks, session = {}, os.getsid(0)
    for pid in children_of(os.getpid()):
        with contextlib.suppress(OSError):
            if pid not in exclude and os.getsid(pid) == session:
                marks[pid], _ = resource.prlimit(pid, _RLIMIT_LOCKS)
    return marks


def future_orphans(pids: Iterable[int]) -> list[int]:
    """Return the descendants of some processes that `marked_children` would not report after those have died."""
    return []


def exited_child() -> tuple[int, int | None]:
    """Return (pid, wait status) of a child that has exited, or pid 0. The status is None if it is not reaped yet.

    Raises:
        ChildProcessError: This process has no children.
    """
    exited = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    return 0 if exited is None else exited.si_pid, None


# Settings of this process.


def allowed_cpus() -> set[int]:
    """Return the CPUs on which this process may run."""
    return os.sched_getaffinity(0)


def cpu_lacks_aes() -> bool:
    """Return whether the CPU is known to have no instructions for AES."""
    with contextlib.suppress(OSError), open("/proc/cpuinfo") as file:
        return "aes" not in file.read().split()
    return False


def umask() -> int:
    """Return the umask of this process, without changing it for a moment as `os.umask` does."""
    with contextlib.suppress(OSError, StopIteration), open("/proc/self/status") as file:
        return next(int(line.split()[1], 8) for line in file if line.startswith("Umask:"))
    from zmesh._system.fallbacks import probe_umask

    return probe_umask()


def set_oom_score(score: int) -> None:
    """Set how readily the kernel kills this process when memory runs out, from 0 to 1000."""
    with contextlib.suppress(OSError):
        file = os.open("/proc/self/oom_score_adj", os.O_WRONLY)
        try:
            os.write(file, b"%d" % score)
        finally:
            os.close(file)


def set_time_slice(nanoseconds: int) -> None:
    """Set the time slice of this thread, and of the threads and processes that it starts; 0 restores the default."""
    attr = _sched_attr()
    if _SCHED_CALLS is not None and attr is not None and attr.policy == os.SCHED_OTHER:
        setattr_call, _ = _SCHED_CALLS
        _libc().syscall(setattr_call, 0, struct.pack(_SCHED_ATTR, *attr._replace(runtime=nanoseconds)), 0)


def time_slice() -> int:
    """Return the time slice of this thread in nanoseconds; 0 if it is unknown."""
    attr = _sched_attr()
    return 0 if attr is None else attr.runtime


def _sched_attr() -> _SchedAttr | None:
    import ctypes

    if _SCHED_CALLS is None:
        return None
    _, getattr_call = _SCHED_CALLS
    buffer = ctypes.create_string_buffer(struct.calcsize(_SCHED_ATTR))
    if _libc().syscall(getattr_call, 0, buffer, len(buffer), 0) != 0:
        return None  # some sandboxes do not have this system call
    return _SchedAttr(*struct.unpack(_SCHED_ATTR, buffer.raw))


def loaded_libraries() -> set[str]:
    """Return the paths of the shared libraries in this process."""
    with contextlib.suppress(OSError), open("/proc/self/maps", "rb") as file:
        paths = {line.partition(b" /")[2] for line in file.read().split(b"\n") if b".so" in line}
        return {f"/{os.fsdecode(path)}" for path in paths if path}
    return set()


def thread_names() -> list[str]:
    """Return the names of all threads of this process, including those of C libraries."""
    names = []
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(OSError), open(f"/proc/self/task/{thread}/comm") as file:  # it may have ended
            names.append(file.read().strip())
    return names


def restricting_prefix(cpus: Collection[int], limits: Mapping[str, int]) -> list[str]:
    """Return the words before a command that restrict it to some CPUs, if any, and set soft limits such as "as"."""
    words = ["taskset", "--cpu-list", ",".join(map(str, cpus))] if cpus else []
    return [*words, "prlimit", *(f"--{name}={soft}:" for name, soft in limits.items())] if limits else words


# Other processes. Each may exit at any moment.


def _stat(pid: int) -> list[bytes]:
    """Return the fields of proc_pid_stat(5) from the third on. The second, the name, may contain any character."""
    with open(f"/proc/{pid}/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
    if not fields:
        raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
    return fields


def start_ticks(pid: int) -> int:
    """Return a number that distinguishes a process from later ones with its pid; 0 if there is no such process."""
    with contextlib.suppress(OSError):
        return max(1, int(_stat(pid)[_STAT_START_TICKS]))  # gVisor reports 0
    return 0


def started_at(pid: int) -> float:
    """Return when a process was started, on the monotonic clock; 0.0 if it has exited."""
    return start_ticks(pid) / os.sysconf("SC_CLK_TCK")


def cpu_seconds_of(pid: int) -> float:
    """Return the CPU time of a process and of the children that it has waited for; 0.0 if it has exited."""
    with contextlib.suppress(OSError):
        return sum(map(int, _stat(pid)[_STAT_CPU_TICKS])) / os.sysconf("SC_CLK_TCK")
    return 0.0


def thread_cpu_seconds(native_id: int) -> float | None:
    """Return the CPU time of a thread of this process, or None if it is unknown.

    Unlike `pthread_getcpuclockid`, this is safe after the thread has ended. Source: include/linux/posix-timers.h.
    """
    with contextlib.suppress(OSError):
        return time.clock_gettime(~native_id << 3 | 6)
    return None


def parent_of(pid: int) -> int:
    """Return the pid of a process's parent; 0 if it has exited."""
    with contextlib.suppress(OSError):
        return int(_stat(pid)[_STAT_PARENT])
    return 0


def children_of(pid: int) -> list[int]:
    """Return the pids of the children of a process's main thread; [] if it has exited or they are unknown."""
    try:
        with open(f"/proc/{pid}/task/{pid}/children") as file:
            return [int(child) for child in file.read().split()]
    except OSError:  # the process has exited, or the kernel has no CONFIG_PROC_CHILDREN
        return []


def executable_of(pid: int) -> str:
    """Return the path of the program that a process runs; "" if it has exited or is another user's."""
    with contextlib.suppress(OSError):
        return os.readlink(f"/proc/{pid}/exe")
    return ""


def initial_environment(pid: int) -> dict[bytes, bytes]:
    """Return the environment with which a process started; {} if it cannot be read."""
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            entries = [entry.partition(b"=") for entry in file.read().split(b"\0")]
    except OSError:
        return {}
    return {name: value for name, _, value in entries if name}


def anonymous_bytes(pid: int) -> int:
    """Return the memory that only this process has, without shared memory and files; 0 if it has exited."""
    with contextlib.suppress(OSError, ValueError), open(f"/proc/{pid}/statm") as file:
        _, resident, shared = file.read().split()[:3]
        return max(0, int(resident) - int(shared)) * mmap.PAGESIZE
    return 0


def soft_limit_of(pid: int, kind: int) -> int | None:
    """Return a soft resource limit of a process; None if it is unknown."""
    with contextlib.suppress(OSError):
        soft, _ = resource.prlimit(pid, kind)
        return soft
    return None


def writes_stacks(pid: int) -> bool:
    """Return whether a process handles STACK_SIGNAL. It would kill others, such as commands that a task started."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/status") as file:
        for line in file:
            if line.startswith("SigCgt:"):
                return bool(int(line.split()[1], 16) >> (STACK_SIGNAL - 1) & 1)
    return False


def reserve_stack_signals() -> None:
    """Prepare for `claim_stack_signals`. Call this in the main thread, before it starts any other."""


def claim_stack_signals() -> None:
    """Make the calling thread the one that `signal_stack_thread` reaches."""
    _libc().prctl(_PR_SET_NAME, _STACK_THREAD.encode(), 0, 0, 0)


def signal_stack_thread(pid: int, number: int) -> bool:
    """Send a signal that interrupts no other thread of a process. Return False if it has no such thread."""
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError), open(f"/proc/{pid}/task/{thread}/comm") as file:
                if file.read().strip() == _STACK_THREAD:
                    if _TGKILL is None:
                        return bool(_libc().tgkill(pid, int(thread), int(number)) == 0)
                    return bool(_libc().syscall(_TGKILL, pid, int(thread), int(number)) == 0)
    return False


# The host.


@functools.cache
def _is_gvisor() -> bool:
    return os.uname().version == _GVISOR_VERSION or "gvisor" in os.uname().release


def name_and_version() -> tuple[str, str]:
    """Return the name of the system, such as "Linux", and its version; "" if that says nothing."""
    import platform

    return ("gVisor", "") if _is_gvisor() else ("Linux", platform.release().partition("-")[0])


def boot_id() -> str:
    """Return a text that is the same for all processes of one kernel."""
    with contextlib.suppress(OSError), open("/proc/sys/kernel/random/boot_id") as file:
        return file.read().strip()
    return os.uname().nodename


def file_view_id() -> str:
    """Return a text that is the same for processes that see the same files: those of one host and one container."""
    with contextlib.suppress(OSError):
        return boot_id() + os.readlink("/proc/self/ns/mnt")
    return os.uname().nodename


def host_memory() -> tuple[int, int]:
    """Return the (available, total) memory of this host in bytes; zeros if it is unknown."""
    total = 0
    with contextlib.suppress(OSError, ValueError), open("/proc/meminfo") as file:
        for line in file:
            if line.startswith("MemTotal:"):
                total = int(line.split()[1]) << 10
            elif line.startswith("MemAvailable:"):
                return int(line.split()[1]) << 10, total
    return 0, 0


def oom_kills() -> int:
    """Return how many processes the kernel has killed since it started because memory ran out."""
    with contextlib.suppress(OSError, ValueError), open("/proc/vmstat") as file:
        for line in file:
            if line.startswith("oom_kill "):
                return int(line.split()[1])
    return 0


def running_threads() -> int:
    """Return the number of threads of this host that run or are ready to; 0 if it is unknown."""
    try:
        file = os.open("/proc/loadavg", os.O_RDONLY | os.O_CLOEXEC)
        try:
            _, _, _, threads, *_ = os.read(file, 128).split()
            runnable, _, _ = threads.partition(b"/")
            return int(runnable)
        finally:
            os.close(file)
    except OSError, ValueError:
        return 0


def cpu_ticks() -> tuple[int, int]:
    """Return (ticks that all CPUs worked, all ticks) since the start of the host."""
    with contextlib.suppress(OSError, ValueError), open("/proc/stat", "rb") as file:
        times = [int(part) for part in file.readline().split()[1:9]]
        _, _, _, idle, iowait, *_ = times
        return sum(times) - idle - iowait, sum(times)
    return 0, 0


def network_bytes() -> int:
    """Return the bytes that went through all network interfaces except the loopback."""
    total = 0
    with contextlib.suppress(OSError, ValueError, IndexError), open("/proc/net/dev", "rb") as file:
        for line in file:
            device, colon, numbers = line.partition(b":")
            if colon and device.strip() != b"lo":
                received, transmitted, *_ = numbers.split()[::8]  # each direction has eight columns, bytes first
                total += int(received) + int(transmitted)
    return total
