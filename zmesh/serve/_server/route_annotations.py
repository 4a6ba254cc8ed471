"""Rejects a FastAPI app in which an annotation that may declare a dependency cannot be evaluated.

FastAPI evaluates a string annotation in the globals of its function. If a name is missing, it silently treats the
parameter as a query parameter, so a route with `user: Annotated[str, Depends(auth)]` runs without `auth`. A name is
missing in a replica if it is local to a factory function, or if its value could not be pickled.
"""

import inspect
import sys
from collections.abc import Iterator
from typing import Any, ForwardRef

from zmesh.exceptions import ConfigError


def check_annotations(app: Any) -> None:
    """Check the routes of an ASGI app and of the apps inside it. Only those of FastAPI are affected.

    Raises:
        ConfigError: FastAPI could not evaluate the annotation of a parameter that may be a dependency.
    """
    if "fastapi" in sys.modules:
        for dependant in _dependants_of(app, {}):
            _check(dependant)


def _dependants_of(app: Any, visited: dict[int, Any]) -> Iterator[Any]:
    """Yield FastAPI's analysis of each route, also in included routers, in mounted apps and behind middleware."""
    import fastapi.routing
    from starlette.applications import Starlette
    from starlette.routing import Router

    if app is None or id(app) in visited:
        return
    visited[id(app)] = app
    if not isinstance(app, Starlette | Router):
        yield from _dependants_of(inspect.getattr_static(app, "app", None), visited)
        return
    # Since FastAPI 0.137, the routes of an included router are not copied into the app.
    for route in getattr(fastapi.routing, "iter_route_contexts", iter)(app.routes):
        if (dependant := getattr(route, "dependant", None)) is not None:
            yield dependant
        else:
            yield from _dependants_of(getattr(route, "app", None), visited)


def _check(dependant: Any) -> None:
    from pydantic.fields import FieldInfo

    for field in dependant.query_params + dependant.body_params:
        annotation = getattr(field.field_info, "annotation", None) or getattr(field, "type_", None)  # pydantic 2 or 1
        if not isinstance(annotation, ForwardRef):
            continue
        # A default such as `Query()` already says what the parameter is, so its annotation declares no dependency.
        if not isinstance(_signature(dependant.call).parameters[field.name].default, FieldInfo):
            function = getattr(dependant.call, "__qualname__", type(dependant.call).__qualname__)
            raise ConfigError(
                f"FastAPI cannot evaluate the annotation of the parameter {field.name!r} of {function}, and would skip "
                f"any dependency that it declares: {annotation.__forward_arg__}. Each name in it must be defined at "
                "module level, not in a function or under TYPE_CHECKING, and its value must be picklable. "
                f"Alternatively, write the dependency as a default: {field.name}=Depends(...)"
            )
    for dependency in dependant.dependencies:
        _check(dependency)


def _signature(function: Any) -> inspect.Signature:
    if sys.version_info >= (3, 14):  # by default, annotations are evaluated, which raises NameError
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)
