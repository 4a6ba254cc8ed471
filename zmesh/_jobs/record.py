"""Job records. Any two records of one job can be merged, in any order, so all hosts converge on the same state.

Stored pickles name Order, Attempt and Record and their fields, so these must not be renamed or moved.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from zmesh._base.urls import redact

PENDING, RUNNING, SUCCEEDED, FAILED, STOPPED = "PENDING", "RUNNING", "SUCCEEDED", "FAILED", "STOPPED"
COPIES = 3  # hosts that hold each record
TAIL_BYTES = 2000  # of recent output, for monitoring
SEPARATE_STDERR = "zmesh.separate_stderr"  # metadata key: record which parts of the log came from stderr
FOLLOWED = "zmesh.followed"  # metadata key: a client prints the whole log, so keep what it has not read
OUTPUT_BYTES_MAX = 64 * 1024  # of recent output, replicated with the record

# Precedence of the outcomes in a merge. An observed exit is certain, whereas a host's death is only suspected.
_AHEAD = {"": 0, "lost": 1, "stopped": 2, "ended": 3}


@dataclass(slots=True, frozen=True)
class Order:
    """The immutable specification of a job, as it was submitted.

    Attributes:
        restarts: Maximum number of restarts after a failure of its host.
        num_cpus: CPUs to reserve while it runs.
        directory: The working directory if `package` is b"". It must exist on the job's host.
        package: A zip archive of the uploaded working directory, or None if the receiver already has it.
        environment: Its environment variables.
        home: Node ID of the submitting host, to which the paths in `environment` refer.
        resources: Other resources to reserve: {"GPU", "memory" or a custom name: amount}.
        python: The minor Python version of the hosts that may run it, or "" if an earlier release submitted the job.
    """

    job_id: str
    name: str
    command: str
    restarts: int = 0
    num_cpus: float = 1.0
    directory: str = ""
    package: bytes | None = b""
    environment: dict[str, str] = field(default_factory=dict)
    home: str = ""
    metadata: dict[str, str] = field(default_factory=dict)
    submitted_s: float = 0.0
    resources: dict[str, float] = field(default_factory=dict)
    python: str = ""


class Attempt(NamedTuple):
    """An interrupted attempt. It wrote `written` bytes, which end with `output`."""

    number: int
    written: int
    output: bytes
    why: str


@dataclass(slots=True, frozen=True)
class Record:
    """The state of a job. Each change creates a new record with a higher version.

    Attributes:
        attempt: Number of the current attempt, starting at 0.
        moved: Number of attempts that ended because their host left gracefully. They do not count as restarts.
        node: Node ID of the host that it is assigned to, or "" if there is none yet.
        over: How it finished: "ended", "stopped" or "lost"; "" if it has not finished.
        why: Why it is pending or has failed, or "".
        stop, deleted: A user has asked to stop or to delete it. Once true, they stay true.
        output: The last OUTPUT_BYTES_MAX bytes of its output.
        written: Total size of its output in bytes.
        earlier: The previous attempts, with up to OUTPUT_BYTES_MAX bytes of output in total.
        leaver: Node ID of the last host that gave the job up in order to leave. It must not be chosen again.
    """

    order: Order
    attempt: int = 0
    moved: int = 0
    version: int = 0
    node: str = ""
    state: str = PENDING
    over: str = ""
    started_s: float = 0.0
    ended_s: float = 0.0
    exit_code: int | None = None
    why: str = ""
    stop: bool = False
    deleted: bool = False
    output: bytes = b""
    written: int = 0
    earlier: tuple[Attempt, ...] = ()
    leaver: str = ""

    @property
    def job_id(self) -> str:
        """The ID of the job."""
        return self.order.job_id

    def changed(self, **facts: Any) -> "Record":
        """Return the next version of the record, with these fields changed."""
        return replace(self, version=self.version + 1, **facts)

    def attempts(self, why: str) -> tuple[Attempt, ...]:
        """Return the value of `earlier` for the next attempt, given why this one was interrupted."""
        if not self.started_s:
            return self.earlier
        kept: list[Attempt] = []
        room = OUTPUT_BYTES_MAX
        for one in reversed((*self.earlier, Attempt(self.attempt, self.written, self.output, why))):
            kept.append(one._replace(output=one.output[-room:] if room else b""))
            room -= len(kept[-1].output)
        return tuple(reversed(kept))

    @property
    def rank(self) -> tuple[Any, ...]:
        """The sort key for merging: the record with the higher rank wins. Equal ranks mean equal records."""
        runs = self.state == RUNNING
        # The node precedes the version, so two hosts that run the same attempt agree at once which one continues.
        return (
            _AHEAD[self.over],
            self.attempt,
            runs,
            self.node,
            self.version,
            self.why,
            self.written,
            self.ended_s,
            self.moved,
            sum(one.written for one in self.earlier),
        )


def merged(one: Record, other: Record) -> Record:
    """Merge two records of the same job. The Order is taken from the first."""
    best = max(one, other, key=lambda record: record.rank)
    return replace(best, order=one.order, stop=one.stop or other.stop, deleted=one.deleted or other.deleted)


def ranked(job_id: str, nodes: Iterable[str]) -> list[str]:
    """Sort nodes by their responsibility for a job. The order differs between jobs, and is the same on all hosts.

    Only the part of the ID before a slash counts, so that records can share their holders.

    Source: rendezvous hashing, Thaler and Ravishankar 1996.
    """
    prefix = job_id.partition("/")[0]
    return sorted(nodes, key=lambda node: hashlib.blake2b(f"{prefix} {node}".encode(), digest_size=8).digest())


def row(record: Record) -> dict[str, Any]:
    """Return a job as `zmesh job list --json` shows it."""
    order = record.order
    return {
        "id": order.job_id,
        "name": redact(order.name),
        "command": redact(order.command),
        "state": record.state,
        "node": record.node,
        "attempt": record.attempt,
        "submitted_s": order.submitted_s,
        "started_s": record.started_s,
        "ended_s": record.ended_s,
        "exit_code": record.exit_code,
        "why": redact(record.why),
    }


def monitoring_row(record: Record) -> dict[str, Any]:
    """Return a job as monitoring sees it: `row`, plus recent output and the rank that orders competing reports."""
    tail = redact(record.output[-2 * TAIL_BYTES :].decode(errors="replace"))  # before cutting, which may split a URL
    return row(record) | {"tail": tail.encode()[-TAIL_BYTES:].decode(errors="replace"), "rank": record.rank}
