"""Gives the classes of a stored value their current versions. session/class_updates.py decides which ones to send."""

import importlib
import operator
import pickle
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any, TypeVar

from zmesh._base.digest import blake2b
from zmesh._base.log import Log
from zmesh._base.pickling import Call
from zmesh._runtime.values.definitions import install, load, load_once, remove_added
from zmesh._runtime.values.state import PROCESS, THREAD, Definitions, VariableKey

T = TypeVar("T")
Attributes = dict[type[Any], dict[str, Any]]

# Comparing variables is slow. After this many updates of a class, only one in this many is checked for assignments.
CHECK_INTERVAL = 17

_log = Log("zmesh")


class ClassUpdate:
    """The current version of some classes, which replaces the one in stored objects.

    Args:
        problem: Why there are no `parts`. It is logged if one of the classes is needed.
        parts: The pickle of the classes, followed by its buffers.
        refs: The refs in the pickle, which must stay alive until it is loaded.
        is_reusable: Whether a process may load the pickle only once, like a capsule.
        changed: The variables that the sender has ever changed. If others differ, a task has assigned them.
    """

    def __init__(
        self,
        identities: list[str],
        problem: str,
        parts: Sequence[Any] = (),
        refs: Sequence[Any] = (),
        is_reusable: bool = False,
        changed: Sequence[VariableKey] = (),
    ) -> None:
        self.identities = identities
        self.problem = problem
        self.changed = changed
        self.forwarded: Any = None  # the ref under which this process passes the update to its own calls
        self._parts, self._refs, self._is_reusable = parts, refs, is_reusable
        self._definitions: Definitions | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        # A worker of an earlier release lacks this module. It builds an Exception instead, which it ignores.
        package = Call(importlib.import_module, "zmesh._runtime.values")
        create = Call(getattr, Call(getattr, package, "updates", None), "ClassUpdate", Exception)
        parts = list(map(pickle.PickleBuffer, self._parts))
        arguments = self.identities, self.problem, parts, self._refs, self._is_reusable, self.changed
        return operator.call, (create, *arguments)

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

    def attributes(self) -> Attributes:
        """Return the attributes of the classes, which must have been applied, without those that earlier calls set."""
        assert self._definitions is not None
        return _pristine(self._definitions, self._parts[0]) if self._is_reusable else self._definitions.classes

    def load_copy(self) -> None:
        """Unpickle the classes into the private definitions that are being loaded."""
        blob, *buffers = self._parts
        pickle.loads(blob, buffers=map(bytearray, buffers))

    def _load(self) -> Definitions:
        blob, *buffers = self._parts

        def read() -> Any:
            loaded = pickle.loads(blob, buffers=buffers)
            if PROCESS.running is not None and THREAD.loading is not None:  # an actor keeps what it has added
                remove_added(THREAD.loading)
            return loaded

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
        if names := ", ".join(shared_names(value, cls, stored.classes)):
            _report_outdated(cls, f"it shares {names} with its class, which has changed. Store the instance again")
            install(stored)
            return value
    for cls, update in updated.items():
        _report_discarded(cls, stored, update)
    for update in dict.fromkeys(updated.values()):
        if stored.is_private:
            update.load_copy()
        else:  # the value's pickle may since have reset enum members, or other classes that the updated ones use
            update.apply(updated)
    return value


def _report_discarded(cls: type[Any], stored: Definitions, update: ClassUpdate) -> None:
    """Warn once if an update replaces what a task has assigned to the variables of a class."""
    from zmesh._runtime.values.class_variables import Variables, assigned  # few processes need it

    count = PROCESS.update_counts.get(cls, 0)
    if count is None:
        return
    PROCESS.update_counts[cls] = count + 1
    if count >= CHECK_INTERVAL and count % CHECK_INTERVAL:
        return
    attributes = dict(stored.classes)
    for opened, blob in stored.capsules:
        attributes |= _pristine(opened, blob)
    names = assigned(Variables([cls], attributes.get), Variables([cls], update.attributes().get), update.changed)
    if names:
        PROCESS.update_counts[cls] = None
        _log.warning(
            "a task has changed %s, but this is undone for later calls on its %s, because the script has since "
            "changed that class or its variables. Unless this is a cache, keep the value in the instance",
            ", ".join(names),
            cls.__name__,
        )


def _pristine(cached: Definitions, blob: bytes) -> Attributes:
    """Return the class attributes in a cached pickle. Tasks may have modified those that were loaded from it."""
    if cached.pristine is None:
        outer, THREAD.is_superseded = THREAD.is_superseded, lambda cls: True  # leaves all classes as they are
        try:
            _, copy = load(lambda: pickle.loads(blob), is_private=False)
            install(cached)  # restores the names in `__main__`
        finally:
            THREAD.is_superseded = outer
        cached.pristine = copy.classes
    return cached.pristine


def _report_outdated(cls: type[Any], reason: str) -> None:
    if cls not in PROCESS.reported_classes:
        PROCESS.reported_classes.add(cls)
        _log.warning("a stored %s may use old script variables, because %s", cls.__name__, reason)
