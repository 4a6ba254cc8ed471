"""This process's table of user-defined metrics. A worker keeps the table in memory that it shares with its node."""

import os
from typing import Any

from zmesh._wire.rows import MetricSample
from zmesh._wire.series import TABLE_BYTES, SeriesTable, read_series

_table: SeriesTable | None = None
_memory: Any = b""
_pid = 0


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
    return [list(sample.pack()) for sample in _samples()]


def _samples() -> list[MetricSample]:
    return read_series(bytes(_memory), 0.0) if _pid == os.getpid() else []


def take_counts() -> list[list[Any]]:
    """Reset the counters and histograms, and return their last values in wire form, for the node to keep."""
    counts = [list(row.pack()) for row in _samples() if row.metric_type != "gauge"]
    if counts:
        of_process().reset_counts()
    return counts
