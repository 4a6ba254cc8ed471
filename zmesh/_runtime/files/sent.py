"""What a driver has sent of its directories, which it needs to send later revisions and to take files back."""

import contextlib
import functools
import os
import pathlib
import sys
from collections.abc import Callable, Mapping
from time import time_ns
from typing import Any

from zmesh._base import stamps
from zmesh._options import archives
from zmesh._options.environments import Package
from zmesh._options.ignore_files import IGNORE_FILES, RAYIGNORE
from zmesh._runtime.files import layout
from zmesh._runtime.files.edits import Edits
from zmesh._runtime.files.originals import Originals
from zmesh._runtime.host.processes import current_directory
from zmesh._runtime.program import outdated_files, ray_mode
from zmesh._runtime.program.files import is_below

SETTLED_NS = 2_000_000_000  # a second change sooner than this may leave the ctime as it is


class SentDirectories:
    """The directories of one driver. The caller serializes the calls of `options`.

    Attributes:
        packages: The last package of each directory.
    """

    def __init__(self) -> None:
        self.packages: dict[str, Package] = {}
        self.originals = Originals()
        self.edits = Edits(self.originals)
        self._selections: dict[str, archives.Selection] = {}
        self._links: dict[str, dict[str, str]] = {}
        self._revisions: dict[str, int] = {}
        self._stamps: dict[str, stamps.Stamp] = {}
        self._inputs: list[str] = []  # the paths on which the last selection depends
        self._last: tuple[Any, dict[str, Any]] = None, {}  # the state of those, and the options of that selection

    def directories(self) -> set[str]:
        """Return the directories to which the files of tasks may return: those sent, and the working directories."""
        return self._stamps.keys() - {""}

    def options(self, root: str, pack: Callable[[str, list[archives.File]], Package]) -> dict[str, Any]:
        """Return the task options that describe the files of a directory as they are now, after packing them.

        Selecting the files is far slower than checking that nothing has changed since the last time.
        """
        context = root, current_directory(), ray_mode.has_semantics(), _modules_in(root, len(sys.modules))
        last_state, options = self._last
        is_same = last_state is not None and last_state == (context, [*map(_times_ns, self._inputs)])
        if not is_same or any(map(_has_shrunk, self._selections[root].oversized)):
            began_ns = time_ns()
            options = self._select(root, pack)
            self._inputs = _inputs_of(root, self._selections[root])
            times_ns = [*map(_times_ns, self._inputs)]
            latest_ns = max(
                modified_ns if os.path.normpath(path) in self._stamps else changed_ns  # a stamp renews the ctime
                for path, (changed_ns, modified_ns) in zip(self._inputs, times_ns, strict=True)
            )
            # The second test finds an edit during the selection even if a file server's clock is behind.
            is_settled = latest_ns < began_ns - SETTLED_NS and not self.edits.is_outdated(options["program"][0])
            self._last = (context, times_ns) if is_settled else None, options
        return options

    def is_outdated(self, options: Mapping[str, Any]) -> bool:
        """Return whether the files have changed since `options` was returned, even if they have changed back."""
        _, latest = self._last
        return options.get("layout") != latest.get("layout") or self.edits.is_outdated(options["program"][0])

    def _select(self, root: str, pack: Callable[[str, list[archives.File]], Package]) -> dict[str, Any]:
        previous, cwd = self._selections.get(root), current_directory()
        selection = archives.select_beside(
            root, _modules_in(root, len(sys.modules)), as_ray=ray_mode.has_semantics(), previous=previous
        )
        if cwd != root and is_below(cwd, root):  # tasks start there, even if none of its files are sent
            selection.directories = sorted({*selection.directories, os.path.relpath(cwd, root)})
        names = [file.name for file in selection.files]
        fingerprint = tuple(outdated_files.fingerprint(root, names)) if names else None
        # Even an empty package is sent, because the files of tasks come back only from a copy.
        package = pack(root, selection.files)
        self.originals.add(selection.files)
        self.edits.add(package.digest, selection.files, _folders_of(root, selection))
        links, previous_links = links_of(root, selection), self._links.get(root)
        self._links[root] = links
        is_same = previous is not None and (self.packages[root], previous.directories) == (
            package,
            selection.directories,
        )
        if not (is_same and links == previous_links):
            self._revisions[root] = self._revisions.get(root, 0) + 1
        self._selections[root], self.packages[root] = selection, package
        self._stamps |= {path: stamps.stamp(path) for path in {root, cwd} - self._stamps.keys()}
        stamped = {path: self._stamps[path] for path in (root, cwd)}
        sent = layout.Layout(
            self._revisions[root],
            stamped,
            selection.directories,
            selection.omitted,
            selection.incomplete(),
            {file.name: file.changed_ns for file in selection.files},
            links,
        )
        return {"program": (*package, root), "fingerprint": fingerprint, "layout": layout.encode(sent)}


@functools.lru_cache(1)
def _modules_in(root: str, _module_count: int) -> list[str]:
    """Return the files of the imported modules in a directory."""
    prefix = os.path.join(root, "")
    paths = (getattr(module, "__file__", None) for module in sys.modules.copy().values())
    return [path for path in paths if isinstance(path, str) and path.startswith(prefix)]


def links_of(root: str, selection: archives.Selection) -> dict[str, str]:
    """Return the selected links that lead to a file or directory inside `root`, without passing through another."""
    real_root, links = os.path.realpath(root), {}
    folders = (os.path.relpath(path, root) for path in _folders_of(root, selection))
    for name in (*folders, *(file.name for file in selection.files)):
        path = os.path.join(real_root, name)
        with contextlib.suppress(OSError):  # it is not a link
            target, parent, real = os.readlink(path), os.path.realpath(os.path.dirname(path)), os.path.realpath(path)
            is_direct = os.path.normpath(target) == os.path.relpath(real, parent)
            if is_direct and is_below(parent, real_root) and is_below(real, real_root):
                links[os.path.relpath(os.path.join(parent, os.path.basename(name)), real_root)] = target
    return links


def _folders_of(root: str, selection: archives.Selection) -> list[str]:
    """Return the directories in which another file may appear."""
    folders = {*selection.directories, *selection.emptied, *(os.path.dirname(file.name) for file in selection.files)}
    folders |= {str(parent) for folder in folders for parent in pathlib.PurePath(folder).parents}
    return [os.path.join(root, folder) for folder in sorted({os.curdir, *folders})]


def _inputs_of(root: str, selection: archives.Selection) -> list[str]:
    """Return the selected and the unreadable files, their directories, and the ignore files in those."""
    paths = _folders_of(root, selection)
    rules = (os.path.join(path, name) for path in paths for name in (*IGNORE_FILES, RAYIGNORE))
    return [*paths, *filter(os.path.exists, rules), *(file.path for file in selection.files), *selection.unreadable]


def _has_shrunk(file: archives.File) -> bool:
    try:
        return os.stat(file.path).st_size < file.nbytes
    except OSError:
        return True


def _times_ns(path: str) -> tuple[int, int]:
    """Return the ctime and the mtime."""
    try:
        status = os.stat(path)
    except OSError:
        return 0, 0
    return status.st_ctime_ns, status.st_mtime_ns
