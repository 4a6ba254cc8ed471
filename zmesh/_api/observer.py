"""A read-only connection to a mesh, used by all monitoring tools. Thread-safe."""

import json
import threading
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from zmesh._api import functions as api

if TYPE_CHECKING:
    from zmesh._runtime.monitoring.collector import QueryResult
    from zmesh._runtime.session.session import Session
    from zmesh._wire.messages.pools import Pool
    from zmesh._wire.series import SeriesTable

BOUNDS_TAG = "__zmesh_bounds"  # a checksum that keeps histograms of one name with different boundaries apart


def series() -> "SeriesTable":
    """Return the table in which this process records user-defined metrics. See zmesh/util/metrics.py."""
    from zmesh._runtime.monitoring import series as own

    return own.of_process()


def publish(kind: str, facts: list[dict[str, Any]]) -> None:
    """Publish JSON-serializable facts for monitoring tools, replacing earlier facts of the same kind.

    An actor calls this when its state changes. No message is sent, and readers never wait for the actor.
    """
    from zmesh._runtime.monitoring import actor_reports

    actor_reports.facts[kind] = [json.dumps(fact) for fact in facts]


def keep(kind: str, fact: dict[str, Any]) -> None:
    """Like `publish`, for one final fact, which the mesh keeps after this program has ended."""
    from zmesh._core.effects import Send
    from zmesh._wire.messages.monitoring import Keep
    from zmesh._wire.rows import ActorReport

    session = api.auto_init()
    with session.reactor.turn(poll=False):
        session.core.effects.append(Send(session.core.node, Keep([ActorReport(kind, json.dumps(fact)).pack()])))


class Observer:
    """Queries a mesh through one of its nodes, and submits no work.

    Args:
        node: The name of a node on this host, or HOST:PORT of a remote member. None uses this program's mesh.

    Raises:
        NotRunningError: The node does not exist.
    """

    def __init__(self, node: str | None = None) -> None:
        self._node = node
        self._lock = threading.Lock()
        self._last = api.auto_init() if node is None else _observe(node)

    @property
    def _session(self) -> "Session":
        """The connection, which is replaced if the node has restarted."""
        with self._lock:
            if self._node is not None and self._last.lost:
                last, self._last = self._last, _observe(self._node)
                last.shutdown()
            return self._last

    def status(self, node: str | None = None, timeout: float | None = None) -> dict[str, Any]:
        """Return the status of the node, or of the member with this ID. See `zmesh.status`."""
        return self._session.status() if node is None else self._session.status(timeout, node)

    def objects(self) -> list[dict[str, Any]]:
        """Return a dict for each object; see zmesh.util.state.list_objects."""
        from zmesh._runtime.session import listing

        return listing.list_objects(self._session)

    def pools(self) -> "list[Pool]":
        """Return the mesh's autoscaling pools. See zmesh/pools.py."""
        from zmesh._runtime.connect import pools

        return pools.all_known(self._session)

    def query(
        self,
        members: list[str],
        what: list[str],
        *,
        filters: Mapping[str, Any] | None = None,
        since: float = 0.0,
        limit: int = 100,
    ) -> "QueryResult":
        """Query members for monitoring rows, and merge them. See _runtime/monitoring/collector.py."""
        from zmesh._runtime.monitoring import collector

        return collector.query(self._session, members, what, filters=filters, since=since, limit=limit)

    def query_each(self, members: list[str], what: list[str], *, limit: int = 100) -> dict[str, "QueryResult"]:
        """Query members for monitoring rows, and return them separately as {NodeID: rows}."""
        from zmesh._runtime.monitoring import collector

        return collector.query_each(self._session, members, what, limit=limit)

    def driver_pids(self, node: str) -> list[int]:
        """Return the pids of the programs that are connected to the member with this ID."""
        from zmesh._wire.rows import DriverInfo, of_type

        return [row.process.pid for row in of_type(DriverInfo, self.query([node], [DriverInfo.KIND]).rows)]

    def close(self) -> None:
        """Disconnect, unless the connection is the program's own."""
        if self._node is not None:
            self._last.shutdown()


def _observe(node: str) -> "Session":
    from zmesh._runtime.connect import connect

    return connect.observe(node)
