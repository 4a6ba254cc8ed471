"""Serializes task exceptions in the worker, and builds the TaskError that `get` raises.

A packed error is a msgpack list: [type name, message, function, pid, traceback, argument types, pickle or None].
"""

import os
import pickle
import re
import types
from typing import Any

import msgpack

import zmesh.exceptions
from zmesh._base.bounded import BoundedDict
from zmesh._base.escaping import escape_unprintable
from zmesh._base.shortening import PART_BYTES_MAX
from zmesh._base.tracebacks import without_notes
from zmesh._runtime.values import serialization
from zmesh._runtime.values.errors import Shortened, arguments, attributes_of, bare, clip, restore, text_of
from zmesh.exceptions import MeshError, RemoteTraceback, TaskError

ERROR_TEXT_BYTES_MAX = 64 * 1024
ERROR_PICKLE_BYTES_MAX = 1024 * 1024  # errors are sent in messages, which must stay small
ERROR_CLASSES_MAX = 1024

# Matches a traceback frame that lacks its source line. In an ExceptionGroup's traceback, frames start with "|".
_FRAME = r'(?m)^([ |]*)File "(.+)", line (\d+), in .*\n(?!\1  )'

ZMESH_DIRECTORY = os.path.dirname(os.path.abspath(zmesh.exceptions.__file__)) + os.sep

# The generated `TaskError(cls)` subclass of each exception class.
_error_classes: BoundedDict[type[BaseException], type[TaskError]] = BoundedDict(ERROR_CLASSES_MAX)


def pack_error(error: BaseException, function: str, pid: int) -> bytes:
    """Pack the error of a task for `unpack_error`. Thread-safe; runs user code; raises only a TaskInterrupt.

    An exception that cannot be pickled or holds ObjectRefs is sent as text. One above 1 MiB is shortened.

    Args:
        error: what the task raised, with its traceback.
        function: name of the remote function.
        pid: process ID of this worker.
    """
    cls = type(error)
    name = cls.__qualname__ if cls.__module__ in ("builtins", "__main__") else f"{cls.__module__}.{cls.__qualname__}"
    text = clip(text_of(error), ERROR_TEXT_BYTES_MAX)
    trace = f"On the host {escape_unprintable(os.uname().nodename)}:\n{_traceback_of(error)}"
    head = [clip(name, 1024), text, clip(function, 1024), pid, trace, _arguments_of(error)]
    return msgpack.packb([*head, _pickled_error(error)])  # type: ignore[no-any-return]  # msgpack has no types


def unpack_error(blob: bytes) -> BaseException:
    """Unpack a task's error into the exception that `get` raises. Thread-safe; runs user code; never raises.

    Returns:
        A MeshError is returned unchanged, and so is an exception whose class cannot be subclassed. Any other exception
        becomes an instance of both TaskError and its own class, such as `TaskError(ValueError)`, with the same
        attributes and message. StopIteration becomes a `TaskError(RuntimeError)` whose `cause` is the original. An
        exception that cannot be unpickled, or that would make the caller exit, becomes a plain TaskError that names its
        class. An error that passed through several tasks reports the function and pid of the task that first raised it.
        `__cause__` holds the task's traceback.
    """
    try:
        # `*_` skips the argument types, which stored errors of format 1 do not have.
        name, text, function, pid, traceback_text, *_, pickled = msgpack.unpackb(blob)
        traceback_text = re.sub(_FRAME, _with_source, traceback_text)
        cause = _loaded_error(pickled)
        if isinstance(cause, TaskError):
            cause.__dict__["traceback_text"] = traceback_text
        elif not isinstance(cause, MeshError):
            cause = _task_error(cause, name, text, function, pid, traceback_text)
        object.__setattr__(cause, "__cause__", RemoteTraceback(without_notes(traceback_text, cause)))
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        return TaskError(f"the task failed, and its error cannot be unpacked: {clip(text_of(error), 1024)}")
    return cause


def describe_error(blob: bytes) -> tuple[str, str, str]:
    """Return (class name, traceback, argument types) of a packed error, as strings. Runs no user code."""
    name, _, _, _, traceback_text, argument_types, _ = msgpack.unpackb(blob)
    return name, re.sub(_FRAME, _with_source, traceback_text), argument_types


def error_message(blob: bytes) -> str:
    """Return the class name and the message of a packed error, as the end of its traceback has them."""
    name, message, *_ = msgpack.unpackb(blob)
    return f"{name}: {message.lstrip()}" if message else str(name)


def _with_source(frame: re.Match[str]) -> str:
    """Add the source line to a frame.

    The worker cannot read the line itself if the source is in a notebook or on another host.
    """
    import linecache

    indent, path, line_number = frame.groups()
    line = linecache.getline(path, int(line_number)).strip()
    return f"{frame.group()}{indent}  {line}\n" if line else frame.group()


def _task_error(
    cause: BaseException | None, name: str, text: str, function: str, pid: int, traceback_text: str
) -> BaseException:
    details = {"cause": cause, "function": function, "traceback_text": traceback_text, "pid": pid}
    error = None
    if isinstance(cause, StopIteration):
        # StopIteration would silently end an iterator that calls `get` (PEP 479), and asyncio futures cannot carry it.
        detail = text_of(cause)
        text = f"{function} raised {type(cause).__name__}{detail and ': '}{clip(detail, ERROR_TEXT_BYTES_MAX)}"
        cause = RuntimeError(text)
    # Raising one of these classes from `get` would make the caller exit instead of reporting the error.
    if cause is not None and not isinstance(cause, SystemExit | KeyboardInterrupt | GeneratorExit):
        try:
            error = _combined(cause)
            error.__dict__["_zmesh_text"] = text
        except Exception:
            # Subclassing, instantiating or copying a user's exception may fail. Fall back to the exception itself.
            if isinstance(cause, Exception):
                return cause
    if error is None:
        error = TaskError(f"{name}: {text}" if text else name)
    error.__dict__.update(details)
    return error


def _combined(cause: BaseException) -> TaskError:
    """Copy `cause` into an exception that is an instance of both TaskError and `type(cause)`.

    The attributes are copied directly, without a call to `__init__`.
    """
    error: TaskError = bare(_task_error_class(type(cause)), arguments(cause))
    restore(error, attributes_of(cause))
    return error


class _Combined(TaskError):
    """The first base class of `TaskError(cls)`. It bypasses hooks in `cls` that could block subclassing or raising."""

    def __init_subclass__(cls) -> None:
        """Skip the hook of the user's class, which may require keywords, register subclasses or refuse them."""

    def __setattr__(self, name: str, value: Any) -> None:
        # add_note() and contextlib assign `__notes__` and `__traceback__`, which a frozen class may refuse.
        if name.startswith("__"):
            object.__setattr__(self, name, value)
        else:
            super().__setattr__(name, value)


def _task_error_class(cls: type[BaseException]) -> type[TaskError]:
    combined = _error_classes.get(cls)
    if combined is None:
        name = f"TaskError({cls.__name__})"
        body = {
            "__doc__": f"A {cls.__name__} that was raised in a task.",
            "__module__": TaskError.__module__,
            "__qualname__": name,
            # Use the message from the task. An instance that user code creates, as in `raise type(error)(text)`, has no
            # such message, and uses the `__str__` of the user's class.
            "__str__": lambda self: vars(self)["_zmesh_text"] if "_zmesh_text" in vars(self) else cls.__str__(self),
            "__reduce_ex__": _reduce_task_error,
        }
        combined = types.new_class(name, (_Combined, cls), {}, lambda namespace: namespace.update(body))
        _error_classes[cls] = combined
    return combined


def _reduce_task_error(error: TaskError, _: object) -> tuple[Any, ...]:
    """Pickle a TaskError as a call to `unpack_error`, so that unpickling works even if the cause cannot be loaded."""
    pickled = None if error.cause is None else _pickled_error(error.cause)
    details = [str(error), error.function, error.pid, error.traceback_text, ""]
    return unpack_error, (msgpack.packb([type(error.cause).__qualname__, *details, pickled]),)


def _pickled_error(error: BaseException) -> bytes | None:
    try:
        data, refs = serialization.dumps_error(error)
        if len(data) > ERROR_PICKLE_BYTES_MAX:
            data, refs = serialization.dumps_error(Shortened(error, PART_BYTES_MAX))
    except BaseException:  # a failure in the exception's `__reduce__` must not hide the task's own error
        return None
    return None if refs or len(data) > ERROR_PICKLE_BYTES_MAX else data


def _loaded_error(pickled: bytes | None) -> BaseException | None:
    if pickled is None:
        return None
    try:
        error = pickle.loads(pickled)
    except KeyboardInterrupt:
        raise  # the user pressed Ctrl-C in this process
    except BaseException:  # the class may be unknown here, or its `__init__` may raise anything
        return None
    return error if isinstance(error, BaseException) else None


def _traceback_of(error: BaseException) -> str:
    """Return the formatted traceback. Frames of zmesh are left out, unless there are no others."""
    import traceback

    try:
        # Skip the worker's own frames at once, because looking up their source positions is slow.
        trace = _first_user_frame(error) or error.__traceback__
        summary = traceback.TracebackException(type(error), error, trace, compact=True)
        todo = [summary]
        while todo:
            part = todo.pop()
            frames = [frame for frame in part.stack if not frame.filename.startswith(ZMESH_DIRECTORY)]
            if frames:
                part.stack = traceback.StackSummary.from_list(frames)
            todo += [other for other in (part.__cause__, part.__context__, *(part.exceptions or ())) if other]
        return clip("".join(summary.format()), ERROR_TEXT_BYTES_MAX)
    except BaseException:  # `__str__` and `__repr__` of the classes may raise anything
        return f"{type(error).__qualname__} (its traceback cannot be formatted)\n"


def _first_user_frame(error: BaseException) -> types.TracebackType | None:
    """Return the outermost traceback entry that is not in zmesh, if there is one."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_code.co_filename.startswith(ZMESH_DIRECTORY):
        trace = trace.tb_next
    return trace


def _arguments_of(error: BaseException) -> str:
    """Describe the failed function's arguments by type and size, as in `rows: list of 3`. Values are never shown."""
    trace = _first_user_frame(error)
    if trace is None:
        return ""
    code, values = trace.tb_frame.f_code, trace.tb_frame.f_locals
    names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    try:
        return clip(", ".join(f"{name}: {_describe_argument(values[name])}" for name in names if name in values), 400)
    except BaseException:  # a user-defined `__len__` may raise anything
        return ""


def _describe_argument(value: Any) -> str:
    """Return an argument's type, with its length or shape if that is cheap to find."""
    name = type(value).__qualname__
    if isinstance(value, str | bytes | list | tuple | dict | set | frozenset):
        return f"{name} of {len(value):,}"
    shape = getattr(value, "shape", None) if hasattr(type(value), "shape") else None  # arrays and similar types
    return f"{name} {shape}" if isinstance(shape, tuple) else name
