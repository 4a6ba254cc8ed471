"""Detects that a class of the script has changed since an instance was stored, and sends calls its current version.

A stored instance includes its class, with the script's variables as they were when it was pickled. A ref therefore
records digests of the classes that its object may contain. If one has changed when the ref is passed to a call, the
call gets a `ClassUpdate` as an extra dependency. The worker applies it only if it unpickles that class, so a ref may
record too many classes. A task's result records all that the task has received. Other refs, such as the results of
actors, record `ANY_CLASS`, which stands for all classes that this process has sent.
"""

import gc
import sys
import weakref
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from zmesh._base.digest import blake2b
from zmesh._base.log import Log
from zmesh._core.records import Entry
from zmesh._runtime.session.object_ref import ANY_CLASS, ObjectRef
from zmesh._runtime.values import classes, serialization
from zmesh._runtime.values.change_detection import CapturedGlobals
from zmesh._runtime.values.definitions import ClassUpdate
from zmesh._runtime.values.state import CAPSULE_BYTES_MAX, PROCESS, THREAD, ClassVersions
from zmesh.exceptions import SerializationError

if TYPE_CHECKING:
    from zmesh._runtime.session.interface import SessionInterface

# Watching a class keeps its variables alive, which may be large arrays or actor handles. It therefore stops after this
# time without a check. The next check pickles the class again.
WATCH_S = 1.0
# Constant checks would keep all local classes alive. They are therefore released after this many bytes of new classes,
# where each group counts as at least GROUP_BYTES_MIN.
COLLECT_BYTES, GROUP_BYTES_MIN = 64 << 20, 512 << 10
RECENT_MAX = 64  # the number of small groups that are kept alive, because their instances may outlive them in the store

_log = Log("zmesh")


class _Group:
    """Classes that are pickled and checked together.

    Attributes:
        digest: The digest at the last check. It is b"" if the classes could not be pickled, and None before the check.
        captured: Detects changes since that check. None while the classes are not watched.
        update: The ref of the latest ClassUpdate, with its digest.
    """

    def __init__(self, members: Sequence[weakref.ref[type[Any]]]) -> None:
        self._members = members
        self.digest: bytes | None = None
        self.captured: CapturedGlobals | None = None
        self.update: tuple[Any, bytes] = None, b""
        self.has_changed = self.was_checked = False

    def members(self) -> list[type[Any]]:
        return [cls for member in self._members if (cls := member()) is not None]


class _Contained(ClassVersions):
    """The versions of the classes that an object does contain. Keeps these classes alive."""

    classes: Sequence[type[Any]] = ()


class SentClasses:
    """The classes that this process has defined and one session has pickled by value. Thread-safe; runs user code."""

    def __init__(self, session: "SessionInterface") -> None:
        self._session = session
        self._groups: weakref.WeakValueDictionary[tuple[Any, ...], _Group] = weakref.WeakValueDictionary()
        # The group in which each class was first sent.
        self._first: weakref.WeakKeyDictionary[type[Any], _Group] = weakref.WeakKeyDictionary()
        self._all: dict[_Group, None] = {}  # the same groups, for iteration while other threads add more
        self._watched: dict[_Group, None] = {}  # guarded by the reactor's lock
        self._recent: deque[list[type[Any]]] = deque(maxlen=RECENT_MAX)
        self._new_bytes = 0

    def of_value(self, found: Sequence[type[Any]], refs: Sequence[object]) -> ClassVersions:
        """Return what the ref of a value must record, given the classes and refs in the value."""
        versions = _Contained(self.current(found))
        versions.classes = found
        if recorded_by(refs):
            versions.update(ANY_CLASS)
        return versions

    def current(self, found: Iterable[type[Any]]) -> ClassVersions:
        """Record that classes have just been pickled. Return the versions of those that this process has defined."""
        if THREAD.pool is not None:  # pool_globals.py versions the classes of a pool
            return {}
        own = [cls for cls in found if cls in PROCESS.by_value_classes and not classes.is_received(cls)]
        # Classes often refer to each other and to the same variables, so checking each by itself would repeat the work.
        cached = [cls for cls in own if _capsule_digest(cls)] if len(own) > 1 else own
        versions: ClassVersions = {}
        for members in filter(None, (*zip(cached), [cls for cls in own if cls not in cached])):
            key = tuple(map(weakref.ref, members))
            group = self._groups.get(key) or self._add(key)
            versions[group] = self._digest(group)
        return versions

    def _add(self, members: tuple[weakref.ref[type[Any]], ...]) -> _Group:
        if self._new_bytes >= COLLECT_BYTES:
            self._collect()
        self._new_bytes += GROUP_BYTES_MIN
        group = self._groups[members] = _Group(members)
        for cls in group.members():
            if self._first.setdefault(cls, group) is group:
                self._all[group] = None
        return group

    def _collect(self) -> None:
        """Forget the classes that the script no longer has."""
        self._new_bytes = 0
        script = vars(sys.modules["__main__"])
        local = [g for g in self._watched.copy() if any(script.get(cls.__name__) is not cls for cls in g.members())]
        for group in local:
            group.captured = None
        if local and gc.isenabled():
            gc.collect()  # every class is part of a reference cycle
        for group in self._all.copy():
            if not group.members():
                self._all.pop(group, None)

    def latest(self, recorded: Iterable[ClassVersions]) -> ClassVersions:
        """Return the current versions of the classes in `recorded`."""
        return {group: self._digest(group) for group in dict(self._expand(recorded))}

    def _expand(self, recorded: Iterable[ClassVersions]) -> Iterator[tuple[_Group, bytes | None]]:
        """Yield each group with its recorded digest, which is None for those that `ANY_CLASS` stands for."""
        has_any = False
        for versions in recorded:
            for group, digest in versions.items():
                if group is None:
                    has_any = True
                else:
                    yield group, digest
        if has_any:
            yield from self._all.copy().items()

    def updates(self, refs: Sequence[object], versions: ClassVersions, *, nested: bool) -> list[ObjectRef[Any]]:
        """Return the dependencies that a call needs to replace the outdated classes in these objects.

        Args:
            versions: The classes that the call's result may contain, with their current digests. Extended in place.
            nested: Whether the call receives the refs themselves, and not their values.
        """
        if nested and not all(isinstance(ref, ObjectRef) for ref in refs):
            versions |= ANY_CLASS  # the call may return what it gets from an actor
        recorded = recorded_by(refs)
        if not recorded or THREAD.pool is not None:
            return []
        updates = []
        if nested:  # the call may return these refs, and an actor may still hold an update from an earlier call
            recorded.append(ANY_CLASS)
        if any(None in of_ref for of_ref in recorded):
            versions |= ANY_CLASS
            if PROCESS.class_updates:
                updates = list(map(self._forward, dict.fromkeys(PROCESS.class_updates.copy().values())))
        if not self._all:
            return updates
        digests = versions.copy()
        changed: dict[_Group, None] = {}
        for group, digest in self._expand(recorded):
            if group not in digests:
                digests[group] = self._digest(group)
                if digest is not None and group.members():
                    versions[group] = digests[group]
            if digests[group] and (group.has_changed if digest is None else digest != digests[group]):
                changed[group] = None
        return updates + [self._update(group, digests[group]) for group in changed]

    def _forward(self, update: ClassUpdate) -> ObjectRef[Any]:
        ref: ObjectRef[Any] = update.forwarded or self._session.values.put(update)
        update.forwarded = ref
        return ref

    def _update(self, group: _Group, digest: bytes) -> Any:
        ref, stored_digest = group.update
        if stored_digest != digest:
            captured, members = CapturedGlobals(), group.members()
            blob = _pickle(members, captured)
            is_reusable = captured.is_constant() and not captured.refs and len(blob) <= CAPSULE_BYTES_MAX
            identities = [PROCESS.by_value_classes[cls] for cls in members]
            ref = self._session.values.put(ClassUpdate(identities, blob, captured.refs, is_reusable))
            group.update = ref, digest
            self._watch(group)
        group.was_checked = True
        return ref

    def _digest(self, group: _Group) -> bytes:
        """Return the digest of the classes as they are now, or b"" if they cannot be pickled or no longer exist."""
        group.was_checked = True
        previous, before = group.captured, group.digest
        if previous is not None and before is not None and not previous.outdated():
            return before
        members = group.members()
        if not members:
            return b""
        captured = None
        if not (len(members) == 1 and (digest := _capsule_digest(*members))):
            captured = CapturedGlobals(previous)
            try:
                blob = _pickle(members, captured)
                digest = blake2b(blob, digest_size=16).digest()
                if before is None:
                    self._new_bytes += len(blob)
                    if len(blob) <= CAPSULE_BYTES_MAX and not captured.refs:
                        self._recent.append(members)
            except SerializationError as error:  # the call may not even use the classes, so it must not fail
                if before != b"":
                    _log.warning("stored objects keep the version of a class that can no longer be pickled: %s", error)
                captured.complete()
                digest = b""
        if before not in (None, digest):
            group.has_changed = True
        group.digest, group.captured = digest, captured
        if captured is not None:
            self._watch(group)
        if digest != before:  # the first groups must see each version that is sent, even if the script reverts it
            for first in {self._first.get(cls, group) for cls in members} - {group}:
                if not first.has_changed:
                    self._digest(first)
        return digest

    def _watch(self, group: _Group) -> None:
        with self._session.reactor.turn(poll=False) as now:
            if not self._watched:
                self._session.core.timers.set(now + WATCH_S, self._release_unchecked)
            self._watched[group] = None
            group.was_checked = True

    def _release_unchecked(self, now: float) -> None:
        for group in list(self._watched):
            if not group.was_checked:
                del self._watched[group]
                group.captured, group.update = None, (None, b"")
            group.was_checked = False
        if self._watched:
            self._session.core.timers.set(now + WATCH_S, self._release_unchecked)


def recorded_by(refs: Iterable[object]) -> list[ClassVersions]:
    """Return the class versions of those refs whose objects may contain classes. Actor handles are skipped."""
    return [ref._classes for ref in refs if isinstance(ref, ObjectRef) and ref._classes and _may_hold(ref._entry)]


def _may_hold(entry: Entry) -> bool:
    """Return False if the object is known to contain no refs, and nothing that was pickled by value."""
    data = entry.value  # read once, because another thread may resolve the object
    return type(data) is not bytes or data.find(b"zmesh.") >= 0


def _pickle(members: list[type[Any]], captured: CapturedGlobals) -> bytes:
    value = members[0] if len(members) == 1 else tuple(members)  # one class has the digest of its capsule
    blob, captured.refs = serialization.dumps_function(value, captured=captured)
    return blob


def _capsule_digest(cls: type[Any]) -> bytes:
    """Return the digest of a class's cached pickle, or b"" if there is no current one."""
    capsule = PROCESS.capsules.get((id(cls), None))
    if capsule is None or capsule.content is None or capsule.is_outdated():
        return b""
    digest, _, _ = capsule.content
    return digest
