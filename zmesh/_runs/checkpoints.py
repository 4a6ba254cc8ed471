"""Checkpoints: saved state that is held in a directory, in the object store, or in remote storage.

A checkpoint's files are transferred only when they are read. On a single host, processes exchange a checkpoint as a
private directory copy (a "lent" checkpoint). Between hosts they exchange it as objects in the object store (a "shared"
checkpoint). A "kept" checkpoint has been written to its permanent directory in the results.
"""

import contextlib
import json
import os
import pickle
import re
import shutil
import socket
import tempfile
import uuid
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count
from pathlib import Path
from typing import Any

from zmesh import stored
from zmesh._api import functions as api
from zmesh._api.internal import has_ray_semantics, is_fenced
from zmesh._base.files.local import files_below
from zmesh._base.ray_variants import has_ray_variant
from zmesh._base.urls import redact
from zmesh._runs import scratch
from zmesh._runs.storage import Storage, is_url
from zmesh._runs.types import FileSystem
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.exceptions import ObjectLostError

METADATA = ".metadata.json"
VALUES = "values.pickle"  # the dict passed to `from_dict`, without its large arrays
BUFFER = "values.{}"  # one file per large array
BUFFER_BYTES_MIN = 64 * 1024
LENT_DIR = ".work-checkpoints"  # the subdirectory of an experiment that holds lent checkpoints
_NO_FILES_MESSAGE = "the checkpoint directory is empty or does not exist: {}"
PIECE_BYTES = 64 * 2**20  # a checkpoint is split into objects of this size, so it can be larger than the store

# {(file name, offset): content}. Pickling `bytes` instead would cost another copy.
Piece = dict[tuple[str, int], pickle.PickleBuffer]

_instances: "weakref.WeakValueDictionary[int, Checkpoint]" = weakref.WeakValueDictionary()  # {id(): checkpoint}


def rename(folder: str, new: str) -> None:
    """Rename a run's directory and update this process's checkpoints, which would otherwise point to the next run."""
    os.rename(folder, new)
    for checkpoint in (ref() for ref in _instances.valuerefs()):
        if checkpoint is not None and checkpoint._path is not None and checkpoint._path.startswith(folder + os.sep):
            checkpoint._path = new + checkpoint._path.removeprefix(folder)


def rename_remote(storage: Storage, ending: str, index: str) -> None:
    """Like `rename`, for a run's directory in remote storage. See `Storage.rename` for the arguments."""
    storage.rename(ending, index)
    for checkpoint in (ref() for ref in _instances.valuerefs()):
        if checkpoint is not None and checkpoint._storage is not None and checkpoint.is_kept:
            checkpoint._storage = checkpoint._storage.renamed(storage, ending)


def remove_folder(path: str) -> None:
    """Remove a checkpoint directory. It is renamed first, so readers see either all of its files or none."""
    with contextlib.suppress(OSError):
        os.rename(path, f"{path}.removed")
        path = f"{path}.removed"
    shutil.rmtree(path, ignore_errors=True)


def folder_name(iteration: int) -> str:
    """Return the name of the directory for the checkpoint of a training iteration."""
    return f"checkpoint_{iteration:06d}"


def is_checkpoint_folder(name: str) -> bool:
    """Return whether a name is that of a checkpoint directory, including one that is being written or removed."""
    return re.fullmatch(r"checkpoint_\d{6,}(\.\w+\.partial)?(\.removed)*", name) is not None


def is_lent_path(path: str) -> bool:
    """Return whether a path is that of a lent checkpoint."""
    return os.path.basename(os.path.dirname(path)) == LENT_DIR


def stored_in(storage: Storage) -> "Checkpoint":
    """Return the checkpoint in a permanent directory of remote storage."""
    checkpoint = Checkpoint("")
    checkpoint._path, checkpoint._storage, checkpoint.is_kept = None, storage, True
    return checkpoint


def linked_copy(source: str, folder: str) -> "Checkpoint":
    """Hard-link a checkpoint's files into a new subdirectory of `folder`, which lives as long as the result."""
    checkpoint = Checkpoint(os.path.join(folder, uuid.uuid4().hex))
    weakref.finalize(checkpoint, shutil.rmtree, checkpoint.path, ignore_errors=True)
    shutil.copytree(source, checkpoint.path, copy_function=_link_or_copy)
    return checkpoint


class Checkpoint:
    """The saved state of a trial or training run, as a set of files.

    Args:
        path: A local directory or a URL. Files at a URL are downloaded on first use.
        filesystem: An fsspec or `pyarrow.fs` filesystem in which to resolve `path`.

    Attributes:
        path: A local directory that contains the files. Do not modify them. The directory is created on first access
            and deleted when the checkpoint is garbage collected, unless the checkpoint is stored in the results.

    Example:
        >>> import pathlib, tempfile
        >>> with tempfile.TemporaryDirectory() as directory:
        ...     _ = pathlib.Path(directory, "weights").write_text("1 2 3")
        ...     checkpoint = zmesh.tune.Checkpoint.from_directory(directory)
        ...     with checkpoint.as_directory() as path:
        ...         pathlib.Path(path, "weights").read_text()
        '1 2 3'
    """

    _was_received = False  # whether it was unpickled, in which case its path may belong to another host

    def __init__(self, path: str | os.PathLike[str], filesystem: "FileSystem | None" = None) -> None:
        is_remote = filesystem is not None or is_url(path)
        # None unless the files are in remote storage.
        self._storage = Storage(os.fspath(path), filesystem) if is_remote else None
        self._path: str | None = None if is_remote else os.fspath(path).removeprefix("file://")
        self._files: list[ObjectRef[Piece]] = []  # the files in the object store, possibly from several ranks
        self._values: dict[str, Any] = {}  # {file name: content} from `from_dict`, until it is written to disk
        self.is_kept = False  # whether the directory is permanent
        self.is_lent = False  # whether the directory is a private copy for this host; see `lent`
        _instances[id(self)] = self

    @classmethod
    def from_directory(cls, path: str | os.PathLike[str]) -> "Checkpoint":
        """Create a checkpoint from the files in a directory. The files are not copied yet."""
        return cls(path)

    @classmethod
    def from_dict(cls, data: dict[str, Any]) -> "Checkpoint":
        """Create a checkpoint from a picklable dict. Large arrays are not copied until the checkpoint is reported."""
        buffers: list[memoryview] = []

        def is_small(buffer: pickle.PickleBuffer) -> bool:
            content = buffer.raw()
            if content.nbytes >= BUFFER_BYTES_MIN:
                buffers.append(content)
            return content.nbytes < BUFFER_BYTES_MIN

        checkpoint = cls("")
        checkpoint._path = None
        checkpoint._values = {VALUES: stored.dumps(data, is_small)}
        checkpoint._values |= {BUFFER.format(number): content for number, content in enumerate(buffers)}
        return checkpoint

    @classmethod
    def merged(cls, parts: Sequence["Checkpoint"]) -> "Checkpoint":
        """Combine checkpoints that are all shared or all lent. If file names collide, the last file wins."""
        if parts[0].is_lent:
            for part in parts[1:]:
                part._write(Path(parts[0].path), _link_or_copy)
            return parts[0]
        checkpoint = cls("")
        checkpoint._path, checkpoint._files = None, [ref for part in parts for ref in part._files]
        return checkpoint

    def to_dict(self) -> dict[str, Any]:
        """Return a copy of the dict that was passed to `from_dict`.

        Raises:
            ConfigError: The checkpoint was written by a newer release of zmesh.
        """
        self._check_host()
        chunks: dict[str, list[Any]] = {}  # {file name: its chunks}; empty if the files are on disk
        if self._path is None and self._storage is None:
            for piece in self._pieces():
                for (name, offset), content in piece.items():
                    # If names collide, the last file wins.
                    chunks[name] = [*chunks[name], content] if offset else [content]

        def read(number: int) -> Any:  # a copy-on-write memory map would be ten times slower
            name = BUFFER.format(number)
            if chunks:
                return bytearray().join(chunks[name])
            with open(os.path.join(self.path, name), "rb") as file:
                content = bytearray(os.fstat(file.fileno()).st_size)
                file.readinto(content)
            return content

        stream = b"".join(chunks[VALUES]) if chunks else Path(self.path, VALUES).read_bytes()
        values: dict[str, Any] = stored.loads(stream, map(read, count()), repr(self))
        return values

    def _pieces(self) -> Iterator[Piece]:
        """Yield the contents of the files in pieces of bounded size."""
        if self._values:
            yield from _group_into_pieces(((name, 0), content) for name, content in self._values.items())
        elif self._files and (self._path is None or not os.path.isdir(self._path)):
            yield from map(api.get, self._files)
        elif self._path is not None or self._storage is not None:  # otherwise it has no files
            yield from _group_into_pieces(_read_chunks(Path(self.path), files_below(self.path, follow_links=True)))

    def shared(self, replicas: int = 1) -> "Checkpoint":
        """Return a checkpoint whose files are in the object store, where any host can read them.

        Args:
            replicas: Number of hosts that must hold a copy before this method returns.

        Raises:
            FileNotFoundError: The directory is empty or does not exist.
            StoreFullError: The files do not fit in the object store.
        """
        if self._files:
            return self
        files = [api.put(piece, replicas=replicas) for piece in self._pieces()]
        if not files:
            if not (has_ray_semantics() and os.path.isdir(self.path)):
                raise FileNotFoundError(_NO_FILES_MESSAGE.format(self.path))
            files = [api.put({}, replicas=replicas)]
        checkpoint = Checkpoint("")
        checkpoint._path, checkpoint._files = None, files
        return checkpoint

    def lent(self, folder: str) -> "Checkpoint":
        """Copy the files to a new subdirectory of `folder` and return a checkpoint for processes on this host.

        This costs one copy, whereas `shared` costs one copy for the writer and one for each reader.

        Raises:
            FileNotFoundError: The directory is empty or does not exist.
            OSError: `folder` is not writable.
        """
        path = os.path.join(folder, uuid.uuid4().hex)
        try:
            self._write(Path(path))
            if not (self._values or has_ray_semantics() or any(files_below(path))):
                raise FileNotFoundError
        except (OSError, shutil.Error) as error:
            shutil.rmtree(path, ignore_errors=True)
            if isinstance(error, FileNotFoundError):
                raise FileNotFoundError(_NO_FILES_MESSAGE.format(self.path)) from None
            raise
        checkpoint = Checkpoint(path)
        checkpoint.is_lent = True
        return checkpoint

    def own(self, remove: Callable[[str], object] | None = None) -> None:
        """Delete the lent copy when this object is garbage collected. Does nothing if the checkpoint is not lent.

        Args:
            remove: Called with the path instead of deleting it, so that the caller can defer the deletion.
        """
        if self.is_lent:
            weakref.finalize(self, remove or remove_folder, self.path)

    @property
    def path(self) -> str:
        """A local directory that contains the files."""
        if self._path is None:
            path = scratch.folder_for(self)
            self._write(Path(path))
            self._path, self._values = path, {}
        return self._path

    @property
    def is_shared(self) -> bool:
        """Whether the files are in the object store."""
        return bool(self._files)

    @property
    def has_values(self) -> bool:
        """Whether the checkpoint was created by `from_dict` and has not been written to files yet."""
        return bool(self._values)

    @property
    def location(self) -> str | None:
        """The current path or URL of the files, or None if they are only in memory or in the object store."""
        return self._path if self._storage is None else self._storage.url

    def to_directory(self, path: str | os.PathLike[str] | None = None) -> str:
        """Copy the files to `path`, or to a new temporary directory by default, and return the directory."""
        self._check_host()
        target = Path(path or tempfile.mkdtemp(prefix="checkpoint-"))
        self._write(target)
        return str(target)

    def _write(self, target: Path, copy: Callable[[str, str], object] = shutil.copy2) -> None:
        if self._path is not None and (not self._files or os.path.isdir(self._path)):
            shutil.copytree(self.path, target, dirs_exist_ok=True, copy_function=copy)
            return
        target.mkdir(parents=True, exist_ok=True)
        if self._storage is not None and self._path is None:
            self._storage.fetch("", str(target))
            return
        for piece in self._pieces():
            for (name, offset), content in piece.items():
                if os.sep in name:
                    (target / name).parent.mkdir(parents=True, exist_ok=True)
                with open(target / name, "ab" if offset else "wb") as file:
                    file.write(content)

    @contextlib.contextmanager
    def as_directory(self) -> Iterator[str]:
        """Return a context manager that yields a local directory with the files. Do not modify them."""
        self._check_host()
        yield self.path

    def _check_host(self) -> None:
        """Raise FileNotFoundError if the checkpoint was sent here by path, and this host lacks that directory."""
        if not self._was_received or self._path is None or self._files:
            return
        if is_fenced(self._path) or not os.path.isdir(self._path):
            raise FileNotFoundError(
                f"the checkpoint {self._path} does not exist on the host {socket.gethostname()}. To send its files to "
                "other hosts, pass checkpoint.shared()"
            )

    def keep(self, path: str) -> None:
        """Write the files to a permanent directory. Readers never see a partially written directory.

        Raises:
            ObjectLostError: All hosts that held the files have failed.
            OSError: The directory is not writable.
        """
        if self._path == path:
            self.is_kept = True
            return
        partial = f"{path}.{uuid.uuid4().hex[:8]}.partial"
        try:
            self._write(Path(partial), _link_or_copy if self.is_lent else shutil.copy2)
            remove_folder(path)
            os.replace(partial, path)
        except OSError, ObjectLostError:
            shutil.rmtree(partial, ignore_errors=True)
            raise
        self._path, self._values, self._storage, self.is_kept, self.is_lent = path, {}, None, True, False

    def step_aside(self, folder: str) -> None:
        """Move the directory written by `keep` into `folder`, and delete it when this object is garbage collected.

        Raises:
            OSError: The directory cannot be moved.
        """
        path = os.path.join(folder, uuid.uuid4().hex)
        os.makedirs(folder, exist_ok=True)
        os.rename(self.path, path)
        self._path, self.is_kept = path, False
        weakref.finalize(self, shutil.rmtree, path, ignore_errors=True)

    def release(self) -> None:
        """Release the copy in the object store if the files have been written to a permanent directory."""
        if self.is_kept:
            self._files = []

    def get_metadata(self) -> dict[str, Any]:
        """Return the metadata stored by `set_metadata`, or an empty dict."""
        self._check_host()
        if self._path is None and self._storage is None:
            content = next((piece[METADATA, 0] for piece in self._pieces() if (METADATA, 0) in piece), b"{}")
            return dict(json.loads(bytes(content)))
        file = Path(self.path, METADATA)
        return dict(json.loads(file.read_text())) if file.exists() else {}

    def set_metadata(self, metadata: dict[str, Any]) -> None:
        """Store JSON-serializable metadata with the files. Call this before you report the checkpoint."""
        if self._values:
            self._values[METADATA] = json.dumps(metadata).encode()
        else:
            Path(self.path, METADATA).write_text(json.dumps(metadata))

    def update_metadata(self, metadata: dict[str, Any]) -> None:
        """Merge `metadata` into the stored metadata."""
        self.set_metadata(self.get_metadata() | metadata)

    @has_ray_variant
    def __repr__(self) -> str:
        return f"Checkpoint({redact(self.location or 'in the mesh')})"

    def __getstate__(self) -> dict[str, Any]:
        path = None if self._files else self._path
        values = {name: bytes(content) for name, content in self._values.items()}
        return {"path": path, "files": self._files, "storage": self._storage, "lent": self.is_lent, "values": values}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._path, self._files, self._storage = state["path"], state["files"], state["storage"]
        self._values = state["values"]
        self.is_kept, self.is_lent, self._was_received = False, state["lent"], True
        _instances[id(self)] = self


def _link_or_copy(source: str, target: str) -> None:
    """Hard-link a file, or copy it if linking fails. Linking is safe because lent files are never modified."""
    try:
        if os.path.exists(target):
            os.unlink(target)
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


def snapshot_files(root: str, names: Iterable[str]) -> Checkpoint:
    """Put some files of a directory into the object store. `to_directory` of the result writes them on any host."""
    checkpoint = Checkpoint("")
    checkpoint._path = None
    checkpoint._files = [api.put(piece) for piece in _group_into_pieces(_read_chunks(Path(root), names))]
    return checkpoint


def _read_chunks(root: Path, names: Iterable[str]) -> Iterator[tuple[tuple[str, int], Any]]:
    """Yield ((file name, offset), content) for some files in a directory, in chunks of up to PIECE_BYTES."""
    for file in (root / name for name in names):
        size = file.stat().st_size
        with file.open("rb") as source:
            for offset in range(0, max(size, 1), PIECE_BYTES):
                content = source.read(min(PIECE_BYTES, size - offset))  # `read` allocates the full requested size
                yield (str(file.relative_to(root)), offset), content


def _group_into_pieces(chunks: Iterable[tuple[tuple[str, int], Any]]) -> Iterator[Piece]:
    """Group file chunks into pieces of up to PIECE_BYTES."""
    piece: Piece = {}
    free_bytes = PIECE_BYTES
    for key, content in chunks:
        if piece and len(content) > free_bytes:
            yield piece
            piece, free_bytes = {}, PIECE_BYTES
        piece[key] = pickle.PickleBuffer(content)
        free_bytes -= len(content)
    if piece:
        yield piece
