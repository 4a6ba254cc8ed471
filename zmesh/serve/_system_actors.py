"""Names and locations of Serve's system actors, which routers, replicas and controllers all need."""

from collections.abc import Iterator
from typing import Any

from zmesh import actor
from zmesh._api import cluster, internal
from zmesh.exceptions import ActorNotFoundError

NAMESPACE = "serve"
PRELOAD_MODULES = (  # imported once per host, and shared by the processes of these actors
    "zmesh.serve._controller.controller",
    "zmesh.serve._server.listener",
    "zmesh.serve._server.http_server",
    "starlette.responses",
)
internal.preload_in_node(PRELOAD_MODULES)


def this_host() -> str:
    """Return the ID of this process's node, or for a remote client, that of the node it connects through."""
    node = internal.node_info()
    return node.relay or node.id


def listener_name(host: str) -> str:
    """Return the actor name of a host's listener."""
    return f"door-{host}"


def find_listener(host: str = "") -> Any:
    """Return the listener of a host, by default of this one, or None if it has none. May block."""
    try:
        return actor.get_actor(listener_name(host or this_host()), NAMESPACE)
    except ActorNotFoundError:
        return None


def other_listeners() -> Iterator[tuple[str, Any]]:
    """Yield (host, listener) for each other live host that has a listener. May block."""
    here = this_host()
    for host in cluster.compatible_node_ids():
        if host != here and (listener := find_listener(host)) is not None:
            yield host, listener


def nearest_listener(preferred: str = "") -> tuple[str, Any] | None:
    """Return (host, listener) of this host, or else of `preferred`, or else of any host, or None. May block."""
    for host in dict.fromkeys((this_host(), preferred or this_host())):
        if (listener := find_listener(host)) is not None:
            return host, listener
    return next(other_listeners(), None)
