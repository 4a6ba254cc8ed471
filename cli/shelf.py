"""`zmesh put`, `get`, `cat`, `drop`: data that stays in the mesh between commands, known by a name.

A detached actor holds the references. The bytes lie in the stores of the nodes, and are read where they are needed.
"""

import contextlib
import os
import secrets
import sys
from collections.abc import Iterator
from typing import Any, BinaryIO

import click

from zmesh.exceptions import ActorNotFoundError, ConfigError, MeshError, NotRunningError, ObjectLostError

PART_BYTES = 8 << 20
_NAME, _NAMESPACE = "files of `zmesh put`", "zmesh"  # `zmesh down` says the name
_FILE = click.argument("names", metavar="NAME...", nargs=-1, required=True)


class Shelf:
    """Holds the parts of each file: {name: (the file's name, references)}."""

    def __init__(self) -> None:
        self._held: dict[str, tuple[str, list[Any]]] = {}

    def put(self, name: str, file: str, parts: list[Any]) -> None:
        """Hold one."""
        self._held[name] = file, parts

    def take(self, name: str) -> tuple[str, list[Any]] | None:
        """Return one; None if there is none of that name."""
        return self._held.get(name)

    def files(self) -> dict[str, str]:
        """Return {name: the file's name} of all."""
        return {name: file for name, (file, _) in self._held.items()}

    def drop(self, name: str) -> bool:
        """Let go of one; returns whether it was there."""
        return self._held.pop(name, None) is not None


def _shelf(*, make: bool = False) -> Any:
    import zmesh

    try:
        zmesh.init("auto", namespace=_NAMESPACE)
    except NotRunningError:
        raise NotRunningError("no node of this user runs here to keep data: start one with `zmesh up`") from None
    if make and zmesh.api.auto_init().information.get("relay"):
        raise ConfigError("what a guest puts would end with this command: run it on a host of the mesh")
    if make:
        return zmesh.remote(Shelf).options(name=_NAME, get_if_exists=True, lifetime="detached", num_cpus=0).remote()
    try:
        return zmesh.get_actor(_NAME)
    except ActorNotFoundError:
        raise ActorNotFoundError("nothing was put into this mesh yet: see `zmesh put --help`") from None


def _parts(name: str) -> tuple[str, Iterator[bytes]]:
    import zmesh

    found = zmesh.get(_shelf().take.remote(name))
    if found is None:
        raise MeshError(f"there is nothing named {name}; `zmesh put --list` prints what there is")
    file, parts = found

    def read(part: Any) -> bytes:
        try:
            return bytes(zmesh.get(part))
        except ObjectLostError:
            raise MeshError(f"{name} is lost, as the node at which it was put is gone: put it again") from None

    return file, map(read, parts)


@click.command(short_help="Keep files in the mesh, and print their names there.")
@click.option("--name", help="What to call it, instead of what has that name; a new name by default.")
@click.option(
    "--list", "lists", is_flag=True, help="Put nothing, and print what there is, with the names of the files."
)
@click.argument("files", type=click.File("rb"), nargs=-1)
def put(name: str | None, lists: bool, files: tuple[BinaryIO, ...]) -> None:
    """Keep FILES, or standard input, in the mesh until `zmesh drop`, and print what `get` and `cat` call them.

    \b
    ref=$(zmesh put table.csv)
    zmesh map 'zmesh cat '$ref' | grep -c {}' ::: rain snow sun
    """
    import zmesh

    if name is not None and len(files) > 1:
        raise ConfigError("--name names one file")
    if name == "":
        raise ConfigError("--name is empty: leave it out for a new name")
    if lists:
        with contextlib.suppress(ActorNotFoundError):
            for called, name_of_file in zmesh.get(_shelf().files.remote()).items():
                click.echo(f"{called}\t{name_of_file}")
        return
    shelf = _shelf(make=True)
    for file in files or (sys.stdin.buffer,):
        called = name or secrets.token_hex(6)
        parts = [zmesh.put(part) for part in iter(lambda: file.read(PART_BYTES), b"")]  # noqa: B023  # used at once
        name_of_file = os.path.basename(called if file is sys.stdin.buffer else str(file.name))
        zmesh.get(shelf.put.remote(called, name_of_file, parts))
        click.echo(called)


@click.command()
@_FILE
def cat(names: tuple[str, ...]) -> None:
    """Write what was put to standard output."""
    for name in names:
        for part in _parts(name)[1]:
            sys.stdout.buffer.write(part)
    sys.stdout.buffer.flush()


@click.command()
@click.option(
    "-o",
    "--output",
    metavar="FILE",
    type=click.Path(),
    help="Where to; by default a file of the name it had, if none is there.",
)
@click.argument("name")
def get(name: str, output: str | None) -> None:
    """Write what was put to a file."""
    file, parts = _parts(name)
    with click.open_file(output, "wb") if output else open(file, "xb") as target:
        target.writelines(parts)
    if output is None:
        click.echo(file)


@click.command()
@_FILE
def drop(names: tuple[str, ...]) -> None:
    """Let go of what was put, so that its memory is free."""
    import zmesh

    shelf = _shelf()
    missing = [name for name in names if not zmesh.get(shelf.drop.remote(name))]
    if missing:
        raise MeshError(f"there is nothing named {', '.join(missing)}")
