"""A table of numbers that users count, in memory that other processes can read: a name, a value, and when it was set.

value, time, bytes of text | JSON: [kind, name, help, what it counts of a histogram, {tag: value}]
"""

import json
import struct
from typing import Any

SERIES_MAX, SERIES_BYTES = 1000, 512
NODE_SERIES_MAX = 10_000  # of all workers and ended programs of a node
TABLE_BYTES = SERIES_MAX * SERIES_BYTES
_HEAD = struct.Struct("=ddH")
_CELLS = SERIES_BYTES // 8  # of 8 bytes, in one entry


class SeriesTable:
    """What one process writes with. The caller has a lock.

    Args:
        memory: TABLE_BYTES zeros.
    """

    def __init__(self, memory: Any) -> None:
        self._memory = memory
        self._numbers = memoryview(memory).cast("d")
        self._entries: dict[str, int] = {}  # {text: its first cell}

    def entry(self, kind: str, name: str, text: str, part: str, tags: dict[str, str]) -> int:
        """Return where a series is, a new one if need be; -1 if there are SERIES_MAX, or its text is too long."""
        described = json.dumps([kind, name, text, part, tags], ensure_ascii=False, separators=(",", ":"))
        found = self._entries.get(described)
        if found is not None:
            return found
        data = described.encode(errors="replace")
        if len(self._entries) >= SERIES_MAX or len(data) > SERIES_BYTES - _HEAD.size:
            return -1
        at = len(self._entries) * SERIES_BYTES
        self._memory[at + _HEAD.size : at + _HEAD.size + len(data)] = data
        _HEAD.pack_into(self._memory, at, 0.0, 0.0, len(data))
        self._entries[described] = at // 8
        return at // 8

    def add(self, entry: int, amount: float, now: float) -> None:
        """Add to a number."""
        self._numbers[entry] += amount
        self._numbers[entry + 1] = now

    def set(self, entry: int, value: float, now: float) -> None:
        """Set a number."""
        self._numbers[entry] = value
        self._numbers[entry + 1] = now

    def reset_counts(self) -> None:
        """Set counters and histograms to zero."""
        for described, entry in list(self._entries.items()):
            if json.loads(described)[0] != "gauge":
                self._numbers[entry] = 0.0


def read_series(table: bytes, clock: float) -> list[list[Any]]:
    """Return ["metric", kind, name, help, part, tags, value, time] of each series that was set.

    Args:
        table: as much of it as was written.
        clock: what to add to a time.
    """
    found = []
    for at in range(0, len(table) - SERIES_BYTES + 1, SERIES_BYTES):
        value, when, size = _HEAD.unpack_from(table, at)
        if not size:
            break
        if when:
            kind, name, text, part, tags = json.loads(table[at + _HEAD.size : at + _HEAD.size + size])
            found.append(["metric", kind, name, text, part, tags, value, when + clock])
    return found
