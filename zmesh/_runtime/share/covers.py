"""Adds mounts to a job's namespace while it is in use, above all over the names of the user's temporary files."""

import contextlib
import os
from collections.abc import Callable, Mapping
from typing import Any

from zmesh._runtime.share import namespace
from zmesh._runtime.share.mount.calls import Future
from zmesh._runtime.share.zones import Zone, Zones


class Covers:
    """The later mounts of one namespace.

    Args:
        readers: The event loop's callbacks, by descriptor.

    Attributes:
        namespaces: The paths of those to mount in.
        kinds: Whether each covered path is a directory.
    """

    def __init__(
        self, zones: Zones, place: str, readers: dict[int, Callable[[], None]], cleanup: contextlib.ExitStack
    ) -> None:
        self.namespaces: list[str] = []
        self.kinds: dict[str, bool] = {}
        self._zones = zones
        self._place = place
        self._readers = readers
        self._version = 0
        self._displaced: set[str] = set()
        self._placeholders: dict[str, contextlib.ExitStack] = {}
        self._mounting: dict[int, Future] = {}  # by the ID of the process
        cleanup.callback(self._release_all_but, {})

    async def update(self, version: int, files: Mapping[str, Any]) -> None:
        """Follow a TemporaryFiles message, unless a later one has arrived."""
        if version > self._version and self.namespaces:
            self._version = version
            self._release_all_but(files)
            added = [path for path in files if path not in self.kinds and self._hold(path, *files[path])]
            added += [spelling for path in files for spelling in self._displaced_by(path)]
            if added:
                self.mount({path: self._place + path for path in added})
        await self.mounted()

    async def mounted(self, thread: int = 0) -> bool:
        """Wait for the mounts that have been started. Return False at once to a thread that is making one."""
        if thread in self._mounting:
            return False
        for done in [*self._mounting.values()]:
            await done
        return True

    def _release_all_but(self, files: Mapping[str, Any]) -> None:
        """Deleting a placeholder also ends the mount on it."""
        for path, is_directory in [*self.kinds.items()]:
            if path not in files or files[path][0] != is_directory:
                del self.kinds[path]
                self._placeholders.pop(path).close()

    def _displaced_by(self, path: str) -> list[str]:
        """Return the directories that only this host had, until the program's machine got one of this name."""
        spellings = [one for one in self._zones.spellings(path) if self._zones.find(one)[0] is Zone.FENCED]
        covered = self._displaced | self._zones.zones.keys()  # a second cover would hide the mounts below the first
        found = [one for one in spellings if one not in covered and os.path.isdir(one)]
        self._displaced.update(found)
        return found

    def _hold(self, path: str, is_directory: bool, is_new: bool) -> bool:
        if os.path.dirname(path) not in self._zones.fence.temporary or not self._zones.takes(path, is_new=is_new):
            return False
        if not namespace.hold_placeholder(path, cleanup := contextlib.ExitStack(), is_directory=is_directory):
            return False
        self.kinds[path], self._placeholders[path] = is_directory, cleanup
        return True

    def mount(self, sources: Mapping[str, str]) -> None:
        """Start to mount a source at each of these paths."""
        pid, ended = namespace.add_mounts(self.namespaces, sources)

        def finish() -> None:
            del self._readers[ended]
            os.close(ended)
            os.waitpid(pid, 0)
            self._mounting.pop(pid).resolve()

        self._readers[ended], self._mounting[pid] = finish, Future()
