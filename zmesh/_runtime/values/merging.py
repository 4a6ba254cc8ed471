"""Merges another copy of a class into the one that a process keeps, variable by variable. Runs user code.

A class exists once per process, but a function, an actor, each stored value and each update bring a copy of it. The
copy that is in use keeps a variable unless the other has a change that it lacks; see `Variable.yields_to`.
"""

import enum
import functools
import itertools
import math
import pickle
from collections.abc import Callable, Collection, Mapping
from typing import Any

from zmesh._core.objects.variables import Variable, Version
from zmesh._runtime.values import classes, definitions, main_module, versions
from zmesh._runtime.values.snapshots import is_constant
from zmesh._runtime.values.state import CLASSES, TASK, THREAD, Definitions
from zmesh._runtime.values.updates import ClassUpdate
from zmesh._runtime.values.versions import UNDEFINED, Manifest, Scope
from zmesh.exceptions import SerializationError

_DISCARDED = (
    "the script has modified `%s` in place after a task or actor changed its own copy, so one of the changes would be "
    "lost. Assign a new object to replace that copy, or use two variables"
)


def receive(value: Any, loaded: dict[type[Any], tuple[Any, Any]], manifest: Manifest) -> None:
    """Record the versions of the classes in a pickle, which calls this last, and merge those that were kept."""
    source = Definitions(is_private=False)
    source.classes = {cls: classes.flatten(*parts) for cls, parts in loaded.items() if classes.is_received(cls)}
    if source.classes:
        source.tables = versions.track(source.classes, manifest)
        definitions.add_tables(source.tables)
        if THREAD.loading is None or THREAD.loading.is_private:  # otherwise, the caller of `definitions.load` merges
            merge(source, value)


def with_updates[T](updates: Mapping[str, ClassUpdate], read: Callable[..., T], *arguments: Any) -> T:
    """Call `read` to unpickle a stored value, and apply the `updates` of its classes, which are listed by identity."""
    seen = {} if THREAD.loaded is None else THREAD.loaded
    with THREAD.using(updates=updates, loaded=seen):
        value = read(*arguments)
        loaded = [cls for cls in seen if not definitions.is_pinned(cls)]
        for update, cls in {updates.get(CLASSES.identities[cls]): cls for cls in reversed(loaded)}.items():
            problem = update and (update.problem or _apply(update, value, loaded))
            if problem:
                raise SerializationError(f"a stored {cls.__name__} would use old script variables, because {problem}")
    return value


def _apply(update: ClassUpdate, value: Any, loaded: list[type[Any]]) -> str:
    """Update the classes that were just loaded with `value`. Return the problem, if any."""
    if TASK.last_update == (update.digest, *map(id, loaded), CLASSES.variable_changes):
        return ""
    blob, *buffers = update.parts
    buffers = list(map(bytearray, buffers)) if definitions.is_loading_private() else buffers
    try:
        with THREAD.using(is_updating=True):
            _, source = definitions.load(lambda: pickle.loads(blob, buffers=buffers), is_private=False)
    except Exception as error:  # the cause may be one of the other classes, which the call does not use
        return f"its current version cannot be loaded: {error!r}"
    # Classes that were loaded from a file have no versions. Their values count as old, and their updates as new.
    unversioned = {cls: classes.attributes_of(cls) for cls in loaded if cls not in CLASSES.tables}
    CLASSES.tables.update(versions.track(unversioned, {}))
    source.tables = source.tables or versions.track(source.classes, {}, ((math.inf,),))
    names = ", ".join(dict.fromkeys(merge(source, value, updated=loaded)))
    for cls in unversioned:
        CLASSES.tables.pop(cls, None)
    TASK.last_update = update.digest, *map(id, loaded), CLASSES.variable_changes
    return names and f"it shares {names} with its class, which has changed. Store the instance again"


def merge(source: Definitions, value: Any = None, updated: Collection[type[Any]] | None = None) -> list[str]:
    """Merge the classes that were unpickled with `value` into the copies that this process has kept instead.

    If `source` is an update, `updated` holds the classes in `value`, and the result names the variables that were left
    alone because `value` refers to their objects.
    """
    if source.merged_at == CLASSES.variable_changes:
        return []
    kept = [cls for cls, table in source.tables.items() if CLASSES.tables.get(cls, table) is not table]
    kept = kept if updated is None else [cls for cls in kept if cls in updated]
    shared = _Merge(source, value, kept, is_update=updated is not None).run() if kept else []
    source.merged_at = CLASSES.variable_changes
    return shared


class _Merge:
    def __init__(self, source: Definitions, value: Any, kept: list[type[Any]], is_update: bool) -> None:
        self._source, self._kept, self._is_update = source, kept, is_update
        self._actor = versions.author() if TASK.definitions is None else ""
        self._is_pinned, self._is_private = any(map(definitions.is_pinned, kept)), definitions.is_loading_private()
        self._is_same_call = is_update or self._is_private or any(map((THREAD.loaded or {}).get, kept))
        self._ids_in_value = functools.cache(lambda: versions.Hasher().objects_in(value).keys())

    def run(self) -> list[str]:
        source, shared, remaining = self._source, [], []
        has_new_classes = len(self._kept) < len(source.tables)
        has_new_code = has_new_classes and not self._is_update
        own = versions.scopes_of({cls: classes.attributes_of(cls) for cls in self._kept}, CLASSES.tables)
        for ours, theirs in itertools.product(own, versions.scopes_of(source.classes, source.tables)):
            is_global = type(ours.target) is dict  # a global that the other copy lacks stays; an attribute does not
            names = [name for name in theirs.table if name in ours.table] if is_global else ours.table | theirs.table
            if ours.name == theirs.name and ours.table is not theirs.table:
                for name in names:
                    _, new, offered = _entry(theirs, name)
                    if (is_global and new is UNDEFINED) or not self._yields(ours, name, offered.version):
                        remaining.append((ours, theirs, name))
                    elif self._is_update and self._is_in_value(_identity_objects(ours.values.get(name))):
                        shared.append(name)
                    else:
                        self._take(ours, theirs, name)
                        has_new_code |= has_new_classes or offered.fingerprint.has_code
        for ours, theirs, name in remaining:
            self._reconcile(ours, theirs, name, has_new_code and not (self._is_pinned or self._is_private))
        return shared

    def _yields(self, ours: Scope, name: str, offered: Version) -> bool:
        variable: Variable = ours.table.get(name) or Variable()
        if offered in (variable.version, variable.received):
            return False
        has_run = bool(self._actor) or not (TASK.is_loading_call or self._is_private)
        variable = _refresh(ours, name) if has_run else variable
        yields = variable.yields_to(offered, TASK.depth, self._actor, self._is_same_call, has_run)
        if offered.discards(variable.version) or variable.version.discards(offered):
            raise SerializationError(_DISCARDED % name, name)
        return yields

    def _reconcile(self, ours: Scope, theirs: Scope, name: str, takes_code: bool) -> None:
        """Handle a variable that needs no newer value.

        Functions share their globals only if they come from one pickle. So if the merge has brought a new class or
        function, `takes_code` asks for that pickle's other functions too, and their globals get our values.
        """
        (_, old, variable), (_, new, offered) = _entry(ours, name), _entry(theirs, name)
        is_wanted = takes_code and offered.fingerprint.has_code
        if self._actor and not (self._is_update or is_constant(new)):  # an instance may refer to its class's objects
            is_wanted = is_wanted or self._is_in_value([new, *_identity_objects(new)])
        if is_wanted or (takes_code and id(old) != variable.fingerprint.identity):
            variable = _refresh(ours, name)
        if is_wanted and variable.version == offered.version:
            self._take(ours, theirs, name)
        elif type(ours.target) is dict and old is not UNDEFINED:
            if (takes_code or new is UNDEFINED) and variable.version.counts >= offered.version.counts:
                _assign(theirs, name, old, variable)
                self._source.is_intact = False
            if main_module.is_defined(name, new):  # pickle looks up functions by name
                main_module.define(name, old)

    def _is_in_value(self, objects: list[Any]) -> bool:
        return bool(objects) and not self._ids_in_value().isdisjoint(map(id, objects))

    def _take(self, ours: Scope, theirs: Scope, name: str) -> None:
        if self._is_pinned and (isinstance(ours.target, dict) or definitions.is_pinned(ours.target)):
            TASK.undo.setdefault((id(ours.table), name), functools.partial(_assign, ours, *_entry(ours, name)))
        _assign(ours, *_entry(theirs, name))
        for cls in self._kept:
            CLASSES.tables[cls].has_assignments |= self._source.tables[cls].has_assignments
            # In a task, a capsule is cached together with its update; see `by_value._open`.
            is_expected = self._is_update and not self._actor and CLASSES.identities[cls] in THREAD.updates
            if not is_expected and (owner := definitions.owner_of(cls)):
                owner.is_intact = False


def _entry(scope: Scope, name: str) -> tuple[str, Any, Variable]:
    return name, scope.values.get(name, UNDEFINED), scope.table.get(name) or Variable()


def _assign(scope: Scope, name: str, value: Any, variable: Variable) -> None:
    scope.table[name] = variable
    CLASSES.variable_changes += 1
    target, assigned = scope.target, {} if value is UNDEFINED else {name: value}
    if isinstance(target, dict):
        target.update(assigned) if assigned else target.pop(name, None)
    else:
        classes.note_sent(target, assigned)
        classes.set_attributes(target, assigned, vars(target).keys() - {name}, replace=True)


def _refresh(scope: Scope, name: str) -> Variable:
    return versions.refresh(scope.table, name, versions.Hasher().fingerprint(scope.values.get(name, UNDEFINED)))


def _identity_objects(variable: Any) -> list[Any]:
    """Return the objects in a variable that are instances of the script's classes and compare by identity."""
    by_identity: Any = object.__eq__
    objects = [
        item for _, item in versions.Hasher().objects_in(variable).values() if type(item).__module__ == "__main__"
    ]
    return [item for item in objects if type(item).__eq__ is by_identity and not isinstance(item, type | enum.Enum)]
