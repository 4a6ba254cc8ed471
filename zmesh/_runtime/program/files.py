"""Decides which of the driver's directories its workers use, on the same host or another.

Workers on the same host import from the same paths as the driver. On another host a path may be missing, or hold other
files. There, workers import the program's own modules from an archive; see code.py.
"""

import contextlib
import os
import re
import stat
import sys
from typing import TYPE_CHECKING, Any

from zmesh import _system
from zmesh._base.user_modules import is_installed
from zmesh._options.limits import is_text
from zmesh._runtime.host.machine import python_minor
from zmesh._runtime.host.processes import current_directory, import_path
from zmesh._runtime.program import extensions, ray_mode, state
from zmesh._runtime.share.worker import shared

if TYPE_CHECKING:
    from zmesh._runtime.program.code import Code

_INTERPRETER_PATH = r"/(site|dist)-packages(/|$)|/lib(64)?/python3[.\dt]+(zip|/lib-dynload)?$"


def job_config() -> dict[str, Any]:
    """Return the settings that workers inherit from this driver, and the Python version that they must match."""
    return program_context() | {"python": python_minor()}


def program_context() -> dict[str, Any]:
    """Return the current directory, import path, umask and process state of this driver, for its workers."""
    cwd, paths = current_directory(), import_path()
    return {
        "cwd": _encode_path(cwd),
        "cwd_inode": _status_of(cwd, "st_ino"),  # workers must leave a directory that another has replaced
        "sys_path": [*map(_encode_path, paths)],
        "owners": {_encode_path(path): _status_of(path, "st_uid") for path in (cwd, *paths)},
        "files": _system.file_view_id(),
        "umask": _system.umask(),
        **state.process_state(),
        **ray_mode.state(),
    }


def _encode_path(path: str) -> str | bytes:
    """Prepare a path for sending in a message. A path that is not valid UTF-8 is converted to bytes."""
    return path if is_text(path) else os.fsencode(path)


def _status_of(path: str, field: str) -> int:
    try:
        return int(getattr(os.stat(path), field))
    except OSError:
        return -1


def is_of_environment(path: str) -> bool:
    """Return whether an entry of the import path belongs to Python, or holds installed packages or commands."""
    return bool(re.search(_INTERPRETER_PATH, path)) or path == os.path.dirname(sys.executable)


class ProgramFiles:
    """The directories that a worker has inherited from its driver. Main thread only."""

    def __init__(self) -> None:
        # Identifies the file system that this process sees. It is read once, and inherited by forked workers.
        self._files = _system.file_view_id()
        self.cwd = ""  # the driver's working directory
        self.cwd_inode = -1  # its inode number on the driver's host
        self._import_path: list[str] = []  # the driver's
        self._owners: dict[str, int] = {}  # of those directories, on the driver's host
        self._added: list[str] = []  # paths that were added to sys.path
        self.code: Code | None = None
        self._own_python_path = os.environ.get("PYTHONPATH", "")
        self._python_path = "", ""  # the driver's PYTHONPATH, and what has replaced it
        self.elsewhere = False  # whether the driver runs on another host or in another container
        # Whether `py_executable` started this worker. If so, the driver's installed packages stay off the import path.
        self.has_own_interpreter = False

    def is_local(self, context: dict[str, Any]) -> bool:
        """Return whether a driver with this context sees the same files as this process."""
        return bool(context.get("files", "") == self._files)

    def take_over(self, context: dict[str, Any]) -> None:
        """Adopt the driver's working directory and import path, skipping paths that this host cannot use.

        Args:
            context: what `program_context` returned in the driver.
        """
        self.cwd, self.cwd_inode = os.fsdecode(context["cwd"]), context.get("cwd_inode", -1)
        self._import_path = [*map(os.fsdecode, context["sys_path"])]
        self._owners = {os.fsdecode(path): owner for path, owner in context.get("owners", {}).items()}
        self.elsewhere = not self.is_local(context)
        os.umask(context.get("umask", 0o077))
        state.take_over(context, elsewhere=self.elsewhere)
        if self.elsewhere:
            shared.extend_search_paths(context["environment"])
        else:
            extensions.take_over(context.get("extensions", {}))
        self._set_import_path()
        ray_mode.take_over(context)
        self.restore_directory()

    def use_code(self, unpacked: str, index: bytes) -> None:
        """Import the program's modules from an archive. See `Code.use`."""
        from zmesh._runtime.program.code import Code

        self.code = self.code or Code(self._may_use)
        self.code.use(unpacked, index)
        self._set_import_path()

    def _set_import_path(self) -> None:
        sys.path[:] = [path for path in sys.path if path not in self._added]
        first, last = self._entries_of_driver()
        self._added = [path for path in (*first, *last) if path not in sys.path]
        sys.path[:] = list(dict.fromkeys([*first, *sys.path, *last]))
        if self.elsewhere and "PYTHONPATH" in os.environ:
            self._set_python_path()

    def _entries_of_driver(self) -> tuple[list[str], list[str]]:
        """Return the entries to put before this worker's own import path, and those to put after it."""
        # What `zmesh up --install` has built comes first. This host may have anything at the paths of the driver's.
        prefers_own = self.elsewhere and os.path.exists(f"{sys.prefix}/zmesh.json")
        first: list[str] = []
        last: list[str] = []
        is_editable = False  # whether the entries follow the installed packages
        for path in self._import_path:
            is_editable = is_editable or is_installed(f"{path}/")
            if re.search(_INTERPRETER_PATH, path):
                is_wanted = is_installed(f"{path}/") or not prefers_own
                if is_wanted and not self.has_own_interpreter and self._has_packages(path):
                    (last if prefers_own else first).append(path)
            elif entry := self._entry_for(path):
                (last if self.elsewhere and is_editable and not shared.contains(entry) else first).append(entry)
        return first, last

    def _set_python_path(self) -> None:
        """Give subprocesses this worker's stand-ins for the driver's entries. Searching those may fail the task."""
        original, replaced = self._python_path
        original = original if os.environ["PYTHONPATH"] == replaced else os.environ["PYTHONPATH"]
        entries = [*map(self._python_path_entry, original.split(os.pathsep))]
        if entries != original.split(os.pathsep):
            own = filter(None, self._own_python_path.split(os.pathsep))
            entries = [*dict.fromkeys([*entries, *(path for path in own if not shared.is_fenced(path))])]
        os.environ["PYTHONPATH"] = replaced = os.pathsep.join(entry for entry in entries if entry is not None)
        self._python_path = original, replaced

    def _python_path_entry(self, entry: str) -> str | None:
        if (path := os.path.normpath(entry)) not in self._import_path or path in sys.path:
            return entry
        if shared.contains(here := shared.locate(path)):
            return here
        return (self.code and self.code.entry_for(path)) or (entry if self._may_use(path) else None)

    def _has_packages(self, path: str) -> bool:
        is_hidden = self.elsewhere and bool(shared.view.status_file) and shared.contains(path)
        return path in sys.path or (not is_hidden and self._may_use(path))

    def _entry_for(self, path: str) -> str | None:
        """Return what stands for one of the program's own entries of the import path, if anything does."""
        if not self.elsewhere:
            return path
        if self.code is None:  # until then, zmesh's own imports would search it
            return None
        if shared.share is not None and path == os.path.dirname(shared.share.interpreter):
            return None
        return self.code.entry_for(path) or (path if self._may_use(path) else None)

    def restore_directory(self) -> None:
        """Change to the driver's working directory."""
        cwd = self.cwd
        if shared.contains(shared.locate(cwd)) or cwd in shared.substitutes:
            cwd = shared.working_directory(cwd)
        elif not (self._may_use(cwd) or shared.refuses_in_mount(cwd)):
            return
        # If the directory was deleted, relative paths fail in tasks.
        with contextlib.suppress(OSError), shared.unguarded():
            os.chdir(cwd)

    def _may_use(self, path: str) -> bool:
        if not self.elsewhere:
            return True
        if shared.is_scaffold(path) or shared.locate(path) != path:
            return False
        return is_trusted(path, self._owners.get(path, -1))


def is_trusted(path: str, owner: int) -> bool:
    """Return whether code may be imported from a directory that a driver on another host has named.

    The directory and all its ancestors must belong to this user, to root or to `owner`, and other users must not be
    able to write to them. Otherwise any user of this host could plant modules that another user's job would import.

    Args:
        path: the directory.
        owner: ID of the user that owns the directory on the driver's host; -1 if unknown.
    """
    path = os.path.realpath(path)
    try:
        status = os.stat(path)
        if status.st_mode & stat.S_IWOTH:
            return False
        while status.st_uid in (0, os.getuid(), owner) or path in shared.view.trusted:
            if path == os.sep:
                return True
            path = os.path.dirname(path)
            status = os.stat(path)
            if status.st_mode & stat.S_IWOTH and not status.st_mode & stat.S_ISVTX:
                return False
    except OSError:
        pass
    return False
