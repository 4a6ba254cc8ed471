"""The replica and the request that the calling code belongs to."""

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NamedTuple

from zmesh.serve.exceptions import RayServeException


class DeploymentID(NamedTuple):
    """Identifies a deployment."""

    name: str
    app_name: str


class ReplicaID(NamedTuple):
    """Identifies a replica, as in Ray. `unique_id` equals `ReplicaContext.replica_tag`."""

    unique_id: str
    deployment_id: DeploymentID


class ReplicaRank(int):
    """The rank of a replica: an integer that also has the attributes of Ray's class.

    Attributes:
        rank: The integer itself.
        node_rank: Index of the replica's host among the hosts that have replicas.
        local_rank: Index of the replica on its host.
    """

    def __init__(self, rank: int, *, node_rank: int = 0, local_rank: int = 0) -> None:
        self.rank, self.node_rank, self.local_rank = rank, node_rank, local_rank

    def __new__(cls, rank: int, **_: int) -> "ReplicaRank":
        """Create the integer."""
        return super().__new__(cls, rank)


_FIRST_RANK = ReplicaRank(0)


@dataclass(slots=True)
class ReplicaContext:
    """Information about the replica in which the caller runs.

    Attributes:
        app_name: Name of the application.
        deployment: Name of the deployment.
        replica_tag: Name of the replica, unique in the mesh.
        rank: Index of the replica in the mesh, starting at 0. A replacement inherits the rank of the replica that it
            replaces. Ranks may change with the number of replicas or hosts.
        world_size: Target number of replicas, which may change in the same way.
        servable_object: The instance of the deployment's class, or its function.
    """

    app_name: str
    deployment: str
    replica_tag: str
    rank: ReplicaRank = _FIRST_RANK
    world_size: int = 1
    servable_object: Any = None

    @property
    def replica_id(self) -> ReplicaID:
        """The IDs of the replica, its deployment and its application."""
        return ReplicaID(self.replica_tag, DeploymentID(self.deployment, self.app_name))


class RequestContext(NamedTuple):
    """Metadata that follows a request from deployment to deployment.

    Attributes:
        request_id: ID of the HTTP request, or of the first handle call.
        model_id: The requested model; see `multiplexed`.
        repeatable: The HTTP method is idempotent, so the request may be retried.
    """

    request_id: str = ""
    model_id: str = ""
    repeatable: bool = False


@dataclass(slots=True)
class _ProcessState:
    replica: ReplicaContext | None = None
    controller: Any = None  # of this replica; it knows the version's replicas before any listener lists them


current = _ProcessState()
_NO_REQUEST = RequestContext()
request: ContextVar[RequestContext] = ContextVar("request", default=_NO_REQUEST)


def get_replica_context() -> ReplicaContext:
    """Return information about the replica in which the caller runs. Thread-safe.

    Raises:
        RayServeException: The caller is not running in a replica.
    """
    if current.replica is None:
        raise RayServeException("get_replica_context() can only be called from within a replica of a deployment")
    return current.replica


def get_multiplexed_model_id() -> str:
    """Return the model ID of the current request, or "" if it has none. Thread-safe.

    HTTP clients set the ID with the header `serve_multiplexed_model_id`, and handles with
    `.options(multiplexed_model_id=...)`.
    """
    return request.get().model_id
