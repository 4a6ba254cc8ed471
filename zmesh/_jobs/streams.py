"""Keeps stdout and stderr of a job apart, although they share one log.

An index beside the log lists the offsets at which it switches from one stream to the other. It starts with stdout.
"""

import bisect
import os
import select
from array import array
from itertools import pairwise

STDOUT, STDERR = 0, 1
_PIPE_BYTES_MAX = 1 << 20  # Source: pipe(7), the default of pipe-max-size


def _index_of(log: str) -> str:
    return f"{log}-streams"


def copy_to_log(pipes: list[int], log: str, ended: int) -> None:
    """Copy the pipes [stdout, stderr] of a command to its log, until the descriptor `ended` is readable.

    Raises:
        OSError: the log cannot be written.
    """
    streams, current = {pipe: stream for stream, pipe in enumerate(pipes)}, STDOUT
    with open(log, "ab") as file, open(_index_of(log), "ab") as index:
        is_over = False
        while not is_over:
            is_over = ended in select.select([ended, *streams], [], [])[0]
            for pipe in select.select(list(streams), [], [], 0)[0]:
                data = os.read(pipe, _PIPE_BYTES_MAX)
                if not data:
                    del streams[pipe]
                    continue
                if streams[pipe] != current:  # the index comes first, so that it covers all that a reader finds
                    current = streams[pipe]
                    array("Q", [file.tell()]).tofile(index)
                    index.flush()
                file.write(data)
                file.flush()


def split(log: str, start: int, data: bytes) -> list[tuple[int, bytes]]:
    """Return `data`, which was read from a log at offset `start`, as a list of (stream, bytes)."""
    switches = array("Q")
    if data and os.path.exists(_index_of(log)):
        with open(_index_of(log), "rb") as index:
            switches.fromfile(index, os.fstat(index.fileno()).st_size // switches.itemsize)
    first, last = bisect.bisect_right(switches, start), bisect.bisect_left(switches, start + len(data))
    cuts = [0, *(offset - start for offset in switches[first:last]), len(data)]
    return [(number % 2, data[begin:end]) for number, (begin, end) in enumerate(pairwise(cuts), first) if begin < end]
