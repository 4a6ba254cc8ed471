"""What the file system reports to its host's node."""

from zmesh._runtime.share.control import Control
from zmesh._runtime.share.lanes import Lanes
from zmesh._runtime.share.mount.calls import Future


class Supervisor:
    """This host's node. A future is done once the node has acted."""

    def __init__(self, control: Control, lanes: Lanes, origin: bytes) -> None:
        self._control = control
        self._lanes = lanes
        self._origin = origin

    def changes_input(self, pid: int, path: str) -> Future:
        """Report that a worker's task is about to change a file that it reads."""
        self._control.ask("changes_input", pid, path, then=(done := Future()).resolve)
        done.then(lambda: self._lanes.follow_messages(self._origin))
        return done

    def writes_lost(self, problem: str) -> None:
        """Fail the program, since no task is left that could."""
        self._control.notify("writes_lost", problem)

    def explain_death(self, pid: int, detail: str) -> Future:
        """Give the reason for which a worker may be about to die."""
        self._control.ask("explain_death", pid, detail, then=(done := Future()).resolve)
        return done

    def set_waiting(self, pids: set[int]) -> None:
        """Report which workers have been waiting for the export for a while."""
        self._control.notify("waiting", sorted(pids))
