"""Job records. Their fields are stored in files by name, so a change needs a step in upgrade.py."""

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Any, NamedTuple, Self

from zmesh._base.urls import redact
from zmesh._replication.record import ReplicatedOrder, ReplicatedRecord

TAIL_BYTES = 2000  # how much recent output is reported to monitoring
OUTPUT_BYTES_MAX = 64 * 1024  # how much recent output is replicated with the record


class Upload(NamedTuple):
    """The directory that a remote client has sent with a job, and into which it may fetch what the job writes.

    Attributes:
        root: Its path on the client.
        shared: The client's shared directories.
        needs: The other arguments of `job_files.lacks` if the job should run at `root` wherever it can, else None.
    """

    root: str
    shared: list[str]
    needs: tuple[Sequence[str], bool] | None


@dataclass(slots=True, frozen=True)
class Order(ReplicatedOrder):
    """The immutable specification of a job. Its `package` is a zip archive of the uploaded files, if there are any.

    Attributes:
        num_cpus: CPUs to reserve while it runs.
        resources: Other resources to reserve: {"GPU", "memory" or a custom name: amount}.
        directory: The working directory if `package` is b"". It must exist on the job's host.
        environment: Its environment variables. The paths in them refer to the host `home`.
        runtime_env: Its validated runtime environment.
        is_env_for_tasks: Whether `runtime_env` also applies to the job's tasks.
        has_ray_semantics: Whether it was submitted through Ray's interface by a program with Ray's semantics.
        script_checksums: {name: checksum} of the scripts in `directory` on the submitting host.
        upload: Set if a remote client may fetch its files.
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
    script_checksums: dict[str, int] = field(default_factory=dict)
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
        return replace(self, package=None, environment={}, runtime_env={}, script_checksums={})

    def without_variables(self) -> Self:
        """Return the order without the values of environment variables, which a finished job no longer needs."""
        runtime_env = {key: value for key, value in self.runtime_env.items() if key != "env_vars"}
        return replace(self, environment={}, runtime_env=runtime_env)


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
