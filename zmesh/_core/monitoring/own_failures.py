"""Records tasks that failed without running, e.g. because they were unschedulable or a node died.

Only a task's owner knows about such a failure.
"""

from collections import deque
from collections.abc import Iterator

from zmesh._base.dataclass import dataclass
from zmesh._core.records import Task
from zmesh._core.timers import Timers

KEPT_MAX = 200
TEXT_MAX = 1000  # error messages are truncated to this many characters
# The error types to record. To avoid duplicate reports, this list omits the errors that workers and nodes record.
NOT_RUN = (
    "TaskUnschedulableError",
    "NodeDiedError",
    "ObjectLostError",
    "ActorDiedError",
    "ActorUnschedulableError",
    "TaskPlacementGroupRemovedError",
    "StreamReplayError",
)


@dataclass(slots=True)
class OwnFailure:
    """A task that failed without running."""

    seq: int
    attempt: int
    function: str
    error_type: str
    error: str
    call_site: str
    failed_at: float = 0.0


class OwnFailures:
    """One client's most recent tasks that failed without running."""

    def __init__(self, timers: Timers) -> None:
        self._timers = timers
        self._kept: deque[OwnFailure] = deque(maxlen=KEPT_MAX)
        self._unstamped: list[OwnFailure] = []  # failures that have no timestamp yet

    def __iter__(self) -> Iterator[OwnFailure]:
        return iter(self._kept)

    def note(self, task: Task) -> None:
        """Record a task that failed with a system error, if the error's type is listed in NOT_RUN."""
        error_type, message = task.value[:2]
        if error_type in NOT_RUN and len(self._unstamped) < KEPT_MAX:
            spec = task.spec
            failure = OwnFailure(task.seq, task.attempt, spec.name, error_type, str(message)[:TEXT_MAX], spec.call_site)
            if not self._unstamped:
                self._timers.set(0.0, self._stamp)
            self._unstamped.append(failure)
            self._kept.append(failure)

    def _stamp(self, now: float) -> None:
        """Timestamp the new failures. This runs from a timer, because `note` is not given the time."""
        for failure in self._unstamped:
            failure.failed_at = now
        self._unstamped.clear()
