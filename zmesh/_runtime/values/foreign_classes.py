"""Loads pickles that cloudpickle itself has written, without overwriting the classes that are in use.

cloudpickle assigns the pickled attributes to a class even in the process that defined it. The script's own methods
would be replaced by copies, which no longer see its variables.
"""

import functools
import io
import pickle
import re
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from zmesh._runtime.values import classes, definitions
from zmesh._runtime.values.state import TASK

_CLASS = re.compile(b"_class_setstate")  # unlike `in`, this also searches a buffer

_foreign: WeakSet[type[Any]] = WeakSet()  # classes that were created from pickles of cloudpickle


class Unpickler(pickle.Unpickler):
    """An unpickler that leaves the classes of the script, and of the running task, unchanged."""

    def find_class(self, module: str, name: str) -> Any:
        """Return a global, with a wrapper around cloudpickle's functions for classes."""
        found = super().find_class(module, name)
        if module.startswith("cloudpickle."):
            if name in ("_make_skeleton_class", "_make_skeleton_enum"):
                return functools.partial(_make_class, found)
            if name == "_class_setstate":
                return functools.partial(_set_state, found)
        return found


def cloud_loads(data: bytes | memoryview) -> Any:
    """Return the value that `cloud_dumps` was given."""
    return Unpickler(io.BytesIO(data)).load() if _CLASS.search(data) else pickle.loads(data)


def _make_class(make: Callable[..., type[Any]], *arguments: Any) -> type[Any]:
    from cloudpickle.cloudpickle import _DYNAMIC_CLASS_TRACKER_BY_ID

    with classes.hooks_lock:
        cls: type[Any] | None = _DYNAMIC_CLASS_TRACKER_BY_ID.get(classes.identity_in(arguments))
        if cls is None:
            cls = make(*arguments)
            _foreign.add(cls)
    return cls


def _set_state(set_state: Callable[..., object], cls: type[Any], state: Any) -> None:
    if classes.is_received(cls):
        is_in_use = TASK.definitions is not None and cls in TASK.definitions.classes
    else:
        is_in_use = cls not in _foreign
    if not is_in_use:
        definitions.release(cls)
        set_state(cls, state)
