"""Job records. Their fields are stored in files by name, so a change needs a step in upgrade.py."""

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Any, NamedTuple, Self

from zmesh._base.urls import redact
from zmesh._replication.record import ReplicatedOrder, ReplicatedRecord

TAIL_BYTES = 2000  # how much recent output is reported to monitoring
OUTPUT_BYTES_MAX = 64 * 1024  # how much recent output is replicated with the record


# How a job gets a directory. These values are stored.
SENT = "sent"
IN_PLACE = "in place"  # every host that could run it had the very directory
EMPTY = "empty"  # the job was submitted in a directory that is never shared, such as a home directory

Chunk = tuple[str, int]  # (digest, size); see _runtime/files/jobs/manifest.py


class Directory(NamedTuple):
    """A directory of a job. A host that has the very directory uses it, and any other gets a copy.

    Attributes:
        state: SENT, IN_PLACE or EMPTY.
        is_named: Whether the user has named it, or one above it.
        stamp: Its inode and ctime, or nothing if it is always copied.
        hosts: The names of the hosts that had it when the job was submitted.
    """

    path: str
    state: str
    is_named: bool = False
    stamp: Sequence[int] = ()
    hosts: Sequence[str] = ()


class Upload(NamedTuple):
    """The directories that a job takes with it, by their paths on the submitting machine.

    Attributes:
        root: The one in which it runs.
        named: The value of ZMESH_SHARE for its programs.
        aliases: The real paths of those that were named through symbolic links.
        manifest: The list of the files that were sent, if any.
        unfit: The IDs of the nodes that had no room for them.
        is_packaged: Whether the files are in the order's package instead, as up to format 3.
        fence: The submitter's other directories; see `fencing.describe`.
    """

    root: str
    named: Sequence[str]
    directories: Sequence[Directory]
    aliases: Mapping[str, str] = {}
    manifest: Chunk | None = None
    unfit: Sequence[str] = ()
    is_packaged: bool = False
    fence: dict[str, Any] = {}  # noqa: RUF012


@dataclass(slots=True, frozen=True)
class Order(ReplicatedOrder):
    """The immutable specification of a job. Its `package` is a zip archive of the files of `runtime_env`, if any.

    Attributes:
        num_cpus: CPUs to reserve while it runs.
        resources: Other resources to reserve: {"GPU", "memory" or a custom name: amount}.
        directory: The one in which it was submitted.
        environment: Its environment variables. The paths in them refer to the host `home`.
        runtime_env: Its validated runtime environment.
        is_env_for_tasks: Whether `runtime_env` also applies to the job's tasks.
        has_ray_semantics: Whether it was submitted through Ray's interface by a program with Ray's semantics.
        upload: Its directories, unless it has the `working_dir` of a runtime environment, or Ray's semantics.
        is_followed: Whether a client prints the whole log, so that what it has not read must be kept.
        has_separate_stderr: Whether the log records which parts came from stderr.
        python: The minor Python version of the hosts that may run it, or "" for any.
    """

    command: str
    _: KW_ONLY
    num_cpus: float = 1.0
    resources: dict[str, float] = field(default_factory=dict)
    directory: str = ""
    environment: dict[str, str] = field(default_factory=dict)
    runtime_env: dict[str, Any] = field(default_factory=dict)
    is_env_for_tasks: bool = False
    has_ray_semantics: bool = False
    upload: Upload | None = None
    is_followed: bool = False
    has_separate_stderr: bool = False
    metadata: dict[str, str] = field(default_factory=dict)
    python: str = ""

    @property
    def needs(self) -> dict[str, float]:
        """All resources to reserve, including "CPU"."""
        return {"CPU": self.num_cpus, **self.resources}

    def without_payload(self) -> Self:
        """Return the order without its large fields."""
        return replace(self.without_variables(), package=None, runtime_env={})

    def without_variables(self) -> Self:
        """Return the order without its environment variables and its fence, which a finished job no longer needs."""
        upload = self.upload and self.upload._replace(fence={})
        runtime_env = {key: value for key, value in self.runtime_env.items() if key != "env_vars"}
        return replace(self, environment={}, runtime_env=runtime_env, upload=upload)


class Attempt(NamedTuple):
    """An interrupted attempt. It wrote `written` bytes, which end with `output`."""

    number: int
    written: int
    output: bytes
    why: str


@dataclass(slots=True, frozen=True)
class Record(ReplicatedRecord):
    """The state of a job.

    Attributes:
        output: The last OUTPUT_BYTES_MAX bytes of its output.
        written: Total size of its output in bytes.
        earlier: The previous attempts, with up to OUTPUT_BYTES_MAX bytes of output in total.
    """

    order: Order
    _: KW_ONLY
    exit_code: int | None = None
    output: bytes = b""
    written: int = 0
    earlier: tuple[Attempt, ...] = ()

    @property
    def job_id(self) -> str:
        """The ID of the job."""
        return self.order.id

    @property
    def progress(self) -> tuple[int, ...]:
        """The size of the output of this attempt, and of the previous ones."""
        return self.written, sum(attempt.written for attempt in self.earlier)

    def interrupted(self, why: str) -> Self:
        """Return the record with the output of this attempt moved to `earlier`."""
        if not self.started_s:
            return self
        kept: list[Attempt] = []
        remaining_bytes = OUTPUT_BYTES_MAX
        for attempt in reversed((*self.earlier, Attempt(self.attempt, self.written, self.output, why))):
            kept.append(attempt._replace(output=attempt.output[-remaining_bytes:] if remaining_bytes else b""))
            remaining_bytes -= len(kept[-1].output)
        return replace(self, output=b"", written=0, earlier=tuple(reversed(kept)))

    def as_probe(self) -> Self:
        """Return the record without its payload and output."""
        return replace(self.without_payload(), output=b"")


def row(record: Record) -> dict[str, Any]:
    """Return a job as `zmesh job list --json` shows it."""
    order = record.order
    return {
        "id": order.id,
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
