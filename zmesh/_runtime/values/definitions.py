"""Tracks the script's functions and classes that each pickle defines, and switches a worker between these sets.

Each remote function has a private copy of the script's variables that it uses. For globals this is automatic, because
every pickle creates its own globals dict. Class attributes and the names in `__main__`, however, exist only once per
process. Before a remote function runs, `install` therefore swaps in that function's class attributes and names.
"""

import weakref
from collections.abc import Callable
from typing import Any

from zmesh._base.bounded import BoundedDict
from zmesh._runtime.values import classes, main_module
from zmesh._runtime.values.state import CAPSULES_MAX, CLASSES, TASK, THREAD, Table
from zmesh._runtime.values.state import Definitions as Definitions

pool_classes: weakref.WeakSet[type[Any]] = weakref.WeakSet()  # classes whose attributes pool_globals.py manages
_class_owners: weakref.WeakKeyDictionary[type[Any], weakref.ReferenceType[Definitions]] = weakref.WeakKeyDictionary()
# Functions and classes that were loaded from cached pickles, by digest.
_opened_capsules: BoundedDict[bytes, tuple[Any, Definitions]] = BoundedDict(CAPSULES_MAX)


def install(definitions: Definitions) -> None:
    """Restore the class attributes and `__main__` names that came with an earlier pickle."""
    for cls, attributes in definitions.classes.items():
        if (definitions.is_private or not _is_kept(cls, cls in definitions.tables)) and owner_of(
            cls
        ) is not definitions:
            _acquire(definitions, cls, attributes)
    for function, arguments in definitions.steps:
        function(*arguments)


def _acquire(definitions: Definitions, cls: type[Any], attributes: dict[str, Any]) -> None:
    release(cls)
    _class_owners[cls] = weakref.ref(definitions)
    definitions.classes[cls] = attributes
    if cls in definitions.tables:
        CLASSES.tables[cls] = definitions.tables[cls]
    classes.set_attributes(cls, attributes, replace=definitions.is_private)


def load[T](read: Callable[[], T], *, is_private: bool) -> tuple[T, Definitions]:
    """Call `read` to unpickle a value. Return the value and the definitions it loaded. Thread-safe; runs user code."""
    definitions = Definitions(is_private=is_private)
    with THREAD.using(loading=definitions):
        return read(), definitions


def load_once(digest: bytes, read: Callable[[], Any]) -> tuple[Any, Definitions]:
    """Like `load`, but reuse and install the result of an earlier call with the same digest."""
    opened = _opened_capsules.get(digest)
    if opened is not None and opened[1].is_intact:
        _, definitions = opened
        install(definitions)
        return opened
    opened = _opened_capsules[digest] = load(read, is_private=False)
    return opened


def is_loading_private() -> bool:
    """Return whether this thread is unpickling a remote function's or trial's own copy of the script's definitions."""
    return THREAD.loading is not None and THREAD.loading.is_private


def run_with(definitions: Definitions | None) -> None:
    """Activate the classes and functions that were pickled with the task or trial that is about to run.

    While these definitions are active, unpickling an instance does not overwrite its class, but is merged with it until
    `undo` is called. If `definitions` is None, as in an actor, all classes are merged, and permanently.
    """
    TASK.definitions = definitions
    TASK.undo.clear()
    if definitions is not None:
        install(definitions)


def forget_tasks() -> None:
    """Discard what earlier tasks have left in classes, so that an actor or trial does not inherit it."""
    _opened_capsules.clear()
    for cls in [cls for cls in CLASSES.tables if classes.is_received(cls) and not is_pinned(cls)]:
        release(cls)


def undo() -> None:
    """Give the previous task's function the variables back that its arguments have replaced."""
    while TASK.undo:
        _, revert = TASK.undo.popitem()
        revert()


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
    if TASK.definitions is None or name not in TASK.definitions.names:
        main_module.define(name, definition)


def fill_class(cls: type[Any], attributes: dict[str, Any], is_versioned: bool = False) -> None:
    """Set the attributes of an unpickled class, unless this process keeps its own copy."""
    definitions = THREAD.loading
    if _is_kept(cls, is_versioned):
        if definitions is not None and not definitions.is_private:
            definitions.classes[cls] = attributes
    elif definitions is not None:
        definitions.tables.pop(cls, None)
        _acquire(definitions, cls, attributes)
    else:
        release(cls)
        classes.set_attributes(cls, attributes, replace=False)


def add_tables(tables: dict[type[Any], Table]) -> None:
    """Add the versions of the classes that `fill_class` was just given."""
    definitions = THREAD.loading
    for cls, table in tables.items():
        if cls not in CLASSES.tables and owner_of(cls) is definitions and cls not in pool_classes:
            CLASSES.tables[cls] = table
        if definitions is not None:
            definitions.tables.setdefault(cls, table)


def owner_of(cls: type[Any]) -> Definitions | None:
    """Return the definitions whose copy of a class is active."""
    owner = _class_owners.get(cls)
    return None if owner is None else owner()


def is_pinned(cls: type[Any]) -> bool:
    """Return whether a class belongs to a pool or to the running function, which has the script's current version."""
    if is_loading_private():
        return False
    return cls in pool_classes or (TASK.definitions is not None and owner_of(cls) is TASK.definitions)


def _is_kept(cls: type[Any], is_versioned: bool) -> bool:
    """Note that a pickle contains a class, and return whether the active copy stays. See merging.py."""
    is_repeated, is_actor = cls in (THREAD.loaded or ()), TASK.definitions is None
    if THREAD.is_updating:
        is_known = cls in CLASSES.tables or cls in _class_owners
        return is_repeated or is_pinned(cls) or (is_actor and is_known)
    if THREAD.loaded is not None:
        THREAD.loaded[cls] = is_repeated
    table = CLASSES.tables.get(cls) if is_versioned else None
    if is_loading_private():
        return table is not None and owner_of(cls) is THREAD.loading
    return is_pinned(cls) or (table is not None and (is_actor or (is_repeated and table.has_assignments)))


def release(cls: type[Any]) -> None:
    """Deactivate the current copy of a class, saving its attributes so that `install` can restore them."""
    CLASSES.tables.pop(cls, None)
    CLASSES.variable_changes += 1
    owner = owner_of(cls)
    if owner is not None:
        owner.classes[cls] = classes.attributes_of(cls)
        del _class_owners[cls]
