"""The records that matchmaking.py keeps about a node's workers and about its clients' requests for workers."""

from collections.abc import Callable, Iterator, Sequence
from enum import StrEnum
from typing import Any, NamedTuple

from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import Template
from zmesh._core.scheduling.resources import Allocation
from zmesh._core.shapes import ShapeKey, environment_of, host_of, outside_group, without_environment
from zmesh._wire.constraints import START_VARIABLES
from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.messages import UNIT, Shape

AHEAD_S = 0.5  # actors created within this interval count as a burst, for which workers are forked in advance


class WorkerState(StrEnum):
    """The state of a worker as seen by its node. Status reports contain the string value."""

    STARTING = "starting"  # forked, but not yet registered
    IDLE = "idle"
    ATTACHED = "attached"  # runs the tasks of one client
    DETACHING = "detaching"  # the worker was sent Detach, and has not yet replied with WorkerFree
    STOPPING = "stopping"  # the worker was sent a Stop message, which asks it to exit
    SERVING = "serving"  # hosts an actor for the rest of its life


STARTING, IDLE, ATTACHED, DETACHING, STOPPING, SERVING = WorkerState


class Hardware(NamedTuple):
    """The CPU count and GPU use that are fixed for a worker's life.

    They cannot change, because libraries read OMP_NUM_THREADS and CUDA_VISIBLE_DEVICES only once.
    """

    cpus: int  # whole CPUs, at least 1
    has_gpus: bool


DEFAULT_HARDWARE = Hardware(cpus=1, has_gpus=False)


@dataclass(slots=True)
class Worker:
    """A worker of this node."""

    peer: PeerID
    slot: int
    pid: int = 0
    state: WorkerState = STARTING
    job: PeerID = b""  # set permanently at the first assignment, because the worker imports that job's modules
    # The worker's runtime environment. Like `job`, it never changes once set, because setting up an environment cannot
    # be undone.
    environment: str = ""
    hardware: Hardware = DEFAULT_HARDWARE  # set permanently at the same time as `job`
    gpus: Sequence[int] = ()  # the indices of the worker's GPUs; fixed once the worker has been given any
    victim: PeerID = b""
    epoch: int = 0
    allocation: Allocation | None = None
    attached_s: float = 0.0
    idle_s: float = 0.0  # when the worker became idle
    demand: "ClientDemand | None" = None
    detached_for: "ClientDemand | None" = None
    victims: dict[PeerID, bool] = field(default_factory=dict)  # the set of all clients that the worker has served
    lost_remote_client: bool = False  # whether one of them, on another host, was declared dead, perhaps wrongly
    is_waiting: bool = False  # the worker's task is blocked in `get` or `wait`
    is_stalled: bool = False  # the worker cannot make progress, so its resources are released (stalled_programs.py)
    is_leaking: bool = False  # it should exit after its current call (leaks.py)
    reason: str = ""  # why the worker was killed
    detail: str = ""  # a longer explanation of `reason`

    @property
    def allocated(self) -> Allocation:
        """The worker's resource allocation. The worker must be attached, detaching or hosting an actor."""
        assert self.allocation is not None
        return self.allocation

    @property
    def hosts_actor(self) -> bool:
        """Whether the worker is dedicated to an actor."""
        return self.state is SERVING


@dataclass(slots=True)
class ClientDemand:
    """A client's request for a number of workers that each have the same resources."""

    client: PeerID
    job: PeerID
    shape: Shape
    key: ShapeKey
    order: int
    workers: int = 0
    suspended_workers: int = 0  # the value of `workers` to restore when the client responds again
    avoid: Sequence[NodeID] = ()  # nodes whose workers the client would not use
    shares: bool = False  # whether the workers must see their job's shared directories
    hosts: dict[NodeID, int] = field(default_factory=dict)  # how many of the workers should be on certain nodes
    has_new_hosts: bool = False  # whether those nodes have yet to be asked
    depth: int = 0
    priority: int = 0
    attached: dict[PeerID, Worker] = field(default_factory=dict)
    blocked: dict[PeerID, bool] = field(default_factory=dict)  # the set of attached workers whose task is blocked
    # Workers that are being detached from other clients for this resource request.
    incoming: dict[PeerID, Worker] = field(default_factory=dict)
    waits_for: str = ""
    # Whether workers were preempted for this resource request. If so, it is first in line for their resources.
    claiming: bool = False
    surplus_timer: int = 0
    # Whether the client is on another node, which has made this request with a NodeLease message.
    is_remote: bool = False
    number: int = 0  # the sequence number of the node lease, if the client is remote
    leased: int = 0  # the number of workers that other nodes have been asked to provide
    pending: int = 0  # how many of the leased workers are waiting for other jobs' tasks to finish
    promised: int = 0  # how many of the workers that the client still lacks have resources reserved on this node
    # How many of the promised workers are waiting for other jobs' tasks to finish. Used only for a remote client.
    delayed: int = 0
    delayed_reported: int = 0  # the value of `delayed` last reported to the client's node
    overflow: int = 0  # how many of the workers that the client still lacks cannot be provided by this node now
    actor_s: float = -AHEAD_S  # when one of this resource request's workers last became an actor
    modules: Sequence[str] = ()  # the modules that the queued functions refer to
    overrides: dict[str, Any] = field(default_factory=dict)  # see the message Demand
    tasks: int = 0  # tasks queued at the client, excluding running ones
    seconds: float = 0.0  # estimated total run time of the queued tasks
    stalled_s: float = 0.0  # how long ago the next queued task should have started
    # The number of queued actors, which will keep their resources for life. It is reported only while the queue is
    # stalled.
    actors: int = 0
    # A callback that runs once the requested resources are free. It is set only if the request is for placement group
    # bundles rather than workers.
    grant: Callable[[float], None] | None = None
    # The runtime environment that this resource request's workers are dedicated to.
    environment: str = field(init=False)
    hardware: Hardware = field(init=False)  # the hardware that this resource request's workers are dedicated to
    needs: Shape = field(init=False)  # `shape` without the runtime environment
    host: NodeID = field(init=False)  # the node that the resource request is pinned to, if any
    refused: bool = False  # whether the request is pinned to a node that has declined or delayed the last lease
    no_room_sent: bool = False  # whether the client has been told, with NoRoom, that the requested node has no capacity

    def __post_init__(self) -> None:
        self.environment = environment_of(self.shape)
        plain = outside_group(self.shape)
        self.hardware = Hardware(max(1, plain.get("CPU", 0) // UNIT), bool(plain.get("GPU")))
        self.needs = without_environment(self.shape)
        self.host = host_of(self.needs)

    @property
    def deficit(self) -> int:
        """How many more workers the client could use.

        Blocked workers do not count as serving the resource request, because they may be waiting for tasks in the same
        queue.
        """
        return self.workers - self.leased + self.pending - len(self.attached) + len(self.blocked)

    @property
    def serving(self) -> int:
        """The number of local workers that are attached to this resource request and not blocked."""
        return len(self.attached) - len(self.blocked)


# A worker's (job, runtime environment, hardware), or None if the worker may serve any job.
Kind = tuple[PeerID, str, Hardware] | None


class WorkerIndex:
    """Indexes workers by job, runtime environment and hardware, so that compatible workers are found without a scan."""

    def __init__(self) -> None:
        self._kinds: dict[Kind, dict[PeerID, Worker]] = {}

    def __iter__(self) -> Iterator[Worker]:
        return (worker for workers in self._kinds.values() for worker in workers.values())

    def add(self, worker: Worker) -> None:
        """Add a worker. Its job, runtime environment and hardware must not change while it is in the index."""
        self._kinds.setdefault(_kind_of(worker), {})[worker.peer] = worker

    def discard(self, worker: Worker) -> None:
        """Remove a worker from the index, if present."""
        kind = _kind_of(worker)
        if self._kinds.get(kind, {}).pop(worker.peer, None) is not None and not self._kinds[kind]:
            del self._kinds[kind]

    def of_kind(self, kind: Kind) -> dict[PeerID, Worker]:
        """Return the workers with this (job, runtime environment, hardware), in insertion order."""
        return self._kinds.get(kind, {})


def _kind_of(worker: Worker) -> Kind:
    return (worker.job, worker.environment, worker.hardware) if worker.job else None


def kinds_for(demand: ClientDemand) -> list[Kind]:
    """Return the WorkerIndex keys of the workers that can serve a resource request, in order of preference."""
    own = (demand.job, demand.environment, demand.hardware)
    return [own] if needs_own_start(demand) else [own, None]


def needs_own_start(demand: ClientDemand) -> bool:
    """Whether a worker must be started for a resource request: with its shared directories or variables."""
    return demand.shares or START_VARIABLES in demand.environment or bool(demand.overrides and demand.modules)


def template_of(
    job: PeerID, config: dict[str, Any], preload: Sequence[str], demand: ClientDemand | None = None
) -> Template | None:
    """Return a Template that lists the modules to preload in new workers, or None if there are none.

    Args:
        config: The job's configuration. The "preload" key lists the modules that the driver asked to preload.
        preload: The modules that all workers of the node preload.
        demand: The resource request that the workers will serve, or None if the driver requests workers in advance.
    """
    # Preload nothing for GPU workers, because an import could read CUDA_VISIBLE_DEVICES before it is set.
    if demand is not None and demand.hardware.has_gpus:
        return None
    environment = demand.environment if demand else ""
    if demand is not None and environment:
        if not demand.overrides or START_VARIABLES in environment:  # it has its own packages or interpreter
            return None
        config = config | demand.overrides
    # A lease of a remote job lists all modules, in the order in which the job's own node imports them.
    named = None if demand and demand.is_remote and demand.modules else config.get("preload")
    wanted = [*preload, *(named if isinstance(named, list | tuple) else ()), *(demand.modules if demand else ())]
    modules = list(dict.fromkeys(name for name in wanted if type(name) is str))
    return Template(job, demand.hardware.cpus if demand else 1, modules, config, environment) if modules else None
