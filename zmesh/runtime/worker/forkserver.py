"""The forkserver: a process that forks workers, so that a worker starts in milliseconds and shares memory pages.

It is forked from the node before any socket or thread exists. The node asks for workers over a socketpair, with the
write ends of the worker's stdout and stderr; the forkserver answers with pids and exit statuses.

No worker outlives its node: through PDEATHSIG the forkserver gets SIGTERM when the node dies, and kills its workers
with all that their tasks have started. Only a process that has made itself a session (a daemon) outlives its worker.
"""

import contextlib
import ctypes
import gc
import importlib
import os
import resource
import select
import signal
import socket
import sys
import traceback
from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Any, NoReturn

import msgpack

from zmesh import _dataclass as lazy_dataclass
from zmesh._dataclass import dataclass
from zmesh.runtime.host.processes import children_of
from zmesh.runtime.values import modules
from zmesh.runtime.worker.blackbox import BlackBoxes
from zmesh.wire import codec
from zmesh.wire.ids import PeerID

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_MESSAGE_BYTES_MAX = 64 * 1024
SIZE_STEP, SMALL_BYTES_MAX = 16, 512  # CPython keeps small objects of one size, in these steps, together
CACHED_BYTES_MAX = 1024  # glibc keeps freed pieces up to this size for requests of the same size; it splits larger ones
FILLING_BYTES_MAX = 256 * 1024  # of each size; there are 0.5 MB of holes in all
_ENDED_MAX = 1024  # workers that ended, whose leftovers may show up later
PREPARE_S_MAX = 60  # what takes a branch longer, its workers do by themselves
_END_TIMEOUT_S = 1.0  # for what was killed to be gone
# A limit without effect since Linux 2.4.25, see getrlimit(2). For a worker it is the worker's pid, and so for all that
# the worker starts, whatever that executes and whatever process group it makes itself.
_RLIMIT_LOCKS = 10
_OOM_SCORE = b"800"  # the kernel should take a worker, never the node

_fillings: dict[int, list[bytes]] = {}  # {number of modules: what `_fill_holes` has returned then}
_libc = ctypes.CDLL(None, use_errno=True)
_libc.malloc.argtypes, _libc.malloc.restype = [ctypes.c_size_t], ctypes.c_void_p


@dataclass(slots=True)
class WorkerStart:
    """What a freshly forked worker knows of itself."""

    peer: PeerID
    slot: int
    boxes: BlackBoxes
    variables: dict[str, str] | None = None  # environment variables that need a new interpreter


@dataclass(slots=True)
class Started:
    """A worker was forked."""

    peer: PeerID
    pid: int


@dataclass(slots=True)
class Ended:
    """A worker is gone and reaped; `status` is what waitpid gave. A fork that failed has pid 0."""

    peer: PeerID
    pid: int
    status: int


def die_with_parent(parent: int, number: int = signal.SIGKILL) -> None:
    """Have the kernel signal this process when the thread that started it ends; end if that was before now.

    Args:
        parent: its pid, asked before the fork: afterwards getppid may already name the one that inherited us.
    """
    _libc.prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


def mark_descendants(worker: int) -> None:
    """Note that this process, and all that it starts from now on, belong to a worker, or to none (0)."""
    with contextlib.suppress(OSError, ValueError):  # a sandbox does not know the limit, or the user has set it low
        resource.setrlimit(_RLIMIT_LOCKS, (worker, resource.getrlimit(_RLIMIT_LOCKS)[1]))


@dataclass(slots=True)
class Prepared:
    """A branch has done what it was told to, and serves."""

    peer: PeerID
    pid: int


Report = Started | Ended | Prepared


class ForkServer:
    """The node's handle of the forkserver, or of a branch of it. Loop thread only; never blocks."""

    def __init__(self, link: socket.socket, pid: int) -> None:
        self._link = link
        self.pid = pid
        self.died = False
        # Requests for which the socket has no room yet, with the descriptors they carry. It has room again once the
        # forkserver has served some, of which it tells: so reports() sends on.
        self._pending: deque[tuple[bytes, list[int]]] = deque()

    @classmethod
    def start(
        cls,
        boxes: BlackBoxes,
        make_worker: Callable[[], Callable[[WorkerStart], None]],
        close: list[int],
        prepare: Callable[[dict[str, Any]], bool] = bool,
    ) -> "ForkServer":
        """Fork the forkserver. Call it before any thread or ZeroMQ context exists.

        Args:
            make_worker: called once, in the forkserver, while the node opens its sockets. It returns the function that
                each worker runs; the process ends when that returns.
            close: descriptors of the node that its children must not keep, e.g. of its lock.
            prepare: called in each branch with its order; returns whether its forks may use what that brought about.
        """
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        node = os.getpid()
        gc.freeze()  # so that a collection in a child does not copy every page that holds an object of ours
        pid = os.fork()
        if pid == 0:
            try:
                ours.close()
                for fd in close:
                    os.close(fd)
                _Server(theirs, boxes, make_worker(), prepare, node).serve()
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(1)
        theirs.close()
        ours.setblocking(False)
        return cls(ours, pid)

    def fileno(self) -> int:
        """Return the descriptor that is readable when there are reports."""
        return self._link.fileno()

    def branch(self, order: dict[str, Any]) -> "ForkServer":
        """Fork a branch: another forkserver that calls `prepare(order)` first, so that its workers share the result.

        The branch reports Prepared when it can fork workers. If `prepare` returns False, it ends.
        """
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._say(("branch", b"", order), [theirs.detach()])
        ours.setblocking(False)
        return ForkServer(ours, 0)

    def spawn(self, peer: PeerID, slot: int, variables: dict[str, str] | None = None) -> tuple[int, int]:
        """Ask for a worker; returns the read ends of its stdout and stderr, which do not block."""
        out_read, out_write = os.pipe2(os.O_CLOEXEC)
        err_read, err_write = os.pipe2(os.O_CLOEXEC)
        self._say(("spawn", peer, slot, variables), [out_write, err_write])
        os.set_blocking(out_read, False)
        os.set_blocking(err_read, False)
        return out_read, err_read

    def kill(self, peer: PeerID) -> None:
        """SIGKILL a worker and its process group; done by its parent, so the pid is surely still its own."""
        self._say(("kill", peer), [])

    def _say(self, request: tuple[object, ...], fds: list[int]) -> None:
        """Send a request as soon as there is room; closes the descriptors once they are on their way."""
        self._pending.append((msgpack.packb(request), fds))
        self._send_pending()

    def _send_pending(self) -> None:
        while self._pending:
            data, fds = self._pending[0]
            try:
                socket.send_fds(self._link, [data], fds)
            except BlockingIOError:
                return
            except OSError:
                self.died = True
            self._pending.popleft()
            for fd in fds:
                os.close(fd)

    def reports(self) -> list[Report]:
        """Return what happened since the last call; sets `died` if the forkserver is gone."""
        found: list[Report] = []
        while True:
            try:
                data = self._link.recv(_MESSAGE_BYTES_MAX)
            except BlockingIOError:
                self._send_pending()
                return found
            except OSError:
                data = b""
            if not data:
                self.died = True
                return found
            kind, *fields = msgpack.unpackb(data)
            found.append(_REPORTS[kind](*fields))

    def drop(self) -> None:
        """Have a branch end, with all its workers. Does not wait."""
        self._link.close()

    def close(self) -> None:
        """End the forkserver and all workers, their process groups included; waits for it."""
        with contextlib.suppress(OSError):
            self._link.shutdown(socket.SHUT_WR)
        poll = select.poll()
        poll.register(self._link, select.POLLIN)
        self._link.setblocking(False)
        while poll.poll(2000):
            with contextlib.suppress(BlockingIOError):
                if not self._link.recv(_MESSAGE_BYTES_MAX):
                    break
        else:
            os.kill(self.pid, signal.SIGKILL)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self.pid, 0)
        self._link.close()


_REPORTS: dict[str, Callable[..., Report]] = {"started": Started, "ended": Ended, "prepared": Prepared}


class _Server:
    """The forkserver process itself, or a branch of it."""

    def __init__(
        self,
        link: socket.socket,
        boxes: BlackBoxes,
        run_worker: Callable[[WorkerStart], None],
        prepare: Callable[[dict[str, Any]], bool],
        parent: int,
    ) -> None:
        self._link = link
        self._boxes = boxes
        self._run_worker = run_worker
        self._prepare = prepare
        self._branches: dict[int, None] = {}  # {pid: None} not reaped yet
        self._workers: dict[int, PeerID] = {}  # {pid: peer} not reaped yet
        self._ended: dict[int, None] = {}  # {pid: None} of workers that ended, the last ones
        self._pid = os.getpid()
        self._stop = False
        signal.signal(signal.SIGTERM, self._on_term)
        die_with_parent(parent, signal.SIGTERM)
        _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        self._wake_read, self._wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(self._wake_write, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)

    def serve(self) -> None:
        """Fork, kill and reap until the node closes the link."""
        settle()
        gc.freeze()
        gc.enable()
        poll = select.poll()
        poll.register(self._link, select.POLLIN)
        poll.register(self._wake_read, select.POLLIN)
        while not self._stop:
            for fd, _ in poll.poll():
                if fd == self._wake_read:
                    with contextlib.suppress(BlockingIOError):
                        os.read(self._wake_read, 4096)
                    self._reap()
                elif not self._serve_one():
                    self._stop = True
        self._end()

    def _on_term(self, number: int, frame: object) -> None:
        """The node is dead, or the user wants this process to end; the wakeup descriptor ends the poll."""
        del number, frame
        self._stop = True

    def _serve_one(self) -> bool:
        try:
            data, fds, _, _ = socket.recv_fds(self._link, _MESSAGE_BYTES_MAX, 2)
        except ConnectionResetError:  # the node was killed before it had read all our reports
            return False
        if not data:
            return False
        verb, peer, *rest = msgpack.unpackb(data)
        if verb == "spawn":
            self._spawn(WorkerStart(peer, rest[0], self._boxes, rest[1]), fds)
            for fd in fds:
                os.close(fd)
        elif verb == "branch":
            self._branch(rest[0], fds[0])
        else:
            for pid, known in self._workers.items():
                if known == peer:
                    self._kill(pid)
        return True

    def _branch(self, order: dict[str, Any], link: int) -> None:
        """Fork a forkserver like this one."""
        try:
            pid = os.fork()
        except OSError:  # the node sees that its link is closed
            os.close(link)
            return
        if pid:
            os.close(link)
            self._branches[pid] = None
            self._ended.pop(pid, None)
            return
        try:
            signal.set_wakeup_fd(-1)
            for fd in (self._wake_read, self._wake_write):
                os.close(fd)
            self._link.close()
            branch = _Server(socket.socket(fileno=link), self._boxes, self._run_worker, self._prepare, self._pid)
            if branch.prepare(order):
                branch.serve()
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)

    def prepare(self, order: dict[str, Any]) -> bool:
        """Do what a branch is there for; returns whether it can be forked now.

        A signal or PREPARE_S_MAX end it: it has no workers yet.
        """
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.alarm(PREPARE_S_MAX)
        if not self._prepare(order):
            return False
        gc.collect()  # what large modules leave behind
        signal.alarm(0)
        signal.signal(signal.SIGTERM, self._on_term)
        self._report(("prepared", b"", self._pid))
        return True

    def _spawn(self, start: WorkerStart, fds: list[int]) -> None:
        peer = start.peer
        try:
            pid = os.fork()
        except OSError as error:
            self._report(("ended", peer, 0, (error.errno or 1) << 8))
            return
        if pid == 0:
            run_and_exit(lambda: self._be_worker(start, fds))
        self._workers[pid] = peer
        self._ended.pop(pid, None)
        self._report(("started", peer, pid))

    def _be_worker(self, start: WorkerStart, fds: list[int]) -> None:
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGCHLD, signal.SIGHUP, signal.SIGTERM):
            signal.signal(number, signal.SIG_DFL)
        die_with_parent(self._pid)
        _libc.prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        os.setpgid(0, 0)
        mark_descendants(os.getpid())
        os.dup2(fds[0], 1)
        os.dup2(fds[1], 2)
        null = os.open(os.devnull, os.O_RDONLY)
        os.dup2(null, 0)
        for fd in {null, *fds, self._wake_read, self._wake_write}:
            os.close(fd)
        self._link.close()
        with contextlib.suppress(OSError):
            score = os.open("/proc/self/oom_score_adj", os.O_WRONLY)
            os.write(score, _OOM_SCORE)
            os.close(score)
        self._run_worker(start)

    def _kill(self, pid: int) -> None:
        """Kill an unreaped child and its process group."""
        with contextlib.suppress(OSError):
            os.killpg(pid, signal.SIGKILL)
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGKILL)

    def _reap(self) -> None:
        """Collect ended processes, and kill what ended workers have left."""
        reaped = False
        while True:
            try:
                # Only looked at: as long as the zombie has its pid, the group of that number is the worker's.
                ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            except ChildProcessError:
                return
            if ended is None:
                if reaped:
                    self._kill_leftovers()
                return
            reaped = True
            pid = ended.si_pid
            self._branches.pop(pid, None)
            peer = self._workers.pop(pid, None)
            if peer is not None:  # else an orphan of a worker, adopted by us
                self._kill(pid)
                self._ended[pid] = None
                if len(self._ended) > _ENDED_MAX:
                    del self._ended[next(iter(self._ended))]
            _, status = os.waitpid(pid, 0)
            if peer is not None:
                self._report(("ended", peer, pid, status))

    def _kill_leftovers(self) -> bool:
        """Kill what ended workers started in process groups of their own, as timeout(1) does: we inherited them.

        The children of what is killed here come to us too, and so does the news that it ended: we look again.
        Returns whether there was anything.
        """
        found = False
        ours = os.getsid(0)
        for pid in children_of(self._pid):  # if the kernel says nothing, the worker's own group was killed anyway
            with contextlib.suppress(OSError):
                if pid in self._workers or os.getsid(pid) != ours:
                    continue
                if resource.prlimit(pid, _RLIMIT_LOCKS)[0] in self._ended:
                    found = True
                    if os.getpgid(pid) == pid:
                        os.killpg(pid, signal.SIGKILL)
                    os.kill(pid, signal.SIGKILL)
        return found

    def _report(self, report: tuple[object, ...]) -> None:
        with contextlib.suppress(OSError):  # the node is gone: so are we, in a moment
            self._link.send(msgpack.packb(report))

    def _end(self) -> NoReturn:
        for pid in self._workers:
            self._kill(pid)
        for pid in self._branches:
            os.kill(pid, signal.SIGTERM)
        poll = select.poll()
        poll.register(self._wake_read, select.POLLIN)
        deadline = monotonic() + _END_TIMEOUT_S
        while monotonic() < deadline:
            self._reap()
            if not self._workers and not self._branches and not self._kill_leftovers():
                break
            if poll.poll(10):
                with contextlib.suppress(BlockingIOError):
                    os.read(self._wake_read, 4096)
        os._exit(0)


def run_and_exit(run: Callable[[], None]) -> NoReturn:
    """Call the main function of a worker, and end the process without finalizing the interpreter."""
    code = 1
    try:
        run()
        code = 0
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        with contextlib.suppress(Exception):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)


def settle() -> None:
    """Do once what each fork of this process would do on pages of its own. Does nothing without new modules."""
    if len(sys.modules) in _fillings:
        return
    if "asyncio" in sys.modules:
        importlib.import_module("zmesh.runtime.worker.actor_loop")  # which actors import with it
    modules.unimportable()
    lazy_dataclass.finish_all()
    codec.learn_all()
    sys._clear_type_cache()  # full of what imports looked up, and a worker that replaces a name there lets go of it
    gc.freeze()
    gc.collect()  # of no object: it empties the free lists of tuples and dicts, which lie between the others
    _fillings[len(sys.modules)] = _fill_holes()


def _fill_holes() -> list[bytes]:
    """Take what is free between our objects, so that new ones of a worker lie together and not on pages that it shares.

    Source: Objects/obmalloc.c of CPython; malloc/malloc.c of glibc takes the smallest free piece that is large enough.
    """
    filling: list[bytes] = []
    empty, page = sys.getsizeof(b""), resource.getpagesize()

    def small_object(size: int) -> int:
        filling.append(bytes(size - empty))
        return id(filling[-1])

    for size in range(SIZE_STEP * (empty // SIZE_STEP + 1), SMALL_BYTES_MAX + 1, SIZE_STEP):
        _fill_until(page // size, size, small_object)
    # The large ones first: what is left has no room for two. Each size costs some pieces beyond the holes.
    for size in (page, page // 2, *range(CACHED_BYTES_MAX, SIZE_STEP, -SIZE_STEP)):
        _fill_until(2, size, _libc.malloc)
    return filling


def _fill_until(neighbours: int, size: int, allocate: Callable[[int], int]) -> None:
    """Allocate pieces of one size until so many lie side by side, because no holes are left."""
    last, found = 0, 0
    for _ in range(FILLING_BYTES_MAX // size):
        address = allocate(size)
        found = found + 1 if 0 <= address - last - size <= SIZE_STEP else 0
        if found > neighbours:
            return
        last = address
