"""Warns if a task imports a user module that is not shipped with the job, and that differs from the driver's.

Such modules are outside the script's directory: on PYTHONPATH, or in an editable installation. A difference may be
intended, as in a module with the settings of each host, so it is not an error.
"""

import contextlib
import functools
import os
import sys
import zlib

import msgpack

from zmesh._base.log import warn
from zmesh._base.user_modules import is_user_file, is_zmesh_module
from zmesh._runtime.program.files import is_below


def summary(root: str) -> bytes | None:
    """Return the paths and checksums of imported user modules outside `root`, or None. Each file is read only once."""
    return _summary(root, len(sys.modules))


@functools.lru_cache(1)
def _summary(root: str, _module_count: int) -> bytes | None:
    files = []
    for name, module in sys.modules.copy().items():
        path = None if name.startswith("__") or is_zmesh_module(name) else getattr(module, "__file__", None)
        if type(path) is str and path.endswith(".py") and is_user_file(path) and not (root and is_below(path, root)):
            with contextlib.suppress(OSError):
                files.append((os.fsencode(path), _checksum(os.fsencode(path))))
    return zlib.compress(msgpack.packb(files)) if files else None


@functools.cache
def _checksum(path: bytes) -> int:
    with open(path, "rb") as file:
        return zlib.crc32(file.read())


class ModuleWatch:
    """The module files on this host that differ from the driver's. `theirs` is the driver's `summary()`."""

    def __init__(self, theirs: bytes) -> None:
        self._module_count = 0
        self._differing: set[str] = set()
        for path, checksum in msgpack.unpackb(zlib.decompress(theirs)):
            with contextlib.suppress(OSError):  # importing a missing module raises its own error
                if _checksum(path) != checksum:
                    self._differing.add(os.fsdecode(path))

    def check(self) -> None:
        """Warn if this process has imported one of them. Thread-safe."""
        if not self._differing or self._module_count == len(sys.modules):
            return
        import inspect  # slow to import

        self._module_count, host = len(sys.modules), os.uname().nodename
        for module in sys.modules.copy().values():
            path = inspect.getattr_static(module, "__file__", None)  # `getattr` would load a lazy module
            if type(path) is str and path in self._differing:
                warn(
                    "program.different_module",
                    f"{path} on {host} differs from the module that the program has imported, and tasks there use it. "
                    'Update it, or send it with "py_modules"',
                    key=host,
                )


watch = functools.lru_cache(8)(ModuleWatch)
