"""The job table, which adds saved records, output and resource requests to a `ReplicatedTable`. No I/O."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from zmesh._jobs.record import Record
from zmesh._replication.record import CANCELLED, EXITED, FAILED, STOPPED, SUCCEEDED, Run
from zmesh._replication.table import RETENTION_S, Actions, Member, ReplicatedTable, reserve

# How long a restarted host waits to discover the other members before it acts on its saved records.
RESTORE_DELAY_S = 3.0
# The delay is longer if the host had peers and finds none, because those peers may still be running the jobs.
RESTORE_ALONE_DELAY_S = 300.0

_RESOURCE_UNITS = {"CPU": "CPUs", "GPU": "GPUs", "memory": "bytes of memory"}


class JobTable(ReplicatedTable[Record]):
    """The job records of one host.

    Args:
        me: The node ID of this host.
    """

    def __init__(self, me: str) -> None:
        super().__init__(me)
        self.unplaced: list[Record] = []  # the jobs that this host leads, and that fit on no host in the last step
        self._restored_s: dict[str, float] = {}  # when each saved record that may still be outdated was loaded
        self._had_peers = False  # whether the mesh had other hosts when the restored records were saved
        self._other_pythons: Collection[str] = ()  # see `step`

    # Saved records.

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

    # Events of local runs.

    def on_waiting(self, run: Run, why: str) -> None:
        """Record why a run cannot start yet."""
        if run.id in self.records and self.records[run.id].why != why:
            self._update_run(run, why=why)

    def on_output(self, run: Run, output: bytes, written: int) -> None:
        """Record that a run has written `written` bytes in total, which end with `output`."""
        self._update_run(run, output=output, written=written)

    def on_exited(self, run: Run, exit_code: int | None, now: float) -> None:
        """Record that a run has exited. `exit_code` is None if it never started."""
        record = self.records.get(run.id)
        if record is not None and record.stop:
            self._update_run(run, state=STOPPED, over=CANCELLED, exit_code=exit_code, ended_s=now, why="it was stopped")
        else:
            why = f"exit code {exit_code}" if exit_code else ""
            state = FAILED if exit_code else SUCCEEDED
            self._update_run(run, state=state, over=EXITED, exit_code=exit_code, ended_s=now, why=why)

    def on_host_leaving(self, run: Run, exit_code: int | None, now: float) -> None:
        """Record that a run was terminated because this host is leaving."""
        record = self.records.get(run.id)
        if record is not None and record.stop:
            self.on_exited(run, exit_code, now)
        elif record is not None and self._is_current(run):
            self._restart_or_fail(record, "its host left", now, moved=1)

    # Decisions.

    def step(
        self,
        members: Mapping[str, Member],
        runs: Iterable[Run],
        now: float,
        unusable: Collection[str] = (),
        other_pythons: Collection[str] = (),
    ) -> Actions[Record]:
        """Advance all jobs; see `ReplicatedTable.step`.

        Args:
            other_pythons: The minor Python versions of the other live hosts. Jobs submitted with those versions are
                left to those hosts: this host has such a record only from before its upgrade, and gets no updates for
                it.
        """
        self.unplaced, self._other_pythons = [], other_pythons
        return super().step(members, runs, now, unusable)

    def _lead(self, job_id: str, members: Mapping[str, Member], free: dict[str, dict[str, float]], now: float) -> None:
        """Lead a job, unless it is left to other hosts or its saved record may be outdated."""
        record = self.records[job_id]
        if record.order.python in self._other_pythons:
            return
        if job_id in self._restored_s:
            wait_s = (
                RESTORE_ALONE_DELAY_S if self._had_peers and len(members) == 1 and not record.stop else RESTORE_DELAY_S
            )
            if abs(now - self._restored_s[job_id]) < wait_s or not self._is_acknowledged(record, members):
                return
            del self._restored_s[job_id]
        super()._lead(job_id, members, free, now)

    def _choose_host(self, record: Record, hosts: list[str], free: dict[str, dict[str, float]]) -> str:
        unfit = record.order.upload.unfit if record.order.upload else ()
        return reserve(record.order.needs, [node for node in hosts if node not in unfit], free)

    def _on_unplaced(self, record: Record, members: Mapping[str, Member]) -> None:
        self.unplaced.append(record)
        why = _pending_reason(record.order.needs, [member.total for member in members.values()])
        if record.order.upload and members.keys() & record.order.upload.unfit:
            why += ", and with room for its files"
        why += "".join(f"; node {node} cannot start a job manager: see its log" for node in self._unusable[:1])
        if why != record.why:
            self.records[record.id] = record.changed(why=why)


def _expired(record: Record, now: float) -> Record:
    """Return a record that shows a job as not resumed. It gets a new ID, because the job may still run elsewhere."""
    days = RETENTION_S / 86400
    why = f"not resumed after more than {days:g} days offline; submit it again unless another host has run it"
    order = replace(record.order, id=f"expired-{record.id}")
    return record.changed(order=order, state=STOPPED, over=CANCELLED, ended_s=now, why=why)


def _pending_reason(required: Mapping[str, float], totals: list[dict[str, float]]) -> str:
    """Return why a job that currently fits on no host is pending."""
    for name, amount in required.items():
        largest = max(total.get(name, 0.0) for total in totals)
        if largest < amount:
            return f"it needs {amount:g} {_RESOURCE_UNITS.get(name, name)}, but no host has more than {largest:g}"
    needs = ", ".join(f"{amount:g} {_RESOURCE_UNITS.get(name, name)}" for name, amount in required.items() if amount)
    return f"waiting for a host with {needs} free"
