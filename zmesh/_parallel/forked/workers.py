"""The `Workers` of a pool that forks them."""

import atexit
import contextlib
import math
import os
import pickle
import select
import signal
import socket
import sys
import threading
from collections.abc import Callable
from concurrent.futures.process import BrokenProcessPool
from time import monotonic
from typing import Any

from zmesh import _system
from zmesh._base.tracebacks import ended_by_ctrl_c, fail_at_exit
from zmesh._core.pools.dispatch import Dispatcher
from zmesh._core.pools.workers import Hosts
from zmesh._parallel.callables import Captured, Pickled
from zmesh._parallel.calls import Call, Report, Settings, Worker, with_traceback, worker_numbers
from zmesh._parallel.forked import template
from zmesh._parallel.forked.capturing import INHERITED, ForkCapturer
from zmesh._parallel.forked.channel import Channel, Record, descriptors_lock, private
from zmesh._parallel.forked.pickling import Pickler, Shared
from zmesh._parallel.forked.variables import Unsupported, Variables
from zmesh._parallel.forked.worker import BROKEN, CALL, CALLABLE, END, INTERRUPT, LOGGERS, RESULT, unpicklable
from zmesh._runtime.program import loggers
from zmesh.exceptions import SerializationError, TaskError

END_S = 5.0  # how long idle workers get to exit when their pool is terminated, as a `Pool` is at the program's exit
MANY_WORKERS = 64  # each takes three descriptors, so more of them need a higher limit than the usual 1,024

_unfinished: "set[Processes]" = set()


class _Process:
    """One worker.

    Attributes:
        unresolved: The calls that were sent and have no outcome yet, in order, without those that were withdrawn.
        count: The number of calls of the current batch that have an outcome.
        function: The callable that the worker has, as of the last outcome.
    """

    def __init__(self, worker: Worker, logging_state: dict[str, Any]) -> None:
        self.worker: Worker | None = worker  # None once it has been told to exit
        self.number, self.channel, self.logging_state = next(worker_numbers), Channel(), logging_state
        self.unresolved: list[Call] = []
        self.count = 0
        self.function: Captured | None = None
        self.is_timed = False


class Processes:
    """The template of a pool and its workers. This outlives the pool, until they have exited."""

    def __init__(self, forked: template.Template, settings: Settings) -> None:
        self.template, self._settings = forked, settings
        self.by_number: dict[int, _Process] = {}
        self.by_fd: dict[int, _Process] = {}
        self.poll = select.poll()
        self.poll.register(forked.control, select.POLLIN)
        self._program, self._joining = os.getpid(), threading.Lock()
        self.is_closed = False
        self.killed_at = math.inf  # when the processes that have not exited are killed
        for other in list(_unfinished):
            if other.is_closed:
                other.join(0.0)
        _unfinished.add(self)
        atexit.unregister(_end_all)
        atexit.register(_end_all)

    def add(self, process: _Process) -> None:
        """Start a worker."""
        self.template.start_worker(process.number, process.channel)
        self.by_number[process.number] = self.by_fd[process.channel.socket.fileno()] = process
        self.poll.register(process.channel.socket, select.POLLIN)

    def remove(self, process: _Process) -> None:
        """Forget a worker that has exited."""
        self.poll.unregister(process.channel.socket)
        del self.by_number[process.number], self.by_fd[process.channel.socket.fileno()]
        process.channel.close()

    def close(self) -> None:
        """Have all processes exit once they are idle."""
        if not self.is_closed and self._program == os.getpid():
            self.is_closed = True
            for process in list(self.by_number.values()):
                _end(process)
            self.template.finish()

    def join(self, timeout: float = math.inf) -> None:
        """After `close`, pass on the workers' last log records until they have exited."""
        deadline = min(monotonic() + timeout, self.killed_at)
        if self._program != os.getpid() or not self._joining.acquire(blocking=timeout > 0):
            return
        try:
            while self in _unfinished and (events := self.poll.poll(_milliseconds_until(deadline))):
                for fd, _ in events:
                    if fd in self.by_fd:
                        _receive(self.by_fd[fd])
                    elif self.template.read_exit() is None:
                        self.stop()
                        return
            if self in _unfinished and monotonic() >= self.killed_at:
                self.stop()
        finally:
            self._joining.release()

    def stop(self) -> None:
        """Kill all processes."""
        self.template.stop()
        for process in list(self.by_number.values()):
            _receive(process)
            self.remove(process)
        _unfinished.discard(self)

    def end_with_program(self) -> None:
        """Wait for the workers as the standard library does, but let those of a `Pool` close their files too."""
        self.close()
        try:
            if not ended_by_ctrl_c():
                self.join(math.inf if self._settings.awaits_workers else END_S)
                self._settings.refusals.verify(is_last=True)
        except SerializationError as error:
            print(f"zmesh: {error}", file=sys.stderr)
            fail_at_exit()
        finally:
            self.stop()


def _end_all() -> None:
    """End the workers of all pools, as this process exits."""
    for processes in list(_unfinished):
        processes.end_with_program()


os.register_at_fork(after_in_child=_unfinished.clear)


def _end(process: _Process) -> None:
    process.worker = None
    with contextlib.suppress(OSError):
        process.channel.socket.shutdown(socket.SHUT_WR)


def _receive(process: _Process) -> bool:
    """Handle a worker's log records, and return whether its batch is over."""
    messages = process.channel.receive()
    for message in filter(None, messages):
        from zmesh._runtime.output import log_records

        log_records.handle(message)
    return b"" in messages


def _milliseconds_until(deadline: float) -> float | None:
    return None if deadline == math.inf else max(0.0, deadline - monotonic()) * 1000


class ForkedWorkers:
    """The forked workers of one pool. See `Workers` in calls.py for the methods."""

    hosts, places_workers = Hosts(), False

    def __init__(self, settings: Settings, max_workers: int) -> None:
        self._settings, self._shared = settings, Shared()
        self._capturer, self._pickler = ForkCapturer(self._shared), Pickler(self._shared)
        self._started: dict[Worker, _Process] = {}
        self._reports: list[Report] = []
        self._is_killed = False
        self._processes: Processes
        if max_workers > MANY_WORKERS:
            from zmesh._runtime.host import descriptors

            descriptors.raise_limit()

    def fork(self) -> bool:
        """Fork the template, and return whether that was possible. Captures before this need no comparisons."""
        try:
            forked = template.fork(self._shared, self._settings)
        except OSError:  # there is too little memory to copy the program
            return False
        if forked is None:
            return False
        self._processes, self._logging_state = Processes(forked, self._settings), loggers.state()
        self._wakeup = private(open(_system.open_wakeup(), "rb", buffering=0))  # noqa: SIM115
        self._processes.poll.register(self._wakeup, select.POLLIN)
        self._settings.refusals.compare_postponed = self._capturer.verify
        self._capturer.start(Variables(self._shared, forked.ask))
        return True

    def __del__(self) -> None:
        if hasattr(self, "_wakeup") and not self._wakeup.closed:  # a forked child has closed it
            self.close()
            with descriptors_lock:
                self._wakeup.close()

    # In the threads that submit calls.

    def capture(self, function: Callable[..., Any]) -> Captured:
        """See `Workers`. Raises Unsupported if the callable needs actors."""
        with contextlib.suppress(Exception):  # what the program has printed comes before the call's output
            sys.stdout.flush()
        try:
            return self._capturer.capture(function)
        except (EOFError, ConnectionError) as error:  # the template was killed
            raise Unsupported(str(error)) from error

    def on_submit(self, call: Call) -> None:
        """See `Workers`."""

    def wake(self) -> None:
        """See `Workers`."""
        if not self._wakeup.closed:
            _system.send_wakeup(self._wakeup.fileno(), 1)

    def kill(self) -> None:
        """See `Workers`."""
        self._is_killed = True
        self._processes.killed_at = min(self._processes.killed_at, monotonic() + END_S)
        for process in list(self._started.values()):
            if process.unresolved:
                self._processes.template.signal_worker(process.number, signal.SIGKILL)

    def interrupt(self, *, is_starting_awaited: bool = True) -> bool:
        """See `Workers`."""
        numbers = [process.number for process in list(self._started.values()) if process.unresolved]
        for number in numbers:
            self._processes.template.signal_worker(number, INTERRUPT)
        return bool(numbers)

    def end(self, worker: Worker) -> None:
        """See `Workers`."""
        if (process := self._started.pop(worker, None)) is not None:
            _end(process)

    def close(self) -> None:
        """See `Workers`."""
        if not self._processes.is_closed:
            self._processes.poll.unregister(self._wakeup)
        self._capturer.clear()
        self._processes.close()

    def join(self) -> None:
        """See `Workers`."""
        self._processes.join()

    # Sending.

    def prepare(self, dispatcher: Dispatcher[Call]) -> None:
        """See `Workers`."""

    def send(self, worker: Worker) -> None:
        """See `Workers`."""
        calls = worker.calls.copy()
        try:
            process = self._started.get(worker) or self._start(worker)
            process.unresolved = self._write(process, calls)
        except OSError as error:  # the template was killed, or there is no memory
            broken = BrokenProcessPool(f"the pool cannot reach its workers: {error}")
            for call in calls:
                self._fail(call, broken)
            self.end(worker)
            self._reports.append(Report(worker, [], 0, is_alive=False, broken=broken))
            return
        if not process.unresolved:
            self._reports.append(Report(worker, [], 0))
        elif self._is_killed:
            self._processes.template.signal_worker(process.number, signal.SIGKILL)

    def _start(self, worker: Worker) -> _Process:
        process = _Process(worker, self._logging_state)
        self._processes.add(process)
        self._started[worker], worker.is_started = process, True
        return process

    def _write(self, process: _Process, calls: list[Call]) -> list[Call]:
        """Send calls, and return those that were sent. The others fail, and are removed from the list."""
        pickler = self._pickler = self._pickler.renewed()
        mailbox, function = process.channel.mailbox, process.function
        process.count, process.is_timed = 0, function is calls[0].function
        mailbox.rewind()
        if (logging_state := loggers.state()) is not process.logging_state:
            mailbox.append(LOGGERS, pickle.dumps(logging_state), [])
        for call in calls.copy():
            try:
                data, buffers = pickler.dumps((call.args, call.kwargs))
            except BaseException as error:  # pickling runs user code
                calls.remove(call)
                call.future.set_exception(_unpicklable_argument(call, error))
                continue
            if call.function is not function:
                function = call.function
                assert isinstance(function.rest, Pickled)
                update = function.code.update
                code = function.code._replace(update=update._replace(buffers=()))
                mailbox.append(CALLABLE, pickle.dumps((code, function.rest.data)), [*update.buffers])
            mailbox.append(CALL, data, buffers)
        mailbox.append(END, self._update_for_arguments(pickler, calls), [])
        if calls:
            process.logging_state = logging_state
        process.channel.release(len(calls))
        return calls

    def _update_for_arguments(self, pickler: Pickler, calls: list[Call]) -> bytes:
        """Return the pickled update for the functions and classes among a batch's arguments, or fail its calls."""
        if not pickler.definitions or all(call.function.code.update is INHERITED for call in calls):
            return b""
        try:
            return pickle.dumps(self._capturer.needs(pickler.definitions, []).update)
        except (SerializationError, EOFError) as error:
            advice = "Define it before the pool's first call, or call zmesh.init() before you create the pool"
            text = f"the function or class of an argument needs a value that cannot be sent: {error}. {advice}"
            while calls:
                calls.pop().future.set_exception(SerializationError(text) if type(error) is Unsupported else error)
            return b""

    def _fail(self, call: Call, error: BaseException) -> None:
        self._settings.refusals.add(error)
        call.future.set_exception(error)

    def withdraw(self, worker: Worker) -> None:
        """See `Workers`."""
        process = self._started.get(worker)
        if process is not None and process.unresolved:
            returned = self._take_back(process, len(process.unresolved) - 1)
            self._resolve(process, len(process.unresolved) - 1)  # it takes a token after it has written an outcome
            self._reports.append(Report(worker, returned, None))

    def _take_back(self, process: _Process, count_max: int) -> list[Call]:
        started = len(process.unresolved) - process.channel.withdraw(count_max)
        returned = process.unresolved[started:]
        del process.unresolved[started:]
        return returned

    # Receiving.

    def wait(self, deadline: float) -> list[Report]:
        """See `Workers`."""
        processes = self._processes
        has_exit = False
        for fd, _ in processes.poll.poll(0 if self._reports else _milliseconds_until(deadline)):
            if (process := processes.by_fd.get(fd)) is not None:
                self._on_message(process)
            elif fd == self._wakeup.fileno():
                _system.clear_wakeup(fd)
            else:
                has_exit = True
        if has_exit and (exited := processes.template.read_exit()) is not None:
            self._on_exit(processes.by_number[exited[0]], exited[1])
        elif has_exit:  # the template was killed, and its workers with it
            for process in list(processes.by_number.values()):
                self._on_exit(process, -signal.SIGKILL)
        reports, self._reports = self._reports, []
        return reports

    def _on_message(self, process: _Process) -> None:
        if not _receive(process) or process.worker is None:
            return
        worker = process.worker
        broken = self._resolve(process, len(process.unresolved))
        process.channel.mailbox.shrink()
        self._reports.append(Report(worker, [], process.count, True, 0.0 if process.is_timed else None, broken))

    def _resolve(self, process: _Process, count: int) -> BaseException | None:
        """Give the first calls their outcomes. Return the error for all other calls if the initializer has failed."""
        mailbox, broken = process.channel.mailbox, None
        mailbox.forget_window()
        process.count += count
        for _ in range(count):
            record, call = mailbox.read(), process.unresolved.pop(0)
            process.function = call.function
            if record[0] == RESULT:
                self._set_result(call, record)
                continue
            error = self._load_error(record[1])
            if record[0] == BROKEN:
                broken = BrokenProcessPool(f"the initializer failed: {type(error).__name__}: {error}")
                broken.__cause__, error, self._settings.broken = error, broken, str(broken)
            call.future.set_exception(error)
        return broken

    def _set_result(self, call: Call, record: Record) -> None:
        try:
            result = self._shared.loads(record[1], record[2])
        except BaseException as error:  # to unpickle runs user code
            call.future.set_exception(error)
        else:
            call.future.set_result(result)

    def _load_error(self, packed: bytes) -> BaseException:
        text, summary, data = pickle.loads(packed)
        try:
            error = self._shared.loads(data)
        except BaseException:  # it could not be pickled, or its class cannot rebuild it
            error = None
        return with_traceback(error if isinstance(error, BaseException) else TaskError(summary), text)

    def _on_exit(self, process: _Process, code: int) -> None:
        self._on_message(process)
        worker = process.worker
        if worker is not None:
            del self._started[worker]
            # A worker's first call fails in any case: it may be the initializer that kills each of them.
            may_return = worker.has_replied and not self._is_killed
            unstarted = self._take_back(process, len(process.unresolved))
            self._resolve(process, max(0, len(process.unresolved) - 1))
            failed, returned = (process.unresolved, unstarted) if may_return else (process.unresolved + unstarted, [])
            for call in failed:
                call.future.set_exception(BrokenProcessPool(_describe_exit(code)))
            self._reports.append(Report(worker, returned, 0, is_alive=False))
        self._processes.remove(process)


def _describe_exit(code: int) -> str:
    if code == template.FORK_FAILED:
        return "the pool could not fork a worker, because this machine has too little memory or too many processes"
    if code >= 0:
        return f"the worker exited with code {code}"
    name = signal.Signals(-code).name if -code in signal.Signals else f"signal {-code}"
    return f"the worker was killed by {name}"


def _unpicklable_argument(call: Call, error: BaseException) -> BaseException:
    value, what = (call.args, "args") if not call.kwargs else ((call.args, call.kwargs), "the arguments")
    return unpicklable(value, what, error)
