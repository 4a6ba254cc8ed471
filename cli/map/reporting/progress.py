"""Shows the progress of a run as a status line on standard error."""

import sys
import time

from zmesh._base import status_line

REFRESH_INTERVAL_S = 0.2  # minimum interval between updates
BAR_MAX = 40


class Progress:
    """The progress display of --bar and --progress.

    Args:
        total: The number of jobs, or None if it is not known.
    """

    def __init__(self, total: int | None) -> None:
        self._total = total
        self._started_at = time.monotonic()
        self._shown_at = 0.0
        self._status = status_line.StatusLine(in_place=True)
        self._shares_terminal = sys.stdout is not None and sys.stdout.isatty() and sys.stderr.isatty()

    def show(self, done: int, failed: int, *, last: bool = False) -> None:
        """Update the counts of finished and failed jobs. The display is rate-limited."""
        now = time.monotonic()
        if now < self._shown_at + REFRESH_INTERVAL_S and not last:
            return
        width = status_line.width()
        if self._shares_terminal and not self._shown_at:
            # Move to a fresh line only if necessary. If a job's output has left the cursor in the middle of a line,
            # these spaces wrap to a new line. Otherwise the cursor stays on the same line.
            sys.stderr.write(" " * (width + 1))
        self._shown_at = now
        line = describe(done, failed, self._total, now - self._started_at, width)
        self._status.show(line)
        if last:
            self._status.finish()

    def clear(self) -> None:
        """Clear the status line if job output is about to appear on the same terminal. `show` redraws the line."""
        if self._shares_terminal and self._shown_at:
            self._status.hide()
            self._shown_at = 0.0


def describe(done: int, failed: int, total: int | None, seconds: float, width: int) -> str:
    """Format the status line: the counts, a bar if it fits, and the estimated time remaining."""
    failures = f", {failed} failed" if failed else ""
    if total is None:
        return f"{done} done{failures}, {_format_duration(seconds)}"[:width]
    timing = (
        f", {_format_duration(seconds / done * (total - done))} left"
        if 0 < done < total
        else f", {_format_duration(seconds)}"
    )
    text = f"{done * 100 // max(1, total)}% {done}/{total}{failures}{timing}"
    bar_width = min(BAR_MAX, width - len(text) - 3)
    if bar_width < 10:
        return text[:width]
    filled = bar_width * done // max(1, total)
    return f"[{'#' * filled}{' ' * (bar_width - filled)}] {text}"


def _format_duration(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}" if minutes else f"{rest} s"
