"""`ray start`, `ray stop` and `ray symmetric-run`."""

import contextlib
import os
import secrets
import signal
import subprocess
import sys
import time
from typing import Any

import click

from zmesh import lifecycle
from zmesh._api import cluster
from zmesh._base.log import warn
from zmesh._options.init import check_resources_and_labels
from zmesh._options.limits import HEAD_LABEL, is_amount
from zmesh.as_ray import _nodes
from zmesh.exceptions import AlreadyRunningError, ConfigError, MeshError, NotRunningError

from . import address_file
from .options import ignored, json_object, output_options, yaml_file

HEAD_TIMEOUT_S = 60.0  # scripts often start the head and the workers at the same time
GRACE_S = 16
_RESOURCE_OPTIONS = {"CPU": "num_cpus", "GPU": "num_gpus", "memory": "memory", "object_store_memory": "store_bytes"}
_NO_DASHBOARD = "run `zmesh dashboard` for a dashboard"


def _labels(text: str) -> dict[str, str]:
    if text.lstrip().startswith("{"):
        return json_object(text)
    pairs = [pair.partition("=") for pair in text.split(",") if pair]
    return {key.strip(): value.strip() for key, _, value in pairs}


@click.command()
@click.option("--head", is_flag=True, help="Start the first node of a cluster.")
@click.option("--address", help="HOST:PORT of the head to join.")
@click.option("--port", type=int, help="First of the head's three ports, or 0 for any. Default: 6379.")
@click.option("--node-ip-address", help="Address to listen on. Default: one that other hosts can reach.")
@click.option("--num-cpus", type=float, help="Number of CPUs to offer.")
@click.option("--num-gpus", type=int, help="Number of GPUs to offer.")
@click.option("--memory", type=int, help="Bytes of memory to offer.")
@click.option("--resources", type=json_object, help="Custom resources to offer.")
@click.option("--labels", type=_labels, metavar="KEY=VALUE,...", help="Labels of the node.")
@click.option("--labels-file", type=yaml_file, help="File with further labels.")
@click.option("--object-store-memory", "store_bytes", type=int, help="Size of the object store in bytes.")
@click.option("--object-spilling-directory", "spill_directory", help="Directory to spill objects to.")
@click.option("--temp-dir", help="Directory for ray_current_cluster, the file with the head's address.")
@click.option("--block", is_flag=True, help="Run until the node stops, and stop it on SIGTERM or Ctrl-C.")
@click.option("--dashboard-port", type=int, hidden=True)
@click.option("--ray-client-server-port", type=int, hidden=True)
@click.option("--disable-usage-stats", is_flag=True, hidden=True, expose_value=False)  # zmesh sends none
@click.option("--enable-object-reconstruction", is_flag=True, hidden=True, expose_value=False)  # always on
@ignored(_NO_DASHBOARD, "--include-dashboard", type=bool)
@ignored(_NO_DASHBOARD, "--dashboard-host --metrics-export-port --proxy-server-url")
@ignored("nodes authenticate each other with the key of `zmesh key path`", "--redis-username --redis-password")
@ignored(
    "see docs/operations/clusters.md for the ports that a node uses",
    "--redis-shard-ports --object-manager-port --node-manager-port --gcs-server-port --min-worker-port "
    "--max-worker-port --worker-port-list --dashboard-agent-listen-port --dashboard-agent-grpc-port "
    "--dashboard-grpc-port --runtime-env-agent-port",
)
@ignored(
    "zmesh has no such setting",
    "--node-name --plasma-directory --autoscaling-config --system-config --tracing-startup-hook --storage "
    "--include-log-monitor --system-reserved-cpu --system-reserved-memory --cgroup-path",
)
@ignored(
    "zmesh has no such setting",
    "--no-redirect-output --no-monitor --ray-debugger-external --enable-resource-isolation",
    is_flag=True,
)
@output_options
def start(block: bool, **options: Any) -> None:
    """Start a node on this host. Ray's other options are accepted with a warning."""
    _start(_settings(HEAD_TIMEOUT_S, **options), block=block)


def _settings(timeout_s: float, *, head: bool, address: str | None, port: int | None, **options: Any) -> dict[str, Any]:
    """Convert the options of `ray start` to the settings of a node. For a worker, this waits for the head."""
    if head == bool(address):
        raise ConfigError("give either --head, to start a cluster, or --address=HOST:PORT, to join one")
    if port is not None and not head:
        raise ConfigError("--port requires --head")
    dashboard_port, client_port = options.pop("dashboard_port"), options.pop("ray_client_server_port")
    if dashboard_port:
        warn("ray.ignored_option", f"--dashboard-port opens no port, but job commands accept its URL: {_NO_DASHBOARD}")
    if client_port:
        warn(
            "ray.ignored_option",
            "--ray-client-server-port opens no port: from hosts without a node, connect to the head's --port",
        )
    labels = (options.pop("labels_file") or {}) | (options["labels"] or {}) | _overrides("RAY_OVERRIDE_LABELS")
    labels |= {HEAD_LABEL: "true"} if head else {}
    for name, amount in _overrides("RAY_OVERRIDE_RESOURCES").items():
        if not is_amount(amount):
            raise ConfigError(f"RAY_OVERRIDE_RESOURCES: {name} must be a non-negative number; got {amount!r}")
        if name in _RESOURCE_OPTIONS:
            options[_RESOURCE_OPTIONS[name]] = amount if name in ("CPU", "GPU") else int(amount)
        else:
            options["resources"] = (options["resources"] or {}) | {name: amount}
    temp_dir = options.pop("temp_dir")
    host = _nodes.listen_host(options.pop("node_ip_address"), is_head=head)
    settings = options | check_resources_and_labels(options["resources"], labels) | {"host": host}
    # With the token, `lifecycle.start` never takes a running node for this one.
    ports = [dashboard_port or 8265, client_port]
    settings["ray"] = {"head": head, "ports": ports, "token": secrets.token_hex(4), "temp_dir": temp_dir}
    if address:
        return settings | {"join": [_nodes.wait_for_head(address, timeout_s)]}
    return settings | {"port": _nodes.HEAD_PORT if port is None else port or None}


def _overrides(variable: str) -> dict[str, Any]:
    """Return the JSON object in an environment variable that takes precedence over the options."""
    try:
        return json_object(os.environ.get(variable) or "{}")
    except ValueError as error:
        raise ConfigError(f"{variable} is invalid: {error}") from None


def _start(settings: dict[str, Any], *, block: bool) -> str:
    """Start a node, and return its name. The first on a host is "default", so that zmesh's own commands find it."""

    def announce(node: lifecycle.RunningNode) -> None:
        head = node.address if settings["ray"]["head"] else _nodes.format_address(*settings["join"][0])
        address_file.write(head, settings["ray"]["temp_dir"])
        click.echo(f"Local node IP: {cluster.host_of(node.address)}")
        click.echo(f"Ray runtime started. zmesh is standing in for it, with the node {node.name!r}.")
        if settings["ray"]["head"]:
            click.echo(f"To add a node, run\n  ray start --address='{node.address}'")
        else:
            _nodes.stop_with_head(node.name)
        if node.warning:
            warn("ray.node", node.warning)

    def start_as(name: str) -> str:
        if block:
            lifecycle.run(name, settings, announce)
            address_file.remove_if_unused()
        else:
            announce(lifecycle.start(name, settings))
        return name

    with contextlib.suppress(AlreadyRunningError):
        return start_as("default")
    return start_as(f"ray-{settings['ray']['token']}")


@click.command()
@click.option("-f", "--force", is_flag=True, help="Do not wait for other hosts.")
@click.option("-g", "--grace-period", type=click.IntRange(0), default=GRACE_S, help="Seconds to wait for other hosts.")
@output_options
def stop(force: bool, grace_period: int) -> None:
    """Stop the zmesh nodes that you have started on this host."""
    names, errors = lifecycle.running(), []
    for name in names:
        try:
            lifecycle.stop(name, now=force or not grace_period, within_s=grace_period or None)
        except NotRunningError:  # it has stopped with its head
            pass
        except (MeshError, OSError) as error:
            errors.append(f"could not stop the node {name!r}: {error}")
    address_file.remove_if_unused()
    if errors:
        raise MeshError("\n".join(errors))
    click.echo(f"Stopped all {len(names)} Ray processes." if names else "Did not find any active Ray processes.")


class _WithEntrypoint(click.Command):
    """A command that gets the words after `--` as `entrypoint`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the words before the separator."""
        end = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:end])
        ctx.params["entrypoint"] = args[end + 1 :]
        return rest


@click.command("symmetric-run", cls=_WithEntrypoint, context_settings={"ignore_unknown_options": True})
@click.option("--address", required=True, help="HOST:PORT of the head.")
@click.option("--min-nodes", type=int, default=1, help="Number of nodes to wait for.")
@click.option("--wait-timeout", type=float, default=30, envvar="RAY_SYMMETRIC_RUN_CLUSTER_WAIT_TIMEOUT", hidden=True)
@click.argument("words", nargs=-1, type=click.UNPROCESSED, metavar="[OPTIONS OF START] -- COMMAND...")
def symmetric_run(
    address: str, min_nodes: int, wait_timeout: float, words: tuple[str, ...], entrypoint: list[str]
) -> None:
    """Start a node on each host that runs this, run COMMAND on the head, and stop the nodes."""
    if not entrypoint:
        raise ConfigError("the command is missing: put it after `--`")
    options = start.make_context("ray start", list(words)).params
    if any([options.pop("block"), options["head"], options["port"], options["node_ip_address"]]):
        raise ConfigError("symmetric-run sets --head, --port, --node-ip-address and --block itself: omit them")
    host, port = _nodes.split_address(address)
    if not _nodes.own_address(host) or (min_nodes > 1 and _nodes.is_loopback(host)):
        options.update(address=address)
        _start(_settings(wait_timeout, **options), block=True)
        return
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda number, frame: sys.exit(128 + number))
    options.update(head=True, port=port, node_ip_address=host)
    name = _start(_settings(0, **options), block=False)
    try:
        deadline = time.monotonic() + wait_timeout
        if min_nodes > 1:
            click.echo(f"Waiting up to {wait_timeout:g} s for {min_nodes} nodes to start.", err=True)
        while (count := len(cluster.resources_per_node(cluster.members_of(lifecycle.status(name))))) < min_nodes:
            if time.monotonic() > deadline:
                raise MeshError(f"only {count} of {min_nodes} nodes have started after {wait_timeout:g} s")
            time.sleep(_nodes.POLL_INTERVAL_S)
        code = subprocess.call(entrypoint, env=os.environ | {"ZMESH_NODE": name})
    finally:
        with contextlib.suppress(NotRunningError):
            lifecycle.stop(name, within_s=GRACE_S)
        address_file.remove_if_unused()
    sys.exit(code if code >= 0 else 128 - code)
