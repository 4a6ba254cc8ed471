"""The copy of the program from which a pool's workers are forked. It runs no call, so its variables never change."""

import atexit
import contextlib
import gc
import logging
import os
import pickle
import select
import signal
import socket
import struct
import sys
import traceback
import warnings
from collections.abc import Callable
from multiprocessing import connection, process, util
from typing import Any, NoReturn

from zmesh import _system
from zmesh._parallel.calls import Settings
from zmesh._parallel.forked import safety
from zmesh._parallel.forked.channel import Channel, Mailbox, private
from zmesh._parallel.forked.files import OpenFiles
from zmesh._parallel.forked.pickling import Shared
from zmesh._parallel.forked.variables import Absent, Slot, examine, namespace_of
from zmesh._parallel.forked.worker import ForkedWorker
from zmesh._runtime.host import exit_steps
from zmesh._runtime.program import loggers
from zmesh._runtime.values.change_detection import edited_modules, mark_reloaded

# A request is the number of a worker, and a signal for it, or 0 and its descriptors to start it. A reply is the number
# of a worker that has exited, and its exit code, which is negative for a signal.
_REQUEST, _REPLY = struct.Struct("<Qi"), struct.Struct("<Qi")
FORK_FAILED = 1000  # in place of an exit code


class Template:
    """The program's handle of a template.

    Attributes:
        control: Readable when a worker has exited.
    """

    def __init__(self, pid: int, control: socket.socket, digests: connection.Connection) -> None:
        self._pid, self.control, self._digests = pid, private(control), private(digests)
        self._program = os.getpid()
        self._unread = 0  # requests for digests, which a Ctrl-C may have left without reading the reply

    def start_worker(self, number: int, channel: Channel) -> None:
        """Have a worker forked."""
        socket.send_fds(
            self.control, [_REQUEST.pack(number, 0)], [channel.far_end.fileno(), channel.mailbox.file.fileno()]
        )

    def signal_worker(self, number: int, kind: int) -> None:
        """Have a signal sent to a worker, unless it has exited. Thread-safe."""
        with contextlib.suppress(OSError):  # the template has exited
            self.control.send(_REQUEST.pack(number, kind))

    def read_exit(self) -> tuple[int, int] | None:
        """Wait for the number and the exit code of a worker. Return None if the template has exited."""
        with contextlib.suppress(ConnectionError):
            if reply := self.control.recv(_REPLY.size):
                return _REPLY.unpack(reply)
        return None

    def ask(self, slots: list[Slot]) -> Callable[[], list[Any]]:
        """Have the digests of variables computed, and return a function that waits for them."""
        while self._unread:
            self._read_digests()
        self._digests.send(slots)
        self._unread += 1
        return self._read_digests

    def _read_digests(self) -> list[Any]:
        digests: list[Any] = self._digests.recv()
        self._unread -= 1
        return digests

    def finish(self) -> None:
        """Have the template exit once its workers have."""
        with contextlib.suppress(OSError):
            self.control.shutdown(socket.SHUT_WR)

    def stop(self) -> None:
        """End the template with all its descendants, and wait for that."""
        pid, self._pid = self._pid, 0
        if pid and self._program == os.getpid():
            with contextlib.suppress(ProcessLookupError, ChildProcessError):  # the program has reaped it
                if not os.waitpid(pid, os.WNOHANG)[0]:
                    os.kill(pid, signal.SIGTERM)
                    os.waitpid(pid, 0)
        self.control.close()
        self._digests.close()


def fork(shared: Shared, settings: Settings) -> Template | None:
    """Fork this program. Return None if that is not safe."""
    if not safety.may_fork():
        return None
    exit_steps.flush_streams()  # or each worker would write the same output again
    files = OpenFiles()
    logging_state, edited, program = loggers.state(), edited_modules(), os.getpid()
    control, far_control = _system.message_socket_pair()
    digests, far_digests = connection.Pipe()
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # the child must run no handler of ours
    try:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about the harmless threads
            pid = os.fork()
        if not pid:
            control.close()
            digests.close()
            mark_reloaded(edited)
            server = _Server(shared, settings, files, far_control, far_digests)
            _run_child(lambda: server.run(program, blocked, logging_state))
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        far_control.close()
        far_digests.close()
    template = Template(pid, control, digests)
    if safety.has_threads():
        os.kill(pid, signal.SIGKILL)
        template.stop()
        return None
    return template


def _run_child(main: Callable[[], None]) -> NoReturn:
    """Run a function, and exit without returning into the program."""
    code = 1
    try:
        main()
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


class _Server:
    """The template's own side."""

    def __init__(
        self,
        shared: Shared,
        settings: Settings,
        files: OpenFiles,
        control: socket.socket,
        digests: connection.Connection,
    ) -> None:
        self._shared, self._settings, self._files = shared, settings, files
        self._control, self._digests = private(control), private(digests)
        self._workers: dict[int, int] = {}  # {pid: number}

    def run(self, program: int, blocked: Any, logging_state: dict[str, Any]) -> None:
        """Serve the program until it has no further requests and all workers have exited."""
        self._files.take_over()
        gc.freeze()  # a collection would copy the pages of all objects, and finalize the program's garbage
        _leave_program(logging_state)
        self._shared.is_worker = True
        wakeups, wake = map(private, socket.socketpair())
        wake.setblocking(False)
        signal.set_wakeup_fd(wake.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, _ignore)
        signal.signal(signal.SIGTERM, lambda *_: _exit_with_descendants())
        _system.adopt_orphans(True)
        _system.die_with_parent(program, signal.SIGTERM)
        self._program, self._blocked = program, blocked
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD, signal.SIGTERM})  # only workers get the others
        self._serve(wakeups)
        _exit_with_descendants()

    def _serve(self, wakeups: socket.socket) -> None:
        poll, is_open = select.poll(), True
        for file in self._control, self._digests, wakeups:
            poll.register(file, select.POLLIN)
        while is_open or self._workers:
            for fd, _ in poll.poll():
                if fd == wakeups.fileno():
                    wakeups.recv(4096)
                    self._reap()
                elif not (self._follow_request() if fd == self._control.fileno() else self._send_digests()):
                    poll.unregister(fd)
                    is_open = is_open and fd != self._control.fileno()

    def _follow_request(self) -> bool:
        try:
            request, fds, _, _ = socket.recv_fds(self._control, _REQUEST.size, 2)
        except ConnectionError:
            return False
        if not request:
            return False
        number, kind = _REQUEST.unpack(request)
        if fds:
            self._fork_worker(number, *fds)
        for pid, other in self._workers.items():
            if other == number and not fds:
                os.kill(pid, kind)
        return True

    def _fork_worker(self, number: int, socket_fd: int, mailbox_fd: int) -> None:
        template = os.getpid()
        try:
            pid = os.fork()
        except OSError:
            self._report(number, FORK_FAILED)
        else:
            if not pid:
                _run_child(lambda: self._work(template, number, socket_fd, mailbox_fd))
            self._workers[pid] = number
        os.close(socket_fd)
        os.close(mailbox_fd)

    def _work(self, template: int, number: int, socket_fd: int, mailbox_fd: int) -> None:
        signal.set_wakeup_fd(-1)
        for kind in signal.SIGCHLD, signal.SIGTERM:
            signal.signal(kind, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._blocked)
        _system.die_with_parent(template)
        for fd in socket_fd, mailbox_fd:
            os.set_inheritable(fd, False)
        self._files.reopen_inputs()
        channel = socket.socket(fileno=socket_fd)
        worker = ForkedWorker(self._shared, channel, Mailbox(mailbox_fd), self._files.outputs)
        worker.run(number, self._program, self._settings)

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                if (number := self._workers.pop(exited[0], None)) is not None:
                    self._report(number, os.waitstatus_to_exitcode(exited[1]))

    def _report(self, number: int, code: int) -> None:
        with contextlib.suppress(OSError):  # the program has closed its end
            self._control.send(_REPLY.pack(number, code))

    def _send_digests(self) -> bool:
        shared = self._shared
        try:
            values = [namespace_of(shared, owner).get(name, Absent) for owner, name in self._digests.recv()]
            self._digests.send_bytes(pickle.dumps([examine(shared, value)[0] for value in values]))
        except EOFError, ConnectionError:
            return False
        return True


def _ignore(*_: object) -> None:
    """Unlike SIG_IGN, a handler is not inherited by subprocesses."""


def _exit_with_descendants() -> NoReturn:
    """Kill the workers and what their calls have left running, which becomes a child of this process."""
    while children := _system.children_of(os.getpid()):
        for pid in children:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    os._exit(0)


def _leave_program(logging_state: dict[str, Any]) -> None:
    """Drop what must happen only in the program: its handlers of Ctrl-C, of its exit and of log records."""
    if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, _ignore)  # the program decides what Ctrl-C does to the calls
    atexit._clear()
    vars(util)["_finalizer_registry"].clear()
    vars(process)["_children"].clear()
    for name in logging_state["loggers"]:
        logger = logging.getLogger(name)
        logger.handlers = [handler for handler in logger.handlers if type(handler) is logging.NullHandler]
        logger.filters = []
    loggers.take_over(logging_state)
    with contextlib.suppress(OSError), open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
        sys.stdin = open(0, closefd=False)  # noqa: SIM115  # the old one has the program's buffer
    for stream in sys.stdout, sys.stderr:
        with contextlib.suppress(AttributeError, ValueError):  # it is missing or closed
            stream.reconfigure(line_buffering=True, write_through=False)  # type: ignore[union-attr]
