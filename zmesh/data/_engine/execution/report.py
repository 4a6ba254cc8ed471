"""Execution statistics, and their display in the status line, the dashboard and `Dataset.stats()`."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from zmesh._base.log import warn
from zmesh._base.plural import plural
from zmesh._base.status_line import StatusLine
from zmesh.data._engine.base.aliases import SkippedRecord
from zmesh.data._engine.base.task_context import SKIPPED_MAX
from zmesh.data._engine.execution.chain import TaskResult
from zmesh.data._engine.tables.pieces import Block
from zmesh.util.metrics import Gauge

REFRESH_INTERVAL_S = 1.0  # seconds between updates of the status line and dashboard; shorter runs are not shown
OPERATOR_TAG_MAX = 100  # the maximum length of the tag, because a filter's name includes its expression
OPERATORS_MAX = 100  # the most operators that a driver publishes, because a process is limited to 1,000 series

_tasks = Gauge("zmesh_data_tasks", "Tasks of an operator of datasets.", tag_keys=("operator", "state"))
_published_operators: dict[str, None] = {}  # an ordered set


@dataclass(slots=True)
class OperatorStats:
    """Totals over the tasks of one chain.

    Attributes:
        running: The number of running tasks.
        waiting: The number of queued blocks or pieces.
        blocked_on: What the chain waits for if no task is running; see `Scheduler.blocked_on`.
        parts: The number of rows in each partition, if it partitions its input.
        fallbacks: {step: why it has not run in polars, in at least one task}.
    """

    name: str
    tasks: int = 0
    rows: int = 0
    bytes: int = 0
    seconds: float = 0.0
    longest: float = 0.0
    running: int = 0
    waiting: int = 0
    blocked_on: str = ""
    parts: list[int] = field(default_factory=list)
    fallbacks: dict[str, str] = field(default_factory=dict)

    @classmethod
    def of_chain(cls, name: str, source: str) -> "OperatorStats":
        """Return the totals of a chain that reads a source. Names such as "read_csv: columns" already say so."""
        return cls(f"{source} -> {name}" if source and not name.startswith("read") else name)

    def add(self, result: TaskResult, blocks: Sequence[Block]) -> None:
        """Add the result of a task, and the output blocks that are finished with it."""
        self.tasks += 1
        self.rows += sum(block.rows for block in blocks)
        self.bytes += sum(block.bytes for block in blocks)
        self.seconds += result.seconds
        self.longest = max(self.longest, result.seconds)
        self.fallbacks.update(result.fallbacks)

    def largest(self) -> str:
        """Return a line about the largest partition, which reveals skewed keys, or "" without partitions."""
        if not self.parts:
            return ""
        rows = max(self.parts)
        which = f"number {self.parts.index(rows)} of {len(self.parts)} (counted from 0)"
        return f"\n* largest partition: {which}, with {rows:,} of {sum(self.parts):,} rows"

    def __str__(self) -> str:
        state = (
            f"{self.running} running"
            if self.running
            else f"waiting for {self.blocked_on}"
            if self.blocked_on
            else "done"
        )
        return f"{self.name}: {self.tasks} blocks, {state}"


@dataclass(slots=True)
class RunStats:
    """The statistics of one execution.

    Attributes:
        name: The name of the dataset, or "".
        show_progress: Show a status line on the terminal.
        is_in_process: The calling process has done the work of the tasks.
        skipped: The error records, keyed by piece and content, because several tasks of a piece may report the same
            one.
    """

    name: str = ""
    operators: list[OperatorStats] = field(default_factory=list)
    began: float = field(default_factory=time.monotonic)
    ended: float | None = None
    show_progress: bool = False
    is_in_process: bool = False
    skipped: dict[Any, SkippedRecord] = field(default_factory=dict)
    _last: float = field(default_factory=time.monotonic)  # when the display was last refreshed
    _status: StatusLine | None = None

    def add(self, *operators: OperatorStats) -> None:
        """Append operators that have received their first input, so that the list is in execution order."""
        self.operators.extend(operators)

    def show(self) -> None:
        """Refresh the status line and the dashboard metrics, at most once in REFRESH_INTERVAL_S."""
        now = time.monotonic()
        if now - self._last < REFRESH_INTERVAL_S:
            return
        self._last = now
        self._publish_metrics()
        if self.show_progress:
            parts = [str(stats) for stats in self.operators if stats.running or stats.blocked_on]
            line = " | ".join([*filter(None, [self.name]), f"{now - self.began:.0f} s", *parts])
            self._status = self._status or StatusLine(in_place=True)
            self._status.show(line)

    def hide(self) -> None:
        """Clear the status line, because the caller may print."""
        if self._status is not None:
            self._status.hide()

    def end(self) -> None:
        """Record the end of the execution, and warn if anything was skipped."""
        self.ended = time.monotonic()
        self.hide()
        for stats in self.operators:
            stats.running = stats.waiting = 0
        if self.ended - self.began > REFRESH_INTERVAL_S and not self.is_in_process:
            self._publish_metrics()
        if self.skipped:
            first = next(iter(self.skipped.values()))
            where = f" in {first['file']}" if first["file"] else ""
            count = f"at least {len(self.skipped)}" if len(self.skipped) >= SKIPPED_MAX else len(self.skipped)
            warn(
                "data.skipped_rows",
                f"{count} rows, batches or parts of files were skipped (see Dataset.errors()); first error{where}: "
                f"{first['text']}",
            )

    def _publish_metrics(self) -> None:
        for stats in self.operators:
            operator = f"{self.name}: {stats.name}" if self.name else stats.name
            operator = operator[:OPERATOR_TAG_MAX]
            if operator in _published_operators or len(_published_operators) < OPERATORS_MAX:
                _published_operators[operator] = None
                for state, count in (("done", stats.tasks), ("running", stats.running), ("waiting", stats.waiting)):
                    _tasks.set(count, {"operator": operator, "state": state})

    def text(self) -> str:
        """Return a paragraph for each chain."""
        paragraphs = [
            f"Operator {number} {stats.name}: {plural(stats.tasks, 'task')}, {plural(stats.rows, 'row')}, "
            f"{stats.bytes / 1e6:,.1f} MB\n"
            f"* task time: {stats.seconds:.3f} s total, {stats.seconds / max(stats.tasks, 1):.3f} s mean, "
            f"{stats.longest:.3f} s max{stats.largest()}"
            + "".join(f"\n* not in polars: {step}, because {reason}" for step, reason in stats.fallbacks.items())
            for number, stats in enumerate(self.operators)
            if stats.tasks
        ]
        seconds = (self.ended or time.monotonic()) - self.began
        place = ", in the calling process" if self.is_in_process else ""
        return "\n\n".join([*paragraphs, f"Dataset{self.name and f' {self.name}'}: {seconds:.3f} s{place}"])
