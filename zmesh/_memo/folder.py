"""Stores values as files in a local folder or at a URL. An incomplete file counts as missing.

A file consists of a header with the format version, the pickled value with its buffers, and a checksum. It is written
under a temporary name and then renamed.
"""

import contextlib
import os
import stat
import time
import uuid
import zlib
from collections.abc import Iterator
from typing import Any

from zmesh import stored
from zmesh._base.dataclass import dataclass
from zmesh._base.files.local import exists
from zmesh._base.files.locations import is_url, plain_path
from zmesh._base.urls import join, redact
from zmesh._runs.durability import sync
from zmesh._runs.storage import Storage
from zmesh._runtime.share.worker import shared
from zmesh._runtime.values import serialization
from zmesh.exceptions import ConfigError

_CHECKSUM_BYTES = 4
_PARTIAL = ".partial"
ABANDONED_S = 3600.0  # a partial file that is this old was left by a process that died


@dataclass(slots=True)
class File:
    """A file in a folder: its name, its size in bytes, and its last use as a Unix timestamp."""

    name: str
    nbytes: int
    used_s: float


class Folder:
    """A folder of stored values. Safe for concurrent use by any number of threads and processes.

    Args:
        path: A directory, which is created on the first write, or a URL, which requires fsspec.

    Raises:
        ConfigError: `path` is not a path, or fsspec does not support the URL's scheme.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        if not isinstance(path, str | os.PathLike) or not os.fspath(path):
            raise ConfigError(f"the folder must be a path or a URL; got {path!r}")
        self._remote = Storage(os.fspath(path)) if is_url(path) else None
        self.is_url = self._remote is not None
        self.original = os.fspath(path) if self._remote is not None else plain_path(path)
        self.path = shared.locate(self.original)

    def __reduce__(self) -> tuple[Any, ...]:
        return Folder, (self.original,)

    def __str__(self) -> str:
        return redact(self.path)

    def describe(self, name: str) -> str:
        """Return the path or URL of a file for messages, without credentials."""
        return redact(join(self.path, name))

    def write(self, name: str, value: Any, *, is_durable: bool = False) -> None:
        """Write a value to the file `name`, which may include subfolders. See `write_bytes` for `is_durable`.

        Raises:
            SerializationError: The value cannot be pickled, or contains refs, which do not outlive their program.
            OSError: The file cannot be written. An existing file with that name is unchanged.
        """
        parts = [stored.HEADER, *serialization.inline_parts(stored.pack(value, name))]
        checksum = 0
        for part in parts:
            checksum = zlib.crc32(part, checksum)
        self.write_bytes(name, [*parts, checksum.to_bytes(_CHECKSUM_BYTES, "little")], is_durable=is_durable)

    def write_bytes(self, name: str, parts: list[Any], *, replace: bool = True, is_durable: bool = False) -> None:
        """Write bytes to the file `name` atomically.

        Args:
            replace: If two processes write the same file, keep the last version instead of the first.
            is_durable: Wait until the file would survive a power failure.

        Raises:
            OSError: As for `write`.
        """
        if self._remote is not None:
            self._remote.write(name, b"".join(parts))
            return
        path = os.path.join(self.path, name)
        partial = f"{path}.{uuid.uuid4().hex[:12]}{_PARTIAL}"
        os.makedirs(os.path.dirname(path), exist_ok=True)
        try:
            with open(partial, "wb") as file:
                file.writelines(parts)
            if is_durable:
                sync(partial)
            if replace:
                os.replace(partial, path)
            else:
                _rename_unless_present(partial, path)
        except BaseException:
            with contextlib.suppress(OSError):
                os.unlink(partial)
            raise
        if is_durable:
            sync(os.path.dirname(path))

    def read_bytes(self, name: str) -> bytearray | None:
        """Return the content of a file, or None if it is missing."""
        if self._remote is not None:
            content = self._remote.read(name)
            return None if content is None else bytearray(content)
        try:
            with open(os.path.join(self.path, name), "rb") as file:
                buffer = bytearray(os.fstat(file.fileno()).st_size)
                return buffer if file.readinto(buffer) == len(buffer) else None
        except FileNotFoundError, NotADirectoryError:
            return None

    def read(self, name: str) -> tuple[Any] | None:
        """Return a file's value as a 1-tuple, or None if the file is missing or damaged. Runs user code.

        Raises:
            ConfigError: The file has a newer format.
        """
        content = self.read_bytes(name)
        if content is None or len(content) <= _CHECKSUM_BYTES:
            return None
        start = stored.check_header(content, self.describe(name))
        checksum = int.from_bytes(content[-_CHECKSUM_BYTES:], "little")
        checked = memoryview(content)[:-_CHECKSUM_BYTES]
        return (stored.unpack(checked[start:]),) if zlib.crc32(checked) == checksum else None

    def check_format(self, name: str) -> None:
        """Raise ConfigError if the file exists and has a newer format. Reads only its header."""
        header = b""
        if self._remote is not None:
            header = self._remote.read(name, len(stored.HEADER)) or b""
        else:
            with contextlib.suppress(FileNotFoundError), open(os.path.join(self.path, name), "rb", 0) as file:
                header = file.read(len(stored.HEADER))
        stored.check_header(header, self.describe(name))

    def has(self, name: str) -> bool:
        """Return whether the file exists, and mark it as recently used."""
        if self._remote is not None:
            return self._remote.has(name)
        path = os.path.join(self.path, name)
        try:
            os.utime(path)
        except FileNotFoundError, NotADirectoryError:
            return False
        except OSError:  # it belongs to another user, or the disk is read-only
            return exists(path)
        return True

    def files(self, under: str = "") -> Iterator[File]:
        """Yield all complete files below the folder `under`, in arbitrary order."""
        yield from (file for file in self._all(under) if not file.name.endswith(_PARTIAL))

    def names(self, under: str) -> list[str]:
        """Return the names in the folder `under` from one listing. Unlike `files`, it includes removed ones."""
        if self._remote is not None:
            return [os.path.relpath(name, under) for name, _, _ in self._remote.files(under)]
        try:
            return os.listdir(os.path.join(self.path, under))
        except FileNotFoundError, NotADirectoryError:
            return []

    def _all(self, under: str) -> Iterator[File]:
        if self._remote is not None:
            yield from (File(*info) for info in self._remote.files(under))
            return
        try:
            entries = list(os.scandir(os.path.join(self.path, under)))
        except FileNotFoundError, NotADirectoryError:
            return
        for entry in entries:
            name = os.path.join(under, entry.name)
            if entry.is_dir(follow_symlinks=False):
                yield from self._all(name)
            else:
                with contextlib.suppress(FileNotFoundError):  # another process removed it
                    info = entry.stat()
                    yield File(name, info.st_size, info.st_mtime)

    def remove(self, name: str) -> None:
        """Remove a file or folder if it exists."""
        if self._remote is not None:
            self._remote.remove(name)
            return
        path = os.path.join(self.path, name)
        with contextlib.suppress(FileNotFoundError):  # also if another process is faster
            if not stat.S_ISDIR(os.lstat(path).st_mode):
                os.unlink(path)
                return
            for inside in os.listdir(path):
                self.remove(os.path.join(name, inside))
            with contextlib.suppress(OSError):  # another process has just saved there; an empty folder does no harm
                os.rmdir(path)

    def remove_partial_files(self) -> None:
        """Remove the partial files left by processes that died."""
        for file in self._all(""):
            if file.name.endswith(_PARTIAL) and file.used_s < time.time() - ABANDONED_S:
                self.remove(file.name)


def _rename_unless_present(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except FileExistsError:
        pass
    except OSError:  # FAT, SMB and mounted buckets have no hard links
        if not exists(target):
            os.replace(source, target)
            return
    os.unlink(source)
