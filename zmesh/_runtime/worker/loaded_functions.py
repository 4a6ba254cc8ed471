"""A worker's cache of unpickled functions. A function stays cached until the submitting process drops it."""

import contextlib
import gc
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Any, NamedTuple

from zmesh._core.roles.worker import WorkerCore
from zmesh._core.tasks.execution import WorkSpec
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._runtime.session.values import Values
from zmesh._runtime.values.definitions import Definitions

COLLECT_BYTES = 8 << 20  # run the garbage collector once the evicted functions' pickled sizes exceed this total
# A process tells a worker to evict a function only while the worker is assigned to that process. Functions from earlier
# assignments would therefore stay cached forever. EARLIER_MAX limits their number, and EARLIER_BYTES_MAX their total
# pickled size.
EARLIER_MAX, EARLIER_BYTES_MAX = 256, 16 << 20
CAPTURED_S = 10.0  # a function that refers to ObjectRefs is evicted this long after its last call


class Loaded(NamedTuple):
    """An unpickled function."""

    function: Any  # the function to call; for the task that creates an actor, an ActorDefinition instead
    retry_classes: Sequence[type[BaseException]]  # the exception types that cause a retry; all types, if empty
    # The classes and globals that were captured from the driver's script and pickled with the function.
    definitions: Definitions | None
    refs: Sequence[Any] = ()  # the ObjectRefs that the function has captured


class LoadedFunctions:
    """One worker's cache of unpickled functions.

    Args:
        values: The deserializer. Its count of deserialized ObjectRefs reveals whether a function has captured refs.
        load: A callback that unpickles a function.
    """

    def __init__(self, core: WorkerCore, reactor: Reactor, values: Values, load: Callable[[WorkSpec], Loaded]) -> None:
        self._core = core
        self._reactor = reactor
        self._values = values
        self._load = load
        self._loaded: dict[bytes, Loaded] = {}  # {digest: function}
        core.thief.is_loaded = self._loaded.__contains__
        self._sizes: dict[bytes, int] = {}  # the pickled size of each function, by digest, oldest first
        # Identifies this worker's assignment to a submitting process. The EARLIER_* limits are enforced whenever the
        # assignment changes.
        self._epoch = 0
        self._dropped_bytes = 0  # the pickled size of the functions evicted since the last garbage collection
        # Maps the digest of each function that captures refs to the time when the function was last used.
        self._capturing: dict[bytes, float] = {}
        self._eviction_timer = 0  # ID of the timer for `_evict_idle`, or 0 if no cached function captures refs

    def of(self, spec: WorkSpec) -> Loaded:
        """Return a task's function, unpickling it if it is not cached."""
        loaded = self._loaded.get(spec.digest)
        if loaded is None:
            return self._load_and_cache(spec)
        if spec.digest in self._capturing:
            self._capturing[spec.digest] = monotonic()
        return loaded

    def retries(self, spec: WorkSpec, error: BaseException) -> bool:
        """Return whether this exception matches the task's `retry_exceptions`."""
        loaded = self._loaded.get(spec.digest)
        if loaded is None and spec.blob:
            with contextlib.suppress(Exception):  # the task may have failed because the function cannot be loaded
                loaded = self._load_and_cache(spec)
        classes = loaded.retry_classes if loaded is not None else ()
        return not classes or isinstance(error, tuple(classes))

    def _load_and_cache(self, spec: WorkSpec) -> Loaded:
        borrows = self._values.borrows
        self._evict_dropped()
        loaded = self._loaded[spec.digest] = self._load(spec)
        self._sizes[spec.digest] = spec.nbytes
        if self._values.borrows != borrows:
            self._capturing[spec.digest] = monotonic()
            with self._reactor.lock:
                if not self._eviction_timer:
                    self._eviction_timer = self._core.timers.set(monotonic() + CAPTURED_S, self._evict_idle)
        return loaded

    def _evict_dropped(self) -> None:
        """Evict the functions that the submitting process has dropped.

        If the worker has been reassigned since the last call, also evict the oldest functions of earlier assignments
        until those that remain fit the cache limits.
        """
        with self._reactor.lock:
            evicted = [spec.digest for spec in self._core.thief.take_forgotten()]
            is_new_lease, self._epoch = self._epoch != self._core.thief.epoch, self._core.thief.epoch
            skipped = self._core.thief.digests() | dict.fromkeys(evicted) if is_new_lease else None
        earlier = [] if skipped is None else [digest for digest in self._sizes if digest not in skipped]
        size = sum(self._sizes[digest] for digest in earlier)
        while len(earlier) > EARLIER_MAX or (size > EARLIER_BYTES_MAX and len(earlier) > 1):
            evicted.append(earlier.pop(0))
            size -= self._sizes[evicted[-1]]
        for digest in evicted:
            self._loaded.pop(digest, None)
            self._dropped_bytes += self._sizes.pop(digest, 0)
        if self._dropped_bytes > COLLECT_BYTES:
            self._dropped_bytes = 0
            gc.collect()  # a function and its globals refer to each other, so only the cycle collector can free them

    def _evict_idle(self, now: float) -> None:
        """Evict idle functions that hold refs, so that the referenced objects can be freed.

        An evicted function is reloaded when it is next called.
        """
        for digest in [digest for digest, used in self._capturing.items() if used + CAPTURED_S <= now + 1e-6]:
            del self._capturing[digest]
            self._loaded.pop(digest, None)
        self._eviction_timer = 0
        if self._capturing:
            due = min(self._capturing.values()) + CAPTURED_S
            self._eviction_timer = self._core.timers.set(due, self._evict_idle)
