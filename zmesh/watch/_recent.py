"""Caches the runs of the last minute between queries, so that each run is transferred only once."""

from typing import Any

from zmesh._wire.runs import ENDED_AT, ENDED_OFFSET, OUTCOME_OFFSET, RUN_BYTES, RUNS

_KEY_BYTES = 32  # owner, sequence number and start time, which identify a run


class RecentRuns:
    """The recent runs of one mesh, as "runs" rows."""

    def __init__(self) -> None:
        self.since = 0.0  # all runs that finished up to this time are cached
        self._workers: dict[Any, tuple[list[Any], dict[bytes, bytes]]] = {}  # {worker: (its row, its runs)}

    def add(self, rows: list[Any], since: float, now: float) -> list[Any]:
        """Add the rows of a query for runs after `self.since`, and return all cached runs after `since`."""
        for _, runs in self._workers.values():
            for key in [key for key, run in runs.items() if run[OUTCOME_OFFSET] == RUNS]:
                del runs[key]  # it is in the new rows, or over
        for row in rows:
            known, runs = self._workers.setdefault(tuple(row[1]), (row, {}))
            known[3] = row[3]
            known[4] = {**known[4], **row[4]}
            for at in range(0, len(row[5]), RUN_BYTES):
                run = row[5][at : at + RUN_BYTES]
                runs.pop(run[:_KEY_BYTES], None)  # one that has grown moves to the end
                runs[run[:_KEY_BYTES]] = run
        self.since = now
        found = []
        for worker, (row, runs) in list(self._workers.items()):
            old = since - row[3]
            for key in [key for key, run in runs.items() if ENDED_AT.unpack_from(run, ENDED_OFFSET)[0] <= old]:
                del runs[key]
            if runs:
                found.append([*row[:5], b"".join(runs.values()), row[6]])
            else:
                del self._workers[worker]
        return found
