"""The result types of `serve.status()`, and the config files of `zmesh serve run` and `zmesh serve deploy`."""

import importlib
import inspect
import typing
from annotationlib import Format
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Any

from zmesh._base.functions import signature_of
from zmesh.exceptions import ConfigError
from zmesh.serve._importer import Importer
from zmesh.serve._routing.app_table import AppTable
from zmesh.serve.config import DeploymentOptions, HTTPOptions, LoggingConfig, _warn_ignored
from zmesh.serve.deployment import Application, Deployment, _copy_application, deployment_of, parts_of

_FILE_KEYS = ("applications", "http_options", "logging_config", "proxy_location")
_APPLICATION_KEYS = ("name", "route_prefix", "import_path", "args", "runtime_env", "deployments", "logging_config")
_IGNORED = {  # {key of Ray's config files that is ignored with a warning: the alternative}
    "grpc_options": "zmesh serves only HTTP",
    "external_scaler_enabled": "to scale from outside, deploy again with another num_replicas",
}


class ApplicationStatus(StrEnum):
    """Ray's application states. zmesh reports only DEPLOYING, RUNNING and UNHEALTHY."""

    NOT_STARTED = "NOT_STARTED"
    DEPLOYING = "DEPLOYING"
    DEPLOY_FAILED = "DEPLOY_FAILED"
    RUNNING = "RUNNING"
    UNHEALTHY = "UNHEALTHY"
    DELETING = "DELETING"


class DeploymentStatus(StrEnum):
    """Ray's deployment states. zmesh reports only UPDATING, HEALTHY and UNHEALTHY."""

    UPDATING = "UPDATING"
    HEALTHY = "HEALTHY"
    UNHEALTHY = "UNHEALTHY"
    DEPLOY_FAILED = "DEPLOY_FAILED"
    UPSCALING = "UPSCALING"
    DOWNSCALING = "DOWNSCALING"


class ProxyStatus(StrEnum):
    """Ray's proxy states. zmesh reports only HEALTHY, UNHEALTHY and DRAINING, for the port of a host."""

    STARTING = "STARTING"
    HEALTHY = "HEALTHY"
    UNHEALTHY = "UNHEALTHY"
    DRAINING = "DRAINING"
    DRAINED = "DRAINED"


@dataclass(slots=True)
class DeploymentStatusOverview:
    """The status of one deployment.

    Attributes:
        status: Its state, which compares equal to a string such as "HEALTHY".
        message: Why a replica is missing or has failed its last health check.
        replica_states: The number of replicas in each state, such as {"RUNNING": 2}.
    """

    status: DeploymentStatus
    message: str = ""
    replica_states: dict[str, int] = field(default_factory=dict)


@dataclass(slots=True)
class ApplicationStatusOverview:
    """The status of one application.

    Attributes:
        status: Its state, which compares equal to a string such as "RUNNING".
        message: The messages of its deployments, and the errors of hosts that cannot open their port.
        last_deployed_time_s: When this version was deployed, in seconds since the Unix epoch.
        route_prefix: Its HTTP path prefix, or None if it does not serve HTTP.
        deployments: The status of each deployment, by name.
    """

    status: ApplicationStatus
    message: str
    last_deployed_time_s: float
    route_prefix: str | None
    deployments: dict[str, DeploymentStatusOverview]


@dataclass(slots=True)
class ServeStatus:
    """The status of all applications.

    Attributes:
        applications: The status of each application, by name.
        proxies: The status of the port of each host that runs Serve, by node ID.
    """

    applications: dict[str, ApplicationStatusOverview]
    proxies: dict[str, ProxyStatus]


@dataclass(slots=True)
class RunTarget:
    """An application for `serve.run_many`. The attributes are the arguments of `serve.run`."""

    target: Application | Deployment | Callable[..., object]
    name: str = "default"
    route_prefix: str | None = "/"
    logging_config: LoggingConfig | Mapping[str, Any] | None = None


def read(told: Any) -> tuple[dict[str, Any] | None, list[RunTarget]]:
    """Return the HTTP options and the applications of a parsed config file. Imports the modules that it names.

    Args:
        told: The parsed contents of the file.

    Raises:
        ConfigError: The file has unknown or invalid entries.
    """
    _check_mapping(told, "the config file", _FILE_KEYS)
    applications = told.get("applications")
    if not isinstance(applications, list) or not applications:
        raise ConfigError("the config file needs a list `applications:`, whose entries have `import_path: module:app`")
    logging = told.get("logging_config")
    http = told.get("http_options")
    _check_mapping(http or {}, "http_options", None)
    if http and "token" in http and http["token"] is None:  # probably an unset template variable
        raise ConfigError("`token:` has no value; set one, or remove the key to disable authentication")
    if told.get("proxy_location") not in (None, "EveryNode"):
        http = {**(http or {}), "location": told["proxy_location"]}
    importer = Importer()
    return http, [_run_target(application, logging, importer) for application in applications]


def _run_target(values: Any, logging: Any, importer: Importer) -> RunTarget:
    _check_mapping(values, "an application", _APPLICATION_KEYS)
    if not isinstance(values.get("import_path"), str):
        raise ConfigError("each application needs `import_path: module:app`")
    environment = values.get("runtime_env") or {}
    with importer.applying(environment, values["import_path"]):
        app = _copy_application(load(values["import_path"], values.get("args") or {}))  # another entry may share it
    overrides = {}
    for deployment in values.get("deployments") or ():
        _check_mapping(deployment, "a deployment", None)
        if "name" not in deployment:
            raise ConfigError("each entry of `deployments:` needs a `name:`")
        overrides[deployment["name"]] = deployment
    parts = parts_of(app)
    for part in parts:
        part.deployment = _with_overrides(part.deployment, overrides, environment)
    names = [part.deployment.name for part in parts]
    unknown = [name for name in overrides if name not in names]
    if unknown:
        raise ConfigError(f"{values['import_path']} has no deployment {unknown[0]!r}")
    logging = values.get("logging_config") or logging
    return RunTarget(app, values.get("name", "default"), values.get("route_prefix", "/"), logging)


def _with_overrides(deployment: Deployment, overrides: Mapping[str, Any], environment: Mapping[str, Any]) -> Deployment:
    """Return a deployment with the options from a config file applied.

    Args:
        changes: {deployment name: options}.
        environment: The application's runtime environment. That of the deployment takes precedence, key by key and
            variable by variable.
    """
    if deployment.name in overrides:
        deployment = deployment.options(**overrides[deployment.name])
    if environment:
        actor_options = deployment._options.ray_actor_options
        own = {key: value for key, value in (actor_options.get("runtime_env") or {}).items() if value is not None}
        replaced = ("pip", "uv") if "pip" in own or "uv" in own else ()  # either key overrides both
        merged = {key: value for key, value in environment.items() if key not in replaced} | dict(own)
        if "env_vars" in merged:
            merged["env_vars"] = {**(environment.get("env_vars") or {}), **(own.get("env_vars") or {})}
        deployment = deployment.options(ray_actor_options={**actor_options, "runtime_env": merged})
    return deployment


def describe(import_paths: Sequence[str]) -> dict[str, Any]:
    """Return a config for the applications at these import paths, in the format that `read` accepts."""
    applications = []
    for index, path in enumerate(import_paths):
        app = load(path, {})
        entry = {
            "name": f"app{index + 1}" if index else "default",
            "route_prefix": f"/app{index + 1}" if index else "/",
        }
        names = [{"name": name} for name in dict.fromkeys(part.deployment.name for part in parts_of(app))]
        applications.append({**entry, "import_path": path, "deployments": names})
    return {"http_options": {"host": "127.0.0.1", "port": 8000}, "applications": applications}


def running(table: AppTable, http: HTTPOptions) -> dict[str, Any]:
    """Return a config that describes the running applications.

    Args:
        table: The application table; see `Listener.table`.
        http: This host's HTTP options. Secrets are replaced with empty strings; a config with an empty token is
            rejected, so it cannot open an unprotected port by mistake.
    """
    applications = []
    for name, entry in table.items():
        _, (prefix, options) = entry.config
        values = {"name": name, "route_prefix": prefix, **entry.source}
        applications.append(
            {**values, "deployments": [_non_default_options(deployment) for deployment in options.values()]}
        )
    values = {
        name: "" if name in ("token", "ssl_keyfile_password") else value
        for name, value in _non_default_options(http).items()
    }
    return {"http_options": values, "applications": applications} if values else {"applications": applications}


def _non_default_options(options: DeploymentOptions | HTTPOptions) -> dict[str, Any]:
    """Return the options that differ from their defaults."""
    defaults, values = asdict(type(options)()), asdict(options)
    return {name: value for name, value in values.items() if value != defaults[name]}


def _check_mapping(values: Any, what: str, valid_keys: tuple[str, ...] | None) -> None:
    """Raise ConfigError unless `values` is a dict with only these keys. None allows any keys."""
    if not isinstance(values, dict):
        raise ConfigError(f"{what} must be a mapping; got {type(values).__name__}")
    for name in values:
        if valid_keys is not None and name not in (*valid_keys, *_IGNORED):
            raise ConfigError(f"{what} has an unknown key {name!r}; valid keys: {', '.join(valid_keys)}")
        if valid_keys is not None and name in _IGNORED and values[name]:
            _warn_ignored(name, _IGNORED[name])


def load(import_path: str, args: Mapping[str, Any]) -> Application:
    """Import `module:name` and return it as an application.

    Args:
        import_path: Names an application, a deployment, a class, a function, an ASGI app or a builder function.
        args: Arguments for a builder function such as `def build(args: dict)`.

    Raises:
        ConfigError: The module or the name does not exist, or the arguments are invalid.
    """
    module, colon, name = import_path.partition(":")
    if not colon:
        module, _, name = import_path.rpartition(".")
    try:
        value: Any = importlib.import_module(module)
        for part in name.split("."):
            value = getattr(value, part)
    except (ImportError, ValueError, AttributeError) as error:
        raise ConfigError(f"cannot import {import_path!r}: {error}. The expected form is module:name") from error
    app = _to_application(import_path, value, args)
    app.source = {"import_path": import_path, **({"args": dict(args)} if args else {})}
    return app


def _to_application(import_path: str, value: Any, args: Mapping[str, Any]) -> Application:
    if isinstance(value, Application):
        if args:
            raise ConfigError(
                f"{import_path} is an application and takes no arguments; to pass some, name a builder function that "
                "takes a dict"
            )
        return value
    if callable(value) and not isinstance(value, Deployment | type) and _is_builder(value):
        value = value(*_builder_arguments(import_path, value, args))
        if isinstance(value, Application):
            return value
    elif args:
        raise ConfigError(f"{import_path} takes no arguments, because it is not a builder function")
    return deployment_of(value, {}).bind()


def _is_builder(value: Any) -> bool:
    """Return whether a function builds an application, rather than handling requests."""
    if not inspect.isfunction(value) or inspect.iscoroutinefunction(value):
        return False
    parameters = list(signature_of(value).parameters.values())
    name = parameters[0].name if parameters else "args"
    return "arg" in name or "config" in name or parameters[0].annotation is dict or _argument_model(value) is not None


def _builder_arguments(import_path: str, value: Any, args: Mapping[str, Any]) -> list[Any]:
    """Return the arguments of a builder function: none, a dict, or the pydantic model in its annotation."""
    if not signature_of(value).parameters:
        if args:
            raise ConfigError(f"{import_path} takes no arguments; give it a parameter for their dict")
        return []
    model = _argument_model(value)
    if model is None:
        return [dict(args)]
    try:
        return [model.model_validate(dict(args))]
    except ValueError as error:  # pydantic's ValidationError
        raise ConfigError(f"{import_path} received invalid arguments: {error}") from None


def _argument_model(value: Any) -> Any:
    """Return the pydantic model that annotates a function's first parameter, or None."""
    hints = typing.get_type_hints(value, format=Format.FORWARDREF)
    first = next(iter(signature_of(value).parameters), "")
    return hints[first] if hasattr(hints.get(first), "model_validate") else None
