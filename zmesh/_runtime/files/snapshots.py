"""Read-only snapshots of the shared directories, for hosts that cannot mount them and for detached actors.

A snapshot holds each file under its absolute path. What it omits is a placeholder, so that listings are complete
and a use can be told from that of a file which does not exist.
"""

import contextlib
import io
import itertools
import json
import os
import stat
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from zmesh._options import archives
from zmesh._options.archives import File
from zmesh._options.ignore_files import Exclusions
from zmesh._runtime.files.cache import unzip
from zmesh._runtime.share.fence import ancestors
from zmesh._runtime.share.settings import FILE_PLACEHOLDER_MODE, Share, is_below, rules_of
from zmesh.exceptions import ConfigError

BYTES_MAX, FILES_MAX = 16 << 20, 1000
ENTRIES_MAX = 4000  # a directory with more is omitted
LAYOUT = ".zmesh-layout"  # the name of its entry in the archive
TOO_LARGE = f"it holds at most {BYTES_MAX >> 20} MiB in {FILES_MAX:,} files"
IGNORED = "it holds no hidden or ignored files. The line `!NAME` in your ignore file adds one"
UNREADABLE = "the program cannot read that"
UNSHARED = "that is outside the shared directories"
_IGNORED = (".*", "venv/", "env/", "node_modules/")

# Of a file, its `_stamp`. Of a directory, a digest of its names, or "" if it was not listed.
State = list[int] | str | None
Use = tuple[str, str, State]  # a path that a task has used, and its real path and state in the snapshot


class Layout(NamedTuple):
    """What a snapshot has besides the contents of files. The keys are absolute paths."""

    directories: list[str]
    links: dict[str, str]  # with their real paths
    omitted: dict[str, tuple[bool, str]]  # whether each is a directory, and the reason
    stamps: dict[str, list[int]]  # the `_stamp` of each file

    def why_omitted(self, path: str) -> str:
        """Return the reason if a path is a placeholder, or is in one."""
        return next((self.omitted[above][1] for above in ancestors(path) if above in self.omitted), "")


class _Part:
    """A file or a whole directory at the top of a shared one. A task gets all of it, or none."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.files: list[File] = []
        self.layout = Layout([], {}, {}, {})
        self.nbytes = 0

    @property
    def share_of_limits(self) -> float:
        count = len(self.files) + len(self.layout.directories) / 4
        return max(self.nbytes / BYTES_MAX, count / FILES_MAX)


class Snapshotter:
    """Takes the snapshots of one program, on its machine."""

    def __init__(self, share: Share) -> None:
        self._share = share
        self._hidden = {root: rules_of(root, share.named) for root in share.roots}

    def select(self, cwd: str, roots: Sequence[str]) -> tuple[list[File], Layout]:
        """Select as many whole parts of these shared directories as fit, the smallest first."""
        files: list[File] = []
        links = {alias: real for alias, real in self._share.aliases.items() if self._root_of(real) in roots}
        layout = Layout([], links, {}, {})
        if cwd and not self._share.contains(cwd):
            self._add_unshared(cwd, layout)
        elif self._root_of(real := os.path.realpath(cwd)) in roots:
            layout.directories.append(real)  # even if it is in an omitted one
        room_bytes = BYTES_MAX
        for root in roots:
            for part in sorted(self._parts_of(root, layout), key=lambda part: (part.share_of_limits, part.path)):
                if part.share_of_limits > 1 or part.nbytes > room_bytes or len(files) + len(part.files) > FILES_MAX:
                    layout.omitted[part.path] = os.path.isdir(part.path), TOO_LARGE
                    continue
                files += part.files
                room_bytes -= part.nbytes
                layout.directories.extend(part.layout.directories)
                layout.links.update(part.layout.links)
                layout.omitted.update(part.layout.omitted)
                layout.stamps.update(part.layout.stamps)
        return sorted(files), layout

    def _add_unshared(self, directory: str, layout: Layout) -> None:
        """Give tasks a working directory in which they can use nothing."""
        try:
            paths = self._entries(directory)
        except OSError:
            paths = None
        if paths is None:
            layout.omitted[directory] = True, UNSHARED
            return
        layout.directories.append(directory)
        for path in paths:
            if not any(is_below(top, path) for top in (*self._share.roots, *self._share.aliases)):
                layout.omitted[path] = os.path.isdir(path), UNSHARED

    def _parts_of(self, root: str, layout: Layout) -> Iterator[_Part]:
        try:
            paths = self._entries(root)
        except OSError, ConfigError:
            layout.omitted[root] = True, UNREADABLE
            return
        if paths is None:
            layout.omitted[root] = True, TOO_LARGE
            return
        layout.directories.append(root)
        ignored = Exclusions(root, _IGNORED)
        for top in paths:
            part, pending = _Part(top), [top]
            while pending and part.share_of_limits <= 1:
                path = pending.pop()
                try:
                    pending += self._add(path, part, ignored, root)
                except OSError, ConfigError:
                    part.layout.omitted[path] = os.path.isdir(path), UNREADABLE
            yield part

    def _add(self, path: str, part: _Part, ignored: Exclusions, root: str) -> list[str]:
        """Add one entry to a part, and return the entries in it."""
        status, is_directory = os.lstat(path), os.path.isdir(path)
        if ignored.matches(os.path.relpath(path, root), is_directory=is_directory) or path in self._share.installed:
            part.layout.omitted[path] = is_directory, IGNORED
        elif stat.S_ISLNK(status.st_mode) and self._root_of(real := os.path.realpath(path)):
            part.layout.links[path] = real
        elif stat.S_ISLNK(status.st_mode):
            part.layout.omitted[path] = is_directory, UNSHARED
        elif is_directory and (entries := self._entries(path)) is not None:
            part.layout.directories.append(path)
            return entries
        elif is_directory:
            part.layout.omitted[path] = True, TOO_LARGE
        elif stat.S_ISREG(status.st_mode) and archives.is_readable(file := archives.file_at(path[1:], path, status)):
            part.files.append(file)
            part.nbytes += file.nbytes
            part.layout.stamps[path] = _stamp(status)
        else:
            part.layout.omitted[path] = False, UNREADABLE
        return []

    def _entries(self, directory: str) -> list[str] | None:
        """Return the paths in a directory that hosts may know of, or None if there are too many."""
        with os.scandir(directory) as listing:
            paths = sorted(entry.path for entry in itertools.islice(listing, ENTRIES_MAX + 1))
        return None if len(paths) > ENTRIES_MAX else [path for path in paths if not self._is_hidden(path)]

    def _root_of(self, path: str) -> str:
        return next((root for root in self._share.roots if is_below(path, root)), "")

    def _is_hidden(self, path: str) -> bool:
        root = self._root_of(path)
        if "__pycache__" in path.split(os.sep):
            return True
        return bool(root) and path != root and self._hidden[root].matches(path[1:], is_directory=os.path.isdir(path))

    def differing(self, uses: Iterable[Use]) -> list[str]:
        """Return those paths that lead elsewhere, or have another state here, than in a snapshot."""
        changed = []
        for path, real, state in uses:
            is_redirected = path != real and os.path.realpath(path) != real
            if is_redirected or self._state_of(real, is_listed=bool(state)) != state:
                changed.append(path)
        return changed

    def _state_of(self, path: str, *, is_listed: bool) -> State:
        if any(map(self._is_hidden, itertools.accumulate(path.split(os.sep)[1:], os.path.join, initial=os.sep))):
            return None
        with contextlib.suppress(OSError):
            if not stat.S_ISDIR((status := os.stat(path)).st_mode):
                return _stamp(status)
            if not is_listed:
                return ""
            paths = self._entries(path)
            return _digest_of_names(["/"] if paths is None else map(os.path.basename, paths))
        return None


def state_of(top: str, layout: Layout, path: str, *, is_listed: bool) -> State:
    """Return the state that a real path has in an unpacked snapshot, or None if it does not exist."""
    if not os.path.isdir(top + path):
        return layout.stamps.get(path)
    return _digest_of_names(set(os.listdir(top + path)) - {"__pycache__"}) if is_listed else ""


def _stamp(status: os.stat_result) -> list[int]:
    """A file that has been copied or moved into place may have the size and modification time of the last one."""
    return [status.st_size, status.st_mtime_ns, status.st_ctime_ns]


def _digest_of_names(names: Iterable[str]) -> str:
    return archives.digest_of(os.fsencode("\0".join(sorted(names))))


def pack(files: list[File], layout: Layout) -> bytes:
    """Return the archive of a snapshot."""
    import zipfile

    buffer = io.BytesIO(archives.pack(files)[1])
    with zipfile.ZipFile(buffer, "a") as archive:
        info = zipfile.ZipInfo(LAYOUT)
        info.external_attr = 0o444 << 16
        archive.writestr(info, json.dumps(layout))
    return buffer.getvalue()


def unpack(data: bytes, top: str, *, is_guarded: bool = False) -> None:
    """Create a snapshot in a new directory.

    Args:
        is_guarded: Whether the guard refuses to open placeholders. They can then be files, as `find -type f` expects.
    """
    unzip(data, top)
    layout = read_layout(top)
    for path in (*layout.directories, *map(os.path.dirname, (*layout.links, *layout.omitted))):
        os.makedirs(top + path, exist_ok=True)
    for path, (_, modified_ns, _) in layout.stamps.items():
        with contextlib.suppress(FileNotFoundError):  # it was deleted while it was packed
            os.utime(top + path, ns=(modified_ns, modified_ns))
    for path, real in layout.links.items():
        os.symlink(os.path.relpath(real, os.path.dirname(path)), top + path)
    for path, (is_directory, _) in layout.omitted.items():
        if is_directory:
            os.makedirs(top + path, exist_ok=True)
        elif is_guarded:
            os.close(os.open(top + path, os.O_WRONLY | os.O_CREAT))
            os.chmod(top + path, FILE_PLACEHOLDER_MODE)
        else:
            os.symlink(os.path.basename(path), top + path)  # a loop, since root could read an empty file of any mode
    for folder, _, _ in os.walk(top, topdown=False):
        os.chmod(folder, 0o100 if folder.removeprefix(top) in layout.omitted else 0o500)


def read_layout(top: str) -> Layout:
    """Return the layout of an unpacked snapshot."""
    with open(os.path.join(top, LAYOUT), encoding="ascii") as file:
        return Layout(*json.load(file))
