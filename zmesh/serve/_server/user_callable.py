"""Wraps the user's class, function or ASGI app in a replica, and calls it for handle calls and HTTP requests."""

import asyncio
import functools
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

from zmesh._base.functions import signature_of
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.exceptions import ConfigError
from zmesh.serve._routing import event_loop
from zmesh.serve._server.asgi_app import build_ingress_app, pass_on_serve_errors, wrap_router
from zmesh.serve._server.response_encoding import (
    TEXT,
    encode_body,
)
from zmesh.serve._server.route_annotations import check_annotations
from zmesh.serve.deployment import INGRESS, is_asgi

_END = object()


class UserCallable:
    """An instance of the user's class, or the user's function or ASGI app. Use it only from the event loop.

    Args:
        target: The deployed class, function or ASGI app.
        args, kwargs: Arguments for the constructor of a class.
        inline: It runs in the calling program, without HTTP. The program's ASGI app is left unchanged.

    Attributes:
        asgi: The ASGI app that handles HTTP. If None, `__call__` receives the request.
        init: The coroutine of an `async def __init__`, to be awaited before the first request.
    """

    def __init__(self, target: Any, args: tuple[Any, ...], kwargs: dict[str, Any], *, inline: bool = False) -> None:
        self.asgi: Any = None
        self._methods: dict[str, tuple[Callable[..., Any], bool]] = {}  # {name: (method, whether it is `async def`)}
        self._takes_request: bool | None = None  # whether `__call__` has a parameter; None until the first request
        self.init: Coroutine[Any, Any, None] | None = None
        if inspect.isclass(target):
            if inspect.iscoroutinefunction(target.__init__):
                self.object = target.__new__(target)
                self.init = target.__init__(self.object, *args, **kwargs)
            else:
                self.object = target(*args, **kwargs)
            ingress = getattr(target, INGRESS, None)
            if ingress is not None:
                self.asgi = build_ingress_app(ingress, self.object, bind=not inline)
        else:
            if args or kwargs:
                raise ConfigError(
                    ".bind() takes no arguments for a function deployment; use a class with a constructor"
                )
            self.object = target
            self.asgi = target if is_asgi(target) else None
        if self.asgi is not None and not inline:
            self.asgi = wrap_router(self.asgi)
            check_annotations(self.asgi)
            pass_on_serve_errors(self.asgi)

    def function(self, method: str) -> tuple[Callable[..., Any], bool]:
        """Return a method of the object, and whether it is async.

        Raises:
            AttributeError: There is no such method. The message lists the existing ones.
        """
        cached = self._methods.get(method)
        if cached is not None:
            return cached
        function: Any = self.object if method == "__call__" else getattr(self.object, method, None)
        if not callable(function):
            kind = getattr(self.object, "__name__", type(self.object).__name__)
            names = ", ".join(
                name for name in dir(self.object) if not name.startswith("_") and callable(getattr(self.object, name))
            )
            raise AttributeError(f"deployment {kind} has no method {method!r}; its methods: {names or 'none'}")
        self._methods[method] = function, _is_async(function)
        return self._methods[method]

    async def call(self, method: str, args: Any, kwargs: Any) -> Any:
        """Call a method: an async one in the event loop, a synchronous one in a thread."""
        function, is_async = self.function(method)
        if is_async:
            return await function(*args, **kwargs)
        value = await event_loop.in_method_thread(function, *args, **kwargs)
        return await value if inspect.isawaitable(value) and not isinstance(value, ObjectRef) else value

    async def stream(self, method: str, args: Any, kwargs: Any) -> AsyncIterator[Any]:
        """Call a generator method and yield its items. A synchronous generator runs in a thread.

        Raises:
            TypeError: The method's result is not iterable.
        """
        function, _ = self.function(method)
        items = function(*args, **kwargs)
        if inspect.isawaitable(items):
            items = await items
        if not (hasattr(items, "__aiter__") or hasattr(items, "__iter__")):
            raise TypeError(
                f"{method}() returned {type(items).__name__}, which is not iterable; call it without stream=True"
            )
        async for item in iterate(items):
            yield item

    async def handle_http(self, scope: Any, receive: Any, send: Any) -> None:
        """Handle an HTTP request with the object's `__call__`. This is an ASGI app."""
        if scope["type"] != "http":
            raise ConfigError("this deployment does not support WebSockets; use @serve.ingress(app) with an ASGI app")
        request_class, response_class = _starlette_classes()
        function, is_async = self.function("__call__")
        if self._takes_request is None:
            self._takes_request = _takes_an_argument(function)
        request = request_class(scope, receive, send)
        args = (request,) if self._takes_request else ()
        if not is_async and args:
            await request.body()  # read the body in the event loop, because the handler runs in a thread
        value = await (function(*args) if is_async else self.call("__call__", args, {}))
        if isinstance(value, response_class):
            await value(scope, receive, send)
        elif hasattr(value, "__anext__") or hasattr(value, "__next__"):
            await _send_stream(iterate(value), send)
        else:
            body, content_type = encode_body(value)
            headers = [(b"content-length", b"%d" % len(body))]
            if content_type:
                headers.append((b"content-type", content_type))
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            await send({"type": "http.response.body", "body": body})


@functools.cache
def _starlette_classes() -> tuple[Any, Any]:
    """Return Starlette's Request and Response classes. They are imported late, because handles do not need them."""
    from starlette.requests import Request
    from starlette.responses import Response

    return Request, Response


def _is_async(function: Any) -> bool:
    routine = function if inspect.isroutine(function) else getattr(function, "__call__", function)  # noqa: B004
    return inspect.iscoroutinefunction(routine)


def _takes_an_argument(function: Any) -> bool:
    try:
        return bool(signature_of(function).parameters)
    except TypeError, ValueError:
        return True


async def iterate(items: Any) -> AsyncIterator[Any]:
    """Yield the items of any iterable, and close it when the consumer stops. A synchronous one runs in a thread."""
    if hasattr(items, "__aiter__"):
        try:
            async for item in items:
                yield item
        finally:
            if hasattr(items, "aclose"):
                await items.aclose()
        return
    iterator = iter(items)
    try:
        while (item := await event_loop.in_method_thread(next, iterator, _END)) is not _END:
            yield item
    finally:
        if hasattr(iterator, "close"):
            iterator.close()


async def _send_stream(items: AsyncIterator[Any], send: Any) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", TEXT)]})
    async for item in items:
        body, _ = encode_body(item)
        await send({"type": "http.response.body", "body": body, "more_body": True})
    await send({"type": "http.response.body", "body": b""})


async def wait_forever() -> None:
    """Never return. An actor call that awaits this fails when the actor exits, which notifies its caller."""
    await asyncio.Event().wait()
