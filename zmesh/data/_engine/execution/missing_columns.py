"""Reads a column as null in the blocks that lack it, and raises KeyError only if no block has it.

After a user function, a task cannot tell a rare column from a misspelled one. It fills in nulls and reports that, and
the driver withholds all output until some task has seen the column.
"""

from collections.abc import Iterable, Iterator

import pyarrow as pa

from zmesh._base.log import warn
from zmesh.data._engine.base.aliases import Frame, Table
from zmesh.data._engine.base.task_context import ColumnReports, column_reports
from zmesh.data._engine.computation import kernels
from zmesh.data._engine.operators.steps import Step
from zmesh.data._engine.tables import blocks


def fill(tables: Iterable[Table | Frame], step: Step, number: int) -> Iterator[Table | Frame]:
    """Yield tables that have the columns that a step needs. `number` is its position in the chain."""
    for table in tables:
        present = blocks.column_names(table)
        for name in step.fills if table.shape != (0, 0) else ():
            if name not in present:
                table = kernels.as_table(table).append_column(name, pa.nulls(len(table)))
            if step.verifies and column_reports().get((number, name), ()) is not None:
                column_reports()[number, name] = None if name in present else present
        yield table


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

    def check(self, has_unknown_columns: bool) -> None:
        """Call `require` for each column that no task has seen."""
        for (_, name), present in sorted(self._reports.items(), key=lambda item: item[0][0]):
            if present is not None:
                require(present, [name], has_unknown_columns)


def require(present: list[str], names: Iterable[str], has_unknown_columns: bool) -> None:
    """Raise KeyError for a missing column, or only warn if it may belong to the empty side of a join."""
    if not has_unknown_columns:
        blocks.check_names(present, names)
    for name in names:
        if name not in present:
            warn(
                "data.unknown_column",
                f"the column {name!r} was read as null, because one side of a join has no rows to show its columns",
            )
