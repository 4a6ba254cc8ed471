"""What libraries and commands ask about shared directories. `zmesh map` imports this, so keep it light."""

import os
from typing import TYPE_CHECKING, Any

from zmesh._api.connection import auto_init, is_initialized
from zmesh._runtime.share.settings import Share
from zmesh._runtime.share.worker import shared

if TYPE_CHECKING:
    from zmesh._runtime.session.object_ref import ObjectRef, ObjectRefGenerator

is_fenced = shared.is_fenced
is_in_snapshot = shared.is_in_snapshot
locate = shared.locate
read_only = shared.read_only
repeatable_changes = shared.repeatable
working_directory = shared.working_directory


def _share() -> Share | None:
    return shared.share or (auto_init().environments.share if is_initialized() else None)


def is_shared(path: str) -> bool:
    """Return whether this program shares an absolute path with all hosts."""
    return (share := _share()) is not None and share.contains(path)


def is_named(path: str) -> bool:
    """Return whether an absolute path is in a directory that the user has named for sharing."""
    return (share := _share()) is not None and bool(share.named) and share.is_named(os.path.realpath(path))


def has_changed_input(handle: "ObjectRef[Any] | ObjectRefGenerator") -> bool:
    """Return whether a task of this process has changed a shared file that it reads, and so must not be repeated."""
    task = handle._task if hasattr(handle, "_task") else handle._entry
    return bool(getattr(task, "changed_input", ""))
