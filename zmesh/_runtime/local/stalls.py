"""Warns when one piece of user code keeps all others from running in local mode, as a polling loop does.

Such code need not call zmesh, so a thread has to notice it. That thread runs no user code, and warns only once.
"""

import logging
import threading
from collections.abc import Sized
from typing import Protocol

POLLING_S = 10.0  # a stall is reported after one to two times this long

_log = logging.getLogger("zmesh.local")


class Watched(Protocol):
    """What `StallWatch` reads of a `LocalMesh`."""

    outer_steps: int

    @property
    def entered(self) -> Sized:
        """The workers whose user code is on the call stack."""

    def has_waiting_actor(self) -> bool:
        """Return whether an async actor waits for a timer or a descriptor."""


class StallWatch:
    """Checks periodically that the mesh has begun another step.

    Attributes:
        thread: Runs from `start` until `stop` or the warning.
    """

    def __init__(self, mesh: Watched) -> None:
        self._mesh = mesh
        self._stopped = threading.Event()
        self._earlier: tuple[int, bool] | None = None  # (steps, whether a task ran) at the previous check
        self.thread = threading.Thread(target=self._run, name="zmesh-stalls", daemon=True)

    def start(self) -> None:
        """Start checking."""
        self.thread.start()

    def stop(self) -> None:
        """Stop checking, and wait for the thread."""
        self._stopped.set()
        self.thread.join()

    def _run(self) -> None:
        while not self._stopped.wait(POLLING_S):
            if problem := self.check():
                _log.warning('%s. Test that with zmesh.init("local")', problem)
                return

    def check(self) -> str:
        """Describe what has stalled the mesh since the previous check, or return ""."""
        steps, is_in_task = self._mesh.outer_steps, bool(self._mesh.entered)
        earlier, self._earlier = self._earlier, (steps, is_in_task)
        if earlier != self._earlier:
            return ""
        if is_in_task:
            return (
                f"a task has been running for {POLLING_S:g} s. In local mode its caller cannot continue meanwhile, "
                "so it never finishes if it polls for something that happens later"
            )
        if self._mesh.has_waiting_actor():
            return (
                f"an async actor has not run for {POLLING_S:g} s. In local mode it runs only during calls to zmesh, "
                "so a loop that polls for its work without them never finishes"
            )
        return ""
