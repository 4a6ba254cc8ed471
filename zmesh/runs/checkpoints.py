"""A checkpoint: files, or values, as an object of the mesh. Its bytes travel when they are read, not before."""

import contextlib
import json
import os
import pickle
import shutil
import tempfile
import uuid
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count
from pathlib import Path
from typing import Any

from zmesh import api, stored
from zmesh._urls import redact
from zmesh.exceptions import ObjectLostError
from zmesh.object_ref import ObjectRef
from zmesh.runs import scratch, spares
from zmesh.runs.storage import Storage, is_url

METADATA = ".metadata.json"
VALUES = "values.pickle"  # what `from_dict` was given, without ...
BUFFER = "values.{}"  # ... its large arrays, each of which is a file
BUFFER_BYTES_MIN = 64 * 1024
LENT = ".work-checkpoints"  # the folder in that of a search where checkpoints are lent
_NO_FILES = "the directory of the checkpoint holds no files, or is missing: {}"
PIECE_BYTES = 64 * 2**20  # a larger checkpoint is several objects, so that it may be larger than the store

# {(name of a file, where in it): what is there}. Bytes would be copied once more, for the pickle.
Piece = dict[tuple[str, int], pickle.PickleBuffer]

_living: "weakref.WeakValueDictionary[int, Checkpoint]" = weakref.WeakValueDictionary()  # {id(): checkpoint}


def rename(folder: str, new: str) -> None:
    """Rename the folder of a run. Its checkpoints that this program holds follow, or they would be the next run's."""
    os.rename(folder, new)
    for one in (ref() for ref in _living.valuerefs()):
        if one is not None and one._path is not None and one._path.startswith(folder + os.sep):
            one._path = new + one._path.removeprefix(folder)


def folder_name(iteration: int) -> str:
    """Return how the folder is called that has the checkpoint of a report."""
    return f"checkpoint_{iteration:06d}"


class Checkpoint:
    """The state of a run, as files.

    Args:
        path: of a directory, or its URL: then the files are fetched when they are first asked for.
        filesystem: of fsspec or `pyarrow.fs`, if `path` is one of its paths.

    Attributes:
        path: a directory on this host that holds the files; do not change them. It is made when it is first asked for,
            and removed with the last reference to the checkpoint, unless the checkpoint is kept in the results.

    Example:
        >>> import pathlib, tempfile
        >>> with tempfile.TemporaryDirectory() as directory:
        ...     _ = pathlib.Path(directory, "weights").write_text("1 2 3")
        ...     checkpoint = zmesh.tune.Checkpoint.from_directory(directory)
        ...     with checkpoint.as_directory() as path:
        ...         pathlib.Path(path, "weights").read_text()
        '1 2 3'
    """

    def __init__(self, path: str | os.PathLike[str], filesystem: Any = None) -> None:
        is_far = filesystem is not None or is_url(path)
        self._storage = Storage(os.fspath(path), filesystem) if is_far else None  # where its files are, if not here
        self._path: str | None = None if is_far else os.fspath(path)
        self._files: list[ObjectRef[Piece]] = []  # several: parts of ranks
        self._values: dict[str, Any] = {}  # {name of a file: content} of `from_dict`, until it is written or shared
        self.is_kept = False  # whether its directory stays when the program ends
        self.is_lent = False  # whether its directory is a copy for this host; see `lent`
        _living[id(self)] = self

    @classmethod
    def from_directory(cls, path: str | os.PathLike[str]) -> "Checkpoint":
        """Return a checkpoint of the files in a directory; nothing is copied yet."""
        return cls(path)

    @classmethod
    def from_dict(cls, data: dict[str, Any]) -> "Checkpoint":
        """Return a checkpoint of values that can be pickled. Large arrays are copied when it is reported."""
        buffers: list[memoryview] = []

        def is_small(buffer: pickle.PickleBuffer) -> bool:
            content = buffer.raw()
            if content.nbytes >= BUFFER_BYTES_MIN:
                buffers.append(content)
            return content.nbytes < BUFFER_BYTES_MIN

        made = cls("")
        made._path = None
        made._values = {VALUES: stored.dumps(data, is_small)}
        made._values |= {BUFFER.format(number): content for number, content in enumerate(buffers)}
        return made

    @classmethod
    def merged(cls, parts: Sequence["Checkpoint"]) -> "Checkpoint":
        """Return a checkpoint with the files of several, which were all shared or all lent; of equal names the last."""
        if parts[0].is_lent:
            for part in parts[1:]:
                part._write(Path(parts[0].path), _link)
            return parts[0]
        made = cls("")
        made._path, made._files = None, [ref for part in parts for ref in part._files]
        return made

    def to_dict(self) -> dict[str, Any]:
        """Return a copy of what `from_dict` was given.

        Raises:
            ConfigError: a newer release of zmesh wrote the checkpoint.
        """
        parts: dict[str, list[Any]] = {}  # {name of a file: its content}, of files that are not on disk
        for piece in self._pieces() if self._path is None and self._storage is None else ():
            for (name, at), content in piece.items():
                parts[name] = [*parts[name], content] if at else [content]  # of equal names the last counts

        def read(number: int) -> Any:  # to map an array, and to change it page by page, would take ten times as long
            name = BUFFER.format(number)
            if parts:
                return bytearray().join(parts[name])
            with open(os.path.join(self._folder, name), "rb") as file:
                content = spares.memory(os.fstat(file.fileno()).st_size)
                file.readinto(content)
            return content

        stream = b"".join(parts[VALUES]) if parts else Path(self._folder, VALUES).read_bytes()
        values: dict[str, Any] = stored.loads(stream, map(read, count()), repr(self))
        if not parts and not os.path.exists(self._folder):  # it was dropped, and others may have written these files
            raise FileNotFoundError(_NO_FILES.format(self._folder))
        return values

    def _pieces(self) -> Iterator[Piece]:
        """Yield the files."""
        if self._values:
            yield from _grouped(((name, 0), content) for name, content in self._values.items())
        elif self._files and (self._path is None or not os.path.isdir(self._path)):
            yield from map(api.get, self._files)
        else:
            yield from _grouped(_read(Path(self.path)))

    def shared(self, replicas: int = 1) -> "Checkpoint":
        """Return a checkpoint whose files are an object of the mesh, so that any host can read it.

        Args:
            replicas: how many hosts have a copy when this returns.

        Raises:
            FileNotFoundError: the directory is empty or missing.
            StoreFullError: the files do not fit into shared memory.
        """
        if self._files:
            return self
        files = [api.put(piece, replicas=replicas) for piece in self._pieces()]
        if not files:
            raise FileNotFoundError(_NO_FILES.format(self.path))
        made = Checkpoint("")
        made._path, made._files = None, files
        return made

    def lent(self, folder: str) -> "Checkpoint":
        """Return a checkpoint with a copy of the files in a folder, for processes of this host.

        It costs one copy, where an object costs one to make it and one for each reader.

        Raises:
            FileNotFoundError: the directory is empty or missing.
            OSError: the folder cannot be written.
        """
        path = os.path.join(folder, uuid.uuid4().hex)
        try:
            spares.take(path, self._has)
            self._write(Path(path), spares.overwrite)
            if not self._values and not any(files for _, _, files in os.walk(path)):
                raise FileNotFoundError
        except (OSError, shutil.Error) as error:
            shutil.rmtree(path, ignore_errors=True)
            if isinstance(error, FileNotFoundError):
                raise FileNotFoundError(_NO_FILES.format(self.path)) from None
            raise
        made = Checkpoint(path)
        made.is_lent = True
        return made

    def _has(self, name: str) -> bool:
        """Return whether it has a file of this name, as far as that is known without the mesh."""
        return name in self._values or (self._path is not None and os.path.isfile(os.path.join(self._path, name)))

    def own(self, remove: Callable[[str], object] | None = None) -> None:
        """Have the copy that was lent go with this object; `remove` is given its path, and may do it later."""
        if self.is_lent:
            weakref.finalize(self, remove or spares.drop, self._folder)

    @property
    def path(self) -> str:
        """See the class."""
        if self.is_lent:
            spares.note_reader(self._folder)
        return self._folder

    @property
    def _folder(self) -> str:
        """`path`, for what keeps no file open or mapped."""
        if self._path is None:
            path = scratch.folder_of(self)
            self._write(Path(path))
            self._path, self._values = path, {}
        return self._path

    @property
    def is_shared(self) -> bool:
        """Whether its files are an object of the mesh."""
        return bool(self._files)

    @property
    def has_values(self) -> bool:
        """Whether it is what `from_dict` has returned, and has no files yet."""
        return bool(self._values)

    @property
    def location(self) -> str | None:
        """Where its files are now: a path or a URL; None if they are in the mesh only."""
        return self._path if self._storage is None else self._storage.url

    def to_directory(self, path: str | os.PathLike[str] | None = None) -> str:
        """Copy the files into a directory, by default a new temporary one, and return its path."""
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
            for (name, at), content in piece.items():
                if os.sep in name:
                    (target / name).parent.mkdir(parents=True, exist_ok=True)
                spares.write(os.path.join(target, name), content, at)

    @contextlib.contextmanager
    def as_directory(self) -> Iterator[str]:
        """Give the path of a directory with the files for the time of a block; do not change them."""
        yield self.path

    def keep(self, path: str) -> None:
        """Write the files to a directory that stays. A half-written one is never seen.

        Raises:
            ObjectLostError: the hosts that had the files are gone.
            OSError: the directory cannot be written.
        """
        if self._path == path:
            self.is_kept = True
            return
        partial = f"{path}.{uuid.uuid4().hex[:8]}.partial"
        try:
            self._write(Path(partial), _link if self.is_lent else shutil.copy2)
            shutil.rmtree(path, ignore_errors=True)
            os.replace(partial, path)
        except (OSError, ObjectLostError):
            shutil.rmtree(partial, ignore_errors=True)
            raise
        self._path, self._values, self._storage, self.is_kept, self.is_lent = path, {}, None, True, False

    def step_aside(self, folder: str) -> None:
        """Move the directory that `keep` has written into a folder of lent ones, where it goes with this object.

        Raises:
            OSError: it cannot be moved.
        """
        path = os.path.join(folder, uuid.uuid4().hex)
        os.makedirs(folder, exist_ok=True)
        os.rename(self._folder, path)
        self._path, self.is_kept = path, False
        weakref.finalize(self, shutil.rmtree, path, ignore_errors=True)

    def release(self) -> None:
        """Let go of the object, if a directory has the files."""
        if self.is_kept:
            self._files = []

    def get_metadata(self) -> dict[str, Any]:
        """Return what `set_metadata` noted, {} by default."""
        if self._path is None and self._storage is None:
            found = next((piece[METADATA, 0] for piece in self._pieces() if (METADATA, 0) in piece), b"{}")
            return dict(json.loads(bytes(found)))
        file = Path(self._folder, METADATA)
        return dict(json.loads(file.read_text())) if file.exists() else {}

    def set_metadata(self, metadata: dict[str, Any]) -> None:
        """Note facts, as JSON, beside the files. Do it before the checkpoint is reported."""
        if self._values:
            self._values[METADATA] = json.dumps(metadata).encode()
        else:
            Path(self.path, METADATA).write_text(json.dumps(metadata))

    def update_metadata(self, metadata: dict[str, Any]) -> None:
        """Add to the facts that are noted."""
        self.set_metadata(self.get_metadata() | metadata)

    def __repr__(self) -> str:
        return f"Checkpoint({redact(self.location or 'in the mesh')})"

    def __getstate__(self) -> dict[str, Any]:
        path = None if self._files else self._path
        values = {name: bytes(content) for name, content in self._values.items()}
        return {"path": path, "files": self._files, "storage": self._storage, "lent": self.is_lent, "values": values}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._path, self._files, self._storage = state["path"], state["files"], state["storage"]
        self._values = state["values"]
        self.is_kept, self.is_lent = False, state["lent"]
        _living[id(self)] = self


def _link(source: str, target: str) -> None:
    """Give a file a second name, as nobody changes what was lent; copy it where that is impossible."""
    try:
        if os.path.exists(target):
            os.unlink(target)
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


def _read(root: Path) -> Iterator[tuple[tuple[str, int], Any]]:
    """Yield ((name, where in it), content) of the files of a directory, in parts of at most PIECE_BYTES."""
    for file in sorted(root.rglob("*")):
        if not file.is_file():
            continue
        size = file.stat().st_size
        with file.open("rb") as source:
            for at in range(0, max(size, 1), PIECE_BYTES):
                content = source.read(min(PIECE_BYTES, size - at))  # it allocates as much as it is asked for
                yield (str(file.relative_to(root)), at), content


def _grouped(parts: Iterable[tuple[tuple[str, int], Any]]) -> Iterator[Piece]:
    """Yield parts of files together, up to PIECE_BYTES."""
    piece: Piece = {}
    room = PIECE_BYTES
    for place, content in parts:
        if piece and len(content) > room:
            yield piece
            piece, room = {}, PIECE_BYTES
        piece[place] = pickle.PickleBuffer(content)
        room -= len(content)
    if piece:
        yield piece
