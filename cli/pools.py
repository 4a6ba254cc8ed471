"""`zmesh pool`: manage autoscaling pools of hosts."""

import json
import sys
import time
from typing import Any, BinaryIO

import click

from zmesh import pools
from zmesh._base.text import decode_settings
from zmesh.exceptions import ConfigError

from .options import JSON, NODE


@click.group()
def pool() -> None:
    """Manage autoscaling pools of hosts.

    The mesh starts hosts from a pool when work is waiting, and stops them when they are idle.
    """


@pool.command("apply", short_help="Create or update a pool.")
@NODE
@click.argument("file", type=click.File("rb"))
def apply_command(name: str, file: BinaryIO) -> None:
    """Create or update the pool described by the TOML file FILE.

    See docs/operations/autoscaling.md for examples.
    """
    import tomllib

    try:
        settings = tomllib.loads(decode_settings(file.read(), file.name))
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{file.name} is not valid TOML: {error}") from None
    made = pools.apply(settings, name)
    click.echo(f"pool {made['name']}: {made['min']} to {made['max']} hosts")


@pool.command("list")
@NODE
@JSON
def list_command(name: str, as_json: bool) -> None:
    """List pools and their hosts."""
    found = pools.list_pools(name)
    if as_json:
        json.dump(found, sys.stdout, indent=2)
        click.echo()
        return
    for one in found:
        click.echo(f"{one['name']}: {len(one['members'])} host(s), from {one['min']} to {one['max']}")
        if one["why"]:
            click.echo(f"  {one['why']}")
        for host in one["members"]:
            click.echo("  ".join(("", *_columns(host))).rstrip())
    if not found:
        click.echo("there are no pools: see `zmesh pool apply --help`")


def _columns(host: dict[str, Any]) -> list[str]:
    minutes = max(0.0, time.time() - host["since_s"]) / 60
    return [host["id"], f"{host['state']:8}", f"{minutes:6.1f} min", host["host"], " ".join(host["said"].split())]


@pool.command("set")
@NODE
@click.option(
    "--min",
    "least",
    type=click.IntRange(min=0),
    metavar="N",
    help="Minimum number of hosts, kept even when idle. Default: unchanged.",
)
@click.option(
    "--max", "most", type=click.IntRange(min=0), metavar="N", help="Maximum number of hosts. Default: unchanged."
)
@click.argument("pool_name", metavar="NAME")
def set_command(name: str, least: int | None, most: int | None, pool_name: str) -> None:
    """Change the size limits of a pool."""
    if least is None and most is None:
        raise ConfigError("nothing to change: give --min, --max or both")
    made = pools.resize(pool_name, name, least=least, most=most)
    click.echo(f"pool {made['name']}: {made['min']} to {made['max']} hosts")


@pool.command("remove")
@NODE
@click.argument("pool_name", metavar="NAME")
def remove_command(name: str, pool_name: str) -> None:
    """Stop a pool's hosts gracefully and remove the pool."""
    pools.remove(pool_name, name)
    click.echo(f"pool {pool_name} will be removed once its hosts have left")


@pool.command("provide", short_help="Call a provider to start or stop one host.")
@click.argument("provider", metavar="MODULE:CLASS")
@click.argument("what", type=click.Choice(["start", "stop"]))
@click.argument("words", metavar="ID [UP]", nargs=-1, required=True)
def provide_command(provider: str, what: str, words: tuple[str, ...]) -> None:
    """Call a Python provider class to start or stop one host.

    The mesh runs this command for pools that have a `provider`. The class can be imported from the current directory,
    which is the home directory when the mesh runs the command.
    """
    sys.path.insert(0, "")
    pools.provide(provider, what, *words)
