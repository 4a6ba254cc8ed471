"""The functions and classes of the script that arrive in one pickle, and which of them a worker currently uses.

Each remote function has a private copy of the script's variables that it uses. Functions make that easy: every pickle
gives them their own globals. A class exists once per process, however, and so do the names in `__main__`. They are
therefore switched: `install` gives them the state that belongs to the function that is about to run.
"""

import weakref
from collections.abc import Callable
from typing import Any, TypeVar

from zmesh._runtime.values import classes, main_module
from zmesh._runtime.values.state import PROCESS, THREAD
from zmesh._runtime.values.state import Definitions as Definitions

T = TypeVar("T")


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
    """Call a function that unpickles, and return its result with what it defined. Thread-safe; runs user code."""
    outer = THREAD.loading
    definitions = THREAD.loading = Definitions(is_private=is_private)
    try:
        return read(), definitions
    finally:
        THREAD.loading = outer


def is_loading_private() -> bool:
    """Return whether this thread is unpickling a remote function's or trial's own copy of the script's definitions."""
    return THREAD.loading is not None and THREAD.loading.is_private


def run_with(definitions: Definitions | None) -> None:
    """Activate the script definitions of a task or trial. Unpickling an instance then leaves its class unchanged.

    With None, each instance that arrives updates the state of its class. Actors need that, because they are long-lived.
    """
    PROCESS.running = definitions
    if definitions is not None:
        install(definitions)


def step(function: Callable[..., object], *arguments: Any) -> None:
    """Call a function now, and again whenever the definitions that this thread is unpickling are installed."""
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
    return cls in PROCESS.pool_classes or (PROCESS.running is not None and _owner_of(cls) is PROCESS.running)


def _release(cls: type[Any]) -> None:
    """Save a class's attributes in the definitions that currently own it, and clear the owner."""
    owner = _owner_of(cls)
    if owner is not None:
        owner.classes[cls] = classes.attributes_of(cls)
        del PROCESS.class_owners[cls]


def leave_to_pool(cls: type[Any]) -> None:
    """Mark a class as managed by pool_globals.py, so that other pickles do not change its attributes."""
    PROCESS.pool_classes.add(cls)
