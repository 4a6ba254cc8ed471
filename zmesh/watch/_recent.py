"""Caches the runs of the last minute between queries, so that each run is transferred only once."""

from zmesh._base.dataclass import dataclass
from zmesh._wire.rows import ProcessIdentity, WorkerRuns
from zmesh._wire.runs import ENDED_AT, ENDED_OFFSET, OUTCOME_OFFSET, RUN_BYTES, RUNS

_KEY_BYTES = 32  # owner, sequence number and start time, which identify a run


@dataclass(slots=True)
class _CachedWorker:
    header: WorkerRuns  # its `data` is not used
    runs: dict[bytes, bytes]  # encoded runs, keyed by their first _KEY_BYTES


class RecentRuns:
    """The recent runs of one mesh."""

    def __init__(self) -> None:
        self.since = 0.0  # all runs that finished up to this time are cached
        self._workers: dict[ProcessIdentity, _CachedWorker] = {}

    def add(self, rows: list[WorkerRuns], since: float, now: float) -> list[WorkerRuns]:
        """Add the rows of a query for runs after `self.since`, and return all cached runs after `since`."""
        for cached in self._workers.values():
            for key in [key for key, run in cached.runs.items() if run[OUTCOME_OFFSET] == RUNS]:
                del cached.runs[key]  # if the task is still running, the new rows contain it again
        for row in rows:
            cached = self._workers.setdefault(row.process, _CachedWorker(row, {}))
            cached.header.clock = row.clock
            cached.header.functions = cached.header.functions | row.functions
            for offset in range(0, len(row.data), RUN_BYTES):
                run = row.data[offset : offset + RUN_BYTES]
                # An entry that merges several short runs moves to the end when it grows.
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
