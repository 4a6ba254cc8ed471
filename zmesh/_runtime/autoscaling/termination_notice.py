"""`zmesh up --leave-when CMD`: asks a command again and again whether this host is about to be taken away.

Each cloud announces this in its own way, 30 to 120 s ahead. docs/hosts.md has a command for each.
"""

from collections.abc import Callable

from zmesh._core.timers import Timers
from zmesh._runtime.autoscaling.commands import Commands

ASK_S = 5.0
COMMAND_S = 5.0  # one that takes longer says nothing
_CANNOT_RUN = (126, 127)  # the exit codes of a shell for "not executable" and "not found"


class TerminationNotice:
    """The question, and the wait for the next one. Loop thread only.

    Args:
        command: for the shell. Exit code 0: this host is about to go.
        leave: called once, when the command has said so.
        log: writes a line to the log of the node.
    """

    def __init__(
        self, command: str, commands: Commands, timers: Timers, leave: Callable[[], None], log: Callable[[str], None]
    ) -> None:
        self._log = log
        self._command = command
        self._commands = commands
        self._timers = timers
        self._leave = leave
        self._logged: set[int] = set()  # exit codes

    def ask(self, now: float) -> None:
        """Ask now, and every 5 s from now on."""
        self._commands.run(self._command, COMMAND_S, lambda code, text: self._heard(now, code, text))

    def _heard(self, asked_s: float, code: int, output: str) -> None:
        if code == 0:
            self._leave()
            return
        # Output counts as trouble too: a pipeline has the exit code of its last command, even if another is missing.
        if (code < 0 or code in _CANNOT_RUN or output) and code not in self._logged:
            self._logged.add(code)
            self._log(f"zmesh node: --leave-when failed with exit code {code}, so a notice may be missed: {output!r}")
        self._timers.set(asked_s + ASK_S, self.ask)
