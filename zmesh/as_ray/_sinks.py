"""What Ray's datasinks and datasources are built from: `BlockAccessor`, and base classes that write files."""

import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa

from zmesh._base.files.locations import resolve_arrow
from zmesh.data._engine.conversion.batch_formats import to_arrays, to_batch, to_rows
from zmesh.data._engine.conversion.block_builder import from_batch
from zmesh.data._engine.formats.output_directory import OutputDirectory
from zmesh.data._write import _absolute_path
from zmesh.data.datasink import Datasink, WriteContext
from zmesh.data.datasource import BlockMetadata, FilenameProvider
from zmesh.exceptions import ConfigError


class BlockAccessor:
    """Reads and converts a block, which is always an Arrow table in zmesh."""

    def __init__(self, table: pa.Table) -> None:
        self._table = table

    @classmethod
    def for_block(cls, block: Any) -> "BlockAccessor":
        """Return an accessor for an Arrow table, a DataFrame or a dict of columns."""
        return cls(cls.batch_to_block(block))

    @staticmethod
    def batch_to_block(batch: Any) -> pa.Table:
        """Convert a batch to an Arrow table."""
        return from_batch(batch, "BlockAccessor")

    def to_arrow(self) -> pa.Table:
        """Return the table."""
        return self._table

    to_block = to_arrow

    def to_pandas(self) -> Any:
        """Return a DataFrame."""
        return to_batch(self._table, "pandas", writable=True)

    def to_numpy(self, columns: str | Sequence[str] | None = None) -> Any:
        """Return the array of one column, or a dict with the arrays of several or all."""
        if columns is None or isinstance(columns, str):
            return to_arrays(self._table, columns)
        return to_arrays(self._table.select(columns), None)

    def iter_rows(self, public_row_format: bool = True) -> Iterator[dict[str, Any]]:
        """Yield the rows as dicts."""
        return to_rows(self._table)

    def slice(self, start: int, end: int, copy: bool = False) -> pa.Table:
        """Return a range of rows."""
        return self._table[start:end]

    def num_rows(self) -> int:
        """Return the number of rows."""
        return len(self._table)

    def size_bytes(self) -> int:
        """Return the size of the rows in bytes."""
        return int(self._table.nbytes)

    def schema(self) -> pa.Schema:
        """Return the Arrow schema."""
        return self._table.schema

    def column_names(self) -> list[str]:
        """Return the names of the columns."""
        return list(self._table.column_names)

    def get_metadata(self, input_files: Sequence[str] | None = None, exec_stats: Any = None) -> BlockMetadata:
        """Return the number of rows and bytes."""
        return BlockMetadata(self.num_rows(), self.size_bytes(), input_files, exec_stats)


class _FileDatasink(Datasink[None]):
    """Adds files to a directory. Those that were written before a failure remain."""

    def __init__(
        self,
        path: str,
        *,
        filesystem: Any = None,
        try_create_dir: bool = True,
        open_stream_args: Mapping[str, Any] | None = None,
        dataset_uuid: str | None = None,
        file_format: str | None = None,
        mode: str = "append",
    ) -> None:
        if mode != "append":
            raise ConfigError(f"a file datasink of zmesh can only append; for mode={mode!s}, prepare {path} yourself")
        self.filesystem, self.path = resolve_arrow(_absolute_path(path, filesystem), filesystem)
        self.try_create_dir, self.open_stream_args = try_create_dir, dict(open_stream_args or {})
        self.filename_provider = FilenameProvider(dataset_uuid, file_format)
        self.file_format = file_format

    def on_write_start(self, schema: pa.Schema | None = None) -> None:
        """Create the directory."""
        self._write_id = uuid.uuid4().hex
        if self.try_create_dir:
            OutputDirectory(self.filesystem, self.path).create()

    def _open(self, task: WriteContext, suffix: str = "") -> Any:
        stem, dot, ending = self.filename_provider.get_filename_for_task(self._write_id, task.task_idx).partition(".")
        return self.filesystem.open_output_stream(f"{self.path}/{stem}{suffix}{dot}{ending}", **self.open_stream_args)


class RowBasedFileDatasink(_FileDatasink):
    """Writes a file for each row. A subclass implements `write_row_to_file(row, file)`."""

    def write(self, blocks: Iterable[pa.Table], ctx: WriteContext) -> None:
        """Write the files of one task."""
        for number, row in enumerate(row for block in blocks for row in to_rows(block)):
            with self._open(ctx, f"_{number:06}") as file:
                self.write_row_to_file(row, file)

    def write_row_to_file(self, row: dict[str, Any], file: pa.NativeFile) -> None:
        """Write one row."""
        raise NotImplementedError(f"{type(self).__name__} must implement write_row_to_file(row, file)")


class BlockBasedFileDatasink(_FileDatasink):
    """Writes a file for each block. A subclass implements `write_block_to_file(block, file)`."""

    def __init__(self, path: str, *, min_rows_per_file: int | None = None, **settings: Any) -> None:
        super().__init__(path, **settings)
        self._min_rows_per_file = min_rows_per_file

    @property
    def min_rows_per_write(self) -> int | None:
        """The minimum number of rows in a file, or None."""
        return self._min_rows_per_file

    def write(self, blocks: Iterable[pa.Table], ctx: WriteContext) -> None:
        """Write the file of one task."""
        with self._open(ctx) as file:
            self.write_block_to_file(BlockAccessor(pa.concat_tables(blocks)), file)

    def write_block_to_file(self, block: BlockAccessor, file: pa.NativeFile) -> None:
        """Write one block."""
        raise NotImplementedError(f"{type(self).__name__} must implement write_block_to_file(block, file)")
