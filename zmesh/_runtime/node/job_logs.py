"""Keeps the latest worker output for each job, so that it can be read later.

The files have no names, so they vanish with the node. Readers want the last lines, so each record also ends with its
length, and a file is read backwards:

    length, time, pid, stream, task, actor, length of the function's name | name | text | length
"""

import contextlib
import os
import struct
from collections.abc import Callable, Iterator

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.monitoring import Query
from zmesh._wire.rows import LogChunk, ProcessIdentity
from zmesh._wire.runs import matches_function

FILE_BYTES_MAX = 4 << 20  # a job's log is rotated at this size, and only its two newest files are kept
JOBS_MAX = 32  # output is kept for at most this many jobs
SCAN_BYTES = 1 << 20  # maximum number of bytes that one query reads; reading blocks the node's event loop
TEXT_BYTES_MAX = 64 * 1024
Lines = tuple[str, bytes, bytes]  # (function, text, ID of the task or call)
_HEADER = struct.Struct("=IdIB24s24sB")
_LENGTH = struct.Struct("=I")


@dataclass(slots=True)
class _Record:
    length: int  # size of the record in the file
    time: float  # when the output was stored, in monotonic seconds
    pid: int
    stream: int
    task: bytes
    actor: bytes  # the ID of its creation task
    function: str
    text: bytes


class _File:
    """An unnamed, append-only file of log records."""

    def __init__(self, directory: str) -> None:
        try:
            fd = _system.unnamed_file(directory)
        except OSError:  # there is no such directory, or it is not writable
            fd = _system.memory_file("zmesh-log")
        self._file = open(fd, "r+b", buffering=0)  # noqa: SIM115  # closed by `close`
        self.size = 0

    def add(self, record: bytes) -> None:
        # After a short write to a full disk, the next record overwrites the incomplete one.
        if os.pwrite(self._file.fileno(), record, self.size) == len(record):
            self.size += len(record)

    def records(self) -> Iterator[_Record]:
        """Yield the records, newest first."""
        fd, end = self._file.fileno(), self.size
        while end > 0:
            start = max(0, end - SCAN_BYTES // 8)
            data = os.pread(fd, end - start, start)
            while len(data) > _HEADER.size:
                (length,) = _LENGTH.unpack_from(data, len(data) - _LENGTH.size)
                if length > len(data):
                    break
                record = data[len(data) - length :]
                _, time, pid, stream, task, actor, name_length = _HEADER.unpack_from(record)
                name = record[_HEADER.size : _HEADER.size + name_length].decode(errors="replace")
                text = record[_HEADER.size + name_length : -_LENGTH.size]
                yield _Record(length, time, pid, stream, task, actor, name, text)
                data = data[: len(data) - length]
            if start + len(data) == end:  # no complete record was found, so the file is corrupt
                return
            end = start + len(data)

    def close(self) -> None:
        self._file.close()


class JobLogs:
    """Stores the worker output of all jobs on one node. Event loop thread only.

    Args:
        directory: where the files are created.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._jobs: dict[PeerID, list[_File]] = {}  # each job's log files, oldest first; the jobs are in LRU order
        self._last = 0.0

    def add(self, job: PeerID, pid: int, actor: bytes, stream: int, texts: list[Lines], now: float) -> None:
        """Store lines that a worker has printed to stdout or stderr. They are lost if they cannot be written."""
        # Keep timestamps strictly increasing, so that readers can use them as pagination cursors.
        self._last = now = max(now, self._last + 1e-6)
        with contextlib.suppress(OSError):
            file = self._current_file(job)
            for name, text, task in texts:
                encoded_name, tail = name.encode(errors="replace")[:255], text[-TEXT_BYTES_MAX:]
                length = _HEADER.size + len(encoded_name) + len(tail) + _LENGTH.size
                header = _HEADER.pack(length, now, pid, stream, task, actor, len(encoded_name))
                file.add(header + encoded_name + tail + _LENGTH.pack(length))

    def _current_file(self, job: PeerID) -> _File:
        """Return the file for a job's next record, rotating its log and evicting the oldest job's log if necessary."""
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
        return files[-1]

    def query(
        self, query: Query, worker_of: Callable[[int, PeerID], ProcessIdentity], clock: float
    ) -> tuple[list[LogChunk], int]:
        """Return the output that matches a query, newest first, and a flag that is 1 if the result was truncated.

        Args:
            worker_of: called with (pid, job); returns the value that identifies the worker in a row.
            clock: the offset from monotonic time to wall-clock time.
        """
        rows: list[LogChunk] = []
        filters, scanned = query.filters, 0
        pid, function, before = filters.get("pid", 0), filters.get("function", ""), filters.get("before", 0.0)
        wanted, task = filters.get("job"), filters.get("task")
        for job in [wanted] if isinstance(wanted, bytes) else list(self._jobs):
            records = (record for file in reversed(self._jobs.get(job, ())) for record in file.records())
            for record in records:
                scanned += record.length
                time = record.time + clock
                if time <= query.since or scanned > SCAN_BYTES or len(rows) >= query.limit:
                    break
                if (
                    (before and time >= before)
                    or (pid and record.pid != pid)
                    or (task and task not in (record.task, record.actor))
                    or not matches_function(record.function, function)
                ):
                    continue
                text = record.text.decode(errors="replace")
                rows.append(LogChunk(worker_of(record.pid, job), time, record.function, record.stream, text))
        return rows, int(scanned > SCAN_BYTES or len(rows) >= query.limit)
