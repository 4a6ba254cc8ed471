"""Sends a call the current version of the script's classes, if the objects that it receives hold an older one.

A stored instance includes its class, with the script's variables as they were when it was pickled. A ref therefore
records digests of the classes that its object may contain. If one has changed when the ref is passed to a call, the
call gets a `ClassUpdate` as an extra dependency. The worker takes from it only the variables that are newer than the
stored ones, and only for the classes that it unpickles, so a ref may record too many classes. A task's result records
all that the task has received. The results of actors, and refs from other processes, record `ANY_CLASS`, which stands
for all classes that this process has sent.
"""

import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from zmesh._core.records import Entry
from zmesh._runtime.session.object_ref import ANY_CLASS, ObjectRef
from zmesh._runtime.session.sent_classes import Group, SentClasses, pickle_classes
from zmesh._runtime.values.change_detection import CapturedGlobals
from zmesh._runtime.values.state import CLASSES, THREAD, ClassVersions
from zmesh.exceptions import SerializationError, StoreFullError

if TYPE_CHECKING:
    from zmesh._runtime.session.interface import SessionInterface
    from zmesh._runtime.values.updates import ClassUpdate

ANY_VERSION = b""  # recorded in place of a digest
_TOO_LARGE = "its variables are too large to send with each call. Store them with zmesh.put(), and use their refs"


class _Contained(ClassVersions):
    """The versions of the classes that an object does contain. Keeps these classes alive."""

    classes: Sequence[type[Any]] = ()


class _Received(ClassVersions):
    """What a ref records if it has arrived in a call that has updates. These live as long as the ref."""

    updates: Mapping[str, "ClassUpdate"]


class ClassUpdates:
    """The class updates that one session sends and receives. Thread-safe; runs user code."""

    def __init__(self, session: "SessionInterface") -> None:
        self._session = session
        self.sent = SentClasses(session)
        self.has_received = False
        self._received: weakref.WeakValueDictionary[Entry, _Received] = weakref.WeakValueDictionary()

    def of_value(self, found: Sequence[type[Any]], refs: Sequence[object]) -> ClassVersions:
        """Return what the ref of a value must record, given the classes and refs in the value."""
        versions = _Contained(self.sent.current(found))
        versions.classes = found
        for nested in recorded_by(refs):
            versions.update(dict.fromkeys(nested, ANY_VERSION))
        return versions

    def attach(self, refs: Iterable[ObjectRef[Any]], updates: Mapping[str, "ClassUpdate"]) -> None:
        """Apply `updates` whenever these refs are read or passed on."""
        received = _Received(ANY_CLASS)
        received.updates = updates
        for ref in refs:
            ref._classes = self._received[ref._entry] = received
            self.has_received = True

    def attached(self, entry: Entry) -> Mapping[str, "ClassUpdate"]:
        """Return the updates that apply to an object."""
        received = self._received.get(entry)
        return {} if received is None else received.updates

    def for_call(self, refs: Sequence[object], versions: ClassVersions | None, *, nested: bool) -> list[ObjectRef[Any]]:
        """Return the dependencies that a call needs to replace the outdated classes in these objects.

        Args:
            versions: What a task's result will record. It is extended in place. None for a call of an actor.
            nested: Whether the call receives the refs themselves, and not their values.
        """
        if versions is None and self.sent.is_empty and not self.has_received:
            return []
        if nested and versions is not None and not all(isinstance(ref, ObjectRef) for ref in refs):
            versions |= ANY_CLASS  # the task may return what it gets from an actor
        recorded = recorded_by(refs)
        if not recorded:
            return []
        pool, THREAD.pool = THREAD.pool, None
        try:
            return [*map(self._forward, _to_forward(refs, recorded)), *self._own(recorded, versions, nested=nested)]
        finally:
            THREAD.pool = pool

    def _own(self, recorded: list[ClassVersions], versions: ClassVersions | None, *, nested: bool) -> list[Any]:
        sent, known = self.sent, versions or {}
        digests: ClassVersions = {}
        inherited: ClassVersions = {}
        outdated: dict[Group, None] = {}
        large: list[frozenset[Any]] = []  # the large variables of each outdated value
        for of_ref in recorded:
            # A nested ref is not rewritten by the call, which may return it with its old classes.
            is_exact = not nested and (None not in of_ref or versions is None)
            for group, digest in of_ref.items():
                if group is None:
                    inherited |= ANY_CLASS
                    large.append(frozenset())
                    continue
                if group not in digests:
                    digests[group] = inherited[group] = known.get(group) or sent.digest(group)
                if digest != digests[group] or not (is_exact and digest):
                    outdated[group] = None
                    large.append(getattr(digest, "large", frozenset()) & getattr(digests[group], "large", frozenset()))
                if nested or not digest or known.get(group) == ANY_VERSION:
                    inherited[group] = ANY_VERSION
        changed = {cls: digests[group] for group in outdated for cls in group.members() if sent.has_changed(cls)}
        updates = [self._update(changed, omitted=frozenset.intersection(*large))] if changed else []
        if versions is not None:
            versions |= {group: digest for group, digest in inherited.items() if group is None or group.members()}
        if None in inherited:
            updates += self._for_unknown_classes(skipped={cls for group in digests for cls in group.members()})
        return updates

    def _for_unknown_classes(self, skipped: set[type[Any]]) -> list[Any]:
        """Return the updates for a value that may contain any class that this process has sent."""
        changed, unchecked = self.sent.check_all(skipped)
        updates = [self._update(changed)] if changed else []
        if unchecked:
            updates.append(self._update(dict.fromkeys(unchecked, b"large"), problem=_TOO_LARGE))
        return updates

    def _forward(self, update: "ClassUpdate") -> Any:
        update.forwarded = update.forwarded or self._session.values.put(update)
        return update.forwarded

    def _update(
        self, digests: dict[type[Any], bytes], *, omitted: frozenset[Any] = frozenset(), problem: str = ""
    ) -> Any:
        """Return the ref of an update for these classes.

        Args:
            omitted: Large variables that the stored values have, and that have not changed.
            problem: If given, the update only reports this.
        """
        members = list(digests)
        key: list[object] = [*digests.values(), omitted]
        group, put = self.sent.group_of(members), self._session.values.put
        ref, stored_key = group.update
        if stored_key != key:
            from zmesh._runtime.values.updates import ClassUpdate  # few drivers need it

            identities = [CLASSES.identities[cls] for cls in members]
            try:
                update = ClassUpdate(identities, problem) if problem else _pickled(identities, members, omitted)
                ref = put(update)
            except (SerializationError, StoreFullError) as error:  # the call may not even use the classes
                ref = put(ClassUpdate(identities, f"its current version cannot be sent: {error}"))
            group.update = ref, key
            self.sent.watch(group)
        group.was_used = True
        return ref


def _to_forward(refs: Sequence[object], recorded: list[ClassVersions]) -> list["ClassUpdate"]:
    """Return the updates that came with these refs, except for classes that this process has stored in the others."""
    received = {update: None for one in recorded if type(one) is _Received for update in one.updates.values()}
    if not received:
        return []
    versions = [ref._classes for ref in refs if isinstance(ref, ObjectRef)]
    own = {CLASSES.identities.get(cls) for one in versions if type(one) is _Contained for cls in one.classes}
    return [update for update in received if own.isdisjoint(update.identities)]


def _pickled(identities: list[str], members: list[type[Any]], omitted: frozenset[Any]) -> "ClassUpdate":
    from zmesh._runtime.values.updates import ClassUpdate

    captured = CapturedGlobals()
    with THREAD.using(omitted=omitted):
        parts = pickle_classes(members, captured)
    return ClassUpdate(identities, "", parts, captured.refs)


def recorded_by(refs: Iterable[object]) -> list[ClassVersions]:
    """Return the class versions of those refs whose objects may contain classes. Actor handles are skipped."""
    return [ref._classes for ref in refs if isinstance(ref, ObjectRef) and ref._classes and _may_hold(ref._entry)]


def _may_hold(entry: Entry) -> bool:
    """Return False if the object is known to contain no refs, and nothing that was pickled by value."""
    data = entry.value  # read once, because another thread may resolve the object
    return type(data) is not bytes or data.find(b"zmesh.") >= 0
