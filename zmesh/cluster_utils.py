"""`Cluster`: a mesh of several nodes on this host, for tests. It has the interface of Ray's class of that name."""

import atexit
import contextlib
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from zmesh import lifecycle
from zmesh._api import functions as api
from zmesh._api.cluster import _is_alive
from zmesh.exceptions import ConfigError, NotRunningError

__all__ = ["Cluster", "Node"]

_POLL_S = 0.05


@dataclass(frozen=True)
class Node:
    """A node of a `Cluster`: its name on this host, its ID as in `zmesh.nodes()`, and its HOST:PORT."""

    name: str
    node_id: str
    address: str

    @property
    def unique_id(self) -> str:
        """The same as `node_id`."""
        return self.node_id


class Cluster:
    """Starts nodes on this host that treat each other as separate hosts. Not thread-safe.

    Args:
        initialize_head: Start the first node now.
        connect: Also connect this program to it.
        head_node_args: Arguments of `add_node` for that node.
        shutdown_at_exit: Call `shutdown` when the program exits.

    Attributes:
        head_node: The first node, to which `address` refers, or None.
        worker_nodes: The other nodes.
    """

    def __init__(
        self,
        initialize_head: bool = False,
        connect: bool = False,
        head_node_args: Mapping[str, Any] | None = None,
        shutdown_at_exit: bool = True,
    ) -> None:
        if connect and not initialize_head:
            raise ConfigError("connect=True requires initialize_head=True")
        self.head_node: Node | None = None
        self.worker_nodes: set[Node] = set()
        self.connected = False
        if shutdown_at_exit:
            atexit.register(self._shutdown_at_exit, os.getpid())
        if initialize_head:
            self.add_node(**(head_node_args or {}))
        if connect:
            self.connect()

    @property
    def address(self) -> str | None:
        """What to pass to `zmesh.init`, or None if there is no node."""
        return None if self.head_node is None else self.head_node.name

    def connect(self, namespace: str | None = None) -> None:
        """Connect this program to the first node."""
        if self.address is None:
            raise ConfigError("the cluster has no node to connect to: call add_node() first")
        api.init(self.address, namespace=namespace)
        self.connected = True

    def add_node(
        self,
        wait: bool = True,
        *,
        num_cpus: float = 1,
        num_gpus: int = 0,
        resources: Mapping[str, float] | None = None,
        labels: Mapping[str, str] | None = None,
        object_store_memory: int = 150 << 20,
    ) -> Node:
        """Start a node with these settings of `zmesh.init`. With `wait`, wait until all nodes know each other."""
        settings = {
            "num_cpus": num_cpus,
            "num_gpus": num_gpus,
            "resources": dict(resources or {}),
            "labels": dict(labels or {}),
            "store_bytes": object_store_memory,
            "join": [lifecycle.parse_address(node.address) for node in self.list_all_nodes()[:1]],
        }
        started = lifecycle.start(f"cluster-{os.urandom(4).hex()}", settings)
        node = Node(started.name, started.id, started.address)
        if self.head_node is None:
            self.head_node = node
        else:
            self.worker_nodes.add(node)
        if wait:
            self.wait_for_nodes()
        return node

    def remove_node(self, node: Node, allow_graceful: bool = True) -> None:
        """Stop a node at once, as a failure would: its tasks are retried elsewhere, and its objects are lost."""
        with contextlib.suppress(NotRunningError):
            lifecycle.stop(node.name, now=True)
        self.worker_nodes.discard(node)
        if node == self.head_node:
            self.head_node = None

    def list_all_nodes(self) -> list[Node]:
        """Return the nodes, starting with the first."""
        return [*([self.head_node] if self.head_node else []), *self.worker_nodes]

    def wait_for_nodes(self, timeout: float = 30) -> None:
        """Wait until every node considers exactly the nodes of this cluster alive.

        Raises:
            TimeoutError: They did not within `timeout` seconds.
        """
        deadline, expected = time.monotonic() + timeout, {node.node_id for node in self.list_all_nodes()}
        for node in self.list_all_nodes():
            while (alive := _alive(node)) != expected:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"after {timeout:g} s, {node.name} sees {len(alive)} of {len(expected)} nodes")
                time.sleep(_POLL_S)

    def shutdown(self) -> None:
        """Disconnect this program if `connect` was called, and stop all nodes."""
        if self.connected:
            self.connected = False
            api.shutdown()
        for node in reversed(self.list_all_nodes()):
            self.remove_node(node)

    def _shutdown_at_exit(self, pid: int) -> None:
        if pid == os.getpid() and self.list_all_nodes():
            api.shutdown()  # its own exit handler runs later, when the nodes are gone
            self.shutdown()


def _alive(node: Node) -> set[str]:
    members = lifecycle.status(node.name)["members"]
    return {member["node"] for member in members if _is_alive(member) and member["total"]}
