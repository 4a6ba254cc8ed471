"""The options of deployments and of HTTP: names, defaults and limits. They are checked when they are set."""

import contextlib
import copy
import functools
import logging
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Any, TypeVar

from zmesh.exceptions import ConfigError
from zmesh.options import actors as actor_options

if TYPE_CHECKING:
    import ssl

AUTO = {"min_replicas": 1, "max_replicas": 100, "target_ongoing_requests": 2}  # what num_replicas="auto" stands for
PORT_MAX = 65_535
ONGOING = 5  # requests that a replica answers at once if the user says nothing; Ray's default
_ACTOR_OPTIONS = (
    *("num_cpus", "num_gpus", "memory", "resources", "accelerator_type", "label_selector", "runtime_env"),
)
_NEEDLESS = (  # options of Ray's that are accepted: what they tune is not needed here, or always so
    *("max_surge_percent", "num_cpus", "version"),
)
_FORMER = {"target_num_ongoing_requests_per_replica": "target_ongoing_requests"}  # names in older versions of Ray
_LEFT_OUT = {  # {option of Ray's: what there is instead}
    "deployment_actors": "make the actor in a task, and pass its handle to .bind()",
    "gang_scheduling_config": "use zmesh.util.placement_group in the constructor",
    "middlewares": "wrap the ASGI app",
    "policy": "the number of replicas follows the load",
    "request_router_config": "the least busy replica gets a request",
}

_NUMBER = re.compile(r"\b(int|float)\b")  # in the type of an option

Options = TypeVar("Options")


@dataclass(slots=True)
class AutoscalingConfig:
    """How the number of replicas follows the load: names are Ray's. The load is the number of unfinished requests.

    Attributes:
        min_replicas, max_replicas: limits, from 0 and from 1 on. With 0 the first request starts a replica.
        initial_replicas: number at the start; by default `min_replicas`.
        target_ongoing_requests: unfinished requests a replica that are aimed at.
        upscale_delay_s, downscale_delay_s: how long the load must have been higher or lower, in seconds.
        downscale_to_zero_delay_s: the same for the last replica; by default `downscale_delay_s`.
        upscaling_factor, downscaling_factor: the part of the difference that one step makes up for.
        look_back_period_s: the load is the mean of so many seconds; None: it is the number now.
        metrics_interval_s: that number is read once in so many seconds; None: whenever it changes.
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
        _check_whole("min_replicas", self.min_replicas, 0)
        _check_whole("max_replicas", self.max_replicas, max(1, self.min_replicas))
        if self.initial_replicas is not None:
            _check_whole("initial_replicas", self.initial_replicas, self.min_replicas)
            _check_whole("max_replicas", self.max_replicas, self.initial_replicas)
        for name in ("target_ongoing_requests", "upscaling_factor", "downscaling_factor"):
            check_seconds(name, getattr(self, name), above=0)
        for name in ("upscale_delay_s", "downscale_delay_s"):
            check_seconds(name, getattr(self, name))
        for name in ("look_back_period_s", "metrics_interval_s"):
            if getattr(self, name) is not None:
                check_seconds(name, getattr(self, name), above=0)

    def copy(self, *, update: Mapping[str, Any] | None = None) -> "AutoscalingConfig":
        """Return another one, with the attributes in `update` changed. They are checked when a deployment gets it."""
        other = copy.copy(self)
        for name, value in (update or {}).items():
            setattr(other, name, value)
        return other

    model_copy = copy  # Ray's is a model of pydantic, which has both names


class ProxyLocation(StrEnum):
    """Where Ray takes requests; for `proxy_location=` of programs for Ray. Here each host does."""

    Disabled, HeadOnly, EveryNode = "Disabled", "HeadOnly", "EveryNode"


@dataclass(slots=True)
class HTTPOptions:
    """Where and how requests are taken, for `serve.start(http_options=...)`.

    Attributes:
        host, port: the address; other hosts can reach it if it is not 127.0.0.1. Port 0: any free one.
        root_path: the path under which a proxy serves this address.
        request_timeout_s: a request that takes longer is cancelled, and answered with 408; None or 0: no limit.
        keep_alive_timeout_s: a connection that is idle for longer is closed.
        token: requests need the header `Authorization: Bearer <token>`.
        forwarded_allow_ips: the proxies whose `X-Forwarded-For` and `X-Forwarded-Proto` count: addresses or networks,
            as a list or with commas between them; "*": any client. The name is uvicorn's.
        max_body_bytes: larger bodies are answered with 413.
        ssl_keyfile, ssl_certfile, ssl_keyfile_password, ssl_ca_certs: paths and password, for HTTPS.
        location: accepted for programs of Ray. A host has the port when something is served there.
    """

    host: str = "127.0.0.1"
    port: int = 8000
    root_path: str = ""
    request_timeout_s: float | None = None
    keep_alive_timeout_s: float = 90.0
    token: str | None = None
    max_body_bytes: int = 100_000_000
    ssl_keyfile: str | None = None
    ssl_certfile: str | None = None
    ssl_keyfile_password: str | None = None
    ssl_ca_certs: str | None = None
    location: Any = None
    forwarded_allow_ips: list[str] | str | None = None

    def __post_init__(self) -> None:
        _check_whole("port", self.port, 0)
        if self.port > PORT_MAX:
            raise ConfigError(f"port must be {PORT_MAX} at most, not {self.port}")
        if self.token is not None and not (isinstance(self.token, str) and self.token):
            raise ConfigError(f"token must be a text that is not empty, or None for an open port, not {self.token!r}")
        self.request_timeout_s = self.request_timeout_s or None
        _check_whole("max_body_bytes", self.max_body_bytes, 0)
        if self.request_timeout_s is not None:
            check_seconds("request_timeout_s", self.request_timeout_s, above=0)
        check_seconds("keep_alive_timeout_s", self.keep_alive_timeout_s, above=0)
        if self.ssl_keyfile and not self.ssl_certfile:
            raise ConfigError("ssl_keyfile needs ssl_certfile, the certificate of the key")
        if self.forwarded_allow_ips:
            self.forwarded_allow_ips = _proxies(self.forwarded_allow_ips)

    def ssl_context(self) -> "ssl.SSLContext | None":
        """Read the certificate and its key on this host. Returns None if there is no HTTPS.

        Raises:
            ConfigError: a file is missing, or is not what it should be.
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
                raise ConfigError(f"{name}={path!r} cannot be read: {error.strerror}. Each host needs it") from None
        made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        try:
            # Without a password OpenSSL would ask for one at the terminal, which replicas do not have.
            made.load_cert_chain(self.ssl_certfile, self.ssl_keyfile, self.ssl_keyfile_password or "")
            if self.ssl_ca_certs:
                made.load_verify_locations(self.ssl_ca_certs)
                made.verify_mode = ssl.CERT_REQUIRED
        except ssl.SSLError as error:
            raise ConfigError(
                f"{files} cannot be used: {error}. Give a certificate and its key as PEM, and ssl_keyfile_password if "
                "the key has one"
            ) from None
        return made


@dataclass(slots=True)
class LoggingConfig:
    """How replicas write what their code logs by `logging.getLogger("ray.serve")`, or "zmesh.serve". Names are Ray's.

    Attributes:
        encoding: "TEXT" or "JSON".
        log_level: name or number; less is not written.
        logs_dir: folder for a file of each replica; None: they write to standard error, as `print` does.
        enable_access_log: write a line for each request, too. Ray does so by default.
        additional_log_standard_attrs: attributes of `logging.LogRecord` that are written, too.
    """

    encoding: str = "TEXT"
    log_level: int | str = "INFO"
    logs_dir: str | None = None
    enable_access_log: bool = False
    additional_log_standard_attrs: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        if self.encoding not in ("TEXT", "JSON"):
            raise ConfigError(f"encoding must be 'TEXT' or 'JSON', not {self.encoding!r}")
        known = logging.getLevelNamesMapping()
        if self.log_level not in known and self.log_level not in known.values():
            raise ConfigError(f"log_level must be one of {', '.join(known)}, not {self.log_level!r}")


@dataclass(slots=True)
class DeploymentOptions:
    """The options of a deployment. Names and meaning are Ray's; docs/serve.md has a table.

    Attributes:
        name: by default that of the class or function.
        num_replicas: number of processes, or "auto": between 1 and 100, by the load.
        ray_actor_options: what a replica holds and finds, such as num_cpus, num_gpus and runtime_env.
        max_ongoing_requests: requests that a replica answers at once; others wait.
        max_queued_requests: requests that may wait in a process that sends them; -1: any number.
        backpressure_config: {"status_code": 503 or 429, "retry_after_s": seconds}, the answer to those above.
        user_config: given to the method `reconfigure`; a change restarts nothing.
        autoscaling_config: an AutoscalingConfig, or a dict of its attributes.
        health_check_period_s, health_check_timeout_s: how often `check_health` is called, and how long it may take.
        graceful_shutdown_timeout_s: how long a replica that ends may finish its requests.
        graceful_shutdown_wait_loop_s: so long at least it stays, and sends calls that were on their way to the others.
        max_constructor_retry_count: how often a constructor that raises is tried before `serve.run` gives up.
        rolling_update_percentage: the part of a host's replicas, up to 1, that get a new `user_config` at once; at
            least one does. None: one after the other.
        max_replicas_per_node: no host has more; None: any number.
        placement_group_bundles: each replica gets a placement group of these. It runs in the first bundle, and its
            tasks and actors in any. The group ends with the replica.
        placement_group_strategy: of that group; by default "PACK".
        idempotent: a request may run twice, so it is sent again if its replica dies.
        logging_config: a LoggingConfig, or a dict of its attributes.
    """

    name: str = ""
    num_replicas: int | str | None = None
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
            raise ConfigError(f"name must be a text without '#', not {self.name!r}")
        if self.num_replicas == "auto":
            given: Any = self.autoscaling_config or {}
            if isinstance(given, AutoscalingConfig):
                values = [(one.name, getattr(given, one.name), one.default) for one in fields(given)]
                given = {name: value for name, value, default in values if value != default}
            self.autoscaling_config = parse(AutoscalingConfig, {**AUTO, **given}, "autoscaling_config")
            self.num_replicas = None
        if isinstance(self.autoscaling_config, Mapping):
            self.autoscaling_config = parse(AutoscalingConfig, self.autoscaling_config, "autoscaling_config")
        elif self.autoscaling_config is not None:
            self.autoscaling_config = replace(self.autoscaling_config)
        if isinstance(self.logging_config, Mapping):
            self.logging_config = parse(LoggingConfig, self.logging_config, "logging_config")
        if self.num_replicas is not None:
            _check_whole("num_replicas", self.num_replicas, 1)
            if self.autoscaling_config is not None:
                raise ConfigError("give num_replicas or autoscaling_config, not both")
        for name in ("max_ongoing_requests", "max_replicas_per_node"):
            if getattr(self, name) is not None:
                _check_whole(name, getattr(self, name), 1)
        _check_whole("max_queued_requests", self.max_queued_requests, -1)
        _check_whole("max_constructor_retry_count", self.max_constructor_retry_count, 1)
        part = self.rolling_update_percentage
        if part is not None and not (isinstance(part, int | float) and 0 < part <= 1):
            raise ConfigError(f"rolling_update_percentage must be a number from above 0 to 1, not {part!r}")
        for name in ("health_check_period_s", "health_check_timeout_s"):
            check_seconds(name, getattr(self, name), above=0)
        for name in ("graceful_shutdown_timeout_s", "graceful_shutdown_wait_loop_s"):
            check_seconds(name, getattr(self, name))
        for name in ("ray_actor_options", "backpressure_config"):
            if not isinstance(getattr(self, name), Mapping | None):
                raise ConfigError(f"{name} must be a dict, not {getattr(self, name)!r}")
            setattr(self, name, {key: one for key, one in (getattr(self, name) or {}).items() if one is not None})
        check_seconds("retry_after_s", self.backpressure_config.get("retry_after_s", 1))
        status = self.backpressure_config.get("status_code", 503)
        unknown = [name for name in self.backpressure_config if name not in ("status_code", "retry_after_s")]
        if unknown or status not in (429, 503):
            raise ConfigError("backpressure_config takes status_code, 503 or 429, and retry_after_s")
        unknown = [name for name in self.ray_actor_options if name not in _ACTOR_OPTIONS]
        if unknown:
            raise ConfigError(f"ray_actor_options: {unknown[0]!r} is none of {', '.join(_ACTOR_OPTIONS)}")
        actor_options.parse(self.ray_actor_options)
        if self.placement_group_bundles is not None:
            self._check_group()
        elif self.placement_group_strategy is not None:
            raise ConfigError("placement_group_strategy needs placement_group_bundles")

    def _check_group(self) -> None:
        """Check the bundles, and that a replica can run in the first one."""
        from zmesh.util.placement_group import PlacementGroup, checked_bundles
        from zmesh.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        try:
            bundles = checked_bundles(self.placement_group_bundles, self.placement_group_strategy or "PACK")
            first = PlacementGroupSchedulingStrategy(PlacementGroup(b"", bundles), 0)
            actor_options.parse({"num_cpus": 0, **self.ray_actor_options, "scheduling_strategy": first})
        except ConfigError as error:
            raise ConfigError(f"the placement group of a replica: {error}") from None
        self.placement_group_bundles = bundles

    @property
    def resources(self) -> dict[str, float]:
        """What a replica holds, with its placement group."""
        if bundles := self.placement_group_bundles:
            return {name: sum(one.get(name, 0) for one in bundles) for bundle in bundles for name in bundle}
        given = self.ray_actor_options
        held = {"CPU": given.get("num_cpus"), "GPU": given.get("num_gpus"), "memory": given.get("memory")}
        return {name: amount for name, amount in {**held, **given.get("resources", {})}.items() if amount}

    @property
    def is_scaled(self) -> bool:
        """Whether the number of replicas follows the load."""
        return self.autoscaling_config is not None

    @property
    def first_replicas(self) -> int:
        """The number of replicas at the start."""
        scaling = self.autoscaling_config
        if scaling is None:
            return int(self.num_replicas or 1)
        return scaling.min_replicas if scaling.initial_replicas is None else scaling.initial_replicas


def parse(kind: type[Options], given: Mapping[str, Any], what: str, base: Options | None = None) -> Options:
    """Return options of a kind, with `given` laid over `base`.

    Raises:
        ConfigError: an option is unknown or has an invalid value; the text says what is valid.
    """
    known = [one.name for one in fields(kind)]  # type: ignore[arg-type]
    if not isinstance(given, Mapping):
        raise ConfigError(f"{what} must be a dict, not {given!r}; there are the options {', '.join(known)}")
    given = {_FORMER.get(name, name): value for name, value in given.items()}
    values = dict(given)
    for name in given:
        if name in known:
            continue
        if name not in _NEEDLESS and name not in _LEFT_OUT:
            raise ConfigError(f"{what} has no option {name!r}; there are: {', '.join(known)}")
        if values.pop(name) is None:
            continue
        if name in _LEFT_OUT:
            raise ConfigError(f"{what}: {name} is not supported: {_LEFT_OUT[name]}")
        if name == "max_surge_percent":
            _warn_of_surge()
    for one in fields(kind):  # type: ignore[arg-type]
        if isinstance(values.get(one.name), str) and _NUMBER.search(str(one.type)):
            values[one.name] = _number(values[one.name])
    try:
        return replace(base, **values) if base is not None else kind(**values)  # type: ignore[type-var]
    except TypeError as error:
        raise ConfigError(f"{what}: {error}") from None


@functools.cache  # once in a process
def _warn_of_surge() -> None:
    logging.getLogger("zmesh.serve").warning(
        "max_surge_percent has no effect: two versions never share the requests, so an update starts all new replicas "
        "beside the old ones. To limit their number, let replicas hold resources, by ray_actor_options"
    )


def _proxies(given: Any) -> list[str]:
    """Return the addresses and networks in `forwarded_allow_ips`."""
    import ipaddress

    named = [str(one).strip() for one in (given if isinstance(given, list | tuple) else str(given).split(","))]
    try:
        for one in named if named != ["*"] else ():
            ipaddress.ip_network(one)
    except ValueError as error:
        raise ConfigError(
            f"forwarded_allow_ips takes addresses, networks such as 10.1.0.0/16, or '*': {error}"
        ) from None
    return named


def _number(told: str) -> float | str:
    """Return the number that a text says, as arguments from a shell are texts; else the text."""
    for kind in (int, float):
        with contextlib.suppress(ValueError):
            return kind(told)
    return told


def _check_whole(name: str, value: Any, least: int) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or value < least:
        raise ConfigError(f"{name} must be a whole number from {least} on, not {value!r}")


def check_seconds(name: str, value: Any, above: float | None = None) -> None:
    """Raise ConfigError unless `value` is a number from 0 on, or above `above`."""
    right = isinstance(value, int | float) and not isinstance(value, bool)
    if not right or value < 0 or (above is not None and value <= above):
        raise ConfigError(
            f"{name} must be a number {'from 0 on' if above is None else f'above {above}'}, not {value!r}"
        )
