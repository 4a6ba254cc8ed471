"""`@serve.batch`: dynamic request batching.

Calls that arrive while a batch runs form the next batch, so batches grow with the load and a single call never waits.
"""

import asyncio
import contextvars
import functools
import inspect
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, overload

from zmesh._base.validation import check_integer
from zmesh.serve import context
from zmesh.serve._routing import event_loop
from zmesh.serve.config import check_seconds
from zmesh.serve.exceptions import RayServeException

if TYPE_CHECKING:
    from zmesh.serve._types import BatchDecorator, Batched

# A partial batch starts after this many event loop iterations without a new call. A client's next request needs three:
# one to send the previous response, one to read the request and one to run it. Without this delay, 64 clients formed
# five small batches.
IDLE_ITERATIONS = 3


class PerInstance:
    """A decorated function or method that has separate state for each instance of its class.

    Args:
        function: The decorated function.
        factory: Creates the state, a callable, from the function. A method is bound first.
    """

    def __init__(self, function: Callable[..., Any], factory: Callable[[Callable[..., Any]], Any]) -> None:
        self._function = function
        self._factory = factory
        self._name = f"_serve_{getattr(function, '__name__', 'function')}"
        functools.update_wrapper(self, function)

    def __get__(self, instance: Any, owner: Any = None) -> Any:
        if instance is None:
            return self
        key = f"{self._name}_{id(self)}"  # the name alone would clash with an override or a wrapper
        state = instance.__dict__.get(key)
        if state is None:
            state = instance.__dict__[key] = self._factory(self._function.__get__(instance, owner))
        return state

    @functools.cached_property
    def _alone(self) -> Any:
        """The state of a plain function, which has no instance to store it in."""
        return self._factory(self._function)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call a function that is not a method, or a method through its class, as in `Base.method(self, value)`."""
        name = getattr(self._function, "__name__", "")
        if args and any(vars(cls).get(name) is self for cls in type(args[0]).__mro__):
            return self.__get__(args[0])(*args[1:], **kwargs)
        return self._alone(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # our own attributes are missing during unpickling
            raise AttributeError(name)
        return getattr(self._alone, name)

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in self.__dict__.items() if name != "_alone"}


class _Call(NamedTuple):
    """A call that is waiting for its batch.

    Attributes:
        result: A future, or a queue if the function is a generator.
        queued_at: The event loop's time when the call was made.
        batch_key: The model ID and the parameters that were passed. Only calls with equal keys share a batch.
        caller: The caller's context, which holds the requested model ID.
    """

    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    result: Any
    queued_at: float
    batch_key: tuple[Any, ...]
    caller: contextvars.Context


class Batcher:
    """Collects the calls of one function into batches. Each call returns its own element of the batch's result.

    Everything except `__call__` runs in the event loop of the first call.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        size_max: int,
        wait_s: float,
        concurrency: int,
        size_of: Callable[..., int] | None,
    ) -> None:
        self._function = function
        self._size_max = size_max
        self._wait_s = wait_s
        self._concurrency = concurrency
        self._size_of = size_of
        self._streams = inspect.isasyncgenfunction(function)
        self._is_async = self._streams or inspect.iscoroutinefunction(function)
        self._waiting: deque[_Call] = deque()
        self._running = 0
        self._timer: asyncio.Handle | None = None  # the scheduled call of `_start_batches`
        self._quiet = 0  # loop iterations since a call arrived or a batch finished
        self._last_size = 0  # number of calls in the previous batch
        self._tasks: set[asyncio.Task[None]] = set()

    def set_max_batch_size(self, size: int) -> None:
        """Set the maximum number of calls in a batch, at least 1."""
        _check_options(size, self._wait_s, self._concurrency)
        self._size_max = size

    def set_batch_wait_timeout_s(self, seconds: float) -> None:
        """Set how many seconds a partial batch waits for more calls."""
        _check_options(self._size_max, seconds, self._concurrency)
        self._wait_s = seconds

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Return an awaitable of the result. A synchronous function called from a thread returns the result itself."""
        if self._streams:
            return self._stream(args, kwargs)
        call = self._call(args, kwargs)
        if self._is_async or event_loop.in_event_loop():
            return call
        return event_loop.run(call)

    async def _call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        result = asyncio.get_running_loop().create_future()
        self._enqueue(args, kwargs, result)
        return await result

    async def _stream(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> AsyncIterator[Any]:
        # Each entry is (True, item), (False, None) at the end of the stream, or (False, exception).
        results: asyncio.Queue[tuple[bool, Any]] = asyncio.Queue()
        self._enqueue(args, kwargs, results)
        while True:
            has_item, item = await results.get()
            if has_item:
                yield item
            elif item is None:
                return
            else:
                raise item

    def _enqueue(self, args: tuple[Any, ...], kwargs: dict[str, Any], result: Any) -> None:
        loop = asyncio.get_running_loop()
        batch_key = (context.request.get().model_id, len(args), *sorted(kwargs))
        self._waiting.append(_Call(args, kwargs, result, loop.time(), batch_key, contextvars.copy_context()))
        self._schedule_batches()

    def _schedule_batches(self) -> None:
        """Try to start a batch in the next loop iteration, so that it includes all calls made in this iteration."""
        self._quiet = 0
        if isinstance(self._timer, asyncio.TimerHandle):  # the partial batch may be full now
            self._timer.cancel()
            self._timer = None
        if self._timer is None and self._waiting and self._running < self._concurrency:
            self._timer = asyncio.get_running_loop().call_soon(self._start_batches)

    def _start_batches(self) -> None:
        """Start batches while calls are waiting and the concurrency limit allows it."""
        self._timer = None
        loop = asyncio.get_running_loop()
        while self._waiting and self._running < self._concurrency:
            batch, is_full = self._next_batch()
            if not batch:
                continue
            if not is_full and self._quiet < IDLE_ITERATIONS and max(len(batch), self._last_size) > 1:
                self._quiet += 1
                self._timer = loop.call_soon(self._start_batches)
                return
            remaining_s = batch[0].queued_at + self._wait_s - loop.time()
            if not is_full and remaining_s > 0:
                self._timer = loop.call_later(remaining_s, self._start_batches)
                return
            taken = {call.result for call in batch}
            self._waiting = deque(call for call in self._waiting if call.result not in taken)
            self._running += 1
            self._last_size = len(batch)
            task = loop.create_task(self._run_batch(batch), context=batch[0].caller)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def _next_batch(self) -> tuple[list[_Call], bool]:
        """Return the calls of the next batch, and whether it is full."""
        self._waiting = deque(waiting for waiting in self._waiting if self._streams or not waiting.result.done())
        batch: list[_Call] = []
        for candidate in self._waiting:
            if batch and candidate.batch_key != batch[0].batch_key:
                continue
            size = len(batch) + 1
            if self._size_of is not None:
                try:
                    size = self._size_of([[*call.args, *call.kwargs.values()][0] for call in (*batch, candidate)])
                except Exception as error:
                    self._waiting = deque(call for call in self._waiting if call is not candidate)
                    _fail(candidate.result, error)
                    continue
            if batch and size > self._size_max:
                return batch, True
            batch.append(candidate)
            if size >= self._size_max:
                return batch, True
        return batch, False

    async def _run_batch(self, batch: list[_Call]) -> None:
        args = [list(column) for column in zip(*(call.args for call in batch), strict=True)]
        kwargs = {name: [call.kwargs[name] for call in batch] for name in batch[0].kwargs}
        results = [call.result for call in batch]
        try:
            if self._streams:
                await self._distribute(self._function(*args, **kwargs), results)
                return
            if self._is_async:
                values = await self._function(*args, **kwargs)
            else:
                values = await event_loop.in_background_thread(self._function, *args, **kwargs)
            self._check_length(values, len(batch))
            for result, value in zip(results, values, strict=True):
                if result.done():
                    continue
                if isinstance(value, Exception):
                    result.set_exception(value)
                else:
                    result.set_result(value)
        except Exception as error:
            for result in results:
                _fail(result, error)
        except BaseException as error:  # such as the CancelledError of a task that the function has awaited
            for result in results:
                _fail(result, RayServeException(f"@serve.batch: the batch was interrupted by {error!r}"))
            raise
        finally:
            self._running -= 1
            self._schedule_batches()

    async def _distribute(
        self, generator: AsyncIterator[Any], results: list["asyncio.Queue[tuple[bool, Any]]"]
    ) -> None:
        """Pass each element of the lists that a batched generator yields to its caller's queue."""
        ended = [False] * len(results)
        async for values in generator:
            self._check_length(values, len(results))
            for index, value in enumerate(values):
                if ended[index]:
                    continue
                ended[index] = value is StopIteration or isinstance(value, StopIteration | StopAsyncIteration)
                results[index].put_nowait((not ended[index], None if ended[index] else value))
        for index, result in enumerate(results):
            if not ended[index]:
                result.put_nowait((False, None))

    def _check_length(self, values: Any, expected: int) -> None:
        name = getattr(self._function, "__qualname__", "the function")
        if not hasattr(values, "__len__"):
            raise RayServeException(f"@serve.batch: {name} must return a list; got {type(values).__name__}")
        if len(values) != expected:
            raise RayServeException(
                f"@serve.batch: {name} must return one result per call; got {len(values)} results for {expected} calls"
            )


def _fail(result: Any, error: Exception) -> None:
    if isinstance(result, asyncio.Queue):
        result.put_nowait((False, error))
    elif not result.done():
        result.set_exception(error)


class _Factory:
    """Creates the Batcher of a function."""

    def __init__(self, size_max: int, wait_s: float, concurrency: int, size_of: Callable[..., int] | None) -> None:
        _check_options(size_max, wait_s, concurrency)
        self.size_max = size_max
        self._rest = (wait_s, concurrency, size_of)

    def __call__(self, function: Callable[..., Any]) -> Batcher:
        return Batcher(function, self.size_max, *self._rest)


def _check_options(size: Any, wait_s: Any, concurrency: Any) -> None:
    check_integer("max_batch_size", size)
    check_integer("max_concurrent_batches", concurrency)
    check_seconds("batch_wait_timeout_s", wait_s)


@overload
def batch[T](
    function: Callable[..., Awaitable[Sequence[T]]],
    *,
    max_batch_size: int = ...,
    batch_wait_timeout_s: float = ...,
    max_concurrent_batches: int = ...,
    batch_size_fn: Callable[[list[Any]], int] | None = ...,
) -> "Batched[Coroutine[Any, Any, T]]": ...
@overload
def batch(
    function: Callable[..., object],
    *,
    max_batch_size: int = ...,
    batch_wait_timeout_s: float = ...,
    max_concurrent_batches: int = ...,
    batch_size_fn: Callable[[list[Any]], int] | None = ...,
) -> "Batched[Any]": ...
@overload
def batch(
    function: None = None,
    *,
    max_batch_size: int = ...,
    batch_wait_timeout_s: float = ...,
    max_concurrent_batches: int = ...,
    batch_size_fn: Callable[[list[Any]], int] | None = ...,
) -> "BatchDecorator": ...
def batch(
    function: Callable[..., Any] | None = None,
    *,
    max_batch_size: int = 10,
    batch_wait_timeout_s: float = 0.0,
    max_concurrent_batches: int = 1,
    batch_size_fn: Callable[[list[Any]], int] | None = None,
) -> Any:
    """Decorate a function or method so that concurrent calls are executed as one batch.

    Each caller passes single values. The function receives a list for each parameter, and must return a list with one
    result per call. A result that is an exception is raised in its caller, unless it was yielded.

    Calls that arrive while a batch runs form the next batch, so a single call does not wait unless
    `batch_wait_timeout_s` is set. All calls in a batch request the same model (see `multiplexed`) and pass the same
    parameters.

    Args:
        function: A coroutine function, a regular function (which runs in a thread), or an async generator that yields
            one list per step.
        max_batch_size: Maximum number of calls in a batch.
        batch_wait_timeout_s: Seconds that a partial batch waits for more calls.
        max_concurrent_batches: Maximum number of batches that run at the same time.
        batch_size_fn: Computes the size of a batch from the list of the calls' first arguments. By default, the size is
            the number of calls.

    Raises:
        ConfigError: An option is invalid.

    Example:
        >>> class Doubler:
        ...     @serve.batch(max_batch_size=8)
        ...     async def double(self, numbers):
        ...         return [2 * number for number in numbers]
        >>> asyncio.run(Doubler().double(4))
        8
    """
    factory = _Factory(max_batch_size, batch_wait_timeout_s, max_concurrent_batches, batch_size_fn)
    return PerInstance(function, factory) if function is not None else lambda decorated: PerInstance(decorated, factory)


def batch_size_of(target: Any) -> int:
    """Return the largest `max_batch_size` among the methods of a class, or 0 if none is batched."""
    factories = [
        getattr(member, "_factory", None) for owner in getattr(target, "__mro__", ()) for member in vars(owner).values()
    ]
    return max((factory.size_max for factory in factories if isinstance(factory, _Factory)), default=0)
