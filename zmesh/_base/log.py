"""Lazy loggers, and the one function through which zmesh warns.

`logging` takes 4 ms to import, so it is imported only when the first message is logged.
"""

from typing import Any

_given: dict[tuple[str, str], object] = {}  # the (name, key) of each warning so far


class Log:
    """A proxy for the standard logger with the given name."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, method: str) -> Any:
        import logging

        return getattr(logging.getLogger(self._name), method)


def warn(name: str, text: str, *, key: str | None = None) -> None:
    """Warn the user once per program, through the logger `zmesh.NAME`. Thread-safe.

    Args:
        name: The warning's permanent name, such as "files.conflict".
        text: What has happened in this run, and what ends the warning.
        key: What tells this occurrence from others with the same name. The default is the text.
    """
    token = object()
    if _given.setdefault((name, text if key is None else key), token) is token:
        Log(f"zmesh.{name}").warning("%s", text)


def forget_warnings() -> None:
    """Let each warning be given again, as in a new program."""
    _given.clear()
