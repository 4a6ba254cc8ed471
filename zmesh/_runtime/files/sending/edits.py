"""Notices that a driver calls a function after editing files that were sent with that function's first call.

Such files are sent again only for a new actor, because a growing file would be packed and stored for every call.
They are checked before a call, as long as checks have taken a small share of the time. At exit, the last unchecked call
is made up for.

The program's own logs change all the time, and are not inputs. Those are its standard streams, and the files with a
log's suffix that it, or a command of its pipeline such as `tee`, has open for writing at the time of the check. A log
that it has closed, or that another program writes, may be an input.
"""

import contextlib
import os
from collections.abc import Collection, Iterator, Sequence
from time import monotonic, time_ns

from zmesh import _system
from zmesh._options.archives import File
from zmesh._runtime.files.copies import digest_of
from zmesh._runtime.files.sending.originals import Originals

TIME_FREE_S, TIME_SHARE_MAX = 0.01, 0.01  # checks may take the first, plus this share of the time that has passed
_LOG_SUFFIXES = (".log", ".out")


class Edits:
    """The packages of one driver's directories, and the calls that have used them."""

    def __init__(self, originals: Originals) -> None:
        self._originals = originals
        self._files: dict[str, dict[File, str]] = {}  # by the digest of their package, with their own digests
        self._folders: dict[str, dict[str, int]] = {}  # by digest, the modification times of its directories
        self._unchecked_ns: dict[str, int] = {}  # the time of each package's last call, unless it was checked
        self._next_check_s = 0.0

    def add(self, digest: str, files: Sequence[File], folders: Sequence[str] = ()) -> None:
        """Record that these files are being sent, and that others may appear in `folders`."""
        self._files[digest] = {file: self._originals.last_digest(file.path) for file in files}
        self._folders[digest] = {path: _modified_ns(path) for path in folders}

    def keep_only(self, digests: Collection[str]) -> None:
        """Forget all other packages."""
        for digest in [digest for digest in self._files if digest not in digests]:
            del self._files[digest], self._folders[digest]
            self._unchecked_ns.pop(digest, None)

    def is_outdated(self, digest: str) -> bool:
        """Return whether a file of a package has been edited, or another may have been created."""
        folders = self._folders.get(digest, {})
        return any(_modified_ns(path) != ns for path, ns in folders.items()) or any(self._edited(digest, None))

    def before_call(self, digest: str) -> list[str]:
        """Return the names of a package's files that have been edited, if there is time to check."""
        began_s = monotonic()
        if began_s < self._next_check_s:
            self._unchecked_ns[digest] = time_ns()
            return []
        self._unchecked_ns.pop(digest, None)
        names = list(self._edited(digest, None))
        earliest_s = max(self._next_check_s, began_s - TIME_FREE_S / TIME_SHARE_MAX)
        self._next_check_s = earliest_s + (monotonic() - began_s) / TIME_SHARE_MAX
        return names

    def at_exit(self) -> list[str]:
        """Return the names of the files that were edited before a call that was not checked."""
        return [name for digest, ns in self._unchecked_ns.copy().items() for name in self._edited(digest, ns)]

    def _edited(self, digest: str, before_ns: int | None) -> Iterator[str]:
        for file, contents in self._files.get(digest, {}).items():
            try:
                status = os.stat(file.path)
            except OSError:
                if before_ns is None:
                    yield file.name
                continue
            is_touched = (status.st_size, status.st_mtime_ns) != (file.nbytes, file.changed_ns)
            is_in_time = before_ns is None or status.st_mtime_ns <= before_ns
            if is_touched and is_in_time and not (_is_own_log(file, status) or _has_contents(file, contents)):
                yield file.name


def _has_contents(file: File, digest: str) -> bool:
    path = os.path.realpath(file.path)
    with contextlib.suppress(OSError):
        return os.path.getsize(path) == file.nbytes and digest_of(path, file.nbytes) == digest
    return False


def _modified_ns(path: str) -> int:
    with contextlib.suppress(OSError):
        return os.stat(path).st_mtime_ns
    return 0


def _is_own_log(file: File, status: os.stat_result) -> bool:
    with contextlib.suppress(OSError):
        if any(os.path.samestat(status, os.fstat(fd)) for fd in (1, 2)):
            return True
    return file.name.endswith(_LOG_SUFFIXES) and _system.is_written_by_group(file.path)
