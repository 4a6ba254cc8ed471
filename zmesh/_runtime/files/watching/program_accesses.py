"""Remembers when a driver has read, written, listed and deleted files of its directory while hosts had copies of it.

A program that reads a file before it has come back computes with the old version, or with none, and must be told. One
that deletes a path means to delete what tasks have written there until then.
"""

import glob
import os
import sys
from collections.abc import Callable
from time import time_ns
from types import FrameType
from typing import Any, NamedTuple

from zmesh._base.observed_calls import observe
from zmesh._base.user_modules import package_of
from zmesh._runtime.files.sending.originals import with_ancestors
from zmesh._runtime.files.watching import callers, listings
from zmesh._runtime.files.watching.commands import Command
from zmesh._runtime.files.watching.lookups import Lookups, is_named

PATHS_MAX = 100_000  # how many paths are remembered of each kind
PATTERNS_MAX = 32  # of each directory


class Moment(NamedTuple):
    """A point in a program's run."""

    time_ns: int
    calls: str  # differs after each submission


_Moments = dict[str, tuple[int, str]]  # the fields of a Moment, by path; creating the class's instances is slow


class ProgramAccesses(Lookups):
    """The last access of each kind to each path. Thread-safe.

    Attributes:
        roots: The directories that are watched, each with a final separator.
        on_miss: Called after a path was not found or a directory was listed, with a test for the paths sought.
    """

    def __init__(self) -> None:
        super().__init__()
        self.reset()

    def reset(self) -> None:
        """Stop watching, and forget all."""
        self.roots: tuple[str, ...] = ()
        self.seen.epoch = str
        self.on_miss: Callable[[Callable[[str], bool]], None] = lambda is_wanted: None
        self._read: _Moments = {}
        self._written: _Moments = {}
        self._deleted: _Moments = {}
        self._deleted_patterns: dict[str, Moment] = {}  # relative to "/"
        self._listings: dict[str, dict[tuple[str, bool], Moment]] = {}  # {directory: {(pattern, has_hidden): when}}

    def watch(self, root: str) -> None:
        """Start watching a directory."""
        self.roots = tuple({*self.roots, os.path.join(root, "")})
        self.forget()
        self.install()

    def root_of(self, path: str) -> str:
        """Return the watched directory that contains a path, or ""."""
        return next(filter(f"{path}{os.sep}".startswith, self.roots), "")

    def calls(self) -> str:
        """Return a value that changes with each submission. The driver sets `seen.epoch` for this."""
        return self.seen.epoch()

    def now(self) -> Moment:
        """Return the present."""
        return Moment(time_ns(), self.calls())

    def _wrap(self) -> None:
        """Also wrap the functions that delete and rename."""
        super()._wrap()
        for name in ("remove", "unlink"):
            observe(os, name, self._deleting)
        for name in ("rename", "replace"):
            observe(os, name, self._renaming)
        # Wrapping `rmtree` itself would miss `from shutil import rmtree`. It ends in one of these.
        observe(os, "rmdir", self._deleting_tree)
        observe(os, "lstat", None, on_missing=self._deleting_tree)
        for name in sys.modules.keys() & ("sqlite3", "sqlite3.dbapi2"):
            observe(sys.modules[name], "connect", lambda frame, database, *_, **__: self.opened(frame, database, "r+"))

    def has_written(self, path: str) -> bool:
        """Return whether the program has opened a file for writing, or passed it to a command."""
        return path in self._written

    def reads(self) -> list[tuple[str, int]]:
        """Return the paths that the program has read or looked for, each with the last time."""
        return [(path, read_ns) for path, (read_ns, _) in self._read.copy().items()]

    def last_use(self, path: str, listed: listings.OtherReads | None = None) -> Moment | None:
        """Return when the program last read or looked for a file.

        Args:
            listed: Given if the file's change shows in listings, as it was created or deleted.
        """
        moments = [self._read.get(path)]
        for directory in with_ancestors(os.path.dirname(path)) if listed else ():
            if directory in self._read and not os.path.lexists(directory):
                moments.append(self._read[directory])
            for (pattern, has_hidden), moment in self._listings.get(directory, {}).copy().items():
                is_for_others = listed and listed.explain(directory, pattern, moment.time_ns, path)
                if not is_for_others and listings.would_show(directory, pattern, has_hidden, path):
                    moments.append(moment)
        return max(map(Moment._make, filter(None, moments)), default=None)

    def last_deletion(self, path: str) -> Moment | None:
        """Return when the program last deleted a path or a directory above it, or tried to."""
        paths = list(with_ancestors(path))
        moments = [*map(self._deleted.get, paths)]
        for pattern, moment in self._deleted_patterns.copy().items():
            if any(listings.would_show("", pattern, False, part) for part in paths):
                moments.append(moment)
        return max(map(Moment._make, filter(None, moments)), default=None)

    def opened(self, frame: FrameType, file: Any, mode: str = "r") -> None:
        """Record a read or a write."""
        if self.roots:
            if "r" in mode:
                self._note(self._read, frame, file)
            if mode.strip("rbt"):
                self._note(self._written, frame, file)

    def was_read(self, frame: FrameType, file: Any, epoch: str) -> None:
        """Like `opened`, with fewer calls."""
        path, root = self.locate(file)
        if root and (frame.f_code is callers.last_user_code or callers.library_frames(frame) is not None):
            if len(self._read) >= PATHS_MAX:
                self._read.clear()
            self._read[path] = time_ns(), epoch

    def not_found(self, frame: FrameType, file: Any) -> None:
        """Record an attempt to read."""
        if self.roots and (path := self._note(self._read, frame, file)):
            self.on_miss(path.__eq__)

    def matched(self, frame: FrameType, given: Any, pattern: Any, *, has_hidden: bool = True) -> None:
        """Record a listing."""
        directory = os.path.abspath(os.fsdecode(given))
        if (
            f"{directory}{os.sep}".startswith(self.roots)
            and len(self._listings) < PATHS_MAX
            and is_named(frame, directory)
        ):
            patterns, key = self._listings.setdefault(directory, {}), (os.fsdecode(pattern), has_hidden)
            if len(patterns) >= PATTERNS_MAX and key not in patterns:
                del patterns[min(patterns, key=patterns.__getitem__)]
            previous, patterns[key] = patterns.get(key), self.now()
            # What a listing without a pattern was made for shows later, unless the program is polling.
            if key[0] != "*" or (previous and previous.calls == self.calls()):
                self.on_miss(lambda path: listings.would_show(directory, *key, path))

    def ran(self, frame: FrameType, command: Command) -> None:
        """Record the paths and patterns of a command line."""
        removed = list(command.removed())
        for word in removed:
            self._deleting(frame, word)
            if glob.escape(word) != word and len(self._deleted_patterns) < PATHS_MAX:
                self._deleted_patterns[os.path.normpath(os.path.join(glob.escape(os.getcwd()), word))[1:]] = self.now()
        for word in set(command.paths()).difference(removed):
            self.opened(frame, word, "r+")
            self.globbed(frame, word)

    def _renaming(self, frame: FrameType, src: Any, dst: Any) -> None:
        self.opened(frame, src)
        self.opened(frame, dst, "w")

    def _deleting(self, frame: FrameType, path: Any, *, dir_fd: int | None = None) -> None:
        if self.roots and dir_fd is None:
            self._note(self._deleted, frame, path)

    def _deleting_tree(self, frame: FrameType, path: Any, *, dir_fd: int | None = None) -> None:
        if package_of(frame) == "shutil":
            self._deleting(frame, path, dir_fd=dir_fd)

    def _note(self, moments: _Moments, frame: FrameType, given: Any) -> str:
        """Record an access and return its path, or return "" if it is not the user's or is outside the roots."""
        path, root = self.locate(given)
        if root and callers.library_frames(frame) is not None:
            if len(moments) >= PATHS_MAX:  # the latest accesses matter most
                moments.clear()
            moments[path] = time_ns(), self.seen.epoch()
            return path
        return ""


of_process = ProgramAccesses()
