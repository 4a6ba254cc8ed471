"""The records of a node's workers and its clients' demands, used by matchmaking.py."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import field
from typing import Any

from zmesh._base.dataclass import dataclass
from zmesh._core.effects import Template
from zmesh._core.shapes import ShapeKey, environment_of, host_of, outside_group, without_environment
from zmesh._wire.constraints import START_VARIABLES
from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.messages import UNIT, Shape

STARTING, IDLE, ATTACHED, DETACHING, STOPPING = "starting", "idle", "attached", "detaching", "stopping"
SERVING = "serving"  # an actor, until it ends
AHEAD_S = 0.5  # one that becomes an actor so soon after the last of its demand is one of many

# (whole CPUs, at least 1; whether it has GPUs). Libraries read OMP_NUM_THREADS and CUDA_VISIBLE_DEVICES only once, so a
# worker cannot change between these.
Hardware = tuple[int, bool]


@dataclass(slots=True)
class Worker:
    """A worker of this node."""

    peer: PeerID
    slot: int
    pid: int = 0
    state: str = STARTING
    job: PeerID = b""  # fixed by its first Attach: its modules are those of one program
    environment: str = ""  # fixed with it: what it has set up for one runtime environment is never undone
    hardware: Hardware = (1, False)  # fixed with it
    gpus: Sequence[int] = ()  # fixed by its first Attach
    victim: PeerID = b""
    epoch: int = 0
    booking: Any = None
    attached_s: float = 0.0
    idle_s: float = 0.0  # since when
    demand: "ClientDemand | None" = None
    detached_for: "ClientDemand | None" = None
    victims: dict[PeerID, bool] = field(default_factory=dict)  # {client: True} it ever served
    is_waiting: bool = False  # its task is blocked in `get` or `wait`
    is_stalled: bool = False  # see stalled_programs.py
    reason: str = ""  # why it was killed
    detail: str = ""  # the same at length


@dataclass(slots=True)
class ClientDemand:
    """What one client told of one shape."""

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
    claiming: bool = False  # workers were detached for it: what they free is its own, before any other's
    surplus_timer: int = 0
    born_s: float = 0.0
    far: bool = False  # the client is on another host, whose node leased this
    number: int = 0  # of that lease
    lent: int = 0  # workers of other nodes that may serve it, by our leave
    pending: int = 0  # those of them that wait for tasks of other programs to end
    promised: int = 0  # workers it lacks for which this node has set resources aside
    delayed: int = 0  # of a far demand: those of them that wait for tasks of other programs to end
    delayed_told: int = 0  # what its node knows of that
    overflow: int = 0  # workers it lacks and this node cannot give now
    actor_s: float = -AHEAD_S  # when a worker of it became an actor
    modules: Sequence[str] = ()  # that its functions refer to
    tasks: int = 0  # queued there, besides those that run
    seconds: float = 0.0  # of work in all of them
    stalled_s: float = 0.0  # none of them has started for so much longer than expected
    actors: int = 0  # those of them that will keep their resources for life; known only while stalled
    grant: Callable[[float], None] | None = None  # of bundles to be reserved: called when they fit, instead of workers
    environment: str = field(init=False)  # its workers serve this one only
    hardware: Hardware = field(init=False)  # likewise
    needs: Shape = field(init=False)  # of the node's resources
    host: NodeID = field(init=False)  # the one node that it is for, if it is
    refused: bool = False  # that node had no room when it was asked
    no_room_told: bool = False  # the client knows

    def __post_init__(self) -> None:
        self.environment = environment_of(self.shape)
        plain = outside_group(self.shape)
        self.hardware = (max(1, plain.get("CPU", 0) // UNIT), bool(plain.get("GPU")))
        self.needs = without_environment(self.shape)
        self.host = host_of(self.needs)

    @property
    def lacks(self) -> int:
        """Workers it could use and does not have. A blocked one is of no use: what it waits for may be queued here."""
        return self.workers - self.lent + self.pending - len(self.attached) + len(self.blocked)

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
    """Return what workers have from their start, for a demand or for a program that asks ahead; None: nothing.

    Args:
        config: of the job; its "preload" are the modules that the program named.
        preload: modules that all workers of the node have.
    """
    if demand is not None and demand.hardware[1]:  # it has GPUs, and an import may read which ones
        return None
    named = config.get("preload")
    wanted = [*preload, *(named if isinstance(named, list | tuple) else ()), *(demand.modules if demand else ())]
    modules = list(dict.fromkeys(name for name in wanted if type(name) is str))
    return Template(job, demand.hardware[0] if demand else 1, modules, config) if modules else None
