"""A table of user-defined metric series, in memory that other processes can read. The layout of one series is:

value, update time, length of the JSON | JSON: [kind, name, help, histogram part, {tag: value}]
"""

import json
import struct
from typing import Any

from zmesh._wire.rows import MetricSample

SERIES_MAX, SERIES_BYTES = 1000, 512
NODE_SERIES_MAX = 10_000  # the maximum total number of series that a node keeps for its workers and exited drivers
TABLE_BYTES = SERIES_MAX * SERIES_BYTES
_HEAD = struct.Struct("=ddH")


class SeriesTable:
    """Writes one process's table of metric series. Not thread-safe: the caller must hold a lock.

    Args:
        memory: a zero-filled buffer of TABLE_BYTES bytes.
    """

    def __init__(self, memory: Any) -> None:
        self._memory = memory
        self._numbers = memoryview(memory).cast("d")
        self._entries: dict[str, int] = {}  # index of each series' first cell, by its JSON description

    def entry(self, kind: str, name: str, text: str, part: str, tags: dict[str, str]) -> int:
        """Return the index of a series, adding the series if necessary.

        Returns -1 if the table is full, or if the description of the series is too long.
        """
        described = json.dumps([kind, name, text, part, tags], ensure_ascii=False, separators=(",", ":"))
        index = self._entries.get(described)
        if index is not None:
            return index
        data = described.encode(errors="replace")
        if len(self._entries) >= SERIES_MAX or len(data) > SERIES_BYTES - _HEAD.size:
            return -1
        offset = len(self._entries) * SERIES_BYTES
        self._memory[offset + _HEAD.size : offset + _HEAD.size + len(data)] = data
        _HEAD.pack_into(self._memory, offset, 0.0, 0.0, len(data))
        self._entries[described] = offset // 8
        return offset // 8

    def add(self, entry: int, amount: float, now: float) -> None:
        """Add to the value of a series."""
        self._numbers[entry] += amount
        self._numbers[entry + 1] = now

    def set(self, entry: int, value: float, now: float) -> None:
        """Set the value of a series."""
        self._numbers[entry] = value
        self._numbers[entry + 1] = now

    def reset_counts(self) -> None:
        """Set counters and histograms to zero."""
        for described, entry in list(self._entries.items()):
            kind, *_ = json.loads(described)
            if kind != "gauge":
                self._numbers[entry] = 0.0


def read_series(table: bytes, clock: float) -> list[MetricSample]:
    """Return the current value of each metric series that has been updated at least once.

    Args:
        table: the used part of the table's memory.
        clock: the offset to add to timestamps.
    """
    rows = []
    for offset in range(0, len(table) - SERIES_BYTES + 1, SERIES_BYTES):
        value, when, size = _HEAD.unpack_from(table, offset)
        if not size:
            break
        if when:
            kind, name, text, part, tags = json.loads(table[offset + _HEAD.size : offset + _HEAD.size + size])
            rows.append(MetricSample(kind, name, text, part, tags, value, when + clock))
    return rows
