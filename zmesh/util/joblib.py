"""A joblib backend, also used by scikit-learn, that runs batches of calls in the mesh's workers."""

import contextlib
import sys
import threading
import types
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from time import monotonic
from typing import Any

import joblib
from joblib.parallel import ParallelBackendBase

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._parallel.actors.capturing import edited_modules
from zmesh._parallel.actors.worker import value_of
from zmesh._parallel.chunk_sizes import ChunkSizer
from zmesh._parallel.executor import Executor
from zmesh._parallel.latch import Latch
from zmesh._parallel.memmaps import ByReference, FileView, writable_map_of
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.runtime_context import get_runtime_context
from zmesh.util._private_api import private_api

with private_api("joblib", "1.6"):
    from joblib._parallel_backends import FallbackToBackend, SequentialBackend

if not hasattr(ParallelBackendBase, "submit"):
    raise ImportError(f"zmesh needs joblib 1.5 or later, but {joblib.__version__} is installed: pip install -U joblib")

__all__ = ["register", "register_ray"]

SHARED_BYTES = 64 * 1024  # an array or table of this size is put once, for all calls that take it
IDLE_S = 30.0  # in a mesh with pools, idle workers exit after this time, because they keep hosts from being stopped
BATCH_S = 0.06  # of the calls alone. To send a batch takes 0.3 ms, and short ones keep all workers busy to the end
SHORT_CALL_S = 0.5  # see `retrieval_context`
_LIKE_LOKY = types.SimpleNamespace(get_start_method=lambda **_: "loky")  # the context of the workers
_ARRAYS = ("numpy", "pandas", "scipy")  # packages of their classes
_SCALARS = frozenset((bool, int, float, str, type(None)))

# The warm workers of the last `Parallel`: {configuration: (executor, its initializer and arguments)}.
_idle_executors: dict[tuple[Any, ...], tuple[Executor, tuple[Any, ...]]] = {}
_lock = threading.Lock()
_expiry: threading.Timer | None = None


def register() -> None:
    """Register the backend with joblib, for use with `joblib.parallel_config(backend="zmesh")`.

    Example:
        >>> import joblib
        >>> from zmesh.util.joblib import register
        >>> register()
        >>> with joblib.parallel_config(backend="zmesh", n_jobs=2):
        ...     joblib.Parallel()(joblib.delayed(abs)(value) for value in [-1, -2])
        [1, 2]
    """
    joblib.register_parallel_backend("zmesh", MeshBackend)


def register_ray() -> None:
    """Register the backend with joblib under the name "ray", for programs written for Ray."""
    joblib.register_parallel_backend("ray", MeshBackend)


class MeshBackend(ParallelBackendBase):  # type: ignore[misc]  # joblib has no types
    """The backend that joblib calls. Each `Parallel` has one, with a pool of workers for its exclusive use."""

    default_n_jobs = -1
    supports_retrieve_callback = True
    supports_inner_max_num_threads = True

    _workers: Executor | None = None

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return the number of workers for `n_jobs`. -1 means all CPUs in the mesh, and those that pools may add."""
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is None:
            return 1
        if n_jobs > 0:
            return n_jobs
        cpus = internal.node_cpus()
        total = int(sum(cpus.values())) + internal.planned_pool_cpus()
        # With one job, joblib would run the calls in this process, although its host offers no CPUs.
        return max(2 if total and not cpus.get(internal.node_info().id) else 1, total + 1 + n_jobs)

    def configure(self, n_jobs: int | None = 1, parallel: Any = None, **given: Any) -> int:
        """Acquire workers and return their number. `initializer` and `initargs` are as for an Executor."""
        self.parallel, self._sizer = parallel, ChunkSizer(BATCH_S)
        given = self.backend_kwargs | given
        count = self.effective_n_jobs(n_jobs)
        if count == 1:
            raise FallbackToBackend(SequentialBackend(nesting_level=self.nesting_level))
        threads = self.inner_max_num_threads
        initializer, initargs = given.get("initializer"), tuple(given.get("initargs", ()))
        self._given, self._has_pools = (initializer, *initargs), bool(internal.planned_pool_cpus())
        workers = None if n_jobs == -1 else count
        if workers and (n_jobs or 0) < 0:
            workers = max(1, workers - internal.planned_pool_cpus())
        # The program has another ID after `zmesh.shutdown()`. Workers load a batch's arguments before its function,
        # which would be too late to reload edited modules.
        job, edited = get_runtime_context().get_job_id(), tuple(edited_modules().items())
        context = repr(api.auto_init().environments.task_context())  # workers keep their directory and variables
        self._kind = job, workers, threads, edited, context, *map(id, self._given)
        with _lock:
            self._workers, _ = _idle_executors.pop(self._kind, (None, ()))
        if self._workers is None:
            variables = dict.fromkeys(self.MAX_NUM_THREADS_VARS, str(threads)) if threads else {}
            options = {"runtime_env": {"env_vars": variables}} if threads else None
            initargs = tuple(ByReference(arg) if writable_map_of(arg) is None else FileView(arg) for arg in initargs)
            self._workers = Executor(workers, _LIKE_LOKY, initializer, initargs, options=options)
            self._workers._settings.replaces_leaking = True  # as loky does
        return count

    def start_call(self) -> None:
        """Forget the arrays shared by the previous call, which may have been modified since."""
        self._shared: dict[int, tuple[weakref.ref[Any], ObjectRef[Any]]] = {}  # {id of an array: (it, its object)}
        self._running: set[Future[Any]] = set()  # until joblib has handled them, and has submitted further ones
        self._has_ended = Latch()

    stop_call = start_call

    @contextlib.contextmanager
    def retrieval_context(self) -> Iterator[None]:
        """Wait for the end of a short call, since joblib looks for results only every 10 ms."""
        if self._running and not self.parallel.return_generator and self.parallel.timeout is None:
            self._has_ended.wait(SHORT_CALL_S)
        yield

    def submit(self, func: Any, callback: Callable[[Any], Any] | None = None) -> "Future[Any]":
        """Send a batch of calls to a worker."""
        assert self._workers is not None, "configured"
        func.items = _with_arguments(func.items, self._share)
        total, sent = getattr(self.parallel, "n_tasks", None), getattr(self.parallel, "n_dispatched_tasks", 0)
        self._workers._settings.held_back = None if total is None else max(0, total - sent) // max(1, len(func.items))
        future = self._workers.submit(joblib_batch, ByReference(func))
        self._running.add(future)
        if callback is not None:
            future.add_done_callback(callback)
        future.add_done_callback(partial(_on_batch_end, self._running, self._has_ended))
        return future

    def _share(self, value: Any) -> Any:
        """Return a ref for a large array or table, storing it on first use. Return other values unchanged."""
        if writable_map_of(value) is not None:
            return FileView(value)
        if type(value).__module__.partition(".")[0] not in _ARRAYS or _size(value) < SHARED_BYTES:
            return value
        key, shared = id(value), self._shared
        if key not in shared:
            shared[key] = weakref.ref(value, lambda _: shared.pop(key, None)), api.put(value)
        return shared[key][1]

    def retrieve_result_callback(self, out: "Future[Any]") -> Any:
        """Return the results of a finished batch."""
        results, seconds = out.result()
        if (workers := self._workers) is not None:  # a batch must also outweigh a distant client's round trip
            seconds /= max(1.0, workers._engines.distance / 4)
        if len(results) == self._sizer.size:  # it grows once per round, since a batch cannot give calls back
            self._sizer.record(seconds, len(results))
        return list(results)

    def compute_batch_size(self) -> int:
        """Return the number of calls for the next batches."""
        return self._sizer.size

    def terminate(self) -> None:
        """Keep the workers for reuse by the next `Parallel`."""
        workers, self._workers = self._workers, None
        if workers is not None:
            with _lock:
                _idle_executors.clear()
                _idle_executors[self._kind] = workers, self._given
                if self._has_pools:
                    _expire_later()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Kill the workers, along with their running calls."""
        if self._workers is not None:
            self._workers.kill_workers()
            self._workers = None
        if ensure_ready:
            with private_api("joblib", "1.6"):
                options = self.parallel._backend_kwargs
            self.configure(n_jobs=self.parallel.n_jobs, parallel=self.parallel, **options)


def _on_batch_end(running: "set[Future[Any]]", has_ended: Latch, future: "Future[Any]") -> None:
    running.discard(future)
    if not running or future.cancelled() or Future.exception(future) is not None:
        has_ended.set()


def _expire_later() -> None:
    """Stop the idle workers unless they are used again within IDLE_S. The caller holds the lock."""
    global _expiry
    if _expiry is not None:
        _expiry.cancel()
    _expiry = threading.Timer(IDLE_S, _idle_executors.clear)
    _expiry.daemon = True
    _expiry.start()


def _size(value: Any) -> int:
    """Return the size in bytes of an array or table, or of a sparse matrix's values."""
    data = getattr(value, "data", None)
    return max(sys.getsizeof(value), *(getattr(buffer, "nbytes", 0) for buffer in (value, data)))


def _with_arguments(calls: list[Any], convert: Callable[[Any], Any]) -> list[Any]:
    """Return calls with converted arguments. `convert` must leave numbers and strings as they are."""
    converted = []
    for call in calls:
        function, args, kwargs = call
        if not kwargs and type(args) is tuple and _SCALARS.issuperset(map(type, args)):
            converted.append(call)
        else:
            converted.append((function, tuple(map(convert, args)), {name: convert(kwargs[name]) for name in kwargs}))
    return converted


def joblib_batch(batch: Any) -> tuple[Any, float]:
    """Run a batch in a worker. Return the results, and the seconds that it took."""
    started_s = monotonic()
    register()  # its calls may name the backend, too
    batch.items = _with_arguments(batch.items, value_of)
    return batch(), monotonic() - started_s
