"""Keeps a task from importing a module that is not shipped with the job, and that differs from the driver's.

Such modules are outside the script's directory: on PYTHONPATH, or in an editable installation.
"""

import contextlib
import functools
import os
import sys
import zlib
from importlib.machinery import PathFinder
from types import ModuleType
from typing import Any

import msgpack

from zmesh._base.user_modules import is_user_file
from zmesh._runtime.program.files import is_below
from zmesh.exceptions import RuntimeEnvError

CHECKSUMS_MAX = 4096


def summary(modules: list[ModuleType], root: str) -> bytes | None:
    """Return the names and checksums of those modules that are outside `root`, or None."""
    checksums = {}
    for module in modules:
        if not (root and is_below(str(module.__file__), root)):
            with contextlib.suppress(OSError):
                checksums[module.__name__] = _checksum(str(module.__file__))
    return msgpack.packb(checksums) if checksums else None


def _checksum(path: str) -> int:
    status = os.stat(path)
    return _read_checksum(path, status.st_mtime_ns, status.st_size)


@functools.lru_cache(CHECKSUMS_MAX)
def _read_checksum(path: str, _modified_ns: int, _size: int) -> int:
    with open(path, "rb") as file:
        return zlib.crc32(file.read())


class _Guard:
    """An import hook that finds nothing, but raises if this host's file of a module differs from the driver's."""

    def __init__(self) -> None:
        self.checksums: dict[str, int] = {}

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> None:
        if name in self.checksums and (spec := PathFinder.find_spec(name, path)) is not None:
            self.check(name, spec.origin)

    def check(self, name: str, path: object) -> None:
        if not (isinstance(path, str) and path.endswith(".py") and is_user_file(path) and os.path.isfile(path)):
            return
        if _checksum(path) != self.checksums[name]:
            raise RuntimeEnvError(  # not an ImportError, which a program may take for a missing option
                f"{path} on the host {os.uname().nodename} differs from the module {name} that the program has "
                'imported. Update it there, or send it with zmesh.init(runtime_env={"py_modules": [...]})'
            )


_guard = _Guard()


def require(theirs: bytes | None) -> None:
    """In a worker on another host, allow only the versions in the driver's `summary`.

    Raises:
        RuntimeEnvError: This process has already imported another version.
    """
    _guard.checksums = msgpack.unpackb(theirs) if theirs else {}
    if theirs and _guard not in sys.meta_path:
        sys.meta_path.insert(0, _guard)
    for name in _guard.checksums.keys() & sys.modules.keys():
        _guard.check(name, getattr(sys.modules[name], "__file__", None))
