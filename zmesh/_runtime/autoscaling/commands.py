"""Runs shell commands for a node without blocking its event loop."""

import os
from collections.abc import Callable
from time import monotonic

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._core.timers import Timers
from zmesh._runtime.host import processes
from zmesh._runtime.host.poller import Poller

OUTPUT_BYTES_MAX = 2000  # only the end of the output is reported, since it usually contains the error


@dataclass(slots=True)
class _Command:
    process: processes.Child
    output: int  # the descriptor of the in-memory file that receives the command's output
    timer: int
    then: Callable[[int, str], None]
    timed_out: bool = False


class Commands:
    """The shell commands that one node is running. Use only from the node's event loop thread."""

    def __init__(self, poller: Poller, timers: Timers) -> None:
        self._poller = poller
        self._timers = timers
        self._running: dict[int, _Command] = {}  # {pidfd: command}

    def run(self, text: str, seconds: float, then: Callable[[int, str], None]) -> None:
        """Start a command. When the command exits, call `then` with the exit code and the end of the output.

        `seconds` is the timeout. A command that times out is killed along with all processes in its session, and its
        exit code is negative. A command that cannot be started has the exit code 126, as in a shell.
        """
        output = -1
        process: processes.Child | None = None
        try:
            # Capture the output in a file rather than a pipe. A background process that the command leaves behind would
            # keep a pipe open, so reading it would never reach end-of-file.
            output = _system.memory_file("zmesh-command")
            process = processes.start_command(text, output)
            pidfd = _system.watch_process(process.pid)
        except OSError as error:  # the system is out of processes, memory or descriptors
            if process is not None:
                processes.kill_session(process.pid)
                process.wait()
            if output >= 0:
                os.close(output)
            reason = str(error)
            self._timers.set(monotonic(), lambda now: then(126, reason))
            return
        timer = self._timers.set(monotonic() + seconds, lambda now: self._kill(pidfd))
        self._running[pidfd] = _Command(process, output, timer, then)
        self._poller.add(pidfd, self._on_exit)

    def _kill(self, pidfd: int) -> None:
        command = self._running[pidfd]
        command.timed_out = True
        processes.kill_session(command.process.pid)

    def _on_exit(self, pidfd: int) -> None:
        command = self._running.pop(pidfd)
        self._poller.remove(pidfd)
        os.close(pidfd)
        self._timers.cancel(command.timer)
        code = command.process.wait()
        size = os.fstat(command.output).st_size
        text = os.pread(command.output, OUTPUT_BYTES_MAX, max(0, size - OUTPUT_BYTES_MAX)).decode(errors="replace")
        os.close(command.output)
        command.then(code, "it took too long" if command.timed_out else text.strip())

    def close(self) -> None:
        """Kill the commands that are still running."""
        for command in self._running.values():
            processes.kill_session(command.process.pid)
            command.process.wait()
