"""The files that other hosts have open, with their locks."""

import contextlib
import errno
import fcntl
import os
import time

from zmesh._base.dataclass import dataclass, field
from zmesh._runtime.share import protocol
from zmesh._runtime.share.export.locks import Lock, LockTable
from zmesh._runtime.share.export.tree import Tree
from zmesh._runtime.share.protocol import END, EXCLUSIVE_LOCK, UNLOCK, Attributes, error_of
from zmesh._system import exports

# A file may change again within this time without getting another timestamp: a tick of the kernel, or on FAT 2 s.
TICK_NS, COARSE_TICK_NS = 20_000_000, 2_100_000_000
PINNED_MAX = 64
PINNED_S = 5.0
LOCK_OPERATIONS = (fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN)


@dataclass(slots=True)
class File:
    """One open file description."""

    fd: int
    path: bytes
    flags: int
    identity: tuple[int, int]  # (device, inode)
    version: bytes = b""  # of the contents that may be cached

    def attributes(self) -> Attributes:
        """Return the current status."""
        return Attributes.of(os.fstat(self.fd))

    def refresh(self) -> tuple[Attributes, bool]:
        """Return the status, and whether the file is settled: any later change will give it another version."""
        now_ns, attributes = time.time_ns(), self.attributes()
        remaining_ns = attributes.changed_ns + (TICK_NS if attributes.changed_ns % 10**7 else COARSE_TICK_NS) - now_ns
        is_large_input = attributes.size > 8 * protocol.BLOCK_BYTES and self.flags & os.O_ACCMODE == os.O_RDONLY
        if 0 < remaining_ns <= TICK_NS and is_large_input:  # waiting is cheaper than sending it to each host
            time.sleep(remaining_ns / 1e9)
            remaining_ns = 0
        is_settled = remaining_ns <= 0 and not self.flags & os.O_WRONLY
        is_settled = is_settled and exports.track_mappings(self.fd, self.path, attributes.device)
        self.version = attributes.version if is_settled else b""
        return attributes, is_settled

    def write(self, offset: int, data: bytes) -> None:
        """Write all the data, at the end if the file is open for appending."""
        os.lseek(self.fd, offset, os.SEEK_SET)
        while data:
            data = data[os.write(self.fd, data) :]


@dataclass(slots=True)
class _Locked:
    table: LockTable = field(default_factory=LockTable)
    # Closing any descriptor of a file would drop this process's record locks on it, so these wait, or are reused.
    unclosed: list[File] = field(default_factory=list)


class Files:
    """Opens, locks and closes files for all hosts."""

    def __init__(self, tree: Tree) -> None:
        self._tree = tree
        self._locked: dict[tuple[int, int], _Locked] = {}
        # A host looks a file up and then opens it. If it was replaced in between, the kernel tries only once more. So
        # for a while, lookups of that path open the file in advance.
        self._contended: dict[bytes, set[int]] = {}  # the flags of the failed attempts, by path
        self._pinned: list[File] = []
        self._contended_until_s = 0.0

    def open(self, path: bytes, flags: int, mode: int = 0, inode: int | None = None) -> File:
        """Open a regular file. If `inode` is given, it must be the one that a lookup has found."""
        if inode is None:
            return self._open(path, flags, mode)
        for spares in (self._pinned, *(locked.unclosed for locked in self._locked.values())):
            for file in spares:
                if (file.path, file.flags, file.identity[1]) == (path, flags, inode):
                    spares.remove(file)
                    return file
        with contextlib.suppress(FileNotFoundError):
            file = self._open(path, flags, mode)
            if file.identity[1] == inode:
                return file
            self.close(file)
        self._contended.setdefault(path, set()).add(flags)
        self._contended_until_s = time.monotonic() + PINNED_S
        if len(self._contended) > PINNED_MAX:
            del self._contended[next(iter(self._contended))]
        raise error_of(errno.ESTALE)

    def _open(self, path: bytes, flags: int, mode: int) -> File:
        fd, status = self._tree.open(path, flags, mode)
        return File(fd, path, flags, (status.st_dev, status.st_ino))

    def look_up(self, path: bytes) -> Attributes:
        """Return the status of a path, without following a link."""
        if time.monotonic() > self._contended_until_s:
            self._contended.clear()
        while len(self._pinned) > (PINNED_MAX if self._contended else 0):
            self.close(self._pinned.pop(0))
        if path in self._contended:
            try:
                self._pinned.extend(self._open(path, flags, 0) for flags in self._contended[path])
                return self._pinned[-1].attributes()
            except OSError as error:
                if error.errno == errno.ENOENT:
                    raise
        if (status := self._tree.entry(path)[2]) is None:
            raise error_of(errno.ENOENT)
        return Attributes.of(status)

    def close(self, file: File, node: bytes = b"", handle: int = 0) -> None:
        """Close a file, and release the locks that were taken through this handle."""
        if file.identity in self._locked:
            for lock in self._table(file).locks:
                if (lock.node, lock.handle) == (node, handle):
                    self.lock(file, lock._replace(kind=UNLOCK))
        if file.identity in self._locked:
            fcntl.flock(file.fd, fcntl.LOCK_UN)
            self._locked[file.identity].unclosed.append(file)
        else:
            os.close(file.fd)

    def flush(self, file: File) -> None:
        """Raise the errors that a network file system reports only when a descriptor is closed."""
        if file.identity not in self._locked:
            os.close(os.dup(file.fd))

    def _table(self, file: File) -> LockTable:
        return self._locked[file.identity].table if file.identity in self._locked else LockTable()

    def conflict(self, file: File, wanted: Lock) -> tuple[int, int, int] | None:
        """Return the (kind, start, end) of a lock on any machine that prevents this one."""
        table = self._table(file)
        if file.path.endswith(protocol.WAL_INDEX):  # machines share no memory, so they must take turns
            is_taken = any(lock.node != wanted.node for lock in table.locks)
            if is_taken or exports.conflicting_lock(file.fd, True, 0, 0):
                return EXCLUSIVE_LOCK, 0, END
        if lock := table.conflict(wanted):
            return lock.kind, lock.start, lock.end
        length = _length(wanted.start, wanted.end)
        if local := exports.conflicting_lock(file.fd, wanted.kind == EXCLUSIVE_LOCK, wanted.start, length):
            is_exclusive, start, length = local
            return int(is_exclusive), start, start + length if length else END
        return None

    def lock(self, file: File, wanted: Lock) -> bool:
        """Take or release a record lock without waiting. Return whether no host had any lock on the file before."""
        locked = self._locked.get(file.identity) or _Locked()
        is_first, is_whole = not locked.table.locks, file.path.endswith(protocol.WAL_INDEX)
        if wanted.kind != UNLOCK:
            if self.conflict(file, wanted):
                raise error_of(errno.EAGAIN)
            _lock(file, *((EXCLUSIVE_LOCK, 0, END) if is_whole else (wanted.kind, wanted.start, wanted.end)))
        locked.table.apply(wanted)
        self._locked[file.identity] = locked
        if not locked.table.locks:
            _lock(file, UNLOCK, 0, END)
            for spare in self._locked.pop(file.identity).unclosed:
                os.close(spare.fd)
        elif not is_whole:
            for start, end in locked.table.gaps(wanted.start, wanted.end):
                _lock(file, UNLOCK, start, end)
        return is_first


def _length(start: int, end: int) -> int:
    return 0 if end == END else end - start


def _lock(file: File, kind: int, start: int, end: int) -> None:
    fcntl.lockf(file.fd, LOCK_OPERATIONS[kind] | (0 if kind == UNLOCK else fcntl.LOCK_NB), _length(start, end), start)
