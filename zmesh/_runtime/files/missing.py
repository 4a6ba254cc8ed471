"""Explains what a task misses on another host than its program's: a file, a command, credentials or a manager."""

import contextlib
import os
import traceback

from zmesh._base.files import aws
from zmesh._base.tracebacks import as_refusal
from zmesh._runtime.share.worker import shared
from zmesh.exceptions import TaskError

_BEGINNING = "The task ran on the host "
_READ_ONLY_DATABASE = "attempt to write a readonly database"  # SQLite says so without a system call
_AUTHENTICATION = (
    "zmesh: tasks and actors do not get the key of the program's multiprocessing.Manager(); the workers of "
    "zmesh.Executor and Pool do. Use the Manager of zmesh.util.multiprocessing"
)
_MANAGER = (
    "It cannot connect to the multiprocessing manager behind a proxy: a Manager() serves only its own host. Use "
    "the Manager of zmesh.util.multiprocessing"
)

is_elsewhere = False  # whether this process works for a program on another host
limit = ""  # why it has no live files, if so
snapshot_limit = ""  # why it has a snapshot, if so


def add_note(error: BaseException) -> None:
    """If an exception is about something that this host lacks, add a note with the reason and the remedy."""
    with contextlib.suppress(Exception):  # formatting an exception runs user code, and its attributes may be frozen
        if type(error).__module__ == "multiprocessing.context" and type(error).__name__ == "AuthenticationError":
            error.add_note(_AUTHENTICATION)
        if snapshot_limit and _READ_ONLY_DATABASE in str(error):
            as_refusal(error).add_note(snapshot_limit)
        is_explained = any(str(note).startswith(_BEGINNING) for note in getattr(error, "__notes__", ()))
        if is_elsewhere and not (is_explained or isinstance(error, TaskError)) and (reason := _explain(error)):
            error.add_note(f"{_BEGINNING}{os.uname().nodename}, not on the program's own. {reason}")
    shared.explain(error)


def _explain(error: BaseException) -> str:
    cause: BaseException | None = error
    if not isinstance(error, FileNotFoundError | ConnectionRefusedError) and error.__suppress_context__:
        cause = error.__cause__ or error.__context__  # a library has replaced it with an error of its own
    if not isinstance(cause, FileNotFoundError | ConnectionRefusedError) or isinstance(cause, TaskError):
        return aws.explain(error)
    modules = [frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(cause.__traceback__)]
    if "multiprocessing.managers" in modules and modules[-1] == "multiprocessing.connection":
        return _MANAGER
    if not isinstance(cause.filename, str | bytes | os.PathLike):
        return aws.explain(error)
    name = os.fsdecode(cause.filename)
    if modules[-1:] == ["subprocess"] and os.sep not in name:
        return f"If {name} is a command, install it there, on the PATH of the node"
    path = os.path.abspath(name)
    if limit:
        return limit
    return "" if shared.contains(path) else shared.why_missing(path)
