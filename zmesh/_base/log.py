"""Lazy loggers, and the one function through which zmesh warns.

`logging` takes 4 ms to import, so it is imported only when the first message is logged.
"""

import sys
from collections.abc import Callable
from time import monotonic
from typing import Any

from zmesh._base.escaping import escape_unprintable

KEYS_MAX = 4096  # a warning with more keys than this may be given again
LENGTH_MAX = 10_000  # of a text or key, in characters
REPEAT_S = 60.0  # how soon a process that outlives programs logs the same warning again
# Status messages: zmesh cannot tell whether anything is wrong, as with a wait that may end by itself.
STATUSES = ("connect.still_waiting", "data.waiting_reader")

Route = Callable[[str, str, str], None]  # takes a warning's name, text and key

# When each warning was given, by name and hash of the key. There is no lock, which a signal handler or a forked child
# could find taken: `setdefault` decides which thread is first.
_given: dict[str, dict[int, list[float]]] = {}
_repeat_s = float("inf")
_route: Route | None = None


class Log:
    """A proxy for the standard logger with the given name."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, method: str) -> Any:
        import logging

        return getattr(logging.getLogger(self._name), method)


def warn(name: str, text: str, *, key: str | None = None) -> None:
    """Warn the user once per program, through the driver's logger `zmesh.NAME`. Thread-safe, and never raises.

    Args:
        name: The warning's permanent name, such as "files.conflict".
        text: What has happened in this run, and what ends the warning. It is escaped to one line.
        key: What tells this occurrence from others with the same name. The default is the text.
    """
    key = escape_unprintable(text if key is None else key)[:LENGTH_MAX]
    given, now = _given.setdefault(name, {}), [monotonic()]
    if len(given) >= KEYS_MAX:
        given.clear()
    last = given.setdefault(hash(key), now)
    if last is now or now[0] - last[0] >= _repeat_s:
        last[:] = now
        (_route or write_warning)(name, escape_unprintable(text)[:LENGTH_MAX], key)


def write_warning(name: str, text: str, key: str) -> None:
    """Log a warning in this process. This is the default route."""
    logger = f"zmesh.{escape_unprintable(name)}"
    try:
        if name in STATUSES:
            _write_status(logger, f"zmesh: {text} [{logger}]")
        else:
            Log(logger).warning("zmesh: %s [%s]", text, logger)
    except Exception:  # the program's handler or filter has failed, or Python is shutting down
        return


def _write_status(name: str, line: str) -> None:
    """Log a line at the level INFO, but show and silence it like a warning."""
    import logging

    logger = logging.getLogger(name)
    if logger.isEnabledFor(logging.WARNING):
        record = logger.makeRecord(name, logging.INFO, __file__, 0, line, (), None)
        if logger.hasHandlers():
            logger.handle(record)
        elif logger.filter(record):
            sys.stderr.write(f"{line}\n")


def set_route(route: Route) -> None:
    """Pass the warnings of this process to `route`, which must not raise."""
    global _route
    _route = route


def repeat_warnings() -> None:
    """Give recurring warnings again every REPEAT_S, because this process is a service rather than a program."""
    global _repeat_s
    _repeat_s = REPEAT_S


def forget_warnings() -> None:
    """Let each warning be given again, as in a new program."""
    _given.clear()
