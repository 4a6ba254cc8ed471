"""Reads a column as null in the blocks that lack it, and raises KeyError only if no block has it.

After a user function, a task cannot tell a rare column from a misspelled one. It fills in nulls and reports that, and
the driver withholds all output until some task has seen the column.
"""

from collections.abc import Container, Iterable, Iterator
from contextlib import suppress

import pyarrow as pa

from zmesh.data._engine.base.aliases import Frame, Table
from zmesh.data._engine.base.task_context import ColumnReports, column_reports
from zmesh.data._engine.computation import kernels
from zmesh.data._engine.operators.steps import Step
from zmesh.data._engine.tables import blocks


def fill(tables: Iterable[Table | Frame], step: Step, number: int) -> Iterator[Table | Frame]:
    """Yield tables that have the columns that a step needs. `number` is its position in the chain."""
    for table in tables:
        if table.shape == (0, 0):
            yield table
            continue
        present = blocks.column_names(table)
        for name in step.fills:
            if name not in present:
                table = kernels.as_table(table).append_column(name, pa.nulls(len(table)))
            if step.verifies and column_reports().get((number, name), ()) is not None:
                column_reports()[number, name] = None if name in present else present
        yield table


def add_notes(error: Exception, reports: ColumnReports) -> None:
    """Name the columns that were read as null, since that may have caused an error."""
    for name in unseen(reports):
        with suppress(AttributeError):  # it may be a frozen dataclass
            error.add_note(f"zmesh.data: these rows have no column {name!r}, so it was read as null")


def unseen(reports: ColumnReports) -> list[str]:
    """Return the columns that were needed, but have not been seen."""
    return [name for (_, name), present in reports.items() if present is not None]


class ColumnTracker:
    """Merges the reports of all tasks of one chain."""

    def __init__(self) -> None:
        self._reports: ColumnReports = {}

    @property
    def is_waiting(self) -> bool:
        """Whether a column was needed that no task has seen yet."""
        return bool(unseen(self._reports))

    def add(self, reports: ColumnReports) -> None:
        """Add the report of a task."""
        self._reports |= {key: present for key, present in reports.items() if self._reports.get(key, ()) is not None}

    def check(self, declared: Container[str]) -> None:
        """Call `require` for each column that no task has seen."""
        for (_, name), present in sorted(self._reports.items(), key=lambda item: item[0][0]):
            if present is not None:
                require(present, [name], declared)


def require(present: list[str], names: Iterable[str], declared: Container[str]) -> None:
    """Raise KeyError for a missing column, unless the plan has declared it for a side of a join that has no rows."""
    try:
        blocks.check_names(present, [name for name in names if name not in declared])
    except KeyError as error:
        error.add_note("zmesh.data: if a function that may get no rows makes this column, add select_columns after it")
        raise
