"""The fence: which of the user's directories tasks must not mistake for a host's own. See docs/internals/share.md."""

import contextlib
import itertools
import os
import stat
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from zmesh._options.limits import JOB_FENCE_VARIABLE, PER_HOST_VARIABLE, SHARE_VARIABLE, is_text
from zmesh.exceptions import ConfigError

NAMES_MAX = 1000  # of one fenced directory that hosts are told
ENCLOSING_VARIABLE = "ZMESH_FENCED"  # set by workers; see `enclosing`
HOMES = ("/home", "/Users")
_DISKS = ("/mnt", "/media", "/run/media", "/Volumes")
_SYSTEM = frozenset(
    "bin boot cvmfs dev etc gnu lib lib32 lib64 libx32 lost+found nix opt proc root run sbin snap srv sys tmp usr var "  # noqa: SIM905
    "Applications Library Network System cores private".split()
)


class Fence(NamedTuple):
    """The directories of the program's machine in which its user keeps data. All paths are absolute."""

    tops: Mapping[str, Sequence[str] | None]  # each with its names when the program began, or None if unknown
    home: str
    temporary: Sequence[str]  # only the user's entries in these are fenced; see temporary_files.py
    per_host: Sequence[str]  # the directories that the user has declared to be each host's own
    network: Mapping[str, str]  # the source of each network file system in the tops, by mount point
    named: Sequence[str]  # the directories that the user has shared,
    setting: str  # and the variable or argument that names them

    def is_hidden(self, path: str) -> bool:
        """Return whether a path is a hidden entry of a home directory."""
        directory, name = os.path.split(path)
        return name.startswith(".") and self._is_home(directory)

    def _is_home(self, path: str) -> bool:
        return path == self.home or os.path.dirname(path) in HOMES

    def top_of(self, path: str) -> str:
        """Return the innermost fenced or temporary directory that holds a path, or ""."""
        return next((above for above in ancestors(path) if above in self.tops or above in self.temporary), "")

    def covers(self, path: str) -> bool:
        """Return whether a path is in a fenced directory, and not in a hidden one of a home."""
        return self.top_of(path) in self.tops and not any(map(self.is_hidden, ancestors(path)))

    def directory_to_add(self, path: str, *, is_directory: bool) -> str:
        """Return the highest directory that holds a path and may be shared, short of all disks. Otherwise ""."""
        directory = path if is_directory else os.path.dirname(path)
        is_hidden = any(map(self.is_hidden, ancestors(directory)))  # what is beside it may be secret
        top = directory if is_hidden else self.top_of(directory) or directory
        candidates = [above for above in ancestors(directory) if len(above) >= len(top)]
        for candidate in reversed(candidates):
            holds_home = candidate in ancestors(self.home) or candidate in HOMES or self._is_home(candidate)
            holds_secrets = f"{self.home}/Library" in (candidate, os.path.dirname(candidate))  # those of macOS's apps
            if not holds_home and (candidate == directory or not (candidate in _DISKS or holds_secrets)):
                return candidate
        return ""

    def line_to_add(self, directory: str) -> str:
        """Return the setting that also shares a directory."""
        import shlex

        named = [*(path for path in self.named if directory not in ancestors(path)), directory]
        if self.setting != SHARE_VARIABLE:
            return f"zmesh.init(share={named!r})"
        return f"export {SHARE_VARIABLE}={shlex.quote(os.pathsep.join(named))}"

    def advice(self, path: str, *, is_directory: bool = False) -> str:
        """Return the error for a task that has reached for a path that is not shared."""
        import shlex

        path = os.fsencode(path).decode(errors="backslashreplace")
        if not (directory := self.directory_to_add(path, is_directory=is_directory)):
            return (
                f"{path} is not shared, and a home directory cannot be. Use a directory below it, and add that to "
                f"{SHARE_VARIABLE}. If each host has its own files there, set {PER_HOST_VARIABLE}=~"
            )
        above, name = os.path.split(directory)
        is_new = (names := self.tops.get(above)) is not None and name not in names
        may_be_new = is_new or any(map(self.is_hidden, ancestors(directory)))
        creation = f"    mkdir -p {shlex.quote(directory)}\n" if may_be_new else ""
        return (
            f"{path} is not shared. Add {directory} to {SHARE_VARIABLE}, or to {PER_HOST_VARIABLE} if each host has "
            f"its own:\n{creation}    {self.line_to_add(directory)}"
        )


def describe(shared: Sequence[str], around: Sequence[str], named: Sequence[str], setting: str) -> Fence | tuple[()]:
    """Return the fence of this program, or () if the user has switched it off.

    Args:
        shared: All paths that the program shares.
        around: The directories above those that are no system directories.
        named, setting: See `Fence`.

    Raises:
        ConfigError: The override is invalid.
    """
    from zmesh._system import mounts

    per_host = per_host_directories(named)
    if os.sep in per_host:
        return ()
    home = os.path.abspath(os.path.expanduser("~"))
    temporary, private = _temporary_directories()
    directories = _fenced_directories(
        [home, os.path.realpath(home), *_data_directories(), *private], shared, around, temporary
    )
    network = {
        point: source
        for point, source in mounts.network_mounts().items()
        if is_text(point + source) and any(point in ancestors(path) or path in ancestors(point) for path in directories)
    }
    tops = _names_by_directory(directories, network, home) | rules_of_job().get("names", {})
    return Fence(tops, home if is_text(home) else "", temporary, per_host, network, named, setting)


def _fenced_directories(
    own: Sequence[str], shared: Sequence[str], around: Sequence[str], temporary: Collection[str]
) -> list[str]:
    """Return the user's own directories, and those that hold the neighbours of shared paths."""
    directories = list(own)
    for path in shared:  # its neighbours in a temporary directory
        directories += [above for above in ancestors(path) if os.path.dirname(above) in temporary and above != path]
    taken = [*directories, *temporary]
    directories += [path for path in around if not any(above in taken for above in ancestors(path))]
    return [path for path in directories if path != os.sep and is_text(path)]


def _names_by_directory(
    directories: Sequence[str], network: Collection[str], home: str
) -> dict[str, Sequence[str] | None]:
    """Return `Fence.tops` for these directories, and for those of an enclosing fence."""
    outer = enclosing()
    tops: dict[str, Sequence[str] | None] = dict.fromkeys(outer)
    for path in directories:
        if path in network or any(above in outer for above in ancestors(path)):  # a network's server may be down
            tops[path] = None
        elif os.path.isdir(path) and ((names := names_in(path)) != [] or os.access(path, os.W_OK)):
            is_home = os.path.realpath(path) == os.path.realpath(home)
            tops[path] = names and [name for name in names if not (is_home and name.startswith("."))]
    return tops


def enclosing() -> list[str]:
    """Return the fenced directories of the task or job that has started this program, which listing them would fail."""
    return [*filter(None, os.environ.get(ENCLOSING_VARIABLE, "").split(os.pathsep))]


def rules_of_job() -> dict[str, Any]:
    """Return the rules of the guard of the job that has started this program, or {}; see files/jobs/fencing.py."""
    if not (path := os.environ.get(JOB_FENCE_VARIABLE)):
        return {}
    import json

    with contextlib.suppress(FileNotFoundError), open(path) as file:  # the job has ended
        return dict(json.load(file))
    return {}


def per_host_directories(named: Sequence[str]) -> list[str]:
    """Return the directories that the user has declared to be each host's own. None may be among the `named`."""
    given = filter(None, os.environ.get(PER_HOST_VARIABLE, "").split(os.pathsep))
    paths = [os.path.abspath(os.path.expanduser(path)) for path in given]
    for path in paths:
        if not is_text(path):
            raise ConfigError(f"{PER_HOST_VARIABLE} names {path!a}, whose path is not valid UTF-8")
        if path in named and "ZMESH_JOB" not in os.environ:  # a job may share a directory of its host
            raise ConfigError(f"{path} is both shared and in {PER_HOST_VARIABLE}. Remove it from one of the two")
    return [path for path in paths if path not in named]


def _data_directories() -> Iterator[str]:
    yield from (f"/{name}" for name in names_in("/") or () if name not in _SYSTEM and not name.startswith("."))
    yield from (f"/srv/{name}" for name in names_in("/srv") or ())
    yield "/run/media"


def _temporary_directories() -> tuple[list[str], list[str]]:
    """Return those that hosts have too, and those that are this user's or this system's own, as on macOS."""
    common, private = [], []
    for path in dict.fromkeys(map(os.path.abspath, ("/tmp", os.environ.get("TMPDIR") or "/tmp"))):
        with contextlib.suppress(OSError):
            if os.stat(path).st_mode & stat.S_IWOTH and is_text(path):
                common.append(path)
            else:
                private.append(path)
            if (real := os.path.realpath(path)) != path:
                private.append(real)
    return common, private


def names_in(directory: str) -> list[str] | None:
    """Return the names in a directory, or None if it is unreadable or has too many."""
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        names = [entry.name for entry in itertools.islice(entries, NAMES_MAX + 1)]
        if len(names) <= NAMES_MAX:
            return [*filter(is_text, names)]
    return None


def ancestors(path: str) -> Iterator[str]:
    """Yield a normalized absolute path, and then the directories above it."""
    while len(path) > 1:
        yield path
        path = path.rpartition("/")[0]
    yield "/"
