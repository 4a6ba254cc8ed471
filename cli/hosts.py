"""`zmesh up --hosts` and `zmesh down --hosts`: start and stop nodes over SSH, printing one line per host."""

import contextlib
import json
import os
import shlex
import sys
from pathlib import Path
from typing import Any

import click

from zmesh import hosts
from zmesh._version import __version__
from zmesh.exceptions import ConfigError, MeshError

from .formatting import plain

ADDRESSES_MAX = 3  # in the ZMESH_NODE that is printed

Options = dict[str, list[str]]  # the words of each option, by the name of its parameter


def up_on(text: str, name: str, join: tuple[str, ...], *, foreground: bool, install: dict[str, Any] | None) -> None:
    """Start a node on each host, and exit with 1 if that failed for any.

    Args:
        install: With --install, the settings that the user gave, which replace those of the nodes that are restarted.
    """
    names = hosts.parse(text)
    for wrong in ("host", "advertise"):
        if click.get_current_context().params[wrong] is not None and len(names) > 1:
            raise ConfigError(f"--{wrong} cannot be used with several --hosts: each host has its own address")
    if foreground:
        raise ConfigError("--foreground cannot be used with --hosts: it applies only to a node on this host")
    errors: dict[str, str] = {}
    lacking: dict[str, str] = {}
    if install is not None:
        from zmesh._install import rollout

        errors = rollout.install(
            names, name, install, join, _print_progress, _print_warning, lacking.__setitem__, _confirm
        )
    saved, given = _read_saved(name), _given_options("hosts", "name", "join", "install", "yes")
    options = _kept_options(names, saved, given, name) | given
    _, key_file = options.get("key_file", (None, None))
    found = hosts._start(names, _words(options), _print_result, name, key_file, join, errors)
    _save_options(name, saved, options, found, has_installed=install is not None)
    for host, lack in lacking.items():
        _print_warning(host, lack)
    up = [one for one in found if one.address]
    summary = f"{len(up)} of {len(found)} host(s) are up."
    if up and install is not None:
        _print_installed(summary, up, names, errors)
    elif up:
        click.echo(f"Connect programs and commands on this machine with: export ZMESH_NODE={_addresses(up)}")
        click.echo(f"{summary} Check them with: zmesh status --node {up[0].address}")
    sys.exit(len(up) < len(found) or bool(errors))


def _save_options(
    name: str, saved: dict[str, Options], options: Options, results: list[hosts.HostResult], *, has_installed: bool
) -> None:
    """Keep the options of started hosts that have an installed environment. Scripts may rely on others' defaults."""
    started = [one.host for one in results if one.address and (has_installed or " is up" in one.text)]
    if updates := {host: saved.get(host, {}) | options for host in started if has_installed or host in saved}:
        _write_saved(name, saved | updates)


def _print_installed(summary: str, up: list[hosts.HostResult], names: list[str], errors: dict[str, str]) -> None:
    """Print how to connect, preferably through the hosts on which the installation has succeeded."""
    up = sorted(up, key=lambda result: (result.host in errors, names.index(result.host)))
    failed = f" The installation failed on {', '.join(sorted(errors, key=names.index))}." if errors else ""
    click.echo(f"{summary}{failed} Connect programs and commands with:")
    click.echo(f"export ZMESH_NODE={_addresses(up)}")


def down_on(text: str, name: str) -> None:
    """Stop the node of each host, and exit with 1 if that failed for any."""
    found = hosts.stop(hosts.parse(text), [*_words(_given_options("hosts", "name")), "--node", name], _print_result)
    sys.exit(any(one.failed for one in found))


def _confirm(lines: list[str]) -> None:
    """Name what a change of version would stop, and raise MeshError unless the user agrees."""
    click.echo(f"zmesh: changing to zmesh {__version__} restarts all nodes together. That stops:", err=True)
    for line in lines:
        click.echo(f"  {plain(line)}", err=True)
    if click.get_current_context().params["yes"]:
        return
    if not (sys.stdin.isatty() and click.confirm("Go on?", err=True)):
        raise MeshError("no node was restarted. To go on, repeat the command with --yes")


def _addresses(up: list[hosts.HostResult]) -> str:
    return ",".join(result.address for result in up[:ADDRESSES_MAX])


def _print_progress(host: str, text: str) -> None:
    click.echo(f"{host}: {text}")


def _print_warning(host: str, text: str) -> None:
    click.echo(f"{host or 'zmesh'}: {text}".replace("\n", "\n    "), err=True)


def _print_result(result: hosts.HostResult) -> None:
    click.echo(f"{result.host}: {result.text.removeprefix('zmesh: ')}", err=result.failed)


def _given_options(*without: str) -> Options:
    """Rebuild the options that the user passed to the current command, except for those in `without`."""
    context = click.get_current_context()
    options: Options = {}
    for option in context.command.params:
        assert option.name is not None
        source, value = context.get_parameter_source(option.name), context.params.get(option.name)
        if option.name in without or source is None or source.name.startswith("DEFAULT"):
            continue
        flag = max(option.opts, key=len)
        values = value if isinstance(value, tuple) else (value,)
        options[option.name] = (
            [flag] if isinstance(value, bool) else [word for one in values for word in (flag, str(one))]
        )
    return options


def _words(options: Options) -> list[str]:
    return [word for words in options.values() for word in words]


def _kept_options(names: list[str], saved: dict[str, Options], given: Options, name: str) -> Options:
    """Return the earlier options that all these hosts have in common and that were not given again, and report them."""
    earlier = {host: {key: words for key, words in saved.get(host, {}).items() if key not in given} for host in names}
    first = earlier[names[0]]
    kept = {key: words for key, words in first.items() if all(one.get(key) == words for one in earlier.values())}
    if kept:
        _print_warning(
            "", f"nodes start with {shlex.join(_words(kept))}, as before. To reset, delete {_saved_path(name)}"
        )
    for host, options in earlier.items():
        if lost := _words({key: words for key, words in options.items() if key not in kept}):
            _print_warning(host, f"if its node is not running, it starts without its earlier {shlex.join(lost)}")
    return kept


def _saved_path(name: str) -> Path:
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path(state, "zmesh", f"hosts-{name}.json")


def _read_saved(name: str) -> dict[str, Options]:
    with contextlib.suppress(OSError, ValueError):
        return dict(json.loads(_saved_path(name).read_text()))
    return {}


def _write_saved(name: str, saved: dict[str, Options]) -> None:
    path = _saved_path(name)
    try:
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        path.write_text(json.dumps(saved))
    except OSError as error:
        _print_warning("", f"the options cannot be saved for the next start: {error}")
