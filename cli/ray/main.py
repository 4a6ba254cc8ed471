"""The `ray` command. The scripts in zmesh/as_ray/bin run this module."""

import sys
from typing import Any

import click

from zmesh import as_ray
from zmesh.as_ray._core import VERSION
from zmesh.exceptions import MeshError

from ..main import main as zmesh_command  # noqa: F401  # while that is imported, the current directory is not uploaded
from ..program import Program
from .jobs import job
from .nodes import start, stop, symmetric_run
from .options import ignored
from .serve import serve
from .status import health_check, list_command, status

_ALTERNATIVES = {  # {command of Ray: that of zmesh}
    **{name: name for name in ("dashboard", "debug", "exec", "logs", "stack", "timeline")},
    "down": "down --hosts",
    "memory": "objects",
    "submit": "run",
    "summary": "top",
    "up": "up --hosts",
}


class RayProgram(Program):
    """A group with Ray's exit codes: 2 for a wrong command line, and 1 for any other error."""

    def resolve_command(self, ctx: click.Context, args: list[str]) -> Any:
        """Return a subcommand, or raise an error that names its alternative."""
        if args[0] in _ALTERNATIVES:
            ctx.fail(f"zmesh is standing in for Ray and has no `ray {args[0]}`: see `zmesh {_ALTERNATIVES[args[0]]}`")
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run a subcommand, and turn its errors into a message."""
        try:
            return click.Group.invoke(self, ctx)
        except MeshError as error:
            raise click.ClickException("\n".join([str(error), *getattr(error, "__notes__", ())])) from None


@click.group(cls=RayProgram, commands=[health_check, job, list_command, serve, start, status, stop, symmetric_run])
@click.version_option(VERSION, prog_name="ray")
@ignored("set ZMESH_LOG", "--logging-level --logging-format")
def ray() -> None:
    """Not Ray: zmesh in its place. See docs/start/coming-from-ray.md."""
    as_ray.enable()  # the script may have replaced PYTHONPATH


@ray.command("disable-usage-stats", hidden=True)
def disable_usage_stats() -> None:
    """Do nothing: zmesh sends no statistics."""


def main() -> None:
    """Run the `ray` command."""
    ray(prog_name="ray")


def serve_main() -> None:
    """Run the `serve` command."""
    ray(["serve", *sys.argv[1:]], prog_name="ray")


if __name__ == "__main__":
    main()
