"""`zmesh serve`: run, deploy, inspect and delete `zmesh.serve` applications."""

import dataclasses
import json
import os
import sys
from typing import TYPE_CHECKING, Any

import click

from zmesh.exceptions import ConfigError, NotRunningError

from .serve_config import import_yaml, parse_file

if TYPE_CHECKING:
    from zmesh.serve.schema import RunTarget

_CONFIG_SUFFIXES = (".yaml", ".yml", ".json")
_HOST_HELP = "Address to listen on. Default: 127.0.0.1. Other addresses can be reached from other hosts."
_NAME_OPTION = click.option(
    "--name", default="default", show_default=True, metavar="NAME", help="Name of the application given as MODULE:APP."
)
_PREFIX_OPTION = click.option(
    "--route-prefix",
    default="/",
    show_default=True,
    metavar="PATH",
    help="URL path prefix that the application serves.",
)


@click.group(name="serve", short_help="Serve models and web applications.")
def serve() -> None:
    """Serve models and web applications from several processes.

    See docs/libraries/serve.md for an introduction.
    """


@serve.command(short_help="Run an application until Ctrl-C.")
@click.argument("target", metavar="MODULE:APP|FILE.yaml")
@click.argument("arguments", nargs=-1, metavar="[NAME=VALUE]...")
@click.option("--host", default=None, metavar="ADDR", help=_HOST_HELP)
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=None,
    metavar="PORT",
    help="Port to listen on, or 0 for any free port. Default: 8000.",
)
@_NAME_OPTION
@_PREFIX_OPTION
@click.option(
    "--num-replicas",
    type=click.IntRange(1),
    metavar="N",
    help="Number of replicas, if MODULE:APP is not the result of .bind().",
)
def run(
    target: str,
    arguments: tuple[str, ...],
    host: str | None,
    port: int | None,
    name: str,
    route_prefix: str,
    num_replicas: int | None,
) -> None:
    """Run an ASGI app, a deployment, or the applications of a config file until Ctrl-C.

    NAME=VALUE pairs are passed as arguments to a function that builds the application.
    """
    import zmesh.serve

    http = {key: value for key, value in (("host", host), ("port", port)) if value is not None}
    names = _start(target, arguments, http, name=name, prefix=route_prefix, replicas=num_replicas)
    click.echo(f"{', '.join(names)} {_location()}. Press Ctrl-C to stop.")
    try:
        zmesh.serve.wait()
    finally:
        for app_name in names:
            zmesh.serve.delete(app_name)


@serve.command(short_help="Deploy applications to the running node and exit.")
@click.argument("target", metavar="FILE.yaml|MODULE:APP")
@click.argument("arguments", nargs=-1, metavar="[NAME=VALUE]...")
@_NAME_OPTION
@_PREFIX_OPTION
def deploy(target: str, arguments: tuple[str, ...], name: str, route_prefix: str) -> None:
    """Deploy applications to the node started by `zmesh up`, and exit.

    Replicas are kept if only options such as their number have changed. Deploying a config file deletes the
    applications that were deployed earlier from a file or command and are not in this file. Deploying MODULE:APP
    deletes no other application.
    """
    from zmesh._api import functions as api
    from zmesh.serve.run import run_only

    sys.path.insert(0, os.getcwd())  # before connecting, so that it counts as the program's directory
    try:
        api.init("auto")
    except NotRunningError as error:
        raise ConfigError(f"deploying requires a running node: start one with `zmesh up` ({error})") from None
    deleted: list[str] = []
    if target.lower().endswith(_CONFIG_SUFFIXES):
        applications = _load_config(target, {})
        deleted, names = run_only(applications), [app_name.name for app_name in applications]
    else:
        names = _start(target, arguments, {}, name=name, prefix=route_prefix, replicas=None)
    click.echo(f"{', '.join(names)} {_location()}. Stop with: zmesh serve shutdown")
    for application in deleted:
        click.echo(f"{application} was deleted because it is not in {target}")


def _location() -> str:
    import zmesh.serve

    try:
        return f"at {zmesh.serve.address()}"
    except ConfigError as error:  # the applications run nevertheless
        return f"without HTTP: {error}"


def _start(
    target: str, arguments: tuple[str, ...], http: dict[str, Any], *, name: str, prefix: str, replicas: int | None
) -> list[str]:
    """Start the applications of a target, and return their names."""
    import zmesh.serve
    from zmesh.serve import schema

    if target.lower().endswith(_CONFIG_SUFFIXES):
        applications = _load_config(target, http)
        zmesh.serve.run_many(applications)
        return [application.name for application in applications]
    sys.path.insert(0, os.getcwd())
    app = schema.load(target, dict(_parse_argument(argument) for argument in arguments))
    if replicas is not None:
        app.deployment = app.deployment.options(num_replicas=replicas)
    zmesh.serve.start(http or None)
    zmesh.serve.run(app, name=name, route_prefix=prefix)
    return [name]


def _load_config(path: str, http: dict[str, Any]) -> list["RunTarget"]:
    """Start the HTTP server and return the applications of a config file. `http` overrides the file's options."""
    import zmesh.serve
    from zmesh.serve import schema

    params = click.get_current_context().params
    if (
        params["arguments"]
        or params.get("num_replicas")
        or (params["name"], params["route_prefix"]) != ("default", "/")
    ):
        click.echo(
            f"NAME=VALUE, --name, --route-prefix and --num-replicas have no effect; set them in {path}", err=True
        )
    sys.path.insert(0, os.getcwd())
    options, applications = schema.read(parse_file(path))
    zmesh.serve.start({**(options or {}), **http} or None)
    return applications


def _parse_argument(text: str) -> tuple[str, Any]:
    name, equals, value = text.partition("=")
    if not equals:
        raise ConfigError(f"application arguments must have the form NAME=VALUE; got {text!r}")
    return name, value


@serve.command(short_help="Show the status of all applications as JSON.")
def status() -> None:
    """Show the node's applications, their deployments and their replica counts as JSON."""
    import zmesh.serve
    from zmesh._api import functions as api

    api.init("auto")
    click.echo(json.dumps(dataclasses.asdict(zmesh.serve.status()), indent=2))


@serve.command(short_help="Print the running configuration as a config file.")
def config() -> None:
    """Print the running applications and their deployment options as a config file for `deploy`."""
    from zmesh._api import functions as api
    from zmesh.serve.run import config as running

    api.init("auto")
    click.echo(import_yaml().safe_dump(running(), sort_keys=False), nl=False)


@serve.command(short_help="Generate a config file for `deploy`.")
@click.argument("targets", nargs=-1, required=True, metavar="MODULE:APP...")
@click.option(
    "-o", "--output-path", type=click.Path(), metavar="FILE", help="Write the config to FILE. Default: standard output."
)
def build(targets: tuple[str, ...], output_path: str | None) -> None:
    """Generate a config file for the given applications, to edit and pass to `deploy`."""
    from zmesh.serve import schema

    sys.path.insert(0, os.getcwd())
    text = import_yaml().safe_dump(schema.describe(targets), sort_keys=False)
    if output_path is None:
        click.echo(text, nl=False)
    else:
        with open(output_path, "w", encoding="utf-8") as file:
            file.write(text)


@serve.command(short_help="Delete an application.")
@click.argument("name")
def delete(name: str) -> None:
    """Delete the application NAME once it has finished its current requests."""
    import zmesh.serve
    from zmesh._api import functions as api
    from zmesh.serve.exceptions import RayServeException

    api.init("auto")
    if name not in zmesh.serve.status().applications:
        raise RayServeException(f"there is no application {name!r}; `zmesh serve status` lists them")
    zmesh.serve.delete(name)


@serve.command(short_help="Delete all applications.")
@click.option(
    "-y",
    "--yes",
    is_flag=True,
    expose_value=False,
    help="Ignored. Accepted for compatibility with Ray; no confirmation is requested.",
)
def shutdown() -> None:
    """Delete all of the node's applications and close the HTTP port."""
    import zmesh.serve
    from zmesh._api import functions as api

    api.init("auto")
    zmesh.serve.shutdown()
