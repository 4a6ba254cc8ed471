"""Receives the files that tasks wrote on other hosts, in a hidden directory inside the program's."""

import contextlib
import math
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator, Mapping

from zmesh._base.dataclass import dataclass, field
from zmesh._runtime.files import copies
from zmesh._runtime.files.copies import Change, Kind

TOTAL_BYTES_MAX = 2 << 30  # of all the files that one program fetches
FREE_BYTES_MIN = 100 << 20  # downloads leave this much of the disk free, or half of what is free if that is less
_ENVIRONMENTS = frozenset({".venv", "venv", "node_modules"})


@dataclass(slots=True)
class Version:
    """One host's version of one file, and what has become of it."""

    host: str
    root: str  # the program's directory
    change: Change
    problem: str = ""  # why it stays on its host
    is_excluded: bool = False  # whether that is because files of its kind never return
    is_read: bool = False  # whether tasks have read or looked for an earlier version
    is_written: bool = False  # whether they were seen to open it for writing, or to rename a file to it
    is_appended: bool = False  # whether they have opened it for appending
    may_have_rival: bool = False  # whether tasks also run in the program's directory, and the program did not write it
    precedes_deletion: bool = False  # whether it was certainly written before the program deleted its path
    follows_deletion: bool = False  # whether it was certainly written after that
    main_digests: Mapping[str, str] = field(default_factory=dict)  # of its host's main files that have changed here
    staged: str = ""  # the temporary file into which it is downloaded
    digest: str = ""  # set when the download is complete
    path: str = ""  # where it is now; set when it is on disk
    is_news: bool = True  # False if the program's directory already had these contents
    is_renamed: bool = False  # whether `path` includes the name of the host
    replaced: str = ""  # where the earlier output is kept that it has replaced, if tasks may have meant to extend that
    conflict: str = ""  # why the program's directory does not take this change

    @property
    def local(self) -> str:
        """The path that it would have after a run on one host."""
        return os.path.join(self.root, self.change.name)


class Downloads:
    """The files that return at the end of one program. Leaving the `with` block removes those that were not merged.

    Attributes:
        versions: All changes with valid names.
    """

    def __init__(self) -> None:
        self.versions: list[Version] = []
        self._staging: dict[str, str] = {}  # the directory for downloads, by the program's directory
        self._count = 0

    def __enter__(self) -> "Downloads":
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
        self.versions.append(version)
        if change.kind is Kind.DELETED:
            return version
        if reason := why_excluded(change):
            version.problem, version.is_excluded = reason, True
        elif change.kind is Kind.UNREADABLE:
            version.problem = "it cannot be read"
        elif change.kind is not Kind.DIRECTORY:
            with noting_errors(version):
                if root not in self._staging:
                    self._staging[root] = tempfile.mkdtemp(prefix=".zmesh-", dir=root)
                self._count += 1
                version.staged = os.path.join(self._staging[root], str(self._count))
                if change.kind is Kind.LINK:
                    os.symlink(change.target, version.staged)
                    version.digest = copies.digest_of(version.staged)
        return version

    def apply_limits(self, *, has_total_limit: bool = True) -> None:
        """Give a `problem` to the largest files, until the others fit within the total limit and the free space."""
        files = [version for version in self.versions if version.staged]
        total_bytes, free_bytes = 0, {root: _free_bytes(root) for root in self._staging}
        for version in sorted(files, key=lambda version: (version.precedes_deletion, version.change.metadata.size)):
            size = version.change.metadata.size
            if has_total_limit and total_bytes + size > TOTAL_BYTES_MAX:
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
        with noting_errors(version):
            with open(version.staged, "ab") as file:
                file.write(data)
                if file.tell() < version.change.metadata.size:
                    return
                file.flush()
                os.fsync(file.fileno())
            version.digest = copies.digest_of(version.staged)
            os.chmod(version.staged, version.change.metadata.mode & 0o777 | stat.S_IRUSR)


class OutsideError(OSError):
    """A path leads out of the program's directory."""


@contextlib.contextmanager
def noting_errors(version: Version) -> Iterator[None]:
    """Turn an error of the file system into the `problem` of a version."""
    try:
        yield
    except OutsideError:
        version.problem = "its directory here is a link that leads out of the program's directory"
    except OSError as error:
        version.problem = f"it cannot be written here: {error.strerror}"


def _free_bytes(directory: str) -> float:
    with contextlib.suppress(OSError):
        usage = shutil.disk_usage(directory)
        if usage.total:  # some file systems do not tell
            return usage.free
    return math.inf


def why_excluded(change: Change) -> str:
    """Return why files of this kind never return, or "" if they do."""
    parts = change.name.split(os.sep)
    if ".git" in map(str.lower, parts):
        return "it belongs to a Git repository"
    if _ENVIRONMENTS.intersection(parts):
        return "it belongs to the packages that were installed there"
    return "it is a link that leads out of the directory" if change.kind is Kind.LINK and _leads_outside(change) else ""


def _leads_outside(link: Change) -> bool:
    target = os.path.normpath(os.path.join(os.path.dirname(link.name), link.target))
    return os.path.isabs(target) or target.split(os.sep)[0] == os.pardir
