"""Lets a replica serve a module's own ASGI app, as uvicorn does, rather than a pickled copy.

A copy has its own state, middleware arguments and dependency objects, while the module's functions keep using the
originals. But only a copy has what the driver changed after the import. So the driver sends an outline of the app along
with its usual pickle, and the replica serves the module's app if that has the same outline. Otherwise it serves the
copy, with a warning if functions use the originals. There is no copy if the app is unpicklable, or belongs to a class
that the replica imports. In that case a difference is logged as a warning. It is an error if the module's app lacks a
*guard*: a middleware, dependency or dependency override, any of which may enforce access control.
"""

import contextlib
import enum
import importlib
import inspect
import logging
import operator
import sys
import threading
import types
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

from zmesh._api import internal
from zmesh._base.fingerprints import Fingerprinter, qualified_name
from zmesh._base.pickling import Call
from zmesh.exceptions import ConfigError, SerializationError
from zmesh.serve._importer import is_user_module
from zmesh.serve._nested_apps import app_classes, is_router, nested_apps
from zmesh.serve.deployment import INGRESS, DeploymentPlan, is_asgi

_log = logging.getLogger("zmesh.serve")
_pickling = threading.RLock()  # held while a class may have a placeholder for its app
_GUARDS = ("the middleware ", "the dependency ", "the override ")
_NOT_SETTINGS = ("routes", "state", "user_middleware", "dependency_overrides", "middleware_stack", "openapi_schema")
_NEVER_COPIED = (type, types.FunctionType, types.ModuleType, tuple, frozenset, bytes, enum.Enum, logging.Logger)

Outline = tuple[tuple[str, str], ...]  # (description, fingerprint) of each part of an app
Arguments = tuple[Any, tuple[Any, ...], dict[str, Any]]  # a deployment's target, args and kwargs


class _Origin(NamedTuple):
    """What the driver knows about an app. It is sent as a plain tuple, which earlier releases can load."""

    names: tuple[tuple[str, str], ...]  # (module, variable) for each global that holds the app, in import order
    outline: Outline
    shared: tuple[str, ...]  # module globals whose objects a copy of the app would duplicate
    has_runtime_env: bool  # if so, a replica's import may differ on purpose


class PackedDeployment(NamedTuple):
    """A deployment's target and arguments in serialized form. Only its fields are sent to other processes."""

    blob: bytes  # what replicas deserialize
    refs: list[Any]  # the ObjectRefs inside the blob
    comparable: bytes  # equal for equal deployments, which the blob need not be


def pack(plan: DeploymentPlan) -> PackedDeployment:
    """Serialize a deployment's target and arguments."""
    with _pickling:
        app, name = _app_of(plan.target), plan.options.name
        if app is None:
            blob, refs = _serialize(plan)
            return PackedDeployment(blob, refs, internal.comparable(blob))
        names, fingerprint = _variables_holding(app), Fingerprinter(app_classes())
        try:
            blob, refs = _serialize(plan)
        except SerializationError:
            if not names:
                raise
            blob, refs = _serialize_by_reference(plan, *names[0])
        outline = _outline(app, fingerprint)
    shared, comparable = _shared_variables(fingerprint.visited), internal.comparable(blob)
    if not names:
        _warn_shared(f"the app of {name}", "it is not a variable of an importable module", shared)
        return PackedDeployment(blob, refs, comparable)
    origin = names, outline, shared, bool(plan.options.ray_actor_options.get("runtime_env"))
    # Earlier releases lack `choose_app`, so they call `{}.get`, which returns the arguments unchanged.
    choose = Call(getattr, Call(importlib.import_module, "zmesh.serve._deploy"), "choose_app", {}.get)
    chosen = Call(operator.call, choose, origin, Call(internal.deserialize, blob))
    return PackedDeployment(internal.serialize(chosen, name)[0], refs, comparable)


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


def _importable_modules() -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name and variables of each module that a replica can import without running the program again."""
    for name, module in sys.modules.copy().items():
        if type(module) is types.ModuleType and name == vars(module).get("__name__") != "__main__":
            is_running = getattr(vars(module).get("__spec__"), "_initializing", False)
            if not is_running and not internal.is_pickled_by_value(module):
                yield name, vars(module).copy()


def _variables_holding(app: Any) -> tuple[tuple[str, str], ...]:
    return tuple(
        (module, name) for module, values in _importable_modules() for name, value in values.items() if value is app
    )


def _shared_variables(parts: dict[int, Any]) -> tuple[str, ...]:
    """Return the variables of the user's modules that hold one of these objects, and that their functions use."""
    modules = [(module, values) for module, values in _importable_modules() if is_user_module(module)]
    shared = [
        (module, name)
        for module, values in modules
        for name, value in values.items()
        if id(value) in parts and not issubclass(type(value), _NEVER_COPIED)
    ]
    used = {name for module, values in modules if shared for name in _names_used(module, values)}
    return tuple(f"{module}.{name}" for module, name in shared if name in used)


def _names_used(module: str, values: dict[str, Any]) -> Iterator[str]:
    """Yield the names in the functions and methods that a module defines."""
    classes = [value for value in values.values() if type(value) is type and value.__module__ == module]
    members = [*values.values(), *(member for cls in classes for member in vars(cls).values())]
    functions = [inspect.unwrap(member) for member in members if type(member) is types.FunctionType]
    codes = [function.__code__ for function in functions if getattr(function, "__module__", "") == module]
    for code in codes:
        yield from code.co_names
        codes += [constant for constant in code.co_consts if isinstance(constant, types.CodeType)]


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


def choose_app(sent: tuple[Any, ...], arguments: Arguments) -> Arguments:
    """Return a deployment's target and arguments with the app to serve. A replica calls this by unpickling.

    Raises:
        ConfigError: The module's app lacks a guard that the driver's has, and there is no copy.
    """
    origin, (target, args, kwargs) = _Origin(*sent), arguments
    received, imported = _app_of(target), None
    label = ".".join(origin.names[0])
    changed = missing = ["its import"]
    for module, variable in origin.names:  # importing a later module may add the missing parts
        with contextlib.suppress(Exception):
            imported = getattr(importlib.import_module(module), variable)
            outline = _outline(imported, Fingerprinter(app_classes()))
            expected, actual = Counter(origin.outline), Counter(outline)
            changed = [part for part, _ in (expected - actual) + (actual - expected)]
            missing = [*Counter(part for part, _ in origin.outline) - Counter(part for part, _ in outline)]
        if not missing:
            break
    if changed:
        reason = f"it differs between the deploying program and a fresh import, in {[*missing, *changed][0]}"
        if received is not imported and (received is not None or imported is None):
            _warn_shared(label, reason, origin.shared)
            return arguments
        if (guards := [part for part in missing if part.startswith(_GUARDS)]) and not origin.has_runtime_env:
            raise ConfigError(
                f"replicas import {label}, which then lacks {guards[0]}. Add that in the module, not after importing it"
            )
        _log.warning("serving %s as its module defines it, although %s", label, reason)
    if not inspect.isclass(target):
        return imported, args, kwargs
    setattr(target, INGRESS, imported)
    return arguments


def _warn_shared(app: str, reason: str, shared: tuple[str, ...]) -> None:
    if shared:
        _log.warning(
            "replicas serve a copy of %s, because %s. The copy does not see what functions change in %s, nor they its "
            "changes. Complete the app in its module, or pass serve.ingress a function that builds it",
            app,
            reason,
            ", ".join(shared),
        )
