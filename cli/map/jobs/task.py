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
from zmesh._options.variables import PER_WORKER

from .inherited import InheritedState

if TYPE_CHECKING:
    from .shell import Shell

INLINE_BYTES = 1 << 16  # job output above this size goes to the object store instead of being sent in a message
PART_BYTES = 1 << 20
# This environment variable tells a nested `zmesh map` that the outer job has reserved a CPU.
INSIDE = b"ZMESH_MAP"
TIMED_OUT = -1  # the exit code that GNU parallel logs for a timeout
BATCH_BYTES = 1 << 18  # the space in the BatchJournal for the results of one batch of jobs
STDOUT, STDERR = 1, 2
_LENGTH_BYTES = 4
_FULL = struct.Struct("d")  # format of the Unix timestamp at which the temporary directory was last full

Data = bytes | list[Any]  # inline bytes, or the ObjectRefs of consecutive chunks
# A file's (inode, size, modification time in ns). Two hosts see the same values if they share the file.
FileStamp = tuple[int, int, int]


class FileRange(NamedTuple):
    """A byte range of a file. The worker reads the range directly if the file exists on the worker's host."""

    path: str  # the file's absolute path
    begin: int
    length: int
    file_size: int
    changed: int  # modification time of the file, in ns
    header: bytes = b""  # the --header lines, which the job receives before the range


class FileCopy(NamedTuple):
    """The content and metadata of a file that is transferred between hosts."""

    data: Data
    mode: int  # the file's permission bits
    stamp: FileStamp

    @property
    def mtime_ns(self) -> int:
        """The modification time of the original file."""
        _, _, mtime_ns = self.stamp
        return mtime_ns


class Task(NamedTuple):
    """One job, as sent to a worker."""

    command: str
    number: int = 0
    slot: int = 0
    timeout: float | None = None  # the job's time limit in seconds, or None for no limit
    given: Data | FileRange | None = None  # the job's standard input
    files: Mapping[str, FileCopy] = {}  # input files to write on a remote host before the job starts
    made: tuple[str, ...] = ()  # output files to return from a remote host
    cleanup: bool = False  # whether to delete the input and output files from the remote host afterwards
    # Output directories that exist on the host that runs `zmesh map`, and must therefore be created on a remote host.
    folders: tuple[str, ...] = ()


class Outcome(NamedTuple):
    """The result of one job."""

    code: int  # the exit code; 0 if the job was killed by a signal
    signal: int  # the signal that killed the job, or 0
    host: str  # the host name, or ":" for the node on which `zmesh map` runs
    began: float  # when the job started, as a Unix timestamp
    seconds: float
    written: int = 0  # the number of bytes that the job wrote to standard output
    out: Data = b""
    err: Data = b""
    files: Mapping[str, FileCopy | None] = {}  # output files by name; None if the job did not create the file


OutputChunk = tuple[int, bytes]  # live output: (STDOUT or STDERR, data)
# What a worker yields: the outcomes of finished jobs, a chunk of live output, or an integer n. The integer asks the
# `zmesh map` process to requeue the last n jobs of the batch, which have not started.
WorkerReport = list[Outcome] | OutputChunk | int


class BatchJournal:
    """Records the outcomes of batched jobs in shared memory, so that the outcomes are not lost if the worker dies.

    Each job slot has a region of BATCH_BYTES bytes, which contains length-prefixed MessagePack records. Every write
    ends with a length of zero, which the next record overwrites. This terminator keeps a reader from reaching the stale
    records of an earlier batch. Slots are numbered from 1. Region 0 stores the time at which the scratch directory was
    last full.
    """

    def __init__(self) -> None:
        self._file = _system.memory_file("ended")
        # The path through which workers on this host open the journal. Not every system provides such a path.
        self.path = _system.descriptor_path(os.getpid(), self._file)

    def clear(self, slot: int) -> None:
        """Discard the results recorded for a job slot, before the slot is reused for a new batch."""
        os.pwrite(self._file, bytes(_LENGTH_BYTES), slot * BATCH_BYTES)

    def outcomes(self, slot: int) -> list[Outcome]:
        """Return the results recorded so far for the batch of jobs in this job slot."""
        data = os.pread(self._file, BATCH_BYTES, slot * BATCH_BYTES)
        outcomes: list[Outcome] = []
        offset = 0
        with contextlib.suppress(Exception):  # the last record may be incomplete
            while length := int.from_bytes(data[offset : offset + _LENGTH_BYTES], sys.byteorder):
                offset += _LENGTH_BYTES + length
                outcomes.append(Outcome(*msgpack.unpackb(data[offset - length : offset])))
        return outcomes


def _is_of_system(temporary: bytes) -> bool:
    return temporary.rstrip(b"/") in (b"/tmp", b"/var/tmp") or temporary.startswith(b"/var/folders/")  # macOS


class JobEnvironment:
    """The environment in which jobs run, as captured from the `zmesh map` process.

    The node on which that process runs is called the *origin*.
    """

    node: str  # the ID of the node on which `zmesh map` runs; only jobs on that node get all environment variables
    directory: str
    environment: Mapping[bytes, bytes]
    inherited: InheritedState
    carried: frozenset[bytes] = frozenset()  # the environment variables that --env sets on other nodes
    withheld: frozenset[bytes] = frozenset()  # credentials, which jobs on the origin take from their worker
    finds_own_python: bool = False  # whether the origin's PATH has the directory of its Python, so others' should too
    shell: str = "/bin/sh"
    nice: int | None = None
    load: float | None = None  # no job starts while the host's load is above this value
    memory_free: int = 0  # no job starts while the host's free memory is below this number of bytes
    ended: str = ""  # the path of the BatchJournal, in which workers record the jobs that have ended
    # The maximum size of a chunk of live output. A full chunk of the default size is sent through the object store.
    piece_bytes: int = INLINE_BYTES
    has_gpus: bool = False  # whether each job reserves some, and sees only those
    holds_cpu: bool = True  # whether each job reserves a CPU

    def __init__(self, **attributes: Any) -> None:
        # This class sets its attributes by hand, because defining a dataclass would slow down the import.
        vars(self).update(attributes)

    @functools.cached_property
    def on_origin(self) -> bool:
        """Whether this is the node on which `zmesh map` was started."""
        return zmesh.get_runtime_context().get_node_id() == self.node

    @functools.cached_property
    def scratch(self) -> str:
        """This host's directory for temporary files."""
        return os.environ.get("TMPDIR") or "/tmp"

    @functools.cached_property
    def shell_here(self) -> "Shell":
        """The `Shell` that starts jobs on this host. It applies the jobs' environment variables and resource limits."""
        from .shell import Shell  # imported lazily, because only workers need it

        environment = self._variables_on_origin() if self.on_origin else self._variables_elsewhere()
        launcher = self.inherited.launcher(self.nice, on_origin=self.on_origin)
        return Shell(self.shell if os.path.exists(self.shell) else "/bin/sh", environment, launcher)

    def _variables_on_origin(self) -> dict[bytes, bytes]:
        return {name: os.environb[name] for name in self.withheld & os.environb.keys()} | dict(self.environment)

    def _variables_elsewhere(self) -> dict[bytes, bytes]:
        from zmesh._api.internal import node_variables

        # A worker restricts these variables to the resources of its task. Commands get the values of the node instead.
        own = {name: value for name, value in os.environb.items() if os.fsdecode(name) not in PER_WORKER}
        own |= {name.encode(): os.fsencode(value) for name, value in node_variables().items() if name in PER_WORKER}
        path, programs = own.get(b"PATH", os.fsencode(os.defpath)), os.fsencode(os.path.dirname(sys.executable))
        if self.finds_own_python and programs not in path.split(b":"):  # a node that ssh has started has a bare PATH
            own[b"PATH"] = programs + b":" + path
        # To a script, `$TMPDIR/x` would otherwise be `/x`. A custom TMPDIR is not replaced.
        if _is_of_system(self.environment.get(b"TMPDIR", b"")):
            own.setdefault(b"TMPDIR", os.fsencode(self.scratch))
        carried = {name: self.environment[name] for name in self.carried if name in self.environment}
        node_id = zmesh.get_runtime_context().get_node_id()
        name = next(node["NodeName"] for node in zmesh.nodes() if node["NodeID"] == node_id)
        return own | carried | {b"ZMESH_NODE": os.fsencode(name)}

    @functools.cached_property
    def _ended(self) -> int:
        return os.open(self.ended, os.O_RDWR | os.O_CLOEXEC)

    def record_disk_full(self) -> None:
        """Notify other jobs that the temporary directory is full. Works only on the host that runs `zmesh map`."""
        if self.ended and self.on_origin:
            # The journal's first region is free for this purpose, because job slots are numbered from 1.
            os.pwrite(self._ended, _FULL.pack(time.time()), 0)

    def was_full_since(self, began: float) -> bool:
        """Return whether a job found the scratch directory full after the Unix timestamp `began`."""
        if not (self.ended and self.on_origin):
            return False
        record = os.pread(self._ended, _FULL.size, 0)
        return len(record) == _FULL.size and _FULL.unpack(record)[0] > began

    def record_outcome(self, slot: int, outcome: Outcome, offset: int) -> int | None:
        """Write a job's outcome to the batch journal at `offset`. Works only on the host that runs `zmesh map`.

        Returns:
            The offset of the next record, or None if the outcome could not be recorded.
        """
        if not (self.ended and isinstance(outcome.out, bytes) and isinstance(outcome.err, bytes)):
            return None
        data = msgpack.packb(outcome)
        next_offset = offset + _LENGTH_BYTES + len(data)
        if next_offset + _LENGTH_BYTES > BATCH_BYTES:
            return None
        length = len(data).to_bytes(_LENGTH_BYTES, sys.byteorder)
        os.pwrite(self._ended, b"%b%b%b" % (length, data, bytes(_LENGTH_BYTES)), slot * BATCH_BYTES + offset)
        return next_offset


def content_of(file: int, after_part: Callable[[int], object] = int) -> Data:
    """Return a file's content as bytes. For a large file, return references to its parts in the object store.

    Args:
        file: The file descriptor.
        after_part: A function that is called after each part is stored. It receives the number of bytes that remain.
            The parts are read in reverse order, starting at the end of the file.
    """
    length = os.fstat(file).st_size
    if length <= INLINE_BYTES:
        return os.pread(file, length, 0)
    refs = []
    for offset in reversed(range(0, length, PART_BYTES)):
        refs.append(zmesh.put(os.pread(file, PART_BYTES, offset)))
        after_part(offset)
    return refs[::-1]


def parts(data: Data) -> Iterator[bytes]:
    """Iterate over the chunks of the data, fetching each from the object store unless the data is inline."""
    return iter([data]) if isinstance(data, bytes) else map(zmesh.get, data)


def size(data: Data) -> int:
    """Return an upper bound for the size of the data in bytes."""
    return len(data) if isinstance(data, bytes) else len(data) * PART_BYTES
