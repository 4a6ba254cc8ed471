"""What libraries and commands ask about shared directories. `zmesh map` imports this, so keep it light."""

import os
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from zmesh._api.connection import auto_init, is_initialized
from zmesh._runtime.share.settings import Share
from zmesh._runtime.share.worker import shared

if TYPE_CHECKING:
    from zmesh._runtime.session.object_ref import ObjectRef, ObjectRefGenerator


def _share() -> Share | None:
    return shared.share or (auto_init().environments.share if is_initialized() else None)


def is_shared(path: str) -> bool:
    """Return whether this program shares an absolute path with all hosts."""
    return (share := _share()) is not None and share.contains(path)


def is_named(path: str) -> bool:
    """Return whether an absolute path is in a directory that the user has named for sharing."""
    return (share := _share()) is not None and bool(share.named) and share.is_named(os.path.realpath(path))


def is_fenced(path: str) -> bool:
    """Return whether the running task would fail if it used a path of the program's machine."""
    return shared.is_fenced(path)


def locate(path: str) -> str:
    """Return where this host has a path of the program's machine. It differs only on a host with limits."""
    return shared.locate(path)


def is_in_snapshot(path: str) -> bool:
    """Return whether this host has only a read-only snapshot of a path of the program's machine."""
    return shared.is_in_snapshot(path)


def working_directory(path: str) -> str:
    """Return where this host runs the commands of a program that is in this directory."""
    return shared.working_directory(path)


def repeatable_changes() -> AbstractContextManager[None]:
    """Return a context whose changes to shared files do not keep the running task from being retried."""
    return shared.repeatable()


def read_only(exceptions: list[str]) -> AbstractContextManager[None]:
    """Return a context in which the running task fails if it tries to write to another of the user's files."""
    return shared.read_only(exceptions)


def has_changed_input(handle: "ObjectRef[Any] | ObjectRefGenerator") -> bool:
    """Return whether a task of this process has changed a shared file that it reads, and so must not be repeated."""
    task = handle._task if hasattr(handle, "_task") else handle._entry
    return bool(getattr(task, "changed_input", ""))
