"""The entries of a listener's application table, which controllers publish and routers read."""

from dataclasses import dataclass
from typing import Any

from zmesh.serve.config import LoggingConfig


@dataclass(frozen=True)
class DeploymentSettings:
    """The options of a deployment that its replicas and their callers need."""

    name: str
    prefix: str | None  # the application's route prefix
    ongoing_max: int  # the option max_ongoing_requests
    queued_max: int  # the option max_queued_requests; -1 means no limit
    backpressure: dict[str, Any]  # the option backpressure_config
    idempotent: bool
    logging: LoggingConfig | None
    scaled: bool  # it has an autoscaler, so replicas and callers report their load


@dataclass(frozen=True)
class DeploymentEntry(DeploymentSettings):
    """A deployment's settings, with its replicas on all hosts."""

    controller: Any  # handle of the controller that receives load reports
    replicas: dict[str, tuple[str, Any]]  # {tag: (host, actor handle)}
    outage: str  # the failure that left it without replicas, or ""


# Stands for a deployment that is unknown or gone.
NO_DEPLOYMENT = DeploymentEntry(
    name="",
    prefix=None,
    ongoing_max=1,
    queued_max=-1,
    backpressure={},
    idempotent=False,
    logging=None,
    scaled=False,
    controller=None,
    replicas={},
    outage="",
)


@dataclass(frozen=True)
class AppEntry:
    """One version of an application, as published by its controller on the listener's host."""

    prefix: str | None  # the route prefix, or None if it does not serve HTTP
    ingress: str  # name of the deployment that receives HTTP requests
    source: dict[str, Any]  # see AppSpec
    digest: str  # a hash of the code and arguments
    controller: Any  # an actor handle
    created_at: float  # identifies the version; the latest one wins
    config: tuple[int, Any]  # (version number, (prefix, options)); a restarted controller recovers this and `desired`
    desired: dict[str, int]  # {deployment: total number of replicas}
    sockets: list[str]  # paths of the Unix sockets on which this host's replicas receive connections
    deployments: dict[str, DeploymentEntry]


AppTable = dict[str, AppEntry]  # by application name
