"""Names and locations of Serve's system actors, which routers, replicas and controllers all need."""

from zmesh._api import internal

NAMESPACE = "serve"
PRELOAD_MODULES = (  # imported once per host, and shared by the processes of these actors
    "zmesh.serve._controller.controller",
    "zmesh.serve._server.listener",
    "zmesh.serve._server.http_server",
    "starlette.responses",
)
internal.preload_in_node(PRELOAD_MODULES)


def this_host() -> str:
    """Return the ID of this process's node, or for a guest, the ID of the member that it connects through."""
    node = internal.node_info()
    return node.relay or node.id


def listener_name(host: str) -> str:
    """Return the actor name of a host's listener."""
    return f"door-{host}"
