"""The blocks of shared files on a host's disk, which all programs of one account use.

Each block is a file that is sealed, so a crash or a concurrent writer causes only a miss. The name selects
one of SHARDS directories, and each is limited separately, so no index is needed.
"""

import contextlib
import errno
import os

from zmesh._runtime.share.protocol import ExplainedError
from zmesh._runtime.share.sealing import KEY_BYTES, scramble
from zmesh._runtime.share.settings import cache_directory

BYTES_MAX = 10 << 30
FREE_BYTES_MIN = 1 << 30  # nothing is stored on a disk with less room
SHARDS = 256
_TRIMS = 32  # how often a shard is trimmed, on average, while its contents are replaced once
_TRIMMED_FRACTION = 0.9
_CHECKED_BYTES = 16 << 20  # a smaller twin is exempt from the limits
_PAGE_BYTES = 4096
_HOLE = bytes(_PAGE_BYTES)


class BlockCache:
    """The sealed blocks on this host's disk. No method fails.

    Its directory may be deleted at any time. If that cannot be created, it stores nothing.
    """

    def __init__(self, root: str, bytes_max: int = BYTES_MAX) -> None:
        self._root = root
        self._directory = cache_directory(root)
        self._shard_bytes = bytes_max // SHARDS

    def _path(self, name: bytes) -> str:
        return f"{self._directory}/{name[0]:02x}/{name.hex()}" if self._directory and len(name) == KEY_BYTES else ""

    def __contains__(self, name: bytes) -> bool:
        return os.access(self._path(name), os.F_OK)

    def get(self, name: bytes) -> bytes | None:
        """Return a block, and mark it as recently used."""
        with contextlib.suppress(OSError), open(self._path(name), "rb", 0) as file:
            os.utime(file.fileno())
            return file.readall()
        return None

    def put(self, name: bytes, data: bytes) -> None:
        """Store a block if there is room."""
        with contextlib.suppress(OSError):
            try:
                self._store(name, data)
            except FileNotFoundError:
                self._directory = cache_directory(self._root)
                os.mkdir(os.path.dirname(self._path(name)), 0o700)
                self._store(name, data)

    def _store(self, name: bytes, data: bytes) -> None:
        path = self._path(name)
        shard, _, _ = path.rpartition("/")
        space = os.statvfs(shard)
        if space.f_bavail * space.f_frsize >= FREE_BYTES_MIN:
            fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
            try:
                os.write(fd, data)
            finally:
                os.close(fd)
        if int.from_bytes(name[1:]) % self._shard_bytes < _TRIMS * (len(data) + _PAGE_BYTES):
            self._trim(shard)

    def _trim(self, shard: str) -> None:
        with os.scandir(shard) as entries:
            blocks = [(entry.stat().st_mtime_ns, entry.stat().st_size, entry.path) for entry in entries]
        room = self._shard_bytes * _TRIMMED_FRACTION
        for _, nbytes, path in sorted(blocks, reverse=True):
            room -= nbytes + _PAGE_BYTES
            if room < 0:
                os.unlink(path)

    def new_twin(self) -> "TwinFile":
        """Return an empty twin."""
        return TwinFile(cache_directory(self._root))


class TwinFile:
    """A copy of what the kernel has cached of a file, against which changes in mapped pages are found.

    It is a sparse, encrypted file without a name. Most files are never mapped, so failures wait for `read`. Only whole
    pages are stored, and one of zeros is a hole.
    """

    def __init__(self, directory: str) -> None:
        import tempfile

        self._fd, self._problem, self._key = -1, "", os.urandom(KEY_BYTES)
        try:
            with tempfile.TemporaryFile(dir=directory or None) as file:
                self._fd = os.dup(file.fileno())
        except OSError as error:
            self._problem = str(error)

    def write(self, offset: int, data: bytes) -> None:
        """Record contents."""
        try:
            if self._problem:
                return
            head, tail = offset % _PAGE_BYTES, -(offset + len(data)) % _PAGE_BYTES
            data = self.read(offset - head, head) + data + self.read(offset + len(data), tail)
            data = scramble(self._key, offset := offset - head, data)
            while data:
                written = os.pwrite(self._fd, data, offset)
                offset, data = offset + written, data[written:]
            if offset > _CHECKED_BYTES:
                space = os.fstatvfs(self._fd)
                if space.f_bavail * space.f_frsize < FREE_BYTES_MIN or os.fstat(self._fd).st_blocks * 512 > BYTES_MAX:
                    raise OSError(f"that exceeds {BYTES_MAX >> 30} GiB, or would fill its disk")
        except OSError as error:
            self._problem = str(error)
            self.close()

    def truncate(self, size: int) -> None:
        """Forget the contents beyond a size."""
        with contextlib.suppress(OSError):
            os.ftruncate(self._fd, size + -size % _PAGE_BYTES)
            if size % _PAGE_BYTES:
                self.write(size, bytes(-size % _PAGE_BYTES))

    def read(self, offset: int, size: int) -> bytes:
        """Return the recorded contents, or raise OSError if any were lost."""
        if self._problem:
            note = f"it is mapped into memory, and this host cannot keep a copy of the part in use: {self._problem}"
            raise ExplainedError(errno.ENOSPC, note)
        if not size:
            return b""
        head = offset % _PAGE_BYTES
        stored = os.pread(self._fd, head + size + -(offset + size) % _PAGE_BYTES, offset - head)
        data = bytearray(scramble(self._key, offset - head, stored))
        for start in range(0, len(stored), _PAGE_BYTES):
            if stored.startswith(_HOLE, start):
                data[start : start + _PAGE_BYTES] = _HOLE
        return bytes(data[head : head + size]).ljust(size, b"\0")

    def close(self) -> None:
        """Free the file."""
        if self._fd >= 0:
            os.close(self._fd)
        self._fd = -1
