"""`zmesh put`, `get`, `cat` and `drop`: named files that stay in the mesh between commands.

A detached actor holds the object references. The contents stay in the nodes' object stores and are fetched on demand.
"""

import contextlib
import os
import secrets
import sys
from collections.abc import Iterator
from typing import Any, BinaryIO

import click

from zmesh._base.own_work import own_work
from zmesh.exceptions import ActorNotFoundError, ConfigError, MeshError, NotRunningError, ObjectLostError

PART_BYTES = 8 << 20
_NAME, _NAMESPACE = "files of `zmesh put`", "zmesh"
_FILE = click.argument("names", metavar="NAME...", nargs=-1, required=True)


@own_work
class FileRegistry:
    """The actor that maps each stored name to the original file name and the references to the file's parts."""

    __zmesh_service__ = "the file store of `zmesh put`"

    def __init__(self) -> None:
        self._files: dict[str, tuple[str, list[Any]]] = {}

    def put(self, name: str, file: str, parts: list[Any]) -> None:
        """Store an entry, replacing any entry with the same name."""
        self._files[name] = file, parts

    def take(self, name: str) -> tuple[str, list[Any]] | None:
        """Return an entry without removing it, or None if there is none."""
        return self._files.get(name)

    def files(self) -> dict[str, str]:
        """Return the original file name of every entry."""
        return {name: file for name, (file, _) in self._files.items()}

    def drop(self, name: str) -> bool:
        """Remove an entry, and return whether it existed."""
        return self._files.pop(name, None) is not None


def _registry(*, create: bool = False) -> Any:
    import zmesh
    from zmesh._api import internal

    try:
        zmesh.init("auto", namespace=_NAMESPACE)
    except NotRunningError:
        raise NotRunningError(
            "storing data requires a running node, and you have none on this host: start one with `zmesh up`"
        ) from None
    if create and internal.node_info().relay:
        raise ConfigError("data stored by a guest would be lost when this command exits: run it on a host of the mesh")
    if create:
        return (
            zmesh.remote(FileRegistry).options(name=_NAME, get_if_exists=True, lifetime="detached", num_cpus=0).remote()
        )
    try:
        return zmesh.get_actor(_NAME)
    except ActorNotFoundError:
        raise ActorNotFoundError("no files have been stored in this mesh yet: see `zmesh put --help`") from None


def _parts(name: str) -> tuple[str, Iterator[bytes]]:
    import zmesh

    found = zmesh.get(_registry().take.remote(name))
    if found is None:
        raise MeshError(f"no stored file is named {name}; `zmesh put --list` lists the stored files")
    file, parts = found

    def read(part: Any) -> bytes:
        try:
            return bytes(zmesh.get(part))
        except ObjectLostError:
            raise MeshError(
                f"{name} is lost because the node that stored it is gone: store it again with `zmesh put`"
            ) from None

    return file, map(read, parts)


@click.command(short_help="Store files in the mesh and print their names.")
@click.option(
    "--name", metavar="NAME", help="Store the file as NAME, replacing any file of that name. Default: a random name."
)
@click.option(
    "--list",
    "lists",
    is_flag=True,
    help="List the stored files and their original file names instead of storing anything.",
)
@click.argument("files", type=click.File("rb"), nargs=-1)
def put(name: str | None, lists: bool, files: tuple[BinaryIO, ...]) -> None:
    """Store FILES, or standard input, in the mesh until `zmesh drop`.

    Prints one name per file, for use with `zmesh get` and `zmesh cat`.

    \b
    ref=$(zmesh put table.csv)
    zmesh map 'zmesh cat '$ref' | grep -c {}' ::: rain snow sun
    """
    import zmesh

    if name is not None and len(files) > 1:
        raise ConfigError("--name can be used with only one file")
    if name == "":
        raise ConfigError("--name must not be empty: omit it to get a random name")
    if lists:
        with contextlib.suppress(ActorNotFoundError):
            for called, name_of_file in zmesh.get(_registry().files.remote()).items():
                click.echo(f"{called}\t{name_of_file}")
        return
    registry = _registry(create=True)
    for file in files or (sys.stdin.buffer,):
        called = name or secrets.token_hex(6)
        parts = [zmesh.put(part) for part in iter(lambda: file.read(PART_BYTES), b"")]  # noqa: B023  # used at once
        name_of_file = os.path.basename(called if file is sys.stdin.buffer else str(file.name))
        zmesh.get(registry.put.remote(called, name_of_file, parts))
        click.echo(called)


@click.command()
@_FILE
def cat(names: tuple[str, ...]) -> None:
    """Write files stored by `zmesh put` to standard output."""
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
    help="Write to FILE. Default: the original file name, which must not exist yet.",
)
@click.argument("name")
def get(name: str, output: str | None) -> None:
    """Save the file that `zmesh put` stored as NAME to disk."""
    file, parts = _parts(name)
    with click.open_file(output, "wb") if output else open(file, "xb") as target:
        target.writelines(parts)
    if output is None:
        click.echo(file)


@click.command()
@_FILE
def drop(names: tuple[str, ...]) -> None:
    """Delete files stored by `zmesh put`, freeing their memory."""
    import zmesh

    registry = _registry()
    missing = [name for name in names if not zmesh.get(registry.drop.remote(name))]
    if missing:
        raise MeshError(f"no stored file is named {', '.join(missing)}; `zmesh put --list` lists the stored files")
