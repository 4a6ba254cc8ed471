"""Writes and reads the log of a job, rotates it, and keeps its stdout and stderr apart.

A log consists of segments, whose file names end with their offset in the whole output. Each segment has an index file
of the positions at which it switches from one stream to the other. Each segment starts with stdout.
"""

import bisect
import contextlib
import glob
import os
import select
from array import array
from collections.abc import Iterable, Iterator
from itertools import chain, pairwise

from zmesh._jobs.log_directory import recreate

STDOUT, STDERR = 0, 1
SEGMENT_BYTES = 32 << 20  # rotation keeps at least one full segment and the current one
# A log is rotated only beyond this size, or beyond this fraction of the free space on its disk.
LOG_BYTES_MAX, LOG_FREE_FRACTION_MAX = 1 << 30, 0.1
_PIPE_BYTES_MAX = 1 << 20  # Source: pipe(7), the default of pipe-max-size


def offsets(log: str) -> list[int]:
    """Return the offsets of the existing segments of a log, in ascending order."""
    return sorted(int(path.rpartition("@")[2]) for path in glob.glob(f"{glob.escape(log)}@*[0-9]"))


def rotate(log: str, before: int) -> None:
    """Remove the segments that end at least SEGMENT_BYTES before an offset."""
    for start, end in pairwise(offsets(log)):
        if end + SEGMENT_BYTES <= before:
            for path in (f"{log}@{start}", f"{log}@{start}-streams"):
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(path)


def copy_to_log(pipes: list[int], log: str, pidfd: int, *, rotates: bool, ending: Iterable[bytes] = ()) -> None:
    """Copy the pipes [stdout] or [stdout, stderr] of a command to its log, until its `pidfd` is readable.

    Args:
        ending: Is iterated afterwards, and logged like stderr.

    Raises:
        OSError: The log cannot be written.
    """
    chunks, offset = chain(_chunks(pipes, pidfd), ((len(pipes) - 1, data) for data in ending)), 0
    chunk = next(chunks, None)
    while chunk is not None:
        recreate(os.path.dirname(log))
        with open(f"{log}@{offset}-streams", "ab") as index, open(f"{log}@{offset}", "ab") as file:
            if rotates:
                disk = os.fstatvfs(file.fileno())
                free_bytes = disk.f_bavail * disk.f_frsize
                rotate(log, offset - int(min(LOG_BYTES_MAX, free_bytes * LOG_FREE_FRACTION_MAX)))
            current = STDOUT
            while chunk is not None and file.tell() < SEGMENT_BYTES and os.path.exists(file.name):
                stream, data = chunk
                if stream != current:  # write the index first, so that it covers all data that a reader sees
                    current = stream
                    array("Q", [file.tell()]).tofile(index)
                    index.flush()
                offset += file.write(data)
                file.flush()
                chunk = next(chunks, None)


def _chunks(pipes: list[int], pidfd: int) -> Iterator[tuple[int, bytes]]:
    streams, has_exited = {pipe: stream for stream, pipe in enumerate(pipes)}, False
    while not has_exited:
        has_exited = pidfd in select.select([pidfd, *streams], [], [])[0]
        for pipe in select.select(list(streams), [], [], 0)[0]:
            if data := os.read(pipe, _PIPE_BYTES_MAX):
                yield streams[pipe], data
            else:
                del streams[pipe]


def read(log: str, start: int, size: int) -> list[tuple[int, bytes]] | None:
    """Return up to `size` bytes from offset `start` as a list of (stream, bytes), or None if that part is gone."""
    offset = max((offset for offset in offsets(log) if offset <= start), default=0)
    start -= offset
    switches = array("Q")
    try:
        with open(f"{log}@{offset}", "rb") as file:
            data = os.pread(file.fileno(), size, start)
    except FileNotFoundError:
        return None
    with contextlib.suppress(FileNotFoundError), open(f"{log}@{offset}-streams", "rb") as index:
        switches.fromfile(index, os.fstat(index.fileno()).st_size // switches.itemsize)
    first, last = bisect.bisect_right(switches, start), bisect.bisect_left(switches, start + len(data))
    cuts = [0, *(position - start for position in switches[first:last]), len(data)]
    return [(number % 2, data[begin:end]) for number, (begin, end) in enumerate(pairwise(cuts), first) if begin < end]


def tail(log: str, size: int) -> tuple[bytes, int]:
    """Return the last `size` bytes of a log and the offset of its end, which is 0 if there is no log."""
    data, end = b"", 0
    for offset in offsets(log)[-2:]:
        with contextlib.suppress(FileNotFoundError), open(f"{log}@{offset}", "rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - size))
            data = (data if end == offset else b"") + file.read(size)
            end = offset + file.tell()
    return data[-size:], end
