"""The file operations of one host. Each request of protocol.py is handled by the method of its name."""

import contextlib
import errno
import functools
import itertools
import os
import stat
import time
from collections.abc import Generator

from zmesh._base.bounded import BoundedDict
from zmesh._runtime.share import protocol
from zmesh._runtime.share.export import outside, patches
from zmesh._runtime.share.export.files import File, Files
from zmesh._runtime.share.export.tree import Link, Tree
from zmesh._runtime.share.locks import Lock
from zmesh._runtime.share.protocol import NOW, Attributes, ExplainedError, error_of
from zmesh._system import exports

PAGE_ENTRIES = 4096  # of a listing
ENDED_MAX = 1000  # the sequences whose failure is remembered; the mount knows the older ones
_ACCESS = {protocol.READ: os.O_RDONLY, protocol.WRITE: os.O_WRONLY, protocol.READ | protocol.WRITE: os.O_RDWR}
_FLAGS = {protocol.APPEND: os.O_APPEND, protocol.CREATE: os.O_CREAT, protocol.EXCLUSIVE: os.O_EXCL}
_FILE_MODES, _DIRECTORY_MODES = 0o1777, 0o3777  # no host can create a setuid or setgid program

Entry = tuple[bytes, int, int]  # (name, inode, file type)
Time = int | str | None


class Session:
    """The open files and listings of one mount. The mount chooses their handles."""

    def __init__(self, node: bytes, tree: Tree, files: Files) -> None:
        self._node = node
        self._tree = tree
        self._files = files
        self._open: dict[int, File] = {}
        self._listings: dict[int, Generator[Entry]] = {}
        self._ended: BoundedDict[int, int] = BoundedDict(ENDED_MAX)  # the error number that has ended each sequence

    def check_sequence(self, sequence: int) -> None:
        """Refuse a change that follows a failed write."""
        if sequence in self._ended:
            raise error_of(self._ended[sequence])

    def end_sequence(self, sequence: int, error: OSError) -> None:
        """Handle a failed write."""
        self._ended[sequence] = error.errno or errno.EIO

    def being_written(self) -> list[bytes]:
        """Return the paths of the open files that the host has changed."""
        return [file.path for file in self._open.values() if file.is_written]

    def end(self) -> None:
        """Close everything."""
        for handle in [*self._open, *self._listings]:
            with contextlib.suppress(OSError):
                self.close(handle)

    def file(self, handle: int) -> File:
        """Return an open file."""
        if handle not in self._open:
            raise error_of(errno.EBADF)
        return self._open[handle]

    # Names and attributes.

    def stat(self, target: int | bytes) -> Attributes:
        """Return the status of an open file or a path."""
        return self.file(target).attributes() if isinstance(target, int) else self._files.look_up(target)

    def outside(self, path: bytes) -> bool | bytes:
        """See `outside.look_up`."""
        return outside.look_up(self._tree.share, path)

    def access(self, path: bytes, mode: int) -> None:
        """Check permissions, as `os.access` does."""
        parent, name = self._tree.parent(path)
        os.lstat(name, dir_fd=parent)
        if not os.access(name, mode, dir_fd=parent, follow_symlinks=False):
            raise error_of(errno.EACCES)

    def change(self, target: int | bytes, size: int | None, mode: int | None, *times: Time) -> Attributes:
        """Set those of the size, the mode, and the times of access and modification that are not None."""
        if size is not None:
            self._truncate(target, size)
        before = self.stat(target)
        if mode is not None:
            self._chmod(target, mode & (_DIRECTORY_MODES if stat.S_ISDIR(before.mode) else _FILE_MODES))
            if stat.S_ISDIR(before.mode):  # its ignore file may have been out of reach
                self._tree.forget_rules()
        if times != (None, None):
            defaults = before.accessed_ns, before.modified_ns
            accessed_ns, modified_ns = (
                old if new is None else time.time_ns() if new == NOW else int(new)
                for new, old in zip(times, defaults, strict=True)
            )
            explicit = {} if times == (NOW, NOW) else {"ns": (accessed_ns, modified_ns)}  # this needs ownership
            if isinstance(target, int):
                os.utime(self.file(target).fd, None, dir_fd=None, follow_symlinks=True, **explicit)
            else:
                parent, name = self._tree.parent(target, changes=True)
                os.utime(name, None, dir_fd=parent, follow_symlinks=False, **explicit)
        return self.stat(target)

    def chmod(self, target: int | bytes, mode: int) -> Attributes:
        """Like `change`, for a host that has not waited."""
        return self.change(target, None, mode, None, None)

    def _truncate(self, target: int | bytes, size: int) -> None:
        if isinstance(target, int):
            os.ftruncate(self.file(target).fd, size)
            self._files.truncated(self.file(target), self._node)
            return
        file = self._files.open(target, os.O_WRONLY)
        try:
            os.ftruncate(file.fd, size)
        finally:
            self._files.close(file)

    def _chmod(self, target: int | bytes, mode: int) -> None:
        if isinstance(target, int):
            os.fchmod(self.file(target).fd, mode)
        else:
            parent, name = self._tree.parent(target, changes=True)
            exports.chmod_entry(parent, name, mode)

    def entries(self, handle: int, path: bytes, restart: bool) -> tuple[list[Entry], bool]:
        """Return the next entries of a directory, and whether they are the last."""
        if restart:
            self.close(handle)
            self._listings[handle] = self._scan(path)
        if handle not in self._listings:
            raise error_of(errno.EBADF)
        listing = self._listings.pop(handle)
        page = list(itertools.islice(listing, PAGE_ENTRIES))
        if len(page) == PAGE_ENTRIES:
            self._listings[handle] = listing
        return page, handle not in self._listings

    def _scan(self, path: bytes) -> Generator[Entry]:
        with self._tree.open_directory(path) as (fd, status):
            mask = self._tree.identities.mask_of(status.st_dev)
            yield from ((name, status.st_ino ^ mask, stat.S_IFDIR) for name in (b".", b".."))
            with os.scandir(fd) as entries:
                for entry in entries:
                    name, kind = os.fsencode(entry.name), _type_of(entry)
                    if not self._tree.why_hidden(path + b"/" + name, kind == stat.S_IFDIR):
                        yield name, entry.inode() ^ mask, kind

    def mkdir(self, path: bytes, mode: int) -> Attributes:
        """Create a directory."""
        parent, name = self._tree.parent(path, changes=True, is_directory=True)
        os.mkdir(name, mode & _DIRECTORY_MODES, dir_fd=parent)
        return self.stat(path)

    def mknod(self, path: bytes, mode: int) -> Attributes:
        """Create the name of a pipe or socket. As in NFS, it connects only the processes of one host."""
        self._tree.refuse_roots(path)
        if not (stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)) or os.mknod not in os.supports_dir_fd:
            raise error_of(errno.EPERM)
        parent, name = self._tree.parent(path, changes=True)
        os.mknod(name, stat.S_IFMT(mode) | mode & _FILE_MODES, dir_fd=parent)
        return self._tree.identities.attributes(os.lstat(name, dir_fd=parent))

    def symlink(self, path: bytes, target: bytes) -> Attributes:
        """Create a symbolic link."""
        self._tree.refuse_roots(path)
        parent, name = self._tree.parent(path, changes=True)
        os.symlink(target, name, dir_fd=parent)
        self._tree.link_created(target)
        return self._tree.identities.attributes(os.lstat(name, dir_fd=parent))

    def readlink(self, path: bytes) -> Link:
        """See `Tree.link_target`."""
        parent, name = self._tree.parent(path)
        return self._tree.link_target(path, os.readlink(name, dir_fd=parent))

    def link(self, old: bytes, new: bytes) -> Attributes:
        """Create a hard link."""
        self._tree.refuse_roots(new)
        source, name = self._tree.parent(old, changes=True)
        to, as_ = self._tree.parent(new, changes=True)
        os.link(name, as_, src_dir_fd=source, dst_dir_fd=to, follow_symlinks=False)
        return self._tree.identities.attributes(os.lstat(as_, dir_fd=to))

    def rename(self, old: bytes, new: bytes) -> Attributes:
        """Rename a file or directory, replacing the destination, and return its status."""
        self._tree.refuse_roots(old, new)
        source, old_name = self._tree.parent(old, changes=True)
        is_directory = stat.S_ISDIR((status := os.lstat(old_name, dir_fd=source)).st_mode)
        destination, new_name = self._tree.parent(new, changes=True, is_directory=is_directory)
        if is_directory:
            self._tree.check_move(old, new)
        os.rename(old_name, new_name, src_dir_fd=source, dst_dir_fd=destination)
        with contextlib.suppress(OSError):  # the program has taken it away already
            status = os.lstat(new_name, dir_fd=destination)
        return self._tree.identities.attributes(status)

    replace = rename  # for a host that has not waited

    def remove(self, path: bytes, is_directory: bool) -> None:
        """Delete a file or an empty directory."""
        self._tree.refuse_roots(path)
        parent, name = self._tree.parent(path, changes=True)
        (os.rmdir if is_directory else os.unlink)(name, dir_fd=parent)

    def space(self, directory: bytes) -> list[int]:
        """Return a file system's block size, its total, free and available blocks, and its total and free files."""
        with self._tree.open_directory(directory) as (fd, _):
            space = os.fstatvfs(fd)
        counts = space.f_frsize, space.f_blocks, space.f_bfree, space.f_bavail, space.f_files, space.f_ffree
        return [max(0, count) for count in counts]

    # Open files. Reading is in sender.py.

    def open(self, handle: int, path: bytes, flags: int, mode: int, inode: int | None) -> tuple[Attributes, bytes]:
        """Open or create a file, and return what `refresh` does."""
        self._tree.refuse_roots(path)
        self.close(handle)
        truncates_at_once = inode is None and flags & protocol.TRUNCATE and flags & protocol.WRITE
        native = _native(flags) | (os.O_TRUNC if truncates_at_once else 0)
        file = self._open[handle] = self._files.open(
            path, native, mode & _FILE_MODES, inode, is_looked_up=bool(flags & protocol.LOOKED_UP)
        )
        if flags & protocol.TRUNCATE and not truncates_at_once and (inode is not None or os.fstat(file.fd).st_size):
            self._truncate(handle if flags & protocol.WRITE else path, 0)
        file.is_written = bool(flags & protocol.TRUNCATE)
        return self._files.refresh(file)

    def reopen(self, handle: int, original: int, flags: int) -> tuple[Attributes, bytes]:
        """Open a deleted file through another handle, as a path in /dev/fd does."""
        self.close(handle)
        file = self._open[handle] = self._files.reopen(self.file(original), _native(flags))
        if flags & protocol.TRUNCATE:
            self._truncate(handle, 0)
        return self._files.refresh(file)

    def create(self, handle: int, path: bytes, flags: int, mode: int) -> Attributes:
        """Like `open`, for a file that the host has already begun to write."""
        return self.open(handle, path, flags | protocol.CREATE, mode, None)[0]

    def refresh(self, handle: int) -> tuple[Attributes, bytes]:
        """See `Files.refresh`."""
        return self._files.refresh(self.file(handle))

    def write(self, handle: int, offset: int | None, data: bytes) -> Attributes:
        """Write or append."""
        file = self.file(handle)
        file.write(offset, data)
        return file.attributes()

    def patch(self, handle: int, offset: int, data: bytes, original: bytes) -> Attributes:
        """Write those bytes of mapped pages that differ from what the host had read."""
        file = self.file(handle)
        runs = patches.merge(original, data, os.pread(file.fd, len(data), offset))
        if runs is None:
            note = (
                "it is mapped into memory, and another machine has changed the same bytes. Give each task its own part"
            )
            raise ExplainedError(errno.EIO, note)
        for start, run in runs:
            file.write(offset + start, run)
        return file.attributes()

    def flush(self, handle: int) -> Attributes:
        """See `Files.flush`."""
        self._files.flush(file := self.file(handle))
        return file.attributes()

    def fsync(self, target: int | bytes) -> None:
        """Flush an open file or a directory to the disk."""
        if isinstance(target, int):
            exports.write_through(self.file(target).fd)
            return
        with self._tree.open_directory(target) as (fd, _):
            os.fsync(fd)

    def close(self, handle: int) -> None:
        """Close a file or listing, if it is open."""
        if handle in self._listings:
            self._listings.pop(handle).close()
        if handle in self._open:
            self._files.close(self._open.pop(handle), self._node, handle)

    def flock(self, handle: int, kind: int) -> None:
        """Lock or unlock a whole file, without waiting."""
        self._files.flock(self.file(handle), self._node, handle, kind)

    def claim(self, handle: int) -> bool:
        """See `Files.claim`."""
        return self._files.claim(self.file(handle), self._node)

    def lock(self, handle: int, owner: int, kind: int, start: int, end: int) -> None:
        """See `Files.lock`."""
        self._files.lock(self.file(handle), self._lock_of(handle, owner, kind, start, end))

    def test_lock(self, handle: int, owner: int, kind: int, start: int, end: int) -> tuple[int, int, int] | None:
        """See `Files.conflict`."""
        return self._files.conflict(self.file(handle), self._lock_of(handle, owner, kind, start, end))

    def _lock_of(self, handle: int, owner: int, kind: int, start: int, end: int) -> Lock:
        if not (0 <= kind <= protocol.UNLOCK and 0 <= start < end <= protocol.END):
            raise error_of(errno.EINVAL)
        return Lock(self._node, owner, handle, kind, start, end)


@functools.lru_cache(64)
def _native(flags: int) -> int:
    return _ACCESS[flags & (protocol.READ | protocol.WRITE)] | sum(_FLAGS[bit] for bit in _FLAGS if flags & bit)


def _type_of(entry: os.DirEntry[str]) -> int:
    if entry.is_symlink():
        return stat.S_IFLNK
    return stat.S_IFDIR if entry.is_dir() else stat.S_IFREG if entry.is_file() else 0
