"""Decides which of the driver's directories its workers use, on the same host or another.

Workers on the same host import from the same paths as the driver. On another host a path may be missing, or belong to
another job. In that case, workers use a copy of the files in the script's directory (_options/environments.py).
"""

import contextlib
import itertools
import os
import re
import stat
import sys
from collections.abc import Iterable, Mapping
from typing import Any

from zmesh import _system
from zmesh._base.user_modules import is_installed
from zmesh._options.limits import is_text
from zmesh._runtime.host.machine import python_minor
from zmesh._runtime.host.processes import current_directory, import_path
from zmesh._runtime.program import extensions, ray_mode, state
from zmesh._runtime.share.worker import shared

_INTERPRETER_PATH = r"/(site|dist)-packages(/|$)|/lib(64)?/python3[.\dt]+(zip|/lib-dynload)?$"


def job_config() -> dict[str, Any]:
    """Return the settings that workers inherit from this driver, and the Python version that they must match."""
    return program_context() | {"python": python_minor()}


def program_context() -> dict[str, Any]:
    """Return the current directory, import path, umask and process state of this driver, for its workers."""
    cwd, paths = current_directory(), import_path()
    return {
        "cwd": _encode_path(cwd),
        "cwd_inode": _inode_of(cwd),  # workers must leave a directory that another has replaced
        "sys_path": [*map(_encode_path, paths)],
        "owners": {_encode_path(path): _owner_of(path) for path in (cwd, *paths)},
        "editable": {_encode_path(path): _inode_of(path) for path in _editable_paths(paths)},
        "files": _system.file_view_id(),
        "umask": _system.umask(),
        **state.process_state(),
        **ray_mode.state(),
    }


def _encode_path(path: str) -> str | bytes:
    """Prepare a path for sending in a message. A path that is not valid UTF-8 is converted to bytes."""
    return path if is_text(path) else os.fsencode(path)


def _owner_of(path: str) -> int:
    try:
        return os.stat(path).st_uid
    except OSError:
        return -1


def _inode_of(path: str) -> int:
    try:
        return os.stat(path).st_ino
    except OSError:
        return -1


def _editable_paths(paths: Iterable[str]) -> list[str]:
    """Return the entries after the installed packages, where editable ones are, unless they belong to the program."""
    later, root = itertools.dropwhile(lambda path: not is_installed(f"{path}/"), paths), program_root()
    return [path for path in later if not (re.search(_INTERPRETER_PATH, path) or (root and is_below(path, root)))]


def _other_checkouts(inodes: Mapping[str | bytes, int]) -> list[str]:
    """Return those of a driver's directories at whose path this host has another one."""
    paths = {os.fsdecode(path): inode for path, inode in inodes.items()}
    return [path for path in paths if not shared.contains(shared.locate(path)) and _inode_of(path) != paths[path]]


def program_root() -> str:
    """Return the directory with the driver's source files, which is copied to other hosts.

    This is the working directory if it contains the script, or if there is no script, as in a notebook. The same holds
    for `python -m`. Otherwise it is the script's directory. The result is "" if the directory was deleted. The result
    is also "" in the `zmesh` command, unless the working directory is on the import path.
    """
    cwd = current_directory()
    if "zmesh_cli.main" in sys.modules:
        return cwd if cwd in import_path() else ""
    main = sys.modules.get("__main__")
    script = os.path.normpath(os.path.join(cwd, getattr(main, "__file__", None) or ""))  # `abspath` needs a cwd
    started_by_path = getattr(main, "__spec__", None) is None and os.path.isfile(script)
    # Either there is no script, or it is an installed command such as pytest.
    if not started_by_path or is_below(script, sys.prefix):
        return cwd
    script_directory = os.path.dirname(script)
    return (
        cwd
        if cwd and is_below(script_directory, cwd) and cwd not in (os.sep, os.path.expanduser("~"))
        else script_directory
    )


def is_below(path: str, root: str) -> bool:
    """Return whether an absolute path is `root` or is inside it."""
    return path == root or path.startswith(os.path.join(root, ""))


class ProgramFiles:
    """The directories that a worker has inherited from its driver. Main thread only."""

    def __init__(self) -> None:
        # Identifies the file system that this process sees. It is read once, and inherited by forked workers.
        self._files = _system.file_view_id()
        self._context: dict[str, Any] = {}
        self._added: list[str] = []  # paths that were added to sys.path
        # The path of the driver's directory, and the path of its copy on this host.
        self._copy: tuple[str, str] | None = None
        self.substitutes: dict[str, str] = {}  # for the driver's working directories that this host lacks
        self.elsewhere = False  # whether the driver runs on another host or in another container
        # Whether `py_executable` started this worker. If so, the driver's installed packages stay off the import path.
        self.has_own_interpreter = False

    def take_over(self, context: dict[str, Any]) -> None:
        """Adopt the driver's working directory and import path, skipping paths that this host cannot use.

        Args:
            context: what `program_context` returned in the driver.
        """
        sys.path[:] = [path for path in sys.path if path not in self._added]
        owners = {os.fsdecode(path): owner for path, owner in context.get("owners", {}).items()}
        paths = [*map(os.fsdecode, context["sys_path"])]
        # What `zmesh up --install` has built comes first. This host may have anything at the paths of the driver's.
        prefers_own = context.get("files", "") != self._files and os.path.exists(f"{sys.prefix}/zmesh.json")
        last = []
        if prefers_own and not self.has_own_interpreter:
            others = _other_checkouts(context.get("editable", {}))
            last = [path for path in paths if is_installed(f"{path}/") or path in others]
        if self.has_own_interpreter or prefers_own:
            paths = [path for path in paths if not re.search(_INTERPRETER_PATH, path)]
        self._context = context | {"cwd": os.fsdecode(context["cwd"]), "sys_path": paths, "owners": owners}
        self._added = []
        self.elsewhere = context.get("files", "") != self._files
        os.umask(context.get("umask", 0o077))
        state.take_over(context, elsewhere=self.elsewhere)
        if self.elsewhere:
            shared.extend_search_paths(context["environment"])
        else:
            extensions.take_over(context.get("extensions", {}))
        first = [path for path in paths if path not in last]
        self._import_first([path for path in map(_import_location, first) if self._may_use(path)])
        if self._copy is not None:
            self.use_copy(*self._copy)
        last = [path for path in last if path not in sys.path and self._may_use(path)]
        self._added += last
        sys.path += last
        ray_mode.take_over(context)
        self.restore_directory()

    def restore_directory(self) -> None:
        """Change to the driver's working directory."""
        cwd = self._context["cwd"]
        root, copy = self._copy or ("", "")
        if shared.contains(located := shared.locate(cwd)):
            cwd = located
        elif copy and is_below(cwd, root):
            cwd = copy + cwd[len(root) :]
        elif cwd in self.substitutes:
            cwd = self.substitutes[cwd]
        elif not self._may_use(cwd):
            return
        with contextlib.suppress(OSError):  # if the directory was deleted, relative paths fail in tasks
            os.chdir(cwd)

    def _may_use(self, path: str) -> bool:
        if not self.elsewhere or (shared.contains(path) and not is_installed(f"{path}/")):
            return True
        return not shared.is_scaffold(path) and is_trusted(path, self._context.get("owners", {}).get(path, -1))

    def lacks(self, root: str) -> bool:
        """Return whether the driver's directory is missing on this host, or is unsafe to import from."""
        if any(is_below(there, root) for there in shared.view.moved):  # only a copy can link to the mount
            return True
        return not (self._may_use(root) and os.access(root, os.R_OK | os.X_OK))

    def needs_substitute(self, cwd: str) -> bool:
        """Return whether the driver's working directory is neither on this host nor in the copy."""
        is_copied = self._copy is not None and is_below(cwd, self._copy[0])
        is_here = is_copied or shared.contains(shared.locate(cwd))
        return self.elsewhere and not is_here and (cwd in self.substitutes or self.lacks(cwd))

    @property
    def uses_copy(self) -> bool:
        """Whether a copy has taken the place of the driver's directory."""
        return self._copy is not None

    def use_copy(self, root: str, unpacked: str) -> None:
        """Use a copy of the driver's directory instead of the original."""
        self._copy = root, unpacked
        moved = [unpacked + path[len(root) :] for path in self._context["sys_path"] if is_below(path, root)]
        self._import_first([*moved, unpacked])
        self.restore_directory()

    def _import_first(self, paths: list[str]) -> None:
        self._added += [path for path in paths if path not in sys.path]
        sys.path[:] = list(dict.fromkeys([*paths, *sys.path]))


def _import_location(path: str) -> str:
    return path if re.search(_INTERPRETER_PATH, path) else shared.locate(path)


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
