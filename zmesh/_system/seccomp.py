"""Has the kernel ask another process about each system call that takes a path, on Linux 5.9 or later.

This checks for mistakes, and is no sandbox: a path may change after it has been read. Source: seccomp_unotify(2).
"""

import contextlib
import enum
import errno
import fcntl
import os
import re
import struct
import sys
from collections.abc import Callable, Iterator
from typing import NamedTuple


class Use(enum.Enum):
    """What a system call does with a path."""

    EXAMINE = enum.auto()
    RESOLVE = enum.auto()  # examines it without following a link, as `realpath` does
    READ = enum.auto()
    ENTER = enum.auto()  # opens a directory, perhaps to list it
    LIST = enum.auto()
    UPDATE = enum.auto()  # opens for reading and writing, without emptying
    ENSURE = enum.auto()  # creates it unless it exists
    CHANGE = enum.auto()


class _Call(NamedTuple):
    x86_64: int
    aarch64: int | None
    use: Use | int | None  # or the argument that holds the flags of `open`; None if the next argument points to them
    paths: tuple[tuple[int | None, int | None], ...]  # the arguments of (directory, path)
    empty_flags: int | None = None  # the argument with AT_EMPTY_PATH, if the C library implements `fstat` with this


KERNEL_DIRECTORIES = ("/dev", "/proc", "/sys")  # a write there changes no file
_AT_SYMLINK_NOFOLLOW = 0x100
_PLAIN, _AT = ((None, 0),), ((0, 1),)
_CALLS = {
    "open": _Call(2, None, 1, _PLAIN),
    "openat": _Call(257, 56, 2, _AT),
    "openat2": _Call(437, 437, None, _AT),
    "getdents64": _Call(217, 61, Use.LIST, ((0, None),)),
    "stat": _Call(4, None, Use.EXAMINE, _PLAIN),
    "lstat": _Call(6, None, Use.RESOLVE, _PLAIN),
    "newfstatat": _Call(262, 79, Use.EXAMINE, _AT, 3),
    "statx": _Call(332, 291, Use.EXAMINE, _AT, 2),
    "access": _Call(21, None, Use.EXAMINE, _PLAIN),
    "faccessat": _Call(269, 48, Use.EXAMINE, _AT),
    "faccessat2": _Call(439, 439, Use.EXAMINE, _AT),
    "readlink": _Call(89, None, Use.EXAMINE, _PLAIN),
    "readlinkat": _Call(267, 78, Use.EXAMINE, _AT),
    "chdir": _Call(80, 49, Use.EXAMINE, _PLAIN),
    "execve": _Call(59, 221, Use.READ, _PLAIN),
    "execveat": _Call(322, 281, Use.READ, _AT),
    "mkdir": _Call(83, None, Use.ENSURE, _PLAIN),
    "mkdirat": _Call(258, 34, Use.ENSURE, _AT),
    "creat": _Call(85, None, Use.CHANGE, _PLAIN),
    "truncate": _Call(76, 45, Use.CHANGE, _PLAIN),
    "mknod": _Call(133, None, Use.CHANGE, _PLAIN),
    "mknodat": _Call(259, 33, Use.CHANGE, _AT),
    "rmdir": _Call(84, None, Use.CHANGE, _PLAIN),
    "unlink": _Call(87, None, Use.CHANGE, _PLAIN),
    "unlinkat": _Call(263, 35, Use.CHANGE, _AT),
    "chmod": _Call(90, None, Use.CHANGE, _PLAIN),
    "fchmodat": _Call(268, 53, Use.CHANGE, _AT),
    "fchmodat2": _Call(452, 452, Use.CHANGE, _AT),
    "utimensat": _Call(280, 88, Use.CHANGE, _AT),
    "rename": _Call(82, None, Use.CHANGE, ((None, 0), (None, 1))),
    "renameat": _Call(264, 38, Use.CHANGE, ((0, 1), (2, 3))),
    "renameat2": _Call(316, 276, Use.CHANGE, ((0, 1), (2, 3))),
    "link": _Call(86, None, Use.CHANGE, ((None, 0), (None, 1))),
    "linkat": _Call(265, 37, Use.CHANGE, ((0, 1), (2, 3))),
    "symlink": _Call(88, None, Use.CHANGE, ((None, 1),)),
    "symlinkat": _Call(266, 36, Use.CHANGE, ((1, 2),)),
}
_MACHINES = {"x86_64": (0xC000003E, 317), "aarch64": (0xC00000B7, 277)}  # AUDIT_ARCH, and the number of `seccomp`
_LOAD, _JUMP_IF_EQUAL, _JUMP_IF_SET, _RETURN = 0x20, 0x15, 0x45, 0x06
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_NO_NEW_PRIVILEGES, _SET_FILTER = 38, 1
_ALL_THREADS, _SPECULATE, _NEW_LISTENER, _ESRCH, _WAIT_KILLABLE = 1, 4, 8, 16, 32
_RECEIVE, _SEND, _SET_FLAGS = 0xC0502100, 0xC0182101, 0x40082104
_NOTIFICATION, _RESPONSE = struct.Struct("=QI4xi4x8x6Q"), struct.Struct("=QqiI")
_AT_FDCWD, _AT_EMPTY_PATH, _O_PATH = -100, 0x1000, 0o10000000
_PATH_BYTES_MAX, _USUAL_PATH_BYTES = 4096, 256
_MEMORIES_MAX = 64
_REFUSED = "its kernel or sandbox refuses seccomp notifications"


def _calls() -> dict[int, tuple[str, _Call]]:
    numbered = ((getattr(call, os.uname().machine), name, call) for name, call in _CALLS.items())
    return {number: (name, call) for number, name, call in numbered if number is not None}


def why_unavailable() -> str:
    """Return why this host cannot notify, or "". A sandbox may still refuse `install`."""
    if sys.platform != "linux" or not hasattr(os, "eventfd") or os.uname().machine not in _MACHINES:
        return "that needs Linux on x86-64 or ARM64"
    if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) < (5, 9):
        return "that needs Linux 5.9"
    with contextlib.suppress(OSError), open("/proc/sys/kernel/yama/ptrace_scope") as file:
        if int(file.read()) > (2 if os.getuid() == 0 else 1):
            return "kernel.yama.ptrace_scope forbids that"
    return ""


def _program(architecture: int) -> bytes:
    rules = [(_LOAD, 0, 0, 4), (_JUMP_IF_EQUAL, 1, 0, architecture), (_RETURN, 0, 0, _ALLOW), (_LOAD, 0, 0, 0)]
    for number, (_, call) in _calls().items():
        body = [(_RETURN, 0, 0, _NOTIFY)]
        if call.empty_flags is not None:
            check = [(_LOAD, 0, 0, 16 + 8 * call.empty_flags), (_JUMP_IF_SET, 0, 1, _AT_EMPTY_PATH)]
            body = [*check, (_RETURN, 0, 0, _ALLOW), *body]
        rules += [(_JUMP_IF_EQUAL, 0, len(body), number), *body]
    return b"".join(struct.pack("=HBBI", *rule) for rule in [*rules, (_RETURN, 0, 0, _ALLOW)])


def install() -> int:
    """Make the calls of all threads and later descendants wait for whoever holds the descriptor that is returned."""
    import ctypes

    libc, (architecture, seccomp) = ctypes.CDLL(None, use_errno=True), _MACHINES[os.uname().machine]
    code = ctypes.create_string_buffer(program := _program(architecture))
    header = struct.pack("HP", len(program) // 8, ctypes.addressof(code))
    flags = _ALL_THREADS | _SPECULATE | _NEW_LISTENER | _ESRCH
    if os.getuid():
        libc.prctl(_NO_NEW_PRIVILEGES, 1, 0, 0, 0)
    for _ in range(2):
        for extra in (_WAIT_KILLABLE, 0):  # since Linux 5.19
            if (listener := libc.syscall(seccomp, _SET_FILTER, flags | extra, header)) >= 0:
                return int(listener)
        number = ctypes.get_errno()
        libc.prctl(_NO_NEW_PRIVILEGES, 1, 0, 0, 0)  # root needs it too, in a container
    raise OSError(number, _REFUSED)


def probe() -> str:
    """Like `why_unavailable`, but also try it, in a child process. This process should have only one thread."""
    if problem := why_unavailable():
        return problem
    if (pid := os.fork()) == 0:
        try:
            install()
            os._exit(0)
        finally:
            os._exit(1)
    return _REFUSED if os.waitpid(pid, 0)[1] else ""


def open_memory(thread: int) -> int:
    """Return a descriptor from which a thread's memory can be read. Yama allows this only to its ancestors."""
    return os.open(f"/proc/{thread}/mem", os.O_RDONLY)


def is_thread_of(thread: int, pid: int) -> bool:
    """Return whether a thread belongs to a process."""
    return os.path.exists(f"/proc/{pid}/task/{thread}")


class Listener:
    """Answers the notifications of one filter.

    Args:
        open_memory: Like the function of that name.
    """

    def __init__(self, fd: int, open_memory: Callable[[int], int]) -> None:
        self._fd = fd
        self._open_memory = open_memory
        self._calls = _calls()
        self._memories: dict[int, int] = {}  # by thread, the one that was used last at the end
        with contextlib.suppress(OSError):  # since Linux 6.6, both sides can stay on one CPU
            fcntl.ioctl(fd, _SET_FLAGS, 1)

    def answer(self, judge: Callable[[int, str, Use], int]) -> None:
        """Handle one notification. `judge` gets the thread and each absolute path, and returns an error number or 0."""
        request = bytearray(_NOTIFICATION.size)
        try:
            fcntl.ioctl(self._fd, _RECEIVE, request)
        except OSError:  # a signal has interrupted the call
            return
        key, thread, number, *arguments = _NOTIFICATION.unpack(request)
        (name, call), error = self._calls[number], 0
        with contextlib.suppress(OSError, OverflowError, struct.error):  # the kernel will refuse such arguments itself
            for path, use in self._paths(thread, name, call, arguments):
                error = error or judge(thread, path, use)
        if name.startswith("exec"):
            self._forget(thread)
        with contextlib.suppress(OSError):
            fcntl.ioctl(self._fd, _SEND, _RESPONSE.pack(key, 0, -error, not error))

    def _paths(self, thread: int, name: str, call: _Call, arguments: list[int]) -> Iterator[tuple[str, Use]]:
        use = call.use
        if not isinstance(use, Use):
            flags = arguments[use] if use else struct.unpack("=Q", self._read(thread, arguments[2], 8))[0]
            use = _use_of(flags)
        elif call.empty_flags is not None and arguments[call.empty_flags] & _AT_SYMLINK_NOFOLLOW:
            use = Use.RESOLVE
        for directory, argument in call.paths:
            if not (path := "." if argument is None else self._read_path(thread, arguments[argument])):
                continue
            if path[0] != "/":
                fd = _AT_FDCWD if directory is None else (arguments[directory] + (1 << 31)) % (1 << 32) - (1 << 31)
                path = os.readlink(f"/proc/{thread}/cwd" if fd == _AT_FDCWD else f"/proc/{thread}/fd/{fd}") + "/" + path
            yield _normalized(path), use
            if name.startswith("symlink"):  # the later uses of the link will not show where it leads
                yield (
                    _normalized(os.path.join(os.path.dirname(path), self._read_path(thread, arguments[0]))),
                    Use.EXAMINE,
                )

    def _read_path(self, thread: int, address: int) -> str:
        data = self._read(thread, address, _USUAL_PATH_BYTES) if address else b"\0"
        if b"\0" not in data:
            data = self._read(thread, address, _PATH_BYTES_MAX)
        return os.fsdecode(data.partition(b"\0")[0])

    def _read(self, thread: int, address: int, size: int) -> bytes:
        for _ in range(2):
            fd = self._memories.pop(thread) if thread in self._memories else self._open_memory(thread)
            self._memories[thread] = fd
            if len(self._memories) > _MEMORIES_MAX:
                self._forget(next(iter(self._memories)))
            if data := os.pread(fd, size, address):
                return data
            self._forget(thread)  # that was another process with this ID
        raise OSError(errno.ESRCH, os.strerror(errno.ESRCH))

    def _forget(self, thread: int) -> None:
        if thread in self._memories:
            os.close(self._memories.pop(thread))


def _normalized(path: str) -> str:
    return os.path.normpath("/" + path.lstrip("/"))


def _use_of(flags: int) -> Use:
    if flags & _O_PATH:
        return Use.EXAMINE
    if flags & (os.O_WRONLY | os.O_TRUNC):
        return Use.CHANGE
    if flags & os.O_RDWR:
        return Use.UPDATE
    return Use.ENSURE if flags & os.O_CREAT else Use.ENTER if flags & os.O_DIRECTORY else Use.READ
