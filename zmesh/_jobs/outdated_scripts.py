"""Detects scripts that differ between the submitting host and the host on which a job runs."""

import contextlib
import os
import re
import zlib
from pathlib import Path

SUFFIXES = (".py", ".sh", ".bash", ".R", ".jl", ".pl", ".m", ".sql", ".yaml", ".yml", ".toml", "Makefile", "Snakefile")
FILE_BYTES_MAX = 16 << 20  # a larger file gets no checksum
SCRIPTS_MAX = 1500  # the most checksums in a job's record


def checksums(directory: str, command: str) -> dict[str, int]:
    """Return {name: checksum} for the scripts that a command names and as many others as fit."""
    from zmesh._api.job_files import files_beside

    names = re.split(r"""[\s'";&|<>()=]+""", command)
    with contextlib.suppress(OSError):
        names += [file.name for file in files_beside(directory, ())] or os.listdir(directory)
    by_name: dict[str, int] = {}
    for name in dict.fromkeys(names):
        if len(by_name) == SCRIPTS_MAX:
            break
        if name.endswith(SUFFIXES) and (checksum := _checksum(Path(directory, name))) is not None:
            by_name[name] = checksum
    return by_name


def warning(directory: str, submitted: dict[str, int], submitted_s: float) -> str:
    """Return a warning about the first script that differs from the submitter's, or "".

    Args:
        submitted: The result of `checksums` on the submitting host.
        submitted_s: When the job was submitted. Scripts that were edited later are not reported.
    """
    for name, checksum in submitted.items():
        path = Path(directory, name)
        with contextlib.suppress(OSError):  # the command itself reports a missing script
            if path.stat().st_ctime < submitted_s and _checksum(path) not in (checksum, None):
                return (
                    f"zmesh: {path} on {os.uname().nodename} differs from the file on the host that submitted this "
                    "job, so it may give other results. Update it, or upload the directory with --working-dir\n"
                )
    return ""


def _checksum(path: Path) -> int | None:
    with contextlib.suppress(OSError):
        if path.is_file() and path.stat().st_size <= FILE_BYTES_MAX:
            return zlib.crc32(path.read_bytes())
    return None
