"""The table of numbers that the user of this process counts. A worker's lies in its recorder."""

import os
from typing import Any

from zmesh._wire.series import TABLE_BYTES, SeriesTable, read_series

_table: SeriesTable | None = None
_memory: Any = b""
_pid = 0


def use(memory: Any) -> None:
    """Write into this memory from now on; the node reads it. In a worker, before it runs anything."""
    global _table, _memory, _pid
    _table, _memory, _pid = SeriesTable(memory), memory, os.getpid()


def of_process() -> SeriesTable:
    """Return the table of this process. Any thread that holds the lock of zmesh/util/metrics/."""
    if _table is None or _pid != os.getpid():
        use(bytearray(TABLE_BYTES))
    assert _table is not None
    return _table


def rows() -> list[list[Any]]:
    """Return the rows of this process, in monotonic time: see zmesh/_wire/series.py."""
    return read_series(bytes(_memory), 0.0) if _pid == os.getpid() else []


def take_counts() -> list[list[Any]]:
    """Return the rows of counters and histograms for a node to keep, and start these from zero."""
    counts = [row for row in rows() if row[1] != "gauge"]
    if counts:
        of_process().reset_counts()
    return counts
