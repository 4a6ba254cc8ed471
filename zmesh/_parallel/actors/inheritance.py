"""What the workers of an Executor inherit, as forked ones would: the variables of modules, and settings."""

import os
import pickle
import sys
import threading
from multiprocessing import process
from typing import Any

from zmesh._api import functions as api
from zmesh._parallel import memmaps
from zmesh._parallel.actors import worker
from zmesh._parallel.actors.script_top import ScriptTop
from zmesh._parallel.calls import Settings
from zmesh._runtime.program import library_settings, warning_filters
from zmesh._runtime.session.session import get_current
from zmesh._runtime.values import by_value
from zmesh._runtime.values.change_detection import user_modules
from zmesh.exceptions import StoreFullError

INLINE_BYTES_MAX = 64 * 1024  # a larger variable is stored, and a worker fetches it only if its own value differs


class Inheritance:
    """The arguments with which an Executor's workers start. Thread-safe.

    Args:
        initial: The ref of the initializer and its arguments, if there is one.
    """

    def __init__(self, pool: by_value.Pool, initial: list[Any], settings: Settings, script: ScriptTop | None) -> None:
        self._given, self._numbers = settings.given, settings.numbers
        self._pool, self._initial, self._is_forked = pool, initial, settings.inherits
        self._authkey = bytes(process.current_process().authkey)
        self._shares_tensors = not settings.is_like_loky
        self._script = script
        self._lock = threading.RLock()
        self._state = b""
        # The pickles of modules and of large variables, which become refs when the first worker starts. A worker
        # fetches only those that it needs, so the secrets of a module that it does not import stay here.
        self._stored: list[Any] = []
        self._refs: list[Any] = []
        self._is_due = settings.inherits

    def record(self) -> None:
        """Record the program's state, at the moment at which the standard library would fork. Runs user code."""
        if not self._is_due:
            return
        with self._lock:
            session = get_current()
            if self._is_due and not (session and session.information.get("local")):
                repeated = {name for name in sys.modules.copy() if name.partition(".")[0] in self._given}
                modules = self._record_modules() if user_modules() or self._given else {}
                settings = getattr(self._given, "settings", None)  # `zmesh launch` has those of spawned workers
                settings = settings or (warning_filters.current(), library_settings.current())
                self._state = pickle.dumps((*settings, modules, os.path.expanduser("~"), repeated))
            self._is_due = False

    def _record_modules(self) -> dict[str, int]:
        from zmesh._runtime.values.module_state import Recorder

        recorder = Recorder(lambda data: data if len(data) <= INLINE_BYTES_MAX else self._set_aside(data), self._given)
        with by_value.for_pool(self._pool), memmaps.inheriting(), warning_filters.repeating_imports():
            modules = {name: self._set_aside(pickle.dumps(state)) for name, state in recorder.modules()}
        self._refs = recorder.refs
        self._given.clear()  # it would keep the program's values alive
        return modules

    def _set_aside(self, data: bytes) -> int:
        self._stored.append(data)
        return len(self._stored) - 1

    def arguments(self) -> tuple[worker.Inherited, list[Any]]:
        """Return the arguments for a new worker."""
        with self._lock:
            for index, data in enumerate(self._stored):
                if type(data) is bytes:
                    try:
                        self._stored[index] = api.put(data)
                    except StoreFullError as error:
                        self._stored[index] = str(error)  # a worker that needs the value reports this
            number = next(self._numbers)
            stored, refs = tuple(self._stored), tuple(self._refs)
            inherited = worker.Inherited(
                self._state, stored, refs, number, self._authkey, self._is_forked, self._shares_tensors, self._script
            )
        return inherited, self._initial

    def clear(self) -> None:
        """Release the recorded values, because no more workers will start."""
        self._state, self._stored, self._refs = b"", [], []
