"""How datasets begin: `from_*` takes what is in memory, `read_*` reads files. Names and defaults are Ray's."""

import builtins
import codecs
import copy
import functools
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, ParamSpec

import numpy as np
import pyarrow as pa

from zmesh import api
from zmesh.data import columns
from zmesh.data.dataset import Dataset, MaterializedDataset
from zmesh.data.datasource import Datasource
from zmesh.data.engine import blocks, chain
from zmesh.data.engine.formats import csv_survey, files, images, json_files
from zmesh.data.engine.formats import paths as paths_
from zmesh.data.engine.formats.survey import Survey
from zmesh.data.engine.imports import memory, without_pandas
from zmesh.data.engine.pieces import Block, Piece, Sizes
from zmesh.data.plan import Apply, Held, Read, check_options, names_of, resources_for
from zmesh.remote_function import remote

BLOCKS_MAX = 200  # at first, for what is in memory
LEAST_BYTES, MOST_BYTES = 1 << 20, 128 << 20  # of a piece of it
ITEMS_MAX = 100  # of a dataset of torch or Hugging Face: so many are turned into a table at once
OPTIONS = (  # that readers of files take out, but for those that some of them name
    *("concurrency", "file_extensions", "filesystem", "ignore_missing_paths", "include_paths", "on_error"),
    "partition_filter",
    *("override_num_blocks", "partitioning", "shuffle", "columns", "read_options", "parse_options", "convert_options"),
)

Arguments = ParamSpec("Arguments")
Listing = tuple[list[paths_.File], list[paths_.File], int]  # the arguments of a Survey
PANDAS_NAMES = {"sep": "delimiter", "skiprows": "skip_rows", "dtype": "column_types"}


def takes_parallelism(function: Callable[Arguments, Dataset]) -> Callable[Arguments, Dataset]:
    """Let a function take `parallelism=`, which is Ray's older name of `override_num_blocks`; -1 says nothing."""

    @functools.wraps(function)
    def call(*args: Any, **options: Any) -> Dataset:
        wanted = options.pop("parallelism", -1)
        return function(*args, **options if wanted == -1 else {**options, "override_num_blocks": wanted})

    return call


def counts_for(rows: int, size: int, wanted: int | None, sizes: Sizes) -> list[int]:
    """Return the rows of each piece of what is in memory.

    Pieces have 1 to 128 MiB, but there is one for each task that may run, as a function may take long for each row.
    With two, rows that take equally long would take a tenth longer, as the last pieces run alone.

    Args:
        size: bytes of all rows.
        wanted: how many pieces there should be; None: as said above, and they are whole batches.
    """
    if wanted is None:
        wanted = max(min(BLOCKS_MAX, size // LEAST_BYTES), -(-size // MOST_BYTES), sizes.places)
        batch, batches = sizes.batch, -(-rows // sizes.batch)
    else:
        batch, batches = 1, rows
    wanted = max(1, min(wanted, batches))
    ends = [min(rows, batches * part // wanted * batch) for part in builtins.range(wanted + 1)]
    return [end - start for start, end in itertools.pairwise(ends)]


def _shares(lengths: Sequence[int], wanted: int) -> Sequence[int | None]:
    """Return how many of `wanted` pieces each table gets: one, and of the others as its further rows ask for."""
    ends = [0, *itertools.accumulate(max(0, rows - 1) for rows in lengths)]
    others = max(0, wanted - len(lengths))
    marks = [others * end // max(1, ends[-1]) for end in ends]
    return [1 + end - start for start, end in itertools.pairwise(marks)]


class _Carried:
    """Yields rows of the program in a task. They are copied when the task is sent, as many never are after `take`."""

    def __init__(self, table: Any) -> None:
        self._table = table

    def __call__(self) -> Iterator[Any]:
        yield self._table

    def __reduce__(self) -> tuple[Any, ...]:
        return _Carried, (blocks.compact(self._table),)


def _of_tables(tables: Sequence[Any], name: str, wanted: int | None = None, *, are_blocks: bool = False) -> Dataset:
    """Return the dataset of tables in the memory of this process. `are_blocks`: they are cut only if nobody sees it."""

    def pieces(sizes: Sizes) -> Iterator[Piece]:
        shares = [None] * len(tables) if wanted is None else _shares([len(table) for table in tables], wanted)
        for table, share in zip(tables, shares, strict=True):
            start, size = 0, memory.size_of(table)
            if share is None and are_blocks and sizes.sees_blocks:
                share = -(-size // min(MOST_BYTES, 2 * sizes.most_bytes))  # a small store needs less
            for count in counts_for(len(table), size, share, sizes):
                part = table.slice(start, count)
                yield Piece(_Carried(part), (), count, size * count // max(1, len(table)))
                start += count

    def schema() -> Any:
        return blocks.union([one.schema for one in tables])

    names = list(dict.fromkeys(column for table in tables for column in table.schema.names))
    return Dataset(Read(name, pieces, lambda: sum(map(len, tables)), schema=schema, names=names))


@takes_parallelism
def from_items(items: Sequence[Any], *, override_num_blocks: int | None = None) -> Dataset:
    """Return a dataset of dicts, one a row; anything else becomes the column `item`.

    Example:
        >>> zmesh.data.from_items(["a", "b"]).take_all()
        [{'item': 'a'}, {'item': 'b'}]
    """
    if isinstance(items, dict) or hasattr(items, "columns"):
        raise TypeError(f"from_items takes a list of rows, not a {type(items).__name__}: from_pandas takes columns")
    rows = [item if isinstance(item, dict) else {"item": item} for item in items]
    # Rows with the same keys: one that lacks a key goes on lacking it.
    runs = [list(run) for _, run in itertools.groupby(rows, dict.keys)]
    if len(runs) > (override_num_blocks or BLOCKS_MAX):
        runs = [rows]
    return _of_tables([blocks.from_rows(run, "from_items") for run in runs], "from_items", override_num_blocks)


@takes_parallelism
def range(n: int, *, override_num_blocks: int | None = None) -> Dataset:  # noqa: A001  # its name in Ray
    """Return the dataset of the numbers below n, in the column `id`.

    Example:
        >>> zmesh.data.range(1000).sum("id")
        499500
    """
    return _of_numbers("range", "id", n, 8, _numbers, override_num_blocks)


@takes_parallelism
def range_tensor(n: int, *, shape: tuple[int, ...] = (1,), override_num_blocks: int | None = None) -> Dataset:
    """Return n arrays of this shape in the column `data`; each is full of its number."""
    size = 8 * int(np.prod(shape))
    return _of_numbers("range_tensor", "data", n, size, partial(_full, tuple(shape)), override_num_blocks)


def _of_numbers(name: str, column: str, n: int, size: int, make: Callable[..., Any], wanted: int | None) -> Dataset:
    def pieces(sizes: Sizes) -> Iterator[Piece]:
        start = 0
        for count in counts_for(n, n * size, wanted, sizes):
            yield Piece(partial(make, start, start + count), (), count, count * size)
            start += count

    return Dataset(Read(name, pieces, lambda: int(n), names=[column]))


def _numbers(start: int, end: int) -> Iterator[Any]:
    yield pa.table({"id": without_pandas.array(np.arange(start, end))})


def _full(shape: tuple[int, ...], start: int, end: int) -> Iterator[Any]:
    values = np.arange(start, end).reshape(-1, *(1 for _ in shape))
    yield blocks.from_batch({"data": np.broadcast_to(values, (end - start, *shape)).copy()}, "range_tensor")


def from_arrow(tables: Any, *, override_num_blocks: int | None = None) -> Dataset:
    """Return the dataset of a pyarrow.Table, or of several."""
    tables = [blocks.from_batch(one, "from_arrow") for one in _all(tables)]
    return _of_tables(tables, "from_arrow", override_num_blocks, are_blocks=True)


def from_pandas(dfs: Any, *, override_num_blocks: int | None = None) -> Dataset:
    """Return the dataset of a pandas.DataFrame, or of several. Their indexes are left out."""
    tables = [blocks.from_batch(copy.deepcopy(one), "from_pandas") for one in _all(dfs)]
    return _of_tables(tables, "from_pandas", override_num_blocks, are_blocks=True)


def from_numpy(ndarrays: Any, *, override_num_blocks: int | None = None) -> Dataset:
    """Return the dataset of an array, or of several: a row for each entry of the first dimension, in `data`.

    Arrays are copied, as the program may change them before the dataset runs; not so one that is read-only.
    """
    arrays = [one.copy() if one.flags.writeable else one for one in map(np.asarray, _all(ndarrays))]
    tables = [blocks.from_batch({"data": one}, "from_numpy") for one in arrays]
    return _of_tables(tables, "from_numpy", override_num_blocks, are_blocks=True)


def from_arrow_refs(tables: Any) -> MaterializedDataset:
    """Return the dataset of refs of tables, which stay where they are."""
    return _of_refs(_all(tables), None)


def from_pandas_refs(dfs: Any) -> MaterializedDataset:
    """Return the dataset of refs of pandas.DataFrames."""
    return _of_refs(_all(dfs), "from_pandas_refs")


def from_numpy_refs(ndarrays: Any) -> MaterializedDataset:
    """Return the dataset of refs of arrays."""
    return _of_refs(_all(ndarrays), "from_numpy_refs")


def _all(given: Any) -> list[Any]:
    return list(given) if isinstance(given, list | tuple) else [given]


def _of_refs(refs: list[Any], giver: str | None) -> MaterializedDataset:
    convert = remote(num_returns=2, name=giver or "from_arrow_refs")(_converted)
    made = [(ref, *convert.remote(ref, giver)) for ref in refs]
    found = []
    for given, block, facts in made:
        rows, size, schema = api.get(facts)
        found.append(Block(given if giver is None else block, rows, size, schema))
    return MaterializedDataset(Held(tuple(found)))


def _converted(value: Any, giver: str | None) -> Any:
    if giver == "from_numpy_refs":
        value = {"data": value}
    table = blocks.from_batch(value, giver or "from_arrow_refs")
    return None if giver is None else table, (len(table), table.nbytes, table.schema)


@takes_parallelism
def from_huggingface(dataset: Any, *, override_num_blocks: int | None = None, **options: Any) -> Dataset:
    """Return the rows of a `datasets.Dataset`. Those of an `IterableDataset` are read in a task, when asked for.

    Args:
        options: of that task; see read_parquet.

    Raises:
        TypeError: it is a dict of datasets, or none.
    """
    if isinstance(dataset, dict) and dataset:
        splits = ", ".join(map(repr, dataset))
        raise TypeError(f"from_huggingface takes one of the splits {splits}: pass dataset[{next(iter(dataset))!r}]")
    if not hasattr(dataset, "with_format"):
        raise TypeError(f"from_huggingface takes a datasets.Dataset, not a {type(dataset).__name__}")
    tables = dataset.with_format("arrow")
    if hasattr(dataset, "__len__"):
        check_options("from_huggingface", options, OPTIONS)
        return _of_tables([tables[:]], "from_huggingface", override_num_blocks)
    return _reads(Read("from_huggingface", lambda *_: [Piece(partial(tables.iter, ITEMS_MAX))]), options)


def from_torch(dataset: Any) -> Dataset:
    """Return the items of a dataset of torch, in the column `item`. They are made when the rows are asked for."""
    if hasattr(dataset, "__iter__"):
        return Dataset(Read("from_torch", lambda *_: [Piece(partial(_items, dataset), (), None)]))
    return _of_numbers("from_torch", "item", len(dataset), 0, partial(_items, dataset), None)


def _items(dataset: Any, start: int | None = None, end: int = 0) -> Iterator[Any]:
    items = iter(dataset) if start is None else (dataset[place] for place in builtins.range(start, end))
    while some := list(itertools.islice(items, ITEMS_MAX)):
        yield blocks.from_rows([{"item": item} for item in some], "from_torch")


# Files


@takes_parallelism
def read_parquet(
    paths: Any,
    *,
    columns: Sequence[str] | None = None,
    filesystem: Any = None,
    partitioning: Any = "hive",
    include_paths: bool = False,
    shuffle: str | None = None,
    ignore_missing_paths: bool = False,
    override_num_blocks: int | None = None,
    file_extensions: Sequence[str] | None = ("parquet",),
    partition_filter: Callable[[list[str]], list[str]] | None = None,
    on_error: str = "raise",
    filter: Any = None,  # noqa: A002  # its name in Ray
    schema: Any = None,
    **options: Any,
) -> Dataset:
    """Read files of parquet, or those in directories.

    Args:
        columns: which to read; None: all.
        filesystem: of pyarrow or fsspec; by default as the path says, e.g. `s3://`.
        partitioning: "hive": directories such as `year=2026` become a column; None: they do not; or a `Partitioning`
            of zmesh.data.datasource, which can do so with others.
        include_paths: add the column `path`.
        shuffle: "files": read the files in a random order.
        partition_filter: returns those of the paths that shall be read, as a `PathPartitionFilter` does.
        on_error: "skip": leave out files that cannot be read; `Dataset.errors()` lists them. All
            readers of files take it.
        filter: an expression of pyarrow.compute, which is true for the rows to keep.
        schema: a pyarrow.Schema that the rows get, whatever the files have; None: as these say.
        options: `concurrency`, `num_cpus`, `memory`: of the tasks that read.

    Raises:
        FileNotFoundError: a path is not there.
    """
    found = paths_.found(
        paths, _endings(file_extensions), filesystem, partitioning,
        include_paths=include_paths, ignore_missing=ignore_missing_paths, skips=chain.skips(on_error),
        wanted=partition_filter, is_parquet=True,
    )  # fmt: skip
    names = None if columns is None else tuple(names_of(columns))
    needed = names if filter is None else None  # the filter may name columns that are not asked for
    ordered = tuple(paths_.in_random_order(found, shuffle))
    source = files.Parquet(ordered, needed, wanted=override_num_blocks or 0, fits=schema)
    dataset = _reads(_of_parquet(source, may_narrow=not include_paths), options)
    if filter is None:
        return dataset
    return _where(dataset, filter, names and (*names, *(["path"] if include_paths else [])))


def _where(dataset: Dataset, expression: Any, names: tuple[str, ...] | None) -> Dataset:
    kept = dataset._step("filter", partial(columns.where, expression))
    return kept if names is None else kept.select_columns(names)


def _of_parquet(source: files.Parquet, *, may_narrow: bool) -> Read:
    def narrow(columns: Sequence[str]) -> Read:
        # A column that was left out stays so: what needs it says that it is missing.
        is_fewer = source.columns is None or set(columns) <= set(source.columns)
        return _of_parquet(replace(source, columns=tuple(columns) if is_fewer else source.columns), may_narrow=True)

    def prune(keep: Any) -> Read:
        return _of_parquet(replace(source, keep=keep), may_narrow=True)

    paths = [one.path for one in source.files]
    count = None if any(one.skips for one in source.files) else source.count  # only a run finds what is left out
    read = Read("read_parquet", source.pieces, count, lambda: paths, source.schema, names=source.names)
    return replace(read, narrow=narrow, prune=prune) if may_narrow else read


def _endings(extensions: Sequence[str] | None) -> list[str]:
    return [f".{one.lstrip('.').lower()}" for one in extensions or ()]


def _reads(node: Read, options: Mapping[str, Any]) -> Dataset:
    """Return the dataset of a source whose tasks have options."""
    given = {name: value for name, value in options.items() if value is not None}
    given |= given.pop("ray_remote_args", {})
    check_options(node.name, given, OPTIONS)
    step = chain.Step("read", columns.same, takes_frames=True)
    return Dataset(Apply(node, step, resources_for(len, given), reads=()) if given else node)


def _listed(paths: Any, endings: Sequence[str], options: dict[str, Any], **defaults: Any) -> Listing:
    """Take the options that choose files out of `options`. `defaults` apply unless `file_extensions` is given."""
    extensions = options.pop("file_extensions", None)
    found = paths_.found(
        paths,
        endings if extensions is None else _endings(extensions),
        options.pop("filesystem", None),
        options.pop("partitioning", "hive"),
        include_paths=options.pop("include_paths", False),
        ignore_missing=options.pop("ignore_missing_paths", False),
        skips=chain.skips(options.pop("on_error", "raise")),
        wanted=options.pop("partition_filter", None),
        **(defaults if extensions is None else {}),
    )
    ordered = paths_.in_random_order(found, options.pop("shuffle", None))
    return found, ordered, options.pop("override_num_blocks", None) or 0


def _read_files(
    name: str, paths: Any, endings: Sequence[str], make: Callable[..., Any], options: Any, **defaults: Any
) -> Dataset:
    """Read files that need no survey. `make` is files.pieces or files.line_pieces with its first arguments."""
    found, ordered, wanted = _listed(paths, endings, options, **defaults)
    return _reads(Read(name, partial(make, ordered, wanted), None, lambda: [one.path for one in found]), options)


def _surveyed(name: str, survey: Survey, columns: Sequence[str] = ()) -> Read:
    """Return the source that reads at least these columns of surveyed files; by default all."""
    return Read(
        name,
        partial(survey.pieces, columns=columns),
        files=lambda: [one.path for one in survey.found],
        narrow=partial(_surveyed, name, survey),
        survey=survey,
        guess=partial(survey.guess, columns=columns),
        warnings=survey.warnings,
    )


def _taken(options: dict[str, Any], *names: str) -> dict[str, Any]:
    """Take these out of options, and return them."""
    return {name: options.pop(name) for name in names if name in options}


@takes_parallelism
def read_csv(
    paths: Any,
    *,
    delimiter: str | None = None,
    encoding: str | None = None,
    decimal: str | None = None,
    skip_rows: int | None = None,
    skip_empty_rows: bool | None = None,
    column_types: Any = None,
    **options: Any,
) -> Dataset:
    """Read CSV files that have a header, or those in directories.

    What is not given is detected for each file, and `explain()` shows it. All files get one schema, in which a column
    is converted from text only if that loses none of its values.

    Args:
        paths: Files or directories.
        delimiter: The character between values. By default a comma, semicolon, tab or `|`.
        encoding: By default UTF-8, UTF-16 or UTF-32, else Windows-1252 with a warning.
        decimal: The decimal mark, "." or ",". If it is given, thousands separators are accepted too.
        skip_rows: The number of lines above the header.
        skip_empty_rows: Whether to drop rows that have only delimiters.
        column_types: {column: a pyarrow type, its name, or str, int, float or bool}, or a `pyarrow.Schema`.
        options: `read_options`, `parse_options` and `convert_options` of `pyarrow.csv`, and see `read_parquet`.

    Raises:
        FileNotFoundError: A path does not exist.
        ValueError: An option is invalid.
    """
    for name in PANDAS_NAMES.keys() & options.keys():
        raise TypeError(f"read_csv has no option {name!r}: did you mean {PANDAS_NAMES[name]!r}?")
    own = csv_survey.options_of(
        delimiter=delimiter,
        encoding=encoding,
        decimal=decimal,
        skip_rows=skip_rows,
        skip_empty_rows=skip_empty_rows,
        column_types=column_types,
        **_taken(options, "read_options", "parse_options", "convert_options"),
    )
    sift = partial(csv_survey.without_notes, own)
    listing = _listed(paths, ("", ".csv", ".tsv", ".txt"), options, sift=sift, is_text=True)
    return _reads(_surveyed("read_csv", csv_survey.CsvSurvey(own, *listing)), options)


@takes_parallelism
def read_json(paths: Any, *, lines: bool = False, encoding: str | None = None, **options: Any) -> Dataset:
    """Read files with a JSON object in each line, or with an array of objects.

    Before the first run all files are read once to find one schema, unless `parse_options` has an `explicit_schema`.

    Args:
        paths: Files or directories.
        lines: Keep strings that look like times as strings. Either form of file is recognized without it.
        encoding: See `read_csv`.
        options: `parse_options` of `pyarrow.json`, and see `read_parquet`.
    """
    parsing = _taken(options, "read_options", "parse_options").get("parse_options")
    own = json_files.Options(lines, _checked_encoding(encoding), parsing)
    endings = (".json", ".jsonl", ".ndjson")
    if getattr(parsing, "explicit_schema", None) is not None:
        read, cut = partial(json_files.read_with_schema, own), partial(json_files.cut, own)
        make = partial(files.line_pieces, read, "json", cut)
        return _read_files("read_json", paths, endings, make, options, is_text=True)
    survey = json_files.JsonSurvey(own, *_listed(paths, endings, options, is_text=True))
    return _reads(_surveyed("read_json", survey), options)


def _detects_encoding(function: Callable[Arguments, Dataset]) -> Callable[Arguments, Dataset]:
    """Pass `encoding=None` if the caller gave none, so that an explicit "utf-8" differs from the released default."""

    @functools.wraps(function)
    def call(*args: Any, **options: Any) -> Dataset:
        options.setdefault("encoding", None)
        return function(*args, **options)

    return call


@takes_parallelism
@_detects_encoding
def read_text(paths: Any, *, encoding: str | None = "utf-8", drop_empty_lines: bool = True, **options: Any) -> Dataset:
    """Read the lines of files, in the column `text`. Unless `encoding` is passed, it is detected; see `read_csv`."""
    read, cut = partial(files.text_, _checked_encoding(encoding), drop_empty_lines), partial(files.cut_text, encoding)
    return _read_files("read_text", paths, (), partial(files.line_pieces, read, "text", cut), options)


def _checked_encoding(encoding: str | None) -> str | None:
    return encoding and codecs.lookup(encoding).name


@takes_parallelism
def read_binary_files(paths: Any, **options: Any) -> Dataset:
    """Read whole files, in the column `bytes`."""
    return _read_files("read_binary_files", paths, (), partial(files.pieces, files.binary, "binary"), options)


@takes_parallelism
def read_images(
    paths: Any,
    *,
    size: tuple[int, int] | None = None,
    mode: str | None = None,
    exif_transpose: bool | None = None,
    **options: Any,
) -> Dataset:
    """Read images, in the column `image`: arrays of bytes, (height, width, channels).

    Args:
        size: (height, width) to which each is scaled; None: as it is.
        mode: as "RGB" or "L", to which each is converted; None: as it is. 16-bit gray is scaled to 8 bits.
        exif_transpose: Whether to turn photos upright as their EXIF orientation says. By default they are read as
            stored, with a warning.
    """
    endings = (".png", ".jpg", ".jpeg", ".tif", ".tiff", ".bmp", ".gif", ".webp")
    return _read_files(
        "read_images",
        paths,
        endings,
        partial(files.pieces, partial(images.read, size, mode, exif_transpose), "image"),
        options,
    )


@takes_parallelism
def read_numpy(paths: Any, **options: Any) -> Dataset:
    """Read files of numpy, in the column `data`."""
    return _read_files("read_numpy", paths, (".npy",), partial(files.pieces, files.array, "numpy"), options)


@takes_parallelism
def read_datasource(datasource: Datasource, *, override_num_blocks: int | None = None, **options: Any) -> Dataset:
    """Read a source of your own. `options`: see read_parquet.

    Example:
        >>> from zmesh.data.datasource import Datasource, ReadTask
        >>> class Letters(Datasource):
        ...     def get_read_tasks(self, parallelism, per_task_row_limit=None, data_context=None):
        ...         return [ReadTask(lambda letter=letter: [{"letter": [letter]}]) for letter in "ab"]
        >>> zmesh.data.read_datasource(Letters()).take_all()
        [{'letter': 'a'}, {'letter': 'b'}]
    """

    def pieces(sizes: Sizes) -> Iterator[Piece]:
        for number, task in enumerate(datasource.get_read_tasks(override_num_blocks or 2 * sizes.cpus)):
            known = task.metadata
            where = ", ".join(known.input_files or ()) or f"part {number} of {datasource.get_name()}"
            yield Piece(task, (), known.num_rows, known.size_bytes or 0, where)

    return _reads(Read(datasource.get_name(), pieces), options)


def read_sql(sql: str, connection_factory: Callable[[], Any], *, sql_params: Any = None, **options: Any) -> Dataset:
    """Read the rows of a query, which gets `sql_params` for its placeholders.

    `connection_factory` returns a connection as PEP 249 has it, in the task that reads.
    """
    piece = Piece(partial(_queried, sql, sql_params, connection_factory), (), None, 0, sql, is_once=True)
    return _reads(Read("read_sql", lambda *_: [piece]), options)


def _queried(sql: str, params: Any, connection_factory: Callable[[], Any]) -> Iterator[Any]:
    connection = connection_factory()
    try:
        cursor = connection.cursor()
        cursor.execute(sql, *([] if params is None else [params]))
        names = blocks.unlike(one[0] for one in cursor.description)
        while rows := cursor.fetchmany(10_000):
            yield blocks.from_rows([dict(zip(names, row, strict=True)) for row in rows], "read_sql")
    finally:
        connection.close()
