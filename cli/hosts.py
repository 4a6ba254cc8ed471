"""`zmesh up --hosts` and `zmesh down --hosts`: start and stop nodes over SSH, printing one line per host."""

import sys
from typing import Any

import click

from zmesh import hosts
from zmesh.exceptions import ConfigError


def up_on(text: str, name: str, join: tuple[str, ...], *, foreground: bool, install: dict[str, Any] | None) -> None:
    """Start a node on each host, and exit with 1 if that failed for any.

    Args:
        install: With --install, the settings that the user gave, which replace those of the nodes that are restarted.
    """
    context = click.get_current_context()
    names = hosts.parse(text)
    for wrong in ("host", "advertise"):
        if context.params[wrong] is not None and len(names) > 1:
            raise ConfigError(f"--{wrong} cannot be used with several --hosts: each host has its own address")
    if foreground:
        raise ConfigError("--foreground cannot be used with --hosts: it applies only to a node on this host")
    key_file = context.params["key_file"]
    errors: dict[str, str] = {}
    if install is not None:
        from zmesh._install import rollout

        errors = rollout.install(names, name, install, _print_progress, _print_warning)
    options = _forwarded_options("hosts", "name", "join", "install")
    found = hosts._start(names, options, _print_result, name, key_file, join, errors)
    up = [one for one in found if one.address]
    if up and install is not None:
        up.sort(key=lambda result: (result.host in errors, names.index(result.host)))
        failed = f" The installation failed on {', '.join(sorted(errors, key=names.index))}." if errors else ""
        click.echo(f"{len(up)} of {len(found)} host(s) are up.{failed} Connect programs and commands with:")
        click.echo(f"export ZMESH_NODE={up[0].address}")
    elif up:
        click.echo(f"Connect programs and commands on this machine with: export ZMESH_NODE={up[0].address}")
        click.echo(f"{len(up)} of {len(found)} host(s) are up. Check them with: zmesh status --node {up[0].address}")
    sys.exit(len(up) < len(found) or bool(errors))


def down_on(text: str, name: str) -> None:
    """Stop the node of each host, and exit with 1 if that failed for any."""
    found = hosts.stop(hosts.parse(text), [*_forwarded_options("hosts", "name"), "--node", name], _print_result)
    sys.exit(any(one.failed for one in found))


def _print_progress(host: str, text: str) -> None:
    click.echo(f"{host}: {text}")


def _print_warning(host: str, text: str) -> None:
    click.echo(f"{host or 'zmesh'}: {text}".replace("\n", "\n    "), err=True)


def _print_result(result: hosts.HostResult) -> None:
    click.echo(f"{result.host}: {result.text.removeprefix('zmesh: ')}", err=result.failed)


def _forwarded_options(*without: str) -> list[str]:
    """Rebuild the options that the user passed to the current command, except for those in `without`."""
    context = click.get_current_context()
    words: list[str] = []
    for option in context.command.params:
        assert option.name is not None
        source, value = context.get_parameter_source(option.name), context.params.get(option.name)
        if option.name in without or source is None or source.name.startswith("DEFAULT"):
            continue
        flag = max(option.opts, key=len)
        if isinstance(value, bool):
            words.append(flag)
        else:
            words += [word for one in (value if isinstance(value, tuple) else (value,)) for word in (flag, str(one))]
    return words
