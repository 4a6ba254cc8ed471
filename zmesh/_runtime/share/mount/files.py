"""The kernel's requests about open files. Each public coroutine handles the request of that name.

A write returns before the export has confirmed it. Closing, `fsync` and the end of a task wait for the confirmation.
"""

import errno
import functools
import itertools
import os
import stat
import struct
from collections import deque
from math import inf
from typing import NamedTuple

from zmesh._runtime.share import protocol
from zmesh._runtime.share.mount import fuse
from zmesh._runtime.share.mount.blocks import Blocks
from zmesh._runtime.share.mount.calls import Calls, Future
from zmesh._runtime.share.mount.fuse import Request
from zmesh._runtime.share.mount.host import Cache, Kernel
from zmesh._runtime.share.mount.inputs import Inputs
from zmesh._runtime.share.mount.locks import Locks
from zmesh._runtime.share.mount.nodes import Nodes
from zmesh._runtime.share.mount.order import Ordering, fail
from zmesh._runtime.share.mount.records import Contents, File, Node, Worker
from zmesh._runtime.share.mount.workers import Workers
from zmesh._runtime.share.protocol import APPEND, BLOCK_BYTES, CREATE, READ, TRUNCATE, WRITE, Attributes
from zmesh._runtime.share.settings import Status
from zmesh._runtime.share.window import Window

AHEAD_MIN, AHEAD_MAX = 8, 48  # the blocks that are requested ahead of a sequential reader
PEEK_S = 0.1  # a file that was opened with its lookup is closed unless the kernel opens it within this time
_REQUEST_BYTES = 256  # what a write counts in the window, beyond its data
_FLAGS = {os.O_APPEND: APPEND, os.O_CREAT: CREATE, os.O_EXCL: protocol.EXCLUSIVE, os.O_TRUNC: TRUNCATE}


class _Peek(NamedTuple):
    """A file that was opened together with its lookup."""

    handle: int
    node: Node
    contents: Contents
    first_block: Future
    timer: int


class Files:
    """The open files of one mount."""

    def __init__(
        self,
        calls: Calls,
        kernel: Kernel,
        cache: Cache,
        *,
        blocks: Blocks,
        nodes: Nodes,
        workers: Workers,
        order: Ordering,
        inputs: Inputs,
        locks: Locks,
    ) -> None:
        self._calls = calls
        self._kernel = kernel
        self._cache = cache
        self._blocks = blocks
        self._nodes = nodes
        self.workers = workers
        self._order = order
        self._inputs = inputs
        self._locks = locks
        self.handles = itertools.count(1)
        self._peeks: dict[int, _Peek] = {}  # by thread
        self._window = Window()
        self._blocked_writers: deque[Future] = deque()

    # Opening and closing.

    async def look_up(self, parent: Node, name: bytes, thread: int) -> Node:
        """Find a name.

        If another directory has replaced the parent, the kernel must resolve the path again. ESTALE asks for that, but
        `mkdir` and the like ignore it here. So they learn whether the new directory has the name, from a node whose
        every use gives ESTALE.
        """
        try:
            return await self._look_up(parent, name, thread)
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
        attributes = Attributes(*await self._calls.call("stat", parent.path(name)))
        return self._nodes.found(parent, name, attributes._replace(inode=0), -inf, is_new=True)

    async def _look_up(self, parent: Node, name: bytes, thread: int) -> Node:
        """While a directory's files are read in turn, also open the file and request its first block."""
        calls = self._calls
        self._drop_peek(thread)
        parent.creatable = b""
        if not (parent.is_being_read and thread) or name in parent.children:
            fields = await calls.call("vacancy" if parent.is_being_filled else "stat", parent.place(name))
            if fields is True:
                parent.creatable = name
                raise protocol.error_of(errno.ENOENT)
            return self._nodes.found(parent, name, Attributes(*fields), calls.now)
        peeking = calls.call("peek", handle := next(self.handles), parent.place(name))
        first_block = self._blocks.fetch(handle, 0)
        fields, version = await peeking
        node = self._nodes.found(parent, name, Attributes(*fields), calls.now)
        if version is not None:
            node.refreshed(fields, version, now=calls.now)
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
        worker, sequence = self.workers.of(request.thread), 0
        if node.parent is not None:
            node.parent.is_being_read = flags == READ
        if flags & TRUNCATE:
            await self._inputs.changing(worker, node, request.thread, empties=True)
        if flags & READ:
            await self._inputs.reading(worker, node)
        if flags == READ and (peek := self._peeks.get(request.thread)) is not None and peek.node is node:
            self._calls.timers.cancel(self._peeks.pop(request.thread).timer)
            self._fill_pages(peek)
            return self._add(peek.handle, node, flags, worker, request.thread)
        if flags & TRUNCATE:
            sequence = await self._order.admit(worker, node)
        known, writes = node.attributes, node.writes
        opening = self._calls.call("open", sequence, handle, node.place(), flags, 0, known.inode)
        is_here = node.paged is node.contents or self._blocks.has(node.contents, 0)
        needs_data = flags == READ and known.size and not is_here
        first_block = self._blocks.fetch(handle, 0) if needs_data else None
        try:
            reply = await opening
        except OSError as error:
            if error.errno != errno.ESTALE or not node.files:
                raise
            reply, first_block = await self._calls.call("reopen", sequence, handle, next(iter(node.files)), flags), None
        node.refreshed(*reply, now=self._calls.now)
        if first_block is not None and node.writes == writes:
            self._blocks.remember(node.contents, 0, first_block)
        return self._add(handle, node, flags, worker, request.thread)

    def _fill_pages(self, peek: _Peek) -> None:
        """Save the kernel its request for a small file. Without a handle, it cannot be waiting for any of its pages."""
        node, block = peek.node, peek.first_block.value
        is_current = node.contents.version and node.contents is peek.contents and not node.writes
        is_whole = block is not None and len(block.data) == node.attributes.size
        if is_current and is_whole and not node.files and node.paged is None:
            self._kernel.reply(fuse.store_pages(node.number, block.data))
            node.paged = node.contents

    async def create(self, parent: Node, name: bytes, flags: int, mode: int, request: Request) -> tuple[Node, bytes]:
        """Create and open a file. Return its node, and the reply for its handle."""
        flags, handle, worker = _portable(flags | os.O_CREAT), next(self.handles), self.workers.of(request.thread)
        sequence, opening = await self._order.admit(worker, parent), None
        if name == parent.creatable and flags == WRITE | CREATE | TRUNCATE:
            opening = self._calls.call("create", sequence, handle, parent.place(name), mode)
            empty = Attributes(0, stat.S_IFREG | mode, 1, 0, 0, 0, 0)
            node = self._nodes.found(parent, name, empty, self._calls.now, is_new=True)
        else:
            fields, version = await self._calls.call("open", sequence, handle, parent.place(name), flags, mode, None)
            parent.is_being_filled = True
            node = self._nodes.found(parent, name, Attributes(*fields), self._calls.now)
            node.refreshed(fields, version, now=self._calls.now)
        if not node.attributes.size:  # or another machine has created it since the lookup
            node.maker = node.creator = worker.task
        body = self._add(handle, node, flags, worker, request.thread)
        if opening is not None:
            self._confirm_later(node.files[handle], opening)
        return node, body

    def _confirm_later(self, file: File, opening: Future) -> None:
        """Treat a file's creation as its first write, since the kernel locks the directory until it has a reply."""
        file.node.creation = file.last_write = file.worker.last_request = opening

        def confirmed() -> None:
            if opening.error is None:
                file.node.creation = None
                file.node.refreshed(*opening.value, now=self._calls.now)
            else:
                fail([file], opening.error)

        opening.then(confirmed)

    def _add(self, handle: int, node: Node, flags: int, worker: Worker, thread: int) -> bytes:
        file = node.files[handle] = worker.files[handle] = File(handle, node, flags, worker, node.contents)
        if flags & TRUNCATE and not flags & APPEND:
            file.writer = thread
        if flags & TRUNCATE and node.twin is not None:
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
        file = node.files[handle]
        await self._locks.release_owner(file, owner)
        await self._confirm(file)

    async def fsync(self, node: Node, request: Request) -> None:
        """Write a file to the disk of the program's machine."""
        await self._sync(node.files[request.fields("=Q")[0]])

    async def _sync(self, file: File) -> None:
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
        file = node.files.pop(handle)
        del file.worker.files[handle]
        file.worker.mappable.pop(handle, None)
        self._locks.closed(file)
        if file.node.twin is not None and not _mappers(node):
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
        handle, offset, size, flags = request.fields("=QQII")
        if node is self._nodes.status:
            if offset == Status.EPOCH:
                return b"%d" % self._nodes.created
            return await self.workers.read_status(handle, offset, request.thread)
        file = node.files[handle]
        is_direct = file.is_direct and bool(flags & fuse.FOR_CALLER)  # or it is a page fault
        if node.twin is not None and not is_direct:
            await self._locks.before_read(file, request.thread)
        if not file.has_locked:
            return await self._read(file, offset, size, is_direct=is_direct)
        file.worker.locked_reads.add(done := Future())
        try:
            return await self._read(file, offset, size, is_direct=is_direct)
        finally:
            file.worker.locked_reads.remove(done)
            done.resolve()

    def is_drain(self, request: Request) -> bool:
        """Return whether a request only waits for the other threads of its worker."""
        is_status = request.opcode == fuse.READ and request.node == self._nodes.status.number
        return is_status and request.fields("=8xQ") == (Status.DRAIN,)

    async def _read(self, file: File, offset: int, size: int, *, is_direct: bool) -> bytes:
        node, handle, parts = file.node, file.handle, []
        if node.is_outdated:
            self._start_refresh(node, handle)
        if node.refreshing is not None:
            await node.refreshing
        if is_direct:  # the kernel does not check whether such a file has grown
            node.contents = Contents()
        elif file.contents == node.contents:  # `open` has returned, so the kernel has dropped any older pages
            node.paged = node.contents
        for index in range(offset // BLOCK_BYTES, (offset + size - 1) // BLOCK_BYTES + 1):
            self._read_ahead(file, index)
            block, start = await self._blocks.get(node.contents, handle, index), offset - index * BLOCK_BYTES
            parts.append(block[max(0, start) : start + size])
            if len(block) < BLOCK_BYTES:
                break
        data = b"".join(parts)
        if node.twin is not None and not is_direct:
            node.twin.write(offset, data.ljust(size, b"\0"))
            node.has_pages = True
        return data

    def _start_refresh(self, node: Node, handle: int) -> None:
        node.is_outdated = False
        node.refreshing = reply = self._calls.call("refresh", handle)

        def refreshed() -> None:
            if node.refreshing is reply:
                node.refreshing = None
            if reply.error is None:
                node.refreshed(*reply.value, now=self._calls.now)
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
        handle, offset, size, write_flags, flags = request.fields("=QQII8xI")
        file, data = node.files[handle], request.body[len(request.body) - size :]
        if write_flags & fuse.FROM_MAPPING:
            await self._write_back(file, offset, data, request.thread)
            return struct.pack("=I4x", size)
        is_append = bool(flags & os.O_APPEND)
        await self._inputs.changing(file.worker, node, request.thread)
        sequence = await self._order.admit(file.worker, node)
        if not is_append:
            file.writer = request.thread
        step = max(1, size) if is_append else BLOCK_BYTES
        for start in range(0, size, step):
            await self._await_window(file)
            part, position = data[start : start + step], None if is_append else offset + start
            self._send([file], len(part), "write", sequence, handle, position, part)
            if node.twin is not None and not file.is_direct:
                node.twin.write(offset + start, part)
                node.has_pages = True
        if not file.is_direct:
            if is_append:  # the kernel has put it where it assumes the end to be, and still has those pages locked
                self._order.drop_pages(node)
        else:
            if any(other.flags & READ for other in node.files.values() if other is not file):
                await self._order.drop_pages(node)  # or a reader would find the old contents, or zeros in the last page
            if flags & os.O_DSYNC:  # the kernel does this only for writes through its cache
                await self._sync(file)
        return struct.pack("=I4x", size)

    async def _write_back(self, file: File, offset: int, data: bytes, thread: int) -> None:
        """The kernel writes mapped pages back through any of a node's files, so they count for all of those."""
        node, sent = file.node, Future()
        mappers = _mappers(node)
        for worker in {mapper.worker for mapper in mappers}:
            worker.write_backs = [*(other for other in worker.write_backs if not other.is_done), sent]
            worker.changed_s = self._calls.now
        try:
            for worker in {mapper.worker for mapper in mappers}:
                await self._inputs.changing(worker, node, thread)
            await self._locks.claim(file)
            for start in range(0, len(data), BLOCK_BYTES):
                await self._await_window(file)
                assert node.twin is not None
                part = data[start : start + BLOCK_BYTES]
                original = node.twin.read(offset + start, len(part)).rstrip(b"\0")
                arguments = file.worker.sequence, file.handle, offset + start, part, original
                self._send(mappers, len(part) + len(original), "patch", *arguments)
                node.twin.write(offset + start, part)
        except OSError as error:
            fail(mappers, error)
            raise
        finally:
            sent.resolve()

    async def _await_window(self, file: File) -> None:
        if self._blocked_writers or not self._window.is_open:
            self._blocked_writers.append(Future())
            await self._blocked_writers[-1]
        if file.handle not in file.node.files:  # its process was killed in the meantime
            raise protocol.error_of(errno.EINTR)

    def _send(self, writers: list[File], data_bytes: int, name: str, *arguments: object) -> None:
        node, nbytes, sent_s = writers[0].node, data_bytes + _REQUEST_BYTES, self._calls.now
        reply = self._calls.post(name, *arguments, nbytes=nbytes)
        node.writes += 1
        node.contents = Contents()
        self._window.in_flight += nbytes
        for writer in writers:
            writer.last_write = writer.worker.last_request = reply

        def confirmed() -> None:
            node.confirmed_writes += 1
            if reply.error is None:
                node.update(Attributes(*reply.value), self._calls.now)
            else:
                fail(writers, reply.error)
            self._window.acknowledge(nbytes, self._calls.now - sent_s)
            while self._blocked_writers and self._window.is_open:
                self._blocked_writers.popleft().resolve()

        reply.then(confirmed)

    async def _confirm(self, file: File) -> None:
        if (last_write := file.last_write) is not None:
            try:
                await self._calls.call("flush", file.handle)
            except OSError as error:
                fail([file], error)
            if file.last_write is last_write:
                file.last_write = None
        unreported, file.unreported = file.unreported, None
        if unreported is not None:
            raise unreported


@functools.lru_cache(64)
def _portable(flags: int) -> int:
    access = {os.O_RDONLY: READ, os.O_WRONLY: WRITE}.get(flags & os.O_ACCMODE, READ | WRITE)
    return access | sum(portable for native, portable in _FLAGS.items() if flags & native)


def _mappers(node: Node) -> list[File]:
    return [file for file in node.files.values() if file.is_mappable]
