"""The failed and cancelled tasks and final reports that programs have left with a node; see the message Keep."""

from collections import deque
from collections.abc import Sequence

from zmesh._core.monitoring.rows import merge
from zmesh._wire.ids import NodeID, task_id
from zmesh._wire.messages.monitoring import Query
from zmesh._wire.rows import ActorReport, FailedTask, FailureGroup, FunctionStats, Row, of_type
from zmesh._wire.runs import matches_function

FAILED_MAX, REPORTS_MAX = 1000, 100


class KeptRows:
    """The latest of those rows. Event loop thread only."""

    def __init__(self) -> None:
        self._failed: deque[FailedTask] = deque(maxlen=FAILED_MAX)
        self._cancelled: deque[FailedTask] = deque(maxlen=FAILED_MAX)  # apart, so that they displace no failure
        self._reports: deque[ActorReport] = deque(maxlen=REPORTS_MAX)

    def add(self, rows: Sequence[Row], node: NodeID, now: float) -> list[Row]:
        """Store rows, and return what they add to the counters and groups of failures."""
        self._reports += of_type(ActorReport, rows)
        totals: list[Row] = []
        for row in of_type(FailedTask, rows):
            # The sender may have another clock.
            row.submitted_at, row.ended_at = max(0.0, now - (row.ended_at - row.submitted_at)), now
            if not row.error_type:
                self._cancelled.append(row)
                totals.append(FunctionStats(row.function, runs=row.count, cancelled=row.count, untimed=row.count))
                continue
            self._failed.append(row)
            totals.append(FunctionStats(row.function, runs=row.count, failed=row.count, untimed=row.count))
            cause = row.function, row.error_type, row.call_site
            totals.append(FailureGroup(*cause, row.count, now, now, [node], row.error, *row.task, row.reason))
        return totals

    def query(self, query: Query, clock: float) -> tuple[list[Row], int]:
        """Return the rows that a query asks for, and how many its limit has left out."""
        rows: list[Row] = []
        if ActorReport.KIND in query.what:
            rows += self._reports
        for state, kept in (("FAILED", self._failed), ("CANCELLED", self._cancelled)):
            if FailedTask.KIND in query.what and query.filters.get("state", "") in ("", state):
                recent = [row for row in kept if row.ended_at + clock > query.since]
                rows += [row.shifted(clock) for row in recent if _matches(row, query)]
        return merge(rows, query.limit)


def _matches(row: FailedTask, query: Query) -> bool:
    """The filter "task" also finds those that have failed because of that task."""
    ids = [task_id(*key) for key in (row.task, row.cause) if key]
    return (
        query.filters.get("task") in (None, *ids)
        and query.filters.get("job") in (None, row.job)
        and matches_function(row.function, query.filters.get("function", ""))
    )
