"""Job records. Any two records of one job can be merged, in any order, so all hosts converge on the same state.

Stored files and the hosts of earlier releases refer to Order, Attempt and Record and their fields by name, so these
must not be renamed or moved. For the same reason, states and outcomes are plain strings rather than enums.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from zmesh._base.urls import redact

PENDING, RUNNING, SUCCEEDED, FAILED, STOPPED = "PENDING", "RUNNING", "SUCCEEDED", "FAILED", "STOPPED"
# Outcomes, which are the values of `Record.over`: the command exited or could not start, a user stopped the job, or its
# run was lost with no restarts left.
EXITED, CANCELLED, LOST = "ended", "stopped", "lost"
COPIES = 3  # the number of hosts that hold each record
TAIL_BYTES = 2000  # how much recent output is reported to monitoring
SEPARATE_STDERR = "zmesh.separate_stderr"  # metadata key: record which parts of the log came from stderr
FOLLOWED = "zmesh.followed"  # metadata key: a client prints the whole log, so keep what it has not read
RETURNS_FILES = "zmesh.returns_files"  # metadata key: the directory that a remote client has sent, and may fetch into
# The variable with the details, as JSON: the client's directory, its shared directories, and the arguments of
# `job_files.lacks` if the job should run at that path wherever it can.
COPY_VARIABLE = "ZMESH_JOB_COPY"
OUTPUT_BYTES_MAX = 64 * 1024  # how much recent output is replicated with the record

# Precedence of the outcomes in a merge. An observed exit is certain, whereas a host's death is only suspected.
_PRECEDENCE = {"": 0, LOST: 1, CANCELLED: 2, EXITED: 3}


class Run(NamedTuple):
    """Identifies one attempt of a job. Earlier releases lack this class, so it is sent to other hosts as a tuple."""

    job_id: str
    attempt: int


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
        over: Its outcome, which is EXITED, CANCELLED or LOST, or "" if it has not finished.
        why: Why it is pending or has failed, or "".
        stop, deleted: Whether a user has asked to stop or to delete it. Once true, they stay true.
        output: The last OUTPUT_BYTES_MAX bytes of its output.
        written: Total size of its output in bytes.
        earlier: The previous attempts, with up to OUTPUT_BYTES_MAX bytes of output in total.
        leaver: Node ID of the last host that handed the job over while leaving. It must not be chosen again.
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

    @property
    def run(self) -> Run:
        """The current attempt."""
        return Run(self.job_id, self.attempt)

    @property
    def is_finished(self) -> bool:
        """Whether the job has an outcome."""
        return bool(self.over)

    def changed(self, **fields: Any) -> "Record":
        """Return the next version of the record, with these fields changed."""
        return replace(self, version=self.version + 1, **fields)

    def attempts_after_interruption(self, why: str) -> tuple[Attempt, ...]:
        """Return the value of `earlier` for the next attempt, given why this one was interrupted."""
        if not self.started_s:
            return self.earlier
        kept: list[Attempt] = []
        remaining_bytes = OUTPUT_BYTES_MAX
        for attempt in reversed((*self.earlier, Attempt(self.attempt, self.written, self.output, why))):
            kept.append(attempt._replace(output=attempt.output[-remaining_bytes:] if remaining_bytes else b""))
            remaining_bytes -= len(kept[-1].output)
        return tuple(reversed(kept))

    @property
    def rank(self) -> tuple[Any, ...]:
        """The sort key for merging: the record with the higher rank wins. Equal ranks mean equal records."""
        is_running = self.state == RUNNING
        # The node precedes the version, so two hosts that run the same attempt agree at once which one continues.
        return (
            _PRECEDENCE[self.over],
            self.attempt,
            is_running,
            self.node,
            self.version,
            self.why,
            self.written,
            self.ended_s,
            self.moved,
            sum(attempt.written for attempt in self.earlier),
        )


def merged(first: Record, second: Record) -> Record:
    """Merge two records of the same job. The Order is taken from the first."""
    best = max(first, second, key=lambda record: record.rank)
    return replace(best, order=first.order, stop=first.stop or second.stop, deleted=first.deleted or second.deleted)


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
    tail = redact(record.output[-2 * TAIL_BYTES :].decode(errors="replace"))  # first, as cutting may split a URL
    return row(record) | {"tail": tail.encode()[-TAIL_BYTES:].decode(errors="replace"), "rank": record.rank}
