"""Caches the task runs of the last minute between queries, so that each run is transferred only once."""

from zmesh._base.dataclass import dataclass
from zmesh._wire.rows import ProcessIdentity, WorkerRuns
from zmesh._wire.runs import ENDED_AT, ENDED_OFFSET, OUTCOME_OFFSET, RUN_BYTES, RUNS

_KEY_BYTES = 32  # a run record's first bytes identify it: owner, sequence number and start time


@dataclass(slots=True)
class _CachedWorker:
    header: WorkerRuns  # the worker's identity, clock offset and function names; `header.data` is unused
    runs: dict[bytes, bytes]  # encoded runs, keyed by their first _KEY_BYTES


class RecentRuns:
    """A cache of one mesh's recent task runs, by worker."""

    def __init__(self) -> None:
        self.since = 0.0  # all runs that finished up to this time are cached
        self._workers: dict[ProcessIdentity, _CachedWorker] = {}

    def add(self, rows: list[WorkerRuns], since: float, now: float) -> list[WorkerRuns]:
        """Cache the newly fetched `rows`, and return all cached runs that ended after `since`. Older runs are dropped.

        `rows` must come from a query that covers all runs after `self.since`.
        """
        for cached in self._workers.values():
            for key in [key for key, run in cached.runs.items() if run[OUTCOME_OFFSET] == RUNS]:
                # Forget the runs that were still in progress. The new rows list each of them again, as running or as
                # finished.
                del cached.runs[key]
        for row in rows:
            cached = self._workers.setdefault(row.process, _CachedWorker(row, {}))
            cached.header.clock = row.clock
            cached.header.functions = cached.header.functions | row.functions
            for offset in range(0, len(row.data), RUN_BYTES):
                run = row.data[offset : offset + RUN_BYTES]
                # A record that combines many short runs may have grown since it was cached, and then ends later. Remove
                # and reinsert it, to keep the records ordered by end time.
                cached.runs.pop(run[:_KEY_BYTES], None)
                cached.runs[run[:_KEY_BYTES]] = run
        self.since = now
        recent = []
        for worker, cached in list(self._workers.items()):
            runs, cutoff = cached.runs, since - cached.header.clock
            for key in [key for key, run in runs.items() if ENDED_AT.unpack_from(run, ENDED_OFFSET)[0] <= cutoff]:
                del runs[key]
            if runs:
                row = cached.header.copy()
                row.data = b"".join(runs.values())
                recent.append(row)
            else:
                del self._workers[worker]
        return recent
