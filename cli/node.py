"""`zmesh up` and `zmesh down`: start and stop nodes."""

import json
import re
from typing import TYPE_CHECKING, Any

import click

from zmesh.exceptions import ConfigError

from .options import NODE, Duration, Size

if TYPE_CHECKING:
    from zmesh.lifecycle import StoppedNode

_SETTING_NAMES = {  # {option of `zmesh up`: its setting}, where the names differ
    "store_memory": "store_bytes",
    "spill_dir": "spill_directory",
    "spill_max": "spill_bytes_max",
    "dashboard_port": "dashboard",
}


def _label(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not key or not equals:
        raise ConfigError(f"--label must have the form KEY=VALUE; got {text!r}")
    return key, value


def _name_on_hosts(name: str) -> str:
    """Return the name of the nodes that --hosts refers to. An address in ZMESH_NODE is meant for programs."""
    is_address = ":" in name or "," in name or re.fullmatch(r"\d+(\.\d+){3}", name)
    source = click.get_current_context().get_parameter_source("name")
    return "default" if source is click.core.ParameterSource.ENVIRONMENT and is_address else name


@click.command(short_help="Start a node, or join an existing mesh.")
@click.option("--host", metavar="ADDR", help="Local address to listen on, or auto to detect one. Default: 127.0.0.1.")
@click.option(
    "--hosts", metavar="A,B|FILE", help="Start a node on each of these hosts over SSH, instead of on this host."
)
@click.option(
    "--install",
    is_flag=True,
    help="With --hosts, first give each host this Python environment, and restart its node if that has changed. "
    "With another version of zmesh, all nodes restart together.",
)
@click.option(
    "-y", "--yes", is_flag=True, help="With --install, do not ask before a change of version stops running work."
)
@click.option(
    "--port",
    type=click.IntRange(1, 65533),
    metavar="PORT",
    help="First of three consecutive ports to use. Default: 27700, or the next free ones.",
)
@click.option(
    "--advertise", metavar="ADDR", help="Address at which other nodes reach this node. Default: the --host address."
)
@click.option(
    "--join",
    multiple=True,
    metavar="ADDR[:PORT]",
    help="Join the mesh of this live member, given as an address or as the name of a local node. Repeatable.",
)
@click.option(
    "--key-file", metavar="FILE", help="Existing keyring file to use. Default: the path printed by `zmesh key path`."
)
@click.option(
    "--label", "labels", multiple=True, metavar="KEY=VALUE", help="Node label that tasks can select. Repeatable."
)
@click.option(
    "--trusted-network",
    is_flag=True,
    help="Let training frameworks open ports that have no authentication. Anyone who reaches them may run code.",
)
@click.option(
    "--name", default="default", show_default=True, envvar="ZMESH_NODE", metavar="NAME", help="Name of the node."
)
@click.option("--num-cpus", type=click.FloatRange(min=0), metavar="N", help="Number of CPUs to offer. Default: all.")
@click.option("--num-gpus", type=click.IntRange(min=0), metavar="N", help="Number of GPUs to offer. Default: all.")
@click.option(
    "--resources", default="{}", metavar="JSON", help="Custom resources to offer, e.g. '{\"disk\": 2}'. Default: none."
)
@click.option(
    "--store-memory",
    type=Size(),
    metavar="SIZE",
    help="Size of the shared-memory object store, e.g. 2G. Default: 30% of memory.",
)
@click.option(
    "--spill-dir", metavar="DIR", help="Directory to spill objects to when the store is full. Default: under ~/.cache."
)
@click.option(
    "--spill-max", type=Size(), metavar="SIZE", help="Maximum total size of spilled objects. 0 disables spilling."
)
@click.option(
    "--spill-compression",
    type=click.Choice(["none", "lz4"]),
    default="none",
    show_default=True,
    help="Compression of spilled objects.",
)
@click.option(
    "--memory-limit",
    type=Size(),
    metavar="SIZE",
    help="Maximum memory that the node's tasks may use in total. Default: all available memory.",
)
@click.option(
    "--preload",
    multiple=True,
    metavar="MODULE",
    help="Import MODULE once, and share it between all workers. Repeatable.",
)
@click.option(
    "--dashboard",
    "dashboard_port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Also serve the dashboard, on PORT.",
)
@click.option(
    "--leave-when",
    metavar="CMD",
    help="Run the shell command CMD every 5 s, and leave the mesh gracefully once it succeeds.",
)
@click.option(
    "--leave-within",
    type=Duration(),
    metavar="TIME",
    help="Time allowed for leaving the mesh after --leave-when or SIGTERM. Default: 62s.",
)
@click.option(
    "--give-up",
    type=Duration(),
    metavar="TIME",
    help="Stop trying to reach the --join members after TIME. Default: 10s.",
)
@click.option("--foreground", is_flag=True, help="Run in the foreground until Ctrl-C.")
def up(
    name: str, join: tuple[str, ...], hosts: str | None, install: bool, yes: bool, foreground: bool, **options: Any
) -> None:
    """Start a node on this host.

    The node forms a new mesh, or joins an existing one with --join. With --hosts, a node is started on each of the
    given hosts over SSH instead, all in one mesh.
    """
    from zmesh import lifecycle

    if yes and not install:
        raise ConfigError("--yes needs --install: nothing else asks for confirmation")
    if hosts is not None:
        from .hosts import up_on

        changes = _given_settings(options) if install else None
        up_on(hosts, _name_on_hosts(name), join, foreground=foreground, install=changes)
        return
    if install:
        raise ConfigError("--install needs --hosts: it gives other hosts the environment of this one")
    settings = _settings(join=[lifecycle.parse_address(seed, name) for seed in join], **options)

    def announce(node: lifecycle.RunningNode) -> None:
        named = "" if name == "default" else f" --node {name}"
        how = "is up" if node.new else "is already running"
        click.echo(f"node {name} {how}: id {node.id}, pid {node.pid}, address {node.address}.")
        if join:
            click.echo(f"It is a member of the mesh of {', '.join(join)}.")
        if node.dashboard:
            click.echo(f"Dashboard: {node.dashboard}")
        click.echo(f"Stop it with: zmesh down{named}")
        if node.warning:
            click.echo(f"zmesh: {node.warning}", err=True)

    if foreground:
        _report_stopped(lifecycle.run(name, settings, announce))
    else:
        announce(lifecycle.start(name, settings))


def _given_settings(options: dict[str, Any]) -> dict[str, Any]:
    """Return only the node settings whose options the user has given."""
    context = click.get_current_context()
    source = context.get_parameter_source
    given = {
        _SETTING_NAMES.get(name, name) for name in options if source(name) is click.core.ParameterSource.COMMANDLINE
    }
    return {name: value for name, value in _settings(**options).items() if name in given}


def _settings(*, labels: tuple[str, ...], resources: str, **others: Any) -> dict[str, Any]:
    """Convert the options of `zmesh up` to node settings."""
    try:
        custom = json.loads(resources)
    except ValueError as error:
        raise ConfigError(f"--resources is not valid JSON: {error}") from None
    if not isinstance(custom, dict):
        raise ConfigError('--resources must be a JSON object, e.g. {"disk": 2}')
    if others["dashboard_port"] is not None:
        from zmesh._dashboard import check_installed

        check_installed()
    settings = {_SETTING_NAMES.get(name, name): value for name, value in others.items()}
    return settings | {"labels": dict(_label(text) for text in labels), "resources": custom}


def _report_stopped(node: "StoppedNode") -> None:
    """Report that a node has stopped and what happened to its objects. Losses are reported on stderr."""
    click.echo(f"node {node.name} is down")
    if node.moved:
        click.echo(f"{node.moved} object(s) stored only on this node were copied to other hosts")
    if node.lost:
        click.echo(f"zmesh: {node.lost} object(s) were lost", err=True)
    for note in node.notes:
        click.echo(f"zmesh: {note}", err=True)


@click.command()
@NODE
@click.option("--hosts", metavar="A,B|FILE", help="Stop the nodes on these hosts over SSH, instead of on this host.")
@click.option("--all", "everything", is_flag=True, help="Stop all of your nodes on this host.")
@click.option(
    "--now", is_flag=True, help="Stop without waiting for other hosts. Objects stored only on this node are lost."
)
@click.option("--within", type=Duration(), metavar="TIME", help="Finish stopping within TIME, e.g. 25s. Default: 65s.")
def down(name: str, hosts: str | None, everything: bool, now: bool, within: float | None) -> None:
    """Stop a node that you started, and everything that runs on it."""
    from zmesh import lifecycle

    if hosts is not None:
        from .hosts import down_on

        down_on(hosts, _name_on_hosts(name))
        return

    def tell(text: str) -> None:
        click.echo(f"zmesh: {text}", err=True)

    how: dict[str, Any] = {"now": now, "within_s": within, "tell": tell}
    stopped = lifecycle.stop_all(**how) if everything else [lifecycle.stop(name, **how)]
    for one in stopped:
        _report_stopped(one)
    if everything and not stopped:
        click.echo("you have no running nodes on this host")
