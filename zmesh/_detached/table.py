"""The job table, applied to durable actors and placement groups. No I/O.

An attempt is the time under one owner or coordinator. The fields of a record have these meanings:

    order.command   ACTOR or GROUP
    order.package   what is needed to recreate it; see orders.py
    output          the actor's current ID, or the node of each bundle
    written         how often the current owner has restarted the actor
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from math import inf

from zmesh._jobs.job_table import JobTable, Member, Run, brief
from zmesh._jobs.record import Record

ACTOR, GROUP = "actor", "group"
SIZE_WINDOW_S = 30.0  # hosts that disappear within this time count as one failure, which may be a partition
SETTLE_S = 3.0  # by then the other hosts behind a partition are considered dead too
REJOIN_S = 30.0  # a minority meets the other hosts one by one, and has met them all after this time
WANTED_S = 5.0  # how long a request counts


class DetachedTable(JobTable):
    """The records of one host.

    Args:
        suitable: Returns the hosts that could run a record's actor, and the resources that it needs.
    """

    def __init__(self, me: str, suitable: Callable[[Record], tuple[list[str], dict[str, float]]]) -> None:
        super().__init__(me)
        self._suitable = suitable
        self._sizes: dict[str, tuple[int, float]] = {}  # {record: (recent peak number of hosts, when)}
        self._due_s: dict[str, float] = {}  # {record: when to replace its missing host}
        self._wanted_s: dict[str, float] = {}  # {record: when a program last asked for it}

    def request(self, wanted: str, now: float, *, stop: bool = False) -> list[Record]:
        """Return the record with this ID, or the unfinished ones with this name, for a program that needs them."""
        found = [
            key for key, one in self.records.items() if key == wanted or (one.order.name == wanted and not one.over)
        ]
        self._wanted_s |= dict.fromkeys(found, now)
        return [brief(record) for key in found if (record := self.lookup(key, stop=stop)) is not None]

    def on_superseded(self, run: Run, now: float) -> None:
        """Record that an instance lost its name after a partition. If it was the latest, it restarts free of charge."""
        record = self.records.get(run[0])
        if record is not None and (record.attempt, record.node, record.over) == (run[1], self._me, ""):
            self._lost(record, "it lost its name", now, moved=1)
            self.records[run[0]] = replace(self.records[run[0]], leaver="")

    def _lead(self, job_id: str, members: Mapping[str, Member], free: dict[str, dict[str, float]], now: float) -> None:
        """Do not let an idle minority start a second instance, which would replace the first after the partition."""
        record = self.records[job_id]
        if record.over:
            for table in self._sizes, self._due_s, self._wanted_s:
                table.pop(job_id, None)
            return
        # The record says so too, because a node that is restarted at once replaces its predecessor among the members.
        if record.node == self._me != record.leaver and self._me in self._leavers:
            self._note((job_id, record.attempt), leaver=self._me)
        elif record.node and record.node == record.leaver:
            self.mark_leaving([record.node])
        size, since_s = self._sizes.get(job_id, (0, now))
        if not record.node or record.node in members:
            self._due_s.pop(job_id, None)
            if len(members) >= size or now - since_s > SIZE_WINDOW_S:
                self._sizes[job_id] = len(members), now
        elif record.node not in self._leavers and now - self._wanted_s.get(job_id, -inf) > WANTED_S:
            # Half is enough for a group, because its surviving bundles expire.
            if 2 * len(members) + (record.order.command == GROUP) <= size:
                self._due_s[job_id] = now + REJOIN_S
            if now < self._due_s.setdefault(job_id, now + SETTLE_S):
                return
        super()._lead(job_id, members, free, now)

    def _recipients(self, record: Record, members: Mapping[str, Member]) -> list[str]:
        """Include the creator's node, because all other holders may be spot instances that are preempted together."""
        return [*super()._recipients(record, members), record.order.home]

    def _choose(self, record: Record, hosts: list[str], free: dict[str, dict[str, float]]) -> str:
        """Prefer a host on which the actor itself can run. Any host can own it while it waits for resources."""
        suitable, needs = self._suitable(record)
        preferred = [host for host in hosts if host in suitable]
        sized = replace(record, order=replace(record.order, resources=needs))
        return super()._choose(sized, preferred, free) or next(iter(preferred or hosts), "")


def restarts_left(record: Record) -> int:
    """Return how many restarts the owner of the current attempt may use. If negative, the actor must not start."""
    return record.order.restarts - (record.attempt - record.moved) - sum(one.written for one in record.earlier)
