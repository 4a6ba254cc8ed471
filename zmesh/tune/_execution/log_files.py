"""Copies a trial's output to files in its directory, for `RunConfig(log_to_file=...)`."""

import contextlib
import os
import sys
from collections.abc import Iterable, Iterator
from typing import Any, TextIO


class LogFiles:
    """Tees `sys.stdout` and `sys.stderr` to files while a trial runs. Subprocess output is not captured.

    Args:
        out, err: The file names, relative to the trial directory. They may be the same.
    """

    def __init__(self, out: str, err: str) -> None:
        self._names = {"stdout": out, "stderr": err}
        # All trials share these, because a logging handler that one trial creates may still be used by the next.
        self._tees = {stream: Tee() for stream in self._names}

    @contextlib.contextmanager
    def open(self, folder: str) -> Iterator[None]:
        """Log to the files in `folder` during the `with` block. Appends, because the trial may be resuming."""
        with contextlib.ExitStack() as stack:
            files: dict[str, TextIO] = {}
            for stream, name in self._names.items():
                if name not in files:
                    path = os.path.join(folder, name)
                    os.makedirs(os.path.dirname(path), exist_ok=True)
                    file = open(path, "a", buffering=1, encoding="utf-8", errors="backslashreplace")  # noqa: SIM115
                    files[name] = stack.enter_context(file)
                stack.enter_context(self._tees[stream].installed_as(stream, files[name]))
            yield


class Tee:
    """A stream that also writes to a file. It can be used from any thread."""

    def __init__(self) -> None:
        self._stream: Any = None
        self._file: TextIO | None = None

    @contextlib.contextmanager
    def installed_as(self, name: str, file: TextIO) -> Iterator[None]:
        """Replace `sys.stdout` or `sys.stderr` during the `with` block."""
        self._stream, self._file = getattr(sys, name), file
        setattr(sys, name, self)
        try:
            yield
        finally:
            self._file = None
            setattr(sys, name, self._stream)

    def write(self, text: str) -> int:
        """Write to the file and to the original stream."""
        file = self._file
        if file is not None:
            file.write(text)
        if self._stream is not None:  # None in a program without standard streams
            self._stream.write(text)
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        """Write to the file and to the original stream."""
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
