"""What the workers of an Executor inherit, as forked ones would: the variables of modules, and warning filters."""

import itertools
import os
import pickle
import threading
from functools import partial
from multiprocessing import process
from types import FunctionType
from typing import Any

from zmesh._api import functions as api
from zmesh._parallel import worker
from zmesh._parallel.chunks import call_each
from zmesh._parallel.slices import run_slice
from zmesh._runtime.program import warning_filters
from zmesh._runtime.session.session import get_current
from zmesh._runtime.values import by_value, module_constants
from zmesh._runtime.values.change_detection import user_modules
from zmesh.exceptions import StoreFullError

CHECKED_MAX = 100  # the number of different callables that are checked for variables that workers lack
_RUNNERS = (call_each, run_slice)  # their first argument is the user's function
INLINE_BYTES_MAX = 64 * 1024  # a larger variable is stored, and a worker fetches it only if its own value differs

_worker_numbers = itertools.count(1)  # across all pools, as in multiprocessing


class Inheritance:
    """The arguments with which an Executor's workers start. Thread-safe.

    Args:
        initial: The ref of the initializer and its arguments, if there is one.
        initializer: Their values.

    Attributes:
        is_wanted: Whether `record` has yet to do its work.
    """

    def __init__(self, pool: by_value.Pool, initial: list[Any], initializer: Any) -> None:
        self._pool, self._initial, self._initializer = pool, initial, initializer
        self._checked: set[Any] = set()  # the code objects or classes of the callables so far
        self._authkey = bytes(process.current_process().authkey)
        self._lock = threading.RLock()
        self._state = b""
        self._large: list[Any] = []  # pickles, which become refs when the first worker starts
        self._refs: list[Any] = []
        self.is_wanted = True

    def record(self) -> None:
        """Record the program's state, at the moment at which the standard library would fork. Runs user code."""
        with self._lock:
            session = get_current()
            if self.is_wanted and not (session and session.information.get("local")):
                modules = self._record_modules() if user_modules() else {}
                self._state = pickle.dumps((warning_filters.current(), modules, os.path.expanduser("~")))
            self.is_wanted = False

    def prepare_for(self, function: Any) -> None:
        """Record the state if that is due, and warn if a new callable reads a variable that workers lack."""
        if self.is_wanted:
            self.record()
        inner = function.args[0] if type(function) is partial and function.func in _RUNNERS else function
        kind = inner.__code__ if type(inner) is FunctionType else type(inner)
        if self._state and kind not in self._checked and len(self._checked) < CHECKED_MAX:
            self._checked.add(kind)
            module_constants.check((function, self._initializer), self._pool.unsent.__contains__)

    def _record_modules(self) -> dict[str, bytes]:
        from zmesh._runtime.values.module_state import Recorder

        recorder = Recorder(self._set_aside)
        with by_value.for_pool(self._pool), warning_filters.repeating_imports():
            modules = dict(recorder.modules())
        self._refs = recorder.refs
        self._pool.unsent = {
            (name, key)
            for name, state in modules.items()
            for key, value in state.variables.items()
            if value.data is None and value.is_assigned
        }
        return {name: pickle.dumps(state) for name, state in modules.items()}

    def _set_aside(self, data: bytes) -> bytes | int:
        if len(data) <= INLINE_BYTES_MAX:
            return data
        self._large.append(data)
        return len(self._large) - 1

    def arguments(self) -> tuple[worker.Inherited, list[Any]]:
        """Return the arguments for a new worker."""
        with self._lock:
            for index, data in enumerate(self._large):
                if type(data) is bytes:
                    try:
                        self._large[index] = api.put(data)
                    except StoreFullError as error:
                        self._large[index] = str(error)  # a worker that needs the value reports this
            number = next(_worker_numbers)
            inherited = worker.Inherited(self._state, tuple(self._large), tuple(self._refs), number, self._authkey)
        return inherited, self._initial

    def clear(self) -> None:
        """Release the recorded values, because no more workers will start."""
        self._state, self._large, self._refs = b"", [], []
