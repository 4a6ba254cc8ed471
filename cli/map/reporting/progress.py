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
        self._begun = time.monotonic()
        self._shown = 0.0
        self._status = status_line.StatusLine(in_place=True)
        self._in_the_way = sys.stdout is not None and sys.stdout.isatty() and sys.stderr.isatty()  # of output

    def show(self, done: int, failed: int, *, last: bool = False) -> None:
        """Update the counts of finished and failed jobs. The display is rate-limited."""
        now = time.monotonic()
        if now < self._shown + REFRESH_INTERVAL_S and not last:
            return
        width = status_line.width()
        if self._in_the_way and not self._shown:  # these wrap only after output without a line end
            sys.stderr.write(" " * (width + 1))
        self._shown = now
        line = describe(done, failed, self._total, now - self._begun, width)
        self._status.show(line)
        if last:
            self._status.finish()

    def clear(self) -> None:
        """Clear the line if job output is about to appear on the same terminal. The next `show` redraws it."""
        if self._in_the_way and self._shown:
            self._status.hide()
            self._shown = 0.0


def describe(done: int, failed: int, total: int | None, seconds: float, width: int) -> str:
    """Format the status line: the counts, a bar if it fits, and the estimated time remaining."""
    wrong = f", {failed} failed" if failed else ""
    if total is None:
        return f"{done} done{wrong}, {_time(seconds)}"[:width]
    left = f", {_time(seconds / done * (total - done))} left" if 0 < done < total else f", {_time(seconds)}"
    text = f"{done * 100 // max(1, total)}% {done}/{total}{wrong}{left}"
    room = min(BAR_MAX, width - len(text) - 3)
    if room < 10:
        return text[:width]
    filled = room * done // max(1, total)
    return f"[{'#' * filled}{' ' * (room - filled)}] {text}"


def _time(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}" if minutes else f"{rest} s"
