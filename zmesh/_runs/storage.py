"""Remote directories such as `s3://bucket/results`, accessed through fsspec. Local paths do not need fsspec."""

import contextlib
import copy
import os
import shutil
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from zmesh._base.extras import missing_package
from zmesh._base.files import aws, operations, same_server
from zmesh._base.files.locations import is_url as is_url
from zmesh._base.files.locations import path_within, resolve_fsspec
from zmesh._base.files.locations import plain_path as plain_path
from zmesh._base.urls import join, redact, redact_client_logs, redacted_errors, split_query
from zmesh.exceptions import ConfigError

BLOCK_BYTES = 16 << 20  # larger files are streamed
BLOCKS_MAX = 9000  # S3 accepts 10,000 parts for one object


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
        self._sent: dict[str, Any] = {}  # unused, but part of the pickled state and so of memo keys
        try:
            import fsspec

            if filesystem is None:
                self._files, self._root = resolve_fsspec(url)
            elif isinstance(filesystem, fsspec.AbstractFileSystem):
                self._files, self._root = filesystem, url
            else:
                from fsspec.implementations.arrow import ArrowFSWrapper

                self._files, self._root = ArrowFSWrapper(filesystem), url
            self._full_path("")  # validates the path
        except (ImportError, ValueError) as error:  # the protocol is unknown or needs another package
            if getattr(error, "name", "") == "fsspec":
                raise missing_package(f"the URL {redact(url)}", "fsspec") from error
            raise ConfigError(redact(f"cannot use {url}: {error}")) from error

    @contextlib.contextmanager
    def _connected(self) -> Iterator[Any]:
        """Yield the filesystem with its listing cache cleared, and convert client errors to OSError."""
        redact_client_logs()
        files = self._files
        is_s3 = self._filesystem is None and self.url.startswith("s3")
        if is_s3 and (same_server.confirm(self.url) or aws.program_endpoint()):
            files = resolve_fsspec(self.url)[0]  # an unpickled client may have another endpoint
        if hasattr(self._filesystem, "type_name"):  # an Arrow filesystem, which may wrap an fsspec filesystem
            from zmesh._base.files.arrow_handler import as_arrow

            if (literal := as_arrow(self._filesystem)) is not self._filesystem:
                files = type(files)(literal, skip_instance_cache=True)
        operations.forget_listings(files)
        with redacted_errors():
            try:
                yield files
            except PermissionError as error:
                if error.errno is None:  # s3fs says only "Forbidden"
                    error.args = (f"cannot use {self.url}: {error}",)
                raise
            except OSError, MemoryError:
                raise
            except Exception as error:
                raise OSError(f"cannot use {self.url}: {type(error).__name__}: {error}") from error

    def _list_tree(self, name: str) -> dict[str, Any]:
        """Return {path relative to a directory: details} for the files below it. A failed listing raises an error."""
        base = self._full_path(name)
        with self._connected() as files:
            entries = operations.list_tree(files, base)
        return {
            os.path.relpath(f"/{path}", f"/{base}"): entry
            for path, entry in sorted(entries.items())
            if entry["type"] != "directory"
        }

    def _full_path(self, name: str) -> str:
        root = self._root if self._filesystem is None else path_within(self._filesystem, self._root)
        return f"{root.rstrip('/')}/{name}".rstrip("/")

    def child(self, name: str) -> "Storage":
        """Return a subdirectory. Its name is never parsed as part of a URL."""
        child = copy.copy(self)
        child.url = join(self.url, name)
        root = f"{self._root.rstrip('/')}/{name}"
        child._root = child.url if root == child.url else root  # shares the string, to pickle like a new Storage
        return child

    def renamed(self, parent: "Storage", ending: str) -> "Storage":
        """Return the location of this directory after `parent.rename(ending)`."""
        (base, query), (parent_base, parent_query) = split_query(self.url), split_query(parent.url)
        if not base.startswith(f"{parent_base}/") or (query, self._filesystem) != (parent_query, parent._filesystem):
            return self
        return parent.sibling(ending).child(base.removeprefix(f"{parent_base}/"))

    def sibling(self, ending: str) -> "Storage":
        """Return the directory whose name is that of this one with a suffix."""
        sibling = copy.copy(self)
        sibling.url, sibling._root = ending.join(split_query(self.url)), self._root.rstrip("/") + ending
        return sibling

    @contextlib.contextmanager
    def _writing(self, name: str) -> Iterator[tuple[Any, str]]:
        """Yield the filesystem and the path to write to. If renaming is supported, that is a temporary path."""
        path = self._full_path(name)
        with self._connected() as files:
            _make_parent(files, path)
            if not operations.can_rename(files):
                yield files, path
                return
            partial = f"{path}.{uuid.uuid4().hex[:12]}.partial"
            try:
                yield files, partial
                operations.rename(files, partial, path)
            except BaseException:
                with contextlib.suppress(OSError):
                    files.rm_file(partial)
                raise

    def write(self, name: str, content: bytes) -> None:
        """Write a file. On object stores, mounted disks and SFTP the write is atomic.

        Raises:
            OSError: The file cannot be written.
        """
        with self._writing(name) as (files, path):
            files.pipe_file(path, content)

    def upload(self, source: str, name: str) -> None:
        """Copy a local file, holding at most a few blocks of it in memory."""
        with open(source, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            if size <= BLOCK_BYTES:
                self.write(name, file.read())
                return
            block_size = max(BLOCK_BYTES, size // BLOCKS_MAX)
            with self._writing(name) as (files, path), files.open(path, "wb", block_size=block_size) as target:
                shutil.copyfileobj(file, target)

    def read(self, name: str, nbytes: int | None = None) -> bytes | None:
        """Return the content of a file, or its first `nbytes` bytes. Return None if the file does not exist."""
        try:
            with self._connected() as files:
                return bytes(files.cat_file(self._full_path(name), end=nbytes))
        except FileNotFoundError:
            return None

    def has(self, name: str) -> bool:
        """Return whether a file or directory exists."""
        with self._connected() as files:
            return operations.details(files, self._full_path(name)) is not None

    def files(self, name: str) -> list[tuple[str, int, float]]:
        """Return (name, size in bytes, modification time as a Unix timestamp) for each file under `name`."""
        return [
            (os.path.join(name, path), entry.get("size") or 0, operations.modification_time(entry) or 0.0)
            for path, entry in self._list_tree(name).items()
        ]

    def fetch(self, name: str, folder: str) -> None:
        """Download the files under `name` to a local directory, creating it as needed.

        Raises:
            FileNotFoundError: There is no such directory.
        """
        entries = self._list_tree(name)
        if not entries:
            with self._connected() as files:
                if (operations.details(files, self._full_path(name)) or {}).get("type") != "directory":
                    raise FileNotFoundError(f"there is no directory at {join(self.url, name)}")
        for relative_path, entry in entries.items():
            if os.pardir in Path(relative_path).parts:  # object keys can be arbitrary strings
                raise OSError(f"{relative_path} in {redact(self.url)} would be written outside of {folder}")
            path, target = f"{self._full_path(name)}/{relative_path}", Path(folder, relative_path)
            target.parent.mkdir(parents=True, exist_ok=True)
            with self._connected() as files, open(target, "wb") as file:
                if (entry.get("size") or 0) <= BLOCK_BYTES:
                    file.write(files.cat_file(path))
                    continue
                with files.open(path, "rb", block_size=BLOCK_BYTES) as source:
                    shutil.copyfileobj(source, file, BLOCK_BYTES)  # Arrow makes a request for each read

    def rename(self, ending: str, index: str) -> None:
        """Append a suffix to the name of this directory.

        Args:
            ending: The suffix.
            index: The file that refers to all others. It is copied last and removed first, so a directory that has it
                is complete even if the move is interrupted.
        """
        root, names = self._full_path(""), sorted(self._list_tree(""), key=lambda name: name == index)
        with self._connected() as files:
            if names and operations.can_rename(files):
                operations.rename(files, root, root + ending)
                return
            for name in names:
                source, target = f"{root}/{name}", f"{root}{ending}/{name}"
                _make_parent(files, target)
                try:
                    files.cp_file(source, target)
                except NotImplementedError:  # FTP, for example, can rename but not copy
                    files.mv(source, target)
        self.remove(index)
        self.remove("")

    def remove(self, name: str) -> None:
        """Remove a file or directory if it exists."""
        with contextlib.suppress(FileNotFoundError), self._connected() as files:  # it may be removed concurrently
            operations.remove_tree(files, self._full_path(name))


def _make_parent(files: Any, path: str) -> None:
    try:
        files.makedirs(path.rpartition("/")[0], exist_ok=True)
    except OSError:  # on an object store, this concerns the bucket, and the credentials may be limited to a prefix
        if not operations.is_object_store(getattr(files, "fs", files)):
            raise
