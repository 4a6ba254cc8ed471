"""Folders behind a URL, such as `s3://bucket/results`, by fsspec. Plain paths need none of this."""

import contextlib
import os
import re
from pathlib import Path
from typing import Any

from zmesh.exceptions import ConfigError


def is_url(path: str | os.PathLike[str]) -> bool:
    """Return whether a storage path is a URL; `file://` is not meant."""
    return re.match(r"(?!file:)\w[\w+.-]+://", os.fspath(path)) is not None


def plain_path(path: str | os.PathLike[str]) -> str:
    """Return a path of this host, absolute, of what a user may write for it."""
    return os.path.abspath(os.path.expanduser(os.fspath(path).removeprefix("file://")))


class Storage:
    """A folder behind a URL. It may be used in any thread.

    Args:
        url: e.g. `s3://bucket/results/night`; a plain path in `filesystem`, if that is given.
        filesystem: of fsspec or `pyarrow.fs`, if the URL does not say enough.

    Raises:
        ConfigError: fsspec is not installed, or lacks the package for such URLs; the text names it.

    Example:
        >>> from zmesh.runs.storage import Storage
        >>> Storage("memory://results").read("nothing") is None
        True
    """

    def __init__(self, url: str, filesystem: Any = None) -> None:
        self.url, self._filesystem = url.rstrip("/"), filesystem
        self._sent: dict[str, tuple[int, int, int]] = {}  # {name of a file: its inode, time and size when it was sent}
        try:
            import fsspec

            if filesystem is None:
                self._files, self._root = fsspec.core.url_to_fs(url)
            elif isinstance(filesystem, fsspec.AbstractFileSystem):
                self._files, self._root = filesystem, url
            else:
                from fsspec.implementations.arrow import ArrowFSWrapper

                self._files, self._root = ArrowFSWrapper(filesystem), url
        except (ImportError, ValueError) as error:  # it knows no such protocol, or that needs a package
            advice = ". URLs need fsspec: pip install fsspec" if getattr(error, "name", "") == "fsspec" else ""
            raise ConfigError(f"cannot use {url}: {error}{advice}") from error

    def _at(self, name: str) -> str:
        return f"{self._root.rstrip('/')}/{name}".rstrip("/")

    def place(self, name: str) -> tuple[str, Any]:
        """Return (URL, filesystem) of a folder in this one, as `Storage` and `Checkpoint` take them."""
        return f"{self.url}/{name}", self._filesystem

    def write(self, name: str, content: bytes) -> None:
        """Write a file. On object stores it appears whole or not at all.

        Raises:
            OSError: it cannot be written.
        """
        path = self._at(name)
        self._files.makedirs(path.rpartition("/")[0], exist_ok=True)
        self._files.pipe_file(path, content)

    def read(self, name: str, nbytes: int | None = None) -> bytes | None:
        """Return the content of a file, or only its first `nbytes`; None if there is no such file."""
        try:
            return bytes(self._files.cat_file(self._at(name), end=nbytes))
        except FileNotFoundError:
            return None

    def has(self, name: str) -> bool:
        """Return whether there is such a file or folder."""
        return bool(self._files.exists(self._at(name)))

    def files(self, name: str) -> list[tuple[str, int, float]]:
        """Return (name, bytes, seconds since 1970 when it was written) of all files below the folder `name`."""
        found = self._files.find(self._at(name), detail=True)
        root = self._root.strip("/")
        return [
            (os.path.relpath(path.strip("/"), root), told.get("size") or 0, _written_s(told))
            for path, told in found.items()
        ]

    def send(self, folder: str, name: str) -> None:
        """Have the folder `name` hold the files of a local folder, and no others. Use one thread for all calls.

        Files go once, unless they change. The others are removed last, so that a whole checkpoint is always there.
        """
        files = {f"{name}/{one.relative_to(folder)}": one for one in sorted(Path(folder).rglob("*")) if one.is_file()}
        for place, file in files.items():
            with contextlib.suppress(FileNotFoundError):  # of a checkpoint that was removed meanwhile
                told = file.stat()
                if self._sent.get(place) != (mark := (told.st_ino, told.st_mtime_ns, told.st_size)):
                    self.write(place, file.read_bytes())
                    self._sent[place] = mark
        wanted = {str(one) for place in map(Path, files) for one in (place, *place.parents)}
        for path in self._files.find(self._at(name), withdirs=True):
            if (place := os.path.relpath(path.strip("/"), self._root.strip("/"))) not in wanted:
                self._sent.pop(place, None)
                self.remove(place)

    def fetch(self, name: str, folder: str) -> None:
        """Copy the files of the folder `name` into a local folder, which is made. There may be none."""
        base = self._at(name)
        for path in self._files.find(base):
            target = Path(folder, os.path.relpath(path, base))
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(self._files.cat_file(path))

    def rename(self, ending: str) -> None:
        """Add an ending to the name of this folder."""
        self._files.mv(self._root, f"{self._root}{ending}", recursive=True)

    def remove(self, name: str) -> None:
        """Remove a folder or a file, if it is there."""
        if self._files.exists(self._at(name)):
            self._files.rm(self._at(name), recursive=True)


def _written_s(told: dict[str, Any]) -> float:
    """Return when a file was written. Each kind of storage has another name for it."""
    for name in ("LastModified", "mtime", "last_modified", "updated", "created"):
        found = told.get(name)
        if found is not None:
            return float(found.timestamp()) if hasattr(found, "timestamp") else float(found)
    return 0.0
