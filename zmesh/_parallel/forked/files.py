"""Keeps forked workers from disturbing the files that the program has open, and from losing what they write there."""

import _io
import contextlib
import gc
import logging
import os
from typing import Any

from zmesh import _system
from zmesh._parallel.forked import safety


class OpenFiles:
    """The regular files that the program has open just before a fork.

    Attributes:
        outputs: The file objects that a worker must flush, after `take_over`.
    """

    def __init__(self) -> None:
        modes = {fd: safety.access_mode(fd) for fd in safety.own_descriptors()}
        self._positions = {fd: _position(fd) for fd, mode in modes.items() if mode == os.O_RDONLY}
        self._written = {fd for fd, mode in modes.items() if mode == os.O_WRONLY} - log_descriptors()
        self.outputs: list[Any] = []

    def take_over(self) -> None:
        """In the template, find the file objects for writing, and drop the data that the program will write itself."""
        if not self._written:
            return
        files = [
            file for file in gc.get_objects() if type(file) is _io.TextIOWrapper or type(file) is _io.BufferedWriter
        ]
        for file in sorted(files, key=lambda file: type(file) is _io.BufferedWriter):  # a wrapper fills its buffer
            with contextlib.suppress(OSError, ValueError):  # it is closed, or has no descriptor
                if file.fileno() in self._written:
                    _discard_buffer(file)
                    self.outputs.append(file)

    def reopen_inputs(self) -> None:
        """In a worker, get a position of its own in each file that is open for reading."""
        for fd, position in self._positions.items():
            with contextlib.suppress(OSError):  # the permission has been withdrawn
                own = _system.reopen_for_reading(fd)
                os.lseek(own, position, os.SEEK_SET)
                os.dup2(own, fd, inheritable=os.get_inheritable(fd))
                os.close(own)


def _position(fd: int) -> int:
    with contextlib.suppress(OSError):  # it names the file, but cannot read it
        return os.lseek(fd, 0, os.SEEK_CUR)
    return 0


def _discard_buffer(file: Any) -> None:
    fd = file.fileno()
    real, is_inheritable = os.dup(fd), os.get_inheritable(fd)
    try:
        with open(os.devnull, "wb") as nothing:
            os.dup2(nothing.fileno(), fd)
        file.flush()
    finally:
        os.dup2(real, fd, inheritable=is_inheritable)
        os.close(real)


def log_descriptors() -> set[int]:
    """Return the descriptors of the program's log files, which workers never write to."""
    handlers = [reference() for reference in vars(logging)["_handlerList"]]
    files = [handler.stream for handler in handlers if isinstance(handler, logging.FileHandler)]
    return {file.fileno() for file in files if file is not None and not file.closed}
