"""Carries the log records of workers to the driver's loggers. Runs user code."""

import contextlib
import logging
import pickle
import traceback
from typing import Any

from zmesh._base.pickling import Call
from zmesh._runtime.values import by_value
from zmesh._runtime.values.main_module import PLAIN
from zmesh.exceptions import RemoteTraceback

VALUE_BYTES_MAX = 64 * 1024  # a larger argument or attribute is sent as its text


class _Text(str):
    """Stands for a value that cannot be copied, and is formatted like it."""

    __slots__ = ("representation",)
    representation: str

    def __repr__(self) -> str:
        return self.representation


def pack(record: logging.LogRecord) -> bytes:
    """Pickle a record. Its message and arguments stay apart, because filters may examine them."""
    fields = {name: _portable(value) for name, value in vars(record).items() if name not in ("args", "exc_info")}
    if isinstance(record.args, tuple):
        fields["args"] = tuple(map(_portable, record.args))
    elif isinstance(record.args, dict):
        fields["args"] = {key: _portable(value) for key, value in record.args.items()}
    else:
        fields["args"] = _portable(record.args)
    error = record.exc_info[1] if record.exc_info else None
    if error is not None:
        fields["exc_text"] = record.exc_text or logging.Formatter().formatException(record.exc_info)  # type: ignore[arg-type]
    message = None  # for the case that a stand-in does not fit its format, such as %.3f
    if record.args and not (isinstance(record.args, tuple) and all(type(value) in PLAIN for value in record.args)):
        with contextlib.suppress(Exception):  # the driver's handler will report it
            message = record.getMessage()
    return pickle.dumps((fields, _portable(error), message))


def _portable(value: Any) -> Any:
    if type(value) in PLAIN:
        return value
    data = b""
    if by_value.failure_of(value, VALUE_BYTES_MAX) is None:
        with contextlib.suppress(Exception):  # it holds a ref
            data = by_value.dumps(value)
    return Call(_restore, data, str(value), repr(value))


def _restore(data: bytes, text: str, representation: str) -> Any:
    with contextlib.suppress(Exception):  # there is no pickle, or the driver lacks a module
        return pickle.loads(data)
    stand_in = _Text(text)
    stand_in.representation = representation
    return stand_in


def handle(data: bytes) -> None:
    """Pass a worker's record to the filters and handlers of this process."""
    try:
        fields, error, message = pickle.loads(data)
        record = logging.makeLogRecord(fields)
        if message is not None:
            try:
                record.getMessage()
            except TypeError:
                record.msg, record.args = message, ()
        if record.levelname == f"Level {record.levelno}":
            record.levelname = logging.getLevelName(record.levelno)
        if isinstance(error, BaseException):
            object.__setattr__(error, "__cause__", RemoteTraceback(record.exc_text))  # it may be a frozen dataclass
            record.exc_info = type(error), error, None
        logging.getLogger(record.name).handle(record)
    except Exception:  # a filter has failed, and no caller can be told
        traceback.print_exc()
