"""Unpacks the zip archives of `working_dir` and `py_modules` into local directories."""

import atexit
import functools
import io
import os
import shutil
import tempfile
import urllib.request
import zipfile

from zmesh._base.files import locations
from zmesh._base.urls import redact
from zmesh._options.archives import PACKAGE_BYTES_MAX
from zmesh.exceptions import ConfigError

READ_TIMEOUT_S = 60.0


def unpacked(source: str) -> str:
    """Return a directory with an archive's files, without a single top-level directory. It is deleted at exit.

    A process downloads each URL once.

    Raises:
        ConfigError: The archive is unreadable or too large.
    """
    match contents(source):
        case [only] if os.path.isdir(only):
            return only
    return _directory_of(source)


def contents(source: str) -> list[str]:
    """Return the paths of an archive's top-level files and directories. See `unpacked`."""
    directory = _directory_of(source)
    return [os.path.join(directory, name) for name in sorted(os.listdir(directory)) if name != "__MACOSX"]


def _directory_of(source: str) -> str:
    try:
        if locations.is_url(source):
            return _unpack(source, 0)
        path = locations.plain_path(source)
        return _unpack(path, os.stat(path).st_ctime_ns)
    except Exception as error:  # each file system has its own errors
        raise ConfigError(redact(f"runtime_env: cannot unpack {source} ({error})")) from None


@functools.cache
def _unpack(source: str, changed_ns: int) -> str:
    if source.startswith(("http://", "https://")):
        file = urllib.request.urlopen(source, timeout=READ_TIMEOUT_S)
    elif locations.is_url(source):
        filesystem, path = locations.resolve_fsspec(source)
        file = filesystem.open(path, "rb")
    else:
        file = open(source, "rb")  # noqa: SIM115  # closed below
    with file:
        data = file.read(PACKAGE_BYTES_MAX + 1)
    _check_size(len(data))
    directory, pid = tempfile.mkdtemp(prefix="zmesh-working-dir-"), os.getpid()
    atexit.register(lambda: shutil.rmtree(directory, ignore_errors=True) if os.getpid() == pid else None)
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        _check_size(sum(member.file_size for member in archive.infolist()))
        for member in archive.infolist():
            path = archive.extract(member, directory)
            if member.external_attr >> 16 & 0o100:
                os.chmod(path, 0o700)
    return directory


def _check_size(nbytes: int) -> None:
    if nbytes > PACKAGE_BYTES_MAX:
        raise ValueError(f"it exceeds the limit of {PACKAGE_BYTES_MAX:,} bytes")
