"""`zmesh serve`: run, deploy, look at and end applications of zmesh.serve."""

import dataclasses
import json
import os
import sys
from typing import TYPE_CHECKING, Any

import click

from zmesh._text import read_settings
from zmesh.exceptions import ConfigError, NotRunningError

if TYPE_CHECKING:
    from zmesh.serve.schema import RunTarget

_FILES = (".yaml", ".yml", ".json")
_ADDRESS = "Address to listen on; others than 127.0.0.1 can be reached from outside."
_NAME = click.option("--name", default="default", show_default=True, help="What to call the application MODULE:APP.")
_PREFIX = click.option("--route-prefix", default="/", show_default=True, help="The paths that it answers.")


@click.group(name="serve", short_help="Run models and web apps as a service.")
def serve() -> None:
    """Run models and web apps as a service, in several processes. docs/serve.md begins at the beginning."""


@serve.command(short_help="Run an application until Ctrl-C.")
@click.argument("target", metavar="MODULE:APP|FILE.yaml")
@click.argument("arguments", nargs=-1, metavar="[NAME=VALUE]...")
@click.option("--host", default=None, help=_ADDRESS)
@click.option("--port", type=click.IntRange(0, 65535), default=None, help="8000 by default; 0: any free one.")
@_NAME
@_PREFIX
@click.option("--num-replicas", type=click.IntRange(1), help="Number of processes, if MODULE:APP is no .bind().")
def run(
    target: str,
    arguments: tuple[str, ...],
    host: str | None,
    port: int | None,
    name: str,
    route_prefix: str,
    num_replicas: int | None,
) -> None:
    """Run an application until Ctrl-C: an ASGI app, a deployment, or the applications of a file.

    NAME=VALUE are the arguments of a function that builds the application.
    """
    from zmesh import serve as face

    http = {key: value for key, value in (("host", host), ("port", port)) if value is not None}
    names = _start(target, arguments, http, name=name, prefix=route_prefix, replicas=num_replicas)
    click.echo(f"{', '.join(names)} at {face.address()}. Ctrl-C ends it.")
    try:
        face.wait()
    finally:
        for one in names:
            face.delete(one)


@serve.command(short_help="Run the applications of a file on the node, and leave.")
@click.argument("target", metavar="FILE.yaml|MODULE:APP")
@click.argument("arguments", nargs=-1, metavar="[NAME=VALUE]...")
@_NAME
@_PREFIX
def deploy(target: str, arguments: tuple[str, ...], name: str, route_prefix: str) -> None:
    """Run the applications of a file on the node that `zmesh up` started. Those that have not changed run on.

    Those that came from a file or command before, and are not in this file, end. MODULE:APP ends no other.
    """
    from zmesh import api
    from zmesh import serve as face
    from zmesh.serve.run import run_only

    try:
        api.init("auto")
    except NotRunningError as error:
        raise ConfigError(f"applications end with their node, so start one first: zmesh up ({error})") from None
    ended: list[str] = []
    if target.lower().endswith(_FILES):
        described = _described(target, {})
        ended, names = run_only(described), [one.name for one in described]
    else:
        names = _start(target, arguments, {}, name=name, prefix=route_prefix, replicas=None)
    click.echo(f"{', '.join(names)} at {face.address()}. End with: zmesh serve shutdown")
    for one in ended:
        click.echo(f"{one} has ended, as it is not in {target}")


def _start(
    target: str, arguments: tuple[str, ...], http: dict[str, Any], *, name: str, prefix: str, replicas: int | None
) -> list[str]:
    """Start what a command names, and return the names of the applications."""
    from zmesh import serve as face
    from zmesh.serve import schema

    if target.lower().endswith(_FILES):
        described = _described(target, http)
        face.run_many(described)
        return [one.name for one in described]
    sys.path.insert(0, os.getcwd())
    app = schema.load(target, dict(_pair(one) for one in arguments))
    if replicas is not None:
        app.deployment = app.deployment.options(num_replicas=replicas)
    face.start(http or None)
    face.run(app, name=name, route_prefix=prefix)
    return [name]


def _described(path: str, http: dict[str, Any]) -> list["RunTarget"]:
    """Open the port, and return the applications of a file. `http` has the options that count more than those there."""
    from zmesh import serve as face
    from zmesh.serve import schema

    sys.path.insert(0, os.getcwd())
    options, described = schema.read(_parsed(path))
    face.start({**(options or {}), **http} or None)
    return described


def _pair(text: str) -> tuple[str, Any]:
    name, equals, value = text.partition("=")
    if not equals:
        raise ConfigError(f"arguments are NAME=VALUE, not {text!r}")
    return name, value


def _parsed(path: str) -> Any:
    try:
        text = read_settings(path)
        if path.lower().endswith(".json"):
            return json.loads(text)
    except json.JSONDecodeError as error:
        raise ConfigError(f"{path} is not valid JSON: {error}") from None
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from None
    yaml = _yaml()
    try:
        return yaml.safe_load(text)
    except yaml.YAMLError as error:
        raise ConfigError(f"{path} is no YAML: {error}") from None


def _yaml() -> Any:
    try:
        import yaml
    except ImportError:
        raise ConfigError("YAML needs PyYAML: pip install pyyaml, or write the file as .json") from None
    return yaml


@serve.command(short_help="Show what is served, as JSON.")
def status() -> None:
    """Show the applications of the node, their deployments and how many replicas run, as JSON."""
    from zmesh import api
    from zmesh import serve as face

    api.init("auto")
    click.echo(json.dumps(dataclasses.asdict(face.status()), indent=2))


@serve.command(short_help="Show what runs as a file for `deploy`.")
def config() -> None:
    """Show the applications that run, with the options of their deployments, as a file for `deploy` has them."""
    from zmesh import api
    from zmesh.serve.run import config as running

    api.init("auto")
    click.echo(_yaml().safe_dump(running(), sort_keys=False), nl=False)


@serve.command(short_help="Write a file for `deploy`.")
@click.argument("targets", nargs=-1, required=True, metavar="MODULE:APP...")
@click.option("-o", "--output-path", type=click.Path(), help="Where to write it; by default it is printed.")
def build(targets: tuple[str, ...], output_path: str | None) -> None:
    """Write a file that describes applications, to edit and to `deploy`."""
    from zmesh.serve import schema

    sys.path.insert(0, os.getcwd())
    text = _yaml().safe_dump(schema.describe(targets), sort_keys=False)
    if output_path is None:
        click.echo(text, nl=False)
    else:
        with open(output_path, "w", encoding="utf-8") as file:
            file.write(text)


@serve.command(short_help="End one application.")
@click.argument("name")
def delete(name: str) -> None:
    """End the application NAME, when it has finished its requests."""
    from zmesh import api
    from zmesh import serve as face
    from zmesh.serve.exceptions import RayServeException

    api.init("auto")
    if name not in face.status().applications:
        raise RayServeException(f"there is no application {name!r}; `zmesh serve status` lists them")
    face.delete(name)


@serve.command(short_help="End all applications of the node.")
@click.option("-y", "--yes", is_flag=True, expose_value=False, help="For scripts of Ray; nothing is asked here.")
def shutdown() -> None:
    """End all applications of the node, and close the port."""
    from zmesh import api
    from zmesh import serve as face

    api.init("auto")
    face.shutdown()
