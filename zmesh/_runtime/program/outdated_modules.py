"""Warns if a user module that is not shipped with the job differs between the driver's host and a worker's host.

Such modules are outside the script's directory: on PYTHONPATH, or in an editable installation. A difference may be
intended, as in a module with the settings of each host, so it is not an error.
"""

import contextlib
import functools
import os
import sys
import zlib

import msgpack

from zmesh._runtime.program.files import is_installed

_ZMESH = os.path.join(os.path.dirname(os.path.dirname(os.path.dirname(__file__))), "")
_STANDARD_LIBRARY = os.path.join(os.path.dirname(os.__file__), "")


def summary(root: str) -> bytes | None:
    """Return the paths and checksums of imported user modules outside `root`, or None. Each file is read only once."""
    return _summary(root, len(sys.modules))


@functools.lru_cache(1)
def _summary(root: str, _module_count: int) -> bytes | None:
    skipped = (_ZMESH, _STANDARD_LIBRARY, *([os.path.join(root, "")] if root else []))
    files = []
    for name, module in sys.modules.copy().items():
        path = None if name.startswith(("__", "zmesh")) else getattr(module, "__file__", None)
        if type(path) is str and path.endswith(".py") and not (path.startswith(skipped) or is_installed(path)):
            with contextlib.suppress(OSError):
                files.append((os.fsencode(path), _checksum(os.fsencode(path))))
    return zlib.compress(msgpack.packb(files)) if files else None


@functools.cache
def _checksum(path: bytes) -> int:
    with open(path, "rb") as file:
        return zlib.crc32(file.read())


@functools.lru_cache(8)
def warn_of_differences(theirs: bytes) -> None:
    """Warn once if a module file on this host differs from the driver's. `theirs` is the driver's `summary()`."""
    for path, checksum in msgpack.unpackb(zlib.decompress(theirs)):
        with contextlib.suppress(OSError):  # importing a missing module raises its own error
            if _checksum(path) != checksum:
                print(
                    f"zmesh: {os.fsdecode(path)} on {os.uname().nodename} differs from the module that the program has "
                    'imported, so tasks there may give other results. Update it, or send it with "py_modules"',
                    file=sys.stderr,
                )
                return
