"""The functions that a worker has unpickled. They are kept for later calls, as long as their program has them."""

import contextlib
import gc
from collections.abc import Callable
from time import monotonic
from typing import Any

from zmesh._core.roles.worker import WorkerCore
from zmesh._core.tasks.execution import WorkSpec
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._runtime.session.values import Values
from zmesh._runtime.values.definitions import Definitions

COLLECT_BYTES = 8 << 20  # garbage is collected after functions of this total size were dropped
# Limits for functions of earlier leases, about which the worker hears nothing more.
EARLIER_MAX, EARLIER_BYTES_MAX = 256, 16 << 20
CAPTURED_S = 10.0  # a function that refers to ObjectRefs is dropped this time after its last call

Loaded = tuple[Any, Any, Definitions | None]  # (function, exception classes to retry, what came with the function)


class LoadedFunctions:
    """The functions of one worker.

    Args:
        values: counts the refs that arrive in functions.
        load: reads a function.
    """

    def __init__(self, core: WorkerCore, reactor: Reactor, values: Values, load: Callable[[WorkSpec], Loaded]) -> None:
        self._core = core
        self._reactor = reactor
        self._values = values
        self._load = load
        self._loaded: dict[bytes, Loaded] = {}  # {digest: function}
        self._sizes: dict[bytes, int] = {}  # {digest: bytes of its pickle}, oldest first
        self._epoch = 0  # of the lease in which the functions of earlier ones were last limited
        self._dropped_bytes = 0  # since the last garbage collection
        self._capturing: dict[bytes, float] = {}  # {digest of a function that captured refs: last used}
        self._forget_timer = 0  # set while there are any

    def of(self, spec: WorkSpec) -> Loaded:
        """Return the function of a task."""
        loaded = self._loaded.get(spec.digest)
        if loaded is None:
            return self._load_anew(spec)
        if spec.digest in self._capturing:
            self._capturing[spec.digest] = monotonic()
        return loaded

    def retries(self, spec: WorkSpec, error: BaseException) -> bool:
        """Whether a task that is retried after errors is retried after this one."""
        loaded = self._loaded.get(spec.digest)
        if loaded is None and spec.blob:
            with contextlib.suppress(Exception):  # the error may be that it cannot be loaded
                loaded = self._load_anew(spec)
        classes = loaded[1] if loaded is not None else ()
        return not classes or isinstance(error, tuple(classes))

    def _load_anew(self, spec: WorkSpec) -> Loaded:
        borrows = self._values.borrows
        self._forget_gone()
        loaded = self._loaded[spec.digest] = self._load(spec)
        self._sizes[spec.digest] = len(spec.blob)
        if self._values.borrows != borrows:
            self._capturing[spec.digest] = monotonic()
            with self._reactor.lock:
                if not self._forget_timer:
                    self._forget_timer = self._core.timers.set(monotonic() + CAPTURED_S, self._forget_unused)
        return loaded

    def _forget_gone(self) -> None:
        """Drop the functions that their program has dropped, and the oldest ones of earlier leases."""
        with self._reactor.lock:
            gone = [spec.digest for spec in self._core.thief.take_forgotten()]
            is_new_lease, self._epoch = self._epoch != self._core.thief.epoch, self._core.thief.epoch
            skipped = self._core.thief.digests() | dict.fromkeys(gone) if is_new_lease else None
        earlier = [] if skipped is None else [digest for digest in self._sizes if digest not in skipped]
        size = sum(self._sizes[digest] for digest in earlier)
        while len(earlier) > EARLIER_MAX or (size > EARLIER_BYTES_MAX and len(earlier) > 1):
            gone.append(earlier.pop(0))
            size -= self._sizes[gone[-1]]
        for digest in gone:
            self._loaded.pop(digest, None)
            self._dropped_bytes += self._sizes.pop(digest, 0)
        if self._dropped_bytes > COLLECT_BYTES:
            self._dropped_bytes = 0
            gc.collect()  # a function and its globals hold each other

    def _forget_unused(self, now: float) -> None:
        """Let go of functions that hold refs and were not called for a while; called again, they are loaded again."""
        for digest in [digest for digest, used in self._capturing.items() if used + CAPTURED_S <= now + 1e-6]:
            del self._capturing[digest]
            self._loaded.pop(digest, None)
        self._forget_timer = 0
        if self._capturing:
            due = min(self._capturing.values()) + CAPTURED_S
            self._forget_timer = self._core.timers.set(due, self._forget_unused)
