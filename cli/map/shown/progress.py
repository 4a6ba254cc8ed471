"""How far a run is: one line on standard error that is written anew."""

import shutil
import sys
import time

BETWEEN_S = 0.2  # between two looks
BAR_MAX = 40


class Progress:
    """Shows it.

    Args:
        total: how many jobs there are; None: that is not known yet.
    """

    def __init__(self, total: int | None) -> None:
        self._total = total
        self._begun = time.monotonic()
        self._shown = 0.0
        self._in_the_way = sys.stdout is not None and sys.stdout.isatty() and sys.stderr.isatty()  # of output

    def show(self, done: int, failed: int, *, last: bool = False) -> None:
        """Tell how many have ended; often called, it writes seldom."""
        now = time.monotonic()
        if now < self._shown + BETWEEN_S and not last:
            return
        width = shutil.get_terminal_size().columns - 1
        if self._in_the_way and not self._shown:  # these wrap only after output without a line end
            sys.stderr.write(" " * (width + 1))
        self._shown = now
        line = describe(done, failed, self._total, now - self._begun, width)
        sys.stderr.write(f"\r{line:<{width}}" + "\n" * last)
        sys.stderr.flush()

    def make_way(self) -> None:
        """Clear the line, if output is about to come on the same terminal; the next `show` writes it again."""
        if self._in_the_way and self._shown:
            sys.stderr.write("\r" + " " * (shutil.get_terminal_size().columns - 1) + "\r")
            sys.stderr.flush()
            self._shown = 0.0


def describe(done: int, failed: int, total: int | None, seconds: float, width: int) -> str:
    """Return the line: how many of how many, a bar if there is room, and how long it may still take."""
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
