"""Queries of local files that report I/O errors, which `os.path.isdir` and `os.walk` take for missing files."""

import os
import stat
from collections.abc import Iterator


def _mode(path: str | os.PathLike[str]) -> int:
    try:
        return os.stat(path).st_mode
    except (FileNotFoundError, NotADirectoryError):
        return 0


def exists(path: str | os.PathLike[str]) -> bool:
    """Return whether a file or directory exists."""
    return bool(_mode(path))


def is_directory(path: str | os.PathLike[str]) -> bool:
    """Return whether a directory exists."""
    return stat.S_ISDIR(_mode(path))


def files_below(folder: str | os.PathLike[str], *, follow_links: bool = False) -> Iterator[str]:
    """Yield the relative paths of a directory's regular files, in order. A missing directory has none."""
    try:
        entries = sorted(os.scandir(folder), key=lambda entry: entry.name)
    except (FileNotFoundError, NotADirectoryError):
        return
    for entry in entries:
        if entry.is_dir(follow_symlinks=follow_links):
            yield from (f"{entry.name}/{name}" for name in files_below(entry.path, follow_links=follow_links))
        elif entry.is_file():
            yield entry.name
