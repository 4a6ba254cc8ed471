"""What `serve.status()` returns, and what a file for `zmesh serve run` may hold."""

import importlib
import inspect
import os
import sys
import typing
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Any

from zmesh.exceptions import ConfigError
from zmesh.serve.config import DeploymentOptions, HTTPOptions, LoggingConfig
from zmesh.serve.deployment import Application, Deployment, deployment_of, parts_of

_IN_FILE = ("applications", "http_options", "logging_config")
_IN_APPLICATION = ("name", "route_prefix", "import_path", "args", "runtime_env", "deployments", "logging_config")
# Entries of Ray's files that are accepted: what they say is always so here, or not needed.
_NEEDLESS = ("proxy_location", "grpc_options", "external_scaler_enabled")


class ApplicationStatus(StrEnum):
    """The states of an application in Ray. Here there are DEPLOYING, RUNNING and UNHEALTHY."""

    NOT_STARTED, DEPLOYING, DEPLOY_FAILED = "NOT_STARTED", "DEPLOYING", "DEPLOY_FAILED"
    RUNNING, UNHEALTHY, DELETING = "RUNNING", "UNHEALTHY", "DELETING"


class DeploymentStatus(StrEnum):
    """The states of a deployment in Ray. Here there are UPDATING, HEALTHY and UNHEALTHY."""

    UPDATING, HEALTHY, UNHEALTHY = "UPDATING", "HEALTHY", "UNHEALTHY"
    DEPLOY_FAILED, UPSCALING, DOWNSCALING = "DEPLOY_FAILED", "UPSCALING", "DOWNSCALING"


class ProxyStatus(StrEnum):
    """The states of a port in Ray. Here there is HEALTHY, as replicas answer themselves."""

    STARTING, HEALTHY, UNHEALTHY = "STARTING", "HEALTHY", "UNHEALTHY"
    DRAINING, DRAINED = "DRAINING", "DRAINED"


@dataclass(slots=True)
class DeploymentStatusOverview:
    """One deployment.

    Attributes:
        status: a DeploymentStatus, which is equal to its text, such as "HEALTHY".
        message: the last error of a constructor or of `check_health`.
        replica_states: {"RUNNING": number, ...}.
    """

    status: DeploymentStatus
    message: str = ""
    replica_states: dict[str, int] = field(default_factory=dict)


@dataclass(slots=True)
class ApplicationStatusOverview:
    """One application.

    Attributes:
        status: an ApplicationStatus, which is equal to its text, such as "RUNNING".
        message: why, if it is unhealthy.
        last_deployed_time_s: when this version was started, in seconds since 1970.
        route_prefix: of its paths; None: it has no HTTP.
        deployments: {name: status}.
    """

    status: ApplicationStatus
    message: str
    last_deployed_time_s: float
    route_prefix: str | None
    deployments: dict[str, DeploymentStatusOverview]


@dataclass(slots=True)
class ServeStatus:
    """All that is served.

    Attributes:
        applications: {name: status}.
        proxies: {ID of a host that takes requests: status}.
    """

    applications: dict[str, ApplicationStatusOverview]
    proxies: dict[str, ProxyStatus]


@dataclass(slots=True)
class RunTarget:
    """An application for `serve.run_many`; see `serve.run`."""

    target: Any
    name: str = "default"
    route_prefix: str | None = "/"
    logging_config: LoggingConfig | Mapping[str, Any] | None = None


def read(told: Any) -> tuple[dict[str, Any] | None, list[RunTarget]]:
    """Return (HTTP options, applications) of a parsed file. Imports the modules that it names.

    Raises:
        ConfigError: the file has unknown or invalid entries; the text says which.
    """
    _check(told, "the file", _IN_FILE)
    applications = told.get("applications")
    if not isinstance(applications, list) or not applications:
        raise ConfigError("the file needs `applications:`, a list; each has an `import_path: module:app`")
    logging = told.get("logging_config")
    return told.get("http_options"), [_described(one, logging) for one in applications]


def _described(told: Any, logging: Any) -> RunTarget:
    _check(told, "an application", _IN_APPLICATION)
    if "import_path" not in told:
        raise ConfigError("an application needs `import_path: module:app`")
    environment = told.get("runtime_env") or {}
    if os.path.isdir(environment.get("working_dir") or ""):
        sys.path.insert(0, environment["working_dir"])
    app = load(told["import_path"], told.get("args") or {})
    changes = {}
    for one in told.get("deployments") or ():
        _check(one, "a deployment", None)
        if "name" not in one:
            raise ConfigError("each of `deployments:` needs a `name:`")
        changes[one["name"]] = one
    parts = parts_of(app)
    for part in parts:
        part.deployment = _changed(part.deployment, changes, environment)
    names = [part.deployment.name for part in parts]
    unused = [name for name in changes if name not in names]
    if unused:
        raise ConfigError(f"{told['import_path']} has no deployment {unused[0]!r}")
    logging = told.get("logging_config") or logging
    return RunTarget(app, told.get("name", "default"), told.get("route_prefix", "/"), logging)


def _changed(deployment: Deployment, changes: Mapping[str, Any], environment: Mapping[str, Any]) -> Deployment:
    """Return a deployment with the options of a file laid over its own.

    Args:
        changes: {name of a deployment: options}.
        environment: runtime environment of the deployments that have none.
    """
    if deployment.name in changes:
        deployment = deployment.options(**changes[deployment.name])
    if environment:
        held = {"runtime_env": environment, **deployment._options.ray_actor_options}
        deployment = deployment.options(ray_actor_options=held)
    return deployment


def describe(import_paths: Sequence[str]) -> dict[str, Any]:
    """Return what a file says of applications, for `read`."""
    applications = []
    for number, path in enumerate(import_paths):
        app = load(path, {})
        one = {
            "name": f"app{number + 1}" if number else "default",
            "route_prefix": f"/app{number + 1}" if number else "/",
        }
        names = [{"name": name} for name in dict.fromkeys(part.deployment.name for part in parts_of(app))]
        applications.append({**one, "import_path": path, "deployments": names})
    return {"http_options": {"host": "127.0.0.1", "port": 8000}, "applications": applications}


def running(table: Mapping[str, Any], http: HTTPOptions) -> dict[str, Any]:
    """Return what a file says of the applications that run.

    Args:
        table: see Door.table.
        http: of this host. Its secrets are left empty: a file with an empty token is refused.
    """
    applications = []
    for name, entry in table.items():
        _, (prefix, options) = entry["config"]
        told = {"name": name, "route_prefix": prefix, **entry["source"]}
        applications.append({**told, "deployments": [_changes(one) for one in options.values()]})
    told = {name: "" if name in ("token", "ssl_keyfile_password") else one for name, one in _changes(http).items()}
    return {"http_options": told, "applications": applications} if told else {"applications": applications}


def _changes(options: DeploymentOptions | HTTPOptions) -> dict[str, Any]:
    """Return the options that are not the defaults."""
    usual, told = asdict(type(options)()), asdict(options)
    return {name: value for name, value in told.items() if value != usual[name]}


def _check(told: Any, what: str, known: tuple[str, ...] | None) -> None:
    if not isinstance(told, dict):
        raise ConfigError(f"{what} must be a mapping, not {type(told).__name__}")
    for name in told:
        if known is not None and name not in (*known, *_NEEDLESS):
            raise ConfigError(f"{what} has an unknown entry {name!r}; there are: {', '.join(known)}")


def load(import_path: str, args: Mapping[str, Any]) -> Application:
    """Import what `module:name` names, and return it as an application.

    Args:
        args: for a function that builds the application: `def build(args: dict)`.

    Raises:
        ConfigError: there is no such module or name.
    """
    module, found, name = import_path.partition(":")
    if not found:
        module, _, name = import_path.rpartition(".")
    try:
        value: Any = importlib.import_module(module)
        for part in name.split("."):
            value = getattr(value, part)
    except (ImportError, ValueError, AttributeError) as error:
        raise ConfigError(f"{import_path!r} cannot be imported: {error}. Write module:name") from error
    app = _application(import_path, value, args)
    app.source = {"import_path": import_path, **({"args": dict(args)} if args else {})}
    return app


def _application(import_path: str, value: Any, args: Mapping[str, Any]) -> Application:
    if isinstance(value, Application):
        if args:
            raise ConfigError(f"{import_path} is an application and takes no arguments; a function of a dict could")
        return value
    if callable(value) and not isinstance(value, Deployment | type) and _builds(value):
        value = value(*_arguments(import_path, value, args))
        if isinstance(value, Application):
            return value
    return deployment_of(value, {}).bind()


def _builds(value: Any) -> bool:
    """Return whether a function builds an application, rather than answer requests."""
    if not inspect.isfunction(value) or inspect.iscoroutinefunction(value):
        return False
    taken = list(inspect.signature(value).parameters.values())
    name = taken[0].name if taken else "args"
    return "arg" in name or "config" in name or taken[0].annotation is dict or _model(value) is not None


def _arguments(import_path: str, value: Any, args: Mapping[str, Any]) -> list[Any]:
    """Return what a function that builds an application gets: nothing, a dict, or the pydantic model that it names."""
    if not inspect.signature(value).parameters:
        return []
    model = _model(value)
    if model is None:
        return [dict(args)]
    try:
        return [model.model_validate(dict(args))]
    except ValueError as error:  # of pydantic
        raise ConfigError(f"{import_path} does not take these arguments: {error}") from None


def _model(value: Any) -> Any:
    """Return the pydantic model that a function takes first, or None."""
    hints = typing.get_type_hints(value)
    first = next(iter(inspect.signature(value).parameters), "")
    return hints[first] if hasattr(hints.get(first), "model_validate") else None
