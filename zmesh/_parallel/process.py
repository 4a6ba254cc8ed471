"""`Process`: the interface of `multiprocessing.Process`, on any host. Each is the only call of an Executor."""

import contextlib
import copy
import itertools
import multiprocessing
import signal
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping
from concurrent import futures
from functools import partial
from multiprocessing import process as standard
from typing import Any

from zmesh._api import internal
from zmesh._base.tracebacks import ended_by_ctrl_c
from zmesh._parallel import memmaps
from zmesh._parallel.executor import Executor
from zmesh._runtime.values import main_module

_numbers = itertools.count(1)
_children: "set[Process]" = set()  # those that have not been seen to end


class Process:
    """A replacement for `multiprocessing.Process` that runs on any host of the mesh.

    It starts at once and reserves no CPU, and inherits what the workers of a `Pool` do.

    Attributes:
        pid: Always None, because the number would name an unrelated process on this host. So is `ident`.

    Example:
        >>> from zmesh.util.multiprocessing import Process, Queue
        >>> results = Queue()
        >>> process = Process(target=results.put, args=[42])
        >>> process.start()
        >>> results.get(), process.join(), process.exitcode
        (42, None, 0)
    """

    pid = ident = None
    _context: object = None  # as `mp_context` of an Executor
    _run: "_Run | None" = None

    def __init__(
        self,
        group: None = None,
        target: Callable[..., object] | None = None,
        name: str | None = None,
        args: Iterable[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *,
        daemon: bool | None = None,
    ) -> None:
        if group is not None:
            raise AssertionError("group argument must be None for now")  # the class that the standard library raises
        self._target, self._args, self._kwargs = target, tuple(args), dict(kwargs or {})
        self.name = name or f"{type(self).__name__}-{next(_numbers)}"
        self.daemon = bool(daemon)

    def run(self) -> None:
        """Call the target. A subclass may override this method."""
        if self._target is not None:
            self._target(*self._args, **self._kwargs)

    def start(self) -> None:
        """Start the process, with a copy of this object as it is now.

        Raises:
            SerializationError: The object, or something that it refers to, cannot be sent.
        """
        if self._run is not None:
            raise AssertionError("cannot start a process twice")
        self._run = _Run(self)
        self._target, self._args, self._kwargs = None, (), {}
        active_children()
        internal.before_exit(_end_children)
        _children.add(self)

    def join(self, timeout: float | None = None) -> None:
        """Wait until the process has ended. If the mesh could not run it, or has refused it a file, raise that."""
        if self._started().wait(timeout):
            self._started().check()

    def is_alive(self) -> bool:
        """Return whether the process has started and not ended."""
        return self._run is not None and self.exitcode is None

    @property
    def exitcode(self) -> int | None:
        """None until the process has ended. Negative for a signal."""
        return None if self._run is None else self._run.exit_code()

    def interrupt(self) -> None:
        """Send SIGINT to the process, which by default raises KeyboardInterrupt there."""
        self._started().interrupt()

    def terminate(self) -> None:
        """Kill the process. It runs no handler, but its exit code is that of SIGTERM."""
        self._started().kill(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the process."""
        self._started().kill(signal.SIGKILL)

    def close(self) -> None:
        """Check that the process has ended. It has nothing to release."""
        if self.is_alive():
            raise ValueError("Cannot close a process while it is still running. You should first call join()")

    def _started(self) -> "_Run":
        if self._run is None:
            raise AssertionError("the process has not been started by this one")
        return self._run

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_run": None}

    def __repr__(self) -> str:
        state = (
            "initial" if self._run is None else "started" if self.is_alive() else f"stopped exitcode={self.exitcode}"
        )
        return f"<{type(self).__name__} name={self.name!r} {state}{' daemon' if self.daemon else ''}>"


class SpawnProcess(Process):
    """A process that inherits no variables of modules."""

    _context = multiprocessing.get_context("spawn")


class _Run:
    """A process that has been started, as its parent sees it."""

    def __init__(self, process: Process) -> None:
        self._executor = Executor(1, process._context, options={"scheduling_strategy": "SPREAD"})
        settings = self._executor._settings
        settings.awaits_calls = settings.awaits_workers = False  # the program's exit handlers may be what ends it
        settings.is_interruptible = True
        self._signal = 0  # with which it was killed
        with memmaps.inheriting() if settings.inherits else contextlib.nullcontext():
            captured: Any = self._executor._engines.capture(partial(_bootstrap, copy.copy(process)))
        if captured.error is not None:
            raise captured.error
        self._future = self._executor.submit(captured)
        self._future.add_done_callback(partial(self._report, process.name))
        self._executor.shutdown(wait=False)

    def _report(self, name: str, future: "futures.Future[int]") -> None:
        if (
            not self._signal
            and (error := futures.Future.exception(future)) is not None
            and self._own_exit_code(error) is None
        ):
            print(f"Process {name}:", "".join(traceback.format_exception(error)), sep="\n", end="", file=sys.stderr)

    def wait(self, timeout: float | None) -> bool:
        if is_done := bool(futures.wait([self._future], timeout and max(timeout, 0)).done):
            self._executor.shutdown()
        return is_done

    def check(self) -> None:
        self._executor._settings.refusals.check()

    def interrupt(self) -> None:
        if not self._executor._interrupt_workers():  # it has no handler yet
            self.kill(signal.SIGINT)

    def kill(self, number: int) -> None:
        if not self._future.done():
            self._signal = number
            self._executor.kill_workers()

    def exit_code(self) -> int | None:
        if not self._future.done():
            return None
        if self._signal:
            return -self._signal
        if (error := futures.Future.exception(self._future)) is None:
            return int(self._future.result())
        code = self._own_exit_code(error)
        return 1 if code is None else code

    @staticmethod
    def _own_exit_code(error: BaseException) -> int | None:
        """Return the status with which the worker has died, if it has."""
        if name := getattr(error.__cause__, "signal_name", None):
            return -int(signal.Signals[name])
        return getattr(error.__cause__, "exit_code", None)


def _bootstrap(process: Process) -> int:
    """Run a process in its worker, and return its exit code."""
    if not main_module.is_worker():  # in local mode
        return _exit_code_of(process)
    from zmesh._runtime.worker import exit_handlers

    standard.current_process().name = process.name
    try:
        return _exit_code_of(process)
    finally:
        _end_children()
        exit_handlers.finish_pool_worker()


def _exit_code_of(process: Process) -> int:
    try:
        process.run()
    except SystemExit as error:
        if error.code is None or isinstance(error.code, int):
            return (error.code or 0) & 0xFF
        print(error.code, file=sys.stderr)
        return 1
    return 0


def active_children() -> list[Process]:
    """Return the processes that this one has started, and that are still running."""
    _children.difference_update([child for child in list(_children) if not child.is_alive()])
    return list(_children)


def _end_children() -> None:
    """Kill the daemons and wait for the others, as the standard library does at exit."""
    children = active_children()
    for child in children:
        if child.daemon or ended_by_ctrl_c():
            child.terminate()
    for child in children:
        child._started().wait(None)
