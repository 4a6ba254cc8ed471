"""Reads a uv project for `runtime_env={"uv": "uv.lock"}`: what hosts install, and the files that they need for it.

Hosts run `uv sync`. They lack the paths of the project's local packages, so those are sent as the program has installed
them. zmesh itself comes from the node. Source: https://docs.astral.sh/uv/concepts/projects/sync/.
"""

import importlib.metadata
import os
import tomllib
from collections.abc import Iterator
from typing import Any

from zmesh._options import archives
from zmesh._options.environments import UV_LOCK, UV_SYNC, Requirements
from zmesh.exceptions import ConfigError

_SETTINGS = (UV_LOCK, "pyproject.toml", "uv.toml")
_LOCAL_SOURCES = {"directory", "editable", "path", "virtual"}


def read(lock_path: str) -> tuple[Requirements, list[str]]:
    """Return the options of `uv sync` with the digest of the lock file, and the names of the local packages.

    Raises:
        ConfigError: The file is not a lock file of uv.
    """
    try:
        with open(lock_path, "rb") as file:
            data = file.read()
        lock = tomllib.loads(data.decode())
        local = [package for package in lock["package"] if _LOCAL_SOURCES & package["source"].keys()]
        members = lock.get("manifest", {}).get("members", ())
        workspace = [one for one in local if one["name"] in members or "." in one["source"].values()]
        selected = {option for package in workspace for option in _installed_choices(package)}
        names = sorted({package["name"] for package in local} - {"zmesh"})
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise ConfigError(f"runtime_env: cannot read the lock file {lock_path}: {error!r}. Run `uv lock`") from None
    omitted = [f"--no-install-package={name}" for name in ("zmesh", *names)]
    return Requirements([UV_SYNC, *sorted(selected), *omitted], archives.digest_of(data)), names


def _installed_choices(package: dict[str, Any]) -> Iterator[str]:
    """Yield an option for each of a package's extras and dependency groups that the program's environment has."""
    for key, option in (("optional-dependencies", "--extra"), ("dev-dependencies", "--group")):
        for name, dependencies in package.get(key, {}).items():
            missing = [dependency for dependency in dependencies if not _is_installed(dependency)]
            if len(missing) < len(dependencies) and all("marker" in dependency for dependency in missing):
                yield f"{option}={name}"


def _is_installed(dependency: dict[str, Any]) -> bool:
    found = next(iter(importlib.metadata.distributions(name=dependency["name"])), None)
    return found is not None and dependency.get("version", found.version) == found.version


def settings(lock_path: str) -> list[str]:
    """Return the paths of the files that `uv sync` reads."""
    paths = (os.path.join(os.path.dirname(lock_path), name) for name in _SETTINGS)
    return [path for path in paths if os.path.exists(path)]
