"""Queries of local files that report I/O errors, which `os.path.isdir` and `os.walk` take for missing files."""

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path


def _mode(path: str | os.PathLike[str]) -> int:
    try:
        return os.stat(path).st_mode
    except FileNotFoundError, NotADirectoryError:
        return 0


def exists(path: str | os.PathLike[str]) -> bool:
    """Return whether a file or directory exists."""
    return bool(_mode(path))


def is_directory(path: str | os.PathLike[str]) -> bool:
    """Return whether a directory exists."""
    return stat.S_ISDIR(_mode(path))


def files_below(folder: str | os.PathLike[str], *, follow_links: bool = False) -> Iterator[str]:
    """Yield the relative paths of a directory's regular files, in order. A missing directory has none.

    Symbolic links that are broken or form a cycle are skipped.
    """
    try:
        entries = sorted(os.scandir(folder), key=lambda entry: entry.name)
    except FileNotFoundError, NotADirectoryError:
        return
    for entry in entries:
        if entry.is_symlink() and _is_broken_or_cyclic(Path(entry.path)):
            continue
        if entry.is_dir(follow_symlinks=follow_links):
            yield from (f"{entry.name}/{name}" for name in files_below(entry.path, follow_links=follow_links))
        elif entry.is_file():
            yield entry.name


def _is_broken_or_cyclic(link: Path) -> bool:
    try:
        target = os.path.realpath(link, strict=True)
    except OSError as error:
        if error.errno not in (errno.ELOOP, errno.ENOENT, errno.ENOTDIR):
            raise
        return True
    return any(parent.resolve().is_relative_to(target) for parent in Path(os.path.abspath(link)).parents)
