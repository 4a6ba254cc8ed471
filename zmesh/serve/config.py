"""Options for deployments, autoscaling, logging and the HTTP server. They are validated when they are set."""

import contextlib
import copy
import logging
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Literal

from zmesh._api import internal
from zmesh._base.log import warn
from zmesh._base.validation import check_integer
from zmesh._options import actors as actor_options
from zmesh.exceptions import ConfigError

if TYPE_CHECKING:
    import ssl

AUTO = {"min_replicas": 1, "max_replicas": 100, "target_ongoing_requests": 2}  # the defaults of num_replicas="auto"
PORT_MAX = 65_535
ONGOING = 5  # the default of max_ongoing_requests, as in Ray
_ACTOR_OPTIONS = (
    "num_cpus",
    "num_gpus",
    "memory",
    "resources",
    "accelerator_type",
    "label_selector",
    "runtime_env",
)
_IGNORED = {  # {option that is ignored with a warning: the reason or alternative}
    "max_surge_percent": (
        "two versions never serve requests together, so an update starts all new replicas alongside the old ones. To "
        "limit their number, reserve resources with ray_actor_options"
    ),
    "num_cpus": "to reserve CPUs for a replica, set num_cpus in ray_actor_options",
    "version": "it is an option of a deployment",
}
_RENAMED = {"target_num_ongoing_requests_per_replica": "target_ongoing_requests"}  # renamed by Ray
_UNSUPPORTED = {  # {unsupported Ray option: the alternative}
    "deployment_actors": "create the actor in a task and pass its handle to .bind()",
    "gang_scheduling_config": "use zmesh.util.placement_group in the constructor",
    "middlewares": "wrap the ASGI app in the middleware instead",
    "policy": "autoscaling always follows the number of ongoing requests",
    "request_router_config": "requests always go to the least busy replica",
}

_NUMERIC_ANNOTATION = re.compile(r"\b(int|float)\b")  # matches the annotation of a numeric option


@dataclass(slots=True)
class AutoscalingConfig:
    """How the number of replicas follows the load, which is the number of running and queued requests.

    The names are those of Ray Serve.

    Attributes:
        min_replicas: Minimum number of replicas. With 0, the first request starts a replica.
        max_replicas: Maximum number of replicas, at least 1.
        initial_replicas: Number of replicas at the start. Defaults to `min_replicas`.
        target_ongoing_requests: Target number of ongoing requests per replica.
        upscale_delay_s: Seconds that the load must stay above the target before replicas are added.
        downscale_delay_s: Seconds that the load must stay below the target before replicas are removed.
        downscale_to_zero_delay_s: The delay for removing the last replica. Defaults to `downscale_delay_s`.
        upscaling_factor: Fraction of the missing replicas that one step adds.
        downscaling_factor: Fraction of the surplus replicas that one step removes.
        look_back_period_s: Average the load over this many seconds. None uses the current load.
        metrics_interval_s: Seconds between samples of the load. None samples it whenever it changes.
    """

    min_replicas: int = 1
    max_replicas: int = 1
    initial_replicas: int | None = None
    target_ongoing_requests: float = 2.0
    upscale_delay_s: float = 1.0
    downscale_delay_s: float = 60.0
    downscale_to_zero_delay_s: float | None = None
    upscaling_factor: float = 1.0
    downscaling_factor: float = 1.0
    look_back_period_s: float | None = None
    metrics_interval_s: float | None = None

    def __post_init__(self) -> None:
        check_integer("min_replicas", self.min_replicas, 0)
        check_integer("max_replicas", self.max_replicas, max(1, self.min_replicas))
        if self.initial_replicas is not None:
            check_integer("initial_replicas", self.initial_replicas, self.min_replicas)
            check_integer("max_replicas", self.max_replicas, self.initial_replicas)
        for name in ("target_ongoing_requests", "upscaling_factor", "downscaling_factor"):
            check_seconds(name, getattr(self, name), above=0)
        for name in ("upscale_delay_s", "downscale_delay_s"):
            check_seconds(name, getattr(self, name))
        for name in ("look_back_period_s", "metrics_interval_s"):
            if getattr(self, name) is not None:
                check_seconds(name, getattr(self, name), above=0)

    def copy(self, *, update: Mapping[str, Any] | None = None) -> "AutoscalingConfig":
        """Return a copy with the attributes in `update` changed. They are validated when a deployment receives it."""
        updated = copy.copy(self)
        for name, value in (update or {}).items():
            setattr(updated, name, value)
        return updated

    model_copy = copy  # Ray's class is a pydantic model, which has both names


class ProxyLocation(StrEnum):
    """Which hosts open the HTTP port; see `HTTPOptions.location`."""

    Disabled = "Disabled"
    HeadOnly = "HeadOnly"
    EveryNode = "EveryNode"


@dataclass(slots=True)
class HTTPOptions:
    """Options of the HTTP server, for `serve.start(http_options=...)`.

    An empty `token` raises ConfigError.

    Attributes:
        host: Address to listen on. With the default, 127.0.0.1, other hosts cannot connect.
        port: Port to listen on. 0 selects a free port.
        root_path: Path prefix under which a reverse proxy exposes this server.
        request_timeout_s: Cancel a request after this many seconds and respond with 408. None or 0 means no limit.
        keep_alive_timeout_s: Close a connection that has been idle for this many seconds.
        token: If set, requests need the header `Authorization: Bearer <token>`.
        max_body_bytes: Maximum size of a request body. Larger requests get a 413 response.
        ssl_keyfile: Path of the private key, for HTTPS.
        ssl_certfile: Path of the certificate. Setting it enables HTTPS.
        ssl_keyfile_password: Password of the private key.
        ssl_ca_certs: Path of CA certificates. If set, clients must present a certificate signed by one of them.
        location: With "EveryNode", the default, every host opens the port. With "HeadOnly", only the hosts that
            run Serve's processes anyway do, which includes the one that deploys. With "Disabled", none does, and
            applications are called only through handles.
        forwarded_allow_ips: Proxies whose `X-Forwarded-For` and `X-Forwarded-Proto` headers are trusted, as in uvicorn:
            a list or a comma-separated string of addresses and networks, or "*" for all clients. With None, such
            headers from this host get a warning.
    """

    host: str = "127.0.0.1"
    port: int = 8000
    root_path: str = ""
    request_timeout_s: float | None = None
    keep_alive_timeout_s: float = 90.0
    token: str | None = field(default=None, repr=False)
    max_body_bytes: int = 100_000_000
    ssl_keyfile: str | None = None
    ssl_certfile: str | None = None
    ssl_keyfile_password: str | None = field(default=None, repr=False)
    ssl_ca_certs: str | None = None
    location: ProxyLocation | str | None = None
    forwarded_allow_ips: list[str] | str | None = None

    def __post_init__(self) -> None:
        check_integer("port", self.port, 0, PORT_MAX)
        if self.location not in (None, "NoServer", *ProxyLocation):
            raise ConfigError(f"the proxy location must be one of {', '.join(ProxyLocation)}; got {self.location!r}")
        if self.location is not None:  # each has one spelling, so that options can be compared
            self.location = {"EveryNode": None, "NoServer": "Disabled"}.get(self.location, str(self.location))
        if isinstance(self.token, str):
            self.token = self.token.rstrip("\r\n")  # it may come from a file; headers cannot hold line breaks
        if self.token is not None and not (isinstance(self.token, str) and self.token):
            shown = type(self.token).__name__ if self.token else repr(self.token)
            raise ConfigError(f"token must be a non-empty string, or None to disable authentication; got {shown}")
        self.request_timeout_s = self.request_timeout_s or None
        check_integer("max_body_bytes", self.max_body_bytes, 0)
        if self.request_timeout_s is not None:
            check_seconds("request_timeout_s", self.request_timeout_s, above=0)
        check_seconds("keep_alive_timeout_s", self.keep_alive_timeout_s, above=0)
        if self.ssl_keyfile and not self.ssl_certfile:
            raise ConfigError("ssl_keyfile requires ssl_certfile, the certificate that belongs to the key")
        if self.ssl_ca_certs and not self.ssl_certfile:
            raise ConfigError("ssl_ca_certs requires ssl_certfile, because only HTTPS can check client certificates")
        if self.forwarded_allow_ips:
            self.forwarded_allow_ips = _parse_proxies(self.forwarded_allow_ips)

    def ssl_context(self) -> "ssl.SSLContext | None":
        """Load the certificate and key on this host. Return None if HTTPS is not configured.

        Raises:
            ConfigError: A file is missing or invalid.
        """
        if self.ssl_certfile is None:
            return None
        import ssl

        files = {
            name: path for name in ("ssl_certfile", "ssl_keyfile", "ssl_ca_certs") if (path := getattr(self, name))
        }
        for name, path in files.items():
            try:
                open(path, "rb").close()
            except OSError as error:
                raise ConfigError(
                    f"cannot read {name}={path!r}: {error.strerror}. The file must exist on every host"
                ) from None
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        try:
            # Without a password OpenSSL would ask for one at the terminal, which replicas do not have.
            context.load_cert_chain(self.ssl_certfile, self.ssl_keyfile, self.ssl_keyfile_password or "")
            if self.ssl_ca_certs:
                context.load_verify_locations(self.ssl_ca_certs)
                context.verify_mode = ssl.CERT_REQUIRED
        except ssl.SSLError as error:
            raise ConfigError(
                f"cannot load {files}: {error}. Provide the certificate and key in PEM format, and set "
                "ssl_keyfile_password if the key is encrypted"
            ) from None
        return context


@dataclass(slots=True)
class LoggingConfig:
    """Configuration of the loggers "ray.serve" and "zmesh.serve" in replicas. The names are those of Ray Serve.

    Attributes:
        encoding: "TEXT" or "JSON".
        log_level: Minimum level to log, as a name or a number.
        logs_dir: Directory for one log file per replica. None logs to standard error.
        enable_access_log: Log a line for each request. In Ray, this is enabled by default.
        additional_log_standard_attrs: Further attributes of `logging.LogRecord` to include.
    """

    encoding: Literal["TEXT", "JSON"] = "TEXT"
    log_level: int | str = "INFO"
    logs_dir: str | None = None
    enable_access_log: bool = False
    additional_log_standard_attrs: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        if self.encoding not in ("TEXT", "JSON"):
            raise ConfigError(f"encoding must be 'TEXT' or 'JSON'; got {self.encoding!r}")
        levels = logging.getLevelNamesMapping()
        if self.log_level not in levels and self.log_level not in levels.values():
            raise ConfigError(f"log_level must be one of {', '.join(levels)}; got {self.log_level!r}")


@dataclass(slots=True)
class DeploymentOptions:
    """The options of a deployment. Their names and meanings are those of Ray Serve; see docs/libraries/serve.md.

    `placement_group_bundles` cannot be combined with a `label_selector`. A deployment also accepts `version`, any
    string: when it changes, an update replaces the replicas.

    Attributes:
        name: Name of the deployment. Defaults to the name of the class or function.
        num_replicas: Number of replicas, or "auto" to scale between 1 and 100 with the load.
        ray_actor_options: Resources and environment of each replica, such as num_cpus, num_gpus and runtime_env.
        max_ongoing_requests: Maximum number of requests that a replica handles at once. Further requests are queued.
        max_queued_requests: Maximum number of queued requests in each calling process. -1 means no limit.
        backpressure_config: The HTTP response when the queue is full: {"status_code": 503 or 429, "retry_after_s":
            seconds}.
        user_config: Passed to the deployment's `reconfigure` method. Changing it does not restart replicas.
        autoscaling_config: An AutoscalingConfig, or a dict of its attributes.
        health_check_period_s: Seconds between calls of the deployment's `check_health` method.
        health_check_timeout_s: Seconds that one health check may take.
        graceful_shutdown_timeout_s: Seconds that a stopping replica has to finish its requests, and to deliver the
            responses to their callers.
        graceful_shutdown_wait_loop_s: Minimum seconds that a stopping replica stays alive, so that it can redirect
            calls that were already on their way to other replicas.
        max_constructor_retry_count: Number of attempts at a failing constructor before `serve.run` raises its error.
        rolling_update_percentage: Fraction of a host's replicas, up to 1, that receive a new `user_config` at the same
            time; always at least one replica. None updates them one by one.
        max_replicas_per_node: Maximum number of replicas on one host. None means no limit.
        placement_group_bundles: Give each replica a placement group with these bundles. The replica runs in the first
            bundle, and its tasks and actors in any of them. The group is removed when the replica stops.
        placement_group_strategy: Strategy of that placement group. Defaults to "PACK".
        idempotent: Requests can safely run twice, so they are retried if their replica dies.
        logging_config: A LoggingConfig, or a dict of its attributes.
    """

    name: str = ""
    num_replicas: int | Literal["auto"] | None = None
    ray_actor_options: dict[str, Any] = field(default_factory=dict)
    max_ongoing_requests: int | None = None
    max_queued_requests: int = -1
    backpressure_config: dict[str, Any] = field(default_factory=dict)
    user_config: Any = None
    autoscaling_config: AutoscalingConfig | None = None
    health_check_period_s: float = 10.0
    health_check_timeout_s: float = 30.0
    graceful_shutdown_timeout_s: float = 20.0
    graceful_shutdown_wait_loop_s: float = 2.0
    max_constructor_retry_count: int = 3
    rolling_update_percentage: float | None = None
    max_replicas_per_node: int | None = None
    placement_group_bundles: list[dict[str, float]] | None = None
    placement_group_strategy: str | None = None
    idempotent: bool = False
    logging_config: LoggingConfig | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or "#" in self.name:
            raise ConfigError(f"name must be a string without '#'; got {self.name!r}")
        self._parse_autoscaling()
        if isinstance(self.logging_config, Mapping):
            self.logging_config = parse(LoggingConfig, self.logging_config, "logging_config")
        if self.num_replicas is not None:
            check_integer("num_replicas", self.num_replicas, 1)
            if self.autoscaling_config is not None:
                raise ConfigError("num_replicas and autoscaling_config are mutually exclusive; set only one of them")
        self._check_limits()
        for name in ("ray_actor_options", "backpressure_config"):
            if not isinstance(getattr(self, name), Mapping | None):
                raise ConfigError(f"{name} must be a dict; got {getattr(self, name)!r}")
            setattr(self, name, {key: value for key, value in (getattr(self, name) or {}).items() if value is not None})
        self._check_backpressure()
        unknown = [name for name in self.ray_actor_options if name not in _ACTOR_OPTIONS]
        if unknown:
            raise ConfigError(
                f"ray_actor_options has no option {unknown[0]!r}; valid options: {', '.join(_ACTOR_OPTIONS)}"
            )
        actor_options.parse(self.ray_actor_options)
        if self.placement_group_bundles is not None:
            self._check_placement_group()
        elif self.placement_group_strategy is not None:
            raise ConfigError("placement_group_strategy requires placement_group_bundles")

    def _check_limits(self) -> None:
        for name in ("max_ongoing_requests", "max_replicas_per_node"):
            if getattr(self, name) is not None:
                check_integer(name, getattr(self, name), 1)
        check_integer("max_queued_requests", self.max_queued_requests, -1)
        check_integer("max_constructor_retry_count", self.max_constructor_retry_count, 1)
        fraction = self.rolling_update_percentage
        if fraction is not None and not (isinstance(fraction, int | float) and 0 < fraction <= 1):
            raise ConfigError(f"rolling_update_percentage must be greater than 0 and at most 1; got {fraction!r}")
        for name in ("health_check_period_s", "health_check_timeout_s"):
            check_seconds(name, getattr(self, name), above=0)
        for name in ("graceful_shutdown_timeout_s", "graceful_shutdown_wait_loop_s"):
            check_seconds(name, getattr(self, name))

    def _parse_autoscaling(self) -> None:
        if self.num_replicas == "auto":
            overrides: Any = self.autoscaling_config or {}
            if isinstance(overrides, AutoscalingConfig):
                values = [
                    (option.name, getattr(overrides, option.name), option.default) for option in fields(overrides)
                ]
                overrides = {name: value for name, value, default in values if value != default}
            self.autoscaling_config = parse(AutoscalingConfig, {**AUTO, **overrides}, "autoscaling_config")
            self.num_replicas = None
        if isinstance(self.autoscaling_config, Mapping):
            self.autoscaling_config = parse(AutoscalingConfig, self.autoscaling_config, "autoscaling_config")
        elif self.autoscaling_config is not None:
            self.autoscaling_config = replace(self.autoscaling_config)

    def _check_backpressure(self) -> None:
        check_seconds("retry_after_s", self.backpressure_config.get("retry_after_s", 1))
        status = self.backpressure_config.get("status_code", 503)
        unknown = [name for name in self.backpressure_config if name not in ("status_code", "retry_after_s")]
        if unknown or status not in (429, 503):
            raise ConfigError(
                "backpressure_config accepts only status_code (503 or 429) and retry_after_s; got "
                f"{self.backpressure_config!r}"
            )

    def _check_placement_group(self) -> None:
        """Validate the bundles, and check that a replica fits into the first one."""
        from zmesh.util.placement_group import PlacementGroup, validate_bundles
        from zmesh.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        try:
            bundles = validate_bundles(self.placement_group_bundles, self.placement_group_strategy or "PACK")
            in_first_bundle = PlacementGroupSchedulingStrategy(PlacementGroup(b"", bundles), 0)
            actor_options.parse({"num_cpus": 0, **self.ray_actor_options, "scheduling_strategy": in_first_bundle})
        except ConfigError as error:
            raise ConfigError(f"invalid placement group for a replica: {error}") from None
        self.placement_group_bundles = bundles

    @property
    def resources(self) -> dict[str, float]:
        """The resources that one replica reserves, including its placement group."""
        if bundles := self.placement_group_bundles:
            return {name: sum(other.get(name, 0) for other in bundles) for bundle in bundles for name in bundle}
        options = self.ray_actor_options
        reserved = {"CPU": options.get("num_cpus"), "GPU": options.get("num_gpus"), "memory": options.get("memory")}
        return {name: amount for name, amount in {**reserved, **options.get("resources", {})}.items() if amount}

    @property
    def is_scaled(self) -> bool:
        """Whether autoscaling is enabled."""
        return self.autoscaling_config is not None

    @property
    def first_replicas(self) -> int:
        """The number of replicas at the start."""
        scaling = self.autoscaling_config
        if scaling is None:
            return int(self.num_replicas or 1)
        return scaling.min_replicas if scaling.initial_replicas is None else scaling.initial_replicas


def parse[Options](kind: type[Options], given: Mapping[str, Any], what: str, base: Options | None = None) -> Options:
    """Create an options object from a dict.

    Args:
        kind: The dataclass to create.
        given: Option values. Numbers may be given as strings.
        what: Names the options in error messages.
        base: Supplies the options that `given` omits.

    Raises:
        ConfigError: An option is unknown or has an invalid value.
    """
    valid_names = [option.name for option in fields(kind)]  # type: ignore[arg-type]
    if not isinstance(given, Mapping):
        raise ConfigError(f"{what} must be a dict; got {given!r}. Valid options: {', '.join(valid_names)}")
    given = {_RENAMED.get(name, name): value for name, value in given.items()}
    values = dict(given)
    for name in given:
        if name in valid_names:
            continue
        if name not in _IGNORED and name not in _UNSUPPORTED:
            shown = re.sub(r"([:= ]).+", r"\1***", str(name))  # YAML parses the typo `{token:SECRET}` as a key
            raise ConfigError(f"{what} has no option {shown!r}; valid options: {', '.join(valid_names)}")
        if values.pop(name) is None:
            continue
        if name in _UNSUPPORTED:
            raise ConfigError(f"{what}: {name} is not supported; {_UNSUPPORTED[name]}")
        _warn_ignored(name, _IGNORED[name])
    for option in fields(kind):  # type: ignore[arg-type]
        if isinstance(values.get(option.name), str) and _NUMERIC_ANNOTATION.search(str(option.type)):
            values[option.name] = _parse_number(values[option.name])
    try:
        return replace(base, **values) if base is not None else kind(**values)  # type: ignore[type-var]
    except TypeError as error:
        raise ConfigError(f"{what}: {error}") from None


def _warn_ignored(name: str, reason: str) -> None:
    warn("serve.ignored_option", f"{name} has no effect: {reason}")


def _is_same_value(old: Any, new: Any) -> bool:
    """Return whether an option is unchanged.

    `==` is not enough: a `user_config` may hold arrays or objects that do not define it, and a change of type (from 1
    to True) or of key order must count as a change.
    """
    if isinstance(old, dict) and isinstance(new, dict):
        return _is_same_value(list(old.items()), list(new.items()))
    if isinstance(old, list | tuple) and type(old) is type(new):
        return len(old) == len(new) and all(map(_is_same_value, old, new, strict=False))
    with contextlib.suppress(Exception):
        if type(old) is type(new) and (old == new) is True:
            return True
    return internal.serialize(old, "user_config")[0] == internal.serialize(new, "user_config")[0]


def _removes_setting(old: Any, new: Any) -> bool:
    """Return whether a `user_config` or one of its keys is removed. `reconfigure` cannot be expected to undo it."""
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        return any(key not in new or (new[key] is not None and _removes_setting(old[key], new[key])) for key in old)
    return old is not None and new is None


def _parse_proxies(value: Any) -> list[str]:
    """Return the addresses and networks in `forwarded_allow_ips`."""
    import ipaddress

    entries = [str(entry).strip() for entry in (value if isinstance(value, list | tuple) else str(value).split(","))]
    try:
        if entries != ["*"]:
            for entry in entries:
                ipaddress.ip_network(entry)
    except ValueError as error:
        raise ConfigError(
            f"forwarded_allow_ips must hold IP addresses, networks such as 10.1.0.0/16, or '*': {error}"
        ) from None
    return entries


def _parse_number(text: str) -> float | str:
    """Convert a string, such as a command-line argument, to a number. Return it unchanged if it is not one."""
    for kind in (int, float):
        with contextlib.suppress(ValueError):
            return kind(text)
    return text


def check_seconds(name: str, value: Any, above: float | None = None) -> None:
    """Raise ConfigError unless `value` is a non-negative number, and greater than `above` if that is given."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    if not is_number or value < 0 or (above is not None and value <= above):
        expected = "a non-negative number" if above is None else f"a number greater than {above}"
        raise ConfigError(f"{name} must be {expected}; got {value!r}")
