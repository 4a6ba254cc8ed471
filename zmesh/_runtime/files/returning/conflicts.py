"""Decides whether a program's directory can take the changes that hosts have made to a group of related files."""

import contextlib
import fcntl
import os
import re
from collections.abc import Mapping, Sequence

from zmesh import _system
from zmesh._base import record_locks
from zmesh._base.tracebacks import is_exiting
from zmesh._runtime.files import copies, related, wal
from zmesh._runtime.files.returning import outputs
from zmesh._runtime.files.returning.downloads import Version
from zmesh._runtime.files.sending.originals import Originals
from zmesh._runtime.program.files import is_below

_SQLITE_HEADER = b"SQLite format 3\0"  # Source: https://www.sqlite.org/fileformat.html
_HDF5_HEADER = b"\x89HDF\r\n\x1a\n"
# The beginnings of the formats that cannot be extended: torch.save, safetensors, Parquet, Arrow, PNG, JPEG and MP4.
_WRITTEN_WHOLE = rb'(?s)PK\x03\x04.{26}[^/]*/data\.pkl|.{4}\0{4}\{"|PAR1|ARROW1|\x89PNG|\xff\xd8\xff|.{4}ftyp'


def builds_on_earlier(version: Version) -> bool:
    """Return whether a file would have included its earlier contents, if its host had had them."""
    is_updated_in_place = not version.is_written and _header(version.staged).startswith((_SQLITE_HEADER, _HDF5_HEADER))
    return version.is_read or version.is_appended or is_updated_in_place


def is_from_scratch(version: Version) -> bool:
    """Return whether a file is known to be the same as if its host had had an earlier version.

    A command or compiled code that finds no file creates it, whether it would have truncated or extended it.
    """
    is_whole = version.is_written or version.change.target or re.match(_WRITTEN_WHOLE, _header(version.staged))
    return bool(is_whole) and not builds_on_earlier(version)


def is_database(path: str) -> bool:
    """Return whether a file is SQLite's, which is updated in place without Python's `open`."""
    return _header(path).startswith(_SQLITE_HEADER)


def _header(path: str) -> bytes:
    with contextlib.suppress(OSError), open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb") as file:
        return file.read(512)
    return b""


class Conflicts:
    """One directory of the program, as it is when its tasks have ended.

    Args:
        has_all_versions: False if the changes of a host are unknown.
    """

    def __init__(self, root: str, originals: Originals, *, has_all_versions: bool) -> None:
        self._root = root
        self._originals = originals
        self._has_all_versions = has_all_versions
        self._outputs = outputs.load(root)
        self._host_names: dict[str, list[str]] = {}  # the outputs such as `result.HOST.txt`, by their original name
        for name, output in self._outputs.items():
            if output.origin not in ("", name):
                self._host_names.setdefault(output.origin, []).append(name)
        self._sidecars: dict[str, dict[str, list[str]]] = {}  # {folder: {name of a main file: names}}
        self._written_by_others = _system.files_open_for_writing()
        self._open: dict[tuple[int, int], bool] = {}  # {(device, inode): whether this process can write to it}
        record_locks.close_unneeded()
        for fd in _system.open_descriptors():
            with contextlib.suppress(OSError):
                status, is_writable = os.fstat(fd), bool(fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE)
                key = status.st_dev, status.st_ino
                if is_writable or not is_exiting():
                    self._open[key] = self._open.get(key, False) or is_writable

    def of_group(self, files: Mapping[str, Sequence[Version]], *, keeps_names: bool) -> str:
        """Return why the directory must stay as it is, or "". Also set `is_news` of each version.

        Args:
            files: The versions of each name.
            keeps_names: Whether they would replace the local files, rather than get names that include their hosts.
        """
        reasons = [self._of_file(name, versions, keeps_names) for name, versions in files.items()]
        for name, versions in files.items():
            if any(version.is_news for version in versions):
                reasons += self._of_neighbors(name, files, keeps_names)
        return next(filter(None, reasons), "")

    def is_left_open(self, name: str) -> bool:
        """Return whether the program is exiting with a file still open."""
        return is_exiting() and self._is_open(name)

    def is_database_left_open(self, name: str, group: Sequence[Version]) -> bool:
        """Return whether a group only updates a database that the program has left open at exit, as it was sent."""
        path = os.path.join(os.path.realpath(self._root), name)
        if not (self._has_all_versions and self.is_left_open(name)) or path in self._written_by_others:
            return False
        local = {name + suffix: copies.digest_of(path + suffix) for suffix in ("", wal.LOG)}
        sent = {(one.change.name, one.change.sent) for one in group if one.change.name != name + wal.INDEX}
        return (
            os.path.realpath(path) == path
            and not self._originals.is_rewritten(path, local[name])
            and sent == {(other, digest) for other, digest in local.items() if digest}
            and all(
                not one.problem
                and (one.digest and is_database(one.staged) if one.change.name == name else not one.change.holds_data)
                for one in group
            )
        )

    def deleted_path(self, version: Version) -> str:
        """Return the name of the file or directory that the program has deleted, and that a version would revive."""
        if version.follows_deletion and not (version.change.sent and builds_on_earlier(version)):
            return ""
        path = self._originals.missing_ancestor(version.local)
        return path and os.path.relpath(path, self._root)

    def is_of_local_task(self, name: str, versions: Sequence[Version]) -> bool:
        """Return whether a local file counts as one more host's version, rather than as the user's."""
        path = os.path.join(self._root, name)
        return (
            all(version.may_have_rival and version.change.holds_data for version in versions)
            and (versions[0].is_appended or name in self._outputs or not self._originals.was_sent(path))
            and os.path.isfile(path)
            and self._originals.is_changed(path)
        )

    def host_names(self, name: str) -> list[str]:
        """Return the untouched files in which earlier runs have kept the hosts' versions of a name."""
        return [
            other for other in self._host_names.get(name, ()) if self._is_output(other) and not self._is_open(other)
        ]

    def _of_file(self, name: str, versions: Sequence[Version], keeps_names: bool) -> str:
        if name != (original := copies.original_name(name)):
            return f"{original} or a related file was also changed here"
        path = os.path.join(self._root, name)
        if not os.path.lexists(path):
            for version in versions:
                version.is_news = version.change.holds_data
            deleted = max((self.deleted_path(version) for version in versions if version.is_news), default="")
            return deleted and f"{deleted} was deleted or renamed here"
        sent, real = {version.change.sent for version in versions} - {""}, os.path.realpath(path)
        local = copies.digest_of(path)
        if sent and local not in sent and not versions[0].change.target:  # a link's target is sent in its place
            local = copies.digest_of(real)
        for version in versions:
            version.is_news = not local or version.digest != local or (version.is_appended and local not in sent)
        if not any(version.is_news for version in versions):
            return ""
        if self._is_open(name):
            return f"{name} is still open here"
        if sent:
            is_changed = local not in sent or self._originals.is_rewritten(real, local)
        else:
            is_changed = self._originals.is_changed(path) and not self._is_output(name)
        if is_changed and not self.is_of_local_task(name, versions):
            return f"{name} was also changed here"
        if not keeps_names:
            return ""
        if not sent and (not self._is_output(name) or any(map(builds_on_earlier, versions))):
            return f"{name} was not sent, as it is hidden, ignored or too large"
        if not (os.lstat(path).st_mode & 0o222 and (os.access(path, os.W_OK) or not os.path.exists(path))):
            return f"{name} is write-protected"
        if not is_below(real, os.path.realpath(self._root)):
            return f"{name} leads out of the directory"
        return "" if self._has_all_versions else f"a host that does not respond may have another version of {name}"

    def _of_neighbors(self, name: str, files: Mapping[str, Sequence[Version]], keeps_names: bool) -> list[str]:
        """Check the related files that no host has changed: the main file of a journal, and the reverse."""
        mains = [main for main in related.main_files(name) if self._originals.was_sent(os.path.join(self._root, main))]
        may_have_journal = keeps_names and any(
            version.change.sent or is_database(version.staged) for version in files[name]
        )
        reasons = []
        for other in (*mains, *(self._sidecars_of(name) if may_have_journal else ())):
            if other not in files and os.path.isfile(os.path.join(self._root, other)):
                if self._is_open(other, for_writing=True):
                    reasons.append(f"the related file {other} is still open here")
                elif not self.is_as_on_hosts(other, files[name]):
                    reasons.append(f"the hosts did not have this version of the related file {other}")
        return reasons

    def is_as_on_hosts(self, name: str, sidecars: Sequence[Version]) -> bool:
        """Return whether a local file is the version to which these sidecars belong."""
        path = os.path.join(self._root, name)
        if not self._originals.is_changed(path):
            return self._originals.was_sent(path)
        return {version.main_digests.get(name) for version in sidecars} == {copies.digest_of(os.path.realpath(path))}

    def _sidecars_of(self, name: str) -> list[str]:
        """Return those with a dash. One with a dot, such as `table.csv.png`, is no reason to keep an old table."""
        folder = os.path.dirname(name)
        if folder not in self._sidecars:
            sidecars = self._sidecars[folder] = {}
            with contextlib.suppress(OSError):
                for base in os.listdir(os.path.join(self._root, folder)):
                    for main in related.main_files(other := os.path.join(folder, base), "-"):
                        sidecars.setdefault(main, []).append(other)
        return self._sidecars[folder].get(name, [])

    def _is_output(self, name: str) -> bool:
        return name in self._outputs and outputs.is_untouched(os.path.join(self._root, name), self._outputs[name])

    def _is_open(self, name: str, *, for_writing: bool = False) -> bool:
        with contextlib.suppress(OSError):
            status = os.stat(path := os.path.join(self._root, name))
            key = status.st_dev, status.st_ino
            is_own = self._open.get(key, False) if for_writing else key in self._open
            return is_own or os.path.realpath(path) in self._written_by_others
        return False
