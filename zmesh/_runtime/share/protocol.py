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

from zmesh._base.digest import blake2b

BLOCK_BYTES = 128 << 10  # the unit of reading and caching
ACKNOWLEDGED_BYTES_MIN = 16 << 10  # smaller blocks are exempt from flow control
KEY_BYTES = 16
READ, WRITE, APPEND, CREATE, EXCLUSIVE, TRUNCATE = (1 << bit for bit in range(6))
SHARED_LOCK, EXCLUSIVE_LOCK, UNLOCK = range(3)
END = (1 << 63) - 1  # of a locked range that includes all future bytes
NOW = "now"  # in place of a time
# SQLite uses the file with this suffix as memory that all connections share. Source: sqlite.org/walformat.html
WAL_INDEX = b"-shm"

_PACKER = msgpack.Packer(unicode_errors="backslashreplace")

Schema = Mapping[str, Sequence[tuple[type, ...]]]
_INT, _BYTES, _BOOL = (int,), (bytes,), (bool,)
_TARGET = (int, bytes)  # a handle or a path
_OPTIONAL, _TIME = (int, NoneType), (int, str, NoneType)
# The arguments of each method of export/session.py. In a message, the number of the request precedes them.
_OPERATIONS: Schema = {
    "begin": (),
    "stat": (_TARGET,),
    "vacancy": (_BYTES,),
    "access": (_BYTES, _INT),
    "change": (_TARGET, _OPTIONAL, _OPTIONAL, _TIME, _TIME),
    "entries": (_INT, _BYTES, _BOOL),
    "mkdir": (_BYTES, _INT),
    "mknod": (_BYTES, _INT),
    "symlink": (_BYTES, _BYTES),
    "readlink": (_BYTES,),
    "link": (_BYTES, _BYTES),
    "rename": (_BYTES, _BYTES),
    "remove": (_BYTES, _BOOL),
    "space": (_BYTES,),
    "open": (_INT, _BYTES, _INT, _INT, _OPTIONAL),
    "peek": (_INT, _BYTES),
    "refresh": (_INT,),
    "read": (_INT, _INT, _BOOL),
    "received": (_INT,),
    "unresponsive": (_BYTES,),
    "write": (_INT, _INT, _BYTES),
    "patch": (_INT, _INT, _BYTES, _BYTES),
    "flush": (_INT,),
    "fsync": (_TARGET,),
    "close": (_INT,),
    "flock": (_INT, _INT),
    "lock": (_INT, _INT, _INT, _INT, _INT),
    "test_lock": (_INT, _INT, _INT, _INT, _INT),
}
TO_EXPORT: Schema = {name: (_INT, *types) for name, types in _OPERATIONS.items()}
TO_MOUNT: Schema = {
    "reply": (_INT, (list, bytes, bool, NoneType)),  # (request, value)
    "error": (_INT, (str,), (str,), _BOOL),  # (request, name of the error number, note, whether it fails the task)
    "forward": (_BYTES, _BYTES),  # (key, node): send this block to that node
    "block": (_BYTES, (bytes, NoneType)),  # (key, data), from another host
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

    device: int
    inode: int
    mode: int
    links: int
    size: int
    accessed_ns: int
    modified_ns: int
    changed_ns: int

    @classmethod
    def of(cls, status: os.stat_result) -> "Attributes":
        """Convert a status. Times are limited to 64 bits."""
        accessed_ns, modified_ns, changed_ns = times = status.st_atime_ns, status.st_mtime_ns, status.st_ctime_ns
        if not 0 <= accessed_ns | modified_ns | changed_ns <= END:
            accessed_ns, modified_ns, changed_ns = (max(-END, min(ns, END)) for ns in times)
        device, inode, mode, links, size = (
            status.st_dev & END,
            status.st_ino,
            status.st_mode,
            status.st_nlink,
            status.st_size,
        )
        return tuple.__new__(cls, (device, inode, mode, links, size, accessed_ns, modified_ns, changed_ns))

    @property
    def version(self) -> bytes:
        """Identifies the contents of a settled file, together with its path: FAT reassigns inode numbers."""
        return struct.pack("<3Q2q", self.device, self.inode, self.size, self.modified_ns, self.changed_ns)


def block_key(machine: str, version: bytes, index: int) -> bytes:
    """Return the name under which all hosts cache one block of a file."""
    return blake2b(b"%s %d %s" % (version, index, machine.encode()), digest_size=KEY_BYTES).digest()


def is_large_block(value: object) -> bool:
    """Return whether the value of a reply is a block that must be acknowledged."""
    return (
        type(value) is list and len(value) == 3 and type(value[1]) is bytes and len(value[1]) >= ACKNOWLEDGED_BYTES_MIN
    )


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
    """Return the messages of a frame, without any fields that a later release has added.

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
        del message[len(types) + 1 :]
        if len(message) <= len(types) or not all(map(operator.contains, types, map(type, message[1:]))):
            raise ValueError(f"a field of {message[0]} is missing or has the wrong type")
    return messages
