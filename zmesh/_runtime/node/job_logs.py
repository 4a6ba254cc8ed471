"""Keeps the latest worker output for each program, so that it can be read later.

It lies in files without a name, which end with the node. A record is read from its end, as people want the last lines:

    length, time, pid, stream, length of the function's name | name | text | length
"""

import contextlib
import os
import struct
from collections.abc import Iterator
from typing import Any

from zmesh import _system
from zmesh._core.output.lines import Text
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.monitoring import Look
from zmesh._wire.runs import is_of

FILE_BYTES_MAX = 4 << 20  # of each of two files a program, the older of which is dropped
JOBS_MAX = 32  # programs whose output is kept
SCAN_BYTES = 1 << 20  # looked through for one answer: the node has other things to do
TEXT_BYTES_MAX = 64 * 1024
_HEAD = struct.Struct("=IdIBB")
_LENGTH = struct.Struct("=I")


class _File:
    """One file. Closed when it is dropped."""

    def __init__(self, directory: str) -> None:
        try:
            fd = _system.unnamed_file(directory)
        except OSError:  # there is no such directory, or it is not writable
            fd = _system.memory_file("zmesh-log")
        self._file = open(fd, "r+b", buffering=0)  # noqa: SIM115  # as long as this object
        self.size = 0

    def add(self, record: bytes) -> None:
        self.size += os.pwrite(self._file.fileno(), record, self.size)

    def records(self) -> Iterator[tuple[int, float, int, int, str, bytes]]:
        """Yield (bytes it takes, time, pid, stream, function, text) of each record, the newest first."""
        fd, end = self._file.fileno(), self.size
        while end > 0:
            start = max(0, end - SCAN_BYTES // 8)
            data = os.pread(fd, end - start, start)
            while len(data) > _HEAD.size:
                length = _LENGTH.unpack_from(data, len(data) - _LENGTH.size)[0]
                if length > len(data):
                    break
                record = data[len(data) - length :]
                _, when, pid, stream, named = _HEAD.unpack_from(record)
                name = record[_HEAD.size : _HEAD.size + named].decode(errors="replace")
                yield length, when, pid, stream, name, record[_HEAD.size + named : -_LENGTH.size]
                data = data[: len(data) - length]
            if start + len(data) == end:  # nothing fitted, which cannot be unless the disk has lost something
                return
            end = start + len(data)

    def close(self) -> None:
        self._file.close()


class JobLogs:
    """The output of all programs on one node. Loop thread only.

    Args:
        directory: where the files go.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._jobs: dict[PeerID, list[_File]] = {}  # {program: its files, the newest last}, the last to write last
        self._last = 0.0

    def add(self, job: PeerID, pid: int, stream: int, texts: list[Text], now: float) -> None:
        """Keep lines that a worker has printed to stream 1 or 2. Without room on the disk they are lost."""
        self._last = now = max(now, self._last + 1e-6)  # no two have the same time, so one can go on behind any
        files = self._jobs.pop(job, None) or [_File(self._directory)]
        self._jobs[job] = files
        if files[-1].size > FILE_BYTES_MAX:
            files.append(_File(self._directory))
        for file in files[:-2]:
            file.close()
        del files[:-2]
        if len(self._jobs) > JOBS_MAX:
            for file in self._jobs.pop(next(iter(self._jobs))):
                file.close()
        with contextlib.suppress(OSError):
            for name, text in texts:
                named, kept = name.encode(errors="replace")[:255], text[-TEXT_BYTES_MAX:]
                length = _HEAD.size + len(named) + len(kept) + _LENGTH.size
                head = _HEAD.pack(length, now, pid, stream, len(named))
                files[-1].add(head + named + kept + _LENGTH.pack(length))

    def look(self, look: Look, worker_of: Any, clock: float) -> tuple[list[Any], int]:
        """Return rows of the kind "line", the newest first, and 1 if there are more behind them.

        Args:
            worker_of: returns what names a worker in a row: (pid, job).
        """
        rows: list[Any] = []
        filters, scanned = look.filters, 0
        pid, function, before = filters.get("pid", 0), filters.get("function", ""), filters.get("before", 0.0)
        wanted = filters.get("job")
        for job in [wanted] if isinstance(wanted, bytes) else list(self._jobs):
            records = (record for file in reversed(self._jobs.get(job, ())) for record in file.records())
            for length, when, of, stream, name, text in records:
                scanned += length
                if when + clock <= look.since or scanned > SCAN_BYTES or len(rows) >= look.limit:
                    break
                if (before and when + clock >= before) or (pid and of != pid) or not is_of(name, function):
                    continue
                rows.append(["line", worker_of(of, job), when + clock, name, stream, text.decode(errors="replace")])
        return rows, int(scanned > SCAN_BYTES or len(rows) >= look.limit)
