"""Releases the CPU of a task that waits for others, after a delay, as most waits are shorter than two messages."""

from zmesh._core.actors.server import ActorServer
from zmesh._core.tasks.thief import ThiefHalf
from zmesh._core.tasks.victim import Victim
from zmesh._core.timers import Timers

BLOCK_AFTER_S = 0.002  # a wait longer than this gives the CPU back: shorter ones are not worth two messages


class Blocking:
    """The waits of what one worker runs."""

    def __init__(self, timers: Timers, thief: ThiefHalf, server: ActorServer, victim: Victim) -> None:
        self._victim = victim
        self.is_polling = False  # the CPU stays released between the waits of the task
        self._timers = timers
        self._thief = thief
        self._server = server
        self._timer = 0

    def begin(self, now: float) -> None:
        """The task waits for others: its results go out, and soon its CPU is given back."""
        self._thief.flush()
        self._server.flush()
        has_nothing = self._server.groups and not self._thief.shape  # an actor may have given all back already
        if not (self._timer or has_nothing or self._thief.blocked):
            self._timer = self._timers.set(now + BLOCK_AFTER_S, self._block)

    def _block(self, now: float) -> None:
        del now
        self._timer = 0
        self._thief.block()

    def end(self, *, timed_out: bool = False) -> None:
        """The task goes on. If it polls for tasks that have no worker, they may need its CPU, so it stays blocked."""
        self.is_polling = (
            timed_out
            and not self._server.groups
            and any(queue.count and not queue.thieves for queue in self._victim.queues.values())
        )
        if self.is_polling:
            return
        if self._timer:
            self._timers.cancel(self._timer)
            self._timer = 0
        self._thief.unblock()
