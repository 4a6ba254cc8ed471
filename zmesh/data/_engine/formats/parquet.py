"""Reads Parquet files. Their footers give the schema, the row counts, and the row groups that become pieces."""

import itertools
import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial, reduce
from typing import Any, NamedTuple

import pyarrow as pa

from zmesh._base.urls import redacted_errors
from zmesh.data._engine.base.lazy_modules import pl
from zmesh.data._engine.base.task_context import record_fallback, record_skipped
from zmesh.data._engine.computation import kernels, polars_expressions
from zmesh.data._engine.computation.queries import Query, failures
from zmesh.data._engine.conversion import arrow_numpy, categories, polars_types
from zmesh.data._engine.formats import bundles
from zmesh.data._engine.formats.files import (
    PIECE_BYTES_MIN,
    PIECES_MAX,
    describe_files,
    directory_bounds,
    is_corruption,
    piece_bytes,
    read_files,
    try_read,
    with_extra,
)
from zmesh.data._engine.formats.parquet_footers import Columns, Footer, read_footer
from zmesh.data._engine.formats.parquet_reader import ParquetReader
from zmesh.data._engine.formats.paths import File, for_other_hosts
from zmesh.data._engine.tables import blocks
from zmesh.data._engine.tables.blocks import is_numeric
from zmesh.data._engine.tables.pieces import Piece, SizeHints
from zmesh.data._engine.tables.schemas import concat_tables, conform, unify_schemas
from zmesh.data.expressions import referenced_columns, where

FOOTER_THREADS = 32  # for object storage, where each footer costs a round trip
FOOTER_BATCH = 512  # footers that are in memory at once
GROUP_COST_BYTES = 32 << 10  # decoding this much takes about as long as opening a row group
BUNDLED_FILES_MIN = 4  # below this, Arrow is faster than one polars query
POLARS_ROWS_MIN = 10_000  # below this, Arrow is faster, because the file is already open
INT96_SAMPLE_ROWS, INT96_SAMPLE_FILES = 1_000_000, 16  # read by the driver to choose the unit of INT96 timestamps
POLARS_TYPES = {  # types that polars reads as Arrow does
    pa.int8(),
    pa.int16(),
    pa.int32(),
    pa.int64(),
    pa.uint8(),
    pa.uint16(),
    pa.uint32(),
    pa.uint64(),
    pa.float32(),
    pa.float64(),
    pa.bool_(),
    pa.string(),
    pa.binary(),
    pa.date32(),
    pa.string_view(),
    pa.large_string(),
    pa.large_binary(),  # as in files that polars wrote
}
NO_GROUP = -1  # the row group number of a piece that reads only the schema


class _RowGroup(NamedTuple):
    """A row group to read. `size` is its bytes in memory, and `first_row` its offset in the file."""

    file: File
    number: int
    rows: int
    size: int
    first_row: int


@dataclass(frozen=True)
class ParquetSource:
    """The Parquet files of one `read_parquet` call, and what to read from them.

    Attributes:
        columns: The columns to read. None means all, including partition columns.
        keep: A predicate. Rows for which it is not true may be left out, such as whole groups by their statistics.
        wanted: The number of pieces, or 0 to choose it by size.
        target_schema: The schema to convert all rows to. With None, it is found from the footers.
        int96_unit: The unit of INT96 timestamps. With None, it is chosen from the first rows.
        is_schema_given, is_unit_given: The user chose `target_schema` or `int96_unit`, so values may be rounded.
        by_group: Yield a separate table for each row group.
        decodes: Read unordered categories of strings as strings.
        names: The column names, filled in once the footers of all files have been read.
    """

    files: tuple[File, ...]
    columns: tuple[str, ...] | None = None
    keep: Any = None
    wanted: int = 0
    target_schema: Any = None
    int96_unit: str | None = None
    is_schema_given: bool = False
    is_unit_given: bool = False
    by_group: bool = False
    names: list[str] = field(default_factory=list)
    decodes: bool = False

    def narrowed(self, columns: Sequence[str]) -> "ParquetSource":
        """Return the source that reads only these columns."""
        return replace(self, columns=tuple(columns), names=list(columns) if {*columns} <= {*self.names} else [])

    def count(self) -> int:
        """Return the number of rows, from the footers."""
        return sum(rows for file, footer in _footers(self.files) for _, rows, _ in self._kept_groups(file, footer))

    def schema(self) -> Any:
        """Return the schema of all rows, from the footers."""
        return self._schema(self._distinct_schemas(_footers(self.files), self._choose_unit()))

    def _choose_unit(self) -> str:
        """Return the unit of INT96 timestamps: nanoseconds, unless the first rows are out of their range."""
        if self.int96_unit is not None:
            return self.int96_unit
        rows = 0
        for file, footer in _footers(self.files[:INT96_SAMPLE_FILES]):
            if footer is None or not footer.columns.int96:
                continue
            for number, length in enumerate(footer.lengths):
                if try_read(partial(_exceeds_nanoseconds, file, number)):
                    return "us"
                rows += length
                if rows >= INT96_SAMPLE_ROWS:
                    return "ns"
        return "ns"

    def is_numeric(self) -> bool:
        """Return whether the selected columns are all numeric, judging by the footer of the first file."""
        footer = try_read(partial(_footer, self.files[0])) if self.files else None
        schema = () if footer is None else footer.columns.schema
        return is_numeric(
            pa.schema([column for column in schema if self.columns is None or column.name in self.columns])
        )

    def _distinct_schemas(self, footers: Iterable[tuple[File, Any]], unit: str) -> list[tuple[File, pa.Schema]]:
        """Return each file whose schema differs from that of the previous file, with that schema."""
        schemas = ((file, pa.schema([]) if footer is None else footer.schema(unit)) for file, footer in footers)
        runs = itertools.groupby(
            schemas, lambda pair: (pair[1], [(name, type(value)) for name, value in pair[0].extra.items()])
        )
        return [
            (file, _with_path_fields(blocks.canonical_schema(schema), file))
            for file, schema in (next(run) for _, run in runs)
        ]

    def _schema(self, distinct: Sequence[tuple[File, pa.Schema]]) -> Any:
        """Return the schema of the wanted columns.

        Raises:
            KeyError: A wanted column is in none of the files.
            SchemaError: A column has incompatible types in different files.
        """
        if not self.files:
            return pa.schema([])
        if self.target_schema is not None:
            merged = _with_path_fields(self.target_schema, self.files[0])
        else:
            schemas = [schema for _, schema in distinct]
            merged = unify_schemas(schemas, [file.path for file, _ in distinct])
        if self.columns is not None:
            merged = pa.schema([merged.field(name) for name in self._names(merged.names)])
        self.names[:] = merged.names
        return pa.schema(map(self._decoded, merged)) if self.decodes else merged

    def _decoded(self, field: pa.Field) -> pa.Field:
        kind = field.type
        is_decoded = self.decodes and pa.types.is_dictionary(kind) and not kind.ordered
        return (
            field.with_type(pa.string())
            if is_decoded and blocks.canonical_type(kind.value_type) == pa.string()
            else field
        )

    def _names(self, available: Sequence[str]) -> list[str]:
        """Return the wanted columns, after checking that they are available."""
        assert self.columns is not None
        blocks.check_names(available, self.columns, describe_files(self.files))
        return [*self.columns, *(["path"] if "path" in self.files[0].extra and "path" not in self.columns else [])]

    def pieces(self, sizes: SizeHints) -> list[Piece]:
        """Divide the row groups into pieces by their size in memory."""
        files = for_other_hosts(self.files)
        groups: list[_RowGroup] = []
        small: dict[str, tuple[pa.Schema, int]] = {}
        bundled_schema = lru_cache(maxsize=1)(self._bundled_schema)

        def footers() -> Iterator[tuple[File, Any]]:
            for file, footer in _footers(files):
                file_groups = [_RowGroup(file, *group) for group in self._groups(file, footer)]
                groups.extend(file_groups)
                is_small = footer and file.size <= bundles.FILE_BYTES_MAX and file.is_local
                if is_small and len(file_groups) == len(footer.lengths) and (stored := bundled_schema(footer.columns)):
                    small[file.path] = stored, sum(footer.lengths)
                yield file, footer

        unit = self._choose_unit()
        schema = self._schema(self._distinct_schemas(footers(), unit))
        groups = groups or [_RowGroup(file, NO_GROUP, 0, 0, 0) for file in files[:1]]  # the result still has columns
        total = sum(group.size for group in groups)
        by_group = bool(sizes.batches_bytes) and not self.wanted and total >= PIECE_BYTES_MIN * len(groups)
        piece_size = piece_bytes(
            total, self.wanted, replace(sizes, target_bytes=sizes.batches_bytes) if by_group else sizes
        )
        packed = (
            _pack_for_cpus(groups, total, sizes)
            if sizes.min_bytes and not self.wanted
            else _pack_by_size(groups, piece_size)
        )
        source = replace(self, files=(), target_schema=schema, int96_unit=unit, by_group=by_group)
        return [source._piece(piece_groups, {} if by_group else small) for piece_groups in packed]

    def _bundled_schema(self, columns: Columns) -> pa.Schema | None:
        """Return the wanted columns of a file, if polars reads them as `ParquetReader` does."""
        fields = [
            self._decoded(column) for column in columns.schema if self.columns is None or column.name in self.columns
        ]
        unsupported = [column for column in fields if column.name in columns.int96 or not _is_for_polars(column)]
        unsupported += filter(_has_partial_hour_offset, columns.schema)
        for column in unsupported[:1]:
            record_fallback(
                "read_parquet",
                f"the column {column.name!r} is {'INT96' if column.name in columns.int96 else column.type}",
            )
        if columns.index:
            record_fallback("read_parquet", "pandas has stored an index in the metadata")
        return (
            None
            if unsupported or columns.index
            else pa.schema([(column.name, blocks.canonical_type(column.type)) for column in fields])
        )

    def _kept_groups(self, file: File, footer: Any) -> Iterator[tuple[int, int, int]]:
        """Yield (number, rows, number of the first row) of the row groups that may have wanted rows."""
        if footer is None:
            return
        bounds, compared, first = {}, {}, 0
        if self.keep is not None:
            schema, flat = footer.schema(), footer.columns.flat
            bounds, reads = directory_bounds(file, schema.names), referenced_columns(self.keep)
            if bounds and self.target_schema is not None:
                fields = _with_path_fields(pa.schema([]), file)
                bounds = {
                    name: bound for name, bound in bounds.items() if _has_bounds(fields.field(name), self.target_schema)
                }
            names = [
                column.name
                for column in schema
                if column.name in reads and _has_bounds(self._decoded(column), self.target_schema)
            ]
            compared = {name: footer.bounds(flat[name]) for name in names if name in flat}
        for number, rows in enumerate(footer.lengths):
            if self.keep is None or self.keep.may_hold(
                bounds | {name: group_bounds[number] for name, group_bounds in compared.items()}
            ):
                yield number, rows, first
            first += rows

    def _groups(self, file: File, footer: Any) -> Iterator[tuple[int, int, int, int]]:
        """Yield (number, rows, bytes in memory, number of the first row) of each row group to read."""
        if footer is None:  # a task records the error
            yield NO_GROUP, 0, 0, 0
            return
        sizes = self._sizes(footer)
        for number, rows, first in self._kept_groups(file, footer):
            yield number, rows, sum(column_sizes[number] for column_sizes in sizes), first

    def _sizes(self, footer: Footer) -> list[list[int]]:
        """Return the bytes in memory of each wanted column in each row group."""
        return [
            footer.sizes(leaf)
            for leaf, path in enumerate(footer.columns.paths)
            if self.columns is None or path in self.columns or path.partition(".")[0] in self.columns
        ]

    def _piece(self, groups: list[_RowGroup], small: Mapping[str, tuple[pa.Schema, int]]) -> Piece:
        files, partial_paths = [], set()
        for _, run in itertools.groupby(groups, lambda group: id(group.file)):  # a path may be listed more than once
            (file, *_), numbers, lengths, _, firsts = zip(*run, strict=True)
            files.append((file, firsts[0], numbers))
            if file.path not in small or small[file.path][1] != sum(lengths):
                partial_paths.add(file.path)
        rows, size = sum(group.rows for group in groups), sum(group.size for group in groups)
        origin = describe_files([file for file, _, _ in files])
        whole = {file.path: small[file.path] for file, _, _ in files if file.path not in partial_paths}
        return Piece(
            partial(self._read_bundles, files, whole),
            (),
            rows if self.keep is None else None,
            size,
            origin,
            has_batches=self.by_group,
        )

    def _read_bundles(
        self, files: Sequence[tuple[File, int, Sequence[int]]], whole: Mapping[str, tuple[pa.Schema, int]]
    ) -> Iterator[Any]:
        """Yield the rows of `read`. One query reads several small files, given {path: (schema, rows)} of each."""
        for schema, run in itertools.groupby(files, lambda entry: whole.get(entry[0].path, (None,))[0]):
            for bundle in itertools.batched(run, bundles.FILES_MAX, strict=False):
                lengths = [(file, whole[file.path][1]) for file, _, _ in bundle] if schema else []
                may_bundle = len(lengths) >= BUNDLED_FILES_MIN and all(file.is_local for file, _ in lengths)
                table = _read_together(lengths, schema) if may_bundle else None
                if table is None:
                    yield from self.read(bundle)
                    continue
                for part in bundles.with_path_columns(table, lengths):
                    yield conform(part, self.target_schema, may_round=self.is_schema_given)

    def read(self, files: Sequence[tuple[File, int, Sequence[int]]]) -> Iterator[Any]:
        """Yield the tables of row groups, given as (file, number of the first row, row group numbers)."""
        for file, first, numbers in files:
            tables = partial(self._tables, file, first, numbers)
            query = None if self.by_group or file.skips else self._query(file, numbers, tables)
            yield from tables() if query is None else (query,)

    def _tables(self, file: File, first: int, numbers: Sequence[int]) -> Iterator[Any]:
        for table in read_files(partial(self._read, numbers), (file,), first):
            is_frame = not isinstance(table, pa.Table)
            yield table if is_frame else conform(table, self.target_schema, may_round=self.is_schema_given)

    def _query(self, file: File, numbers: Sequence[int], tables: Callable[[], Iterable[Any]]) -> Query | None:
        """Return the query that scans row groups, or None unless polars reads them with the target schema."""
        footer = _footer(file) if file.is_local else None
        if footer is None or (scan := self._scan(file, footer, numbers)) is None:
            return None
        target = self.target_schema
        if (scan := _with_path_columns(scan, file, footer.columns.schema.names, target)) is None:
            return None
        rows = sum(footer.lengths[number] for number in numbers)
        size = sum(column_sizes[number] for column_sizes in self._sizes(footer) for number in numbers)
        query = Query(scan, tables, rows, size, is_scan=True)
        if [(column.name, column.type) for column in query.schema] != [(column.name, column.type) for column in target]:
            return None
        pairs = [] if self.keep is None else polars_expressions.translate_conjuncts(self.keep, target)
        if not pairs:
            return query
        parts, conditions = zip(*pairs, strict=True)

        def filtered() -> Iterator[Any]:  # the same rows as the scan, because a task resumes by their count
            return (where(reduce(operator.and_, parts), table, None) for table in tables())

        return replace(query, lazy=scan.filter(*conditions), fallback=filtered, conditions=conditions, is_scan=False)

    def _scan(self, file: File, footer: Footer, groups: Sequence[int]) -> Any:
        """Return a lazy frame of row groups, which polars reads in half the time. None if it might give other types."""
        lengths, first = footer.lengths, groups[0]
        is_range = first != NO_GROUP and list(groups) == list(range(len(lengths))[first : groups[-1] + 1])
        if first == NO_GROUP or sum(lengths) < POLARS_ROWS_MIN:
            return None
        if not (file.is_local and is_range):
            record_fallback(
                "read_parquet", "row groups are skipped in between" if file.is_local else "files are remote"
            )
            return None
        if not (stored := self._bundled_schema(footer.columns)):
            return None
        names = [name for name in self.columns or stored.names if name in stored.names]
        types = dict(zip(stored.names, stored.types, strict=True))
        fields = footer.columns.schema
        decoded = [column.name for column in fields if column.name in types and pa.types.is_dictionary(column.type)]
        if decoded and not all(_is_for_polars(self._decoded(column)) for column in fields):
            decoded = []  # polars would need a type for the other columns too
        try:
            scan = _scan_file(file.path, decoded).slice(sum(lengths[:first]), sum(lengths[first : groups[-1] + 1]))
            scan = _with_strings(scan.select(names))
            if kernels.as_table(kernels.empty_frame(scan)).schema.types == [*map(types.get, names)]:
                return scan
        except failures():
            pass
        record_fallback("read_parquet", "polars would give other types")  # as for dates that were written from date64
        return None

    def _read(self, numbers: Sequence[int], file: File) -> Iterator[Any]:
        with file.open() as stream:
            reader = ParquetReader(stream, file.path, self.int96_unit or "ns", may_truncate=self.is_unit_given)
            schema, lengths = reader.schema, reader.footer.lengths
            columns = None if self.columns is None else [name for name in self.columns if name in reader.names]
            wanted = [number for number in numbers if number != NO_GROUP]
            scan = self._scan(file, reader.footer, numbers)
            table = None if scan is None else kernels.collect_scan(scan, sum(lengths[number] for number in wanted))
            if table is None:
                try:
                    table = reader.read(wanted, columns)
                except (pa.ArrowException, OSError) as error:
                    if not is_corruption(error):
                        raise
                    table = _read_groups_separately(file, reader, wanted, columns)
            elif file.extra or [(name, blocks.canonical_type(schema.field(name).type)) for name in table.columns] != [
                (column.name, column.type) for column in self.target_schema
            ]:
                table = kernels.as_table(table)
        offsets = [0, *itertools.accumulate(lengths[number] for number in wanted)]
        is_complete = offsets[-1] == len(table)  # false if a corrupt row group was skipped
        yield from kernels.slices(table, offsets) if self.by_group and is_complete else (table,)


def _pack_by_size(groups: Sequence[_RowGroup], piece_size: float) -> list[list[_RowGroup]]:
    """Divide row groups, in order, into lists of about `piece_size` bytes."""
    packed: list[list[_RowGroup]] = []
    size = 0.0
    for group in groups:
        if not packed or size + group.size / 2 > piece_size:
            packed.append([])
            size = 0.0
        packed[-1].append(group)
        size += group.size
    return packed


def _pack_for_cpus(groups: Sequence[_RowGroup], total: int, sizes: SizeHints) -> list[list[_RowGroup]]:
    """Divide row groups into few lists, equally many per CPU. This suits built-in steps, whose cost is predictable."""
    total += GROUP_COST_BYTES * len(groups)
    largest = min(max(sizes.target_bytes, total // PIECES_MAX), sizes.max_bytes)
    count = min(-(-total // sizes.min_bytes), sizes.cpus * -(-total // (sizes.cpus * largest)))
    packed: dict[int, list[_RowGroup]] = {}
    offset = 0
    for group in groups:
        cost = group.size + GROUP_COST_BYTES
        packed.setdefault((offset + cost // 2) * count // total, []).append(group)
        offset += cost
    return list(packed.values())


def _exceeds_nanoseconds(file: File, group: int) -> bool:
    with file.open() as stream:
        return ParquetReader(stream, file.path).exceeds_nanoseconds(group)


def _read_groups_separately(
    file: File, reader: ParquetReader, groups: Sequence[int], columns: Sequence[str] | None
) -> Any:
    """Read row groups one at a time, so that a corrupt one can be named, or skipped alone."""
    tables = [reader.read([], columns)]
    for number in groups:
        try:
            tables.append(reader.read([number], columns))
        except (pa.ArrowException, OSError) as error:
            if not is_corruption(error):
                raise
            located = type(error)(f"row group {number} (counted from 0): {error}")
            if not file.skips:
                raise located from None
            record_skipped(file.path, None, located)
    return concat_tables(tables)


def _scan_file(path: str, decoded: Sequence[str]) -> Any:
    """Return a scan that reads these columns of categories straight as strings, if possible. A cast takes longer."""
    scan = partial(pl.scan_parquet, path, glob=False, hive_partitioning=False)
    if decoded:
        with suppress(AttributeError, TypeError, *failures()):  # the option is unstable, so other versions may lack it
            schema = dict(scan().collect_schema())
            schema |= {name: pl.String for name in decoded if schema.get(name) == pl.Categorical}
            return scan(schema=schema, cast_options=pl.ScanCastOptions(categorical_to_string="allow"))
    return scan()


def _with_strings(scan: Any) -> Any:
    """Cast the categorical columns of a scan to strings."""
    names = [name for name, kind in scan.collect_schema().items() if kind in (pl.Categorical, pl.Enum)]
    return scan.with_columns(pl.col(names).cast(pl.String)) if names else scan


def _read_together(lengths: Sequence[tuple[File, int]], schema: pa.Schema) -> Any:
    """Read whole files in one polars query. Return None if the schema or row count differs from the footers."""
    try:
        query = pl.scan_parquet([file.path for file, _ in lengths], glob=False, hive_partitioning=False)
        table = kernels.as_table(_with_strings(query.select(schema.names)).collect().rechunk())
    except failures():
        return None
    return table if table.schema == schema and len(table) == sum(rows for _, rows in lengths) else None


def _is_for_polars(field: pa.Field) -> bool:
    is_time = pa.types.is_timestamp(field.type) and polars_types.is_native(field.type)
    is_known = not isinstance(field.type, pa.BaseExtensionType) and field.type in POLARS_TYPES
    return polars_types.is_plain_name(field.name) and (is_known or is_time or pa.types.is_decimal128(field.type))


def _has_partial_hour_offset(field: pa.Field) -> bool:
    """Return whether a column has a zone such as +05:30, on which polars panics even if the column is not read."""
    zone = getattr(field.type, "tz", None) or ""
    return zone.startswith(("+", "-")) and not zone.endswith("00")


def _has_bounds(field: pa.Field, target: pa.Schema | None) -> bool:
    """Return whether the statistics of a column are ordered like the values that an expression will see."""
    if pa.types.is_duration(field.type) or field.type == pa.time64("ns"):
        return False  # in Python, their statistics lack the unit or the nanoseconds
    is_converted = target is not None and field.name in target.names and target.field(field.name).type != field.type
    return not (is_converted or categories.is_ordered(field.type) or isinstance(field.type, pa.BaseExtensionType))


def _with_path_fields(schema: pa.Schema, file: File) -> Any:
    """Return a schema with the columns that `with_extra` adds."""
    extra = [
        pa.field(name, arrow_numpy.scalar(value).type) for name, value in file.extra.items() if name not in schema.names
    ]
    return pa.schema([*schema, *extra])


def _footers(files: Sequence[File]) -> Iterator[tuple[File, Any]]:
    """Yield each file with its `_footer`."""
    if all(file.is_local for file in files):
        yield from zip(files, map(_footer, files), strict=True)
        return
    with ThreadPoolExecutor(FOOTER_THREADS) as threads:
        yield from zip(files, threads.map(_footer, files, buffersize=FOOTER_BATCH), strict=True)


@redacted_errors()
def _footer(file: File) -> Footer | None:
    """Return the footer of a file, or None if the file is corrupt and is to be skipped."""
    try:
        with file.open() as stream:
            return read_footer(stream)
    except (pa.ArrowException, OSError) as error:
        if file.skips and is_corruption(error):
            return None
        raise type(error)(f"{file.path}: {error}") from None


def _with_path_columns(scan: Any, file: File, stored_names: Sequence[str], target: pa.Schema) -> Any:
    """Add the columns of `target` that come from a file's path to its scan, or return None if polars cannot."""
    if "path" in file.extra and "path" in stored_names:  # `with_extra` refuses that
        return None
    names = [name for name in target.names if name not in stored_names]
    if not names:
        return scan
    row = with_extra(blocks.table_without_columns(1), file)
    if not (kernels.fits_frame(row) and all(name in file.extra for name in names)):
        return None
    literals = [pl.lit(column[0], column.dtype).alias(column.name) for column in kernels.as_frame(row.select(names))]
    return scan.with_columns(literals).select(target.names)
