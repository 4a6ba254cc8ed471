"""Remote directories such as `s3://bucket/results`, accessed through fsspec. Local paths do not need fsspec."""

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from zmesh._base.extras import missing_package
from zmesh._base.urls import join, redact, redacted_errors, split_query
from zmesh.exceptions import ConfigError

_OBJECT_STORES = ("s3://", "s3a://", "gs://", "gcs://", "abfs://", "az://")
_S3_OPTIONS = ("endpoint_override", "scheme", "region", "access_key", "secret_key", "session_token")


def is_url(path: str | os.PathLike[str]) -> bool:
    """Return whether a storage path is a URL other than `file://`."""
    return re.match(r"(?!file:)\w[\w+.-]+://", os.fspath(path)) is not None


def plain_path(path: str | os.PathLike[str]) -> str:
    """Return an absolute local path, expanding `~` and removing a `file://` prefix."""
    return os.path.abspath(os.path.expanduser(os.fspath(path).removeprefix("file://")))


class Storage:
    """A directory in remote storage. It can be used from any thread and sees writes by other processes.

    Args:
        url: A URL such as `s3://bucket/results/night`, or a path if `filesystem` is given. An S3 URL may include
            credentials and options in Arrow's syntax: `s3://KEY:SECRET@bucket/night?endpoint_override=host:9000`.
        filesystem: An fsspec or `pyarrow.fs` filesystem, for settings that a URL cannot express.

    Raises:
        ConfigError: fsspec, or the package that it needs for this URL scheme, is not installed.

    Example:
        >>> from zmesh._runs.storage import Storage
        >>> Storage("memory://results").read("nothing") is None
        True
    """

    def __init__(self, url: str, filesystem: Any = None) -> None:
        base, query = split_query(url)
        self.url, self._filesystem = base.rstrip("/") + query, filesystem
        self._sent: dict[str, tuple[int, int, int]] = {}  # {file name: (inode, mtime, size) at its last upload}
        try:
            import fsspec

            if filesystem is None:
                plain, options = _for_fsspec(url)
                with redacted_errors():
                    self._files, self._root = fsspec.core.url_to_fs(plain, **options)
            elif isinstance(filesystem, fsspec.AbstractFileSystem):
                self._files, self._root = filesystem, url
            else:
                from fsspec.implementations.arrow import ArrowFSWrapper

                self._files, self._root = ArrowFSWrapper(filesystem), url
        except (ImportError, ValueError) as error:  # the protocol is unknown or needs another package
            if getattr(error, "name", "") == "fsspec":
                raise missing_package(f"the URL {redact(url)}", "fsspec") from error
            raise ConfigError(f"cannot use {redact(url)}: {error}") from error

    @contextlib.contextmanager
    def _connected(self) -> Iterator[Any]:
        """Yield the filesystem with its listing cache cleared, and convert client errors to OSError."""
        layer = self._files
        while layer is not None:  # the user's may be a wrapper, of fsspec or of Arrow
            if hasattr(layer, "invalidate_cache"):
                layer.invalidate_cache()
            layer = getattr(layer, "fs", None) or getattr(layer, "handler", None)
        with redacted_errors():
            try:
                yield self._files
            except (OSError, MemoryError):
                raise
            except Exception as error:
                raise OSError(f"cannot use {self.url}: {type(error).__name__}: {error}") from error

    def _find(self, name: str, *, withdirs: bool = False) -> dict[str, Any]:
        """Return {path: details} for everything under a directory. A failed listing raises an error."""
        with self._connected() as files:
            found: dict[str, Any] = files.find(self._at(name), withdirs=withdirs, detail=True)
            if not found:  # most filesystems hide the errors of `find`
                with contextlib.suppress(FileNotFoundError):
                    files.ls(self._at(name))
            return found

    def _at(self, name: str) -> str:
        return f"{self._root.rstrip('/')}/{name}".rstrip("/")

    def locate(self, name: str) -> tuple[str, Any]:
        """Return the (URL, filesystem) arguments for a `Storage` or `Checkpoint` in a subdirectory."""
        return join(self.url, name), self._filesystem

    def write(self, name: str, content: bytes) -> None:
        """Write a file. On object stores the write is atomic.

        Raises:
            OSError: The file cannot be written.
        """
        path = self._at(name)
        with self._connected() as files:
            files.makedirs(path.rpartition("/")[0], exist_ok=True)
            files.pipe_file(path, content)

    def read(self, name: str, nbytes: int | None = None) -> bytes | None:
        """Return the content of a file, or its first `nbytes` bytes. Return None if the file does not exist."""
        try:
            with self._connected() as files:
                return bytes(files.cat_file(self._at(name), end=nbytes))
        except FileNotFoundError:
            return None

    def has(self, name: str) -> bool:
        """Return whether a file or directory exists."""
        try:
            with self._connected() as files:
                files.info(self._at(name))  # `exists` would return False for any error
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def files(self, name: str) -> list[tuple[str, int, float]]:
        """Return (name, size in bytes, modification time as a Unix timestamp) for each file under `name`."""
        found = self._find(name)
        root = self._root.strip("/")
        return [
            (os.path.relpath(path.strip("/"), root), info.get("size") or 0, _written_s(info))
            for path, info in found.items()
        ]

    def send(self, folder: str, name: str) -> None:
        """Mirror a local directory to the remote directory `name`. Make all calls from the same thread.

        Unchanged files are not uploaded again. Stale files are deleted last, so a complete checkpoint always exists.
        """
        files = {f"{name}/{one.relative_to(folder)}": one for one in sorted(Path(folder).rglob("*")) if one.is_file()}
        for place, file in files.items():
            with contextlib.suppress(FileNotFoundError):  # of a checkpoint that was removed meanwhile
                info = file.stat()
                if self._sent.get(place) != (mark := (info.st_ino, info.st_mtime_ns, info.st_size)):
                    self.write(place, file.read_bytes())
                    self._sent[place] = mark
        wanted = {str(one) for place in map(Path, files) for one in (place, *place.parents)}
        for path in self._find(name, withdirs=True):
            if (place := os.path.relpath(path.strip("/"), self._root.strip("/"))) not in wanted:
                self._sent.pop(place, None)
                self.remove(place)

    def fetch(self, name: str, folder: str) -> None:
        """Download the files under `name`, if there are any, to a local directory, creating it as needed."""
        base = self._at(name)
        for path in self._find(name):
            inside = Path(os.path.relpath(path, base))
            if os.pardir in inside.parts:  # object keys can be arbitrary strings
                raise OSError(f"{path} in {redact(self.url)} would be written outside of {folder}")
            target = folder / inside
            target.parent.mkdir(parents=True, exist_ok=True)
            with self._connected() as files:
                target.write_bytes(files.cat_file(path))

    def rename(self, ending: str) -> None:
        """Append a suffix to the name of this directory."""
        with self._connected() as files:
            if not files.async_impl:
                files.mv(self._root, f"{self._root}{ending}", recursive=True)
                return
            # An object store has no folders, and `mv` fails when it tries to copy one.
            root, paths = self._at(""), list(self._find(""))
            for path in paths:
                files.cp_file(path, f"{root}{ending}/{os.path.relpath(path, root)}")
            for path in paths:
                files.rm_file(path)

    def remove(self, name: str) -> None:
        """Remove a file or directory if it exists."""
        if self.has(name):
            with contextlib.suppress(FileNotFoundError), self._connected() as files:  # another process was faster
                files.rm(self._at(name), recursive=True)


def _for_fsspec(url: str) -> tuple[str, dict[str, Any]]:
    """Convert a URL to fsspec's syntax, and return it with the filesystem options.

    Raises:
        ValueError: An S3 URL has an unknown option.
    """
    options: dict[str, Any] = {"use_listings_cache": False} if url.startswith(_OBJECT_STORES) else {}
    base, query = split_query(url)
    found = re.fullmatch(r"(s3a?://)(?:([^/:@]+):(.*?)@)?(.*)", base, re.DOTALL)
    if found is None:
        return url, options
    from urllib.parse import parse_qsl, unquote

    given = dict(parse_qsl(query[1:].replace("+", "%2B")))
    if unknown := given.keys() - _S3_OPTIONS:
        raise ValueError(f"unknown option {min(unknown)!r}; valid options are {', '.join(_S3_OPTIONS)}")
    if found[2]:
        given |= {"access_key": unquote(found[2]), "secret_key": unquote(found[3])}
    if endpoint := given.get("endpoint_override"):
        options["endpoint_url"] = endpoint if "://" in endpoint else f"{given.get('scheme', 'https')}://{endpoint}"
    if "region" in given:
        options["client_kwargs"] = {"region_name": given["region"]}
    names = {"access_key": "key", "secret_key": "secret", "session_token": "token"}
    return found[1] + found[4], options | {names[name]: given[name] for name in names if name in given}


def _written_s(info: dict[str, Any]) -> float:
    """Return a file's modification time. Each storage backend uses a different key for it."""
    for name in ("LastModified", "mtime", "last_modified", "updated", "created"):
        found = info.get(name)
        if found is not None:
            return float(found.timestamp()) if hasattr(found, "timestamp") else float(found)
    return 0.0
