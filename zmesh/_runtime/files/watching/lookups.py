"""Sees which paths the user's code opens, looks for, lists and passes to commands, by wrapping the standard library."""

import abc
import functools
import genericpath
import glob
import os
import pathlib
import re
import subprocess
import sys
from collections.abc import Callable
from types import FrameType, ModuleType
from typing import Any

from zmesh._base.observed_calls import SEEN_MAX, Seen, notify, observe, observe_open
from zmesh._base.user_modules import package_of
from zmesh._runtime.files.watching import callers
from zmesh._runtime.files.watching.commands import Command
from zmesh._runtime.program import wrapped_functions

_RESOLVE, _PATHLIB = pathlib.Path.resolve.__code__, pathlib.Path.resolve.__globals__
_GETSIZE, _TESTS = os.path.getsize.__code__, ("exists", "isfile", "isdir")
_DIRECTORIES = frozenset(("", ".", ".."))  # the last parts of a path that are not its name


class Lookups(abc.ABC):
    """The wrappers that drivers and workers have in common. Each method is given the frame that made the call.

    Attributes:
        seen: The (path, mode) pairs that were opened, and the paths that were missing. A repeated access is skipped.
    """

    def __init__(self) -> None:
        self.seen = Seen()
        self._is_installed = False
        self._folders: dict[str, tuple[str, str]] = {}  # {as given: (its absolute path and a separator, its root)}

    def install(self) -> None:
        """Wrap the functions, for the life of this process."""
        if not self._is_installed:
            self._is_installed = True
            self._wrap()

    def forget(self) -> None:
        """Handle the next access to each path again."""
        self.seen.epochs.clear()
        self._folders = {}

    def locate(self, file: Any) -> tuple[str, str]:
        """Return the absolute path of a file, and its `root_of`. Both are cached by directory until `forget`."""
        folder, separator, name = (file if type(file) is str else os.fsdecode(file)).rpartition("/")
        if name in _DIRECTORIES:
            return (path := os.path.abspath(folder + separator + name)), self.root_of(path)
        if (known := self._folders.get(folder or separator)) is None:
            if len(self._folders) >= SEEN_MAX:
                self._folders = {}
            path = os.path.abspath(folder := folder or separator)
            known = self._folders[folder] = os.path.join(path, ""), self.root_of(path)
        return known[0] + name, known[1]

    @abc.abstractmethod
    def root_of(self, path: str) -> str:
        """Return the watched directory that contains an absolute path, or ""."""

    def _wrap(self) -> None:
        wrapped_functions.after_chdir.append(self.forget)
        observe_open(self.opened, self._failed, self.was_read, self.seen)
        # `os.path.exists` and its relatives get an `os` of their own. Wrapping `os.stat` would slow all its callers,
        # and wrapping these functions would miss `from os.path import exists`, and change the memo keys that hold them.
        vars(genericpath)["os"] = own = ModuleType("os")
        vars(own).update(stat=self._observed_stat(), __getattr__=functools.partial(getattr, os))
        observe(pathlib.Path, "stat", self._measuring, on_missing=self._failed)
        for name in ("listdir", "scandir"):
            observe(os, name, self._listed)
        observe(glob, "iglob", self.globbed)
        observe(pathlib.Path, "glob", lambda frame, path, pattern, **_: self.matched(frame, path, pattern))
        observe(pathlib.Path, "rglob", lambda frame, path, pattern, **_: self.matched(frame, path, f"**/{pattern}"))
        observe(os, "system", self._started)
        observe(subprocess.Popen, "__init__", lambda frame, _, *args, **kwargs: self._started(frame, *args, **kwargs))

    @abc.abstractmethod
    def opened(self, frame: FrameType, file: Any, mode: str = "r") -> None:
        """Called before a path is opened, or its size is asked for."""

    @abc.abstractmethod
    def was_read(self, frame: FrameType, file: Any, epoch: str) -> None:
        """Called instead of `opened` after `open` has found a file for reading, which is the commonest access."""

    @abc.abstractmethod
    def not_found(self, frame: FrameType, file: Any) -> None:
        """Called after a path was not found for reading, or by a test such as `os.path.exists`."""

    @abc.abstractmethod
    def matched(self, frame: FrameType, given: Any, pattern: Any, *, has_hidden: bool = True) -> None:
        """Called before a directory is searched for a pattern."""

    @abc.abstractmethod
    def ran(self, frame: FrameType, command: Command) -> None:
        """Called before a command of the user's starts."""

    def globbed(self, frame: FrameType, pathname: Any, **options: Any) -> None:
        """Split the argument of `glob` for `matched`."""
        parts = os.fsdecode(pathname).split(os.sep)
        fixed = next((index for index, part in enumerate(parts) if glob.escape(part) != part), len(parts))
        if fixed < len(parts) and options.get("dir_fd") is None:
            directory = os.path.join(os.fsdecode(options.get("root_dir") or ""), os.sep.join([*parts[:fixed], ""]))
            pattern = os.sep.join(parts[fixed:])
            pattern = pattern if options.get("recursive") else pattern.replace("**", "*")
            self.matched(frame, directory or os.curdir, pattern, has_hidden=options.get("include_hidden", False))

    def _opening(self, frame: FrameType, file: Any, mode: str = "r") -> None:
        if type(file) is not int and self.seen.add((os.fspath(file), mode)):
            self.opened(frame, file, mode)

    def _failed(self, frame: FrameType, file: Any, mode: str = "r", **_: Any) -> None:
        # `resolve` only checks for a cycle of links.
        if "r" in mode and frame.f_code is not _RESOLVE and self.seen.add(os.fspath(file)):
            self.not_found(frame, file)

    def _observed_stat(self) -> Callable[[Any], os.stat_result]:
        seen, epochs, getframe = self.seen, self.seen.epochs, sys._getframe

        def stat(path: Any) -> os.stat_result:
            if (code := getframe(1).f_code) is _GETSIZE:
                notify(self._opening, getframe(1).f_back, path)
            elif type(path) is str and path in epochs and code.co_name in _TESTS and epochs.get(path) == seen.epoch():
                if os.access(path, os.F_OK):
                    return os.stat(path)
                raise FileNotFoundError  # a test needs no details, and catching the real error is slow
            try:
                return os.stat(path)
            except FileNotFoundError:
                notify(self._failed, getframe(1).f_back, path)
                raise

        return stat

    def _measuring(self, frame: FrameType, path: pathlib.Path, **_: Any) -> None:
        """Count the user's own call of `Path.stat` as a read. Those of pathlib mostly ask whether a file exists."""
        if frame.f_globals is not _PATHLIB and callers.library_frames(frame) == []:
            self._opening(frame, path)

    def _listed(self, frame: FrameType, path: Any = None) -> None:
        if not isinstance(path, int) and not any(map(_is_globbing, callers.library_frames(frame) or ())):
            self.matched(frame, path or os.curdir, "*")

    def _started(self, frame: FrameType, args: Any, *_: Any, cwd: Any = None, env: Any = None, **__: Any) -> None:
        words = list(map(os.fsdecode, args if isinstance(args, list | tuple) else [args]))
        command = Command(words, os.fsdecode(cwd or ""), env)
        if callers.is_named_by_user(frame, lambda text: len(text) > 1 and text in command.line):
            users_frame = [frame, *(inner.f_back for inner in callers.library_frames(frame) or ())][-1]
            self.ran(users_frame or frame, command)


def is_named(frame: FrameType, path: str) -> bool:
    """Return whether the user's code has named a path, a directory above it, its stem, or a pattern inside it."""

    def leads_to(text: str) -> bool:
        if text == os.sep or "\0" in text:
            return False
        if os.path.basename(fixed := re.split(r"[*?[]", text)[0]) and fixed != text:
            fixed = os.path.dirname(fixed)
        return path.startswith(os.path.abspath(os.path.expanduser(fixed)))

    return callers.is_named_by_user(frame, leads_to)


def _is_globbing(frame: FrameType) -> bool:
    return package_of(frame) == "glob" or frame.f_code.co_name in ("glob", "rglob")
