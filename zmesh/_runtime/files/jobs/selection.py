"""On the submitting machine, finds the files that a job takes: those that a program's tasks would see."""

import contextlib
import json
import os
import stat
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator

from zmesh._base import record_locks
from zmesh._base.digest import blake2b
from zmesh._options.ignore_files import IGNORE_FILES
from zmesh._runtime.files.changes import DIGEST_BYTES, LINK, is_environment
from zmesh._runtime.files.jobs import chunks, manifest
from zmesh._runtime.files.jobs.manifest import CHUNK_BYTES, Chunk, Entry, Manifest, chunk_of
from zmesh._runtime.files.jobs.placing import STAGING_PREFIX
from zmesh._runtime.share.export.tree import Tree
from zmesh._runtime.share.settings import may_be_secret
from zmesh.exceptions import ConfigError

_SKIPPED = ("__pycache__", STAGING_PREFIX)
SETTLED_NS = 3 * 10**9  # a file that was changed more recently may change again without a new time


class Selection:
    """The files in some directories. They are listed at once, and read by `describe`.

    Args:
        tree: Decides what is hidden.
        tops: The directories to list.
        skipped: Those not to enter from another.

    Raises:
        ConfigError: A directory cannot be read, or has a link to a secret or to one that the job does not take.
    """

    def __init__(self, tree: Tree, tops: Iterable[str], skipped: Collection[str]) -> None:
        self._tree = tree
        self._skipped = skipped
        self._sources: dict[Chunk, tuple[str, int]] = {}  # the path and offset of each chunk
        self._manifest = b""
        try:
            self._listed = {top: list(self._walk(top)) for top in tops}
        except OSError as error:
            raise _unreadable(error) from None
        self.sizes = {
            entry.path: status.st_size
            for listed in self._listed.values()
            for entry, status in listed
            if stat.S_ISREG(entry.mode)
        }

    def _walk(self, top: str) -> Iterator[tuple[Entry, os.stat_result]]:
        folders = [top]
        while folders:
            with os.scandir(folders.pop()) as listing:
                paths = sorted(entry.path for entry in listing if not entry.name.startswith(_SKIPPED))
            for path in paths:
                try:
                    status = os.lstat(path)
                except FileNotFoundError:
                    continue
                if not self._is_taken(path, status):
                    continue
                if stat.S_ISLNK(status.st_mode):
                    yield from self._link(path, status)
                elif stat.S_ISREG(status.st_mode):
                    yield Entry(path, status.st_mode, status.st_mtime_ns), status
                elif stat.S_ISDIR(status.st_mode):
                    yield Entry(path, status.st_mode), status
                    if path not in self._skipped:
                        folders.append(path)

    def _is_taken(self, path: str, status: os.stat_result) -> bool:
        if self._tree.why_hidden(os.fsencode(path), stat.S_ISDIR(status.st_mode)):
            return False
        if self._tree.is_hidden(os.fsencode(path), status, None):  # it is another name of a secret
            return False
        return stat.S_ISREG(status.st_mode) or not is_environment(path)

    def _link(self, path: str, status: os.stat_result) -> Iterator[tuple[Entry, os.stat_result]]:
        """A link to a file outside the job's directories becomes that file."""
        target = os.readlink(path)
        link = self._tree.link_target(os.fsencode(path), os.fsencode(target))
        if link.refusal and (os.path.isdir(path) or (os.path.exists(path) and may_be_secret(path))):
            raise ConfigError(link.refusal)
        if link.refusal and os.path.isfile(path):
            if not self._tree.is_hidden(os.fsencode(path), status := os.stat(path), None):
                yield Entry(path, status.st_mode, status.st_mtime_ns), status
        else:
            yield Entry(path, status.st_mode, digest=LINK + target, target=os.fsdecode(link.target)), status

    def describe(self, advance: Callable[[int], None]) -> tuple[Chunk, list[Chunk]]:
        """Read the files that have changed since the last job, and return the manifest's chunk and the files' chunks.

        Args:
            advance: Called with the number of bytes that have been dealt with since its last call.
        """
        described: Manifest = {}
        for top, listed in self._listed.items():
            known, described[top] = _KnownDigests(top), []
            for entry, status in listed:
                if stat.S_ISREG(entry.mode):
                    digest, pieces = known.of(entry.path, status, advance)
                    self._sources |= {piece: (entry.path, n * CHUNK_BYTES) for n, piece in enumerate(pieces)}
                    described[top].append(entry._replace(digest=digest, chunks=pieces))
                else:
                    described[top].append(entry)
            known.save()
        self._manifest = manifest.encode(described)
        return chunk_of(self._manifest), list(self._sources)

    def read(self, chunk: Chunk) -> bytes:
        """Return the contents of a chunk that `describe` has returned."""
        if chunk not in self._sources:
            return self._manifest
        path, offset = self._sources[chunk]
        try:
            with record_locks.reading(path) as file:
                file.seek(offset)
                data = file.read(chunk[1])
        except OSError as error:
            raise _unreadable(error) from None
        if chunk_of(data) != chunk:
            raise ConfigError(f"{path} has changed during the upload. Submit again, or list it in {IGNORE_FILES[0]}")
        return data


class _KnownDigests:
    """The digests of a directory's files from the last submission, each valid while the file's status is the same."""

    def __init__(self, top: str) -> None:
        self._path = ""
        self._earlier: dict[str, list[object]] = {}
        self._current: dict[str, list[object]] = {}
        with contextlib.suppress(OSError, ValueError):
            self._path = os.path.join(chunks.directory(), f"digests-{chunk_of(os.fsencode(top))[0]}")
            with open(self._path, encoding="ascii") as file:
                self._earlier = json.load(file)

    def of(self, path: str, status: os.stat_result, advance: Callable[[int], None]) -> tuple[str, list[Chunk]]:
        """Return the digest and the chunks of a file."""
        version = [status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino]
        is_settled = time.time_ns() - status.st_ctime_ns > SETTLED_NS
        match self._earlier.get(path):
            case [earlier, str(digest), list(rows)] if earlier == version:
                pieces = [(name, size) for name, size in rows]
                advance(status.st_size)
            case _:
                digest, pieces = _read(path, status.st_size, advance)
        if is_settled:
            self._current[path] = [version, digest, pieces]
        return digest, pieces

    def save(self) -> None:
        """Keep the digests for the next submission, if the cache is writable."""
        if not self._path:
            return
        with contextlib.suppress(OSError):
            fd, temporary = tempfile.mkstemp(dir=os.path.dirname(self._path))
            with open(fd, "w", encoding="ascii") as file:
                json.dump(self._current, file)
            os.replace(temporary, self._path)


def _read(path: str, size: int, advance: Callable[[int], None]) -> tuple[str, list[Chunk]]:
    """Ignore what has been appended since the file was listed, as to the log of this very command."""
    whole, pieces = blake2b(digest_size=DIGEST_BYTES), []
    try:
        with record_locks.reading(path) as file:
            while data := file.read(min(CHUNK_BYTES, size)):
                whole.update(data)
                pieces.append(chunk_of(data))
                size -= len(data)
                advance(len(data))
    except OSError as error:
        raise _unreadable(error) from None
    return whole.hexdigest(), pieces


def _unreadable(error: OSError) -> ConfigError:
    return ConfigError(f"the job cannot take its files: {error}. Correct that, or list the path in {IGNORE_FILES[0]}")
