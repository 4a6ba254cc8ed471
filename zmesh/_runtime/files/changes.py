"""Finds what a job or its tasks have changed in a copy on this host.

The copy of a job has a record beside it, with the digest and metadata of each file as it was sent. Whatever differs
from the record has been written since, by whatever means. Copies and their records are stored data: see tests/releases.
"""

import contextlib
import enum
import json
import os
import re
import stat
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from zmesh._base import record_locks
from zmesh._base.digest import blake2b

WORK = "work-"  # starts the name of a copy
AUTOMATIC = "-project"  # ends the name of a copy that has a record
PROJECTS = "projects"  # the subdirectory of the cache for such copies
RECORD, MAKING = ".sent", ".making"  # appended to the path of a copy; see cache.py
LINK = "-> "  # starts the digest of a link, which is its target
DIGEST_BYTES = 16
_IGNORED = r"__pycache__|\.nfs[0-9a-f]{16,}"  # NFS gives the second name to a deleted file that is still open
_SCRATCH = r"\.work-.*"  # of Tune, beside the directories of its trials
_UNRECORDED = rf"{WORK}([0-9a-f]{{32}})-[0-9a-f]*(-linked)?"


class Kind(enum.Enum):
    """What a changed name in a copy refers to."""

    FILE = enum.auto()
    LINK = enum.auto()
    DIRECTORY = enum.auto()
    DELETED = enum.auto()
    UNREADABLE = enum.auto()  # a directory that cannot be listed


class Metadata(NamedTuple):
    """The part of a file's status that changes when the file is written or replaced."""

    size: int = 0
    mtime_ns: int = 0
    inode: int = 0
    mode: int = 0
    ctime_ns: int = 0


class Change(NamedTuple):
    """A difference between a copy and what was sent."""

    name: str  # relative to the copy
    kind: Kind
    metadata: Metadata = Metadata()
    sent: str = ""  # the digest of the version that was sent, if any; a deleted directory has none
    target: str = ""  # of a link

    @property
    def holds_data(self) -> bool:
        """Whether removing the copy would lose something."""
        return self.kind not in (Kind.DIRECTORY, Kind.DELETED)


class Record(NamedTuple):
    """What was sent to a copy.

    Attributes:
        root: The directory in which the job was submitted.
        base: The path on that machine to which the names in the copy are relative.
        tops: The directories that were sent, each with whether the user has named it.
        files: {name: (digest, metadata)}.
    """

    root: str = ""
    base: str = ""
    tops: Mapping[str, bool] = {}
    directories: Sequence[str] = ()
    files: Mapping[str, tuple[str, Metadata]] = {}


def read_record(copy: str) -> Record:
    """Return the record of a copy. If it is missing or damaged, return an empty one, so that every file is kept."""
    try:
        with open(copy + RECORD, encoding="ascii") as file:
            fields = json.load(file)
        root = fields["root"]
        files = {name: (digest, Metadata(*metadata)) for name, (digest, metadata) in fields["files"].items()}
        return Record(root, fields.get("base", root), fields.get("tops", {root: False}), fields["directories"], files)
    except OSError, ValueError, TypeError, KeyError:
        return Record()


def write_record(copy: str, record: Record) -> None:
    """Write the record of a new copy."""
    with open(copy + RECORD, "w", encoding="ascii") as file:
        json.dump(record._asdict(), file)
        file.flush()
        os.fsync(file.fileno())


def metadata_of(status: os.stat_result) -> Metadata:
    """Return the metadata that a record holds of a file."""
    return Metadata(status.st_size, status.st_mtime_ns, status.st_ino, status.st_mode, status.st_ctime_ns)


def digest_of(path: str) -> str:
    """Identify the contents of a regular file, or the target of a link. Return "" for anything else."""
    with contextlib.suppress(OSError):
        mode = os.lstat(path).st_mode
        if stat.S_ISLNK(mode):
            return LINK + os.readlink(path)
        if stat.S_ISREG(mode):
            digest = blake2b(digest_size=DIGEST_BYTES)
            with record_locks.reading(path) as file:
                while chunk := file.read(1 << 20):
                    digest.update(chunk)
            return digest.hexdigest()
    return ""


def is_environment(path: str) -> bool:
    """Return whether a directory is a Python environment, which is of no use on another machine."""
    return os.path.isfile(f"{path}/pyvenv.cfg") or os.path.isfile(f"{path}/conda-meta/history")


def entries(top: str, skipped: str = "") -> Iterator[Change]:
    """Yield the files, links and directories below `top`, without following links or entering the `skipped` pattern."""
    folders = [""]
    while folders:
        folder = folders.pop()
        try:
            with os.scandir(os.path.join(top, folder)) as listing:
                for entry in listing:
                    if re.fullmatch(_IGNORED, entry.name) or (not folder and re.fullmatch(skipped, entry.name)):
                        continue
                    name = os.path.join(folder, entry.name)
                    with contextlib.suppress(FileNotFoundError):
                        metadata = metadata_of(entry.stat(follow_symlinks=False))
                        if stat.S_ISDIR(metadata.mode):
                            folders.append(name)
                            yield Change(name, Kind.DIRECTORY)
                        elif stat.S_ISLNK(metadata.mode):
                            yield Change(name, Kind.LINK, metadata, target=os.readlink(entry.path))
                        elif stat.S_ISREG(metadata.mode):
                            yield Change(name, Kind.FILE, metadata)
        except FileNotFoundError:
            pass
        except OSError:
            yield Change(folder, Kind.UNREADABLE)


def changes(copy: str) -> Iterator[Change]:
    """Yield what has been created, changed or deleted in a cache entry, except for Python environments."""
    if match := re.fullmatch(_UNRECORDED, os.path.basename(copy)):
        yield from _changes_without_record(copy, os.path.join(os.path.dirname(copy), f"files-{match[1]}"))
    elif copy.endswith(AUTOMATIC) and os.path.isdir(copy):
        record = read_record(copy)
        missing, directories = dict(record.files), set(record.directories)
        environments: tuple[str, ...] = ()
        for entry in entries(copy, skipped=_SCRATCH):
            path = os.path.join(copy, entry.name)
            digest, before = missing.pop(entry.name, ("", Metadata()))
            was_directory = entry.name in directories
            directories.discard(entry.name)
            if entry.kind is Kind.DIRECTORY and was_directory:
                continue
            if entry.kind is Kind.DIRECTORY and is_environment(path):
                environments += (entry.name + os.sep,)
            elif not (entry.name.startswith(environments) or _is_as_sent(path, entry.metadata, digest, before)):
                yield entry._replace(sent=digest)
        yield from (Change(name, Kind.DELETED, sent=digest) for name, (digest, _) in missing.items())
        yield from (Change(name, Kind.DELETED) for name in directories)


def _is_as_sent(path: str, now: Metadata, digest: str, before: Metadata) -> bool:
    if not digest or now._replace(inode=0, ctime_ns=0) != before._replace(inode=0, ctime_ns=0):
        return False
    return now == before or digest_of(path) == digest


def _changes_without_record(copy: str, package: str) -> Iterator[Change]:
    """Yield the files that tasks wrote in a copy of a `working_dir`, or in another copy that has no record.

    The files that were sent are read-only and older than the copy. The package may have been evicted since.
    """
    try:
        made_ns = os.stat(copy + MAKING).st_mtime_ns
    except OSError:
        made_ns = 0
    has_package = os.path.isdir(package)
    for entry in entries(copy):
        if entry.kind is Kind.UNREADABLE:
            yield entry
        elif entry.kind is Kind.FILE:
            is_written = bool(entry.metadata.mode & 0o222) or 0 < made_ns < entry.metadata.mtime_ns
            if is_written or (has_package and not os.path.lexists(os.path.join(package, entry.name))):
                yield entry


def holds_data(copy: str) -> bool:
    """Return whether a cache entry has files that exist nowhere else."""
    return any(change.holds_data for change in changes(copy))
