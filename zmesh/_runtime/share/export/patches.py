"""Merges what a host has changed in mapped pages into a file that other machines may have changed too.

A kernel writes back whole pages, which would undo the changes of others to the rest of each page.

Source: the twins and diffs of TreadMarks, Keleher et al., USENIX Winter 1994.
"""

import re

_MASK = b"\0" + b"\xff" * 255
_RUN = re.compile(rb"\xff+")  # even a short gap is left alone, as a local process may be writing to it


def merge(original: bytes, changed: bytes, current: bytes) -> list[tuple[int, bytes]] | None:
    """Return the (offset, data) to write, or None if both sides have changed a byte. Missing bytes count as zeros."""
    size = len(changed)
    base, ours, theirs = (int.from_bytes(data[:size], "little") for data in (original, changed, current))
    mask = (base ^ ours).to_bytes(size, "little").translate(_MASK)
    if base != theirs and (base ^ theirs) & int.from_bytes(mask, "little"):
        return None
    return [(run.start(), changed[run.start() : run.end()]) for run in _RUN.finditer(mask)]
