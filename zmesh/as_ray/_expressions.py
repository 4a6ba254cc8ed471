"""Ray Data's experimental expressions: those that generate a value for each row, and `unnest`.

A generated value depends only on a seed and the position of the row, so a recomputed block gets the same values.
"""

import secrets
import uuid as uuids
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh._base.ray_variants import native
from zmesh.data._engine import plan
from zmesh.data._engine.execution.settings import RunSettings
from zmesh.data._engine.tables.pieces import Block, Piece
from zmesh.data.context import RandomSeedConfig
from zmesh.data.dataset import Dataset
from zmesh.data.expressions import Expr, col

Generate = Callable[[int, int, int], Any]  # takes the seed, the position of the first row and the number of rows

_with_columns, _filter = native(Dataset.with_columns), native(Dataset.filter)


def _temporary_name() -> str:
    return f"__zmesh_{secrets.token_hex(8)}"


class _Generated(Expr):
    """Refers to a temporary column, which is added before the expression is evaluated."""

    def __init__(self, text: str, generate: Generate, seeds: RandomSeedConfig | None = None) -> None:
        self.column, self.generate, self.seeds = _temporary_name(), generate, seeds or RandomSeedConfig()
        reference = col(self.column)
        super().__init__(reference._function, reference._parts, text)


def _floats(seed: int, first: int, rows: int) -> Any:
    return np.random.Generator(np.random.PCG64(seed).advance(first)).random(rows)


def _uuids(seed: int, first: int, rows: int) -> Any:
    pairs = np.random.PCG64(seed).advance(2 * first).random_raw(2 * rows).reshape(rows, 2)
    return pa.array([str(uuids.UUID(bytes=pair.tobytes(), version=4)) for pair in pairs], pa.string())


def _positions(seed: int, first: int, rows: int) -> Any:
    return np.arange(first, first + rows, dtype=np.int64)


def random(*, seed: int | None = None, reseed_after_execution: bool = True) -> Expr:
    """Return an expression that is a random float from 0 up to 1. See `RandomSeedConfig` for the arguments."""
    return _Generated("RANDOM()", _floats, RandomSeedConfig(seed, reseed_after_execution))


def uuid() -> Expr:
    """Return an expression that is a random UUID, as a string. Each execution gives other ones."""
    return _Generated("UUID()", _uuids)


def monotonically_increasing_id() -> Expr:
    """Return an expression that is the position of the row in the dataset."""
    return _Generated("MONOTONICALLY_INCREASING_ID()", _positions)


def _generated_in(parts: Iterable[object]) -> Iterator[_Generated]:
    for part in parts:
        if isinstance(part, Expr):
            yield from [part] if isinstance(part, _Generated) else _generated_in(part._parts)


def _generating_pieces(wanted: list[_Generated], source: Iterable[Block], settings: RunSettings) -> Iterator[Piece]:
    settings.keeps_order = True  # the input has not begun yet
    seeds = [secrets.randbits(128) if (seed := one.seeds.next()) is None else seed for one in wanted]
    columns = {one.column: partial(one.generate, seed) for one, seed in zip(wanted, seeds, strict=True)}
    first = 0
    for block in source:
        yield Piece(partial(_append, columns, first), (block,), block.rows, block.bytes)
        first += block.rows


def _append(columns: Mapping[str, Callable[[int, int], Any]], first: int, table: pa.Table) -> Iterator[pa.Table]:
    if table.shape != (0, 0):  # steps skip a block whose columns are unknown
        for name, generate in columns.items():
            table = table.append_column(name, [generate(first, len(table))])
    yield table


def _applying(apply: Callable[[Dataset], Dataset], ds: Dataset, expressions: Iterable[object]) -> Dataset:
    """Apply an operation with the temporary columns that its expressions need."""
    wanted = {one.column: one for one in _generated_in(expressions)}
    if not wanted:
        return apply(ds)
    known = plan.known_columns(ds._node)
    pieces, names = partial(_generating_pieces, list(wanted.values())), known and [*known, *wanted]
    extended = ds._derive(plan.Exchange("generate values", (ds._node,), pieces, needs_rows=False, names=names))
    return apply(extended).drop_columns(list(wanted))


@dataclass(frozen=True)
class _Unnested:
    expression: Expr


def unnest(expr: Expr) -> _Unnested:
    """Return an argument for `with_columns` that adds a column for each field of a struct."""
    if not isinstance(expr, Expr):
        raise TypeError(f"unnest() requires an expression whose values are structs; got {expr!r}")
    return _Unnested(expr)


def _expand(structs: list[str], table: pa.Table, task: object) -> pa.Table:
    columns = {}
    for name, values in zip(table.column_names, table.columns, strict=True):
        if name not in structs:
            columns[name] = values
        elif pa.types.is_struct(values.type):
            columns |= zip((field.name for field in values.type), values.flatten(), strict=True)
        elif not pa.types.is_null(values.type):
            raise TypeError(f"unnest() requires structs; got values of the type {values.type}")
    return pa.table(columns)


def with_columns(ds: Dataset, exprs: Any = None, *more_exprs: Any) -> Dataset:
    """Add or replace columns. Each argument is `{name: expression}` or the result of `unnest`."""
    expressions: dict[str, Expr] = {}
    structs = []
    for given in more_exprs if exprs is None else (exprs, *more_exprs):
        if isinstance(given, _Unnested):
            structs.append(_temporary_name())
            expressions[structs[-1]] = given.expression
        else:
            expressions |= given
    added = _applying(partial(_with_columns, exprs=expressions), ds, expressions.values())
    return added._add_step("unnest", partial(_expand, structs), keeps_rows=True) if structs else added


def filter_rows(ds: Dataset, fn: Any = None, expr: Any = None, **options: Any) -> Dataset:
    """Keep the rows that satisfy a predicate, as `Dataset.filter` does."""
    return _applying(lambda source: _filter(source, fn, expr, **options), ds, (fn, expr))
