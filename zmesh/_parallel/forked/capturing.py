"""Captures callables for forked workers, which get only the variables that have changed; see callables.py."""

import functools
import sys
import threading
from collections.abc import Callable
from typing import Any, NamedTuple

from zmesh._parallel.callables import CODES_MAX, Captured, Capturer, Pickled
from zmesh._parallel.forked import safety
from zmesh._parallel.forked.pickling import Pickler, Shared, shared_function
from zmesh._parallel.forked.variables import Needs, Slot, Unsupported, Update, Variables
from zmesh._runtime.values.change_detection import edited_modules
from zmesh._runtime.values.snapshots import is_constant

INHERITED = Update(None)


class Code(NamedTuple):
    """What a worker needs before it can unpickle a callable, and whether the program has begun to use the mesh."""

    import_path: list[str]
    edited_modules: dict[str, int]
    update: Update
    has_mesh: bool = False


class _CallablePickler(Pickler):
    """Refers to the script's functions that have no name, so that a large closure is not sent with every call."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared, is_inline=True)
        self.functions: dict[Any, Any] = {}
        self.instances: list[Any] = []

    def reducer_override(self, value: Any) -> Any:
        if id(type(value)) in self.shared.numbers and not issubclass(type(value), type):
            self.instances.append(value)
        return super().reducer_override(value)

    def reduce_function(self, function: Any) -> Any:
        if self.shared.finds_by_name(function) or not self.shared.is_captured(function):
            return super().reduce_function(function)
        key = id(function.__code__), len(self.functions)
        self.functions[key] = function
        return shared_function, (key,)


class ForkCapturer(Capturer):
    """Captures the callables of one pool. Thread-safe."""

    def __init__(self, shared: Shared) -> None:
        super().__init__()
        self._shared = shared
        self._lock = threading.RLock()
        self._variables: Variables | None = None
        self._needs: dict[Any, Needs] = {}  # by the slots of the callable's functions, and the id() of its classes
        self._code = Code([], {}, INHERITED)
        self._plain: tuple[Any, Needs, Captured] | None = None  # the last callable, if its pickle cannot change

    def start(self, variables: Variables) -> None:
        """Record that the program has been forked. Until then, no variable can have changed."""
        self._variables = variables

    def capture(self, function: Callable[..., Any]) -> Captured:
        """See `Capturer`.

        Raises:
            Unsupported: The callable needs actors.
            SerializationError: A large variable has changed, perhaps before earlier calls.
        """
        with self._lock:
            if (plain := self._plain) is not None and plain[0] is function:
                _, needs, captured = plain
                if needs.is_current() and captured.code is self._code_with(needs.update):
                    return captured
            pickler = _CallablePickler(self._shared)
            try:
                rest = Pickled(pickler.dumps(function)[0], [])
            except (Exception, SystemExit) as error:  # pickling runs user code
                raise Unsupported(str(error)) from error
            self._shared.functions |= pickler.functions
            if self._variables is None:
                return self._with_rest(function, self._code_with(INHERITED), None, rest, pickler.instances)
            needs = self.needs(pickler.definitions, [(None, key) for key in pickler.functions])
            if needs.has_new_classes:
                raise Unsupported("a class was defined after the fork")
            captured = self._with_rest(function, self._code_with(needs.update), None, rest, pickler.instances)
            self._plain = (function, needs, captured) if _is_constant(function) else None
            return captured

    def split(self, value: Any, name: str) -> tuple[Pickled, list[Any], list[Any]]:
        """See `Capturer`."""
        pickler = _CallablePickler(self._shared)
        return Pickled(pickler.dumps(value)[0], []), list(pickler.definitions.values()), pickler.instances

    def needs(self, definitions: dict[int, Any], slots: list[Slot]) -> Needs:
        """Return the current variables of functions and classes, given by id(). Raises like `capture`."""
        key = *definitions, *slots
        with self._lock:
            assert self._variables is not None
            needs = self._needs.get(key)
            if needs is None or not needs.is_current():
                if len(self._needs) >= CODES_MAX:
                    self._needs.clear()
                needs = self._needs[key] = self._variables.needs(list(definitions.values()), slots)
            return needs

    def verify(self, is_last: bool) -> None:
        """Compare the large variables that calls have skipped. Raises SerializationError if one has changed."""
        if self._variables is not None and self._variables.large:
            with self._lock:
                self._variables.verify(is_last=is_last)

    def clear(self) -> None:
        """See `Capturer`."""
        super().clear()
        self._needs, self._plain = {}, None
        self._shared.functions.clear()
        if self._variables is not None:
            self._variables.clear()

    def _code_with(self, update: Update) -> Code:
        """Return the previous object if nothing has changed."""
        edited = edited_modules() if len(self._shared.modules) > 1 else {}
        code, has_mesh = self._code, safety.uses_mesh()
        is_same = code.update is update and code.import_path == sys.path and code.edited_modules == edited
        if not is_same or code.has_mesh != has_mesh:
            code = self._code = Code(list(sys.path), edited, update, has_mesh)
        return code


def _is_constant(function: Any) -> bool:
    if type(function) is functools.partial and not function.keywords:
        return is_constant((function.func, function.args))
    return is_constant(function)
