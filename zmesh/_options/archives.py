"""Packs files into the zip archives that runtime environments are distributed in. Equal files give equal archives."""

import io
import os
import stat
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from zmesh._base import record_locks
from zmesh._base.digest import blake2b
from zmesh._options.ignore_files import IGNORE_FILES, Exclusions
from zmesh._options.limits import is_text
from zmesh.exceptions import ConfigError

PACKAGE_BYTES_MAX = 512 << 20  # sum of the files in one package. Source: Ray's limit
ALWAYS_IGNORED = ("__pycache__/", "*.pyc")
_NAMED_FILES = 5  # number of files listed in the error for an oversized package
_DIGEST_BYTES = 16
_EXECUTABLE = 0o111  # the execute bits of a file's mode


class File(NamedTuple):
    """A file to be packed."""

    name: str  # its name in the zip
    path: str
    nbytes: int
    changed_ns: int
    mode: int


def files_of(path: str, *, module: bool, excludes: Sequence[str] = ()) -> list[File]:
    """List the files to pack for a directory or file, sorted by name, without ignored files.

    Args:
        path: The directory or file.
        module: Whether tasks will import it, in which case names in the archive start with its base name.
        excludes: Patterns of further files to leave out of a directory.

    Raises:
        ConfigError: `path` cannot be read or is too large.
    """
    prefix = os.path.basename(path) if module else ""
    try:
        files = sorted(_walk(path, prefix, excludes)) if os.path.isdir(path) else [file_at(prefix, path)]
    except OSError as error:
        raise ConfigError(f"runtime_env: cannot read {path}: {error}") from None
    total = sum(file.nbytes for file in files)
    if total > PACKAGE_BYTES_MAX:
        largest = sorted(files, key=lambda file: -file.nbytes)[:_NAMED_FILES]
        names = ", ".join(f"{file.name} ({file.nbytes:,})" for file in largest)
        raise ConfigError(
            f"runtime_env: {path} has {total:,} bytes in {len(files):,} files, which exceeds the limit of "
            f"{PACKAGE_BYTES_MAX:,} bytes; the largest are {names}. Exclude files that tasks do not need in "
            f"{path}/{IGNORE_FILES[0]}"
        )
    return files


def is_readable(file: File) -> bool:
    """Return whether a file can be packed."""
    return is_text(file.name) and os.access(file.path, os.R_OK)


def file_at(name: str, path: str, status: os.stat_result | None = None) -> File:
    """Describe the file at a path, which gets this name in an archive."""
    found = status or os.stat(path)
    return File(name, path, found.st_size, found.st_mtime_ns, found.st_mode)


class _Filter:
    """Decides which names `_walk` keeps."""

    def __init__(self, root: str, excludes: Sequence[str]) -> None:
        self._root, self.real_root = root, os.path.realpath(root)
        self._rules = Exclusions(root, ALWAYS_IGNORED, excludes)
        self._own_rules = Exclusions(root, forced=excludes)

    def is_kept(self, name: str, *, is_directory: bool, is_linked: bool) -> bool:
        is_repository = is_directory and os.path.basename(name) == ".git"  # as in git, `!*/` does not bring it back
        if is_repository or self._rules.matches(name, is_directory=is_directory):
            return False
        if not is_linked:
            return True
        path = os.path.join(self._root, name)
        target = os.path.relpath(os.path.realpath(path), self.real_root)  # a link must not reveal what is excluded
        return target.split(os.sep)[0] in (os.curdir, os.pardir) or not self._own_rules.excludes(target)


def _walk(root: str, prefix: str, excludes: Sequence[str]) -> Iterator[File]:
    """Yield the files that neither an ignore file nor a pattern excludes."""
    rules = _Filter(root, excludes)
    is_kept, real_root = rules.is_kept, rules.real_root
    seen = {}  # {real path of a directory: True}, because links may form cycles
    for here, directories, names in os.walk(root, followlinks=True, onerror=_raise):
        inside = os.path.relpath(here, root)
        inside = "" if inside == os.curdir else f"{inside}{os.sep}"
        real = os.path.realpath(here)
        if real in seen:
            directories.clear()
            continue
        seen[real] = True
        is_linked = real != os.path.normpath(os.path.join(real_root, inside))
        folder, packed_folder = os.path.join(here, ""), os.path.join(prefix, inside)
        directories[:] = [
            name
            for name in directories
            if is_kept(inside + name, is_directory=True, is_linked=is_linked or os.path.islink(folder + name))
        ]
        for name in names:
            try:
                status = os.lstat(folder + name)
                if is_link := stat.S_ISLNK(status.st_mode):
                    status = os.stat(folder + name)
            except OSError:  # it is a broken link, or was deleted since it was listed
                continue
            is_file = stat.S_ISREG(status.st_mode)
            if is_file and is_kept(inside + name, is_directory=False, is_linked=is_linked or is_link):
                yield file_at(packed_folder + name, folder + name, status)


def _raise(error: OSError) -> None:
    raise error


def pack(files: list[File]) -> tuple[str, bytes]:
    """Return (digest, zip archive) for files. Both depend only on names, contents and execute permissions.

    The archive is not compressed: on one host compression costs more than it saves, and transfers between hosts
    compress every chunk that shrinks.

    Raises:
        ConfigError: A file cannot be read.
    """
    import zipfile

    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_STORED) as archive:
        for file in files:
            info = zipfile.ZipInfo(file.name)  # with a constant time, so that the digest depends on the contents only
            info.external_attr = (0o444 | (file.mode & _EXECUTABLE and _EXECUTABLE)) << 16
            try:
                with record_locks.reading(file.path) as source:
                    archive.writestr(info, source.read())
            except FileNotFoundError:
                continue  # it was deleted since it was listed
            except (OSError, UnicodeEncodeError) as error:
                raise ConfigError(f"runtime_env: cannot pack {file.path!r}: {error}") from None
    data = buffer.getvalue()
    return digest_of(data), data


def digest_of(data: bytes) -> str:
    """Return a hexadecimal digest. A package is named after the digest of its archive."""
    return blake2b(data, digest_size=_DIGEST_BYTES).hexdigest()
