"""Packs files into the zip archives that runtime environments are distributed in. Equal files give equal archives."""

import contextlib
import functools
import heapq
import io
import itertools
import math
import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from zmesh._base import record_locks
from zmesh._base.dataclass import dataclass, field
from zmesh._base.digest import blake2b
from zmesh._base.log import warn
from zmesh._options.ignore_files import IGNORE_FILES, RAYIGNORE, Exclusions, literal_pattern
from zmesh.exceptions import ConfigError

PACKAGE_BYTES_MAX = 512 << 20  # sum of the files in one package. Source: Ray's limit
SCRIPT_SUFFIXES = (".py", ".sh", ".bash", ".R", ".jl", ".pl")  # of the files that a command may run
_ALWAYS_IGNORED = ("__pycache__/", "*.pyc")
# The files next to a script are sent automatically, so more are excluded and the limits are lower.
_IGNORED_BESIDE = (".*", "venv/", "env/", "node_modules/")
BESIDE_BYTES_MAX = 16 << 20  # read and copied once in a program, in some 20 ms
BESIDE_FILES_MAX = 1000
_WALKS_MAX = 4  # a walk that finds this many times BESIDE_FILES_MAX is abandoned
_ENTRIES_MAX = 20_000  # how many entries are read in search of directories
# Empty directories with these names would pass for broken installations.
_NEVER_CREATED = r"\..*|__pycache__|v?env|node_modules|.*\.(pyc|egg-info|dist-info)"
_BUILD_PRODUCTS = r"_?build|cmake-build-.*|s?dist|wheels|wheelhouse|htmlcov|.*\.egg"  # not created if they are ignored
# Other directories whose files are left out are not created: a task may download its data if the directory is missing.
_OUTPUTS = r"(?i)(.*[-_/])?(results?|out|outputs?|logs?|fig(ure)?s|plots?|reports?|runs|checkpoints?)([-_/\d].*)?"
_OMITTED_MAX = 1000  # how many names of ignored files workers are told
# The reasons why a file is not sent. Workers of other releases receive these strings.
HIDDEN, IGNORED, TOO_LARGE, UNREADABLE = "hidden", "ignored", "too large", "unreadable"
NOT_A_PROJECT, PERHAPS_IGNORED = "not a project", "perhaps ignored"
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


@dataclass(slots=True)
class Selection:
    """What is sent of a script's directory.

    Attributes:
        directories: The directories without selected files, into which tasks may expect to write.
        emptied: The topmost directories whose files are all left out, whether or not they are created.
        omitted: Why each name or group of files is left out, except for hidden ones. The key "" stands for all others.
        oversized: The files that were found in the groups that exceed the limits.
        unreadable: The paths of broken links and unreadable files.
    """

    files: list[File] = field(default_factory=list)
    directories: list[str] = field(default_factory=list)
    emptied: set[str] = field(default_factory=set)
    omitted: dict[str, str] = field(default_factory=dict)
    oversized: list[File] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)

    def omit(self, name: str, reason: str) -> None:
        """Record that a name is left out."""
        if len(self.omitted) < _OMITTED_MAX:
            self.omitted[name] = reason
        else:
            self.omitted.setdefault("", PERHAPS_IGNORED)

    def discard(self, tops: Sequence[str]) -> None:
        """Remove these names and all below them."""
        prefixes = tuple(f"{top}{os.sep}" for top in tops)
        self.files = [file for file in self.files if not f"{file.name}{os.sep}".startswith(prefixes)]
        self.directories = [name for name in self.directories if not f"{name}{os.sep}".startswith(prefixes)]
        self.emptied = {name for name in self.emptied if not f"{name}{os.sep}".startswith(prefixes)}

    def incomplete(self) -> list[str]:
        """Return the directories and patterns for which a task may find fewer files than the program does."""
        return sorted(self.emptied | {name or "*" for name, reason in self.omitted.items() if reason == TOO_LARGE})

    def is_too_large(self, name: str) -> bool:
        """Return whether the group of a file is left out because of the limits."""
        return TOO_LARGE in (self.omitted.get(_group_of(name)), self.omitted.get(""))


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
    """Return the files of `select_beside`."""
    return select_beside(root, loaded, as_ray=as_ray).files


def select_beside(
    root: str,
    loaded: Iterable[str],
    *,
    as_ray: bool = True,
    previous: Selection | None = None,
    shared: Sequence[str] = (),
) -> Selection:
    """Select the files in a script's directory that are sent to other hosts automatically: all, if they are small.

    From a large directory, the largest groups of files are left out. A group is a subdirectory of `root`, or the files
    in `root` with one suffix. A task that lists a subdirectory or matches `*.csv` thus gets all of them or none.

    Args:
        root: The directory.
        loaded: Paths of the modules that the program has imported. These are sent even if their group is left out, and
            only these if the directory is "/" or a home directory, or is world-writable.
        as_ray: As for `files_of`.
        previous: What the program sent last. Running tasks may still need it, so its directories stay selected, as do
            its unchanged files if their group has since become too large.
        shared: The names of the shared directories in `root`, which are not searched.
    """
    selection, skipped = Selection(), [*map(literal_pattern, shared)]

    def walk(rayignores: list[str] | None, noted: Selection) -> Iterator[File]:
        for file in _walk(root, "", (*_ALWAYS_IGNORED, *_IGNORED_BESIDE), skipped, rayignores, noted):
            if _is_readable(file):
                yield file
            else:
                noted.omit(file.name, UNREADABLE)
                if _is_text(file.name):
                    noted.unreadable.append(file.path)

    def walk_all(rayignores: list[str] | None) -> Iterator[File]:
        return walk(rayignores, Selection() if rayignores is None else selection)

    try:
        if root in (os.sep, os.path.expanduser("~")) or os.stat(root).st_mode & stat.S_IWOTH:
            selection.omitted[""] = NOT_A_PROJECT
        elif not as_ray and (plain := _select_unless_rayignore(walk)):
            selection = plain
        elif not as_ray and (files := _despite_rayignore(walk_all, BESIDE_BYTES_MAX, BESIDE_FILES_MAX)):
            selection.files = files
        else:
            selection = Selection()
            _select_small_groups(walk(None, selection), selection)
        if not selection.files or TOO_LARGE in selection.omitted.values():
            inside = {os.path.relpath(path, root): path for path in loaded if path.startswith(os.path.join(root, ""))}
            excluded, known = Exclusions(root, rayignore=as_ray).excludes, {file.name for file in selection.files}
            names = [name for name in inside.keys() - known if not (name.startswith(".") or excluded(name))]
            selection.files += [_file(name, inside[name]) for name in names if os.path.isfile(inside[name])]
    except (OSError, ConfigError):
        selection = Selection(omitted={"": UNREADABLE})
    if previous is not None:
        dropped = set(previous.files) - set(selection.files)
        is_unreadable = selection.omitted.get("") == UNREADABLE  # as when a directory is deleted during the walk
        selection.files += _unchanged_files(one for one in dropped if is_unreadable or selection.is_too_large(one.name))
    selection.files.sort()
    if selection.omitted.get("") not in (NOT_A_PROJECT, UNREADABLE):
        _select_directories(root, selection)
    if previous is not None:
        dropped_directories = set(previous.directories) - set(selection.directories)
        selection.directories += [name for name in dropped_directories if os.path.isdir(os.path.join(root, name))]
    selection.directories.sort()
    return selection


def _select_unless_rayignore(walk: Callable[[list[str], Selection], Iterator[File]]) -> Selection | None:
    """Select in a single walk, or return None at the first `.rayignore` file or error."""
    selection, rayignores = Selection(), list[str]()
    try:
        _select_small_groups(itertools.takewhile(lambda _: not rayignores, walk(rayignores, selection)), selection)
    except (OSError, ConfigError):
        return None
    return None if rayignores else selection


def _group_of(name: str) -> str:
    top, separator, _ = name.partition(os.sep)
    suffix = "" if separator else os.path.splitext(name)[1]
    return f"*{suffix}" if suffix else top


def _select_small_groups(files: Iterator[File], selection: Selection) -> None:
    """Select as many whole groups of files as fit within the limits, the smallest first."""
    groups: dict[str, list[File]] = {}
    sizes: dict[str, int] = {}
    for count, file in enumerate(files):
        if count == _WALKS_MAX * BESIDE_FILES_MAX:
            selection.omitted[""] = TOO_LARGE
            selection.oversized = [*itertools.chain.from_iterable(groups.values())]
            return
        group = _group_of(file.name)
        groups.setdefault(group, []).append(file)
        sizes[group] = sizes.get(group, 0) + file.nbytes
        if len(groups[group]) > BESIDE_FILES_MAX or sizes[group] > BESIDE_BYTES_MAX:
            selection.omitted[group] = TOO_LARGE  # which makes the walk skip the rest of the group
    room = BESIDE_BYTES_MAX
    for group in sorted(groups, key=lambda g: (sizes[g] / BESIDE_BYTES_MAX + len(groups[g]) / BESIDE_FILES_MAX, g)):
        if sizes[group] <= room and len(selection.files) + len(groups[group]) <= BESIDE_FILES_MAX:
            selection.files += groups[group]
            room -= sizes[group]
        else:
            selection.omitted[group] = TOO_LARGE
            selection.oversized += groups[group]


def why_omitted(name: str, omitted: Mapping[str, str]) -> tuple[str, str]:
    """Return the name, directory or pattern with which a file was left out, and the reason, or "" if there is none."""
    names = list(_with_parents(name))
    if hidden := [one for one in names if os.path.basename(one).startswith(".")]:
        return hidden[0], HIDDEN
    key = next((key for key in (*names, _group_of(name)) if key in omitted), "")
    return key or name, omitted.get(key, "")


def _select_directories(root: str, selection: Selection) -> None:
    """Add the directories that have no selected files, so that tasks can write there. Omitted ones come last."""
    with_files = {name for file in selection.files for name in _with_parents(os.path.dirname(file.name))}
    queue, seen, budget = [(False, 0, "")], set(), _ENTRIES_MAX
    while queue:
        _, depth, folder = heapq.heappop(queue)
        if (real := os.path.realpath(os.path.join(root, folder))) in seen:  # links may form cycles
            continue
        seen.add(real)
        limit, entries = min(budget, _WALKS_MAX * BESIDE_FILES_MAX), []
        with contextlib.suppress(OSError), os.scandir(real) as listing:
            entries = [(entry.name, _is_directory(entry)) for entry in itertools.islice(listing, limit)]
        budget -= len(entries)
        is_incomplete = len(entries) == limit
        for base, is_directory in sorted(entries):
            if re.fullmatch(_NEVER_CREATED, base):
                continue
            name = os.path.join(folder, base) if is_directory else ""
            if (
                name not in with_files
                and selection.omitted.get(name) == IGNORED
                and re.fullmatch(_BUILD_PRODUCTS, base)
            ):
                continue
            is_omitted = is_directory and name not in with_files and why_omitted(name, selection.omitted)[1]
            if is_omitted and not re.fullmatch(_OUTPUTS, name) and has_entries(os.path.join(root, name)):
                selection.emptied.add(next(one for one in _with_parents(name) if one not in with_files))
            elif is_directory and (name in with_files or len(selection.directories) < BESIDE_FILES_MAX):
                selection.directories += [] if name in with_files else [name]
                heapq.heappush(queue, (bool(why_omitted(name, selection.omitted)[1]), depth + 1, name))
            else:
                is_incomplete = True
        if is_incomplete and folder and folder not in with_files:
            selection.emptied.add(next(name for name in _with_parents(folder) if name not in with_files))


def has_entries(directory: str, *, counts_hidden: bool = False) -> bool:
    """Return whether a directory exists and is not empty."""
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        return any(counts_hidden or not entry.name.startswith(".") for entry in entries)
    return False


def _is_directory(entry: os.DirEntry[str]) -> bool:
    return os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()  # `is_dir` raises on a cycle of links


def _with_parents(name: str) -> Iterator[str]:
    return itertools.accumulate(name.split(os.sep), os.path.join)


def _unchanged_files(files: Iterable[File]) -> Iterator[File]:
    for file in files:
        with contextlib.suppress(OSError):
            if _file(file.name, file.path) == file:
                yield file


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
    if rayignores:
        with contextlib.suppress(OSError, ConfigError):
            if added := {file.name for file in files} - {file.name for file in walk(None)}:
                warn(
                    "files.rayignore",
                    f"{rayignores[0]} applies only with Ray's semantics, so files that it lists, such as "
                    f"{min(added)!r}, are sent to workers. To exclude them, list them in {IGNORE_FILES[0]}",
                    key=rayignores[0],
                )
    return files


def _is_readable(file: File) -> bool:
    """Return whether a file can be packed."""
    return _is_text(file.name) and os.access(file.path, os.R_OK)


def _is_text(name: str) -> bool:
    return name.isascii() or not any("\ud800" <= character <= "\udfff" for character in name)


def _file(name: str, path: str, status: os.stat_result | None = None) -> File:
    found = status or os.stat(path)
    return File(name, path, found.st_size, found.st_mtime_ns, found.st_mode)


def _walk(
    root: str,
    prefix: str,
    ignored: Iterable[str],
    excludes: Sequence[str],
    rayignores: list[str] | None,
    selection: Selection | None = None,
) -> Iterator[File]:
    """Yield the files that neither an ignore file nor a pattern in `ignored` or `excludes` excludes.

    If `rayignores` is a list, `.rayignore` files do not apply, and their paths are appended to it. If there is a
    `selection`, it records what is left out, and the groups of files that it has found too large are skipped.
    """
    rules = Exclusions(root, ignored, excludes, rayignore=rayignores is None)
    own_rules = Exclusions(root, forced=excludes, rayignore=rayignores is None)
    real_root = os.path.realpath(root)

    def is_kept(name: str, *, is_directory: bool, is_linked: bool) -> bool:
        kept = is_allowed(name, is_directory=is_directory, is_linked=is_linked)
        if not (selection is None or kept or os.path.basename(name).startswith((".", "__pycache__"))):
            selection.omit(name, IGNORED)
        return kept

    def is_skipped(name: str) -> bool:
        return selection is not None and bool(selection.omitted) and selection.is_too_large(name)

    def is_allowed(name: str, *, is_directory: bool, is_linked: bool) -> bool:
        is_repository = is_directory and os.path.basename(name) == ".git"  # as in git, `!*/` does not bring it back
        if is_repository or rules.matches(name, is_directory=is_directory):
            return False
        if not is_linked:
            return True
        path = os.path.join(root, name)
        target = os.path.relpath(os.path.realpath(path), real_root)  # a link must not reveal what is excluded
        return target.split(os.sep)[0] in (os.curdir, os.pardir) or not own_rules.excludes(target)

    seen = {}  # {real path of a directory: True}, because links may form cycles
    for here, directories, names in os.walk(root, followlinks=True, onerror=_raise):
        inside = os.path.relpath(here, root)
        inside = "" if inside == os.curdir else f"{inside}{os.sep}"
        real = os.path.realpath(here)
        if real in seen or is_skipped(inside):
            directories.clear()
            continue
        seen[real] = True
        if rayignores is not None and RAYIGNORE in names:
            rayignores.append(os.path.join(here, RAYIGNORE))
        is_linked = real != os.path.normpath(os.path.join(real_root, inside))
        folder, packed_folder = os.path.join(here, ""), os.path.join(prefix, inside)
        directories[:] = [
            name
            for name in directories
            if is_kept(inside + name, is_directory=True, is_linked=is_linked or os.path.islink(folder + name))
        ]
        for name in names:
            if is_skipped(inside + name):
                continue
            try:
                status = os.lstat(folder + name)
                if is_link := stat.S_ISLNK(status.st_mode):
                    status = os.stat(folder + name)
            except OSError:  # it is a broken link, or was deleted since it was listed
                if selection is not None:
                    selection.unreadable.append(folder + name)
                continue
            is_file = stat.S_ISREG(status.st_mode)
            if is_file and is_kept(inside + name, is_directory=False, is_linked=is_linked or is_link):
                yield _file(packed_folder + name, folder + name, status)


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
