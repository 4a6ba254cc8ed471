"""Sees which paths the user's code opens, looks for, lists and passes to commands, by wrapping the standard library."""

import abc
import builtins
import glob
import io
import os
import pathlib
import re
import subprocess
from types import FrameType
from typing import Any

from zmesh._runtime.files import callers
from zmesh._runtime.files.commands import Command
from zmesh._runtime.files.observed_calls import observe

_RESOLVE = pathlib.Path.resolve.__code__
_PATH_STAT = pathlib.Path.stat.__code__
_GETSIZE = os.path.getsize.__code__


class Lookups(abc.ABC):
    """The wrappers that drivers and workers have in common. Each method is given the frame that made the call."""

    def install(self) -> None:
        """Wrap the functions, for the life of this process."""
        builtins.open.__module__ = "_io"  # pickle must still find the original, which some objects hold
        observe(builtins, "open", self.opened, on_missing=self.not_found)
        vars(io)["open"] = builtins.open
        observe(os, "stat", self._measured, on_missing=self._stat_failed)
        for name in ("listdir", "scandir"):
            observe(os, name, self._listed)
        observe(glob, "iglob", self.globbed)
        observe(pathlib.Path, "glob", lambda frame, path, pattern, **_: self.matched(frame, path, pattern))
        observe(pathlib.Path, "rglob", lambda frame, path, pattern, **_: self.matched(frame, path, f"**/{pattern}"))
        observe(os, "system", self._started)
        observe(subprocess.Popen, "__init__", lambda frame, _, *args, **kwargs: self._started(frame, *args, **kwargs))

    @abc.abstractmethod
    def opened(self, frame: FrameType, file: Any, mode: str = "r", *_: Any, **__: Any) -> None:
        """Called before `open`."""

    @abc.abstractmethod
    def not_found(self, frame: FrameType, path: Any = None, mode: str = "r", *_: Any, **options: Any) -> None:
        """Called after `open` or `stat` has raised FileNotFoundError."""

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

    def _measured(self, frame: FrameType, path: Any, **_: Any) -> None:
        """Count a question for the size as a read. Other calls mostly ask whether a file exists."""
        if frame.f_code is _GETSIZE or (frame.f_code is _PATH_STAT and callers.library_frames(frame) == [frame]):
            self.opened(frame, path)

    def _stat_failed(self, frame: FrameType, *args: Any, **kwargs: Any) -> None:
        if frame.f_back is None or frame.f_back.f_code is not _RESOLVE:  # that only checks for a cycle of links
            self.not_found(frame, *args, **kwargs)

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
    return callers.module_of(frame) == "glob" or frame.f_code.co_name in ("glob", "rglob")
