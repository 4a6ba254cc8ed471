"""`zmesh key`: create, distribute and rotate the mesh key. A key is never passed on a command line."""

import sys
from typing import BinaryIO

import click

from zmesh import keys
from zmesh._base.text import decode_settings

_FILE = click.option("--key-file", metavar="FILE", help="Keyring file. Default: the path printed by `zmesh key path`.")
_WARNING = "zmesh: this key grants shell access to every node of the mesh: treat it like a password"


@click.group()
def key() -> None:
    """Create, distribute and rotate the mesh key."""


@key.command()
@_FILE
def create(key_file: str | None) -> None:
    """Create the key for a new mesh.

    The first `zmesh up` does this automatically.
    """
    made = keys.create(key_file)
    click.echo(f"key {made.ids[0]} is in {made.path}")


@key.command()
@_FILE
def path(key_file: str | None) -> None:
    """Print the path of the keyring file."""
    click.echo(keys.path(key_file))


@key.command("export", short_help="Print the key, for `zmesh key import`.")
@_FILE
@click.option(
    "--output", metavar="FILE", help="Write the key to a new file that only you can read. Default: standard output."
)
def export_command(key_file: str | None, output: str | None) -> None:
    """Print the key as one line, for `zmesh key import` on another host.

    \b
    zmesh key export | ssh other zmesh key import
    """
    line = keys.export(key_file)
    if output is None:
        click.echo(_WARNING, err=True)
        click.echo(line)
    else:
        keys.write_private(output, line)


@key.command("import", short_help="Import the key of an existing mesh.")
@_FILE
@click.option("--force", is_flag=True, help="Overwrite the keyring even if it belongs to another mesh.")
@click.argument("file", type=click.File("rb"), default="-")
def import_command(key_file: str | None, force: bool, file: BinaryIO) -> None:
    """Import a key printed by `zmesh key export`, from FILE or standard input."""
    name = getattr(file, "name", "<stdin>")
    if name == "<stdin>" and sys.stdin.isatty():
        click.echo("paste the key, then press Ctrl-D", err=True)
    text = decode_settings(file.read(), name)
    taken = keys.import_text(text, key_file, force=force)
    click.echo(f"key {taken.ids[0]} is in {taken.path}")


@key.command()
@_FILE
@click.option("--finish", is_flag=True, help="Stop accepting older keys. Use this once every host has the new key.")
def rotate(key_file: str | None, finish: bool) -> None:
    """Create a new key.

    The old key is still accepted until you run this command with --finish.
    """
    changed = keys.rotate(key_file, finish=finish)
    click.echo(f"key {changed.ids[0]} is in {changed.path}; accepted: {', '.join(changed.ids)}")
    if finish:
        click.echo("running nodes apply this within seconds; nodes that have only older keys can no longer connect")
    else:
        click.echo(
            "copy the key to each host (zmesh key export | ssh HOST zmesh key import), then run: zmesh key rotate "
            "--finish"
        )
