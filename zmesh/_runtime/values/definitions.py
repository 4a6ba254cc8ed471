"""Tracks the script's functions and classes that each pickle defines, and switches a worker between these sets.

Each remote function has a private copy of the script's variables that it uses. For globals this is automatic, because
every pickle creates its own globals dict. Class attributes and the names in `__main__`, however, exist only once per
process. Before a remote function runs, `install` therefore swaps in that function's class attributes and names.
"""

import weakref
from collections.abc import Callable
from typing import Any, TypeVar

from zmesh._runtime.values import classes, main_module
from zmesh._runtime.values.state import CAPSULES_MAX, PROCESS, THREAD
from zmesh._runtime.values.state import Definitions as Definitions

T = TypeVar("T")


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


def remove_added(definitions: Definitions) -> None:
    """Remove the attributes that earlier tasks have added to the classes that were just loaded."""
    for cls, attributes in definitions.classes.items():
        if _owner_of(cls) is definitions:
            classes.set_attributes(cls, attributes, replace=True)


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
