"""Lists the installed distributions. It reads only directory names, because importlib.metadata is far slower."""

import contextlib
import functools
import os
import re
import sys
from collections.abc import Sequence
from typing import NamedTuple

_METADATA = r"([^-]+)-(\d[^-]*?)(-py[\d.]+(-.+)?)?\.(dist|egg)-info"
_DIRECTORIES_MAX = 16


class Distribution(NamedTuple):
    """An installed distribution, and the path of its metadata directory."""

    version: str
    path: str


def normalize(name: str) -> str:
    """Return the canonical name of a distribution. Source: PEP 503."""
    return re.sub(r"[-_.]+", "-", name).lower()


def installed(paths: Sequence[str] | None = None) -> dict[str, Distribution]:
    """Return the distributions on the import path by canonical name. Of several with one name, the first counts."""
    found: dict[str, Distribution] = {}
    for directory in list(sys.path) if paths is None else paths:
        with contextlib.suppress(OSError, TypeError, ValueError):
            if names := tuple(name for name in os.listdir(directory or ".") if name.endswith("-info")):
                found = _parse_names(directory, names) | found
    return found


@functools.lru_cache(_DIRECTORIES_MAX)  # workers inherit this cache from their fork server
def _parse_names(directory: str, names: tuple[str, ...]) -> dict[str, Distribution]:
    found: dict[str, Distribution] = {}
    for name in names:
        if name.isascii() and (parts := re.fullmatch(_METADATA, name)):
            found.setdefault(normalize(parts[1]), Distribution(parts[2], os.path.join(directory, name)))
    return found


def versions() -> dict[str, str]:
    """Return the version of each installed distribution."""
    return {name: distribution.version for name, distribution in installed().items()}


@functools.cache
def modules_of(path: str) -> tuple[str, ...]:
    """Return the outermost public modules of the distribution with this metadata directory.

    A namespace package such as `google` belongs to several distributions, so its subpackages are returned instead.
    """
    record = _read(os.path.join(path, "RECORD"))
    packages = set(re.findall(r"^([\w/]+)/__init__\.py,", record, re.MULTILINE))
    names = {name for name in packages if packages.isdisjoint(name[: end.start()] for end in re.finditer("/", name))}
    names.update(re.findall(r"^(\w+)\.(?:py|[\w.-]*so),", record, re.MULTILINE))
    # Editable installations and Debian's packages do not list their modules in RECORD.
    fallback = _read(os.path.join(path, "top_level.txt")).split() or [os.path.basename(path).partition("-")[0]]
    public = [name for name in names if name[0] != "_"] or [name for name in fallback if name[0] != "_"]
    return tuple(sorted(name.replace("/", ".") for name in public))


def added_paths(path: str) -> list[str]:
    """Return the directories in the .pth files of the distribution with this metadata directory."""
    names = re.findall(r"^([^/,\n]+\.pth),", _read(os.path.join(path, "RECORD")), re.MULTILINE)
    lines = [line for name in names for line in _read(os.path.join(os.path.dirname(path), name)).splitlines()]
    return [line for line in lines if os.path.isabs(line)]


def is_imported(distribution: Distribution) -> bool:
    """Return whether this process has imported a module of a distribution."""
    return any(sys.modules.get(name) is not None for name in modules_of(distribution.path))


def _read(path: str) -> str:
    with contextlib.suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
        return file.read()
    return ""
