"""The log for the output of a node's detached actors, whose driver may have exited."""

import contextlib
import os

from zmesh._base.escaping import escape_unprintable
from zmesh._core.effects import Show, UnhandledError
from zmesh._core.output.lines import RECORD
from zmesh._core.output.screen import Screen
from zmesh._runtime.host.rundir import DETACHED_LOGS
from zmesh._runtime.output.unhandled_errors import UnhandledErrorReport

LOG_BYTES_MAX = 4 << 20  # the log is rotated at this size, and one old file is kept


class DetachedLog:
    """A rotating log. It is limited to two files, because the run directory is in memory.

    Args:
        directory: run directory of the node.
    """

    def __init__(self, directory: str, bytes_max: int = LOG_BYTES_MAX) -> None:
        self._path, self._old = (os.path.join(directory, name) for name in DETACHED_LOGS)
        self._bytes_max = bytes_max
        self._screen = Screen()

    def show(self, effect: Show) -> None:
        """Append a worker's output to the log."""
        texts = [
            self._screen.show((effect.worker, effect.stream, escape_unprintable(label)), text)
            for label, text in effect.texts
            if label != RECORD
        ]
        self.write("".join(texts) + self._screen.end())

    def note(self, effect: UnhandledError) -> None:
        """Log why an actor could not be created."""
        UnhandledErrorReport(lambda text: self.write(f"{text}\n")).note(effect)

    def write(self, text: str) -> None:
        """Append whole lines. Write errors are ignored."""
        with contextlib.suppress(OSError):
            with open(self._path, "a", encoding="utf-8", errors="replace") as file:
                file.write(text)
                full = file.tell() >= self._bytes_max
            if full:
                os.replace(self._path, self._old)
