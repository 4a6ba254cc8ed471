"""Runs a command group as a program: standard streams, error messages and exit codes."""

import atexit
import contextlib
import io
import os
import sys
from typing import Any

import click

from zmesh.exceptions import AlreadyRunningError, ConfigError, MeshError


class Program(click.Group):
    """A group that reports errors as a message on stderr instead of a traceback.

    The exit code is 1 for a MeshError or an I/O error, 2 for a ConfigError, 3 for an AlreadyRunningError, and 130 after
    Ctrl-C.
    """

    def main(self, *args: Any, **extra: Any) -> Any:
        """Run the command line. Closed standard streams are tolerated, and an I/O error exits with 1."""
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
            return self._flushed(*args, **extra) if args or extra else self._run_program()
        except OSError as error:
            nowhere = os.open(os.devnull, os.O_WRONLY)  # otherwise the interpreter retries the write at exit
            os.dup2(nowhere, 1)
            try:
                click.echo(f"zmesh: {error.filename or 'write error'}: {error.strerror}", err=True)
            except OSError:
                os.dup2(nowhere, 2)
            sys.exit(1)

    def _flushed(self, *args: Any, **extra: Any) -> Any:
        try:
            return super().main(*args, **extra)
        finally:
            if sys.stdout is not None:
                sys.stdout.flush()

    def _run_program(self) -> Any:
        """Run as the process's only work, and exit without finalizing the interpreter.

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
            return self._flushed()
        except SystemExit as end:
            code = 0 if end.code is None else end.code
            raise

    def invoke(self, ctx: click.Context) -> Any:
        """Run a subcommand, and turn its errors into a message and an exit code."""
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            ctx.exit(130)
        except AlreadyRunningError as error:
            click.echo(f"zmesh: {error}", err=True)
            ctx.exit(3)
        except ConfigError as error:
            click.echo(f"zmesh: {error}", err=True)
            ctx.exit(2)
        except MeshError as error:
            click.echo("\n".join([f"zmesh: {error}", *getattr(error, "__notes__", ())]), err=True)
            ctx.exit(1)
