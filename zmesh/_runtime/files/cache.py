"""A host's cache of files and packages, by the digest of their contents. Workers of different nodes may share it.

$ZMESH_CACHE_DIR, or $XDG_CACHE_HOME/zmesh, or ~/.cache/zmesh      mode 0700, owned by the user
    files-<digest>/     an unpacked package
    venv-<digest>/      a virtual environment
    work-<digest>-<job>/  one job's copy of a `working_dir`; the job's tasks run here and may create files
    snapshots/          a cache of its own, with the same locks; see snapshots.py
    projects/           a cache of its own, with the same locks
        work-<digest>-<job>-project/  one job's copy of the program's directory, with a record in <same name>.sent
    <any>.making        locked while the cache entry is built or validated; lists the files that must exist
    <any>.lock          locked by every worker that uses the entry; contains the entry's size once the build is done
    unlocked/           contains the entries if the file system does not support locks

A copy in which tasks have written files is never evicted, and does not count towards the size limit; see changes.py.
"""

import contextlib
import errno
import fcntl
import io
import json
import os
import socket
import stat
from collections.abc import Callable, Iterator

from zmesh._base.dataclass import dataclass
from zmesh._runtime.files.changes import MAKING, RECORD, WORK, holds_data
from zmesh.exceptions import MeshError, RuntimeEnvError

# Above this cache size, unused entries are evicted, least recently used first. Ray has the same limit.
CACHE_BYTES_MAX = 10 << 30
WORKING_COPIES_MAX = 32  # if there are more copies of working directories, the oldest unused copies are deleted

_LOCK = ".lock"
_NO_LOCKS = (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOTSUP)


class _NoLocksError(Exception):
    """The file system does not support `flock`."""


@dataclass(slots=True)
class _CacheEntry:
    name: str
    nbytes: int  # the entry's size; zero while it is being built, or if the process that built it was killed
    used_s: float


class Cache:
    """A content-addressed cache directory. All processes of this user can use it concurrently.

    Args:
        bytes_max: Unused entries are evicted while the cache is larger than this.
    """

    def __init__(self, root: str, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._root = root
        self._bytes_max = bytes_max
        # Maps the name of each cache entry in use to the descriptor of its lock. The locks are held until this process
        # exits.
        self._used: dict[str, int] = {}

    def get(self, name: str, build: Callable[[str], None]) -> str:
        """Return the path of a cache entry. If the entry is missing, call `build(path)` to create it.

        The entry is not evicted while this process lives. This method blocks while another process is building the
        entry. Exceptions raised by `build` propagate.

        Raises:
            RuntimeEnvError: the cache cannot be used, e.g. because the disk is full.
        """
        path = os.path.join(self._root, name)
        try:
            if name not in self._used:
                self.open_root()
                try:
                    self._used[name] = self._use(name, path, build)
                except _NoLocksError:
                    return self._get_without_locks(name, build)
        except OSError as error:
            if isinstance(error, MeshError):
                raise
            advice = "Free some space there" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "Correct that"
            raise RuntimeEnvError(
                f"the host {socket.gethostname()} cannot write {name} to {self._root}: {error}. {advice}, "
                "or set ZMESH_CACHE_DIR to another directory before the node starts"
            ) from error
        return path

    def _get_without_locks(self, name: str, build: Callable[[str], None]) -> str:
        """Build a cache entry under a unique name, and publish it as a symlink. The first process to do so wins.

        Nothing is evicted, because there is no way to tell whether an entry is in use.
        """
        link = os.path.join(self._root, "unlocked", name)
        if os.path.islink(link) and not _is_complete(f"{link}/{name}", f"{link}/manifest"):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(link)
        if not os.path.islink(link):
            folder = f"{link}.{os.urandom(8).hex()}"
            os.makedirs(folder, 0o700)
            try:
                build(f"{folder}/{name}")
                _write_manifest(f"{folder}/{name}", f"{folder}/manifest")
                with contextlib.suppress(FileExistsError):
                    os.symlink(folder, link)
            finally:
                if os.path.realpath(link) != os.path.realpath(folder):
                    _delete(folder)
        return os.path.join(os.readlink(link), name)

    def open_root(self) -> None:
        """Create the directory if necessary, and raise RuntimeEnvError if another user could write to it."""
        for directory in (os.path.dirname(self._root), self._root):  # the parent may be a cache too
            os.makedirs(directory, mode=0o700, exist_ok=True)
        info = os.lstat(self._root)
        if not stat.S_ISDIR(info.st_mode) or info.st_uid != os.getuid() or info.st_mode & 0o022:
            raise RuntimeEnvError(
                f"{self._root} must be a directory that belongs to you and that no other user can write to: run "
                "chmod 700 on it, or set ZMESH_CACHE_DIR to another directory"
            )

    def _lock(self, file: str, operation: int) -> int:
        """Lock a file, and return the descriptor that holds the lock.

        Only the holder of an exclusive lock may delete the file. Another process may do so while this process is
        waiting for the lock. A lock on a deleted file protects nothing, so this method tries again if the path no
        longer refers to the locked file.
        """
        path = os.path.join(self._root, file)
        while True:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
            try:
                fcntl.flock(fd, operation)
                with contextlib.suppress(FileNotFoundError):
                    if os.path.samestat(os.fstat(fd), os.stat(path)):
                        return fd
            except BaseException as error:
                os.close(fd)
                if isinstance(error, OSError) and error.errno in _NO_LOCKS:
                    raise _NoLocksError from error
                raise
            os.close(fd)

    def _use(self, name: str, path: str, build: Callable[[str], None]) -> int:
        """Build a cache entry if it is missing, and return the descriptor of its shared lock.

        The entry is built in its final location, because a virtual environment cannot be moved. The entry becomes valid
        when its size is written to the lock file. If a builder was killed, the next process deletes the partial entry
        and starts again. An entry is also rebuilt if some of its files have been deleted.
        """
        # There is one lock for building a cache entry and another for using it. Workers that use the entry hold their
        # lock until they exit, and a builder must not wait for them.
        build_lock = self._lock(name + MAKING, fcntl.LOCK_EX)
        try:
            fd = self._lock(name + _LOCK, fcntl.LOCK_SH)
            is_complete = os.fstat(fd).st_size > 0
            try:
                is_complete = is_complete and _is_complete(path, path + MAKING)
                if is_complete:
                    os.utime(fd)
                    return fd
                os.truncate(fd, 0)
                _delete(path)
                self._evict()
                build(path)
                _write_manifest(path, path + MAKING)
                sizes = (info.st_size for info in map(os.lstat, _files(path)) if info.st_nlink == 1)
                os.write(fd, str(max(1, sum(sizes))).encode())
            except BaseException:  # including a cancellation, which can be raised anywhere
                if not is_complete:
                    os.truncate(fd, 0)
                    _delete(path)
                os.close(fd)
                raise
            return fd
        finally:
            os.close(build_lock)

    def _evict(self) -> None:
        """Delete unused cache entries, least recently used first, until the cache is small enough."""
        entries = []
        for lock in os.scandir(self._root):
            if lock.name.endswith(_LOCK):
                with contextlib.suppress(OSError, ValueError), open(lock.path) as file:
                    entries.append(
                        _CacheEntry(lock.name.removesuffix(_LOCK), int(file.read() or 0), lock.stat().st_mtime)
                    )
        entries.sort(key=lambda entry: (entry.used_s, entry.nbytes, entry.name))
        if sum(entry.nbytes for entry in entries) > self._bytes_max:
            entries = [entry for entry in entries if not (entry.nbytes and holds_data(f"{self._root}/{entry.name}"))]
        total_bytes = sum(entry.nbytes for entry in entries)
        old_copies = [entry.name for entry in entries if entry.name.startswith(WORK)][:-WORKING_COPIES_MAX]
        for entry in entries:
            should_evict = not entry.nbytes or total_bytes > self._bytes_max or entry.name in old_copies
            if should_evict and self.remove(entry.name):
                total_bytes -= entry.nbytes

    def remove(self, name: str, *, with_data: bool = False) -> bool:
        """Delete a cache entry, unless it is in use. Return whether it was deleted.

        Args:
            with_data: Whether to delete it even if it has files that tasks wrote.
        """
        path = os.path.join(self._root, name)
        with contextlib.ExitStack() as locks:
            for suffix in (MAKING, _LOCK):
                try:
                    fd = self._lock(name + suffix, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except OSError:
                    return False
                locks.callback(os.close, fd)
            # No task has run in an entry without a size.
            if not with_data and os.fstat(fd).st_size and holds_data(path):
                return False
            os.truncate(fd, 0)  # invalidate the cache entry first, in case this process is killed while deleting it
            _delete(path)
            for suffix in (_LOCK, MAKING):
                os.unlink(os.path.join(self._root, name + suffix))
        return True


def _delete(path: str) -> None:
    import shutil  # imported lazily to keep startup fast

    shutil.rmtree(path, ignore_errors=True)
    if os.path.isdir(path) and not os.path.islink(path):  # its directories are read-only
        with contextlib.suppress(OSError):
            os.chmod(path, 0o700)
            for folder, names, _ in os.walk(path):
                for inner in (os.path.join(folder, name) for name in names):
                    if not os.path.islink(inner):
                        os.chmod(inner, 0o700)
        shutil.rmtree(path, ignore_errors=True)
    with contextlib.suppress(OSError):
        os.unlink(path + RECORD)


def _files(path: str) -> Iterator[str]:
    for folder, _, names in os.walk(path):
        for name in names:
            yield os.path.join(folder, name)


def _write_manifest(entry: str, manifest: str) -> None:
    """Write the list of files that a cache entry must contain.

    The list is empty for a job's working copy, because tasks may delete files from that copy.
    """
    files = () if os.path.basename(entry).startswith(WORK) else _files(entry)
    with open(manifest, "w", encoding="utf-8") as file:
        json.dump([path.removeprefix(entry) for path in files if not path.endswith(".pyc")], file)


def _is_complete(entry: str, manifest: str) -> bool:
    try:
        with open(manifest, encoding="utf-8") as file:
            return os.path.isdir(entry) and all(os.path.lexists(entry + name) for name in json.load(file))
    except FileNotFoundError, ValueError:
        return False


def copy_tree(source: str, target: str) -> None:
    """Copy a directory of read-only files, using hard links where possible."""
    import shutil  # imported lazily to keep startup fast

    def copy(original: str, path: str) -> None:
        # Hard-link a file only if this process cannot write to it. Otherwise, a task that runs as root could modify the
        # original through the link.
        if not os.access(original, os.W_OK):
            with contextlib.suppress(OSError):
                os.link(original, path)
                return
        shutil.copy2(original, path)

    # Walk the tree by hand, because `shutil.copytree` wraps errors in a way that hides the errno of a full disk.
    for folder, _, names in os.walk(source):
        os.mkdir(target + folder.removeprefix(source), 0o700)
        for path in (os.path.join(folder, name) for name in names):
            copy(path, target + path.removeprefix(source))


def cache_root() -> str:
    """Return the directory of the cache."""
    configured = os.environ.get("ZMESH_CACHE_DIR")
    base = os.environ.get("XDG_CACHE_HOME") or os.path.join(os.path.expanduser("~"), ".cache")
    if not configured and base.startswith("~"):  # the user has no home directory
        return f"/var/tmp/zmesh-cache-{os.getuid()}"
    return os.path.abspath(configured or os.path.join(base, "zmesh"))


def unzip(data: bytes, path: str) -> None:
    """Unpack a package into a new directory.

    The unpacked files are read-only, because they are cached under the digest of their contents and shared with other
    jobs.
    """
    import zipfile  # imported lazily to keep startup fast

    os.mkdir(path, 0o700)
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        for info in archive.infolist():
            extracted = archive.extract(info, path)
            os.chmod(extracted, info.external_attr >> 16 & 0o777)
