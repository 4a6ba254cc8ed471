"""`zmesh memo`: inspect and prune the results cached by `memo=`."""

import dataclasses
import json

import click

from zmesh._memo import usage

from .formatting import ago, size, table
from .options import JSON, Size

_FOLDER = click.argument("folder", required=False)


@click.group()
def memo() -> None:
    """Inspect and prune cached task results.

    FOLDER is the directory that the program passes as memo=. Default: $ZMESH_MEMO.
    """


@memo.command("list")
@_FOLDER
@JSON
def list_command(folder: str | None, as_json: bool) -> None:
    """List the number and size of cached results per function."""
    rows = usage.summarize(usage.open_folder(folder))
    if as_json:
        click.echo(json.dumps([dataclasses.asdict(row) for row in rows], indent=2))
        return
    shown = [(row.function, row.results, size(row.nbytes), ago(row.used_s)) for row in rows]
    click.echo(table(("FUNCTION", "RESULTS", "SIZE", "LAST USED"), shown))


@memo.command(short_help="Remove the least recently used results.")
@_FOLDER
@click.option(
    "--max",
    "most",
    type=Size(),
    required=True,
    metavar="SIZE",
    help="Maximum total size of the results to keep, e.g. 50G.",
)
def trim(folder: str | None, most: int) -> None:
    """Remove the least recently used results until the rest fit in --max."""
    count, freed = usage.trim(usage.open_folder(folder), most)
    click.echo(f"removed {count} result(s), {size(freed)}")


@memo.command()
@_FOLDER
def clear(folder: str | None) -> None:
    """Remove all cached results."""
    count, freed = usage.trim(usage.open_folder(folder), 0)
    click.echo(f"removed {count} result(s), {size(freed)}")
