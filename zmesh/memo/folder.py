"""Values in files, in a folder or behind a URL. A file is there whole, or it counts as missing.

A file holds a header with its format, a pickled value with its buffers, then a checksum. It is written under another
name and renamed.
"""

import contextlib
import os
import time
import uuid
import zlib
from collections.abc import Iterator
from typing import Any

from zmesh import stored
from zmesh._dataclass import dataclass
from zmesh._urls import join, redact
from zmesh.exceptions import ConfigError
from zmesh.runs.storage import Storage, is_url, plain_path
from zmesh.runtime.values import serialization

_CHECKSUM_BYTES = 4
_PARTIAL = ".partial"
ABANDONED_S = 3600.0  # a partial file that was not written to for so long is of a process that has died


@dataclass(slots=True)
class File:
    """A file of a folder: its name, its size in bytes, and when it was last used, in seconds since 1970."""

    name: str
    nbytes: int
    used_s: float


class Folder:
    """A folder of values. Any thread, and any number of processes at once.

    Args:
        path: of a directory, which is made when something is written; or a URL, for which fsspec must be installed.

    Raises:
        ConfigError: `path` is no path, or fsspec does not know such URLs.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        if not isinstance(path, str | os.PathLike) or not os.fspath(path):
            raise ConfigError(f"a folder for results must be a path or a URL, not {path!r}")
        self._far = Storage(os.fspath(path)) if is_url(path) else None
        self.is_url = self._far is not None
        self.path = os.fspath(path) if self._far is not None else plain_path(path)

    def __reduce__(self) -> tuple[Any, ...]:
        return Folder, (self.path,)

    def __str__(self) -> str:
        return redact(self.path)

    def describe(self, name: str) -> str:
        """Return the path or URL of a file for messages, without credentials."""
        return redact(join(self.path, name))

    def write(self, name: str, value: Any) -> None:
        """Write a value to the file `name`, which may name folders too.

        Raises:
            SerializationError: the value cannot be pickled, or holds refs, which end with their program.
            OSError: the file cannot be written. An older one of that name is unchanged.
        """
        parts = [stored.HEADER, *serialization.inline_parts(stored.pack(value, name))]
        checksum = 0
        for part in parts:
            checksum = zlib.crc32(part, checksum)
        self.write_bytes(name, [*parts, checksum.to_bytes(_CHECKSUM_BYTES, "little")])

    def write_bytes(self, name: str, parts: list[Any], *, replace: bool = True) -> None:
        """Write bytes to the file `name`, all or nothing.

        Args:
            replace: of two processes that write the same file, the last one's stays; else the first one's.

        Raises:
            OSError: as `write`.
        """
        if self._far is not None:
            self._far.write(name, b"".join(parts))
            return
        path = os.path.join(self.path, name)
        partial = f"{path}.{uuid.uuid4().hex[:12]}{_PARTIAL}"
        os.makedirs(os.path.dirname(path), exist_ok=True)
        try:
            with open(partial, "wb") as file:
                file.writelines(parts)
            if replace:
                os.replace(partial, path)
            else:
                with contextlib.suppress(FileExistsError):
                    os.link(partial, path)
                os.unlink(partial)
        except BaseException:
            with contextlib.suppress(OSError):
                os.unlink(partial)
            raise

    def read_bytes(self, name: str) -> bytearray | None:
        """Return the content of a file; None if it is missing."""
        if self._far is not None:
            content = self._far.read(name)
            return None if content is None else bytearray(content)
        try:
            with open(os.path.join(self.path, name), "rb") as file:
                whole = bytearray(os.fstat(file.fileno()).st_size)
                return whole if file.readinto(whole) == len(whole) else None
        except (FileNotFoundError, NotADirectoryError):
            return None

    def read(self, name: str) -> tuple[Any] | None:
        """Return (the value of a file,); None if the file is missing or damaged. Runs user code.

        Raises:
            ConfigError: the file has a newer format.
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
        if self._far is not None:
            header = self._far.read(name, len(stored.HEADER)) or b""
        else:
            with contextlib.suppress(FileNotFoundError), open(os.path.join(self.path, name), "rb", 0) as file:
                header = file.read(len(stored.HEADER))
        stored.check_header(header, self.describe(name))

    def has(self, name: str) -> bool:
        """Return whether there is such a file, and note that it was used."""
        if self._far is not None:
            return self._far.has(name)
        path = os.path.join(self.path, name)
        try:
            os.utime(path)
        except (FileNotFoundError, NotADirectoryError):
            return False
        except PermissionError:  # it belongs to another user
            return os.path.exists(path)
        return True

    def files(self, under: str = "") -> Iterator[File]:
        """Yield all whole files below the folder `under`, in no order."""
        yield from (file for file in self._all(under) if not file.name.endswith(_PARTIAL))

    def names(self, under: str) -> list[str]:
        """Return the names in the folder `under`, from one listing: unlike `files`, with those removed since."""
        if self._far is not None:
            return [os.path.relpath(name, under) for name, _, _ in self._far.files(under)]
        try:
            return os.listdir(os.path.join(self.path, under))
        except (FileNotFoundError, NotADirectoryError):
            return []

    def _all(self, under: str) -> Iterator[File]:
        if self._far is not None:
            yield from (File(*told) for told in self._far.files(under))
            return
        try:
            entries = list(os.scandir(os.path.join(self.path, under)))
        except (FileNotFoundError, NotADirectoryError):
            return
        for entry in entries:
            name = os.path.join(under, entry.name)
            if entry.is_dir(follow_symlinks=False):
                yield from self._all(name)
            else:
                with contextlib.suppress(FileNotFoundError):  # another process removed it
                    told = entry.stat()
                    yield File(name, told.st_size, told.st_mtime)

    def remove(self, name: str) -> None:
        """Remove a file or a folder, if it is there."""
        if self._far is not None:
            self._far.remove(name)
            return
        path = os.path.join(self.path, name)
        try:
            os.unlink(path)
        except IsADirectoryError:
            import shutil

            shutil.rmtree(path, ignore_errors=True)
        except FileNotFoundError:
            pass

    def tidy(self) -> None:
        """Remove partial files of processes that have died."""
        for file in self._all(""):
            if file.name.endswith(_PARTIAL) and file.used_s < time.time() - ABANDONED_S:
                self.remove(file.name)
