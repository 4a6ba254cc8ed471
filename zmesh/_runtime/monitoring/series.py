"""This process's table of user-defined metrics. A worker keeps the table in memory that it shares with its node."""

import os
from typing import Any

from zmesh._wire.rows import MetricSample
from zmesh._wire.series import TABLE_BYTES, SeriesTable, read_series

_table: SeriesTable | None = None
_memory: Any = b""
_pid = 0
_reported: list[MetricSample] = []  # the samples that `rows` last returned


def use(memory: Any) -> None:
    """Store the metrics table in `memory`.

    A worker calls this function before its first task, and passes memory that the node can read.
    """
    global _table, _memory, _pid
    _table, _memory, _pid = SeriesTable(memory), memory, os.getpid()


def of_process() -> SeriesTable:
    """Return this process's metrics table. The caller must hold the lock in zmesh/util/metrics.py."""
    if _table is None or _pid != os.getpid():
        use(bytearray(TABLE_BYTES))
    assert _table is not None
    return _table


def rows() -> list[list[Any]]:
    """Return this process's metrics as rows in wire form, with monotonic timestamps."""
    global _reported
    _reported = _samples()
    return [list(sample.pack()) for sample in _reported]


def unreported_counts() -> list[str]:
    """Return the names of the counters and histograms that have changed since `rows` was last called."""
    reported = {repr(row) for row in _reported}
    changed = [row for row in _samples() if row.metric_type != "gauge" and row.value and repr(row) not in reported]
    return sorted({row.name for row in changed})


def _samples() -> list[MetricSample]:
    return read_series(bytes(_memory), 0.0) if _pid == os.getpid() else []


def take_counts() -> list[list[Any]]:
    """Reset the counters and histograms, and return their last values in wire form, for the node to keep."""
    counts = [list(row.pack()) for row in _samples() if row.metric_type != "gauge"]
    if counts:
        of_process().reset_counts()
    return counts
