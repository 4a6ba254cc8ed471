"""Runs a program in a pseudo-terminal, and renders its output."""

import os
import pty
import re
import signal
import termios
import warnings
from multiprocessing.connection import wait


class Window:
    """A terminal in which a program runs."""

    def __init__(self, *command: str) -> None:
        with warnings.catch_warnings():  # an earlier test may have started JAX's threads; the child only calls exec
            warnings.filterwarnings("ignore", r"os.fork\(\) was called", RuntimeWarning)
            self.pid, self.terminal = pty.fork()
        if not self.pid:
            termios.tcsetwinsize(0, (24, 80))
            signal.signal(signal.SIGHUP, signal.SIG_DFL)  # also if the tests run under nohup
            os.execv(command[0], command)
        self._buffer = b""

    def read_until(self, mark: bytes) -> bytes:
        """Return the output up to a marker."""
        while mark not in self._buffer:
            assert wait([self.terminal], 60), self._buffer
            self._buffer += os.read(self.terminal, 4096)
        output, _, self._buffer = self._buffer.partition(mark)
        return output

    def close(self) -> None:
        if self.terminal >= 0:
            os.close(self.terminal)
            os.waitpid(self.pid, 0)
        self.terminal = -1


def rendered_lines(output: str) -> list[str]:
    """Return the lines that a terminal shows."""
    lines, column = [""], 0
    for part in re.findall(r"\x1b\[K|.|\n", output):
        if part == "\n":
            lines.append("")
        elif part == "\r":
            column = 0
        elif part == "\x1b[K":
            lines[-1] = lines[-1][:column]
        else:
            lines[-1], column = lines[-1][:column] + part + lines[-1][column + 1 :], column + 1
    return lines
