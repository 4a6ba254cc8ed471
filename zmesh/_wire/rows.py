"""The rows of a monitoring reply, with one class per kind.

A QueryReply carries each row as the array `[kind, *fields]`. The
field annotations define what a node accepts, as in schema.py. A client reports timestamps in its host's monotonic time,
and its node converts the timestamps to the clock of the process that sent the query.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from operator import attrgetter
from types import GenericAlias
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, Self

from zmesh._base.dataclass import dataclass, fields_of
from zmesh._wire.ids import NodeID, ObjectID, PeerID
from zmesh._wire.messages.monitoring import Time
from zmesh._wire.messages.waiting import WaitKind
from zmesh._wire.runs import RUN, RUN_BYTES, name_objects, reason_of
from zmesh._wire.schema import Check, Count, Empty, Size, validator_for


class ProcessIdentity(NamedTuple):
    """Identifies a worker or a driver."""

    node: NodeID
    pid: int
    peer: PeerID
    job: PeerID  # all zeros for a worker that has no job yet


class Run(NamedTuple):
    """One execution of a task, decoded from the binary record in runs.py. Times use the host's monotonic clock."""

    owner: PeerID
    seq: int
    started_at: float
    ended_at: float
    busy_s: float  # time in user code
    calls: int = 1  # more than 1 if several short runs were merged into this record
    error_position: int = 0
    function: int = 0  # the index of the function's name in the worker's name table
    attempt: int = 0
    outcome: int = 0  # a RunOutcome
    is_task: int = 0  # 1 if the run is known to be an ordinary task, even if its worker later hosts an actor
    cpu_permille: int = 1000  # the CPU time of its process and their descendants, in thousandths of `busy_s`


def iter_runs(data: bytes) -> Iterator[Run]:
    """Decode concatenated run records."""
    return map(Run._make, RUN.iter_unpack(data))


def run_at(data: bytes, index: int) -> Run:
    """Decode one of the concatenated run records. A negative index counts from the end."""
    return Run._make(RUN.unpack_from(data, index * RUN_BYTES))


def _are_runs(value: Any) -> bool:
    return type(value) is bytes and len(value) % RUN_BYTES == 0


def _is_number(value: Any) -> bool:
    return type(value) in (float, int)  # NaN is valid, e.g. in a gauge of a training loss that has diverged


def _dict_of(key_type: type, item_type: type) -> Check:
    def check(value: Any) -> bool:
        return type(value) is dict and all(type(key) is key_type and type(value[key]) is item_type for key in value)

    return check


Identity = Annotated[ProcessIdentity, tuple[NodeID, Count, PeerID, PeerID]]
TaskNumber = Annotated[int, range(1 << 64)]  # that of a detached actor's creation task is its random key
TaskKey = tuple[PeerID, TaskNumber]  # (owner, seq)
# A WAITING task's arguments are not ready. A SENT task has been sent to a worker, and may be running. Only an actor
# reports RUNNING, for the calls that it is executing. Validation accepts any string.
PendingState = Annotated[Literal["WAITING", "QUEUED", "SENT", "RUNNING"], str]
ActorStateName = Annotated[Literal["PENDING_CREATION", "ALIVE", "RESTARTING", "DEAD"], str]  # as in Ray's state API
# "asks" while pdb waits for input, "over" once the session has ended, and otherwise "runs".
DebugState = Annotated[Literal["runs", "asks", "over"], str]


class Row:
    """The base class of all rows."""

    __slots__ = ()
    KIND: ClassVar[str]  # the row type's name on the wire and in `Query.what`
    TIMESTAMPS: ClassVar[tuple[str, ...]] = ()  # the fields that `shifted` converts

    def pack(self) -> tuple[Any, ...]:
        """Return this row in its wire format, (kind, *fields)."""
        return _packer(self.KIND)(self)

    def copy(self) -> Self:
        """Return a shallow copy."""
        _, *values = self.pack()
        return type(self)(*values)

    def shifted(self, offset_s: float) -> Self:
        """Return a copy with `offset_s` added to its timestamps."""
        row = self.copy()
        for name in self.TIMESTAMPS:
            setattr(row, name, getattr(row, name) + offset_s)
        return row


@dataclass(slots=True)
class ProcessRow(Row):
    """The base class of rows that describe one process."""

    process: Identity


# Rows that nodes report. Clients also report MetricSample.


@dataclass(slots=True)
class FunctionStats(Row):
    """The task statistics of one function. `runs` counts the executions that have ended, with any outcome."""

    KIND = "function"
    function: str
    runs: Size = 0
    failed: Size = 0
    cancelled: Size = 0
    died: Size = 0
    total_s: Time = 0.0
    longest_s: Time = 0.0
    running: Size = 0
    untimed: Size = 0  # how many of `runs` have no run time, because only their owner has reported them


@dataclass(slots=True)
class DurationHistogram(Row):
    """The number of runs in each bucket of the run time histogram."""

    KIND = "duration"
    counts: Annotated[Sequence[int], list[Size]]


@dataclass(slots=True)
class FailureGroup(Row):
    """Failures with the same function, exception class and line. The last four fields describe the latest failure."""

    KIND = "failure"
    TIMESTAMPS = ("first_at", "last_at")
    function: str
    error_type: str
    location: str  # file:line
    count: Size
    first_at: Time
    last_at: Time
    nodes: Annotated[Sequence[NodeID], list[NodeID]]
    traceback: str
    owner: PeerID
    seq: TaskNumber
    reason: str = ""  # see `reason_of` in runs.py


@dataclass(slots=True)
class WorkerRuns(ProcessRow):
    """The task runs of one worker, in the binary form in which it recorded them."""

    KIND = "runs"
    actor: ObjectID | Empty
    clock: Time  # add this to the times in `data` to convert them to the clock of the process that sent the query
    functions: Annotated[dict[int, str], _dict_of(int, str)]  # {Run.function: name}
    data: Annotated[bytes, _are_runs]
    # Error messages, keyed by Run.error_position. If the worker died, the cause is stored under key 0.
    errors: Annotated[dict[int, str], _dict_of(int, str)]


@dataclass(slots=True)
class WorkerInfo(ProcessRow):
    """The current state of a worker."""

    KIND = "worker"
    state: str
    function: str
    task: TaskKey | tuple[()]
    since: Time
    private_bytes: Size
    actor: ObjectID | Empty = b""
    is_internal: bool = False  # whether that actor is zmesh's own


@dataclass(slots=True)
class MetricSample(Row):
    """The value of a user-defined metric series, or of one part of a histogram."""

    KIND = "metric"
    TIMESTAMPS = ("updated_at",)
    metric_type: str  # "counter", "gauge" or "histogram"
    name: str
    help: str
    part: str  # for a histogram, the upper bound of a bucket or "sum"
    tags: Annotated[dict[str, str], _dict_of(str, str)]
    value: Annotated[float, _is_number]
    updated_at: Time


@dataclass(slots=True)
class DriverInfo(ProcessRow):
    """A connected driver."""

    KIND = "job"
    command: str
    started_at: Time
    submitted_job: str = ""  # the ID of the submitted job that has started it, if any
    host: str = ""


@dataclass(slots=True)
class HostInfo(Row):
    """A host's current and past load, the start time of its node, and the time at which the host became idle."""

    KIND = "host"
    node: NodeID
    stats: dict[str, Any]


@dataclass(slots=True)
class LogChunk(ProcessRow):
    """Lines that a worker has printed. A reply lists a job's newest chunk first."""

    KIND = "line"
    printed_at: Time
    function: str
    stream: Count  # 1 for stdout, 2 for stderr
    text: str


@dataclass(slots=True)
class StackDump(Row):
    """The Python stacks of one process."""

    KIND = "text"
    node: NodeID
    pid: Count
    description: str
    stacks: str


# Rows that only clients report.


@dataclass(slots=True)
class PendingGroup(Row):
    """The pending tasks of one function that wait for the same resources, actor or arguments.

    `since`, `owner` and `seq` describe one representative task.
    """

    KIND = "open"
    TIMESTAMPS = ("since",)
    function: str
    state: PendingState
    count: Size
    # What the tasks are waiting for. For RUNNING actor calls, this field instead holds the actor's node ID and pid,
    # separated by a space.
    needs: str
    reason: str
    wait_kind: Count  # a WaitKind
    since: Time
    owner: PeerID
    seq: TaskNumber
    work_s: Time  # the estimated run time of all the tasks; for RUNNING calls, their CPU time so far

    @property
    def is_stuck(self) -> bool:
        """Whether the tasks cannot start soon."""
        return self.wait_kind != WaitKind.RUNS


@dataclass(slots=True)
class PendingTask(Row):
    """A task or actor call that has no result yet."""

    KIND = "task"
    TIMESTAMPS = ("since",)
    task: TaskKey
    attempt: Count
    function: str
    state: PendingState
    since: Time  # the start time if the task is RUNNING, and otherwise the submission time
    reason: str = ""
    parent: TaskKey | tuple[()] = ()
    actor: ObjectID | Empty = b""
    call_site: str = ""  # file:line
    worker: PeerID | Empty = b""


@dataclass(slots=True)
class FailedTask(Row):
    """Tasks whose failure or cancellation no worker has recorded. Their owner sends this row to a node in Keep."""

    KIND = "failed"
    TIMESTAMPS = ("submitted_at", "ended_at")
    task: TaskKey
    job: PeerID
    attempt: Count
    function: str
    error_type: str  # "" if they were cancelled
    error: str
    call_site: str
    submitted_at: Time
    ended_at: Time = 0.0
    cause: TaskKey | tuple[()] = ()  # the task whose failed result was an argument
    count: Size = 1

    @property
    def reason(self) -> str:
        """The error in one line, with short IDs."""
        return reason_of(name_objects(self.error, lambda oid: ""))


@dataclass(slots=True)
class ActorInfo(Row):
    """An actor, as reported by its owner."""

    KIND = "actor"
    actor: ObjectID
    class_name: str
    name: str
    namespace: str
    state: ActorStateName
    worker: PeerID | Empty
    restarts: Count
    pending_calls: Count
    death_cause: str


@dataclass(slots=True)
class SubmissionTime(Row):
    """When a task was submitted."""

    KIND = "origin"
    TIMESTAMPS = ("submitted_at",)
    task: TaskKey
    submitted_at: Time


@dataclass(slots=True)
class CallSite(Row):
    """Where a client first called a function."""

    KIND = "call"
    owner: PeerID
    function: str
    location: str  # file:line


@dataclass(slots=True)
class WaitReason(Row):
    """The reason why the object in the query's "object" filter is not ready."""

    KIND = "why"
    reason: str
    wait_kind: Count


@dataclass(slots=True)
class Dependents(Row):
    """A group of tasks that run the same function and take the queried object as an argument.

    `task` identifies one of these tasks.
    """

    KIND = "next"
    function: str
    count: Size
    task: TaskKey


@dataclass(slots=True)
class DebugSession(ProcessRow):
    """A task that is paused in the debugger."""

    KIND = "debug"
    TIMESTAMPS = ("since",)
    number: Count
    function: str
    location: str  # file:line
    since: Time
    state: DebugState
    output: str
    output_end: Size  # the number of characters that pdb has printed in total
    task: TaskKey | tuple[()] = ()


@dataclass(slots=True)
class StackSamples(ProcessRow):
    """The profile of one worker."""

    KIND = "profile"
    counts: Annotated[dict[str, int], _dict_of(str, int)]  # {stack: number of samples}


@dataclass(slots=True)
class ActorReport(Row):
    """A status record that an actor has published. For example, a job manager publishes one for each job."""

    KIND = "told"
    topic: str
    json: str


CLIENT_ROWS: tuple[type[Row], ...] = (
    ActorInfo,
    ActorReport,
    CallSite,
    DebugSession,
    Dependents,
    MetricSample,
    PendingGroup,
    PendingTask,
    StackSamples,
    SubmissionTime,
    WaitReason,
)
_NODE_ROWS: tuple[type[Row], ...] = (
    DriverInfo,
    DurationHistogram,
    FailedTask,
    FailureGroup,
    FunctionStats,
    HostInfo,
    LogChunk,
    StackDump,
    WorkerInfo,
    WorkerRuns,
)
ROW_CLASSES = {cls.KIND: cls for cls in (*CLIENT_ROWS, *_NODE_ROWS)}


def of_type[RowT: Row](cls: type[RowT], rows: Iterable[Row]) -> list[RowT]:
    """Return the rows of one class."""
    return [row for row in rows if isinstance(row, cls)]


def pack_rows(rows: Iterable[Row]) -> list[tuple[Any, ...]]:
    """Convert rows to their wire form."""
    return [row.pack() for row in rows]


def unpack_rows(packed: Iterable[Sequence[Any]]) -> list[Row]:
    """Convert well-formed rows from their wire form."""
    rows = [ROW_CLASSES[kind](*values) for kind, *values in packed]
    for row in of_type(ProcessRow, rows):
        row.process = ProcessIdentity(*row.process)
    return rows


def is_packed_row(value: Any) -> bool:
    """Return whether a decoded value is a well-formed row."""
    if type(value) is not tuple or not value:
        return False
    kind, values = value[0], value[1:]
    return type(kind) is str and kind in ROW_CLASSES and _validator(kind)(values)


@cache
def _packer(kind: str) -> Callable[[Row], tuple[Any, ...]]:
    return attrgetter("KIND", *(name for name, _, _ in fields_of(ROW_CLASSES[kind])))


@cache
def _validator(kind: str) -> Check:
    return validator_for(GenericAlias(tuple, tuple(annotation for _, annotation, _ in fields_of(ROW_CLASSES[kind]))))
