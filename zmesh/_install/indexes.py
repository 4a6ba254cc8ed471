"""Translates this machine's settings for package indexes into environment variables for uv.

Their URLs may contain credentials, so they must never appear in a command line.
"""

import ast
import contextlib
import os
import re
import subprocess
import sys
import tomllib
from urllib.parse import urlsplit

from zmesh._base.dataclass import dataclass

_UV_VARIABLE = re.compile(r"UV_(DEFAULT_INDEX|INDEX\w*|EXTRA_INDEX_URL|FIND_LINKS|INSECURE_HOST|TORCH_BACKEND)")
# {variable that lists locations: its separator}
_LISTS = {
    "UV_DEFAULT_INDEX": " ",
    "UV_INDEX_URL": " ",
    "UV_INDEX": " ",
    "UV_EXTRA_INDEX_URL": " ",
    "UV_FIND_LINKS": ",",
}


@dataclass(slots=True, frozen=True)
class Indexes:
    """Where uv looks for packages."""

    variables: dict[str, str]
    no_index: bool

    def for_hosts(self) -> dict[str, str]:
        """Return the variables without the locations that only this machine can reach."""
        variables = dict(self.variables)
        for name, separator in _LISTS.items():
            if locations := [url for url in variables.pop(name, "").split(separator) if _is_remote(url)]:
                variables[name] = separator.join(locations)
        return variables


def read() -> Indexes:
    """Return uv's settings if it has any for indexes, and otherwise those of pip."""
    variables = {name: value for name, value in os.environ.items() if _UV_VARIABLE.fullmatch(name)}
    variables = _uv_configuration() | variables
    if variables.keys() & _LISTS.keys():
        return Indexes(variables, no_index=False)
    pip = _pip_configuration()
    translated = {
        "UV_DEFAULT_INDEX": pip.get("index-url", ""),
        "UV_INDEX": " ".join(pip.get("extra-index-url", "").split()),
        "UV_FIND_LINKS": ",".join(pip.get("find-links", "").split()),
        "UV_INSECURE_HOST": " ".join(pip.get("trusted-host", "").split()),
        "UV_INDEX_STRATEGY": "unsafe-first-match",  # pip takes a version from any index that has it
    }
    no_index = pip.get("no-index", "").lower() in ("1", "true", "yes", "on")
    return Indexes({name: value for name, value in translated.items() if value} | variables, no_index)


def _uv_configuration() -> dict[str, str]:
    directory = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    path = os.environ.get("UV_CONFIG_FILE") or os.path.join(directory, "uv", "uv.toml")
    with contextlib.suppress(OSError, tomllib.TOMLDecodeError), open(path, "rb") as file:
        settings = tomllib.load(file)
        default, others = settings.get("index-url", ""), list(settings.get("extra-index-url", ()))
        for index in settings.get("index", ()):
            location = f"{index['name']}={index['url']}" if "name" in index else index["url"]
            if index.get("default"):
                default = location
            elif not index.get("explicit"):
                others.append(location)
        variables = {"UV_DEFAULT_INDEX": default, "UV_INDEX": " ".join(others)}
        return {name: value for name, value in variables.items() if value}
    return {}


def _pip_configuration() -> dict[str, str]:
    command = [sys.executable, "-P", "-m", "pip", "config", "list"]  # prints nothing if there is no pip
    output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    settings = {
        name: str(ast.literal_eval(value))
        for section in ("global", "install")
        for name, value in re.findall(rf"^{section}\.([\w-]+)=(.*)$", output, re.MULTILINE)
    }
    variables = {name: value for name, value in os.environ.items() if name.startswith("PIP_")}
    return settings | {name[4:].lower().replace("_", "-"): value for name, value in variables.items()}


def url_of(location: str) -> str:
    """Return the URL of an index, which uv also accepts as NAME=URL."""
    return re.sub(r"^[\w.-]+=", "", location)


def _is_remote(location: str) -> bool:
    url = urlsplit(url_of(location))
    return url.scheme in ("http", "https") and not re.fullmatch(r"localhost|127\.[\d.]+|::1", url.hostname or "")
