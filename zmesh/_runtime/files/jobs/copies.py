"""The copy in which an attempt of a job runs. It has each file below its absolute path, and stays until fetched."""

import functools
import io
import json
import os
import re
import stat
import time
import zipfile
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from zmesh._options.archives import digest_of
from zmesh._options.job_directories import COPY_MARK
from zmesh._runtime.files import changes, leftovers
from zmesh._runtime.files.cache import Cache, cache_root
from zmesh._runtime.files.changes import Change, Kind, Metadata, Record
from zmesh._runtime.files.jobs import chunks
from zmesh._runtime.files.jobs.manifest import Entry, chunk_of
from zmesh._runtime.share.settings import REPOSITORY, is_below
from zmesh.exceptions import MeshError

JOURNALS = ("-wal", "-journal")  # SQLite appends these to the name of a database, with which they form a whole
_EXIT_S = 5.0  # the processes of a job that has just finished may hold its copy for this long


class Outcome(NamedTuple):
    """What an attempt has changed. See `Record` for `root`, `base` and `tops`."""

    attempt: int
    copy: str
    root: str
    base: str
    tops: Mapping[str, bool]
    changes: list[Change]


def _prefix(job_id: str) -> str:
    return f"{changes.WORK}{digest_of(job_id.encode())}{COPY_MARK}"


def create(
    job_id: str, attempt: int, root: str, tops: Mapping[str, bool], entries: Sequence[Entry], *, is_mounted: bool
) -> str:
    """Build a copy from stored chunks, and return its path. It counts as in use while this process lives.

    Args:
        root, tops: See `Record`.
        is_mounted: Whether the job will see the directories at their own paths. If not, links lead into the copy.
    """

    def build(copy: str) -> None:
        chunks.evict(sum(size for entry in entries for _, size in entry.chunks))
        os.mkdir(copy, 0o700)
        for path in tops:
            os.makedirs(copy + path, exist_ok=True)
        files, store = {}, chunks.directory()
        for entry in entries:
            path = copy + entry.path
            os.makedirs(path if stat.S_ISDIR(entry.mode) else os.path.dirname(path), exist_ok=True)
            if stat.S_ISLNK(entry.mode):
                is_moved = not is_mounted and any(is_below(entry.target, top) for top in tops)
                os.symlink(copy + entry.target if is_moved else entry.target, path)
            elif stat.S_ISREG(entry.mode):
                with open(path, "xb") as file:
                    for chunk in entry.chunks:
                        file.writelines(chunks.read([chunk], store))
                os.chmod(path, entry.mode & 0o777 | stat.S_IRUSR)
                os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns))
            else:
                continue
            files[entry.path[1:]] = entry.digest, changes.metadata_of(os.lstat(path))
        directories = [entry.name for entry in changes.entries(copy) if entry.kind is Kind.DIRECTORY]
        changes.write_record(copy, Record(root, os.sep, tops, directories, files))

    cache = Cache(projects := os.path.join(cache_root(), changes.PROJECTS))
    name = f"{_prefix(job_id)}{attempt}{changes.AUTOMATIC}"
    if os.path.exists(os.path.join(projects, name + changes.RECORD)) and not cache.remove(name):
        raise MeshError(
            "its host has files of an earlier job with this ID. Fetch or remove those, or use another ID; see "
            "`zmesh leftovers`"
        )
    return cache.get(name, build)


def entries_of_package(package: bytes, root: str) -> list[Entry]:
    """Store the files of an order of format 3, which has them in its package, followed by their layout."""
    with zipfile.ZipFile(io.BytesIO(package)) as archive:
        *files, last = archive.infolist()
        _, _, directories, _, _, times_ns, _ = json.loads(zlib.decompress(archive.read(last)))
        entries = [Entry(os.path.join(root, name), stat.S_IFDIR) for name in directories]
        for file in files:
            chunks.write([data := archive.read(file)])
            chunk, mode = chunk_of(data), stat.S_IFREG | stat.S_IWUSR | file.external_attr >> 16
            path = os.path.join(root, file.filename)
            entries.append(Entry(path, mode, times_ns.get(file.filename, 0), chunk[0], [chunk]))
    return entries


def _copies_of(job_id: str) -> dict[int, str]:
    """A directory without a record is being built, or is where another host's copy is mounted."""
    return {
        int(path.removesuffix(changes.AUTOMATIC).rpartition(COPY_MARK)[2]): path
        for path in leftovers.all_copies()
        if os.path.basename(path).startswith(_prefix(job_id)) and os.path.exists(path + changes.RECORD)
    }


def find(job_id: str) -> Outcome | None:
    """Return the outcome of the last attempt of which this host has a copy."""
    if not (copies := _copies_of(job_id)):
        return None
    attempt, copy = max(copies.items())
    record = changes.read_record(copy)
    changed = {change.name: change for change in changes.changes(copy)}
    for name, change in list(changed.items()):
        if change.target.startswith(copy + os.sep):
            changed[name] = change._replace(target=os.path.join(record.base, os.path.relpath(change.target, copy)))
        database = name.rpartition("-")[0]
        if name.endswith(JOURNALS) and database in record.files:
            digest, _ = record.files[database]
            if database not in changed and not digest.startswith(changes.LINK):
                metadata = changes.metadata_of(os.lstat(os.path.join(copy, database)))
                changed[database] = Change(database, Kind.FILE, metadata, digest)
    # `git status` rewrites the indexes, also those of submodules, to note the times of the files.
    in_git = [name for name in changed if re.search(REPOSITORY, f"/{name}")]
    if all(name.endswith("/index") for name in in_git):
        for name in in_git:
            del changed[name]
    return Outcome(attempt, copy, record.root, record.base, record.tops, list(changed.values()))


def read(copy: str, parts: Iterable[tuple[str, Metadata, int, int]]) -> list[bytes]:
    """Read the (name, metadata, offset, length) parts of a copy.

    Raises:
        OSError: A file cannot be read, or is no longer as it was listed.
    """
    contents = []
    for name, metadata, offset, length in parts:
        with open(os.path.join(copy, name), "rb") as file:
            file.seek(offset)
            contents.append(file.read(length))
            if changes.metadata_of(os.fstat(file.fileno())) != metadata:
                raise OSError(f"{name} is still being written")
    return contents


def awaits_fetch(copy: str) -> bool:
    """Return whether the copy of a finished job has files that `zmesh job fetch` would download."""
    try:
        return _holds_data(copy, os.stat(copy + changes.RECORD).st_mtime_ns)
    except OSError:
        return False


@functools.lru_cache(maxsize=1024)
def _holds_data(copy: str, recorded_ns: int) -> bool:
    del recorded_ns  # it tells jobs with one ID apart
    return changes.holds_data(copy)


def remove(job_id: str, attempt: int | None = None) -> bool:
    """Delete the copy of an attempt, or those of all, unless they are in use. Return whether they are gone."""
    deadline = time.monotonic() + _EXIT_S
    copies = [copy for number, copy in _copies_of(job_id).items() if attempt in (None, number)]
    while (copies := [copy for copy in copies if not leftovers.remove_copy(copy)]) and time.monotonic() < deadline:
        time.sleep(0.05)
    return not copies
