"""The files that other hosts have open, with their locks."""

import contextlib
import errno
import fcntl
import os
import stat
import time

from zmesh._base.bounded import BoundedDict
from zmesh._base.dataclass import dataclass, field
from zmesh._runtime.share.export.tree import Tree
from zmesh._runtime.share.export.versions import Versions
from zmesh._runtime.share.locks import Lock, LockTable
from zmesh._runtime.share.protocol import END, EXCLUSIVE_LOCK, SHARED_LOCK, UNLOCK, Attributes, error_of
from zmesh._system import exports

PINNED_MAX = 64
PINNED_S = 5.0
LOCK_OPERATIONS = (fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN)


@dataclass(slots=True)
class File:
    """One open file description."""

    fd: int
    path: bytes
    flags: int
    identity: int  # the inode number that hosts see
    inode_mask: int  # see `Identities.mask_of`
    is_appending: bool = False
    is_written: bool = False

    def attributes(self) -> Attributes:
        """Return the current status."""
        return Attributes.of(os.fstat(self.fd), self.inode_mask)

    def write(self, offset: int | None, data: bytes) -> None:
        """Write all the data. Without an offset, append it."""
        if (offset is None) != self.is_appending:
            fcntl.fcntl(self.fd, fcntl.F_SETFL, fcntl.fcntl(self.fd, fcntl.F_GETFL) ^ os.O_APPEND)
            self.is_appending = offset is None
        if offset is not None:
            os.lseek(self.fd, offset, os.SEEK_SET)
        self.is_written = True
        while data:
            data = data[os.write(self.fd, data) :]


@dataclass(slots=True)
class _Locked:
    table: LockTable = field(default_factory=LockTable)
    # Closing any descriptor of a file would drop this process's record locks on it, so these wait, or are reused.
    unclosed: list[File] = field(default_factory=list)
    shared_flocks: set[tuple[bytes, int]] = field(default_factory=set)  # (node, handle)
    owner: bytes = b""  # the host that uses it as shared memory; see mount/locks.py

    def holders(self) -> set[bytes]:
        """Return the hosts that have a lock on it."""
        return {lock.node for lock in self.table.locks} | {node for node, _ in self.shared_flocks}


class Files:
    """Opens, locks and closes files for all hosts."""

    def __init__(self, tree: Tree, versions: Versions) -> None:
        self._tree = tree
        self._versions = versions
        self._locked: dict[int, _Locked] = {}
        # A host looks a file up and then opens it. If it was replaced in between, the kernel tries only once more. So
        # for a while, lookups of that path open the file in advance.
        # The flags of the failed attempts, by path.
        self._contended: BoundedDict[bytes, set[int]] = BoundedDict(PINNED_MAX)
        self._pinned: list[File] = []
        self._contended_until_s = 0.0

    def open(
        self, path: bytes, flags: int, mode: int = 0, inode: int | None = None, *, is_looked_up: bool = False
    ) -> File:
        """Open a regular file. If `inode` is given, it must be the one that a lookup has found."""
        if inode is None:
            return self._open(path, flags, mode)
        for spares in (self._pinned, *(locked.unclosed for locked in self._locked.values())):
            for file in spares:
                if (file.path, file.flags, file.identity) == (path, flags, inode) and (
                    is_looked_up or self._is_named(file)
                ):
                    spares.remove(file)
                    return file
        with contextlib.suppress(FileNotFoundError):
            file = self._open(path, flags, mode)
            if file.identity == inode:
                return file
            self.close(file)
        self._contended.setdefault(path, set()).add(flags)
        self._contended_until_s = time.monotonic() + PINNED_S
        raise error_of(errno.ESTALE)

    def _is_named(self, file: File) -> bool:
        status = self._tree.entry(file.path)[2]
        return status is not None and self._tree.identities.number_of(status) == file.identity

    def _open(self, path: bytes, flags: int, mode: int) -> File:
        fd, status = self._tree.open(path, flags, mode)
        mask = self._tree.identities.mask_of(status.st_dev)
        return File(fd, path, flags, status.st_ino ^ mask, mask, is_appending=bool(flags & os.O_APPEND))

    def open_unlocked(self, path: bytes) -> File:
        """Open a file for reading, unless a host has a lock on it, which would delay its closing."""
        if self._locked:
            status = self._tree.entry(path)[2]
            if status is not None and self._tree.identities.number_of(status) in self._locked:
                raise error_of(errno.EBUSY)
        return self._open(path, os.O_RDONLY, 0)

    def reopen(self, file: File, flags: int) -> File:
        """Open a file again that has no name left."""
        if file.attributes().links:
            raise error_of(errno.ESTALE)
        fd = os.open(f"/dev/fd/{file.fd}", flags & os.O_ACCMODE)
        return File(fd, file.path, flags, file.identity, file.inode_mask)

    def refresh(self, file: File) -> tuple[Attributes, bytes]:
        """Return the status and version of a file; see versions.py."""
        now_ns, attributes = time.time_ns(), file.attributes()
        if file.flags & os.O_ACCMODE == os.O_WRONLY:
            return attributes, b""
        return attributes, self._versions.of(file.fd, file.path, attributes, now_ns)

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
        parent, name, status = self._tree.entry(path)
        if status is None:
            raise error_of(errno.ENOENT)
        attributes = self._tree.identities.attributes(status)
        if stat.S_ISDIR(status.st_mode):
            self._tree.identities.pin(attributes.inode, parent, name)
        return attributes

    def close(self, file: File, node: bytes = b"", handle: int = 0) -> None:
        """Close a file, and release the locks that were taken through this handle."""
        if file.identity in self._locked:
            for lock in self._table(file).locks:
                if (lock.node, lock.handle) == (node, handle):
                    self.lock(file, lock._replace(kind=UNLOCK))
            self.flock(file, node, handle, UNLOCK)
        if self._has_record_locks(file):
            self._locked[file.identity].unclosed.append(file)
        else:
            os.close(file.fd)

    def flush(self, file: File) -> None:
        """Raise the errors that a network file system reports only when a descriptor is closed."""
        if not self._has_record_locks(file):
            os.close(os.dup(file.fd))

    def _has_record_locks(self, file: File) -> bool:
        locked = self._locked.get(file.identity)
        return locked is not None and bool(locked.table.locks or locked.owner)

    def _table(self, file: File) -> LockTable:
        return self._locked[file.identity].table if file.identity in self._locked else LockTable()

    def conflict(self, file: File, wanted: Lock) -> tuple[int, int, int] | None:
        """Return the (kind, start, end) of a lock on any machine that prevents this one.

        Raises:
            OSError: EBUSY, if there is none but another machine uses the file as shared memory.
        """
        if lock := self._table(file).conflict(wanted):
            return lock.kind, lock.start, lock.end
        length = _length(wanted.start, wanted.end)
        if local := exports.conflicting_lock(file.fd, wanted.kind == EXCLUSIVE_LOCK, wanted.start, length):
            return int(local.is_exclusive), local.start, local.start + local.length if local.length else END
        self._check_turn(file, wanted.node)
        return None

    def _check_turn(self, file: File, node: bytes) -> None:
        locked = self._locked.get(file.identity) or _Locked()
        if locked.owner not in (b"", node):
            raise error_of(errno.EBUSY)
        inode = file.identity ^ file.inode_mask
        local = None if node in locked.holders() else exports.conflicting_lock(file.fd, True, 0, 0)
        if local is not None and exports.maps_for_writing(local.pid, inode, os.path.basename(file.path)):
            raise error_of(errno.EBUSY)

    def lock(self, file: File, wanted: Lock) -> None:
        """Take or release a record lock without waiting."""
        locked = self._locked.get(file.identity) or _Locked()
        if wanted.kind != UNLOCK:
            if self.conflict(file, wanted):
                raise error_of(errno.EAGAIN)
            if not locked.owner:
                _lock(file, wanted.kind, wanted.start, wanted.end)
        locked.table.apply(wanted)
        if not locked.owner:
            for start, end in locked.table.gaps(wanted.start, wanted.end):
                _lock(file, UNLOCK, start, end)
        self._update(file, locked)

    def flock(self, file: File, node: bytes, handle: int, kind: int) -> None:
        """Lock or unlock a whole file without waiting."""
        if kind == SHARED_LOCK:
            self._check_turn(file, node)
        locked = self._locked.get(file.identity) or _Locked()
        locked.shared_flocks.discard((node, handle))
        try:
            fcntl.flock(file.fd, LOCK_OPERATIONS[kind] | fcntl.LOCK_NB)
            if kind == SHARED_LOCK:
                locked.shared_flocks.add((node, handle))
        finally:
            self._update(file, locked)

    def claim(self, file: File, node: bytes) -> bool:
        """Give a file to a host until it has no lock on it. Return False if another machine may be using its pages."""
        locked = self._locked.get(file.identity)
        if locked is None or node not in locked.holders() or locked.owner not in (b"", node):
            return False
        try:
            _lock(file, EXCLUSIVE_LOCK, 0, END)
        except BlockingIOError, PermissionError:
            return False
        locked.owner = node
        return True

    def truncated(self, file: File, node: bytes) -> None:
        """Begin a host's turn early if it has truncated a file under an exclusive lock on only a part of it.

        That is how shared memory is initialized. By the first page fault, a local process could hold a lock that
        prevents the turn, and wait for another that the host holds.
        """
        locks = self._table(file).locks
        if locks and all(lock.node == node and lock.kind == EXCLUSIVE_LOCK and lock.end != END for lock in locks):
            self.claim(file, node)

    def _update(self, file: File, locked: _Locked) -> None:
        holders = locked.holders()
        if locked.owner and locked.owner not in holders:
            locked.owner = b""
            for start, end in locked.table.gaps(0, END):
                _lock(file, UNLOCK, start, end)
            for lock in locked.table.locks:
                with contextlib.suppress(OSError):  # this descriptor cannot read, so the range stays exclusive
                    _lock(file, lock.kind, lock.start, lock.end)
        if holders:
            self._locked[file.identity] = locked
        else:
            self._locked.pop(file.identity, None)
        while locked.unclosed and not self._has_record_locks(file):
            os.close(locked.unclosed.pop().fd)


def _length(start: int, end: int) -> int:
    return 0 if end == END else end - start


def _lock(file: File, kind: int, start: int, end: int) -> None:
    fcntl.lockf(file.fd, LOCK_OPERATIONS[kind] | (0 if kind == UNLOCK else fcntl.LOCK_NB), _length(start, end), start)
