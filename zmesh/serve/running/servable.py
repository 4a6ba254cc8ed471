"""The user's object in a replica: how its methods run, and what their values are as HTTP answers."""

import asyncio
import functools
import inspect
import json
import os
import sys
import types
from collections import UserList, deque
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Set, ValuesView
from enum import Enum
from typing import Any

import zmesh.serve.home as home
from zmesh.exceptions import ConfigError
from zmesh.object_ref import ObjectRef
from zmesh.serve.deployment import INGRESS, is_asgi
from zmesh.serve.exceptions import RayServeException

TEXT = b"text/plain; charset=utf-8"
JSON = b"application/json"
_END = object()


class Servable:
    """An instance of the user's class, or the user's function or ASGI app. Event loop only.

    Args:
        target: what is deployed.
        args, kwargs: for the constructor of a class.
        inline: it runs in the program, without HTTP. The program's ASGI app is left unchanged.

    Attributes:
        asgi: the ASGI app that answers HTTP, or None: then `__call__` gets a request.
        init: what to await before the first request: an `async def __init__`.
    """

    def __init__(self, target: Any, args: tuple[Any, ...], kwargs: dict[str, Any], *, inline: bool = False) -> None:
        self.asgi: Any = None
        self._methods: dict[str, tuple[Callable[..., Any], bool]] = {}  # {name: (method, whether it is `async def`)}
        self._takes_request: bool | None = None  # `__call__` has a parameter
        self.init: Coroutine[Any, Any, None] | None = None
        if inspect.isclass(target):
            if inspect.iscoroutinefunction(target.__init__):
                self.object = target.__new__(target)
                self.init = target.__init__(self.object, *args, **kwargs)
            else:
                self.object = target(*args, **kwargs)
            ingress = getattr(target, INGRESS, None)
            if ingress is not None:
                self.asgi = _app_of(ingress, self.object, bind=not inline)
        else:
            if args or kwargs:
                raise ConfigError("a function takes no arguments in .bind(): it gets requests")
            self.object = target
            self.asgi = target if is_asgi(target) else None

    def function(self, method: str) -> tuple[Callable[..., Any], bool]:
        """Return (a method of the object, whether it is `async def`).

        Raises:
            AttributeError: there is none of that name; the text lists those that are.
        """
        known = self._methods.get(method)
        if known is not None:
            return known
        found: Any = self.object if method == "__call__" else getattr(self.object, method, None)
        if not callable(found):
            kind = type(self.object).__name__
            names = ", ".join(
                name for name in dir(self.object) if not name.startswith("_") and callable(getattr(self.object, name))
            )
            raise AttributeError(f"deployment {kind} has no method {method!r}; it has: {names or 'none'}")
        self._methods[method] = found, _is_async(found)
        return self._methods[method]

    async def call(self, method: str, args: Any, kwargs: Any) -> Any:
        """Call a method: an `async def` one here, a plain one in a thread."""
        function, is_async = self.function(method)
        if is_async:
            return await function(*args, **kwargs)
        value = await home.in_thread(function, *args, **kwargs)
        return await value if inspect.isawaitable(value) and not isinstance(value, ObjectRef) else value

    async def stream(self, method: str, args: Any, kwargs: Any) -> AsyncIterator[Any]:
        """Call a method that yields. A plain generator runs in a thread.

        Raises:
            TypeError: it returned what has no items.
        """
        function, _ = self.function(method)
        items = function(*args, **kwargs)
        if inspect.isawaitable(items):
            items = await items
        if not (hasattr(items, "__aiter__") or hasattr(items, "__iter__")):
            raise TypeError(
                f"{method}() returns type {type(items).__name__}, and does not yield: call it without stream=True"
            )
        async for item in each(items):
            yield item

    async def answer(self, scope: Any, receive: Any, send: Any) -> None:
        """Answer an HTTP request by `__call__`: ASGI."""
        if scope["type"] != "http":
            raise ConfigError("this deployment has no websockets: use @serve.ingress(app) with an ASGI app")
        request_class, response_class = _classes()
        function, is_async = self.function("__call__")
        if self._takes_request is None:
            self._takes_request = _takes_an_argument(function)
        request = request_class(scope, receive, send)
        args = (request,) if self._takes_request else ()
        if not is_async and args:
            await request.body()  # so that a plain function can have it: `request.json()` is a coroutine all the same
        value = await (function(*args) if is_async else self.call("__call__", args, {}))
        if isinstance(value, response_class):
            await value(scope, receive, send)
        elif hasattr(value, "__anext__") or hasattr(value, "__next__"):
            await _send_stream(each(value), send)
        else:
            body, kind = body_of(value)
            headers = [(b"content-length", b"%d" % len(body))]
            if kind:
                headers.append((b"content-type", kind))
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            await send({"type": "http.response.body", "body": body})


class Lifespan:
    """The lifespan of an ASGI app: the app hears when its replica begins and ends. Event loop only.

    Source: the specification of ASGI, "Lifespan Protocol", version 2.0.

    Args:
        app: the ASGI app.

    Attributes:
        state: what the app puts there is in the scope of each request.
    """

    def __init__(self, app: Any) -> None:
        self.state: dict[str, Any] = {}
        self._events: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        self._answers: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        self._task = asyncio.get_running_loop().create_task(self._run(app))

    async def _run(self, app: Any) -> None:
        scope = {"type": "lifespan", "asgi": {"version": "3.0", "spec_version": "2.0"}, "state": self.state}
        answer = {"type": "lifespan.none"}
        try:
            await app(scope, self._events.get, self._answers.put)
        except (Exception, asyncio.CancelledError) as error:
            if self._events.empty():  # else the app has no lifespan, and has refused the scope
                answer = {"type": "lifespan.failed", "message": f"{type(error).__name__}: {error}"}
        self._answers.put_nowait(answer)

    async def tell(self, event: str) -> None:
        """Tell the app of its "startup" or "shutdown", and wait until it has done what belongs to that.

        Raises:
            RayServeException: that failed.
        """
        if self._task.done():
            return
        self._events.put_nowait({"type": f"lifespan.{event}"})
        answer = await self._answers.get()
        if answer["type"].endswith("failed"):
            raise RayServeException(f"the {event} of the ASGI app failed: {answer.get('message', '')}")


@functools.cache
def _classes() -> tuple[Any, Any]:
    """Return starlette's classes of requests and answers: an extra, which handles alone do not need."""
    from starlette.requests import Request
    from starlette.responses import Response

    return Request, Response


def _is_async(function: Any) -> bool:
    found = function if inspect.isroutine(function) else getattr(function, "__call__", function)  # noqa: B004
    return inspect.iscoroutinefunction(found)


def _takes_an_argument(function: Any) -> bool:
    try:
        return bool(inspect.signature(function).parameters)
    except (TypeError, ValueError):
        return True


async def each(items: Any) -> AsyncIterator[Any]:
    """Yield the items of any generator. A plain one runs in a thread. It is closed when the reader stops."""
    if hasattr(items, "__aiter__"):
        try:
            async for item in items:
                yield item
        finally:
            if hasattr(items, "aclose"):
                await items.aclose()
        return
    steps = iter(items)
    try:
        while (item := await home.in_thread(next, steps, _END)) is not _END:
            yield item
    finally:
        if hasattr(steps, "close"):
            steps.close()


async def _send_stream(items: AsyncIterator[Any], send: Any) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", TEXT)]})
    async for item in items:
        await send({"type": "http.response.body", "body": body_of(item)[0], "more_body": True})
    await send({"type": "http.response.body", "body": b""})


def body_of(value: Any) -> tuple[bytes, bytes]:
    """Return the bytes of an answer and their type: text as it is, None as nothing, all else as JSON.

    Raises:
        TypeError: the value cannot be written as JSON.
    """
    if value is None:
        return b"", b""
    if isinstance(value, bytes):
        return value, TEXT
    if isinstance(value, str):
        return value.encode(), TEXT
    try:
        return _json_of(value), JSON
    except TypeError:
        return _json_of(_with_plain_keys(value)), JSON


def _json_of(value: Any) -> bytes:
    """Return a value as JSON, with null for NaN and infinity, which JSON lacks."""
    try:
        return _ENCODER.encode(value).encode()
    except ValueError:
        finite = json.loads(json.dumps(value, default=_plain), parse_constant=lambda _: None)
        return _ENCODER.encode(finite).encode()


def _with_plain_keys(value: Any) -> Any:
    """Return nested dicts and lists with what `_plain` makes of keys that JSON does not take, as those of numpy."""
    if isinstance(value, list | tuple):
        return [*map(_with_plain_keys, value)]
    if not isinstance(value, dict):
        return value
    keys = [key if isinstance(key, str | int | float | None) else _plain(key) for key in value]
    return dict(zip(keys, map(_with_plain_keys, value.values()), strict=True))


def _plain(value: Any) -> Any:
    """Return what JSON can write for a value: a list for an array, a dict for a model, a text for a date."""
    if hasattr(value, "model_dump"):
        return value.model_dump(mode="json", by_alias=True)  # as FastAPI does
    if _is_a(value, "pandas", "DataFrame") or _is_a(value, "pandas", "Series"):
        return _with_plain_keys(value.to_dict("records") if value.ndim == 2 else value.to_dict())
    for name in ("tolist", "_asdict", "isoformat", "decode"):
        method = getattr(value, name, None)
        if method is not None:
            return method()
    if hasattr(value, "__dataclass_fields__"):
        return {name: getattr(value, name) for name in value.__dataclass_fields__}
    if isinstance(value, Mapping):
        return _with_plain_keys(dict(value))
    if isinstance(value, Set | tuple | deque | range | UserList | ValuesView):
        return list(value)
    if isinstance(value, Enum):
        return value.value
    if _is_a(value, "decimal", "Decimal"):
        return float(value)
    if isinstance(value, os.PathLike) or _is_a(value, "uuid", "UUID"):
        return str(value)
    if getattr(value, "__dict__", None) and not (callable(value) or inspect.ismodule(value)):
        return vars(value)
    raise TypeError(
        f"a deployment returned type {type(value).__name__}, which JSON does not have: return a dict or a list"
    )


def _is_a(value: Any, module: str, name: str) -> bool:
    """Return whether a value is of a class, without importing its module: then there is no such value."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


_ENCODER = json.JSONEncoder(default=_plain, separators=(",", ":"), allow_nan=False)


def _app_of(ingress: Any, instance: Any, *, bind: bool) -> Any:
    """Return the ASGI app of a class. With `bind`, its methods that are routes of the app are bound to the instance."""
    app = ingress
    if isinstance(ingress, str):  # the name of a method
        app = getattr(instance, ingress)()
    elif not is_asgi(ingress):
        app = ingress()
    routes = getattr(getattr(app, "router", None), "routes", None)
    if routes is not None and bind:
        _bind(app, routes, instance)
    return app


def _bind(app: Any, routes: list[Any], instance: Any) -> None:
    """Replace the routes that are methods of the class, or of its bases, by such that call those of the instance.

    Routes that are methods of other classes, which share the app, are removed.
    """
    owners = tuple(f"{one.__qualname__}." for one in type(instance).__mro__[:-1])
    routes[:] = [route for route in routes if not _is_foreign_method(getattr(route, "endpoint", None), owners)]
    for place, route in enumerate(routes):
        included = getattr(route, "original_router", None)  # by FastAPI 0.137 and later
        if included is not None:
            _bind(app, included.routes, instance)
        if not getattr(getattr(route, "endpoint", None), "__qualname__", "").startswith(owners):
            continue
        from fastapi import APIRouter

        alone = APIRouter()
        route.endpoint = types.MethodType(route.endpoint, instance)
        alone.routes.append(route)
        app.include_router(alone)  # reads the parameters of the method anew, without `self`
        routes[place] = app.router.routes.pop()


def _is_foreign_method(endpoint: Any, owners: tuple[str, ...]) -> bool:
    if not inspect.isfunction(endpoint) or endpoint.__qualname__.startswith(owners):
        return False
    scope = endpoint.__qualname__.rpartition(".")[0]
    in_class = bool(scope) and not scope.endswith("<locals>")
    first = next(iter(inspect.signature(endpoint).parameters.values()), None)
    # Libraries of class-based views give `self` a default, by which FastAPI makes the instance.
    return in_class and first is not None and first.name == "self" and first.default is first.empty


async def forever() -> None:
    """Wait until the process ends: a call of this tells its caller of the death."""
    await asyncio.Event().wait()
