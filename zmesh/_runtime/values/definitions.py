"""Tracks the script's functions and classes that each pickle defines, and switches a worker between these sets.

Each remote function has a private copy of the script's variables that it uses. For globals this is automatic, because
every pickle creates its own globals dict. Class attributes and the names in `__main__`, however, exist only once per
process. Before a remote function runs, `install` therefore swaps in that function's class attributes and names.
"""

import importlib
import operator
import pickle
import weakref
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any, TypeVar

from zmesh._base.digest import blake2b
from zmesh._base.log import Log
from zmesh._base.pickling import Call
from zmesh._runtime.values import classes, main_module
from zmesh._runtime.values.state import CAPSULES_MAX, PROCESS, THREAD
from zmesh._runtime.values.state import Definitions as Definitions

T = TypeVar("T")

_log = Log("zmesh")


def install(definitions: Definitions) -> None:
    """Restore the class attributes and `__main__` names that came with an earlier pickle."""
    for cls, attributes in definitions.classes.items():
        if (definitions.is_private or not _is_in_use(cls)) and _owner_of(cls) is not definitions:
            _acquire(definitions, cls, attributes)
    for function, arguments in definitions.steps:
        function(*arguments)


def _acquire(definitions: Definitions, cls: type[Any], attributes: dict[str, Any]) -> None:
    release(cls)
    PROCESS.class_owners[cls] = weakref.ref(definitions)
    definitions.classes[cls] = attributes
    classes.set_attributes(cls, attributes, replace=definitions.is_private)


def load(read: Callable[[], T], *, is_private: bool) -> tuple[T, Definitions]:
    """Call `read` to unpickle a value. Return the value and the definitions it loaded. Thread-safe; runs user code."""
    outer = THREAD.loading
    definitions = THREAD.loading = Definitions(is_private=is_private)
    try:
        return read(), definitions
    finally:
        THREAD.loading = outer


class ClassUpdate:
    """The current version of some classes, which replaces the one in stored objects. See session/class_updates.py.

    Args:
        problem: Why there are no `parts`. It is logged if one of the classes is needed.
        parts: The pickle of the classes, followed by its buffers.
        refs: The refs in the pickle, which must stay alive until it is loaded.
        is_reusable: Whether a process may load the pickle only once, like a capsule.
    """

    def __init__(
        self,
        identities: list[str],
        problem: str,
        parts: Sequence[Any] = (),
        refs: Sequence[Any] = (),
        is_reusable: bool = False,
    ) -> None:
        self.identities = identities
        self.problem = problem
        self.forwarded: Any = None  # the ref under which this process passes the update to its own calls
        self._parts, self._refs, self._is_reusable = parts, refs, is_reusable
        self._definitions: Definitions | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        # A worker of an earlier release lacks this class. It builds an Exception instead, which it ignores.
        create = Call(getattr, Call(importlib.import_module, __name__), "ClassUpdate", Exception)
        parts = list(map(pickle.PickleBuffer, self._parts))
        return operator.call, (create, self.identities, self.problem, parts, self._refs, self._is_reusable)

    def apply(self, wanted: Container[type[Any]]) -> bool:
        """Install the classes, and return whether that succeeded. An actor keeps its version of those not `wanted`."""

        def is_kept(cls: type[Any]) -> bool:
            return PROCESS.running is None and cls in known and cls not in wanted

        if self.problem:
            return False
        members = filter(None, map(PROCESS.class_by_identity.get, self.identities))
        known = [cls for cls in members if cls in PROCESS.sent_attributes]
        outer, THREAD.is_superseded = THREAD.is_superseded, is_kept
        try:
            self._definitions = self._definitions or self._load()
            install(self._definitions)
        except Exception as error:  # the cause may be one of the other classes, which the call does not use
            self.problem = f"its current version cannot be loaded: {error!r}"
            return False
        finally:
            THREAD.is_superseded = outer
        return True

    def load_copy(self) -> None:
        """Unpickle the classes into the private definitions that are being loaded."""
        blob, *buffers = self._parts
        pickle.loads(blob, buffers=map(bytearray, buffers))

    def _load(self) -> Definitions:
        blob, *buffers = self._parts

        def read() -> Any:
            return pickle.loads(blob, buffers=buffers)

        if self._is_reusable:
            _, definitions = load_once(blake2b(blob, digest_size=16).digest(), read)
        else:
            _, definitions = load(read, is_private=False)
        return definitions


def with_updates(updates: Mapping[str, ClassUpdate], read: Callable[..., T], *arguments: Any) -> T:
    """Call `read` to unpickle a stored value, and give its classes their versions from `updates`, by identity."""
    from zmesh._runtime.values.shared_variables import shared_names  # few processes need it

    updated: dict[type[Any], ClassUpdate] = {}

    def is_superseded(cls: type[Any]) -> bool:
        update = updates.get(PROCESS.by_value_classes[cls])
        if update is not None and cls not in updated:
            if update.apply((cls,)):
                updated[cls] = update
            else:
                _report_outdated(cls, update.problem)
        return cls in updated

    outer, THREAD.is_superseded = THREAD.is_superseded, is_superseded
    try:
        if THREAD.loading is not None and THREAD.loading.is_private:
            value, stored = read(*arguments), THREAD.loading
            for cls in list(stored.classes):
                is_superseded(cls)
        else:
            value, stored = load(lambda: read(*arguments), is_private=False)
    finally:
        THREAD.is_superseded = outer
    for cls in updated.keys() & stored.classes.keys():
        if names := ", ".join(shared_names(value, stored.classes[cls])):
            _report_outdated(cls, f"it shares {names} with its class, which has changed. Store the instance again")
            install(stored)
            return value
    for update in dict.fromkeys(updated.values()):
        if stored.is_private:
            update.load_copy()
        else:  # the value's pickle may since have reset enum members, or other classes that the updated ones use
            update.apply(updated)
    return value


def _report_outdated(cls: type[Any], reason: str) -> None:
    if cls not in PROCESS.reported_classes:
        PROCESS.reported_classes.add(cls)
        _log.warning("a stored %s may use old script variables, because %s", cls.__name__, reason)


def load_once(digest: bytes, read: Callable[[], Any]) -> tuple[Any, Definitions]:
    """Like `load`, but reuse and install the result of an earlier call with the same digest."""
    opened = PROCESS.opened_capsules.get(digest)
    if opened is not None:
        _, definitions = opened
        install(definitions)
        return opened
    if len(PROCESS.opened_capsules) >= CAPSULES_MAX:
        PROCESS.opened_capsules.clear()
    opened = PROCESS.opened_capsules[digest] = load(read, is_private=False)
    return opened


def is_loading_private() -> bool:
    """Return whether this thread is unpickling a remote function's or trial's own copy of the script's definitions."""
    return THREAD.loading is not None and THREAD.loading.is_private


def run_with(definitions: Definitions | None) -> None:
    """Activate the classes and functions that were pickled with the task or trial that is about to run.

    While these definitions are active, unpickling an instance does not overwrite the attributes of its class. If
    `definitions` is None, every unpickled instance updates its class. Actors need this because they are long-lived.
    """
    PROCESS.running = definitions
    if definitions is not None:
        install(definitions)


def step(function: Callable[..., object], *arguments: Any) -> None:
    """Call a function, and record the call with the definitions being loaded so that `install` can repeat it."""
    if THREAD.loading is not None:
        THREAD.loading.steps.append((function, arguments))
    function(*arguments)


def define(name: str, definition: Any) -> None:
    """Bind an unpickled function or class to its name in `__main__`."""
    definitions = THREAD.loading
    if definitions is not None and definitions.is_private:
        definitions.names.add(name)
        step(main_module.define, name, definition)
    else:
        step(_define_unless_in_use, name, definition)


def _define_unless_in_use(name: str, definition: Any) -> None:
    # Do not rebind the running function's definitions, because its pickled arguments refer to them by name.
    if PROCESS.running is None or name not in PROCESS.running.names:
        main_module.define(name, definition)


def fill_class(cls: type[Any], attributes: dict[str, Any]) -> None:
    """Set the attributes of an unpickled class, unless the running function is using its own version of them."""
    definitions = THREAD.loading
    if not is_loading_private() and _is_in_use(cls):
        if definitions is not None:
            definitions.classes[cls] = attributes
    elif definitions is not None:
        _acquire(definitions, cls, attributes)
    else:
        release(cls)
        classes.set_attributes(cls, attributes, replace=False)


def _owner_of(cls: type[Any]) -> Definitions | None:
    owner = PROCESS.class_owners.get(cls)
    return None if owner is None else owner()


def _is_in_use(cls: type[Any]) -> bool:
    if cls in PROCESS.pool_classes or (PROCESS.running is not None and _owner_of(cls) is PROCESS.running):
        return True
    return THREAD.is_superseded is not None and THREAD.is_superseded(cls)


def release(cls: type[Any]) -> None:
    """Deactivate the current version of a class, saving its attributes so that `install` can restore them."""
    owner = _owner_of(cls)
    if owner is not None:
        owner.classes[cls] = classes.attributes_of(cls)
        del PROCESS.class_owners[cls]


def leave_to_pool(cls: type[Any]) -> None:
    """Mark a class as managed by pool_globals.py, so that other pickles do not change its attributes."""
    PROCESS.pool_classes.add(cls)
