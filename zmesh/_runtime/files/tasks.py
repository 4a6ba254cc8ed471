"""What returning files needs of a session. `connect/pinned_tasks.py` implements it."""

from collections.abc import Callable
from typing import Any, Protocol

from zmesh._runtime.files.sending.originals import Originals as Originals
from zmesh._wire.ids import NodeID

DISCONNECTED = "that host is no longer connected"


class Tasks(Protocol):
    """Runs functions on given nodes, for a driver that has sent `originals` from the directories `roots`."""

    roots: set[str]
    originals: Originals

    def submit(self, node: NodeID, function: Callable[..., Any], *args: Any) -> Any:
        """Start a task, and return a request for `result`, or None if the node is gone."""

    def result(self, request: Any, deadline: float) -> Any:
        """Wait for a task, or raise MeshError."""

    def has_own_cpus(self) -> bool:
        """Return whether the driver's node runs ordinary tasks."""

    def nodes_by_host(self) -> dict[str, NodeID]:
        """Return a live node for each host name."""
