"""The host name of each node that this process has heard of. Names appear in messages, and decide nothing."""

from zmesh._wire.ids import NodeID

NAMES_MAX = 10_000  # dead nodes are remembered too, because errors name them

_names: dict[NodeID, str] = {}


def remember(node: NodeID, host: str) -> None:
    """Record the host name of a node, unless it is empty."""
    if host:
        _names.pop(node, None)
        _names[node] = host
        if len(_names) > NAMES_MAX:
            del _names[next(iter(_names))]


def host_name(node: NodeID) -> str:
    """Return the host name of a node, or "" if it is unknown."""
    return _names.get(node, "")


def node_text(node: NodeID) -> str:
    """Return how a message names a node, as in "gpu3 (node 82bde7de067edb89)"."""
    host = host_name(node)
    return f"{host} (node {node.hex()})" if host else f"node {node.hex()}"
