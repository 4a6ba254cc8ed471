"""`Datasource`: a source of your own, for `read_datasource`; directories as columns; names of files. As in Ray."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from zmesh.data.engine import blocks
from zmesh.data.engine.formats.paths import Partitioning as Partitioning
from zmesh.data.engine.formats.paths import PathPartitionFilter as PathPartitionFilter


@dataclass(frozen=True)
class BlockMetadata:
    """What is known of a part before it is read; None: unknown."""

    num_rows: int | None = None
    size_bytes: int | None = None
    input_files: Sequence[str] | None = None
    exec_stats: Any = None


class ReadTask:
    """A part of a source.

    Args:
        read_fn: called in a worker; returns or yields batches: tables of Arrow or pandas, or dicts of columns.
    """

    def __init__(
        self,
        read_fn: Callable[[], Iterable[Any]],
        metadata: BlockMetadata | None = None,
        schema: Any = None,
        per_task_row_limit: int | None = None,
    ) -> None:
        self.read_fn, self.metadata, self.schema = read_fn, metadata or BlockMetadata(), schema
        self.per_task_row_limit = per_task_row_limit

    def __call__(self) -> Iterator[Any]:
        """Yield the tables of the part."""
        for batch in self.read_fn():
            yield blocks.from_batch(batch, getattr(self.read_fn, "__name__", "read_fn"))


class Datasource:
    """Derive from it, and say in `get_read_tasks` which parts there are."""

    def get_read_tasks(
        self, parallelism: int, per_task_row_limit: int | None = None, data_context: Any = None
    ) -> list[ReadTask]:
        """Return the parts, about `parallelism` of them."""
        raise NotImplementedError(f"{type(self).__name__} needs a method get_read_tasks(parallelism)")

    def estimate_inmemory_data_size(self) -> int | None:
        """Return the bytes of all rows, None if that is not known."""
        return None

    def get_name(self) -> str:
        """Return its name in `explain` and `stats`."""
        return type(self).__name__.removesuffix("Datasource")


class FilenameProvider:
    """Names the files of `write_parquet` and its like: `filename_provider=`. Derive from it.

    Args:
        dataset_uuid: begins the names, if it is given.
        file_format: ends them.
    """

    def __init__(self, dataset_uuid: str | None = None, file_format: str | None = None) -> None:
        self.dataset_uuid, self.file_format = dataset_uuid, file_format

    def get_filename_for_task(self, write_uuid: str, task_index: int) -> str:
        """Return the name of the file of a task. If it makes several, further ones get a number.

        Args:
            write_uuid: of the run. If that fails, files with it in their names are removed.
        """
        name = f"{write_uuid}_{task_index:06}"
        if self.dataset_uuid is not None:
            name = f"{self.dataset_uuid}_{name}"
        return name if self.file_format is None else f"{name}.{self.file_format}"
