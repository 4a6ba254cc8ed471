"""Lets a replica serve a module's own ASGI app, as uvicorn does, rather than a pickled copy.

A copy has its own state, middleware arguments and dependency objects, while the module's functions keep using the
originals. But only a copy has what the driver changed after the import. So the driver sends an outline of the app along
with its usual pickle, and the replica serves the module's app if that has the same outline.

Otherwise it serves the copy, and assigns the copied objects to the module variables that hold their originals, so that
functions use them too. That could be wrong if other objects hold an original, or if the two may differ because of the
replica's host or runtime environment. And there is no copy if the app is unpicklable.

Without a usable copy, a difference is an error. The exception is an entry of the state that each import computes anew,
such as a start time.
"""

import contextlib
import enum
import gc
import importlib
import inspect
import logging
import sys
import threading
import types
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from zmesh._api import internal
from zmesh._base.fingerprints import Fingerprinter, qualified_name
from zmesh._base.pickling import Call
from zmesh.exceptions import ConfigError, SerializationError
from zmesh.serve._module_variables import (
    importable_modules,
    literal_targets,
    user_modules,
)
from zmesh.serve._nested_apps import app_classes, is_router, nested_apps
from zmesh.serve.deployment import INGRESS, DeploymentPlan, is_asgi

SEARCH_DEPTH_MAX = 4  # references followed from a module variable, to find the parts of an app that it holds
SEARCH_WIDTH_MAX = 1000  # references followed from one object

_pickling = threading.RLock()  # held while a class may have a placeholder for its app
_NOT_SETTINGS = ("routes", "state", "user_middleware", "dependency_overrides", "middleware_stack", "openapi_schema")
_NEVER_COPIED = (type, types.FunctionType, types.ModuleType, tuple, frozenset, bytes, enum.Enum, logging.Logger)
_PLAIN = (bool, str, bytes, list, tuple, set, dict)
_REMEDY = "Complete the app in its module, or pass serve.ingress a function that builds it"

Outline = tuple[tuple[str, str], ...]  # (description, fingerprint) of each part of an app
Arguments = tuple[Any, tuple[Any, ...], dict[str, Any]]  # a deployment's target, args and kwargs
Variables = dict[tuple[str, str], Any]  # {(module, variable): its value}


class _Origin(NamedTuple):
    """What the driver knows about an app."""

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
    name = plan.options.name
    names: tuple[tuple[str, str], ...] = ()
    shared: Variables = {}
    outline: Outline = ()
    with _pickling:
        app = _app_of(plan.target)
        if app is None:
            blob, refs = _serialize(plan)
        else:
            names, fingerprint = _variables_holding(app), Fingerprinter(app_classes())
            outline = _outline(app, fingerprint)
            states = [nested.state for nested in nested_apps(app) if not is_router(nested)]
            parts = fingerprint.visited | {id(state): state for state in states}
            shared = _shared_variables(parts)
            try:
                blob, refs = _serialize_with(plan, _variables_to_assign(plan.target, shared, parts))
            except SerializationError:
                if not names:
                    raise
                blob, refs = _serialize_by_reference(plan, *names[0])
    comparable = internal.comparable(blob)
    if app is None:
        return PackedDeployment(blob, refs, comparable)
    has_runtime_env = bool(plan.options.ray_actor_options.get("runtime_env"))
    origin = _Origin(names, outline, tuple(map(".".join, shared)), has_runtime_env)
    chosen = Call(_choose_app, origin, Call(internal.deserialize, blob))
    return PackedDeployment(internal.serialize(chosen, name)[0], refs, comparable)


def _serialize_with(plan: DeploymentPlan, variables: Variables) -> tuple[bytes, list[Any]]:
    """Serialize a deployment with the variables, if possible. In one pickle, they remain parts of its app."""
    if variables:
        with contextlib.suppress(SerializationError):
            return internal.serialize((plan.target, plan.args, plan.kwargs, variables), plan.options.name)
    return _serialize(plan)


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


def _shared_variables(parts: dict[int, Any]) -> Variables:
    """Return the variables of the user's modules that hold one of these objects, and that their functions use."""
    modules = user_modules()
    shared = {
        (module, name): value
        for module, values in modules
        for name, value in values.items()
        if id(value) in parts and not issubclass(type(value), _NEVER_COPIED)
    }
    used = {name for module, values in modules if shared for name in _names_used(module, values)}
    return {(module, name): value for (module, name), value in shared.items() if name in used}


def _variables_to_assign(target: Any, shared: Variables, parts: dict[int, Any]) -> Variables:
    """Return the shared variables, or none if there is no copy or other objects would keep using their originals."""
    modules = dict(user_modules())
    if not shared or (inspect.isclass(target) and target.__qualname__ in modules.get(target.__module__, ())):
        return {}
    held = {id(value): value for value in shared.values()}
    held |= {key: value for key, value in _reachable(held.values(), {}).items() if type(value) in (dict, list, set)}
    others = [
        value
        for values in modules.values()
        for name, value in values.items()
        if not name.startswith("__") and (id(value) not in parts or issubclass(type(value), _NEVER_COPIED))
    ]
    return shared if held.keys().isdisjoint(_reachable(others, modules)) else {}


def _reachable(roots: Iterable[Any], modules: dict[str, Any]) -> dict[int, Any]:
    """Return {id: object} of what the roots hold, other than through globals or the objects that make up an app.

    Args:
        modules: The modules whose classes are searched too.
    """
    found: dict[int, Any] = {}
    for _ in range(SEARCH_DEPTH_MAX):
        inner = {id(held): held for root in roots for held in _held_by(root, modules)[:SEARCH_WIDTH_MAX]}
        roots = [held for key, held in inner.items() if key not in found]
        found |= inner
    return found


def _held_by(value: Any, modules: dict[str, Any]) -> list[Any]:
    kind = type(value)
    if kind is types.FunctionType:
        return [*gc.get_referents(*value.__closure__ or ()), value.__defaults__, value.__kwdefaults__]
    if issubclass(kind, type):
        return [*vars(value).values()] if value.__module__ in modules else []
    is_part = str(kind.__module__).partition(".")[0] in ("fastapi", "starlette", "zmesh", "logging")
    if is_part or issubclass(kind, (types.ModuleType, types.FrameType, *app_classes())):
        return []
    return gc.get_referents(value)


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


def _choose_app(origin: _Origin, loaded: tuple[Any, ...]) -> Arguments:
    """Return a deployment's target and arguments with the app to serve. A replica calls this by unpickling.

    Args:
        loaded: The target, args and kwargs, and then any variables to assign if the copy is served.

    Raises:
        ConfigError: Neither the module's app nor the copy would behave like the driver's.
    """
    target, args, kwargs, *more = loaded
    variables = more[0] if more else {}
    if origin.names:
        target = _choose_target(origin, target, variables)
    elif not _adopt_copy(origin, variables):
        raise ConfigError(
            "replicas would serve a copy of an app that is not a variable of an importable module. The copy would not "
            f"see what functions change in {', '.join(origin.shared)}, nor they its changes. {_REMEDY}"
        )
    return target, args, kwargs


def _choose_target(origin: _Origin, target: Any, variables: Variables) -> Any:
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
    has_copy = received is not imported and (received is not None or imported is None)
    if changed and has_copy and _adopt_copy(origin, variables):
        return target
    if missing:
        raise ConfigError(f"replicas import {label}, which then lacks {missing[0]}. {_REMEDY}")
    if differing := [part for part in changed if not _is_computed_state(part, imported, origin)]:
        raise ConfigError(
            f"replicas import {label}, and {differing[0]} then differs from your program's. If the program has changed "
            "it, do that in the module. If each import gives another value, pass serve.ingress a function that returns "
            "the app"
        )
    if not inspect.isclass(target):
        return imported
    if type(received) is type(imported) and hasattr(received, "__dict__"):
        received.__dict__ = vars(imported)  # the script's variables hold the copy, and its constructor may fill that
    setattr(target, INGRESS, imported)
    return target


def _is_computed_state(part: str, app: Any, origin: _Origin) -> bool:
    """Return whether a part is an entry of the state to which the import has given a computed, non-empty value."""
    name = part.removeprefix("state.")
    states = [nested.state._state for nested in nested_apps(app) if not is_router(nested)]
    values = [state[name] for state in states if name in state]
    if name == part or any(value is None or (type(value) in _PLAIN and not value) for value in values):
        return False
    return not any(f"{variable}.{part}" in literal_targets(module) for module, variable in origin.names)


def _adopt_copy(origin: _Origin, variables: Variables) -> bool:
    """Assign the parts of a copied app to the variables that hold their originals. Return whether it can be served."""
    loaded = {(module, name): copy for (module, name), copy in variables.items() if module in sys.modules}
    if not variables or origin.has_runtime_env or any(_may_depend_on_host(*key, loaded) for key in loaded):
        return not origin.shared
    for (module, name), copy in loaded.items():
        setattr(sys.modules[module], name, copy)
    return True


def _may_depend_on_host(module: str, name: str, variables: Variables) -> bool:
    """Return whether importing the module has computed a value, or an app's state, that differs from the copy."""
    copy, namespace = variables[module, name], vars(sys.modules[module])
    if name not in namespace:
        return False
    original, fingerprint = namespace[name], Fingerprinter(app_classes())
    pairs = {name: (original, copy)}
    if issubclass(type(copy), app_classes()) and not is_router(copy):
        ours, theirs = (getattr(getattr(app, "state", None), "_state", {}) for app in (original, copy))
        pairs = {f"{name}.state.{key}": (ours[key], theirs[key]) for key in ours.keys() & theirs.keys()}
    differing = {target for target, (local, sent) in pairs.items() if fingerprint(local) != fingerprint(sent)}
    return bool(differing and differing.difference(*map(literal_targets, {holder for holder, _ in variables})))
