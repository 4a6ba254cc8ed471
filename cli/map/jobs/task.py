"""The data that the `zmesh map` process and the workers exchange: jobs, their environment and their outcomes."""

import contextlib
import functools
import os
import struct
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import msgpack

import zmesh
from zmesh import _system

from .inherited import InheritedState

if TYPE_CHECKING:
    from .shell import Shell

INLINE_BYTES = 1 << 16  # larger output goes to the object store instead of being sent with the outcome
PART_BYTES = 1 << 20
INSIDE = b"ZMESH_MAP"  # environment variable that is set in jobs that hold a CPU
TIMED_OUT = -1  # the exit code that GNU parallel logs for a timeout
BATCH_BYTES = 1 << 18  # journal space for the outcomes of one batch
_LENGTH_BYTES = 4
_FULL = struct.Struct("d")  # when the scratch directory was last full, as a Unix timestamp

Data = bytes | list[Any]  # the bytes themselves, or references to their parts in order


class FileRange(NamedTuple):
    """A byte range of a file, which the worker reads itself if its host has the file."""

    path: str  # absolute
    begin: int
    length: int
    file_size: int
    changed: int  # modification time of the file, in ns
    header: bytes = b""  # prepended to the range


class FileCopy(NamedTuple):
    """The content and metadata of a file that is transferred between hosts."""

    data: Data
    mode: int  # its permissions
    stamp: tuple[int, int, int]  # (inode, size, mtime in ns); equal on hosts that share the file


class Task(NamedTuple):
    """One job, as sent to a worker."""

    command: str
    number: int = 0
    slot: int = 0
    timeout: float | None = None  # seconds
    given: Data | FileRange | None = None  # its standard input
    files: Mapping[str, FileCopy] = {}  # input files, written first on a remote host
    made: tuple[str, ...] = ()  # output files to return from a remote host
    cleanup: bool = False  # delete the input and output files there afterwards
    folders: tuple[str, ...] = ()  # directories of the output files that exist on the origin host


class Outcome(NamedTuple):
    """The result of one job."""

    code: int  # the exit code; 0 if the job was killed by a signal
    signal: int  # 0: none
    host: str  # ":" for the origin node
    began: float  # Unix timestamp
    seconds: float
    written: int = 0  # bytes on standard output
    out: Data = b""
    err: Data = b""
    files: Mapping[str, FileCopy | None] = {}  # output files; None for one that was not created


class BatchJournal:
    """Records the outcomes of batched jobs in shared memory, so that they survive the death of their worker."""

    def __init__(self) -> None:
        self._file = _system.memory_file("ended")
        self.path = _system.descriptor_path(os.getpid(), self._file)  # for workers on this host, if there is one

    def forget(self, slot: int) -> None:
        """Clear a slot's journal before a new batch is sent."""
        os.pwrite(self._file, bytes(_LENGTH_BYTES), slot * BATCH_BYTES)

    def of(self, slot: int) -> list[Outcome]:
        """Return the outcomes that the batch in a slot has recorded."""
        data = os.pread(self._file, BATCH_BYTES, slot * BATCH_BYTES)
        found: list[Outcome] = []
        at = 0
        with contextlib.suppress(Exception):  # the last record may be incomplete
            while length := int.from_bytes(data[at : at + _LENGTH_BYTES], sys.byteorder):
                at += _LENGTH_BYTES + length
                found.append(Outcome(*msgpack.unpackb(data[at - length : at])))
        return found


class JobEnvironment:
    """The environment of a run's jobs, captured from the `zmesh map` process on the origin node."""

    node: str  # ID of the origin node; only there do jobs get all environment variables
    directory: str
    environment: Mapping[bytes, bytes]
    inherited: InheritedState
    carried: frozenset[bytes] = frozenset()  # the variables that are also set on other nodes
    shell: str = "/bin/sh"
    nice: int | None = None
    load: float | None = None  # no job starts while the host's load is higher
    memory_free: int = 0  # or while it has less free memory, in bytes
    ended: str = ""  # path of the BatchJournal
    piece_bytes: int = INLINE_BYTES  # chunk size of live output; smaller chunks are sent inline, these use the store
    holds_cpu: bool = True  # whether each job reserves a CPU

    def __init__(self, **given: Any) -> None:
        vars(self).update(given)  # creating a dataclass would double this module's import time

    @functools.cached_property
    def on_origin(self) -> bool:
        """Whether this is the origin node."""
        return zmesh.get_runtime_context().get_node_id() == self.node

    @functools.cached_property
    def scratch(self) -> str:
        """This host's directory for temporary files."""
        return os.environ.get("TMPDIR") or "/tmp"

    @functools.cached_property
    def shell_here(self) -> "Shell":
        """The shell of this host, with the environment that jobs have here."""
        from .shell import Shell  # for workers only

        environment = self.environment
        if not self.on_origin:
            carried = {name: environment[name] for name in self.carried if name in environment}
            here = zmesh.get_runtime_context().get_node_id()
            name = next(node["NodeName"] for node in zmesh.nodes() if node["NodeID"] == here)
            environment = dict(os.environb) | carried | {b"ZMESH_NODE": os.fsencode(name)}
        launcher = self.inherited.launcher(self.nice, on_origin=self.on_origin)
        return Shell(self.shell if os.path.exists(self.shell) else "/bin/sh", environment, launcher)

    @functools.cached_property
    def _ended(self) -> int:
        return os.open(self.ended, os.O_RDWR | os.O_CLOEXEC)

    def record_disk_full(self) -> None:
        """Tell other jobs on the origin host that the scratch directory is full."""
        if self.ended and self.on_origin:
            os.pwrite(self._ended, _FULL.pack(time.time()), 0)  # no batch has slot 0

    def was_full_since(self, began: float) -> bool:
        """Return whether a job found the scratch directory full after the Unix timestamp `began`."""
        if not (self.ended and self.on_origin):
            return False
        noted = os.pread(self._ended, _FULL.size, 0)
        return len(noted) == _FULL.size and _FULL.unpack(noted)[0] > began

    def record_outcome(self, slot: int, outcome: Outcome, at: int) -> int:
        """Write a job's outcome to the batch journal at offset `at`. Works only on the origin host.

        Returns:
            The offset of the next record, or 0 if the outcome could not be recorded.
        """
        if not (self.ended and isinstance(outcome.out, bytes) and isinstance(outcome.err, bytes)):
            return 0
        data = msgpack.packb(outcome)
        after = at + _LENGTH_BYTES + len(data)
        if after + _LENGTH_BYTES > BATCH_BYTES:
            return 0
        length = len(data).to_bytes(_LENGTH_BYTES, sys.byteorder)
        os.pwrite(self._ended, b"%b%b%b" % (length, data, bytes(_LENGTH_BYTES)), slot * BATCH_BYTES + at)
        return after


def content_of(file: int, after_part: Callable[[int], object] = int) -> Data:
    """Return a file's content or, if it is large, references to its parts in the object store.

    Args:
        file: The file descriptor.
        after_part: Called after each part with the number of bytes that remain. Parts are read from the end.
    """
    length = os.fstat(file).st_size
    if length <= INLINE_BYTES:
        return os.pread(file, length, 0)
    found = []
    for at in reversed(range(0, length, PART_BYTES)):
        found.append(zmesh.put(os.pread(file, PART_BYTES, at)))
        after_part(at)
    return found[::-1]


def parts(data: Data) -> Iterator[bytes]:
    """Iterate over the parts of the data, fetching them as needed."""
    return iter([data]) if isinstance(data, bytes) else map(zmesh.get, data)


def size(data: Data) -> int:
    """Return an upper bound for the size of the data in bytes."""
    return len(data) if isinstance(data, bytes) else len(data) * PART_BYTES
