"""The kernel's requests about open files. Each public coroutine handles the request of that name.

A write returns before the export has confirmed it. Closing, `fsync` and the end of a task wait for the confirmation.
"""

import contextlib
import errno
import functools
import itertools
import os
import stat
import struct
from collections import deque
from typing import NamedTuple

from zmesh._base.dataclass import dataclass, field
from zmesh._runtime.share import protocol
from zmesh._runtime.share.mount import fuse
from zmesh._runtime.share.mount.blocks import Blocks
from zmesh._runtime.share.mount.calls import Calls, Future
from zmesh._runtime.share.mount.fuse import Request
from zmesh._runtime.share.mount.host import Cache, Kernel
from zmesh._runtime.share.mount.nodes import Node, Nodes
from zmesh._runtime.share.mount.workers import Worker, Workers
from zmesh._runtime.share.protocol import APPEND, BLOCK_BYTES, END, READ, UNLOCK, WRITE, Attributes, ExplainedError
from zmesh._runtime.share.settings import STATUS_BEGIN, STATUS_EPOCH
from zmesh._runtime.share.window import Window

AHEAD_MIN, AHEAD_MAX = 8, 48  # the blocks that are requested ahead of a sequential reader
PEEK_S = 0.1  # a file that was opened with its lookup is closed unless the kernel opens it within this time
LOCK_RETRY_S, LOCK_RETRY_MAX_S = 0.005, 0.1
_REQUEST_BYTES = 256  # what a write counts in the window, beyond its data
_FLAGS = {
    os.O_APPEND: APPEND,
    os.O_CREAT: protocol.CREATE,
    os.O_EXCL: protocol.EXCLUSIVE,
    os.O_TRUNC: protocol.TRUNCATE,
}


@dataclass(slots=True)
class File:
    """One open file description."""

    handle: int
    node: Node
    flags: int
    worker: Worker
    contents: object  # of the node when it was opened
    last_write: Future | None = None
    error: OSError | None = None  # of a write
    unreported: OSError | None = None  # the same, until `fsync` or closing has raised it
    has_locked: bool = False
    lock_owners: set[int] = field(default_factory=set)
    position: int = 0  # the block that was read last
    ahead: int = 0
    requested: int = 0  # the last block that was requested ahead

    @property
    def is_direct(self) -> bool:
        """Whether it bypasses the page cache, which would split an appended record at the end of a page."""
        return bool(self.flags & APPEND)

    @property
    def is_mappable(self) -> bool:
        """Whether a process can write to it through a mapping."""
        return self.flags & (READ | WRITE | APPEND) == READ | WRITE


class _Peek(NamedTuple):
    """A file that was opened together with its lookup."""

    handle: int
    node: Node
    contents: object
    first_block: Future
    timer: int


class Files:
    """The open files of one mount."""

    def __init__(self, calls: Calls, kernel: Kernel, cache: Cache, blocks: Blocks, nodes: Nodes) -> None:
        self._calls = calls
        self._kernel = kernel
        self._cache = cache
        self._blocks = blocks
        self._nodes = nodes
        self.workers = Workers(calls, kernel)
        self.handles = itertools.count(1)
        self._files: dict[int, File] = {}
        self._peeks: dict[int, _Peek] = {}  # by thread
        self._window = Window()
        self._blocked_writers: deque[Future] = deque()

    # Opening and closing.

    async def look_up(self, parent: Node, name: bytes, thread: int) -> Node:
        """Find a name. While a directory's files are read in turn, also open it and request its first block."""
        calls = self._calls
        self._drop_peek(thread)
        parent.creatable = b""
        if not (parent.is_being_read and thread) or name in parent.children:
            fields = await calls.call("vacancy" if parent.is_being_filled else "stat", parent.path(name))
            if fields is True:
                parent.creatable = name
                raise protocol.error_of(errno.ENOENT)
            return self._nodes.found(parent, name, Attributes(*fields), calls.now)
        peeking = calls.call("peek", handle := next(self.handles), parent.path(name))
        first_block = self._blocks.fetch(handle, 0)
        fields, is_settled = await peeking
        node = self._nodes.found(parent, name, Attributes(*fields), calls.now)
        if is_settled is not None:
            self._refreshed(node, fields, is_settled)
            if not node.writes:
                self._blocks.remember(node.contents, 0, first_block)
            timer = calls.timers.set(calls.now + PEEK_S, lambda now: self._drop_peek(thread))
            self._peeks[thread] = _Peek(handle, node, node.contents, first_block, timer)
        return node

    def _drop_peek(self, thread: int) -> None:
        if (peek := self._peeks.pop(thread, None)) is not None:
            self._calls.timers.cancel(peek.timer)
            self._calls.notify("close", peek.handle)
            if peek.node.parent is not None:
                peek.node.parent.is_being_read = False

    async def open(self, node: Node, request: Request) -> bytes:
        """Open a file. Its first block is requested in the same round trip."""
        flags, handle = _portable(*request.fields("=I")), next(self.handles)
        if node is self._nodes.status:
            self.workers.add(handle, request.thread)
            return fuse.open_body(handle, fuse.DIRECT_IO)
        if node.parent is not None:
            node.parent.is_being_read = flags == READ
        if flags == READ and (peek := self._peeks.get(request.thread)) is not None and peek.node is node:
            self._calls.timers.cancel(self._peeks.pop(request.thread).timer)
            self._fill_pages(peek)
            return self._add(peek.handle, node, flags, request)
        known, writes = node.attributes, node.writes
        opening = self._calls.call("open", handle, node.path(), flags, 0, known.inode)
        needs_data = flags == READ and known.size and not self._blocks.has(known.version + node.path(), 0)
        first_block = self._blocks.fetch(handle, 0) if needs_data else None
        self._refreshed(node, *await opening)
        if first_block is not None and node.writes == writes:
            self._blocks.remember(node.contents, 0, first_block)
        return self._add(handle, node, flags, request)

    def _fill_pages(self, peek: _Peek) -> None:
        """Save the kernel its request for a small file. Without a handle, it cannot be waiting for any of its pages."""
        node, data = peek.node, peek.first_block.value
        is_current = isinstance(node.contents, bytes) and node.contents == peek.contents and not node.writes
        if is_current and data and len(data) == node.attributes.size and not node.handles and node.paged is None:
            self._kernel.reply(fuse.store_pages(node.number, data))
            node.paged = node.contents

    async def create(self, parent: Node, name: bytes, flags: int, mode: int, request: Request) -> tuple[Node, bytes]:
        """Create and open a file. Return its node, and the reply for its handle."""
        flags, handle = _portable(flags | os.O_CREAT), next(self.handles)
        opening = self._calls.call("open", handle, parent.path(name), flags, mode, None)
        if name == parent.creatable and flags == WRITE | protocol.CREATE | protocol.TRUNCATE:
            empty = Attributes(0, 0, stat.S_IFREG | mode, 1, 0, 0, 0, 0)
            node = self._nodes.found(parent, name, empty, self._calls.now, is_new=True)
            body = self._add(handle, node, flags, request)
            self._confirm_later(self._files[handle], opening)
            return node, body
        fields, is_settled = await opening
        parent.is_being_filled = True
        node = self._nodes.found(parent, name, Attributes(*fields), self._calls.now)
        self._refreshed(node, fields, is_settled)
        return node, self._add(handle, node, flags, request)

    def _confirm_later(self, file: File, opening: Future) -> None:
        """Treat a file's creation as its first write, since the kernel locks the directory until it has a reply."""
        file.node.creation = file.last_write = file.worker.last_request = opening

        def confirmed() -> None:
            if opening.error is None:
                file.node.creation = None
                self._refreshed(file.node, *opening.value)
            else:
                _fail([file], opening.error)

        opening.then(confirmed)

    def _refreshed(self, node: Node, fields: list[int], is_settled: bool) -> None:
        node.update(Attributes(*fields), self._calls.now)
        is_cacheable = is_settled and node.writes == node.confirmed_writes
        node.contents = node.attributes.version + node.path() if is_cacheable else object()

    def _add(self, handle: int, node: Node, flags: int, request: Request) -> bytes:
        file = self._files[handle] = File(handle, node, flags, self.workers.of(request.thread), node.contents)
        node.handles.append(handle)
        if flags & protocol.TRUNCATE and node.twin is not None:
            node.twin.truncate(0)
        if file.is_mappable:  # its pages are dropped, so that the twin sees all that the kernel has
            node.twin = node.twin or self._cache.new_twin()
            file.worker.mappable[handle] = node
        keeps_pages = node.paged == node.contents and not file.is_mappable
        return fuse.open_body(handle, fuse.DIRECT_IO if file.is_direct else fuse.KEEP_CACHE * keeps_pages)

    async def flush(self, node: Node, request: Request) -> None:
        """Close one descriptor, which releases its process's record locks on the file."""
        handle, owner = request.fields("=Q8xQ")
        if node is self._nodes.status:
            return
        file = self._files[handle]
        if lockers := [other for other in map(self._files.__getitem__, node.handles) if owner in other.lock_owners]:
            for other in lockers:
                other.lock_owners.remove(owner)
            await self._calls.call("lock", handle, owner, UNLOCK, 0, END)
        await self._confirm(file)

    async def fsync(self, node: Node, request: Request) -> None:
        """Write a file to the disk of the program's machine."""
        file = self._files[request.fields("=Q")[0]]
        await self._calls.call("fsync", file.handle)
        await self._confirm(file)

    async def release(self, node: Node, request: Request) -> None:
        """Close the last descriptor or mapping. The kernel does not wait for this."""
        self.close(node, *request.fields("=Q"))

    def close(self, node: Node, handle: int) -> None:
        """Forget a handle."""
        if node is self._nodes.status:
            self.workers.remove(handle)
            return
        file = self._files.pop(handle)
        file.node.handles.remove(handle)
        file.worker.mappable.pop(handle, None)
        if file.node.twin is not None and not any(self._files[other].is_mappable for other in file.node.handles):
            file.node.twin.close()
            file.node.twin = None
        # A program cannot be run while it is open for writing.
        if file.has_locked or (file.flags & WRITE and file.node.attributes.mode & 0o111):
            file.worker.last_request = self._calls.call("close", handle)
        else:
            self._calls.notify("close", handle)

    # Reading and writing.

    async def read(self, node: Node, request: Request) -> bytes:
        """Read a range. It is short only at the end of the file."""
        handle, offset, size = request.fields("=QQI")
        if node is self._nodes.status:
            if offset == STATUS_EPOCH:
                return b"%d" % self._nodes.created
            return await (self.workers.begin_task if offset == STATUS_BEGIN else self.workers.finish_task)(handle)
        file = self._files[handle]
        if not file.has_locked:
            return await self._read(file, offset, size)
        file.worker.locked_reads.add(done := Future())
        try:
            return await self._read(file, offset, size)
        finally:
            file.worker.locked_reads.remove(done)
            done.resolve()

    async def _read(self, file: File, offset: int, size: int) -> bytes:
        node, handle, parts = file.node, file.handle, []
        if node.is_outdated:
            self._start_refresh(node, handle)
        if node.refreshing is not None:
            await node.refreshing
        if file.is_direct:  # the kernel does not check whether such a file has grown
            node.contents = object()
        elif file.contents == node.contents:  # `open` has returned, so the kernel has dropped any older pages
            node.paged = node.contents
        for index in range(offset // BLOCK_BYTES, (offset + size - 1) // BLOCK_BYTES + 1):
            self._read_ahead(file, index)
            block, start = await self._blocks.get(node.contents, handle, index), offset - index * BLOCK_BYTES
            parts.append(block[max(0, start) : start + size])
            if len(block) < BLOCK_BYTES:
                break
        data = b"".join(parts)
        if node.twin is not None and not file.is_direct:
            node.twin.write(offset, data.ljust(size, b"\0"))
        return data

    def _start_refresh(self, node: Node, handle: int) -> None:
        node.is_outdated = False
        node.refreshing = reply = self._calls.call("refresh", handle)

        def refreshed() -> None:
            if node.refreshing is reply:
                node.refreshing = None
            if reply.error is None:
                self._refreshed(node, *reply.value)
            else:
                node.is_outdated = True

        reply.then(refreshed)

    def _read_ahead(self, file: File, index: int) -> None:
        node, previous, file.position = file.node, file.position, index
        if index == previous:
            return
        if index != previous + 1 or file.contents != node.contents:
            file.ahead = file.requested = 0
        else:
            file.ahead = min(max(2 * file.ahead, AHEAD_MIN), AHEAD_MAX)
        last = min(index + file.ahead, (node.attributes.size - 1) // BLOCK_BYTES)
        for wanted in range(max(index, file.requested + 1), last + 1):
            if not self._blocks.prefetch(node.contents, file.handle, wanted):
                break
            file.requested = wanted

    async def write(self, node: Node, request: Request) -> bytes:
        """Write a range, append a record, or write back mapped pages."""
        handle, offset, size, flags = request.fields("=QQII")
        file, data = self._files[handle], request.body[len(request.body) - size :]
        is_mapped = bool(flags & fuse.FROM_MAPPING)
        if file.error is not None and handle in file.worker.failed and not is_mapped:
            raise file.error
        step, sent = max(1, size) if file.is_direct else BLOCK_BYTES, Future()
        for mapper in self._mappers(node) if is_mapped else ():
            mapper.worker.add_write_back(sent)
        try:
            for start in range(0, size, step):
                if self._blocked_writers or not self._window.is_open:
                    self._blocked_writers.append(Future())
                    await self._blocked_writers[-1]
                if handle not in self._files:  # its process was killed in the meantime
                    raise protocol.error_of(errno.EINTR)
                self._send(file, offset + start, data[start : start + step], is_mapped=is_mapped)
        finally:
            sent.resolve()
        if file.is_direct and not all(self._files[other].is_direct for other in node.handles):
            await self._kernel.drop_pages(node.number)  # or a reader would find zeros in the last page
        return struct.pack("=I4x", size)

    def _send(self, file: File, offset: int, data: bytes, *, is_mapped: bool) -> None:
        node, nbytes, sent_s = file.node, len(data) + _REQUEST_BYTES, self._calls.now
        if is_mapped:
            original = self._original(file, offset, len(data))
            nbytes += len(original)
            reply = self._calls.post("patch", file.handle, offset, data, original, nbytes=nbytes)
        else:
            reply = self._calls.post("write", file.handle, offset, data, nbytes=nbytes)
        if node.twin is not None and not file.is_direct:
            node.twin.write(offset, data)
        node.writes += 1
        node.contents = object()
        self._window.in_flight += nbytes
        writers = self._mappers(node) if is_mapped else [file]  # the kernel writes back through any of them
        for writer in writers:
            writer.last_write = writer.worker.last_request = reply

        def confirmed() -> None:
            node.confirmed_writes += 1
            if reply.error is None:
                node.update(Attributes(*reply.value), self._calls.now)
            else:
                _fail(writers, reply.error)
            self._window.acknowledge(nbytes, self._calls.now - sent_s)
            while self._blocked_writers and self._window.is_open:
                self._blocked_writers.popleft().resolve()

        reply.then(confirmed)

    def _mappers(self, node: Node) -> list[File]:
        return [file for file in map(self._files.__getitem__, node.handles) if file.is_mappable]

    def _original(self, file: File, offset: int, size: int) -> bytes:
        try:
            assert file.node.twin is not None
            return file.node.twin.read(offset, size).rstrip(b"\0")
        except OSError as error:
            _fail(self._mappers(file.node), error)
            raise

    async def _confirm(self, file: File) -> None:
        if (last_write := file.last_write) is not None:
            try:
                await self._calls.call("flush", file.handle)
            except OSError as error:
                _fail([file], error)
            if file.last_write is last_write:
                file.last_write = None
        unreported, file.unreported = file.unreported, None
        if unreported is not None:
            raise unreported

    # Locks.

    async def getlk(self, node: Node, request: Request) -> bytes:
        """Find a record lock that conflicts with the given one."""
        handle, owner, start, last, kind = request.fields("=4QI")
        conflict = await self._calls.call("test_lock", handle, owner, kind, start, min(last + 1, END))
        if conflict and node.name.endswith(protocol.WAL_INDEX):
            database = protocol.shown(node.path().removesuffix(protocol.WAL_INDEX))
            note = f"{database} is in WAL mode, so it can be open on one machine at a time. Use journal_mode=DELETE"
            self._files[handle].worker.note(ExplainedError(errno.EBUSY, note))
        kind, start, end = conflict or (UNLOCK, 0, END)
        return struct.pack("=QQI4x", start, END if end == END else end - 1, kind)

    async def setlk(self, node: Node, request: Request) -> None:
        """Take or release a lock. As in NFS, taking one makes the file's contents current."""
        handle, owner, start, last, kind, flags = request.fields("=4QI4xI")
        file, is_index = self._files[handle], node.name.endswith(protocol.WAL_INDEX)
        file.has_locked = True
        if node.twin is not None and not is_index:
            await self._kernel.drop_pages(node.number)
        if flags & fuse.IS_FLOCK:
            locking = self._calls.call("flock", handle, kind)
        else:
            file.lock_owners.add(owner)
            locking = self._calls.call("lock", handle, owner, kind, start, min(last + 1, END))
        if kind == UNLOCK:
            await locking
        elif not is_index:
            await self._refresh(node, handle, locking)
        elif await locking and node.parent is not None:  # it is now this host's turn with the database
            for suffix in (protocol.WAL_INDEX, b"-wal", b""):
                part = node.parent.children.get(node.name.removesuffix(protocol.WAL_INDEX) + suffix)
                if part is not None and part.handles:
                    await self._refresh(part, part.handles[0], locking)

    async def _refresh(self, node: Node, handle: int, locking: Future) -> None:
        refreshing = self._calls.call("refresh", handle)
        await locking
        self._refreshed(node, *await refreshing)
        if node.paged != (contents := node.contents):
            await self._kernel.drop_pages(node.number)
            node.paged = contents

    async def setlkw(self, node: Node, request: Request) -> None:
        """Wait for a lock, until a signal arrives."""
        pause_s = LOCK_RETRY_S
        while True:
            with contextlib.suppress(BlockingIOError):
                return await self.setlk(node, request)
            await self._calls.sleep(pause_s)
            if request.is_interrupted:
                raise protocol.error_of(errno.EINTR)
            pause_s = min(2 * pause_s, LOCK_RETRY_MAX_S)


@functools.lru_cache(64)
def _portable(flags: int) -> int:
    access = {os.O_RDONLY: READ, os.O_WRONLY: WRITE}.get(flags & os.O_ACCMODE, READ | WRITE)
    return access | sum(portable for native, portable in _FLAGS.items() if flags & native)


def _fail(files: list[File], error: OSError) -> None:
    for file in files:
        cause = (file.node.creation and file.node.creation.error) or error
        file.error = file.unreported = protocol.error_of(number := cause.errno or errno.EIO)
        file.worker.failed.add(file.handle)
        note = f"A write to the shared file {protocol.shown(file.node.path())} has failed: {cause.strerror}"
        file.worker.note(ExplainedError(number, note, fails_task=True))
