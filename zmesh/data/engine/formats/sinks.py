"""Blocks to files. A file has another name until it is whole, so that no reader and no second run meets half of one."""

import contextlib
import io
import os
import re
import tempfile
import uuid
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from urllib.parse import quote

import numpy as np
import pyarrow as pa

from zmesh._spreadsheets import ESCAPED, FORMULA, escape_formula
from zmesh._urls import redacted_errors
from zmesh.data.columns import in_order
from zmesh.data.engine import blocks, exchange, kernels
from zmesh.data.engine.chain import Task
from zmesh.data.engine.formats.paths import NO_VALUE, WAITING, Folder, finish_writes, place_of
from zmesh.data.engine.imports import without_pandas
from zmesh.data.engine.imports.later import fs, pc, pq
from zmesh.data.engine.pieces import Block, Piece
from zmesh.data.plan import Exchange
from zmesh.exceptions import SchemaError

LOOKED_AT = 1000  # values of a column, to see whether they repeat
NAMED_MAX = 20  # files in an error
MODES = ("append", "overwrite", "error", "ignore")


@dataclass(frozen=True)
class Sink:
    """Writes each block to a file.

    Attributes:
        write: called with a table and a file that is open; writes one file.
        ending: of the files.
        partition_cols: columns whose values become names of directories.
        rows_max: of a file.
        names: a `FilenameProvider`; None: the files of a run begin with `run`.
        run: in the names of all files of one run.
        hidden: the directory within `path` in which the files wait until all are whole; "": they do not wait.
    """

    path: str = field(repr=False)  # a URL may have credentials
    write: Callable[[Any, Any], None]
    ending: str
    filesystem: Any = None
    partition_cols: tuple[str, ...] = ()
    rows_max: int | None = None
    names: Any = None
    run: str = field(default_factory=lambda: uuid.uuid4().hex)
    hidden: str = ""

    def exists(self) -> bool:
        """Return whether the directory is there."""
        space, path = place_of(self.path, self.filesystem)
        return bool(space.get_file_info(path).type != fs.FileType.NotFound)

    def try_out(self) -> None:
        """Write a byte, if the directory is on this machine.

        Raises:
            OSError: there is no right to, or no room.
        """
        space, path = place_of(self.path, self.filesystem)
        if isinstance(space, fs.LocalFileSystem):
            try:
                with tempfile.TemporaryFile(dir=path, prefix=".", buffering=0) as file:
                    file.write(b"0")
            except OSError as error:
                raise OSError(error.errno, error.strerror, path) from None

    def __call__(self, table: Any, task: Task) -> Any:
        """Write a table or a frame, and return a table that says what was written."""
        if not len(table):
            return pa.table({})
        if self.partition_cols or self.rows_max or self.ending != "parquet":
            table = kernels.as_table(table)
        written = []
        for folder, part in self._by_folder(table):
            parts = list(blocks.in_sizes([part], self.rows_max)) if self.rows_max else [part]
            for number, some in enumerate(parts):
                path = self.write_file(folder, self._name(task, number, len(parts)), some)
                schema = kernels.as_table(some[:0]).schema.serialize().to_pybytes()
                written.append({"path": path, "folder": folder, "schema": schema})
        return blocks.from_rows(written, "write")

    def _name(self, task: Task, number: int, count: int) -> str:
        """Return the name of the `number`-th of `count` files of a block. Names have the order of the rows."""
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

    def write_file(self, folder: str, name: str, table: Any) -> str:
        """Write one file, and return its path."""
        space, path = place_of(self.path, self.filesystem)
        path = f"{path.rstrip('/')}/{self.hidden}".rstrip("/")
        if folder:
            space.create_dir(f"{path}/{folder}", recursive=True)
        whole = "/".join(part for part in (path, folder, name) if part)
        begun = "/".join(part for part in (path, folder, f".{name}.{self.run}{uuid.uuid4().hex[:8]}") if part)
        try:
            with space.open_output_stream(begun, compression=None) as stream:
                self.write(table, stream)
            space.move(begun, whole)
        except BaseException:
            if space.get_file_info(begun).type != fs.FileType.NotFound:
                space.delete_file(begun)
            raise
        return whole

    def give_types(self, written: list[dict[str, Any]]) -> None:
        """Write files of parquet again whose types are narrower than those of others: most readers take one file's.

        Args:
            written: the rows that calls have returned, each with "where" it is from.

        Raises:
            SchemaError: the types of a column do not fit together.
        """
        schemas = {
            text: pa.ipc.read_schema(pa.py_buffer(text)) for text in dict.fromkeys(one["schema"] for one in written)
        }
        if len(schemas) < 2:
            return
        places = {one["schema"]: one["where"] for one in reversed(written)}
        whole = blocks.union([*schemas.values()], [places[text] for text in schemas])
        space, _ = place_of(self.path, self.filesystem)
        for one in written:
            own = schemas[one["schema"]]
            wanted = pa.schema([each.with_type(whole.field(each.name).type) for each in own])
            if not wanted.equals(own) and space.get_file_info(one["path"]).is_file:  # else only another host has it
                with space.open_input_file(one["path"]) as stream:
                    table = pq.ParquetFile(stream).read()
                self.write_file(one["folder"], one["path"].rpartition("/")[2], blocks.conform(table, wanted))

    def _by_folder(self, table: Any) -> list[tuple[str, Any]]:
        """Return (directory, its rows without the columns that the directory says)."""
        if not self.partition_cols:
            return [("", table)]
        if set(table.column_names) <= set(self.partition_cols):
            raise ValueError(f"partition_cols={list(self.partition_cols)} leaves no column for the files")
        found: dict[str, list[Any]] = {}  # null and the text that stands for it have one directory
        for group in kernels.groups(table, self.partition_cols):
            values = [(name, group[name][0].as_py()) for name in self.partition_cols]
            folder = "/".join(f"{_name_in_path(name)}={_in_path(value)}" for name, value in values)
            found.setdefault(folder, []).append(group.drop_columns(list(self.partition_cols)))
        return [(folder, blocks.unite(groups)) for folder, groups in found.items()]


def _name_in_path(name: str) -> str:
    """Percent-encode what would split a directory name, hide it, or be decoded by readers."""
    return re.sub(r"^\.|[/\\=%\x00-\x1f]", lambda found: f"%{ord(found[0]):02X}", name)


def _in_path(value: Any) -> str:
    """Return how a value stands in the name of a directory. NaN is missing, as numpy has no other mark for that."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float) and value.is_integer():  # numpy makes floats of whole numbers in blocks with a null
        return str(int(value)) if abs(value) < 2**63 else str(value)
    return NO_VALUE if value is None or value != value else quote(str(value), safe="")


def parquet(options: dict[str, Any], table: Any, stream: Any) -> None:
    """Write a table or a frame as parquet. `options` are those of pyarrow.parquet.write_table.

    Raises:
        SchemaError: a column has Python objects.
    """
    if not options and not isinstance(table, pa.Table):
        kernels.write_parquet(table, stream)
        return
    table = kernels.as_table(table)
    for one in table.schema:
        if isinstance(one.type, blocks.Objects):
            raise SchemaError(f"parquet cannot hold the column {one.name!r}, which has Python objects: convert it")
    pq.write_table(table, stream, **{"use_dictionary": _repeating(table), **options})


def _with_made(
    write: Any, make: Callable[[], dict[str, Any]], options: dict[str, Any], table: Any, stream: Any
) -> None:
    """Write with the options that `make` returns, too: some, as pyarrow.csv.WriteOptions, cannot be pickled."""
    write({**options, **make()}, table, stream)


def _repeating(table: Any) -> list[str] | bool:
    """Return all columns but those of numbers that rarely repeat: a dictionary of them takes time and room."""
    if not len(table) or any(
        pa.types.is_nested(one) or isinstance(one, pa.BaseExtensionType) for one in table.schema.types
    ):
        return True  # it would need the names of their parts
    places = np.linspace(0, len(table) - 1, min(len(table), LOOKED_AT), dtype="int64")

    def repeats(name: str) -> bool:
        kind = table[name].type
        is_number = pa.types.is_integer(kind) or pa.types.is_floating(kind)
        return (
            not is_number
            or pc.count_distinct(table[name].take(without_pandas.array(places))).as_py() <= len(places) / 2
        )

    return [name for name in table.column_names if repeats(name)]


def csv(options: dict[str, Any], table: Any, stream: Any) -> None:
    """Write CSV with a header. `options` are `escape_formulas` and those of pyarrow.csv.write_csv.

    Raises:
        SchemaError: a column has lists, dicts or arrays.
    """
    from pyarrow.csv import write_csv

    for one in table.schema:
        if pa.types.is_nested(one.type) or isinstance(one.type, pa.BaseExtensionType):
            raise SchemaError(f"CSV cannot hold the column {one.name!r}, {one.type}: drop it, or write parquet or JSON")
    options = dict(options)
    if options.pop("escape_formulas", False):
        table = pa.table([*map(_without_formulas, table.columns)], [*map(escape_formula, table.column_names)])
    if table.num_columns == 1 and table[0].null_count:  # readers pass over empty lines
        table = pa.table([table[0].cast(pa.string()).fill_null("")], table.column_names)
    write_csv(table, stream, **options)


def _without_formulas(column: Any) -> Any:
    if pa.types.is_dictionary(column.type):
        column = column.cast(column.type.value_type)
    kind = column.type
    is_text = kind in blocks.USUAL or kind in (pa.string(), pa.binary()) or pa.types.is_fixed_size_binary(kind)
    return pc.replace_substring_regex(column.cast(pa.large_string()), FORMULA, ESCAPED) if is_text else column


def json_lines(force_ascii: bool, table: Any, stream: Any) -> None:
    """Write an object of JSON in each line. NaN and infinity, which JSON has not, become null.

    Args:
        force_ascii: other letters become `\\u` and their number.
    """
    import json

    encode = json.JSONEncoder(default=_plain, ensure_ascii=force_ascii, allow_nan=False).encode
    for row in blocks.to_rows(table):
        try:
            text = encode(row)
        except ValueError:
            text = encode(_finite(row))
        stream.write(text.encode() + b"\n")


def _finite(value: Any) -> Any:
    """Return a value with None in place of floats that are no number or infinite."""
    if isinstance(value, dict):
        return {key: _finite(one) for key, one in value.items()}
    if isinstance(value, list | np.ndarray):
        return [_finite(one) for one in value]
    return None if isinstance(value, float | np.floating) and not np.isfinite(value) else value


def _plain(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.decode()  # an error if it is no text
    return value.tolist() if isinstance(value, np.ndarray) else str(value)


def arrays(column: str, table: Any, stream: Any) -> None:
    """Write a column as a file of numpy."""
    blocks.check_columns(table, [column])
    buffer = io.BytesIO()
    np.save(buffer, blocks.to_numpy(table[column]))
    stream.write(buffer.getvalue())


def images(column: str, kind: str, table: Any, stream: Any) -> None:
    """Write the image of the only row."""
    from PIL import Image

    blocks.check_columns(table, [column])
    buffer = io.BytesIO()
    Image.fromarray(blocks.to_numpy(table[column])[0]).save(
        buffer, format=Image.registered_extensions().get(f".{kind}", kind)
    )
    stream.write(buffer.getvalue())


def sql(statement: str, connection_factory: Callable[[], Any], table: Any, task: Task) -> Any:
    """Run a statement for each row. All rows of a table are there afterwards, or none."""
    connection = connection_factory()
    try:
        connection.cursor().executemany(statement, [tuple(row.values()) for row in blocks.to_rows(table)])
        connection.commit()
    finally:
        connection.close()
    return table.slice(0, 0)


def _in_one_order(source: Iterable[Block], settings: Any) -> Iterator[Piece]:
    """Yield blocks with the columns of those before them, in that order: a statement knows values by their places."""
    names: dict[str, None] = {}
    for block in source:
        names |= dict.fromkeys(block.schema.names if block.rows else ())
        yield Piece(partial(_ordered, tuple(names)), (block,), block.rows, block.bytes)


def _ordered(names: tuple[str, ...], table: Any) -> Iterator[Any]:
    yield in_order(names, table, Task())


def write_sql(dataset: Any, statement: str, connection_factory: Callable[[], Any], options: dict[str, Any]) -> None:
    """Run a dataset, and a statement for each row. No task runs twice: one that died may have committed its rows."""
    options = {"max_retries": 0, **(options.pop("ray_remote_args", None) or {}), **options}
    # Through the store, so that the tasks before may run again.
    source = dataset._with(Exchange("columns in one order", (dataset._node,), _in_one_order, needs_rows=False))
    written = source._step("write_sql", partial(sql, statement, connection_factory), options, whole=True)
    try:
        for _ in written._noted(dataset):
            pass
    except BaseException as error:
        error.add_note("zmesh.data: each block is a transaction; those that were committed before stay in the database")
        raise


def folder_of(path: str | os.PathLike[str], filesystem: Any) -> str:
    """Return a path as text; one on this machine whole, as workers may be in another directory."""
    text = os.fspath(path)
    if not text:
        raise ValueError('the path to write to is empty: name a directory, "." for the current one')
    if filesystem is not None and not isinstance(filesystem, fs.LocalFileSystem):
        return place_of(text, filesystem)[1]
    return text if "://" in text else os.path.abspath(os.path.expanduser(text))


@redacted_errors()
def write(dataset: Any, path: Any, ending: str, function: Any, options: dict[str, Any], **facts: Any) -> None:
    """Run a dataset, and write its blocks; see Dataset.write_parquet for the options. All files are written, or none.

    Raises:
        FileExistsError: mode is "error", and the directory exists.
        OSError: there is no right to write, or the disk is full.
    """
    mode, may_make = options.pop("mode", "append"), options.pop("try_create_dir", True)
    least, most = options.pop("min_rows_per_file", None), options.pop("max_rows_per_file", None)
    resources = {"concurrency": options.pop("concurrency", None), **(options.pop("ray_remote_args", None) or {})}
    filesystem, names = options.pop("filesystem", None), options.pop("filename_provider", None)
    if mode not in MODES:
        raise ValueError(f"mode must be one of {', '.join(map(repr, MODES))}, not {mode!r}")
    if least is not None and most is not None and least > most:
        raise ValueError(f"min_rows_per_file={least} is above max_rows_per_file={most}")
    if function in (parquet, csv):
        function = partial(_with_made, function, options.pop(f"arrow_{ending}_args_fn", dict), options)
        function(pa.table({}), io.BytesIO())  # a wrong option is said here, not by the first task
    elif options:
        raise TypeError(f"there is no option {next(iter(options))!r}")
    sink = Sink(
        folder_of(path, filesystem), function, ending, filesystem, **{"rows_max": most, "names": names, **facts}
    )
    is_new = not sink.exists()
    if not is_new and mode == "error":
        raise FileExistsError(f"{sink.path} exists: write elsewhere, or say mode='append' or mode='overwrite'")
    if not is_new and mode == "ignore":
        return
    space, root = place_of(sink.path, filesystem)
    folder = Folder(space, root.rstrip("/"))
    if may_make:
        space.create_dir(root, recursive=True)
    finish_writes(space, folder.files())
    before = folder.files() if mode == "overwrite" else []
    waits = mode == "overwrite" or names is not None  # names of a provider may be those of files that are there
    waiting = f"{folder.path}/{WAITING}{sink.run}"
    try:
        sink.try_out()
        if waits:
            space.create_dir(waiting)
            sink = replace(sink, hidden=f"{WAITING}{sink.run}")
        made = _written(dataset, sink, least, resources)
        there = {*folder.files(sink.run)}
        if waits and not there >= made:
            raise FileNotFoundError(f"{min(made - there)} was written, but is not here: all hosts must share {root}")
        folder.remove(one for one in there - made if os.path.basename(one).startswith("."))  # of killed tasks
        if waits:
            now = folder.files() if mode == "overwrite" else []  # another write may have ended meanwhile
            replaced = {*before, *(one for one in now if "/." not in one.removeprefix(folder.path))}
            folder.plan(sink.run, replaced - {folder.path + one.removeprefix(waiting) for one in made})
    except BaseException as error:
        error.add_note(_undone(folder, sink.run, is_new))
        raise
    if waits:
        try:
            folder.carry_out(f"{waiting}.json")
        except BaseException as error:
            error.add_note(
                f"zmesh.data: all files are whole; the next read or write of {root} puts them in their place"
            )
            raise


def _written(dataset: Any, sink: Sink, least: int | None, resources: dict[str, Any]) -> set[str]:
    """Run a dataset into a sink, and return the paths of its files, which should have `least` rows."""
    source = dataset
    if least is not None and sink.rows_max:
        source = dataset.repartition(target_num_rows_per_block=sink.rows_max)
    elif least is not None:
        source = dataset._exchange(f"at least {least:,} rows", partial(exchange.at_least, least))
    written = source._step(f"write {sink.ending}", sink, resources, whole=True, takes_frames=True)
    made = [one | {"where": block.where} for block in written._noted(dataset) for one in block.table().to_pylist()]
    paths = {one["path"] for one in made}
    if len(paths) < len(made):
        raise ValueError("the filename_provider gave one name twice, so rows are lost: put the task's index in it")
    if sink.ending == "parquet":
        sink.give_types(made)
    if not made and sink.ending in ("parquet", "csv", "json"):  # readers refuse a directory without files
        schema = source.schema()
        empty = pa.table({}) if schema is None else schema.base_schema.empty_table()
        return {sink.write_file("", f"{sink.run}_000000_000000-0.{sink.ending}", empty)}
    return paths


def _undone(folder: Folder, run: str, is_new: bool) -> str:
    """Remove the files of a write that has failed, and return a note that says which files there are."""
    with contextlib.suppress(OSError):  # the error of the write is the one to tell
        folder.remove(sorted(folder.files(run)), [f"{folder.path}/{WAITING}{run}"])  # a plan before its files
        if is_new and folder.is_empty(folder.path):
            folder.space.delete_dir(folder.path)
    try:
        there = sorted(one.removeprefix(f"{folder.path}/") for one in folder.files())
    except OSError:
        return f"zmesh.data: files in {folder.path} whose names begin with {run} are whole, and of this write"
    whole = [one for one in there if "/." not in f"/{one}"]
    own, others = [one for one in whole if run in one], [one for one in whole if run not in one]
    note = f"zmesh.data: no file of this write is left in {folder.path}"
    if own:
        note = f"zmesh.data: these files of this write are whole, and stay in {folder.path}: {_listed(own)}"
    return f"{note}; those from before are unchanged: {_listed(others)}" if others else note


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - NAMED_MAX:,} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + more
