"""Selects the source files that a driver sends to other hosts. `program/code.py` imports from them."""

import contextlib
import itertools
import os
import sys
from collections import deque
from collections.abc import Iterable, Sequence
from importlib.machinery import all_suffixes
from types import ModuleType

from zmesh._base.user_modules import is_user_file, is_zmesh_module
from zmesh._options import archives
from zmesh._options.archives import File
from zmesh._options.ignore_files import Exclusions
from zmesh._options.limits import is_text
from zmesh._runtime.host.processes import import_path
from zmesh._runtime.program import ray_mode
from zmesh._runtime.program.code import Index, Unsent
from zmesh._runtime.program.files import is_of_environment
from zmesh._runtime.share.settings import Share, is_below, is_project
from zmesh.exceptions import ConfigError

BYTES_MAX, FILES_MAX = 16 << 20, 2000  # of the modules that the program has not imported itself
ENTRIES_MAX = 5000  # that are read of one directory
_ZMESH = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))


def imported_files(user_modules: Iterable[ModuleType]) -> dict[str, str]:
    """Return {path: name} of the script and of the program's own modules."""
    named = [("__main__", sys.modules.get("__main__"))]
    named += [(module.__name__, module) for module in user_modules]
    paths = {getattr(module, "__file__", None): name for name, module in named if not is_zmesh_module(name)}
    usable = {path: name for path, name in paths.items() if isinstance(path, str) and os.path.isabs(path)}
    return {os.path.normpath(path): name for path, name in usable.items() if is_user_file(path) and is_text(path)}


def own_import_path() -> list[str]:
    """Return the entries of the import path that belong neither to Python nor to an environment."""
    paths = [path for path in import_path() if not is_of_environment(path) and path != ray_mode.STAND_IN]
    return [*filter(is_text, paths)]


class Selection:
    """The modules on a driver's import path, as they are now. A file's name in the archive is its absolute path.

    Args:
        paths: The result of `own_import_path`.
        imported: The result of `imported_files`.
        excludes: Those of the program's runtime environment.

    Attributes:
        inputs: The paths on which the selection depends.
    """

    def __init__(
        self, share: Share | None, paths: list[str], imported: dict[str, str], excludes: Sequence[str] = ()
    ) -> None:
        self._share, self._imported, self._excludes = share, imported, excludes
        self._files: dict[str, File] = {}
        self._room_bytes = BYTES_MAX
        self._rules: dict[tuple[str, bool], Exclusions] = {}
        self.index = Index({}, {}, "")
        self._packages: set[str] = set()  # the directories between the import path and an imported module
        bases = [base for path, name in imported.items() if (base := self._add_imported(path, name))]
        queue = deque((path, path, self._sends_all_of(path)) for path in paths)
        queue += [(base, base, False) for base in bases]
        while queue:
            directory, base, sends_all = queue.popleft()
            if directory not in self.index.directories:
                queue += [(package, base, True) for package in self._add_directory(directory, base, sends_all)]
        self.files = sorted(self._files.values())
        self.inputs = [*self.index.directories, *self._files]

    def _sends_all_of(self, path: str) -> bool:
        is_shared = self._share is not None and self._share.contains(path)
        return is_shared or (is_project(path) and path != os.path.dirname(_ZMESH))

    def _add_imported(self, path: str, name: str) -> str:
        """Return the directory in which an import finds the module's top-level package, or "" if there is none."""
        if name == "__main__":
            self.index = self.index._replace(script=path)
            self._add_file(path, os.path.dirname(path))
            return ""
        stem = os.path.join(os.path.dirname(path), os.path.basename(path).partition(".")[0]).removesuffix("/__init__")
        if not stem.endswith(end := "/" + name.replace(".", "/")):
            return ""  # it was loaded from a path, and is pickled by value
        base = stem.removesuffix(end) or os.sep
        folders = itertools.accumulate(os.path.relpath(path, base).split(os.sep)[:-1], os.path.join)
        self._packages.update(os.path.join(base, folder) for folder in folders)
        if self._add_file(path, base):
            self.index.imported.setdefault(name.partition(".")[0], (base, []))[1].append(os.path.relpath(path, base))
        return base

    def _add_directory(self, directory: str, base: str, sends_all: bool) -> list[str]:
        """Add the modules of a directory, and return those of its packages whose modules are to be added too."""
        try:
            with os.scandir(directory) as listing:
                entries = sorted(itertools.islice(listing, ENTRIES_MAX), key=lambda entry: entry.name)
        except OSError as error:  # such as a zip file
            if isinstance(error, FileNotFoundError) and self._share is not None and self._share.contains(directory):
                self.index.directories[directory] = {}
            return []
        unsent = self.index.directories[directory] = {}
        packages = []
        for entry in entries:
            name, dot, suffix = entry.name.partition(".")
            if not (name.isidentifier() and is_text(name)) or name == "__pycache__" or entry.path == _ZMESH:
                continue
            if dot and dot + suffix in all_suffixes():
                if not self._add_module(entry.path, base, sends_all):
                    unsent[name] = unsent.get(name) or _unsent(entry.path)
            elif not dot and os.path.isdir(entry):
                init = _unsent(f"{entry.path}/__init__.py")
                is_wanted = sends_all and init is not None and not entry.is_symlink() and self._has_room
                if entry.path in self._packages or (is_wanted and not self._is_ignored(entry.path, base)):
                    packages.append(entry.path)
                unsent[name] = init  # this counts only if its `__init__.py` is not in the archive
        return packages

    @property
    def _has_room(self) -> bool:
        return self._room_bytes > 0 and len(self._files) < FILES_MAX

    def _add_module(self, path: str, base: str, sends_all: bool) -> bool:
        """Add a module's file if all are wanted. Return whether it, or the source of its bytecode, is sent."""
        if path in self._files or (sends_all and self._add_file(path, base)):
            return True
        return path.endswith(".pyc") and path.removesuffix("c") in self._files

    def _add_file(self, path: str, base: str) -> bool:
        is_imported = path in self._imported
        if not path.endswith(".py") or not (is_imported or self._has_room) or self._is_ignored(path, base):
            return False
        with contextlib.suppress(OSError):
            file = archives.file_at(path[1:], path)
            if os.path.isfile(path) and archives.is_readable(file) and (is_imported or file.nbytes <= BYTES_MAX):
                self._files[path] = file
                self._room_bytes -= file.nbytes
        return path in self._files

    def _is_ignored(self, path: str, base: str) -> bool:
        """What git ignores may be secret. Hosts import it from the shared directory, so that it is not stored there."""
        tops = (*self._share.roots, *self._share.aliases) if self._share else ()
        top = next((top for top in tops if is_below(path, top)), "")
        key = top or base, bool(top) or path not in self._imported
        if key not in self._rules:
            self._rules[key] = Exclusions(key[0], (), self._excludes if key[1] else (), gitignore=key[1])
        try:
            return self._rules[key].excludes(os.path.relpath(path, key[0]))
        except OSError, ConfigError:
            return True


def _unsent(path: str) -> Unsent | None:
    with contextlib.suppress(OSError):
        status = os.stat(path)
        return Unsent(path.endswith(".py"), status.st_size, status.st_mtime_ns)
    return None
