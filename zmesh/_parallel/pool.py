"""`Pool`: the interface of `multiprocessing.Pool`, with workers in the mesh.

`Pool` and `AsyncResult` inherit from the standard classes only because libraries test for those. They replace all their
public methods, and do not call their `__init__`.
"""

import logging
import queue
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property, partial
from multiprocessing import TimeoutError as PoolTimeoutError
from multiprocessing import pool as standard
from time import monotonic
from typing import Any, cast

from zmesh._base.validation import INT32_MAX, as_integer
from zmesh._parallel.chunks import Completions, ItemFuture, call_each, chunks_of
from zmesh._parallel.executor import Executor
from zmesh._parallel.latch import Latch
from zmesh._parallel.refusals import Refusals
from zmesh._parallel.slices import LastMap, SlicedMap
from zmesh._parallel.stub import SentAsStub
from zmesh._runtime.program import ray_mode

IN_FLIGHT_MAX = 4096  # maximum number of unfinished calls of one `imap`


class AsyncResult(standard.AsyncResult[Any]):
    """The result of an asynchronous Pool call. Thread-safe.

    Args:
        futures: The futures of the call's chunks, which have not been submitted yet.
        joined: Combines the results of the chunks into the final result.
        callback: Called with the result before `get` returns it.
        error_callback: Called with the exception before `get` raises it.
        calling_back, refusals: Those of the pool.
    """

    def __init__(
        self,
        futures: list[ItemFuture[Any]],
        joined: Callable[[list[Any]], Any],
        callback: Callable[[Any], object] | None,
        error_callback: Callable[[BaseException], object] | None,
        calling_back: "threading.RLock | None" = None,
        refusals: Refusals | None = None,
    ) -> None:
        self._joined, self._calling_back = joined, calling_back or threading.RLock()
        self._refusals = refusals or Refusals()
        self._callbacks = callback, error_callback
        self._futures = futures
        self._number_left, self._chunksize = len(futures), 1  # progress bars read these names
        self._lock = threading.Lock()
        self._done = Latch()
        self._value: Any = None
        self._error: BaseException | None = None
        if not futures:
            self._finish()
        for future in futures:
            future.on_done.append(self._on_part_done)

    def _on_part_done(self, _: object) -> None:
        with self._lock:
            self._number_left -= 1
            if self._number_left:
                return
        self._finish()

    def _finish(self) -> None:
        callback, error_callback = self._callbacks
        futures, self._futures = self._futures, []
        failed = next((future for future in futures if future.error is not None), None)
        try:
            if failed is None:
                self._value = self._joined([future.outcome() for future in futures])
                if callback is not None:
                    with self._calling_back:
                        callback(self._value)
                return
            self._error = error = cast("BaseException", failed.error)
            if error_callback is not None:
                self._refusals.mark_seen(error)
                with self._calling_back:
                    error_callback(error)
        except Exception:
            logging.getLogger("concurrent.futures").exception("exception calling callback for %r", self)
        finally:
            self._done.set()

    def get(self, timeout: float | None = None) -> Any:
        """Wait for the result and return it, or raise the call's exception.

        Raises:
            multiprocessing.TimeoutError: The result was not ready within `timeout` seconds.
        """
        self.wait(timeout)
        if not self._done.is_set():
            raise PoolTimeoutError
        if self._error is not None:
            raise self._error
        self._refusals.verify()
        return self._value

    def wait(self, timeout: float | None = None) -> None:
        """Wait for the result, for up to `timeout` seconds."""
        if not self._done.is_set():
            self._refusals.check_wait(timeout)
            self._done.wait(timeout)

    def ready(self) -> bool:
        """Return whether the call has finished."""
        return self._done.is_set()

    def successful(self) -> bool:
        """Return whether the call finished without raising an exception.

        Raises:
            ValueError: The call has not finished.
        """
        if not self._done.is_set():
            raise ValueError(f"{self!r} not ready")
        return self._error is None


class IMapIterator:
    """An iterator over the results of `imap` or `imap_unordered`."""

    def __init__(self) -> None:
        # Futures in the order in which `next` returns their results, and None behind the last.
        self._futures: queue.SimpleQueue[ItemFuture[Any] | None] = queue.SimpleQueue()
        self._head: ItemFuture[Any] | None = None  # it was not ready at a timeout
        self._completions = Completions(Refusals())  # `Pool` puts its own Refusals there
        self._reading = threading.Lock()

    def __iter__(self) -> "IMapIterator":
        return self

    def next(self, timeout: float | None = None) -> Any:
        """Return the next result, or raise the exception of its call.

        Raises:
            multiprocessing.TimeoutError: No result was ready within `timeout` seconds. A later call may return it.
        """
        deadline = None if timeout is None else monotonic() + timeout
        with self._reading:
            try:
                if self._head is None:
                    if self._futures.empty():
                        self._completions.refusals.check_wait(timeout)
                    self._head = self._futures.get(timeout=timeout)
                if self._head is None:
                    self._futures.put(None)
                    raise StopIteration
                self._completions.wait_for(self._head, deadline)
            except queue.Empty:
                raise PoolTimeoutError from None
            future, self._head = self._head, None
        self._completions.refusals.verify()
        try:
            return future.outcome()
        except StopIteration as error:  # it would end the caller's loop, and drop the remaining results
            raise RuntimeError("the function raised StopIteration") from error

    def __next__(self) -> Any:
        return self.next()


class _Feeder:
    """Reads the input of an `imap` and submits its calls, in a background thread."""

    def __init__(
        self,
        submit: Callable[[Any, ItemFuture[Any]], None],
        items: Iterable[Any],
        results: IMapIterator,
        *,
        ordered: bool,
    ) -> None:
        self._put, self._signal = results._futures.put, results._completions.signal
        self._submit = submit
        self._items = items
        self._ordered = ordered
        self._finished: queue.SimpleQueue[None] = queue.SimpleQueue()  # an entry for each call
        self.stopped = False
        self.thread = threading.Thread(target=self._run, name="zmesh-pool", daemon=True)
        self.thread.start()

    def _run(self) -> None:
        count = 0  # of the calls that are not known to have finished
        main_thread = threading.main_thread()
        try:
            for item in self._items:
                if count == IN_FLIGHT_MAX:
                    self._finished.get()
                    count -= 1
                if self.stopped or not main_thread.is_alive():  # the program ends
                    break
                future: ItemFuture[Any] = ItemFuture(self._on_done)
                self._submit(item, future)
                count += 1
                if self._ordered:
                    self._put(future)
        except Exception as error:  # of the input, or the pool was terminated
            failed: ItemFuture[Any] = ItemFuture(self._signal)
            failed.set_exception(error)
            self._put(failed)
        if not self._ordered:
            for _ in range(count):
                self._finished.get()
        self._put(None)

    def _on_done(self, future: ItemFuture[Any]) -> None:
        if self._ordered:
            self._signal(future)
        else:
            self._put(future)
        self._finished.put(None)


class _RemoteWorker:
    """An item of `Pool._pool`. It has no `pid`, which would name an unrelated process on this host."""


class Pool(SentAsStub, standard.Pool):
    """A replacement for `multiprocessing.Pool` whose worker processes run on all hosts of the mesh. Thread-safe.

    If a worker dies, its calls raise BrokenProcessPool instead of hanging, and the worker is replaced.

    Args:
        processes: Maximum number of workers. Default: the number of CPUs in the mesh.
        initializer: Called as `initializer(*initargs)` when a worker starts.
        initargs: The arguments for `initializer`.
        maxtasksperchild: Number of calls after which a worker is replaced. Default: no limit.
        context: As `mp_context` of `zmesh.Executor`.
        options: Actor options for the workers, as for `zmesh.Executor`.

    Example:
        >>> from zmesh.util.multiprocessing import Pool
        >>> with Pool(2) as pool:
        ...     pool.map(abs, [-1, -2])
        [1, 2]
    """

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        context: object = None,
        *,
        options: Mapping[str, Any] | None = None,
    ) -> None:
        if processes is not None and processes < 1:
            raise ValueError("Number of processes must be at least 1")
        self._executor = Executor(
            processes,
            mp_context=context,
            initializer=initializer,
            initargs=tuple(initargs),
            max_tasks_per_child=maxtasksperchild,
            options=options,
        )
        self._executor._settings.awaits_workers = False  # the standard library terminates a Pool at exit
        self._executor._engines.inherit_now()
        self._feeders: list[_Feeder] = []
        self._last_map = LastMap()
        self._refusals: Refusals = self._executor._settings.refusals
        self._calling_back = threading.RLock()  # the standard library runs a pool's callbacks one at a time
        self._state = standard.RUN

    # Libraries find the number of workers under these names. A program may assign them, and a subclass replace them.

    @cached_property
    def size(self) -> int:
        """The maximum number of workers."""
        return self._executor._max_workers

    @cached_property
    def _processes(self) -> int:
        return self._executor._max_workers

    @cached_property
    def _pool(self) -> list[_RemoteWorker]:
        return [_RemoteWorker() for _ in range(self._executor._max_workers)]

    def __del__(self) -> None:
        """Do not warn about an open pool: its workers exit after its last call."""

    def __enter__(self) -> "Pool":
        self._check_running()
        return self

    def _check_running(self) -> None:
        if self._state != standard.RUN:
            raise ValueError("Pool not running")

    # One call.

    def apply(self, func: Callable[..., Any], args: Iterable[Any] = (), kwds: Mapping[str, Any] | None = None) -> Any:
        """Call `func(*args, **kwds)` in a worker and return the result."""
        return self.apply_async(func, args, kwds).get()

    def apply_async(
        self,
        func: Callable[..., Any],
        args: Iterable[Any] = (),
        kwds: Mapping[str, Any] | None = None,
        callback: Callable[[Any], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> AsyncResult:
        """Like `apply`, but return an AsyncResult without blocking."""
        self._check_running()
        if ray_mode.has_semantics():  # Ray pickles the arguments now, and the standard library later
            from zmesh._api import functions as api

            args, kwds = api.get(api.put((tuple(args), kwds)))
        result, executor = self._result_of(1, _only, callback, error_callback), self._executor
        executor._add(executor._engines.capture(func), tuple(args), dict(kwds or {}), result._futures[0])
        return result

    # Many calls.

    def map(self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int | None = None) -> list[Any]:
        """Return `func(item)` for each item, in order. By default, the size of chunks follows the items' run time."""
        return self.map_async(func, iterable, chunksize).get()  # type: ignore[no-any-return]

    def starmap(
        self, func: Callable[..., Any], iterable: Iterable[Iterable[Any]], chunksize: int | None = None
    ) -> list[Any]:
        """Return `func(*item)` for each item, in order."""
        return self.starmap_async(func, iterable, chunksize).get()  # type: ignore[no-any-return]

    def map_async(  # type: ignore[override]
        self,
        func: Callable[[Any], Any],
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: Callable[[Any], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> AsyncResult:
        """Like `map`, but return an AsyncResult without blocking."""
        return self._map_async(func, iterable, chunksize, callback, error_callback, is_star=False)

    def starmap_async(
        self,
        func: Callable[..., Any],
        iterable: Iterable[Iterable[Any]],
        chunksize: int | None = None,
        callback: Callable[[Any], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> AsyncResult:
        """Like `starmap`, but return an AsyncResult without blocking."""
        return self._map_async(func, iterable, chunksize, callback, error_callback, is_star=True)

    def _map_async(
        self,
        func: Callable[..., Any],
        iterable: Iterable[Any],
        chunksize: int | None,
        callback: Callable[[Any], object] | None,
        error_callback: Callable[[BaseException], object] | None,
        *,
        is_star: bool,
    ) -> AsyncResult:
        self._check_running()
        chunksize = as_integer("chunksize", chunksize or 0, 0, INT32_MAX)
        # Chunks are immutable, so that a call may wait for the host that has its arguments. Ranges stay small.
        items: Any = iterable if type(iterable) is range else tuple(iterable)
        executor, engines = self._executor, self._executor._engines
        may_slice = not chunksize and executor._max_tasks_per_child is None  # that limit counts chunks
        may_slice = may_slice and len(items) > engines.max_workers
        captured = engines.capture(self._last_map.sliced(func, is_star=is_star)) if may_slice else None
        workers = engines.workers_expected()
        size = chunksize or -(-len(items) // (4 * workers)) or 1
        sliced_map = None
        if captured is not None and not captured.has_members_in(items):  # each chunk needs its own copy of those
            plain, _, _ = captured.for_arguments((), {})  # which maps can share
            sizer = self._last_map.sizer_for(plain, engines.max_workers)
            sliced_map = SlicedMap(plain, sizer, engines.of(plain).requeue)
            if sizer.is_instant(len(items)):
                size = -(-len(items) // workers)
        chunks = [items[start : start + size] for start in range(0, len(items), size)]
        result = self._result_of(len(chunks), _chained, callback, error_callback)
        result._chunksize, parts = size, zip(chunks, result._futures, strict=True)
        if sliced_map is not None:
            engines.add([sliced_map.add(chunk, future) for chunk, future in parts])
            return result
        captured = engines.capture(partial(call_each if is_star else _each, func))
        for chunk, future in parts:
            executor._add(captured, (chunk,), {}, future)
        return result

    def _result_of(self, count: int, joined: Any, callback: Any, error_callback: Any) -> AsyncResult:
        futures: list[ItemFuture[Any]] = [ItemFuture() for _ in range(count)]
        return AsyncResult(futures, joined, callback, error_callback, self._calling_back, self._refusals)

    def imap(self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int = 1) -> Iterator[Any]:  # type: ignore[override]
        """Return an iterator over `func(item)` for each item, in order. The input is read as calls finish."""
        return self._imap(func, iterable, chunksize, ordered=True)

    def imap_unordered(self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int = 1) -> Iterator[Any]:  # type: ignore[override]
        """Like `imap`, but yield results in the order in which the calls finish."""
        return self._imap(func, iterable, chunksize, ordered=False)

    def _imap(
        self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int, *, ordered: bool
    ) -> Iterator[Any]:
        self._check_running()
        chunksize = as_integer("chunksize", chunksize, 1, INT32_MAX)
        executor = self._executor
        current = executor._engines.capture_for_items(func if chunksize == 1 else partial(_each, func), [iterable])
        items = iterable if chunksize == 1 else chunks_of(iterable, chunksize)
        results = IMapIterator()
        results._completions.refusals = self._refusals
        feeder = _Feeder(
            lambda item, future: executor._add(current(), (item,), {}, future), items, results, ordered=ordered
        )
        self._feeders = [other for other in self._feeders if other.thread.is_alive()] + [feeder]
        return results if chunksize == 1 else (result for chunk in results for result in chunk)

    # Shutdown.

    def close(self) -> None:
        """Stop accepting calls."""
        if self._state == standard.RUN:
            self._state, self._last_map = standard.CLOSE, LastMap()

    def terminate(self) -> None:
        """Kill the workers immediately, along with their running calls, and cancel all other calls."""
        self._state, self._last_map = standard.TERMINATE, LastMap()
        for feeder in self._feeders:
            feeder.stopped = True
        self._executor.kill_workers()

    def join(self) -> None:
        """Wait until all calls have finished and the workers have exited. Call `close` or `terminate` first.

        If the mesh could not run calls, and the program has seen none of their errors, this raises the first.
        """
        if self._state == standard.RUN:
            raise ValueError("Pool is still running")
        for feeder in self._feeders:
            feeder.thread.join()
        self._executor.shutdown()
        self._refusals.check()

    def __exit__(self, *exc: object) -> None:
        """Call `terminate`, and then raise as `join` does."""
        self.terminate()
        if not any(exc[:1]):
            self._refusals.check()


def _only(results: list[Any]) -> Any:
    return results[0]


def _chained(chunks: list[list[Any]]) -> list[Any]:
    results: list[Any] = []
    for chunk in chunks:
        results += chunk
    return results


def _each(function: Callable[[Any], Any], items: Iterable[Any]) -> list[Any]:
    return [function(item) for item in items]
