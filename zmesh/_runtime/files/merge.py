"""Puts the files that tasks wrote on other hosts into the program's directory, without losing any version.

A file gets its own name if the hosts have only one new version of it, and the program's directory either has no such
file or still has the one that was sent, writable and untouched. Otherwise each new version is kept under a name that
includes its host.
Files are downloaded into a hidden directory first, and renamed when they are complete. A file that a task deleted
is moved into another hidden directory, if it could have been replaced and no host has a new version. Only empty
directories are deleted, and nothing is written outside the program's directory.
"""

import contextlib
import math
import os
import shutil
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import PurePath

from zmesh._base.dataclass import dataclass
from zmesh._runtime.files import copies
from zmesh._runtime.files.copies import Change, Kind
from zmesh._runtime.files.originals import Originals
from zmesh._runtime.program.files import is_below

FILE_BYTES_MAX = 100 << 20  # a larger file stays on its host
TOTAL_BYTES_MAX = 2 << 30  # of all the files that one program fetches
FREE_BYTES_MIN = 100 << 20  # downloads leave this much of the disk free, or half of what is free if that is less
DELETED = ".zmesh-deleted"  # in the program's directory; has one subdirectory for each run
_ENVIRONMENTS = frozenset({".venv", "venv", "node_modules"})


@dataclass(slots=True)
class Version:
    """One host's version of one file, and what has become of it."""

    host: str
    root: str  # the program's directory
    change: Change
    problem: str = ""  # why it stays on its host
    staged: str = ""  # the temporary file into which it is downloaded
    digest: str = ""  # set when the download is complete
    path: str = ""  # where it is now; set when it is on disk
    is_renamed: bool = False  # whether `path` includes the name of the host
    has_replaced: bool = False  # whether it took the place of the file that was sent
    moved_to: str = ""  # of a deletion: the directory that now has the local file


class Merge:
    """The files that return at the end of one program. Leaving the `with` block removes unfinished downloads."""

    def __init__(self, originals: Originals) -> None:
        self._originals = originals
        self._staging: dict[str, str] = {}  # the directory for downloads, by the program's directory
        self._by_path: dict[str, list[Version]] = {}
        self._deletions: list[Version] = []
        self._count = 0

    def __enter__(self) -> "Merge":
        return self

    def __exit__(self, *exception: object) -> None:
        for directory in self._staging.values():
            shutil.rmtree(directory, ignore_errors=True)

    def add(self, host: str, root: str, change: Change) -> Version:
        """Register a change. If the result has no `problem` and is a file, the caller must `append` its contents."""
        version = Version(host, root, change)
        parts = change.name.split(os.sep)
        if "\0" in change.name or {"", os.curdir, os.pardir}.intersection(parts):
            version.problem = "its name is invalid"
            return version
        if change.kind is Kind.DELETED:
            self._deletions.append(version)
            return version
        self._by_path.setdefault(os.path.join(root, change.name), []).append(version)
        if ".git" in map(str.lower, parts):
            version.problem = "it belongs to a Git repository"
        elif _ENVIRONMENTS.intersection(parts):
            version.problem = "it belongs to the packages that were installed there"
        elif change.kind is Kind.UNREADABLE:
            version.problem = "it cannot be read"
        elif change.kind is Kind.FILE and change.metadata.size > FILE_BYTES_MAX:
            version.problem = f"it is larger than {FILE_BYTES_MAX >> 20} MiB"
        elif change.kind is Kind.LINK and _leads_outside(change):
            version.problem = "it is a link that leads out of the directory"
        elif change.kind is not Kind.DIRECTORY:
            with _noting_errors(version):
                if root not in self._staging:
                    self._staging[root] = tempfile.mkdtemp(prefix=".zmesh-", dir=root)
                self._count += 1
                version.staged = os.path.join(self._staging[root], str(self._count))
                if change.kind is Kind.LINK:
                    os.symlink(change.target, version.staged)
                    version.digest = copies.digest_of(version.staged)
        return version

    def apply_limits(self) -> None:
        """Give a `problem` to the largest files, until the others fit within the total limit and the free space."""
        files = [version for versions in self._by_path.values() for version in versions if version.staged]
        total_bytes, free_bytes = 0, {root: _free_bytes(root) for root in self._staging}
        for version in sorted(files, key=lambda version: version.change.metadata.size):
            size = version.change.metadata.size
            if total_bytes + size > TOTAL_BYTES_MAX:
                version.problem = f"a program fetches at most {TOTAL_BYTES_MAX >> 30} GiB"
            elif total_bytes + size > max(free_bytes[version.root] - FREE_BYTES_MIN, free_bytes[version.root] / 2):
                version.problem = "the disk here is too full"
            else:
                total_bytes += size

    @staticmethod
    def append(version: Version, data: bytes | None) -> None:
        """Store the next part of a file. None means that the host could not provide it."""
        if version.problem:
            return
        if data is None:
            version.problem = "it cannot be read, or is still being written"
            return
        with _noting_errors(version):
            with open(version.staged, "ab") as file:
                file.write(data)
                if file.tell() < version.change.metadata.size:
                    return
                file.flush()
                os.fsync(file.fileno())
            version.digest = copies.digest_of(version.staged)
            os.chmod(version.staged, version.change.metadata.mode & 0o777 | stat.S_IRUSR)

    def finish(self, *, has_all_versions: bool = True) -> None:
        """Move the complete downloads to their places, and wait until they are on disk.

        Args:
            has_all_versions: False if the changes of a host are unknown. No local file is replaced then.
        """

        def may_replace(path: str, digest: str) -> bool:
            is_writable = os.stat(path).st_mode & 0o222 and os.access(path, os.W_OK)
            return has_all_versions and bool(is_writable) and not self._originals.is_rewritten(path, digest)

        conflicts: list[Version] = []
        for _, versions in sorted(self._by_path.items()):
            for version in versions:
                if version.change.kind is Kind.DIRECTORY and not version.problem:
                    with _noting_errors(version):
                        os.makedirs(_resolved(version, version.change.name), exist_ok=True)
            files = [version for version in versions if version.change.kind is not Kind.DIRECTORY]
            for version in files:
                if version.digest and not version.problem:
                    with _noting_errors(version):
                        if not _take_own_name(version, files, may_replace):
                            conflicts.append(version)
        # These come last, so that they do not take a name that another returning file has.
        for version in conflicts:
            with _noting_errors(version):
                _keep_beside(version, self._by_path[os.path.join(version.root, version.change.name)])
        self._apply_deletions(may_replace)
        placed = [version.path for versions in self._by_path.values() for version in versions if version.path]
        for directory in set(map(os.path.dirname, placed)):
            with contextlib.suppress(OSError), contextlib.ExitStack() as stack:  # some file systems do not support it
                fd = os.open(directory, os.O_RDONLY)
                stack.callback(os.close, fd)
                os.fsync(fd)

    def _apply_deletions(self, may_replace: Callable[[str, str], bool]) -> None:
        others = [one for versions in self._by_path.values() for one in versions]
        if any(one.change.kind is not Kind.DIRECTORY and not one.path for one in others):
            return  # a file that has not arrived may be a renamed one, or a directory that cannot be read
        modules = {getattr(module, "__file__", None) for module in sys.modules.copy().values()}
        if any(os.path.join(one.root, one.change.name) in modules for one in self._deletions):
            return  # no task would delete the program, so something has cleaned the host's cache
        arrived = {one.path.lower() for one in others}  # a file system may ignore the case of a new name
        directories: dict[str, str] = {}  # by the program's directory
        for version in self._deletions:
            root, name = version.root, version.change.name
            with _noting_errors(version):
                path = _resolved(version, name)
                is_direct = path == os.path.join(os.path.realpath(root), name)  # a link's target has other users
                is_as_sent = is_direct and version.change.sent and copies.digest_of(path) == version.change.sent
                has_version = os.path.join(root, name) in self._by_path or path.lower() in arrived
                if has_version or not (is_as_sent and may_replace(path, version.change.sent)):
                    continue
                if root not in directories:
                    os.makedirs(parent := _resolved(version, DELETED), exist_ok=True)
                    directories[root] = tempfile.mkdtemp(prefix=time.strftime("%Y-%m-%d-"), dir=parent)
                target = os.path.join(directories[root], name)
                os.makedirs(os.path.dirname(target), exist_ok=True)
                os.rename(path, target)
                version.moved_to = directories[root]
        # The program may be about to use a directory that was empty anyway, so only those that were emptied here go.
        emptied = {
            (one.root, str(name))
            for one in self._deletions
            if one.moved_to
            for name in PurePath(one.change.name).parents
        }
        for version in sorted(self._deletions, key=lambda one: one.change.name, reverse=True):
            path = os.path.join(os.path.realpath(version.root), version.change.name)
            is_wanted = os.path.join(version.root, version.change.name) in self._by_path
            if (version.root, version.change.name) in emptied and not is_wanted and os.path.realpath(path) == path:
                with contextlib.suppress(OSError):  # only an empty directory is removed
                    os.rmdir(path)


class _OutsideError(OSError):
    """A path leads out of the program's directory."""


@contextlib.contextmanager
def _noting_errors(version: Version) -> Iterator[None]:
    try:
        yield
    except _OutsideError:
        version.problem = "its directory here is a link that leads out of the program's directory"
    except OSError as error:
        version.problem = f"it cannot be written here: {error.strerror}"


def _free_bytes(directory: str) -> float:
    with contextlib.suppress(OSError):
        usage = shutil.disk_usage(directory)
        if usage.total:  # some file systems do not tell
            return usage.free
    return math.inf


def _leads_outside(link: Change) -> bool:
    target = os.path.normpath(os.path.join(os.path.dirname(link.name), link.target))
    return os.path.isabs(target) or target.split(os.sep)[0] == os.pardir


def _resolved(version: Version, name: str) -> str:
    """Return the real path of a name in the program's directory."""
    path = os.path.realpath(os.path.join(version.root, name))
    if not is_below(path, os.path.realpath(version.root)):
        raise _OutsideError
    return path


def _destination(version: Version) -> str:
    folder, name = os.path.split(version.change.name)
    folder = _resolved(version, folder)
    os.makedirs(folder, exist_ok=True)
    return os.path.join(folder, name)


def _take_own_name(version: Version, all_versions: Sequence[Version], may_replace: Callable[[str, str], bool]) -> bool:
    """Store a version under the name that the task gave it. Return False if that would lose or hide another."""
    path = _destination(version)
    if version.change.kind is Kind.FILE and version.change.sent and os.path.islink(path):
        with contextlib.suppress(_OutsideError):  # the link's target was sent in its place
            path = _resolved(version, version.change.name)
    local = copies.digest_of(path)
    is_only = all(other.digest == version.digest for other in all_versions)
    if local == version.digest:
        if is_only and local == version.change.sent and not os.path.islink(path):
            os.chmod(path, _merged_mode(path, version))
    elif is_only and local and local in (other.change.sent for other in all_versions) and may_replace(path, local):
        if version.change.kind is Kind.FILE:
            os.chmod(version.staged, _merged_mode(path, version))
        os.replace(version.staged, path)
        version.has_replaced = True
    elif not (is_only and _create(version, path)):
        return False
    version.path = path
    return True


def _merged_mode(path: str, version: Version) -> int:
    """Return the permissions of a local file, with the execute bits of its new version."""
    mode = stat.S_IMODE(os.stat(path).st_mode)
    if not (mode ^ version.change.metadata.mode) & stat.S_IXUSR:
        return mode
    return mode & ~0o111 if mode & stat.S_IXUSR else mode | (mode & 0o444) >> 2


def _keep_beside(version: Version, all_versions: Sequence[Version]) -> None:
    """Store a version under a name that includes its host, unless another host's equal version is stored already."""
    path = next((other.path for other in all_versions if other.path and other.digest == version.digest), "")
    version.path = path or next(
        path
        for path in copies.names_for_host(_destination(version), version.host)
        if copies.digest_of(path) == version.digest or _create(version, path)
    )
    version.is_renamed = True


def _create(version: Version, path: str) -> bool:
    """Give a download a name, unless that name is taken."""
    try:
        if version.change.kind is Kind.LINK:
            os.symlink(version.change.target, path)
        else:
            os.link(version.staged, path)
    except FileExistsError:
        return False
    except OSError:  # the file system may not have hard links
        if os.path.lexists(path):
            return False
        os.rename(version.staged, path)
    return True
