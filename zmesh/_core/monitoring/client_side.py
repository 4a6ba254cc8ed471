"""Receives a client's monitoring queries. Most programs get none, so the handler is imported on first use."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, ClassVar

from zmesh._core.actors.caller import ActorCalls
from zmesh._core.effects import Effect
from zmesh._core.monitoring.own_failures import OwnFailures
from zmesh._core.monitoring.process_calls import ProcessCalls
from zmesh._core.monitoring.submission_times import SubmissionTimes
from zmesh._core.records import Handles, Specs
from zmesh._core.tasks.execution import Running
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.victim import Victim
from zmesh._core.timers import Timers
from zmesh._core.waiting.reasons import Reasons
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.monitoring import Look

if TYPE_CHECKING:
    from zmesh._core.monitoring.client_reports import ClientReports


class ClientMonitoring:
    """Receives one client's monitoring queries, and records the failures that could not be reconstructed later."""

    def __init__(
        self,
        me: PeerID,
        effects: list[Effect],
        timers: Timers,
        *,
        tasks: OwnedTasks,
        victim: Victim,
        actors: ActorCalls,
        reasons: Reasons,
        times: SubmissionTimes,
        specs: Specs,
    ) -> None:
        self.me = me
        self.process = ProcessCalls()
        self._running: Callable[[], Iterable[Running]] = tuple
        self._reports: ClientReports | None = None
        failures = OwnFailures(timers, times)
        tasks.tell_failures(failures.note)

        def create_reports() -> "ClientReports":
            from zmesh._core.monitoring.client_reports import ClientReports

            return ClientReports(
                self.me,
                effects,
                timers,
                tasks=tasks,
                victim=victim,
                actors=actors,
                reasons=reasons,
                times=times,
                specs=specs,
                failures=failures,
                process=self.process,
                running=self._running,
            )

        self._create_reports = create_reports

    def offer(self, process: ProcessCalls) -> None:
        """Set the source of the data that only the runtime has. Must be called before the first query."""
        self.process = process

    def add_calls(self, running: Callable[[], Iterable[Running]]) -> None:
        """Include this process's running actor calls in replies. Must be called before the first query."""
        self._running = running

    def looked(self, peer: PeerID, query: Look, now: float) -> None:
        """Reply to a query, immediately or once the reasons for waiting tasks are known."""
        if self._reports is None:
            self._reports = self._create_reports()
        self._reports.looked(peer, query, now)

    handles: ClassVar[Handles] = {Look: looked}
