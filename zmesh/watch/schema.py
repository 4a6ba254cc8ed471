"""The result types of monitoring queries: plain, JSON-serializable dicts, described in docs/operations/monitoring.md.

Times are Unix timestamps, durations are in seconds, and sizes are in bytes. Keys may be added, but are never removed.
The command line, the dashboard and `zmesh.util.state` all use these dicts, so they agree with each other.
"""

from typing import Any, Literal, NotRequired, Protocol, TypedDict

State = Literal["WAITING", "QUEUED", "RUNNING", "FINISHED", "FAILED", "CANCELLED"]
# The codes for the outcome of a task run, as used in the timelines of `Now.lanes`.
FINISHED, FAILED, CANCELLED, DIED = 0, 1, 2, 3


class TaskRow(TypedDict):
    """One task or actor call. Consecutive short runs are combined into one row with a `count` above 1."""

    task_id: str  # 48 hexadecimal digits, as returned by `ref.task_id()`
    attempt: int  # 0 for the first attempt
    name: str
    function: str
    state: State
    node: str  # the ID of the node on which the task ran or is running; "" while the task is waiting
    node_name: str
    pid: int  # PID of the worker; 0 while the task is waiting
    job: str  # the PeerID of the task's driver
    actor_id: str
    parent_id: str  # the task that submitted this task; "" if the driver did
    submitted_s: float | None  # None if the submission time is no longer known
    started_s: float | None
    ended_s: float | None
    waits_for: str  # why a task has not started yet, or where it is paused in the debugger; "" for other tasks
    error_type: str
    reason: str  # the error in one line
    error: str  # the traceback, "" if there is none
    arguments: str  # types and sizes of a failed run's arguments: "rows: list of 3"
    made_at: str
    count: int  # the number of runs combined in this row


class NextRow(TypedDict):
    """A group of tasks that run the same function and are waiting for another task's result."""

    function: str
    count: int
    task_id: str  # the ID of one of these tasks, as an example


class FailureRow(TypedDict):
    """The failures of one function that share an exception class and a line of user code."""

    function: str
    error_type: str
    at: str  # file:line of the last frame outside of zmesh
    count: int
    first_s: float
    last_s: float
    nodes: list[str]  # the IDs of the nodes on which the failures occurred
    node_names: list[str]
    reason: str  # the latest failure's error in one line
    error: str  # the traceback of the latest failure
    task_id: str  # the task that failed most recently


class WorkerRow(TypedDict):
    """One worker process."""

    node: str  # the ID of the worker's node
    node_name: str
    pid: int
    state: str  # the worker's state, as in `zmesh.status()`, or "paused" in the debugger
    function: str  # the current or most recent function
    task_id: str  # the current task; "" if the worker is idle
    actor_id: str  # "" unless the worker hosts an actor
    since_s: float | None  # when the current task started
    memory: int  # bytes of memory that are not shared with other processes
    job: str


class ActorRow(TypedDict):
    """One actor."""

    actor_id: str
    class_name: str
    name: str
    namespace: str
    state: str  # PENDING_CREATION, ALIVE, RESTARTING or DEAD
    node: str  # the ID of the actor's node
    node_name: str
    pid: int
    job: str
    restarts: int
    calls: int  # the number of unfinished calls from the actor's owner
    runs: str  # the method that has been running longest
    since_s: float | None
    why: str  # the cause of death, if the actor is dead


class HostRow(TypedDict):
    """One member of the mesh."""

    node: str  # the ID of the member's node
    name: str
    instance: NotRequired[str]  # its name in the labels of metrics
    state: str
    address: str
    labels: dict[str, str]
    link: str  # the state of the connection to this member
    since_s: float | None  # when the host's node started
    idle_s: float | None  # how long the host has been idle; None while it is busy
    last_words: str  # why the member's statistics are missing; "" if it responded
    problem: str  # why the host currently gets less work than its resources allow; "" if nothing is wrong
    cpus: float
    cpus_busy: float  # the number of CPUs that tasks and actors have reserved
    memory: int
    memory_used: int
    store: int
    store_used: int
    spilled: int  # bytes of objects on disk
    # Recent load, sampled every "step_s" seconds. "cpu", "memory" and "store" are lists of fractions from 0 to 1, and
    # "net" is a list of bytes per second.
    history: dict[str, Any]
    deaths: dict[str, int]  # numbers of workers that died during a task, by reason: exit, signal, oom or timeout
    workers: list[WorkerRow]


class LogLine(TypedDict):
    """One line of a task's output."""

    time_s: float
    node: str  # the ID of the node on which the line was printed
    node_name: str
    pid: int
    job: str
    function: str
    stream: Literal["stdout", "stderr"]
    text: str


class JobRow(TypedDict):
    """One driver that is connected to the mesh, or one submitted job."""

    id: str
    name: str
    command: str
    state: Literal["PENDING", "RUNNING", "SUCCEEDED", "FAILED", "STOPPED"]
    node: str  # the ID of the node on which the driver or job runs
    node_name: str
    attempt: int
    submitted_s: float | None
    started_s: float | None
    ended_s: float | None
    exit_code: int | None
    why: str
    tail: str  # the end of a submitted job's output; "" for a connected driver
    program: str  # the `job` of its tasks and actors; "" if no program of a submitted job is connected


class PoolRow(TypedDict):
    """One autoscaling pool of hosts."""

    name: str
    min: int
    max: int
    states: dict[str, int]  # numbers of hosts, by state: ordered, up, leaving or stopping
    said: str  # the output of the latest failed start or stop command
    why: str  # what currently prevents the mesh from starting or stopping hosts


class SearchRow(TypedDict):
    """One `zmesh.tune` search that is running or has recently ended."""

    name: str
    ended: int  # trials that finished successfully
    failed: int
    running: int
    planned: int | None  # the total number of trials; None if the search runs until a limit is reached
    metric: str  # "" if the search has no objective
    mode: str  # "min" or "max": whether the search minimizes or maximizes the metric
    best: float | None
    ended_s: float | None  # None while it runs


class ServedRow(TypedDict):
    """One deployment of `zmesh.serve`."""

    application: str
    deployment: str
    status: str  # HEALTHY, UPDATING or UNHEALTHY, as in `serve.status`
    message: str  # what is wrong
    replicas: int
    hosts: int  # the number of hosts with replicas
    answered: int  # requests handled since the deployment started
    failed: int  # requests that resulted in a server error
    times: list[tuple[float, int]]  # latency histogram: (upper bound in seconds, requests in that bucket)


class OperatorRow(TypedDict):
    """One dataset operator of a connected driver."""

    name: str
    done: int  # the number of the operator's tasks that have finished
    running: int
    waiting: int  # the number of input blocks that no task is processing yet


class Part(TypedDict):
    """One share of the last minute's CPU time.

    "waiting" means that running tasks did not use their cores, and "starved" means idle while tasks were queued.
    """

    kind: Literal["function", "waiting", "copy", "starved", "idle"]
    seconds: float
    name: NotRequired[str]  # the function's name, if `kind` is "function"
    # The function that has waited longest, the latest transfers, or why the tasks were queued, depending on `kind`.
    why: NotRequired[str]


class Wait(TypedDict):
    """A group of tasks that run the same function and are waiting for the same thing."""

    count: int
    function: str
    what: str  # what the tasks are waiting for, e.g. the resource request "CPU 1"
    why: str  # the reason for the wait, as a sentence
    holder: str  # the function that holds the resource; "" if unknown
    since_s: float | None
    task_id: str  # the ID of one of the waiting tasks
    is_plain: bool  # whether they only wait for their turn on a CPU


class FunctionRow(TypedDict):
    """The call statistics of one function."""

    function: str
    done: int  # successful runs
    running: int
    queued: int
    waiting: int  # tasks that are waiting for their arguments
    failed: int
    cancelled: int
    died: int  # runs whose worker died
    mean_s: float
    longest_s: float
    total_s: float
    rest_s: float | None  # estimated time until all queued calls have run; None if unknown
    is_active: bool  # whether it has unfinished tasks


class Now(TypedDict):
    """The overview that `zmesh top` and the dashboard's first page show."""

    cursor: str
    time_s: float
    version: str
    nodes: dict[str, int]  # the numbers of live hosts and of all that have not left, e.g. {"alive": 3, "total": 3}
    cpus: dict[str, float]  # the numbers of reserved CPUs and of all CPUs, e.g. {"busy": 5.5, "total": 8.0}
    memory: dict[str, int]  # the memory of all hosts in bytes, under the keys "used" and "total"
    # "per_s" is the number of tasks finished per second. "done", "failed", "running", "queued" and "waiting" are task
    # counts.
    tasks: dict[str, float]
    rest_s: float | None
    queued_work_s: float
    # The CPU time breakdown, e.g. {"span_s": 60.0, "core_s": 480.0, "parts": [Part]}. The parts add up to "core_s".
    spent: dict[str, Any]
    # The worker timelines from "from_s" to "to_s". "functions" lists function names, and "more" counts omitted workers.
    # "rows" contains one dict per worker, with "node", "node_name", "pid" and "runs". Each run is [started_s, ended_s
    # or None, index in "functions", outcome, count, task_id].
    lanes: dict[str, Any]
    waits: list[Wait]
    failures: list[FailureRow]  # up to 20, newest first
    functions: list[FunctionRow]  # up to 50: those with unfinished tasks, then by total run time, longest first
    missing: list[str]  # the names of the hosts that are gone, together with their records
    silent: list[str]  # messages about members or drivers that did not respond


class Family(TypedDict):
    """A Prometheus metric family. Each sample is (name suffix, labels, value)."""

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    help: str
    samples: list[tuple[str, dict[str, str], float]]


class Source(Protocol):
    """A source of monitoring data: a `Watch`, or a simulation.

    Methods can be called from any thread. A call may take 2 s if a process is busy.
    """

    def now(self, cursor: str = "") -> Now:
        """Return the overview.

        If the cursor of an earlier result is passed, the worker timelines contain only runs newer than that result.
        """

    def tasks(
        self, *, state: str = "", function: str = "", job: str = "", node: str = "", limit: int = 100, cursor: str = ""
    ) -> dict[str, Any]:
        """Return {"rows": [TaskRow], "more": int, "cursor": str, "silent": [str]}.

        Failed tasks come first, then running and waiting ones, then the most recent. "more" is the number of rows
        omitted because of `limit`.
        """

    def task(self, task_id: str) -> dict[str, Any]:
        """Return the details of one task, or {} if the task is unknown.

        The result is a TaskRow with the extra keys "attempts" ([TaskRow]), "why" ([str]) and "next" ([NextRow]).
        """

    def failures(self, *, limit: int = 100) -> dict[str, Any]:
        """List failures, newest first. Returns {"rows": [FailureRow], "more": int}."""

    def actors(self, *, state: str = "", function: str = "", job: str = "", limit: int = 100) -> dict[str, Any]:
        """List actors, starting with those that are not alive. Returns {"rows": [ActorRow], "more": int}."""

    def hosts(self) -> dict[str, Any]:
        """Return {"rows": [HostRow], "more": int}."""

    def objects(self, *, limit: int = 100) -> dict[str, Any]:
        """List objects in the format of zmesh.util.state.list_objects. Returns {"rows": [dict], "more": int}."""

    def logs(
        self,
        *,
        job: str = "",
        task: str = "",
        actor: str = "",
        function: str = "",
        node: str = "",
        grep: str = "",
        since_s: float | None = None,
        tail: int = 200,
        cursor: str = "",
    ) -> dict[str, Any]:
        """List lines of task output, oldest first. Returns {"rows": [LogLine], "cursor": str}."""

    def jobs(self) -> dict[str, Any]:
        """Return {"rows": [JobRow], "pools": [PoolRow], "searches": [SearchRow], "served": [ServedRow]}.

        Drivers and submitted jobs are listed newest first.
        """

    def timeline(self, *, last_s: float = 60.0) -> dict[str, Any]:
        """Return a Chrome trace: {"traceEvents": [...], "displayTimeUnit": "ms"}."""

    def stack(self, *, node: str, pid: int) -> dict[str, Any]:
        """Return a dict that contains the Python stacks of the given process under the key "text"."""

    def profile(self, *, function: str = "", seconds: float = 5.0) -> dict[str, Any]:
        """Sample the stacks of busy workers for the given duration, and return a speedscope profile."""

    def metrics(self, *, node: str = "") -> list[Family]:
        """Return all metrics of the mesh, or of one node."""
