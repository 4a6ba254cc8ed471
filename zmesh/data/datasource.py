"""Extension points, as in Ray Data: custom sources, partition columns from directories, and names of output files."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import pyarrow as pa

from zmesh.data._engine.block_builder import from_batch
from zmesh.data._engine.formats.paths import Partitioning as Partitioning
from zmesh.data._engine.formats.paths import PathPartitionFilter as PathPartitionFilter
from zmesh.data._types import (
    Batch,
)
from zmesh.data.context import DataContext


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
