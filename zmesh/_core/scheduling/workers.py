"""The records of a node's workers and its clients' demands, used by matchmaking.py."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import field
from enum import StrEnum
from typing import Any, NamedTuple

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Template
from zmesh._core.scheduling.resources import Booking
from zmesh._core.shapes import ShapeKey, environment_of, host_of, outside_group, without_environment
from zmesh._wire.constraints import START_VARIABLES
from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.messages import UNIT, Shape

AHEAD_S = 0.5  # actors of one demand that are created within this interval count as a burst


class WorkerState(StrEnum):
    """The state of a worker at its node. Status reports carry the plain string."""

    STARTING = "starting"  # forked, but not yet registered
    IDLE = "idle"
    ATTACHED = "attached"  # it takes the tasks of one client
    DETACHING = "detaching"  # it was sent Detach, and has not yet replied with WorkerFree
    STOPPING = "stopping"  # it was sent Stop
    SERVING = "serving"  # it runs an actor, until it exits


STARTING, IDLE, ATTACHED, DETACHING, STOPPING, SERVING = WorkerState


class Hardware(NamedTuple):
    """What a worker cannot change, because libraries read OMP_NUM_THREADS and CUDA_VISIBLE_DEVICES only once."""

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
    job: PeerID = b""  # fixed by its first Attach: its modules are those of one program
    environment: str = ""  # fixed together with `job`, because the setup of a runtime environment is never undone
    hardware: Hardware = DEFAULT_HARDWARE  # fixed together with `job`
    gpus: Sequence[int] = ()  # fixed by its first Attach
    victim: PeerID = b""
    epoch: int = 0
    booking: Booking | None = None
    attached_s: float = 0.0
    idle_s: float = 0.0  # when it became idle
    demand: "ClientDemand | None" = None
    detached_for: "ClientDemand | None" = None
    victims: dict[PeerID, bool] = field(default_factory=dict)  # the set of all clients that it has served
    is_waiting: bool = False  # its task is blocked in `get` or `wait`
    is_stalled: bool = False  # see stalled_programs.py
    reason: str = ""  # why it was killed
    detail: str = ""  # a longer explanation of `reason`

    @property
    def booked(self) -> Booking:
        """The booking of a worker that must have one, because it is attached, detaching or serving."""
        assert self.booking is not None
        return self.booking


@dataclass(slots=True)
class ClientDemand:
    """One client's demand for workers of one shape."""

    client: PeerID
    job: PeerID
    shape: Shape
    key: ShapeKey
    order: int
    workers: int = 0
    suspended_workers: int = 0  # the value of `workers` to restore when its client responds again
    avoid: Sequence[NodeID] = ()  # nodes whose workers the client would not use
    depth: int = 0
    priority: int = 0
    attached: dict[PeerID, Worker] = field(default_factory=dict)
    blocked: dict[PeerID, bool] = field(default_factory=dict)  # {attached worker whose task waits: True}
    incoming: dict[PeerID, Worker] = field(default_factory=dict)  # detached for it, and not yet free
    waits_for: str = ""
    claiming: bool = False  # workers were detached for it, so it is first in line for the resources that they free
    surplus_timer: int = 0
    is_remote: bool = False  # the client is remote, and the demand comes from a node lease
    number: int = 0  # the number of that lease
    leased: int = 0  # remote workers for which this node has granted leases
    pending: int = 0  # how many of `leased` are waiting for other programs' tasks to finish
    promised: int = 0  # workers it lacks for which this node has set resources aside
    delayed: int = 0  # for a remote client: how many of `promised` are waiting for other programs' tasks to finish
    delayed_reported: int = 0  # the value of `delayed` last reported to the client's node
    overflow: int = 0  # workers it lacks and this node cannot give now
    actor_s: float = -AHEAD_S  # when one of its workers last became an actor
    modules: Sequence[str] = ()  # the modules that its functions refer to
    tasks: int = 0  # tasks queued at the client, excluding running ones
    seconds: float = 0.0  # estimated total run time of the queued tasks
    stalled_s: float = 0.0  # how long the start of the next queued task is overdue
    actors: int = 0  # queued actors, which will keep their resources for life; reported only while stalled
    # Set if the demand reserves bundles instead of workers; called when they fit.
    grant: Callable[[float], None] | None = None
    environment: str = field(init=False)  # the runtime environment that its workers are dedicated to
    hardware: Hardware = field(init=False)  # the hardware that its workers are dedicated to
    needs: Shape = field(init=False)  # `shape` without the runtime environment
    host: NodeID = field(init=False)  # the node that it is pinned to, if any
    refused: bool = False  # that node had no capacity for the last lease
    no_room_sent: bool = False  # NoRoom has been sent to the client

    def __post_init__(self) -> None:
        self.environment = environment_of(self.shape)
        plain = outside_group(self.shape)
        self.hardware = Hardware(max(1, plain.get("CPU", 0) // UNIT), bool(plain.get("GPU")))
        self.needs = without_environment(self.shape)
        self.host = host_of(self.needs)

    @property
    def deficit(self) -> int:
        """How many more workers it could use. Blocked ones do not count: they may await tasks in this same queue."""
        return self.workers - self.leased + self.pending - len(self.attached) + len(self.blocked)

    @property
    def serving(self) -> int:
        """Workers of this node attached and not blocked."""
        return len(self.attached) - len(self.blocked)


Kind = tuple[PeerID, str, Hardware] | None  # (job, environment, hardware) of a worker; None: it may serve any job


class WorkerIndex:
    """Workers by their kind, so that a demand finds those that may serve it without a search."""

    def __init__(self) -> None:
        self._kinds: dict[Kind, dict[PeerID, Worker]] = {}

    def __iter__(self) -> Iterator[Worker]:
        return (worker for workers in self._kinds.values() for worker in workers.values())

    def add(self, worker: Worker) -> None:
        """Add a worker, whose kind must not change until it is discarded."""
        self._kinds.setdefault(_kind_of(worker), {})[worker.peer] = worker

    def discard(self, worker: Worker) -> None:
        """Remove a worker if it is here."""
        kind = _kind_of(worker)
        if self._kinds.get(kind, {}).pop(worker.peer, None) is not None and not self._kinds[kind]:
            del self._kinds[kind]

    def of_kind(self, kind: Kind) -> dict[PeerID, Worker]:
        """Return the workers of a kind, in the order in which they were added."""
        return self._kinds.get(kind, {})


def _kind_of(worker: Worker) -> Kind:
    return (worker.job, worker.environment, worker.hardware) if worker.job else None


def kinds_for(demand: ClientDemand) -> list[Kind]:
    """Return the kinds of workers that may serve a demand, the best first."""
    own = (demand.job, demand.environment, demand.hardware)
    return [own] if needs_own_start(demand) else [own, None]


def needs_own_start(demand: ClientDemand) -> bool:
    """Whether the workers of a demand must be started with variables of its environment."""
    return START_VARIABLES in demand.environment


def template_of(
    job: PeerID, config: dict[str, Any], preload: Sequence[str], demand: ClientDemand | None = None
) -> Template | None:
    """Return the template of modules to preload in new workers, or None if there are none.

    Args:
        config: The job's configuration. Its "preload" lists the modules that the program named.
        preload: The modules that all workers of the node preload.
        demand: None if the program requests workers in advance.
    """
    if demand is not None and demand.hardware.has_gpus:  # an import could read the GPU list before it is set
        return None
    named = config.get("preload")
    wanted = [*preload, *(named if isinstance(named, list | tuple) else ()), *(demand.modules if demand else ())]
    modules = list(dict.fromkeys(name for name in wanted if type(name) is str))
    return Template(job, demand.hardware.cpus if demand else 1, modules, config) if modules else None
