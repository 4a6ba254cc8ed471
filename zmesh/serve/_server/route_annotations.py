"""Rejects a FastAPI app in which an annotation that may declare a dependency cannot be evaluated.

FastAPI evaluates a string annotation in the globals of its function. If a name is missing, it silently treats the
parameter as a query parameter, so a route with `user: Annotated[str, Depends(auth)]` runs without `auth`. A name is
missing in a replica if it is local to a factory function, or if its value could not be pickled.
"""

import contextlib
import sys
from collections.abc import Iterator
from typing import Any, ForwardRef

from zmesh._base.functions import signature_of
from zmesh.exceptions import ConfigError
from zmesh.serve._nested_apps import is_router, nested_apps


def check_annotations(app: Any) -> None:
    """Check the routes of an ASGI app and of the apps inside it. Only those of FastAPI are affected.

    Raises:
        ConfigError: FastAPI could not evaluate the annotation of a parameter that may be a dependency.
    """
    if "fastapi" in sys.modules:
        for dependant in _dependants_of(app):
            _check(dependant)


def _dependants_of(app: Any) -> Iterator[Any]:
    """Yield FastAPI's analysis of each route and each override, also in the apps and routers inside an app."""
    from fastapi import APIRouter, Depends

    apps = nested_apps(app)
    routes = [route for nested in apps if is_router(nested) for route in nested.routes]
    included = {id(getattr(route, "original_router", None)) for route in routes}  # checked through their parents
    for nested in apps:
        if is_router(nested) and id(nested) not in included:
            yield from _dependants_of_routes(nested)
        for override in getattr(nested, "dependency_overrides", {}).values():
            router = APIRouter()
            with contextlib.suppress(Exception):  # FastAPI accepts an invalid override until a request uses it
                router.add_api_route("/", lambda: None, dependencies=[Depends(override)])
            yield from _dependants_of_routes(router)


def _dependants_of_routes(router: Any) -> Iterator[Any]:
    import fastapi.routing

    # Since FastAPI 0.137, the routes of an included router are analyzed again, with the dependencies of the inclusion.
    for route in getattr(fastapi.routing, "iter_route_contexts", iter)(router.routes):
        if (dependant := getattr(route, "dependant", None)) is not None:
            yield dependant


def _check(dependant: Any) -> None:
    from pydantic.fields import FieldInfo

    for field in dependant.query_params + dependant.body_params:
        annotation = getattr(field.field_info, "annotation", None) or getattr(field, "type_", None)  # pydantic 2 or 1
        if not isinstance(annotation, ForwardRef):
            continue
        # A default such as `Query()` already says what the parameter is, so its annotation declares no dependency.
        if not isinstance(signature_of(dependant.call).parameters[field.name].default, FieldInfo):
            function = getattr(dependant.call, "__qualname__", type(dependant.call).__qualname__)
            raise ConfigError(
                f"FastAPI cannot evaluate the annotation of the parameter {field.name!r} of {function}, and would skip "
                f"any dependency that it declares: {annotation.__forward_arg__}. Each name in it must be defined at "
                "module level, not in a function or under TYPE_CHECKING, and its value must be picklable. "
                f"Alternatively, write the dependency as a default: {field.name}=Depends(...)"
            )
    for dependency in dependant.dependencies:
        _check(dependency)
