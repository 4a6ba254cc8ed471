"""The portable implementation of `zmesh._system`, for macOS: POSIX, kqueue, and psutil for other processes.

`linux.py` says what each name is for; the docstrings here say only what differs. docs/start/install.md lists the
differences for users.

The choices follow the manual pages of macOS, and these files below bsd/ in Apple's xnu-11417.101.15:

    kern/posix_shm.c                          objects of `shm_open` cannot be read, resized or mapped privately
    kern/sys_pipe.c                           FIONREAD is 0 at the write end of a pipe
    kern/sys_generic.c                        `poll` reports a hang-up only if an event was requested
    kern/kern_event.c, kern/kern_descrip.c    a kqueue cannot be inherited or sent, and cannot watch a zombie
    kern/kern_sig.c                           `kill` succeeds for a zombie, but `killpg` fails with EPERM
    kern/uipc_proto.c, kern/uipc_usrreq.c     Unix sockets have small buffers and no SOCK_SEQPACKET; `unp_gc` discards
                                              the input of a socket that only a message refers to
    kern/uipc_socket.c                        descriptors that do not fit give EMSGSIZE, in sending and in receiving
    kern/kern_sysctl.c                        the environment of Apple's programs is hidden; `kern.bootsessionuuid`
    sys/un.h, sys/ucred.h, sys/syslimits.h    the length of a socket's path, `struct xucred`, and OPEN_MAX
"""

import contextlib
import ctypes
import errno
import fcntl
import functools
import mmap
import os
import select
import signal
import socket
import struct
import sys
import termios
import time
import weakref
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from zmesh._system import fallbacks
from zmesh._system.framed_socket import BUFFER_BYTES, FramedSocket
from zmesh._system.queries import ask_process

assert not TYPE_CHECKING or sys.platform == "darwin"

IS_LINUX = False
CAN_FORK_AFTER_IMPORTS = False  # a package may have used system frameworks, which do not survive a fork
CAN_RESET_MAPPINGS = False  # MADV_DONTNEED is only a hint
CAN_CLOSE_SENT_SOCKETS = False  # the kernel takes such a socket for garbage, and discards its input
OPEN_FILES_MAX = 10_240  # OPEN_MAX
SOCKET_PATH_BYTES_MAX = 103
# There are no real-time signals. Programs rarely use these, unlike SIGUSR1 and SIGUSR2.
STACK_SIGNAL = signal.SIGURG
WAKE_SIGNAL = getattr(signal, "SIGINFO", signal.SIGWINCH)
CANCEL_SIGNAL = signal.SIGIO
C_STDOUT = "stdout" if sys.platform == "linux" else "__stdoutp"
DIRECTORY_HANDLE = os.O_RDONLY
RECEIVE_FLAGS = 0  # FramedSocket makes descriptors non-inheritable
NVIDIA_GPUS = ""
AMD_NODES = ""
OWN_DESCRIPTOR_DIRECTORIES = ("/dev/fd",)
KERNEL_DIRECTORIES = ()

_F_PUNCHHOLE, _PUNCHHOLE = 99, struct.Struct("IIqq")  # struct fpunchhole: flags, reserved, offset, length
_SOL_LOCAL, _LOCAL_PEERCRED, _XUCRED = 0, 1, struct.Struct("IIh16I")  # struct xucred: version, uid, groups
_COPY_BYTES_MAX = 1 << 20
_DATAGRAM_QUEUE_BYTES = 2 << 20
_EVENTS_MAX = 1024  # of one poll
_PIDS_BYTES = 16 << 10  # of the table at the start of a lifeline's file; the path of the executable follows

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64]
_libc.mmap.restype = ctypes.c_ssize_t
_libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]

_wakeup_writers: dict[int, int] = {}  # {read end of a wakeup's pipe: its write end}
_watched: dict[int, int] = {}  # {handle: pid}
_lifelines: list[int] = []  # write ends of the pipes of `watch_this_process`
_holders: "weakref.WeakSet[_Holder]" = weakref.WeakSet()
_inherited_holders: "list[_Holder]" = []  # never deleted, since their descriptors may have been closed and reused


# Files and shared memory.


def shared_mappings() -> list[tuple[int, int, str, int]]:
    """Only the objects of the module `mmap` are found, and they have no names."""
    import gc

    found = [value for value in gc.get_referrers(mmap.mmap) if isinstance(value, mmap.mmap) and not value.closed]
    shared = [value for value in found if not memoryview(value).readonly and "ACCESS_COPY" not in repr(value)]
    starts = [ctypes.addressof(ctypes.c_char.from_buffer(value)) for value in shared]
    return [(start, start + len(value), "an mmap", 0) for start, value in zip(starts, shared, strict=True)]


def memory_file(name: str) -> int:
    """It is an unlinked temporary file. Objects of `shm_open` cannot be read, resized or mapped privately."""
    return fallbacks.temporary_file()


def unnamed_file(directory: str) -> int:
    """The file has a name for a moment."""
    return fallbacks.create_unlinked(directory)


def seal(fd: int) -> None:
    """Files cannot be sealed."""


def is_sealed(fd: int) -> bool:
    """Every file is accepted."""
    return True


def reopen_for_reading(fd: int) -> int:
    """The result is a duplicate, with the same access mode and file offset."""
    return os.dup(fd)


def allocate(fd: int, start: int, nbytes: int) -> None:
    """Only checks that the file system has space for the file up to the end of the range; nothing is reserved."""
    found = os.fstatvfs(fd)
    if found.f_blocks and found.f_bavail * found.f_frsize < start + nbytes:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def punch_hole(fd: int, start: int, nbytes: int) -> None:
    """The range must be aligned to the blocks of the file system."""
    with contextlib.suppress(OSError):
        fcntl.fcntl(fd, _F_PUNCHHOLE, _PUNCHHOLE.pack(0, 0, start, nbytes))


def copy_range(to: int, source: int, start: int, nbytes: int) -> int:
    """The bytes pass through this process, since `sendfile` writes only to sockets."""
    return os.write(to, os.pread(source, min(nbytes, _COPY_BYTES_MAX), start))


def map_shared(fd: int, size: int, offset: int = 0) -> Any:
    """See `_map`."""
    return _map(fd, size, offset, mmap.MAP_SHARED)


def map_private(fd: int, size: int, offset: int = 0) -> Any:
    """See `_map`."""
    return _map(fd, size, offset, mmap.MAP_PRIVATE)


def _map(fd: int, size: int, offset: int, flags: int) -> memoryview:
    """Map a file without Python's `mmap`, which on macOS first flushes the file to the disk (F_FULLFSYNC)."""
    address = _libc.mmap(None, size, mmap.PROT_READ | mmap.PROT_WRITE, flags, fd, offset)
    if address == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    memory = (ctypes.c_ubyte * size).from_address(address)
    weakref.finalize(memory, _libc.munmap, address, size).atexit = False
    return memoryview(memory).cast("B")


def populate(memory: Any, start: int, nbytes: int) -> bool:
    """Pages are allocated when they are first written."""
    return False


def free_pages(memory: Any) -> bool:
    """Pages are freed only with the last descriptor and mapping of their file."""
    return False


def reset_mapping(memory: Any, start: int, size: int) -> None:
    """Impossible: see CAN_RESET_MAPPINGS."""
    raise NotImplementedError


def open_page_table() -> int:
    """The system has no such file."""
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))


def has_private_pages(page_table: int, memory: Any, size: int) -> bool:
    """The system does not say."""
    return True


class _Holder:
    """Holds a lifeline: a locked file, in which each forked child records its pid, since it may close the lock."""

    def __init__(self, locked: int, watched: int) -> None:
        weakref.finalize(self, os.close, locked).atexit = False
        fcntl.flock(locked, fcntl.LOCK_SH)
        os.ftruncate(locked, _PIDS_BYTES)
        os.pwrite(locked, os.fsencode(executable_of(os.getpid())), _PIDS_BYTES)
        self._pids = map_shared(watched, _PIDS_BYTES).cast("i")
        _holders.add(self)

    def record(self, pid: int) -> None:
        """Write a pid over an empty entry or that of an exited process. Siblings begin at different entries."""
        for step in range(len(self._pids)):
            index = (pid + step) % len(self._pids)
            if not _is_own_process(self._pids[index]):
                self._pids[index] = pid
                return


def _is_own_process(pid: int) -> bool:
    """Return whether a pid is that of a process of this user."""
    try:
        os.kill(pid, 0)
    except OSError:
        return False
    return pid > 0


def _inherit_holders() -> None:
    _inherited_holders[:] = _holders
    for holder in _inherited_holders:
        holder.record(os.getpid())


os.register_at_fork(after_in_child=_inherit_holders)


def open_lifeline() -> tuple[int, object]:
    """A mapping does not keep a lock, so children are also known by their pids. A child cannot delete its holder."""
    import tempfile

    locked, path = tempfile.mkstemp(prefix=".zmesh-")
    with contextlib.ExitStack() as on_failure:
        try:
            on_failure.callback(os.close, locked)
            watched = os.open(path, os.O_RDWR)
        finally:
            os.unlink(path)
        on_failure.pop_all()  # the holder closes `locked`
        on_failure.callback(os.close, watched)
        holder = _Holder(locked, watched)
        on_failure.pop_all()
    return watched, holder


def is_lifeline_held(fd: int) -> bool:
    """A child that has run the same executable again still counts."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    data = os.pread(fd, 2 * _PIDS_BYTES, 0)
    pids = filter(_is_own_process, set(memoryview(data)[:_PIDS_BYTES].cast("i")))
    return os.fsdecode(data[_PIDS_BYTES:]) in map(executable_of, pids)


def file_system_type(path: str) -> str:
    """It is that of the longest mount point above the path."""
    import psutil

    inside = os.path.join(os.path.realpath(path), "")
    above = [one for one in psutil.disk_partitions(all=True) if inside.startswith(os.path.join(one.mountpoint, ""))]
    return str(max(reversed(above), key=lambda one: len(one.mountpoint)).fstype) if above else ""


def is_in_memory(path: str) -> bool:
    """The usual directories are all on disks."""
    return False


# Descriptors, pipes and polling.


def count_descriptors() -> int:
    """The time grows with their number."""
    return len(os.listdir("/dev/fd"))


def open_descriptors() -> dict[int, str]:
    """All paths are unknown, and the closed descriptor of the listing is included."""
    return dict.fromkeys(map(int, os.listdir("/dev/fd")), "")


def may_be_locked(fd: int) -> bool:
    """Always True, because F_GETLK does not report the locks of this process."""
    return True


def descriptor_path(pid: int, fd: int) -> str:
    """There is none."""
    return ""


def open_stderr_of(pid: int) -> int:
    """It is that of this process, whatever the pid."""
    return os.dup(2)


def nonblocking_pipe() -> tuple[int, int]:
    """The flags are set afterwards."""
    reader, writer = os.pipe()
    os.set_blocking(reader, False)
    os.set_blocking(writer, False)
    return reader, writer


def pipe_capacity(fd: int) -> int:
    """Only PIPE_BUF is certain."""
    return select.PIPE_BUF


def enlarge_pipe(fd: int, nbytes: int) -> None:
    """Pipes grow by themselves, to 64 KiB."""


def unread_bytes(fd: int) -> int:
    """On macOS, FIONREAD is always 0 at the write end, but `fstat` reports the number as the size."""
    return os.fstat(fd).st_size or int.from_bytes(fcntl.ioctl(fd, termios.FIONREAD, bytes(4)), sys.byteorder)


def open_wakeup() -> int:
    """It is the read end of a pipe."""
    reader, writer = nonblocking_pipe()
    _wakeup_writers[reader] = writer
    return reader


def send_wakeup(fd: int, count: int) -> None:
    """Writes a byte, unless the pipe is full."""
    with contextlib.suppress(BlockingIOError):
        os.write(_wakeup_writers.get(fd, -1), b"\0")


def clear_wakeup(fd: int) -> int:
    """Reads all that a pipe can hold."""
    return len(os.read(fd, 65_536))


def close_wakeup(fd: int) -> None:
    """Closes both ends."""
    os.close(_wakeup_writers.pop(fd))
    os.close(fd)


class _Poller:
    """The methods of `select.epoll` on a kqueue. It watches only for reading."""

    def __init__(self) -> None:
        self._queue = select.kqueue()
        self.fileno, self.close = self._queue.fileno, self._queue.close

    def register(self, fd: int, events: int) -> None:
        self._queue.control([select.kevent(fd, select.KQ_FILTER_READ, select.KQ_EV_ADD)], 0)

    def unregister(self, fd: int) -> None:
        self._queue.control([select.kevent(fd, select.KQ_FILTER_READ, select.KQ_EV_DELETE)], 0)

    def poll(self, timeout_s: float | None) -> list[tuple[int, int]]:
        return [(event.ident, select.POLLIN) for event in self._queue.control(None, _EVENTS_MAX, timeout_s)]


def new_poller() -> Any:
    """A forked child does not inherit it."""
    return _Poller()


def selector_class() -> Any:
    """It uses kqueue."""
    import selectors

    return selectors.KqueueSelector


# Sockets.


def message_socket(fileno: int | None = None) -> socket.socket:
    """It is a stream socket with framing."""
    return FramedSocket(fileno)


def message_socket_pair() -> tuple[socket.socket, socket.socket]:
    """They are stream sockets with framing."""
    first, second = socket.socketpair()
    return FramedSocket(first.detach()), FramedSocket(second.detach())


def datagram_socket() -> socket.socket:
    """The defaults are 2 KiB for a message and 4 KiB for the queue. Sending to a full queue fails at once."""
    made = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _DATAGRAM_QUEUE_BYTES)
    return made


def peer_uid(connection: socket.socket) -> int:
    """Uses LOCAL_PEERCRED."""
    try:
        _, uid, *_ = _XUCRED.unpack(connection.getsockopt(_SOL_LOCAL, _LOCAL_PEERCRED, _XUCRED.size))
        return int(uid)
    except OSError:
        return -1


def claim_port(port: int) -> socket.socket | None:
    """The claim is the UDP port with that number on the loopback interface. Nothing is ever read from it."""
    claim = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        claim.bind(("127.0.0.1", port))
    except OSError:
        claim.close()
        return None
    return claim


def counts_tcp_bytes() -> bool:
    """It does not."""
    return False


def tcp_byte_counts(connection: socket.socket) -> tuple[int, int]:
    """They are unknown."""
    return 0, 0


# Watching and ending processes.


def watch_process(pid: int) -> int:
    """The handle is a kqueue whose event is never retrieved. It cannot be sent, and a forked child lacks it."""
    with contextlib.closing(select.kqueue()) as queue:
        try:
            queue.control([select.kevent(pid, select.KQ_FILTER_PROC, select.KQ_EV_ADD, select.KQ_NOTE_EXIT)], 0)
            handle = os.dup(queue.fileno())
        except ProcessLookupError:
            if not _exists(pid):
                raise
            handle, writer = os.pipe()  # it has exited but is not reaped yet, and such a process cannot be watched
            os.close(writer)
    _watched[handle] = pid
    return handle


def _exists(pid: int) -> bool:
    """Return whether a pid is in use, if only by a zombie."""
    try:
        os.kill(pid, 0)  # succeeds for a zombie
    except ProcessLookupError:
        return False
    return True


def watch_this_process() -> int:
    """The handle is a pipe whose write end only this process has."""
    reader, writer = os.pipe()
    _lifelines.append(writer)
    return reader


def _close_lifelines() -> None:
    while _lifelines:
        os.close(_lifelines.pop())


os.register_at_fork(after_in_child=_close_lifelines)


def _has_exited(handle: int, timeout_ms: int | None) -> bool:
    poll = select.poll()
    poll.register(handle, select.POLLIN)
    return any(not events & select.POLLNVAL for _, events in poll.poll(timeout_ms))  # POLLNVAL: a task has closed it


def signal_process(handle: int, number: int) -> None:
    """The pid could be reused only between the check and the signal."""
    if _has_exited(handle, 0):
        raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
    os.kill(_watched[handle], number)


def signal_group(group: int, number: int) -> None:
    """macOS reports EPERM for a group that has only zombies."""
    try:
        os.killpg(group, number)
    except PermissionError:
        raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH)) from None


def die_with_parent(parent: int, number: int = signal.SIGKILL) -> None:
    """Only SIGKILL is sent, by a thread. The fork server must have no threads, and sees its socket close instead."""
    if number == signal.SIGKILL:
        with contextlib.suppress(ProcessLookupError):
            fallbacks.start_watcher(functools.partial(_die_after, watch_process(parent)))
    if os.getppid() != parent:
        os._exit(1)


def _die_after(handle: int) -> None:
    if not _has_exited(handle, None):
        return
    try:
        for pid in future_orphans([os.getpid()]):
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
    finally:
        os.kill(os.getpid(), signal.SIGKILL)


def adopt_orphans(enabled: bool) -> None:
    """Impossible: see `future_orphans`."""


def mark_descendants(mark: int) -> None:
    """Not needed, since no orphans are adopted."""


def marked_children(exclude: Collection[int]) -> dict[int, int]:
    """There are none."""
    return {}


def future_orphans(pids: Iterable[int]) -> list[int]:
    """These are all descendants in the session of this process. They can be found only while their parents live."""
    family, session = list(pids), os.getsid(0)
    if not family:
        return []
    children = _children_by_parent()
    found = []
    for parent in family:
        for pid in children.pop(parent, ()):
            with contextlib.suppress(OSError):
                if os.getsid(pid) == session:
                    family.append(pid)
                    found.append(pid)
    return found


def exited_child() -> tuple[int, int | None]:
    """The child is reaped at once: on macOS, `waitid` may also report one that has only stopped."""
    return os.waitpid(-1, os.WNOHANG)


# Settings of this process.


def allowed_cpus() -> set[int]:
    """There is no CPU affinity."""
    return set(range(os.cpu_count() or 1))


def cpu_lacks_aes() -> bool:
    """Every current Mac has them."""
    return False


def umask() -> int:
    """Creates a temporary file to find out."""
    return fallbacks.probe_umask()


def set_oom_score(score: int) -> None:
    """There is no such setting."""


def set_time_slice(nanoseconds: int) -> None:
    """There is no such setting."""


def time_slice() -> int:
    """It is unknown."""
    return 0


def loaded_libraries() -> set[str]:
    """The dynamic linker lists them. A name is None if another thread has just unloaded a library."""
    if not hasattr(_libc, "_dyld_image_count"):
        return set()
    name_of = _libc._dyld_get_image_name
    name_of.restype = ctypes.c_char_p
    return {os.fsdecode(name) for index in range(_libc._dyld_image_count()) if (name := name_of(index))}


def thread_names() -> list[str]:
    """The names are unknown, and all empty."""
    return [""] * int(ask_process(os.getpid(), "num_threads", 1))


def restricting_prefix(cpus: Collection[int], limits: Mapping[str, int]) -> list[str]:
    """There are no such commands."""
    return []


# Other processes. Each may exit at any moment.


def _children_by_parent() -> dict[int, list[int]]:
    import psutil

    children: dict[int, list[int]] = {}
    for pid in psutil.pids():
        children.setdefault(parent_of(pid), []).append(pid)
    return children


def start_ticks(pid: int) -> int:
    """It is the start time in hundredths of a second since 1970."""
    return round(float(ask_process(pid, "create_time", 0.0)) * 100)


def started_at(pid: int) -> float:
    """Converted from the wall clock."""
    created = float(ask_process(pid, "create_time", 0.0))
    return created and created - time.time() + time.monotonic()


def cpu_seconds_of(pid: int) -> float:
    """macOS does not report the time of children."""
    return float(sum(ask_process(pid, "cpu_times", ())[:4]))


def thread_cpu_seconds(native_id: int) -> float | None:
    """It is unknown."""
    return None


def parent_of(pid: int) -> int:
    """Asks psutil."""
    return int(ask_process(pid, "ppid", 0))


def children_of(pid: int) -> list[int]:
    """Includes the children of all threads."""
    return [child.pid for child in ask_process(pid, "children", [])]


def executable_of(pid: int) -> str:
    """Asks psutil."""
    return str(ask_process(pid, "exe", ""))


def initial_environment(pid: int) -> dict[bytes, bytes]:
    """macOS hides that of its own programs, such as /bin/sh."""
    return {os.fsencode(name): os.fsencode(value) for name, value in ask_process(pid, "environ", {}).items()}


def anonymous_bytes(pid: int) -> int:
    """It is the whole resident set, including shared memory and files."""
    return int(getattr(ask_process(pid, "memory_info", None), "rss", 0))


def soft_limit_of(pid: int, kind: int) -> int | None:
    """It is unknown."""
    return None


def writes_stacks(pid: int) -> bool:
    """Judged by the command line, which forks share with their node. Other processes ignore STACK_SIGNAL."""
    return any("from zmesh._runtime." in word for word in ask_process(pid, "cmdline", []))


def reserve_stack_signals() -> None:
    """A signal goes to any thread that has not blocked it, and threads inherit their masks."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [STACK_SIGNAL, WAKE_SIGNAL])


def claim_stack_signals() -> None:
    """The thread waits for WAKE_SIGNAL, which therefore stays blocked."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [STACK_SIGNAL])


def signal_stack_thread(pid: int, number: int) -> bool:
    """Other processes ignore both signals."""
    with contextlib.suppress(OSError):
        os.kill(pid, number)
        return True
    return False


# The host.


def name_and_version() -> tuple[str, str]:
    """It is the version of the kernel."""
    return "macOS, Darwin" if sys.platform == "darwin" else "POSIX", os.uname().release.partition("-")[0]


@functools.cache
def boot_id() -> str:
    """The host name is only the last resort, since that of a laptop changes with its network."""
    text, size = ctypes.create_string_buffer(64), ctypes.c_size_t(64)
    query = getattr(_libc, "sysctlbyname", None)
    if query is not None and query(b"kern.bootsessionuuid", text, ctypes.byref(size), None, ctypes.c_size_t(0)) == 0:
        return text.value.decode()
    return os.uname().nodename


def file_view_id() -> str:
    """There are no containers."""
    return boot_id()


def host_memory() -> tuple[int, int]:
    """Asks psutil."""
    import psutil

    with contextlib.suppress(OSError):
        memory = psutil.virtual_memory()
        return memory.available, memory.total
    return 0, 0


def oom_kills() -> int:
    """They are not counted."""
    return 0


def running_threads() -> int:
    """It is the average of the last minute."""
    with contextlib.suppress(OSError):
        return round(os.getloadavg()[0])
    return 0


def cpu_ticks() -> tuple[int, int]:
    """A tick is a hundredth of a second."""
    import psutil

    with contextlib.suppress(OSError):
        times = psutil.cpu_times()
        busy = times.user + times.nice + times.system
        return round(busy * 100), round((busy + times.idle) * 100)
    return 0, 0


def network_bytes() -> int:
    """Asks psutil."""
    import psutil

    with contextlib.suppress(OSError):
        counters = psutil.net_io_counters(pernic=True).items()
        return sum(nic.bytes_sent + nic.bytes_recv for name, nic in counters if name.rstrip("0123456789") != "lo")
    return 0
