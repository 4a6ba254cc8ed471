"""Chooses between forked workers and actors for the calls of a pool."""

import contextlib
import functools
import multiprocessing
import os
import threading
import weakref
from collections.abc import Callable, Iterable
from time import monotonic
from typing import TYPE_CHECKING, Any

from zmesh._base.tracebacks import ended_by_ctrl_c, ended_by_error
from zmesh._core.pools.workers import STALL_S
from zmesh._parallel.callables import Captured
from zmesh._parallel.calls import Call, Settings
from zmesh._parallel.engine import Engine
from zmesh._parallel.forked import safety
from zmesh._parallel.forked.capturing import Code
from zmesh._parallel.forked.variables import Unsupported
from zmesh._parallel.forked.worker import refuse
from zmesh._parallel.forked.workers import ForkedWorkers
from zmesh._runtime.values.change_detection import user_modules
from zmesh._system.cgroups import usable_cpus

if TYPE_CHECKING:
    from zmesh._parallel.actors.workers import ActorWorkers

CLEANUP_S = 5.0  # for which calls may go on after Ctrl-C

_started: "weakref.WeakKeyDictionary[Engine, Settings]" = weakref.WeakKeyDictionary()


def interrupt_all() -> None:
    """Send SIGINT to the calls of the interruptible pools, including those to which the program no longer refers."""
    for engine, settings in list(_started.items()):
        if settings.is_interruptible:
            engine.workers.interrupt()


def _interrupt_and_kill(engines: list[Engine]) -> None:
    """Raise KeyboardInterrupt in the running calls, and give them some time to clean up."""
    deadline = monotonic() + CLEANUP_S
    try:
        for engine in engines:
            engine.close(cancel_futures=True)
            engine.workers.interrupt(is_starting_awaited=False)
        for engine in engines:
            engine.wait_until_finished(deadline)
    finally:
        for engine in engines:
            engine.kill()


def _kill_if_failed() -> None:
    """Keep a program from waiting for its pools after Ctrl-C, and for a `Pool` after any uncaught exception."""
    started = list(_started.items())
    for engine, settings in started:
        if settings.awaits_calls and not settings.awaits_workers and (ended_by_ctrl_c() or ended_by_error()):
            engine.kill()
    if ended_by_ctrl_c():  # the calls of an interruptible pool have got it already, and may be cleaning up
        _interrupt_and_kill([engine for engine, own in started if own.awaits_workers and not own.is_interruptible])


with contextlib.suppress(RuntimeError):  # the program is exiting already
    vars(threading)["_register_atexit"](_kill_if_failed)  # it runs before the engines' threads are joined
os.register_at_fork(after_in_child=_started.clear)


class Engines:
    """The engines of one pool. Thread-safe.

    A pool forks its workers if it can. From the first call that they cannot run, or once the program uses the mesh,
    all further calls go to actors, unless the program could notice that its workers have been replaced.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._lock = threading.RLock()
        self._forked: Engine | None = None
        self._actors: Engine | None = None
        self._size = settings.max_workers
        self._has_calls = False
        self.is_closed = self.is_killed = False
        self._pid = os.getpid()
        if settings.options or not (settings.inherits and safety.is_alone()):
            self._use_actors()
        elif self._size is None:
            self._size = usable_cpus()

    @property
    def all(self) -> list[Engine]:
        """Those that have been started."""
        return [engine for engine in (self._forked, self._actors) if engine is not None]

    @property
    def max_workers(self) -> int:
        """The number of workers that may run calls at once."""
        return self._actors.dispatcher.max_workers if self._actors is not None else self._size or 1

    @max_workers.setter
    def max_workers(self, count: int) -> None:
        self._size = count
        for engine in self.all:
            engine.dispatcher.max_workers = count

    @property
    def distance(self) -> float:
        """How many times as long as usual a batch may take, in order to hide a remote client's round trip."""
        return 1.0 if self._actors is None else self._actors.dispatcher.stall_s / STALL_S

    @property
    def _keeps_forked(self) -> bool:
        """Whether calls may depend on what earlier ones have left in a worker, or on one run of the initializer."""
        is_stateful = self._settings.max_workers == 1 or self._settings.initializer is not None
        return is_stateful and self._has_calls and self._actors is None

    def workers_expected(self) -> int:
        """Return the number of workers among which to divide work, including those that autoscaling may add."""
        if self._actors is None or self._settings.max_workers is not None:
            return self.max_workers
        from zmesh._api import internal

        return self.max_workers + internal.planned_pool_cpus()

    def inherit_now(self) -> None:
        """Have the workers get the program's modules and the initializer as they are now, not at the first call.

        Without those, forking at the first call has the same effect, and saves comparing the script's variables.
        """
        with self._lock:
            if self._actors is None and (user_modules() or self._settings.initializer is not None):
                self._fork(ForkedWorkers(self._settings, self.max_workers))
            if self._actors is not None:
                workers: ActorWorkers = self._actors.workers  # type: ignore[assignment]
                workers.inheritance.record()

    def capture(self, function: Callable[..., Any] | Captured) -> Captured:
        """Return a snapshot of a callable for the workers that will run it. Runs user code."""
        if isinstance(function, Captured):
            return function
        self._check_open()
        if self._pid != os.getpid():
            raise RuntimeError("a pool works only in the process that created it: create another one here")
        if self._actors is None and (not safety.uses_mesh() or self._keeps_forked):
            try:
                if self._forked is not None:
                    return self._forked.workers.capture(function)
                if (captured := self._capture_and_fork(function)) is not None:
                    return captured
            except Unsupported as error:
                has_lost_workers = isinstance(error.__cause__, EOFError | ConnectionError)
                if self._forked is not None and self._keeps_forked and not has_lost_workers:
                    return self._forked.workers.capture(functools.partial(refuse, str(error)))
        return self._use_actors().workers.capture(function)

    def capture_for_items(
        self, function: Callable[..., Any], inputs: Iterable[Iterable[Any]]
    ) -> Callable[[], Captured]:
        """Capture the callable of a lazy map. Return a function that gives the snapshot for the next item."""
        captured = self.capture(function).for_inputs(*inputs)

        def current() -> Captured:
            nonlocal captured
            if type(captured.code) is Code and safety.uses_mesh() and not self._keeps_forked:  # items may be refs
                captured = self.capture(function).for_inputs(*inputs)
            return captured

        return current

    def of(self, function: Captured) -> Engine:
        """Return the engine for which a callable was captured."""
        engine = self._forked if type(function.code) is Code else self._actors
        assert engine is not None
        return engine

    def add(self, calls: list[Call]) -> None:
        """Submit calls of one callable. Raises like `Engine.add`."""
        engine = self.of(calls[0].function)
        for call in calls:
            engine.workers.on_submit(call)
        self._has_calls = True
        engine.add(calls)

    def close(self, *, cancel_futures: bool) -> None:
        """See `Engine.close`."""
        self.is_closed = True
        for engine in self.all:
            engine.close(cancel_futures=cancel_futures)

    def kill(self) -> None:
        """See `Engine.kill`."""
        self.is_closed = self.is_killed = True
        for engine in self.all:
            engine.kill()

    def interrupt(self) -> None:
        """Like `kill`, but first let the running calls handle a KeyboardInterrupt."""
        self.is_closed = self.is_killed = True
        _interrupt_and_kill(list(self.all))

    def join(self) -> None:
        """See `Engine.join`."""
        for engine in self.all:
            engine.join()

    def _capture_and_fork(self, function: Callable[..., Any]) -> Captured | None:
        with self._lock:
            if self._forked is not None or self._actors is not None:  # another thread was faster
                return self.capture(function)
            self._check_open()
            workers = ForkedWorkers(self._settings, self.max_workers)
            captured = workers.capture(function)
            return captured if self._fork(workers) else None

    def _fork(self, workers: ForkedWorkers) -> bool:
        if workers.fork():
            self._forked = self._adopt(Engine(workers, self._settings, self.max_workers))
        else:
            self._use_actors()
        return self._forked is not None

    def _use_actors(self) -> Engine:
        if self._actors is None:
            from zmesh._parallel.actors.workers import start_engine

            with self._lock:
                self._check_open()
                self._actors = self._actors or self._adopt(start_engine(self._settings, self._forked))
        return self._actors

    def _check_open(self) -> None:
        if getattr(multiprocessing.current_process(), "_inheriting", False):
            raise RuntimeError("a worker that is importing the script cannot start a pool")
        if self.is_closed:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def _adopt(self, engine: Engine) -> Engine:
        _started[engine] = self._settings
        if self.is_closed:  # by another thread, in the meantime
            engine.close()
        return engine
