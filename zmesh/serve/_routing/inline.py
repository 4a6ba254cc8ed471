"""The registry of applications that run inline, in the caller's process, where breakpoints and profilers work."""

from collections.abc import AsyncIterator, Callable
from typing import Any, Protocol


class InlineReplica(Protocol):
    """The only replica of an inline deployment. `UserCallable` implements it."""

    def function(self, method: str) -> tuple[Callable[..., Any], bool]:
        """Return a method, and whether it is async."""

    async def call(self, method: str, args: Any, kwargs: Any) -> Any:
        """Call a method."""

    def stream(self, method: str, args: Any, kwargs: Any) -> AsyncIterator[Any]:
        """Call a generator method."""


_replicas: dict[tuple[str, str], InlineReplica] = {}  # by (application, deployment)


def register(app: str, deployment: str, replica: InlineReplica) -> None:
    """Add a deployment. The ingress of an application must be added last."""
    _replicas[app, deployment] = replica


def find(app: str, deployment: str) -> InlineReplica | None:
    """Return the replica of a deployment, or None if it does not run inline."""
    return _replicas.get((app, deployment))


def ingress_name(app: str) -> str:
    """Return the name of an application's ingress, or "" if it does not run inline."""
    return next((deployment for name, deployment in reversed(_replicas) if name == app), "")


def remove(app: str | None = None) -> bool:
    """Remove an application, or all of them. Return whether there was any."""
    keys = [key for key in _replicas if app in (None, key[0])]
    for key in keys:
        del _replicas[key]
    return bool(keys)
