"""A host's table of records: decides where they run, what a host failure means, and what to replicate. No I/O.

Each host that holds records has a table, and calls `step` regularly. The first COPIES live hosts in a record's
rendezvous order hold it. The first of them is its leader: it chooses the host that runs the record, and handles that
host's failure. The chosen host starts it only after all holders have acknowledged the assignment, so no attempt runs
twice, and then records its progress. Tables send each other records, and `merged` makes them converge, so messages may
be lost, delayed or duplicated.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import takewhile

from zmesh._replication.record import (
    CANCELLED,
    COPIES,
    EXITED,
    FAILED,
    LOST,
    PENDING,
    RUNNING,
    STOPPED,
    ReplicatedRecord,
    Run,
    merged,
    ranked,
)

RECORDS_MAX = 1000  # above this number of records, the oldest finished ones are evicted
RETENTION_S = 7 * 86400.0  # how long a finished record is kept
IDLE_PROBES_MAX = 2  # of the peers that share only finished records with this host, how many are probed per round


@dataclass(slots=True, frozen=True)
class Member:
    """A live host with its free and total resources, each as {resource: amount}. `free` always has "CPU".

    A host that accepts no new work has -1 free CPUs, because work may need 0.
    """

    free: dict[str, float]
    total: dict[str, float]


@dataclass(slots=True)
class Actions[R: ReplicatedRecord]:
    """The effects that one step of a table requests.

    Attributes:
        start: Records to start on this host.
        stop: Local runs that a user has asked to stop.
        kill: Local runs that are obsolete.
        send: For each node, the records that it has not acknowledged.
    """

    start: list[R] = field(default_factory=list)
    stop: list[Run] = field(default_factory=list)
    kill: list[Run] = field(default_factory=list)
    send: dict[str, list[R]] = field(default_factory=dict)


@dataclass(slots=True)
class SyncReply[R: ReplicatedRecord]:
    """A host's reply to replicated records.

    Attributes:
        newer: The host's own versions of the records that differ from those it received.
        unknown: IDs of the records that the host does not know, and that arrived without their payload.
    """

    newer: list[R] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)


class ReplicatedTable[R: ReplicatedRecord]:
    """The records of one host. A subclass chooses the hosts on which they run.

    Args:
        me: The node ID of this host.
    """

    def __init__(self, me: str) -> None:
        self._me = me
        self.records: dict[str, R] = {}  # by record ID
        self._acknowledged: dict[str, dict[str, tuple[object, ...]]] = {}  # {record ID: {peer: the version it has}}
        self._announced_starts: set[Run] = set()  # runs that start once all holders have acknowledged their start time
        self._leaving: set[str] = set()  # nodes that are leaving or have left gracefully
        self._unusable: list[str] = []  # members whose actors fail to start; see `step`
        # The end time of each evicted record, by (ID, submission time). It prevents a host that has missed the end of
        # a record from reviving it.
        self._evicted: dict[tuple[str, float], float] = {}
        self._last_idle_probe = ""  # the idle peer that was probed last; the next round continues after it

    # Replication.

    def merge(self, records: Iterable[R], sender: str = "") -> SyncReply[R]:
        """Merge records from another host, and return what that host does not know yet."""
        reply: SyncReply[R] = SyncReply()
        for record in records:
            known = self.records.get(record.id)
            ended_s = self._evicted.get((record.id, record.order.submitted_s))
            if known is None and ended_s is not None and not record.is_finished:  # the sender missed its end
                known = record.changed(state=STOPPED, over=EXITED, ended_s=ended_s, deleted=True)
            if known is None and record.order.package is None:
                reply.unknown.append(record.id)
                continue
            current = self.records[record.id] = record if known is None else merged(known, record)
            if sender and sender != self._me:
                self._acknowledged.setdefault(record.id, {})[sender] = _version_of(record)
            if _version_of(current) != _version_of(record):
                reply.newer.append(current.without_payload())
        return reply

    def on_reply(self, node: str, records: Iterable[R], reply: SyncReply[R]) -> None:
        """Process another host's reply to the records that were sent to it."""
        for record in records:
            self._acknowledged.setdefault(record.id, {})[node] = _version_of(record)
        if reply.unknown:  # the host's actor has restarted and lost its records
            self.reset_peer(node)
        self.merge(reply.newer, node)

    def mark_leaving(self, nodes: Iterable[str]) -> None:
        """Record that these hosts are leaving gracefully. They start nothing, and moving off them is not a restart."""
        self._leaving.update(nodes)

    def copies(self, record_id: str) -> int:
        """Return how many hosts are known to have a record."""
        return 1 + len(self._acknowledged.get(record_id, ())) if record_id in self.records else 0

    def probes(self, members: Iterable[str]) -> dict[str, list[R]]:
        """Return, for each peer to probe, records that it has acknowledged. Its reply reveals if it has lost them.

        An *idle* peer shares only finished records with this host. Eventually that applies to every host of the mesh,
        so idle peers are probed in turn. If this host is no longer a holder of an unfinished record, nobody sends it
        updates, so every such record is included in the probes.
        """
        newest_finished: dict[str, R] = {}
        to_probe: dict[str, R] = {}
        formerly_held: dict[str, list[R]] = {}
        for record in sorted(self.records.values(), key=lambda record: record.order.submitted_s):
            is_former_holder = not record.is_finished and self._me not in (
                record.node,
                *_holders(record.id, members),
            )
            for node, version in self._acknowledged.get(record.id, {}).items():
                if node in members and version == _version_of(record):
                    (newest_finished if record.is_finished else to_probe)[node] = record
                    if is_former_holder:
                        formerly_held.setdefault(node, []).append(record)
        idle_peers = sorted(
            newest_finished.keys() - to_probe.keys(), key=lambda node: (node <= self._last_idle_probe, node)
        )
        for node in idle_peers[:IDLE_PROBES_MAX]:
            to_probe[node], self._last_idle_probe = newest_finished[node], node
        probes = {}
        for node, newest in to_probe.items():
            unique = {record.id: record for record in (newest, *formerly_held.get(node, ()))}
            probes[node] = [record.as_probe() for record in unique.values()]
        return probes

    def is_probe(self, records: Iterable[R], sender: str) -> bool:
        """Return whether this host already has exactly these records, and knows that the sender has them too."""
        return all(
            (known := self.records.get(record.id)) is not None
            and _version_of(known) == _version_of(record) == self._acknowledged.get(record.id, {}).get(sender)
            for record in records
        )

    def reset_peer(self, node: str) -> None:
        """Forget what a host has acknowledged, because its actor has died."""
        for versions in self._acknowledged.values():
            versions.pop(node, None)

    # Requests from users, and events of local runs.

    def lookup(self, record_id: str, *, stop: bool = False, delete: bool = False) -> R | None:
        """Return a record, or None if unknown. Optionally mark it to be stopped, or if finished, deleted."""
        record = self.records.get(record_id)
        if record is None or record.deleted:
            return None
        record = replace(
            record, stop=record.stop or (stop and not record.is_finished), deleted=delete and bool(record.is_finished)
        )
        self.records[record_id] = record
        return record

    def on_started(self, run: Run, now: float) -> None:
        """Record that a run has started."""
        self._update_run(run, state=RUNNING, started_s=now, why="")

    def on_failed(self, run: Run, why: str, now: float) -> None:
        """Record that a run could not be started, for a reason that another host would not fix."""
        self._update_run(run, state=FAILED, over=EXITED, ended_s=now, why=why)

    def _is_current(self, run: Run) -> bool:
        """Return whether a run is the current attempt of an unfinished record that is assigned to this host."""
        record = self.records.get(run.id)
        return (
            record is not None and (record.attempt, record.node) == (run.attempt, self._me) and not record.is_finished
        )

    def _update_run(self, run: Run, **fields: object) -> None:
        """Update the record of a local run, unless that run is obsolete."""
        if self._is_current(run):
            self.records[run.id] = self.records[run.id].changed(**fields)

    # Decisions.

    def step(
        self,
        members: Mapping[str, Member],
        runs: Iterable[Run],
        now: float,
        unusable: Collection[str] = (),
    ) -> Actions[R]:
        """Advance all records, and return the effects to carry out.

        Args:
            members: The live hosts with this host's Python version, including this host.
            runs: The runs that are running or starting on this host.
            unusable: Members whose actors fail to start. They are ignored, unless a run may be there.
        """
        running_on = {record.node for record in self.records.values() if record.started_s and not record.is_finished}
        self._unusable = [node for node in unusable if node in members and node not in running_on]
        members = {node: member for node, member in members.items() if node not in self._unusable}
        actions: Actions[R] = Actions()
        local_runs = list(runs)
        free = {node: dict(member.free) for node, member in members.items()}
        self._evict_finished(now)
        for record_id in sorted(self.records, key=lambda record_id: self.records[record_id].order.submitted_s):
            self._lead(record_id, members, free, now)
            record = self.records[record_id]
            if record.node == self._me and not record.is_finished:
                self._advance_own(record, members, actions, now, is_running=record.run in local_runs)
            self._replicate(record_id, members, actions)
        actions.kill = [run for run in local_runs if not self._is_current(run)]
        return actions

    def _advance_own(
        self, record: R, members: Mapping[str, Member], actions: Actions[R], now: float, *, is_running: bool
    ) -> None:
        """Start, stop or give up an attempt that is assigned to this host."""
        run = record.run
        if is_running:
            actions.stop += [run] if record.stop else []
        elif self._me in self._leaving:
            self._restart_or_fail(record, "its host left", now, moved=1)
        elif record.started_s and run not in self._announced_starts:
            self._restart_or_fail(record, "its supervisor process was killed", now)
        elif record.stop:
            self._cancel(record, now)
        elif self._is_acknowledged(record, members):
            # The start time is replicated before the run starts. If this actor is killed, its successor
            # therefore treats the attempt as lost, and cannot run it a second time.
            if run in self._announced_starts:
                self._announced_starts.remove(run)
                actions.start.append(record)
            else:
                self._announced_starts.add(run)
                self.records[record.id] = record.changed(started_s=now)

    def _lead(
        self, record_id: str, members: Mapping[str, Member], free: dict[str, dict[str, float]], now: float
    ) -> None:
        """If this host is the record's leader, assign it to a host, or handle the loss of its host."""
        record = self.records[record_id]
        if record.is_finished or _holders(record_id, members)[0] != self._me:
            return
        if record.node in self._unusable:  # it has not started, so moving it uses no restart
            self.records[record_id] = record.changed(attempt=record.attempt + 1, moved=record.moved + 1, node="")
        elif record.node in self._leaving and record.node not in members:
            self._restart_or_fail(record, "its host left", now, moved=1)
        elif record.node and record.node not in members:
            self._restart_or_fail(record, "its host died", now)
        elif not record.node and record.stop:
            self._cancel(record, now)
        elif not record.node:
            staying = [node for node in members if node not in self._leaving and node != record.leaver]
            if node := self._choose_host(record, ranked(record_id, staying), free):
                self.records[record_id] = record.changed(node=node, why="starting")
            else:
                self._on_unplaced(record, members)

    def _choose_host(self, record: R, hosts: list[str], free: dict[str, dict[str, float]]) -> str:
        """Return one of the hosts for a record's next attempt, or "". See `reserve` for `free`."""
        raise NotImplementedError

    def _on_unplaced(self, record: R, members: Mapping[str, Member]) -> None:
        """Handle a record for which `_choose_host` has found no host in this step."""

    def _cancel(self, record: R, now: float) -> None:
        """Finish a record that a user has asked to stop, and that is not running."""
        self.records[record.id] = record.changed(state=STOPPED, over=CANCELLED, ended_s=now, why="it was stopped")

    def _is_acknowledged(self, record: R, members: Mapping[str, Member]) -> bool:
        """Return whether all live holders have acknowledged exactly this record."""
        versions = self._acknowledged.get(record.id, {})
        return all(
            node == self._me or versions.get(node) == _version_of(record) for node in _holders(record.id, members)
        )

    def _restart_or_fail(self, record: R, why: str, now: float, *, moved: int = 0) -> None:
        """Restart a record whose run was lost, if it has restarts left; otherwise mark it as failed.

        Args:
            moved: 1 if the attempt ended gracefully and uses no restart, otherwise 0.
        """
        if record.stop:
            self._cancel(record, now)
        elif _may_run_again(record, moved):
            self.records[record.id] = record.interrupted(why).changed(
                state=PENDING,
                attempt=record.attempt + 1,
                moved=record.moved + moved,
                node="",
                started_s=0.0,
                why=f"{why}; restarting",
                leaver=record.node if moved else record.leaver,
            )
        else:
            self.records[record.id] = record.changed(state=FAILED, over=LOST, ended_s=now, why=why)

    def _replicate(self, record_id: str, members: Mapping[str, Member], actions: Actions[R]) -> None:
        """Queue the record for each host that should hold it and has an older version."""
        record, versions = self.records[record_id], self._acknowledged.setdefault(record_id, {})
        for node in [node for node in versions if node not in members]:
            del versions[node]
        for node in dict.fromkeys(self._recipients(record, members)):
            if node in members and node != self._me and versions.get(node) != _version_of(record):
                actions.send.setdefault(node, []).append(record.without_payload() if node in versions else record)

    def _recipients(self, record: R, members: Mapping[str, Member]) -> list[str]:
        return [*_holders(record.id, members), record.node]

    def _evict_finished(self, now: float) -> None:
        """Drop finished records that are too old or exceed the limit."""
        finished = [record for record in self.records.values() if record.is_finished]
        finished.sort(key=lambda record: record.ended_s)
        expired_count = sum(record.ended_s < now - RETENTION_S for record in finished)
        for record in finished:
            if record.order.package:  # it will not be started again
                self.records[record.id] = replace(record, order=replace(record.order, package=b""))
        for record in finished[: max(expired_count, min(len(finished), len(self.records) - RECORDS_MAX))]:
            del self.records[record.id]
            self._acknowledged.pop(record.id, None)
            self._evicted[record.id, record.order.submitted_s] = record.ended_s
        for key in list(takewhile(lambda key: self._evicted[key] < now - RETENTION_S, self._evicted)):
            del self._evicted[key]


def _may_run_again(record: ReplicatedRecord, moved: int) -> bool:
    """Return whether a record gets another attempt. One that has not started may move even if it has no restarts."""
    if moved:
        return bool(record.order.restarts) or not record.started_s
    return record.attempt - record.moved < record.order.restarts


def reserve(required: Mapping[str, float], hosts: list[str], free: dict[str, dict[str, float]]) -> str:
    """Return the first host on which the resources fit, or "", and deduct them from its entry in `free`."""
    for node in hosts:
        if all(free[node].get(name, 0.0) >= amount for name, amount in required.items()):
            for name, amount in required.items():
                free[node][name] -= amount
            return node
    return ""


def _holders(record_id: str, members: Iterable[str]) -> list[str]:
    return ranked(record_id, members)[:COPIES]


def _version_of(record: ReplicatedRecord) -> tuple[object, ...]:
    return *record.rank, record.stop, record.deleted
