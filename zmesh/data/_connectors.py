"""Readers that need an optional dependency, each of which has its own extra."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Unpack

import pyarrow as pa

from zmesh._base.extras import require
from zmesh._base.urls import redacted_errors
from zmesh.data._counts import parse_count, parse_optional_count
from zmesh.data._engine.formats import csv_inference, excel_inference, files, media, table_formats
from zmesh.data._engine.plan import Read, parse_columns
from zmesh.data._identity import recipes
from zmesh.data._types import FileOptions, Path, Paths, ReadOptions
from zmesh.data._write import _absolute_path
from zmesh.data.dataset import Dataset
from zmesh.data.expressions import Expr
from zmesh.data.sources import (
    _accepts_parallelism,
    _check_read_options,
    _inferred_node,
    _pop_listing,
    _read_files,
    _with_read_options,
)


@_accepts_parallelism
@redacted_errors()
def read_delta(
    path: Path,
    version: int | None = None,
    *,
    columns: Sequence[str] | None = None,
    storage_options: dict[str, str] | None = None,
    override_num_blocks: int | None = None,
    **options: Unpack[ReadOptions],
) -> Dataset:
    """Read a Delta Lake table. One with deletion vectors or column mapping is read in a single task.

    Args:
        path: The directory or URL of the table.
        version: The version to read. By default, the latest at the time of this call.
        columns: The columns to read. The default is all.
        storage_options: Credentials and settings of the object storage, as `deltalake` takes them.
        options: Options of the read tasks; see `read_parquet`.
    """
    require("read_delta", "deltalake")
    _check_read_options("read_delta", options, reads_files=False)
    version = parse_optional_count("version", version, 0)
    source = table_formats.delta_source(_absolute_path(path, None), version, storage_options, override_num_blocks)
    dataset = _read_snapshot(recipes.DELTA, *source, override_num_blocks, options)
    return dataset if columns is None else dataset.select_columns(columns)


@_accepts_parallelism
def read_iceberg(
    *,
    table_identifier: str,
    row_filter: Any = None,
    selected_fields: Sequence[str] = ("*",),
    snapshot_id: int | None = None,
    catalog_kwargs: Mapping[str, Any] | None = None,
    override_num_blocks: int | None = None,
    **options: Unpack[ReadOptions],
) -> Dataset:
    """Read an Iceberg table.

    Args:
        table_identifier: The name in the catalog, such as "shop.sales".
        row_filter: A PyIceberg expression or its string form, by which files and rows are skipped.
        selected_fields: The columns to read.
        snapshot_id: The snapshot to read. By default, the latest at the time of this call.
        catalog_kwargs: Arguments of `pyiceberg.catalog.load_catalog`, such as `name`, `type` and `uri`.
        options: Options of the read tasks; see `read_parquet`.
    """
    require("read_iceberg", "pyiceberg")
    if "catalog" in options:
        raise TypeError("read_iceberg has no option 'catalog': pass its name and properties as catalog_kwargs")
    _check_read_options("read_iceberg", options, reads_files=False)
    if isinstance(row_filter, Expr):
        raise TypeError(f"row_filter must be a string or a PyIceberg expression; pass {row_filter} to filter(expr=...)")
    scan: dict[str, Any] = {"selected_fields": tuple(parse_columns(selected_fields)), "snapshot_id": snapshot_id}
    scan |= {} if row_filter is None else {"row_filter": row_filter}
    source = table_formats.iceberg_source(table_identifier, catalog_kwargs or {}, scan, override_num_blocks)
    return _read_snapshot(recipes.ICEBERG, *source, override_num_blocks, options)


def _read_snapshot(
    name: str, node: Read, identity: list[Any], wanted: int | None, options: Mapping[str, Any]
) -> Dataset:
    """Return the dataset of a table. Its recipe omits the credentials, which change while the table does not."""
    options = recipes.snapshot_options(options)
    return recipes.with_source(_with_read_options(node, options), name, *identity, wanted, **options)


@_accepts_parallelism
@recipes.recorded
def read_excel(
    paths: Paths,
    *,
    sheet_name: str | int | None = None,
    skip_rows: int | None = None,
    column_types: Mapping[str, pa.DataType | type | str] | pa.Schema | None = None,
    **options: Unpack[FileOptions],
) -> Dataset:
    """Read a sheet with a header from each `.xlsx` or `.xlsm` workbook. Empty rows and columns are dropped.

    Args:
        paths: Files or directories.
        sheet_name: The name or index of the sheet. By default, the first visible one.
        skip_rows: The number of rows above the header. By default, a title is skipped.
        column_types: See `read_csv`. By default, each column has the type that holds its cells in all workbooks.
        options: See `read_parquet`.
    """
    require("read_excel", "openpyxl")
    types = {name.strip().casefold(): kind for name, kind in csv_inference.parse_column_types(column_types).items()}
    excel_options = excel_inference.Options(sheet_name, parse_optional_count("skip_rows", skip_rows, 0), types)
    remaining: dict[str, Any] = dict(options)
    found, ordered, wanted = _pop_listing(paths, (".xlsx", ".xlsm"), remaining)
    if len(found) > 1:
        node = _inferred_node("read_excel", excel_inference.ExcelInference(excel_options, found, ordered, wanted))
    else:  # a single workbook needs no separate inference pass
        pieces = partial(
            files.whole_file_pieces, partial(excel_inference.read, excel_options, None), "excel", ordered, wanted
        )
        node = Read("read_excel", pieces, files=lambda: [file.path for file in found])
    return recipes.with_listing(_with_read_options(node, remaining), found, ordered)


@_accepts_parallelism
@recipes.recorded
def read_audio(paths: Paths, **options: Unpack[FileOptions]) -> Dataset:
    """Read each audio file as a row with `amplitude`, float32 of shape (channels, samples), and `sample_rate` in Hz.

    See `read_parquet` for the options.
    """
    require("read_audio", "soundfile")
    extensions = (".wav", ".flac", ".ogg", ".opus", ".mp3", ".aif", ".aiff")
    return _read_files(
        "read_audio", paths, extensions, partial(files.whole_file_pieces, media.read_audio, "audio"), options
    )


@_accepts_parallelism
@recipes.recorded
def read_videos(
    paths: Paths,
    *,
    include_timestamps: bool = False,
    fps: float | None = None,
    resize: tuple[int, int] | None = None,
    **options: Unpack[FileOptions],
) -> Dataset:
    """Read each frame of videos as a row with `frame`, RGB of shape (height, width, 3), and `frame_index`.

    Args:
        paths: Files or directories.
        include_timestamps: Add `frame_timestamp`, with the start and the end of the frame in seconds.
        fps: Keep every n-th frame, so that about this many remain of each second. `frame_index` counts all frames.
        resize: The (height, width) to which frames are scaled.
        options: See `read_parquet`.
    """
    require("read_videos", "av")
    extensions = (".mp4", ".m4v", ".mov", ".mkv", ".webm", ".avi", ".mpg", ".mpeg", ".flv", ".wmv", ".mts", ".m2ts")
    if fps is not None and not (isinstance(fps, int | float) and fps > 0):
        raise ValueError(f"fps must be a positive number; got {fps!r}")
    if resize is not None:
        if not isinstance(resize, tuple | list) or len(resize) != 2:
            raise ValueError(f"resize must be a pair (height, width); got {resize!r}")
        resize = parse_count("the height of resize", resize[0]), parse_count("the width of resize", resize[1])
    video_options = media.VideoOptions(include_timestamps, fps, resize)
    return _read_files("read_videos", paths, extensions, partial(media.video_pieces, video_options), options)
