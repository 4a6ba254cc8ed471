"""`zmesh top`: a terminal overview of the mesh, refreshed every second."""

import json
import os
import select
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from ..formatting import ago, cut, missing_records, plain, size, span, table
from ..options import JSON, NODE

if TYPE_CHECKING:
    from zmesh.watch.schema import FailureRow, Wait
    from zmesh.watch.watch import Watch

REFRESH_INTERVAL_S = 1.0
SORTS = ("total_s", "running", "queued", "failed", "longest_s")  # the s key cycles through these
PART_NAMES = {"waiting": "tasks waiting", "starved": "idle with work queued", "copy": "waiting for the network"}
KEYS = "q quit   s sort: {}   f failures   w waits   up, down, enter: tasks of a function"
_CLEAR, _BOLD, _PLAIN, _REVERSE = "\x1b[H\x1b[2J", "\x1b[1m", "\x1b[0m", "\x1b[7m"


@click.command()
@NODE
@JSON
def top(name: str, as_json: bool) -> None:
    """Show a live overview of failures, waiting tasks, CPU time and progress, refreshed every second.

    Keys: q quits, s changes the sort order, f shows failures, w shows waiting tasks, and Enter shows the tasks of the
    selected function. Without a terminal, the overview is printed once.
    """
    from zmesh.watch.watch import Watch

    with Watch(name) as watch:
        if as_json:
            click.echo(json.dumps(watch.now()))
        elif sys.stdin.isatty() and sys.stdout.isatty():
            with _keys() as keys:
                _Screen(watch).run(keys)
        else:
            click.echo("\n".join(overview_lines(watch.now(), SORTS[0], 1000)))


def overview_lines(now: Any, sort: str, lines_max: int, chosen: int = -1) -> list[str]:
    """Return the lines of the overview.

    Args:
        now: The result of `Watch.now`.
        sort: The key by which functions are sorted.
        lines_max: The maximum number of lines.
        chosen: The index of the highlighted function, or -1 for none.
    """
    tasks, memory = now["tasks"], now["memory"]
    rest = f", {span(now['rest_s'])} to go" if now["rest_s"] else ""
    summary = [
        f"{now['nodes']['alive']} of {now['nodes']['total']} hosts   {tasks['failed']:,} failed   "
        f"{now['cpus']['busy']:g} of {now['cpus']['total']:g} CPUs reserved   {tasks['per_s']:g} tasks/s{rest}   "
        f"memory {size(memory['used'])} of {size(memory['total'])}",
        "last minute: " + _spent(now["spent"]),
        *(f"! {plain(text)}" for text in (*now["silent"], *missing_records(now["missing"]))),
    ]
    rows_max = max(4, (lines_max - len(summary) - 8) // 4)
    if now["waits"]:
        summary += ["", *waits(now["waits"][:rows_max]).split("\n")]
    if now["failures"]:
        summary += ["", *failures(now["failures"][:rows_max]).split("\n")]
    rows = _sorted(now, sort)
    functions = [
        (
            row["function"],
            f"{row['done']:,}",
            row["running"],
            f"{row['queued']:,}",
            f"{row['waiting']:,}",
            row["failed"] + row["died"],
            *(span(row[key] or None) for key in ("mean_s", "longest_s", "total_s")),
            span(row["rest_s"]),
        )
        for row in rows
    ]
    heads = ("FUNCTION", "DONE", "RUNNING", "QUEUED", "WAITING", "FAILED", "MEAN", "LONGEST", "TOTAL", "REST")
    lines = table(heads, functions).split("\n")
    if 0 <= chosen < len(rows):
        lines[chosen + 1] = f"{_REVERSE}{lines[chosen + 1]}{_PLAIN}"
    return [*summary, "", *lines][:lines_max]


def _sorted(now: Any, sort: str) -> list[Any]:
    """Return the functions, with those that have unfinished tasks first."""
    return sorted(now["functions"], key=lambda row: (not row["is_active"], -row[sort]))


def _spent(spent: Any) -> str:
    """Summarize how CPU time was spent, largest shares first."""
    total = spent["core_s"] or 1.0
    parts = [
        (
            part["seconds"] / total,
            plain(part.get("name", "")) or PART_NAMES.get(part["kind"], part["kind"]),
        )
        for part in spent["parts"]
    ]
    return ", ".join(f"{share:.0%} {name}" for share, name in sorted(parts, reverse=True)[:6] if share >= 0.005)


def waits(rows: list["Wait"]) -> str:
    """Return the table of waiting tasks."""
    lines = [
        (
            f"{wait['count']:,}",
            wait["function"],
            wait["what"],
            ago(wait["since_s"]),
            wait["why"].removeprefix(f"{wait['function']} "),
        )
        for wait in rows
    ]
    return table(("WAITS", "FUNCTION", "FOR", "SINCE", "WHY"), lines)


def failures(rows: list["FailureRow"]) -> str:
    """Return the table of failures."""
    lines = [
        (
            f"{failure['count']:,}",
            failure["function"],
            ago(failure["last_s"]),
            failure["at"],
            failure["reason"],
        )
        for failure in rows
    ]
    return table(("FAILED", "FUNCTION", "LAST", "AT", "ERROR"), lines)


@contextmanager
def _keys() -> Iterator[Callable[[float], str]]:
    """Yield a function that reads single keys. Uses the alternate screen, so the terminal is restored afterwards."""
    import termios
    import tty

    before = termios.tcgetattr(0)
    sys.stdout.write("\x1b[?1049h\x1b[?25l")
    tty.setcbreak(0)

    def key(seconds: float) -> str:
        """Return the next key, or "" on timeout."""
        return os.read(0, 8).decode(errors="replace") if select.select([0], [], [], seconds)[0] else ""

    try:
        yield key
    finally:
        termios.tcsetattr(0, termios.TCSADRAIN, before)
        sys.stdout.write("\x1b[?25h\x1b[?1049l")
        sys.stdout.flush()


class _Screen:
    """The interactive view: its current page, sort order and selected row."""

    def __init__(self, watch: "Watch") -> None:
        self._watch = watch
        self._view = ""  # "", "failures", "waits", or a space followed by a function name
        self._sort = 0
        self._chosen = 0

    def run(self, key: Callable[[float], str]) -> None:
        """Refresh the screen until the user quits."""
        while True:
            now = self._watch.now()
            due = time.monotonic() + REFRESH_INTERVAL_S
            self._draw(now)
            while (left := due - time.monotonic()) > 0:
                typed = key(left)
                if typed in ("q", "\x1b") and not self._view:
                    return
                if typed:
                    self._typed(typed, now)
                    self._draw(now)

    def _typed(self, typed: str, now: Any) -> None:
        rows = _sorted(now, SORTS[self._sort])
        if typed in ("q", "\x1b"):
            self._view = ""
        elif typed == "s":
            self._sort = (self._sort + 1) % len(SORTS)
        elif typed in ("f", "w"):
            view = {"f": "failures", "w": "waits"}[typed]
            self._view = "" if self._view == view else view
        elif typed in ("\x1b[A", "\x1b[B"):
            self._chosen = max(0, min(len(rows) - 1, self._chosen + (1 if typed == "\x1b[B" else -1)))
        elif typed in ("\n", "\r") and rows:
            self._view = f" {rows[min(self._chosen, len(rows) - 1)]['function']}"

    def _draw(self, now: Any) -> None:
        columns, height = os.get_terminal_size()
        if self._view == "failures":
            lines = [
                line for row in now["failures"] for line in (*failures([row]).split("\n"), *row["error"].split("\n"))
            ]
            lines = lines or ["nothing has failed"]
        elif self._view == "waits":
            lines = waits(now["waits"]).split("\n") if now["waits"] else ["nothing is waiting"]
        elif self._view:
            from .lists import task_table

            result = self._watch.tasks(function=self._view[1:], limit=height)
            lines = task_table(result["rows"]).split("\n")
        else:
            lines = overview_lines(now, SORTS[self._sort], height - 2, self._chosen)
        shown = [line if line.startswith(_REVERSE) else cut(plain(line), columns) for line in lines[: height - 2]]
        sys.stdout.write(f"{_CLEAR}{_BOLD}{shown[0]}{_PLAIN}\n" + "\n".join(shown[1:]))
        sys.stdout.write(f"\x1b[{height};1H{KEYS.format(SORTS[self._sort])[: columns - 1]}")
        sys.stdout.flush()
