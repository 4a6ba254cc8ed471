"""Paths to files: directories, file systems, and columns from names of directories."""

import contextlib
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

from zmesh.data.engine.imports.later import fs

NO_VALUE = "__HIVE_DEFAULT_PARTITION__"  # of a column in the name of a directory, as Arrow, polars and Spark have it
WAITING = ".zmesh-"  # and the id of a write: the directory of its files until all are there; with .json, its plan
MOVES_MAX = 16  # files that are moved at once: in a store of objects each is copied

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
            if finish_writes(space, (each.path for each in inside)):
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
            return fs.PyFileSystem(fs.FSSpecHandler(filesystem)), filesystem._strip_protocol(path)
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
    parts = os.path.relpath(path, root).split("/")
    return any(part.startswith(".") or (part.startswith("_") and "=" not in part) for part in parts)


def _partitions(path: str, partitioning: Any) -> dict[str, Any]:
    if isinstance(partitioning, Partitioning):
        return partitioning.columns_of(path)
    if partitioning not in ("hive", None):
        raise ValueError(f"partitioning must be 'hive', None or a Partitioning, not {partitioning!r}")
    return {} if partitioning is None else HIVE.columns_of(path)
