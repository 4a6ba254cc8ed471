"""The structures of the kernel's FUSE protocol. Source: include/uapi/linux/fuse.h of Linux, version 7.28."""

import struct

from zmesh._base.dataclass import dataclass
from zmesh._runtime.share.protocol import BLOCK_BYTES, Attributes

ROOT = 1
WRITE_BYTES_MAX = 1 << 20
REQUEST_BYTES_MAX = WRITE_BYTES_MAX + (64 << 10)

LOOKUP, FORGET, GETATTR, SETATTR, READLINK, SYMLINK = range(1, 7)
MKNOD, MKDIR, UNLINK, RMDIR, RENAME, LINK, OPEN, READ, WRITE, STATFS, RELEASE = range(8, 19)
FSYNC = 20
FLUSH, INIT, OPENDIR, READDIR, RELEASEDIR, FSYNCDIR, GETLK, SETLK, SETLKW, ACCESS, CREATE, INTERRUPT = range(25, 37)
IOCTL, BATCH_FORGET = 39, 42

SET_MODE, SET_UID, SET_GID, SET_SIZE, SET_ATIME, SET_MTIME, SET_HANDLE, ATIME_NOW, MTIME_NOW = (
    1 << n for n in range(9)
)
DIRECT_IO, KEEP_CACHE, NO_FLUSH = 1, 2, 32  # in the reply to OPEN
FROM_MAPPING = 1  # in the flags of WRITE
FOR_CALLER = 2  # in the flags of READ: the data bypasses the page cache
IS_FLOCK = 1  # in the flags of SETLK

_ASYNC_READ, _POSIX_LOCKS, _ATOMIC_O_TRUNC, _BIG_WRITES = 1 << 0, 1 << 1, 1 << 3, 1 << 5
_FLOCK_LOCKS, _PARALLEL_DIROPS, _MAX_PAGES = 1 << 10, 1 << 18, 1 << 22
_FEATURES = _ASYNC_READ | _POSIX_LOCKS | _ATOMIC_O_TRUNC | _BIG_WRITES | _FLOCK_LOCKS | _PARALLEL_DIROPS | _MAX_PAGES
_HAS_MORE_FEATURES = 1 << 30
_DIRECT_IO_ALLOW_MMAP = 1 << 4  # among those; since Linux 6.6
_BACKGROUND_MAX = 1024  # the kernel may lower this for an ordinary account
_INVALIDATE_INODE, _STORE = 2, 4
_REQUEST, _REPLY = struct.Struct("=4xIQQ8xI4x"), struct.Struct("=IiQ")
_SECONDS, _REST = struct.Struct("=3Q3q"), struct.Struct("=7I4xI4x")  # the halves of `fuse_attr`
_NS = 10**9


@dataclass(slots=True)
class Request:
    """A request of the kernel."""

    opcode: int
    number: int
    node: int
    thread: int  # the ID of the calling thread, or 0
    body: bytes
    is_interrupted: bool = False  # whether that thread has received a signal

    def fields(self, layout: str) -> tuple[int, ...]:
        """Unpack the beginning of the body."""
        return struct.unpack_from(layout, self.body)

    def names(self, offset: int = 0) -> list[bytes]:
        """Return the strings at the end of the body."""
        return self.body[offset:].split(b"\0")[:-1]


def request(data: memoryview) -> Request:
    """Decode what one read of the device has returned."""
    opcode, number, node, thread = _REQUEST.unpack_from(data)
    return Request(opcode, number, node, thread, bytes(data[_REQUEST.size :]))


def reply(number: int, body: bytes = b"", error: int = 0) -> bytes:
    """Encode the reply to a request."""
    return _REPLY.pack(_REPLY.size + len(body), -error, number) + body


def init_body(request: Request) -> bytes:
    """Encode `fuse_init_out`."""
    readahead_bytes, offered = request.fields("=8xII")
    more = request.fields("=16xI")[0] & _DIRECT_IO_ALLOW_MMAP if offered & _HAS_MORE_FEATURES else 0
    limits = _BACKGROUND_MAX, _BACKGROUND_MAX, WRITE_BYTES_MAX, 1, WRITE_BYTES_MAX // 4096
    features = offered & (_FEATURES | _HAS_MORE_FEATURES)
    return struct.pack("=4I2H2IH2xI28x", 7, 28, readahead_bytes, features, *limits, more)


def _attributes(of: Attributes, owner: tuple[int, int]) -> bytes:
    inode, mode, links, size, accessed, modified, changed, _ = of
    seconds = _SECONDS.pack(inode, size, (size + 511) // 512, accessed // _NS, modified // _NS, changed // _NS)
    return seconds + _REST.pack(accessed % _NS, modified % _NS, changed % _NS, mode, links, *owner, BLOCK_BYTES)


def attributes_body(attributes: Attributes, owner: tuple[int, int], lifetime_ns: int = 0) -> bytes:
    """Encode `fuse_attr_out`."""
    return struct.pack("=8xI4x", lifetime_ns) + _attributes(attributes, owner)


def entry_body(
    node: int, lifetime_s: int, attributes: Attributes, owner: tuple[int, int], attributes_ns: int = 0
) -> bytes:
    """Encode `fuse_entry_out`, with the lifetimes of the name and, below a second, of the attributes."""
    return struct.pack("=Q8xQ12xI", node, lifetime_s, attributes_ns) + _attributes(attributes, owner)


def open_body(handle: int, flags: int = 0) -> bytes:
    """Encode `fuse_open_out`."""
    return struct.pack("=QI4x", handle, flags)


def directory_entry(name: bytes, inode: int, file_type: int, next_offset: int) -> bytes:
    """Encode `fuse_dirent`. The C library would skip an entry with inode 0."""
    return struct.pack("=QQII", inode or 1, next_offset, len(name), file_type >> 12) + name + bytes(-len(name) % 8)


def space_body(block_bytes: int, *counts: int) -> bytes:
    """Encode `fuse_statfs_out`."""
    return struct.pack("=5Q3I28x", *counts, block_bytes, 255, block_bytes)


def drop_pages(node: int, offset: int = 0, size: int = 0) -> bytes:
    """Encode the notification that writes back a file's changed pages, and removes all from the page cache.

    A size of 0 reaches to the end.
    """
    return reply(0, struct.pack("=3Q", node, offset, size), -_INVALIDATE_INODE)


def store_pages(node: int, data: bytes, offset: int = 0) -> bytes:
    """Encode the notification that puts data into the page cache. It blocks while the file is read."""
    return reply(0, struct.pack("=QQI4x", node, offset, len(data)) + data, -_STORE)


def drop_attributes(node: int) -> bytes:
    """Encode the notification that ends the lifetime of a file's attributes. It locks no page, so it never blocks."""
    return reply(0, struct.pack("=Qq8x", node, -1), -_INVALIDATE_INODE)
