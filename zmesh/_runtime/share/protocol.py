"""The messages between agents. A frame is a msgpack list of messages, and a message is a list that starts with a name.

Flags and errors have values of their own, because those of Linux and macOS differ.
"""

import errno
import operator
import os
import struct
from collections.abc import Mapping, Sequence
from types import NoneType
from typing import Any, NamedTuple

import msgpack

BLOCK_BYTES = 128 << 10  # the unit of reading and caching
ACKNOWLEDGED_BYTES_MIN = 16 << 10  # smaller blocks are exempt from flow control
HASHED_BYTES_MAX = 8 * BLOCK_BYTES  # up to this size, the version of a file is the keys of its blocks
SMALL_BYTES_MAX = 64 << 10  # files up to this size travel in packs
PACK_FILES_MAX = 256
ENTRIES_MAX = 30_000  # the names that a host caches, and so those of the largest directory that it can know as a whole
LEASE_S = 1.0  # the longest time for which a host shows what it has cached
RECORD = struct.Struct("<QIIQ3q?")  # the fields of Attributes
READ, WRITE, APPEND, CREATE, EXCLUSIVE, TRUNCATE = (1 << bit for bit in range(6))
LOOKED_UP = 1 << 6  # among those flags: the inode is from a request that was made for this `open`, not from the cache
SHARED_LOCK, EXCLUSIVE_LOCK, UNLOCK = range(3)
END = (1 << 63) - 1  # of a locked range that includes all future bytes
NOW = "now"  # in place of a time

_PACKER = msgpack.Packer(unicode_errors="backslashreplace")

Schema = Mapping[str, Sequence[tuple[type, ...]]]
_INT, _BYTES, _BOOL, _LIST = (int,), (bytes,), (bool,), (list,)
# A path may come as [path, is a directory, inode]. That is the inode which the host expects of the directory itself, or
# else of the one that holds the name. If another has taken its place, the request fails with ESTALE.
_PATH = (bytes, list)
_TARGET = (int, *_PATH)  # a handle or a path
_OPTIONAL, _TIME = (int, NoneType), (int, str, NoneType)
# The arguments of each request; see export/server.py. In a message, the number of the request precedes them.
_OPERATIONS: Schema = {
    "begin": (),
    "stat": (_TARGET,),
    "look": (_PATH,),
    "outside": (_BYTES,),
    "survey": (_LIST, _INT),
    "pack": (_PATH, _LIST, _BYTES, _BOOL),
    "publish": (),
    "direct": (),
    "outdated": (_INT,),
    "access": (_PATH, _INT),
    "entries": (_INT, _PATH, _BOOL),
    "readlink": (_PATH,),
    "space": (_PATH,),
    "refresh": (_INT,),
    "read": (_INT, _INT, _BOOL),
    "received": (_INT,),
    "unresponsive": (_BYTES,),
    "fsync": (_TARGET,),
    "close": (_INT,),
    "flock": (_INT, _INT),
    "lock": (_INT, _INT, _INT, _INT, _INT),
    "test_lock": (_INT, _INT, _INT, _INT, _INT),
    "claim": (_INT,),
}
# These have a sequence after the number, or 0 for none; see mount/order.py.
CHANGES: Schema = {
    "change": (_TARGET, _OPTIONAL, _OPTIONAL, _TIME, _TIME),
    "mkdir": (_PATH, _INT),
    "mknod": (_PATH, _INT),
    "symlink": (_PATH, _BYTES),
    "link": (_PATH, _PATH),
    "rename": (_PATH, _PATH),
    "remove": (_PATH, _BOOL),
    "open": (_INT, _PATH, _INT, _INT, _OPTIONAL),
    "reopen": (_INT, _INT, _INT),
    "create": (_INT, _PATH, _INT, _INT),
    "flush": (_INT,),
    "replace": (_PATH, _PATH),
    "chmod": (_TARGET, _INT),
    "write": (_INT, _OPTIONAL, _BYTES),
    "patch": (_INT, _INT, _BYTES, _BYTES),
}
# The failure of one of these ends its sequence.
CONFIRMED_LATE = ("create", "write", "patch", "flush", "replace", "chmod")
TO_EXPORT: Schema = {
    **{name: (_INT, *types) for name, types in _OPERATIONS.items()},
    **{name: (_INT, _INT, *types) for name, types in CHANGES.items()},
}
TO_MOUNT: Schema = {
    "reply": (_INT, (list, bytes, bool, NoneType)),  # (request, value)
    "error": (_INT, (str,), (str,), _BOOL),  # (request, name of the error number, note, whether it fails the task)
    "outdate": (_INT,),  # (notice); see export/leases.py
    "direct": (),  # some workers do not go through the export
    "forward": (_BYTES, _BYTES),  # (name, node): send this block to that node
    "block": (_BYTES, (bytes, NoneType)),  # (name, sealed data), from another host
}


class ExplainedError(OSError):
    """An error with a cause that its number does not convey.

    Args:
        fails_task: Whether a task must fail even if it ignores the error, as `os.path.exists` does.
    """

    def __init__(self, number: int, note: str, *, fails_task: bool = False) -> None:
        super().__init__(number, note)
        self.note, self.fails_task = note, fails_task


def error_of(number: int) -> OSError:
    """Return the exception for an error number."""
    return OSError(number, os.strerror(number))


def error_message(request: int, error: OSError) -> list[Any]:
    """Return the message that reports a failed request."""
    explanation = (error.note, error.fails_task) if isinstance(error, ExplainedError) else ("", False)
    return ["error", request, errno.errorcode.get(error.errno or 0, "EIO"), *explanation]


class Attributes(NamedTuple):
    """The status of a file on the program's machine."""

    inode: int  # unique across devices
    mode: int
    links: int
    size: int
    accessed_ns: int
    modified_ns: int
    changed_ns: int
    is_own: bool = False  # whether it belongs to the program's user

    @classmethod
    def of(cls, status: os.stat_result, inode_mask: int) -> "Attributes":
        """Convert a status; see export/identities.py. Times are limited to 64 bits."""
        accessed_ns, modified_ns, changed_ns = times = status.st_atime_ns, status.st_mtime_ns, status.st_ctime_ns
        if not 0 <= accessed_ns | modified_ns | changed_ns <= END:
            accessed_ns, modified_ns, changed_ns = (max(-END, min(ns, END)) for ns in times)
        inode, mode, links, size = status.st_ino ^ inode_mask, status.st_mode, status.st_nlink, status.st_size
        is_own = status.st_uid == os.geteuid()
        return tuple.__new__(cls, (inode, mode, links, size, accessed_ns, modified_ns, changed_ns, is_own))

    @property
    def stamp(self) -> bytes:
        """Differs after most changes of the contents, and on some file systems after all."""
        return struct.pack("<2Q2q", self.inode, self.size, self.modified_ns, self.changed_ns)


class Listed(NamedTuple):
    """A directory, as the difference from the listing that a host has."""

    attributes: Attributes
    token: int  # identifies the listing
    changed: dict[bytes, bytes]  # a RECORD for each name
    removed: list[bytes] | None  # None stands for all names
    newest_ns: int  # the time of the latest change in it
    is_writable: bool
    has_room: bool  # whether its disk is far from full, and has no quota
    special: str  # a regular expression for the paths in it that may be hidden, or cannot be changed


def is_large_block(value: object) -> bool:
    """Return whether the value of a reply is a block that must be acknowledged."""
    return (
        type(value) is list and len(value) == 4 and type(value[1]) is bytes and len(value[1]) >= ACKNOWLEDGED_BYTES_MIN
    )


def matched_form(path: bytes) -> str:
    """Return a path as `Listed.special` is matched against it."""
    text = os.fsdecode(path[1:])
    if text.isascii():
        return text
    import unicodedata

    return unicodedata.normalize("NFC", text)


def shown(path: bytes) -> str:
    """Return a path for use in a message."""
    return path.decode(errors="backslashreplace")


def is_below(path: bytes, root: bytes) -> bool:
    """Return whether an absolute path is `root` or is inside it."""
    return path == root or path.startswith(root + b"/")


def encode(messages: Sequence[Sequence[Any]]) -> bytes:
    """Return the frame that carries some messages. Not thread-safe."""
    frame: bytes = _PACKER.pack(messages)
    return frame


def decode(frame: bytes, schema: Schema) -> list[list[Any]]:
    """Return the messages of a frame.

    Raises:
        ValueError: The frame is invalid.
    """
    messages = msgpack.unpackb(frame)
    if type(messages) is not list:
        raise ValueError("the frame is not a list")
    for message in messages:
        if not isinstance(message, list) or not message or type(message[0]) is not str or message[0] not in schema:
            raise ValueError("a message is unknown")
        types = schema[message[0]]
        if len(message) != len(types) + 1 or not all(
            map(operator.contains, types, map(type, message[1:]), strict=False)
        ):
            raise ValueError(f"a field of {message[0]} is missing, surplus or of the wrong type")
    return messages
