"""Options that several of Ray's commands share."""

import json
from collections.abc import Callable
from typing import Any

import click

from zmesh._base.log import warn
from zmesh.exceptions import ConfigError

from ..serve_config import parse_file

ADDRESS = click.option("--address", help="HOST:PORT of a node, or http://HOST:PORT. Default: the node on this host.")


def ignored[F: Callable[..., Any]](reason: str, names: str, **settings: Any) -> Callable[[F], F]:
    """Accept options that have no effect, with a warning. `names` are separated by spaces; aliases by commas."""

    def notify(context: click.Context, option: click.Parameter, value: Any) -> None:
        if value and context.get_parameter_source(str(option.name)) is click.core.ParameterSource.COMMANDLINE:
            warn("ray.ignored_option", f"{option.opts[-1]} has no effect: {reason}")

    def decorate(command: F) -> F:
        for name in names.split():
            click.option(*name.split(","), hidden=True, expose_value=False, callback=notify, **settings)(command)
        return command

    return decorate


def output_options[F: Callable[..., Any]](command: F) -> F:
    """Accept Ray's options for the style of a command's output."""
    ignored("the output has one style", "--log-style --log-color")(command)
    ignored("the output has one style", "-v,--verbose", count=True)(command)
    return command


def json_object(text: str) -> dict[str, Any]:
    """Parse the value of an option that takes a JSON object."""
    if not isinstance(value := json.loads(text), dict):
        raise ValueError("it must be a JSON object")
    return value


def yaml_file(path: str) -> dict[str, Any]:
    """Read the file of an option that takes a YAML mapping."""
    if not isinstance(value := parse_file(path) or {}, dict):
        raise ValueError(f"{path} must contain a mapping")
    return value


def runtime_env_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options that `pop_runtime_env` reads."""
    click.option("--runtime-env", type=yaml_file, help="File with the runtime environment.")(command)
    click.option("--runtime-env-json", type=json_object, help="The runtime environment.")(command)
    return click.option("--working-dir", help="Directory or zip archive to upload and run in.")(command)


def pop_runtime_env(options: dict[str, Any]) -> dict[str, Any]:
    """Remove the values of `runtime_env_options`, and return the environment that they describe."""
    from_file, inline, directory = map(options.pop, ("runtime_env", "runtime_env_json", "working_dir"))
    if from_file is not None and inline is not None:
        raise ConfigError("give only one of --runtime-env and --runtime-env-json")
    return (from_file or inline or {}) | ({"working_dir": directory} if directory else {})
