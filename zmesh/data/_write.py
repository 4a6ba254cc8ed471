"""Executes a dataset into files or a database, for the `write_*` methods of `Dataset`.

This part runs in the driver: it checks the options, prepares the directory, and commits or rolls back the write. The
tasks that write single blocks are in `_engine/formats/sinks.py`.
"""

import contextlib
import difflib
import inspect
import io
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import pyarrow as pa

from zmesh._api import internal
from zmesh._base import stamps
from zmesh._base.extras import require
from zmesh._base.files import same_server
from zmesh._base.files.locations import check_url, resolve_arrow
from zmesh._base.files.operations import is_object_store
from zmesh._base.log import warn
from zmesh._base.urls import redact, redacted_errors
from zmesh.data._counts import check_number, parse_optional_count
from zmesh.data._dataset_protocol import DatasetLike
from zmesh.data._engine.base.aliases import Frame, Table
from zmesh.data._engine.base.lazy_modules import fs, pq
from zmesh.data._engine.base.task_context import TaskContext
from zmesh.data._engine.conversion import categories
from zmesh.data._engine.conversion.batch_formats import with_structs
from zmesh.data._engine.conversion.block_builder import convert_objects
from zmesh.data._engine.execution.executor import execute_in_process, finish_in_process
from zmesh.data._engine.execution.report import RunStats
from zmesh.data._engine.execution.settings import RunSettings
from zmesh.data._engine.formats import table_formats
from zmesh.data._engine.formats.output_directory import STAGING_PREFIX, OutputDirectory, recover_writes
from zmesh.data._engine.formats.paths import refuse_write_into_table
from zmesh.data._engine.formats.sinks import FileSink, encode_csv, encode_parquet, insert_rows
from zmesh.data._engine.operators import exchange
from zmesh.data._engine.operators.columns import reorder
from zmesh.data._engine.plan import Exchange, has_nan_for_null, is_uneven, marking_real_nans
from zmesh.data._engine.tables.blocks import with_vectors
from zmesh.data._engine.tables.pieces import Block, Piece
from zmesh.data._engine.tables.schemas import is_flat
from zmesh.data._types import (
    ParquetWriteOptions,
    Path,
)
from zmesh.exceptions import SchemaError

LISTED_MAX = 20  # files that an error message lists
MODES = ("append", "overwrite", "error", "ignore")


def _encode_with_options(
    write: Any, make: Callable[[], dict[str, Any]], options: dict[str, Any], table: Table, stream: Any
) -> None:
    """Write with `options` and those that `make` returns. Some, like pyarrow.csv.WriteOptions, cannot be pickled."""
    table = with_vectors(table) if isinstance(table, pa.Table) else table
    write({**options, **make()}, table, stream)


def _check_spelling(options: Iterable[str]) -> None:
    """Raise a TypeError for a misspelled option of `write_parquet`. pyarrow decides about other unknown ones."""
    signatures = map(inspect.signature, (pq.write_table, pq.ParquetWriter))
    known = {*ParquetWriteOptions.__annotations__, *(name for signature in signatures for name in signature.parameters)}
    for name in options:
        if name not in known and (near := difflib.get_close_matches(name, known, 1, cutoff=0.8)):
            raise TypeError(f"write_parquet has no option {name!r}: did you mean {near[0]!r}?")


def _align_columns(source: Iterable[Block], settings: RunSettings) -> Iterator[Piece]:
    """Give each block the columns of the earlier blocks in the same order, because SQL parameters are positional."""
    names: dict[str, None] = {}
    for block in source:
        names |= dict.fromkeys(block.schema.names if block.rows else ())
        yield Piece(partial(_ordered, tuple(names)), (block,), block.rows, block.bytes)


def _ordered(names: tuple[str, ...], table: Table) -> Iterator[Any]:
    yield reorder(names, table, TaskContext())


def write_sql(
    dataset: DatasetLike, statement: str, connection_factory: Callable[[], Any], options: Mapping[str, Any]
) -> None:
    """Execute a statement for each row. Tasks are not retried, because one that died may have committed its rows."""
    options = dict(options)
    options = {"max_retries": 0, **(options.pop("ray_remote_args", None) or {}), **options}
    # The exchange separates the write from the upstream tasks, so that those can still be retried.
    rows = marking_real_nans(dataset._node)
    source = dataset._derive(Exchange("columns in one order", (rows,), _align_columns, needs_rows=False))
    insert = partial(insert_rows, statement, connection_factory, is_nan_null=has_nan_for_null(dataset._node))
    written = source._add_step("write_sql", insert, options, whole=True, converts_objects=True)
    try:
        for _ in written._run_for(dataset):
            pass
    except BaseException as error:
        error.add_note("zmesh.data: each block is a transaction; blocks committed earlier remain in the database")
        raise


@redacted_errors()
def write_delta(
    dataset: DatasetLike,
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
    if schema_mode not in ("merge", "error") and not schema_mode == mode == "overwrite":
        raise ValueError(f"schema_mode must be 'merge', 'error' or, for an overwrite, 'overwrite'; got {schema_mode!r}")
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
        return resolve_arrow(text, filesystem)[1]
    return text if "://" in text else os.path.abspath(os.path.expanduser(text))


@redacted_errors()
def write_files(
    dataset: DatasetLike,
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
    mode, may_create_dir = options.pop("mode", "append"), options.pop("try_create_dir", True)
    min_rows, max_rows = _parse_row_limits(
        options.pop("min_rows_per_file", None), options.pop("max_rows_per_file", None)
    )
    resources = {"concurrency": options.pop("concurrency", None), **(options.pop("ray_remote_args", None) or {})}
    filesystem, name_provider = options.pop("filesystem", None), options.pop("filename_provider", None)
    if mode not in MODES:
        raise ValueError(f"mode must be one of {', '.join(map(repr, MODES))}; got {mode!r}")
    function = _configured_encoder(function, ending, options)
    sink = FileSink(
        _absolute_path(path, filesystem),
        function,
        ending,
        filesystem,
        **{"rows_max": max_rows, "names": name_provider, **attributes},
    )
    target_fs, root = resolve_arrow(sink.path, filesystem)
    existing = target_fs.get_file_info(root)
    is_new = existing.type == fs.FileType.NotFound
    if not is_new and mode == "error":
        raise FileExistsError(
            f"{sink.path} already exists; choose another path, or pass mode='append' or mode='overwrite'"
        )
    if not is_new and mode == "ignore":
        return
    if is_object_store(target_fs) and existing.is_file and existing.size:  # it would hide the new files, or they it
        raise FileExistsError(f"{redact(sink.path)} is a file, but a dataset is written to a directory")
    folder = OutputDirectory(target_fs, root.rstrip("/"))
    if ending == "parquet" or mode == "overwrite":
        refuse_write_into_table(target_fs, root, redact(sink.path))
    if is_object_store(target_fs):  # like those of a read, the tasks get this client's endpoint
        sink = replace(sink, path=root, filesystem=target_fs, url=sink.path if filesystem is None else "")
        same_server.confirm(sink.url)
    if may_create_dir:
        folder.create()
    is_staged = mode == "overwrite" or name_provider is not None  # a provider's names may collide with existing files
    run = partial(_run_sink, dataset, folder, min_rows=min_rows, resources=resources)
    _write_all_or_none(run, sink, folder, root, mode, is_new=is_new, is_staged=is_staged)


def _parse_row_limits(min_rows: Any, max_rows: Any) -> tuple[int | None, int | None]:
    if min_rows is not None:
        check_number("min_rows_per_file", min_rows)
    max_rows = parse_optional_count("max_rows_per_file", max_rows, 0)  # 0 is no limit
    if min_rows is not None and max_rows is not None and min_rows > max_rows:
        raise ValueError(f"min_rows_per_file={min_rows} is greater than max_rows_per_file={max_rows}")
    return min_rows, max_rows


def _configured_encoder(function: Callable[..., None], ending: str, options: dict[str, Any]) -> Callable[..., None]:
    """Bind the options that are not zmesh's own. Only the writers of Parquet and CSV accept any."""
    if function is encode_parquet:
        _check_spelling(options)
    if function in (encode_parquet, encode_csv):
        function = partial(_encode_with_options, function, options.pop(f"arrow_{ending}_args_fn", dict), options)
        function(pa.table({}), io.BytesIO())  # raises for an invalid option now, before any task runs
    elif options:
        raise TypeError(f"unknown write option {next(iter(options))!r}")
    return function


def _write_all_or_none(
    run: Callable[[FileSink], set[str]],
    sink: FileSink,
    folder: OutputDirectory,
    root: str,
    mode: str,
    *,
    is_new: bool,
    is_staged: bool,
) -> None:
    """Write files with `run`, and then commit them or roll back. `root` is the directory's path for messages."""
    target_fs = folder.filesystem
    recover_writes(target_fs, folder.files())
    old_files = folder.files() if mode == "overwrite" else []
    staging_dir = f"{folder.path}/{STAGING_PREFIX}{sink.run}"
    try:
        sink.check_writable()
        if is_staged:
            OutputDirectory(target_fs, staging_dir).create()
            sink = replace(sink, staging_dir=f"{STAGING_PREFIX}{sink.run}")
        written = run(sink)
        # One listing serves both the check and the commit. An overwrite that started later deletes the staged files of
        # this one before it shows its own, so this one either fails here or does not delete those.
        listed = folder.files("" if mode == "overwrite" else sink.run)
        present = {file for file in listed if sink.run in file.removeprefix(folder.path)}
        if is_staged and not present >= written:
            raise FileNotFoundError(
                f"{min(written - present)} was written, but is missing on this host; all hosts must share {root}, and "
                "nothing else may overwrite it meanwhile"
            )
        folder.remove(
            file for file in present - written if os.path.basename(file).startswith(".")
        )  # temporary files of killed tasks
        own_files = {folder.destination(file) for file in written}
        if is_staged:
            replaced = {*old_files, *filter(folder.is_visible, listed)} if mode == "overwrite" else set()
            folder.commit(sink.run, replaced - own_files)
    except BaseException as error:
        error.add_note(_roll_back(folder, sink.run, is_new))
        raise
    if is_staged:
        try:
            moved = folder.apply_manifest(f"{staging_dir}.json")
        except FileNotFoundError as error:
            error.add_note(f"zmesh.data: another write has changed {root} meanwhile, so this one is incomplete")
            raise
        except BaseException as error:
            error.add_note(
                f"zmesh.data: all files are complete; the next read or write of {root} moves them into place"
            )
            raise
    if mode == "overwrite":
        folder.check_overwritten(own_files, moved, listed)
    else:
        _warn_of_missing(target_fs, root, written, present)


def _warn_of_missing(filesystem: fs.FileSystem, root: str, written: set[str], present: set[str]) -> None:
    """Missing files are no error after an append, because another program may consume them as they appear."""
    if missing := [info.path for info in filesystem.get_file_info(sorted(written - present)) if not info.is_file]:
        warn(
            "data.missing_output",
            f"{len(missing)} of the {len(written)} files that were appended to {root} are missing, such as "
            f"{missing[0]}. If it was overwritten meanwhile, their rows are lost",
        )


def _write_block(sink: FileSink, table: Table | Frame, task: TaskContext) -> Any:
    if isinstance(table, pa.Table):
        table = convert_objects(table)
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


def _run_sink(
    dataset: DatasetLike, folder: OutputDirectory, sink: FileSink, min_rows: int | None, resources: dict[str, Any]
) -> set[str]:
    """Execute a dataset into a sink, and return the paths of the files. `min_rows` applies to each file."""
    source = dataset
    if min_rows is not None and sink.rows_max:
        source = dataset.repartition(target_num_rows_per_block=sink.rows_max)
    elif min_rows is not None:
        source = dataset._add_exchange(f"at least {min_rows:,} rows", partial(exchange.coalesce, min_rows))
    report, small_blocks = RunStats(dataset.name or ""), None
    if isinstance(folder.filesystem, fs.LocalFileSystem):
        if not any(value is not None for value in resources.values()):
            small_blocks = execute_in_process(source._node, report)
        if small_blocks is None and internal.may_use_other_hosts():
            sink = replace(sink, marker=stamps.marker(f"{folder.path}/.{sink.run}"))  # the caller removes it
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
    if small_blocks is None:
        outputs = written._run_for(dataset)
    else:
        dataset._report = report
        outputs = finish_in_process(written._node, small_blocks, report)
    results: list[dict[str, Any]] = [
        sink.receive(row) | {"where": block.origin} for block in outputs for row in block.table().to_pylist()
    ]
    return _finish_files(source, sink, results)


def _finish_files(source: DatasetLike, sink: FileSink, results: list[dict[str, Any]]) -> set[str]:
    """Make the written files readable as one dataset, and return their paths."""
    paths = {result["path"] for result in results}
    if len(paths) < len(results):
        raise ValueError(
            "the filename_provider returned a duplicate name, which would lose rows; include task_index in it"
        )
    if sink.ending == "parquet":
        sink.unify_types(results)
    elif sink.ending == "csv":
        _check_duration_units({result["schema"] for result in results})
    if not results and sink.ending in ("parquet", "csv", "json"):  # readers refuse a directory without files
        schema = source.schema()
        empty = pa.table({}) if schema is None else schema.base_schema.empty_table()
        return {sink.write_file("", f"{sink.run}_000000_000000-0.{sink.ending}", empty)}
    return paths


def _roll_back(folder: OutputDirectory, run: str, is_new: bool) -> str:
    """Remove the files of a failed write, and return an exception note that says which files remain."""
    with contextlib.suppress(OSError):  # must not mask the error of the write
        folder.remove(
            sorted(folder.files(run)), [f"{folder.path}/{STAGING_PREFIX}{run}"]
        )  # sorted, so the manifest goes first
        if is_new and folder.is_empty(folder.path):
            folder.filesystem.delete_dir(folder.path)
    try:
        remaining = sorted(path.removeprefix(f"{folder.path}/") for path in folder.files())
    except OSError:
        return f"zmesh.data: files in {folder.path} whose names begin with {run} are complete files of this write"
    visible = [path for path in remaining if "/." not in f"/{path}"]
    own, others = [path for path in visible if run in path], [path for path in visible if run not in path]
    note = f"zmesh.data: no file of this write is left in {folder.path}"
    if own:
        note = f"zmesh.data: these files of this write are complete, and remain in {folder.path}: {_format_names(own)}"
    return f"{note}; earlier files are unchanged: {_format_names(others)}" if others else note


def _format_names(names: list[str]) -> str:
    more = f" and {len(names) - LISTED_MAX:,} more" if len(names) > LISTED_MAX else ""
    return ", ".join(names[:LISTED_MAX]) + more
