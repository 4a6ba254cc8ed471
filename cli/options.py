"""Options and parameter types shared by several commands."""

import contextlib
from typing import TYPE_CHECKING

import click

from .units import parse_duration, parse_size

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem  # only needed during shell completion


def nodes(ctx: click.Context, parameter: click.Parameter, incomplete: str) -> "list[CompletionItem]":
    """Complete the name of one of this user's nodes on this host."""
    from click.shell_completion import CompletionItem

    from zmesh import lifecycle

    with contextlib.suppress(Exception):  # completion must not print errors
        return [CompletionItem(name) for name in lifecycle.running() if name.startswith(incomplete)]
    return []


NODE = click.option(
    "--node",
    "--name",
    "name",
    default="default",
    show_default=True,
    envvar="ZMESH_NODE",
    metavar="NODE",
    help="Node to connect to.",
    shell_complete=nodes,
)
JSON = click.option("--json", "as_json", is_flag=True, help="Print the full result as JSON.")


class Duration(click.ParamType):  # type: ignore[type-arg]  # not generic in older versions of click
    """A duration in seconds, written as `10`, `90s`, `10m`, `2h` or `1d`."""

    name = "time"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return the seconds."""
        if isinstance(value, float):
            return value
        try:
            return parse_duration(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Size(click.ParamType):  # type: ignore[type-arg]  # as above
    """A size in bytes, written as `500M`, `2G` or a plain number."""

    name = "size"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Return the bytes."""
        if isinstance(value, int):
            return value
        try:
            return parse_size(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
