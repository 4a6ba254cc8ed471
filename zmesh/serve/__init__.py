"""Model serving with Ray Serve's API: run a class, function or ASGI app in several processes.

For example::

    from zmesh import serve
    serve.run(app, num_replicas=4)

See the guide (docs/libraries/serve.md).

Source: the documentation of Ray Serve, for the names and their meaning.
"""

import contextlib
from typing import TYPE_CHECKING

from zmesh.serve import metrics
from zmesh.serve.batching import batch
from zmesh.serve.config import HTTPOptions
from zmesh.serve.context import get_multiplexed_model_id, get_replica_context
from zmesh.serve.deployment import Application, Deployment, deployment, ingress
from zmesh.serve.handle import DeploymentHandle
from zmesh.serve.multiplex import multiplexed
from zmesh.serve.run import (
    address,
    delete,
    get_app_handle,
    get_deployment_handle,
    run,
    run_many,
    shutdown,
    shutdown_async,
    start,
    status,
    wait,
)
from zmesh.serve.schema import RunTarget

with contextlib.suppress(ImportError):  # Ray programs use these after a bare `import starlette`
    import starlette.requests
    import starlette.responses  # noqa: F401

if TYPE_CHECKING:
    from zmesh.serve import config as config
    from zmesh.serve import exceptions as exceptions
    from zmesh.serve import schema as schema

__all__ = [
    "Application",
    "Deployment",
    "DeploymentHandle",
    "HTTPOptions",
    "RunTarget",
    "address",
    "batch",
    "delete",
    "deployment",
    "get_app_handle",
    "get_deployment_handle",
    "get_multiplexed_model_id",
    "get_replica_context",
    "ingress",
    "metrics",
    "multiplexed",
    "run",
    "run_many",
    "shutdown",
    "shutdown_async",
    "start",
    "status",
    "wait",
]
