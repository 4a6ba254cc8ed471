"""`map` and `map_unordered`: many small calls in few tasks, over an input of any length, in bounded memory."""

import itertools
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar, Unpack, overload

from zmesh import api
from zmesh._tracebacks import SHOWN, shorten
from zmesh.exceptions import MeshError, SerializationError, WorkerDiedError
from zmesh.options.limits import check_whole
from zmesh.progress_bar import shown
from zmesh.remote_function import RemoteFunction, remote

CHUNK_S = 0.02  # time a chunk should take: its overhead is then below 1 %, and the last chunks end at about one time
CHUNK_ITEMS_MAX = 10_000

if TYPE_CHECKING:
    from zmesh.face_types import Sizes

R = TypeVar("R")
Chunk = tuple[int, list[Any]]  # (index of its first item, its items)


def _run_chunk(function: Callable[..., Any], items: list[Any]) -> tuple[float, list[Any], Any]:
    """Call the function for each item, in a worker. Return (seconds it took, results, None).

    If an item raises, the results before it are returned, with (the packed error, the item as text) in place of None.
    """
    from time import perf_counter

    started = perf_counter()
    results: list[Any] = []
    try:
        for item in items:  # not `map`, which would take a StopIteration of the function for the end
            results.append(function(item))  # noqa: PERF401  # on an error `results` keeps what came before it
    except Exception as error:
        import os
        import reprlib

        from zmesh.runtime.values import task_errors

        failed = task_errors.pack_error(error, _name_of(function), os.getpid()), reprlib.repr(items[len(results)])
        return perf_counter() - started, results, failed
    return perf_counter() - started, results, None


def _name_of(function: Callable[..., Any]) -> str:
    return str(getattr(function, "__qualname__", repr(function)))


class _Retrying:
    """Calls a function again for an item that raised one of `classes`, at most `retries` times."""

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


class _Sizer:
    """Decides how many items the next chunk has, from the time the last chunks took."""

    def __init__(self, chunksize: int | None) -> None:
        self._fixed = chunksize
        self._next = 1
        self._item_s: float | None = None

    def size(self) -> int:
        return self._fixed or self._next

    def took(self, seconds: float, items: int) -> None:
        if self._fixed:
            return
        item_s = max(seconds / items, 1e-7)
        # Slower items count at once, faster ones by degrees: too long a chunk delays others, a short one costs little.
        self._item_s = item_s if self._item_s is None else max(item_s, 0.7 * self._item_s + 0.3 * item_s)
        wanted = int(CHUNK_S / self._item_s)
        self._next = max(1, min(wanted, self._next * 4, CHUNK_ITEMS_MAX))


def _prepare(
    function: Any, iterables: tuple[Iterable[Any], ...], chunksize: int | None
) -> tuple[Any, Any, Iterator[Any]]:
    if chunksize is not None:
        check_whole("chunksize", chunksize)
    if not iterables:
        raise TypeError("map() needs at least one iterable, e.g. zmesh.map(function, items)")
    runner, plain = remote(_run_chunk), function
    if isinstance(function, RemoteFunction):
        options, plain, memo = function._options, function.function, function.memo()
        runner = RemoteFunction(_run_chunk, replace(options, retry_exceptions=False, num_returns=1, memo=None))
        if memo is not None:
            plain = memo.of_items()
        if options.retry_exceptions:
            named = options.retry_exceptions
            plain = _Retrying(plain, (Exception,) if isinstance(named, bool) else tuple(named), options.max_retries)
    if not runner._options.name:
        runner = runner.options(name=_name_of(plain))  # logs and errors name the user's function, not `_run_chunk`
    if len(iterables) == 1:
        return runner, plain, iter(iterables[0])
    return runner, _Star(plain), zip(*iterables, strict=False)


class _Star:
    """Calls a function with the members of a tuple as arguments."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.__qualname__ = _name_of(function)
        self._function = function

    def __call__(self, item: tuple[Any, ...]) -> Any:
        return self._function(*item)


@overload
def map(  # noqa: A001
    function: RemoteFunction[..., R],
    *iterables: Iterable[Any],
    chunksize: int | None = None,
    buffersize: int | None = None,
    progress: bool = False,
) -> Iterator[R]: ...
@overload
def map(function: Callable[..., R], *iterables: Iterable[Any], **sizes: "Unpack[Sizes]") -> Iterator[R]: ...  # noqa: A001
def map(  # noqa: A001  # the name and meaning of the builtin
    function: Any,
    *iterables: Iterable[Any],
    chunksize: int | None = None,
    buffersize: int | None = None,
    progress: bool = False,
) -> Iterator[Any]:
    """Yield function(item) for each item, in order, computed in workers.

    Nothing is submitted before the first `next`. The input is read as results are taken, so it may be endless. Use the
    iterator in one thread.

    Args:
        function: takes one item, or one from each iterable. Plain or remote; the options of a remote one apply to each
            chunk of items.
        iterables: the inputs; with several `map` stops at the end of the shortest.
        chunksize: items in one task, from 1 on; by default as many as take about 20 ms.
        buffersize: largest number of unfinished tasks, from 1 on; by default 4 for each CPU of the node, at least 8.
        progress: show a bar of tqdm, which must be installed.

    Raises:
        TaskError: the function raised, after the results of all earlier items were yielded. A note on the error names
            the item.
        WorkerDiedError: the same for an item of which the worker died. To find it, the items of its chunk run once
            more, one by one, unless `max_retries` is 0.
        ConfigError: `chunksize` or `buffersize` is less than 1, or tqdm is not installed.

    Example:
        >>> list(zmesh.map(abs, [-1, -2, -3]))
        [1, 2, 3]
    """
    results = _results(*_prepare(function, iterables, chunksize), _Sizer(chunksize), buffersize, ordered=True)
    return shown(results, iterables, _name_of(function)) if progress else results


@overload
def map_unordered(
    function: RemoteFunction[..., R],
    *iterables: Iterable[Any],
    chunksize: int | None = None,
    buffersize: int | None = None,
    progress: bool = False,
) -> Iterator[R]: ...
@overload
def map_unordered(function: Callable[..., R], *iterables: Iterable[Any], **sizes: "Unpack[Sizes]") -> Iterator[R]: ...
def map_unordered(
    function: Any,
    *iterables: Iterable[Any],
    chunksize: int | None = None,
    buffersize: int | None = None,
    progress: bool = False,
) -> Iterator[Any]:
    """Yield the results of `map` in the order in which the chunks end. Arguments and errors are those of `map`.

    Example:
        >>> sorted(zmesh.map_unordered(abs, [-1, -2, -3]))
        [1, 2, 3]
    """
    results = _results(*_prepare(function, iterables, chunksize), _Sizer(chunksize), buffersize, ordered=False)
    return shown(results, iterables, _name_of(function)) if progress else results


def _window(buffersize: int | None) -> int:
    if buffersize is not None:
        check_whole("buffersize", buffersize)
        return buffersize
    return max(8, int(4 * api.auto_init().total_cpus()))


class _Chunks:
    """Cuts the input into chunks of the size that fits at the time. An error of the input is kept in `failure`."""

    def __init__(self, items: Iterator[Any], sizer: _Sizer) -> None:
        self._items = items
        self._sizer = sizer
        self.taken = 0
        self.failure: Exception | None = None

    def __iter__(self) -> Iterator[list[Any]]:
        return self

    def __next__(self) -> list[Any]:
        chunk: list[Any] = []
        if self.failure is None:
            try:
                chunk.extend(itertools.islice(self._items, self._sizer.size()))  # on an error `chunk` keeps its items
            except Exception as error:
                self.failure = error
        if not chunk:
            raise StopIteration
        self.taken += len(chunk)
        return chunk


def _results(
    runner: Any,
    plain: Any,
    items: Iterator[Any],
    sizer: _Sizer,
    buffersize: int | None,
    *,
    ordered: bool,
) -> Iterator[Any]:
    window = _window(buffersize)
    held = api.put(plain)  # pickled once, not with each chunk
    chunks = _Chunks(items, sizer)
    under_way: dict[Any, Chunk] = {}  # {ref of its results: chunk}, in order
    failure: BaseException | None = None
    try:
        while True:
            if failure is None:
                for chunk in itertools.islice(chunks, max(0, window - len(under_way))):
                    refs, failure = _submit(runner, held, [chunk], chunks.taken - len(chunk))
                    under_way |= refs
                    if failure is not None:
                        break
            if not under_way:
                break
            ref = next(iter(under_way)) if ordered else api.wait(list(under_way))[0][0]
            first, chunk = under_way.pop(ref)
            before = failure
            try:
                seconds, results, failed = api.get(ref)
            except MeshError as error:  # the worker died, most likely
                if isinstance(error, WorkerDiedError) and len(chunk) > 1 and runner._options.max_retries:
                    under_way = _submit(runner, held, _singles(chunk), first)[0] | under_way  # to find the item
                else:
                    failure = _noted(error, _told(first, chunk))
            else:
                sizer.took(seconds, len(chunk))
                yield from results
                if failed is not None:
                    from zmesh.runtime.values import task_errors

                    where = f"item {first + len(results):,} of the input: {failed[1]}"
                    failure = _noted(task_errors.unpack_error(failed[0]), where)
            if failure is not before:  # the results of earlier items are still yielded
                under_way = {ref: place for ref, place in under_way.items() if place[0] < first}
        failure = failure or chunks.failure
        if failure is not None:
            raise failure
    except BaseException as error:
        if isinstance(error, SHOWN) or error is failure:
            shorten(error)
        raise


def _singles(chunk: list[Any]) -> list[list[Any]]:
    return [[item] for item in chunk]


def _told(first: int, chunk: list[Any]) -> str:
    """Return which items these are, for an error."""
    import reprlib

    if len(chunk) == 1:
        return f"item {first:,} of the input: {reprlib.repr(chunk[0])}"
    return f"one of items {first:,} to {first + len(chunk) - 1:,} of the input"


def _submit(runner: Any, held: Any, parts: list[list[Any]], first: int) -> tuple[dict[Any, Chunk], Exception | None]:
    """Submit chunks that follow each other, or if an item cannot be pickled, those before it, one by one.

    Returns:
        ({ref: chunk}, the error or None).
    """
    from zmesh.core.records import WAITED

    refs: dict[Any, Chunk] = {}
    while parts:
        part = parts.pop(0)
        try:
            ref = runner.remote(held, part)
        except SerializationError as error:
            if len(part) == 1:
                _noted(error, f"item {first:,} of the input")
                return refs, error
            parts = _singles(part)
            continue
        ref._entry.waiter = WAITED  # no warning about unread results if the caller stops early
        refs[ref] = first, part
        first += len(part)
    return refs, None


def _noted(error: BaseException, where: str) -> BaseException:
    error.add_note(f"zmesh.map: raised for {where} (counted from 0)")
    return error
