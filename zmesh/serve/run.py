"""The functions that start, update, inspect and delete applications. They can be called from any thread."""

import asyncio
import contextlib
import functools
import ipaddress
import signal
import socket
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any, Unpack

from zmesh import actor
from zmesh._api import cluster, internal
from zmesh._api import functions as api
from zmesh._base.log import warn
from zmesh._parallel.latch import Latch
from zmesh.exceptions import ConfigError, MeshError
from zmesh.serve import schema
from zmesh.serve._deploy import (
    get_or_create_listener,
    require_http_packages,
    run_in_replicas,
    run_inline,
)
from zmesh.serve._routing import event_loop, inline
from zmesh.serve._routing.app_table import AppEntry
from zmesh.serve._system_actors import find_listener, nearest_listener
from zmesh.serve.config import HTTPOptions, LoggingConfig, ProxyLocation, _warn_ignored, parse
from zmesh.serve.deployment import Application, Deployment, deployment_of, plan_of
from zmesh.serve.exceptions import RayServeException
from zmesh.serve.handle import DeploymentHandle
from zmesh.serve.schema import (
    ApplicationStatus,
    ApplicationStatusOverview,
    DeploymentStatus,
    DeploymentStatusOverview,
    ProxyStatus,
    RunTarget,
    ServeStatus,
)

if TYPE_CHECKING:
    from zmesh.serve._types import ReplicaKeywords, StartKeywords

_PORT_STATUS_TIMEOUT_S = 5.0
_SHUTDOWN_HINT = "close it first with serve.shutdown() or `zmesh serve shutdown`"


def start(http_options: Mapping[str, Any] | HTTPOptions | None = None, **others: "Unpack[StartKeywords]") -> None:
    """Open the HTTP port of this host. `run` does this with the default options if necessary.

    Args:
        http_options: An HTTPOptions, or a dict of its attributes.
        others: `proxy_location` sets `HTTPOptions.location`. Ray's `detached=False` and `logging_config` are
            ignored with a warning.

    Raises:
        ConfigError: An option is invalid, the certificate cannot be loaded, the port is in use, or the port is already
            open with other options.
    """
    for name in others:
        if name not in ("detached", "logging_config", "proxy_location"):
            raise ConfigError(f"start() has no option {name!r}; use http_options")
    if others.get("detached") is False:
        _warn_ignored("detached=False", "applications live as long as their node")
    if others.get("logging_config") is not None:
        _warn_ignored("serve.start(logging_config=...)", "pass it to serve.run or to a deployment")
    http = (
        http_options
        if isinstance(http_options, HTTPOptions)
        else parse(HTTPOptions, http_options or {}, "http_options")
    )
    require_http_packages()
    http.ssl_context()  # fail now, before the port is opened with these options
    if http.host not in ("127.0.0.1", "localhost", "::1") and not http.token:
        warn(
            "serve.no_token",
            f"anyone who can reach {http.host}:{http.port} can call the applications; set http_options={{'token': "
            "...} to require a token",
        )
    listener = get_or_create_listener(None if http_options is None else http)
    if http_options is None:
        http = api.get(listener.settings.remote())[0]
    if (location := others.get("proxy_location")) is not None:
        http = replace(http, location=location)
    effective = api.get(listener.configure.remote(http))
    if http.port == 0:  # any port will do
        http = replace(http, port=effective.port)
    if differing := [name for name, value in asdict(http).items() if getattr(effective, name) != value]:
        raise ConfigError(f"the port is already open with a different {differing[0]}; {_SHUTDOWN_HINT}")
    if http.location != ProxyLocation.Disabled:
        api.get(listener.listen.remote())


def address() -> str:
    """Return the base URL of this host's HTTP server.

    A remote client gets that of the member to which it is connected, and a warning if the URL works only there.

    Raises:
        RayServeException: Serve is not running on any host.
        ConfigError: HTTP is disabled.
    """
    if nearest_listener() is None:
        raise RayServeException("Serve is not running; call serve.run(app) first")
    listener = get_or_create_listener(None)
    host, port = api.get(listener.listen.remote())
    scheme = "https" if api.get(listener.settings.remote())[0].ssl_certfile else "http"
    url = f"{scheme}://{f'[{host}]' if ':' in host else host}:{port}"
    if relay := internal.node_info().relay:
        _warn_if_unreachable(url, host, relay)
    return url


@functools.lru_cache(maxsize=1)  # this asks the mesh, and a program may call `address` for each request
def _warn_if_unreachable(url: str, host: str, relay: str) -> None:
    listening = ipaddress.ip_address(host)
    member_address = next((node["NodeManagerAddress"] for node in cluster.nodes() if node["NodeID"] == relay), None)
    if member_address is None or not (listening.is_loopback or listening.is_unspecified):
        return
    with (
        contextlib.suppress(OSError),
        socket.socket(socket.AF_INET6 if ":" in member_address else socket.AF_INET) as probe,
    ):
        probe.bind((member_address, 0))
        return  # the member is on this machine
    remedy = "set `host` and `token` in http_options" if listening.is_loopback else "use that address"
    warn(
        "serve.local_address",
        f"{url} works only on the host {member_address}, where Serve runs. To connect from here, {remedy}",
    )


def run(
    target: Application | Deployment | Callable[..., object],
    blocking: bool = False,
    name: str = "default",
    route_prefix: str | None = "/",
    logging_config: LoggingConfig | Mapping[str, Any] | None = None,
    _local_testing_mode: bool = False,
    *,
    _replaced: Collection[str] = (),
    **options: "Unpack[ReplicaKeywords]",
) -> DeploymentHandle:
    """Deploy an application, wait until all its replicas are healthy, and return a handle to its ingress.

    Calling it again with the same name updates the application. The replicas are replaced unless only options such as
    `num_replicas` or `user_config` have changed; see docs/libraries/serve.md. The new replicas start first,
    and the old ones stop when the new ones are healthy. If the new replicas fail to start, the old version keeps
    running and the error is raised. If there are not enough resources for both versions, old replicas are stopped
    first, one at a time.

    Args:
        target: The result of `.bind()`, or any class, function or ASGI app.
        blocking: Block until Ctrl-C, then delete the application.
        name: Name of the application.
        route_prefix: Path prefix of its HTTP requests, such as "/shop". The longest matching prefix wins. None disables
            HTTP for the application.
        logging_config: A LoggingConfig or dict, for the deployments that have none.
        _local_testing_mode: Run the application in this process, without HTTP. `init(local=True)` has the same effect.
        _replaced: Applications that may still hold the route prefix, because they are about to be deleted or moved.
        options: Deployment options, for a target without `.bind()`; see `zmesh.serve.config.DeploymentOptions`.

    Raises:
        ConfigError: An argument is invalid.
        RuntimeError: The application failed to start. The error is also an instance of the class of its cause, such as
            the exception that a constructor raised.

    Example:
        >>> async def hello(request):
        ...     return {"hello": request.query_params.get("name", "world")}
        >>> handle = serve.run(hello, num_replicas=2)
    """
    if isinstance(target, Application):
        if options:
            option = next(iter(options))
            if option in HTTPOptions.__dataclass_fields__:
                raise ConfigError(f"{option} is an HTTP option; use serve.start(http_options={{{option!r}: ...}})")
            raise ConfigError(f"{option} cannot be set on a bound application; pass it to .options() before .bind()")
        app = target
    else:
        app = deployment_of(target, options).bind()
    if not isinstance(name, str) or not name:
        raise ConfigError(f"name must be a non-empty string; got {name!r}")
    if route_prefix is not None:
        if not isinstance(route_prefix, str) or not route_prefix.startswith("/") or "{" in route_prefix:
            raise ConfigError(f"route_prefix must start with '/' and must not contain '{{'; got {route_prefix!r}")
        route_prefix = route_prefix.rstrip("/") or "/"
    plans = plan_of(app, name, logging_config)
    if _local_testing_mode or (api.is_initialized() and _is_local()):
        run_inline(name, plans)
    else:
        run_in_replicas(name, route_prefix, plans, app.source, _replaced)
        inline.remove(name)  # otherwise handles would keep calling an earlier inline version
    if blocking:
        try:
            wait()
        finally:
            delete(name)
    return DeploymentHandle(plans[0].options.name, name)


def run_many(
    targets: Sequence[RunTarget],
    blocking: bool = False,
    _local_testing_mode: bool = False,
    _replaced: Collection[str] = (),
) -> list[DeploymentHandle]:
    """Deploy several applications concurrently, and return their handles. See `run` for the arguments and errors."""
    if not all(isinstance(target, RunTarget) for target in targets):
        raise ConfigError("run_many requires a list such as [serve.RunTarget(app, name='shop', route_prefix='/shop')]")
    names = [target.name for target in targets]
    if len({*names}) < len(names):
        raise ConfigError(f"application names must be unique; got {', '.join(names)}")
    prefixes = [target.route_prefix for target in targets if target.route_prefix is not None]
    if len({*prefixes}) < len(prefixes):
        raise ConfigError(f"route prefixes must be unique; got {', '.join(prefixes)}")

    def start_one(target: RunTarget) -> DeploymentHandle:
        return run(
            target.target,
            name=target.name,
            route_prefix=target.route_prefix,
            logging_config=target.logging_config,
            _local_testing_mode=_local_testing_mode,
            _replaced=_replaced,
        )

    if not (_local_testing_mode or (api.is_initialized() and _is_local())):
        get_or_create_listener(None)  # once, before the threads race to create it
    with ThreadPoolExecutor() as threads:
        handles = list(threads.map(start_one, targets))
    if blocking:
        try:
            wait()
        finally:
            for name in names:
                delete(name)
    return handles


def run_only(targets: Sequence[RunTarget]) -> list[str]:
    """Deploy these applications, and delete all others that were deployed from a config file or a command.

    The others are deleted only after the new ones are running, so a new one can take over their route prefixes.

    Returns:
        The names of the deleted applications.

    Raises:
        Exception: As for `run`. In that case no application has been added or deleted, but some may have been updated.
    """
    names = {target.name for target in targets}
    running = config()["applications"]
    from_config = {app["name"] for app in running if "import_path" in app}
    try:
        run_many(targets, _replaced=names | from_config)
    except Exception:  # the old applications keep running, and new ones may have taken their prefixes
        for name in names - {app["name"] for app in running}:
            delete(name)
        raise
    deleted = sorted(from_config - names)
    for name in deleted:
        delete(name)
    return deleted


def _is_local() -> bool:
    return internal.node_info().is_in_process


def _up_to_date_listener() -> Any:
    """Return a listener that knows all applications, preferably this host's, or None if Serve is not running."""
    nearest = nearest_listener()
    if nearest is None:
        return None
    _, listener = nearest
    api.get(listener.join_applications.remote())
    return listener


def status() -> ServeStatus:
    """Return the status of all applications, as in `status().applications[name].deployments[name].replica_states`."""
    listener = _up_to_date_listener()
    if listener is None:
        return ServeStatus({}, {})
    applications, (proxies, port_errors) = {}, _proxy_statuses()
    (_, table), starting = api.get([listener.table.remote(-1), listener.starting.remote()])
    for name, controller in starting.items():
        with contextlib.suppress(MeshError):  # the controller has just exited
            table.setdefault(name, api.get(controller.entry.remote()))
    for name, entry in table.items():
        state, message, overviews = ApplicationStatus.RUNNING, "", {}
        try:
            overviews = api.get(entry.controller.status.remote())
        except MeshError as error:
            state, message = ApplicationStatus.UNHEALTHY, str(error)
        deployments = {
            deployment_name: DeploymentStatusOverview(**fields) for deployment_name, fields in overviews.items()
        }
        states = {deployment.status for deployment in deployments.values()}
        if DeploymentStatus.UNHEALTHY in states and name not in starting:
            state = ApplicationStatus.UNHEALTHY
        elif states - {DeploymentStatus.HEALTHY}:
            state = ApplicationStatus.DEPLOYING
        messages = [message, *(f"{key}: {value.message}" for key, value in deployments.items() if value.message)]
        messages += port_errors if entry.prefix is not None else []
        applications[name] = ApplicationStatusOverview(
            state, "; ".join(filter(None, messages)), entry.created_at, entry.prefix, deployments
        )
    return ServeStatus(applications, proxies)


def _proxy_statuses() -> tuple[dict[str, ProxyStatus], list[str]]:
    """Return the status of each host that runs Serve, and the errors of those whose port is not open."""
    hostnames = {node["NodeID"]: node["NodeManagerHostname"] for node in cluster.nodes() if node["Alive"]}
    listeners = {host: listener for host in hostnames if (listener := find_listener(host)) is not None}
    calls = {host: listener.port_status.remote() for host, listener in listeners.items()}
    ready = api.wait([*calls.values()], num_returns=len(calls), timeout=_PORT_STATUS_TIMEOUT_S)[0] if calls else []
    proxies, errors = dict.fromkeys(listeners, ProxyStatus.HEALTHY), []
    for host, call in calls.items():
        error, is_draining = "its listener does not respond", False
        if call in ready:
            with contextlib.suppress(MeshError):
                error, is_draining = api.get(call)
        if error:
            proxies[host] = ProxyStatus.UNHEALTHY
            errors.append(f"host {hostnames[host]}: {error}")
        elif is_draining:
            proxies[host] = ProxyStatus.DRAINING
    return proxies, errors


def config() -> dict[str, Any]:
    """Return the configuration of the running applications, in the format of `zmesh serve deploy`."""
    listener = _up_to_date_listener()
    if listener is None:
        return schema.running({}, HTTPOptions())
    (_, table), (http, _) = api.get([listener.table.remote(-1), listener.settings.remote()])
    return schema.running(table, http)


def delete(name: str, _blocking: bool = True) -> None:
    """Delete an application. Its replicas finish their ongoing requests first. An unknown name is ignored."""
    if inline.remove(name):
        return
    listener = _up_to_date_listener()
    controller = api.get(listener.unpublish.remote(name)) if listener is not None else None
    if controller is None:
        return
    deletion = controller.delete.remote()
    if _blocking:
        with contextlib.suppress(MeshError):  # the controller exits without replying
            api.get(deletion)


def shutdown() -> None:
    """Delete all applications and close the HTTP port, on all hosts."""
    inline.remove()
    if not api.is_initialized():
        return
    listener = _up_to_date_listener()
    if listener is None:
        return
    for name in {**api.get(listener.table.remote(-1))[1], **api.get(listener.starting.remote())}:
        delete(name)
    listeners = [find_listener(node["NodeID"]) for node in cluster.nodes() if node["Alive"]]
    for host_listener in filter(None, listeners):
        with contextlib.suppress(MeshError):  # a host has died meanwhile
            api.get(host_listener.close.remote())
            actor.kill(host_listener)


async def shutdown_async() -> None:
    """Like `shutdown`, without blocking the event loop."""
    await asyncio.to_thread(shutdown)


def get_deployment_handle(deployment_name: str, app_name: str = "default") -> DeploymentHandle:
    """Return a handle to a running deployment. Any program or task in the mesh can call this.

    Raises:
        RayServeException: The application or the deployment does not exist.
    """
    if inline.find(app_name, deployment_name) is None:
        deployments = _app_entry(app_name).deployments
        if deployment_name not in deployments:
            raise RayServeException(
                f"application {app_name!r} has no deployment {deployment_name!r}; "
                f"its deployments: {', '.join(deployments)}"
            )
    return DeploymentHandle(deployment_name, app_name)


def get_app_handle(name: str) -> DeploymentHandle:
    """Return a handle to the ingress of an application: the deployment that receives its HTTP requests.

    Raises:
        RayServeException: The application does not exist.
    """
    return DeploymentHandle(inline.ingress_name(name) or _app_entry(name).ingress, name)


def _app_entry(name: str) -> AppEntry:
    """Return an application's entry in the listener's table. Raises RayServeException if it has none."""
    with event_loop.may_wait():  # a replica may block its event loop here: the listener replies immediately
        listener = find_listener()
        table = api.get(listener.table.remote(-1))[1] if listener is not None else {}
        if name not in table and (joined := _up_to_date_listener()) is not None:
            table = api.get(joined.table.remote(-1))[1]
    if name not in table:
        raise RayServeException(
            f"application {name!r} does not exist; running applications: {', '.join(table) or 'none'}"
        )
    entry: AppEntry = table[name]
    return entry


def wait() -> None:
    """Block until Ctrl-C or SIGTERM. It must be called from the main thread."""
    stopped = Latch()
    previous_handler = signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    try:
        stopped.wait()
    except KeyboardInterrupt:
        pass
    finally:
        signal.signal(signal.SIGTERM, previous_handler)
