"""Remembers what a driver has sent, to tell what it has changed or deleted since.

A file that was rewritten with equal contents counts as changed. That happens if a task crashes on another host while
it writes a file, and its retry on this host produces the same bytes as the previous run did. The other host's partial
file must not replace them.
"""

import contextlib
import os
from collections.abc import Iterable, Iterator, Mapping
from time import time_ns

from zmesh._options.archives import File
from zmesh._runtime.files.copies import digest_of

VERSIONS_MAX = 64  # of each file, the first contents and the latest ones are remembered


def with_ancestors(path: str) -> Iterator[str]:
    """Yield an absolute path, and then the directories above it except "/"."""
    while path:
        yield path
        path = path.rpartition(os.sep)[0]


class Originals:
    """The files that one driver has sent.

    Attributes:
        began_ns: When it first sent any.
        gone_ns: When each file or directory that it had sent was found to be gone.
    """

    def __init__(self) -> None:
        self.began_ns = time_ns()
        self.gone_ns: dict[str, int] = {}
        self._first: dict[str, File | None] = {}  # the first version that was sent of each path; None for a directory
        self._watched: dict[str, int] = {}  # the mtime of each file whose atime was reset
        self._read_ns: dict[str, int] = {}
        self._digests: dict[str, tuple[File, str]] = {}  # by path, of the version that was sent last
        self._written_ns: dict[str, dict[str, int]] = {}  # by real path and digest, as of the first time it was sent

    def add(self, files: Iterable[File], directories: Iterable[str] = ()) -> None:
        """Record that these files and directories are being sent."""
        self.gone_ns = {path: self.gone_ns.get(path) or time_ns() for path in self._first if not os.path.lexists(path)}
        for path in directories:
            self._first.setdefault(os.path.normpath(path), None)
        for file in files:
            self._first.setdefault(file.path, file)
            if file.path not in self._digests or self._digests[file.path][0] != file:
                path = os.path.realpath(file.path)
                digest, versions = digest_of(path, file.nbytes), self._written_ns.setdefault(path, {})
                self._digests[file.path] = file, digest
                versions.setdefault(digest, file.changed_ns)
                if len(versions) > VERSIONS_MAX:
                    del versions[list(versions)[1]]

    def add_digests(self, root: str, digests: Mapping[str, str]) -> None:
        """Record the files that an earlier process has sent, of which only the digests are known."""
        for name, digest in digests.items():
            path = os.path.join(root, name)
            self._first[path] = File(name, path, -1, 0, 0)
            if digest_of(os.path.realpath(path)) == digest:
                status = os.stat(path)
                self._first[path] = File(name, path, status.st_size, status.st_mtime_ns, status.st_mode)

    @contextlib.contextmanager
    def reading(self, outputs: Iterable[File]) -> Iterator[None]:
        """After a block that reads the files, reset the atime of earlier outputs, so that any other read shows."""
        self._read_ns |= {path: self.read_ns(path) for path in self._watched}
        self._watched = {}
        yield
        for file in outputs:
            with contextlib.suppress(OSError):
                if (status := os.stat(file.path)).st_mtime_ns == file.changed_ns != status.st_atime_ns:
                    os.utime(file.path, ns=(file.changed_ns, file.changed_ns))
                self._watched[file.path] = file.changed_ns

    def read_ns(self, path: str) -> int:
        """Return when a process of this host read an earlier output during this run, or 0."""
        with contextlib.suppress(OSError, KeyError):
            if self._watched[path] == (status := os.stat(path)).st_mtime_ns != status.st_atime_ns:
                return status.st_atime_ns
        return self._read_ns.get(path, 0)

    def last_digest(self, path: str) -> str:
        """Return the digest of the contents with which a file was sent last."""
        return self._digests[path][1]

    def is_rewritten(self, path: str, digest: str) -> bool:
        """Return whether the file at a real path has been written since it was first sent with these contents."""
        with contextlib.suppress(OSError, KeyError):
            return self._written_ns[path].get(digest) != os.stat(path).st_mtime_ns
        return False

    def was_sent(self, path: str) -> bool:
        """Return whether any version of a file was sent."""
        return self._first.get(path) is not None

    def is_changed(self, path: str) -> bool:
        """Return whether a file has been written since it was first sent, or else since the run began."""
        with contextlib.suppress(OSError):
            status, file = os.stat(path), self._first.get(path)
            if file is not None:
                return (status.st_size, status.st_mtime_ns) != (file.nbytes, file.changed_ns)
            return status.st_ctime_ns > self.began_ns
        return True

    def missing_ancestor(self, path: str) -> str:
        """Return the topmost part of a path that was sent and no longer exists, or ""."""
        return min(
            (part for part in with_ancestors(path) if part in self._first and not os.path.lexists(part)), default=""
        )
