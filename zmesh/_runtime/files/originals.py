"""Remembers when a driver's files were written, so that one which was rewritten with equal contents is recognized.

That happens if a task crashes on another host while it writes a file, and its retry on this host produces the same
bytes as the previous run did. The other host's partial file must not replace them.
"""

import contextlib
import os
from collections.abc import Iterable

from zmesh._options.archives import File
from zmesh._runtime.files.copies import digest_of


class Originals:
    """The files that one driver has sent."""

    def __init__(self) -> None:
        self._digests: dict[File, str] = {}
        self._written_ns: dict[tuple[str, str], int] = {}  # by (real path, digest), as of the first time it was sent

    def add(self, files: Iterable[File]) -> None:
        """Record that these files are being sent."""
        for file in files:
            if file not in self._digests:
                path = os.path.realpath(file.path)
                digest = self._digests[file] = digest_of(path, file.nbytes)
                self._written_ns.setdefault((path, digest), file.changed_ns)

    def has_same_contents(self, file: File) -> bool:
        """Return whether a file still has the contents with which it was sent."""
        path = os.path.realpath(file.path)
        with contextlib.suppress(OSError):
            return os.path.getsize(path) == file.nbytes and digest_of(path, file.nbytes) == self._digests[file]
        return False

    def is_rewritten(self, path: str, digest: str) -> bool:
        """Return whether the file at a real path has been written since it was first sent with these contents."""
        written_ns = os.stat(path).st_mtime_ns
        return self._written_ns.get((path, digest), written_ns) != written_ns
