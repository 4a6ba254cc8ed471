"""Paths to files: directories, file systems, and columns from names of directories."""

import contextlib
import errno
import io
import json
import logging
import os
import random
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import unquote

import pyarrow as pa

from zmesh._urls import redact, redacted_errors
from zmesh.data.engine.imports.later import fs
from zmesh.util._private_api import private_api

NO_VALUE = "__HIVE_DEFAULT_PARTITION__"  # of a column in the name of a directory, as Arrow, polars and Spark have it
WAITING = ".zmesh-"  # and the id of a write: the directory of its files until all are there; with .json, its plan
COMPRESSED = (".gz", ".gzip", ".bz2", ".xz", ".zst", ".zstd", ".lz4", ".zip")
LISTED_MAX = 5  # files that a message names
_MARKERS = r"_(SUCCESS|(common_|spark_)?metadata|temporary|logs|(started|committed)_.*|delta_log|_MACOSX|_pycache__)"
_TABLE_FORMATS = {
    r"/_delta_log/": "Delta Lake",
    r"/\.hoodie/": "Hudi",
    r"/metadata/[^/]*\.metadata\.json$": "Iceberg",
}
_NETWORK_ERRORS = (errno.ENOTCONN, errno.ESTALE, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH)
MOVES_MAX = 16  # files that are moved at once: in a store of objects each is copied

_log = logging.getLogger("zmesh.data")


@dataclass(frozen=True)
class File:
    """A file to read.

    Attributes:
        filesystem: of Arrow.
        extra: {column: value} for all its rows: from names of directories, and the path if that is wanted.
        skips: what cannot be read is left out.
        layout: how it is written, if its reader has found that out.
    """

    path: str
    size: int
    filesystem: Any
    extra: Mapping[str, Any] = field(default_factory=dict)
    skips: bool = False
    layout: Any = None

    def open(self, *, seekable: bool = True) -> Any:
        """Open the file's bytes as they are stored. Failures of a remote store raise ConnectionError."""

        def opened() -> Any:
            if seekable:
                return self.filesystem.open_input_file(self.path)
            return self.filesystem.open_input_stream(self.path, compression=None)

        if isinstance(self.filesystem, fs.LocalFileSystem):
            return opened()
        return pa.PythonFile(_RemoteFile(self.path, opened), "r")


class _RemoteFile(io.RawIOBase):
    """Tells failures of a store from damage in a file. Arrow raises a plain OSError for both."""

    def __init__(self, path: str, opened: Callable[[], Any]) -> None:
        self._path = path
        self._stream: Any = None
        self._stream = self._call(opened)

    def _call(self, function: Callable[..., Any], *args: Any) -> Any:
        try:
            with redacted_errors():
                return function(*args)
        except (FileNotFoundError, PermissionError):
            raise
        except Exception as error:  # each client library has its own classes
            raise ConnectionError(redact(f"cannot read {self._path} from its store: {error}")) from None

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return bool(self._stream.seekable())

    def read(self, size: int | None = -1) -> Any:
        return self._call(self._stream.read, None if size is None or size < 0 else size)

    def seek(self, offset: int, whence: int = 0) -> Any:
        return self._call(self._stream.seek, offset, whence)

    def tell(self) -> Any:
        return self._call(self._stream.tell)

    def close(self) -> None:
        if self._stream is not None:
            self._stream.close()
        super().close()


def is_connection_lost(error: BaseException) -> bool:
    """Return whether an error means that a store or a network file system cannot be reached."""
    return isinstance(error, ConnectionError | TimeoutError) or getattr(error, "errno", None) in _NETWORK_ERRORS


def without_compression(path: str) -> str:
    """Return a path in lower case, without an extension such as `.gz`."""
    path = path.lower()
    return path.rpartition(".")[0] if path.endswith(COMPRESSED) else path


@dataclass(frozen=True)
class Folder:
    """A directory that is written to.

    Files replace others in three steps. They are written to a hidden directory. Then a plan beside it says which
    files go; from then on the write counts. Then the plan is carried out, by the next reader or writer if need be.

    Attributes:
        space: the filesystem of Arrow.
    """

    space: Any
    path: str

    def files(self, part: str = "") -> list[str]:
        """Return the paths that have this part below the directory. Those behind links lie elsewhere."""
        if isinstance(self.space, fs.LocalFileSystem):
            paths = [f"{folder}/{name}" for folder, _, names in os.walk(self.path) for name in names]
        else:
            inside = self.space.get_file_info(fs.FileSelector(self.path, allow_not_found=True, recursive=True))
            paths = [one.path for one in inside if one.is_file]
        return [one for one in paths if part in one.removeprefix(self.path)]

    def remove(self, paths: Iterable[str], folders: Iterable[str] = ()) -> None:
        """Remove files, and the directories within this one that they leave empty; those of `folders`, if they are."""
        emptied = {*folders}
        for path in paths:
            with contextlib.suppress(FileNotFoundError):  # another process carries out the same plan
                self.space.delete_file(path)
            emptied.add(path.rpartition("/")[0])
        for folder in sorted(emptied, key=len, reverse=True):
            with contextlib.suppress(FileNotFoundError):
                while len(folder) > len(self.path) and self.is_empty(folder):
                    self.space.delete_dir(folder)
                    folder = folder.rpartition("/")[0]

    def is_empty(self, folder: str) -> bool:
        """Return whether a directory is there, and has nothing."""
        is_there = self.space.get_file_info(folder).type == fs.FileType.Directory
        return is_there and not self.space.get_file_info(fs.FileSelector(folder))

    def plan(self, run: str, old: Iterable[str]) -> None:
        """Decide that the files of a write, which all wait, take the place of these."""
        path = f"{self.path}/{WAITING}{run}.json"
        self._moves(path.removesuffix(".json"))  # an error comes while the write can be undone
        with self.space.open_output_stream(f"{path}.begun") as stream:
            stream.write(json.dumps([one.removeprefix(self.path) for one in old]).encode())
        self.space.move(f"{path}.begun", path)

    def carry_out(self, plan: str) -> None:
        """Do what is left of the plan at this path. Whatever it says, no file outside of the directory is touched."""
        waiting = plan.removesuffix(".json")
        try:
            with self.space.open_input_stream(plan) as stream:
                old = {f"{self.path}{one}" for one in json.loads(stream.read())}
        except FileNotFoundError:  # another process has done it
            return
        new = self._moves(waiting)
        self.remove(old.intersection(self.files()))
        for folder in {one.rpartition("/")[0] for one in new.values()}:
            self.space.create_dir(folder, recursive=True)
        with ThreadPoolExecutor(MOVES_MAX) as pool:
            list(pool.map(self._move, new, new.values()))
        with contextlib.suppress(FileNotFoundError):
            self.space.delete_dir(waiting)
        self.remove([plan])

    def _moves(self, waiting: str) -> dict[str, str]:
        """Return {path of a file in the hidden directory: its place}.

        Raises:
            OSError: a place is behind a link, which may lead anywhere.
        """
        new = {one: self.path + one.removeprefix(waiting) for one in self.files() if one.startswith(f"{waiting}/")}
        if isinstance(self.space, fs.LocalFileSystem):
            for folder in {os.path.dirname(one) for one in new.values()}:
                if not f"{os.path.realpath(folder)}/".startswith(f"{os.path.realpath(self.path)}/"):
                    raise OSError(f"{folder} is behind a link that leaves {self.path}: files are not moved there")
        return new

    def _move(self, path: str, to: str) -> None:
        try:
            self.space.move(path, to)
        except FileNotFoundError:
            if not self.space.get_file_info(to).is_file:  # else another process has moved it
                raise


def finish_writes(space: Any, paths: Iterable[str]) -> bool:
    """Carry out the plans among these files, which killed programs have left, and return whether there was one."""
    plans = [path for path in paths if WAITING in path and re.search(rf"/\{WAITING}[0-9a-f]{{32}}\.json$", path)]
    for plan in plans:
        folder = plan.rpartition("/")[0]
        _log.warning("%s: a write has not put all its files in their place; that is done now", folder)
        Folder(space, folder).carry_out(plan)
    return bool(plans)


@dataclass(frozen=True)
class Partitioning:
    """How names of directories become columns.

    Attributes:
        style: "hive" for directories such as `year=2026`; "dir" for `2026`, whose columns `field_names` has.
        base_dir: only directories below this one count; None: for "dir" the last ones, for "hive" all.
        field_names: None in place of a name leaves a directory out.
        field_types: {column: int, float, bool or str}; else the values are texts.

    Example:
        >>> from zmesh.data.datasource import Partitioning
        >>> Partitioning("dir", field_names=["kind"]).columns_of("/pictures/cat/1.png")
        {'kind': 'cat'}
    """

    style: str = "hive"
    base_dir: str | None = None
    field_names: Sequence[str | None] | None = None
    field_types: Mapping[str, Any] | None = None
    filesystem: Any = None

    def __post_init__(self) -> None:
        if self.style not in ("hive", "dir"):
            raise ValueError(f"the style of a Partitioning must be 'hive' or 'dir', not {self.style!r}")
        if self.style == "dir" and not self.field_names:
            raise ValueError("Partitioning('dir') needs field_names=, a name for each directory")

    def columns_of(self, path: str) -> dict[str, Any]:
        """Return {column: value} for the rows of a file."""
        folder = os.path.dirname(path)
        if self.base_dir:
            base = place_of(self.base_dir, self.filesystem)[1].rstrip("/")
            if not f"{folder}/".startswith(f"{base}/"):
                return {}
            folder = folder[len(base) :]
        parts = [part for part in folder.split("/") if part]
        found_: dict[str, Any]
        if self.style == "hive":
            pairs = [part.partition("=") for part in parts if part.count("=") == 1]
            found_ = {unquote(name): None if value == NO_VALUE else unquote(value) for name, _, value in pairs}
        else:
            names = self.field_names or ()
            if not self.base_dir:
                parts = parts[-len(names) :]
            if parts and len(parts) != len(names):
                raise ValueError(f"{path} has {len(parts)} directories for the columns {', '.join(map(str, names))}")
            found_ = {name: value for name, value in zip(names, parts, strict=False) if name is not None}
        for name, kind in (self.field_types or {}).items():
            value = found_.get(name)
            if value is not None:
                found_[name] = value.lower() == "true" if kind is bool else kind(value)
        return found_


HIVE = Partitioning()


@dataclass(frozen=True)
class PathPartitionFilter:
    """Which files to read, as the columns say that their directories become.

    Example:
        >>> from zmesh.data.datasource import PathPartitionFilter
        >>> PathPartitionFilter.of(lambda found: found["year"] == "2026")(["/sales/year=2025/a", "/sales/year=2026/b"])
        ['/sales/year=2026/b']
    """

    partitioning: Partitioning
    filter_fn: Callable[[dict[str, Any]], bool]

    @staticmethod
    def of(filter_fn: Callable[[dict[str, Any]], bool], style: str = "hive", **facts: Any) -> "PathPartitionFilter":
        """Return the filter by a function of {column: value}. `facts` are those of a Partitioning."""
        return PathPartitionFilter(Partitioning(style, **facts), filter_fn)

    def __call__(self, paths: Sequence[str]) -> list[str]:
        """Return the paths to read."""
        return [path for path in paths if self.filter_fn(self.partitioning.columns_of(path))]


@redacted_errors()
def found(
    paths: str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
    endings: Sequence[str],
    filesystem: Any = None,
    partitioning: Any = "hive",
    *,
    include_paths: bool = False,
    ignore_missing: bool = False,
    skips: bool = False,
    wanted: Callable[[list[str]], list[str]] | None = None,
    sift: Callable[[list[File]], list[File]] | None = None,
    is_text: bool = False,
    is_parquet: bool = False,
) -> list[File]:
    """Return the files at paths, those in directories too if they have one of the endings, in their order.

    Args:
        endings: "" is that of a file without one.
        wanted: returns those of the paths that shall be read; None: all.
        sift: returns those of the files of a directory that shall be read; None: all.
        is_text: an ending may be followed by that of a compression.
        is_parquet: directories that a table format manages are refused.

    Raises:
        FileNotFoundError: a path is not there.
        ValueError: a directory has no such file.
    """
    files: list[File] = []
    missing = 0
    given = [paths] if isinstance(paths, str | os.PathLike) else list(paths)
    for one in given:
        space, path = place_of(os.fspath(one), filesystem)
        info, shown = space.get_file_info(path), redact(os.fspath(one))
        if info.type == fs.FileType.NotFound:
            if not ignore_missing:
                raise FileNotFoundError(f"{shown} is not there{_nearest(space, path)}")
            missing += 1
        elif info.type == fs.FileType.Directory:
            inside = space.get_file_info(fs.FileSelector(path, recursive=True))
            if finish_writes(space, (each.path for each in inside)):
                inside = space.get_file_info(fs.FileSelector(path, recursive=True))
            if is_parquet:
                _refuse_table_formats(space, path, [each.path for each in inside], shown)
            sizes = {each.path: each.size for each in inside if each.is_file}
            listed = [File(name, sizes[name], space) for name in _select(sizes, path, endings, is_text, shown)]
            files += sift(listed) if sift else listed
        else:
            files.append(File(path, info.size, space))
    if wanted is not None:
        kept = set(wanted([one.path for one in files]))
        files = [one for one in files if one.path in kept]
    if missing:
        _log.warning("%s of %s paths are not there, and were left out", missing, len(given))
    with_extra = [replace(one, extra=_partitions(one.path, partitioning), skips=skips) for one in files]
    if include_paths:
        with_extra = [replace(one, extra={**one.extra, "path": one.path}) for one in with_extra]
    return with_extra


def _select(paths: Iterable[str], root: str, endings: Sequence[str], is_text: bool, shown: str) -> list[str]:
    """Return the files of a directory to read, in order, and warn of others that may hold data."""
    names, private = [], []
    for path in sorted(paths):
        parts = os.path.relpath(path, root).split("/")
        underscored = [part for part in parts if part.startswith("_") and "=" not in part]
        if any(part.startswith((".", "~$")) for part in parts) or any(
            re.fullmatch(_MARKERS, one) for one in underscored
        ):
            continue
        if not underscored:
            names.append(path)
        elif _fits(path, endings, is_text):
            private.append("/".join(parts))
    if private:
        _log.warning(
            "%s: %s files were left out because a name begins with '_'; list them by path to read them: %s",
            *(shown, len(private), ", ".join(private[:LISTED_MAX])),
        )
    fitting = [name for name in names if _fits(name, endings, is_text)]
    if not fitting:
        there = ", ".join(sorted({os.path.splitext(name)[1] or name for name in names})) or "no files"
        kinds = " or ".join(filter(None, endings)) or "anything"
        raise ValueError(f"{shown} has no file that ends in {kinds}: it has {there}")
    if len(fitting) < len(names):
        others = sorted({os.path.splitext(name)[1] or os.path.basename(name) for name in {*names} - {*fitting}})
        counts = len(names) - len(fitting), len(names)
        listed = ", ".join(others[:LISTED_MAX])
        _log.warning("%s: %s of %s files are of other kinds, and were left out: %s", shown, *counts, listed)
    return fitting


def _refuse_table_formats(space: Any, root: str, inside: Sequence[str], shown: str) -> None:
    """Raise a ValueError if only a table's log can tell which Parquet files of a directory are current."""
    top = root.rstrip("/")
    while "=" in os.path.basename(top):  # one partition of a table
        top = os.path.dirname(top)
    paths = [f"/{path.removeprefix(root)}" for path in inside]
    if top != root.rstrip("/") and space.get_file_info(f"{top}/_delta_log").type == fs.FileType.Directory:
        paths.append("/_delta_log/")
    for pattern, name in _TABLE_FORMATS.items():
        if any(map(re.compile(pattern).search, paths)):
            raise ValueError(
                f"{shown} holds a {name} table, whose files include deleted and replaced rows. Get the current files "
                f"from a {name} library, and pass their paths"
            )


@redacted_errors()
def place_of(path: str, filesystem: Any = None) -> tuple[Any, str]:
    """Return the filesystem of Arrow and the path there."""
    if filesystem is not None:
        if not isinstance(filesystem, fs.FileSystem):
            with private_api("fsspec", "2026.9"):
                path = filesystem._strip_protocol(path)
            return fs.PyFileSystem(fs.FSSpecHandler(filesystem)), path
        return filesystem, path.partition("://")[2] or path
    if "://" not in path:
        return fs.LocalFileSystem(), os.path.abspath(os.path.expanduser(path))
    try:
        space, place = fs.FileSystem.from_uri(path)
    except pa.ArrowInvalid:
        if re.match(r"s3://([^/]*:.*@|.*\?\w+=)", path):  # s3fs would quote the credentials as a bucket's name
            raise
        import fsspec

        other, place = fsspec.core.url_to_fs(path)
        return fs.PyFileSystem(fs.FSSpecHandler(other)), place
    return space, place


def in_random_order(files: list[File], shuffle: Any) -> list[File]:
    """Return the files in a random order, if `shuffle` is "files"."""
    if shuffle not in (None, "files") and not hasattr(shuffle, "seed"):
        raise ValueError(f"shuffle must be None or 'files', not {shuffle!r}")
    return files if shuffle is None else random.Random(getattr(shuffle, "seed", None)).sample(files, len(files))


def _nearest(space: Any, path: str) -> str:
    parent = os.path.dirname(path)
    while parent and parent != "/" and space.get_file_info(parent).type == fs.FileType.NotFound:
        parent = os.path.dirname(parent)
    pattern = "; for a pattern pass glob.glob(...), or the directory" if "*" in path else ""
    return f"; the nearest that exists is {parent}{pattern}" if parent else pattern


def _fits(path: str, endings: Sequence[str], is_text: bool) -> bool:
    name = os.path.basename(path).lower()
    if is_text and name.endswith(COMPRESSED):
        name = without_compression(name)
        # Without another format's extension before it, as in part-0.gz or events.2026-01-01.gz, it may be anything.
        if not re.search(r"\.(csv|tsv|json|jsonl|ndjson|parquet|tar|xml|md|sql)$", name):
            return not path.lower().endswith(".zip") or _fits(name, [one for one in endings if one], is_text=False)
    return not endings or name.endswith(tuple(filter(None, endings))) or ("" in endings and "." not in name)


def _partitions(path: str, partitioning: Any) -> dict[str, Any]:
    if isinstance(partitioning, Partitioning):
        return partitioning.columns_of(path)
    if partitioning not in ("hive", None):
        raise ValueError(f"partitioning must be 'hive', None or a Partitioning, not {partitioning!r}")
    return {} if partitioning is None else HIVE.columns_of(path)
