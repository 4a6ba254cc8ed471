"""Describes the jobs that wait for a host to the autoscaler."""

from collections.abc import Sequence

from zmesh._api.internal import Backlog
from zmesh._jobs.record import Record

_Needs = tuple[tuple[str, float], ...]


def backlogs_of(unplaced: Sequence[Record], records: Sequence[Record], now: float) -> list[Backlog]:
    """Return the backlogs of the `unplaced` jobs. `records` are all known jobs, and `now` is the Unix time.

    Jobs that need the same resources form a queue. A pool starts hosts for all stalled items at once, so a queue counts
    as stalled only from the time when one of its jobs last started. The oldest job is the exception: it always reports
    its whole waiting time, so that a long queue that is making progress gains one host at a time.
    """
    submitted_s: dict[_Needs, list[float]] = {}
    for record in unplaced:
        submitted_s.setdefault(_needs_of(record), []).append(record.order.submitted_s)
    backlogs = []
    for needs, times in submitted_s.items():
        oldest_s = min(times)
        progressed_s = max([oldest_s, *(record.started_s for record in records if _needs_of(record) == needs)])
        backlogs.append(Backlog(dict(needs), 1, stalled_s=max(1.0, now - oldest_s)))
        if len(times) > 1:
            backlogs.append(Backlog(dict(needs), len(times) - 1, stalled_s=max(1.0, now - progressed_s)))
    return backlogs


def _needs_of(record: Record) -> _Needs:
    return tuple(sorted(record.order.needs.items()))
