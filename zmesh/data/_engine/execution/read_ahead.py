"""Lets a slow step read further inputs before it has processed the current one, so that helpers get enough calls.

Its inputs may have one call each, such as the batches of an earlier step. Reading ahead must not change the result, but
the source of a chain decides from the output so far how much to feed it. It therefore yields `BARRIER`. Steps pass it
on, and the one that reads ahead first processes what it has. For the tables beyond a barrier, see rehearsal.py.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.allocators import size_of
from zmesh.data._engine.base.task_context import DiagnosticsQueue
from zmesh.data._engine.computation.group_runs import GroupRun

BARRIER: Any = pa.Table.from_batches([], pa.schema([]))  # built-in steps pass on any table without rows and columns

_local = threading.local()


def _is_reading_ahead() -> bool:
    """Return whether a step that is asking for input has yet to process earlier input."""
    return getattr(_local, "is_ahead", False)


def barriers() -> Iterator[Any]:
    """Hold up the steps that are reading ahead, until they have processed all of their input."""
    while _is_reading_ahead():
        yield BARRIER


def fenced(tables: Iterable[Any]) -> Iterator[Any]:
    """Yield the tables, but compute none of them for a step that is reading ahead."""
    for table in tables:
        yield table
        yield from barriers()


class Window:
    """A step's current run of calls, and those that it has read ahead.

    Args:
        calls_max, bytes_max: No further run is read once the window has this size.
        keep: Returns a run that stays valid while earlier steps compute the next.
    """

    def __init__(
        self,
        first: GroupRun,
        later: Iterator[GroupRun],
        calls_max: float,
        bytes_max: float,
        keep: Callable[[GroupRun], GroupRun],
    ) -> None:
        self.runs = [first]
        self._error: Exception | None = None
        self._diagnostics = DiagnosticsQueue()
        calls, nbytes, was_ahead = first.count, size_of(first.table), _is_reading_ahead()
        _local.is_ahead = True
        try:
            while calls < calls_max and nbytes < bytes_max:
                self.runs[-1] = keep(self.runs[-1])
                with self._diagnostics.postponing():
                    run = next(later, BARRIER)
                if run is BARRIER:
                    break
                self.runs.append(run)
                calls, nbytes = calls + max(1, run.count), nbytes + size_of(run.table)
        except Exception as error:
            self._error = error
        finally:
            _local.is_ahead = was_ahead

    def __iter__(self) -> Iterator[GroupRun]:
        """Yield the runs. The errors of earlier steps and files appear as if each run were read only now."""
        for run in self.runs:
            yield run
            self._diagnostics.release()
        if self._error is not None:
            raise self._error
