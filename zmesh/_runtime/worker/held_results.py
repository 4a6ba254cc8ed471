"""Holds back the results of tasks whose writes to shared files are unconfirmed, so that the next task can start."""

from collections.abc import Callable
from time import monotonic

from zmesh._core import effects as fx
from zmesh._core.tasks.execution import Running
from zmesh._core.tasks.shared_files import UnconfirmedResults
from zmesh._runtime.reactor.reactor import Reactor
from zmesh._runtime.share.worker import shared
from zmesh._runtime.values import task_errors

POLL_S = 0.01  # while a long task runs, or none; otherwise the end of each task tells what has been confirmed


class HeldResults:
    """Stands between a worker's state machine and its sockets. All methods but `finish` need the reactor's lock."""

    def __init__(self, reactor: Reactor, pid: int) -> None:
        self._reactor = reactor
        self._pid = pid
        self._send: Callable[[fx.Send], None] = reactor.handlers[fx.Send]
        reactor.handlers[fx.Send] = self._hold
        self._results = UnconfirmedResults()
        self._timer = 0

    def finish(self, running: Running) -> None:
        """Like `Shared.finish_task`, but do not wait if the mount can tell this task's writes from later ones."""
        if ticket := shared.hand_over_task(running.started):
            with self._reactor.lock:
                self._results.add(ticket, (running.victim, running.seq), running.spec.name)

    def drain(self) -> None:
        """Wait until all results are sent."""
        while self._results.tickets:
            shared.poll(waits=True)
            self._release()

    def _hold(self, effect: fx.Send) -> None:
        if self._results.hold(effect):
            self._release()
        else:
            self._send(effect)

    def _release(self) -> None:
        results = self._results
        for ticket in results.tickets.keys() & shared.confirmed.copy():
            error, (_, name) = shared.confirmed.pop(ticket), results.tickets[ticket]
            results.confirm(ticket, None if error is None else task_errors.pack_error(error, name, self._pid))
        for effect in results.release():
            self._send(effect)
        if results.held and not self._timer:
            self._timer = self._reactor.core.timers.set(monotonic() + POLL_S, self._poll)

    def _poll(self, now: float) -> None:
        self._timer = 0
        shared.poll(waits=False)
        self._release()
