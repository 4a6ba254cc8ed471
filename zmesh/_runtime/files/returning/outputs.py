"""Remembers the outputs of earlier runs in a program's directory, which a later run may replace while untouched.

The record is outside the directory, so that this looks as it would after a run on one host. If the record is lost, all
files count as the user's own.
"""

import contextlib
import json
import os
from typing import NamedTuple

from zmesh._options.archives import digest_of


class Output(NamedTuple):
    """A file as a run has left it."""

    size: int
    mtime_ns: int
    origin: str  # its name on the host from which it came, or "" if it was written here


def load(root: str) -> dict[str, Output]:
    """Return the outputs in a directory by name. They may have been changed since."""
    try:
        with open(_path_of(root), encoding="ascii") as file:
            return {name: Output(*fields[: len(Output._fields)]) for name, fields in json.load(file).items()}
    except (OSError, ValueError, TypeError, AttributeError):
        return {}


def is_untouched(path: str, output: Output) -> bool:
    """Return whether an output is still as it was recorded."""
    with contextlib.suppress(OSError):
        status = os.lstat(path)
        return (status.st_size, status.st_mtime_ns) == (output.size, output.mtime_ns)
    return False


def add(root: str, origins: dict[str, str]) -> None:
    """Record files of a directory, given as {name: origin}, and forget the outputs that have been changed."""
    known = {name: output for name, output in load(root).items() if is_untouched(os.path.join(root, name), output)}
    for name, origin in origins.items():
        with contextlib.suppress(OSError):
            status = os.lstat(os.path.join(root, name))
            if origin or name not in known:
                known[name] = Output(status.st_size, status.st_mtime_ns, origin)
    with contextlib.suppress(OSError):
        os.makedirs(os.path.dirname(path := _path_of(root)), mode=0o700, exist_ok=True)
        temporary = f"{path}.{os.getpid()}"
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="ascii") as file:
            json.dump(known, file)
        os.replace(temporary, path)


def _path_of(root: str) -> str:
    key = digest_of(os.fsencode(os.path.realpath(root)))
    top = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return os.path.join(top, "zmesh", ".outputs", f"{key}.json") if os.path.isabs(top) else ""
