"""Selects the files of a program's directory that are sent to other hosts automatically."""

import contextlib
import heapq
import itertools
import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from zmesh._base.dataclass import dataclass, field
from zmesh._options import archives
from zmesh._options.archives import File
from zmesh._options.ignore_files import Exclusions, literal_pattern
from zmesh._options.limits import is_text
from zmesh.exceptions import ConfigError

# More files are excluded than from a `working_dir`, and the limits are lower.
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
# The reasons why a file is not sent.
HIDDEN, IGNORED, TOO_LARGE, UNREADABLE = "hidden", "ignored", "too large", "unreadable"
NOT_A_PROJECT, PERHAPS_IGNORED = "not a project", "perhaps ignored"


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

    def ignore(self, name: str) -> None:
        """Record that an ignore file or a pattern excludes a name."""
        self.omit(name, IGNORED)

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
        return bool(self.omitted) and TOO_LARGE in (self.omitted.get(_group_of(name)), self.omitted.get(""))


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
        as_ray: As for `archives.files_of`.
        previous: What the program sent last. Running tasks may still need it, so its directories stay selected, as do
            its unchanged files if their group has since become too large.
        shared: The names of the shared directories in `root`, which are not searched.
    """
    selection, skipped = Selection(), [*map(literal_pattern, shared)]

    def walk(rayignores: list[str] | None, noted: Selection) -> Iterator[File]:
        for file in archives.walk(root, "", (*archives.ALWAYS_IGNORED, *_IGNORED_BESIDE), skipped, rayignores, noted):
            if archives.is_readable(file):
                yield file
            else:
                noted.omit(file.name, UNREADABLE)
                if is_text(file.name):
                    noted.unreadable.append(file.path)

    def walk_all(rayignores: list[str] | None) -> Iterator[File]:
        return walk(rayignores, Selection() if rayignores is None else selection)

    try:
        if root in (os.sep, os.path.expanduser("~")) or os.stat(root).st_mode & stat.S_IWOTH:
            selection.omitted[""] = NOT_A_PROJECT
        elif not as_ray and (plain := _select_unless_rayignore(walk)):
            selection = plain
        elif not as_ray and (files := archives.despite_rayignore(walk_all, BESIDE_BYTES_MAX, BESIDE_FILES_MAX)):
            selection.files = files
        else:
            selection = Selection()
            _select_small_groups(walk(None, selection), selection)
        if not selection.files or TOO_LARGE in selection.omitted.values():
            inside = {os.path.relpath(path, root): path for path in loaded if path.startswith(os.path.join(root, ""))}
            excluded, known = Exclusions(root, rayignore=as_ray).excludes, {file.name for file in selection.files}
            names = [name for name in inside.keys() - known if not (name.startswith(".") or excluded(name))]
            selection.files += [archives.file_at(name, inside[name]) for name in names if os.path.isfile(inside[name])]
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
    rules = Exclusions(root, rayignore=False)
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
            if is_omitted == PERHAPS_IGNORED:
                with contextlib.suppress(OSError, ConfigError):
                    is_omitted = "" if rules.includes(name) else IGNORED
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
            if archives.file_at(file.name, file.path) == file:
                yield file
