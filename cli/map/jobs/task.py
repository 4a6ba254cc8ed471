"""What a job is and how it ended: what the program that asks for jobs and the workers that run them tell each other."""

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
from zmesh import _linux

from .inherited import Inherited

if TYPE_CHECKING:
    from .shell import Shell

INLINE_BYTES = 1 << 16  # more output than that is not sent with the outcome
PART_BYTES = 1 << 20
INSIDE = b"ZMESH_MAP"  # a variable of jobs that hold a CPU
TIMED_OUT = -1  # the exit code GNU parallel notes then
BATCH_BYTES = 1 << 18  # for the outcomes of one batch, should its worker die
_LENGTH_BYTES = 4
_FULL = struct.Struct("d")  # when output last found no room, in seconds since 1970

Data = bytes | list[Any]  # whole, or references to its parts, in order


class Part(NamedTuple):
    """Bytes of a file, which the worker reads itself if its host has that file."""

    path: str  # absolute
    begin: int
    length: int
    file_size: int
    changed: int  # when that file was, in ns
    header: bytes = b""  # what comes before them


class Copy(NamedTuple):
    """A file for a host that does not have it."""

    data: Data
    mode: int  # its permissions
    stamp: tuple[int, int, int]  # (inode, bytes, ns of its last change); hosts that share its directory find the same


class Task(NamedTuple):
    """One job to do."""

    command: str
    number: int = 0
    slot: int = 0
    timeout: float | None = None  # seconds
    given: Data | Part | None = None  # its standard input
    files: Mapping[str, Copy] = {}  # to be there before it starts, if this is another host
    made: tuple[str, ...] = ()  # files that are to come back from there
    cleanup: bool = False  # and are deleted there afterwards, as are the first ones
    folders: tuple[str, ...] = ()  # of those, which the host of the program has


class Outcome(NamedTuple):
    """How a job ended."""

    code: int  # as the shell said; 0 if a signal ended it
    signal: int  # 0: none
    host: str  # ":" for the node of the program that asked
    began: float  # seconds since 1970
    seconds: float
    written: int = 0  # bytes on standard output
    out: Data = b""
    err: Data = b""
    files: Mapping[str, Copy | None] = {}  # that it should make; None: it has not


class Ended:
    """How the jobs of each batch ended: kept in memory that outlives a worker, which tells of many at once."""

    def __init__(self) -> None:
        self._file = _linux.memfd_create("ended")
        self.path = f"/proc/{os.getpid()}/fd/{self._file}"  # by which workers of this host find it

    def forget(self, slot: int) -> None:
        """Note that a batch is about to be sent."""
        os.pwrite(self._file, bytes(_LENGTH_BYTES), slot * BATCH_BYTES)

    def of(self, slot: int) -> list[Outcome]:
        """Return what the batch in a slot has noted."""
        data = os.pread(self._file, BATCH_BYTES, slot * BATCH_BYTES)
        found: list[Outcome] = []
        at = 0
        with contextlib.suppress(Exception):  # the last one may be written in part
            while length := int.from_bytes(data[at : at + _LENGTH_BYTES], sys.byteorder):
                at += _LENGTH_BYTES + length
                found.append(Outcome(*msgpack.unpackb(data[at - length : at])))
        return found


class Surroundings:
    """What jobs find around them: what the program that asked for them had."""

    node: str  # of that program; its whole environment is set there only
    directory: str
    environment: Mapping[bytes, bytes]
    inherited: Inherited
    carried: frozenset[bytes] = frozenset()  # what of it is set on other nodes too
    shell: str = "/bin/sh"
    nice: int | None = None
    load: float | None = None  # no job starts while the host's is higher
    memory_free: int = 0  # nor while it has fewer bytes
    ended: str = ""  # where Ended is
    piece_bytes: int = INLINE_BYTES  # of live output; smaller pieces travel in messages, these wait in the store
    holds_cpu: bool = True  # each job does

    def __init__(self, **given: Any) -> None:
        vars(self).update(given)  # a dataclass would take as long to make as the rest of this module

    @functools.cached_property
    def at_home(self) -> bool:
        """Whether this is the node of that program."""
        return zmesh.get_runtime_context().get_node_id() == self.node

    @functools.cached_property
    def scratch(self) -> str:
        """Where temporary files of this host go."""
        return os.environ.get("TMPDIR") or "/tmp"

    @functools.cached_property
    def shell_here(self) -> "Shell":
        """The shell of this host, with the environment that jobs have here."""
        from .shell import Shell  # for workers only

        environment = self.environment
        if not self.at_home:
            carried = {name: environment[name] for name in self.carried if name in environment}
            here = zmesh.get_runtime_context().get_node_id()
            name = next(node["NodeName"] for node in zmesh.nodes() if node["NodeID"] == here)
            environment = dict(os.environb) | carried | {b"ZMESH_NODE": os.fsencode(name)}
        launcher = self.inherited.launcher(self.nice, at_home=self.at_home)
        return Shell(self.shell if os.path.exists(self.shell) else "/bin/sh", environment, launcher)

    @functools.cached_property
    def _ended(self) -> int:
        return os.open(self.ended, os.O_RDWR | os.O_CLOEXEC)

    def note_full(self) -> None:
        """Have other jobs on the host of the program know that there was no room for output just now."""
        if self.ended and self.at_home:
            os.pwrite(self._ended, _FULL.pack(time.time()), 0)  # no batch has slot 0

    def was_full_since(self, began: float) -> bool:
        """Return whether a job noted that after `began`, in seconds since 1970."""
        if not (self.ended and self.at_home):
            return False
        noted = os.pread(self._ended, _FULL.size, 0)
        return len(noted) == _FULL.size and _FULL.unpack(noted)[0] > began

    def note_ended(self, slot: int, outcome: Outcome, at: int) -> int:
        """Note how a job of a batch ended. Only for a worker on the host of the program.

        Returns:
            Where the next one begins, if this one is at byte `at`; 0 if there is no room for it.
        """
        if not (isinstance(outcome.out, bytes) and isinstance(outcome.err, bytes)):
            return 0
        data = msgpack.packb(outcome)
        after = at + _LENGTH_BYTES + len(data)
        if after + _LENGTH_BYTES > BATCH_BYTES:
            return 0
        length = len(data).to_bytes(_LENGTH_BYTES, sys.byteorder)
        os.pwrite(self._ended, b"%b%b%b" % (length, data, bytes(_LENGTH_BYTES)), slot * BATCH_BYTES + at)
        return after


def content_of(file: int, after_part: Callable[[int], object] = int) -> Data:
    """Return what a file holds, or, if that is much, references to its parts.

    Args:
        after_part: called with the number of bytes that are not taken yet; the last part is taken first.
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
    """Return the bytes, one part after the other."""
    return iter([data]) if isinstance(data, bytes) else map(zmesh.get, data)


def size(data: Data) -> int:
    """Return about how many bytes it is: not less."""
    return len(data) if isinstance(data, bytes) else len(data) * PART_BYTES
