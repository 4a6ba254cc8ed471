"""Functions that create datasets: `from_*` from objects in memory, and `read_*` from files and databases.

Names and defaults are those of Ray Data. Where `override_num_blocks` is accepted, it sets the number of blocks.
"""

import builtins
import codecs
import copy
import functools
import itertools
from collections import UserDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Protocol, Unpack

import numpy as np
import pyarrow as pa

from zmesh._api import functions as api
from zmesh.data._counts import parse_count, parse_num_blocks
from zmesh.data._engine.base import allocators
from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.base.task_context import parse_on_error
from zmesh.data._engine.conversion import arrow_numpy
from zmesh.data._engine.conversion.block_builder import from_batch, from_rows, is_masked, to_numpy
from zmesh.data._engine.formats import csv_inference, files, images, json_files
from zmesh.data._engine.formats.inference import SchemaInference
from zmesh.data._engine.formats.json_inference import JsonInference
from zmesh.data._engine.formats.parquet import ParquetSource
from zmesh.data._engine.formats.paths import File, PartitioningLike, as_endings, list_files, local_bytes, shuffle_files
from zmesh.data._engine.formats.sql import read_query
from zmesh.data._engine.operators import columns
from zmesh.data._engine.operators.operations import Inspect
from zmesh.data._engine.operators.options import check_options, parse_resources
from zmesh.data._engine.operators.steps import Step
from zmesh.data._engine.plan import Apply, Materialized, Read, fix_blocks, parse_columns
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.pieces import Block, Piece, SizeHints
from zmesh.data._engine.tables.schemas import unify_schemas
from zmesh.data._identity import recipes
from zmesh.data._types import (
    Connection,
    CsvReadOptions,
    FileOptions,
    FileSystem,
    JsonReadOptions,
    OnError,
    Paths,
    ReadOptions,
)
from zmesh.data.context import RandomSeedConfig
from zmesh.data.dataset import Dataset, MaterializedDataset
from zmesh.data.datasource import Datasource
from zmesh.data.expressions import Expr
from zmesh.remote_function import remote

if TYPE_CHECKING:
    import pandas
    import torch
    from numpy.typing import ArrayLike
    from pyarrow import compute

    from zmesh._runtime.session.object_ref import ObjectRef


BLOCKS_MAX = 200  # the initial number of blocks of an in-memory source, unless they would be too large
PIECE_BYTES_MIN, PIECE_BYTES_MAX = 1 << 20, 128 << 20  # per piece of an in-memory source
ITEMS_MAX = 100  # items of a torch or Hugging Face dataset that are converted to a table at once
READ_OPTIONS = (  # consumed by the file readers, as opposed to task options
    "concurrency",
    "file_extensions",
    "filesystem",
    "ignore_missing_paths",
    "include_paths",
    "on_error",
    "partition_filter",
    "override_num_blocks",
    "partitioning",
    "shuffle",
    "columns",
    "read_options",
    "parse_options",
    "convert_options",
)

Listing = tuple[list[File], list[File], int]  # the arguments of a SchemaInference
PANDAS_NAMES = {"sep": "delimiter", "skiprows": "skip_rows", "dtype": "column_types"}
HEADER_NAMES = ("header", "has_header")  # of pandas and polars
RAY_OPTIONS = ("arrow_open_stream_args", "meta_provider", "schema", "tensor_column_schema")  # None is their default

_PARQUET_EXTENSIONS = ("parquet",)


class _HuggingFaceDataset(Protocol):
    """A `datasets.Dataset` or `datasets.IterableDataset`."""

    def with_format(self, format_name: str, /) -> Any: ...


def _accepts_parallelism[**Arguments](function: Callable[Arguments, Dataset]) -> Callable[Arguments, Dataset]:
    """Accept `parallelism=`, Ray's older name of `override_num_blocks`. Its default of -1 is ignored."""

    @functools.wraps(function)
    def call(*args: Any, **options: Any) -> Dataset:
        wanted = options.pop("parallelism", -1)
        if wanted != -1:
            options["override_num_blocks"] = wanted
        if "override_num_blocks" in options:
            options["override_num_blocks"] = parse_num_blocks(options["override_num_blocks"])
        dataset = function(*args, **options)
        if options.get("override_num_blocks"):
            fix_blocks(dataset._node)
        return dataset

    return call


def _piece_rows(rows: int, size: int, wanted: int | None, sizes: SizeHints) -> list[int]:
    """Return the number of rows in each piece of an in-memory source.

    Pieces have 1 to 128 MiB, but there is at least one for each task that can run, because a function may be slow for
    each row. Two pieces per task would take 10% longer on uniform rows, as the last pieces run alone.

    Args:
        size: The size of all rows in bytes.
        wanted: The number of pieces. With None it is chosen as above, and pieces hold whole batches.
    """
    if wanted is None:
        wanted = max(min(BLOCKS_MAX, size // PIECE_BYTES_MIN), -(-size // PIECE_BYTES_MAX), sizes.min_pieces)
        batch, batches = sizes.batch, -(-rows // sizes.batch)
    else:
        batch, batches = 1, rows
    wanted = max(1, min(wanted, batches))
    ends = [min(rows, batches * part // wanted * batch) for part in builtins.range(wanted + 1)]
    return [end - start for start, end in itertools.pairwise(ends)]


def _pieces_per_table(lengths: Sequence[int], wanted: int) -> Sequence[int | None]:
    """Divide `wanted` pieces among tables. Each gets one, and the rest are shared in proportion to their rows."""
    ends = [0, *itertools.accumulate(max(0, rows - 1) for rows in lengths)]
    extra_pieces = max(0, wanted - len(lengths))
    boundaries = [extra_pieces * end // max(1, ends[-1]) for end in ends]
    return [1 + end - start for start, end in itertools.pairwise(boundaries)]


class _TableSlice:
    """Carries rows from the driver to a task. They are copied only when it is pickled, so `take` copies few."""

    def __init__(self, table: Table) -> None:
        self._table = table

    def __call__(self) -> Iterator[Any]:
        yield self._table

    def __reduce__(self) -> tuple[Any, ...]:
        return _TableSlice, (blocks.compact(self._table),)


def _from_tables(tables: Sequence[Table], name: str, wanted: int | None = None, *, are_blocks: bool = False) -> Dataset:
    """Return the dataset of tables in the memory of this process.

    With `are_blocks`, each table is one block as in Ray. If the plan can observe block boundaries, a table is then
    split only if it is too large.
    """

    def pieces(sizes: SizeHints) -> Iterator[Piece]:
        shares = [None] * len(tables) if wanted is None else _pieces_per_table([len(table) for table in tables], wanted)
        for table, share in zip(tables, shares, strict=True):
            start, size = 0, allocators.size_of(table)
            if share is None and are_blocks and sizes.sees_blocks:
                share = -(-size // min(PIECE_BYTES_MAX, 2 * sizes.max_bytes))  # less if the store is small
            for count in _piece_rows(len(table), size, share, sizes):
                part = table.slice(start, count)
                yield Piece(_TableSlice(part), (), count, size * count // max(1, len(table)))
                start += count

    def schema() -> Any:
        return unify_schemas([table.schema for table in tables])

    names = list(dict.fromkeys(column for table in tables for column in table.schema.names))
    dataset = Dataset(
        Read(
            name,
            pieces,
            lambda: sum(map(len, tables)),
            schema=schema,
            names=names,
            converts_objects=False,
            is_uneven=not all(table.schema.equals(tables[0].schema) for table in tables),
            is_numeric=lambda: all(blocks.is_numeric(table.schema) for table in tables),
            local_bytes=lambda: sum(map(allocators.size_of, tables)),
        )
    )
    if wanted:
        fix_blocks(dataset._node)
    return recipes.with_source(dataset, recipes.TABLES, *tables, name=name, wanted=wanted, are_blocks=are_blocks)


def _is_row(item: object) -> bool:
    """Return whether an item is a dict. Other mappings, such as an xarray dataset, are more than their entries."""
    return isinstance(item, dict) or (isinstance(item, UserDict) and all(isinstance(key, str) for key in item))


@_accepts_parallelism
def from_items(items: Iterable[object], *, override_num_blocks: int | None = None) -> Dataset:
    """Create a dataset from Python objects.

    A dict becomes a row, as does a `UserDict` with string keys, such as a tokenizer's output. Any other object becomes
    the column `item`.

    Example:
        >>> zmesh.data.from_items(["a", "b"]).take_all()
        [{'item': 'a'}, {'item': 'b'}]
    """
    if isinstance(items, dict) or hasattr(items, "columns"):
        raise TypeError(f"from_items requires a list of rows; got {type(items).__name__}. Use from_pandas for columns")
    rows: list[Any] = [item if _is_row(item) else {"item": item} for item in items]
    rows = [row if isinstance(row, dict) else dict(row) for row in rows]
    # Each run of rows with the same keys becomes a table, so that a missing key does not turn into None.
    runs = [list(run) for _, run in itertools.groupby(rows, dict.keys)]
    if len(runs) > (override_num_blocks or BLOCKS_MAX):
        runs = [rows]
    return _from_tables([from_rows(run, "from_items") for run in runs], "from_items", override_num_blocks)


@_accepts_parallelism
@recipes.recorded
def range(n: int, *, override_num_blocks: int | None = None) -> Dataset:  # noqa: A001  # its name in Ray
    """Create a dataset of the integers from 0 to n - 1, in the column `id`.

    Example:
        >>> zmesh.data.range(1000).sum("id")
        499500
    """
    return _from_range("range", "id", n, 8, _numbers, override_num_blocks)


@_accepts_parallelism
@recipes.recorded
def range_tensor(n: int, *, shape: tuple[int, ...] = (1,), override_num_blocks: int | None = None) -> Dataset:
    """Create a dataset of n arrays of this shape, in the column `data`. Each is filled with its row index."""
    shape = tuple(parse_count("each of shape", length, 0) for length in shape)
    size = 8 * int(np.prod(shape))
    return _from_range("range_tensor", "data", n, size, partial(_full, shape), override_num_blocks)


def _from_range(name: str, column: str, n: int, size: int, make: Callable[..., Any], wanted: int | None) -> Dataset:
    n = max(0, parse_count("n", n, None))  # empty if negative, like the built-in range

    def pieces(sizes: SizeHints) -> Iterator[Piece]:
        start = 0
        for count in _piece_rows(n, n * size, wanted, sizes):
            yield Piece(partial(make, start, start + count), (), count, count * size)
            start += count

    return Dataset(
        Read(
            name,
            pieces,
            lambda: n,
            names=[column],
            converts_objects=name == "from_torch",
            is_uneven=name == "from_torch",
            local_bytes=None if name == "from_torch" else lambda: n * size,
        )
    )


def _numbers(start: int, end: int) -> Iterator[Any]:
    yield pa.table({"id": arrow_numpy.array(np.arange(start, end))})


def _full(shape: tuple[int, ...], start: int, end: int) -> Iterator[Any]:
    values = np.arange(start, end).reshape(-1, *(1 for _ in shape))
    yield from_batch({"data": np.broadcast_to(values, (end - start, *shape)).copy()}, "range_tensor")


def from_arrow(
    tables: pa.Table | pa.RecordBatch | Sequence[pa.Table | pa.RecordBatch], *, override_num_blocks: int | None = None
) -> Dataset:
    """Create a dataset from a `pyarrow.Table` or a list of them."""
    tables = [from_batch(table, "from_arrow") for table in _as_list(tables)]
    return _from_tables(tables, "from_arrow", parse_num_blocks(override_num_blocks), are_blocks=True)


def from_pandas(
    dfs: "pandas.DataFrame | Sequence[pandas.DataFrame]", *, override_num_blocks: int | None = None
) -> Dataset:
    """Create a dataset from a `pandas.DataFrame` or a list of them.

    A named index becomes the last column, and an unnamed one is dropped. As in Ray, and in `from_arrow`
    and `from_numpy`, each table of up to 128 MiB is one block. `map_batches` gets all of it in one task, unless you
    pass `batch_size` or `override_num_blocks`.
    """
    tables = [from_batch(copy.deepcopy(frame), "from_pandas") for frame in _as_list(dfs)]
    return _from_tables(tables, "from_pandas", parse_num_blocks(override_num_blocks), are_blocks=True)


def from_numpy(ndarrays: "ArrayLike | Sequence[ArrayLike]", *, override_num_blocks: int | None = None) -> Dataset:
    """Create a dataset from an array or a list of them. The first axis becomes the rows of the column `data`.

    Writable arrays are copied, because the program could modify them before the dataset executes. Masked values
    become null, or NaN if the rows are arrays.
    """
    inputs = [array if is_masked(array) else np.asarray(to_numpy(array)) for array in _as_list(ndarrays)]
    arrays = [array.copy() if array.flags.writeable else array for array in inputs]
    tables = [from_batch({"data": array}, "from_numpy") for array in arrays]
    return _from_tables(tables, "from_numpy", parse_num_blocks(override_num_blocks), are_blocks=True)


def from_arrow_refs(tables: "ObjectRef[pa.Table] | Sequence[ObjectRef[pa.Table]]") -> MaterializedDataset:
    """Create a dataset from object refs to Arrow tables, without copying the tables."""
    return _from_refs(_as_list(tables), None)


def from_pandas_refs(dfs: "ObjectRef[pandas.DataFrame] | Sequence[ObjectRef[pandas.DataFrame]]") -> MaterializedDataset:
    """Create a dataset from object refs to pandas DataFrames."""
    return _from_refs(_as_list(dfs), "from_pandas_refs")


def from_numpy_refs(ndarrays: "ObjectRef[Any] | Sequence[ObjectRef[Any]]") -> MaterializedDataset:
    """Create a dataset from object refs to NumPy arrays."""
    return _from_refs(_as_list(ndarrays), "from_numpy_refs")


def _as_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, list | tuple) else [value]


def _from_refs(refs: list[Any], caller: str | None) -> MaterializedDataset:
    convert = remote(num_returns=2, name=caller or "from_arrow_refs")(_converted)
    conversions = [(ref, *convert.remote(ref, caller)) for ref in refs]
    converted_blocks = []
    for original, block, metadata in conversions:
        rows, size, schema = api.get(metadata)
        converted_blocks.append(Block(original if caller is None else block, rows, size, schema))
    return MaterializedDataset(Materialized(tuple(converted_blocks)))


def _converted(value: Any, caller: str | None) -> Any:
    if caller == "from_numpy_refs":
        value = {"data": value}
    table = from_batch(value, caller or "from_arrow_refs")
    return None if caller is None else table, (len(table), table.nbytes, table.schema)


@_accepts_parallelism
def from_huggingface(
    dataset: _HuggingFaceDataset, *, override_num_blocks: int | None = None, **options: Unpack[ReadOptions]
) -> Dataset:
    """Create a dataset from a Hugging Face `datasets.Dataset`. An `IterableDataset` is read lazily, in one task.

    Args:
        options: Options of that task; see `read_parquet`.

    Raises:
        TypeError: The argument is a dict of splits, or not a Hugging Face dataset.
    """
    if isinstance(dataset, dict) and dataset:
        splits = ", ".join(map(repr, dataset))
        raise TypeError(f"from_huggingface requires one of the splits {splits}; pass dataset[{next(iter(dataset))!r}]")
    if not hasattr(dataset, "with_format"):
        raise TypeError(f"from_huggingface requires a datasets.Dataset; got {type(dataset).__name__}")
    tables = dataset.with_format("arrow")
    if hasattr(dataset, "__len__"):
        check_options("from_huggingface", options, READ_OPTIONS)
        return _from_tables([tables[:]], "from_huggingface", override_num_blocks)
    return _with_read_options(
        Read("from_huggingface", lambda *_: [Piece(partial(tables.iter, ITEMS_MAX))], is_uneven=True), options
    )


def from_torch(dataset: "torch.utils.data.Dataset[Any]") -> Dataset:
    """Create a dataset from a PyTorch dataset, in the column `item`. The items are loaded lazily."""
    if hasattr(dataset, "__iter__"):
        items = Dataset(Read("from_torch", lambda *_: [Piece(partial(_items, dataset), (), None)]))
        length = None
    else:
        length = len(dataset)
        items = _from_range("from_torch", "item", length, 0, partial(_items, dataset), None)
    return recipes.with_source(items, recipes.TORCH, dataset, length)


def _items(dataset: Any, start: int | None = None, end: int = 0) -> Iterator[Any]:
    items = iter(dataset) if start is None else (dataset[index] for index in builtins.range(start, end))
    while batch := list(itertools.islice(items, ITEMS_MAX)):
        yield from_rows([{"item": item} for item in batch], "from_torch")


# Files


@_accepts_parallelism
@recipes.recorded
def read_parquet(
    paths: Paths,
    *,
    columns: Sequence[str] | None = None,
    filesystem: FileSystem = None,
    partitioning: PartitioningLike = "hive",
    include_paths: bool = False,
    shuffle: Literal["files"] | RandomSeedConfig | None = None,
    ignore_missing_paths: bool = False,
    override_num_blocks: int | None = None,
    file_extensions: Sequence[str] | None = _PARQUET_EXTENSIONS,
    partition_filter: Callable[[list[str]], list[str]] | None = None,
    on_error: OnError = "raise",
    filter: "compute.Expression | None" = None,  # noqa: A002  # its name in Ray
    schema: pa.Schema | None = None,
    coerce_int96_timestamp_unit: Literal["s", "ms", "us", "ns"] | None = None,
    **options: Unpack[ReadOptions],
) -> Dataset:
    """Read Parquet files.

    Args:
        paths: Files or directories, as local paths or URLs.
        columns: The columns to read. The default is all.
        filesystem: A pyarrow or fsspec filesystem. By default it is inferred from the path, such as `s3://`.
        partitioning: "hive" turns directories such as `year=2026` into columns, and None disables that. For other
            layouts, pass a `zmesh.data.datasource.Partitioning`.
        include_paths: Add the column `path`.
        shuffle: "files" reads the files in a random order.
        ignore_missing_paths: Skip paths that do not exist.
        override_num_blocks: The number of blocks. By default it depends on the size of the data.
        file_extensions: In directories, read only files with these extensions. None reads all.
        partition_filter: Takes a list of paths and returns those to read, as a `PathPartitionFilter` does.
        on_error: "skip" skips files that cannot be read; `Dataset.errors()` lists them. All file readers accept it.
        filter: A `pyarrow.compute` expression that is true for the rows to keep.
        schema: A `pyarrow.Schema` to convert all rows to. By default it is taken from the files.
        coerce_int96_timestamp_unit: The unit of INT96 timestamps, which Spark and Hive write. By default "ns", or "us"
            if the first rows have times before 1677 or after 2262.
        options: Options of the read tasks, such as `concurrency`, `num_cpus` and `memory`.

    Raises:
        FileNotFoundError: A path does not exist.
    """
    if coerce_int96_timestamp_unit not in (None, "s", "ms", "us", "ns"):
        raise ValueError(
            f"coerce_int96_timestamp_unit must be 's', 'ms', 'us' or 'ns'; got {coerce_int96_timestamp_unit!r}"
        )
    found = list_files(
        paths,
        as_endings(file_extensions),
        filesystem,
        partitioning,
        include_paths=include_paths,
        ignore_missing=ignore_missing_paths,
        skips=parse_on_error(on_error),
        wanted=partition_filter,
        is_parquet=True,
        has_default_endings=file_extensions is _PARQUET_EXTENSIONS,
    )
    names = None if columns is None else tuple(parse_columns(columns))
    needed = names if filter is None else None  # the filter may use columns that are not selected
    ordered = shuffle_files(found, shuffle)
    source = ParquetSource(
        tuple(ordered),
        needed,
        wanted=override_num_blocks or 0,
        target_schema=schema,
        int96_unit=coerce_int96_timestamp_unit,
        is_schema_given=schema is not None,
        is_unit_given=coerce_int96_timestamp_unit is not None,
    )
    dataset = _with_read_options(_parquet_node(source, may_narrow=not include_paths), options)
    if filter is not None:
        dataset = _where(dataset, filter, names and (*names, *(["path"] if include_paths else [])))
    return recipes.with_listing(dataset, found, ordered)


def _where(dataset: Dataset, expression: Any, names: tuple[str, ...] | None) -> Dataset:
    kept = dataset._add_step("filter", partial(columns.where, expression))
    return kept if names is None else kept.select_columns(names)


def _parquet_node(source: ParquetSource, *, may_narrow: bool, is_for_one_run: bool = False) -> Read:
    def narrow(columns: Sequence[str]) -> Read:
        # A column that `columns=` has excluded is not added back, so a step that needs it raises an error.
        is_subset = source.columns is None or set(columns) <= set(source.columns)
        return _parquet_node(source.narrowed(columns) if is_subset else source, may_narrow=True, is_for_one_run=True)

    def prune(keep: Any) -> Read:
        return _parquet_node(replace(source, keep=keep), may_narrow=True, is_for_one_run=True)

    def decoded() -> Read:
        return _parquet_node(replace(source, decodes=True), may_narrow=may_narrow, is_for_one_run=True)

    paths = [file.path for file in source.files]
    count = None if any(file.skips for file in source.files) else source.count  # footers do not show skipped rows
    if count is not None and is_for_one_run:  # each join asks for it; files may change between runs
        count = functools.cache(count)
    read = Read(
        "read_parquet",
        source.pieces,
        count,
        lambda: paths,
        source.schema,
        names=source.names,
        converts_objects=any(file.extra for file in source.files),
        is_numeric=source.is_numeric,
        find_names=lambda: source.schema().names,
        decoded=None if source.is_schema_given else decoded,
        local_bytes=partial(local_bytes, source.files),
    )
    return replace(read, narrow=narrow, prune=prune) if may_narrow else read


def _check_read_options(reader: str, options: Mapping[str, Any], *, reads_files: bool) -> None:
    """Raise TypeError unless all options are task options. The reader has already removed its own."""
    given = [name for name, value in options.items() if value is not None and name != "ray_remote_args"]
    for name in given:
        if name.startswith("partition_filter") and not reads_files:
            raise TypeError(f"{reader} has no option {name!r}: use filter(expr=...), which skips partitions")
        if name in READ_OPTIONS and name != "concurrency":
            hint = "use select_columns" if name == "columns" else f"see help(zmesh.data.{reader})"
            raise TypeError(f"{reader} has no option {name!r}: {hint}")
    check_options(reader, given, READ_OPTIONS if reads_files else ("concurrency", "override_num_blocks"))


def _with_read_options(node: Read, options: Mapping[str, Any]) -> Dataset:
    """Return the dataset of a source, with task options such as `num_cpus` applied to its reads."""
    given = {name: value for name, value in options.items() if value is not None}
    for name in options.keys() - given.keys():
        check_options(node.name, [name], (*READ_OPTIONS, *RAY_OPTIONS, "ray_remote_args"))
    given |= given.pop("ray_remote_args", {})
    _check_read_options(node.name, given, reads_files=node.files is not None)
    step = Step("read", columns.identity, takes_frames=True)
    return Dataset(Apply(node, step, parse_resources(len, given), operation=Inspect(())) if given else node)


def _pop_listing(paths: Paths, endings: Sequence[str], options: dict[str, Any], **defaults: Any) -> Listing:
    """Pop the options that select files, and list the files. `defaults` apply unless `file_extensions` is given."""
    extensions = options.pop("file_extensions", None)
    found = list_files(
        paths,
        endings if extensions is None else as_endings(extensions),
        options.pop("filesystem", None),
        options.pop("partitioning", "hive"),
        include_paths=options.pop("include_paths", False),
        ignore_missing=options.pop("ignore_missing_paths", False),
        skips=parse_on_error(options.pop("on_error", "raise")),
        wanted=options.pop("partition_filter", None),
        has_default_endings=extensions is None,
        **(defaults if extensions is None else {}),
    )
    ordered = shuffle_files(found, options.pop("shuffle", None))
    return found, ordered, options.pop("override_num_blocks", None) or 0


def _read_files(
    name: str,
    paths: Paths,
    endings: Sequence[str],
    make: Callable[..., Any],
    options: Mapping[str, Any],
    **defaults: Any,
) -> Dataset:
    """Read files that need no schema inference. `make` splits a list of files into pieces."""
    options = dict(options)
    found, ordered, wanted = _pop_listing(paths, endings, options, **defaults)
    converts_objects = name not in ("read_images", "read_numpy") or any(file.extra for file in found)
    node = Read(
        name,
        partial(make, ordered, wanted),
        None,
        lambda: [file.path for file in found],
        converts_objects=converts_objects,
        is_uneven=name == "read_json" or len({frozenset(file.extra) for file in found}) > 1,
        local_bytes=partial(local_bytes, found) if name in ("read_text", "read_json", "read_numpy") else None,
    )
    return recipes.with_listing(_with_read_options(node, options), found, ordered)


def _inferred_node(
    name: str, inference: SchemaInference, columns: Sequence[str] = (), keep: Expr | None = None
) -> Read:
    """Return the source that reads at least these columns of files with an inferred schema; by default all."""
    return Read(
        name,
        partial(inference.pieces, columns=columns, keep=keep),
        files=lambda: [file.path for file in inference.found],
        narrow=partial(_inferred_node, name, inference, keep=keep),
        prune=partial(_inferred_node, name, inference, columns),
        find_names=inference.find_names,
        inference=inference,
        guess=partial(inference.guess, columns=columns),
        local_bytes=inference.local_bytes,
    )


def _pop_options(options: dict[str, Any], *names: str) -> dict[str, Any]:
    """Remove the named options, and return those that were present."""
    return {name: options.pop(name) for name in names if name in options}


@_accepts_parallelism
@recipes.recorded
def read_csv(
    paths: Paths,
    *,
    delimiter: str | None = None,
    encoding: str | None = None,
    decimal: Literal[".", ","] | None = None,
    skip_rows: int | None = None,
    skip_empty_rows: bool | None = None,
    ragged_rows: Literal["error", "pad", "truncate"] = "error",
    column_types: Mapping[str, pa.DataType | type | str] | pa.Schema | None = None,
    **options: Unpack[CsvReadOptions],
) -> Dataset:
    """Read CSV files with a header.

    Options that are not given are detected for each file, and `explain()` shows them. All files get one schema, in
    which a column has the narrowest type that holds all its values.

    Args:
        paths: Files or directories.
        delimiter: The character between values. By default a comma, semicolon, tab or `|`.
        encoding: By default UTF-8. A byte order mark is skipped.
        decimal: The decimal mark, "." or ",". If it is given, thousands separators are accepted too.
        skip_rows: The number of lines above the header.
        skip_empty_rows: Whether to drop rows that have only delimiters.
        ragged_rows: What to do with rows that have fewer or more values than the header. "pad" fills short rows with
            nulls, and accepts long ones if their extra values are empty. "truncate" also drops any extra values.
        column_types: {column: a pyarrow type, its name, or str, int, float or bool}, or a `pyarrow.Schema`.
        options: `read_options`, `parse_options` and `convert_options` of `pyarrow.csv`; see also `read_parquet`.

    Raises:
        FileNotFoundError: A path does not exist.
        ValueError: An option is invalid.
    """
    for name in PANDAS_NAMES.keys() & options.keys():
        raise TypeError(f"read_csv has no option {name!r}: did you mean {PANDAS_NAMES[name]!r}?")
    for name in options.keys() & HEADER_NAMES:
        raise TypeError(
            f"read_csv has no option {name!r}: pass skip_rows= for lines above the header, or for a file without one, "
            "read_options=pyarrow.csv.ReadOptions(autogenerate_column_names=True)"
        )
    remaining: dict[str, Any] = dict(options)
    csv_options = csv_inference.build_options(
        delimiter=delimiter,
        encoding=encoding,
        decimal=decimal,
        skip_rows=skip_rows,
        skip_empty_rows=skip_empty_rows,
        ragged_rows=ragged_rows,
        column_types=column_types,
        **_pop_options(remaining, "read_options", "parse_options", "convert_options"),
    )
    listing = _pop_listing(paths, ("", ".csv", ".tsv", ".txt"), remaining, is_text=True)
    inference = csv_inference.CsvInference(csv_options, *listing)
    dataset = _with_read_options(_inferred_node("read_csv", inference), remaining)
    return recipes.with_listing(dataset, *listing[:2])


@_accepts_parallelism
@recipes.recorded
def read_json(
    paths: Paths, *, lines: bool = False, encoding: str | None = None, **options: Unpack[JsonReadOptions]
) -> Dataset:
    """Read files in JSON Lines format, or with an array of objects.

    Before the first run all files are read once to find one schema, unless `parse_options` has an `explicit_schema`.

    Args:
        paths: Files or directories.
        lines: The files are in JSON Lines format, even if their first line is an array.
        encoding: See `read_csv`.
        options: `parse_options` of `pyarrow.json`; see also `read_parquet`.
    """
    remaining: dict[str, Any] = dict(options)
    parsing = _pop_options(remaining, "read_options", "parse_options").get("parse_options")
    json_options = json_files.Options(lines, _checked_encoding(encoding), parsing)
    extensions = (".json", ".jsonl", ".ndjson")
    if getattr(parsing, "explicit_schema", None) is not None:
        read, cut = partial(json_files.read_with_schema, json_options), partial(json_files.split_offsets, json_options)
        make_pieces = partial(files.line_pieces, read, "json", cut)
        return _read_files("read_json", paths, extensions, make_pieces, remaining, is_text=True)
    listing = _pop_listing(paths, extensions, remaining, is_text=True)
    inference = JsonInference(json_options, *listing)
    dataset = _with_read_options(_inferred_node("read_json", inference), remaining)
    return recipes.with_listing(dataset, *listing[:2])


def _with_default_encoding[**Arguments](function: Callable[Arguments, Dataset]) -> Callable[Arguments, Dataset]:
    """Pass `encoding=None` if the caller gave none, because cache keys have that argument."""

    @functools.wraps(function)
    def call(*args: Any, **options: Any) -> Dataset:
        options.setdefault("encoding", None)
        return function(*args, **options)

    return call


@_accepts_parallelism
@_with_default_encoding
@recipes.recorded
def read_text(
    paths: Paths, *, encoding: str | None = "utf-8", drop_empty_lines: bool = True, **options: Unpack[FileOptions]
) -> Dataset:
    """Read text files, with a row for each line in the column `text`.

    Args:
        paths: Files or directories.
        encoding: See `read_csv`.
        drop_empty_lines: Skip lines that have only whitespace.
        options: See `read_parquet`.
    """
    read, cut = (
        partial(files.read_lines, _checked_encoding(encoding), drop_empty_lines),
        partial(files.split_text, encoding),
    )
    return _read_files("read_text", paths, (), partial(files.line_pieces, read, "text", cut), options)


def _checked_encoding(encoding: str | None) -> str | None:
    return encoding and codecs.lookup(encoding).name


@_accepts_parallelism
@recipes.recorded
def read_binary_files(paths: Paths, **options: Unpack[FileOptions]) -> Dataset:
    """Read each file as one row, in the column `bytes`. See `read_parquet` for the options."""
    return _read_files(
        "read_binary_files", paths, (), partial(files.whole_file_pieces, files.read_bytes, "binary"), options
    )


@_accepts_parallelism
@recipes.recorded
def read_images(
    paths: Paths,
    *,
    size: tuple[int, int] | None = None,
    mode: str | None = None,
    exif_transpose: bool | None = None,
    first_frame: bool = False,
    **options: Unpack[FileOptions],
) -> Dataset:
    """Read images into the column `image`, as arrays of shape (height, width, channels), usually of uint8.

    Args:
        paths: Files or directories.
        size: The (height, width) to resize each image to. By default it keeps its size.
        mode: The Pillow mode to convert to, such as "RGB" or "L"; 16-bit grayscale is then scaled to 8 bits. By default
            each image keeps its mode.
        exif_transpose: Whether to apply the EXIF orientation. By default images are read as stored.
        first_frame: Read the first frame or page of a file that has several. By default such a file is an error.
        options: See `read_parquet`.
    """
    if size:
        if np.ndim(size) != 1 or len(size) < 2:
            raise ValueError(f"size must be (height, width); got {size!r}")
        size = parse_count("the height in size", size[0]), parse_count("the width in size", size[1])
    extensions = (".png", ".jpg", ".jpeg", ".tif", ".tiff", ".bmp", ".gif", ".webp")
    return _read_files(
        "read_images",
        paths,
        extensions,
        partial(
            files.whole_file_pieces, partial(images.read, size, mode, exif_transpose, first_frame=first_frame), "image"
        ),
        options,
    )


@_accepts_parallelism
@recipes.recorded
def read_numpy(paths: Paths, **options: Unpack[FileOptions]) -> Dataset:
    """Read `.npy` files into the column `data`. See `read_parquet` for the options."""
    return _read_files(
        "read_numpy", paths, (".npy",), partial(files.whole_file_pieces, files.read_array, "numpy"), options
    )


@_accepts_parallelism
@recipes.recorded
def read_datasource(
    datasource: Datasource, *, override_num_blocks: int | None = None, **options: Unpack[ReadOptions]
) -> Dataset:
    """Read a custom `Datasource`. See `read_parquet` for the options of the read tasks.

    Example:
        >>> from zmesh.data.datasource import Datasource, ReadTask
        >>> class Letters(Datasource):
        ...     def get_read_tasks(self, parallelism, per_task_row_limit=None, data_context=None):
        ...         return [ReadTask(lambda letter=letter: [{"letter": [letter]}]) for letter in "ab"]
        >>> zmesh.data.read_datasource(Letters()).take_all()
        [{'letter': 'a'}, {'letter': 'b'}]
    """

    def pieces(sizes: SizeHints) -> Iterator[Piece]:
        for number, task in enumerate(datasource.get_read_tasks(override_num_blocks or 2 * sizes.cpus)):
            metadata = task.metadata
            origin = ", ".join(metadata.input_files or ()) or f"part {number} of {datasource.get_name()}"
            yield Piece(task, (), metadata.num_rows, metadata.size_bytes or 0, origin)

    return _with_read_options(Read(datasource.get_name(), pieces, is_uneven=True), options)


@recipes.recorded
def read_sql(
    sql: str,
    connection_factory: Callable[[], Connection],
    *,
    sql_params: Sequence[object] | Mapping[str, object] | None = None,
    **options: Unpack[ReadOptions],
) -> Dataset:
    """Read the result of an SQL query, in one task.

    Rows are fetched in batches, and may be sequences or mappings. With psycopg, a single query runs in a server-side
    cursor. Some other drivers load the whole result unless told otherwise, such as PyMySQL without
    `cursorclass=SSCursor`. Times of day with an offset are kept as Python objects.

    Args:
        sql: The query.
        connection_factory: Returns a DB-API (PEP 249) connection. It is called in the read task.
        sql_params: Values for the placeholders in the query.
        options: Options of the read task; see `read_parquet`.
    """
    if not callable(connection_factory):
        kind = type(connection_factory).__name__
        raise TypeError(f"connection_factory must be a function that returns a connection; got {kind}")
    piece = Piece(partial(read_query, sql, sql_params, connection_factory), (), None, 0, sql, is_single_task=True)
    return _with_read_options(Read("read_sql", lambda *_: [piece], is_uneven=True), options)
