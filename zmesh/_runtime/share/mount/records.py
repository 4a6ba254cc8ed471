"""What a mount knows about each file, directory, worker and open file."""

import stat
from collections.abc import Callable
from math import inf
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._runtime.share.mount.cache import TwinFile
from zmesh._runtime.share.mount.calls import Calls, Future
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
    is_fenced: bool = False  # see fenced_nodes.py
    checked_s: float = -inf  # when the export was asked for the attributes
    changed_s: float = -inf  # when this host has last changed them, which earlier requests cannot reflect
    reshaped_s: float = -inf  # likewise, other than by a write
    appending_bytes: int = 0  # of the writes that are not confirmed
    written_end: int = 0  # of those that do not append
    is_synced: bool = False  # whether `fsync` was called for it
    may_be_lock: bool = False  # whether this host has created it exclusively
    provisional_inode: int = 0  # what is shown of a file that was created without waiting, for as long as it is open
    link: Future | None = None  # the latest request for the target of a symbolic link
    lookups: int = 0  # the kernel's references
    children: dict[bytes, "Node"] = field(default_factory=dict)
    files: dict[int, "File"] = field(default_factory=dict)  # by handle
    contents: Contents = field(default_factory=Contents)
    paged: Contents | None = None  # the contents of which the kernel is known to have no outdated page
    is_outdated: bool = False  # whether the next read must ask the export for the current version
    refreshing: Future | None = None  # the latest such request
    creation: Future | None = None  # the export's reply, while it is outstanding or if it is an error
    writes: int = 0  # how many changes have been sent without waiting
    confirmed_writes: int = 0
    revoke: Callable[[int], None] | None = None  # makes the kernel forget the attributes, if it may keep them
    twin: TwinFile | None = None
    unmapped_in: tuple[int, int] = (0, 0)  # a thread that did not map it, and its `Device.mapped_pages` then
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

    @property
    def is_attached(self) -> bool:
        """Whether it still has its name, as far as this host knows."""
        return self.parent is not None and self.parent.children.get(self.name) is self

    @property
    def shown(self) -> Attributes:
        """The attributes that processes see."""
        return self.attributes._replace(inode=self.provisional_inode) if self.provisional_inode else self.attributes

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

    def update(self, attributes: Attributes, asked_s: float) -> None:
        """Adopt what the export has reported, unless something later is known."""
        if asked_s < self.checked_s or asked_s < self.reshaped_s:
            return
        if asked_s < self.changed_s:
            if self.writes == self.confirmed_writes:
                return
            # Replies come in order, so it lacks exactly the writes that are unconfirmed.
            size, own = max(attributes.size + self.appending_bytes, self.written_end), self.attributes
            attributes = attributes._replace(size=size, modified_ns=own.modified_ns, changed_ns=own.changed_ns)
        self.assume(attributes)
        self.checked_s = asked_s

    def expect_write(self, offset: int | None, nbytes: int, now_ns: int) -> None:
        """Estimate the attributes after a write or an append that has been sent."""
        inode, mode, links, size, accessed_ns, _, _, is_own = self.attributes
        if offset is None:
            self.appending_bytes += nbytes
            size += nbytes
        else:
            self.written_end = max(self.written_end, offset + nbytes)
        self.assume(Attributes(inode, mode, links, max(size, self.written_end), accessed_ns, now_ns, now_ns, is_own))

    def assume(self, attributes: Attributes) -> None:
        """Replace the attributes."""
        if attributes != self.attributes:
            if attributes.stamp != self.attributes.stamp:
                self.contents = Contents()
            if self.revoke is not None:
                self.revoke(self.number)
                self.revoke = None
            self.attributes = attributes

    def refreshed(self, fields: list[Any], version: bytes, *, asked_s: float) -> None:
        """Adopt the export's reply about an open file."""
        self.update(attributes := Attributes(*fields), asked_s)
        if not version or self.writes != self.confirmed_writes or attributes.stamp != self.attributes.stamp:
            self.contents = Contents()
        elif version != self.contents.version:
            self.contents = Contents(version, self.attributes.size <= HASHED_BYTES_MAX)

    def is_at(self, attributes: Attributes) -> bool:
        """Return whether attributes that were found at this node's path are its own."""
        is_same_type = stat.S_IFMT(self.attributes.mode) == stat.S_IFMT(attributes.mode)
        return is_same_type and (self.is_fixed or self.attributes.inode == attributes.inode)


@dataclass(slots=True, eq=False)
class Ticket:
    """A task that has ended before its writes were confirmed."""

    last_request: Future
    failure: ExplainedError | None = None


@dataclass(slots=True, eq=False)
class Worker:
    """A worker and the processes that it has started."""

    pid: int = 0
    is_actor: bool = True  # others may rely on its changes before its call ends; assumed for unknown processes
    outdated_s: float = -inf  # it sees only what the export was asked after this moment; see listings.py
    has_looked: bool = False  # whether it has used the cache since then
    is_exact_until_s: float = -inf  # until then, each of its lookups asks the export
    looked_s: float = -inf  # when a lookup last did
    is_told: bool = False  # whether a submission has raised `failure`
    sequence: int = 0  # of its changes; see order.py
    failure: ExplainedError | None = None  # the write that has ended this sequence
    last_request: Future | None = None  # the last one that nobody has waited for
    changed_s: float = -inf  # when it last changed anything
    files: dict[int, "File"] = field(default_factory=dict)  # by handle
    mappable: dict[int, Node] = field(default_factory=dict)  # those that may be mapped for writing
    locked_reads: set[Future] = field(default_factory=set)  # those of files that it has locked
    write_backs: list[Future] = field(default_factory=list)  # each is done once some mapped pages have been sent
    tickets: dict[int, Ticket] = field(default_factory=dict)  # by the sequence of the task, oldest first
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
    data: bytes | None = None  # all of `contents`, if it was opened from the cache
    attachment: Future | None = None  # the request that has opened such a file at the export after all
    last_write: Future | None = None
    sequence: int = 0  # of that
    last_flush: Future | None = None
    is_unpublished: bool = False  # whether other hosts may not see its changes yet
    is_untouched: bool = True  # whether nothing has been written through it
    is_beside_writer: bool = False  # whether it was opened for reading while this host was writing to the file
    unflushed_bytes: int = 0
    writer: int = 0  # the thread that last wrote to it other than by appending, or emptied it
    unreported: OSError | None = None  # the error of a write, until `fsync` or closing has raised it
    is_code: bool | None = None  # whether it is a program or library, once that has been checked
    has_locked: bool = False
    lock_owners: set[int] = field(default_factory=set)
    position: int = 0  # the block that was read last
    ahead: int = 0
    requested: int = 0  # the last block that was requested ahead

    def attach(self, calls: Calls) -> None:
        """Open a file at the export that was opened from the cache. That fails if it has lost its name meanwhile."""
        if self.data is not None and self.attachment is None:
            self.attachment = calls.call("open", 0, self.handle, self.node.place(), READ, 0, self.node.attributes.inode)

    async def is_orphan(self, calls: Calls) -> bool:
        """Call `attach`, and return whether it has failed. Only `data` is then left of the file."""
        self.attach(calls)
        try:
            if self.attachment is not None:
                await self.attachment
        except OSError:
            return True
        return False

    @property
    def is_direct(self) -> bool:
        """Whether it bypasses the page cache, which would split an appended record at the end of a page.

        That includes any file that is open only for writing, since `fcntl` can make it append later. It also includes
        a reader beside a writer: the kernel discards each size that crosses a write, and so would end the file
        before what other hosts have added.
        """
        return bool(self.flags & APPEND) or not self.flags & READ or self.is_beside_writer

    @property
    def is_mappable(self) -> bool:
        """Whether a process can write to it through a mapping."""
        return self.flags & (READ | WRITE) == READ | WRITE
