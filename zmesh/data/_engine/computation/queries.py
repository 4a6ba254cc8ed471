"""Runs the scan, filters, joins and partial aggregates of a task as one lazy polars query.

A `Query` passes through a chain in place of a table, and each step that polars can express adds itself to it. It runs
when a step needs the rows. If it fails, the steps run one by one instead, and either succeed, as with very large
numbers, or raise the documented error.
"""

import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import pyarrow as pa

from zmesh.data._engine.base.aliases import Frame, Table
from zmesh.data._engine.base.lazy_modules import pl
from zmesh.data._engine.base.task_context import record_fallback
from zmesh.data._engine.computation import kernels

STEPS_MAX = 32  # the maximum number of steps in a query, because polars processes it recursively


class UnsupportedError(Exception):
    """polars might not give the documented result. The message, if any, is shown in `Dataset.stats`."""


@dataclass(frozen=True, eq=False)
class Query:
    """Rows that have not been computed yet. Their names and types are those that `kernels.fits_frame` accepts.

    Attributes:
        lazy: The `polars.LazyFrame`. Its rows have the same order in every run.
        fallback: Computes the rows step by step.
        rows: An upper bound on the number of rows. It serves as the length when a task skips the query to resume.
        bytes: The approximate size of the result if no row is dropped.
        steps: The number of steps that were added to it.
        conditions: Expressions that the scan has applied already.
        whole_bytes: A smaller result of a reduction is certain to stay in one block, so its order does not matter.
        is_scan: It keeps all rows of files, so a few rows or columns of it are cheap to read in advance.
    """

    lazy: Any
    fallback: Callable[[], Iterable[Table | Frame]]
    rows: int
    bytes: int
    steps: int = 0
    conditions: Sequence[Any] = ()
    whole_bytes: int = 0
    is_scan: bool = False

    @classmethod
    def of(cls, frame: Frame) -> "Query":
        """Return a query that starts from rows in memory."""
        return cls(frame.lazy(), lambda: [frame], len(frame), frame.estimated_size())

    @classmethod
    def concat(cls, queries: Sequence["Query"]) -> "Query":
        """Return one query for several with the same schema."""
        return cls(
            pl.concat([query.lazy for query in queries]),
            lambda: (table for query in queries for table in query.fallback()),
            sum(query.rows for query in queries),
            sum(query.bytes for query in queries),
            max(query.steps for query in queries) + 1,
            is_scan=all(query.is_scan for query in queries),
        )

    def __len__(self) -> int:
        return self.rows

    def estimated_size(self) -> int:
        """Return `bytes`, as the method of a frame does."""
        return self.bytes

    @functools.cached_property
    def empty(self) -> Frame:
        """A frame with the columns of the result and no rows."""
        return kernels.empty_frame(self.lazy)

    @functools.cached_property
    def schema(self) -> pa.Schema:
        """The columns of the result."""
        return kernels.as_table(self.empty).schema

    def run(self) -> Iterable[Table | Frame]:
        """Return the rows."""
        if self.steps or self.conditions:
            try:
                return [self.lazy.collect()]
            except failures() as error:
                record_fallback("the query", _failure(error))
        return self.fallback()

    def then(
        self,
        name: str,
        extend: Callable[["Query"], Any],
        apply: Callable[[Iterable[Any]], Iterable[Any]],
        added_bytes: int = 0,
        *,
        keeps_rows: bool = False,
    ) -> Iterable[Any]:
        """Return the output of a further step: a longer query if possible, and otherwise tables.

        Args:
            name: The name of the step.
            extend: Returns the longer lazy frame, or the result of a reduction. It may raise UnsupportedError.
            apply: Applies the step to tables.
        """
        try:
            result = extend(self) if self.steps < STEPS_MAX else None
        except UnsupportedError as error:
            result = None
            if error.args:
                record_fallback(name, str(error))
        except failures() as error:
            record_fallback(name, _failure(error))
            result = apply(self.fallback())
        if isinstance(result, pl.LazyFrame):
            size, steps, is_scan = self.bytes + added_bytes, self.steps + 1, self.is_scan and keeps_rows
            return [Query(result, lambda: apply(self.fallback()), self.rows, size, steps, is_scan=is_scan)]
        if result is None:
            return apply(self.run())
        return [result] if isinstance(result, pa.Table) else result


def failures() -> tuple[type[BaseException], ...]:
    """Return the exceptions with which a query may fail."""
    return OSError, pl.exceptions.PolarsError, pl.exceptions.PanicException


def _failure(error: BaseException) -> str:
    return f"polars failed with {type(error).__name__}: {str(error).partition(chr(10))[0][:200]}"


def computed(tables: Iterable[Any]) -> Iterator[Any]:
    """Yield the tables, running each query among them."""
    for table in tables:
        yield from table.run() if isinstance(table, Query) else (table,)
