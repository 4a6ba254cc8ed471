"""The actor that runs the calls of an Executor."""

import contextlib
import os
import pickle
import signal
import sys
from collections.abc import Callable
from multiprocessing import process
from typing import Any, NamedTuple

from zmesh._api import functions as api
from zmesh._api.internal import node_info
from zmesh._base.own_work import own_work
from zmesh._parallel.actors.script_top import ScriptTop
from zmesh._parallel.callables import Rest, Restorer
from zmesh._parallel.calls import become_worker
from zmesh._runtime.program import library_settings, warning_filters
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.values import by_value, main_module, pool_globals, serialization, shared_arrays
from zmesh.exceptions import ConfigError, StoreFullError


class WorkerExit(Exception):
    """Carries a SystemExit to the caller. Raised as itself, it would stop the worker."""


class SentCode(NamedTuple):
    """The pickle of a callable's functions and classes, and the refs inside it.

    Attributes:
        buffers: The data of each array, or a ref to that, which a worker maps copy-on-write, as a fork would.
    """

    data: bytes
    refs: list[Any]
    buffers: list[Any]


class Inherited(NamedTuple):
    """What inheritance.py sends to a new worker."""

    state: bytes  # a pickle
    stored: tuple[Any, ...]  # the refs of modules and large variables, or why one could not be stored
    refs: tuple[Any, ...]  # the refs in any variable
    number: int
    authkey: bytes
    is_forked: bool
    shares_tensors: bool  # whether the original's workers write to the program's shared tensors
    script: ScriptTop | None

    def fetch(self, wanted: list[bytes | int]) -> list[bytes]:
        """Return these pickles, given either themselves or their indexes in `stored`."""
        items = [self.stored[item] if isinstance(item, int) else item for item in wanted]
        for item in items:
            if isinstance(item, str):
                raise StoreFullError(item)
        return _values_of(items)

    def install(self) -> Callable[[], contextlib.AbstractContextManager[None]]:
        """Apply the state to this process. Return the context in which to unpickle the program's code."""
        become_worker(self.number, os.getppid())  # that is the node, since the program may be on another host
        if self.shares_tensors:
            shared_arrays.watch_tensors()
        if not self.is_forked:
            from zmesh._runtime.worker import exit_handlers

            exit_handlers.runs_native_handlers = True
        if self.script is not None:
            self.script.run()
        if not self.state:
            return contextlib.nullcontext
        filters, settings, modules, home, repeated = pickle.loads(self.state)
        library_settings.install(settings)
        warning_filters.install(filters)
        if not modules:
            return warning_filters.repeating_imports
        from zmesh._parallel.actors.import_files import keeping_files
        from zmesh._runtime.values.module_inheritance import Heir

        heir = Heir(modules, self.fetch, home, repeated, keeping_files)
        sys.meta_path.insert(0, heir)
        return heir.importing


class Worker:
    """An Executor's worker actor. It caches the last callable, which is resent only if it changes."""

    __zmesh_runs_tasks__ = True  # for the rule of shared files, its calls count as tasks

    @own_work
    def __init__(self, inherited: Inherited, initial: "list[ObjectRef[Any]]") -> None:
        # The authkey is needed to connect to the program's managers.
        process.current_process().authkey = inherited.authkey
        self._number = 0
        self._is_calling = self._has_called = self._was_interrupted = False
        self._on_interrupt = signal.getsignal(signal.SIGINT)  # before the initializer may replace it
        self._code: SentCode | None = None  # keeps its refs alive
        self._parts: list[Any] = []
        self._restorer = Restorer(self._load)
        pool_globals.start()
        self._importing: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        if main_module.is_worker():
            self._importing = inherited.install()
        with self._importing():
            initializers = api.get(initial)  # after the authkey: they may hold manager proxies
        for initializer, initargs in initializers:
            pool_globals.run_initializer(initializer, initargs)

    def call(self, number: int, /, *args: Any, **kwargs: Any) -> Any:
        """Call the cached callable, which must have this sequence number. Refs arrive as values."""
        if number != self._number:
            raise ConfigError("the worker could not unpickle the function; see the error raised by an earlier call")
        try:
            self._is_calling = self._has_called = True
            if self._was_interrupted:
                self._was_interrupted = False
                raise KeyboardInterrupt
            return self._restorer.call(args, kwargs)
        except SystemExit as error:
            raise WorkerExit(error.code) from error
        except ValueError as error:
            shared_arrays.explain_write(error)
            raise
        finally:
            self._is_calling = False

    def call_with(
        self,
        number: int,
        sent: tuple[SentCode | None, Rest] | None,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Like `call`, but with keyword arguments, and first cache the callable if one was sent."""
        if sent is not None:
            self._number = 0
            code, rest = sent
            if code is not None:  # otherwise it is that of the previous callable, or there is none
                buffers = _values_of(code.buffers)
                with self._importing(), pool_globals.replacing_together():
                    self._code, self._parts = code, list(pickle.loads(code.data, buffers=buffers))
            self._restorer.receive(self._parts[0] if rest is None else rest)
            self._number = number
        values = {name: value_of(one) for name, one in kwargs.items()}
        return self.call(number, *[value_of(one) for one in args], **values)

    def _load(self, data: bytes) -> Any:
        with by_value.join(self._parts):
            return serialization.unpack_inline(data)

    @own_work
    def accept_interrupts(self) -> tuple[str, int] | None:
        """Have SIGINT interrupt calls, unless the initializer has decided otherwise. Return the node and process ID."""
        if not main_module.is_worker():
            return None
        if signal.getsignal(signal.SIGINT) is self._on_interrupt:
            signal.signal(signal.SIGINT, self._interrupt)
        return node_info().id, os.getpid()

    def _interrupt(self, *_: object) -> None:
        if self._is_calling:
            raise KeyboardInterrupt
        self._was_interrupted = not self._has_called  # the first call is still being loaded

    @own_work
    def finish(self) -> None:
        """Wait for non-daemon threads, run exit handlers and close files, as a pool's process does at its end."""
        if main_module.is_worker():
            from zmesh._runtime.worker import exit_handlers

            exit_handlers.finish_pool_worker()


def _values_of(items: list[Any]) -> list[Any]:
    """Like `value_of` for each item, but all transfers start at once."""
    values = iter(api.get([item for item in items if isinstance(item, ObjectRef)]))
    return [next(values) if isinstance(item, ObjectRef) else item for item in items]


def value_of(argument: Any) -> Any:
    """Return the value of an ObjectRef, or any other argument unchanged."""
    return api.get(argument) if isinstance(argument, ObjectRef) else argument
