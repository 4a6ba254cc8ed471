"""What a driver has sent of its directories, which it needs to send later revisions and to take files back."""

import contextlib
import os
import pathlib
import stat
import sys
from collections.abc import Callable, Iterator, Mapping
from time import time_ns
from typing import Any

from zmesh._base import record_locks, stamps
from zmesh._options import archives
from zmesh._options.environments import Package
from zmesh._options.ignore_files import IGNORE_FILES, RAYIGNORE
from zmesh._options.limits import is_text
from zmesh._runtime.files import layout, related
from zmesh._runtime.files.returning import outputs
from zmesh._runtime.files.sending import outdated_files
from zmesh._runtime.files.sending import selection as selections
from zmesh._runtime.files.sending.edits import Edits
from zmesh._runtime.files.sending.originals import Originals
from zmesh._runtime.files.watching import program_accesses
from zmesh._runtime.host.processes import current_directory
from zmesh._runtime.program import ray_mode
from zmesh._runtime.program.files import is_below
from zmesh._runtime.share.settings import Share

SETTLED_NS = 2_000_000_000  # a second change sooner than this may leave the ctime as it is


class SentDirectories:
    """The directories of one driver. The caller serializes the calls of `options`.

    Attributes:
        packages: The last package of each directory.
    """

    def __init__(self, share: Share | None = None) -> None:
        self._share = share
        self.packages: dict[str, Package] = {}
        self.originals = Originals()
        self.accesses = program_accesses.of_process
        self.edits = Edits(self.originals)
        self._selections: dict[str, selections.Selection] = {}
        self._links: dict[str, dict[str, str]] = {}
        self._revisions: dict[str, int] = {}
        self._stamps: dict[str, stamps.Stamp] = {}
        self._inputs: list[str] = []  # the paths on which the last selection depends
        self._last: tuple[Any, dict[str, Any]] = None, {}  # the state of those before it was made, and its options

    def directories(self) -> set[str]:
        """Return the directories to which the files of tasks may return: those sent, and the working directories."""
        return self._stamps.keys() - {""}

    def options(self, root: str, pack: Callable[[str, list[archives.File]], Package]) -> dict[str, Any]:
        """Return the task options that describe the files of a directory as they are now, after packing them.

        Selecting the files is far slower than checking that nothing has changed since the last time.
        """
        changed_ns = [_changed_ns(path) for path in self._inputs]
        state = root, current_directory(), len(sys.modules), ray_mode.has_semantics(), changed_ns
        last_state, options = self._last
        if state != last_state or _may_grow(self._selections[root]):
            is_settled = max(changed_ns, default=0) < time_ns() - SETTLED_NS
            options = self._select(root, pack)
            before, self._inputs = self._inputs, _inputs_of(root, self._selections[root])
            self._last = state if is_settled and before == self._inputs else None, options
        return options

    def is_outdated(self, options: Mapping[str, Any]) -> bool:
        """Return whether the files have changed since `options` was returned, even if they have changed back."""
        _, latest = self._last
        if options.get("layout") != latest.get("layout"):
            return True
        digest, *_, root = options["program"]
        return self.edits.is_outdated(digest) or _may_grow(self._selections[root])

    def _select(self, root: str, pack: Callable[[str, list[archives.File]], Package]) -> dict[str, Any]:
        modules = (getattr(module, "__file__", None) for module in sys.modules.copy().values())
        previous, cwd = self._selections.get(root), current_directory()
        shared = self._share.entries_in(root) if self._share else {}
        selection, earlier = selections.Selection(), outputs.load(root)
        if not (self._share and self._share.contains(root)):
            selection = selections.select_beside(
                root, filter(None, modules), as_ray=ray_mode.has_semantics(), previous=previous, shared=[*shared]
            )
            add_outputs(root, earlier, selection)
        if cwd != root and is_below(cwd, root):  # tasks start there, even if none of its files are sent
            selection.directories = sorted({*selection.directories, os.path.relpath(cwd, root)})
        selection.discard([*shared])
        names = [file.name for file in selection.files]
        with self.originals.reading(_likely_outputs(selection.files, earlier)):
            fingerprint = tuple(outdated_files.fingerprint(root, names)) if names else None
            # Even an empty package is sent, because the files of tasks come back only from a copy.
            package = pack(root, selection.files)
            self.originals.add(selection.files, _folders_of(root, selection))
        self.edits.add(package.digest, selection.files, _folders_of(root, selection))
        links, previous_links = links_of(root, selection) | shared, self._links.get(root)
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


def _likely_outputs(files: list[archives.File], earlier: Mapping[str, outputs.Output]) -> Iterator[archives.File]:
    """Yield the untouched outputs of earlier runs, and the files that the program has open, such as databases."""
    held = record_locks.open_files()
    for file in files:
        with contextlib.suppress(OSError):
            is_output = file.name in earlier and earlier[file.name].mtime_ns == file.changed_ns
            if is_output or ((status := os.stat(file.path)).st_dev, status.st_ino) in held:
                yield file


def add_outputs(root: str, earlier: Mapping[str, outputs.Output], selection: selections.Selection) -> None:
    """Also select the untouched files that earlier runs have returned, so that tasks can add to them.

    The smallest groups of related files are selected first, for as long as they fit.
    """
    selected = {file.name for file in selection.files}
    names = [name for name, output in earlier.items() if output.origin == name and name not in selected]
    sized = [(sum(earlier[name].size for name in group), group) for group in related.groups(dict.fromkeys(names))]
    room_bytes = selections.BESIDE_BYTES_MAX - sum(file.nbytes for file in selection.files)
    for nbytes, group in sorted(sized):
        if nbytes > room_bytes or len(selection.files) + len(group) > selections.BESIDE_FILES_MAX:
            break
        files = [_output_file(root, name, earlier[name]) for name in group if os.path.lexists(os.path.join(root, name))]
        if all(files):
            selection.files += filter(None, files)
            room_bytes -= nbytes if files else 0
    selection.files.sort()


def _output_file(root: str, name: str, output: outputs.Output) -> archives.File | None:
    path = os.path.join(root, name)
    with contextlib.suppress(OSError):
        is_regular = stat.S_ISREG(mode := os.lstat(path).st_mode)
        if is_regular and outputs.is_untouched(path, output) and is_text(name) and os.access(path, os.R_OK):
            return archives.File(name, path, output.size, output.mtime_ns, mode)
    return None


def links_of(root: str, selection: selections.Selection) -> dict[str, str]:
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


def _folders_of(root: str, selection: selections.Selection) -> list[str]:
    """Return the directories in which another file may appear."""
    folders = {*selection.directories, *selection.emptied, *(os.path.dirname(file.name) for file in selection.files)}
    folders |= {str(parent) for folder in folders for parent in pathlib.PurePath(folder).parents}
    return [os.path.join(root, folder) for folder in sorted({os.curdir, *folders})]


def _inputs_of(root: str, selection: selections.Selection) -> list[str]:
    """Return the selected files, their directories, and the ignore files in those."""
    paths = _folders_of(root, selection)
    rules = (os.path.join(path, name) for path in paths for name in (*IGNORE_FILES, RAYIGNORE))
    return [*paths, *filter(os.path.exists, rules), *(file.path for file in selection.files)]


def _may_grow(selection: selections.Selection) -> bool:
    """Return whether a file that was left out has become readable or smaller, or is gone."""
    try:
        has_shrunk = any(os.stat(file.path).st_size < file.nbytes for file in selection.oversized)
    except OSError:
        return True
    return has_shrunk or any(os.access(path, os.R_OK) for path in selection.unreadable)


def _changed_ns(path: str) -> int:
    try:
        return os.stat(path).st_ctime_ns
    except OSError:
        return 0
