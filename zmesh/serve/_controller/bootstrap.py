"""Creates Serve's system actors on a host: its listener, and one controller per application.

They outlive the program that deployed the application. On other hosts they are created by a task, which runs in the
program's environment, so that the program's modules and files are available.

Controllers create those of other hosts through their spec, so they do not import this module.
"""

import functools
from dataclasses import replace
from typing import Any

from zmesh import actor, remote_function
from zmesh._api import cluster, internal
from zmesh._api import functions as api
from zmesh._base.own_work import own_work
from zmesh.serve._controller.app_spec import BaseAppSpec
from zmesh.serve._system_actors import NAMESPACE, listener_name
from zmesh.serve.config import HTTPOptions
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy


class AppSpec(BaseAppSpec):
    """A spec whose controllers are created by this module."""

    __slots__ = ()

    async def start_controller(self, host: str) -> Any:
        """Run a task on the host, which creates the actors there."""
        on_host = NodeAffinitySchedulingStrategy(host)
        start = remote_function.remote(_start_on_host).options(num_cpus=0, scheduling_strategy=on_host)
        return await start.remote(self, host)


def _get_or_create(cls: type[Any], name: str, host: str, *args: Any) -> Any:
    """Return the named actor, creating it if it does not exist.

    It lives as long as its host, or as long as this program if the program has a private node.
    """
    node = internal.node_info()
    is_private = node.is_private and not node.relay
    handle = (
        remote_function.remote(cls)
        .options(
            name=name,
            namespace=NAMESPACE,
            lifetime=None if is_private else "detached",
            max_restarts=-1,
            scheduling_strategy=NodeAffinitySchedulingStrategy(host),
            get_if_exists=True,
            max_concurrency=10_000,
            max_task_retries=-1,
            num_cpus=0,
        )
        .remote(*args)
    )
    if is_private:  # otherwise the program would wait at exit for calls that never return
        internal.before_exit(functools.partial(actor.kill, handle))
    return handle


def ensure_listener(http: HTTPOptions, host: str) -> Any:
    """Return the listener of a host, creating it if necessary."""
    from zmesh.serve._server.listener import Listener

    return _get_or_create(Listener, listener_name(host), host, http)


def ensure_controller(spec: AppSpec, host: str, listener: Any) -> Any:
    """Return the application's controller on a host, creating it if necessary."""
    from zmesh.serve._controller.controller import Controller

    return _get_or_create(Controller, spec.controller_name(host), host, spec, listener)


def options_for_host(http: HTTPOptions, origin: str, host: str) -> HTTPOptions:
    """Adapt the HTTP options of `origin` for another host: if `origin` listens on its own address, so does `host`."""
    addresses = {node["NodeID"]: node["NodeManagerAddress"] for node in cluster.nodes()}
    return replace(http, host=addresses[host]) if http.host == addresses.get(origin) else http


@own_work
def _start_on_host(spec: AppSpec, host: str) -> Any:
    controller = ensure_controller(spec, host, ensure_listener(options_for_host(spec.http, spec.origin, host), host))
    api.get(controller.__zmesh_ready__.remote())
    return controller
