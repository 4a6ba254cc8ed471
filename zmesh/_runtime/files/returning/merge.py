"""Puts the files that tasks wrote on other hosts into the program's directory, without harming what is there.

Each group of related files has one of three outcomes:

- It conflicts with the program's directory (conflicts.py), and each host's files go into the cache, where no pattern
  over the results matches them.
- The hosts disagree, and each host's files get names that include the host.
- Otherwise its files take their own names, and those that tasks deleted are moved into a hidden directory.

Only a file that the hosts had is overwritten. An earlier output that was not sent is moved into the cache instead.
"""

import contextlib
import os
import shutil
import stat
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from pathlib import PurePath

from zmesh._base import record_locks
from zmesh._runtime.files import copies, related, wal
from zmesh._runtime.files.cache import cache_root
from zmesh._runtime.files.copies import RETURNED, Kind
from zmesh._runtime.files.returning import outputs
from zmesh._runtime.files.returning.conflicts import Conflicts, is_from_scratch
from zmesh._runtime.files.returning.downloads import OutsideError, Version, noting_errors
from zmesh._runtime.files.sending.originals import Originals
from zmesh._runtime.program.files import is_below

DELETED = ".zmesh-deleted"  # in the program's directory; has one subdirectory for each run
SUPERSEDED = ".superseded"  # beside the copies in the cache; has one subdirectory for each run
SUPERSEDED_BYTES_MAX, SUPERSEDED_RUNS_MAX = 8 << 30, 100  # the files of older runs are deleted


class Merge:
    """Merges the changes of all hosts into one directory of the program.

    Args:
        has_all_versions: False if the changes of a host are unknown. No local file is replaced then.
    """

    def __init__(self, root: str, versions: Sequence[Version], originals: Originals, *, has_all_versions: bool) -> None:
        self._root, self._real_root = root, os.path.realpath(root)
        self._versions = versions
        self._began_ns = originals.began_ns
        self._conflicts = Conflicts(root, originals, has_all_versions=has_all_versions)
        self._files: dict[str, list[Version]] = {}  # by name, including deletions
        for version in versions:
            if not (version.change.is_directory or version.precedes_deletion):
                self._files.setdefault(version.change.name, []).append(version)
        self._returned: dict[str, str] = {}  # the directory of each host's conflicting files
        self._in_cache: dict[str, str] = {}  # this run's directories below RETURNED and SUPERSEDED
        self._deleted = ""
        self._removed: list[str] = []  # the names of the files that were moved into `_deleted`

    def run(self) -> None:
        """Move the complete downloads to their places, and wait until they are on disk."""
        agreed, disputed = self._decide()
        directories = [
            version
            for version in self._versions
            if version.change.kind is Kind.DIRECTORY
            and not is_below(version.change.name, RETURNED)
            and not (version.problem or version.precedes_deletion or self._conflicts.deleted_path(version))
        ]
        for version in directories:
            with noting_errors(version):
                os.makedirs(self._resolved(version.change.name), exist_ok=True)
        for group in filter(_arrived, agreed):
            self._take_own_names(group)
        for group in disputed:  # these come later, so that they do not take a name that another returning file has
            self._take_host_names(group)
        for version in _arrived(self._versions):
            with noting_errors(version):
                if version.precedes_deletion:
                    names = copies.names_for_host(version.change.name, version.host, self._files)
                    version.path = self._supersede(version.staged, next(names))
                elif version.conflict:
                    self._set_aside(version)
        for version in self._versions:
            if version.path.endswith(wal.LOG) and (version.is_renamed or version.conflict):
                with noting_errors(version):
                    self._add_database(version)
        self._apply_deletions([version for group in agreed for version in group if not version.change.holds_data])
        self._record()

    def _decide(self) -> tuple[list[list[Version]], list[list[Version]]]:
        """Mark the groups that conflict, and return the others: those on which the hosts agree, and the rest.

        A database that the program has left open is updated at once, as only that shows whether it conflicts.
        """
        hosts = {name: frozenset(version.host for version in versions) for name, versions in self._files.items()}
        directories = {version.change.name for version in self._versions if version.change.kind is Kind.DIRECTORY}
        agreed, disputed = list[list[Version]](), list[list[Version]]()
        for names in related.groups(hosts):
            files = {name: self._files[name] for name in names}
            group = [version for versions in files.values() for version in versions]
            _hold_back_incomplete(group)
            is_disputed = not directories.isdisjoint(names) or any(
                len({version.digest for version in versions if version.change.holds_data}) > 1
                or self._conflicts.is_of_local_task(name, versions)
                # Each host's sidecar fits only that host's version of the main file.
                or any(
                    files[main][0].change.sent and hosts[name] - hosts[main]
                    for main in related.main_files(name)
                    if main in files
                )
                for name, versions in files.items()
            )
            if not is_disputed:
                files = self._update_open_database(files)
                group = [version for versions in files.values() for version in versions]
            if reason := self._conflicts.of_group(files, keeps_names=not is_disputed):
                for version in group:
                    version.conflict = reason
            else:
                (disputed if is_disputed else agreed).append(group)
        return agreed, disputed

    def _update_open_database(self, files: dict[str, list[Version]]) -> dict[str, list[Version]]:
        """Update a database that the program has left open, unless a related file conflicts. Return the other files."""
        for name in filter(self._conflicts.is_left_open, files):
            own = [other for other in files if other == name or name in related.main_files(other, "-")]
            others = {other: versions for other, versions in files.items() if other not in own}
            if (
                self._conflicts.is_database_left_open(name, [version for other in own for version in files[other]])
                and not self._conflicts.of_group(others, keeps_names=True)
                and wal.overwrite(path := self._resolved(name), files[name][0].staged)
            ):
                for version in files[name]:
                    version.path = path
                return others
        return files

    def _take_own_names(self, group: Sequence[Version]) -> None:
        # An old journal must be gone before its database is replaced, and a new one must not come first.
        for version in sorted(group, key=lambda version: version.change.holds_data):
            if version.problem:
                continue
            with noting_errors(version):
                if version.change.holds_data:
                    self._supersede_host_names(self._files[version.change.name])
                    self._take_own_name(version)
                else:
                    self._delete(version)
            if version.problem:
                for other in group:
                    other.problem = other.problem or version.problem

    def _take_own_name(self, version: Version) -> None:
        name, path = version.change.name, self._destination(version.change.name)
        if version.change.kind is Kind.FILE and version.change.sent and os.path.islink(path):
            path = self._resolved(name)  # the link's target was sent in its place
        local = copies.digest_of(path)
        if local and version.change.kind is Kind.FILE and not os.path.islink(path):
            os.chmod(version.staged, mode := _merged_mode(path, version))
            if local == version.digest == version.change.sent:
                os.chmod(path, mode)
        if local != version.digest:
            if local and local not in (other.change.sent for other in self._files[name]):
                is_complete = all(map(is_from_scratch, _arrived(self._files[name])))
                kept = self._supersede(path, name)
                version.replaced = "" if is_complete else kept
            os.replace(version.staged, path)
        version.path = path

    def _take_host_names(self, group: Sequence[Version]) -> None:
        for name in {version.change.name for version in _arrived(group)}:
            with contextlib.suppress(OSError):
                self._supersede_host_names(self._files[name])
        kept: dict[tuple[tuple[str, str], ...], list[str]] = {}  # the paths of each distinct set of files
        for host in dict.fromkeys(version.host for version in _arrived(group)):
            own = [version for version in _arrived(group) if version.host == host]
            contents = tuple((version.change.name, version.digest) for version in own)
            is_renamed = any(version.is_news for version in own)
            with noting_errors(own[0]):
                paths = [self._destination(version.change.name) for version in own]
                if is_renamed:
                    paths = kept[contents] = kept.get(contents) or _free_host_names(paths, own)
                for version, path in zip(own, paths, strict=True):
                    if not os.path.lexists(path):
                        os.rename(version.staged, path)
                    version.path, version.is_renamed = path, is_renamed

    def _add_database(self, log: Version) -> None:
        """Put a copy of an unchanged database beside a host's write-ahead log, which SQLite would otherwise delete."""
        name, target = copies.original_name(log.change.name).removesuffix(wal.LOG), log.path.removesuffix(wal.LOG)
        if not os.path.lexists(target) and self._conflicts.is_as_on_hosts(name, [log]):
            _copy_durably(self._resolved(name), target)

    def _supersede_host_names(self, versions: Sequence[Version]) -> None:
        """Remove the `result.HOST.txt` of earlier runs, unless this run might have added to them on one host."""
        names = self._conflicts.host_names(versions[0].change.name)
        if names and all(map(is_from_scratch, _arrived(versions))):
            for name in names:
                if name not in self._files:
                    self._supersede(self._destination(name), name)

    def _supersede(self, path: str, name: str) -> str:
        """Move a file that one host would no longer have into the cache, and return its new path."""
        return _move(path, os.path.join(self._directory_in_cache(SUPERSEDED), name))

    def _set_aside(self, version: Version) -> None:
        if version.host not in self._returned:
            self._returned[version.host] = copies.new_directory(self._directory_in_cache(RETURNED), version.host)
        name = version.change.name.removeprefix(RETURNED + os.sep)
        version.path = _move(version.staged, os.path.join(self._returned[version.host], name))

    def _directory_in_cache(self, kind: str) -> str:
        if kind not in self._in_cache:
            top = os.path.join(cache_root(), copies.PROJECTS, kind)
            for directory in (cache_root(), os.path.join(cache_root(), copies.PROJECTS), top):
                os.makedirs(directory, mode=0o700, exist_ok=True)
            if kind == SUPERSEDED:
                _trim(top)
            prefix = f"{time.strftime('%Y-%m-%d-%H%M%S')}-{os.path.basename(self._root)}-"
            self._in_cache[kind] = tempfile.mkdtemp(prefix=prefix, dir=top)
        return self._in_cache[kind]

    def _delete(self, version: Version) -> None:
        name, path = version.change.name, os.path.join(self._real_root, version.change.name)
        has_version = any(other.change.holds_data for other in self._files[name])
        if (
            os.path.lexists(path) and self._resolved(name) == path and not has_version
        ):  # a link's target has other users
            if not self._deleted:
                os.makedirs(parent := self._resolved(DELETED), exist_ok=True)
                self._deleted = tempfile.mkdtemp(prefix=time.strftime("%Y-%m-%d-"), dir=parent)
            _move(path, os.path.join(self._deleted, name))
            self._removed.append(name)

    def _apply_deletions(self, deletions: Sequence[Version]) -> None:
        if any(version.change.holds_data and not version.path for version in self._versions):
            return  # a file that has not arrived may be a renamed one, or a directory that cannot be read
        modules = {getattr(module, "__file__", None) for module in sys.modules.copy().values()}
        if any(version.change.kind is Kind.DELETED and version.local in modules for version in self._versions):
            return  # no task would delete the program, so something has cleaned the host's cache
        arrived = {version.path.lower() for version in self._versions}  # a file system may ignore the case of a name
        for version in deletions:
            if os.path.join(self._real_root, version.change.name).lower() not in arrived:
                with noting_errors(version):
                    self._delete(version)
        # The program may be about to use a directory that was empty anyway, so only those that were emptied here go.
        emptied = {str(parent) for name in self._removed for parent in PurePath(name).parents}
        emptied &= {version.change.name for version in self._versions if version.change.kind is Kind.DELETED}
        emptied -= {version.change.name for version in self._versions if version.change.kind is Kind.DIRECTORY}
        for name in sorted(emptied, reverse=True):
            with contextlib.suppress(OSError):  # only an empty directory is removed
                if self._resolved(name) == (path := os.path.join(self._real_root, name)):
                    os.rmdir(path)

    def _record(self) -> None:
        """Sync the directories, and remember the outputs of this run."""
        for directory in {os.path.dirname(version.path) for version in self._versions if version.path}:
            with contextlib.suppress(OSError), contextlib.ExitStack() as stack:  # some file systems do not support it
                fd = os.open(directory, os.O_RDONLY)
                stack.callback(os.close, fd)
                os.fsync(fd)
        origins = {
            os.path.relpath(version.path, self._real_root): name
            for name, versions in self._files.items()
            for version in versions
            if version.path and not version.conflict
        }
        of_user = {version.change.name for version in self._versions if version.conflict}
        # Tasks on this host have written their files in place, and may run on another host next time.
        for folder in set(map(os.path.dirname, origins)):
            with contextlib.suppress(OSError), os.scandir(os.path.join(self._root, folder)) as entries:
                for entry in entries:
                    name, status = os.path.join(folder, entry.name), entry.stat(follow_symlinks=False)
                    if stat.S_ISREG(status.st_mode) and status.st_mtime_ns > self._began_ns and name not in of_user:
                        origins.setdefault(name, "")
        if origins:
            outputs.add(self._root, origins)

    def _resolved(self, name: str) -> str:
        """Return the real path of a name in the program's directory."""
        path = os.path.realpath(os.path.join(self._root, name))
        if not is_below(path, self._real_root):
            raise OutsideError
        return path

    def _destination(self, name: str) -> str:
        os.makedirs(folder := self._resolved(os.path.dirname(name)), exist_ok=True)
        return os.path.join(folder, os.path.basename(name))


def _arrived(versions: Iterable[Version]) -> list[Version]:
    return [version for version in versions if version.digest and not version.problem]


def _hold_back_incomplete(group: Sequence[Version]) -> None:
    """Leave all of a host's related files there if one of them has not arrived."""
    lacking = {version.host for version in group if version.change.holds_data and not _arrived([version])}
    for version in group:
        if version.host in lacking and (version.digest or not version.change.holds_data):
            version.problem = version.problem or "a related file has not arrived"


def _free_host_names(paths: Sequence[str], versions: Sequence[Version]) -> list[str]:
    """Return names with one number for a host's related files, so that they meet none of an earlier run."""
    mains = [main for path in paths for main in related.main_files(path, "-")]
    beside = [*paths, *filter(os.path.isfile, mains)]
    candidates = [copies.names_for_host(path, versions[0].host, beside) for path in (*paths, *mains)]
    for names in zip(*candidates, strict=True):
        if not any(map(os.path.lexists, names)):
            break
    return list(names[: len(paths)])


def _trim(top: str) -> None:
    """Delete the superseded files of the oldest runs, if they exceed the limits or the space that is still free."""
    room_bytes = min(SUPERSEDED_BYTES_MAX, shutil.disk_usage(top).free)
    for count, name in enumerate(sorted(os.listdir(top), reverse=True), 1):
        path = os.path.join(top, name)
        room_bytes -= sum(change.metadata.size for change in copies.strays(path))
        if room_bytes < 0 or count >= SUPERSEDED_RUNS_MAX:
            shutil.rmtree(path, ignore_errors=True)


def _move(source: str, target: str) -> str:
    os.makedirs(os.path.dirname(target), exist_ok=True)
    return shutil.move(source, target, copy_function=_copy_durably)


def _copy_durably(source: str, target: str) -> None:
    with record_locks.reading(source) as original, open(target, "wb") as copy:
        shutil.copyfileobj(original, copy)
        copy.flush()
        os.fsync(copy.fileno())
    shutil.copystat(source, target)


def _merged_mode(path: str, version: Version) -> int:
    """Return the permissions of a local file, with the execute bits of its new version."""
    mode = stat.S_IMODE(os.stat(path).st_mode)
    if not (mode ^ version.change.metadata.mode) & stat.S_IXUSR:
        return mode
    return mode & ~0o111 if mode & stat.S_IXUSR else mode | (mode & 0o444) >> 2
