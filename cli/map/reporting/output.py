"""Writes the output of jobs to the standard streams, either whole or line by line."""

import errno
import os
import sys
from collections.abc import Callable
from typing import Any


def streams() -> tuple[Any, Any]:
    """Return binary standard output and error. A closed standard output raises only when it is written to."""
    return (_Closed() if sys.stdout is None else sys.stdout.buffer), sys.stderr.buffer


class _Closed:
    def write(self, text: bytes) -> None:
        if text:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))

    def flush(self) -> None:
        pass


class LineWriter:
    """Writes one output stream of one job, prefixing each line with a tag.

    Args:
        write: The function that writes to the destination.
        tag: The prefix of each line.
        whole: Buffer incomplete lines.
    """

    def __init__(self, write: Callable[[bytes], Any], tag: bytes = b"", *, whole: bool = False) -> None:
        self._write, self._tag, self._whole = write, tag, whole
        self._starts = True  # the next byte begins a line
        self._held = b""

    def add(self, text: bytes) -> None:
        """Write a chunk of output."""
        if self._whole:
            end = text.rfind(b"\n") + 1
            text, self._held = (self._held + text[:end], text[end:]) if end else (b"", self._held + text)
        self._put(text)

    def end(self) -> None:
        """Write any buffered incomplete line."""
        text, self._held = self._held, b""
        self._put(text)

    def break_off(self) -> None:
        """Terminate an incomplete line, so that the next job's output starts on a new one."""
        if not self._starts:
            self._put(b"\n")

    def _put(self, text: bytes) -> None:
        if not text:
            return
        starts, self._starts = self._starts, text.endswith(b"\n")
        if self._tag:
            tagged = self._tag * starts + text.replace(b"\n", b"\n" + self._tag)
            text = tagged[: -len(self._tag)] if self._starts else tagged
        self._write(text)
