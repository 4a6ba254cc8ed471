"""What a mount knows about each file, directory, worker and open file."""

import stat
from collections.abc import Callable
from math import inf

from zmesh._base.dataclass import dataclass, field
from zmesh._runtime.share.mount.calls import Future
from zmesh._runtime.share.mount.host import Twin
from zmesh._runtime.share.protocol import APPEND, HASHED_BYTES_MAX, READ, WRITE, Attributes, ExplainedError
from zmesh._runtime.share.sealing import KEY_BYTES

NOTES_MAX = 3


@dataclass(slots=True, eq=False)
class Task:
    """The files that a worker's current task has used, by inode; see inputs.py."""

    read: set[int] = field(default_factory=set)
    changed: set[int] = field(default_factory=set)
    report: Future | None = None  # the node's acknowledgement that it has changed an input


@dataclass(slots=True, eq=False)
class Contents:
    """One state of a file's contents. What is cached for one object is never used for another."""

    version: bytes = b""  # see export/versions.py
    has_keys: bool = False  # whether the version consists of them

    def key_of(self, index: int) -> bytes:
        """Return the key of a block, or b"" if the export must be asked."""
        return self.version[index * KEY_BYTES : (index + 1) * KEY_BYTES] if self.has_keys else b""

    def verify(self, index: int, key: bytes) -> None:
        """Handle a block that has arrived. If the file has changed meanwhile, it could later regain this version."""
        if self.has_keys and self.key_of(index) != key:
            self.version, self.has_keys = b"", False


@dataclass(slots=True, eq=False)
class Node:
    """A file or directory, identified by its path and inode. A fixed directory is identified by its path alone."""

    number: int
    parent: "Node | None"
    name: bytes
    attributes: Attributes
    is_fixed: bool = False  # it carries a mount, or leads to one, so the kernel must never lose it
    is_exported: bool = True  # false above the shared directories
    checked_s: float = -inf  # when the export last reported the attributes
    is_being_read: bool = False  # a directory whose files are opened for reading as soon as they are looked up
    is_being_filled: bool = False  # a directory in which this host has created a file
    creatable: bytes = b""  # in such a directory, the name that was looked up last, if a file may get it
    lookups: int = 0  # the kernel's references
    children: dict[bytes, "Node"] = field(default_factory=dict)
    files: dict[int, "File"] = field(default_factory=dict)  # by handle
    contents: Contents = field(default_factory=Contents)
    paged: Contents | None = None  # the contents of which the kernel is known to have no outdated page
    is_outdated: bool = False  # whether the next read must ask the export for the current version
    refreshing: Future | None = None  # the latest such request
    creation: Future | None = None  # the export's reply, while it is outstanding or if it is an error
    writes: int = 0  # how many have been sent
    confirmed_writes: int = 0
    revoke: Callable[[int], None] | None = None  # makes the kernel forget the attributes, if it may keep them
    twin: Twin | None = None
    has_pages: bool = False  # whether the kernel has got any since they were last dropped
    dropping: Future | None = None  # the latest request for that
    holders: int = 0  # see `Ordering.holding`
    is_ours: bool = False  # whether it is this host's turn with it; see locks.py
    maker: Task | None = None  # the task that has created or emptied it
    creator: Task | None = None  # the one that has created it
    refusal: ExplainedError | None = None  # if it is a stand-in, the error of any use
    is_damaged: bool = False  # whether a write to it has failed

    @property
    def is_directory(self) -> bool:
        """Whether this is a directory."""
        return stat.S_ISDIR(self.attributes.mode)

    def path(self, *below: bytes) -> bytes:
        """Return the path on the program's machine, followed by further names."""
        names, node = [*below], self
        while node.parent is not None:
            names.insert(0, node.name)
            node = node.parent
        return b"/" + b"/".join(names)

    def place(self, name: bytes = b"") -> bytes | list[object]:
        """Return the path of this node or of a name in it, with the inode of its directory; see protocol.py."""
        path = self.path(name) if name else self.path()
        directory = self if name or self.is_directory else self.parent
        if directory is None or directory.is_fixed:
            return path
        return [path, directory is self and not name, directory.attributes.inode]

    def update(self, attributes: Attributes, now: float) -> None:
        """Adopt what the export has reported."""
        if attributes != self.attributes:
            if attributes.stamp != self.attributes.stamp:
                self.contents = Contents()
            if self.revoke is not None:
                self.revoke(self.number)
                self.revoke = None
        self.attributes, self.checked_s = attributes, now

    def refreshed(self, fields: list[int], version: bytes, *, now: float) -> None:
        """Adopt the export's reply about an open file."""
        self.update(Attributes(*fields), now)
        if not version or self.writes != self.confirmed_writes:
            self.contents = Contents()
        elif version != self.contents.version:
            self.contents = Contents(version, self.attributes.size <= HASHED_BYTES_MAX)

    def is_at(self, attributes: Attributes) -> bool:
        """Return whether attributes that were found at this node's path are its own."""
        is_same_type = stat.S_IFMT(self.attributes.mode) == stat.S_IFMT(attributes.mode)
        return is_same_type and (self.is_fixed or self.attributes.inode == attributes.inode)


@dataclass(slots=True, eq=False)
class Worker:
    """A worker and the processes that it has started."""

    pid: int = 0
    sequence: int = 0  # of its changes; see order.py
    failure: ExplainedError | None = None  # the write that has ended this sequence
    last_request: Future | None = None  # the last one that nobody has waited for
    changed_s: float = -inf  # when it last changed anything
    files: dict[int, "File"] = field(default_factory=dict)  # by handle
    mappable: dict[int, Node] = field(default_factory=dict)  # those that may be mapped for writing
    locked_reads: set[Future] = field(default_factory=set)  # those of files that it has locked
    write_backs: list[Future] = field(default_factory=list)  # each is done once some mapped pages have been sent
    errors: list[ExplainedError] = field(default_factory=list)
    task: Task = field(default_factory=Task)
    repeatable: set[int] = field(default_factory=set)  # the threads whose changes a retry may repeat

    def note(self, error: ExplainedError) -> None:
        """Keep an error for the end of the task."""
        others = [other for other in self.errors if other.note != error.note]
        self.errors = sorted([error, *others], key=lambda error: not error.fails_task)[:NOTES_MAX]


@dataclass(slots=True, eq=False)
class File:
    """One open file description."""

    handle: int
    node: Node
    flags: int
    worker: Worker
    contents: Contents  # of the node when it was opened
    last_write: Future | None = None
    writer: int = 0  # the thread that last wrote to it other than by appending, or emptied it
    unreported: OSError | None = None  # the error of a write, until `fsync` or closing has raised it
    is_code: bool | None = None  # whether it is a program or library, once that has been checked
    has_locked: bool = False
    lock_owners: set[int] = field(default_factory=set)
    position: int = 0  # the block that was read last
    ahead: int = 0
    requested: int = 0  # the last block that was requested ahead

    @property
    def is_direct(self) -> bool:
        """Whether it bypasses the page cache, which would split an appended record at the end of a page.

        That includes any file that is open only for writing, since `fcntl` can make it append later.
        """
        return bool(self.flags & APPEND) or not self.flags & READ

    @property
    def is_mappable(self) -> bool:
        """Whether a process can write to it through a mapping."""
        return self.flags & (READ | WRITE) == READ | WRITE
