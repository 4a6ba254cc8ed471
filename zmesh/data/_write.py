"""Executes a dataset into files or a database, for the `write_*` methods of `Dataset`.

This part runs in the driver: it checks the options, prepares the directory, and commits or rolls back the write. The
tasks that write single blocks are in `_engine/formats/sinks.py`.
"""

import contextlib
import difflib
import inspect
import io
import logging
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from zmesh._api import internal
from zmesh._base import stamps
from zmesh._base.extras import require
from zmesh._base.urls import redact, redacted_errors
from zmesh.data._engine import categories, exchange
from zmesh.data._engine.aliases import Frame, Table
from zmesh.data._engine.batch_formats import with_structs
from zmesh.data._engine.blocks import with_vectors
from zmesh.data._engine.columns import reorder
from zmesh.data._engine.counts import check_number, parse_optional_count
from zmesh.data._engine.execution.settings import RunSettings
from zmesh.data._engine.formats import table_formats
from zmesh.data._engine.formats.output_directory import STAGING_PREFIX, OutputDirectory, recover_writes
from zmesh.data._engine.formats.paths import check_url, refuse_write_into_table, resolve_path
from zmesh.data._engine.formats.sinks import FileSink, encode_csv, encode_parquet, insert_rows
from zmesh.data._engine.lazy_modules import fs, pq
from zmesh.data._engine.pieces import Block, Piece
from zmesh.data._engine.plan import Exchange, is_uneven
from zmesh.data._engine.schemas import is_flat
from zmesh.data._engine.task_context import TaskContext
from zmesh.data._types import (
    ParquetWriteOptions,
    Path,
)
from zmesh.exceptions import SchemaError

if TYPE_CHECKING:
    from zmesh.data.dataset import Dataset


LISTED_MAX = 20  # files in an error
MODES = ("append", "overwrite", "error", "ignore")

_log = logging.getLogger("zmesh.data")


def _encode_with_options(
    write: Any, make: Callable[[], dict[str, Any]], options: dict[str, Any], table: Table, stream: Any
) -> None:
    """Write with the options that `make` returns, too: some, as pyarrow.csv.WriteOptions, cannot be pickled."""
    table = with_vectors(table) if isinstance(table, pa.Table) else table
    write({**options, **make()}, table, stream)


def _check_spelling(options: Iterable[str]) -> None:
    """Raise a TypeError for a misspelled option of `write_parquet`. pyarrow decides about other unknown ones."""
    signatures = map(inspect.signature, (pq.write_table, pq.ParquetWriter))
    known = {*ParquetWriteOptions.__annotations__, *(name for one in signatures for name in one.parameters)}
    for name in options:
        if name not in known and (near := difflib.get_close_matches(name, known, 1, cutoff=0.8)):
            raise TypeError(f"write_parquet has no option {name!r}: did you mean {near[0]!r}?")


def _align_columns(source: Iterable[Block], settings: RunSettings) -> Iterator[Piece]:
    """Yield blocks with the columns of those before them, in that order: a statement knows values by their places."""
    names: dict[str, None] = {}
    for block in source:
        names |= dict.fromkeys(block.schema.names if block.rows else ())
        yield Piece(partial(_ordered, tuple(names)), (block,), block.rows, block.bytes)


def _ordered(names: tuple[str, ...], table: Table) -> Iterator[Any]:
    yield reorder(names, table, TaskContext())


def write_sql(
    dataset: "Dataset", statement: str, connection_factory: Callable[[], Any], options: Mapping[str, Any]
) -> None:
    """Execute a statement for each row. Tasks are not retried, because one that died may have committed its rows."""
    options = dict(options)
    options = {"max_retries": 0, **(options.pop("ray_remote_args", None) or {}), **options}
    # Through the store, so that the tasks before may run again.
    source = dataset._derive(Exchange("columns in one order", (dataset._node,), _align_columns, needs_rows=False))
    written = source._add_step(
        "write_sql", partial(insert_rows, statement, connection_factory), options, whole=True, converts_objects=True
    )
    try:
        for _ in written._run_for(dataset):
            pass
    except BaseException as error:
        error.add_note("zmesh.data: each block is a transaction; blocks committed earlier remain in the database")
        raise


@redacted_errors()
def write_delta(
    dataset: "Dataset",
    path: Path,
    mode: str,
    schema_mode: str,
    partition_by: list[str] | None,
    storage_options: dict[str, str] | None,
) -> None:
    """See `Dataset.write_delta`."""
    require("write_delta", "deltalake")
    if mode not in MODES:
        raise ValueError(f"mode must be one of {', '.join(map(repr, MODES))}; got {mode!r}")
    if schema_mode not in ("merge", "error"):
        raise ValueError(f"schema_mode must be 'merge' or 'error'; got {schema_mode!r}")
    table_formats.write_delta(
        dataset, _absolute_path(path, None), str(mode), schema_mode, partition_by, storage_options
    )


def _absolute_path(path: str | os.PathLike[str], filesystem: Any) -> str:
    """Return a path as a string. A local path becomes absolute, because workers may run in another directory."""
    text = os.fspath(path)
    if not text:
        raise ValueError('the output path is empty; pass a directory, or "." for the current one')
    check_url(text)
    if filesystem is not None and not isinstance(filesystem, fs.LocalFileSystem):
        return resolve_path(text, filesystem)[1]
    return text if "://" in text else os.path.abspath(os.path.expanduser(text))


@redacted_errors()
def write_files(
    dataset: "Dataset",
    path: Path,
    ending: str,
    function: Callable[..., None],
    options: Mapping[str, Any],
    **attributes: Any,
) -> None:
    """Execute a dataset and write either all of its files or none. See `Dataset.write_parquet` for the options.

    Raises:
        FileExistsError: The mode is "error" and the directory exists.
        OSError: The directory is not writable, or the disk is full.
    """
    options = dict(options)
    mode, may_make = options.pop("mode", "append"), options.pop("try_create_dir", True)
    least = options.pop("min_rows_per_file", None)
    if least is not None:
        check_number("min_rows_per_file", least)
    most = parse_optional_count("max_rows_per_file", options.pop("max_rows_per_file", None), 0)  # 0 is no limit
    resources = {"concurrency": options.pop("concurrency", None), **(options.pop("ray_remote_args", None) or {})}
    filesystem, names = options.pop("filesystem", None), options.pop("filename_provider", None)
    if mode not in MODES:
        raise ValueError(f"mode must be one of {', '.join(map(repr, MODES))}; got {mode!r}")
    if least is not None and most is not None and least > most:
        raise ValueError(f"min_rows_per_file={least} is greater than max_rows_per_file={most}")
    if function is encode_parquet:
        _check_spelling(options)
    if function in (encode_parquet, encode_csv):
        function = partial(_encode_with_options, function, options.pop(f"arrow_{ending}_args_fn", dict), options)
        function(pa.table({}), io.BytesIO())  # a wrong option is said here, not by the first task
    elif options:
        raise TypeError(f"unknown write option {next(iter(options))!r}")
    sink = FileSink(
        _absolute_path(path, filesystem),
        function,
        ending,
        filesystem,
        **{"rows_max": most, "names": names, **attributes},
    )
    is_new = not sink.exists()
    if not is_new and mode == "error":
        raise FileExistsError(
            f"{sink.path} already exists; choose another path, or pass mode='append' or mode='overwrite'"
        )
    if not is_new and mode == "ignore":
        return
    space, root = resolve_path(sink.path, filesystem)
    folder = OutputDirectory(space, root.rstrip("/"))
    if ending == "parquet" or mode == "overwrite":
        refuse_write_into_table(space, root, redact(sink.path))
    if may_make:
        space.create_dir(root, recursive=True)
    recover_writes(space, folder.files())
    before = folder.files() if mode == "overwrite" else []
    waits = mode == "overwrite" or names is not None  # names of a provider may be those of files that are there
    waiting = f"{folder.path}/{STAGING_PREFIX}{sink.run}"
    try:
        sink.check_writable()
        if waits:
            space.create_dir(waiting)
            sink = replace(sink, staging_dir=f"{STAGING_PREFIX}{sink.run}")
        if isinstance(space, fs.LocalFileSystem) and internal.may_use_other_hosts():
            sink = replace(sink, marker=stamps.marker(f"{folder.path}/.{sink.run}"))  # removed below, or in rollback
        made = _run_sink(dataset, sink, least, resources)
        there = {*folder.files(sink.run)}
        if waits and not there >= made:
            raise FileNotFoundError(
                f"{min(made - there)} was written, but is missing on this host; all hosts must share {root}"
            )
        folder.remove(one for one in there - made if os.path.basename(one).startswith("."))  # of killed tasks
        if waits:
            now = folder.files() if mode == "overwrite" else []  # another write may have ended meanwhile
            replaced = {*before, *(one for one in now if "/." not in one.removeprefix(folder.path))}
            folder.commit(sink.run, replaced - {folder.path + one.removeprefix(waiting) for one in made})
    except BaseException as error:
        error.add_note(_roll_back(folder, sink.run, is_new))
        raise
    if waits:
        try:
            folder.apply_manifest(f"{waiting}.json")
        except BaseException as error:
            error.add_note(
                f"zmesh.data: all files are complete; the next read or write of {root} moves them into place"
            )
            raise
    if mode == "overwrite":
        own = {folder.path + path.removeprefix(waiting) for path in made}
        if others := [
            path for path in folder.files() if path not in own and "/." not in path.removeprefix(folder.path)
        ]:
            _log.warning("another write has added files while %s was overwritten, such as %s", root, others[0])


def _write_block(sink: FileSink, table: Table | Frame, task: TaskContext) -> Any:
    if isinstance(table, pa.Table) and sink.ending != "json":
        table = with_structs(table)
        for index, field in enumerate(table.schema):
            if pa.types.is_dictionary(field.type) and not is_flat(field.type.value_type):  # as from `pandas.cut`
                table = table.set_column(index, field.name, categories.decode(table[index]))
    return sink(table, task)


def _check_duration_units(schemas: Iterable[bytes]) -> None:
    """Raise SchemaError if CSV files would count the durations of one column in different units."""
    units: dict[str, str] = {}
    for field in (field for text in schemas for field in pa.ipc.read_schema(pa.py_buffer(text))):
        if pa.types.is_duration(field.type) and units.setdefault(field.name, field.type.unit) != field.type.unit:
            raise SchemaError(
                f"CSV stores durations without their unit, but the column {field.name!r} has both {units[field.name]} "
                f'and {field.type.unit}; choose one, as with col({field.name!r}).cast("duration[us]")'
            )


def _run_sink(dataset: "Dataset", sink: FileSink, least: int | None, resources: dict[str, Any]) -> set[str]:
    """Execute a dataset into a sink, and return the paths of the files. `least` is their minimum number of rows."""
    source = dataset
    if least is not None and sink.rows_max:
        source = dataset.repartition(target_num_rows_per_block=sink.rows_max)
    elif least is not None:
        source = dataset._add_exchange(f"at least {least:,} rows", partial(exchange.coalesce, least))
    written = source._add_step(
        f"write {sink.ending}",
        partial(_write_block, sink),
        resources,
        fills=tuple(sink.partition_cols) if is_uneven(source._node) else (),
        verifies=True,
        whole=True,
        takes_frames=True,
        converts_objects=True,
    )
    made: list[dict[str, Any]] = [
        sink.receive(row) | {"where": block.origin}
        for block in written._run_for(dataset)
        for row in block.table().to_pylist()
    ]
    paths = {one["path"] for one in made}
    if len(paths) < len(made):
        raise ValueError(
            "the filename_provider returned a duplicate name, which would lose rows; include task_index in it"
        )
    if sink.ending == "parquet":
        sink.unify_types(made)
    elif sink.ending == "csv":
        _check_duration_units({one["schema"] for one in made})
    if not made and sink.ending in ("parquet", "csv", "json"):  # readers refuse a directory without files
        schema = source.schema()
        empty = pa.table({}) if schema is None else schema.base_schema.empty_table()
        return {sink.write_file("", f"{sink.run}_000000_000000-0.{sink.ending}", empty)}
    return paths


def _roll_back(folder: OutputDirectory, run: str, is_new: bool) -> str:
    """Remove the files of a failed write, and return an exception note that says which files remain."""
    with contextlib.suppress(OSError):  # the error of the write is the one to tell
        folder.remove(sorted(folder.files(run)), [f"{folder.path}/{STAGING_PREFIX}{run}"])  # a plan before its files
        if is_new and folder.is_empty(folder.path):
            folder.filesystem.delete_dir(folder.path)
    try:
        there = sorted(one.removeprefix(f"{folder.path}/") for one in folder.files())
    except OSError:
        return f"zmesh.data: files in {folder.path} whose names begin with {run} are complete files of this write"
    whole = [one for one in there if "/." not in f"/{one}"]
    own, others = [one for one in whole if run in one], [one for one in whole if run not in one]
    note = f"zmesh.data: no file of this write is left in {folder.path}"
    if own:
        note = f"zmesh.data: these files of this write are complete, and remain in {folder.path}: {_listed(own)}"
    return f"{note}; earlier files are unchanged: {_listed(others)}" if others else note


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - LISTED_MAX:,} more" if len(names) > LISTED_MAX else ""
    return ", ".join(names[:LISTED_MAX]) + more
