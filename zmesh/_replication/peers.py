"""Exchanges the records of a table with the actors that hold the tables of other hosts."""

import logging
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from zmesh._api import cluster, internal
from zmesh._api import functions as api
from zmesh._replication.record import ReplicatedRecord
from zmesh._replication.table import Member, ReplicatedTable
from zmesh.runtime_context import get_runtime_context

PROBE_INTERVAL_S = 5.0  # how often peers are probed, to detect an actor that has lost its records
START_TIMEOUT_S = 20.0  # a host whose actor takes longer to start is skipped until the actor replies
NOT_READY = object()

_log = logging.getLogger("zmesh.jobs")


class Peers[R: ReplicatedRecord]:
    """The connections of one table to its peers. Call `send` and `receive` with the lock held.

    Args:
        me: The node ID of this host.
        lock: Guards the table.
        connect: Returns a handle to a host's actor, or None. The actor must have a `merge` method. It may block.
        wake: Requests a step of the table.
    """

    def __init__(
        self,
        me: str,
        table: ReplicatedTable[R],
        lock: threading.Condition,
        connect: Callable[[str], Any],
        wake: Callable[[], None],
    ) -> None:
        self._me = me
        self._table = table
        self._lock = lock
        self._connect = connect
        self._wake = wake
        self.other_pythons: set[str] = set()  # minor Python versions of incompatible members
        self._handles: dict[str, Any] = {}  # actor handles, by node ID
        self._connecting: set[str] = set()  # nodes whose actors are being looked up or created
        self._in_flight: dict[str, tuple[Any, list[R]]] = {}  # {node: (ref of its reply, the records sent)}
        self._awaited_since_s: dict[str, float] = {}  # monotonic start of the wait for each first reply
        self._probed_s = 0.0
        self._probes: dict[str, list[R]] = {}  # probes that wait for the handle of their node's actor

    @property
    def is_busy(self) -> bool:
        """Whether a reply is pending."""
        return bool(self._connecting or self._in_flight)

    def members(self) -> dict[str, Member]:
        """Return the live hosts that can run work. Also mark leaving hosts in the table, and update `other_pythons`."""
        status = internal.node_status()
        this_host = {"node": status["node"], "state": "alive", "name": "", **status["resources"]}
        eligible = [member for member in status.get("members") or [this_host] if member["total"]]
        live = [member for member in eligible if member["state"] in ("alive", "suspect", "leaving")]
        with self._lock:
            self._table.mark_leaving(member["node"] for member in eligible if member["state"] in ("leaving", "left"))
            if get_runtime_context().leaving_in() is not None:
                self._table.mark_leaving([self._me])
            self.other_pythons = {cluster.other_python(member) for member in live} - {""}
        members = {
            member["node"]: Member(
                {"CPU": 0.0, **member["available"]} if member["state"] != "leaving" else {"CPU": -1.0}, member["total"]
            )
            for member in live
            if not cluster.other_python(member)
        }
        return {self._me: Member({"CPU": -1.0}, {})} | members

    def unusable(self) -> list[str]:
        """Return the hosts whose actors have not sent their first reply in time. They are probed until they do."""
        return [
            node for node, since_s in self._awaited_since_s.items() if time.monotonic() - since_s >= START_TIMEOUT_S
        ]

    def receive(self) -> None:
        """Process the replies that have arrived."""
        for node, (ref, records) in list(self._in_flight.items()):
            reply = poll(ref, lambda error: None)
            if reply is not NOT_READY:
                del self._in_flight[node]
                if reply is None:  # that actor has died, and will be restarted
                    self._handles.pop(node, None)
                    self._table.reset_peer(node)
                else:
                    self._awaited_since_s.pop(node, None)
                    self._table.on_reply(node, records, reply)

    def send(self, updates: dict[str, list[R]], members: Mapping[str, Member], now: float) -> None:
        """Send {node: records} and any probes that are due. A host gets nothing while its previous reply is pending."""
        self._handles = {node: handle for node, handle in self._handles.items() if node in members}
        self._awaited_since_s = {node: since_s for node, since_s in self._awaited_since_s.items() if node in members}
        if now >= self._probed_s + PROBE_INTERVAL_S:
            self._probed_s = now
            self._probes = {node: [] for node in self._awaited_since_s} | self._table.probes(members)
        for node, records in (self._probes | updates).items():
            peer = self._handles.get(node)
            if peer is None and node not in self._connecting:
                self._connecting.add(node)
                self._awaited_since_s.setdefault(node, time.monotonic())
                threading.Thread(target=self._connect_to, args=(node,), daemon=True).start()
            elif peer is not None and node not in self._in_flight:
                self._in_flight[node] = peer.merge.remote(records, self._me), records
        self._probes = {node: records for node, records in self._probes.items() if node in self._connecting}

    def _connect_to(self, node: str) -> None:
        """Get a handle to a host's actor. Runs in its own thread, because an unresponsive host would block it."""
        try:
            peer = self._connect(node)
        except Exception as error:  # a later step tries again
            _log.debug("%s", error)
            peer = None
        with self._lock:
            self._connecting.remove(node)
            if peer is not None:
                self._handles[node] = peer
                self._wake()


def poll(ref: Any, on_error: Callable[[Exception], Any]) -> Any:
    """Return the value of a ref, `on_error(error)` if it failed, or NOT_READY."""
    if not api.wait([ref], timeout=0)[0]:
        return NOT_READY
    try:
        return api.get(ref)
    except Exception as error:
        return on_error(error)
