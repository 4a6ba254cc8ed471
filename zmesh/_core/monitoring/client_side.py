"""A client's part of a look. Most programs end unseen, so what answers is imported and made at the first look."""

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
    """Takes the looks that are for one client, and notes what it could not tell later."""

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
        self._answers: ClientReports | None = None
        failures = OwnFailures(timers, times)
        tasks.tell_failures(failures.note)

        def begin() -> "ClientReports":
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

        self._begin = begin

    def offer(self, process: ProcessCalls) -> None:
        """Answer also what only the process itself knows. Before the first look."""
        self.process = process

    def add_calls(self, running: Callable[[], Iterable[Running]]) -> None:
        """Answer also with the calls of actors that run in this process. Before the first look."""
        self._running = running

    def looked(self, peer: PeerID, look: Look, now: float) -> None:
        """Something watches: answer, at once or when the reasons are known."""
        if self._answers is None:
            self._answers = self._begin()
        self._answers.looked(peer, look, now)

    handles: ClassVar[Handles] = {Look: looked}
