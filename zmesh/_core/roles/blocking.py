"""Releases the CPU of a task that waits for others, after a delay, as most waits are shorter than two messages."""

from zmesh._core.actors.server import ActorServer
from zmesh._core.tasks.thief import ThiefHalf
from zmesh._core.timers import Timers

BLOCK_AFTER_S = 0.002  # a wait longer than this gives the CPU back: shorter ones are not worth two messages


class Blocking:
    """The waits of what one worker runs."""

    def __init__(self, timers: Timers, thief: ThiefHalf, server: ActorServer) -> None:
        self._timers = timers
        self._thief = thief
        self._server = server
        self._timer = 0

    def begin(self, now: float) -> None:
        """The task waits for others: its results go out, and soon its CPU is given back."""
        self._thief.flush()
        self._server.flush()
        has_nothing = self._server.groups and not self._thief.shape  # an actor may have given all back already
        if not self._timer and not has_nothing:
            self._timer = self._timers.set(now + BLOCK_AFTER_S, self._block)

    def _block(self, now: float) -> None:
        del now
        self._timer = 0
        self._thief.block()

    def end(self) -> None:
        """The task goes on."""
        if self._timer:
            self._timers.cancel(self._timer)
            self._timer = 0
        self._thief.unblock()
