"""Extension points, as in Ray Data: custom sources, partition columns from directories, and names of output files."""

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal

import pyarrow as pa

from zmesh.data._engine.base.aliases import Batch, FileSystem, Paths
from zmesh.data._engine.conversion.block_builder import from_batch
from zmesh.data._engine.formats.files import read_files
from zmesh.data._engine.formats.paths import (
    File,
    PartitioningLike,
    as_endings,
    for_other_hosts,
    list_files,
    openable_path,
    shuffle_files,
)
from zmesh.data._engine.formats.paths import Partitioning as Partitioning
from zmesh.data._engine.formats.paths import PathPartitionFilter as PathPartitionFilter
from zmesh.data.context import DataContext, RandomSeedConfig


@dataclass(frozen=True)
class BlockMetadata:
    """What is known about the output of a `ReadTask` before it runs. None means unknown."""

    num_rows: int | None = None
    size_bytes: int | None = None
    input_files: Sequence[str] | None = None
    exec_stats: Any = None


class ReadTask:
    """One part of a `Datasource`.

    Args:
        read_fn: Called in a worker. Returns or yields batches: Arrow tables, pandas DataFrames or dicts of columns.
        metadata: The number of rows, the size and the input files, if they are known.
        per_task_row_limit: Yield at most this many rows.
    """

    def __init__(
        self,
        read_fn: Callable[[], Iterable[Batch]],
        metadata: BlockMetadata | None = None,
        schema: pa.Schema | None = None,
        per_task_row_limit: int | None = None,
    ) -> None:
        self.read_fn, self.metadata, self.schema = read_fn, metadata or BlockMetadata(), schema
        self.per_task_row_limit = per_task_row_limit
        if per_task_row_limit is not None and (self.metadata.num_rows or 0) > per_task_row_limit:
            self.metadata = replace(self.metadata, num_rows=per_task_row_limit)

    def __call__(self) -> Iterator[pa.Table]:
        """Call `read_fn`, and yield its batches as Arrow tables."""
        remaining = self.per_task_row_limit
        for batch in self.read_fn():
            table = from_batch(batch, getattr(self.read_fn, "__name__", "read_fn"))
            if remaining is not None:
                if len(table) >= remaining:
                    yield table.slice(0, remaining)
                    return
                remaining -= len(table)
            yield table


class Datasource:
    """Base class of custom sources for `read_datasource`. A subclass implements `get_read_tasks`."""

    def get_read_tasks(
        self, parallelism: int, per_task_row_limit: int | None = None, data_context: DataContext | None = None
    ) -> list[ReadTask]:
        """Return about `parallelism` tasks that together read the source."""
        raise NotImplementedError(f"{type(self).__name__} must implement get_read_tasks(parallelism)")

    def estimate_inmemory_data_size(self) -> int | None:
        """Return the size of all rows in bytes, or None if it is unknown."""
        return None

    def get_name(self) -> str:
        """Return the name that `explain()` and `stats()` show."""
        return type(self).__name__.removesuffix("Datasource")


class FileBasedDatasource(Datasource):
    """Base class of sources for a custom file format.

    A subclass implements `_read_stream(f, path)`, which yields the batches of one open file. `f` is a sequential
    stream, decompressed according to the file's extension. For random access, also override
    `_open_input_source(filesystem, path, **open_args)` to return `filesystem.open_input_file(path)`.

    The arguments that are not listed here are those of `read_parquet`.

    Args:
        schema: Available to the subclass as `self._schema`.
        open_stream_args: Arguments of the filesystem's `open_input_stream`, such as `compression`.

    Raises:
        FileNotFoundError: A path does not exist.
    """

    def __init__(
        self,
        paths: Paths,
        *,
        filesystem: FileSystem = None,
        schema: pa.Schema | None = None,
        open_stream_args: Mapping[str, Any] | None = None,
        partition_filter: Callable[[list[str]], list[str]] | None = None,
        partitioning: PartitioningLike = None,
        ignore_missing_paths: bool = False,
        shuffle: Literal["files"] | RandomSeedConfig | None = None,
        include_paths: bool = False,
        file_extensions: Sequence[str] | None = None,
    ) -> None:
        files = list_files(
            paths,
            as_endings(file_extensions),
            filesystem,
            partitioning,
            include_paths=include_paths,
            ignore_missing=ignore_missing_paths,
            wanted=partition_filter,
        )
        self.__files = shuffle_files(files, shuffle)
        self._filesystem = files[0].filesystem if files else filesystem
        self._schema, self._open_stream_args = schema, open_stream_args or {}

    def get_read_tasks(
        self, parallelism: int, per_task_row_limit: int | None = None, data_context: DataContext | None = None
    ) -> list[ReadTask]:
        """Return up to `parallelism` tasks, each for consecutive files."""
        reader = copy.copy(self)
        reader.__files = []  # so that each task is pickled with only its own files
        sent = for_other_hosts(self.__files)
        total, tasks = len(sent), []
        count = min(parallelism, total)
        for number in range(count):
            files = sent[total * number // count : total * (number + 1) // count]
            metadata = BlockMetadata(None, sum(file.size for file in files), [file.path for file in files])
            read = partial(read_files, partial(_read_file, reader), files)
            tasks.append(ReadTask(read, metadata, None, per_task_row_limit))
        return tasks

    def estimate_inmemory_data_size(self) -> int | None:
        """Return the size of the files in bytes."""
        return sum(file.size for file in self.__files)

    def __zmesh_files__(self) -> Sequence[File]:
        """Return the files to read, for cache keys."""
        try:
            return self.__files
        except AttributeError:  # a subclass need not call this constructor
            return ()

    def _open_input_source(self, filesystem: Any, path: str, **open_args: Any) -> pa.NativeFile:
        return filesystem.open_input_stream(path, **open_args)

    def _read_stream(self, f: pa.NativeFile, path: str) -> Iterable[Batch]:
        raise NotImplementedError(f"{type(self).__name__} must implement _read_stream(f, path)")


def _read_file(source: FileBasedDatasource, file: File) -> Iterator[pa.Table]:
    with (
        openable_path(file) as path,
        source._open_input_source(file.reachable_filesystem(), path, **source._open_stream_args) as stream,
    ):
        for batch in source._read_stream(stream, file.path):
            yield from_batch(batch, "_read_stream")


class FilenameProvider:
    """Names the files of the `write_*` methods. Subclass it, and pass an instance as `filename_provider=`.

    Args:
        dataset_uuid: An optional prefix of the names.
        file_format: An optional extension.
    """

    def __init__(self, dataset_uuid: str | None = None, file_format: str | None = None) -> None:
        self.dataset_uuid, self.file_format = dataset_uuid, file_format

    def get_filename_for_task(self, write_uuid: str, task_index: int) -> str:
        """Return the file name for a write task. If the task writes several files, they are numbered.

        Args:
            write_uuid: Identifies the write. If the write fails, files with this string in their names are removed.
            task_index: The position of the task in the dataset.
        """
        name = f"{write_uuid}_{task_index:06}"
        if self.dataset_uuid is not None:
            name = f"{self.dataset_uuid}_{name}"
        return name if self.file_format is None else f"{name}.{self.file_format}"
