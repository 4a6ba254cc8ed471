"""Sends a call the current version of the script's classes, if its ObjectRef arguments hold an older one.

A stored instance includes its class, with the script's variables as they were when it was pickled. A ref therefore
records digests of its classes. If a digest has changed when the ref is passed to a call, the call gets one more
dependency, which the worker loads after the others, and which installs the current classes.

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
from zmesh._runtime.values.state import CAPSULE_BYTES_MAX, PROCESS, THREAD, ClassVersions
from zmesh.exceptions import SerializationError

_log = Log("zmesh")


class TrackedClasses:
    """Classes that are pickled and checked together. Lives as long as a ref or a function records a version of them.

    Attributes:
        stored: The ObjectRef of the latest `update`, with its digest.
    """

    def __init__(self, members: tuple[type[Any], ...]) -> None:
        self.members = members
        self.stored: tuple[Any, bytes] = None, b""
        self._latest: tuple[CapturedGlobals, bytes] | None = None
        self._has_warned = False

    def digest(self) -> bytes:
        """Return the digest of the classes as they are now, or b"" if they cannot be pickled. Runs user code."""
        previous, digest = self._latest or (None, b"")
        if previous is not None and not previous.outdated():
            return digest
        if len(self.members) == 1 and (digest := _capsule_digest(*self.members)):
            return digest
        captured = CapturedGlobals(previous)
        try:
            digest = blake2b(self._pickle(captured), digest_size=16).digest()
        except SerializationError as error:  # the call may not even use the classes, so it must not fail
            if not self._has_warned:
                self._has_warned = True
                _log.warning("stored objects keep the version of a class that can no longer be pickled: %s", error)
            captured.complete()
            digest = b""
        self._latest = None if captured.refs else (captured, digest)  # a mere result must not keep actors alive
        return digest

    def update(self) -> tuple[Call, list[Any]]:
        """Return a value that installs the current version where it is unpickled, and the refs that it needs."""
        captured = CapturedGlobals()
        blob = self._pickle(captured)
        is_reusable = captured.is_constant() and not captured.refs and len(blob) <= CAPSULE_BYTES_MAX
        # A worker of an earlier release has neither function, and loads the classes like any other argument.
        module = Call(importlib.import_module, "zmesh._runtime.values.definitions")
        load = Call(getattr, module, "open_for_call" if is_reusable else "load_for_call", pickle.loads)
        return Call(operator.call, load, blob), captured.refs

    def _pickle(self, captured: CapturedGlobals) -> bytes:
        value = self.members if len(self.members) > 1 else self.members[0]  # one class has the digest of its capsule
        blob, captured.refs = serialization.dumps_function(value, captured=captured)
        return blob


def _capsule_digest(cls: type[Any]) -> bytes:
    """Return the digest of a class's cached pickle, or b"" if there is no current one."""
    capsule = PROCESS.capsules.get((id(cls), None))
    if capsule is None or capsule.content is None or capsule.is_outdated():
        return b""
    digest, _, _ = capsule.content
    return digest


def current(definitions: Iterable[Any]) -> ClassVersions:
    """Return the current versions of those `definitions` that are by-value classes defined in this process."""
    if THREAD.pool is not None:  # pool_globals.py versions the classes of a pool
        return {}
    own = [
        cls
        for cls in definitions
        if isinstance(cls, type) and cls in PROCESS.by_value_classes and not classes.is_received(cls)
    ]
    # Classes often refer to each other and to the same variables, so checking each by itself would repeat the work.
    cached = [cls for cls in own if _capsule_digest(cls)] if len(own) > 1 else own
    versions: ClassVersions = {}
    for members in filter(None, (*zip(cached), tuple(cls for cls in own if cls not in cached))):
        tracked = PROCESS.tracked_classes.setdefault(tuple(map(id, members)), TrackedClasses(members))
        versions[tracked] = tracked.digest()
    return versions


def outdated(
    stored: Iterable[ClassVersions], versions: ClassVersions, known: Mapping[str, Any]
) -> list[TrackedClasses]:
    """Return the classes that have changed since any of the versions in `stored`.

    Args:
        versions: The current versions that are already known. Those of the classes in `stored` are added.
        known: The classes that are pickled with the call's function, by name. Objects never replace these.
    """
    changed: dict[TrackedClasses, None] = {}
    for of_object in stored if THREAD.pool is None else ():
        for tracked, digest in of_object.items():
            if all(known.get(cls.__qualname__) is cls for cls in tracked.members):
                continue
            if tracked not in versions:
                versions[tracked] = tracked.digest()
            if versions[tracked] not in (digest, b""):
                changed[tracked] = None
    return list(changed)
