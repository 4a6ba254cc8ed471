"""Lazy loggers. `logging` takes 4 ms to import, so it is imported only when the first message is logged."""

from typing import Any


class Log:
    """A proxy for the standard logger with the given name."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, method: str) -> Any:
        import logging

        return getattr(logging.getLogger(self._name), method)
