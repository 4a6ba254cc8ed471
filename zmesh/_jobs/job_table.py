"""The job table: decides where jobs run, what a host failure means, and which records to replicate. No I/O.

Each host that holds records has a table, and calls `step` regularly. The first COPIES live hosts in a job's rendezvous
order hold its record. The first of them is the job's leader: it chooses the host that runs the job, and handles that
host's failure. The chosen host starts the job only after all holders have acknowledged the assignment, so no attempt
runs twice, and then records its progress. Tables send each other records, and `merged` makes them converge, so messages
may be lost, delayed or duplicated.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import takewhile

from zmesh._jobs.record import (
    CANCELLED,
    COPIES,
    EXITED,
    FAILED,
    LOST,
    PENDING,
    RUNNING,
    STOPPED,
    SUCCEEDED,
    Record,
    Run,
    merged,
    ranked,
)

RECORDS_MAX = 1000  # above this number of records, the oldest finished jobs are evicted
RETENTION_S = 7 * 86400.0  # how long the record of a finished job is kept
# How long a restarted host waits to discover the other members before it acts on its saved records.
RESTORE_DELAY_S = 3.0
# The delay is longer if the host had peers and finds none, because those peers may still be running the jobs.
RESTORE_ALONE_DELAY_S = 300.0
IDLE_PROBES_MAX = 2  # of the peers that share only finished jobs with this host, how many are probed per round

_RESOURCE_UNITS = {"CPU": "CPUs", "GPU": "GPUs", "memory": "bytes of memory"}


@dataclass(slots=True, frozen=True)
class Member:
    """A live host with its free and total resources, each as {resource: amount}. `free` always has "CPU".

    A host that accepts no new jobs has -1 free CPUs, because a job may need 0.
    """

    free: dict[str, float]
    total: dict[str, float]


@dataclass(slots=True)
class Actions:
    """The effects that one step of a job table requests.

    Attributes:
        start: Jobs to start on this host.
        stop: Local runs that a user has asked to stop.
        kill: Local runs that are obsolete.
        send: For each node, the records that it has not acknowledged.
    """

    start: list[Record] = field(default_factory=list)
    stop: list[Run] = field(default_factory=list)
    kill: list[Run] = field(default_factory=list)
    send: dict[str, list[Record]] = field(default_factory=dict)


@dataclass(slots=True, frozen=True)
class SyncReply:
    """A host's reply to replicated records. Hosts of different releases exchange it, so it must not move or change.

    Attributes:
        newer: The host's own versions of the records that differ from those it received.
        unknown: IDs of the jobs that the host does not know, and whose records arrived without their payload.
    """

    newer: list[Record] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)


class JobTable:
    """The job records of one host.

    Args:
        me: The node ID of this host.
    """

    def __init__(self, me: str) -> None:
        self._me = me
        self.records: dict[str, Record] = {}  # by job ID
        self.unplaced: list[Record] = []  # the jobs that this host leads, and that fit on no host in the last step
        self._acknowledged: dict[str, dict[str, tuple[object, ...]]] = {}  # {job ID: {peer: the version it has}}
        self._announced_starts: set[Run] = set()  # runs that start once all holders have acknowledged their start time
        self._leaving: set[str] = set()  # nodes that are leaving or have left gracefully
        self._restored_s: dict[str, float] = {}  # when each saved record that may still be outdated was loaded
        self._unusable: list[str] = []  # members whose job managers fail to start; see `step`
        self._had_peers = False  # whether the mesh had other hosts when the restored records were saved
        # The end time of each evicted job, by (job ID, submission time). It prevents a host that has missed the end of
        # a job from reviving it.
        self._evicted: dict[tuple[str, float], float] = {}
        self._last_idle_probe = ""  # the idle peer that was probed last; the next round continues after it

    # Replication.

    def merge(self, records: Iterable[Record], sender: str = "") -> SyncReply:
        """Merge records from another host, and return what that host does not know yet."""
        reply = SyncReply()
        for record in records:
            known = self.records.get(record.job_id)
            ended_s = self._evicted.get((record.job_id, record.order.submitted_s))
            if known is None and ended_s is not None and not record.is_finished:  # the sender missed the job's end
                known = record.changed(state=STOPPED, over=EXITED, ended_s=ended_s, deleted=True)
            if known is None and record.order.package is None:
                reply.unknown.append(record.job_id)
                continue
            current = self.records[record.job_id] = record if known is None else merged(known, record)
            if sender and sender != self._me:
                self._acknowledged.setdefault(record.job_id, {})[sender] = _version_of(record)
            if _version_of(current) != _version_of(record):
                reply.newer.append(without_payload(current))
        return reply

    def restore(self, records: Iterable[Record], now: float, peers_seen_s: float | None = None) -> None:
        """Merge the records that were saved before this host restarted.

        A job may have moved or finished since then. This host therefore makes no decision as its leader until the other
        holders have acknowledged the record.

        Args:
            peers_seen_s: When this host last saw other hosts, or None if it was alone. The records expire RETENTION_S
                later, because by then those hosts may have finished a job and evicted its record.
        """
        self._had_peers = peers_seen_s is not None
        if peers_seen_s is not None and now - peers_seen_s >= RETENTION_S:
            records = [record if record.is_finished else _expired(record, now) for record in records]
        self.merge(records)
        self._restored_s = {job_id: now for job_id, record in self.records.items() if not record.is_finished}

    @property
    def is_restoring(self) -> bool:
        """Whether a saved record may still be outdated."""
        return any(job_id in self.records for job_id in self._restored_s)

    def listed(self) -> list[Record]:
        """Return all records, with a warning in the `why` of those that may be outdated."""
        why = f"unconfirmed since this node restarted; it waits up to {RESTORE_ALONE_DELAY_S:g} s for its former peers"
        unconfirmed = self._restored_s if self._had_peers else ()
        return [
            replace(record, why=why) if job_id in unconfirmed and not record.is_finished else record
            for job_id, record in self.records.items()
        ]

    def on_reply(self, node: str, records: Iterable[Record], reply: SyncReply) -> None:
        """Process another host's reply to the records that were sent to it."""
        for record in records:
            self._acknowledged.setdefault(record.job_id, {})[node] = _version_of(record)
        if reply.unknown:  # the host's manager has restarted and lost its records
            self.reset_peer(node)
        self.merge(reply.newer, node)

    def mark_leaving(self, nodes: Iterable[str]) -> None:
        """Record that these hosts are leaving gracefully. They start no jobs, and moving off them is not a restart."""
        self._leaving.update(nodes)

    def copies(self, job_id: str) -> int:
        """Return how many hosts are known to have the record of a job."""
        return 1 + len(self._acknowledged.get(job_id, ())) if job_id in self.records else 0

    def probes(self, members: Iterable[str]) -> dict[str, list[Record]]:
        """Return, for each peer to probe, records that it has acknowledged. Its reply reveals if it has lost them.

        An *idle* peer shares only finished jobs with this host. Eventually that applies to every host of the mesh, so
        idle peers are probed in turn. If this host is no longer a holder of an unfinished record, nobody sends it
        updates, so every such record is included in the probes.
        """
        newest_finished: dict[str, Record] = {}
        to_probe: dict[str, Record] = {}
        formerly_held: dict[str, list[Record]] = {}
        for record in sorted(self.records.values(), key=lambda record: record.order.submitted_s):
            is_former_holder = not record.is_finished and self._me not in (
                record.node,
                *_holders(record.job_id, members),
            )
            for node, version in self._acknowledged.get(record.job_id, {}).items():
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
            unique = {record.job_id: record for record in (newest, *formerly_held.get(node, ()))}
            probes[node] = [replace(without_payload(record), output=b"") for record in unique.values()]
        return probes

    def is_probe(self, records: Iterable[Record], sender: str) -> bool:
        """Return whether this host already has exactly these records, and knows that the sender has them too."""
        return all(
            (known := self.records.get(record.job_id)) is not None
            and _version_of(known) == _version_of(record) == self._acknowledged.get(record.job_id, {}).get(sender)
            for record in records
        )

    def reset_peer(self, node: str) -> None:
        """Forget what a host has acknowledged, because its manager has died."""
        for versions in self._acknowledged.values():
            versions.pop(node, None)

    # Requests from users, and events of local runs.

    def lookup(self, job_id: str, *, stop: bool = False, delete: bool = False) -> Record | None:
        """Return a job's record, or None if unknown. Optionally mark it to be stopped, or if finished, deleted."""
        record = self.records.get(job_id)
        if record is None or record.deleted:
            return None
        record = replace(
            record, stop=record.stop or (stop and not record.is_finished), deleted=delete and bool(record.is_finished)
        )
        self.records[job_id] = record
        return record

    def on_waiting(self, run: Run, why: str) -> None:
        """Record why a run cannot start yet."""
        if run.job_id in self.records and self.records[run.job_id].why != why:
            self._update_run(run, why=why)

    def on_started(self, run: Run, now: float) -> None:
        """Record that a run's command has started."""
        self._update_run(run, state=RUNNING, started_s=now, why="")

    def on_output(self, run: Run, output: bytes, written: int) -> None:
        """Record that a run has written `written` bytes in total, which end with `output`."""
        self._update_run(run, output=output, written=written)

    def on_exited(self, run: Run, exit_code: int | None, now: float) -> None:
        """Record that a run has exited. `exit_code` is None if it never started."""
        record = self.records.get(run.job_id)
        if record is not None and record.stop:
            self._update_run(run, state=STOPPED, over=CANCELLED, exit_code=exit_code, ended_s=now, why="it was stopped")
        else:
            why = f"exit code {exit_code}" if exit_code else ""
            state = FAILED if exit_code else SUCCEEDED
            self._update_run(run, state=state, over=EXITED, exit_code=exit_code, ended_s=now, why=why)

    def on_host_leaving(self, run: Run, exit_code: int | None, now: float) -> None:
        """Record that a run was terminated because this host is leaving."""
        record = self.records.get(run.job_id)
        if record is not None and record.stop:
            self.on_exited(run, exit_code, now)
        elif record is not None and self._is_current(run):
            self._restart_or_fail(record, "its host left", now, moved=1)

    def on_failed(self, run: Run, why: str, now: float) -> None:
        """Record that a run could not be started, for a reason that another host would not fix."""
        self._update_run(run, state=FAILED, over=EXITED, ended_s=now, why=why)

    def _is_current(self, run: Run) -> bool:
        """Return whether a run is the current attempt of an unfinished job that is assigned to this host."""
        record = self.records.get(run.job_id)
        return (
            record is not None and (record.attempt, record.node) == (run.attempt, self._me) and not record.is_finished
        )

    def _update_run(self, run: Run, **fields: object) -> None:
        """Update the record of a local run, unless that run is obsolete."""
        if self._is_current(run):
            self.records[run.job_id] = self.records[run.job_id].changed(**fields)

    # Decisions.

    def step(
        self,
        members: Mapping[str, Member],
        runs: Iterable[Run],
        now: float,
        other_pythons: Collection[str] = (),
        unusable: Collection[str] = (),
    ) -> Actions:
        """Advance all jobs, and return the effects to carry out.

        Args:
            members: The live hosts with this host's Python version, including this host.
            runs: The runs that are running or starting on this host.
            other_pythons: The minor Python versions of the other live hosts. Jobs submitted with those versions are
                left to those hosts: this host has such a record only from before its upgrade, and gets no updates for
                it.
            unusable: Members whose job managers fail to start. They are ignored, unless a job may be running there.
        """
        running_on = {record.node for record in self.records.values() if record.started_s and not record.is_finished}
        self._unusable = [node for node in unusable if node in members and node not in running_on]
        members = {node: member for node, member in members.items() if node not in self._unusable}
        actions, self.unplaced = Actions(), []
        local_runs = list(runs)
        free = {node: dict(member.free) for node, member in members.items()}
        self._evict_finished(now)
        for job_id in sorted(self.records, key=lambda job_id: self.records[job_id].order.submitted_s):
            if self.records[job_id].order.python not in other_pythons:
                self._lead(job_id, members, free, now)
            record = self.records[job_id]
            run = record.run
            if record.node == self._me and not record.is_finished:
                if run in local_runs:
                    actions.stop += [run] if record.stop else []
                elif self._me in self._leaving:
                    self.on_host_leaving(run, None, now)
                elif record.started_s and run not in self._announced_starts:
                    self._restart_or_fail(record, "its supervisor process was killed", now)
                elif record.stop:
                    self.on_exited(run, None, now)
                elif self._is_acknowledged(record, members):
                    # The start time is replicated before the command starts. If this manager is killed, its successor
                    # therefore treats the attempt as lost, and cannot run it a second time.
                    if run in self._announced_starts:
                        self._announced_starts.remove(run)
                        actions.start.append(record)
                    else:
                        self._announced_starts.add(run)
                        self.records[job_id] = record.changed(started_s=now)
            self._replicate(job_id, members, actions)
        actions.kill = [run for run in local_runs if not self._is_current(run)]
        return actions

    def _lead(self, job_id: str, members: Mapping[str, Member], free: dict[str, dict[str, float]], now: float) -> None:
        """If this host is the job's leader, assign the job to a host, or handle the loss of its host."""
        record = self.records[job_id]
        if job_id in self._restored_s:
            wait_s = (
                RESTORE_ALONE_DELAY_S if self._had_peers and len(members) == 1 and not record.stop else RESTORE_DELAY_S
            )
            if abs(now - self._restored_s[job_id]) < wait_s or not self._is_acknowledged(record, members):
                return
            del self._restored_s[job_id]
        if record.is_finished or _holders(job_id, members)[0] != self._me:
            return
        if record.node in self._unusable:  # the job has not started, so moving it uses no restart
            self.records[job_id] = record.changed(attempt=record.attempt + 1, moved=record.moved + 1, node="")
        elif record.node in self._leaving and record.node not in members:
            self._restart_or_fail(record, "its host left", now, moved=1)
        elif record.node and record.node not in members:
            self._restart_or_fail(record, "its host died", now)
        elif not record.node and record.stop:
            self.records[job_id] = record.changed(state=STOPPED, over=CANCELLED, ended_s=now, why="it was stopped")
        elif not record.node:
            required = {"CPU": record.order.num_cpus, **record.order.resources}
            staying = [node for node in members if node not in self._leaving and node != record.leaver]
            if node := self._choose_host(record, ranked(job_id, staying), free):
                self.records[job_id] = record.changed(node=node, why="starting")
                return
            self.unplaced.append(record)
            why = _pending_reason(required, [member.total for member in members.values()])
            why += "".join(f"; node {node} cannot start a job manager: see its log" for node in self._unusable[:1])
            if why != record.why:
                self.records[job_id] = record.changed(why=why)

    def _choose_host(self, record: Record, hosts: list[str], free: dict[str, dict[str, float]]) -> str:
        """Return the first host on which a job fits, or "", and deduct the job's resources from `free`."""
        required = {"CPU": record.order.num_cpus, **record.order.resources}
        node = next((node for node in hosts if _fits(required, free[node])), "")
        for name, amount in required.items() if node else ():
            free[node][name] -= amount
        return node

    def _is_acknowledged(self, record: Record, members: Mapping[str, Member]) -> bool:
        """Return whether all live holders have acknowledged exactly this record."""
        versions = self._acknowledged.get(record.job_id, {})
        return all(
            node == self._me or versions.get(node) == _version_of(record) for node in _holders(record.job_id, members)
        )

    def _restart_or_fail(self, record: Record, why: str, now: float, *, moved: int = 0) -> None:
        """Restart a job whose run was lost, if it has restarts left; otherwise mark it as failed.

        Args:
            moved: 1 if the attempt ended gracefully and uses no restart, otherwise 0.
        """
        if record.stop:
            updated = record.changed(state=STOPPED, over=CANCELLED, ended_s=now, why="it was stopped")
        elif _may_run_again(record, moved):
            updated = record.changed(
                state=PENDING,
                attempt=record.attempt + 1,
                moved=record.moved + moved,
                node="",
                started_s=0.0,
                why=f"{why}; restarting",
                output=b"",
                written=0,
                earlier=record.attempts_after_interruption(why),
                leaver=record.node if moved else record.leaver,
            )
        else:
            updated = record.changed(state=FAILED, over=LOST, ended_s=now, why=why)
        self.records[record.job_id] = updated

    def _replicate(self, job_id: str, members: Mapping[str, Member], actions: Actions) -> None:
        """Queue the record for each host that should hold it and has an older version."""
        record, versions = self.records[job_id], self._acknowledged.setdefault(job_id, {})
        for node in [node for node in versions if node not in members]:
            del versions[node]
        for node in dict.fromkeys(self._recipients(record, members)):
            if node in members and node != self._me and versions.get(node) != _version_of(record):
                actions.send.setdefault(node, []).append(without_payload(record) if node in versions else record)

    def _recipients(self, record: Record, members: Mapping[str, Member]) -> list[str]:
        return [*_holders(record.job_id, members), record.node]

    def _evict_finished(self, now: float) -> None:
        """Drop finished jobs that are too old or exceed the limit."""
        finished = [record for record in self.records.values() if record.is_finished]
        finished.sort(key=lambda record: record.ended_s)
        expired_count = sum(record.ended_s < now - RETENTION_S for record in finished)
        for record in finished:
            if record.order.package:  # a finished job no longer needs its uploaded files
                self.records[record.job_id] = replace(record, order=replace(record.order, package=b""))
        for record in finished[: max(expired_count, min(len(finished), len(self.records) - RECORDS_MAX))]:
            del self.records[record.job_id]
            self._acknowledged.pop(record.job_id, None)
            self._evicted[record.job_id, record.order.submitted_s] = record.ended_s
        for key in list(takewhile(lambda key: self._evicted[key] < now - RETENTION_S, self._evicted)):
            del self._evicted[key]


def _expired(record: Record, now: float) -> Record:
    """Return a record that shows a job as not resumed. It gets a new ID, because the job may still run elsewhere."""
    days = RETENTION_S / 86400
    why = f"not resumed after more than {days:g} days offline; submit it again unless another host has run it"
    order = replace(record.order, job_id=f"expired-{record.job_id}")
    return record.changed(order=order, state=STOPPED, over=CANCELLED, ended_s=now, why=why)


def _may_run_again(record: Record, moved: int) -> bool:
    """Return whether a job gets another attempt. A job that has not started may move even if it has no restarts."""
    if moved:
        return bool(record.order.restarts) or not record.started_s
    return record.attempt - record.moved < record.order.restarts


def _fits(required: Mapping[str, float], available: Mapping[str, float]) -> bool:
    return all(available.get(name, 0.0) >= amount for name, amount in required.items())


def _pending_reason(required: Mapping[str, float], totals: list[dict[str, float]]) -> str:
    """Return why a job that currently fits on no host is pending."""
    for name, amount in required.items():
        largest = max(total.get(name, 0.0) for total in totals)
        if largest < amount:
            return f"it needs {amount:g} {_RESOURCE_UNITS.get(name, name)}, but no host has more than {largest:g}"
    needs = ", ".join(f"{amount:g} {_RESOURCE_UNITS.get(name, name)}" for name, amount in required.items() if amount)
    return f"waiting for a host with {needs} free"


def _holders(job_id: str, members: Iterable[str]) -> list[str]:
    return ranked(job_id, members)[:COPIES]


def without_payload(record: Record) -> Record:
    """Return the record without its large fields, for a host that already knows the job."""
    return replace(record, order=replace(record.order, package=None, environment={}))


def _version_of(record: Record) -> tuple[object, ...]:
    return *record.rank, record.stop, record.deleted
