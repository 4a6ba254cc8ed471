"""A connection that looks at a mesh and submits nothing, for all that shows what runs. Any thread."""

import json
import threading
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from zmesh import api

if TYPE_CHECKING:
    from zmesh.runtime.session.session import Session
    from zmesh.runtime.watching.looking import Seen
    from zmesh.wire.messages.pools import Pool
    from zmesh.wire.series import SeriesTable

BOUNDS_TAG = "__zmesh_bounds"  # a checksum that keeps histograms of one name with different boundaries apart


def series() -> "SeriesTable":
    """Return the table in which this process counts what its user wants; see zmesh/util/metrics/."""
    from zmesh.runtime.watching import series as own

    return own.of_process()


def tell(kind: str, facts: list[dict[str, Any]]) -> None:
    """Have those that watch the mesh see these facts, which JSON must know, until others take their place.

    An actor calls it when something has changed. It costs no message, and nobody waits for the actor.
    """
    from zmesh.runtime.watching import told

    told.facts[kind] = [json.dumps(one) for one in facts]


class Observer:
    """Looks at the mesh of a node.

    Args:
        node: the name of a node of this host, or HOST:PORT of a member elsewhere; None: the mesh of this program.

    Raises:
        NotRunningError: there is no such node.
    """

    def __init__(self, node: str | None = None) -> None:
        self._node = node
        self._lock = threading.Lock()
        self._last = api.auto_init() if node is None else _observe(node)

    @property
    def _session(self) -> "Session":
        """The connection; a new one if the node has ended and started again."""
        with self._lock:
            if self._node is not None and self._last.lost:
                last, self._last = self._last, _observe(self._node)
                last.shutdown()
            return self._last

    def status(self, node: str | None = None, timeout: float | None = None) -> dict[str, Any]:
        """Return the status of the node, or of the member with this ID; see zmesh.status()."""
        return self._session.status() if node is None else self._session.status(timeout, node)

    def objects(self) -> list[dict[str, Any]]:
        """Return a dict for each object; see zmesh.util.state.list_objects."""
        from zmesh.runtime.session import listing

        return listing.list_objects(self._session)

    def pools(self) -> "list[Pool]":
        """Return the pools of the mesh; see zmesh/pools.py."""
        from zmesh.runtime.connect import pools

        return pools.all_known(self._session)

    def look(
        self,
        members: list[str],
        what: list[str],
        *,
        filters: Mapping[str, Any] | None = None,
        since: float = 0.0,
        limit: int = 100,
    ) -> "Seen":
        """Ask members for rows; see runtime/watching/looking.py."""
        from zmesh.runtime.watching import looking

        return looking.look(self._session, members, what, filters=filters, since=since, limit=limit)

    def look_at_each(self, members: list[str], what: list[str], *, limit: int = 100) -> dict[str, "Seen"]:
        """Ask members for rows, and do not add them up: {NodeID: its rows}."""
        from zmesh.runtime.watching import looking

        return looking.look_at_each(self._session, members, what, limit=limit)

    def close(self) -> None:
        """Disconnect. The connection of the program stays."""
        if self._node is not None:
            self._last.shutdown()


def _observe(node: str) -> "Session":
    from zmesh.runtime.connect import connect

    return connect.observe(node)
