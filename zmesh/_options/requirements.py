"""Flattens pip requirements into lines that refer to no other requirements file, so that any host can install them."""

import os
import re
import shlex
from collections.abc import Iterable, Iterator

from zmesh._base.text import read_settings
from zmesh.exceptions import ConfigError

CONSTRAINT = "constraint: "  # precedes each line of a constraints file
_INCLUDE = r"(-r|-c|--requirement(?=[\s=])|--constraint(?=[\s=]))[\s=]*(['\"]?)(.+)\2"
_LINKS = r"((?:-f|--find-links)[\s=]*)?(.+)"


def read_requirements(path: str, including: tuple[str, ...] = ()) -> list[str]:
    """Return the lines of a requirements file; see `resolve`.

    Raises:
        OSError, UnicodeDecodeError: This file cannot be read.
        ConfigError: A file that it includes cannot be read, or includes itself.
    """
    real = os.path.realpath(path)
    if real in including:
        raise ConfigError(f"runtime_env: pip: the requirements file {path!r} includes itself")
    text = re.sub(r"(?m)(^|[ \t])#.*", "", read_settings(path))
    lines = re.sub(r"\\[ \t]*\n", "", text).split("\n")
    return list(resolve(lines, os.path.dirname(os.path.abspath(path)), (*including, real)))


def resolve(lines: Iterable[str], directory: str = "", including: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield requirements without comments, with absolute paths, and with the files of `-r` and `-c` inlined.

    Args:
        lines: Lines in the format of a requirements file.
        directory: The directory of their file, against which relative paths are resolved.
        including: The files currently being read, to detect cycles.

    Raises:
        ConfigError: An included file cannot be read.
    """
    for line in filter(None, (re.sub(r"(^|\s)#.*", "", line).strip() for line in lines)):
        found = re.fullmatch(_INCLUDE, line)
        if found is None:
            yield _with_absolute_path(line, directory)
            continue
        name = os.path.expanduser(os.path.expandvars(found[3]))
        if "://" in name or "${" in name or (os.path.isabs(name) and not os.path.exists(name)):
            yield line  # for pip on the hosts of the workers
            continue
        path = os.path.join(directory, name)
        try:
            included = read_requirements(path, including)
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(f"runtime_env: pip: cannot read the file included by {line!r}: {error}") from None
        is_constraint = found[1] in ("-c", "--constraint")
        yield from (CONSTRAINT + one.removeprefix(CONSTRAINT) if is_constraint else one for one in included)


def local_path(line: str) -> str:
    """Return the file or directory of this machine that a requirement installs, or ""."""
    from urllib.parse import unquote

    line = os.path.expandvars(line.removeprefix(CONSTRAINT))
    url = re.match(r"(?:\w[^@/]*@\s*)?file:(?://(?:localhost)?)?(/[^\s#?]*)", line)
    path = unquote(url[1]) if url else line
    bare = re.sub(r"(\[[^/]*\])?\s*(;.*|\s--.*)?$", "", path)  # without extras, markers and options
    return next((name for name in (path, bare) if os.path.isabs(name) and os.path.exists(name)), "")


def _with_absolute_path(line: str, directory: str) -> str:
    found = re.fullmatch(_LINKS, line, re.DOTALL)
    assert found is not None
    option, name = found[1] or "", found[2].strip("\"'")
    if option or os.sep in name or name.endswith(".whl"):
        # As in pip, links start at the file and packages at the current directory; the other is the fallback.
        for base in (directory, "") if option else ("", directory):
            if os.path.exists(path := os.path.abspath(os.path.join(base, name))):
                return option + shlex.quote(path) if option else path
    return line
