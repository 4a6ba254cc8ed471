"""Prepares the user's ASGI app: builds it, binds its routes to the deployment, and runs its lifespan."""

import asyncio
import functools
import inspect
import sys
import types
from typing import Any

from zmesh._base.functions import signature_of
from zmesh.serve._nested_apps import is_router, nested_apps
from zmesh.serve.deployment import is_asgi
from zmesh.serve.exceptions import BackPressureError, DeploymentUnavailableError, RayServeException


class Lifespan:
    """Sends an ASGI app the startup and shutdown events of its replica. Use it only from the event loop.

    Source: the ASGI specification, "Lifespan Protocol", version 2.0.

    Args:
        app: The ASGI app.

    Attributes:
        state: The app's lifespan state, which is copied into the scope of each request.
    """

    def __init__(self, app: Any) -> None:
        self.state: dict[str, Any] = {}
        self._events: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        self._replies: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        self._task = asyncio.get_running_loop().create_task(self._run(app))

    async def _run(self, app: Any) -> None:
        scope = {"type": "lifespan", "asgi": {"version": "3.0", "spec_version": "2.0"}, "state": self.state}
        reply = {"type": "lifespan.none"}
        try:
            await app(scope, self._events.get, self._replies.put)
        except (Exception, asyncio.CancelledError) as error:
            if self._events.empty():  # otherwise the app rejected the scope: it has no lifespan
                reply = {"type": "lifespan.failed", "message": f"{type(error).__name__}: {error}"}
        self._replies.put_nowait(reply)

    async def send_event(self, event: str) -> None:
        """Send the event "startup" or "shutdown", and wait until the app has handled it.

        Raises:
            RayServeException: The app's handler failed.
        """
        if self._task.done():
            return
        self._events.put_nowait({"type": f"lifespan.{event}"})
        reply = await self._replies.get()
        if reply["type"].endswith("failed"):
            raise RayServeException(f"the {event} of the ASGI app failed: {reply.get('message', '')}")


def build_ingress_app(ingress: Any, instance: Any, *, bind: bool) -> Any:
    """Return the ASGI app of a class. With `bind`, its methods that are routes of the app are bound to the instance."""
    app = ingress
    if isinstance(ingress, str):  # the name of a method
        app = getattr(instance, ingress)()
    elif not is_asgi(ingress):
        app = ingress()
    if bind:
        for nested in nested_apps(app):
            if is_router(nested):
                _bind_routes(nested.routes, instance, getattr(nested, "dependency_overrides_provider", None))
    return app


def wrap_router(app: Any) -> Any:
    """Return a FastAPI app for an APIRouter, whose routes do not work without one, and any other app unchanged."""
    fastapi = sys.modules.get("fastapi")
    if fastapi is None or not isinstance(app, fastapi.APIRouter):
        return app
    wrapper = fastapi.FastAPI(openapi_url=None, redirect_slashes=app.redirect_slashes)
    wrapper.router = app
    return wrapper


def pass_on_serve_errors(app: Any) -> None:
    """Keep Starlette from responding with 500 to the errors for which the server has a better response."""
    for nested in nested_apps(app):
        if not is_router(nested):
            handlers = nested.exception_handlers
            key = next((key for key in reversed(handlers) if key in (500, Exception)), Exception)
            handlers[key] = functools.partial(_handle_error, handlers.get(key))


async def _handle_error(handler: Any, request: Any, error: Exception) -> Any:
    """Call the app's own handler of last resort, if any. Raising the error again leaves the response to the server."""
    from starlette.responses import PlainTextResponse

    if handler is None:
        response = PlainTextResponse("Internal Server Error", 500)
    elif inspect.iscoroutinefunction(handler):
        response = await handler(request, error)
    else:
        response = await asyncio.to_thread(handler, request, error)
        response = await response if inspect.isawaitable(response) else response
    if isinstance(error, BackPressureError | DeploymentUnavailableError) and response.status_code == 500:
        raise error
    return response


def _bind_routes(routes: list[Any], instance: Any, provider: Any) -> None:
    """Bind the routes that are methods of the instance's class, or of its bases, to the instance.

    Routes that are methods of other classes that share the app are removed.

    Args:
        provider: The app whose `dependency_overrides` apply to the routes.
    """
    owners = tuple(f"{cls.__qualname__}." for cls in type(instance).__mro__[:-1])
    routes[:] = [route for route in routes if not _is_foreign_method(getattr(route, "endpoint", None), owners)]
    for index, route in enumerate(routes):
        if not _needs_instance(getattr(route, "endpoint", None), owners, type(instance)):
            continue
        from fastapi import APIRouter

        # The route already has its router's dependencies. Including it through empty routers adds none a second time.
        inner, outer = APIRouter(), APIRouter(dependency_overrides_provider=provider)
        route.endpoint = types.MethodType(route.endpoint, instance)
        inner.routes.append(route)
        outer.include_router(inner)  # inspects the signature again, now without `self`
        routes[index] = outer.routes.pop()


def _needs_instance(endpoint: Any, owners: tuple[str, ...], cls: type) -> bool:
    """Return whether an endpoint is an unbound method. It may be bound already if its router is included twice."""
    if inspect.ismethod(endpoint) or not getattr(endpoint, "__qualname__", "").startswith(owners):
        return False
    scope, _, name = endpoint.__qualname__.rpartition(".")
    if scope.endswith("<locals>"):  # defined inside a method
        return next(iter(signature_of(endpoint).parameters), None) == "self"
    return not isinstance(inspect.getattr_static(cls, name, None), staticmethod)


def _is_foreign_method(endpoint: Any, owners: tuple[str, ...]) -> bool:
    if not inspect.isfunction(endpoint) or endpoint.__qualname__.startswith(owners):
        return False
    scope = endpoint.__qualname__.rpartition(".")[0]
    in_class = bool(scope) and not scope.endswith("<locals>")
    first = next(iter(signature_of(endpoint).parameters.values()), None)
    # Libraries for class-based views give `self` a default, from which FastAPI creates the instance. Keep those routes.
    return in_class and first is not None and first.name == "self" and first.default is first.empty
