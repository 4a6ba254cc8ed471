"""Tracks the script's functions and classes that each pickle defines, and switches a worker between these sets.

Each remote function has a private copy of the script's variables that it uses. For globals this is automatic, because
every pickle creates its own globals dict. Class attributes and the names in `__main__`, however, exist only once per
process. Before a remote function runs, `install` therefore swaps in that function's class attributes and names.
"""

import pickle
import weakref
from collections.abc import Callable
from typing import Any, TypeVar

from zmesh._base.digest import blake2b
from zmesh._base.log import Log
from zmesh._runtime.values import classes, main_module
from zmesh._runtime.values.state import CAPSULES_MAX, PROCESS, THREAD
from zmesh._runtime.values.state import Definitions as Definitions

T = TypeVar("T")

_log = Log("zmesh")


def install(definitions: Definitions) -> None:
    """Restore the class attributes and `__main__` names that came with an earlier pickle."""
    for cls, attributes in definitions.classes.items():
        if _owner_of(cls) is not definitions and (definitions.is_private or not _is_in_use(cls)):
            _acquire(definitions, cls, attributes)
    for function, arguments in definitions.steps:
        function(*arguments)


def _acquire(definitions: Definitions, cls: type[Any], attributes: dict[str, Any]) -> None:
    _release(cls)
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


def load_for_call(blob: bytes, digest: bytes = b"") -> None:
    """Install the current version of some classes; see class_versions.py. During a task, objects cannot replace it.

    Args:
        digest: If given, the definitions are cached under it, like those of a capsule.
    """
    try:
        _, definitions = loaded = PROCESS.opened_capsules.get(digest) or load(
            lambda: pickle.loads(blob), is_private=False
        )
    except Exception as error:  # the call may not even use the classes, so it must not fail
        _log.warning("stored objects keep the version of a class whose current one cannot be loaded: %r", error)
        return
    if digest and len(PROCESS.opened_capsules) < CAPSULES_MAX:
        PROCESS.opened_capsules[digest] = loaded
    install(definitions)
    if PROCESS.running is not None:
        PROCESS.call_classes.update(definitions.classes)


def open_for_call(blob: bytes) -> None:
    """Like `load_for_call`, but unpickle the classes only once, so that what they cache survives the call."""
    load_for_call(blob, blake2b(blob, digest_size=16).digest())


def is_loading_private() -> bool:
    """Return whether this thread is unpickling a remote function's or trial's own copy of the script's definitions."""
    return THREAD.loading is not None and THREAD.loading.is_private


def run_with(definitions: Definitions | None) -> None:
    """Activate the classes and functions that were pickled with the task or trial that is about to run.

    While these definitions are active, unpickling an instance does not overwrite the attributes of its class. If
    `definitions` is None, every unpickled instance updates its class. Actors need this because they are long-lived.
    """
    PROCESS.running = definitions
    PROCESS.call_classes.clear()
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
    if _is_in_use(cls) and not is_loading_private():
        if definitions is not None:
            definitions.classes[cls] = attributes
    elif definitions is not None:
        _acquire(definitions, cls, attributes)
    else:
        _release(cls)
        classes.set_attributes(cls, attributes, replace=False)


def _owner_of(cls: type[Any]) -> Definitions | None:
    owner = PROCESS.class_owners.get(cls)
    return None if owner is None else owner()


def _is_in_use(cls: type[Any]) -> bool:
    if cls in PROCESS.pool_classes or cls in PROCESS.call_classes:
        return True
    return PROCESS.running is not None and _owner_of(cls) is PROCESS.running


def _release(cls: type[Any]) -> None:
    """Deactivate the current version of a class, saving its attributes so that `install` can restore them."""
    owner = _owner_of(cls)
    if owner is not None:
        owner.classes[cls] = classes.attributes_of(cls)
        del PROCESS.class_owners[cls]


def leave_to_pool(cls: type[Any]) -> None:
    """Mark a class as managed by pool_globals.py, so that other pickles do not change its attributes."""
    PROCESS.pool_classes.add(cls)
