"""The steps of `serve.run`: finds the listener, then updates an application in place or starts a new version."""

import contextlib
import hashlib
import inspect
import logging
import os
import sys
import time
from collections.abc import Collection
from dataclasses import fields
from typing import Any

from zmesh import actor
from zmesh._api import cluster, internal
from zmesh._api import functions as api
from zmesh._base.extras import require
from zmesh._base.log import warn
from zmesh._base.user_modules import is_user_file
from zmesh._options.archives import files_of
from zmesh.exceptions import ActorDiedError, ActorError, ConfigError, MeshError
from zmesh.serve._controller import bootstrap, rolling_update
from zmesh.serve._controller.bootstrap import AppSpec
from zmesh.serve._module_apps import pack
from zmesh.serve._routing import event_loop, inline
from zmesh.serve._routing.app_table import AppEntry
from zmesh.serve._system_actors import find_listener, this_host
from zmesh.serve.config import DeploymentOptions, HTTPOptions, ProxyLocation, _is_same_value, _removes_setting
from zmesh.serve.deployment import DeploymentPlan, has_app_factory
from zmesh.serve.exceptions import RayServeException

_log = logging.getLogger("zmesh.serve")
_ABORT_TIMEOUT_S = 5.0  # a controller that does not reply within this time is assumed not to have started
# For this many seconds, a starting process is checked for a shortage of file descriptors on the node. A shortage that
# then lasts equally long is reported.
_OPEN_FILES_TIMEOUT_S = 5.0
_RESOURCE_TOLERANCE = 0.01  # for the rounding of fractional amounts
_STARTUP_OPTIONS = (  # options that a replica reads when it starts
    "ray_actor_options",
    "max_ongoing_requests",
    "max_queued_requests",
    "backpressure_config",
    "idempotent",
    "logging_config",
    "is_scaled",
    "placement_group_bundles",
    "placement_group_strategy",
)


class _NoFilesError(ConfigError):
    """The node's limit on open files is too low for Serve's processes."""


def run_inline(name: str, plans: list[DeploymentPlan]) -> None:
    """Construct an application's deployments in this process, replacing an inline application of the same name."""
    from zmesh.serve._server.user_callable import UserCallable

    inline.remove(name)
    for plan in reversed(plans):  # dependencies first
        servable = UserCallable(plan.target, plan.args, plan.kwargs, inline=True)
        if servable.init is not None:
            event_loop.run(servable.init)
        inline.register(name, plan.options.name, servable)
        if plan.options.user_config is not None:
            result = servable.function("reconfigure")[0](plan.options.user_config)
            if inspect.iscoroutine(result):
                event_loop.run(result)


def run_in_replicas(
    name: str, prefix: str | None, plans: list[DeploymentPlan], source: dict[str, Any], replaced: Collection[str]
) -> None:
    """Deploy an application to replica processes, and wait until it serves requests.

    Args:
        prefix: The route prefix, or None if the application does not serve HTTP.
        plans: Its deployments, with the ingress first.
        source: See `Application.source`.
        replaced: Applications that may still hold the route prefix, because they are about to be deleted or moved.
    """
    if prefix is not None:
        require_http_packages()
    listener = get_or_create_listener(None)
    http, _ = api.get(listener.settings.remote())
    if http.location == ProxyLocation.Disabled:
        prefix = None
    running = api.get(listener.lookup.remote(name, prefix, [*replaced]))
    # FastAPI evaluates string annotations in each replica, so the names in them must be sent along. An app factory
    # may use FastAPI even though this process has not imported it.
    with internal.sending_annotations("fastapi" in sys.modules or any(has_app_factory(plan.target) for plan in plans)):
        packed = [pack(plan) for plan in plans]
    preloads = [internal.heavy_modules([plan.target]) for plan in plans]
    deployments = [(part.blob, part.refs, modules) for part, modules in zip(packed, preloads, strict=True)]
    options = {plan.options.name: plan.options for plan in plans}
    digest = f"{_digest([part.comparable for part in packed], plans)} {internal.snapshot_digest()}"
    _require_capacity(options.values())
    if running is not None:
        reason = _why_replace(running, digest, options, prefix, source)
        if not reason:
            _warn_if_too_large(plans)
            _wait_for_update(running.controller.update.remote(options, prefix))
            return
        _log.info("replacing the replicas of %r: %s", name, reason)
    created_at = api.get(listener.new_timestamp.remote(name))
    here = this_host()
    scarce = frozenset() if running is None else rolling_update.scarce_resources(options.values())
    needs_ports = prefix is not None and http.location != ProxyLocation.HeadOnly
    spec = AppSpec(
        name,
        os.urandom(4).hex(),
        created_at,
        here,
        digest,
        deployments,
        prefix,
        options,
        http,
        source,
        scarce,
        on_every_host=needs_ports or not _fit_on_any_host(options.values()),
        creator=here,
    )
    controller = bootstrap.ensure_controller(spec, here, listener)
    _start(name, plans, controller, listener)
    if scarce:
        _wait_for_update(controller.wait_until_all_ready.remote())


def _start(name: str, plans: list[DeploymentPlan], controller: Any, listener: Any) -> None:
    """Start the replicas of a new controller. If that fails, stop it."""
    failed = False
    try:
        superseded = api.get(listener.begin_start.remote(name, controller))
        if superseded is not None:  # it might wait for resources forever, while holding some that this one needs
            _abort_start(superseded)
        _warn_if_too_large(plans)
        _wait_for_processes(controller.start.remote())
    except ActorDiedError as error:
        text = f"application {name!r} was deleted or replaced while it was starting: {error}"
        raise _also_runtime_error(RayServeException(text)) from None
    except BaseException as error:
        error.add_note(f"zmesh.serve: application {name!r} failed to start")
        _abort_start(controller)
        if isinstance(error, Exception):
            failed = True
            _also_runtime_error(error)
        raise
    finally:
        listener.end_start.remote(name, controller, failed)


def _wait_for_update(ref: Any) -> None:
    """Wait for a controller's call, and raise its error as a RuntimeError too."""
    try:
        api.get(ref)
    except Exception as error:
        _also_runtime_error(error)
        raise


def _why_replace(
    running: AppEntry,
    digest: str,
    options: dict[str, DeploymentOptions],
    prefix: str | None,
    source: dict[str, Any],
) -> str:
    """Return the reason why a running application needs new replicas, or "" if it does not.

    Only a change of the scaling, the route or `user_config` keeps replicas. Whoever repeats an identical deployment
    must want new ones, for a reason that zmesh cannot see, such as new weights.
    """
    old_prefix, old_options = running.config[1]
    (old_code, _, old_files), (code, _, files) = running.digest.partition(" "), digest.partition(" ")
    if old_code != code or (old_prefix is None) != (prefix is None):
        return "its code, its arguments, its version or an option that replicas start with has changed"
    for name, new in options.items():
        if old_files != files and not _is_same_value(old_options[name].user_config, new.user_config):
            return f"the user_config of {name} has changed, and so have files that reconfigure() may read"
        if _removes_setting(old_options[name].user_config, new.user_config):
            reason = f"the user_config of {name}, or one of its keys, was removed, which reconfigure() may not undo"
            warn(
                "serve.removed_setting",
                f"replacing the replicas: {reason}. To keep them and their state, give each key a value",
            )
            return reason
    is_repeated = old_prefix == prefix and all(
        _is_same_value(getattr(old_options[name], field.name), getattr(new, field.name))
        for name, new in options.items()
        for field in fields(new)
    )
    if is_repeated:
        return "it was deployed again unchanged"
    if not source and internal.has_ray_semantics():
        return "serve.run always does so with ray_semantics"
    return ""


def _fit_on_any_host(deployments: Collection[DeploymentOptions]) -> bool:
    """Return whether every host could run a replica of each deployment.

    If not, every host needs a controller, because the leader finds a suitable host only by trying to start a replica.
    """
    if any(
        options.ray_actor_options.get(name)
        for options in deployments
        for name in ("accelerator_type", "label_selector")
    ):
        return False
    totals = [node["Resources"] for node in cluster.nodes() if node["Alive"]]
    return all(
        total.get(name, 0) >= amount
        for options in deployments
        for name, amount in options.resources.items()
        for total in totals
    )


def _wait_for_processes(ref: Any) -> None:
    """Wait for a call that needs new processes.

    Raises:
        ConfigError: The node has too few file descriptors left to start them, and no other work will free any.
    """
    previous_shortage, deadline = "", time.monotonic() + _OPEN_FILES_TIMEOUT_S
    while not api.wait([ref], timeout=1.0)[0]:
        demands = cluster.status()["demands"]
        shortage = next((demand["waits_for"] for demand in demands if "open files" in demand["waits_for"]), "")
        if shortage and not previous_shortage:
            deadline = time.monotonic() + _OPEN_FILES_TIMEOUT_S
        previous_shortage = shortage
        if time.monotonic() < deadline:
            continue
        if shortage and not any(demand["attached"] for demand in demands):  # no running task will free any
            raise _NoFilesError(
                f"Serve needs one process for the port, one per application and one per replica, but {shortage}"
            )
        if shortage:
            warn("serve.open_files", f"replicas are waiting until other work finishes: {shortage}")
        break
    api.get(ref)


def _also_runtime_error(error: Exception) -> Exception:
    """Make an error an instance of RuntimeError too, which is what Ray raises for a failed deployment. Return it."""
    cls = type(error)
    if not isinstance(error, RuntimeError):
        with contextlib.suppress(TypeError):  # a built-in or final class
            namespace = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "__slots__": ()}
            object.__setattr__(error, "__class__", type(cls.__name__, (cls, RuntimeError), namespace))
    return error


def _require_capacity(deployments: Collection[DeploymentOptions]) -> None:
    """Raise ConfigError if the replicas do not fit together into a private node, which no host can join."""
    if not internal.node_info().is_private or len(nodes := cluster.nodes()) > 1 or nodes[0]["NodeManagerPort"]:
        return
    available = nodes[0]["Resources"]
    needed: dict[str, float] = {}  # {resource: amount}
    for options in deployments:
        scaling = options.autoscaling_config
        count = options.first_replicas if scaling is None else scaling.min_replicas
        for name, amount in options.resources.items():
            if amount > available.get(name, 0):
                return  # starting the replica raises TaskUnschedulableError
            needed[name] = needed.get(name, 0) + amount * min(count, options.max_replicas_per_node or count)
    for name, amount in needed.items():
        if amount > available[name] + _RESOURCE_TOLERANCE:
            text = (
                f"the replicas need {amount:g} {name}, but this program's private node has {available[name]:g}. Lower "
                "num_replicas or ray_actor_options, or give zmesh.init more resources"
            )
            raise _also_runtime_error(ConfigError(text))


def _warn_if_too_large(plans: list[DeploymentPlan]) -> None:
    """Warn if the replicas do not fit into the mesh. This is not an error, because the mesh may grow."""
    needed: dict[str, float] = {}  # {resource: amount}
    for options in (plan.options for plan in plans):
        for name, amount in options.resources.items():
            needed[name] = needed.get(name, 0) + amount * options.first_replicas
        per_node_max = options.max_replicas_per_node
        if per_node_max is not None and options.first_replicas > per_node_max * sum(
            node["Alive"] for node in cluster.nodes()
        ):
            warn(
                "serve.waiting_for_hosts",
                f"{options.name} cannot start all its replicas until more hosts join, because max_replicas_per_node "
                f"is {per_node_max}",
            )
    for name, amount in needed.items():
        available = cluster.cluster_resources().get(name, 0)
        if available < amount:
            warn(
                "serve.waiting_for_hosts",
                f"the replicas need {amount:g} {name}, but the mesh has {available:g}; waiting for more hosts, "
                "without a time limit. Add a host, or press Ctrl-C and lower num_replicas or ray_actor_options",
            )


def _abort_start(controller: Any) -> None:
    """Stop a version whose start failed or was interrupted, unless it has already replaced the previous one."""
    has_taken_over = False
    try:
        with contextlib.suppress(MeshError):
            has_taken_over = api.get(controller.block_takeover.remote(), timeout=_ABORT_TIMEOUT_S)
    finally:
        if not has_taken_over:
            actor.kill(controller)


def _digest(blobs: list[bytes], plans: list[DeploymentPlan]) -> str:
    """Return a digest of everything that requires new replicas when it changes: code, arguments and some options."""
    digest = hashlib.sha256()
    for blob in blobs:
        digest.update(blob)
    for plan in plans:
        digest.update(
            repr([plan.options.name, *(getattr(plan.options, option) for option in _STARTUP_OPTIONS)]).encode()
        )
        if plan.version is not None:
            digest.update(repr(plan.version).encode())
        environment = plan.options.ray_actor_options.get("runtime_env") or {}
        if environment.get("working_dir") is not None:
            digest.update(repr(files_of(environment["working_dir"], module=False)).encode())
        if str(lock := environment.get("uv") or environment.get("pip")).endswith("uv.lock"):
            digest.update(repr(files_of(os.fspath(lock or ""), module=True)).encode())
    for path in sorted(filter(None, (getattr(loaded, "__file__", None) for loaded in sys.modules.copy().values()))):
        if is_user_file(path):
            with contextlib.suppress(OSError), open(path, "rb") as file:
                digest.update(hashlib.sha256(file.read()).digest())
    return digest.hexdigest()


def require_http_packages() -> None:
    install, alternative = "httptools starlette uvicorn websockets", "pass route_prefix=None to use only handles"
    require("HTTP", "uvicorn", "starlette", "httptools", install=install, alternative=alternative)


def get_or_create_listener(http: HTTPOptions | None) -> Any:
    """Return this host's listener, creating it if necessary. Without `http`, it gets `_inherited_options()`."""
    listener = find_listener()
    if listener is None:
        listener = bootstrap.ensure_listener(http or _inherited_options(), this_host())
        try:
            _wait_for_processes(listener.settings.remote())
        except _NoFilesError:
            actor.kill(listener)  # otherwise `status` and `shutdown` would wait for it
            raise
    api.get(listener.join_applications.remote())
    return listener


def _inherited_options() -> HTTPOptions:
    """Return the HTTP options of another host's listener, including its token, or else the defaults."""
    here = this_host()
    for host in [node["NodeID"] for node in cluster.nodes() if node["Alive"] and node["NodeID"] != here]:
        if (listener := find_listener(host)) is not None:
            with contextlib.suppress(ActorError):
                return bootstrap.options_for_host(api.get(listener.settings.remote())[0], host, here)
    return HTTPOptions()
