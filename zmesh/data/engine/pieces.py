"""Blocks, which lie in the store, and pieces, which a task makes into blocks."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any

from zmesh import api
from zmesh.data.engine.blocks import is_flat, to_rows, widened, wider

SLACK = 2  # blocks and parts are cut only if they are so many times as large as they should be


def as_they_are(*tables: Any) -> Iterator[Any]:
    """Yield the tables: what a task makes of a piece that is blocks."""
    yield from tables


@dataclass(frozen=True, slots=True)
class Block:
    """Rows of a table in the store. A part of a block is another view of the same table.

    Attributes:
        ref: of the table.
        rows, bytes: of this part.
        schema: of the table.
        start: its first row in the table.
        is_part: the table has other rows, too.
        is_kept: two hosts have a copy, as the mesh could not make it again: it is no result of a task.
        needs: refs of such tables from which it was made, which must stay as long as it may have to be made again.
        where: the file or whatever else its rows are from, for errors; "": they are from several blocks.
    """

    ref: Any
    rows: int
    bytes: int
    schema: Any
    start: int = 0
    is_part: bool = False
    is_kept: bool = False
    needs: tuple[Any, ...] = ()
    where: str = ""

    def __reduce__(self) -> tuple[Any, ...]:
        return Block, tuple([getattr(self, name) for name in self.__slots__])  # in a third of the usual time

    def view(self, start: int, rows: int) -> "Block":
        """Return `rows` rows from row `start` on, without a copy."""
        if rows == self.rows:
            return self
        return replace(self, start=self.start + start, rows=rows, bytes=self.bytes * rows // self.rows, is_part=True)

    def table(self) -> Any:
        """Return the rows, as views of the store."""
        return api.get(self.ref).slice(self.start, self.rows)


@dataclass(frozen=True, slots=True)
class Piece:
    """What a task makes into a block.

    Attributes:
        make: called in the worker with the tables of `blocks`; it yields tables, or `Later`.
        blocks: what it needs.
        rows: that it will yield, None if that is not known.
        bytes: about as many as it will yield; 0 if that is not known.
        where: the file or whatever else it is, for errors.
        is_once: called again, `make` may yield the rows in another order: one task must take all.
        has_batches: the first function gets each table that it yields by itself; see `Sizes.batches_bytes`.
    """

    make: Callable[..., Iterable[Any]]
    blocks: tuple[Block, ...] = ()
    rows: int | None = None
    bytes: int = 0
    where: str = ""
    is_once: bool = False
    has_batches: bool = False

    @classmethod
    def of(cls, block: Block) -> "Piece":
        """Return a block as a piece."""
        return cls(as_they_are, (block,), block.rows, block.bytes)


@dataclass(frozen=True, slots=True)
class Later:
    """What a piece may yield in place of a table: `make` returns it, unless its `rows` are those of another task."""

    rows: int
    make: Callable[[], Any]

    def __len__(self) -> int:
        return self.rows


@dataclass(frozen=True, slots=True)
class Sizes:
    """What a source needs to know to cut its rows into pieces.

    Attributes:
        cpus: that the run may use.
        usual_bytes: of a piece in memory, if the source is neither small nor very large.
        most_bytes: of a piece of a very large source.
        batch: rows that the first function of the user gets at once.
        places: there should be so many pieces at least, as a function may take long for each row.
        sees_blocks: it shows where blocks end, as to a function that gets all of one.
        batches_bytes: in place of `usual_bytes`, for a source whose tables are large enough to be a batch each, which
            spares the copy that puts them together. 0: the first step is no function that takes batches as they come.
    """

    cpus: int
    usual_bytes: int
    most_bytes: int
    batch: int
    places: int
    sees_blocks: bool
    batches_bytes: int


def fitting(blocks: Iterator[Block]) -> Iterator[Block]:
    """Yield the blocks of a generator, and close it. Lists, dicts and objects are not looked into.

    Raises:
        SchemaError: a column has a type that does not fit to that in an earlier block.
    """
    kinds: dict[str, tuple[Any, str]] = {}  # {column: (its type so far, where that is from)}
    last = None
    with closing(blocks):  # type: ignore[type-var]  # it is a generator
        for block in blocks:
            if block.rows and (last is None or not block.schema.equals(last)):
                last = block.schema
                for field in last:
                    if is_flat(field.type):
                        before, place = kinds.get(field.name, (field.type, block.where))
                        kind = wider(field.name, before, field.type, (place, block.where))
                        kinds[field.name] = kind, place if kind == before else block.where
            yield block


def rows_of(blocks: Iterable[Block]) -> list[dict[str, Any]]:
    """Return all rows. Whole numbers are floats if their column has such in another block. No block is held."""
    rows: list[dict[str, Any]] = []
    schemas = []
    for block in blocks:
        rows += to_rows(block.table())
        schemas += [block.schema] if block.rows else []
    for name in widened(schemas):
        for row in rows:
            if row.get(name) is not None and float(row[name]) == row[name]:  # a larger integer would be rounded
                row[name] = float(row[name])
    return rows


def needs_of(blocks: Iterable[Block]) -> tuple[Any, ...]:
    """Return `needs` of what is made from blocks."""
    return tuple({ref: None for block in blocks for ref in ((block.ref,) if block.is_kept else ()) + block.needs})


Part = tuple[Callable[..., Iterable[Any]], tuple[tuple[int, int], ...]]  # (make, (start, rows) of each of its blocks)


def parts_of(pieces: list[Piece]) -> tuple[list[Part], list[Any]]:
    """Return what a task needs to know of pieces, and the refs that it gets with that."""
    parts = [(piece.make, tuple((block.start, block.rows) for block in piece.blocks)) for piece in pieces]
    return parts, [block.ref for piece in pieces for block in piece.blocks]


def tables_of(parts: list[Part], tables: Iterable[Any]) -> Iterator[Any]:
    """Yield the tables of pieces in a worker. `tables` are the values of the refs."""
    rest = iter(tables)
    for make, spans in parts:
        yield from make(*[next(rest).slice(*span) for span in spans])


def views(blocks: Iterable[Block], sizes: Iterable[int]) -> Iterator[list[Block]]:
    """Yield for each size the parts of blocks that have the next so many rows. Fewer if they end before."""
    source = iter(blocks)
    rest = next(source, None)
    for size in sizes:
        found: list[Block] = []
        while size > 0 and rest is not None:
            if rest.rows <= size:
                if rest.rows:
                    found.append(rest)
                size -= rest.rows
                rest = next(source, None)
            else:
                found.append(rest.view(0, size))
                rest = rest.view(size, rest.rows - size)
                size = 0
        yield found
