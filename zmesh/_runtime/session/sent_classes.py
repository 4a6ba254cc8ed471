"""Detects that a class of the script has changed since a session sent it. class_updates.py acts on the changes."""

import gc
import sys
import weakref
from collections import deque
from collections.abc import Container, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from zmesh._base.digest import blake2b
from zmesh._runtime.values import serialization
from zmesh._runtime.values.change_detection import CapturedGlobals
from zmesh._runtime.values.state import CAPSULE_BYTES_MAX, CLASSES, TASK, THREAD, ClassVersions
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
SMALL_BYTES_MAX, SMALL_REFS_MAX = 128 << 10, 32  # larger classes are checked only for the refs that record them


class Digest(bytes):
    """The digest of some classes.

    Attributes:
        large: Their large variables, as (name, Variable). An update leaves out those that the stored value has.
    """

    large: frozenset[tuple[str, Any]] = frozenset()


class Group:
    """Classes that are pickled and checked together.

    Attributes:
        digest: The digest at the last check. It is b"" if the classes could not be pickled, and None before the check.
        captured: Detects changes since that check. None while the classes are not watched.
        update: The ref of the latest ClassUpdate, with the arguments that it was made from.
    """

    def __init__(self, members: Sequence[weakref.ref[type[Any]]]) -> None:
        self._members = members
        self.digest: bytes | None = None
        self.captured: CapturedGlobals | None = None
        self.update: tuple[Any, list[object]] = None, []
        self.has_changed = self.is_large = self.was_used = False

    def members(self) -> list[type[Any]]:
        """Return the classes that still exist."""
        return [cls for member in self._members if (cls := member()) is not None]


class SentClasses:
    """The classes that this process has defined and one session has pickled by value. Thread-safe; runs user code."""

    def __init__(self, session: "SessionInterface") -> None:
        self._session = session
        self._groups: weakref.WeakValueDictionary[tuple[Any, ...], Group] = weakref.WeakValueDictionary()
        # The group in which each class was first sent.
        self._first: weakref.WeakKeyDictionary[type[Any], Group] = weakref.WeakKeyDictionary()
        self._all: dict[Group, None] = {}  # the same groups, for iteration while other threads add more
        # A group of each class by itself. It tells which member of a changed group has changed.
        self._single: weakref.WeakKeyDictionary[type[Any], Group] = weakref.WeakKeyDictionary()
        self._watched: dict[Group, None] = {}  # guarded by the reactor's lock
        self._recent: deque[list[type[Any]]] = deque(maxlen=RECENT_MAX)
        self._new_bytes = 0

    @property
    def is_empty(self) -> bool:
        """Whether no class that has been sent still exists, so that none can need an update."""
        return not self._first

    def current(self, found: Iterable[type[Any]]) -> ClassVersions:
        """Record that classes were just pickled. Return the versions of those for which `_is_own` holds."""
        if THREAD.pool is not None:  # pool_globals.py versions the classes of a pool
            return {}
        own = [cls for cls in found if cls in CLASSES.identities and _is_own(cls)]
        # Classes often refer to each other and to the same variables, so checking each by itself would repeat the work.
        cached = [cls for cls in own if _capsule_digest(cls)] if len(own) > 1 else own
        versions: ClassVersions = {}
        for members in filter(None, (*zip(cached), [cls for cls in own if cls not in cached])):
            group = self.group_of(members)
            new = [cls for cls in members if cls not in self._first]
            if new:
                self._add(group, new)
            versions[group] = self.digest(group)
        return versions

    def group_of(self, members: Sequence[type[Any]]) -> Group:
        """Return the group of exactly these classes."""
        key = tuple(map(weakref.ref, members))
        return self._groups.get(key) or self._groups.setdefault(key, Group(key))

    def _add(self, group: Group, new: list[type[Any]]) -> None:
        if self._new_bytes >= COLLECT_BYTES:
            self._collect()
        self._new_bytes += GROUP_BYTES_MIN
        for cls in new:
            single = self._single[cls] = self.group_of([cls])
            if single is not group:
                self._check_if_small(single)
        self._first.update(dict.fromkeys(new, group))
        if not any(cls in CLASSES.received for cls in group.members()):  # later tasks have other versions
            self._all[group] = None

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
        groups = {group: None for versions in recorded for group in versions}
        if None in groups:
            del groups[None]
            groups |= {self._single[cls]: None for group in self._all.copy() for cls in self._small_in(group)}
        return {group: self.digest(group) for group in groups}

    def has_changed(self, cls: type[Any]) -> bool:
        """Return whether a class, one of whose groups has just been checked, has had more than one version."""
        first, single = self._first[cls], self._single[cls]
        if first.has_changed and not single.has_changed:
            self._check_if_small(single)
        return single.has_changed or (first.has_changed and single.is_large)

    def check_all(self, skipped: Container[type[Any]]) -> tuple[dict[type[Any], bytes], list[type[Any]]]:
        """Return the digests of the classes that have had several versions, and the large ones that may have."""
        changed, large = {}, []
        for first in self._all.copy():
            self._check_if_small(first)
            if first.has_changed or first.is_large:
                for cls in first.members():
                    if cls not in skipped:
                        single = self._single[cls]
                        if single is not first:
                            self._check_if_small(single)
                        if single.is_large:
                            is_unchanged = first.digest and self.digest(first) and not first.has_changed
                            if not is_unchanged:
                                large.append(cls)
                        elif single.has_changed:
                            changed[cls] = single.digest or b""
        return changed, large

    def _small_in(self, group: Group) -> list[type[Any]]:
        return [cls for cls in group.members() if not self._single[cls].is_large]

    def _pickled_digest(self, group: Group, members: list[type[Any]], captured: CapturedGlobals) -> bytes:
        """Pickle the classes, record their size in the group, and return their digest, or b"" if that fails."""
        try:
            parts = pickle_classes(members, captured)
        except SerializationError:
            captured.complete()
            return b""
        hasher = blake2b(digest_size=16)
        for part in parts[:1] if captured.variables else parts:  # the versions in a pickle cover its buffers
            hasher.update(part)
        digest, nbytes = Digest(hasher.digest()), sum(map(len, parts))
        digest.large = frozenset(_large_variables(captured))
        group.is_large = group.is_large or nbytes > SMALL_BYTES_MAX or len(captured.refs) > SMALL_REFS_MAX
        if group.digest is None:
            self._new_bytes += nbytes
            if nbytes <= CAPSULE_BYTES_MAX and not captured.refs:
                self._recent.append(members)
        return digest

    def _update_related(self, group: Group, members: list[type[Any]], if_small: bool) -> None:
        """Let the first groups of some classes see each version that is sent, even if the script reverts it."""
        for cls in members:
            first, single = self._first.get(cls, group), self._single[cls]
            if first is not group and not first.has_changed and not (if_small and first.is_large):
                self.digest(first, if_small=if_small)
            if single is not group and first.has_changed and not single.has_changed:
                self._check_if_small(single)

    def _check_if_small(self, group: Group) -> None:
        if not group.is_large:
            self.digest(group, if_small=True)

    def digest(self, group: Group, *, if_small: bool = False) -> bytes:
        """Return the digest of the classes as they are now, or b"" if they cannot be pickled or no longer exist.

        Args:
            if_small: If the classes turn out to be large, only mark them as such.
        """
        group.was_used = True
        previous, before = group.captured, group.digest
        if previous is not None and before is not None and not previous.outdated():
            return before
        members = group.members()
        if not members:
            return b""
        captured = None
        if not (len(members) == 1 and (digest := _capsule_digest(*members))):
            from zmesh._runtime.values.by_value import failure_of

            if if_small and isinstance(failure_of(members, SMALL_BYTES_MAX), OverflowError):
                group.is_large = True
                return b""
            captured = CapturedGlobals(previous)
            digest = self._pickled_digest(group, members, captured)
        if before not in (None, digest):
            group.has_changed = True
        group.digest, group.captured = digest, captured
        if captured is not None:
            self.watch(group)
        if digest != before:
            self._update_related(group, members, if_small)
        return digest

    def watch(self, group: Group) -> None:
        """Release what a group holds once it is no longer used."""
        with self._session.reactor.turn(poll=False) as now:
            if not self._watched:
                self._session.core.timers.set(now + WATCH_S, self._release_unused)
            self._watched[group] = None
            group.was_used = True

    def _release_unused(self, now: float) -> None:
        for group in list(self._watched):
            if not group.was_used:
                del self._watched[group]
                group.captured, group.update = None, (None, [])
            group.was_used = False
        if self._watched:
            self._session.core.timers.set(now + WATCH_S, self._release_unused)


def _is_own(cls: type[Any]) -> bool:
    """Return whether this process has defined a class, or the running task has a private copy of it."""
    return cls not in CLASSES.received or (TASK.definitions is not None and cls in TASK.definitions.classes)


def _large_variables(captured: CapturedGlobals) -> Iterator[tuple[str, Any]]:
    """Yield the large variables of some classes, except those whose functions have variables of their own."""
    for _, name, variable in captured.variables:
        if type(name) is str and variable.fingerprint.is_large and not variable.fingerprint.has_code:
            yield name, variable


def pickle_classes(members: list[type[Any]], captured: CapturedGlobals) -> list[Any]:
    """Pickle classes by value, and return the pickle followed by its buffers. May raise SerializationError."""
    value = members[0] if len(members) == 1 else tuple(members)  # one class has the digest of its capsule
    buffers: list[Any] = []
    blob, captured.refs = serialization.dumps_function(value, captured=captured, buffers=buffers)
    return [blob, *(buffer.raw() for buffer in buffers)]


def _capsule_digest(cls: type[Any]) -> bytes:
    """Return the digest of a class's cached pickle, or b"" if there is no current one."""
    capsule = CLASSES.capsules.get((id(cls), None))
    if capsule is None or capsule.content is None or capsule.is_outdated():
        return b""
    digest, _, _ = capsule.content
    return digest
