"""Tells hosts whether they may keep what they have read of a file.

A small file's version is the list of its blocks' keys. A large one's is its size and times, on the few file systems
where every change shows in those. Elsewhere it has none, and a host asks for the key of each block after each `open`.
"""

import contextlib
import os

from zmesh._base.bounded import BoundedDict
from zmesh._runtime.share import sealing
from zmesh._runtime.share.protocol import BLOCK_BYTES, HASHED_BYTES_MAX, Attributes
from zmesh._system import exports

# A file may change again within this time without getting another timestamp: a tick of the kernel, or a second.
TICK_NS, COARSE_TICK_NS = 20_000_000, 1_100_000_000
TRACKED_MAX = 10_000
_SECRET_BYTES = 32


class Versions:
    """The keys and versions of one export.

    Args:
        directory: Keeps the secret of the keys, so that the user's later programs find their blocks cached. May be "".
    """

    def __init__(self, directory: str) -> None:
        self._secret = _load_secret(directory)
        # The latest versions that a write through a mapping would end.
        self._tracked: BoundedDict[bytes, None] = BoundedDict(TRACKED_MAX)

    def key_of(self, data: bytes | memoryview) -> bytes:
        """Return the key of a block."""
        return sealing.key_of(self._secret, data)

    def of(self, fd: int, path: bytes, attributes: Attributes, checked_ns: int) -> bytes:
        """Return the version of a file, or b"".

        Args:
            checked_ns: A time before the attributes were read.
        """
        if attributes.size <= HASHED_BYTES_MAX:
            data = memoryview(os.pread(fd, attributes.size + 1, 0))
            blocks = (data[start : start + BLOCK_BYTES] for start in range(0, len(data), BLOCK_BYTES))
            return b"".join(map(self.key_of, blocks)) if len(data) == attributes.size else b""
        version = attributes.stamp
        if version in self._tracked:
            return version
        if not is_exact(fd, path, attributes, checked_ns):
            return b""
        self._tracked[version] = None
        return version


def is_exact(fd: int, path: bytes, attributes: Attributes, checked_ns: int) -> bool:
    """Return whether any later change of a file will change its stamp."""
    tick_ns = TICK_NS if attributes.changed_ns % 10**9 else COARSE_TICK_NS
    return attributes.changed_ns + tick_ns <= checked_ns and exports.track_changes(fd, path)


def _load_secret(directory: str) -> bytes:
    """The first program creates it. Losing or replacing it costs only the use of what hosts have cached."""
    secret, path = os.urandom(_SECRET_BYTES), os.path.join(directory, "secret")
    if directory:
        with contextlib.suppress(OSError), open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b", 0) as file:
            if len(stored := file.read()) == _SECRET_BYTES:
                return stored
            os.pwrite(file.fileno(), secret, 0)
            file.truncate(_SECRET_BYTES)
    return secret
