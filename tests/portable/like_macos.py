"""Importing this module makes a Python process on Linux resemble one on macOS. See emulation.py.

It removes what macOS lacks, and imitates the differences that zmesh/_system/posix.py lists. The imitations follow our
reading of Apple's sources: they show that zmesh needs nothing else, not that a Mac behaves in this way. `sys.platform`
stays "linux", since NumPy, pyzmq and psutil are builds for Linux. They and the tests may read /proc; zmesh may not.
"""

import _signal
import _socket
import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import posix
import resource
import select
import stat
import struct
import sys
import termios
import weakref

PAGE_BYTES = 16 * 1024  # of Apple silicon
OPEN_MAX = 10_240

_PIDFD_OPEN = 434  # the number of the system call, which not every build of Python offers
_epoll, _libc = select.epoll, ctypes.CDLL(None, use_errno=True)
_fcntl, _ioctl, _fstat, _killpg, _setrlimit = fcntl.fcntl, fcntl.ioctl, os.fstat, os.killpg, resource.setrlimit
_SO_PEERCRED, _STANDARD_LIBRARY = _socket.SO_PEERCRED, os.path.dirname(os.__file__)


def _error(number):
    return OSError(number, os.strerror(number))


# The kernel refuses these calls. epoll, eventfd and pidfd_open stay for C, since libzmq and the kqueue below need them.


def _refuse_system_calls():
    class Comparison(ctypes.Structure):
        _fields_ = (("index", ctypes.c_uint), ("how", ctypes.c_int), ("a", ctypes.c_uint64), ("b", ctypes.c_uint64))

    allow, refuse, equal, masked_equal = 0x7FFF0000, 0x00050000, 4, 7  # Source: seccomp.h
    absent = ("memfd_create", "pidfd_send_signal", "sendfile", "sched_setattr", "sched_getattr", "sched_setaffinity")
    rules = [(call, errno.ENOSYS, None) for call in absent] + [
        ("prctl", errno.EINVAL, (0, equal, 1, 0)),  # PR_SET_PDEATHSIG
        ("prctl", errno.EINVAL, (0, equal, 36, 0)),  # PR_SET_CHILD_SUBREAPER
        ("socket", errno.EPROTONOSUPPORT, (1, masked_equal, 15, _socket.SOCK_SEQPACKET)),
        ("socketpair", errno.EPROTONOSUPPORT, (1, masked_equal, 15, _socket.SOCK_SEQPACKET)),
        ("openat", errno.EOPNOTSUPP, (2, masked_equal, os.O_TMPFILE, os.O_TMPFILE)),
        ("getsockopt", errno.ENOPROTOOPT, (2, equal, _socket.TCP_INFO, 0)),
        ("madvise", errno.EINVAL, (2, equal, mmap.MADV_REMOVE, 0)),
        ("fcntl", errno.EINVAL, (1, equal, 1033, 0)),  # F_ADD_SEALS
        ("prlimit64", errno.EINVAL, (1, equal, 10, 0)),  # RLIMIT_LOCKS
    ]
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(library.seccomp_init(allow))
    for call, number, condition in rules:
        comparison = ctypes.byref(Comparison(*condition)) if condition else None
        code = library.seccomp_syscall_resolve_name(call.encode())
        assert library.seccomp_rule_add_array(context, refuse | number, code, int(bool(condition)), comparison) == 0
    assert library.seccomp_load(context) == 0


if (_probe := _libc.memfd_create(b"probe", 0)) >= 0:  # the first emulated process; its children inherit both
    os.close(_probe)
    _refuse_system_calls()
    _setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))

# Python lacks the names that begin like these.

_ABSENT = {
    (os, posix): "memfd_create MFD_ pidfd_ P_PIDFD eventfd EFD_ pipe2 O_TMPFILE O_PATH O_NOATIME posix_fa POSIX_FADV "
    "sched_getaffinity sched_setaffinity sched_getsch sched_setsch splice copy_file_range fdatasync getres setres "
    "getxattr setxattr listxattr removexattr getrandom waitid unshare setns timerfd_",
    (select,): "epoll EPOLL POLLRDHUP POLLMSG",
    (_signal,): "pidfd_send_signal SIGRT sigtimedwait sigwaitinfo SIGPWR SIGPOLL",
    (_socket,): "SO_PEERCRED SO_PASSCRED SOCK_CLOEXEC SOCK_NONBLOCK MSG_CMSG_CLOEXEC MSG_MORE TCP_INFO TCP_CORK "
    "TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT TCP_DEFER_ACCEPT SO_DOMAIN SO_PROTOCOL AF_NETLINK",
    (fcntl,): "F_ADD_SEALS F_GET_SEALS F_SEAL_ F_GETPIPE_SZ F_SETPIPE_SZ F_SETLEASE F_GETLEASE",
    (mmap,): "MADV_REMOVE MADV_HUGEPAGE MADV_NOHUGEPAGE MADV_DONTFORK MADV_DONTDUMP MAP_POPULATE",
    (resource,): "prlimit RUSAGE_THREAD RLIMIT_MSGQUEUE RLIMIT_NICE RLIMIT_RT RLIMIT_SIGPENDING",
}
os.process_cpu_count = os.cpu_count  # as wherever `sched_getaffinity` is absent
for _modules, _prefixes in _ABSENT.items():
    for _module in _modules:
        for _name in [name for name in vars(_module) if name.startswith(tuple(_prefixes.split()))]:
            delattr(_module, _name)
            if _name in getattr(_module, "__all__", ()):
                _module.__all__.remove(_name)


def _images():
    with open("/proc/self/maps", "rb") as lines:
        return sorted({line.split(maxsplit=5)[-1].rstrip() for line in lines if b".so" in line})


class _Library(ctypes.CDLL):
    def __getitem__(self, name):
        if self._name is None and name == "_dyld_image_count":
            return lambda: len(_images())
        if self._name is None and name == "_dyld_get_image_name":
            return lambda index: dict(enumerate(_images())).get(index)
        if self._name is None and name in ("prctl", "fallocate", "memfd_create", "eventfd", "syscall"):
            raise AttributeError(f"dlsym(RTLD_DEFAULT, {name}): symbol not found")
        return super().__getitem__(name)


def _is_called_by_zmesh():
    frame = sys._getframe(2)
    while frame is not None and frame.f_code.co_filename.startswith((f"{_STANDARD_LIBRARY}/", "<frozen")):
        if "site-packages" in frame.f_code.co_filename:
            break
        frame = frame.f_back
    return frame is not None and str(frame.f_globals.get("__name__")).startswith(("zmesh.", "zmesh_cli."))


def _audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        path = os.fsdecode(arguments[0]) if isinstance(arguments[0], str | bytes) else ""
        if f"{path}/".startswith(("/proc/", "/sys/", "/dev/shm/")) and _is_called_by_zmesh():
            raise _error(errno.ENOENT)
    elif event in ("socket.bind", "socket.connect") and isinstance(arguments[1], str | bytes):
        path = os.fsencode(arguments[1])
        if path.startswith(b"\0") or len(path) > 103:
            raise _error(errno.ENOENT)


ctypes.CDLL = _Library
sys.addaudithook(_audit)

# These calls exist, but behave differently.


class _Mapping(mmap.mmap):
    def __new__(cls, *arguments, **options):
        if options.get("offset", 0) % PAGE_BYTES:
            raise _error(errno.EINVAL)
        return super().__new__(cls, *arguments, **options)

    def madvise(self, option, *extent):
        if option != mmap.MADV_DONTNEED:  # only a hint: what was written stays
            super().madvise(option, *extent)


def _is_write_end(fd):
    return stat.S_ISFIFO(_fstat(fd).st_mode) and _fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY


def fstat(fd):
    info = _fstat(fd)
    if not stat.S_ISFIFO(info.st_mode):
        return info
    fields, named = info.__reduce__()[1]
    unread = int.from_bytes(_ioctl(fd, termios.FIONREAD, bytes(4)), sys.byteorder)
    return os.stat_result((*fields[:6], unread, *fields[7:]), named)


def ioctl(fd, request, *arguments):
    is_blind = request == termios.FIONREAD and isinstance(fd, int) and _is_write_end(fd)
    return bytes(4) if is_blind else _ioctl(fd, request, *arguments)


def control(fd, command, argument=0):
    if command == fcntl.F_FULLFSYNC:
        os.fsync(fd)
        return 0
    if command == fcntl.F_GETLK and _is_called_by_zmesh():  # with the order of fields of macOS
        start, length, pid, kind, whence = struct.unpack("qqihh", argument)
        found = _fcntl(fd, command, struct.pack("hhqqi4x", kind, whence, start, length, pid))
        kind, whence, start, length, pid = struct.unpack("hhqqi4x", found)
        return struct.pack("qqihh", start, length, pid, kind, whence)
    if command != 99:  # F_PUNCHHOLE
        return _fcntl(fd, command, argument)
    _, _, start, length = struct.unpack("IIqq", argument)
    if start % 4096 or length % 4096 or _libc.fallocate(fd, 3, ctypes.c_int64(start), ctypes.c_int64(length)):
        raise _error(errno.EINVAL)
    return argument


def killpg(group, number):
    states = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if os.getpgid(int(pid)) == group:
                with open(f"/proc/{pid}/stat", "rb") as file:
                    states += file.read().rpartition(b")")[2].split()[:1]
    _killpg(group, number)
    if set(states) == {b"Z"}:
        raise _error(errno.EPERM)


def setrlimit(kind, limits):
    if kind == resource.RLIMIT_NOFILE and not 0 <= limits[0] <= OPEN_MAX:
        raise ValueError("current limit exceeds maximum limit")
    _setrlimit(kind, limits)


class _Socket(_socket.socket):
    __slots__ = ()

    def getsockopt(self, level, option, *size):
        if (level, option) != (0, 1) or self.family != _socket.AF_UNIX:  # SOL_LOCAL, LOCAL_PEERCRED
            return super().getsockopt(level, option, *size)
        _, uid, gid = struct.unpack("3i", super().getsockopt(_socket.SOL_SOCKET, _SO_PEERCRED, 12))
        return struct.pack("IIh16I", 0, uid, 1, gid, *15 * [0])


mmap.mmap, mmap.PAGESIZE, mmap.ALLOCATIONGRANULARITY = _Mapping, PAGE_BYTES, PAGE_BYTES
os.fstat, os.killpg, resource.setrlimit, fcntl.ioctl, fcntl.fcntl = fstat, killpg, setrlimit, ioctl, control
_socket.socket, select.PIPE_BUF, fcntl.F_FULLFSYNC = _Socket, 512, 51

# kqueue, made of epoll.

_READ, _WRITE, _PROCESS, _ADD, _DELETE = -1, -2, -5, 1, 2
_BITS = {_READ: select.POLLIN, _WRITE: select.POLLOUT}
_queues = weakref.WeakSet()


class kevent:
    __slots__ = ("fflags", "filter", "flags", "ident")

    def __init__(self, ident, filter=_READ, flags=_ADD, fflags=0):  # noqa: A002
        self.ident, self.filter, self.flags, self.fflags = ident, filter, flags, fflags


class kqueue:
    def __init__(self):
        self._epoll, self._masks = _epoll(), {}
        self.fileno, self.close = self._epoll.fileno, self._epoll.close
        _queues.add(self)

    def control(self, changes, events_max, timeout=None):
        if timeout is not None and timeout < 0:
            raise ValueError("timeout must be positive or None")
        for change in changes or ():
            self._watch(change.ident) if change.filter == _PROCESS else self._change(change)
        return [
            kevent(fd, kind)
            for fd, events in (self._epoll.poll(timeout, events_max) if events_max else ())
            for kind, bit in _BITS.items()
            if self._masks.get(fd, 0) & bit and events & (bit | select.POLLHUP | select.POLLERR)
        ]

    def _watch(self, pid):
        """Turn this queue into a pidfd: zmesh only polls a queue that watches a process."""
        if (pidfd := _libc.syscall(_PIDFD_OPEN, pid, 0)) < 0:
            raise OSError(number := ctypes.get_errno(), os.strerror(number))
        try:
            poll = select.poll()
            poll.register(pidfd, select.POLLIN)
            if poll.poll(0):  # a zombie cannot be watched
                raise _error(errno.ESRCH)
            os.dup2(pidfd, self.fileno(), inheritable=False)
        finally:
            os.close(pidfd)

    def _change(self, change):
        fd, bit = change.ident, _BITS[change.filter]
        mask = self._masks.pop(fd, 0)
        try:
            self._epoll.unregister(fd)
        except FileNotFoundError:  # it is new, or has the number of one that was closed
            mask = 0
        if new_mask := mask | bit if change.flags & _ADD else mask & ~bit:
            self._epoll.register(fd, new_mask)
            self._masks[fd] = new_mask
        if change.flags & _DELETE and not mask & bit:
            raise _error(errno.ENOENT)


os.register_at_fork(after_in_child=lambda: [queue.close() for queue in list(_queues)])
vars(select).update(kqueue=kqueue, kevent=kevent, KQ_FILTER_READ=_READ, KQ_FILTER_WRITE=_WRITE)
vars(select).update(KQ_FILTER_PROC=_PROCESS, KQ_EV_ADD=_ADD, KQ_EV_DELETE=_DELETE, KQ_NOTE_EXIT=0x80000000)
assert not {"selectors", "signal", "socket", "subprocess"} & set(sys.modules), "they choose when they are imported"
