"""What the parts of a run do: a line on the terminal, rows of the dashboard, and the text of `stats()`."""

import logging
import shutil
import sys
import time
import unicodedata
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from zmesh.data.engine.chain import TOLD_MAX, WARNINGS_MAX, noting
from zmesh.util.metrics import Gauge

LIVE_S = 1.0  # a run that takes longer is seen; so often the line and the dashboard get new numbers
SEEN_MAX = 100  # operators of a program on the dashboard, as a process has room for 1,000 numbers

_log = logging.getLogger("zmesh.data")
_tasks = Gauge("zmesh_data_tasks", "Tasks of an operator of datasets.", tag_keys=("operator", "state"))
_seen: dict[str, None] = {}  # {operator: None}


class Warnings:
    """The warnings about one source. Each is logged once, however often the source is read."""

    def __init__(self) -> None:
        self._logged: dict[str, set[str]] = {}  # {topic: messages}

    def log(self, topic: str, message: str) -> None:
        """Log a warning, unless it was logged before or its topic has had enough."""
        logged = self._logged.setdefault(topic, set())
        if message not in logged and len(logged) < WARNINGS_MAX:
            logged.add(message)
            _log.warning("%s%s", message, " (further warnings like this are omitted)" * (len(logged) == WARNINGS_MAX))

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Log what readers warn of in this thread."""
        with noting() as notes:
            yield
        for topic, message in notes.warnings:
            self.log(topic, message)


@dataclass(slots=True)
class Count:
    """What the tasks of one chain did together.

    Attributes:
        running: tasks that run.
        waiting: blocks or pieces that wait for one.
        wants: what it waits for if none runs; see Flow.wanted_by.
        parts: rows of each partition, if it cuts its input.
    """

    name: str
    tasks: int = 0
    rows: int = 0
    bytes: int = 0
    seconds: float = 0.0
    longest: float = 0.0
    running: int = 0
    waiting: int = 0
    wants: str = ""
    parts: list[int] = field(default_factory=list)

    def add(self, made: Any) -> None:
        """Add what a task has made; see chain.Made."""
        self.tasks += 1
        self.rows += sum(block.rows for block in made.blocks)
        self.bytes += sum(block.bytes for block in made.blocks)
        self.seconds += made.seconds
        self.longest = max(self.longest, made.seconds)

    def largest(self) -> str:
        """Return a line about its largest partition, where a key lies that many rows share; "" if it has none."""
        if not self.parts:
            return ""
        rows = max(self.parts)
        which = f"number {self.parts.index(rows)} of {len(self.parts)} (counted from 0)"
        return f"\n* largest partition: {which}, with {rows:,} of {sum(self.parts):,} rows"

    def __str__(self) -> str:
        now = f"{self.running} running" if self.running else f"waits for {self.wants}" if self.wants else "done"
        return f"{self.name}: {self.tasks} blocks, {now}"


@dataclass(slots=True)
class Report:
    """What a run does.

    Attributes:
        name: of the dataset; "": it has none.
        has_line: it is shown on the terminal.
        left_out: {(piece, what was left out of it): see chain.noting}; a piece that takes several tasks tells it twice.
    """

    name: str = ""
    counts: list[Count] = field(default_factory=list)
    began: float = field(default_factory=time.monotonic)
    ended: float | None = None
    has_line: bool = False
    left_out: dict[Any, dict[str, Any]] = field(default_factory=dict)
    _last: float = field(default_factory=time.monotonic)  # when it was shown, or began
    _is_shown: bool = False

    def add(self, names: list[str]) -> list[Count]:
        """Begin with chains that come before those that are there."""
        counts = [Count(name) for name in names]
        self.counts[:0] = counts
        return counts

    def show(self) -> None:
        """Renew the line and the rows of the dashboard, if it is time to."""
        now = time.monotonic()
        if now - self._last < LIVE_S:
            return
        self._last = now
        self._tell_dashboard()
        if self.has_line:
            parts = [str(one) for one in self.counts if one.running or one.wants]
            line = " | ".join([*filter(None, [self.name]), f"{now - self.began:.0f} s", *parts])
            wide = sum(unicodedata.east_asian_width(sign) in "WF" for sign in line)  # these take two columns
            sys.stderr.write(f"\r\x1b[K{line[: max(0, shutil.get_terminal_size().columns - 1 - wide)]}\r")
            sys.stderr.flush()
            self._is_shown = True

    def hide(self) -> None:
        """Remove the line, as the caller may print."""
        if self._is_shown:
            sys.stderr.write("\r\x1b[K")
            sys.stderr.flush()
            self._is_shown = False

    def end(self) -> None:
        """Hear that the run is over."""
        self.ended = time.monotonic()
        self.hide()
        for one in self.counts:
            one.running = one.waiting = 0
        if self.ended - self.began > LIVE_S:
            self._tell_dashboard()
        if self.left_out:
            first = next(iter(self.left_out.values()))
            where = f" of {first['file']}" if first["file"] else ""
            _log.warning(
                "%s rows, batches or parts of files were left out, see errors(); the first%s: %s",
                f"at least {len(self.left_out)}" if len(self.left_out) >= TOLD_MAX else len(self.left_out),
                where,
                first["text"],
            )

    def _tell_dashboard(self) -> None:
        for one in self.counts:
            operator = f"{self.name}: {one.name}" if self.name else one.name
            if operator in _seen or len(_seen) < SEEN_MAX:
                _seen[operator] = None
                for state, count in (("done", one.tasks), ("running", one.running), ("waiting", one.waiting)):
                    _tasks.set(count, {"operator": operator, "state": state})

    def text(self) -> str:
        """Return a paragraph for each chain."""
        paragraphs = [
            f"Operator {number} {one.name}: {one.tasks} tasks, {one.rows:,} rows, {one.bytes / 1e6:,.1f} MB\n"
            f"* seconds in tasks: {one.seconds:.3f} in all, {one.seconds / max(one.tasks, 1):.3f} on average, "
            f"{one.longest:.3f} at most{one.largest()}"
            for number, one in enumerate(self.counts)
            if one.tasks
        ]
        seconds = (self.ended or time.monotonic()) - self.began
        return "\n\n".join([*paragraphs, f"Dataset{self.name and f' {self.name}'}: {seconds:.3f} s"])
