"""Shell commands that a node runs beside its loop. None of them can hold it up."""

import os
from collections.abc import Callable
from time import monotonic

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._core.timers import Timers
from zmesh._runtime.host import processes
from zmesh._runtime.host.poller import Poller

OUTPUT_BYTES_MAX = 2000  # the last that a command wrote, which mostly says what is wrong


@dataclass(slots=True)
class _Command:
    process: processes.Child
    output: int  # descriptor of the memory into which it writes
    timer: int
    then: Callable[[int, str], None]
    late: bool = False


class Commands:
    """The commands that run now. Loop thread only."""

    def __init__(self, watch: Poller, timers: Timers) -> None:
        self._watch = watch
        self._timers = timers
        self._running: dict[int, _Command] = {}  # {pidfd: command}

    def run(self, text: str, seconds: float, then: Callable[[int, str], None]) -> None:
        """Run a command, and call `then` with (exit code, last output) when it has ended.

        A command that takes longer than `seconds` is killed with all that it started in its session; its exit code is
        negative. One that cannot be started has the exit code 126, as in a shell.
        """
        output = -1
        try:
            output = _system.memory_file("zmesh-command")  # a pipe would stay open in what it leaves running
            process = processes.start_command(text, output)
        except OSError as error:  # the system is out of processes, memory or descriptors
            if output >= 0:
                os.close(output)
            reason = str(error)
            self._timers.set(monotonic(), lambda now: then(126, reason))
            return
        pidfd = _system.watch_process(process.pid)
        timer = self._timers.set(monotonic() + seconds, lambda now: self._kill(pidfd))
        self._running[pidfd] = _Command(process, output, timer, then)
        self._watch.add(pidfd, self._ended)

    def _kill(self, pidfd: int) -> None:
        command = self._running[pidfd]
        command.late = True
        processes.kill_session(command.process.pid)

    def _ended(self, pidfd: int) -> None:
        command = self._running.pop(pidfd)
        self._watch.remove(pidfd)
        os.close(pidfd)
        self._timers.cancel(command.timer)
        code = command.process.wait()
        size = os.fstat(command.output).st_size
        text = os.pread(command.output, OUTPUT_BYTES_MAX, max(0, size - OUTPUT_BYTES_MAX)).decode(errors="replace")
        os.close(command.output)
        command.then(code, "it took too long" if command.late else text.strip())

    def close(self) -> None:
        """Kill what still runs."""
        for command in self._running.values():
            processes.kill_session(command.process.pid)
            command.process.wait()
