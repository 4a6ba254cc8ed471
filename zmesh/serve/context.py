"""In which replica code runs, and for which request: the code may ask for it, and its log says it."""

import json
import logging
import os
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NamedTuple

from zmesh.serve.config import LoggingConfig
from zmesh.serve.exceptions import RayServeException

LOGGERS = ("ray.serve", "zmesh.serve")  # the first one for programs of Ray


class DeploymentID(NamedTuple):
    """Which deployment a replica belongs to."""

    name: str
    app_name: str


class ReplicaID(NamedTuple):
    """Which replica it is, as Ray says it. `unique_id` is the same as `ReplicaContext.replica_tag`."""

    unique_id: str
    deployment_id: DeploymentID


class ReplicaRank(int):
    """The rank of a replica: a number, with the attributes that it has in Ray.

    Attributes:
        rank: the number itself.
        node_rank, local_rank: number of its host among those with replicas, and its own number there.
    """

    def __init__(self, rank: int, *, node_rank: int = 0, local_rank: int = 0) -> None:
        self.rank, self.node_rank, self.local_rank = rank, node_rank, local_rank

    def __new__(cls, rank: int, **_: int) -> "ReplicaRank":
        """Make the number."""
        return super().__new__(cls, rank)


_FIRST = ReplicaRank(0)


@dataclass(slots=True)
class ReplicaContext:
    """The replica in which the caller runs.

    Attributes:
        app_name, deployment: names.
        replica_tag: name of the replica, unique in the mesh.
        servable_object: the user's object.
        rank, world_size: number of the replica in the mesh, from 0 on, and how many there should be. One that takes
            the place of another gets its rank. Both may change when the number of replicas or hosts does.
    """

    app_name: str
    deployment: str
    replica_tag: str
    rank: ReplicaRank = _FIRST
    world_size: int = 1
    servable_object: Any = None

    @property
    def replica_id(self) -> ReplicaID:
        """The replica, its deployment and its application."""
        return ReplicaID(self.replica_tag, DeploymentID(self.deployment, self.app_name))


class RequestContext(NamedTuple):
    """What travels with a request from deployment to deployment.

    Attributes:
        request_id: of the HTTP request, or of the first call.
        model_id: see `multiplexed`.
        repeatable: it may run twice, as the method of its HTTP request says.
    """

    request_id: str = ""
    model_id: str = ""
    repeatable: bool = False


@dataclass(slots=True)
class _Here:
    replica: ReplicaContext | None = None
    keeper: Any = None  # of the replica: it knows the version of that before any door does


here = _Here()
_NONE = RequestContext()
request: ContextVar[RequestContext] = ContextVar("request", default=_NONE)


def get_replica_context() -> ReplicaContext:
    """Return the replica in which the caller runs. Any thread.

    Raises:
        RayServeException: the caller runs in no replica.
    """
    if here.replica is None:
        raise RayServeException("get_replica_context() works in the code of a deployment; this is another process")
    return here.replica


def get_multiplexed_model_id() -> str:
    """Return the ID of the model for which the running request asks; "" if it asks for none. Any thread.

    A client asks by the header `serve_multiplexed_model_id`, a handle by `.options(multiplexed_model_id=...)`.
    """
    return request.get().model_id


# The log.


def start_log(config: LoggingConfig, replica: ReplicaContext) -> None:
    """Let the loggers of this process write as the configuration says."""
    name = f"{replica.app_name}_{replica.replica_tag.replace('#', '_')}"
    if config.logs_dir is None:
        handler: logging.Handler = logging.StreamHandler()
    else:
        os.makedirs(config.logs_dir, exist_ok=True)
        handler = logging.FileHandler(os.path.join(config.logs_dir, f"replica_{name}.log"))
    handler.setFormatter((_Json if config.encoding == "JSON" else _Text)(config, replica, name))
    for one in map(logging.getLogger, LOGGERS):
        one.setLevel(config.log_level)
        one.handlers, one.propagate = [handler], False


class _Text(logging.Formatter):
    def __init__(self, config: LoggingConfig, replica: ReplicaContext, name: str) -> None:
        more = "".join(f" %({one})s" for one in config.additional_log_standard_attrs)
        super().__init__(f"%(levelname)s %(asctime)s {name} %(request_id)s{more} -- %(message)s")

    def format(self, record: logging.LogRecord) -> str:
        record.request_id = request.get().request_id
        return super().format(record)


class _Json(logging.Formatter):
    def __init__(self, config: LoggingConfig, replica: ReplicaContext, name: str) -> None:
        super().__init__()
        self._more = ("levelname", "filename", "lineno", *config.additional_log_standard_attrs)
        self._told = {
            "application": replica.app_name,
            "deployment": replica.deployment,
            "replica": replica.replica_tag,
        }

    def format(self, record: logging.LogRecord) -> str:
        told = {name: getattr(record, name) for name in self._more}
        told |= self._told | {"request_id": request.get().request_id}
        told |= {"asctime": self.formatTime(record), "message": record.getMessage()}
        if record.exc_info:
            told["exc_text"] = self.formatException(record.exc_info)
        return json.dumps(told, default=str)
