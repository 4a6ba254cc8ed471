"""Resolves paths and URLs to filesystems, lists the files to read, and derives partition columns from directories."""

import contextlib
import errno
import io
import os
import random
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, TypedDict, Unpack
from urllib.parse import unquote

import pyarrow as pa

from zmesh._api import internal
from zmesh._base.files import same_server
from zmesh._base.files.locations import resolve_arrow
from zmesh._base.files.operations import OBJECT_STORES
from zmesh._base.log import warn
from zmesh._base.pickling import Call
from zmesh._base.plural import plural
from zmesh._base.urls import redact, redacted_errors, split_url
from zmesh.data._engine.base.aliases import FileSystem, Paths
from zmesh.data._engine.base.lazy_modules import fs
from zmesh.data._engine.formats import sent_files
from zmesh.data._engine.formats.output_directory import recover_writes
from zmesh.exceptions import ConfigError

HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"  # null in a partition directory's name, as in Arrow, polars and Spark
COMPRESSIONS = {
    ".gz": "gzip",
    ".gzip": "gzip",
    ".bz2": "bz2",
    ".xz": "xz",
    ".zst": "zstd",
    ".zstd": "zstd",
    ".lz4": "lz4",
    ".br": "brotli",
    ".zip": "zip",
}
COMPRESSED = tuple(COMPRESSIONS)
LISTED_MAX = 5  # files that a message names
_DOCUMENT_NAMES = (
    r"(readme|read_me|licen[cs]e|copying|notice|changelog|changes|authors|citation|makefile|\w+sums)([-_.].*)?"
)
# A reader that does not take one of these extensions skips it silently, because it evidently names another format.
_KNOWN_ENDINGS = (
    *(".csv", ".json", ".jsonl", ".parquet", ".npy", ".jpg", ".jpeg", ".png", ".txt", ".md", ".pdf", ".xml", ".html"),
    *(".yaml", ".yml", ".toml", ".ini", ".py", ".ipynb", ".sh", ".md5", ".sha256", "thumbs.db"),
)
_MARKERS = r"_(SUCCESS|(common_|spark_)?metadata|temporary|logs|(started|committed)_.*|delta_log|_MACOSX|_pycache__)"
_TABLE_FORMATS = {
    r"/_delta_log/": "Delta Lake",
    r"/\.hoodie/": "Hudi",
    r"/metadata/[^/]*\.metadata\.json$": "Iceberg",
}
LOCAL_BYTES_MAX, LOCAL_FILES_MAX = 8 << 20, 100  # the largest input that a program reads faster than its tasks
_NETWORK_ERRORS = (errno.ENOTCONN, errno.ESTALE, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH)


@dataclass(frozen=True)
class File:
    """A file to read.

    Attributes:
        filesystem: The pyarrow filesystem.
        extra: {column: value} for all of its rows: partition columns, and the path if it was requested.
        skips: Skip what cannot be read, instead of raising an error.
        layout: The dialect or layout of the file, once its reader has detected it.
        mtime_ns: The modification time of a local file at the last `refresh_files`.
        may_be_sent: Whether its source is small enough to be sent to other hosts; see sent_files.py.
        listed_mtime_ns: The modification time in the listing, if the filesystem reports one. Only cache keys use it.
        listed_in: The directory whose recursive listing has found the file, or "" if the user has named it.
    """

    path: str
    size: int
    filesystem: Any
    extra: Mapping[str, Any] = field(default_factory=dict)
    skips: bool = False
    layout: Any = None
    mtime_ns: int | None = None
    may_be_sent: bool = field(default=False, compare=False, repr=False)
    listed_mtime_ns: int | None = field(default=None, compare=False, repr=False)
    listed_in: str = field(default="", compare=False, repr=False)

    __zmesh_unhashed__ = ("may_be_sent", "listed_mtime_ns", "listed_in")

    def __reduce_ex__(self, protocol: Any) -> Any:
        """A dataset that is passed to a task or actor keeps referring to the files of the host that has listed them."""
        if type(self) is File and self.is_mounted and internal.is_serializing() and sent_files.has_other_hosts():
            original = sent_files.capture_file(self.path, is_source_small=self.may_be_sent)
            if original is not None:
                blank = Call(File, self.path, self.size, self.filesystem)
                return _on_arrival, (tuple(original), blank), vars(self)
        return super().__reduce_ex__(protocol)

    def stat(self) -> Any:
        """Return the result of `os.stat` for a file on a mounted filesystem."""
        return os.stat(self.path)

    @property
    def is_mounted(self) -> bool:
        """Whether the file was listed on a mounted filesystem."""
        return isinstance(self.filesystem, fs.LocalFileSystem)

    @property
    def is_local(self) -> bool:
        """Whether this process can read the file from a mounted filesystem."""
        return self.is_mounted

    def reachable_filesystem(self) -> Any:
        """Return the filesystem, at this host's S3 endpoint if it needs that and finds the very file there."""
        own = self.filesystem if self.is_mounted else same_server.redirected(self.filesystem)
        if own is self.filesystem:
            return own
        info = own.get_file_info(self.path)
        difference_ns = abs((info.mtime_ns or 0) - (self.listed_mtime_ns or 0))  # only listings have fractions
        return own if info.size == self.size and difference_ns <= 10**9 else self.filesystem

    def open(self, *, seekable: bool = True) -> Any:
        """Open the file's bytes as they are stored. Failures of a remote store raise ConnectionError."""

        def opened() -> Any:
            if seekable:
                return self.reachable_filesystem().open_input_file(self.path)
            return self.reachable_filesystem().open_input_stream(self.path, compression=None)

        if self.is_local:
            return opened()
        return (pa.PythonFile if seekable else _Stream)(_RemoteFile(self.path, opened), "r")


@dataclass(frozen=True)
class SentFile(File):
    """A local file of the program, in a task that may run on another host."""

    original: sent_files.Original = field(kw_only=True)

    def stat(self) -> Any:
        """Return the status of the program's file."""
        return self.original.status

    @property
    def is_local(self) -> bool:
        """Whether the file at this path on this host can be read in place of the program's."""
        return self.original.has_local_copy()

    def open(self, *, seekable: bool = True) -> Any:
        """Open the file, or else its stored contents."""
        return super().open(seekable=seekable) if self.is_local else self.original.fetch()


def _on_arrival(values: tuple[Any, ...], file: File) -> File:
    """Create an unpickled file of a dataset. One that this host shares stays a plain `File`, which sees changes."""
    original = sent_files.Original(*values)
    return file if original.is_shared() else SentFile(**vars(file), original=original)


def for_other_hosts(files: Sequence[File]) -> Sequence[File]:
    """Prepare the files of a source for tasks. Local files become `SentFile`s if tasks may run on other hosts."""
    if not (files and sent_files.has_other_hosts()):
        return files
    originals = sent_files.capture_source(
        (file.path, file.size) for file in files if file.is_mounted and not isinstance(file, SentFile)
    )
    return [
        SentFile(**vars(file), original=original) if (original := originals.get(file.path)) else file for file in files
    ]


@contextlib.contextmanager
def openable_path(file: File) -> Iterator[str]:
    """Yield a path at which the file's filesystem can open it on this host: its own, or that of a temporary copy."""
    if not isinstance(file, SentFile) or file.is_local:
        yield file.path
        return
    with tempfile.TemporaryDirectory() as directory, file.open() as stream:
        path = os.path.join(directory, os.path.basename(file.path))
        stream.download(path)
        yield path


def refresh_files(files: Sequence[File]) -> list[File]:
    """Update the size and modification time of local files. Remote files would cost a request each."""

    def current(file: File) -> File:
        try:
            status = file.stat()
        except OSError:  # the task that reads the file reports the error
            return file
        is_current = (file.size, file.mtime_ns) == (status.st_size, status.st_mtime_ns)
        return file if is_current else replace(file, size=status.st_size, mtime_ns=status.st_mtime_ns)

    return [current(file) if file.is_mounted else file for file in files]


def are_few_local_files(files: Sequence[File]) -> bool:
    """Return whether this process can quickly read files twice. A pipe or a device has the size 0."""
    return len(files) <= LOCAL_FILES_MAX and all(type(file) is File and file.is_mounted and file.size for file in files)


def local_bytes(files: Sequence[File]) -> int | None:
    """Return `Read.local_bytes` for a source of these files."""
    return sum(file.size for file in refresh_files(files)) if are_few_local_files(files) else None


def current_infos(files: Sequence[File]) -> list[Any]:
    """Return the `FileInfo` that each file has now. This repeats the requests with which `list_files` found them."""
    listings: dict[tuple[int, str], dict[str, Any]] = {}

    def info_of(file: File) -> Any:
        if not file.listed_in:
            return file.filesystem.get_file_info(file.path)
        key = id(file.filesystem), file.listed_in
        if key not in listings:
            selector = fs.FileSelector(file.listed_in, allow_not_found=True, recursive=True)
            listings[key] = {info.path: info for info in file.filesystem.get_file_info(selector)}
        return listings[key].get(file.path) or fs.FileInfo(file.path, fs.FileType.NotFound)

    with redacted_errors():
        return [*map(info_of, files)]


def changed_error(file: File) -> ConfigError:
    """Return the error for a file that no longer matches its detected layout or inferred schema."""
    return ConfigError(f"{file.path} has changed since it was first examined; create the dataset again")


class _Stream(pa.PythonFile):  # type: ignore[misc]  # pyarrow has no types
    """A file that cannot seek, as Arrow would to find out how much is left to read."""

    def read(self, nbytes: int | None = None) -> Any:
        read = super().read
        return b"".join(iter(lambda: read(16 << 20), b"")) if nbytes is None else read(nbytes)


class _RemoteFile(io.RawIOBase):
    """Distinguishes failures of a remote store from a corrupt file. Arrow raises a plain OSError for both."""

    def __init__(self, path: str, opened: Callable[[], Any]) -> None:
        self._path = path
        self._stream: Any = None
        self._stream = self._call(opened)

    def _call(self, function: Callable[..., Any], *args: Any) -> Any:
        try:
            with redacted_errors():
                return function(*args)
        except FileNotFoundError, PermissionError:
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
class Partitioning:
    """Describes how directory names become columns.

    Attributes:
        style: "hive" for directories such as `year=2026`, or "dir" for plain values such as `2026`.
        base_dir: Only directories below this one count. By default, "hive" uses all directories and "dir" the last
            ones.
        field_names: For "dir", the column name of each directory level. None in place of a name skips that level.
        field_types: {column: int, float, bool or str}. Other columns are strings.
        filesystem: The filesystem of `base_dir`.

    Example:
        >>> from zmesh.data.datasource import Partitioning
        >>> Partitioning("dir", field_names=["kind"]).columns_of("/pictures/cat/1.png")
        {'kind': 'cat'}
    """

    style: Literal["hive", "dir"] = "hive"
    base_dir: str | None = None
    field_names: Sequence[str | None] | None = None
    field_types: Mapping[str, type] | None = None
    filesystem: FileSystem = None

    def __post_init__(self) -> None:
        if self.style not in ("hive", "dir"):
            raise ValueError(f"Partitioning style must be 'hive' or 'dir'; got {self.style!r}")
        if self.style == "dir" and not self.field_names:
            raise ValueError("Partitioning('dir') requires field_names=, with a name for each directory")

    def columns_of(self, path: str) -> dict[str, Any]:
        """Return {column: value} for the rows of a file."""
        folder = os.path.dirname(path)
        if self.base_dir:
            base = resolve_arrow(self.base_dir, self.filesystem, for_reading=True)[1].rstrip("/")
            if not f"{folder}/".startswith(f"{base}/"):
                return {}
            folder = folder[len(base) :]
        parts = [part for part in folder.split("/") if part]
        columns = self._values_in(parts, path)
        for name, kind in (self.field_types or {}).items():
            value = columns.get(name)
            if value is not None:
                columns[name] = value.lower() == "true" if kind is bool else kind(value)
        return columns

    def _values_in(self, parts: list[str], path: str) -> dict[str, Any]:
        """Return {column: text} for the names of the directories above a file."""
        if self.style == "hive":
            pairs = [part.partition("=") for part in parts if part.count("=") == 1]
            return {unquote(name): None if value == HIVE_NULL else unquote(value) for name, _, value in pairs}
        names = self.field_names or ()
        if not self.base_dir:
            parts = parts[-len(names) :]
        if parts and len(parts) != len(names):
            raise ValueError(f"{path} has {len(parts)} directories for the columns {', '.join(map(str, names))}")
        return {name: value for name, value in zip(names, parts, strict=False) if name is not None}


HIVE = Partitioning()
type PartitioningLike = Partitioning | Literal["hive"] | None


class PartitioningOptions(TypedDict, total=False):
    """The attributes of a `Partitioning` other than its style."""

    base_dir: str | None
    field_names: Sequence[str | None] | None
    field_types: Mapping[str, type] | None
    filesystem: FileSystem


@dataclass(frozen=True)
class PathPartitionFilter:
    """Selects files by the values of their partition columns, for `partition_filter=`.

    Example:
        >>> from zmesh.data.datasource import PathPartitionFilter
        >>> PathPartitionFilter.of(lambda parts: parts["year"] == "2026")(["/sales/year=2025/a", "/sales/year=2026/b"])
        ['/sales/year=2026/b']
    """

    partitioning: Partitioning
    filter_fn: Callable[[dict[str, Any]], bool]

    @staticmethod
    def of(
        filter_fn: Callable[[dict[str, Any]], bool],
        style: Literal["hive", "dir"] = "hive",
        **options: Unpack[PartitioningOptions],
    ) -> "PathPartitionFilter":
        """Create a filter from a predicate on {column: value}. The other arguments are those of `Partitioning`."""
        return PathPartitionFilter(Partitioning(style, **options), filter_fn)

    def __call__(self, paths: Sequence[str]) -> list[str]:
        """Return the paths to read."""
        return [path for path in paths if self.filter_fn(self.partitioning.columns_of(path))]


def as_endings(extensions: Sequence[str] | None) -> list[str]:
    """Normalize `file_extensions` to lowercase suffixes with a leading dot."""
    return [
        f".{extension.lstrip('.').lower()}"
        for extension in ([extensions] if isinstance(extensions, str) else extensions or ())
    ]


@redacted_errors()
def list_files(
    paths: Paths,
    endings: Sequence[str],
    filesystem: Any = None,
    partitioning: Any = "hive",
    *,
    include_paths: bool = False,
    ignore_missing: bool = False,
    skips: bool = False,
    wanted: Callable[[list[str]], list[str]] | None = None,
    is_text: bool = False,
    is_parquet: bool = False,
    has_default_endings: bool = False,
) -> list[File]:
    """Return the files to read, in the order of `paths`. Directories are listed recursively.

    Args:
        endings: The extensions of the files to take from directories. "" matches files without an extension.
        wanted: The user's `partition_filter`, which takes all paths and returns those to read.
        is_text: Allow a compression suffix, such as `.gz`, after the extension.
        is_parquet: Refuse directories that belong to a Delta Lake, Hudi or Iceberg table.
        has_default_endings: The user has not chosen `endings`, so it is an error if they may exclude data.

    Raises:
        FileNotFoundError: A path does not exist.
        ValueError: A directory has no file with one of the extensions.
    """
    files: list[File] = []
    missing = 0
    locations = [paths] if isinstance(paths, str | os.PathLike) else list(paths)
    clients: dict[Any, Any] = {}

    def list_directory(location_fs: Any, path: str, shown: str) -> list[File]:
        entries = _entries_below(location_fs, path)
        if is_parquet:
            _refuse_table_formats(location_fs, path, [entry.path for entry in entries], shown)
        if isinstance(location_fs, fs.LocalFileSystem) and not ignore_missing:
            folders = [path, *(entry.path for entry in entries if entry.type == fs.FileType.Directory)]
            _check_links(folders, endings, is_text, may_skip=skips)
        infos = {entry.path: entry for entry in entries if entry.is_file}
        names, doubtful = _select_files(infos, path, endings, is_text, shown, has_default_endings)
        doubtful = [name for name in doubtful if infos[name].size]  # an empty file is a marker
        _refuse_to_skip(wanted(doubtful) if wanted and doubtful else doubtful, shown)
        return [
            File(name, infos[name].size, location_fs, listed_mtime_ns=infos[name].mtime_ns, listed_in=path)
            for name in names
        ]

    for location in locations:
        location_fs, path = resolve_arrow(os.fspath(location), filesystem, for_reading=True, clients=clients)
        info, shown = location_fs.get_file_info(path), redact(os.fspath(location))
        if info.type == fs.FileType.NotFound:
            if not ignore_missing:
                raise FileNotFoundError(f"{shown} does not exist{_missing_path_hint(location_fs, path)}")
            missing += 1
        elif info.type == fs.FileType.Directory:
            files += list_directory(location_fs, path, shown)
        else:
            files.append(File(path, info.size, location_fs, listed_mtime_ns=info.mtime_ns))
    if locations and missing == len(locations):
        _check_bucket(os.fspath(locations[0]), filesystem)
    if wanted is not None:
        kept = set(wanted([file.path for file in files]))
        files = [file for file in files if file.path in kept]
    return _with_extra_columns(files, partitioning, include_paths=include_paths, skips=skips)


def _with_extra_columns(files: list[File], partitioning: Any, *, include_paths: bool, skips: bool) -> list[File]:
    """Return listed files with the columns that their paths add, and with how they are to be read."""
    examples = {file.path.rpartition("/")[0]: file.path for file in reversed(files)}  # a file of each directory
    extras = {folder: _partitions(path, partitioning) for folder, path in examples.items()}
    is_small = sent_files.may_be_sent([file.size for file in files])
    with_extra = [
        File(
            *(file.path, file.size, file.filesystem, extras[file.path.rpartition("/")[0]], skips),
            may_be_sent=is_small,
            listed_mtime_ns=file.listed_mtime_ns,
            listed_in=file.listed_in,
        )
        for file in files
    ]
    if include_paths:
        with_extra = [replace(file, extra={**file.extra, "path": file.path}) for file in with_extra]
    return with_extra


def _check_bucket(location: str, filesystem: Any) -> None:
    """Raise FileNotFoundError if the bucket of a URL does not exist. That is a mistake, unlike a missing file."""
    if split_url(location).scheme not in OBJECT_STORES:
        return
    location_fs, path = resolve_arrow(location, filesystem, for_reading=True)
    bucket = path.partition("/")[0]
    try:
        is_missing = location_fs.get_file_info(bucket).type == fs.FileType.NotFound
    except OSError:  # the credentials may be limited to a prefix
        return
    if is_missing:
        raise FileNotFoundError(f"{redact(location)}: the bucket {bucket!r} does not exist")


def _check_links(folders: Sequence[str], endings: Sequence[str], is_text: bool, *, may_skip: bool) -> None:
    """Report broken symbolic links, which may point to data and which Arrow omits. `folders[0]` is the root."""
    for folder in folders:
        for entry in list(os.scandir(folder)):
            if not entry.is_symlink() or os.path.exists(entry.path):
                continue
            parts = os.path.relpath(entry.path, folders[0]).split("/")
            if any(part.startswith((".", "~$")) or (part.startswith("_") and "=" not in part) for part in parts):
                continue
            message = f"{entry.path} is a broken symbolic link to {os.readlink(entry.path)}"
            is_data = "=" in entry.name or ("." in entry.name and _has_extension(entry.name, endings, is_text))
            if not is_data and "." in entry.name:  # it would be read neither as a file nor as a directory
                continue
            if not may_skip:
                raise FileNotFoundError(f"{message}; repair or remove it, or pass ignore_missing_paths=True")
            warn("data.broken_link", f"{message} and was skipped; remove it, or pass ignore_missing_paths=True")


def is_documentation(path: str) -> bool:
    """Return whether a file has a name such as README."""
    return bool(re.fullmatch(_DOCUMENT_NAMES, path.rpartition("/")[2], re.IGNORECASE))


def _entries_below(filesystem: Any, path: str) -> list[Any]:
    """List a directory recursively, after any interrupted write in it has been recovered."""
    selector = fs.FileSelector(path, recursive=True)
    entries: list[Any] = filesystem.get_file_info(selector)
    if recover_writes(filesystem, (entry.path for entry in entries)):
        entries = filesystem.get_file_info(selector)
    return entries


def _select_files(
    paths: Iterable[str], root: str, endings: Sequence[str], is_text: bool, shown: str, has_default_endings: bool
) -> tuple[list[str], list[str]]:
    """Return the files of a directory to read, in order, and the others that may hold data."""
    names, underscored = _visible_files(paths, root)
    private = [name for name in underscored if _has_extension(name, endings, is_text)]
    matching = [name for name in names if _has_extension(name, endings, is_text)]
    if has_default_endings and "" in endings:  # which would also take README and LICENSE.txt
        matching = [
            name
            for name in matching
            if without_compression(name).endswith((".csv", ".tsv")) or not is_documentation(name)
        ]
    if not (matching or private):
        present = ", ".join(sorted({os.path.splitext(name)[1] or name for name in names})) or "no files"
        expected = " or ".join(filter(None, endings)) or "anything"
        raise ValueError(f"{shown} has no file that ends in {expected}; found {present}")
    if not has_default_endings:
        return matching, private
    others = [name for name in {*names} - {*matching} if _may_hold_data(name, endings, is_text)]
    return matching, sorted([*private, *others])


def _visible_files(paths: Iterable[str], root: str) -> tuple[list[str], list[str]]:
    """Return the sorted files that are neither hidden nor markers: the ordinary ones, and those named like `_name`."""
    plain: list[str] = []
    private: list[str] = []
    prefix = os.path.join(root, "")
    for path in sorted(paths):
        parts = (path.removeprefix(prefix) if path.startswith(prefix) else os.path.relpath(path, root)).split("/")
        underscored = [part for part in parts if part.startswith("_") and "=" not in part]
        is_hidden = any(part.startswith((".", "~$")) for part in parts)
        if not is_hidden and not any(re.fullmatch(_MARKERS, part) for part in underscored):
            (private if underscored else plain).append(path)
    return plain, private


def _may_hold_data(name: str, endings: Sequence[str], is_text: bool) -> bool:
    """Return whether a file that has none of the extensions may still belong to the dataset."""
    uncompressed = without_compression(name)
    if not is_text and uncompressed.endswith(tuple(filter(None, endings))):  # .parquet.gzip
        return True
    return not (is_documentation(name) or uncompressed.endswith(_KNOWN_ENDINGS))


def _refuse_to_skip(paths: Sequence[str], shown: str) -> None:
    if paths:
        raise ValueError(
            f"{shown} has {plural(len(paths), 'file')} that may hold data, but would be skipped because of the "
            f"extension or a name that begins with '_': {', '.join(paths[:LISTED_MAX])}. Pass file_extensions= to "
            "choose the extensions, with compressed ones such as 'csv.gz'; or partition_filter= to leave files out; "
            "or a list of all files to read"
        )


def _refuse_table_formats(filesystem: Any, root: str, inside: Sequence[str], shown: str) -> None:
    """Raise a ValueError if only a table's log can tell which Parquet files of a directory are current."""
    top = root.rstrip("/")
    while "=" in os.path.basename(top):  # one partition of a table
        top = os.path.dirname(top)
    paths = [f"/{path.removeprefix(root)}" for path in inside]
    if top != root.rstrip("/") and filesystem.get_file_info(f"{top}/_delta_log").type == fs.FileType.Directory:
        paths.append("/_delta_log/")
    for pattern, name in _TABLE_FORMATS.items():
        if any(map(re.compile(pattern).search, paths)):
            raise ValueError(
                f"{shown} holds a {name} table, whose files include deleted and replaced rows. Use read_delta or "
                "read_iceberg, or the library of its format"
            )


def refuse_write_into_table(filesystem: Any, root: str, shown: str) -> None:
    """Raise a ValueError if a directory belongs to a table, whose readers see only the files that its log lists."""
    top = root.rstrip("/")
    while "=" in os.path.basename(top):
        top = os.path.dirname(top)
    delta, hudi, iceberg = filesystem.get_file_info([f"{top}/{name}" for name in ("_delta_log", ".hoodie", "metadata")])
    paths = [f"{info.path}/" for info in (delta, hudi) if info.type == fs.FileType.Directory]
    if iceberg.type == fs.FileType.Directory:
        paths += [info.path for info in filesystem.get_file_info(fs.FileSelector(iceberg.path))]
    for pattern, name in _TABLE_FORMATS.items():
        if any(map(re.compile(pattern).search, paths)):
            raise ValueError(
                f"{shown} holds a {name} table, whose readers would not see these files. Use write_delta or the "
                "library of its format, or delete the table first"
            )


def shuffle_files(files: list[File], shuffle: Any) -> list[File]:
    """Return the files in a random order, if `shuffle` is "files"."""
    if shuffle not in (None, "files") and not hasattr(shuffle, "seed"):
        raise ValueError(f"shuffle must be None or 'files'; got {shuffle!r}")
    return files if shuffle is None else random.Random(getattr(shuffle, "seed", None)).sample(files, len(files))


def _missing_path_hint(filesystem: Any, path: str) -> str:
    parent = os.path.dirname(path)
    while parent and parent != "/" and filesystem.get_file_info(parent).type == fs.FileType.NotFound:
        parent = os.path.dirname(parent)
    pattern = "; for a pattern pass glob.glob(...), or the directory" if "*" in path else ""
    return f"; the nearest existing parent is {parent}{pattern}" if parent else pattern


def _has_extension(path: str, endings: Sequence[str], is_text: bool) -> bool:
    name = os.path.basename(path).lower()
    if is_text and name.endswith(COMPRESSED):
        name = without_compression(name)
        # Without another format's extension before it, as in part-0.gz or events.2026-01-01.gz, it may be anything.
        if not re.search(r"\.(csv|tsv|json|jsonl|ndjson|parquet|tar|xml|md|sql)$", name):
            return not path.lower().endswith(".zip") or _has_extension(
                name, [ending for ending in endings if ending], is_text=False
            )
    return not endings or name.endswith(tuple(filter(None, endings))) or ("" in endings and "." not in name)


def _partitions(path: str, partitioning: Any) -> dict[str, Any]:
    if isinstance(partitioning, Partitioning):
        return partitioning.columns_of(path)
    if partitioning not in ("hive", None):
        raise ValueError(f"partitioning must be 'hive', None or a Partitioning; got {partitioning!r}")
    return {} if partitioning is None else HIVE.columns_of(path)
