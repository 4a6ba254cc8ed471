"""Runs a command as a process: standard streams, error messages and exit codes."""

import atexit
import contextlib
import io
import os
import sys
from collections.abc import Callable
from typing import Any

from zmesh.exceptions import AlreadyRunningError, ConfigError, MeshError, TaskError

INTERRUPTED = 130  # the exit code after Ctrl-C
NOT_EXECUTABLE, NOT_FOUND = 126, 127  # the exit codes of a shell


def run(command: Callable[[], Any], *, is_whole_process: bool) -> Any:
    """Call `command`. Closed standard streams are tolerated, and an I/O error exits with 1.

    Args:
        is_whole_process: Whether the command is the process's only work.
    """
    if sys.stdin is None:
        sys.stdin = open(os.devnull)  # noqa: SIM115  # open until exit
    if sys.stderr is None:
        sys.stderr = open(os.devnull, "w")  # noqa: SIM115  # open until exit
    for name in ("stdout", "stderr"):  # with PYTHONUNBUFFERED, the rest of a partial write would be dropped
        stream = getattr(sys, name)
        if isinstance(getattr(stream, "buffer", None), io.FileIO):
            stream = open(stream.fileno(), "w", 1, stream.encoding, stream.errors, closefd=False)  # noqa: SIM115  # stays
            setattr(sys, name, stream)
            setattr(sys, f"__{name}__", stream)  # or it would be closed when a command replaces it
    try:
        return _run_and_exit(command) if is_whole_process else _flushed(command)
    except OSError as error:
        nowhere = os.open(os.devnull, os.O_WRONLY)  # otherwise the interpreter retries the write at exit
        os.dup2(nowhere, 1)
        try:
            print(f"zmesh: {error.filename or 'write error'}: {error.strerror}", file=sys.stderr, flush=True)
        except OSError:
            os.dup2(nowhere, 2)
        sys.exit(1)


def become(command: tuple[str, ...], subcommand: str) -> None:
    """Replace this process by a command, or exit as a shell does if that fails."""
    import signal

    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and the command would inherit that
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)
    except (OSError, ValueError) as error:
        advice = f". Try `zmesh {subcommand} python {command[0]}`" if command[0].endswith(".py") else ""
        print(f"zmesh: cannot run {command[0]!r}: {getattr(error, 'strerror', error)}{advice}", file=sys.stderr)
        sys.exit(NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE)


def describe(error: MeshError) -> tuple[str, int]:
    """Return the message and the exit code for an error that ends a command."""
    if isinstance(error, AlreadyRunningError):
        return f"zmesh: {error}", 3
    if isinstance(error, ConfigError):
        return f"zmesh: {error}", 2
    text = str(error)
    if isinstance(error, TaskError) and error.traceback_text and not isinstance(error.cause, MeshError):
        text = error.traceback_text.strip()  # of user code, whose message alone may be a bare key
    return "\n".join([f"zmesh: {text}", *getattr(error, "__notes__", ())]), 1


def _flushed(command: Callable[[], Any]) -> Any:
    try:
        return command()
    finally:
        if sys.stdout is not None:
            sys.stdout.flush()


def _run_and_exit(command: Callable[[], Any]) -> Any:
    """Run a command, and exit without finalizing the interpreter.

    Finalization frees every object individually, which takes a sixth of the run time of `zmesh status`.
    """
    code: Any = None

    def leave() -> None:
        if isinstance(code, int):
            with contextlib.suppress(OSError):  # the interpreter reports it
                for stream in (sys.stdout, sys.stderr):
                    if stream is not None:
                        stream.flush()
                os._exit(code & 0xFF)

    atexit.register(leave)  # the first that is registered runs last
    try:
        return _flushed(command)
    except SystemExit as end:
        code = 0 if end.code is None else end.code
        raise
