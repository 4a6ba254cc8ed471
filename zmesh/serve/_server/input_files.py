"""Records the files from which a replica was built, so that an update can tell whether a new replica would differ."""

import contextlib
import os
import stat
import sys
import time
from collections.abc import Iterable, Iterator
from types import FrameType

from zmesh import _system
from zmesh._base.observed_calls import notify, observe_open, observing_open
from zmesh._base.user_modules import is_user_file

FILES_MAX = 10_000


class InputFiles:
    """The modules of this process, and the files that the constructor reads or is given, unless they are outputs."""

    def __init__(self) -> None:
        self._started_ns = time.time_ns()
        self._versions: dict[str, tuple[int, ...] | None] = {}  # by path; None for outputs and missing files
        self._unopened: set[str] = set()  # the files among the arguments that the constructor has not opened
        self._is_recording = False

    @contextlib.contextmanager
    def recording(self, arguments: Iterable[object]) -> Iterator[None]:
        """Record the files that Python opens, and those among the arguments, which native code may open."""
        self._is_recording, known = True, set(self._versions)
        try:
            for argument in arguments:
                notify(self._opened, None, argument)
            self._unopened = {path for path, version in self._versions.items() if version and path not in known}
            with observing_open(self._opened):
                yield
        finally:
            self._is_recording = False
        if self._unopened:  # only a later write tells a log from the weights that native code has loaded
            observe_open(self._opened)

    def _opened(self, frame: FrameType | None, file: object, mode: str = "r") -> None:
        is_output = bool(mode.strip("rbt"))
        if (is_output or self._is_recording) and isinstance(file, str | os.PathLike):
            self._unopened.discard(path := os.path.abspath(file))
            if path in self._versions:
                if is_output:
                    self._versions[path] = None
            elif self._is_recording and len(self._versions) < FILES_MAX and _is_input(path):
                self._versions[path] = None if is_output else _version(path)

    def have_changed(self) -> bool:
        """Return whether a file has been modified or replaced. A deleted one does not count."""
        for path, recorded in self._versions.copy().items():
            if recorded is not None and _version(path) not in (None, recorded):
                return True
        for module in sys.modules.copy().values():
            with contextlib.suppress(Exception):  # the module has no file
                path = vars(module)["__file__"]
                if _is_input(path) and os.stat(path).st_ctime_ns > self._started_ns:
                    return True
        return False


def _is_input(path: str) -> bool:
    return is_user_file(path) and not (path.startswith(_system.KERNEL_DIRECTORIES) or "__pycache__" in path)


def _version(path: str) -> tuple[int, ...] | None:
    try:
        info = os.stat(path)
    except OSError:
        return None
    return (info.st_ino, info.st_size, info.st_mtime_ns) if stat.S_ISREG(info.st_mode) else None
