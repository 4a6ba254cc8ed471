"""A host's copy of a program's directory: keeps it up to date, and finds what tasks have changed in it.

A job has one copy per host. It is writable, and shares no inode with the cached package. A record beside it holds the
digest and metadata of each file as it was sent. Whatever differs from the record was written by a task, by whatever
means. If the program's files are edited, the copy is updated in place, so that the tasks' files stay where later tasks
expect them. An update never discards what a task has written.
"""

import contextlib
import enum
import fcntl
import itertools
import json
import os
import re
import stat
import sys
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from zmesh._base import record_locks
from zmesh._base.dataclass import dataclass, field
from zmesh._base.digest import blake2b
from zmesh._runtime.files import related, wal
from zmesh._runtime.files.layout import Layout
from zmesh._runtime.files.sending import outdated_files

WORK = "work-"  # starts the name of a copy in which tasks run
AUTOMATIC = "-project"  # ends the name of a copy that has a record
# The subdirectory of the cache for such copies.
PROJECTS = "projects"
RECORD, MAKING = ".sent", ".making"  # appended to the path of a copy; see cache.py
RETURNED = ".zmesh-returned"  # in a copy, and beside the copies: the files of tasks that have lost a conflict
TICK_NS = 10_000_000  # the times of files may lag behind the clock by this much

# A file keeps its time, unless that is so recent that a write may leave it unchanged. The second value is for file
# systems with coarse times.
_BACKDATE_NS, _COARSE_BACKDATE_NS = 20_000_000, 3_000_000_000
_IGNORED = r"__pycache__|\.nfs[0-9a-f]{16,}"  # NFS gives the second name to a deleted file that is still open
OWN_ENTRIES = rf"{WORK}[0-9a-f]+\b.*|unlocked|manifest"  # all else beside a copy was written through `..`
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

    @property
    def is_directory(self) -> bool:
        """Whether a directory was created or deleted."""
        return self.kind is Kind.DIRECTORY or (self.kind is Kind.DELETED and not self.sent)


@dataclass(slots=True)
class Record:
    """The contents of a copy that the program also has."""

    id: str = ""  # random, so that nodes which share a cache can be recognized
    root: str = ""  # the program's directory
    revision: int = -1
    is_linked: bool = False  # whether the entries of this host's own directory at `root` are linked into the copy
    directories: list[str] = field(default_factory=list)
    files: dict[str, tuple[str, Metadata]] = field(default_factory=dict)  # {name: (digest, metadata)}
    databases: dict[str, str] = field(default_factory=dict)  # of those sent with a log: the digest after reading


def read_record(copy: str) -> Record:
    """Return the record of a copy. If it is missing or damaged, return an empty one, so that every file is kept."""
    try:
        with open(copy + RECORD, encoding="ascii") as file:
            fields = json.load(file)
        files = {name: (digest, Metadata(*metadata)) for name, (digest, metadata) in fields.pop("files").items()}
        return Record(**fields, files=files)
    except (OSError, ValueError, TypeError, KeyError):
        return Record()


def write_record(copy: str, record: Record) -> None:
    """Replace the record of a copy atomically."""
    with _replacing(copy, copy + RECORD) as temporary, open(temporary, "w", encoding="ascii") as file:
        json.dump({name: getattr(record, name) for name in Record.__annotations__}, file)


@contextlib.contextmanager
def _replacing(copy: str, path: str) -> Iterator[str]:
    """Yield a temporary path outside the copy, and then rename it to `path`."""
    temporary = f"{copy}.{os.urandom(8).hex()}.tmp"
    try:
        yield temporary
        os.replace(temporary, path)
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)


@contextlib.contextmanager
def locked(copy: str) -> Iterator[None]:
    """Keep other processes from updating or evicting a copy, if the file system has locks."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            fd = os.open(copy + MAKING, os.O_RDWR)
            stack.callback(os.close, fd)
            fcntl.flock(fd, fcntl.LOCK_EX)
            stack.callback(fcntl.flock, fd, fcntl.LOCK_UN)  # closing is not enough if a task has forked meanwhile
        yield


def metadata_of(status: os.stat_result) -> Metadata:
    """Return the metadata that a record holds of a file."""
    return Metadata(status.st_size, status.st_mtime_ns, status.st_ino, status.st_mode)


def digest_of(path: str, nbytes: int = sys.maxsize) -> str:
    """Identify the first `nbytes` of a regular file, or the target of a link. Return "" for anything else."""
    with contextlib.suppress(OSError):
        mode = os.lstat(path).st_mode
        if stat.S_ISLNK(mode):
            return f"-> {os.readlink(path)}"
        if stat.S_ISREG(mode):
            digest = blake2b(digest_size=16)
            with record_locks.reading(path) as file:
                while chunk := file.read(min(nbytes, 1 << 20)):
                    digest.update(chunk)
                    nbytes -= len(chunk)
            return digest.hexdigest()
    return ""


def names_for_host(path: str, host: str, beside: Collection[str] = ()) -> Iterator[str]:
    """Yield the paths under which a host's version of a file may be kept: a.HOST.txt, a.HOST.2.txt, and so on.

    Args:
        beside: Other files. If `path` is the log or journal of one of them, its name follows that of the database.
    """
    main = re.sub(f"({wal.LOG}|{wal.INDEX}|{wal.JOURNAL})$", "", path)  # SQLite appends these to the whole name
    stem = os.path.splitext(main if main in beside else path)[0]
    suffix = path.removeprefix(stem)
    host = re.sub(r"[^\w.-]", "_", host)
    yield f"{stem}.{host}{suffix}"
    for number in itertools.count(2):
        yield f"{stem}.{host}.{number}{suffix}"


def original_name(name: str) -> str:
    """Return the name that a file of a copy had before it made way for one of the program, or else its own."""
    return name.split(os.sep, 2)[-1] if name.startswith(RETURNED + os.sep) else name


def new_directory(parent: str, name: str) -> str:
    """Create the first of NAME, NAME.2 and so on that does not exist in `parent`, and return its path."""
    first = path = os.path.join(parent, re.sub(r"[^\w.-]", "_", name))
    for number in itertools.count(2):
        with contextlib.suppress(FileExistsError):
            os.mkdir(path)
            break
        path = f"{first}.{number}"
    return path


# Finding changes.


def _entries(top: str, skipped: str = "") -> Iterator[Change]:
    """Yield the files, links and directories below `top`, without following links or entering the `skipped` pattern."""
    folders = [""]
    while folders:
        folder = folders.pop()
        try:
            with os.scandir(os.path.join(top, folder)) as entries:
                for entry in entries:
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


def _is_unchanged(path: str, now: Metadata, digest: str, before: Metadata) -> bool:
    is_similar = now.size == before.size and not (now.mode ^ before.mode) & stat.S_IXUSR
    return now == before or (is_similar and digest_of(path) == digest)


def _is_own_link(copy: str, name: str, record: Record) -> bool:
    """Return whether a name in a copy is a link to the entry of that name in the host's own directory."""
    path = os.path.join(copy, name)
    return record.is_linked and os.path.islink(path) and os.readlink(path) == os.path.join(record.root, name)


def _is_only_read(copy: str, database: str, record: Record) -> bool:
    """Return whether a database and its write-ahead log together still hold what was sent."""
    path = os.path.join(copy, database)
    with contextlib.suppress(OSError):
        if os.path.lexists(path + wal.LOG) and os.path.getsize(path + wal.LOG):
            return _is_as_recorded(copy, database, record) and _is_as_recorded(copy, database + wal.LOG, record)
        return digest_of(path) == record.databases[database]
    return False


def changes(copy: str, *, of_readers: bool = False) -> Iterator[Change]:
    """Yield what tasks have created, changed or deleted in a cache entry. Only copies in which tasks run have any.

    Args:
        of_readers: Whether to include what reading a database does to its files.
    """
    if match := re.fullmatch(_UNRECORDED, os.path.basename(copy)):
        yield from _changes_without_record(copy, os.path.join(os.path.dirname(copy), f"files-{match[1]}"))
    elif copy.endswith(AUTOMATIC) and os.path.isdir(copy):
        record = read_record(copy)
        missing, directories = dict(record.files), set(record.directories)
        read = [name for name in record.databases if not of_readers and _is_only_read(copy, name, record)]
        ignored = {name + suffix for name in read for suffix in ("", wal.LOG, wal.INDEX)}
        for entry in _entries(copy):
            digest, before = missing.pop(entry.name, ("", Metadata()))
            if entry.kind is Kind.DIRECTORY:
                is_known = entry.name in directories
                directories.discard(entry.name)
            elif digest:
                # A file that was rewritten with equal contents counts, so that it competes with other hosts' versions.
                is_known = entry.metadata.mtime_ns == before.mtime_ns and _is_unchanged(
                    os.path.join(copy, entry.name), entry.metadata, digest, before
                )
            else:
                is_known = entry.kind is Kind.LINK and _is_own_link(copy, entry.name, record)
            if not is_known and entry.name not in ignored:
                yield entry._replace(sent=digest)
        yield from (
            Change(name, Kind.DELETED, sent=digest) for name, (digest, _) in missing.items() if name not in ignored
        )
        yield from (Change(name, Kind.DELETED) for name in directories)


def _changes_without_record(copy: str, package: str) -> Iterator[Change]:
    """Yield the files that tasks wrote in a copy of a `working_dir`, or in another copy that has no record.

    The files that were sent are read-only and older than the copy. The package may have been evicted since.
    """
    try:
        made_ns = os.stat(copy + MAKING).st_mtime_ns
    except OSError:
        made_ns = 0
    has_package = os.path.isdir(package)
    for entry in _entries(copy):
        if entry.kind is Kind.UNREADABLE:
            yield entry
        elif entry.kind is Kind.FILE:
            is_written = bool(entry.metadata.mode & 0o222) or 0 < made_ns < entry.metadata.mtime_ns
            if is_written or (has_package and not os.path.lexists(os.path.join(package, entry.name))):
                yield entry


def read_files(copy: str) -> Iterator[str]:
    """Yield the unchanged files that have been read since they were sent, if the file system records that."""
    record = read_record(copy)
    # A reader deletes the write-ahead log of a database.
    yield from (name + wal.LOG for name in record.databases if not os.path.lexists(f"{copy}/{name}{wal.LOG}"))
    for name, (_, before) in record.files.items():
        with contextlib.suppress(OSError):
            status = os.lstat(os.path.join(copy, name))
            # A module is read once, so a worker on the program's host would not see a change either.
            if status.st_atime_ns != status.st_mtime_ns == before.mtime_ns and not name.endswith(".py"):
                yield name


def holds_data(copy: str) -> bool:
    """Return whether a cache entry has files that exist nowhere else."""
    return any(change.holds_data for change in changes(copy))


def links(copy: str) -> list[str]:
    """Return the names of the links in a copy that lead to the host's own directory."""
    record = read_record(copy)
    return sorted(
        entry.name for entry in _entries(copy) if entry.kind is Kind.LINK and _is_own_link(copy, entry.name, record)
    )


def strays(directory: str) -> Iterator[Change]:
    """Yield the files that tasks wrote beside the copies in a directory, through paths that start with `..`."""
    return (entry for entry in _entries(directory, skipped=OWN_ENTRIES) if entry.holds_data)


# Updating.


def create_empty(copy: str, root: str, links: Mapping[str, str] = {}) -> None:
    """Create a copy of a directory whose files are not sent, with links to the shared directories in it."""
    os.mkdir(copy, 0o700)
    write_record(copy, Record(os.urandom(8).hex(), root))
    if links:
        update(copy, "", root, Layout(1, links=links))


def update(copy: str, package: str, root: str, layout: Layout, *, link: bool = False) -> list[tuple[str, str]]:
    """Create a copy or bring it up to date, unless it has this revision or a later one. The caller holds the lock.

    Args:
        package: The unpacked files of the program.
        root: The path of the program's directory.
        layout: Its revision, and what packages do not contain: empty directories, times and links.
        link: Whether to link the other entries of this host's own directory at `root` into a new copy.

    Returns:
        The (old name, new name) of each file of the tasks that had to make way for one of the program.
    """
    if os.path.isdir(copy):
        record = read_record(copy)
    else:
        os.mkdir(copy, 0o700)
        record = Record(os.urandom(8).hex(), root, is_linked=link)
    if layout.revision <= record.revision:
        return []
    links = {} if record.is_linked else layout.links
    entries = list(_entries(package))
    files = {_resolve(entry.name, links): entry for entry in entries if entry.kind is Kind.FILE}
    folders = [*layout.directories, *(entry.name for entry in entries if entry.kind is Kind.DIRECTORY)]
    wanted: set[str] = set()
    for name in (*(_resolve(name, links) for name in folders), *map(os.path.dirname, (*files, *links))):
        wanted.update(itertools.accumulate(name.split(os.sep), os.path.join) if name not in ("", os.curdir) else ())

    record.revision = layout.revision
    digests = {name: digest_of(os.path.join(package, entry.name)) for name, entry in files.items()}
    renamed = _set_aside_conflicts(copy, digests, record)
    record.databases = {}
    for name in (name for name in files if name + wal.LOG in files):
        with wal.after_reading(os.path.join(package, files[name].name)) as path:
            record.databases |= {name: digest_of(path)} if path else {}
    for name in record.files.keys() - files.keys() - links.keys():
        if _is_as_recorded(copy, name, record):
            os.unlink(os.path.join(copy, name))
        del record.files[name]
    for name in sorted(set(record.directories) - wanted, reverse=True):
        if _is_reached_directly(copy, name):
            with contextlib.suppress(OSError):  # it has files of the tasks
                os.rmdir(os.path.join(copy, name))
    record.directories = sorted(wanted)

    for name, entry in files.items():
        source = os.path.join(package, entry.name)
        digest, (sent, before) = digests[name], record.files.get(name, ("", Metadata()))
        if sent != digest or (
            (before.mode ^ entry.metadata.mode) & stat.S_IXUSR and _is_as_recorded(copy, name, record)
        ):
            renamed += _make_directories(copy, os.path.dirname(name), record)
            renamed += _install(copy, source, name, digest, layout.modified_ns.get(entry.name, 0), record)
    for name, target in links.items():
        if record.files.get(name, ("",))[0] != f"-> {target}":
            renamed += _make_directories(copy, os.path.dirname(name), record)
            renamed += _install_link(copy, name, target, record)
    for name in record.directories:
        renamed += _make_directories(copy, name, record)
    if record.is_linked:
        outdated_files.link_other_entries(root, copy)
    write_record(copy, record)
    return renamed


def _set_aside_conflicts(copy: str, digests: Mapping[str, str], record: Record) -> list[tuple[str, str]]:
    """Undo the tasks' changes to each group of related files of which the program has changed any.

    Args:
        digests: Of the program's files as they are now.
    """
    before = {name: digest for name, (digest, metadata) in record.files.items() if stat.S_ISREG(metadata.mode)}
    edited = {name for name in before.keys() | digests.keys() if before.get(name) != digests.get(name)}
    if not (before and edited):
        return []
    edited_mains = edited & before.keys() & digests.keys()
    edited |= {main for name in edited for main in related.main_files(name, "-") if main in before}
    renamed = []
    for names in related.groups(
        {change.name: "" for change in changes(copy, of_readers=True) if not change.is_directory}
    ):
        if any(
            (name in edited or not edited_mains.isdisjoint(related.main_files(name)))
            and digest_of(os.path.join(copy, name)) != digests.get(name, "")
            for name in names
        ):
            for name in record.databases.keys() & {name.removesuffix(wal.LOG) for name in names}:
                # While the index exists, a task may still have the database open.
                path = os.path.join(copy, name)
                if (
                    _is_reached_directly(copy, name)
                    and _is_only_read(copy, name, record)
                    and not os.path.lexists(path + wal.INDEX)
                ):
                    os.unlink(path)
                    record.files.pop(name, None)
            for name in names:
                renamed += _make_way(copy, name, record) if _is_reached_directly(copy, name) else []
                record.files.pop(name, None)
    return renamed


def _resolve(name: str, links: Mapping[str, str]) -> str:
    """Return the name that a name of the package has after following the links."""
    if not links:
        return name
    real = ""
    for part in name.split(os.sep):
        real = os.path.normpath(os.path.join(real, links.get(os.path.normpath(os.path.join(real, part)), part)))
    return real


def _is_reached_directly(copy: str, name: str) -> bool:
    """Return whether the directories above a name in a copy are not links."""
    parent = os.path.dirname(name)
    return os.path.realpath(os.path.join(copy, parent)) == os.path.normpath(
        os.path.join(os.path.realpath(copy), parent)
    )


def _is_as_recorded(copy: str, name: str, record: Record) -> bool:
    path = os.path.join(copy, name)
    if name not in record.files or not (os.path.lexists(path) and _is_reached_directly(copy, name)):
        return False
    return _is_unchanged(path, metadata_of(os.lstat(path)), *record.files[name])


def _make_way(copy: str, name: str, record: Record) -> list[tuple[str, str]]:
    """Free a name in a copy. If a task has used it, move the task's file into a hidden directory."""
    path = os.path.join(copy, name)
    if _is_own_link(copy, name, record):
        os.unlink(path)
    elif os.path.lexists(path):
        aside = os.path.join(RETURNED, f"{os.uname().nodename}.{record.id[:6]}.{record.revision}", name)
        names = itertools.chain([aside], names_for_host(aside, os.uname().nodename, related.main_files(aside, "-")))
        free = next(other for other in names if not os.path.lexists(os.path.join(copy, other)))
        os.makedirs(os.path.dirname(os.path.join(copy, free)), exist_ok=True)
        os.rename(path, os.path.join(copy, free))
        return [(name, free)]
    return []


def _make_directories(copy: str, name: str, record: Record) -> list[tuple[str, str]]:
    renamed = []
    for folder in itertools.accumulate(name.split(os.sep), os.path.join) if name else ():
        path = os.path.join(copy, folder)
        if os.path.islink(path) or not os.path.isdir(path):
            renamed += _make_way(copy, folder, record)
            os.makedirs(path, exist_ok=True)
    return renamed


def _install_link(copy: str, name: str, target: str, record: Record) -> list[tuple[str, str]]:
    path, digest = os.path.join(copy, name), f"-> {target}"
    renamed = [] if _is_as_recorded(copy, name, record) or digest_of(path) == digest else _make_way(copy, name, record)
    with _replacing(copy, path) as temporary:
        os.symlink(target, temporary)
        record.files[name] = digest, metadata_of(os.lstat(temporary))
    return renamed


def _install(copy: str, source: str, name: str, digest: str, modified_ns: int, record: Record) -> list[tuple[str, str]]:
    """Copy one file of a package into a copy, and record it."""
    import importlib.util
    import shutil  # imported lazily to keep startup fast

    path = os.path.join(copy, name)
    is_replaceable = _is_as_recorded(copy, name, record) or digest_of(path) == digest
    renamed = [] if is_replaceable else _make_way(copy, name, record)
    with _replacing(copy, path) as temporary:
        shutil.copyfile(source, temporary)
        os.chmod(temporary, os.stat(source).st_mode & 0o777 | stat.S_IWUSR)
        now_ns = os.stat(temporary).st_mtime_ns  # by the clock of the file system
        margin_ns = _BACKDATE_NS if now_ns % 10**7 else _COARSE_BACKDATE_NS
        is_kept = modified_ns and abs(now_ns - modified_ns) > margin_ns
        os.utime(temporary, ns=(modified_ns if is_kept else now_ns - margin_ns,) * 2)
        record.files[name] = digest, metadata_of(os.lstat(temporary))
    if name.endswith(".py"):  # bytecode passes for current if the source has the same size, and the time to the second
        with contextlib.suppress(OSError):
            os.unlink(importlib.util.cache_from_source(path))
    return renamed
