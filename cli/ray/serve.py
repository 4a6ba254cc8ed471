"""`serve`: the commands of `zmesh serve` with Ray's options."""

import dataclasses
import json
import os
import sys
from typing import Any

import click

from zmesh._api import functions as api
from zmesh._options import environments
from zmesh.exceptions import MeshError

from ..serve import _start, build, config, deploy, run, shutdown
from ..serve_config import import_yaml
from .options import ignored, pop_runtime_env, runtime_env_options


def _use_address(context: click.Context, option: click.Parameter, address: str | None) -> None:
    if address and address != "auto":
        os.environ["ZMESH_NODE"] = address


_ADDRESS = click.option(
    "-a", "--address", envvar="RAY_DASHBOARD_ADDRESS", expose_value=False, callback=_use_address, help="Node or URL."
)
_APP_DIR = click.option(
    "-d",
    "--app-dir",
    default=".",
    expose_value=False,
    callback=lambda context, option, directory: sys.path.insert(0, os.path.abspath(directory)),
    help="Directory to import the application from.",
)


def _connect(address: str | None, options: dict[str, Any]) -> None:
    """Connect with a runtime environment, which also applies here because this process imports the application."""
    runtime_env = environments.check(pop_runtime_env(options))
    os.environ.update(runtime_env.get("env_vars", {}))
    if "working_dir" in runtime_env:
        sys.path.insert(0, runtime_env["working_dir"])
    api.init(address, runtime_env=runtime_env)


@click.group()
def serve() -> None:
    """Serve models and web applications."""


@serve.command("run", params=list(run.params), help=run.help)
@_ADDRESS
@_APP_DIR
@runtime_env_options
@click.option("--blocking/--non-blocking", default=True, help="Whether to wait for Ctrl-C.")
@ignored("run the command again after a change", "-r,--reload", is_flag=True)
@ignored("run `zmesh dashboard` for metrics", "--metrics-export-port")
def _run(blocking: bool, **options: Any) -> None:
    _connect(None if blocking else "auto", options)
    if blocking:
        click.get_current_context().invoke(run, **options)
        return
    http = {key: options[key] for key in ("host", "port") if options[key] is not None}
    name, prefix, replicas = options["name"], options["route_prefix"], options["num_replicas"]
    _start(options["target"], options["arguments"], http, name=name, prefix=prefix, replicas=replicas)


@serve.command("deploy", params=list(deploy.params), help=deploy.help)
@_ADDRESS
@runtime_env_options
def _deploy(**options: Any) -> None:
    _connect("auto", options)
    click.get_current_context().invoke(deploy, **options)


@serve.command()
@_ADDRESS
@click.option("--http-host", "host", default="127.0.0.1", help="Address to listen on.")
@click.option("--http-port", "port", default=8000, help="Port to listen on.")
@click.option("--proxy-location", help="Hosts that open the port: EveryNode, the default, HeadOnly or Disabled.")
@ignored("zmesh has no such setting", "--grpc-port --grpc-servicer-functions")
def start(proxy_location: str | None, **http: Any) -> None:
    """Open the HTTP port."""
    import zmesh.serve

    api.init("auto")
    zmesh.serve.start(http, proxy_location=proxy_location)


@serve.command()
@_ADDRESS
@click.option("-n", "--name", help="Show only this application.")
def status(name: str | None) -> None:
    """Show the status of the applications as YAML."""
    import zmesh.serve

    api.init("auto")
    report = json.loads(json.dumps(dataclasses.asdict(zmesh.serve.status())))  # with strings for enums
    if name and name not in report["applications"]:
        raise MeshError(f"there is no application {name!r}")
    click.echo(import_yaml().safe_dump(report["applications"][name] if name else report, sort_keys=False))


@serve.command("config", params=list(config.params), help=config.help)
@_ADDRESS
@click.option("-n", "--name", help="Print only this application.")
def _config(name: str | None, **options: Any) -> None:
    if name is None:
        click.get_current_context().invoke(config, **options)
        return
    from zmesh.serve.run import config as running

    api.init("auto")
    if found := [application for application in running()["applications"] if application["name"] == name]:
        click.echo(import_yaml().safe_dump(found[0], sort_keys=False), nl=False)
    else:
        click.echo(f'No config has been deployed for application "{name}".')  # scripts look for Ray's wording


for _command, _option in ((build, _APP_DIR), (shutdown, _ADDRESS)):
    _copy = click.Command(_command.name, callback=_command.callback, params=list(_command.params), help=_command.help)
    serve.add_command(_option(_copy))
