"""Exceptions of `zmesh.serve`. A request that fails in user code raises the user's own exception instead."""

from zmesh._base.own_work import own_work
from zmesh.exceptions import MeshError


class RayServeException(MeshError):
    """Base class of the exceptions of `zmesh.serve`. It has Ray's name so that Ray programs can catch it."""

    @property
    def message(self) -> str:
        """The error message, as in Ray."""
        return str(self)


class BackPressureError(RayServeException):
    """All replicas are busy, and this process already has `max_queued_requests` queued requests. Retry later."""


class RequestCancelledError(RayServeException):
    """The request was cancelled by `response.cancel()`, or because its client disconnected."""


class DeploymentUnavailableError(RayServeException):
    """No replica can handle the request: the application was deleted or cannot start, or the replicas died."""


@own_work
class RetiredError(RayServeException):
    """The replica is shutting down and accepts no more requests. The router retries on another replica."""


class ElsewhereError(RayServeException):
    """A queued request should be forwarded to another host, which has a free slot for it."""
