"""Paths to files: directories, file systems, and columns from names of directories."""

import logging
import os
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import unquote

import pyarrow as pa

from zmesh.data.engine.imports.later import fs

NO_VALUE = "__HIVE_DEFAULT_PARTITION__"  # of a column in the name of a directory, as Arrow, polars and Spark have it

_log = logging.getLogger("zmesh.data")


@dataclass(frozen=True)
class File:
    """A file to read.

    Attributes:
        filesystem: of Arrow.
        extra: {column: value} for all its rows: from names of directories, and the path if that is wanted.
        skips: what cannot be read is left out.
    """

    path: str
    size: int
    filesystem: Any
    extra: Mapping[str, Any] = field(default_factory=dict)
    skips: bool = False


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
            found_ = {name: None if value == NO_VALUE else unquote(value) for name, _, value in pairs}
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
) -> list[File]:
    """Return the files at paths, those in directories too if they have one of the endings, in their order.

    Args:
        endings: "" is that of a file without one.
        wanted: returns those of the paths that shall be read; None: all.

    Raises:
        FileNotFoundError: a path is not there.
        ValueError: a directory has no such file.
    """
    files: list[File] = []
    missing = 0
    given = [paths] if isinstance(paths, str | os.PathLike) else list(paths)
    for one in given:
        space, path = place_of(os.fspath(one), filesystem)
        info = space.get_file_info(path)
        if info.type == fs.FileType.NotFound:
            if not ignore_missing:
                raise FileNotFoundError(f"{one} is not there{_nearest(space, path)}")
            missing += 1
        elif info.type == fs.FileType.Directory:
            inside = space.get_file_info(fs.FileSelector(path, recursive=True))
            names = {each.path: each.size for each in inside if each.is_file and not _is_hidden(each.path, path)}
            fitting = [name for name in sorted(names) if _fits(name, endings)]
            if not fitting:
                there = ", ".join(sorted({os.path.splitext(name)[1] or name for name in names})) or "no files"
                kinds = " or ".join(filter(None, endings)) or "anything"
                raise ValueError(f"{one} has no file that ends in {kinds}: it has {there}")
            if len(fitting) < len(names):
                others = ", ".join(
                    sorted({os.path.splitext(name)[1] or os.path.basename(name) for name in names.keys() - fitting})[:5]
                )
                counts = len(names) - len(fitting), len(names)
                _log.warning("%s: %s of %s files are of other kinds, and were left out: %s", one, *counts, others)
            files += [File(name, names[name], space) for name in fitting]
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


def place_of(path: str, filesystem: Any = None) -> tuple[Any, str]:
    """Return the filesystem of Arrow and the path there."""
    if filesystem is not None:
        if not isinstance(filesystem, fs.FileSystem):
            filesystem = fs.PyFileSystem(fs.FSSpecHandler(filesystem))
        return filesystem, path.partition("://")[2] or path
    if "://" not in path:
        return fs.LocalFileSystem(), os.path.abspath(os.path.expanduser(path))
    try:
        space, place = fs.FileSystem.from_uri(path)
    except pa.ArrowInvalid:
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


def _fits(path: str, endings: Sequence[str]) -> bool:
    name = os.path.basename(path).lower()
    return not endings or name.endswith(tuple(filter(None, endings))) or ("" in endings and "." not in name)


def _is_hidden(path: str, root: str) -> bool:
    return any(part.startswith((".", "_")) for part in os.path.relpath(path, root).split("/"))


def _partitions(path: str, partitioning: Any) -> dict[str, Any]:
    if isinstance(partitioning, Partitioning):
        return partitioning.columns_of(path)
    if partitioning not in ("hive", None):
        raise ValueError(f"partitioning must be 'hive', None or a Partitioning, not {partitioning!r}")
    return {} if partitioning is None else HIVE.columns_of(path)
