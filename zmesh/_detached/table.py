"""A host's table of durable actors and placement groups. No I/O. See durable.py for their records."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from math import inf
from typing import NamedTuple

from zmesh._detached.durable import Durable, DurableGroup
from zmesh._replication.record import Run
from zmesh._replication.table import Member, ReplicatedTable, reserve

# Hosts that disappear within this time of each other count as a single failure, which may be a partition.
FAILURE_WINDOW_S = 30.0
# The delay before a missing host is replaced. By then, any other hosts behind the same partition are missing too.
FAILOVER_DELAY_S = 3.0
# The delay after this host was in a minority. It reconnects to the other hosts one by one, and may not yet have reached
# the host on which the actor is still running.
REJOIN_DELAY_S = 30.0
REQUEST_VALID_S = 5.0  # how long a program's request overrides these delays


class _MeshSize(NamedTuple):
    """The largest recent number of members, and when it was last seen."""

    hosts: int
    seen_s: float


class DetachedTable(ReplicatedTable[Durable]):
    """The records of one host.

    Args:
        suitable: Returns the hosts that could run a record's actor, and the resources that it needs.
    """

    def __init__(self, me: str, suitable: Callable[[Durable], tuple[list[str], dict[str, float]]]) -> None:
        super().__init__(me)
        self._suitable = suitable
        # The following tables are indexed by record ID.
        self._mesh_sizes: dict[str, _MeshSize] = {}
        self._failover_s: dict[str, float] = {}  # when to replace the record's missing host
        self._requested_s: dict[str, float] = {}  # when a program last requested the record

    def request(self, id_or_name: str | tuple[str, str], now: float, *, stop: bool = False) -> list[Durable]:
        """Return the record with this ID, or the unfinished ones with this (namespace, name). Note the request."""
        keys = [
            key
            for key, record in self.records.items()
            if key == id_or_name or (record.full_name == id_or_name and not record.is_finished)
        ]
        self._requested_s |= dict.fromkeys(keys, now)
        return [record.without_payload() for key in keys if (record := self.lookup(key, stop=stop)) is not None]

    def on_progress(self, run: Run, **fields: object) -> None:
        """Set the fields of an instance's record. It gets a new version only if one of them has changed."""
        record = self.records.get(run.id)
        if record is not None and any(getattr(record, name) != value for name, value in fields.items()):
            self._update_run(run, **fields)

    def on_superseded(self, run: Run, now: float) -> None:
        """Record that an instance lost its name after a partition. The current one is replaced, using no restart."""
        if self._is_current(run):
            self._restart_or_fail(self.records[run.id], "it lost its name", now, moved=1)
            self.records[run.id] = replace(self.records[run.id], leaver="")  # this host may be chosen again

    def _lead(
        self, record_id: str, members: Mapping[str, Member], free: dict[str, dict[str, float]], now: float
    ) -> None:
        """Lead a record as usual, but replace a missing host only if this host is in the majority, or on request.

        When a partition heals, the later attempt wins. An isolated holder that started a second instance would
        therefore replace the instance that all other hosts have been using.
        """
        record = self.records[record_id]
        if record.is_finished:
            for table in self._mesh_sizes, self._failover_s, self._requested_s:
                table.pop(record_id, None)
            return
        # Store a graceful departure in the record as well. The leader may never see it in the member list, because a
        # node that restarts immediately replaces its predecessor there.
        if record.node == self._me != record.leaver and self._me in self._leaving:
            self._update_run(record.run, leaver=self._me)
        elif record.node and record.node == record.leaver:
            self.mark_leaving([record.node])
        peak = self._mesh_sizes.get(record_id, _MeshSize(0, now))
        if not record.node or record.node in members:
            self._failover_s.pop(record_id, None)
            if len(members) >= peak.hosts or now - peak.seen_s > FAILURE_WINDOW_S:
                self._mesh_sizes[record_id] = _MeshSize(len(members), now)
        elif record.node not in self._leaving and now - self._requested_s.get(record_id, -inf) > REQUEST_VALID_S:
            # An actor needs a strict majority. Half is enough for a group, whose surviving bundles would expire.
            if 2 * len(members) + isinstance(record, DurableGroup) <= peak.hosts:
                self._failover_s[record_id] = now + REJOIN_DELAY_S
            if now < self._failover_s.setdefault(record_id, now + FAILOVER_DELAY_S):
                return
        super()._lead(record_id, members, free, now)

    def _recipients(self, record: Durable, members: Mapping[str, Member]) -> list[str]:
        """Include the creator's node, because all other holders may be spot instances that are preempted together."""
        return [*super()._recipients(record, members), record.order.home]

    def _choose_host(self, record: Durable, hosts: list[str], free: dict[str, dict[str, float]]) -> str:
        """Prefer a host on which the actor itself can run. Any host can own it while it waits for resources."""
        suitable, needs = self._suitable(record)
        preferred = [host for host in hosts if host in suitable]
        return reserve({"CPU": 0.0, **needs}, preferred, free) or next(iter(preferred or hosts), "")
