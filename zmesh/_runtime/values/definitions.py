"""The functions and classes of the script that arrive in one pickle, and which of them a worker currently uses.

Each remote function has a private copy of the script's variables that it uses. Functions make that easy: every pickle
gives them their own globals. A class exists once per process, however, and so do the names in `__main__`. They are
therefore switched: `Definitions.install` gives them the state that belongs to the function that is about to run.
"""

import threading
import weakref
from collections.abc import Callable
from typing import Any, TypeVar

from zmesh._runtime.values import classes, main_module

T = TypeVar("T")


class Definitions:
    """What one pickle defined.

    Attributes:
        is_private: it is the copy of a remote function or a trial, which shares nothing with earlier pickles.
        steps: define its names in `__main__`, and set its variables in modules and in a pool worker.
    """

    __slots__ = ("__weakref__", "_classes", "_names", "is_private", "steps")

    def __init__(self, *, is_private: bool) -> None:
        self.is_private = is_private
        self.steps: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self._names: set[str] = set()
        self._classes: dict[type[Any], dict[str, Any]] = {}  # {class: its attributes while it has those of others}

    def install(self) -> None:
        """Put these definitions into effect again."""
        for cls, attributes in self._classes.items():
            if _owner_of(cls) is not self and (self.is_private or not _is_in_use(cls)):
                self._take(cls, attributes)
        for function, arguments in self.steps:
            function(*arguments)

    def _take(self, cls: type[Any], attributes: dict[str, Any]) -> None:
        _release(cls)
        _owners[cls] = weakref.ref(self)
        self._classes[cls] = attributes
        classes.set_attributes(cls, attributes, replace=self.is_private)


class _Loading(threading.local):
    definitions: Definitions | None = None


_loading = _Loading()
_owners: "weakref.WeakKeyDictionary[type[Any], weakref.ref[Definitions]]" = weakref.WeakKeyDictionary()
_pooled: "weakref.WeakSet[type[Any]]" = weakref.WeakSet()  # see `leave_to_pool`
_running: Definitions | None = None  # of the task or trial that this process runs


def load(read: Callable[[], T], *, is_private: bool) -> tuple[T, Definitions]:
    """Call a function that unpickles, and return its result with what it defined. Any thread; runs user code."""
    outer = _loading.definitions
    definitions = _loading.definitions = Definitions(is_private=is_private)
    try:
        return read(), definitions
    finally:
        _loading.definitions = outer


def is_loading_private() -> bool:
    """Return whether this thread is unpickling a private copy."""
    return _loading.definitions is not None and _loading.definitions.is_private


def run_with(definitions: Definitions | None) -> None:
    """Switch to the definitions of a task or trial. Its classes keep their state when an instance arrives.

    With None, an instance that arrives brings the current state of its class. Actors need that, as they outlive it.
    """
    global _running
    _running = definitions
    if definitions is not None:
        definitions.install()


def step(function: Callable[..., object], *arguments: Any) -> None:
    """Call a function now, and again whenever the definitions that this thread is unpickling are installed."""
    if _loading.definitions is not None:
        _loading.definitions.steps.append((function, arguments))
    function(*arguments)


def define(name: str, thing: Any) -> None:
    """Give a function or class that has arrived its name in `__main__`."""
    definitions = _loading.definitions
    if definitions is not None and definitions.is_private:
        definitions._names.add(name)
        step(main_module.define, name, thing)
    else:
        step(_define_unless_in_use, name, thing)


def _define_unless_in_use(name: str, thing: Any) -> None:
    if _running is None or name not in _running._names:  # arguments refer to the running function's by name
        main_module.define(name, thing)


def fill_class(cls: type[Any], attributes: dict[str, Any]) -> None:
    """Set the attributes with which a class has arrived, unless the running function has its own."""
    definitions = _loading.definitions
    if _is_in_use(cls) and not is_loading_private():
        if definitions is not None:
            definitions._classes[cls] = attributes
    elif definitions is not None:
        definitions._take(cls, attributes)
    else:
        _release(cls)
        classes.set_attributes(cls, attributes, replace=False)


def _owner_of(cls: type[Any]) -> Definitions | None:
    owner = _owners.get(cls)
    return None if owner is None else owner()


def _is_in_use(cls: type[Any]) -> bool:
    return cls in _pooled or (_running is not None and _owner_of(cls) is _running)


def _release(cls: type[Any]) -> None:
    """Save the attributes of a class for the definitions whose turn ends."""
    owner = _owner_of(cls)
    if owner is not None:
        owner._classes[cls] = classes.attributes_of(cls)
        del _owners[cls]


def leave_to_pool(cls: type[Any]) -> None:
    """Note that pool_globals.py keeps the attributes of a class up to date, so that other pickles leave them alone."""
    _pooled.add(cls)
