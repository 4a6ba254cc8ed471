"""The host name of each node that this process has heard of. Names appear in messages, and decide nothing."""

from zmesh._wire.ids import NodeID

WAS_OFFLINE = "this machine was offline"  # the reason in NodeGone if a live member has dropped this remote client
NAMES_MAX = 10_000  # dead nodes are remembered too, because errors name them

_names: dict[NodeID, str] = {}
_addresses: dict[NodeID, str] = {}  # a client knows only those of nodes that share a host name


def remember(node: NodeID, host: str, address: str = "") -> None:
    """Record the host name of a node, unless it is empty, and its address as HOST:PORT."""
    if host:
        _names.pop(node, None)
        _names[node] = host
        if address:
            _addresses[node] = address
        if len(_names) > NAMES_MAX:
            oldest = next(iter(_names))
            del _names[oldest]
            _addresses.pop(oldest, None)


def forget(node: NodeID) -> None:
    """Drop a remote client's node. There is one for each program, so they would displace the hosts."""
    _names.pop(node, None)
    _addresses.pop(node, None)


def host_name(node: NodeID) -> str:
    """Return the host name of a node, or "" if it is unknown."""
    return _names.get(node, "")


def shared_names() -> dict[NodeID, str]:
    """Return the address of each node whose host name a node with another address has too."""
    by_name: dict[str, dict[str, None]] = {}
    for node, address in _addresses.items():
        by_name.setdefault(host_name(node), {})[address] = None
    return {node: address for node, address in _addresses.items() if len(by_name[host_name(node)]) > 1}


def node_text(node: NodeID) -> str:
    """Return how a message names a node, as in "gpu3 (node 82bde7de067edb89)"."""
    host = host_name(node)
    return f"{host} (node {node.hex()})" if host else f"node {node.hex()}"
