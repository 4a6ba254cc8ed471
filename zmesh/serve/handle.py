"""Handles: `handle.remote()` sends a request to a deployment, from any process of the mesh."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator
from dataclasses import dataclass, fields, replace
from typing import Any

import zmesh.serve.context as context
import zmesh.serve.home as home
import zmesh.serve.local as local
import zmesh.serve.router as router
from zmesh import api
from zmesh.exceptions import ConfigError
from zmesh.object_ref import ObjectRef
from zmesh.serve.context import RequestContext
from zmesh.serve.exceptions import RequestCancelledError
from zmesh.serve.router import Request, Targets

__all__ = ["DeploymentHandle", "DeploymentResponse", "DeploymentResponseGenerator"]

_NEEDLESS = (  # options of Ray's that are accepted: they say how values travel, which needs no choice here
    *("_by_reference", "_prefer_local_routing", "request_serialization", "response_serialization"),
)


@dataclass(slots=True, frozen=True)
class HandleOptions:
    """What a request asks for; see DeploymentHandle.options."""

    method_name: str = "__call__"
    stream: bool = False
    multiplexed_model_id: str = ""
    session_id: str = ""
    hedge: bool = False

    def __post_init__(self) -> None:
        if self.hedge and self.stream:
            raise ConfigError("a stream cannot be hedged: give hedge=True or stream=True, not both")


class DeploymentHandle:
    """Sends requests to the replicas of a deployment. Any thread; it can be pickled.

    Args:
        deployment_name, app_name: what runs.
        options: see `options`.
        host: ID of a node on which the application is served, for processes of hosts where it is not.

    Example:
        >>> @serve.deployment
        ... class Adder:
        ...     def add(self, a, b):
        ...         return a + b
        >>> handle = serve.run(Adder.bind(), route_prefix=None)
        >>> handle.add.remote(1, 2).result()
        3
    """

    def __init__(
        self, deployment_name: str, app_name: str, options: HandleOptions | None = None, host: str = ""
    ) -> None:
        self.deployment_name = deployment_name
        self.app_name = app_name
        self._options = options or HandleOptions()
        self._host = host
        # Requests with the same text go to the same replica.
        self._sticky = self._options.multiplexed_model_id or self._options.session_id
        self._known: Targets | None = None

    def options(self, **given: Any) -> "DeploymentHandle":
        """Return a handle with other options.

        Args:
            given: `method_name`; `stream=True` for a method that yields; `multiplexed_model_id`, see
                `serve.multiplexed`; `session_id`: requests with the same text go to the same replica;
                `hedge=True`: a request whose answer is late goes to a second replica, too, if the deployment has
                `idempotent=True`.

        Raises:
            ConfigError: there is no such option, or a stream is to be hedged.
        """
        given = {name: value for name, value in given.items() if name not in _NEEDLESS}
        known = [one.name for one in fields(HandleOptions)]
        for name in given:
            if name not in known:
                raise ConfigError(f"a handle has no option {name!r}; there are: {', '.join(known)}")
        return DeploymentHandle(self.deployment_name, self.app_name, replace(self._options, **given), self._host)

    def __getattr__(self, name: str) -> "DeploymentHandle":
        if name.startswith("__"):
            raise AttributeError(name)
        made = self.__dict__[name] = self.options(method_name=name)
        return made

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Refuse: a request is sent by `remote`."""
        name = self._options.method_name
        raise TypeError(f"write handle{'' if name == '__call__' else f'.{name}'}.remote(...), which sends a request")

    def remote(self, *args: Any, **kwargs: Any) -> Any:
        """Send a request and return at once.

        A DeploymentResponse or ref among the arguments arrives as its value; nobody has to wait for it.

        Returns:
            A DeploymentResponse; with `stream=True` a DeploymentResponseGenerator.
        """
        options = self._options
        about = context.request.get()
        if not about.request_id or about.model_id != options.multiplexed_model_id:
            request_id = about.request_id or f"{random.getrandbits(128):032x}"
            about = RequestContext(request_id, options.multiplexed_model_id, about.repeatable)
        here = local.find(self.app_name, self.deployment_name)
        if options.stream:
            if here is not None:
                return DeploymentResponseGenerator(here.stream(options.method_name, args, kwargs, about))
            return DeploymentResponseGenerator(self._stream(args, kwargs, about))
        if here is not None:
            return DeploymentResponse(here.call(options.method_name, args, kwargs, about))
        has_values = DeploymentResponse not in map(type, (*args, *kwargs.values()))
        if self._known is not None and has_values and not options.hedge:
            ask = self._asking(args, kwargs, about)
            sent = self._known.call_nowait(ask, self._sticky, again=about.repeatable or None)
            if sent is not None:
                return DeploymentResponse(sent)
        return DeploymentResponse(self._call(args, kwargs, about))

    async def _targets(self) -> Targets:
        """Return the replicas, which the handle remembers while the deployment is there."""
        known = self._known
        if known is None or known.gone or known.loop is not asyncio.get_running_loop():
            known = self._known = await (await router.router(self._host)).targets(self.app_name, self.deployment_name)
        return known

    async def _call(self, args: Any, kwargs: Any, about: RequestContext) -> Any:
        args, kwargs = await values_of(args, kwargs)
        targets = await self._targets()
        ask = self._asking(args, kwargs, about)
        if self._options.hedge:
            return await targets.hedged(ask, self._sticky, self._options.method_name)
        return await targets.call(ask, self._sticky, again=about.repeatable or None)

    def _asking(self, args: Any, kwargs: Any, about: RequestContext) -> router.Ask:
        """Return what makes the call of a replica."""
        method = self._options.method_name
        return lambda target: target.call.remote(method, *about, *args, **kwargs)

    async def _stream(self, args: Any, kwargs: Any, about: RequestContext) -> AsyncIterator[Any]:
        args, kwargs = await values_of(args, kwargs)
        targets = await self._targets()

        def ask(target: router.Target) -> Any:
            call = target.actor.stream.options(generator_backpressure=router.STREAM_AHEAD)
            return call.remote(self._options.method_name, *about, *args, **kwargs)

        async for item in targets.stream(ask, self._sticky, again=about.repeatable or None):
            yield item

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        host = self._host or router.this_host()
        return DeploymentHandle, (self.deployment_name, self.app_name, self._options, host)

    def __repr__(self) -> str:
        return f"DeploymentHandle({self.app_name}/{self.deployment_name})"


async def values_of(args: Any, kwargs: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return arguments with the values of the responses among them."""

    async def value_of(one: Any) -> Any:  # others may need a response, too, when this request is cancelled
        return await asyncio.shield(one._value()) if isinstance(one, DeploymentResponse) else one

    return tuple([await value_of(one) for one in args]), {name: await value_of(one) for name, one in kwargs.items()}


class DeploymentResponse:
    """The answer to a request: `await` it in an event loop, or call `result()` elsewhere. Any thread."""

    def __init__(self, steps: Coroutine[Any, Any, Any] | Request) -> None:
        self._task: Any
        if isinstance(steps, Request):
            self._loop, self._task = steps.get_loop(), steps
            return
        self._loop = home.loop()
        if asyncio._get_running_loop() is self._loop:
            self._task = self._loop.create_task(steps)
            self._task.add_done_callback(_see)
        else:
            self._task = asyncio.run_coroutine_threadsafe(steps, self._loop)

    def result(self, timeout_s: float | None = None, **others: Any) -> Any:
        """Wait for the value and return it. Not in an event loop, which would stand still, but in `__init__`.

        Raises:
            TimeoutError: it took longer; the request goes on.
            RequestCancelledError: it was cancelled.
            Exception: what the user's code raised.
        """
        timeout_s = others.pop("_timeout_s", timeout_s)
        if home.would_stop_a_loop():
            raise RuntimeError("result() would stop the event loop: write `await response` instead")
        task = self._task
        if isinstance(task, asyncio.Future):
            task = asyncio.run_coroutine_threadsafe(self._value(), self._loop)
        try:
            return task.result(timeout_s)
        except BaseException as error:
            if isinstance(error, TimeoutError) and not task.done():
                raise TimeoutError(f"no answer came within {timeout_s} s; the request goes on") from None
            raise _told(error) from error.__cause__

    async def _to_object_ref(self) -> ObjectRef[Any]:
        """Return a ref of the value, for tasks and actors. Unlike Ray's, it waits for the value."""
        return api.put(await self)

    def _to_object_ref_sync(self, _timeout_s: float | None = None) -> ObjectRef[Any]:
        """The same outside an event loop."""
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
            if task.cancelled() and not _is_cancelled():
                raise _told(error) from None
            raise

    def cancel(self) -> None:
        """Cancel the request. An `async def` method is interrupted, a plain one goes on, and its result is dropped."""
        if isinstance(self._task, asyncio.Future):
            self._loop.call_soon_threadsafe(self._task.cancel)
        else:
            self._task.cancel()

    def cancelled(self) -> bool:
        """Return whether the request was cancelled."""
        return bool(self._task.cancelled())

    def __reduce__(self) -> Any:
        raise TypeError("a DeploymentResponse cannot be pickled: pass it as an argument of its own, or its value")

    __getstate__ = __reduce__  # so that an error does not blame a part of it


def _is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and bool(task.cancelling())


def _see(task: "asyncio.Task[Any]") -> None:
    """Look at the error of a request, so that asyncio does not complain of one that nobody waits for."""
    if not task.cancelled():
        task.exception()


def _told(error: BaseException) -> BaseException:
    return RequestCancelledError("the request was cancelled") if router.cancelled(error) else error


class DeploymentResponseGenerator:
    """The answers to a request, one after the other: `for` or, in an event loop, `async for`."""

    def __init__(self, items: AsyncIterator[Any]) -> None:
        self._items = items
        self._loop = home.loop()
        self._is_cancelled = False

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        try:
            return home.run(self._next())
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
        """Cancel the request: the generator of the replica is closed."""
        self._is_cancelled = True
        asyncio.run_coroutine_threadsafe(self._close(), self._loop)

    def cancelled(self) -> bool:
        """Return whether the request was cancelled."""
        return self._is_cancelled

    async def _close(self) -> None:
        await self._items.aclose()  # type: ignore[attr-defined]  # an async generator
