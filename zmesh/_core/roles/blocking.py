"""Releases the CPU of a task that is blocked in `get` or `wait`.

The release is delayed, because most waits are too short to justify its cost.
"""

from zmesh._core.actors.server import ActorServer
from zmesh._core.tasks.thief import Attachment
from zmesh._core.tasks.victim import Victim
from zmesh._core.timers import Timers

# A task's CPU is released after it has waited this long. Shorter waits are not worth the cost of sending the Blocked
# and Unblocked messages.
BLOCK_AFTER_S = 0.002
# Used instead of BLOCK_AFTER_S for a task without child tasks, which waits for an actor or for the locations of
# objects. This delay is longer because releasing a CPU makes the node start more workers. Those slow down the replies,
# which causes even more tasks to block, and each must map the objects again.
CALL_WAIT_S = 0.01
POLLING_S = 0.05  # after a wait times out, the CPU stays released for this many seconds, in case the task waits again


class Blocking:
    """Tracks whether a worker's task or actor is blocked in a wait."""

    def __init__(self, timers: Timers, thief: Attachment, server: ActorServer, victim: Victim) -> None:
        self._victim = victim
        # The timer that reclaims the CPU once POLLING_S seconds have passed since a wait timed out; 0 if not running.
        self.polling_timer = 0
        self._timers = timers
        self._thief = thief
        self._server = server
        self._timer = 0

    def begin(self, now: float) -> None:
        """Begin a wait: flush buffered results, and start the timer that releases the CPU."""
        self._stop_polling()
        self._thief.flush()
        self._server.flush()
        has_nothing = self._server.groups and not self._thief.shape  # an actor may hold no resources to release
        if not (self._timer or has_nothing or self._thief.blocked):
            self._timer = self._timers.set(now + self._delay_s(), self._block)

    def _delay_s(self) -> float:
        if self._lacks_workers():
            return 0.0
        return BLOCK_AFTER_S if self._victim.queues else CALL_WAIT_S

    def _lacks_workers(self) -> bool:
        """Return whether any child tasks are queued without a worker. They may need the parent task's CPU."""
        return not self._server.groups and any(
            queue.count and not queue.thieves for queue in self._victim.queues.values()
        )

    def _block(self, now: float) -> None:
        del now
        self._timer = 0
        self._thief.block()

    def timed_out(self, now: float) -> None:
        """Handle a wait that has timed out.

        The task may be polling for child tasks that need its CPU, so the CPU stays released briefly.
        """
        if self._lacks_workers():
            self.polling_timer = self._timers.set(now + POLLING_S, lambda then: self.end())
        else:
            self.end()

    def _stop_polling(self) -> None:
        if self.polling_timer:
            self._timers.cancel(self.polling_timer)
            self.polling_timer = 0

    def end(self) -> None:
        """End the wait, and reclaim the CPU if it was released."""
        self._stop_polling()
        if self._timer:
            self._timers.cancel(self._timer)
            self._timer = 0
        self._thief.unblock()
