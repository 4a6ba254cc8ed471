"""What a driver has sent of its directories, which it needs to send later revisions and to take files back."""

import os
import sys
from collections.abc import Callable
from typing import Any

from zmesh._base import stamps
from zmesh._options import archives
from zmesh._options.environments import Package
from zmesh._runtime.files import layout
from zmesh._runtime.files.edits import Edits
from zmesh._runtime.files.originals import Originals
from zmesh._runtime.host.processes import current_directory
from zmesh._runtime.program import outdated_files, ray_mode
from zmesh._runtime.program.files import is_below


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
        self._revisions: dict[str, int] = {}
        self._stamps: dict[str, stamps.Stamp] = {}

    def directories(self) -> set[str]:
        """Return the directories to which the files of tasks may return: those sent, and the working directories."""
        return self._stamps.keys() - {""}

    def options(self, root: str, pack: Callable[[str, list[archives.File]], Package]) -> dict[str, Any]:
        """Select and pack the files of a directory as they are now, and return the task options that describe them."""
        modules = (getattr(module, "__file__", None) for module in sys.modules.copy().values())
        previous, cwd = self._selections.get(root), current_directory()
        selection = archives.select_beside(
            root, filter(None, modules), as_ray=ray_mode.has_semantics(), previous=previous
        )
        if cwd != root and is_below(cwd, root):  # tasks start there, even if none of its files are sent
            selection.directories = sorted({*selection.directories, os.path.relpath(cwd, root)})
        names = [file.name for file in selection.files]
        fingerprint = tuple(outdated_files.fingerprint(root, names)) if names else None
        # Even an empty package is sent, because the files of tasks come back only from a copy.
        package = pack(root, selection.files)
        self.originals.add(selection.files)
        self.edits.add(package.digest, selection.files)
        if previous is None or (self.packages[root], previous.directories) != (package, selection.directories):
            self._revisions[root] = self._revisions.get(root, 0) + 1
        self._selections[root], self.packages[root] = selection, package
        self._stamps |= {path: stamps.stamp(path) for path in {root, cwd} - self._stamps.keys()}
        stamped = {path: self._stamps[path] for path in (root, cwd)}
        sent = layout.Layout(
            self._revisions[root], stamped, selection.directories, selection.omitted, selection.incomplete()
        )
        return {"program": (*package, root), "fingerprint": fingerprint, "layout": layout.encode(sent)}
