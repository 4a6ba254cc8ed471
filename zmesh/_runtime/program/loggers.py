"""The logging configuration that tasks inherit from their driver: levels, and stream and file handlers."""

import fcntl
import logging
import operator
import os
import sys
from typing import Any

from zmesh._runtime.share.worker import shared

_STYLES = {"StrFormatStyle": "{", "StringTemplateStyle": "$"}

_settings_of = operator.attrgetter("level", "propagate", "handlers")
_latest: "_Snapshot | None" = None
_configured: list[str] = []  # the loggers that have the driver's configuration


def state() -> dict[str, Any]:
    """Return {name: [level, propagate, handlers]} for the loggers that are configured. The root's name is "".

    Each handler is [file path or stream name, level, format, date format, style]. Only handlers that write to a file,
    stdout or stderr are included.
    """
    global _latest
    latest = _latest
    if latest is None or latest.is_outdated():
        latest = _latest = _Snapshot()
    return latest.state


class _Snapshot:
    """The cached logging configuration. Rebuilding it is slow, as libraries such as torch add hundreds of loggers."""

    def __init__(self) -> None:
        self._registry = logging.root.manager.loggerDict.copy()
        loggers = {"": logging.root} | {
            name: logger for name, logger in self._registry.items() if isinstance(logger, logging.Logger)
        }
        self._loggers = list(loggers.values())
        self._settings = [(logger.level, logger.propagate, list(logger.handlers)) for logger in self._loggers]
        self._streams = sys.stdout, sys.stderr
        handlers = [handler for logger in self._loggers for handler in logger.handlers]
        self._attributes = [
            getattr(part, "__dict__", {}) for handler in handlers for part in (handler, handler.formatter)
        ]
        self._values = [dict(attributes) for attributes in self._attributes]
        self.state = {
            name: [
                logger.level,
                logger.propagate,
                [description for description in map(_describe, logger.handlers) if description],
            ]
            for name, logger in loggers.items()
            if (logger.level or logger.handlers or not logger.propagate) and name.partition(".")[0] != "zmesh"
        }

    def is_outdated(self) -> bool:
        """Return whether a logger, handler or formatter may have changed."""
        try:
            return (
                self._registry != logging.root.manager.loggerDict
                or self._settings != list(map(_settings_of, self._loggers))
                or self._streams != (sys.stdout, sys.stderr)
                or self._values != self._attributes
            )
        except Exception:  # an attribute of a handler was replaced by something that cannot be compared
            return True


def _describe(handler: logging.Handler) -> list[Any]:
    formatter: Any = handler.formatter or logging.Formatter("%(message)s")
    settings = [handler.level, formatter._fmt, formatter.datefmt, _STYLES.get(type(formatter._style).__name__, "%")]
    stream = getattr(handler, "stream", None)
    for name in ("stderr", "stdout"):
        if stream is not None and stream in (getattr(sys, name), getattr(sys, f"__{name}__")):
            return [name, *settings]
    # Skip a handler that writes to os.devnull, as pytest installs. If a worker had that handler, `logging` would no
    # longer fall back to printing warnings and errors on stderr.
    if isinstance(handler, logging.FileHandler) and handler.baseFilename != os.devnull:
        if stream is not None:
            # Switch the driver's file to append mode, so that the driver and its workers do not overwrite each other's
            # lines.
            fcntl.fcntl(stream, fcntl.F_SETFL, fcntl.fcntl(stream, fcntl.F_GETFL) | os.O_APPEND)
        return [handler.baseFilename, *settings]
    return []


def take_over(config: dict[str, Any], *, elsewhere: bool) -> None:
    """Give the loggers of this worker the levels and handlers of the driver.

    Args:
        config: what `state` returned in the driver.
        elsewhere: the driver runs on another host, so its handlers for unshared files are redirected to stderr.
    """
    for name in {*_configured, *config}:
        logger = logging.getLogger(name)
        logger.handlers = [handler for handler in logger.handlers if not isinstance(handler, _ProgramHandler)]
        level, logger.propagate, handlers = config.get(name, (logging.NOTSET, True, ()))
        logger.setLevel(level)
        for target, *settings in handlers:
            is_unreachable = elsewhere and os.sep in target and not shared.contains(shared.locate(target))
            logger.addHandler(_ProgramHandler(logger, "stderr" if is_unreachable else shared.locate(target), *settings))
    _configured[:] = config


class _ProgramHandler(logging.StreamHandler[Any]):
    """Mirrors one of the driver's handlers: it writes in the same format, to the same stream or file."""

    def __init__(
        self, logger: logging.Logger, target: str, level: int, form: str, dates: str | None, style: Any
    ) -> None:
        self._logger = logger
        self._file: logging.Handler | None = None
        if os.sep in target:
            from logging.handlers import WatchedFileHandler  # slow to import

            self._file = WatchedFileHandler(target, delay=True)
        super().__init__(None if self._file else getattr(sys, target))
        self.setLevel(level)
        self.setFormatter(logging.Formatter(form, dates, style, validate=False))

    def emit(self, record: logging.LogRecord) -> None:
        """Write a log record. To avoid duplicates, skip it if the logger is not the root and has its own handler."""
        if self._logger is logging.root or all(
            isinstance(handler, _ProgramHandler) for handler in self._logger.handlers
        ):
            if self._file is None:
                super().emit(record)
            else:
                # This handler serves as the formatter, which works because a formatter needs only a `format` method.
                self._file.setFormatter(self)  # type: ignore[arg-type]
                self._file.emit(record)

    def format(self, record: logging.LogRecord) -> str:
        """Format a log record, substituting "-" for fields that only the driver's logging filters would add."""
        while True:
            try:
                return super().format(record)
            except ValueError as error:
                missing = error.__context__
                if not isinstance(missing, KeyError) or hasattr(record, missing.args[0]):
                    raise
                setattr(record, missing.args[0], "-")
