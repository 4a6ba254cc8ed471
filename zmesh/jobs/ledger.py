"""Decides what happens to jobs: which host runs one, what the death of a host means, who has to know. No I/O.

Each host that has records has a ledger, and looks at it often. The first COPIES living hosts in the order of a job hold
its record. The first of them leads the job: it chooses where it runs, and says what follows when that host is gone. The
host that was chosen runs it once all holders agree, so no two run the same attempt, and says how it goes. A ledger
tells others its records, and `merged` makes the same of them everywhere: messages may be lost, late or doubled.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from zmesh.jobs.record import (
    COPIES,
    FAILED,
    PENDING,
    RUNNING,
    STOPPED,
    SUCCEEDED,
    Record,
    merged,
    ranked,
)

KEPT_MAX = 1000  # jobs
KEPT_S = 7 * 86400.0  # after their end

_NAMES = {"CPU": "CPUs", "GPU": "GPUs", "memory": "bytes of memory"}

Run = tuple[str, int]  # (job, attempt)


@dataclass(slots=True, frozen=True)
class Member:
    """A living host: {resource: amount} that nothing has booked, and all that it has. CPU is always there.

    One that takes nothing new has -1 free CPUs, as a job may need none.
    """

    free: dict[str, float]
    total: dict[str, float]


@dataclass(slots=True)
class Todo:
    """What a ledger wants done.

    Attributes:
        start: jobs to run here.
        stop: runs here that a user wants to end.
        kill: runs here that are no longer wanted.
        tell: {node: records that it has not seen}.
    """

    start: list[Record] = field(default_factory=list)
    stop: list[Run] = field(default_factory=list)
    kill: list[Run] = field(default_factory=list)
    tell: dict[str, list[Record]] = field(default_factory=dict)


@dataclass(slots=True, frozen=True)
class Answer:
    """What a host says to records: what it knows better, and the jobs of which it must be told everything."""

    newer: list[Record] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)


class Ledger:
    """The records of one host.

    Args:
        me: NodeID of this host.
    """

    def __init__(self, me: str) -> None:
        self._me = me
        self.records: dict[str, Record] = {}  # {job: record}
        self._seen: dict[str, dict[str, tuple[object, ...]]] = {}  # {job: {other node: what it is known to have}}
        self._begins: dict[Run, bool] = {}  # {run that this process starts once all holders know that it does: True}
        self._leavers: set[str] = set()  # nodes that leave or have left in good order

    # What others say.

    def take(self, records: Iterable[Record], sender: str = "") -> Answer:
        """Take over what another host knows. Return what it does not know yet."""
        answer = Answer()
        for record in records:
            known = self.records.get(record.job_id)
            if known is None and record.order.package is None:
                answer.unknown.append(record.job_id)
                continue
            now = self.records[record.job_id] = record if known is None else merged(known, record)
            if sender and sender != self._me:
                self._seen.setdefault(record.job_id, {})[sender] = _mark(record)
            if _mark(now) != _mark(record):
                answer.newer.append(_brief(now))
        return answer

    def told(self, node: str, records: Iterable[Record], answer: Answer) -> None:
        """Another host was told these records, and has answered."""
        for record in records:
            self._seen.setdefault(record.job_id, {})[node] = _mark(record)
        if answer.unknown:  # another process has taken the place of the one that knew them
            self.unreachable(node)
        self.take(answer.newer, node)

    def leaves(self, nodes: Iterable[str]) -> None:
        """These hosts leave or have left in good order: they start nothing, and their end costs a job no restart."""
        self._leavers.update(nodes)

    def copies(self, job_id: str) -> int:
        """Return how many hosts are known to have the record of a job."""
        return 1 + len(self._seen.get(job_id, ())) if job_id in self.records else 0

    def questions(self, members: Iterable[str]) -> dict[str, list[Record]]:
        """Return {node: a record that it has as far as is known}: its answer shows whether it has lost all of them."""
        asked: dict[str, list[Record]] = {}
        for record in sorted(self.records.values(), key=lambda one: one.order.submitted_s):
            for node, mark in self._seen.get(record.job_id, {}).items():
                if node in members and mark == _mark(record):
                    asked[node] = [replace(_brief(record), output=b"")]
        return asked

    def unreachable(self, node: str) -> None:
        """What a host was told may be lost: the process that had it is gone."""
        for seen in self._seen.values():
            seen.pop(node, None)

    # What users and runs here say.

    def ask(self, job_id: str, *, stop: bool = False, delete: bool = False) -> Record | None:
        """Note what a user wants: to end a job, or to forget one that has ended. Return the record, None if unknown."""
        record = self.records.get(job_id)
        if record is None or record.deleted:
            return None
        record = replace(record, stop=record.stop or (stop and not record.over), deleted=delete and bool(record.over))
        self.records[job_id] = record
        return record

    def waits(self, run: Run, why: str) -> None:
        """The job cannot begin here yet."""
        if run[0] in self.records and self.records[run[0]].why != why:
            self._note(run, why=why)

    def began(self, run: Run, now: float) -> None:
        """The command of a job runs here."""
        self._note(run, state=RUNNING, started_s=now, why="")

    def wrote(self, run: Run, output: bytes, written: int) -> None:
        """It has written so many bytes; `output` is the last of them."""
        self._note(run, output=output, written=written)

    def ended(self, run: Run, exit_code: int | None, now: float) -> None:
        """It has ended; without an exit code it had not begun."""
        record = self.records.get(run[0])
        if record is not None and record.stop:
            self._note(run, state=STOPPED, over="stopped", exit_code=exit_code, ended_s=now, why="it was stopped")
        else:
            why = f"exit code {exit_code}" if exit_code else ""
            state = FAILED if exit_code else SUCCEEDED
            self._note(run, state=state, over="ended", exit_code=exit_code, ended_s=now, why=why)

    def left(self, run: Run, exit_code: int | None, now: float) -> None:
        """It was ended, as this host leaves."""
        record = self.records.get(run[0])
        if record is not None and record.stop:
            self.ended(run, exit_code, now)
        elif record is not None and (record.attempt, record.node, record.over) == (run[1], self._me, ""):
            self._lost(record, "its host left", now, moved=1)

    def failed(self, run: Run, why: str, now: float) -> None:
        """It could not be started here, and would not elsewhere."""
        self._note(run, state=FAILED, over="ended", ended_s=now, why=why)

    def _note(self, run: Run, **facts: object) -> None:
        record = self.records.get(run[0])
        if record is not None and (record.attempt, record.node, record.over) == (run[1], self._me, ""):
            self.records[run[0]] = record.changed(**facts)

    # What follows.

    def look(
        self, members: Mapping[str, Member], runs: Iterable[Run], now: float, other_pythons: Collection[str] = ()
    ) -> Todo:
        """Decide what is to be done now.

        Args:
            members: the living hosts with the Python of this one, which is among them.
            runs: what runs here, or is being started.
            other_pythons: the minor versions of the other living hosts. The jobs that were submitted there are left to
                them: this host has such a record from before its Python was upgraded, and hears no news of it.
        """
        todo = Todo()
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
                    todo.stop += [run] if record.stop else []
                elif self._me in self._leavers:
                    self.left(run, None, now)
                elif record.started_s and run not in self._begins:
                    self._lost(record, "the process that ran it was killed", now)
                elif record.stop:
                    self.ended(run, None, now)
                elif self._agreed(record, members):
                    if self._begins.pop(run, False):
                        todo.start.append(record)
                    else:
                        self._begins[run] = True
                        self.records[job_id] = record.changed(started_s=now)
            self._spread(job_id, members, todo)
        for run in here:
            found = self.records.get(run[0])
            if found is None or found.over or (found.attempt, found.node) != (run[1], self._me):
                todo.kill.append(run)
        return todo

    def _lead(self, job_id: str, members: Mapping[str, Member], free: dict[str, dict[str, float]], now: float) -> None:
        """Choose a host for a job, or say what the death of its host means, if this host has to."""
        record = self.records[job_id]
        if record.over or _holders(job_id, members)[0] != self._me:
            return
        if record.node in self._leavers and record.node not in members:
            self._lost(record, "its host left", now, moved=1)
        elif record.node and record.node not in members:
            self._lost(record, "its host died", now)
        elif not record.node and record.stop:
            self.records[job_id] = record.changed(state=STOPPED, over="stopped", ended_s=now, why="it was stopped")
        elif not record.node:
            wanted = {"CPU": record.order.num_cpus, **record.order.resources}
            staying = [node for node in members if node not in self._leavers and node != record.leaver]
            fits = [node for node in ranked(job_id, staying) if _fits(wanted, free[node])]
            if fits:
                for name, amount in wanted.items():
                    free[fits[0]][name] -= amount
                self.records[job_id] = record.changed(node=fits[0], why="it is being started")
                return
            why = _lacks(wanted, [member.total for member in members.values()])
            if why != record.why:
                self.records[job_id] = record.changed(why=why)

    def _agreed(self, record: Record, members: Mapping[str, Member]) -> bool:
        """Return whether all living holders have this very record."""
        seen = self._seen.get(record.job_id, {})
        return all(node == self._me or seen.get(node) == _mark(record) for node in _holders(record.job_id, members))

    def _lost(self, record: Record, why: str, now: float, *, moved: int = 0) -> None:
        """What ran a job is gone: it runs again, if it may."""
        if record.stop:
            new = record.changed(state=STOPPED, over="stopped", ended_s=now, why="it was stopped")
        elif _may_run_again(record, moved):
            new = record.changed(
                state=PENDING, attempt=record.attempt + 1, moved=record.moved + moved, node="", started_s=0.0,
                why=f"{why}, so it is started again", output=b"", written=0, earlier=record.attempts(why),
                leaver=record.node if moved else record.leaver,
            )  # fmt: skip
        else:
            new = record.changed(state=FAILED, over="lost", ended_s=now, why=why)
        self.records[record.job_id] = new

    def _spread(self, job_id: str, members: Mapping[str, Member], todo: Todo) -> None:
        """Have the record told to the hosts that should have it, if they have an older one."""
        record, seen = self.records[job_id], self._seen.setdefault(job_id, {})
        for node in [node for node in seen if node not in members]:
            del seen[node]
        for node in dict.fromkeys((*_holders(job_id, members), record.node)):
            if node in members and node != self._me and seen.get(node) != _mark(record):
                todo.tell.setdefault(node, []).append(_brief(record) if node in seen else record)

    def _forget(self, now: float) -> None:
        """Forget jobs that ended long ago, or are too many."""
        over = sorted((one for one in self.records.values() if one.over), key=lambda one: one.ended_s)
        late = sum(one.ended_s < now - KEPT_S for one in over)
        for record in over:
            if record.order.package:  # nothing needs it any more
                self.records[record.job_id] = replace(record, order=replace(record.order, package=b""))
        for record in over[: max(late, min(len(over), len(self.records) - KEPT_MAX))]:
            del self.records[record.job_id]
            self._seen.pop(record.job_id, None)


def _may_run_again(record: Record, moved: int) -> bool:
    """Return whether a job gets another attempt. One that has not begun may move even without restarts."""
    if moved:
        return bool(record.order.restarts) or not record.started_s
    return record.attempt - record.moved < record.order.restarts


def _fits(wanted: Mapping[str, float], there: Mapping[str, float]) -> bool:
    return all(there.get(name, 0.0) >= amount for name, amount in wanted.items())


def _lacks(wanted: Mapping[str, float], totals: list[dict[str, float]]) -> str:
    """Return why a job waits that fits on no host now."""
    for name, amount in wanted.items():
        most = max(total.get(name, 0.0) for total in totals)
        if most < amount:
            return f"it needs {amount:g} {_NAMES.get(name, name)}, and no host has more than {most:g}"
    needs = ", ".join(f"{amount:g} {_NAMES.get(name, name)}" for name, amount in wanted.items() if amount)
    return f"it needs {needs}, and no host has as many free"


def _holders(job_id: str, members: Iterable[str]) -> list[str]:
    return ranked(job_id, members)[:COPIES]


def _brief(record: Record) -> Record:
    """Return the record for a host that knows the job."""
    return replace(record, order=replace(record.order, package=None, environment={}))


def _mark(record: Record) -> tuple[object, ...]:
    return *record.rank, record.stop, record.deleted
