"""Writes the output of jobs to the standard streams, either whole or line by line."""

import errno
import os
import sys
from collections.abc import Callable
from typing import Any


def streams() -> tuple[Any, Any]:
    """Return standard output and standard error as binary streams.

    If standard output is closed, no error is raised until something is written to it.
    """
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
        self._at_line_start = True
        self._partial: list[bytes] = []

    def add(self, text: bytes) -> None:
        """Write a chunk of output."""
        if self._whole:
            end = text.rfind(b"\n") + 1
            if not end:
                self._partial.append(text)
                return
            text, self._partial = b"".join([*self._partial, text[:end]]), [text[end:]]
        self._write_tagged(text)

    def flush(self) -> None:
        """Write any buffered incomplete line."""
        text, self._partial = b"".join(self._partial), []
        self._write_tagged(text)

    def terminate_line(self) -> None:
        """Terminate an incomplete line, so that the next job's output starts on a new line."""
        if not self._at_line_start:
            self._write_tagged(b"\n")

    def _write_tagged(self, text: bytes) -> None:
        if not text:
            return
        starts_line, self._at_line_start = self._at_line_start, text.endswith(b"\n")
        if self._tag:
            tagged = self._tag * starts_line + text.replace(b"\n", b"\n" + self._tag)
            text = tagged[: -len(self._tag)] if self._at_line_start else tagged
        self._write(text)
