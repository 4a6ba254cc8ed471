"""The units of data flow: a `Block` is rows in the object store, and a `Piece` is the input of one task."""

import itertools
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import pyarrow as pa

from zmesh._api import functions as api
from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.conversion.batch_formats import to_rows, with_structs
from zmesh.data._engine.tables.blocks import Objects, arrow_schema
from zmesh.data._engine.tables.schemas import common_type, conform, is_flat, promoted_columns, unify_schemas, widen
from zmesh.exceptions import SchemaError

SLACK = 2  # blocks and partitions are split only if they exceed their target size by this factor


def pass_through(*tables: Table) -> Iterator[Table]:
    """Yield the tables unchanged. This is the `load` function of a piece that consists of blocks."""
    yield from tables


class Span(NamedTuple):
    """How a task obtains a block from the stored table: its rows, and the schema to widen them to, if any."""

    start: int
    rows: int
    schema: pa.Schema | None = None

    def read(self, table: Table) -> Table:
        """Return the rows of the block."""
        table = table.slice(self.start, self.rows)
        return table if self.schema is None else widen(self.schema, table)


@dataclass(frozen=True, slots=True)
class Block:
    """A range of rows of a table in the object store. Several blocks may be views of the same table.

    Attributes:
        ref: The object ref of the table, or the table itself if the plan has run in this process.
        rows, bytes: The size of this range.
        schema: The schema of the table.
        start: The first row of the range.
        is_part: The table also has other rows.
        is_replicated: Two hosts store the table, because it is not a task result that lineage could recompute.
        lineage_refs: Refs of the replicated tables that it derives from, which must live as long as it may be
            recomputed.
        origin: The file or other source of its rows, for error messages; "" if there are several.
        is_narrow: `schema` is that of the whole dataset, and the table has fewer columns or narrower types.
    """

    ref: Any
    rows: int
    bytes: int
    schema: pa.Schema
    start: int = 0
    is_part: bool = False
    is_replicated: bool = False
    lineage_refs: tuple[Any, ...] = ()
    origin: str = ""
    is_narrow: bool = False

    def __reduce__(self) -> tuple[Any, ...]:
        values = tuple([getattr(self, name) for name in self.__slots__])  # three times as fast as the default
        return Block, values if self.is_narrow else values[:-1]  # cache keys that hash a plan lack that default

    def view(self, start: int, rows: int) -> "Block":
        """Return `rows` rows from row `start` on, without a copy."""
        if rows == self.rows:
            return self
        return replace(self, start=self.start + start, rows=rows, bytes=self.bytes * rows // self.rows, is_part=True)

    @property
    def span(self) -> Span:
        """The description with which a task extracts this block from the stored table."""
        return Span(self.start, self.rows, self.schema if self.is_narrow else None)

    def split(self, parts: int, unit: int) -> list["Block"]:
        """Return up to `parts` views of about equal size, which begin at multiples of `unit` rows."""
        units = -(-self.rows // unit)
        ends = sorted({min(self.rows, units * part // parts * unit) for part in range(parts + 1)})
        return [self.view(start, end - start) for start, end in itertools.pairwise(ends)] or [self]

    def table(self) -> Table:
        """Return the rows, as views of the store."""
        return self.span.read(self.ref if isinstance(self.ref, pa.Table) else api.get(self.ref))


@dataclass(frozen=True, slots=True)
class Piece:
    """The input of one task.

    Attributes:
        load: Called in the worker with the tables of `blocks`. Yields tables, `LazyTable` or `Query` objects.
        blocks: The blocks that it reads.
        rows: The number of rows that it yields, or None if unknown.
        bytes: The approximate size of what it yields, or 0 if unknown.
        origin: The file or other source, for error messages.
        is_single_task: One task must process all of it, because calling `load` again may yield another order.
        has_batches: Each table that it yields is one batch of the first function; see `SizeHints.batches_bytes`.
    """

    load: Callable[..., Iterable[Any]]
    blocks: tuple[Block, ...] = ()
    rows: int | None = None
    bytes: int = 0
    origin: str = ""
    is_single_task: bool = False
    has_batches: bool = False

    @classmethod
    def of(cls, block: Block) -> "Piece":
        """Return a block as a piece."""
        return cls(pass_through, (block,), block.rows, block.bytes)


@dataclass(frozen=True, slots=True)
class LazyTable:
    """A table that `load` computes on demand, so that a task can skip rows that an earlier task has processed."""

    rows: int
    load: Callable[[], Any]

    def __len__(self) -> int:
        return self.rows


@dataclass(frozen=True, slots=True)
class SizeHints:
    """Tells a source how to split its rows into pieces.

    Attributes:
        cpus: The number of CPUs that the execution may use.
        target_bytes: The in-memory size of a piece, if the source is neither small nor very large.
        max_bytes: The size of a piece of a very large source.
        batch: The batch size of the first user function.
        min_pieces: The minimum number of pieces, because a function may be slow for each row.
        sees_blocks: Block boundaries are observable, for example by a function that takes whole blocks.
        batches_bytes: Replaces `target_bytes` for a source whose tables are large enough to be a batch each, which
            avoids the copy that concatenates them. It is 0 unless the first step is a function without a batch size.
        actors: The size of the largest actor pool that takes whole blocks, so that even a small file must be split.
        min_bytes: The smallest piece that justifies a task, for a source that is as fast to read as Parquet.
    """

    cpus: int
    target_bytes: int
    max_bytes: int
    batch: int
    min_pieces: int
    sees_blocks: bool
    batches_bytes: int
    actors: int = 1
    min_bytes: int = 0


def check_block_types(blocks: Iterable[Block]) -> Iterator[Block]:
    """Yield the blocks of a list or generator, check the types of their flat columns, and close the generator.

    Raises:
        SchemaError: The type of a column is incompatible with that in an earlier block.
    """
    kinds: dict[str, tuple[Any, str]] = {}  # {column: (its common type so far, the origin of that type)}
    last_schema = None
    with closing(blocks) if isinstance(blocks, Generator) else nullcontext():
        for block in blocks:
            if block.rows and (last_schema is None or not block.schema.equals(last_schema)):
                last_schema = block.schema
                for field in last_schema:
                    if is_flat(field.type):
                        earlier_type, earlier_origin = kinds.get(field.name, (field.type, block.origin))
                        kind = common_type(field.name, earlier_type, field.type, (earlier_origin, block.origin))
                        kinds[field.name] = kind, earlier_origin if kind == earlier_type else block.origin
            yield block


def collect_rows(blocks: Iterable[Block]) -> list[dict[str, Any]]:
    """Return all rows, without retaining blocks. Integers become floats if their column has floats elsewhere."""
    rows: list[dict[str, Any]] = []
    schemas = []
    for block in blocks:
        rows += to_rows(block.table())
        schemas += [block.schema] if block.rows else []
    for name in promoted_columns(schemas):
        for row in rows:
            if row.get(name) is not None and float(row[name]) == row[name]:  # a larger integer would be rounded
                row[name] = float(row[name])
    return rows


def record_batches(blocks: Sequence[Block]) -> pa.RecordBatchReader:
    """Return a reader that fetches one block at a time, and converts each to the common schema."""
    non_empty = [block for block in blocks if block.rows]
    schema = arrow_schema(unify_schemas([block.schema for block in non_empty or blocks]))
    for field in schema:
        if isinstance(field.type, Objects):
            raise SchemaError(
                f"Arrow cannot export the Python objects in the column {field.name!r}; convert them first"
            )
    tables = (conform(with_structs(block.table()), schema) for block in non_empty)
    return pa.RecordBatchReader.from_batches(schema, (batch for table in tables for batch in table.to_batches()))


def lineage_refs_of(blocks: Iterable[Block]) -> tuple[Any, ...]:
    """Return the `lineage_refs` of a block that is computed from these blocks."""
    refs: list[Any] = []
    for block in blocks:
        if block.is_replicated:
            refs.append(block.ref)
        refs += block.lineage_refs
    return tuple(dict.fromkeys(refs))


PackedPiece = tuple[Callable[..., Iterable[Any]], tuple[Span, ...]]  # (load, the spans of its blocks)


def pack_pieces(pieces: list[Piece]) -> tuple[list[PackedPiece], list[Any]]:
    """Return the arguments of a task for these pieces: their descriptions, and the refs of their blocks."""
    parts = [(piece.load, tuple(block.span for block in piece.blocks)) for piece in pieces]
    return parts, [block.ref for piece in pieces for block in piece.blocks]


def load_pieces(parts: list[PackedPiece], tables: Iterable[Table]) -> Iterator[Any]:
    """Yield the tables of pieces in a worker. `tables` are the values of the refs."""
    remaining = iter(tables)
    for load, spans in parts:
        yield from load(*[span.read(next(remaining)) for span in spans])


def split_blocks(blocks: Iterable[Block], sizes: Iterable[int]) -> Iterator[list[Block]]:
    """For each size, yield views of the next that many rows, or of fewer if the blocks run out."""
    source = iter(blocks)
    current = next(source, None)
    for size in sizes:
        views: list[Block] = []
        while size > 0 and current is not None:
            if current.rows <= size:
                if current.rows:
                    views.append(current)
                size -= current.rows
                current = next(source, None)
            else:
                views.append(current.view(0, size))
                current = current.view(size, current.rows - size)
                size = 0
        yield views
