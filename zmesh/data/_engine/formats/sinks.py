"""Encodes blocks as files or SQL rows, in workers. A file appears under its name only when it is complete."""

import io
import os
import re
import sys
import tempfile
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field, fields, is_dataclass
from typing import Any
from urllib.parse import quote

import numpy as np
import pyarrow as pa

from zmesh._base import stamps
from zmesh._base.files import same_server
from zmesh._base.files.locations import resolve_arrow
from zmesh._base.files.operations import is_object_store
from zmesh._base.spreadsheets import ESCAPED, FORMULA, escape_formula
from zmesh.data._engine.base.aliases import Frame, Table
from zmesh.data._engine.base.lazy_modules import fs, pc, pq
from zmesh.data._engine.base.task_context import TaskContext
from zmesh.data._engine.computation import kernels
from zmesh.data._engine.computation.grouping import split_by_key
from zmesh.data._engine.conversion import arrow_numpy, real_nans
from zmesh.data._engine.conversion.batch_formats import column_to_numpy, to_rows
from zmesh.data._engine.conversion.block_builder import from_rows
from zmesh.data._engine.formats.paths import HIVE_NULL
from zmesh.data._engine.formats.sql_types import is_psycopg
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.schemas import concat_tables, conform, rebatch, unify_schemas
from zmesh.exceptions import SchemaError

SAMPLE_VALUES = 1000  # sampled per column to decide on dictionary encoding


@dataclass(frozen=True)
class FileSink:
    """The step that writes each block to files.

    Attributes:
        write: Takes a table and an open stream, and writes one file.
        ending: The file extension.
        partition_cols: Columns whose values become directory names.
        rows_max: The maximum number of rows in a file.
        names: A `FilenameProvider`. With None, file names begin with `run`.
        run: The ID of the write, which is part of its file names.
        staging_dir: The directory within `path` that holds the files until all are complete; "" to write in place.
        marker: The stamp of a file that the driver has created in a local directory. A host that lacks it does not
            share the directory, so its tasks return the contents of their files, and the driver writes them.
        url: The URL from which `path` and `filesystem` were resolved, if any.
    """

    path: str = field(repr=False)  # a URL may have credentials
    write: Callable[[Any, Any], None]
    ending: str
    filesystem: Any = None
    partition_cols: tuple[str, ...] = ()
    rows_max: int | None = None
    names: Any = None
    run: str = field(default_factory=lambda: uuid.uuid4().hex)
    staging_dir: str = ""
    marker: stamps.Stamp | None = None
    url: str = field(default="", repr=False)

    def check_writable(self) -> None:
        """Write a test byte if the directory is local.

        Raises:
            OSError: Permission is denied, or the disk is full.
        """
        filesystem, path = resolve_arrow(self.path, self.filesystem)
        if isinstance(filesystem, fs.LocalFileSystem):
            try:
                with tempfile.TemporaryFile(dir=path, prefix=".", buffering=0) as file:
                    file.write(b"0")
            except OSError as error:
                raise OSError(error.errno, error.strerror, path) from None

    def __call__(self, table: Table | Frame, task: TaskContext) -> Any:
        """Write a table or a frame, and return a table with a row for each file."""
        if not len(table):
            return pa.table({})
        if self.partition_cols or self.rows_max or self.ending != "parquet":
            table = kernels.as_table(table)
        written, is_shared = [], self.marker is None or stamps.is_shared(self.marker)
        for folder, part in self._split_by_partition(table):
            parts = list(rebatch([part], self.rows_max)) if self.rows_max else [part]
            for number, file_rows in enumerate(parts):
                name = self._name(task, number, len(parts))
                if is_shared:
                    path, content = self.write_file(folder, name, file_rows), None
                else:
                    path, content = name, self._encode(file_rows)
                schema = kernels.as_table(file_rows[:0]).schema.serialize().to_pybytes()
                written.append({"path": path, "folder": folder, "schema": schema, "content": content})
        return from_rows(written, "write")

    def _encode(self, table: Table | Frame) -> bytes:
        with pa.BufferOutputStream() as stream:
            self.write(table, stream)
            return bytes(stream.getvalue())

    def receive(self, row: dict[str, Any]) -> dict[str, Any]:
        """In the driver, write the file of a result row if its task has sent the content instead. Return the row."""
        if (content := row.pop("content", None)) is not None:
            row["path"] = self._create(row["folder"], row["path"], lambda stream: stream.write(content))
        return row

    def _name(self, task: TaskContext, number: int, count: int) -> str:
        """Return the name of the `number`-th of `count` files of a block. Names sort in the order of the rows."""
        part = f"{task.part:06}_{task.share:06}" if task.share else f"{task.part:06}"
        if self.names is None:
            return f"{self.run}_{task.number:06}_{part}-{number:0{len(str(count - 1))}}.{self.ending}"
        name: str = self.names.get_filename_for_task(self.run, task.number)
        if os.path.isabs(name) or os.pardir in name.split("/"):
            raise ValueError(f"the filename_provider returned {name!r}, which is outside of the target directory")
        if not (task.part or task.share or self.rows_max):
            return name
        base, ending = os.path.splitext(name)
        return f"{base}_{task.part:06}_{task.share:06}_{number:06}{ending}"

    def write_file(self, folder: str, name: str, table: Table | Frame) -> str:
        """Write one file, and return its path."""
        return self._create(folder, name, lambda stream: self.write(table, stream))

    def _create(self, folder: str, name: str, write: Callable[[Any], object]) -> str:
        filesystem, path = resolve_arrow(self.path, self.filesystem)
        if same_server.confirm(self.url):
            filesystem = same_server.redirected(filesystem)
        path = f"{path.rstrip('/')}/{self.staging_dir}".rstrip("/")
        final_path = "/".join(part for part in (path, folder, name) if part)
        if is_object_store(filesystem):  # closing an upload publishes it, even after an error, so encode first
            with pa.BufferOutputStream() as encoded:
                write(encoded)
                with filesystem.open_output_stream(final_path, compression=None) as stream:
                    stream.write(encoded.getvalue())
            return final_path
        if folder:
            filesystem.create_dir(f"{path}/{folder}", recursive=True)
        temporary_path = "/".join(part for part in (path, folder, f".{name}.{self.run}{uuid.uuid4().hex[:8]}") if part)
        try:
            with filesystem.open_output_stream(temporary_path, compression=None) as stream:
                write(stream)
            filesystem.move(temporary_path, final_path)
        except BaseException:
            if filesystem.get_file_info(temporary_path).type != fs.FileType.NotFound:
                filesystem.delete_file(temporary_path)
            raise
        return final_path

    def unify_types(self, written: list[dict[str, Any]]) -> None:
        """Rewrite the Parquet files whose types are narrower than the others'. Most readers use one file's schema.

        Args:
            written: The result rows of the tasks, each with the origin of its block under "where".

        Raises:
            SchemaError: A column has incompatible types in different files.
        """
        schemas = {
            text: pa.ipc.read_schema(pa.py_buffer(text)) for text in dict.fromkeys(row["schema"] for row in written)
        }
        if len(schemas) < 2:
            return
        origins = {row["schema"]: row["where"] for row in reversed(written)}
        unified = unify_schemas([*schemas.values()], [origins[text] for text in schemas])
        filesystem, _ = resolve_arrow(self.path, self.filesystem)
        for row in written:
            schema = schemas[row["schema"]]
            wanted = pa.schema([column.with_type(unified.field(column.name).type) for column in schema])
            if not wanted.equals(schema) and filesystem.get_file_info(row["path"]).is_file:  # it may be on another host
                with filesystem.open_input_file(row["path"]) as stream:
                    table = pq.ParquetFile(stream).read()
                self.write_file(row["folder"], row["path"].rpartition("/")[2], conform(table, wanted))

    def _split_by_partition(self, table: Table) -> list[tuple[str, Any]]:
        """Return (partition directory, its rows without the partition columns) for each partition."""
        if not self.partition_cols:
            return [("", table)]
        if set(table.column_names) <= set(self.partition_cols):
            raise ValueError(f"partition_cols={list(self.partition_cols)} leaves no column for the files")
        partitions: dict[str, list[Any]] = {}  # null and the string HIVE_NULL share a directory
        for group in split_by_key(table, self.partition_cols):
            values = [(name, group[name][0].as_py()) for name in self.partition_cols]
            folder = "/".join(
                f"{_encode_partition_name(name)}={_encode_partition_value(value)}" for name, value in values
            )
            partitions.setdefault(folder, []).append(group.drop_columns(list(self.partition_cols)))
        return [(folder, concat_tables(groups)) for folder, groups in partitions.items()]


def _encode_partition_name(name: str) -> str:
    """Percent-encode what would split a directory name, hide it, or be decoded by readers."""
    return re.sub(r"^\.|[/\\=%\x00-\x1f]", lambda match: f"%{ord(match[0]):02X}", name)


def _encode_partition_value(value: Any) -> str:
    """Format a partition value for a directory name. NaN counts as null, because NumPy represents nulls that way."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float) and value.is_integer():  # NumPy turns integers into floats in blocks with a null
        return str(int(value)) if abs(value) < 2**63 else str(value)
    return HIVE_NULL if value is None or value != value else quote(str(value), safe="")


def encode_parquet(options: dict[str, Any], table: Table | Frame, stream: Any) -> None:
    """Write a table or a frame as Parquet. `options` are those of pyarrow.parquet.write_table.

    Raises:
        SchemaError: A column has Python objects.
    """
    if not options and not isinstance(table, pa.Table):
        kernels.write_parquet(table, stream)
        return
    table = kernels.as_table(table)
    for column in table.schema:
        if isinstance(column.type, blocks.Objects):
            raise SchemaError(
                f"Parquet cannot store the Python objects in the column {column.name!r}; convert them first"
            )
    table = _without_range_index(table)
    pq.write_table(table, stream, **{"use_dictionary": _dictionary_columns(table), **options})


def _without_range_index(table: Table) -> Table:
    """Remove a range index from the pandas metadata. Readers would apply it to rows that may have been reordered."""
    metadata = table.schema.pandas_metadata
    if not metadata or all(isinstance(index, str) for index in metadata.get("index_columns", ())):
        return table
    import json

    return table.replace_schema_metadata(
        {**table.schema.metadata, b"pandas": json.dumps({**metadata, "index_columns": []})}
    )


def _dictionary_columns(table: Table) -> list[str] | bool:
    """Return the columns to dictionary-encode: all but mostly distinct numbers, for which it costs time and space."""
    if not len(table) or any(
        pa.types.is_nested(kind) or isinstance(kind, pa.BaseExtensionType) for kind in table.schema.types
    ):
        return True  # a list would have to name their leaf columns
    sample_rows = np.linspace(0, len(table) - 1, min(len(table), SAMPLE_VALUES), dtype="int64")

    def repeats(name: str) -> bool:
        kind = table[name].type
        is_number = pa.types.is_integer(kind) or pa.types.is_floating(kind)
        return (
            not is_number
            or pc.count_distinct(table[name].take(arrow_numpy.array(sample_rows))).as_py() <= len(sample_rows) / 2
        )

    return [name for name in table.column_names if repeats(name)]


def encode_csv(options: dict[str, Any], table: Table, stream: Any) -> None:
    """Write CSV with a header. `options` are `escape_formulas` and those of pyarrow.csv.write_csv.

    Raises:
        SchemaError: A column has lists, dicts or arrays, or the only column has text and nulls.
    """
    from pyarrow.csv import write_csv

    for column in table.schema:
        if pa.types.is_nested(column.type) or isinstance(column.type, pa.BaseExtensionType):
            raise SchemaError(
                f"CSV cannot store the column {column.name!r} ({column.type}); drop it, or use Parquet or JSON"
            )
    options = dict(options)
    if options.pop("escape_formulas", False):
        table = pa.table([*map(_without_formulas, table.columns)], [*map(escape_formula, table.column_names)])
    if table.num_columns == 1 and table[0].null_count:  # a null would be an empty line, which readers skip
        if _is_text(table[0].type) or pa.types.is_null(table[0].type):  # other blocks may have the text
            raise SchemaError(
                f"CSV cannot tell null from an empty string if {table.column_names[0]!r} is the only column; replace "
                "the nulls with fill_null, add another column, or use Parquet or JSON"
            )
        table = pa.table([table[0].cast(pa.string()).fill_null("")], table.column_names)
    write_csv(table, stream, **options)


def _is_text(kind: pa.DataType) -> bool:
    kind = kind.value_type if pa.types.is_dictionary(kind) else kind
    return kind in blocks.CANONICAL_TYPES or kind in (pa.string(), pa.binary()) or pa.types.is_fixed_size_binary(kind)


def _without_formulas(column: Any) -> Any:
    if pa.types.is_dictionary(column.type):
        column = column.cast(column.type.value_type)
    is_text = _is_text(column.type)
    return pc.replace_substring_regex(column.cast(pa.large_string()), FORMULA, ESCAPED) if is_text else column


def encode_json(force_ascii: bool, table: Table, stream: Any) -> None:
    """Write JSON Lines. NaN and infinity, which JSON cannot represent, become null.

    Args:
        force_ascii: Write non-ASCII characters as `\\uXXXX` escapes.
    """
    import json

    encode = json.JSONEncoder(default=_json_default, ensure_ascii=force_ascii, allow_nan=False).encode
    for row in to_rows(table):
        try:
            text = encode(row)
        except ValueError:
            text = encode(_finite(row))
        stream.write(text.encode() + b"\n")


def _finite(value: Any) -> Any:
    """Return a value with None in place of NaN and infinity, also within lists and dicts."""
    if isinstance(value, dict):
        return {key: _finite(item) for key, item in value.items()}
    if isinstance(value, list | np.ndarray):
        return [_finite(item) for item in value]
    return None if isinstance(value, float | np.floating) and not np.isfinite(value) else value


def _json_default(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.decode()  # raises unless it is UTF-8
    if isinstance(value, np.ndarray | np.number | np.bool_):
        return value.tolist()
    if isinstance(value, set | frozenset):
        return [*value]
    if any("__str__" in vars(base) for base in type(value).__mro__[:-1]):  # such as a date or a decimal
        return str(value)
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    if attributes := {name: item for name, item in getattr(value, "__dict__", {}).items() if name[:1] != "_"}:
        return attributes
    raise SchemaError(f"JSON cannot store the type {type(value).__name__}, which has no public attributes; convert it")


def encode_numpy(column: str, table: Table, stream: Any) -> None:
    """Write a column as a `.npy` file."""
    blocks.check_columns(table, [column])
    buffer = io.BytesIO()
    np.save(buffer, column_to_numpy(table[column]))
    stream.write(buffer.getvalue())


def encode_image(column: str, kind: str, table: Table, stream: Any) -> None:
    """Write the image of the only row.

    Raises:
        SchemaError: The format would clip or round the pixels.
    """
    from PIL import Image

    blocks.check_columns(table, [column])
    buffer = io.BytesIO()
    pixels = column_to_numpy(table[column])[0]
    Image.fromarray(pixels).save(buffer, format=Image.registered_extensions().get(f".{kind}", kind))
    if pixels.dtype not in (np.uint8, bool) and ((pixels < 0) | (pixels > 255) | (pixels != pixels.round())).any():
        expected = pixels.astype(np.float32) if pixels.dtype.kind == "f" else pixels
        with Image.open(io.BytesIO(buffer.getvalue())) as written:
            if not np.array_equal(np.asarray(written), expected, equal_nan=True):
                raise SchemaError(
                    f"{kind} cannot store the {pixels.dtype} values of the column {column!r}; scale them to uint8, "
                    "or use file_format='tiff' or write_numpy"
                )
    stream.write(buffer.getvalue())


def insert_rows(
    statement: str, connection_factory: Callable[[], Any], table: Table, task: TaskContext, *, is_nan_null: bool = False
) -> Any:
    """Execute a statement for each row of a table, in one transaction."""
    connection = connection_factory()
    try:
        cursor = connection.cursor()
        needs_lists = _refuses_arrays(cursor)

        def parameter(value: Any) -> Any:
            if needs_lists and isinstance(value, np.ndarray):
                value = value.tolist()
            if is_nan_null and type(value) is list:
                return [*map(parameter, value)]
            return None if is_nan_null and real_nans.is_missing(value) else value

        cursor.executemany(statement, [tuple(map(parameter, dict.values(row))) for row in to_rows(table)])
        connection.commit()
    finally:
        connection.close()
    return table.slice(0, 0)


def _refuses_arrays(cursor: Any) -> bool:
    """Return whether this is psycopg without an adapter for NumPy's arrays, such as pgvector registers."""
    if not is_psycopg(cursor):
        return False
    try:
        if hasattr(cursor, "adapters"):
            cursor.adapters.get_dumper(np.ndarray, sys.modules["psycopg.adapt"].PyFormat.AUTO)
            return False
    except cursor.connection.ProgrammingError:
        return True
    return all(cls is not np.ndarray for cls, _ in sys.modules["psycopg2.extensions"].adapters)
