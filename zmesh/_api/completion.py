"""`as_completed`: iterates over object references as they become ready, with `for` or `async for`."""

from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Any

from zmesh._api.objects import as_ref_list, entries_of
from zmesh._base.tracebacks import shortened
from zmesh._options.limits import check_seconds
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.exceptions import GetTimeoutError


class Completed[T]:
    """The iterator that `as_completed` returns. It supports both `for` and `async for`."""

    def __init__(self, refs: "Iterable[ObjectRef[T]]", timeout: float | None) -> None:
        self._arguments: tuple[Any, float | None] = refs, timeout  # until the first `next`
        self._iterator: Iterator[ObjectRef[T]] | None = None

    def __iter__(self) -> "Iterator[ObjectRef[T]]":
        return self

    @shortened
    def __next__(self) -> "ObjectRef[T]":
        if self._iterator is None:
            self._iterator, self._arguments = _iterate(*self._arguments), ((), None)
        return next(self._iterator)

    def __aiter__(self) -> "AsyncIterator[ObjectRef[T]]":
        arguments, self._arguments = self._arguments, ((), None)
        return _iterate_async(*arguments)


def as_completed[T](refs: "Iterable[ObjectRef[T]]", timeout: float | None = None) -> "Completed[T]":
    """Yield ObjectRefs in the order in which they get a value or an error.

    The cost is linear in the number of refs. The iterator supports both `for` and `async for`, and is not thread-safe.

    Args:
        refs: A list of ObjectRefs.
        timeout: Maximum number of seconds to wait for all refs, counted from the first `next`. None waits indefinitely.

    Raises:
        GetTimeoutError: Not all refs were ready in time. The tasks keep running.

    Example:
        >>> [zmesh.get(ref) for ref in zmesh.as_completed([zmesh.put(1)])]
        [1]
    """
    return Completed(refs, timeout)


async def _iterate_async(refs: Any, timeout: float | None) -> "AsyncIterator[ObjectRef[Any]]":
    """Implement `as_completed` for an asyncio event loop, without blocking a thread."""
    import asyncio

    check_seconds(timeout)
    refs = as_ref_list(refs, "as_completed()")
    entries_of(refs, "as_completed()")
    loop, ready = asyncio.get_running_loop(), asyncio.Queue[Any]()
    deadline = None if timeout is None else loop.time() + timeout

    def subscribe(ref: Any) -> None:
        future = asyncio.wrap_future(ref._session.futures.of(ref, read=False))
        future.add_done_callback(lambda _: ready.put_nowait(ref))

    for pending_ref in refs:
        subscribe(pending_ref)
    count = len(refs)
    pending_ref = refs = None  # do not keep a ref alive after it has been yielded
    for left in range(count, 0, -1):
        try:
            ready_ref = await asyncio.wait_for(ready.get(), None if deadline is None else deadline - loop.time())
        except TimeoutError:
            message = f"{left} of {count} refs were not ready after {timeout:g} s. Their tasks keep running"
            raise GetTimeoutError(message) from None
        yield ready_ref
        del ready_ref


def _iterate(refs: Any, timeout: float | None) -> "Iterator[ObjectRef[Any]]":
    check_seconds(timeout)
    refs = as_ref_list(refs, "as_completed()")
    if not refs:
        return
    by_entry: dict[int, list[Any]] = {}
    for ref, entry in zip(refs, entries_of(refs, "as_completed()"), strict=True):
        by_entry.setdefault(id(entry), []).append(ref)
    session = refs[0]._session
    entries = [same[0]._entry for same in by_entry.values()]
    del refs, ref
    for entry in session.completed(entries, timeout):
        yield from by_entry.pop(id(entry))
