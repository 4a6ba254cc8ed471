"""Deployment handles, which send requests to a deployment from any process of the mesh, and their responses."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator
from dataclasses import dataclass, fields, replace
from types import GenericAlias
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Self, Unpack, overload

from zmesh._api import functions as api
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.exceptions import ConfigError, SerializationError
from zmesh.serve import context
from zmesh.serve._routing import event_loop, inline, router
from zmesh.serve._routing.replica_pool import (
    STREAM_BACKPRESSURE,
    PendingRequest,
    ReplicaPool,
    RunningReplica,
    SendRequest,
    is_cancellation,
)
from zmesh.serve._system_actors import this_host
from zmesh.serve.context import RequestContext
from zmesh.serve.exceptions import RequestCancelledError

if TYPE_CHECKING:
    from zmesh.serve._types import HandleKeywords

__all__ = ["DeploymentHandle", "DeploymentResponse", "DeploymentResponseGenerator"]

_IGNORED = (  # Ray options that are accepted and ignored
    "_by_reference",
    "_prefer_local_routing",
    "request_serialization",
    "response_serialization",
)


@dataclass(slots=True, frozen=True)
class HandleOptions:
    """The options of a handle; see `DeploymentHandle.options`."""

    method_name: str = "__call__"
    stream: bool = False
    multiplexed_model_id: str = ""
    session_id: str = ""
    hedge: bool = False

    def __post_init__(self) -> None:
        if self.hedge and self.stream:
            raise ConfigError("a stream cannot be hedged; set either hedge=True or stream=True")


class DeploymentHandle:
    """Sends requests to the replicas of a deployment. Thread-safe and picklable.

    Get one from `serve.run`, `serve.get_app_handle` or `serve.get_deployment_handle`. `handle.remote()` calls the
    deployment's `__call__`, and `handle.name.remote()` calls its method `name`.

    Args:
        deployment_name: Name of the deployment.
        app_name: Name of its application.
        options: See `options`.
        host: ID of a node that serves the application, for callers on hosts that do not.

    Example:
        >>> @serve.deployment
        ... class Adder:
        ...     def add(self, a, b):
        ...         return a + b
        >>> handle = serve.run(Adder.bind(), route_prefix=None)
        >>> handle.add.remote(1, 2).result()
        3
    """

    __class_getitem__: Any = classmethod(GenericAlias)  # Ray programs subscript it in annotations

    def __init__(
        self, deployment_name: str, app_name: str, options: HandleOptions | None = None, host: str = ""
    ) -> None:
        self.deployment_name = deployment_name
        self.app_name = app_name
        self._options = options or HandleOptions()
        self._host = host
        # The affinity key: requests with the same non-empty key go to the same replica.
        self._sticky = self._options.multiplexed_model_id or self._options.session_id
        self._cached_pool: ReplicaPool | None = None

    @overload
    def options(self, *, stream: Literal[True], **given: "Unpack[HandleKeywords]") -> "StreamingHandle": ...
    @overload
    def options(self, *, stream: bool, **given: "Unpack[HandleKeywords]") -> "DeploymentHandle": ...
    @overload
    def options(self, **given: "Unpack[HandleKeywords]") -> Self: ...
    def options(self, **given: Any) -> "DeploymentHandle":
        """Return a copy of this handle with some options changed.

        Hedging reduces tail latency. A request that takes longer than 95% of the last 1,000 requests to its method is
        also sent to a second replica with a free slot, and the slower call is cancelled. At most one request in 20 is
        hedged, and none of a process's first 20.

        Args:
            method_name: The method to call. Defaults to `__call__`.
            stream: The method is a generator, and `remote` returns a DeploymentResponseGenerator.
            multiplexed_model_id: The model to request; see `serve.multiplexed`.
            session_id: Requests with the same session ID go to the same replica.
            hedge: Also send a slow request to a second replica. The deployment must have `idempotent=True`.

        Raises:
            ConfigError: An option is unknown, or both `hedge` and `stream` are set.
        """
        given = {name: value for name, value in given.items() if name not in _IGNORED}
        valid_names = [option.name for option in fields(HandleOptions)]
        for name in given:
            if name not in valid_names:
                raise ConfigError(f"a handle has no option {name!r}; valid options: {', '.join(valid_names)}")
        return DeploymentHandle(self.deployment_name, self.app_name, replace(self._options, **given), self._host)

    def __getattr__(self, name: str) -> Self:
        if name.startswith("__"):
            raise AttributeError(name)
        method_handle = self.__dict__[name] = self.options(method_name=name)
        return method_handle

    def __call__(self, *args: object, **kwargs: object) -> NoReturn:
        """Raise TypeError, because requests are sent with `remote`."""
        name = self._options.method_name
        method = "" if name == "__call__" else f".{name}"
        raise TypeError(f"a handle cannot be called directly; use handle{method}.remote(...)")

    def remote(self, *args: Any, **kwargs: Any) -> "DeploymentResponse":
        """Send a request without waiting for its result.

        An argument that is a DeploymentResponse or an ObjectRef is replaced with its value before the method runs, so
        the caller does not have to wait for it.

        Returns:
            A DeploymentResponse, or a DeploymentResponseGenerator if the handle has `stream=True`.
        """
        options = self._options
        request_context = context.request.get()
        if not request_context.request_id or request_context.model_id != options.multiplexed_model_id:
            request_id = request_context.request_id or os.urandom(16).hex()
            request_context = RequestContext(request_id, options.multiplexed_model_id, request_context.repeatable)
        inline_replica = inline.find(self.app_name, self.deployment_name)
        if options.stream:
            if inline_replica is not None:
                items = _stream_inline(inline_replica, options.method_name, args, kwargs, request_context)
            else:
                items = self._stream(*_snapshot(args, kwargs), request_context)
            return DeploymentResponseGenerator(items)  # type: ignore[return-value]  # see StreamingHandle
        if inline_replica is not None:
            return DeploymentResponse(_call_inline(inline_replica, options.method_name, args, kwargs, request_context))
        is_resolved = DeploymentResponse not in map(type, (*args, *kwargs.values()))
        if self._cached_pool is not None and is_resolved and not options.hedge:
            send = self._sender(args, kwargs, request_context)
            pending = self._cached_pool.call_nowait(send, self._sticky, idempotent=request_context.repeatable or None)
            if pending is not None:
                return DeploymentResponse(pending)
        return DeploymentResponse(self._call(*_snapshot(args, kwargs), request_context))

    async def _pool(self) -> ReplicaPool:
        """Return the replica pool, which the handle caches while the deployment exists."""
        pool = self._cached_pool
        if pool is None or pool.unavailable_reason or pool.loop is not asyncio.get_running_loop():
            pool = self._cached_pool = await (await router.get_router(self._host)).pool(
                self.app_name, self.deployment_name
            )
        return pool

    async def _call(self, args: Any, kwargs: Any, request_context: RequestContext) -> Any:
        args, kwargs = await resolve_arguments(args, kwargs)
        pool = await self._pool()
        send = self._sender(args, kwargs, request_context)
        if self._options.hedge:
            return await pool.hedged(send, self._sticky, self._options.method_name)
        return await pool.call(send, self._sticky, idempotent=request_context.repeatable or None)

    def _sender(self, args: Any, kwargs: Any, request_context: RequestContext) -> SendRequest:
        """Return a function that sends this request to a given replica."""
        method = self._options.method_name
        return lambda replica: replica.method(method).remote(method, *request_context, *args, **kwargs)

    async def _stream(self, args: Any, kwargs: Any, request_context: RequestContext) -> AsyncIterator[Any]:
        args, kwargs = await resolve_arguments(args, kwargs)
        pool = await self._pool()

        def send(replica: RunningReplica) -> Any:
            name = replica.task_name(self._options.method_name)
            call = replica.actor.stream.options(generator_backpressure=STREAM_BACKPRESSURE, name=name)
            return call.remote(self._options.method_name, *request_context, *args, **kwargs)

        async for item in pool.stream(send, self._sticky, idempotent=request_context.repeatable or None):
            yield item

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        host = self._host or this_host()
        return DeploymentHandle, (self.deployment_name, self.app_name, self._options, host)

    def __repr__(self) -> str:
        return f"DeploymentHandle({self.app_name}/{self.deployment_name})"


if TYPE_CHECKING:

    class StreamingHandle(DeploymentHandle):
        """How type checkers see a handle with `stream=True`. At run time it is a DeploymentHandle."""

        def remote(self, *args: Any, **kwargs: Any) -> "DeploymentResponseGenerator":  # type: ignore[override]
            """Send a request, and return an iterator over its results."""
            raise NotImplementedError


def _snapshot(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Store the mutable arguments of a request that is sent later, because the caller may change them meanwhile."""

    def stored(value: Any) -> Any:
        if value is None or isinstance(value, str | bytes | int | float | ObjectRef | DeploymentResponse):
            return value
        try:
            return api.put(value)
        except SerializationError:
            return value  # sending it fails again, and the response then raises the error

    return [stored(arg) for arg in args], {name: stored(arg) for name, arg in kwargs.items()}


def _call_inline(
    replica: inline.InlineReplica, method: str, args: Any, kwargs: Any, request_context: RequestContext
) -> Coroutine[Any, Any, Any]:
    """Return a coroutine of a method's result. A synchronous method runs now, in this thread."""
    function, is_async = replica.function(method)
    if is_async or event_loop.in_event_loop():
        return _call_inline_later(replica, method, args, kwargs, request_context)
    args = [arg.result() if isinstance(arg, DeploymentResponse) else arg for arg in args]
    kwargs = {name: arg.result() if isinstance(arg, DeploymentResponse) else arg for name, arg in kwargs.items()}
    token = context.request.set(request_context)
    try:
        return _completed(function(*args, **kwargs), None)
    except Exception as error:
        return _completed(None, error)
    finally:
        context.request.reset(token)


async def _call_inline_later(
    replica: inline.InlineReplica, method: str, args: Any, kwargs: Any, request_context: RequestContext
) -> Any:
    args, kwargs = await resolve_arguments(args, kwargs)
    context.request.set(request_context)
    return await replica.call(method, args, kwargs)


async def _stream_inline(
    replica: inline.InlineReplica, method: str, args: Any, kwargs: Any, request_context: RequestContext
) -> AsyncIterator[Any]:
    args, kwargs = await resolve_arguments(args, kwargs)
    context.request.set(request_context)
    async for item in replica.stream(method, args, kwargs):
        yield item


async def _completed(value: Any, error: Exception | None) -> Any:
    if error is not None:
        raise error
    return value


async def resolve_arguments(args: Any, kwargs: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments with each DeploymentResponse replaced by its value."""

    async def value_of(arg: Any) -> Any:
        # The response is shielded, because others may still need it if this request is cancelled.
        return await asyncio.shield(arg._value()) if isinstance(arg, DeploymentResponse) else arg

    return tuple([await value_of(arg) for arg in args]), {name: await value_of(arg) for name, arg in kwargs.items()}


class DeploymentResponse:
    """The future result of a request. Await it in an event loop, or call `result()` elsewhere. Thread-safe."""

    __class_getitem__: Any = classmethod(GenericAlias)  # Ray programs subscript it in annotations

    def __init__(self, steps: Coroutine[Any, Any, Any] | PendingRequest) -> None:
        self._task: Any
        if isinstance(steps, PendingRequest):
            self._loop, self._task = steps.get_loop(), steps
            return
        self._loop = event_loop.loop()
        if asyncio._get_running_loop() is self._loop:
            self._task = self._loop.create_task(steps)
            self._task.add_done_callback(_retrieve_exception)
        else:
            self._task = asyncio.run_coroutine_threadsafe(steps, self._loop)

    def result(self, timeout_s: float | None = None, **others: Any) -> Any:
        """Block until the request has finished, and return its result.

        In an event loop, use `await` instead. The exception is the synchronous `__init__` of a deployment.

        Args:
            timeout_s: Maximum number of seconds to wait. None waits indefinitely.

        Raises:
            TimeoutError: The timeout expired. The request keeps running.
            RequestCancelledError: The request was cancelled.
            RuntimeError: The call would block an event loop.
            Exception: Whatever the deployment's method raised.
        """
        timeout_s = others.pop("_timeout_s", timeout_s)
        if event_loop.would_block_loop():
            raise RuntimeError("result() would block the event loop; use `await response` instead")
        task = self._task
        if isinstance(task, asyncio.Future):
            task = asyncio.run_coroutine_threadsafe(self._value(), self._loop)
        try:
            return task.result(timeout_s)
        except BaseException as error:
            if isinstance(error, TimeoutError) and not task.done():
                raise TimeoutError(f"no response within {timeout_s} s; the request is still running") from None
            raise _public_error(error) from error.__cause__

    async def _to_object_ref(self) -> ObjectRef[Any]:
        """Return an ObjectRef of the result, for tasks and actors. Unlike in Ray, this waits for the result."""
        return api.put(await self)

    def _to_object_ref_sync(self, _timeout_s: float | None = None) -> ObjectRef[Any]:
        """Like `_to_object_ref`, for callers outside an event loop."""
        return api.put(self.result(_timeout_s))

    async def _value(self) -> Any:
        return await self

    def __await__(self) -> Generator[Any, None, Any]:
        task = self._task
        if not isinstance(task, asyncio.Future):
            task = asyncio.wrap_future(task)
        elif asyncio._get_running_loop() is not self._loop:
            task = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._value(), self._loop))
        try:
            return (yield from task.__await__())
        except asyncio.CancelledError as error:
            if task.cancelled() and not _is_current_task_cancelling():
                raise _public_error(error) from None
            raise

    def cancel(self) -> None:
        """Cancel the request. An async method is interrupted; a synchronous one finishes, and its result is dropped."""
        if isinstance(self._task, asyncio.Future):
            self._loop.call_soon_threadsafe(self._task.cancel)
        else:
            self._task.cancel()

    def cancelled(self) -> bool:
        """Return whether the request was cancelled."""
        return bool(self._task.cancelled())

    def __reduce__(self) -> Any:
        raise TypeError("a DeploymentResponse cannot be pickled; pass it as a top-level argument, or pass its result")

    __getstate__ = __reduce__  # so that a serialization error names the response, not one of its attributes


def _is_current_task_cancelling() -> bool:
    task = asyncio.current_task()
    return task is not None and bool(task.cancelling())


def _retrieve_exception(task: "asyncio.Task[Any]") -> None:
    """Retrieve the exception of a request, so that asyncio does not log it if nobody awaits the response."""
    if not task.cancelled():
        task.exception()


def _public_error(error: BaseException) -> BaseException:
    return RequestCancelledError("the request was cancelled") if is_cancellation(error) else error


class DeploymentResponseGenerator:
    """The results of a streaming request. Iterate with `for`, or with `async for` in an event loop."""

    __class_getitem__: Any = classmethod(GenericAlias)  # Ray programs subscript it in annotations

    def __init__(self, items: AsyncIterator[Any]) -> None:
        self._items = items
        self._loop = event_loop.loop()
        self._is_cancelled = False

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        try:
            return event_loop.run(self._next())
        except StopAsyncIteration:
            raise StopIteration from None

    def __aiter__(self) -> AsyncIterator[Any]:
        return self

    async def __anext__(self) -> Any:
        if asyncio.get_running_loop() is self._loop:
            return await self._next()
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._next(), self._loop))

    async def _next(self) -> Any:
        if self._is_cancelled:
            raise RequestCancelledError("the request was cancelled")
        return await anext(self._items)

    def cancel(self) -> None:
        """Cancel the request and close the generator in the replica."""
        self._is_cancelled = True
        asyncio.run_coroutine_threadsafe(self._close(), self._loop)

    def cancelled(self) -> bool:
        """Return whether the request was cancelled."""
        return self._is_cancelled

    async def _close(self) -> None:
        await self._items.aclose()  # type: ignore[attr-defined]  # an async generator
