"""Gives workers the levels of the driver's loggers, and has them send their records to the driver's handlers.

Records travel in a worker's stderr pipe, so they arrive before its results, and a slow handler slows the task.
"""

import contextlib
import copy
import io
import logging
import operator
import os
import sys
import weakref
from collections.abc import Callable
from typing import Any

_settings_of = operator.attrgetter("level", "propagate", "handlers", "filters")
_latest: "_Snapshot | None" = None
_configured: list[str] = []  # the loggers that have the driver's configuration
_is_fixed = False
_originals: "weakref.WeakKeyDictionary[logging.LogRecord, logging.LogRecord]" = weakref.WeakKeyDictionary()
# In a worker, sends a record to the driver. None if that may have exited, as for a detached actor.
send: Callable[[logging.LogRecord], None] | None = None


def state() -> dict[str, Any]:
    """Return the level of `logging.disable`, and {name: [level, propagate, handlers]} for the configured loggers.

    The root's name is "". `handlers` describes each handler and filter, or is None if the logger has neither.
    """
    global _latest
    latest = _latest
    if latest is None or latest.is_outdated():
        latest = _latest = _Snapshot()
    return latest.state


def expects_records() -> bool:
    """Return whether this process has told workers to send it records."""
    return _latest is not None and any(handlers is not None for _, _, handlers in _latest.state["loggers"].values())


class _Snapshot:
    """The cached logging configuration. Rebuilding it is slow, as libraries such as torch add hundreds of loggers."""

    def __init__(self) -> None:
        self._registry = logging.root.manager.loggerDict.copy()
        loggers = {"": logging.root} | {
            name: logger for name, logger in self._registry.items() if isinstance(logger, logging.Logger)
        }
        self._loggers = list(loggers.values())
        self._settings = [(one.level, one.propagate, list(one.handlers), list(one.filters)) for one in self._loggers]
        configured = {
            name: [logger.level, logger.propagate, _describe_all(logger)]
            for name, logger in loggers.items()
            if name.partition(".")[0] != "zmesh" and _settings_of(logger) != (0, True, [], [])
        }
        self.state: dict[str, Any] = {"loggers": configured, "disabled": logging.root.manager.disable}

    def is_outdated(self) -> bool:
        """Return whether a logger has changed."""
        return (
            self._registry != logging.root.manager.loggerDict
            or self._settings != list(map(_settings_of, self._loggers))
            or self.state["disabled"] != logging.root.manager.disable
        )


def _describe_all(logger: logging.Logger) -> list[str] | None:
    handlers = [handler for handler in logger.handlers if type(handler) is not logging.NullHandler]
    if not handlers and not logger.filters:
        return None
    return [*(text for handler in handlers for text in _describe(handler)), *map(_describe_filter, logger.filters)]


def _describe_filter(check: Any) -> str:
    definition = check if hasattr(check, "__qualname__") else type(check)
    return f"filter {getattr(definition, '__module__', '')}.{definition.__qualname__}"


def _describe(handler: logging.Handler) -> list[str]:
    """Return the descriptions under which another process would know a handler with the same destination."""
    places = [""]
    if isinstance(handler, logging.FileHandler):
        places = [handler.baseFilename]
        with contextlib.suppress(OSError):  # the working directory has been deleted
            places.append(os.path.relpath(handler.baseFilename))
    elif isinstance(handler, logging.StreamHandler) and isinstance(handler.stream, io.StringIO):
        places = []
    return [ascii((type(handler).__qualname__, place)) for place in places]


def take_over(config: dict[str, Any], *, is_final: bool = False) -> None:
    """Configure the loggers of this worker. `config` is what `state` returned in the driver.

    Args:
        is_final: Ignore the driver's later changes.
    """
    global _is_fixed
    if _is_fixed:
        return
    _is_fixed = is_final
    logging.disable(config["disabled"])
    for name in {*_configured, *config["loggers"]}:
        logger = logging.getLogger(name)
        level, logger.propagate, handlers = config["loggers"].get(name, (logging.NOTSET, True, None))
        logger.setLevel(level)
        own = [handler for handler in logger.handlers if not isinstance(handler, _Forwarder)]
        logger.handlers = own if handlers is None else [_Forwarder(logger, handlers), *own]
        checks = [check for check in logger.filters if not isinstance(check, _Original)]
        logger.filters = checks if handlers is None else [_Original(logger, handlers), *checks]
    _configured[:] = config["loggers"]


def is_log(path: str) -> bool:
    """In a worker, return whether one of the driver's handlers writes to the file with this absolute path."""
    endings = tuple(f", {place!a})" for place in (path, os.path.relpath(path)))  # as in `_describe`
    handlers = [handler for name in _configured for handler in logging.getLogger(name).handlers]
    return any(text.endswith(endings) for one in handlers if isinstance(one, _Forwarder) for text in one._handlers)


class _Original(logging.Filter):
    """Keeps a record as it was before the filters that a module adds on import, since the driver applies those too."""

    def __init__(self, logger: logging.Logger, descriptions: list[str]) -> None:
        super().__init__()
        self._logger, self._descriptions = logger, descriptions

    def filter(self, record: logging.LogRecord) -> bool:
        """Pass every record. This is the logger's first filter."""
        others = self._logger.filters[1:]
        if others and all(_describe_filter(check) in self._descriptions for check in others):
            _originals[record] = copy.copy(record)
        return True


class _Forwarder(logging.Handler):
    """Stands for the handlers that one logger has in the driver."""

    def __init__(self, logger: logging.Logger, handlers: list[str]) -> None:
        super().__init__()
        self._logger, self._handlers = logger, handlers

    def emit(self, record: logging.LogRecord) -> None:
        """Send a record, unless a logger further down has done so: the driver propagates it by itself."""
        logger = self._logger
        try:
            if send is None:
                if len(logger.handlers) == 1 and self._is_first(record):
                    sys.stderr.write(f"{logging.Formatter(logging.BASIC_FORMAT).format(record)}\n")
                return
            # A module that adds a handler when it is imported has done so in the driver too.
            for handler in logger.handlers[1:]:
                if any(text in self._handlers for text in _describe(handler)):
                    logger.handlers.remove(handler)
            if self._is_first(record):
                send(_originals.pop(record, record))
        except Exception:
            self.handleError(record)

    def _is_first(self, record: logging.LogRecord) -> bool:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None and logger is not self._logger:
            if any(isinstance(handler, _Forwarder) for handler in logger.handlers):
                return False
            logger = logger.parent
        return True
