"""Packs files into the zip archives that runtime environments are distributed in. Equal files give equal archives."""

import contextlib
import functools
import io
import itertools
import math
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from zmesh._base.digest import blake2b
from zmesh._options.ignore_files import IGNORE_FILES, RAYIGNORE, Exclusions
from zmesh.exceptions import ConfigError

PACKAGE_BYTES_MAX = 512 << 20  # sum of the files in one package. Source: Ray's limit
_ALWAYS_IGNORED = ("__pycache__/", "*.pyc")
# The files next to a script are sent automatically, so more are excluded and the limits are lower.
_IGNORED_BESIDE = (".*", "venv/", "env/", "node_modules/")
BESIDE_BYTES_MAX = 16 << 20  # read and copied once in a program, in some 20 ms
BESIDE_FILES_MAX = 1000
_NAMED_FILES = 5  # number of files listed in the error for an oversized package
_DIGEST_BYTES = 16
_EXECUTABLE = 0o111  # the execute bits of a file's mode

_reported: set[str] = set()  # the `.rayignore` files that the user was warned about


class File(NamedTuple):
    """A file to be packed."""

    name: str  # its name in the zip
    path: str
    nbytes: int
    changed_ns: int
    mode: int


def files_of(path: str, *, module: bool, excludes: Sequence[str] = (), as_ray: bool = True) -> list[File]:
    """List the files to pack for a directory or file, sorted by name, without ignored files.

    Args:
        path: The directory or file.
        module: Whether tasks will import it, in which case names in the archive start with its base name.
        excludes: Patterns of further files to leave out of a directory.
        as_ray: Whether `.rayignore` files always apply. Otherwise they apply only if the package needs them to fit.

    Raises:
        ConfigError: `path` cannot be read or is too large.
    """
    prefix = os.path.basename(path) if module else ""
    walk = functools.partial(_walk, path, prefix, _ALWAYS_IGNORED, excludes)
    try:
        if os.path.isdir(path):
            files = sorted((not as_ray and _despite_rayignore(walk, PACKAGE_BYTES_MAX, math.inf)) or walk(None))
        else:
            files = [_file(prefix, path)]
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


def files_beside(root: str, loaded: Iterable[str], *, as_ray: bool = True) -> list[File]:
    """List the files in a script's directory that are sent to other hosts automatically: all, if they are small.

    Args:
        root: The directory.
        loaded: Paths of the modules that the program has imported. Only these are sent if the directory is large, is
            "/" or a home directory, or is world-writable.
        as_ray: As for `files_of`.
    """

    def walk(rayignores: list[str] | None) -> Iterator[File]:
        return filter(_is_readable, _walk(root, "", (*_ALWAYS_IGNORED, *_IGNORED_BESIDE), (), rayignores))

    found: list[File] = []
    try:
        if root not in (os.sep, os.path.expanduser("~")) and not os.stat(root).st_mode & stat.S_IWOTH:
            found = [] if as_ray else _despite_rayignore(walk, BESIDE_BYTES_MAX, BESIDE_FILES_MAX)
            found = found or list(itertools.islice(walk(None), BESIDE_FILES_MAX + 1))
        if not found or len(found) > BESIDE_FILES_MAX or sum(file.nbytes for file in found) > BESIDE_BYTES_MAX:
            inside = {os.path.relpath(path, root): path for path in loaded if path.startswith(os.path.join(root, ""))}
            excluded = Exclusions(root, rayignore=as_ray).excludes
            found = [_file(name, path) for name, path in inside.items() if not (name.startswith(".") or excluded(name))]
    except (OSError, ConfigError):
        return []
    return sorted(found)


def _despite_rayignore(
    walk: Callable[[list[str] | None], Iterator[File]], bytes_max: int, files_max: float
) -> list[File]:
    """List files without applying `.rayignore`, and warn if that adds any. Return [] if they cannot all be sent."""
    files: list[File] = []
    rayignores: list[str] = []
    nbytes = 0
    try:
        for file in walk(rayignores):
            files.append(file)
            nbytes += file.nbytes
            if nbytes > bytes_max or len(files) > files_max or (rayignores and not _is_readable(file)):
                return []
    except (OSError, ConfigError):
        return []
    if rayignores and rayignores[0] not in _reported:
        with contextlib.suppress(OSError, ConfigError):
            if added := {file.name for file in files} - {file.name for file in walk(None)}:
                import logging

                _reported.add(rayignores[0])
                logging.getLogger("zmesh").warning(
                    "%s applies only with Ray's semantics, so files that it lists, such as %r, are sent to workers. "
                    "To exclude them, list them in %s",
                    *(rayignores[0], min(added), IGNORE_FILES[0]),
                )
    return files


def _is_readable(file: File) -> bool:
    """Return whether a file can be packed."""
    return os.access(file.path, os.R_OK) and not any("\ud800" <= character <= "\udfff" for character in file.name)


def _file(name: str, path: str) -> File:
    found = os.stat(path)
    return File(name, path, found.st_size, found.st_mtime_ns, found.st_mode)


def _walk(
    root: str, prefix: str, ignored: Iterable[str], excludes: Sequence[str], rayignores: list[str] | None
) -> Iterator[File]:
    """Yield the files that neither an ignore file nor a pattern in `ignored` or `excludes` excludes.

    If `rayignores` is a list, `.rayignore` files do not apply, and their paths are appended to it.
    """
    rules = Exclusions(root, ignored, excludes, rayignore=rayignores is None)
    own_rules = Exclusions(root, forced=excludes, rayignore=rayignores is None)
    real_root = os.path.realpath(root)

    def is_kept(name: str, *, is_directory: bool, is_linked: bool) -> bool:
        is_repository = is_directory and os.path.basename(name) == ".git"  # as in git, `!*/` does not bring it back
        if is_repository or rules.matches(name, is_directory=is_directory):
            return False
        path = os.path.join(root, name)
        if not (is_linked or os.path.islink(path)):
            return True
        target = os.path.relpath(os.path.realpath(path), real_root)  # a link must not reveal what is excluded
        return target.split(os.sep)[0] in (os.curdir, os.pardir) or not own_rules.excludes(target)

    seen = {}  # {real path of a directory: True}, because links may form cycles
    for here, directories, names in os.walk(root, followlinks=True, onerror=_raise):
        inside = os.path.relpath(here, root)
        inside = "" if inside == os.curdir else f"{inside}{os.sep}"
        real = os.path.realpath(here)
        if real in seen:
            directories.clear()
            continue
        seen[real] = True
        if rayignores is not None and RAYIGNORE in names:
            rayignores.append(os.path.join(here, RAYIGNORE))
        is_linked = real != os.path.normpath(os.path.join(real_root, inside))
        directories[:] = [one for one in directories if is_kept(inside + one, is_directory=True, is_linked=is_linked)]
        for name in names:
            path = os.path.join(here, name)
            if os.path.isfile(path) and is_kept(inside + name, is_directory=False, is_linked=is_linked):
                with contextlib.suppress(FileNotFoundError):  # it was deleted since it was listed
                    yield _file(os.path.join(prefix, inside + name), path)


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
                with open(file.path, "rb") as source:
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
