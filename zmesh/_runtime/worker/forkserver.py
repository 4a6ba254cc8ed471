"""The forkserver: a process that forks workers, so that a worker starts in milliseconds and shares memory pages.

The forkserver is forked from the node before any socket or thread exists. The node requests workers over a socketpair.
Each request includes the write ends of the worker's stdout and stderr pipes. The forkserver replies with pids and exit
statuses.

No worker outlives its node. When the node dies, the forkserver receives SIGTERM or finds its socket closed. It then
kills the workers and every process that a task has started. On Linux, a process outlives the worker that started it
only if the process has created its own session, as a daemon does.
"""

import contextlib
import gc
import importlib
import os
import select
import signal
import socket
import sys
from collections import deque
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Any, NoReturn

import msgpack

from zmesh import _system
from zmesh._base import dataclass as lazy_dataclass
from zmesh._base.bounded import BoundedDict
from zmesh._base.dataclass import dataclass
from zmesh._runtime.host.processes import fork
from zmesh._runtime.values import importability
from zmesh._runtime.worker.blackbox import BlackBoxes
from zmesh._wire import codec
from zmesh._wire.ids import PeerID

_MESSAGE_BYTES_MAX = 64 * 1024
# The number of exited workers whose pids are remembered. Processes that a task started are marked with their worker's
# pid, and are killed once that worker has exited.
_EXITED_MAX = 1024
# A child forkserver is killed if one import takes longer than this. The workers then import the modules themselves.
PREPARE_S_MAX = 60
_SHUTDOWN_TIMEOUT_S = 1.0  # how long to wait for killed processes to exit
_OOM_SCORE = 800  # the OOM killer should choose a worker, never the node

_settled_modules = 0  # the number of imported modules when `settle` last ran


@dataclass(slots=True)
class WorkerStart:
    """The identity and shared-memory status record of a newly forked worker."""

    peer: PeerID
    slot: int
    boxes: BlackBoxes
    variables: dict[str, str] | None = None  # environment variables that take effect only in a new interpreter
    view: Sequence[Any] | None = None  # the fields of the View of its job's shared directories
    helper: int = -1  # the descriptor of the socket over which its forkserver helps a guard


@dataclass(slots=True)
class Started:
    """The forkserver's report that it has forked a worker."""

    peer: PeerID
    pid: int


@dataclass(slots=True)
class Ended:
    """Reports that a worker has exited and was reaped. `status` comes from waitpid. `pid` is 0 if the fork failed."""

    peer: PeerID
    pid: int
    status: int
    cpu_s: float | None = None  # its CPU time, including that of the children that it has waited for, if known


def may_preload() -> bool:
    """Return whether workers may be forked from a process that has imported more than zmesh's own runtime."""
    return _system.CAN_FORK_AFTER_IMPORTS and os.environ.get("ZMESH_BARE_FORK", "") in ("", "0")


@dataclass(slots=True)
class Prepared:
    """Reports that a child forkserver has preloaded its modules and can fork workers."""

    peer: PeerID
    pid: int


Report = Started | Ended | Prepared


class ForkServer:
    """The node's handle to the forkserver or to a child forkserver. Event loop thread only; never blocks."""

    def __init__(self, link: socket.socket, pid: int) -> None:
        self._link = link
        self.pid = pid
        self.died = False
        # Requests that did not fit into the socket's buffer, as (data, file descriptors). The `reports` method tries to
        # send them again, because a reply shows that the forkserver has read earlier requests and freed buffer space.
        self._pending: deque[tuple[bytes, list[int]]] = deque()

    @classmethod
    def start(
        cls,
        boxes: BlackBoxes,
        make_worker: Callable[[], Callable[[WorkerStart], None]],
        close: list[int],
        prepare: Callable[[dict[str, Any]], bool] = bool,
    ) -> "ForkServer":
        """Fork the forkserver. Must be called before any thread or ZeroMQ context exists.

        Args:
            make_worker: A function that the forkserver calls once, while the node is opening its sockets. It returns
                the main function for workers. A worker exits when that main function returns.
            close: File descriptors that the node's children must not keep open, such as that of the node's lock file.
            prepare: A function that each child forkserver calls with the child's settings. The function returns whether
                it is still safe to fork.
        """
        ours, theirs = _system.message_socket_pair()
        node = os.getpid()
        # Exempt the existing objects from garbage collection. A collection in a child would write to them, which copies
        # their shared pages.
        gc.freeze()
        pid = fork()
        if pid == 0:
            try:
                ours.close()
                for fd in close:
                    os.close(fd)
                _Server(theirs, boxes, make_worker(), prepare, node).serve()
            except BaseException:
                sys.__excepthook__(*sys.exc_info())
            finally:
                os._exit(1)
        theirs.close()
        ours.setblocking(False)
        return cls(ours, pid)

    def fileno(self) -> int:
        """Return the file descriptor that becomes readable when the forkserver has sent a message."""
        return self._link.fileno()

    def branch(self, settings: dict[str, Any]) -> "ForkServer":
        """Fork a child forkserver, which calls `prepare(settings)` to preload modules for its workers.

        The child sends a `Prepared` report when it is ready to fork workers. If `prepare` returns False, the child
        exits.
        """
        ours, theirs = _system.message_socket_pair()
        request = "branch", b"", settings
        with theirs:  # if the settings are too large, closing it reports the failure
            if len(msgpack.packb(request)) <= _MESSAGE_BYTES_MAX:
                self._send(request, [theirs.detach()])
        ours.setblocking(False)
        return ForkServer(ours, 0)

    def spawn(
        self, peer: PeerID, slot: int, variables: dict[str, str] | None = None, view: Sequence[Any] | None = None
    ) -> tuple[int, int]:
        """Request a worker. Return the non-blocking read ends of its stdout and stderr."""
        out_read, out_write = os.pipe()
        try:
            err_read, err_write = os.pipe()
        except OSError:
            os.close(out_read)
            os.close(out_write)
            raise
        self._send(("spawn", peer, slot, variables, view), [out_write, err_write])
        os.set_blocking(out_read, False)
        os.set_blocking(err_read, False)
        return out_read, err_read

    def kill(self, peer: PeerID) -> None:
        """Kill a worker and its process group.

        The signal is sent by the worker's parent, the forkserver, so the pid cannot have been reused.
        """
        self._send(("kill", peer), [])

    def _send(self, request: tuple[object, ...], fds: list[int]) -> None:
        """Send a request, or queue it if the socket is full. The descriptors are closed once they are sent."""
        self._pending.append((msgpack.packb(request, unicode_errors="surrogateescape"), fds))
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
        """Return the reports received since the last call. Sets `died` if the forkserver has exited."""
        reports: list[Report] = []
        while True:
            try:
                data = self._link.recv(_MESSAGE_BYTES_MAX)
            except BlockingIOError:
                self._send_pending()
                return reports
            except OSError:
                data = b""
            if not data:
                self.died = True
                return reports
            kind, *fields = msgpack.unpackb(data)
            reports.append(_REPORTS[kind](*fields))

    def drop(self) -> None:
        """Make a child forkserver and all of its workers exit. Do not wait for them."""
        self._link.close()
        while self._pending:
            _, fds = self._pending.popleft()
            for fd in fds:
                os.close(fd)

    def close(self) -> None:
        """Stop the forkserver, the workers and the workers' process groups. Wait for the forkserver to exit."""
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
        self.drop()


_REPORTS: dict[str, Callable[..., Report]] = {"started": Started, "ended": Ended, "prepared": Prepared}


class _ImportWatchdog:
    """Postpones the alarm at each import. On a slow disk or a busy host, each worker would take as long again."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        signal.alarm(PREPARE_S_MAX)


class _Server:
    """The main loop of the forkserver process, or of a child forkserver."""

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
        self._branches: dict[int, None] = {}  # the pids of child forkservers that have not been reaped yet
        self._workers: dict[int, PeerID] = {}  # the IDs of workers that have not been reaped yet, by pid
        # The pids of recently exited workers, oldest first.
        self._exited: BoundedDict[int, None] = BoundedDict(_EXITED_MAX)
        self._pid = os.getpid()
        self._stop = False
        signal.signal(signal.SIGTERM, self._on_term)
        _system.die_with_parent(parent, signal.SIGTERM)
        _system.adopt_orphans(True)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        self._wake_read, self._wake_write = _system.nonblocking_pipe()
        self._guards, self._helper = socket.socketpair(type=socket.SOCK_DGRAM)
        signal.set_wakeup_fd(self._wake_write, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)

    def serve(self) -> None:
        """Fork, kill and reap workers until the node closes its socket."""
        gc.freeze()
        gc.enable()
        poll = select.poll()
        poll.register(self._link, select.POLLIN)
        poll.register(self._wake_read, select.POLLIN)
        poll.register(self._guards, select.POLLIN)
        while not self._stop:
            for fd, _ in poll.poll():
                if fd == self._wake_read:
                    with contextlib.suppress(BlockingIOError):
                        os.read(self._wake_read, 4096)
                    self._reap()
                elif fd == self._guards.fileno():
                    self._help_guard()
                elif not self._handle_request():
                    self._stop = True
        self._shut_down()

    def _on_term(self, number: int, frame: object) -> None:
        """Handle SIGTERM, which is sent by the user or triggered by the node's death.

        The signal wakeup descriptor interrupts the main loop's poll.
        """
        del number, frame
        self._stop = True

    def _handle_request(self) -> bool:
        try:
            data, fds, _, _ = socket.recv_fds(self._link, _MESSAGE_BYTES_MAX, 2)
        except ConnectionResetError:  # the node was killed with unread messages in its socket
            return False
        if not data:
            return False
        match msgpack.unpackb(data, unicode_errors="surrogateescape"):
            case ["spawn", peer, slot, variables, view]:
                self._spawn(WorkerStart(peer, slot, self._boxes, variables, view, self._helper.fileno()), fds)
                for fd in fds:
                    os.close(fd)
            case ["branch", _, settings]:
                (link,) = fds
                self._branch(settings, link)
            case ["kill", peer]:
                self._kill([pid for pid, worker in self._workers.items() if worker == peer])
        return True

    def _help_guard(self) -> None:
        """Start the supervisor of a worker's guard, or open the memory of a thread for one; see share/supervisor.py."""
        from zmesh._system import seccomp

        request, fds, _, _ = socket.recv_fds(self._guards, _MESSAGE_BYTES_MAX, 1)
        with contextlib.suppress(OSError, ValueError, IndexError), socket.socket(fileno=fds[0]) as link:
            if thread := int(request):
                with open(seccomp.open_memory(thread), "rb", 0) as memory:
                    socket.send_fds(link, [b"."], [memory.fileno()])
                return
            from zmesh._runtime.share.supervisor import Supervisor

            if fork() == 0:
                self._leave()
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
                os.setsid()  # it outlives this process if a daemon does that a task has started
                run_and_exit(Supervisor(link, self._helper).serve)

    def _leave(self) -> None:
        """In a child, close what belongs to this forkserver."""
        signal.set_wakeup_fd(-1)
        for fd in (self._wake_read, self._wake_write):
            os.close(fd)
        self._link.close()
        self._guards.close()

    def _branch(self, settings: dict[str, Any], link: int) -> None:
        """Fork a child forkserver, which preloads modules before it serves requests."""
        try:
            pid = fork()
        except OSError:  # closing the socket tells the node that the fork failed
            os.close(link)
            return
        if pid:
            os.close(link)
            self._branches[pid] = None
            self._exited.pop(pid, None)
            return
        try:
            self._leave()
            self._helper.close()
            branch = _Server(_system.message_socket(link), self._boxes, self._run_worker, self._prepare, self._pid)
            if branch.prepare(settings):
                branch.serve()
        except BaseException:
            sys.__excepthook__(*sys.exc_info())
        finally:
            os._exit(1)

    def prepare(self, settings: dict[str, Any]) -> bool:
        """Preload the modules of this child forkserver, and return whether it is still safe to fork.

        This process has no workers to clean up yet, so SIGTERM simply kills it. So does the alarm that fires if
        no further import begins for PREPARE_S_MAX seconds.
        """
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.alarm(PREPARE_S_MAX)
        gc.disable()  # until `serve`; imports create many objects and little garbage
        sys.meta_path.insert(0, watchdog := _ImportWatchdog())
        if not self._prepare(settings):
            return False
        sys.meta_path.remove(watchdog)
        signal.alarm(0)
        signal.signal(signal.SIGTERM, self._on_term)
        self._report(("prepared", b"", self._pid))
        settle()
        return True

    def _spawn(self, start: WorkerStart, fds: list[int]) -> None:
        peer = start.peer
        try:
            pid = fork()
        except OSError as error:
            self._report(("ended", peer, 0, (error.errno or 1) << 8))
            return
        if pid == 0:
            run_and_exit(lambda: self._become_worker(start, fds))
        self._workers[pid] = peer
        self._exited.pop(pid, None)
        self._report(("started", peer, pid))

    def _become_worker(self, start: WorkerStart, fds: list[int]) -> None:
        self._leave()
        for number in (signal.SIGCHLD, signal.SIGHUP, signal.SIGTERM):
            signal.signal(number, signal.SIG_DFL)
        _system.die_with_parent(self._pid)
        _system.adopt_orphans(False)
        os.setpgid(0, 0)
        _system.mark_descendants(os.getpid())
        stdout, stderr = fds
        os.dup2(stdout, 1)
        os.dup2(stderr, 2)
        null = os.open(os.devnull, os.O_RDONLY)
        os.dup2(null, 0)
        for fd in {null, *fds}:
            os.close(fd)
        _system.set_oom_score(_OOM_SCORE)
        self._run_worker(start)

    def _kill(self, workers: list[int]) -> None:
        """Kill the given workers and their process groups. The workers must not have been reaped yet.

        On systems that cannot trace an orphan back to its worker, the workers' other descendants are killed now too.
        """
        orphans = _system.future_orphans(workers)
        for pid in workers:
            with contextlib.suppress(OSError):
                os.killpg(pid, signal.SIGKILL)
        for pid in (*workers, *orphans):
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)

    def _reap(self) -> None:
        """Reap exited children, and kill the processes that exited workers have left behind."""
        reaped = False
        while True:
            try:
                # Where possible, leave the child as a zombie, so that its process group ID is not reused before killpg.
                pid, status = _system.exited_child()
            except ChildProcessError:
                return
            if not pid:
                if reaped:
                    self._kill_leftovers()
                return
            reaped = True
            self._branches.pop(pid, None)
            peer = self._workers.pop(pid, None)
            if peer is not None:  # other children, such as adopted orphans, only need reaping
                with contextlib.suppress(OSError):
                    os.killpg(pid, signal.SIGKILL)
                self._exited[pid] = None
            cpu_s = None
            if status is None:
                _, status, usage = os.wait4(pid, 0)
                cpu_s = usage.ru_utime + usage.ru_stime
            if peer is not None:
                self._report(("ended", peer, pid, status, cpu_s))

    def _kill_leftovers(self) -> bool:
        """Kill the processes that exited workers have orphaned, and return whether there were any.

        This includes orphans that run in a separate process group, as timeout(1) does. When an orphan is killed, the
        forkserver adopts the orphan's children, and the resulting SIGCHLD triggers another pass.
        """
        has_orphans = False
        # On systems that cannot list the orphans, only the worker's own process group is killed.
        for pid, worker in _system.marked_children(exclude=self._workers).items():
            if worker in self._exited:
                has_orphans = True
                with contextlib.suppress(OSError):
                    if os.getpgid(pid) == pid:
                        os.killpg(pid, signal.SIGKILL)
                    os.kill(pid, signal.SIGKILL)
        return has_orphans

    def _report(self, report: tuple[object, ...]) -> None:
        with contextlib.suppress(OSError):  # sending fails only if the node is gone, and then this process exits too
            self._link.send(msgpack.packb(report))

    def _shut_down(self) -> NoReturn:
        self._kill(list(self._workers))
        for pid in self._branches:
            os.kill(pid, signal.SIGTERM)
        poll = select.poll()
        poll.register(self._wake_read, select.POLLIN)
        deadline = monotonic() + _SHUTDOWN_TIMEOUT_S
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
    code, worker = 1, os.getpid()
    try:
        run()
        code = 0
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else 1
    except BaseException:
        sys.__excepthook__(*sys.exc_info())
    finally:
        with contextlib.suppress(Exception):
            sys.stdout.flush()
            sys.stderr.flush()
        if os.getpid() == worker:  # skip this in a child process that user code has forked
            kill_descendants()
        os._exit(code)


def kill_descendants() -> None:
    """Kill an exiting worker's descendants, on systems where the forkserver cannot trace orphans to their worker."""
    with contextlib.suppress(Exception):  # no error may prevent the worker from exiting
        # This raises if the worker has no children, which skips the slow scan of all processes below.
        os.waitpid(-1, os.WNOHANG)
        for pid in _system.future_orphans([os.getpid()]):
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)


def settle() -> None:
    """Finish lazy initialization before forking, so that workers share the resulting memory pages.

    Does nothing if no module has been imported since the last call.
    """
    global _settled_modules
    if len(sys.modules) == _settled_modules:
        return
    if "asyncio" in sys.modules:
        importlib.import_module("zmesh._runtime.worker.actor_loop")  # async actors need this module
    importability.unimportable()
    lazy_dataclass.finish_all()
    codec.learn_all()
    gc.freeze()
    # All objects are frozen, so this collection only empties CPython's free lists of spare objects. Those objects lie
    # in pages that workers share with this process, and a worker that reused one would have to copy its whole page.
    gc.collect()
    _settled_modules = len(sys.modules)
