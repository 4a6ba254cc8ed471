"""On the submitting machine, puts the changes of a job where they belong, or else all of them into a new folder."""

import contextlib
import errno
import fcntl
import itertools
import os
import re
import shutil
import stat
import tempfile
from collections.abc import Iterator

from zmesh._options.ignore_files import IGNORE_FILES
from zmesh._runtime.files.changes import Change, Kind, digest_of
from zmesh._runtime.files.jobs.copies import JOURNALS, Outcome
from zmesh._runtime.share.settings import REPOSITORY, is_below

STAGING_PREFIX = ".zmesh-download-"


class Download:
    """The changes of one attempt. Its files wait in hidden directories, on the disks where they belong.

    Args:
        root: The directory that stands for the one in which the job was submitted.
        cleanup: Removes those hidden directories.

    Raises:
        OSError: The files do not fit.
    """

    def __init__(self, outcome: Outcome, root: str, cleanup: contextlib.ExitStack) -> None:
        self._root = root
        self._tops = outcome.tops if root == outcome.root else {root: False}
        self._changes: dict[str, Change] = {}  # by their paths here, parents first
        for change in outcome.changes:
            path = os.path.normpath(os.path.join(outcome.base, change.name))
            self._changes[root + path[len(outcome.root) :] if is_below(path, outcome.root) else path] = change
        self._changes = dict(sorted(self._changes.items()))
        self._staged: dict[str, str] = {}  # by name
        folders: dict[str, str] = {}
        needed: dict[str, int] = {}
        for path, change in self._changes.items():
            if change.holds_data:
                top = self._top_of(path)
                top = top if os.access(top, os.W_OK) else root
                if top not in folders:
                    folders[top] = tempfile.mkdtemp(prefix=STAGING_PREFIX, dir=top)
                    cleanup.callback(shutil.rmtree, folders[top], ignore_errors=True)
                needed[top] = needed.get(top, 0) + change.metadata.size
                self._staged[change.name] = os.path.join(folders[top], str(len(self._staged)))
                if change.kind is Kind.LINK:
                    os.symlink(change.target, self._staged[change.name])
        for top, nbytes in needed.items():
            if nbytes > (free := shutil.disk_usage(top).free):
                raise OSError(errno.ENOSPC, f"they need {nbytes:,} bytes in {top}, which has {free:,}")

    def _top_of(self, path: str) -> str:
        return max((top for top in self._tops if is_below(path, top)), key=len, default="")

    def append(self, change: Change, data: bytes) -> None:
        """Add the next part of a file."""
        with open(path := self._staged[change.name], "ab") as file:
            file.write(data)
            if file.tell() == change.metadata.size:
                file.flush()
                os.chmod(path, change.metadata.mode & 0o777)
                os.utime(path, ns=(change.metadata.mtime_ns,) * 2)
                os.fsync(file.fileno())  # the host is about to delete its own

    @contextlib.contextmanager
    def alone(self) -> Iterator[None]:
        """Keep other downloads into these directories waiting."""
        with contextlib.ExitStack() as locks:
            for top in sorted(self._tops):
                with contextlib.suppress(OSError):  # it is missing, or its file system has no such locks
                    locks.callback(os.close, fd := os.open(top, os.O_RDONLY))
                    fcntl.flock(fd, fcntl.LOCK_EX)
            yield

    def obstacles(self) -> Iterator[str]:
        """Yield a phrase for each change that cannot be applied without a loss."""
        for path, change in self._changes.items():
            shown = os.path.relpath(path, self._root) if is_below(path, self._root) else path
            top = self._top_of(path)
            if not top:
                yield f"{shown} is outside the job's directories"
            elif re.search(REPOSITORY, path[len(top) :]) and not self._tops[top]:
                yield f"{shown} is in .git"
            elif path.startswith(hidden := os.path.realpath(os.path.expanduser("~")) + "/.") and len(top) < len(hidden):
                yield f"{shown} is hidden in your home directory"
            elif problem := self._why_not(path, change, top):
                yield f"{shown} {problem}"

    def _why_not(self, path: str, change: Change, top: str) -> str:
        parents = list(itertools.accumulate(os.path.relpath(path, top).split(os.sep), os.path.join, initial=top))[:-1]
        existing = top
        if change.kind is not Kind.DELETED and any(
            self._changes[up].holds_data for up in self._changes.keys() & parents
        ):
            return "is below a file or link"
        for parent in parents:
            if parent in self._changes and self._changes[parent].kind is Kind.DIRECTORY and self._changes[parent].sent:
                return ""  # it will take the place of a file or link, which is checked itself
            if not os.path.lexists(parent):
                break
            if not stat.S_ISDIR(os.lstat(existing := parent).st_mode):
                return "" if change.kind is Kind.DELETED else "is in a directory that has been replaced here"
        if not os.access(existing, os.W_OK):
            return "is in a directory that is not writable"
        if any(path + end not in self._changes and _has_contents(path + end) for end in JOURNALS):
            return "is a database that is in use here"
        return self._why_not_replace(path, change)

    def _why_not_replace(self, path: str, change: Change) -> str:
        """Return what is at a path here that the job has not seen, or ""."""
        if not os.path.lexists(path):
            return "has been deleted here" if change.sent and change.holds_data else ""
        if stat.S_ISDIR(os.lstat(path).st_mode):
            inside = (
                os.path.join(folder, name) for folder, folders, files in os.walk(path) for name in (*folders, *files)
            )
            is_obstacle = change.holds_data and not all(entry in self._changes for entry in inside)
            return "is a directory here" if is_obstacle else ""
        acceptable = {change.sent, digest_of(self._staged[change.name]) if change.holds_data else ""} - {""}
        if digest_of(path) in acceptable:
            return ""
        return "has changed here" if change.sent else f"is new here, or hidden from jobs as by {IGNORE_FILES[0]}"

    def apply(self) -> None:
        """Make the changes. There must be no `obstacles`."""
        for path, change in reversed(self._changes.items()):
            if os.path.realpath(os.path.dirname(path)) != os.path.dirname(path) or not os.path.lexists(path):
                continue
            if not stat.S_ISDIR(os.lstat(path).st_mode):
                if not change.holds_data:
                    os.unlink(path)
            elif change.kind is not Kind.DIRECTORY:
                with contextlib.suppress(OSError):  # it has files that the job did not know
                    os.rmdir(path)
        for path, change in self._changes.items():
            self._place(change, path)

    def set_aside(self, name: str) -> str:
        """Put the files into a new folder, and return its path. Those of other directories keep their whole paths."""
        for number in itertools.count(1):
            with contextlib.suppress(FileExistsError):
                os.mkdir(folder := os.path.join(self._root, name if number == 1 else f"{name}.{number}"))
                break
        for path, change in self._changes.items():
            target = folder + (path[len(self._root) :] if is_below(path, self._root) else path)
            if os.path.realpath(os.path.dirname(target)) != os.path.dirname(target) or os.path.lexists(target):
                target = tempfile.mkdtemp(dir=folder) + path  # the two kinds of names have met
            self._place(change, target)
        return folder

    def _place(self, change: Change, path: str) -> None:
        if change.kind is Kind.DIRECTORY:
            os.makedirs(path, exist_ok=True)
        elif change.holds_data:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            try:
                os.replace(self._staged[change.name], path)
            except OSError as error:
                if error.errno != errno.EXDEV:
                    raise
                temporary = os.path.join(os.path.dirname(path), STAGING_PREFIX + os.urandom(6).hex())
                os.replace(shutil.move(self._staged[change.name], temporary), path)


def _has_contents(path: str) -> bool:
    return os.path.isfile(path) and os.path.getsize(path) > 0
