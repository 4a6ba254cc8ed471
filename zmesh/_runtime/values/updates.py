"""Applies the script's later changes to the classes of a stored value. session/class_updates.py sends them."""

import importlib
import math
import operator
import os
import pickle
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

from zmesh._base.digest import blake2b
from zmesh._base.log import Log
from zmesh._base.pickling import Call
from zmesh._runtime.values import definitions
from zmesh._runtime.values.state import PROCESS, THREAD

T = TypeVar("T")

_log = Log("zmesh")


class ClassUpdate:
    """A pickle of some classes as they are now. zmesh 0.3.0 has the same constructor, but replaces whole classes.

    Attributes:
        problem: Why there is no pickle. It is logged if one of the classes is needed.
        digest: Equal updates have equal digests.
        earlier: The `identities` and `problem` for a worker of 0.3.0.
        content: The pickle and its buffers in one list, then the refs in it, then arguments that only 0.3.0 uses.
    """

    def __init__(self, identities: list[str], problem: str, parts: Sequence[Any] = (), *rest: Any) -> None:
        self.identities, self.problem = self.earlier = identities, problem
        self.content = parts, *rest
        self.digest = os.urandom(16) if len(parts) != 1 else blake2b(parts[0], digest_size=16).digest()
        self.forwarded: Any = None  # the ref under which this process passes the update to its own calls

    def __reduce__(self) -> tuple[Any, ...]:
        # A worker of 0.2.0 lacks this module. It builds an Exception instead, which it ignores.
        package = Call(importlib.import_module, "zmesh._runtime.values")
        create = Call(getattr, Call(getattr, package, "updates", None), "ClassUpdate", Exception)
        parts, *rest = self.content
        arguments = *self.earlier, list(map(pickle.PickleBuffer, parts)), *rest
        return operator.call, (create, *arguments), {"current": (self.identities, self.problem, self.digest)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.identities, self.problem, self.digest = state["current"]

    def apply(self, value: Any, loaded: list[type[Any]]) -> str:
        """Update the classes that were just loaded with `value`. Return the problem, if any."""
        from zmesh._runtime.values import classes, merging, versions  # few processes need them

        if PROCESS.last_update == (self.digest, *map(id, loaded), PROCESS.variable_changes):
            return ""
        (blob, *buffers), *_ = self.content
        buffers = list(map(bytearray, buffers)) if definitions.is_loading_private() else buffers
        try:
            with THREAD.using(is_updating=True):
                _, source = definitions.load(lambda: pickle.loads(blob, buffers=buffers), is_private=False)
        except Exception as error:  # the cause may be one of the other classes, which the call does not use
            return f"its current version cannot be loaded: {error!r}"
        # The pickles of earlier releases have no versions. Their values count as old, and their updates as new.
        unversioned = {cls: classes.attributes_of(cls) for cls in loaded if cls not in PROCESS.class_tables}
        PROCESS.class_tables.update(versions.track(unversioned, {}))
        source.tables = source.tables or versions.track(source.classes, {}, ((math.inf,),))
        names = ", ".join(dict.fromkeys(merging.merge(source, value, updated=loaded)))
        for cls in unversioned:
            PROCESS.class_tables.pop(cls, None)
        PROCESS.last_update = self.digest, *map(id, loaded), PROCESS.variable_changes
        return names and f"it shares {names} with its class, which has changed. Store the instance again"


def with_updates(updates: Mapping[str, ClassUpdate], read: Callable[..., T], *arguments: Any) -> T:
    """Call `read` to unpickle a stored value, and apply the `updates` of its classes, which are listed by identity."""
    classes = {} if THREAD.loaded is None else THREAD.loaded
    with THREAD.using(updates=updates, loaded=classes):
        value = read(*arguments)
        loaded = [cls for cls in classes if not definitions.is_pinned(cls)]
        for update, cls in {updates.get(PROCESS.by_value_classes[cls]): cls for cls in reversed(loaded)}.items():
            problem = update and (update.problem or update.apply(value, loaded))
            if problem and PROCESS.by_value_classes[cls] not in PROCESS.reported_variables:
                PROCESS.reported_variables.add(PROCESS.by_value_classes[cls])
                _log.warning("a stored %s may use old script variables, because %s", cls.__name__, problem)
    return value
