"""Sends a call the current version of the script's classes, if its ObjectRef arguments hold an older one.

A stored instance includes its class, with the script's variables as they were when it was pickled. A ref therefore
records a digest of each such class. If a class has another digest when the ref is passed to a call, the class is added
to the call's arguments, which a worker loads after the values of the refs.

The classes in a task's result are not known in advance, so its ref records all that the task has received.
"""

import importlib
import operator
import pickle
from collections.abc import Iterable, Mapping
from typing import Any

from zmesh._base.digest import blake2b
from zmesh._base.log import Log
from zmesh._base.pickling import Call
from zmesh._runtime.values import classes, serialization
from zmesh._runtime.values.change_detection import CapturedGlobals
from zmesh._runtime.values.state import PROCESS, THREAD, ClassVersions
from zmesh.exceptions import SerializationError

# A worker of an earlier release has no `load_for_call`, and loads the class like any other argument.
_LOAD = Call(getattr, Call(importlib.import_module, "zmesh._runtime.values.definitions"), "load_for_call", pickle.loads)

_log = Log("zmesh")


class TrackedClass:
    """The latest version of a class. It lives as long as a ref or a remote function records a version of the class."""

    def __init__(self, cls: type[Any]) -> None:
        self.cls = cls
        self._digest = b""
        self._pickle: tuple[bytes, list[Any]] | None = None  # with its ObjectRefs; kept only once a call needs it
        self._captured: CapturedGlobals | None = None

    def digest(self) -> bytes:
        """Return the digest of the class as it is now, or b"" if it cannot be pickled. Runs user code."""
        capsule = PROCESS.capsules.get((id(self.cls), None))
        if self._captured is None and capsule is not None and capsule.content and not capsule.is_outdated():
            self._digest, blob, _ = capsule.content
            self._pickle = blob, []
        elif self._captured is None or not self._digest or self._captured.outdated():
            captured = CapturedGlobals(self._captured)
            try:
                blob, _ = serialization.dumps_function(self.cls, captured=captured)
            except SerializationError as error:  # the call may not even use the class, so it must not fail
                if self._digest:
                    _log.warning("stored objects keep the version of a class that can no longer be pickled: %s", error)
                self._digest = b""
            else:
                self._digest, self._pickle, self._captured = blake2b(blob, digest_size=16).digest(), None, captured
        return self._digest

    def update(self) -> tuple[Call, list[Any]]:
        """Return a value that installs the current version where it is unpickled, and the refs that it needs."""
        if self._pickle is None:  # with `captured`, no capsule is used, which would hide its classes from the loader
            self._pickle = serialization.dumps_function(self.cls, captured=CapturedGlobals())
        blob, refs = self._pickle
        return Call(operator.call, _LOAD, blob), refs


def current(definitions: Iterable[Any]) -> ClassVersions:
    """Return the current versions of those `definitions` that are by-value classes defined in this process."""
    versions: ClassVersions = {}
    for cls in definitions if THREAD.pool is None else ():  # pool_globals.py versions the classes of a pool
        if isinstance(cls, type) and cls in PROCESS.by_value_classes and not classes.is_received(cls):
            tracked = PROCESS.tracked_classes.get(cls) or PROCESS.tracked_classes.setdefault(cls, TrackedClass(cls))
            versions[tracked] = tracked.digest()
    return versions


def updates(stored: Iterable[ClassVersions], versions: ClassVersions, known: Mapping[str, Any]) -> list[Any]:
    """Return what to pickle with a call so that its worker replaces the outdated classes among `stored`.

    Args:
        versions: The current versions that are already known. Those of the classes in `stored` are added.
        known: The classes that are pickled with the call's function, by name. Objects never replace these.
    """
    outdated: dict[TrackedClass, None] = {}
    for of_object in stored:
        for tracked, digest in of_object.items():
            if tracked not in versions:
                versions[tracked] = tracked.digest()
            if versions[tracked] not in (digest, b"") and known.get(tracked.cls.__qualname__) is not tracked.cls:
                outdated[tracked] = None
    return [tracked.update() for tracked in outdated]
