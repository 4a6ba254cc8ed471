"""Receives the monitoring queries that are sent to a client.

Most drivers are never queried, so the query handler is imported on first use.
"""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, ClassVar

from zmesh._core.effects import Effect
from zmesh._core.monitoring.client_parts import ClientParts
from zmesh._core.monitoring.own_failures import STOPS, OwnFailures
from zmesh._core.monitoring.process_calls import ProcessCalls
from zmesh._core.records import IS_EXIT, Actor, Handles
from zmesh._core.timers import Timers
from zmesh._wire.ids import PeerID
from zmesh._wire.messages import ERROR
from zmesh._wire.messages.monitoring import Query

if TYPE_CHECKING:
    from zmesh._core.monitoring.client_reports import ClientReports
    from zmesh._core.tasks.execution import Running


class ClientMonitoring:
    """Receives one client's monitoring queries.

    It also reports the tasks that fail without running, because they leave no other trace.
    """

    def __init__(self, me: PeerID, effects: list[Effect], timers: Timers, parts: ClientParts) -> None:
        self.me = me
        self.process = ProcessCalls()
        self._running: Callable[[], Iterable[Running]] = tuple
        self._reports: ClientReports | None = None
        self.failures = OwnFailures(lambda: self.me, effects, timers, parts.times)
        parts.tasks.set_failure_callback(self.failures.note)

        def create_reports() -> "ClientReports":
            from zmesh._core.monitoring.client_reports import ClientReports

            return ClientReports(self.me, effects, timers, parts, self.process, self._running)

        self._create_reports = create_reports
        parts.actors.on_forgotten = self._actor_forgotten

    def set_process_calls(self, process: ProcessCalls) -> None:
        """Set the callbacks for this process's metrics, actor status, debugger sessions and profiles.

        Must be called before the first query.
        """
        self.process = process

    def set_running_calls(self, running: "Callable[[], Iterable[Running]]") -> None:
        """Include this process's running actor calls in replies. Must be called before the first query."""
        self._running = running

    def handle_query(self, peer: PeerID, query: Query, now: float) -> None:
        """Reply to a query. The reply may be delayed while the client looks up why its tasks are waiting."""
        self._get_reports().handle_query(peer, query, now)

    def _actor_forgotten(self, actor: Actor) -> None:
        """Keep listing a dead actor without handles, unless it has no name and was stopped on purpose."""
        if actor.failure is not None:
            status, error = actor.failure
            is_stopped = status == ERROR and (error[0] in STOPS or error[2].get(IS_EXIT))
            if actor.called or not is_stopped:
                self._get_reports().keep_dead_actor(actor)

    def _get_reports(self) -> "ClientReports":
        if self._reports is None:
            self._reports = self._create_reports()
        return self._reports

    handles: ClassVar[Handles] = {Query: handle_query}
