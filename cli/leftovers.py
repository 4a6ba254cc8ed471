"""`zmesh leftovers`: lists or removes the files that tasks wrote and that stayed on their hosts."""

import shlex
import sys
from collections.abc import Callable
from typing import Any

import click

from zmesh.exceptions import NotRunningError

from .formatting import plain, size
from .options import NODE

Row = tuple[str, str, int]  # a file's host, path and size


@click.command(short_help="List the files of tasks that stayed on their hosts.")
@NODE
@click.option("--remove", is_flag=True, help="Delete the files, except those of running tasks, jobs and actors.")
def leftovers(name: str, remove: bool) -> None:
    """List the files that jobs and tasks wrote in a copy of a directory, and that nobody has fetched.

    They are never deleted automatically. Each line has a file's size and HOST:PATH. Without a node, only this host is
    searched.

    With --remove, the lines name the files that were deleted.

    Exits with 1 if a host could not be searched.
    """
    from zmesh._api import internal, job_files

    problems: list[str] = []
    try:
        internal.init_for_any_python("auto" if name == "default" else name)
    except NotRunningError:
        if name != "default":
            raise
        click.echo("zmesh: no node is running here, so only this host is searched", err=True)
        managers, names = dict[str, Any](), dict[str, str]()
    else:
        from zmesh._jobs.downloads import all_managers

        managers, names = all_managers()
        notice = "Hosts whose nodes are stopped are not searched: run `zmesh leftovers` there"
        click.echo(plain(f"zmesh: the mesh has the hosts {', '.join(sorted({*names.values()}))}. {notice}"), err=True)

    def everywhere(function: Callable[[], Any]) -> list[Any]:
        from zmesh._jobs import hosts

        results, errors = hosts.ask(managers, function)
        silent = names.keys() - results.keys()
        problems.extend(f"{names[node]} was not searched: {errors.get(node, 'no reply')}" for node in silent)
        return sorted({row for listed in (*results.values(), function()) for row in listed or ()})

    rows = everywhere(job_files.list_leftovers)
    remaining: list[Row] = []
    if remove:
        everywhere(job_files.remove_leftovers)
        remaining = everywhere(job_files.list_leftovers)
    if remove and (rows or remaining):
        _print_removed(rows, remaining)
    elif rows:
        _print_files(rows)
        _print_commands(rows[0], name)
    elif not problems:
        click.echo("no files of tasks were found", err=True)
    for problem in sorted({*problems}):
        click.echo(f"zmesh: {problem}", err=True)
    sys.exit(1 if problems else 0)


def _print_files(rows: list[Row]) -> None:
    for host, path, nbytes in rows:
        click.echo(plain(f"{size(nbytes):>9}  {host}:{path}"))


def _print_removed(before: list[Row], remaining: list[Row]) -> None:
    kept = {(host, path) for host, path, _ in remaining}
    _print_files([(host, path, nbytes) for host, path, nbytes in before if (host, path) not in kept])
    if kept:
        hosts = ", ".join(sorted({host for host, _ in kept}))
        click.echo(plain(f"zmesh: files stay on {hosts}: they are in use or protected"), err=True)
    else:
        click.echo(f"removed {size(sum(nbytes for _, _, nbytes in before))}", err=True)


def _print_commands(example: Row, name: str) -> None:
    host, path, _ = example
    click.echo(plain(f"To fetch a file:  scp {shlex.quote(f'{host}:{path}')} ."), err=True)
    click.echo(plain(f"To remove it:     zmesh exec {shlex.quote(host)} -- rm {shlex.quote(path)}"), err=True)
    node = "" if name == "default" else f" --node {shlex.quote(name)}"
    click.echo(plain(f"To remove all:    zmesh leftovers --remove{node}"), err=True)
