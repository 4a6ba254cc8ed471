"""What is known of a job. Two records of the same job can always be merged, in any order, and all hosts agree."""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

PENDING, RUNNING, SUCCEEDED, FAILED, STOPPED = "PENDING", "RUNNING", "SUCCEEDED", "FAILED", "STOPPED"
COPIES = 3  # hosts that have the record of a job
TAIL_BYTES = 2000  # of the last output, for those that watch
SEPARATE_STDERR = "zmesh.separate_stderr"  # key of metadata: note which parts of the log came from stderr
OUTPUT_BYTES_MAX = 64 * 1024  # of the last output, which travels with the record

# How far a job is: what is further on is true, whichever host says it. That a command has ended is known for certain;
# that a host has died is only thought.
_AHEAD = {"": 0, "lost": 1, "stopped": 2, "ended": 3}


@dataclass(slots=True, frozen=True)
class Order:
    """What was submitted, and never changes.

    Attributes:
        restarts: how often it may run again after its host died.
        num_cpus: CPUs that it books while it runs.
        resources: what else it books: {"GPU", "memory" or another name: amount}.
        directory: where it runs, if `package` is b"": then it must be there on the host.
        package: the zip of a directory that travels along; None: the receiver has it.
        environment: its variables.
        home: NodeID of the host on which it was submitted, whose paths `environment` has.
        python: the minor Python version of that host; "" if an earlier release submitted it.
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
    """An attempt that was cut short: it wrote `written` bytes, of which `output` is the end."""

    number: int
    written: int
    output: bytes
    why: str


@dataclass(slots=True, frozen=True)
class Record:
    """The state of a job. Each change makes a new record with a higher version.

    Attributes:
        attempt: counted from 0.
        moved: how many attempts ended since their host left in good order: these are no restarts.
        node: NodeID of the host that runs it or is to run it; "": none was chosen yet.
        over: how it ended: "", "ended", "stopped" or "lost".
        why: one sentence on why it waits or has failed, or "".
        stop, deleted: a user wants it to end, or to be forgotten; once true, they stay true.
        output: the last of it, OUTPUT_BYTES_MAX at most; `written` bytes were written in all.
        earlier: the attempts that ran before this one, with OUTPUT_BYTES_MAX of their output in all.
        leaver: NodeID of the last host that gave the job up in order to leave. It must not be chosen again.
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
        """Return the next version, with these facts."""
        return replace(self, version=self.version + 1, **facts)

    def attempts(self, why: str) -> tuple[Attempt, ...]:
        """Return `earlier` for the next attempt, as this one was cut short for that reason."""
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
        """Of two records the one with the higher rank holds. Equal ranks are equal records."""
        runs = self.state == RUNNING
        # The node comes before the version: if two hosts run one attempt, they agree at once which of them goes on.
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
    """Return what two hosts together know of a job. What was submitted is taken from the first."""
    best = max(one, other, key=lambda record: record.rank)
    return replace(best, order=one.order, stop=one.stop or other.stop, deleted=one.deleted or other.deleted)


def ranked(job_id: str, nodes: Iterable[str]) -> list[str]:
    """Return nodes in the order in which they are responsible for a job: another for each job, the same on all hosts.

    Source: rendezvous hashing, Thaler and Ravishankar 1996.
    """
    return sorted(nodes, key=lambda node: hashlib.blake2b(f"{job_id} {node}".encode(), digest_size=8).digest())


def row(record: Record) -> dict[str, Any]:
    """Return a job as `zmesh job list --json` shows it."""
    order = record.order
    return {
        "id": order.job_id, "name": order.name, "command": order.command, "state": record.state, "node": record.node,
        "attempt": record.attempt, "submitted_s": order.submitted_s, "started_s": record.started_s,
        "ended_s": record.ended_s, "exit_code": record.exit_code, "why": record.why,
    }  # fmt: skip


def told(record: Record) -> dict[str, Any]:
    """Return what those that watch the mesh see: also the last output, and how sure this is; see `Record.rank`."""
    return row(record) | {"tail": record.output[-TAIL_BYTES:].decode(errors="replace"), "rank": record.rank}
