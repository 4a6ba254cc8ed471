"""The base class of the command groups that run as programs."""

import functools
from typing import Any

import click

from zmesh.exceptions import MeshError

from . import process


class Program(click.Group):
    """A group that reports errors as a message on stderr instead of a traceback.

    The exit code is 1 for a MeshError or an I/O error, 2 for a ConfigError, 3 for an AlreadyRunningError, and 130 after
    Ctrl-C.
    """

    def main(self, *args: Any, **extra: Any) -> Any:
        """Run the command line."""
        return process.run(functools.partial(super().main, *args, **extra), is_whole_process=not (args or extra))

    def invoke(self, ctx: click.Context) -> Any:
        """Run a subcommand, and turn its errors into a message and an exit code."""
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            ctx.exit(process.INTERRUPTED)
        except MeshError as error:
            message, code = process.describe(error)
            click.echo(message, err=True)
            ctx.exit(code)
