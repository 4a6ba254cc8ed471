"""The kernel's requests about open files. Each public coroutine handles the request of that name.

A small file is opened for reading from the cache. Opening for writing, writing and closing return before the export has
confirmed them. The end of a task, `fsync` and an actor's `close` wait for that.
"""

import errno
import functools
import itertools
import os
import stat
import struct
from collections import deque

from zmesh._runtime.share import protocol
from zmesh._runtime.share.mount import fuse
from zmesh._runtime.share.mount.cache import BlockCache
from zmesh._runtime.share.mount.calls import Future
from zmesh._runtime.share.mount.fuse import Request
from zmesh._runtime.share.mount.order import fail
from zmesh._runtime.share.mount.parts import Parts
from zmesh._runtime.share.mount.records import Contents, File, Node, Worker
from zmesh._runtime.share.protocol import (
    APPEND,
    BLOCK_BYTES,
    CREATE,
    EXCLUSIVE,
    READ,
    SMALL_BYTES_MAX,
    TRUNCATE,
    WRITE,
    Attributes,
)
from zmesh._runtime.share.settings import Status
from zmesh._runtime.share.window import Window

AHEAD_MIN, AHEAD_MAX = 8, 48  # the blocks that are requested ahead of a sequential reader
ATTACH_S = 0.1  # a file that was opened from the cache is opened at the export if it stays open for this long
AWAITED_BYTES_MIN = 1 << 20  # after this much was written, closing waits, which then costs little
_REQUEST_BYTES = 256  # what a write counts in the window, beyond its data
_PROVISIONAL_INODES = 1 << 63  # above those of export/identities.py
_FLAGS = {os.O_APPEND: APPEND, os.O_CREAT: CREATE, os.O_EXCL: EXCLUSIVE, os.O_TRUNC: TRUNCATE}


class Files:
    """The open files of one mount."""

    def __init__(self, parts: Parts, cache: BlockCache) -> None:
        self._calls = parts.calls
        self._kernel = parts.kernel
        self._blocks = parts.blocks
        self._listings = parts.listings
        self._packs = parts.packs
        self._nodes = parts.nodes
        self._workers = parts.workers
        self._order = parts.order
        self._inputs = parts.inputs
        self._locks = parts.locks
        self._cache = cache
        self.handles = itertools.count(1)
        self._unattached: dict[int, File] = {}  # by handle; see `File.attach`
        self._attach_timer = 0
        self._window = Window()
        self._blocked_writers: deque[Future] = deque()

    # Opening and closing.

    async def open(self, node: Node, request: Request) -> bytes:
        """Open a file, if possible without waiting for the export."""
        flags, handle, thread = _portable(*request.fields("=I")), next(self.handles), request.thread
        if node is self._nodes.status:
            self._workers.add(handle, thread)
            return fuse.open_body(handle, fuse.DIRECT_IO)
        worker, sequence, directory = self._workers.of(thread), 0, node.parent
        if flags != WRITE | APPEND and node.creation is not None:
            self._calls.hurry()
            await node.creation
        if flags & TRUNCATE:
            await self._inputs.changing(worker, node, thread, empties=True)
        if flags & READ:
            await self._inputs.reading(worker, node)
        if flags & TRUNCATE:
            sequence = await self._order.admit(worker, node)
        if directory is None or not self._is_known(node):
            return await self._open_at_export(node, handle, flags, sequence, worker, thread)
        if flags == READ and node.writes == node.confirmed_writes:
            is_small = self._listings.of(directory).is_being_read = node.attributes.size <= SMALL_BYTES_MAX
            found = await self._packs.contents(node, directory, worker) if is_small else None
            if found is not None and node.is_attached and node.writes == node.confirmed_writes:
                return self._open_from_cache(node, handle, *found, worker)
        elif self._may_open_late(node, flags, worker) and await self._listings.may_write(directory, node.name, worker):
            await self._await_window()
            if self._may_open_late(node, flags, worker):  # still
                return self._open_late(node, handle, flags, worker, thread)
        return await self._open_at_export(node, handle, flags, sequence, worker, thread)

    def _is_known(self, node: Node) -> bool:
        """Return whether a file has just been looked up, as it has not if it is opened through /dev/fd."""
        is_recent = max(node.checked_s, node.changed_s) > self._calls.now - 2 * protocol.LEASE_S
        return is_recent and node.is_attached

    async def _open_at_export(
        self, node: Node, handle: int, flags: int, sequence: int, worker: Worker, thread: int
    ) -> bytes:
        """The first block is requested in the same round trip."""
        if node.creation is not None:
            self._calls.hurry()
            await node.creation
        known, writes, origin = node.attributes, node.writes, protocol.LOOKED_UP * self._listings.is_exact(worker)
        opening = self._calls.call("open", sequence, handle, node.place(), flags | origin, 0, known.inode)
        is_here = node.paged is node.contents or self._blocks.has(node.contents, 0)
        needs_data = flags == READ and known.size and not is_here
        first_block = self._blocks.fetch(handle, 0) if needs_data else None
        try:
            reply = await opening
        except OSError as error:
            others = [file.handle for file in node.files.values() if file.data is None or file.attachment]
            if error.errno != errno.ESTALE or not others:
                raise
            reply, first_block = await self._calls.call("reopen", sequence, handle, others[0], flags), None
        if flags & TRUNCATE:
            self.changed(node)
        node.refreshed(*reply, asked_s=self._calls.answered_s)
        if first_block is not None and node.writes == writes:
            self._blocks.remember(node.contents, 0, first_block)
        return self._add(handle, node, flags, worker, thread)

    def changed(self, node: Node) -> None:
        """Handle a change of a file's contents or attributes that has just been answered."""
        node.changed_s = max(node.changed_s, self._calls.answered_s)
        self._listings.changed(node)

    def _open_from_cache(self, node: Node, handle: int, version: bytes, data: bytes, worker: Worker) -> bytes:
        if version != node.contents.version:
            node.contents = Contents(version)
        if node.paged is None and not node.files:  # without a handle, the kernel cannot be waiting for any of its pages
            self._kernel.reply(fuse.store_pages(node.number, data))
            node.paged = node.contents
        body = self._add(handle, node, READ, worker, 0)
        self._unattached[handle] = file = node.files[handle]
        file.data = data
        if not self._attach_timer:
            self._attach_older([])
        return body

    def _attach_older(self, files: list[File]) -> None:
        """An open file must outlive its name."""
        for file in files:
            if self._unattached.pop(file.handle, None):
                file.attach(self._calls)
        newer, self._attach_timer = [*self._unattached.values()], 0
        if newer:
            due_s = self._calls.now + ATTACH_S / 2
            self._attach_timer = self._calls.timers.set(due_s, lambda now: self._attach_older(newer))

    def _may_open_late(self, node: Node, flags: int, worker: Worker) -> bool:
        """Return whether an existing file will open, and no process here minds if another has replaced it."""
        if flags & READ or not flags & (APPEND | TRUNCATE) or any(file.flags & READ for file in node.files.values()):
            return False
        is_writable = node.attributes.is_own and node.attributes.mode & 0o311 == 0o200  # a running program is not
        return is_writable and worker.failure is None and node.is_attached

    def _open_late(self, node: Node, handle: int, flags: int, worker: Worker, thread: int) -> bytes:
        """Treat the opening of a file as its first write."""
        assert node.parent is not None
        if flags & TRUNCATE or not node.attributes.inode:
            node.reshaped_s, node.written_end = self._calls.moment(), 0
            node.assume(node.attributes._replace(size=0, modified_ns=self._listings.export_ns()))
        node.contents = Contents()
        body = self._add(handle, node, flags, worker, thread)
        arguments = worker.sequence, handle, node.parent.place(node.name), flags, stat.S_IMODE(node.attributes.mode)
        self._listings.named(node.parent, node.name, node, self._send([node.files[handle]], 0, "create", *arguments))
        return body

    async def create(self, parent: Node, name: bytes, flags: int, mode: int, request: Request) -> tuple[Node, bytes]:
        """Create and open a file. Return its node, and the reply for its handle.

        The kernel locks the directory meanwhile, so this waits only if the outcome is in doubt.
        """
        flags, handle, worker = _portable(flags | os.O_CREAT), next(self.handles), self._workers.of(request.thread)
        ignores_contents = flags & WRITE and (flags & TRUNCATE or not flags & READ) and not flags & EXCLUSIVE
        is_late = ignores_contents and mode & 0o200 and await self._listings.may_write(parent, name, worker)
        await self._await_window()
        sequence = await self._order.admit(worker, parent)
        if is_late:
            return self._create_late(parent, name, handle, flags, mode, worker, request.thread)
        opening = self._calls.call("open", sequence, handle, parent.place(name), flags, mode, None)
        if flags & EXCLUSIVE:  # the file may serve as a lock
            self._listings.outdate_for(worker)
        fields, version = await opening
        node = self._nodes.found(parent, name, Attributes(*fields), opening.asked_s)
        node.refreshed(fields, version, asked_s=opening.asked_s)
        self._listings.named(parent, name, node)
        self._listings.touch(parent)
        if not node.attributes.size:  # or another machine has created it since the lookup
            node.maker = node.creator = worker.task
        body = self._add(handle, node, flags, worker, request.thread)
        node.files[handle].is_unpublished, node.may_be_lock = True, bool(flags & EXCLUSIVE)
        return node, body

    def _create_late(
        self, parent: Node, name: bytes, handle: int, flags: int, mode: int, worker: Worker, thread: int
    ) -> tuple[Node, bytes]:
        now_ns = self._listings.export_ns()
        empty = Attributes(0, stat.S_IFREG | mode, 1, 0, now_ns, now_ns, now_ns, True)
        node = self._nodes.found(parent, name, empty, self._calls.moment(), is_new=True)
        node.provisional_inode, node.maker, node.creator = _PROVISIONAL_INODES + node.number, worker.task, worker.task
        body = self._open_late(node, handle, flags, worker, thread)
        self._listings.touch(parent)
        node.creation = creation = node.files[handle].last_write
        assert creation is not None

        def confirmed() -> None:
            if creation.error is None:
                node.creation = None
                if Attributes(*creation.value).size:  # another machine has created it since the lookup
                    node.maker = node.creator = None
            elif node.is_attached and node.parent is not None:
                self._nodes.detach(node.parent, node.name)

        creation.then(confirmed)
        return node, body

    def _add(self, handle: int, node: Node, flags: int, worker: Worker, thread: int) -> bytes:
        file = node.files[handle] = worker.files[handle] = File(handle, node, flags, worker, node.contents)
        if flags & TRUNCATE and not flags & APPEND:
            file.writer = thread
        file.is_unpublished = bool(flags & TRUNCATE)
        if flags == READ and node.changed_s > self._calls.now - protocol.LEASE_S:
            writers = (other for other in node.files.values() if other.flags & WRITE and other.is_direct)
            file.is_beside_writer = any(other.flags & APPEND or other.worker is not worker for other in writers)
        if flags & TRUNCATE and node.twin is not None:
            node.twin.truncate(0)
        if file.is_mappable:  # its pages are dropped, so that the twin sees all that the kernel has
            node.twin = node.twin or self._cache.new_twin()
            file.worker.mappable[handle] = node
        keeps_pages = node.paged == node.contents and not file.is_mappable
        caching = fuse.DIRECT_IO if file.is_direct else fuse.KEEP_CACHE * keeps_pages
        return fuse.open_body(handle, caching | fuse.NO_FLUSH * (flags == READ))  # its locks end with its release

    async def flush(self, node: Node, request: Request) -> None:
        """Close one descriptor, which releases its process's record locks on the file."""
        handle, owner = request.fields("=Q8xQ")
        if node is self._nodes.status:
            return
        file = node.files[handle]
        await self._locks.release_owner(file, owner)
        is_awaited = file.worker.is_actor or file.has_locked or file.unflushed_bytes >= AWAITED_BYTES_MIN
        if file.last_write is not None and not self._listings.of(node.parent or node).has_room:
            is_awaited = True  # the program may go on to delete the original on its own disk
        await self._confirm(file, waits=is_awaited, publishes=file.worker.is_actor)

    async def fsync(self, node: Node, request: Request) -> None:
        """Write a file to the disk of the program's machine, and let all hosts see it."""
        await self._sync(node.files[request.fields("=Q")[0]])

    async def _sync(self, file: File) -> None:
        if await file.is_orphan(self._calls):
            return
        syncing, file.is_unpublished = self._calls.call("fsync", file.handle), True
        file.worker.outdated_s, file.node.is_synced = self._calls.moment(), True
        await self._confirm(file, waits=True, publishes=True)
        await syncing

    async def release(self, node: Node, request: Request) -> None:
        """Close the last descriptor or mapping. The kernel does not wait for this."""
        self.close(node, *request.fields("=Q"))

    def close(self, node: Node, handle: int) -> None:
        """Forget a handle."""
        if node is self._nodes.status:
            self._workers.remove(handle)
            return
        file = node.files.pop(handle)
        del file.worker.files[handle]
        file.worker.mappable.pop(handle, None)
        self._unattached.pop(handle, None)
        self._locks.closed(file)
        if not node.files:
            node.provisional_inode = 0
        if file.node.twin is not None and not _mappers(node):
            file.node.twin.close()
            file.node.twin = None
        if file.data is not None and file.attachment is None:
            return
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
            return await self._workers.read_status(node, handle, offset, request.thread)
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
        if file.data is not None:
            is_current = file.contents is node.contents and not node.is_outdated
            if is_current:
                node.paged = node.contents
            if is_current or await file.is_orphan(self._calls):
                return self._provide(file, offset, size, file.data[offset : offset + size], is_direct=is_direct)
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
        return self._provide(file, offset, size, b"".join(parts), is_direct=is_direct)

    @staticmethod
    def _provide(file: File, offset: int, size: int, data: bytes, *, is_direct: bool) -> bytes:
        if file.node.twin is not None and not is_direct:
            file.node.twin.write(offset, data.ljust(size, b"\0"))
            file.node.has_pages = True
        return data

    def _start_refresh(self, node: Node, handle: int) -> None:
        node.is_outdated = False
        node.refreshing = reply = self._calls.call("refresh", handle)

        def refreshed() -> None:
            if node.refreshing is reply:
                node.refreshing = None
            if reply.error is None:
                node.refreshed(*reply.value, asked_s=reply.asked_s)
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
        if node.has_pages and not node.is_ours and node in file.worker.mappable.values():
            await self._order.write_back_around(file.worker, node, request.thread, offset, offset + size)
        sequence = await self._order.admit(file.worker, node)
        if not is_append:
            file.writer = request.thread
        file.is_untouched = False
        file.unflushed_bytes += size
        step = max(1, size) if is_append else BLOCK_BYTES
        for start in range(0, size, step):
            await self._await_window(file)
            part, position = data[start : start + step], None if is_append else offset + start
            self._send([file], len(part), "write", sequence, handle, position, part)
            node.expect_write(position, len(part), self._listings.export_ns())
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

    async def _await_window(self, file: File | None = None) -> None:
        if self._blocked_writers or not self._window.is_open:
            self._calls.hurry()
            self._blocked_writers.append(Future())
            await self._blocked_writers[-1]
        if file is not None and file.handle not in file.node.files:  # its process was killed in the meantime
            raise protocol.error_of(errno.EINTR)

    def _send(self, writers: list[File], data_bytes: int, name: str, *arguments: object) -> Future:
        node, nbytes, sent_s = writers[0].node, data_bytes + _REQUEST_BYTES, self._calls.now
        reply = self._order.post(node, writers[0].worker, name, *arguments, nbytes=nbytes)
        node.contents = Contents()
        self._listings.changed(node)
        self._window.in_flight += nbytes
        for writer in writers:
            writer.last_write = writer.worker.last_request = reply
            writer.sequence, writer.is_unpublished = writer.worker.sequence, True

        def confirmed() -> None:
            if reply.error is not None:
                fail(writers, reply.error)
            self._window.acknowledge(nbytes, self._calls.now - sent_s)
            while self._blocked_writers and self._window.is_open:
                self._blocked_writers.popleft().resolve()

        reply.then(confirmed)
        return reply

    async def _confirm(self, file: File, *, waits: bool, publishes: bool) -> None:
        """Raise the error of a write through a file, if one is known.

        Args:
            publishes: Whether to wait until all hosts see its changes.
        """
        if file.last_write is not None and (waits or not file.is_untouched):
            file.sequence = file.worker.sequence
            flushing = self._order.post(file.node, file.worker, "flush", file.worker.sequence, file.handle)
            flushing.then(lambda: fail([file], flushing.error) if flushing.error else None)
            file.last_write, file.last_flush, file.unflushed_bytes = None, flushing, 0
        if publishes and file.is_unpublished:
            file.is_unpublished, file.last_flush = False, self._calls.call("publish")
        if waits:
            await self._calls.settle(file.last_flush)  # its error is in `unreported`
        unreported, file.unreported = file.unreported, None
        if unreported is not None:
            raise unreported


@functools.lru_cache(64)
def _portable(flags: int) -> int:
    access = {os.O_RDONLY: READ, os.O_WRONLY: WRITE}.get(flags & os.O_ACCMODE, READ | WRITE)
    return access | sum(portable for native, portable in _FLAGS.items() if flags & native)


def _mappers(node: Node) -> list[File]:
    return [file for file in node.files.values() if file.is_mappable]
