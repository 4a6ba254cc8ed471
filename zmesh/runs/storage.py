"""Folders behind a URL, such as `s3://bucket/results`, by fsspec. Plain paths need none of this."""

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from zmesh._urls import join, redact, redacted_errors, split_query
from zmesh.exceptions import ConfigError

_OBJECT_STORES = ("s3://", "s3a://", "gs://", "gcs://", "abfs://", "az://")
_S3_OPTIONS = ("endpoint_override", "scheme", "region", "access_key", "secret_key", "session_token")


def is_url(path: str | os.PathLike[str]) -> bool:
    """Return whether a storage path is a URL; `file://` is not meant."""
    return re.match(r"(?!file:)\w[\w+.-]+://", os.fspath(path)) is not None


def plain_path(path: str | os.PathLike[str]) -> str:
    """Return a path of this host, absolute, of what a user may write for it."""
    return os.path.abspath(os.path.expanduser(os.fspath(path).removeprefix("file://")))


class Storage:
    """A folder behind a URL. It may be used in any thread, and sees what other processes have written.

    Args:
        url: e.g. `s3://bucket/results/night`; a plain path in `filesystem`, if that is given. An S3 URL may have
            credentials and options as for Arrow: `s3://KEY:SECRET@bucket/night?endpoint_override=host:9000`.
        filesystem: of fsspec or `pyarrow.fs`, if the URL does not say enough.

    Raises:
        ConfigError: fsspec is not installed, or lacks the package for such URLs; the text names it.

    Example:
        >>> from zmesh.runs.storage import Storage
        >>> Storage("memory://results").read("nothing") is None
        True
    """

    def __init__(self, url: str, filesystem: Any = None) -> None:
        base, query = split_query(url)
        self.url, self._filesystem = base.rstrip("/") + query, filesystem
        self._sent: dict[str, tuple[int, int, int]] = {}  # {name of a file: its inode, time and size when it was sent}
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
        except (ImportError, ValueError) as error:  # it knows no such protocol, or that needs a package
            advice = ". URLs need fsspec: pip install fsspec" if getattr(error, "name", "") == "fsspec" else ""
            raise ConfigError(f"cannot use {redact(url)}: {error}{advice}") from error

    @contextlib.contextmanager
    def _connected(self) -> Iterator[Any]:
        """Give the filesystem without cached listings. Whatever its client raises becomes an OSError."""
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
        """Return {path: details} of all that is below a folder. A listing that fails is an error, never empty."""
        with self._connected() as files:
            found: dict[str, Any] = files.find(self._at(name), withdirs=withdirs, detail=True)
            if not found:  # most filesystems hide the errors of `find`
                with contextlib.suppress(FileNotFoundError):
                    files.ls(self._at(name))
            return found

    def _at(self, name: str) -> str:
        return f"{self._root.rstrip('/')}/{name}".rstrip("/")

    def place(self, name: str) -> tuple[str, Any]:
        """Return (URL, filesystem) of a folder in this one, as `Storage` and `Checkpoint` take them."""
        return join(self.url, name), self._filesystem

    def write(self, name: str, content: bytes) -> None:
        """Write a file. On object stores it appears whole or not at all.

        Raises:
            OSError: it cannot be written.
        """
        path = self._at(name)
        with self._connected() as files:
            files.makedirs(path.rpartition("/")[0], exist_ok=True)
            files.pipe_file(path, content)

    def read(self, name: str, nbytes: int | None = None) -> bytes | None:
        """Return the content of a file, or only its first `nbytes`; None if there is no such file."""
        try:
            with self._connected() as files:
                return bytes(files.cat_file(self._at(name), end=nbytes))
        except FileNotFoundError:
            return None

    def has(self, name: str) -> bool:
        """Return whether there is such a file or folder."""
        try:
            with self._connected() as files:
                files.info(self._at(name))  # `exists` takes any error for a no
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def files(self, name: str) -> list[tuple[str, int, float]]:
        """Return (name, bytes, seconds since 1970 when it was written) of all files below the folder `name`."""
        found = self._find(name)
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
        for path in self._find(name, withdirs=True):
            if (place := os.path.relpath(path.strip("/"), self._root.strip("/"))) not in wanted:
                self._sent.pop(place, None)
                self.remove(place)

    def fetch(self, name: str, folder: str) -> None:
        """Copy the files of the folder `name` into a local folder, which is made. There may be none."""
        base = self._at(name)
        for path in self._find(name):
            inside = Path(os.path.relpath(path, base))
            if os.pardir in inside.parts:  # a key is any text
                raise OSError(f"{path} in {redact(self.url)} would be written outside of {folder}")
            target = folder / inside
            target.parent.mkdir(parents=True, exist_ok=True)
            with self._connected() as files:
                target.write_bytes(files.cat_file(path))

    def rename(self, ending: str) -> None:
        """Add an ending to the name of this folder."""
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
        """Remove a folder or a file, if it is there."""
        if self.has(name):
            with contextlib.suppress(FileNotFoundError), self._connected() as files:  # another process was faster
                files.rm(self._at(name), recursive=True)


def _for_fsspec(url: str) -> tuple[str, dict[str, Any]]:
    """Return a URL as fsspec reads it, and the options of its filesystem.

    Raises:
        ValueError: an S3 URL has an unknown option.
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


def _written_s(told: dict[str, Any]) -> float:
    """Return when a file was written. Each kind of storage has another name for it."""
    for name in ("LastModified", "mtime", "last_modified", "updated", "created"):
        found = told.get(name)
        if found is not None:
            return float(found.timestamp()) if hasattr(found, "timestamp") else float(found)
    return 0.0
