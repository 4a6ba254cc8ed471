"""The description of an application that its controllers receive."""

import abc
from dataclasses import dataclass
from typing import Any

from zmesh.serve.config import HTTPOptions


@dataclass(slots=True, frozen=True)
class BaseAppSpec(abc.ABC):
    """One version of an application, as it is sent to each of its controllers.

    Attributes:
        name: Name of the application.
        version: A random ID of this version.
        created_at: When it was deployed. Of two versions, the later one wins.
        origin: ID of the host from which it was deployed.
        digest: Digest of its code and of the options that require new replicas.
        deployments: [(serialized class and arguments, the refs in them, modules to preload)], ingress first.
        prefix: Its route prefix, or None if it does not serve HTTP.
        options: {deployment: its DeploymentOptions}, in the order of `deployments`.
        http: The HTTP options for hosts that have no listener yet.
        source: See `Application.source`.
        scarce: Resources that the previous version's replicas must release; see rolling_update.py.
        on_every_host: Every host gets a controller. Otherwise only those that are needed or have a listener do.
        creator: ID of the host that created the controller which receives this spec. The new controller contacts it
            first, to learn whether the application is live.
    """

    name: str
    version: str
    created_at: float
    origin: str
    digest: str
    deployments: list[Any]
    prefix: str | None
    options: dict[str, Any]
    http: HTTPOptions
    source: dict[str, Any]
    scarce: frozenset[str]
    on_every_host: bool
    creator: str

    def controller_name(self, host: str) -> str:
        """Return the actor name of this version's controller on a host."""
        return f"{self.name}-{self.version}-{host}"

    @abc.abstractmethod
    async def start_controller(self, host: str) -> Any:
        """Create the listener and this version's controller on another host, and return the controller."""
