"""`map` and `map_unordered`: batch many small calls into few tasks, over an input of any length, in bounded memory."""

import functools
import heapq
import itertools
import operator
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple, Unpack, overload

from zmesh._api import functions as api
from zmesh._api import internal
from zmesh._api.failing_hosts import report_caught, retry_elsewhere
from zmesh._base.tracebacks import USER_FACING_ERRORS, shorten
from zmesh._base.validation import INT32_MAX, as_integer
from zmesh._options.tasks import TaskOptions, shape
from zmesh._parallel.chunk_sizes import CHUNK_S, OVERRUN_S, ChunkSizer
from zmesh._parallel.progress_bar import with_progress
from zmesh._runtime.session.backlogs import Backlog
from zmesh._wire.constraints import UNIT
from zmesh.exceptions import MeshError, SerializationError, WorkerDiedError
from zmesh.remote_function import RemoteFunction, remote

if TYPE_CHECKING:
    from zmesh._types import MapOptions

Chunk = tuple[int, Sequence[Any]]  # (index of its first item, its items)


class _ItemFailure(NamedTuple):
    error: bytes  # packed
    item: str  # its repr
    matches: bool  # `retry_exceptions`, which the driver cannot tell if it cannot unpickle the error


def _run_chunk(
    function: Callable[..., Any], may_end_early: bool, items: Sequence[Any]
) -> tuple[float, list[Any], _ItemFailure | None]:
    """Call the function for each item, in a worker. Return (duration in seconds, results, None).

    If an item raises, return the results before it, with its failure in place of None.

    Args:
        may_end_early: Whether to stop after OVERRUN_S.
    """
    from time import perf_counter

    started = perf_counter()
    deadline = started + OVERRUN_S if may_end_early else float("inf")
    results: list[Any] = []
    try:
        for item in items:  # not `map`, which would take a StopIteration of the function for the end
            results.append(function(item))
            if perf_counter() > deadline:
                break
    except Exception as error:
        import os
        import reprlib

        from zmesh._runtime.files import missing
        from zmesh._runtime.values import task_errors

        missing.add_note(error)
        report_caught(error)
        packed = task_errors.pack_error(error, _name_of(function), os.getpid())
        matches = isinstance(function, _Retrying) and isinstance(error, function._classes)
        return perf_counter() - started, results, _ItemFailure(packed, reprlib.repr(items[len(results)]), matches)
    return perf_counter() - started, results, None


def _name_of(function: Callable[..., Any]) -> str:
    return str(getattr(function, "__qualname__", repr(function)))


class _Retrying:
    """Wraps a function to retry an item up to `retries` times if it raises one of `classes`."""

    def __init__(self, function: Callable[..., Any], classes: tuple[type[BaseException], ...], retries: int) -> None:
        self.__qualname__ = _name_of(function)
        self._function = function
        self._classes = classes
        self._retries = retries

    def __call__(self, *item: Any) -> Any:
        left = self._retries
        while True:
            try:
                return self._function(*item)
            except self._classes:
                if not left:
                    raise
                left -= 1


class _Retry:
    """Counts the retries of the items that the driver submits again, so that they go to another host."""

    def __init__(self, classes: tuple[type[BaseException], ...], retries: int) -> None:
        self.classes, self.retries = classes, retries
        self._used: dict[int, int] = {}

    def take(self, index: int) -> float:
        """Return the retries that an item has left after an error of these classes, and use one of them."""
        used = self._used[index] = self._used.get(index, -1) + 1
        return float("inf") if self.retries < 0 else self.retries - used


def _prepare(
    function: Any, iterables: tuple[Iterable[Any], ...], chunksize: int | None
) -> tuple[Any, Any, list[Iterator[Any]], _Retry]:
    if chunksize is not None:
        chunksize = as_integer("chunksize", chunksize, 1, INT32_MAX)
    if not iterables:
        raise TypeError("map() requires at least one iterable, for example zmesh.map(function, items)")
    runner, plain, retry = remote(_run_chunk), function, _Retry((), 0)
    if isinstance(function, RemoteFunction):
        options, plain, memo = function._options, function.function, function.memo()
        runner = RemoteFunction(_run_chunk, replace(options, retry_exceptions=False, num_returns=1, memo=None))
        if memo is not None:
            plain = memo.for_map()
        if options.retry_exceptions:
            named = options.retry_exceptions
            retry = _Retry((Exception,) if isinstance(named, bool) else tuple(named), options.max_retries)
            if sum(map(bool, internal.node_cpus().values())) < 2:  # there is no other host to try
                plain, retry = _Retrying(plain, retry.classes, retry.retries), _Retry((), 0)
    if not runner._options.name:
        runner = runner.options(name=_name_of(plain))  # logs and errors name the user's function, not `_run_chunk`
    plain = plain if len(iterables) == 1 else _StarCall(plain)
    if retry.classes:
        plain = _Retrying(plain, retry.classes, 0)  # only takes the classes to `_run_chunk`
    return runner, plain, [iter(iterable) for iterable in iterables], retry


class _StarCall:
    """Wraps a function so that it takes its arguments as one tuple."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.__qualname__ = _name_of(function)
        self._function = function

    def __call__(self, item: tuple[Any, ...]) -> Any:
        return self._function(*item)


@overload
def map[R](  # noqa: A001
    function: RemoteFunction[..., R],
    *iterables: Iterable[Any],
    chunksize: int | None = None,
    buffersize: int | None = None,
    progress: bool = False,
) -> Iterator[R]: ...
@overload
def map[R](function: Callable[..., R], *iterables: Iterable[Any], **sizes: "Unpack[MapOptions]") -> Iterator[R]: ...  # noqa: A001
def map(  # noqa: A001  # the name and meaning of the builtin
    function: Any,
    *iterables: Iterable[Any],
    chunksize: int | None = None,
    buffersize: int | None = None,
    progress: bool = False,
) -> Iterator[Any]:
    """Yield `function(item)` for each item, in order, computing the results in workers.

    Nothing is submitted before the first `next`. The input is read as results are consumed, so it may be infinite. If
    the function or the input raises an exception, the results of all earlier items are yielded first. The iterator is
    not thread-safe.

    Args:
        function: A regular or remote function that takes one item from each iterable. The options of a remote function,
            such as `timeout`, apply to a whole chunk of items, except that `retry_exceptions` applies to each item.
        iterables: The inputs. With several, `map` stops at the end of the shortest.
        chunksize: Number of items per task, at least 1. Default: as many as take about 20 ms, up to 10,000.
        buffersize: Maximum number of unfinished tasks, at least 1. Default: 4 per CPU of the mesh, more for a
            distant client, and at least 8.
        progress: Show a progress bar. Requires tqdm.

    Raises:
        TaskError: The function raised an exception. A note on the error identifies the item.
        WorkerDiedError: An item killed its worker. To identify it, the items of its chunk are run again one by one,
            unless `max_retries` is 0.
        ConfigError: `chunksize` or `buffersize` is less than 1, or tqdm is not installed.

    Example:
        >>> list(zmesh.map(abs, [-1, -2, -3]))
        [1, 2, 3]
    """
    results = _results(*_prepare(function, iterables, chunksize), chunksize, buffersize, ordered=True)
    return with_progress(results, iterables, _name_of(function)) if progress else results


@overload
def map_unordered[R](
    function: RemoteFunction[..., R],
    *iterables: Iterable[Any],
    chunksize: int | None = None,
    buffersize: int | None = None,
    progress: bool = False,
) -> Iterator[R]: ...
@overload
def map_unordered[R](
    function: Callable[..., R], *iterables: Iterable[Any], **sizes: "Unpack[MapOptions]"
) -> Iterator[R]: ...
def map_unordered(
    function: Any,
    *iterables: Iterable[Any],
    chunksize: int | None = None,
    buffersize: int | None = None,
    progress: bool = False,
) -> Iterator[Any]:
    """Like `map`, but yield the results of each chunk as soon as it finishes.

    The arguments and errors are those of `map`. An error is still raised only after the results of all earlier items.

    Example:
        >>> sorted(zmesh.map_unordered(abs, [-1, -2, -3]))
        [1, 2, 3]
    """
    results = _results(*_prepare(function, iterables, chunksize), chunksize, buffersize, ordered=False)
    return with_progress(results, iterables, _name_of(function)) if progress else results


def _window(buffersize: int | None) -> int:
    if buffersize is not None:
        buffersize = as_integer("buffersize", buffersize, 1, INT32_MAX)
        return buffersize
    return max(8, int(4 * sum(api.auto_init().backlogs.node_cpus().values())))


def needs_of(options: TaskOptions) -> dict[str, float]:
    """Return the resources that a call with these options reserves, or {} if they tie it to certain hosts."""
    if options.label_selector or not isinstance(options.scheduling_strategy, str | None):
        return {}
    return {name: amount / UNIT for name, amount in shape(options).items()}


class _Chunks:
    """Splits the input into chunks of the current size. An exception from the input is stored in `failure`."""

    def __init__(self, inputs: list[Iterator[Any]], chunksize: int | None, needs: dict[str, float]) -> None:
        self._items = inputs[0] if len(inputs) == 1 else zip(*inputs, strict=False)
        self._needs = needs
        self._length = min((hint for one in inputs if (hint := operator.length_hint(one, -1)) >= 0), default=None)
        self.done = 0  # the number of items that have finished
        self._chunksize = chunksize
        self.is_adaptive = not chunksize
        self.sizer = ChunkSizer()
        self._taken = 0
        self.returned: list[Chunk] = []  # a heap of the items that chunks have left unfinished
        self.failure: Exception | None = None

    def backlogs(self) -> list[Backlog]:
        """Return the items that have not been taken yet."""
        waiting = max(0, (self._length or 0) - self._taken)
        return [Backlog(self._needs, waiting, self.done, has_more=self._length is None, follows_tasks=True)]

    def put_back(self, first: int, items: Sequence[Any]) -> None:
        """Have these items taken again, before all later ones."""
        heapq.heappush(self.returned, (first, items))

    def end_at(self, index: int) -> None:
        """Discard the items from this index on."""
        self._items, self._length = iter(()), 0
        self.returned = sorted(chunk for chunk in self.returned if chunk[0] < index)

    def take(self) -> Chunk:
        """Return the next chunk. It is empty if no item is left."""
        size = self._chunksize or self.sizer.size
        if self.returned:
            first, rest = heapq.heappop(self.returned)
            if len(rest) > size:
                self.put_back(first + size, rest[size:])
            return first, rest[:size]
        items: list[Any] = []
        try:
            items.extend(itertools.islice(self._items, size))  # on an error `items` keeps what came before it
        except Exception as error:
            self.failure, self._items = error, iter(())
        self._taken += len(items)
        if len(items) < size:
            self._length = self._taken
        return self._taken - len(items), items


def _occupied(in_flight: dict[Any, Chunk], returned: list[Chunk]) -> int:
    """Return how many chunks count towards `buffersize`. Finished ones must not hold up earlier items."""
    later = [ref for ref, (first, _) in in_flight.items() if first > returned[0][0]] if returned else []
    if len(later) == len(in_flight):
        return 0  # the earliest item must always be in flight
    finished = api.wait(later, num_returns=len(later), timeout=0, fetch_local=False)[0] if later else []
    return len(in_flight) - len(finished)


class _Calls:
    """The submitted chunks of one map, and the error of the earliest item that has failed."""

    def __init__(self, runner: Any, function_ref: Any, chunks: _Chunks, retry: _Retry) -> None:
        self._runner, self._chunks, self._retry = runner, chunks, retry
        self._call = functools.partial(runner.remote, function_ref, chunks.is_adaptive)
        self.in_flight: dict[Any, Chunk] = {}  # {ref of its results: chunk}, in order
        self.failure: BaseException | None = None

    def fill(self, window: float) -> None:
        """Submit chunks until this many are unfinished."""
        has_returned = bool(self._chunks.returned)
        while _occupied(self.in_flight, self._chunks.returned) < window:
            first, chunk = self._chunks.take()
            if not chunk:
                break
            refs, unpicklable = _submit(self._call, [chunk], first)
            if unpicklable is not None:
                self._fail(first, unpicklable)
            self.in_flight |= refs
        if has_returned:
            self.in_flight = dict(sorted(self.in_flight.items(), key=lambda pair: pair[1][0]))

    def chunk_failed(self, ref: Any, first: int, chunk: Sequence[Any], error: MeshError) -> None:
        """Handle a chunk without results. Most likely, its worker has died."""
        may_repeat = self._runner._options.max_retries and not internal.has_changed_input(ref)
        if isinstance(error, WorkerDiedError) and len(chunk) > 1 and may_repeat:
            self._repeat(first, _singles(chunk))  # to find the item
        else:
            self._fail(first, _add_item_note(error, _describe_items(first, chunk)))

    def item_failed(self, ref: Any, index: int, rest: Sequence[Any], failed: _ItemFailure) -> None:
        """Handle the exception of the first item of `rest`; see `_run_chunk`."""
        from zmesh._runtime.values import task_errors

        raised = task_errors.unpack_error(failed.error)
        if failed.matches and (retries_left := self._retry.take(index)):
            retry_elsewhere(ref, retries_left)
            self._repeat(index, [rest[:1]])
            if len(rest) > 1:
                self._chunks.put_back(index + 1, rest[1:])
        else:
            self._fail(index, _add_item_note(raised, f"item {index:,} of the input: {failed.item}"))

    def _repeat(self, first: int, parts: list[Sequence[Any]]) -> None:
        self.in_flight = _submit(self._call, parts, first)[0] | self.in_flight

    def _fail(self, index: int, error: BaseException) -> None:
        """End the map at an item. The results of earlier ones are still yielded."""
        self.failure = error
        self._chunks.end_at(index)
        self.in_flight = {ref: chunk for ref, chunk in self.in_flight.items() if chunk[0] < index}


def _results(
    runner: Any,
    plain: Any,
    inputs: list[Iterator[Any]],
    retry: _Retry,
    chunksize: int | None,
    buffersize: int | None,
    *,
    ordered: bool,
) -> Iterator[Any]:
    window, session = _window(buffersize), api.auto_init()
    cpus = session.backlogs.node_cpus()
    hides_latency, stretch = buffersize is None and bool(session.information.get("relay")), 1.0
    function_ref = api.put(plain)  # pickled once, not with each chunk
    function_ref._classes = {}  # later chunks get no class updates
    chunks = _Chunks(inputs, chunksize, needs_of(runner._options))
    if buffersize is None:
        session.backlogs.watch(chunks.backlogs)
    calls = _Calls(runner, function_ref, chunks, retry)
    failure: BaseException | None = None
    ref = None
    try:
        while True:
            if session.backlogs.node_cpus() is not cpus and not session.closed:
                cpus, window = session.backlogs.node_cpus(), _window(buffersize)
            calls.fill(window * stretch)
            if not calls.in_flight:
                break
            ref = next(iter(calls.in_flight)) if ordered else api.wait(list(calls.in_flight))[0][0]
            first, chunk = calls.in_flight.pop(ref)
            try:
                seconds, results, failed = api.get(ref)
            except MeshError as error:
                calls.chunk_failed(ref, first, chunk, error)
                continue
            chunks.sizer.record(seconds, len(results))
            if hides_latency:  # keep the chunks of two more round trips in flight
                stretch = 1 + session.core.victim.round_trip_s / max(seconds, CHUNK_S) / 2
            chunks.done += len(results)
            if failed is None and len(results) < len(chunk):
                chunks.put_back(first + len(results), chunk[len(results) :])
            yield from results
            if failed is not None:
                calls.item_failed(ref, first + len(results), chunk[len(results) :], failed)
        failure = calls.failure or chunks.failure
        if failure is not None:
            raise failure
    except KeyboardInterrupt:  # it ends the map, so nothing can read these results
        for unread in filter(None, (ref, *calls.in_flight)):
            api.cancel(unread)
        raise
    except BaseException as error:
        if isinstance(error, USER_FACING_ERRORS) or error is failure:
            shorten(error)
        raise


def _singles(chunk: Sequence[Any]) -> list[Sequence[Any]]:
    return [[item] for item in chunk]


def _describe_items(first: int, chunk: Sequence[Any]) -> str:
    """Describe a chunk's items for an error note."""
    import reprlib

    if len(chunk) == 1:
        return f"item {first:,} of the input: {reprlib.repr(chunk[0])}"
    return f"one of items {first:,} to {first + len(chunk) - 1:,} of the input"


def _submit(
    call: Callable[[Sequence[Any]], Any], parts: list[Sequence[Any]], first: int
) -> tuple[dict[Any, Chunk], Exception | None]:
    """Submit consecutive chunks. If an item cannot be pickled, submit the items before it one by one.

    Returns:
        ({ref: chunk}, the pickling error or None).
    """
    from zmesh._core.records import WAITED

    refs: dict[Any, Chunk] = {}
    while parts:
        part = parts.pop(0)
        try:
            ref = call(part)
        except SerializationError as error:
            if len(part) == 1:
                _add_item_note(error, f"item {first:,} of the input")
                return refs, error
            parts = _singles(part)
            continue
        ref._entry.waiter = WAITED  # no warning about unread results if the caller stops early
        refs[ref] = first, part
        first += len(part)
    return refs, None


def _add_item_note(error: BaseException, where: str) -> BaseException:
    error.add_note(f"zmesh.map: raised for {where} (counted from 0)")
    return error
