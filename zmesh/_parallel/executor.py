"""`Executor`: the interface of `concurrent.futures.ProcessPoolExecutor`, with workers in the mesh.

`Executor` inherits from `ProcessPoolExecutor` only because libraries test for that class. It replaces all its public
methods, and does not call its `__init__`. The private attributes that libraries read describe a pool with no local
processes.
"""

import multiprocessing
import queue
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent import futures
from concurrent.futures import process as standard
from functools import partial
from itertools import islice
from threading import Lock, Semaphore
from time import monotonic
from typing import Any

from zmesh._base.validation import INT32_MAX, as_integer
from zmesh._parallel.callables import Captured
from zmesh._parallel.calls import Call, Settings
from zmesh._parallel.chunks import AnyFuture, Completions, ItemFuture, call_each, chunks_of, flatten, iter_results
from zmesh._parallel.engines import Engines
from zmesh._parallel.refusals import Future
from zmesh._parallel.stub import SentAsStub

_NO_KEYWORDS: dict[str, Any] = {}


class Executor(SentAsStub, standard.ProcessPoolExecutor):
    """A `concurrent.futures.Executor` whose worker processes run on all hosts of the mesh. Thread-safe.

    It is a replacement for `ProcessPoolExecutor`, and works with asyncio, dask and tqdm. If a worker dies, only its own
    calls raise BrokenProcessPool, and the worker is replaced. Functions may be lambdas. Arguments may be ObjectRefs,
    which are replaced by their values. See docs/guides/integrations.md for the remaining differences.

    Args:
        max_workers: Maximum number of worker processes. Default: the number of CPUs in the mesh, including those
            that join later. Workers reserve no CPUs unless `options` says so.
        mp_context: If its start method is "spawn" or "forkserver", workers import the script instead of inheriting.
        initializer: Called as `initializer(*initargs)` when a worker starts. If it raises, the pool is broken.
        initargs: The arguments for `initializer`.
        max_tasks_per_child: Number of calls after which a worker is replaced. Default: no limit.
        options: Actor options for the workers, such as `{"num_cpus": 1}`, `{"num_gpus": 1}` or `{"runtime_env": ...}`.

    Example:
        >>> with zmesh.Executor(max_workers=2) as executor:
        ...     list(executor.map(abs, [-1, -2]))
        [1, 2]
    """

    __module__ = "zmesh"

    _executor_manager_thread = _executor_manager_thread_wakeup = _call_queue = _result_queue = None  # type: ignore[assignment]
    _queue_count = 0
    _cancel_pending_futures = _safe_to_dynamically_spawn_children = False

    def __init__(
        self,
        max_workers: int | None = None,
        mp_context: object = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        *,
        max_tasks_per_child: int | None = None,
        options: Mapping[str, Any] | None = None,
    ) -> None:
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        if max_tasks_per_child is not None:
            max_tasks_per_child = as_integer("max_tasks_per_child", max_tasks_per_child, 1, INT32_MAX)
        if str(getattr(getattr(initializer, "__func__", None), "__module__", "")).startswith("tqdm."):
            initializer, initargs = None, ()  # `tqdm.contrib` shares a lock, which no other process can open
        self._initializer, self._initargs, self._max_tasks_per_child = initializer, initargs, max_tasks_per_child  # type: ignore[assignment]
        # Only libraries read these, and a subclass may have properties of the same names.
        vars(self).update(_processes={}, _pending_work_items={}, _work_ids=queue.Queue())
        vars(self).update(_shutdown_lock=Lock(), _idle_worker_semaphore=Semaphore(0))
        vars(self).update(_mp_context=mp_context or multiprocessing.get_context())  # at import it would fix the method
        self._settings = Settings(
            max_workers, mp_context, initializer, tuple(initargs), max_tasks_per_child, options or {}
        )
        self._engines = Engines(self._settings)

    @property
    def _max_workers(self) -> int:  # libraries read this name
        return self._engines.max_workers

    @_max_workers.setter
    def _max_workers(self, count: int) -> None:
        self._engines.max_workers = count

    @property
    def _broken(self) -> str:  # type: ignore[override]
        return self._settings.broken

    @property
    def _shutdown_thread(self) -> bool:  # type: ignore[override]
        return self._engines.is_closed

    @property
    def _force_shutting_down(self) -> bool:
        return self._engines.is_killed

    def submit[**P, R](self, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> "futures.Future[R]":
        """Schedule the call `fn(*args, **kwargs)`, and return its future.

        Raises:
            RuntimeError: The executor has been shut down, or the program is exiting.
            BrokenProcessPool: The initializer failed.
        """
        future = Future()
        future.refusals = self._settings.refusals
        self._add(self._engines.capture(fn), args, kwargs, future)
        return future

    def _add(self, function: Captured, args: tuple[Any, ...], kwargs: dict[str, Any], future: "AnyFuture[Any]") -> None:
        self._engines.add([Call(*function.for_arguments(args, kwargs), future)])

    def map[R](
        self,
        fn: Callable[..., R],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[R]:
        """Return an iterator over `fn(*items)` for the items of the iterables, in order.

        All calls are submitted immediately, unless `buffersize` is set.

        Args:
            fn: A function that takes one item from each iterable.
            iterables: The inputs.
            timeout: Number of seconds from this call within which each result must be ready. Default: no limit.
            chunksize: Number of items to send as one call.
            buffersize: Maximum number of calls whose results have not been consumed. If set, the inputs are read lazily
                and may be infinite. Default: no limit.

        Raises:
            TimeoutError: Raised by the iterator if a result is not ready in time.
            ValueError: `chunksize` or `buffersize` is less than 1.
        """
        chunksize = as_integer("chunksize", chunksize, 1, INT32_MAX)
        if buffersize is not None:
            buffersize = as_integer("buffersize", buffersize, 1, INT32_MAX)
        deadline = None if timeout is None else monotonic() + timeout
        items, completions = zip(*iterables, strict=False), Completions(self._settings.refusals)
        if chunksize == 1:
            submitted = self._submit_each(fn, items, iterables, completions)
            return iter_results(deque(islice(submitted, buffersize)), submitted, deadline, completions)
        each: Callable[..., list[R]] = partial(call_each, fn)
        submitted_chunks = self._submit_each(
            each, zip(chunks_of(items, chunksize), strict=True), iterables, completions
        )
        first = deque(islice(submitted_chunks, buffersize))
        return flatten(iter_results(first, submitted_chunks, deadline, completions))

    def _submit_each[R](
        self,
        function: Callable[..., R],
        items: Iterable[tuple[Any, ...]],
        inputs: Iterable[Iterable[Any]],
        completions: Completions,
    ) -> "Iterator[AnyFuture[R]]":
        if getattr(self.submit, "__func__", None) is not Executor.submit:  # tqdm has put its own there
            yield from (self.submit(function, *args) for args in items)
            return
        current = self._engines.capture_for_items(function, inputs)
        for args in items:
            item: ItemFuture[R] = ItemFuture(completions.signal)
            self._add(current(), args, _NO_KEYWORDS, item)
            yield item

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls, and stop the workers once the submitted calls have finished.

        Args:
            wait: Block until then. Workers first wait for their non-daemon threads, and run their exit handlers.
            cancel_futures: Cancel the calls that have not started.
        """
        self._engines.close(cancel_futures=cancel_futures)
        if wait:
            self._engines.join()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: Any) -> None:
        """Shut down and wait. After Ctrl-C, interrupt running calls, and kill those that go on for five seconds.

        If the mesh could not run calls, and the program has seen none of their errors, this raises the first.
        """
        if kind is KeyboardInterrupt:
            self._engines.interrupt()
        self.shutdown()
        if kind is None:
            self._settings.refusals.check()

    def kill_workers(self) -> None:
        """Kill the workers and stop accepting calls. Does not block.

        Running calls raise BrokenProcessPool, and all others are cancelled.
        """
        self._engines.kill()

    terminate_workers = kill_workers

    def _interrupt_workers(self) -> bool:
        """Send SIGINT to the workers that have a call, and return whether there were any."""
        return any(engine.workers.interrupt() for engine in self._engines.all)
