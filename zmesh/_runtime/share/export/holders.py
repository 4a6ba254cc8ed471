"""Remembers across programs which host has cached each block. An entry is only a hint, and may be lost or wrong."""

import contextlib
import os

from zmesh import _system
from zmesh._wire.ids import NODE_ID_BYTES

SLOTS = 1 << 22  # a sparse file of at most 64 MiB; a block displaces any other that has the same slot
_TAG_BYTES = 8
_SLOT_BYTES = _TAG_BYTES + NODE_ID_BYTES


class HolderFile:
    """A hash table in a file, which the programs of one user share."""

    def __init__(self, directory: str) -> None:
        try:
            self._fd = os.open(os.path.join(directory, "holders") if directory else "", os.O_RDWR | os.O_CREAT, 0o600)
        except OSError:
            self._fd = _system.memory_file("zmesh-holders")

    def replace(self, name: bytes, node: bytes) -> bytes:
        """Record the new holder of a block, and return the previous one, or b""."""
        tag, offset = name[:_TAG_BYTES], int.from_bytes(name[_TAG_BYTES:]) % SLOTS * _SLOT_BYTES
        with contextlib.suppress(OSError):
            previous = os.pread(self._fd, _SLOT_BYTES, offset)
            os.pwrite(self._fd, tag + node, offset)
            if previous.startswith(tag) and len(previous) == _SLOT_BYTES:
                return previous[_TAG_BYTES:]
        return b""
