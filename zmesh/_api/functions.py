"""The core functions of the API in one namespace, which other modules import as `api`."""

from zmesh._api.completion import Completed, as_completed
from zmesh._api.connection import (
    Context,
    auto_init,
    init,
    is_initialized,
    keep,
    require_running,
    shutdown,
    started_at,
)
from zmesh._api.objects import cancel, explain, get, put, wait

__all__ = [
    "Completed",
    "Context",
    "as_completed",
    "auto_init",
    "cancel",
    "explain",
    "get",
    "init",
    "is_initialized",
    "keep",
    "put",
    "require_running",
    "shutdown",
    "started_at",
    "wait",
]
