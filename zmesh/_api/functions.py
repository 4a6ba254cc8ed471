"""The core functions of the API in one namespace, which other modules import as `api`."""

from typing import TYPE_CHECKING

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
from zmesh._base.lazy import lazy_exports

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

# An earlier release had these in `zmesh.api`, the old path of this module. Their modules import this one.
_MOVED_NAMES = {
    "zmesh._api.cluster": ("available_resources", "cluster_resources", "nodes", "objects", "status"),
    "zmesh.runtime_context": ("current_group", "get_gpu_ids"),
}

if not TYPE_CHECKING:  # with a __getattr__, type checkers would accept any name
    __getattr__, _ = lazy_exports(__name__, _MOVED_NAMES)
