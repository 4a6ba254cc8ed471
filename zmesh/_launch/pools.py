"""The routes of `multiprocessing.Pool`, `ProcessPoolExecutor` and joblib's loky backend.

`construct` stands for the pool's constructor, and `call` for its other patched methods. Both get the original.
"""

import os
import pickle
import signal
import sys
import types
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from zmesh._launch import interrupts, report, worker_start
from zmesh._launch.forks import Fork
from zmesh._launch.routes import Route, StaysLocal
from zmesh._launch.spawns import Spawn
from zmesh._parallel.executor import Executor
from zmesh._parallel.managers import QueueProxy
from zmesh._parallel.pool import Pool
from zmesh._runtime.values.importability import is_bound
from zmesh.exceptions import SerializationError

SAMPLE = 100  # the number of a map's items that are checked
_SEQUENCES = {list, tuple, range}  # inputs that can be examined without consuming them
_NONE_BYTES = 4  # the size of the pickle that tells a worker to exit


def _local_cpus() -> int:
    return max(2, os.cpu_count() or 1)


def _initialize_later(package: str, initializer: Callable[..., object], initargs: Iterable[Any]) -> None:
    """In a local worker that may never be needed: run the pool's initializer only when the first call arrives."""
    pickler = sys.modules[f"{package}.reduction"].ForkingPickler
    loads = pickler.loads
    on_interrupt = signal.signal(signal.SIGINT, signal.SIG_IGN)
    on_termination = signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def load_first(data: bytes, *args: Any, **kwargs: Any) -> Any:
        pickler.loads = loads
        if len(data) > _NONE_BYTES:
            signal.signal(signal.SIGINT, on_interrupt)
            signal.signal(signal.SIGTERM, on_termination)
            initializer(*initargs)
        return loads(data, *args, **kwargs)

    pickler.loads = load_first


class _ProcessRoute(Route):
    """What the two pools of the standard library have in common."""

    def __init__(self, cls: type[Any], base: type[Any]) -> None:
        super().__init__(f"a {cls.__name__}")
        self._cls, self._base = cls, base
        self._mesh: Any = None
        self._captured: dict[Any, Any] = {}  # see `_function`

    def _prepare(self, size: int | None, context: Any, initializer: Any, initargs: Any) -> None:
        """Raise StaysLocal if what is known when the workers are forked rules out the mesh."""
        subclasses = self._cls.__mro__[: self._cls.__mro__.index(self._base)]
        own = {name for cls in subclasses if cls.__module__ != "joblib.pool" for name in vars(cls)} & {
            *vars(self._base)
        }
        is_custom = any(name == "Process" or (name[0] == "_" and name[:2] != "__") for name in own)
        if is_custom or type(context).__module__ not in ("multiprocessing.context", "multiprocess.context"):
            raise StaysLocal("it starts its workers in its own way")
        if size is not None and size <= 1:
            raise StaysLocal("it has one worker")
        if not (initializer is None or callable(initializer)):
            raise StaysLocal("its initializer is invalid")  # the original raises
        self.check_process()
        if str(getattr(initializer, "__module__", "")).startswith("tqdm.") and initializer.__name__ == "set_lock":
            initializer, initargs = None, ()
        # Only forked workers inherit a handler, but all inherit that the signal is ignored.
        handler = signal.getsignal(signal.SIGINT)
        handler = getattr(handler, "handler", handler)  # a session wraps it
        self._gets_interrupts = handler is not signal.SIG_IGN
        if handler is signal.default_int_handler or context.get_start_method() != "fork":
            handler = None
        self._initial = initializer, tuple(initargs)
        self.check((self._initial, handler))
        if QueueProxy in self.definitions:  # it may serve the queue for ever, and the pool get no call at all
            raise StaysLocal("its initializer has a queue")
        name = context.get_context().Process.__name__
        name = name.replace("Process", "PoolWorker") if isinstance(self, PoolRoute) else name
        start = worker_start.Start(
            os.cpu_count(), report.mesh_cpus(), type(context).__module__.partition(".")[0], name, handler
        )
        self._state = Fork(start) if context.get_start_method() == "fork" else Spawn(context, start)

    def _check_call(self, function: Any, arguments: Any, *, is_map: bool = False) -> None:
        if self._mesh is None:
            self.check_process()
            arguments = arguments, self._initial
        is_captured = not is_map and type(function) is types.FunctionType and function in self._captured
        self._state.check(self, arguments if is_captured else (function, arguments))

    def _mesh_arguments(self) -> tuple[Any, Any, Any]:
        """Return the context, the initializer and its arguments for the pool in the mesh."""
        start, initial = self._state.start(self), self._initial
        try:
            sent = pickle.dumps(initial) if start.script else initial  # it is loaded after the script
        except Exception as error:
            raise StaysLocal(f"its initializer cannot travel ({error})") from None
        return self._state.context, start.initialize, (sent,)

    def _function(self, executor: Executor, function: Any) -> Any:
        """Return what to send for one call. A function keeps the globals of its first, which have been checked."""
        if type(function) is not types.FunctionType or not is_bound(function):
            return self.guarded(function)
        if function not in self._captured:
            self._captured[function] = executor._engines.capture(self.guarded(function))
        return self._captured[function]


class PoolRoute(_ProcessRoute):
    """The route of a `Pool` of `multiprocessing` or `multiprocess`."""

    def construct(
        self,
        original: Any,
        pool: Any,
        processes: int | None = None,
        initializer: Any = None,
        initargs: Any = (),
        maxtasksperchild: int | None = None,
        context: Any = None,
    ) -> None:
        """Start the local workers: as usual if they are needed, and otherwise at most one for each CPU."""
        package = self._base.__module__.partition(".")[0]
        self._size, self._tasks_max, self._pool = processes, maxtasksperchild, weakref.ref(pool)
        cpus = report.mesh_cpus()  # before the workers start, so that they know it
        with self.deciding():
            self._prepare(processes, context or sys.modules[package].get_context(), initializer, initargs)
            processes = min(processes or _local_cpus(), _local_cpus())
            initializer, initargs = _initialize_later, (package, initializer or tuple, initargs if initializer else ())
        original(pool, processes, initializer, initargs, maxtasksperchild, context)
        if not self.reason:
            pool._processes = self._size or cpus  # libraries divide their work by it

    def call(self, name: str, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Submit to one of the two pools, or end both."""
        if name in ("close", "terminate", "join", "__exit__"):
            original(*args, **kwargs)
            return getattr(self._mesh, name)(*args, **kwargs) if self._mesh else None
        if self.reason or getattr(self._pool(), "_state", "") != "RUN":
            return original(*args, **kwargs)
        if name != "apply_async":
            return self._map(name, original, *args, **kwargs)
        return self._apply(original, *args, **kwargs)

    def _apply(self, original: Any, /, func: Any, args: Any = (), kwds: Any = None, *rest: Any, **options: Any) -> Any:
        args, kwds = tuple(args), dict(kwds or {})
        if not self._uses_mesh(func, (args, kwds)):
            return original(func, args, kwds, *rest, **options)
        report.calls[0] += 1
        return self._mesh.apply_async(self._function(self._mesh._executor, func), args, kwds, *rest, **options)

    def _map(self, name: str, original: Any, /, func: Any, iterable: Any, *args: Any, **kwargs: Any) -> Any:
        is_lazy = name.startswith("imap") and type(iterable) not in _SEQUENCES
        items = iterable if name.startswith("imap") else list(iterable)
        if not self._uses_mesh(func, () if is_lazy else items[:SAMPLE], is_map=True):
            return original(func, items, *args, **kwargs)
        if is_lazy:
            items = self._checked(items)
        else:
            report.calls[0] += len(items)
        return getattr(self._mesh, name)(self.guarded(func), items, *args, **kwargs)

    def _checked(self, items: Iterable[Any]) -> Iterator[Any]:
        """Count and check the items of an `imap` as they are read, when it is too late to stay local."""
        for index, item in enumerate(items):
            if index < SAMPLE:
                try:
                    with self.lock:
                        self.check(item)
                except StaysLocal as reason:
                    text = f"a call cannot go to the mesh, because {reason}. Pass the items as a list to keep it local"
                    raise SerializationError(text, "item") from None
            report.calls[0] += 1
            yield item

    def _uses_mesh(self, function: Any, arguments: Any, *, is_map: bool = False) -> bool:
        with self.deciding():
            self._check_call(function, arguments, is_map=is_map)
            if self._mesh is None:
                context, initializer, initargs = self._mesh_arguments()
                self._mesh = Pool(self._size, initializer, initargs, self._tasks_max, context)
                if self._gets_interrupts:
                    interrupts.forward_to(self._mesh._executor)
        return not self.reason


class ExecutorRoute(_ProcessRoute):
    """The route of a `ProcessPoolExecutor`, which starts its workers at the first call."""

    def construct(
        self, original: Any, executor: Any, max_workers: int | None = None, *args: Any, **kwargs: Any
    ) -> None:
        """Create the local executor."""
        original(executor, max_workers, *args, **kwargs)
        self._size, self._executor, self._local_size = max_workers, weakref.ref(executor), executor._max_workers
        executor._max_workers = max_workers or report.mesh_cpus() or self._local_size  # as above

    def call(self, name: str, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Submit to one of the two executors, or end both."""
        executor: Any = self._executor()
        if name == "map":
            return self._map(executor, original, *args, **kwargs)
        if name != "submit":
            try:
                if self._mesh and name == "__exit__" and args[0] is KeyboardInterrupt:  # ours would kill the workers
                    return self._mesh.shutdown()
                return getattr(self._mesh, name)(*args, **kwargs) if self._mesh else None
            finally:
                original(*args, **kwargs)
        if not (args and self._uses_mesh(executor, args[0], (args[1:], kwargs))):
            return original(*args, **kwargs)
        is_chunk = getattr(args[0], "func", None) is sys.modules[self._base.__module__]._process_chunk
        report.calls[0] += len(args[1]) if is_chunk else 1
        return self._mesh.submit(self._function(self._mesh, args[0]), *args[1:], **kwargs)

    def _map(self, executor: Any, original: Any, /, fn: Any, *iterables: Any, **options: Any) -> Any:
        """The original calls `submit` for each item, which compares the function's globals each time."""
        has_own_submit = getattr(executor.submit, "__func__", None) is not self._base.submit
        count = min(map(len, iterables), default=0) if _SEQUENCES.issuperset(map(type, iterables)) else 0
        if has_own_submit or not count or not self._uses_mesh(executor, fn, iterables, is_map=True):
            return original(fn, *iterables, **options)
        report.calls[0] += count
        return self._mesh.map(self.guarded(fn), *iterables, **options)

    def _uses_mesh(self, executor: Any, function: Any, arguments: Any, *, is_map: bool = False) -> bool:
        if self.reason or executor._shutdown_thread:
            return False
        with self.deciding():
            if self._mesh is None:
                self._start(executor, function, arguments)
            else:
                self._check_call(function, arguments, is_map=is_map)
        if self.reason:
            executor._max_workers = self._local_size
        return not self.reason

    def _start(self, executor: Any, function: Any, arguments: Any) -> None:
        initializer, initargs = executor._initializer, executor._initargs
        self._prepare(self._size, executor._mp_context, initializer, initargs)
        self._check_call(function, arguments)
        if executor._mp_context.get_start_method() == "fork":  # a later call may need what the program holds now
            self._local_size = min(self._local_size, _local_cpus())
            size, executor._max_workers = executor._max_workers, self._local_size
            executor._initializer = _initialize_later
            executor._initargs = "multiprocessing", initializer or tuple, initargs if initializer else ()
            executor._start_executor_manager_thread()
            executor._max_workers = size
        tasks_max = executor._max_tasks_per_child
        self._mesh = Executor(self._size, *self._mesh_arguments(), max_tasks_per_child=tasks_max)
        if self._gets_interrupts:
            interrupts.forward_to(self._mesh)


class JoblibRoute(Route):
    """The route of one `Parallel` with loky's workers, which start at the first call and inherit nothing."""

    def __init__(self, *_: type[Any]) -> None:
        super().__init__("a joblib.Parallel")
        self._mesh: Any = None
        self._futures: weakref.WeakSet[Any] = weakref.WeakSet()  # those of the mesh

    def construct(self, original: Any, backend: Any, n_jobs: int = 1, parallel: Any = None, **options: Any) -> Any:
        """Configure both backends, and return the number of workers."""
        count = backend.effective_n_jobs(n_jobs)
        if count > 1:
            with self.deciding():
                from zmesh.util.joblib import MeshBackend

                self.check_process()
                given = backend.backend_kwargs | options
                self.check((given.get("initializer"), given.get("initargs")))
                threads = backend.inner_max_num_threads
                self._mesh = MeshBackend(nesting_level=backend.nesting_level, inner_max_num_threads=threads)
                self._mesh.configure(count, parallel, **given)
                if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
                    interrupts.forward_to(self._mesh._workers)
        local_count = original(backend, min(count, _local_cpus()) if (n_jobs or 0) < 0 else n_jobs, parallel, **options)
        return count if self._mesh else local_count

    def call(self, name: str, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Submit to one of the two backends, or notify both."""
        if self._mesh is None:
            return original(*args, **kwargs)
        if name == "submit":
            return self._submit(original, *args, **kwargs)
        if name == "retrieve_result_callback":
            return self._mesh.retrieve_result_callback(*args) if args[0] in self._futures else original(*args)
        if name == "abort_everything":  # the original configures another route if one is needed
            self._mesh.abort_everything(ensure_ready=False)
        else:
            getattr(self._mesh, name)()
        return original(*args, **kwargs)

    def _submit(self, original: Any, batch: Any, callback: Any = None) -> Any:
        if not self.reason:
            with self.deciding():
                self.check(batch.items)
        if self.reason:
            return original(batch, callback)
        report.calls[0] += len(batch)
        batch.items = [(self.guarded(function), args, kwargs) for function, args, kwargs in batch.items]
        self._futures.add(future := self._mesh.submit(batch))
        if callback is not None:
            future.add_done_callback(callback)
        return future
