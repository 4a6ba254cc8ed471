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

from zmesh._jobs.record import COPIES, FAILED, PENDING, RUNNING, STOPPED, SUCCEEDED, Record, merged, ranked

KEPT_MAX = 1000  # jobs
KEPT_S = 7 * 86400.0  # after they finish
RESTORE_S = 3.0  # the time for a restarted host to learn of the members, before it acts on its saved records
RESTORE_ALONE_S = 300.0  # the same for a host that had peers and finds none, which may still run the jobs
IDLE_PROBES = 2  # at a time, of the peers that share only finished jobs with this host

_NAMES = {"CPU": "CPUs", "GPU": "GPUs", "memory": "bytes of memory"}

Run = tuple[str, int]  # (job, attempt)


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
        send: {node: records that it has not seen}.
    """

    start: list[Record] = field(default_factory=list)
    stop: list[Run] = field(default_factory=list)
    kill: list[Run] = field(default_factory=list)
    send: dict[str, list[Record]] = field(default_factory=dict)


@dataclass(slots=True, frozen=True)
class SyncReply:
    """A host's reply to replicated records: those it has newer versions of, and the jobs it needs in full."""

    newer: list[Record] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)


class JobTable:
    """The job records of one host.

    Args:
        me: The node ID of this host.
    """

    def __init__(self, me: str) -> None:
        self._me = me
        self.records: dict[str, Record] = {}  # {job: record}
        self.unplaced: list[Record] = []  # the jobs that this host leads, and for which the last step found no room
        self._seen: dict[str, dict[str, tuple[object, ...]]] = {}  # {job: {other node: the version it has}}
        self._begins: dict[Run, bool] = {}  # runs to start once all holders have acknowledged that
        self._leavers: set[str] = set()  # nodes that are leaving or have left gracefully
        self._restored_s: dict[str, float] = {}  # {job whose saved record may be outdated: when it was loaded}
        self._unusable: list[str] = []  # see `step`
        self._had_peers = False  # when the restored records were saved
        self._evicted: dict[tuple[str, float], float] = {}  # {(job, submitted_s): ended_s} of jobs beyond KEPT_MAX
        self._last_probed = ""  # of the peers with which this host shares only finished jobs

    # Replication.

    def merge(self, records: Iterable[Record], sender: str = "") -> SyncReply:
        """Merge records from another host, and return what that host does not know yet."""
        reply = SyncReply()
        for record in records:
            known = self.records.get(record.job_id)
            ended_s = self._evicted.get((record.job_id, record.order.submitted_s))
            if known is None and ended_s is not None and not record.over:  # the sender missed its end
                known = record.changed(state=STOPPED, over="ended", ended_s=ended_s, deleted=True)
            if known is None and record.order.package is None:
                reply.unknown.append(record.job_id)
                continue
            now = self.records[record.job_id] = record if known is None else merged(known, record)
            if sender and sender != self._me:
                self._seen.setdefault(record.job_id, {})[sender] = _version_of(record)
            if _version_of(now) != _version_of(record):
                reply.newer.append(brief(now))
        return reply

    def restore(self, records: Iterable[Record], now: float, peers_seen_s: float | None = None) -> None:
        """Merge saved records. Jobs may have moved or finished since, so they are led only once their holders agree.

        Args:
            peers_seen_s: When this host last saw other hosts, or None if it was alone. Its records expire KEPT_S later,
                because by then those hosts may have finished a job and forgotten it.
        """
        self._had_peers = peers_seen_s is not None
        if peers_seen_s is not None and now - peers_seen_s >= KEPT_S:
            records = [record if record.over else _expired(record, now) for record in records]
        self.merge(records)
        self._restored_s = {job_id: now for job_id, record in self.records.items() if not record.over}

    @property
    def is_restoring(self) -> bool:
        """Whether a saved record may still be outdated."""
        return any(job_id in self.records for job_id in self._restored_s)

    def listed(self) -> list[Record]:
        """Return all records, with a note on those that may be outdated."""
        why = f"unconfirmed since this node restarted; it waits up to {RESTORE_ALONE_S:g} s for its former peers"
        unconfirmed = self._restored_s if self._had_peers else ()
        return [
            replace(one, why=why) if key in unconfirmed and not one.over else one for key, one in self.records.items()
        ]

    def on_reply(self, node: str, records: Iterable[Record], reply: SyncReply) -> None:
        """Process another host's reply to the records that were sent to it."""
        for record in records:
            self._seen.setdefault(record.job_id, {})[node] = _version_of(record)
        if reply.unknown:  # its manager was restarted and lost them
            self.reset_peer(node)
        self.merge(reply.newer, node)

    def mark_leaving(self, nodes: Iterable[str]) -> None:
        """Record that these hosts are leaving gracefully. They start no jobs, and moving off them is not a restart."""
        self._leavers.update(nodes)

    def copies(self, job_id: str) -> int:
        """Return how many hosts are known to have the record of a job."""
        return 1 + len(self._seen.get(job_id, ())) if job_id in self.records else 0

    def probes(self, members: Iterable[str]) -> dict[str, list[Record]]:
        """Return {node: records that it should have}. Its reply reveals whether it has lost its records.

        Peers that share only finished jobs take turns, because in time that is every host of the mesh. A former
        holder gets no updates, so it asks about each of its unfinished records.
        """
        finished: dict[str, Record] = {}
        asked: dict[str, Record] = {}
        former: dict[str, list[Record]] = {}
        for record in sorted(self.records.values(), key=lambda one: one.order.submitted_s):
            is_former = not record.over and self._me not in (record.node, *_holders(record.job_id, members))
            for node, mark in self._seen.get(record.job_id, {}).items():
                if node in members and mark == _version_of(record):
                    (finished if record.over else asked)[node] = record
                    if is_former:
                        former.setdefault(node, []).append(record)
        idle = sorted(finished.keys() - asked.keys(), key=lambda node: (node <= self._last_probed, node))
        for node in idle[:IDLE_PROBES]:
            asked[node], self._last_probed = finished[node], node
        probes = {node: {one.job_id: one for one in (record, *former.get(node, ()))} for node, record in asked.items()}
        return {node: [replace(brief(one), output=b"") for one in records.values()] for node, records in probes.items()}

    def is_probe(self, records: Iterable[Record], sender: str) -> bool:
        """Return whether these records tell nothing new, neither about their jobs nor about what the sender has."""
        return all(
            (known := self.records.get(record.job_id)) is not None
            and _version_of(known) == _version_of(record) == self._seen.get(record.job_id, {}).get(sender)
            for record in records
        )

    def reset_peer(self, node: str) -> None:
        """Forget what a host has acknowledged, because its manager has died."""
        for seen in self._seen.values():
            seen.pop(node, None)

    # Requests from users, and events of local runs.

    def lookup(self, job_id: str, *, stop: bool = False, delete: bool = False) -> Record | None:
        """Return a job's record, or None if unknown. Optionally mark it to be stopped, or if finished, deleted."""
        record = self.records.get(job_id)
        if record is None or record.deleted:
            return None
        record = replace(record, stop=record.stop or (stop and not record.over), deleted=delete and bool(record.over))
        self.records[job_id] = record
        return record

    def on_waiting(self, run: Run, why: str) -> None:
        """Record why a run cannot start yet."""
        if run[0] in self.records and self.records[run[0]].why != why:
            self._note(run, why=why)

    def on_started(self, run: Run, now: float) -> None:
        """Record that a run's command has started."""
        self._note(run, state=RUNNING, started_s=now, why="")

    def on_output(self, run: Run, output: bytes, written: int) -> None:
        """Record that a run has written `written` bytes in total, which end with `output`."""
        self._note(run, output=output, written=written)

    def on_exited(self, run: Run, exit_code: int | None, now: float) -> None:
        """Record that a run has exited. `exit_code` is None if it never started."""
        record = self.records.get(run[0])
        if record is not None and record.stop:
            self._note(run, state=STOPPED, over="stopped", exit_code=exit_code, ended_s=now, why="it was stopped")
        else:
            why = f"exit code {exit_code}" if exit_code else ""
            state = FAILED if exit_code else SUCCEEDED
            self._note(run, state=state, over="ended", exit_code=exit_code, ended_s=now, why=why)

    def on_host_leaving(self, run: Run, exit_code: int | None, now: float) -> None:
        """Record that a run was terminated because this host is leaving."""
        record = self.records.get(run[0])
        if record is not None and record.stop:
            self.on_exited(run, exit_code, now)
        elif record is not None and (record.attempt, record.node, record.over) == (run[1], self._me, ""):
            self._lost(record, "its host left", now, moved=1)

    def on_failed(self, run: Run, why: str, now: float) -> None:
        """Record that a run could not be started, for a reason that another host would not fix."""
        self._note(run, state=FAILED, over="ended", ended_s=now, why=why)

    def _note(self, run: Run, **facts: object) -> None:
        record = self.records.get(run[0])
        if record is not None and (record.attempt, record.node, record.over) == (run[1], self._me, ""):
            self.records[run[0]] = record.changed(**facts)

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
            unusable: Members whose managers do not start. They hold and run no jobs, unless one may be running there.
        """
        running_on = {record.node for record in self.records.values() if record.started_s and not record.over}
        self._unusable = [node for node in unusable if node in members and node not in running_on]
        members = {node: member for node, member in members.items() if node not in self._unusable}
        actions, self.unplaced = Actions(), []
        here = list(runs)
        free = {node: dict(member.free) for node, member in members.items()}
        self._forget(now)
        for job_id in sorted(self.records, key=lambda one: self.records[one].order.submitted_s):
            if self.records[job_id].order.python not in other_pythons:
                self._lead(job_id, members, free, now)
            record = self.records[job_id]
            run = job_id, record.attempt
            if record.node == self._me and not record.over:
                if run in here:
                    actions.stop += [run] if record.stop else []
                elif self._me in self._leavers:
                    self.on_host_leaving(run, None, now)
                elif record.started_s and run not in self._begins:
                    self._lost(record, "its supervisor process was killed", now)
                elif record.stop:
                    self.on_exited(run, None, now)
                elif self._agreed(record, members):
                    if self._begins.pop(run, False):
                        actions.start.append(record)
                    else:
                        self._begins[run] = True
                        self.records[job_id] = record.changed(started_s=now)
            self._replicate(job_id, members, actions)
        for run in here:
            found = self.records.get(run[0])
            if found is None or found.over or (found.attempt, found.node) != (run[1], self._me):
                actions.kill.append(run)
        return actions

    def _lead(self, job_id: str, members: Mapping[str, Member], free: dict[str, dict[str, float]], now: float) -> None:
        """If this host is the job's leader, assign the job to a host, or handle the loss of its host."""
        record = self.records[job_id]
        if job_id in self._restored_s:
            wait_s = RESTORE_ALONE_S if self._had_peers and len(members) == 1 and not record.stop else RESTORE_S
            if abs(now - self._restored_s[job_id]) < wait_s or not self._agreed(record, members):
                return
            del self._restored_s[job_id]
        if record.over or _holders(job_id, members)[0] != self._me:
            return
        if record.node in self._unusable:  # it has not started, so this is no restart
            self.records[job_id] = record.changed(attempt=record.attempt + 1, moved=record.moved + 1, node="")
        elif record.node in self._leavers and record.node not in members:
            self._lost(record, "its host left", now, moved=1)
        elif record.node and record.node not in members:
            self._lost(record, "its host died", now)
        elif not record.node and record.stop:
            self.records[job_id] = record.changed(state=STOPPED, over="stopped", ended_s=now, why="it was stopped")
        elif not record.node:
            wanted = {"CPU": record.order.num_cpus, **record.order.resources}
            staying = [node for node in members if node not in self._leavers and node != record.leaver]
            if node := self._choose(record, ranked(job_id, staying), free):
                self.records[job_id] = record.changed(node=node, why="starting")
                return
            self.unplaced.append(record)
            why = _lacks(wanted, [member.total for member in members.values()])
            why += "".join(f"; node {node} cannot start a job manager: see its log" for node in self._unusable[:1])
            if why != record.why:
                self.records[job_id] = record.changed(why=why)

    def _choose(self, record: Record, hosts: list[str], free: dict[str, dict[str, float]]) -> str:
        """Return the first host with room for a job, or "", and deduct the job's resources from `free`."""
        wanted = {"CPU": record.order.num_cpus, **record.order.resources}
        node = next((node for node in hosts if _fits(wanted, free[node])), "")
        for name, amount in wanted.items() if node else ():
            free[node][name] -= amount
        return node

    def _agreed(self, record: Record, members: Mapping[str, Member]) -> bool:
        """Return whether all live holders have acknowledged exactly this record."""
        seen = self._seen.get(record.job_id, {})
        return all(
            node == self._me or seen.get(node) == _version_of(record) for node in _holders(record.job_id, members)
        )

    def _lost(self, record: Record, why: str, now: float, *, moved: int = 0) -> None:
        """Restart a job whose run was lost, if it has restarts left; otherwise mark it as failed."""
        if record.stop:
            new = record.changed(state=STOPPED, over="stopped", ended_s=now, why="it was stopped")
        elif _may_run_again(record, moved):
            new = record.changed(
                state=PENDING,
                attempt=record.attempt + 1,
                moved=record.moved + moved,
                node="",
                started_s=0.0,
                why=f"{why}; restarting",
                output=b"",
                written=0,
                earlier=record.attempts(why),
                leaver=record.node if moved else record.leaver,
            )
        else:
            new = record.changed(state=FAILED, over="lost", ended_s=now, why=why)
        self.records[record.job_id] = new

    def _replicate(self, job_id: str, members: Mapping[str, Member], actions: Actions) -> None:
        """Queue the record for each host that should hold it and has an older version."""
        record, seen = self.records[job_id], self._seen.setdefault(job_id, {})
        for node in [node for node in seen if node not in members]:
            del seen[node]
        for node in dict.fromkeys(self._recipients(record, members)):
            if node in members and node != self._me and seen.get(node) != _version_of(record):
                actions.send.setdefault(node, []).append(brief(record) if node in seen else record)

    def _recipients(self, record: Record, members: Mapping[str, Member]) -> list[str]:
        return [*_holders(record.job_id, members), record.node]

    def _forget(self, now: float) -> None:
        """Drop finished jobs that are too old or exceed the limit."""
        over = sorted((one for one in self.records.values() if one.over), key=lambda one: one.ended_s)
        late = sum(one.ended_s < now - KEPT_S for one in over)
        for record in over:
            if record.order.package:  # nothing needs it any more
                self.records[record.job_id] = replace(record, order=replace(record.order, package=b""))
        for record in over[: max(late, min(len(over), len(self.records) - KEPT_MAX))]:
            del self.records[record.job_id]
            self._seen.pop(record.job_id, None)
            self._evicted[record.job_id, record.order.submitted_s] = record.ended_s
        for key in list(takewhile(lambda key: self._evicted[key] < now - KEPT_S, self._evicted)):
            del self._evicted[key]


def _expired(record: Record, now: float) -> Record:
    """Return a notice that a job was not resumed. It has an ID of its own, because the job may still run elsewhere."""
    why = f"not resumed after more than {KEPT_S / 86400:g} days offline; submit it again unless another host has run it"
    order = replace(record.order, job_id=f"expired-{record.job_id}")
    return record.changed(order=order, state=STOPPED, over="stopped", ended_s=now, why=why)


def _may_run_again(record: Record, moved: int) -> bool:
    """Return whether a job gets another attempt. One that has not started may move even without restarts."""
    if moved:
        return bool(record.order.restarts) or not record.started_s
    return record.attempt - record.moved < record.order.restarts


def _fits(wanted: Mapping[str, float], there: Mapping[str, float]) -> bool:
    return all(there.get(name, 0.0) >= amount for name, amount in wanted.items())


def _lacks(wanted: Mapping[str, float], totals: list[dict[str, float]]) -> str:
    """Return why a job that currently fits on no host is pending."""
    for name, amount in wanted.items():
        most = max(total.get(name, 0.0) for total in totals)
        if most < amount:
            return f"it needs {amount:g} {_NAMES.get(name, name)}, but no host has more than {most:g}"
    needs = ", ".join(f"{amount:g} {_NAMES.get(name, name)}" for name, amount in wanted.items() if amount)
    return f"waiting for a host with {needs} free"


def _holders(job_id: str, members: Iterable[str]) -> list[str]:
    return ranked(job_id, members)[:COPIES]


def brief(record: Record) -> Record:
    """Return the record without its large fields, for a host that already knows the job."""
    return replace(record, order=replace(record.order, package=None, environment={}))


def _version_of(record: Record) -> tuple[object, ...]:
    return *record.rank, record.stop, record.deleted
