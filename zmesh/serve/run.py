"""Starts, changes and ends applications: `run`, `start`, `status`, `delete` and `shutdown`. Any thread."""

import asyncio
import contextlib
import hashlib
import importlib.util
import inspect
import logging
import os
import signal
import sys
import sysconfig
import threading
import time
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from typing import Any

import zmesh.serve.home as home
import zmesh.serve.local as local
import zmesh.serve.router as router
import zmesh.serve.schema as schema
from zmesh import actor, api, cluster
from zmesh.exceptions import ActorDiedError, ActorError, ActorNotFoundError, ConfigError, MeshError
from zmesh.options.environments import files_of
from zmesh.runtime.program import preload
from zmesh.runtime.values import serialization
from zmesh.serve.config import HTTPOptions, LoggingConfig, parse
from zmesh.serve.deployment import Application, Plan, deployment_of, plan_of
from zmesh.serve.exceptions import RayServeException
from zmesh.serve.handle import DeploymentHandle
from zmesh.serve.hosts import planting, room
from zmesh.serve.hosts.planting import Served
from zmesh.serve.schema import (
    ApplicationStatus,
    ApplicationStatusOverview,
    DeploymentStatus,
    DeploymentStatusOverview,
    ProxyStatus,
    RunTarget,
    ServeStatus,
)

_log = logging.getLogger("zmesh.serve")
_SHUT_DOWN = "first close it by serve.shutdown(), or `zmesh serve shutdown`"
_HOLD_S = 5.0  # a keeper that does not answer by then has not begun
_FILES_S = 5.0  # how long a start is watched for a lack of open files, and how long that may last
_NEED_NEW_REPLICAS = (  # options that a replica reads when it starts
    *("ray_actor_options", "max_ongoing_requests", "max_queued_requests", "backpressure_config", "idempotent"),
    *("logging_config", "is_scaled", "placement_group_bundles", "placement_group_strategy"),
)


class _NoFilesError(ConfigError):
    """The node's limit of open files is too low for the processes of serve."""


def start(http_options: Mapping[str, Any] | HTTPOptions | None = None, **others: Any) -> None:
    """Open the port of this host. `run` does it with the defaults. If it is open, it stays as it is, with a warning.

    Args:
        http_options: see zmesh.serve.config.HTTPOptions.
        others: `detached`, `logging_config` and `proxy_location`, which programs of Ray give and nothing needs here:
            applications live as long as their node.

    Raises:
        ConfigError: an option is invalid, a certificate cannot be used, or the port is taken.
    """
    for name in others:
        if name not in ("detached", "logging_config", "proxy_location"):
            raise ConfigError(f"start() has no option {name!r}; there is http_options")
    http = (
        http_options
        if isinstance(http_options, HTTPOptions)
        else parse(HTTPOptions, http_options or {}, "http_options")
    )
    _needs_extra()
    http.ssl_context()  # else the first replica would find the mistake, when the port has these options for good
    if http.host not in ("127.0.0.1", "localhost", "::1") and not http.token:
        _log.warning(
            "anybody who reaches %s:%s may call what is served: http_options={'token': ...}", http.host, http.port
        )
    door = _door(None if http_options is None else http)
    found = http if http_options is None else api.get(door.configure.remote(http))
    differ = [name for name, value in asdict(http).items() if getattr(found, name) != value]
    if http.token not in (None, found.token) or (http.ssl_certfile and not found.ssl_certfile):
        raise ConfigError(f"the port is open without this token or certificate: {_SHUT_DOWN}")
    if differ:
        _log.warning("the port is open with another %s, which stays: %s", differ[0], _SHUT_DOWN)
    if "Disabled" in (others.get("proxy_location"), http.location) or http.location == "NoServer":
        _log.warning("each host opens its port all the same; an application with route_prefix=None has no paths")
    api.get(door.listen.remote())


def address() -> str:
    """Return the URL at which this host answers.

    Raises:
        RayServeException: nothing is served.
    """
    door = _found()
    if door is None:
        raise RayServeException("nothing is served here: call serve.run(app)")
    host, port = api.get(door.listen.remote())
    scheme = "https" if api.get(door.settings.remote())[0].ssl_certfile else "http"
    return f"{scheme}://{f'[{host}]' if ':' in host else host}:{port}"


def run(
    target: Any,
    blocking: bool = False,
    name: str = "default",
    route_prefix: str | None = "/",
    logging_config: LoggingConfig | Mapping[str, Any] | None = None,
    _local_testing_mode: bool = False,
    *,
    _replaced: Collection[str] = (),
    **options: Any,
) -> DeploymentHandle:
    """Serve an application, and return a handle when all its replicas are healthy.

    A second call with the same name updates it: with new code new replicas start first, and the old ones end when the
    new ones are healthy. If they do not come up, nothing changes, and this raises. Without room for both, old ones
    end first, one by one.

    Args:
        target: what `.bind()` returns, or any class, function or ASGI app.
        blocking: wait until Ctrl-C, and then end the application.
        name: of the application.
        route_prefix: the paths that it answers, such as "/shop"; the longest that fits wins. None: no HTTP.
        logging_config: for deployments that have none; see zmesh.serve.config.LoggingConfig.
        _local_testing_mode: run it inline, in this process, without HTTP; `init(local=True)` does the same.
        _replaced: applications that may still have its prefix, as they will end or get another one.
        options: for a target without `.bind()`: see zmesh.serve.config.DeploymentOptions.

    Raises:
        ConfigError: an argument is invalid.
        RuntimeError: the application did not start. The error is also an instance of the class that caused this, such
            as what the constructor of a deployment raised.

    Example:
        >>> async def hello(request):
        ...     return {"hello": request.query_params.get("name", "world")}
        >>> handle = serve.run(hello, num_replicas=2)
    """
    if isinstance(target, Application):
        if options:
            wrong = next(iter(options))
            if wrong in HTTPOptions.__dataclass_fields__:
                raise ConfigError(f"{wrong}= belongs to the host: write serve.start(http_options={{{wrong!r}: ...}})")
            raise ConfigError(f"{wrong}= belongs to the deployment: write .options(...) before .bind()")
        app = target
    else:
        app = deployment_of(target, options).bind()
    if not isinstance(name, str) or not name:
        raise ConfigError(f"name must be a text that is not empty, not {name!r}")
    if route_prefix is not None:
        if not isinstance(route_prefix, str) or not route_prefix.startswith("/") or "{" in route_prefix:
            raise ConfigError(f"route_prefix must begin with '/' and be without '{{', not {route_prefix!r}")
        route_prefix = route_prefix.rstrip("/") or "/"
    plans = plan_of(app, name, logging_config)
    if _local_testing_mode or (api.is_initialized() and _is_local()):
        _run_inline(name, plans)
    else:
        _run_in_replicas(name, route_prefix, plans, app.source, _replaced)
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
    """Serve several applications, which start at the same time. The arguments and errors are those of `run`."""
    if not all(isinstance(one, RunTarget) for one in targets):
        raise ConfigError("run_many takes a list such as [serve.RunTarget(app, name='shop', route_prefix='/shop')]")
    names = [one.name for one in targets]
    if len({*names}) < len(names):
        raise ConfigError(f"each application needs a name of its own, not {', '.join(names)}")
    prefixes = [one.route_prefix for one in targets if one.route_prefix is not None]
    if len({*prefixes}) < len(prefixes):
        raise ConfigError(f"each application needs a route prefix of its own, not {', '.join(prefixes)}")

    def start_one(one: RunTarget) -> DeploymentHandle:
        return run(
            one.target,
            name=one.name,
            route_prefix=one.route_prefix,
            logging_config=one.logging_config,
            _local_testing_mode=_local_testing_mode,
            _replaced=_replaced,
        )

    if not (_local_testing_mode or (api.is_initialized() and _is_local())):
        _door(None)  # before they each make one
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
    """Serve these applications, and end the others that came from a file or command.

    Returns:
        The names of those that have ended. They do so when all others answer, which may have their prefixes.

    Raises:
        Exception: as `run`. No application has been added or ended then; others may have been updated.
    """
    names = {one.name for one in targets}
    before = config()["applications"]
    known = {one["name"] for one in before if "import_path" in one}
    try:
        run_many(targets, _replaced=names | known)
    except Exception:  # new ones may have the prefixes of those that stay now
        for name in names - {one["name"] for one in before}:
            delete(name)
        raise
    ended = sorted(known - names)
    for name in ended:
        delete(name)
    return ended


def _is_local() -> bool:
    return bool(api.auto_init().information.get("local"))


def _run_inline(name: str, plans: list[Plan]) -> None:
    from zmesh.serve.running.servable import Servable

    local.forget(name)
    for plan in reversed(plans):  # those that others take as arguments come first
        servable = Servable(plan.target, plan.args, plan.kwargs, inline=True)
        if servable.init is not None:
            home.run(servable.init)
        local.Inline(name, plan.options.name, servable)
        if plan.options.user_config is not None:
            servable.function("reconfigure")[0](plan.options.user_config)


def _run_in_replicas(
    name: str, prefix: str | None, plans: list[Plan], source: dict[str, Any], replaced: Collection[str]
) -> None:
    if prefix is not None:
        _needs_extra()
    door = _door(None)
    known = api.get(door.check.remote(name, prefix, [*replaced]))
    packed = [serialization.pack((one.target, one.args, one.kwargs), one.options.name) for one in plans]
    needed = [preload.heavy_modules([plan.target, *_used(plan.target)]) for plan in plans]
    deployments = [(serialization.to_inline(one), one.refs, names) for one, names in zip(packed, needed, strict=True)]
    options = {plan.options.name: plan.options for plan in plans}
    digest = _digest([blob for blob, *_ in deployments], plans)
    if known is not None and known["digest"] == digest and (known["prefix"] is None) == (prefix is None):
        api.get(known["keeper"].update.remote(options, prefix))
        return
    born, (http, _) = api.get([door.birth.remote(name), door.settings.remote()])
    here = router.this_host()
    short = frozenset() if known is None else room.lacking(options.values())
    served = Served(name, os.urandom(4).hex(), born, here, digest, deployments, prefix, options, http, source, short)
    keeper = planting.keeper(served, here, door)
    failed = False
    try:
        overtaken = api.get(door.expect.remote(name, keeper))
        if overtaken is not None:  # it may wait for room for ever, and hold what this one needs
            _give_up(overtaken)
        _warn_if_too_large(plans)
        _get_started(keeper.start.remote())
    except ActorDiedError as error:
        text = f"application {name!r} was deleted while it started, or replaced: {error}"
        raise _also_runtime_error(RayServeException(text)) from None
    except BaseException as error:
        error.add_note(f"zmesh.serve: the application {name!r} has not started")
        _give_up(keeper)
        if isinstance(error, Exception):
            failed = True
            _also_runtime_error(error)
        raise
    finally:
        door.expect_no_longer.remote(name, keeper, failed)
    if short:
        api.get(keeper.filled_everywhere.remote())


def _get_started(ref: Any) -> None:
    """Wait for a call that needs new processes.

    Raises:
        ConfigError: the node has too few open files left to start them, and no other work will free any.
    """
    before, deadline = "", time.monotonic() + _FILES_S
    while not api.wait([ref], timeout=1.0)[0]:
        demands = cluster.status()["demands"]
        why = next((one["waits_for"] for one in demands if "open files" in one["waits_for"]), "")
        if why and not before:
            deadline = time.monotonic() + _FILES_S
        before = why
        if time.monotonic() < deadline:
            continue
        if why and not any(one["attached"] for one in demands):  # no task runs that could end
            raise _NoFilesError(f"serve needs a process for the port, each application and each replica, but {why}")
        if why:
            _log.warning("replicas may have to wait until other work ends: %s", why)
        break
    api.get(ref)


def _also_runtime_error(error: Exception) -> Exception:
    """Make an error an instance of RuntimeError too, which is what Ray raises for a failed deployment. Return it."""
    cls = type(error)
    if not isinstance(error, RuntimeError):
        with contextlib.suppress(TypeError):  # a built-in or final class
            names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "__slots__": ()}
            object.__setattr__(error, "__class__", type(cls.__name__, (cls, RuntimeError), names))
    return error


def _warn_if_too_large(plans: list[Plan]) -> None:
    """Say so if the mesh as it is has no room for all replicas. It may grow, so this is no error."""
    wanted: dict[str, float] = {}  # {resource: amount}
    for one in (plan.options for plan in plans):
        for name, amount in one.resources.items():
            wanted[name] = wanted.get(name, 0) + amount * one.first_replicas
        most = one.max_replicas_per_node
        if most is not None and one.first_replicas > most * sum(node["Alive"] for node in cluster.nodes()):
            _log.warning("%s lacks replicas until more hosts join, as max_replicas_per_node is %d", one.name, most)
    for name, amount in wanted.items():
        there = cluster.cluster_resources().get(name, 0)
        if there < amount:
            _log.warning("the replicas need %g %s, and the mesh has %g: they wait for more hosts", amount, name, there)


def _give_up(keeper: Any) -> None:
    """End a version that has failed or was interrupted, unless it has taken over: the old one ends then."""
    has_taken_over = False
    try:
        with contextlib.suppress(MeshError):
            has_taken_over = api.get(keeper.hold.remote(), timeout=_HOLD_S)
    finally:
        if not has_taken_over:
            actor.kill(keeper)


def _used(target: Any) -> list[Any]:
    """Return the values of the global variables that a class or function names."""
    functions = [one for one in (target, *getattr(target, "__dict__", {}).values()) if inspect.isfunction(one)]
    return [one.__globals__[name] for one in functions for name in one.__code__.co_names if name in one.__globals__]


def _digest(blobs: list[bytes], plans: list[Plan]) -> str:
    """Return a digest of what cannot change without new replicas: the program's code, arguments and some options."""
    told = hashlib.sha256()
    for blob in blobs:
        told.update(blob)
    for plan in plans:
        told.update(repr([plan.options.name, *(getattr(plan.options, one) for one in _NEED_NEW_REPLICAS)]).encode())
        environment = plan.options.ray_actor_options.get("runtime_env") or {}
        if "working_dir" in environment:
            told.update(repr(files_of(environment["working_dir"], module=False)).encode())
    known = tuple(sysconfig.get_paths()[one] for one in ("stdlib", "platstdlib", "purelib", "platlib"))
    own = os.path.dirname(api.__file__)
    for module in sorted(filter(None, (getattr(one, "__file__", None) for one in list(sys.modules.values())))):
        if not module.startswith((*known, own)) and "site-packages" not in module:
            with contextlib.suppress(OSError), open(module, "rb") as file:
                told.update(hashlib.sha256(file.read()).digest())
    return told.hexdigest()


def _needs_extra() -> None:
    missing = [one for one in ("uvicorn", "starlette", "httptools") if importlib.util.find_spec(one) is None]
    if missing:
        raise ConfigError(
            f"HTTP needs {missing[0]}: pip install httptools starlette uvicorn websockets, or pass route_prefix=None "
            "to use only handles"
        )


# The door.


def _door(http: HTTPOptions | None) -> Any:
    """Return the door of this host. It is made if there is none; None: as that of another host, or by the defaults."""
    found = _found()
    if found is None:
        found = planting.door(http or _of_others(), router.this_host())
        try:
            _get_started(found.settings.remote())
        except _NoFilesError:
            actor.kill(found)  # else `status` and `shutdown` would wait for it
            raise
    return found


def _of_others() -> HTTPOptions:
    """Return what `start` was given on another host, such as a token; else the defaults."""
    here = router.this_host()
    for host in [node["NodeID"] for node in cluster.nodes() if node["Alive"] and node["NodeID"] != here]:
        if (door := _found(host)) is not None:
            with contextlib.suppress(ActorError):
                return planting.moved(api.get(door.settings.remote())[0], host, here)
    return HTTPOptions()


def _found(host: str = "") -> Any:
    try:
        return actor.get_actor(router.door_of(host or router.this_host()), router.NAMESPACE)
    except ActorNotFoundError:
        return None


# What runs.


def status() -> ServeStatus:
    """Return what is served: `status().applications[name].deployments[name].replica_states`."""
    door = _found()
    if door is None:
        return ServeStatus({}, {})
    applications = {}
    (_, table), starting = api.get([door.table.remote(-1), door.starting.remote()])
    for name, keeper in starting.items():
        with contextlib.suppress(MeshError):  # it has just ended
            table.setdefault(name, api.get(keeper.entry.remote()))
    for name, entry in table.items():
        state, message, told = ApplicationStatus.RUNNING, "", {}
        try:
            told = api.get(entry["keeper"].status.remote())
        except MeshError as error:
            state, message = ApplicationStatus.UNHEALTHY, str(error)
        deployments = {one: DeploymentStatusOverview(**facts) for one, facts in told.items()}
        if any(one.status != DeploymentStatus.HEALTHY for one in deployments.values()):
            state = ApplicationStatus.DEPLOYING
        applications[name] = ApplicationStatusOverview(state, message, entry["born"], entry["prefix"], deployments)
    hosts = [node["NodeID"] for node in cluster.nodes() if node["Alive"]]
    return ServeStatus(applications, dict.fromkeys(hosts, ProxyStatus.HEALTHY))


def config() -> dict[str, Any]:
    """Return what a file for `zmesh serve deploy` says of the applications that run."""
    door = _found()
    if door is None:
        return schema.running({}, HTTPOptions())
    (_, table), (http, _) = api.get([door.table.remote(-1), door.settings.remote()])
    return schema.running(table, http)


def delete(name: str, _blocking: bool = True) -> None:
    """End an application. Its replicas finish the requests that they have. An unknown name is ignored."""
    if local.forget(name):
        return
    door = _found()
    keeper = api.get(door.withdraw.remote(name)) if door is not None else None
    if keeper is None:
        return
    ended = keeper.delete.remote()
    if _blocking:
        with contextlib.suppress(MeshError):  # the keeper ends, and does not answer
            api.get(ended)


def shutdown() -> None:
    """End all applications, and close the port, on all hosts."""
    local.forget()
    if not api.is_initialized():
        return
    door = _found()
    if door is None:
        return
    for name in {**api.get(door.table.remote(-1))[1], **api.get(door.starting.remote())}:
        delete(name)
    doors = [_found(node["NodeID"]) for node in cluster.nodes() if node["Alive"]]
    for one in filter(None, doors):
        with contextlib.suppress(MeshError):  # a host has died meanwhile
            api.get(one.close.remote())
            actor.kill(one)


async def shutdown_async() -> None:
    """Do the same in an event loop, which goes on meanwhile."""
    await asyncio.to_thread(shutdown)


def get_deployment_handle(deployment_name: str, app_name: str = "default") -> DeploymentHandle:
    """Return a handle of a deployment that runs, from any program or task.

    Raises:
        RayServeException: there is no such deployment.
    """
    if local.find(app_name, deployment_name) is None:
        found = _entry(app_name)["deployments"]
        if deployment_name not in found:
            raise RayServeException(f"application {app_name!r} has no {deployment_name!r}; it has: {', '.join(found)}")
    return DeploymentHandle(deployment_name, app_name)


def get_app_handle(name: str) -> DeploymentHandle:
    """Return a handle of the first deployment of an application, the one that answers HTTP.

    Raises:
        RayServeException: there is no such application.
    """
    return DeploymentHandle(local.first(name) or _entry(name)["ingress"], name)


def _entry(name: str) -> dict[str, Any]:
    with home.may_wait():  # in a replica, too: the door answers at once
        door = _found()
        table = api.get(door.table.remote(-1))[1] if door is not None else {}
    if name not in table:
        raise RayServeException(f"there is no application {name!r}; there are: {', '.join(table) or 'none'}")
    entry: dict[str, Any] = table[name]
    return entry


def wait() -> None:
    """Wait until Ctrl-C or SIGTERM. Main thread only."""
    stopped = threading.Event()
    before = signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    try:
        stopped.wait()
    except KeyboardInterrupt:
        pass
    finally:
        signal.signal(signal.SIGTERM, before)
