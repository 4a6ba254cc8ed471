"""The state that several modules of this package share: `CLASSES`, `TASK`, and `THREAD` for each thread.

The state cannot belong to a session, because pickle calls this package's loading functions by name and passes them no
context, and because values are also pickled while no session exists. A forked child inherits it. This module only holds
data, so that a process can look at it without importing the modules that modify it.
"""

import contextlib
import threading
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from zmesh._base.bounded import BoundedDict

CAPSULES_MAX, CAPSULE_BYTES_MAX = 1024, 64 * 1024

CapsuleContent = tuple[bytes, bytes, str]  # (digest, pickle, qualified name): the arguments of `by_value._open`
ClassVersions = dict[Any, bytes]  # a digest for each group of classes; see session/sent_classes.py
SentinelKey = tuple[bytes, str, str]  # (token, module, name); see sentinels.py
VariableKey = tuple[str, str]  # (the identity of a class or the name of a module, the name of a variable)


class Pool:
    """Identifies the Executor whose workers will load a pickle. See pool_globals.py.

    Attributes:
        initialized: The globals that the pool's initializer assigns, as (id() of the namespace, name) pairs. If such a
            global cannot be pickled, it is not sent, because each worker has its own value.
        used_by_initializer: The names of the script's globals that the initializer refers to.
    """

    has_own_locks = False  # whether its workers get new locks and thread-local objects in place of the script's
    has_script = False  # whether its workers import the script, and so need only the names of its definitions

    def __init__(self) -> None:
        self.initialized: set[tuple[int, str]] = set()
        self.used_by_initializer: set[str] = set()


class Capsule(NamedTuple):
    """The cached pickle of a script's function or class, reused until the function or class changes.

    Attributes:
        definition: Kept alive, so that no other object gets its id().
        content: The digest, pickle and name. None means that the pickle cannot be reused, so the definition is pickled
            with each value.
        is_outdated: Returns whether the definition has changed since it was pickled.
        classes: The other classes that the pickle contains by value.
        has_globals: Whether the definition is a function, or a class whose methods use globals.
    """

    definition: object
    content: CapsuleContent | None
    is_outdated: Callable[[], bool]
    classes: Sequence[type[Any]] = ()
    has_globals: bool = False


class Table(dict[str, Any]):
    """The `Variable` records of one copy of a class, or of some globals. They hold no values. See versions.py."""

    is_received = False
    has_assignments = False  # whether a task had changed a variable in the pickle of the class


class Definitions:
    """The functions and classes that one pickle defined. See definitions.py.

    Attributes:
        is_private: The definitions belong to one remote function or trial, and share nothing with earlier pickles.
        steps: The calls that `install` repeats. They bind names in `__main__`, and set the globals of pool workers.
        names: The names that private definitions have in `__main__`.
        classes: The attributes of each class, saved so that `install` can restore them when it switches back to these
            definitions.
        tables: The versions of those attributes.
        merged_at: `CLASSES.variable_changes` after these classes were last merged into others.
        is_intact: False once a merge has changed these definitions, which then no longer stand for their pickle.
    """

    def __init__(self, *, is_private: bool) -> None:
        self.is_private = is_private
        self.steps: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self.names: set[str] = set()
        self.classes: dict[type[Any], dict[str, Any]] = {}
        self.tables: dict[type[Any], Table] = {}
        self.merged_at, self.is_intact = -1, True


class ClassState:
    """The classes that this process has sent or received by value."""

    def __init__(self) -> None:
        self.identities: WeakKeyDictionary[type[Any], str] = WeakKeyDictionary()
        # For each class received from another process, the attribute names that it had before its body was filled in.
        self.received: WeakKeyDictionary[type[Any], frozenset[str]] = WeakKeyDictionary()
        # Cached pickles, by the id() of the function or class and the destination pool.
        self.capsules: BoundedDict[tuple[int, Pool | None], Capsule] = BoundedDict(CAPSULES_MAX)
        self.tables: WeakKeyDictionary[type[Any], Table] = WeakKeyDictionary()  # the variables of the active copies
        self.variable_changes = 0  # increases whenever a table of variables changes


class TaskState:
    """The running task or trial."""

    def __init__(self) -> None:
        self.definitions: Definitions | None = None
        self.depth = 0  # its nesting level; 0 in a driver
        self.is_loading_call = False  # whether its arguments are being loaded, before its code runs
        self.undo: dict[tuple[int, str], Callable[[], None]] = {}  # reverts its merges; see merging.py
        self.last_update: tuple[object, ...] = ()  # the digest and classes of one, and `variable_changes` afterwards


class ThreadState(threading.local):
    """The state of the pickling and unpickling operations that are in progress in one thread."""

    def __init__(self) -> None:
        # serialization.py
        self.ref_lists: list[Any] = []  # the ObjectRefs found by each pickle in progress, innermost last

        # by_value.py
        self.pool: Pool | None = None  # the pool for which this thread is pickling; see `for_pool`
        self.is_initializer = False
        self.is_inheriting = False  # whether the value is one that a forked worker would inherit
        self.spans: Mapping[int, Any] = {}  # those of the arrays that are pickled as views; see views.py
        self.sends_annotations = False  # see `sending_annotations`
        self.probed: tuple[int, ...] = ()  # the id() of each value that this thread is trying to pickle
        self.left_out: list[Any] = []  # the functions and classes that `split` left out of a pickle; see `join`

        # definitions.py
        self.loading: Definitions | None = None
        # The classes in the arguments or the value being loaded, and whether each has occurred in several pickles.
        self.loaded: dict[type[Any], bool] | None = None

        # updates.py and versions.py
        self.updates: Mapping[str, Any] = {}  # those for the value being loaded, by the identity of a class
        self.is_updating = False  # whether an update itself is being loaded
        self.omitted: Container[tuple[str, Any]] = ()  # the (name, Variable) pairs to leave out of an update

        # tensors.py
        self.uses_torch_format = False

    @contextlib.contextmanager
    def using(self, **values: Any) -> Iterator[None]:
        """Set attributes for the duration of a block."""
        before = {name: getattr(self, name) for name in values}
        vars(self).update(values)
        try:
            yield
        finally:
            vars(self).update(before)


CLASSES = ClassState()
TASK = TaskState()
THREAD = ThreadState()
