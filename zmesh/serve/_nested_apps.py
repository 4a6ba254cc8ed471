"""Finds the Starlette and FastAPI apps and routers inside an ASGI app: mounted, included, or behind middleware."""

import gc
import inspect
import sys
import types
from collections.abc import Iterator
from typing import Any

WRAPPER_DEPTH_MAX = 4  # references followed from a wrapper to its app; attributes named `app` do not count


def app_classes() -> tuple[type, ...]:
    """Return the base classes of apps and routers. The result is empty if Starlette has not been imported."""
    names = {"starlette.applications": "Starlette", "starlette.routing": "Router"}
    return tuple(getattr(sys.modules[module], name) for module, name in names.items() if module in sys.modules)


def is_router(app: Any) -> bool:
    """Return whether one of the `nested_apps` is a router rather than an application."""
    return not hasattr(app, "user_middleware")


def nested_apps(app: Any) -> list[Any]:
    """Return each app and router once, outermost first. An app's own router is listed too."""
    classes = app_classes()
    apps = list(_wrapped_by(app, classes)) if classes else []
    for outer in apps:
        for inner in _children(outer):
            apps += [new for new in _wrapped_by(inner, classes) if not any(new is old for old in apps)]
    return apps


def _children(app: Any) -> Iterator[Any]:
    if not is_router(app):
        yield app.router
        yield from app.user_middleware
        return
    for route in app.routes:
        if hasattr(route, "original_router"):  # included by FastAPI 0.137 or later
            yield route.original_router
        elif not hasattr(route, "dependant") and not inspect.isroutine(getattr(route, "endpoint", None)):
            yield getattr(route, "app", None)


def _wrapped_by(wrapper: Any, classes: tuple[type, ...]) -> Iterator[Any]:
    """Yield the apps and routers that a wrapper of any type refers to, or the wrapper itself if it is one."""
    queue, seen = [(wrapper, 0)], {id(wrapper)}
    for value, depth in queue:
        if issubclass(type(value), classes):
            yield value
        elif depth < WRAPPER_DEPTH_MAX and not issubclass(type(value), type | types.ModuleType):
            app_attribute = [(inspect.getattr_static(value, "app", None), depth)]
            for inner, inner_depth in app_attribute + [(referent, depth + 1) for referent in _referents(value)]:
                if id(inner) not in seen and gc.is_tracked(inner):
                    seen.add(id(inner))
                    queue.append((inner, inner_depth))


def _referents(value: Any) -> list[Any]:
    if type(value) is types.FunctionType:
        used = [value.__globals__.get(name) for name in value.__code__.co_names]
        return [*used, *gc.get_referents(*value.__closure__ or ()), value.__defaults__, value.__kwdefaults__]
    return [*gc.get_referents(value), inspect.getattr_static(type(value), "__call__", None)]
