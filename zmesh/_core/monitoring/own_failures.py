"""Reports the tasks whose failure or cancellation no worker has recorded, as when they never ran or lost their host.

Only a task's owner knows of such an outcome. It tells its node, so that the record outlives the program.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zmesh._base.own_work import OWN
from zmesh._core.effects import Effect, Send
from zmesh._core.monitoring.submission_times import SubmissionTimes
from zmesh._core.records import IS_EXIT, IS_UNLISTED, Creation, Entry, Task
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, PeerID, node_peer
from zmesh._wire.messages.monitoring import Keep

if TYPE_CHECKING:
    from zmesh._wire.rows import FailedTask

LISTED_MAX = 200  # beyond this many failures at once, those of one function and kind become one row with a count
TEXT_MAX = 1000  # error messages are truncated to this many characters
# Workers and nodes record the other errors.
UNRECORDED = (
    "TaskUnschedulableError",
    "NodeDiedError",
    "ObjectLostError",
    "OwnerDiedError",
    "ActorDiedError",
    "ActorUnavailableError",
    "ActorUnschedulableError",
    "StreamReplayError",
)
STOPS = ("TaskCancelledError", "ActorPlacementGroupRemovedError", "TaskPlacementGroupRemovedError")  # no failures
CANCELLED_DELAY_S = 0.1  # cancellations are collected for this long, because a program may cancel many tasks one by one
_RAISED: Any = "TaskError", "", {}  # stands for an exception of the user's code


class OwnFailures:
    """One client's failures that it has yet to report."""

    def __init__(self, me: Callable[[], PeerID], effects: list[Effect], timers: Timers, times: SubmissionTimes) -> None:
        self._me = me
        self._effects = effects
        self._timers = timers
        self._times = times
        self._unsent: list[FailedTask] = []
        self._latest: dict[tuple[str, str], FailedTask] = {}  # among those, by function and kind
        self._has_failure = False  # among those

    def note(self, task: Task, error: Any, failed_input: Entry | None) -> None:
        """Handle an attempt that has failed with a system error, or with the error of an input."""
        error_type, message, attributes = error or _RAISED
        if OWN in task.spec.options:
            return
        if error_type in STOPS or attributes.get(IS_EXIT):
            is_unlisted = failed_input is None and attributes.get(IS_UNLISTED)  # not if it is an input's error
            if not is_unlisted and type(task) is not Creation:
                self._add(task, "", "", None)
            return
        if failed_input is not None:
            cause = failed_input if isinstance(failed_input, Task) else None
            origin = f", the result of {cause.spec.name}," if cause is not None else ""
            text = f"it did not run, because an argument{origin} has failed"
            self._add(task, error_type, f"{text}: {message}" if message else text, cause)
            return
        is_death = type(task) is Creation and error_type == "ActorDiedError"  # the list of actors shows those
        if error_type in UNRECORDED and not is_death:
            self._add(task, error_type, str(message), None)

    def _add(self, task: Task, error_type: str, text: str, cause: Task | None) -> None:
        """Queue the row of a failed task, or of a cancelled one if `error_type` is empty."""
        from zmesh._wire.rows import FailedTask

        spec = task.spec
        if error_type and not self._has_failure:
            self._has_failure = True
            self._timers.set(0.0, self.send)
        elif not self._unsent:
            self._timers.set(0.0, self._send_later)
        if len(self._unsent) >= LISTED_MAX and (spec.name, error_type) in self._latest:
            self._latest[spec.name, error_type].count += 1
            return
        row = FailedTask(
            task=(self._me(), task.seq),
            job=spec.job,
            attempt=task.attempt,
            function=spec.name,
            error_type=error_type,
            error=error_type and f"{error_type}: {text[:TEXT_MAX]}",
            call_site=spec.call_site,
            submitted_at=self._times.of(task.seq),
            cause=() if cause is None else (self._me(), cause.seq),
        )
        self._unsent.append(row)
        self._latest[spec.name, error_type] = row

    def _send_later(self, now: float) -> None:
        self._timers.set(now + CANCELLED_DELAY_S, self.send)

    def send(self, now: float) -> None:
        """Report the new failures and cancellations."""
        self._has_failure = False
        rows, self._unsent, self._latest = self._unsent, [], {}
        for row in rows:
            row.ended_at = max(now, row.submitted_at)
        if rows:
            self._effects.append(Send(node_peer(self._me()[:NODE_ID_BYTES]), Keep([row.pack() for row in rows])))
