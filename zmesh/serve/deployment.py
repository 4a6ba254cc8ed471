"""Deployments, and the applications that `bind` builds from them.

A deployment is a class, function or ASGI app with options. An application is a graph of deployments with their
constructor arguments; `plan_of` flattens it into the list that `serve.run` starts.
"""

import copy
import functools
import inspect
import operator
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import TYPE_CHECKING, Any, NoReturn, Unpack, overload

from zmesh._base import pickling
from zmesh._base.functions import signature_of
from zmesh.exceptions import ConfigError
from zmesh.serve.batching import batch_size_of
from zmesh.serve.config import ONGOING, DeploymentOptions, parse
from zmesh.serve.handle import DeploymentHandle
from zmesh.util._private_api import private_api

if TYPE_CHECKING:
    from zmesh.serve._types import DeploymentKeywords, IngressDecorator

ASGI_ONGOING = 1000  # default max_ongoing_requests of a bare ASGI app; other servers do not limit it either
INGRESS = "__serve_ingress__"  # class attribute that holds the ASGI app or its factory
BUILD = "__serve_build_asgi_app__"  # name of the optional method that creates the ASGI app


class Deployment:
    """A class, function or ASGI app together with its options. Thread-safe.

    Create one with `@serve.deployment`, and call `bind` to supply the constructor's arguments.
    """

    _version: str | None = None  # not in DeploymentOptions, because it affects only the application's digest

    def __init__(self, target: Callable[..., Any], options: DeploymentOptions) -> None:
        self._target = target
        self._options = options
        self._version = None
        functools.update_wrapper(self, target, updated=())

    @property
    def name(self) -> str:
        """The name of the deployment."""
        return self._options.name

    @property
    def func_or_class(self) -> Callable[..., Any]:
        """The decorated class or function."""
        return self._target

    @property
    def num_replicas(self) -> int:
        """The number of replicas at the start."""
        return self._options.first_replicas

    def __getattr__(self, name: str) -> Any:
        """Return the value of an option, such as `user_config`."""
        if name not in DeploymentOptions.__dataclass_fields__:
            hint = "; call .remote() on the handle that serve.run() returns" if name == "remote" else ""
            raise AttributeError(f"a deployment has no attribute or option {name!r}{hint}")
        return getattr(self._options, name)

    def options(self, **given: "Unpack[DeploymentKeywords]") -> "Deployment":
        """Return a copy of this deployment with some options changed; see `zmesh.serve.config.DeploymentOptions`.

        Raises:
            ConfigError: An option is unknown or has an invalid value.
        """
        base = self._options
        if "num_replicas" in given and "autoscaling_config" not in given:
            base = replace(base, autoscaling_config=None)
        elif given.get("autoscaling_config") is not None:
            base = replace(base, num_replicas=None)
        version = given.pop("version", self._version)
        changed = Deployment(self._target, parse(DeploymentOptions, given, f"deployment {self.name}", base))
        changed._version = version
        return changed

    def bind(self, *args: Any, **kwargs: Any) -> "Application":
        """Return an application that consists of this deployment and its constructor arguments. Nothing is started.

        The constructor receives a DeploymentHandle in place of each application among the arguments.
        """
        return Application(self, args, kwargs)

    def __call__(self, *args: object, **kwargs: object) -> NoReturn:
        """Raise ConfigError, because a deployment cannot be instantiated directly."""
        raise ConfigError(
            f"{self.name} is a deployment and cannot be called directly. Start it with serve.run({self.name}.bind()), "
            f"or use {self.name}.func_or_class to get the original class or function"
        )

    def __repr__(self) -> str:
        return f"Deployment({self.name})"


class Application:
    """A deployment with its constructor arguments. Pass it to `serve.run`, or to the `bind` of another deployment.

    Attributes:
        source: {"import_path": "module:name", "args": ...} if it was loaded by a command or from a config file.
    """

    def __init__(self, deployment: Deployment, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.source: dict[str, Any] = {}
        self.deployment = deployment
        self.args = args
        self.kwargs = kwargs

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"an application has no attribute {name!r}. To get a handle, pass the application to serve.run(), or to "
            ".bind() directly or inside a list, dict or dataclass"
        )

    def __repr__(self) -> str:
        return f"Application({self.deployment.name})"


@dataclass(slots=True)
class DeploymentPlan:
    """One deployment of an application, ready to be started.

    Attributes:
        options: Its options, with a name that is unique in the application and with `max_ongoing_requests` set.
        target: The class, function or ASGI app.
        args, kwargs: Constructor arguments, with handles in place of applications.
        version: The deployment's `version` option.
    """

    options: DeploymentOptions
    target: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    version: str | None = None


@overload
def deployment(target: Callable[..., Any], **options: "Unpack[DeploymentKeywords]") -> Deployment: ...
@overload
def deployment(
    target: str | None = None, **options: "Unpack[DeploymentKeywords]"
) -> Callable[[Callable[..., Any]], Deployment]: ...
def deployment(target: Any = None, **options: Any) -> Any:
    """Turn a class or function into a deployment. Use it as a decorator, with or without options.

    `__init__` may be async. It can call other deployments with `await` if it is, and with `.result()` otherwise.
    `__del__`, which may also be async, is called when a replica stops, but not when the replica or the program dies.

    In HTTP responses, mappings, dates, enums, UUIDs and paths are encoded as JSON, and NaN and infinity become `null`.
    If a synchronous method returns an ObjectRef, a handle's caller receives the ref rather than its value.

    Args:
        target: A class, or a function that takes a request. A class handles HTTP requests with `__call__(self,
            request)`. A string is shorthand for `name=`.
        options: See `zmesh.serve.config.DeploymentOptions`.

    Raises:
        ConfigError: An option is unknown or has an invalid value.

    Example:
        >>> @serve.deployment(num_replicas=2)
        ... class Greeter:
        ...     def __call__(self, request):
        ...         return f"Hello {request.query_params['name']}"
        >>> Greeter.bind()
        Application(Greeter)
    """
    if isinstance(target, str):
        return deployment(**{"name": target, **options})
    if target is None:
        return lambda decorated: deployment_of(decorated, options)
    return deployment_of(target, options)


def deployment_of(target: Any, given: Mapping[str, Any]) -> Deployment:
    """Return a deployment of any class, function or ASGI app."""
    if isinstance(target, Deployment):
        return target.options(**given) if given else target
    if not callable(target):
        raise ConfigError(f"a deployment must be a class, a function or an ASGI app; got {type(target).__name__}")
    name = getattr(target, "__name__", None) or type(target).__name__
    options = parse(DeploymentOptions, {"name": name.strip("<>"), **given, "version": None}, f"deployment {name}")
    return Deployment(target, options).options(version=given.get("version"))


class _ArgumentHolder:
    """Base class of an ingress that was declared without a class.

    It accepts any constructor arguments, so that deployments can be bound to it. They are started with it, and its app
    reaches them through `serve.get_deployment_handle`.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.args, self.kwargs = args, kwargs


def ingress(app: Callable[..., object] | None = None) -> "IngressDecorator":
    """Make a class handle HTTP requests with an ASGI app, such as FastAPI or Starlette.

    Place this decorator below `@serve.deployment`. Methods that are routes of a FastAPI app, as with `@app.get("/")`,
    receive `self`.

    Several classes can share one FastAPI app. Each serves its own methods, and the routes that are plain functions.

    Args:
        app: The ASGI app, or a function without arguments that creates it in each replica. If None, the class's
            `__serve_build_asgi_app__` method creates it.

    Raises:
        ConfigError: The decorated object is not a class, or `app` is not callable.
    """

    def decorate(cls: type[Any] | None = None) -> type[Any]:
        cls = type("ASGIIngress", (_ArgumentHolder,), {}) if cls is None else cls
        if not inspect.isclass(cls):
            raise ConfigError("@serve.ingress(app) must decorate a class, and go below @serve.deployment")
        if not (callable(app) or (app is None and hasattr(cls, BUILD))):
            raise ConfigError(f"@serve.ingress requires an ASGI app or a function that returns one; got {app!r}")
        setattr(cls, INGRESS, BUILD if app is None else app)
        return cls

    return decorate


def is_asgi(target: Any) -> bool:
    """Return whether the target is an ASGI app: a callable, other than a class, of `scope`, `receive` and `send`."""
    if inspect.isclass(target):
        return False
    try:
        parameters = signature_of(target).parameters.values()
    except TypeError, ValueError:
        return False
    required = [
        parameter
        for parameter in parameters
        if parameter.default is parameter.empty and parameter.kind is parameter.POSITIONAL_OR_KEYWORD
    ]
    return len(required) == 3 and required[0].name == "scope"


def has_app_factory(target: Any) -> bool:
    """Return whether the target is an ingress whose ASGI app is created in each replica."""
    app = getattr(target, INGRESS, None)
    return app is not None and not is_asgi(app)


def _register_app_reducers() -> None:
    """Make Starlette and FastAPI apps picklable, which is needed for apps defined in the main script.

    Their `state` attribute looks up every name in itself, even before it is initialized. Since FastAPI 0.137, an
    included router holds a lock for data that it can recompute.
    """
    starlette = sys.modules.get("starlette.datastructures")
    if starlette is not None:
        pickling.register(starlette.State, _reduce_state)
    included = getattr(sys.modules.get("fastapi.routing"), "_IncludedRouter", None)
    if included is not None:
        pickling.register(included, _reduce_included_router)


def _reduce_state(state: Any) -> tuple[Any, ...]:
    with private_api("starlette", "1.11"):
        return type(state), (object.__getattribute__(state, "_state"),)


def _reduce_included_router(router: Any) -> tuple[Any, ...]:
    with private_api("fastapi", "0.168"):
        return type(router), (router.original_router, router.include_context)


def plan_of(app: Application, app_name: str, logging: Any = None) -> list[DeploymentPlan]:
    """Return the deployments of an application, with the ingress first.

    Args:
        logging: The `logging_config` for deployments that have none.

    Raises:
        ConfigError: `app` is not an Application.
    """
    if not isinstance(app, Application):
        raise ConfigError(f"serve.run requires the result of .bind(), or an ASGI app; got {type(app).__name__}")
    _register_app_reducers()
    names: dict[int, str] = {}  # {id of an application: name of its deployment}
    plans: list[DeploymentPlan] = []

    def add(part: Application) -> DeploymentHandle:
        if id(part) not in names:
            base_name = name = part.deployment.name
            count = 0
            while name in names.values():
                count += 1
                name = f"{base_name}_{count}"
            names[id(part)] = name
            target, options = part.deployment.func_or_class, part.deployment._options
            options = replace(options, logging_config=options.logging_config or logging)
            ongoing_max = options.max_ongoing_requests or max(
                ASGI_ONGOING if is_asgi(target) else ONGOING, 2 * batch_size_of(target)
            )
            plan = DeploymentPlan(replace(options, name=name, max_ongoing_requests=ongoing_max), target, (), {})
            plan.version = part.deployment._version
            plans.append(plan)
            plan.args, plan.kwargs = _map_applications((part.args, part.kwargs), add)
        return DeploymentHandle(names[id(part)], app_name)

    add(app)
    return plans


def parts_of(app: Application) -> list[Application]:
    """Return an application and all applications bound into it, each once."""
    parts: dict[int, Application] = {}  # {id of an application: the application}

    def add(part: Application) -> Application:
        if id(part) not in parts:
            parts[id(part)] = part
            _map_applications((part.args, part.kwargs), add)
        return part

    add(app)
    return [*parts.values()]


def _copy_application(app: Application) -> Application:
    """Return a copy of an application and of those bound into it. The other arguments are shared."""
    copies: dict[int, Application] = {}  # {id of the original: its copy}

    def copy_of(part: Application) -> Application:
        if id(part) not in copies:
            copies[id(part)] = Application(part.deployment, *_map_applications((part.args, part.kwargs), copy_of))
            copies[id(part)].source = part.source
        return copies[id(part)]

    return copy_of(app)


def _map_applications(value: Any, convert: Callable[[Application], Any]) -> Any:
    """Replace each application in nested arguments with `convert(application)`. Other values are not copied."""
    if isinstance(value, Application):
        return convert(value)
    if type(value) in (list, tuple):
        parts = [_map_applications(item, convert) for item in value]
        return value if all(map(operator.is_, parts, value, strict=False)) else type(value)(parts)
    if type(value) is dict:
        originals = [*value.values()]
        parts = _map_applications(originals, convert)
        return value if parts is originals else dict(zip(value, parts, strict=True))
    if is_dataclass(value) and not isinstance(value, type):
        attributes = {field.name: getattr(value, field.name, None) for field in fields(value)}
        converted = _map_applications(attributes, convert)
        if converted is not attributes:
            value = copy.copy(value)
            for name, member in converted.items():
                object.__setattr__(value, name, member)  # it may be frozen
    return value
