"""`zmesh up --leave-when CMD`: polls a command to learn whether this host is about to be preempted.

Each cloud announces preemption in its own way, 30 to 120 s in advance. docs/operations/clusters.md lists a command for
each cloud.
"""

from collections.abc import Callable

from zmesh._core.timers import Timers
from zmesh._runtime.autoscaling.commands import Commands

POLL_INTERVAL_S = 5.0
COMMAND_TIMEOUT_S = 5.0  # a command that times out does not count as a termination notice
_CANNOT_RUN = (126, 127)  # the exit codes of a shell for "not executable" and "not found"


class TerminationNotice:
    """Polls for the cloud's notice that this host will be terminated. Use only from the node's event loop thread.

    Args:
        command: A shell command that exits with code 0 if this host is about to be terminated.
        leave: Called once, when the command reports a notice.
        log: Writes a line to the node's log.
    """

    def __init__(
        self, command: str, commands: Commands, timers: Timers, leave: Callable[[], None], log: Callable[[str], None]
    ) -> None:
        self._log = log
        self._command = command
        self._commands = commands
        self._timers = timers
        self._leave = leave
        self._logged: set[int] = set()  # exit codes that have already been logged

    def poll(self, now: float) -> None:
        """Run the command now, and then every POLL_INTERVAL_S until it reports a notice."""
        self._commands.run(self._command, COMMAND_TIMEOUT_S, lambda code, text: self._on_exit(now, code, text))

    def _on_exit(self, started_at: float, code: int, output: str) -> None:
        if code == 0:
            self._leave()
            return
        # Treat any output as a sign that the command is broken. A shell pipeline has the exit code of its last command,
        # so a missing program earlier in the pipeline shows only as an error message.
        if (code < 0 or code in _CANNOT_RUN or output) and code not in self._logged:
            self._logged.add(code)
            self._log(f"zmesh node: --leave-when failed with exit code {code}, so a notice may be missed: {output!r}")
        self._timers.set(started_at + POLL_INTERVAL_S, self.poll)
