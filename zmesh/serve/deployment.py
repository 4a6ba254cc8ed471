"""Deployments: a class, a function or an ASGI app with its options, and the applications that `bind` makes of them."""

import copy
import copyreg
import functools
import inspect
import operator
import sys
from collections.abc import Callable
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Any, overload

from zmesh.exceptions import ConfigError
from zmesh.serve.batching import batch_size_of
from zmesh.serve.config import ONGOING, DeploymentOptions, parse
from zmesh.serve.handle import DeploymentHandle
from zmesh.util._private_api import private_api

ASGI_ONGOING = 1000  # an ASGI app without a decorator is not held back, as under any other server
INGRESS = "__serve_ingress__"  # attribute of a class: the ASGI app, or a function that makes it
BUILD = "__serve_build_asgi_app__"  # or the name of this method, which does


class Deployment:
    """A class, function or ASGI app with its options. `bind` gives the arguments of its constructor. Any thread."""

    def __init__(self, target: Any, options: DeploymentOptions) -> None:
        self._target = target
        self._options = options
        functools.update_wrapper(self, target, updated=())

    @property
    def name(self) -> str:
        """The name of the deployment."""
        return self._options.name

    @property
    def func_or_class(self) -> Any:
        """What was decorated."""
        return self._target

    @property
    def num_replicas(self) -> int:
        """The number of replicas at the start."""
        return self._options.first_replicas

    def __getattr__(self, name: str) -> Any:
        """Return another option, such as `user_config`."""
        if name not in DeploymentOptions.__dataclass_fields__:
            hint = ": serve.run() starts it, and returns a handle that has" if name == "remote" else ""
            raise AttributeError(f"a deployment has no attribute or option {name!r}{hint}")
        return getattr(self._options, name)

    def options(self, **given: Any) -> "Deployment":
        """Return the same deployment with other options; see zmesh.serve.config.DeploymentOptions.

        Raises:
            ConfigError: an option is unknown or has an invalid value; the text says what is valid.
        """
        base = self._options
        if "num_replicas" in given and "autoscaling_config" not in given:
            base = replace(base, autoscaling_config=None)
        elif given.get("autoscaling_config") is not None:
            base = replace(base, num_replicas=None)
        return Deployment(self._target, parse(DeploymentOptions, given, f"deployment {self.name}", base))

    def bind(self, *args: Any, **kwargs: Any) -> "Application":
        """Return an application: this deployment, with arguments for its constructor. Nothing runs yet.

        Applications among the arguments arrive in the constructor as handles.
        """
        return Application(self, args, kwargs)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Refuse: it is no class any more."""
        raise ConfigError(
            f"{self.name} is a deployment and cannot be called: serve.run({self.name}.bind()) starts it, and "
            f"{self.name}.func_or_class is what was decorated"
        )

    def __repr__(self) -> str:
        return f"Deployment({self.name})"


class Application:
    """A deployment with the arguments of its constructor. `serve.run` starts it, or another `bind` takes it.

    Attributes:
        source: {"import_path": `module:name`, "args": ...}, if a command or a file has named it so.
    """

    def __init__(self, deployment: Deployment, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.source: dict[str, Any] = {}
        self.deployment = deployment
        self.args = args
        self.kwargs = kwargs

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"an application has no {name!r}. It becomes a handle as an argument of .bind(), also in lists, dicts and "
            "dataclasses, and serve.run() returns one"
        )

    def __repr__(self) -> str:
        return f"Application({self.deployment.name})"


@dataclass(slots=True)
class Plan:
    """One deployment of an application that is to run.

    Attributes:
        options: with a name that is unique in the application, and `max_ongoing_requests` set.
        target: the class, function or ASGI app.
        args, kwargs: of the constructor; applications are replaced by handles.
    """

    options: DeploymentOptions
    target: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


@overload
def deployment(target: Callable[..., Any], **options: Any) -> Deployment: ...
@overload
def deployment(target: str | None = None, **options: Any) -> Callable[[Callable[..., Any]], Deployment]: ...
def deployment(target: Any = None, **options: Any) -> Any:
    """Turn a class or function into a deployment, as a decorator with or without options.

    Args:
        target: a class, which may have `__call__(self, request)`, or a function of a request. A string is short
            for `name=`.
        options: see zmesh.serve.config.DeploymentOptions.

    Raises:
        ConfigError: an option is unknown or has an invalid value; the text says what is valid.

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
        return lambda given: deployment_of(given, options)
    return deployment_of(target, options)


def deployment_of(target: Any, given: dict[str, Any]) -> Deployment:
    """Return a deployment of any class, function or ASGI app."""
    if isinstance(target, Deployment):
        return target.options(**given) if given else target
    if not callable(target):
        raise ConfigError(f"a class, a function or an ASGI app can be served, not {type(target).__name__}")
    name = getattr(target, "__name__", None) or type(target).__name__
    return Deployment(target, parse(DeploymentOptions, {"name": name.strip("<>"), **given}, f"deployment {name}"))


class _KeepsArguments:
    """The base of an ingress without a class. What is bound to it is deployed, for `serve.get_deployment_handle`."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.args, self.kwargs = args, kwargs


def ingress(app: Any = None) -> Callable[..., type[Any]]:
    """Let a class answer by an ASGI app: FastAPI, Starlette or any other. A decorator below `@serve.deployment`.

    Methods of the class that are routes of a FastAPI app, as by `@app.get("/")`, get `self`.

    Args:
        app: the ASGI app, or a function without arguments that makes it in each replica. None: the method
            `__serve_build_asgi_app__` of the class makes it.
    """

    def decorate(cls: type[Any] | None = None) -> type[Any]:
        cls = type("ASGIIngress", (_KeepsArguments,), {}) if cls is None else cls
        if not inspect.isclass(cls):
            raise ConfigError("@serve.ingress(app) belongs above a class, below @serve.deployment")
        if not (callable(app) or (app is None and hasattr(cls, BUILD))):
            raise ConfigError(f"@serve.ingress takes an ASGI app, or a function that makes it, not {app!r}")
        setattr(cls, INGRESS, BUILD if app is None else app)
        return cls

    return decorate


def is_asgi(target: Any) -> bool:
    """Return whether something that is no class is an ASGI app: it takes a scope, `receive` and `send`."""
    if inspect.isclass(target):
        return False
    try:
        taken = inspect.signature(target).parameters.values()
    except (TypeError, ValueError):
        return False
    needed = [one for one in taken if one.default is one.empty and one.kind is one.POSITIONAL_OR_KEYWORD]
    return len(needed) == 3 and needed[0].name == "scope"


def _let_apps_travel() -> None:
    """Let apps of starlette and FastAPI be pickled, which an app in the program itself needs.

    Their attribute `state` looks up every name in itself, even while it is still empty. A router that FastAPI 0.137 and
    later have included has a lock, for what it can work out again.
    """
    starlette = sys.modules.get("starlette.datastructures")
    if starlette is not None:
        copyreg.pickle(starlette.State, _reduce_state)
    included = getattr(sys.modules.get("fastapi.routing"), "_IncludedRouter", None)
    if included is not None:
        copyreg.pickle(included, _reduce_included_router)


def _reduce_state(state: Any) -> tuple[Any, ...]:
    with private_api("starlette", "1.11"):
        return type(state), (object.__getattribute__(state, "_state"),)


def _reduce_included_router(router: Any) -> tuple[Any, ...]:
    with private_api("fastapi", "0.168"):
        return type(router), (router.original_router, router.include_context)


def plan_of(app: Application, app_name: str, logging: Any = None) -> list[Plan]:
    """Return the deployments of an application, the one that answers HTTP first.

    Args:
        logging: the `logging_config` of those that have none.

    Raises:
        ConfigError: `app` is no application.
    """
    if not isinstance(app, Application):
        raise ConfigError(f"serve.run takes what .bind() returns, or an ASGI app, not {type(app).__name__}")
    _let_apps_travel()
    names: dict[int, str] = {}  # {id of an application: name of its deployment}
    plans: list[Plan] = []

    def add(one: Application) -> DeploymentHandle:
        if id(one) not in names:
            wanted = name = one.deployment.name
            count = 0
            while name in names.values():
                count += 1
                name = f"{wanted}_{count}"
            names[id(one)] = name
            target, options = one.deployment.func_or_class, one.deployment._options
            options = replace(options, logging_config=options.logging_config or logging)
            ongoing = options.max_ongoing_requests or max(
                ASGI_ONGOING if is_asgi(target) else ONGOING, 2 * batch_size_of(target)
            )
            plan = Plan(replace(options, name=name, max_ongoing_requests=ongoing), target, (), {})
            plans.append(plan)
            plan.args, plan.kwargs = _replaced((one.args, one.kwargs), add)
        return DeploymentHandle(names[id(one)], app_name)

    add(app)
    return plans


def parts_of(app: Application) -> list[Application]:
    """Return an application and all that are bound in it, each once."""
    found: dict[int, Application] = {}  # {its id: application}

    def add(one: Application) -> Application:
        if id(one) not in found:
            found[id(one)] = one
            _replaced((one.args, one.kwargs), add)
        return one

    add(app)
    return [*found.values()]


def _replaced(value: Any, by: Callable[[Application], Any]) -> Any:
    """Return arguments with what `by` makes of each application in them. What has none is returned as it is."""
    if isinstance(value, Application):
        return by(value)
    if type(value) in (list, tuple):
        parts = [_replaced(one, by) for one in value]
        return value if all(map(operator.is_, parts, value)) else type(value)(parts)
    if type(value) is dict:
        before = [*value.values()]
        parts = _replaced(before, by)
        return value if parts is before else dict(zip(value, parts, strict=True))
    if is_dataclass(value) and not isinstance(value, type):
        held = {one.name: getattr(value, one.name, None) for one in fields(value)}
        made = _replaced(held, by)
        if made is not held:
            value = copy.copy(value)
            for name, one in made.items():
                object.__setattr__(value, name, one)  # it may be frozen
    return value
