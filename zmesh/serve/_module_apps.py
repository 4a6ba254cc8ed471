"""Lets a replica import a module's ASGI app, as uvicorn does, rather than serve a pickled copy.

A copy has its own state, middleware arguments and dependency objects, while the module's functions keep using the
originals. But the import lacks what the driver changed afterwards, which may be a guard. So the driver sends an outline
of the app, and a difference is an error.

An app that no module holds is copied. That is an error if it contains an object that a module's functions use.
"""

import enum
import importlib
import inspect
import logging
import sys
import threading
import types
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

from zmesh._api import internal
from zmesh._base.fingerprints import Fingerprinter, qualified_name
from zmesh._base.functions import code_objects
from zmesh._base.pickling import Call
from zmesh.exceptions import ConfigError, SerializationError
from zmesh.serve._module_variables import (
    importable_modules,
    user_modules,
)
from zmesh.serve._nested_apps import app_classes, is_router, nested_apps
from zmesh.serve.deployment import INGRESS, DeploymentPlan, is_asgi

_pickling = threading.RLock()  # held while a class may have a placeholder for its app
_NOT_SETTINGS = ("routes", "state", "user_middleware", "dependency_overrides", "middleware_stack", "openapi_schema")
_NEVER_COPIED = (type, types.FunctionType, types.ModuleType, tuple, frozenset, bytes, enum.Enum, logging.Logger)
_REMEDY = "Complete the app in its module, or pass serve.ingress a function that builds it"

Outline = tuple[tuple[str, str], ...]  # (description, fingerprint) of each part of an app
Arguments = tuple[Any, tuple[Any, ...], dict[str, Any]]  # a deployment's target, args and kwargs


class _Origin(NamedTuple):
    """What the driver knows about an app."""

    names: tuple[tuple[str, str], ...]  # (module, variable) for each global that holds the app, in import order
    outline: Outline


class PackedDeployment(NamedTuple):
    """A deployment's target and arguments in serialized form. Only its fields are sent to other processes."""

    blob: bytes  # what replicas deserialize
    refs: list[Any]  # the ObjectRefs inside the blob
    comparable: bytes  # equal for equal deployments, which the blob need not be


def pack(plan: DeploymentPlan) -> PackedDeployment:
    """Serialize a deployment's target and arguments.

    Raises:
        ConfigError: Its app must be copied, but shares objects with a module.
    """
    with _pickling:
        app = _app_of(plan.target)
        names = () if app is None else _variables_holding(app)
        if not names:
            if app is not None:
                _check_copy(app)
            blob, refs = _serialize(plan)
            return PackedDeployment(blob, refs, internal.comparable(blob))
        origin = _Origin(names, _outline(app, Fingerprinter(app_classes())))
        try:
            blob, refs = _serialize(plan)
        except SerializationError:
            blob, refs = _serialize_by_reference(plan, *names[0])
    with_import = Call(_with_imported_app, origin, Call(internal.deserialize, blob))
    return PackedDeployment(internal.serialize(with_import, plan.options.name)[0], refs, internal.comparable(blob))


def _serialize(plan: DeploymentPlan) -> tuple[bytes, list[Any]]:
    arguments, name = (plan.target, plan.args, plan.kwargs), plan.options.name
    try:
        return internal.serialize(arguments, name)
    except SerializationError as error:
        with internal.sending_annotations(False):
            internal.serialize(arguments, name)  # raises, unless only annotations are at fault
        raise SerializationError(
            f"a string annotation in {name} names a dependency that cannot be pickled: {error.__cause__ or error}. "
            "Define it in a module instead of the script"
        ) from error


def _app_of(target: Any) -> Any:
    """Return a target's ASGI app if it is an object. Functions are pickled by reference anyway."""
    app = getattr(target, INGRESS, None) if inspect.isclass(target) else target
    return app if is_asgi(app) and not inspect.isroutine(app) else None


def _serialize_by_reference(plan: DeploymentPlan, module: str, variable: str) -> tuple[bytes, list[Any]]:
    """Serialize a deployment with an import of `module.variable` in place of its unpicklable app."""
    reference, target = Call(getattr, Call(importlib.import_module, module), variable), plan.target
    if not inspect.isclass(target):
        return internal.serialize((reference, plan.args, plan.kwargs), plan.options.name)
    owner = next(cls for cls in target.__mro__ if INGRESS in vars(cls))
    app = vars(owner)[INGRESS]
    setattr(owner, INGRESS, reference)
    try:
        return internal.serialize((target, plan.args, plan.kwargs), plan.options.name)
    finally:
        setattr(owner, INGRESS, app)


def _variables_holding(app: Any) -> tuple[tuple[str, str], ...]:
    return tuple(
        (module, name) for module, values in importable_modules() for name, value in values.items() if value is app
    )


def _check_copy(app: Any) -> None:
    """Refuse an app whose copy would duplicate an object that the functions of one of the user's modules use."""
    fingerprint = Fingerprinter(app_classes())
    _outline(app, fingerprint)
    parts = fingerprint.visited.keys() | {id(nested.state) for nested in nested_apps(app) if not is_router(nested)}
    modules = user_modules()
    for module, values in modules:
        for name, value in values.items():
            if id(value) in parts and not issubclass(type(value), _NEVER_COPIED) and _is_used(module, name, modules):
                raise ConfigError(
                    "replicas would serve a copy of an app that is not a variable of an importable module. The copy "
                    f"would not see what functions change in {module}.{name}, nor they its changes. {_REMEDY}"
                )


def _is_used(holder: str, name: str, modules: list[tuple[str, dict[str, Any]]]) -> bool:
    """Return whether a function mentions a variable, in its module or in one that has imported that or its package."""
    owners = {id(module) for owner, module in sys.modules.copy().items() if f"{holder}.".startswith(f"{owner}.")}
    for module, values in modules:
        has_access = module == holder or not owners.isdisjoint(map(id, values.values()))
        if has_access and name in _names_used(module, values):
            return True
    return False


def _names_used(module: str, values: dict[str, Any]) -> Iterator[str]:
    """Yield the names in the functions and methods that a module defines."""
    classes = [value for value in values.values() if type(value) is type and value.__module__ == module]
    members = [*values.values(), *(member for cls in classes for member in vars(cls).values())]
    functions = [inspect.unwrap(member) for member in members if type(member) is types.FunctionType]
    codes = [function.__code__ for function in functions if getattr(function, "__module__", "") == module]
    for code in codes:
        for inner in code_objects(code):
            yield from inner.co_names


def _outline(app: Any, fingerprint: Fingerprinter) -> Outline:
    parts = [("its wrapper", app)]
    for nested in nested_apps(app):
        parts.append(("an app or router", nested))
        parts += _router_parts(nested) if is_router(nested) else _application_parts(nested)
        settings = vars(nested).items()
        parts += [
            (f"the attribute {key}", value) for key, value in settings if key not in _NOT_SETTINGS and key[0] != "_"
        ]
    return tuple((label, fingerprint(value)) for label, value in parts)


def _application_parts(app: Any) -> Iterator[tuple[str, Any]]:
    for middleware in app.user_middleware:
        yield f"the middleware {qualified_name(middleware.cls)}", middleware
    for original, override in getattr(app, "dependency_overrides", {}).items():
        yield f"the override of {qualified_name(original)}", override
    for name, value in getattr(app.state, "_state", {}).items():
        yield f"state.{name}", value


def _router_parts(router: Any) -> Iterator[tuple[str, Any]]:
    for route in router.routes:
        included = getattr(route, "include_context", None)  # since FastAPI 0.137
        path = getattr(route, "path", getattr(included, "prefix", ""))
        handler = route.endpoint if hasattr(route, "endpoint") else getattr(route, "app", included)
        yield f"the route {path}", (handler, getattr(route, "methods", None))
        for depends in getattr(included, "dependencies", ()):
            yield f"the dependency {qualified_name(depends.dependency)}", depends.dependency
        dependants = list(getattr(getattr(route, "dependant", None), "dependencies", ()))
        for dependant in dependants:
            yield f"a dependency of {path}", dependant.call
            dependants += dependant.dependencies


def _with_imported_app(origin: _Origin, loaded: Arguments) -> Arguments:
    """Return a deployment's target and arguments with the module's app. A replica calls this by unpickling."""
    target, args, kwargs = loaded
    received, imported = _app_of(target), _import_app(origin)
    if not inspect.isclass(target):
        return imported, args, kwargs
    if type(received) is type(imported) and hasattr(received, "__dict__"):
        received.__dict__ = vars(imported)  # the script's variables hold the copy, and its constructor may fill that
    setattr(target, INGRESS, imported)
    return loaded


def _import_app(origin: _Origin) -> Any:
    """Import an app.

    Raises:
        ConfigError: It would not behave like the driver's.
    """
    label = ".".join(origin.names[0])
    for module, variable in origin.names:  # importing a later module may add the missing parts
        namespace = vars(importlib.import_module(module))
        outline = _outline(namespace[variable], Fingerprinter(app_classes())) if variable in namespace else ()
        missing = Counter(part for part, _ in origin.outline) - Counter(part for part, _ in outline)
        if not missing:
            break
    else:
        lacking = next(iter(missing)) if outline else "its definition"
        raise ConfigError(f"replicas import {label}, which then lacks {lacking}. {_REMEDY}")
    app, expected, actual = namespace[variable], Counter(origin.outline), Counter(outline)
    if differing := (expected - actual) + (actual - expected):
        raise ConfigError(
            f"replicas import {label}, and {next(iter(differing))[0]} then differs from your program's. If the program "
            "has changed it, do that in the module. If each import gives another value, set it in the app's lifespan, "
            "or pass serve.ingress a function that returns the app"
        )
    return app
