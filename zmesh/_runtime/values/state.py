"""Owns the mutable state of this package: `PROCESS` for the whole process, and `THREAD` for each thread.

The state cannot belong to a session, because pickle calls this package's loading functions by name and passes them no
context, and because values are also pickled while no session exists. This module only holds data; a comment above each
group of attributes names the module that modifies the group.
"""

import contextlib
import sys
import threading
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NamedTuple
from weakref import ReferenceType, WeakKeyDictionary, WeakSet, WeakValueDictionary

from zmesh._base.pickling import DispatchTable
from zmesh.exceptions import TaskError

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
        merged_at: `PROCESS.variable_changes` after these classes were last merged into others.
        is_intact: False once a merge has changed these definitions, which then no longer stand for their pickle.
    """

    def __init__(self, *, is_private: bool) -> None:
        self.is_private = is_private
        self.steps: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self.names: set[str] = set()
        self.classes: dict[type[Any], dict[str, Any]] = {}
        self.tables: dict[type[Any], Table] = {}
        self.merged_at, self.is_intact = -1, True


class Scope:
    """The globals of a script, or the attributes of one of its classes, in a pool worker. See pool_globals.py.

    Attributes:
        pinned: The variables that the initializer has set or modified.
        versions: The digest of each variable's value as the driver last sent it.
    """

    def __init__(self, target: dict[str, Any] | type[Any]) -> None:
        self.target = target
        self.values: Mapping[str, Any] = target if isinstance(target, dict) else vars(target)
        self.pinned: set[str] = set()
        self.versions: dict[str, bytes] = {}


class ProcessState:
    """The state that all threads share. A forked child inherits it.

    Each `*_module_count` is `len(sys.modules)` as of the last scan of the modules. The scan is repeated when the number
    of modules changes.
    """

    def __init__(self) -> None:
        # importability.py
        self.importable_module_count = 0
        self.is_importable = {"__main__": True}
        self.unimportable: tuple[bytes, ...] = ()
        self.extensions: dict[str, str] = {}  # files of extension modules outside the import path, by module name

        # slices.py
        self.slice_module_count = 0
        self.slice_reducers: DispatchTable = {}

        # reducers.py
        # The module count and copies of the tables that `plain_table` last merged, and the result.
        self.merged_reducers: tuple[tuple[int, DispatchTable, DispatchTable], DispatchTable] = (0, {}, {}), {}

        # sentinels.py. The keys and modules are indexed by the sentinel's id().
        self.sentinels: dict[SentinelKey, object] = {}
        self.sentinel_keys: dict[int, SentinelKey] = {}
        self.sentinels_in_use = 0  # the size of those two tables when they were last pruned
        self.sentinels_lock = threading.RLock()  # guards the three attributes above
        self.sentinel_module_count = 0
        self.sentinel_modules: dict[tuple[int, bool], str] = {}  # the flag marks attributes of classes
        self.searched_for_sentinels = {"__main__", "__mp_main__"}

        # by_value.py
        # Cached pickles, by the id() of the function or class and the destination pool.
        self.capsules: dict[tuple[int, Pool | None], Capsule] = {}
        # Functions and classes that were loaded from cached pickles, by digest.
        self.opened_capsules: dict[bytes, tuple[Any, Definitions]] = {}
        self.by_value_modules: list[bytes] = []  # modules that are registered with cloudpickle for pickling by value

        # change_detection.py. The tables hold the user's modules, by name.
        self.in_notebook = False
        self.import_path = list(sys.path)  # a copy of sys.path from the last check for changes
        self.spec_module_count = 0
        # Each module's last seen ModuleSpec; a new one means that the module was reloaded.
        self.module_specs: dict[str, ModuleSpec | None] = {}
        self.module_mtimes: dict[str, int] = {}  # each file's modification time when first seen, in nanoseconds
        self.reimport_counts: dict[str, int] = {}
        # The latest version received for each edited module, so that a worker reloads the module once per version.
        self.module_versions: dict[str, int] = {}

        # snapshots.py
        self.next_call: Callable[[], int] = int  # returns the sequence number of the session's next call

        # classes.py
        self.class_by_identity: WeakValueDictionary[str, type[Any]] = WeakValueDictionary()
        # The identity of each class that was sent or received by value.
        self.by_value_classes: WeakKeyDictionary[type[Any], str] = WeakKeyDictionary()
        # For each class received from another process, the attribute names that it had before its body was filled in.
        self.received_classes: WeakKeyDictionary[type[Any], frozenset[str]] = WeakKeyDictionary()
        # For each received class, the names of the attributes that any sender has supplied.
        self.sent_attributes: WeakKeyDictionary[type[Any], set[str]] = WeakKeyDictionary()
        self.class_hooks_lock = threading.RLock()

        # foreign_classes.py
        self.foreign_classes: WeakSet[type[Any]] = WeakSet()  # classes that were created from pickles of cloudpickle

        # versions.py, merging.py and updates.py
        self.depth = 0  # the nesting level of the running task; 0 in a driver
        self.is_loading_call = False  # whether a task's arguments are being loaded, before its code runs
        self.class_tables: WeakKeyDictionary[type[Any], Table] = WeakKeyDictionary()  # of the active copies
        self.module_tables: dict[str, Table] = {}  # of real modules
        self.variable_changes = 0  # increases whenever a table of variables changes
        self.undo: dict[tuple[int, str], Callable[[], None]] = {}  # reverts the merges of the running task
        self.last_update: tuple[object, ...] = ()  # its digest and classes, and `variable_changes` afterwards

        # definitions.py
        self.running: Definitions | None = None  # the definitions of the running task or trial
        self.class_owners: WeakKeyDictionary[type[Any], ReferenceType[Definitions]] = WeakKeyDictionary()
        self.pool_classes: WeakSet[type[Any]] = WeakSet()  # classes whose attributes pool_globals.py manages

        # main_module.py and spawn.py
        self.main: ModuleType | None = None  # None in a driver, which keeps its own `__main__`

        # pool_globals.py
        self.is_pool_worker = False
        # This worker's copy of each of the driver's globals dicts, by the key that the driver assigned.
        self.pool_namespaces: dict[Any, dict[str, Any]] = {}
        self.pool_scopes: dict[int, Scope] = {}  # by id() of the namespace or class

        # task_errors.py
        # The generated `TaskError(cls)` subclass of each exception class.
        self.error_classes: dict[type[BaseException], type[TaskError]] = {}


class ThreadState(threading.local):
    """The state of the pickling and unpickling operations that are in progress in one thread."""

    def __init__(self) -> None:
        # serialization.py
        self.ref_lists: list[Any] = []  # the ObjectRefs found by each pickle in progress, innermost last

        # by_value.py
        self.pool: Pool | None = None  # the pool for which this thread is pickling; see `for_pool`
        self.is_initializer = False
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


PROCESS = ProcessState()
THREAD = ThreadState()
