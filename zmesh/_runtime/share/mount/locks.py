"""The kernel's requests about locks, and this host's turns with files that serve as shared memory.

A file that is mapped for writing while it is locked holds state that its users expect to share at once, such as a
mutex. Machines share no memory, so this host claims such a file before it provides a page of it, and keeps it until
its last lock on it is released. Meanwhile the export refuses other machines' locks.
"""

import contextlib
import errno
import struct

from zmesh._base.dataclass import dataclass, field
from zmesh._runtime.share.locks import Lock, LockTable
from zmesh._runtime.share.mount import fuse
from zmesh._runtime.share.mount.calls import Calls, Future
from zmesh._runtime.share.mount.device import Device
from zmesh._runtime.share.mount.fuse import Request
from zmesh._runtime.share.mount.host import Supervisor
from zmesh._runtime.share.mount.listings import Listings
from zmesh._runtime.share.mount.order import Ordering
from zmesh._runtime.share.mount.records import File, Node, Worker
from zmesh._runtime.share.protocol import (
    APPEND,
    BLOCK_BYTES,
    END,
    EXCLUSIVE_LOCK,
    READ,
    SHARED_LOCK,
    UNLOCK,
    Attributes,
    ExplainedError,
    error_of,
    shown,
)

RETRY_S, RETRY_MAX_S = 0.005, 0.1
TURN_WAIT_S = 20.0  # the longest wait for another machine to give up a file that serves as shared memory
INSPECTIONS_MAX = 8  # after each lock, this many reads check for a mapping; one that comes later shows when it writes
INSPECTION_S = 1.0  # a process that cannot be inspected within this time is in a page fault


@dataclass(slots=True)
class _Held:
    """The locks that this host has on one file. An exclusive `flock` needs no turn, so it is not among them."""

    table: LockTable = field(default_factory=LockTable)
    shared_flocks: set[int] = field(default_factory=set)  # by handle
    inspections: int = 0
    refused_s: float | None = None  # since when its claims have been refused


class Locks:
    """The locks of one mount."""

    def __init__(
        self, calls: Calls, kernel: Device, supervisor: Supervisor, order: Ordering, listings: Listings
    ) -> None:
        self._listings = listings
        self._calls = calls
        self._kernel = kernel
        self._supervisor = supervisor
        self._order = order
        self._held: dict[Node, _Held] = {}

    async def getlk(self, node: Node, request: Request) -> bytes:
        """Find a record lock that conflicts with the given one."""
        handle, owner, start, last, kind = request.fields("=4QI")
        if await node.files[handle].is_orphan(self._calls):
            return struct.pack("=QQI4x", 0, END, UNLOCK)
        try:
            conflict = await self._calls.call("test_lock", handle, owner, kind, start, min(last + 1, END))
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            node.files[handle].worker.note(_taken(errno.EBUSY, node))
            conflict = EXCLUSIVE_LOCK, 0, END
        kind, start, end = conflict or (UNLOCK, 0, END)
        return struct.pack("=QQI4x", start, END if end == END else end - 1, kind)

    async def setlk(self, node: Node, request: Request) -> None:
        """Take or release a lock without waiting."""
        try:
            await self._set(node, request)
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            raise _taken(errno.EAGAIN, node) from None

    async def setlkw(self, node: Node, request: Request) -> None:
        """Wait for a lock, until a signal arrives. A wait that only the turn of another machine causes is limited."""
        pause_s, conflict_s = RETRY_S, self._calls.now
        while True:
            try:
                return await self._set(node, request)
            except OSError as error:
                if error.errno == errno.EAGAIN:
                    conflict_s = self._calls.now
                elif error.errno != errno.EBUSY:
                    raise
            if self._calls.now > conflict_s + TURN_WAIT_S:
                raise _taken(errno.ENOLCK, node)
            await self._calls.sleep(pause_s)
            if request.is_interrupted:
                raise error_of(errno.EINTR)
            pause_s = min(2 * pause_s, RETRY_MAX_S)

    async def _set(self, node: Node, request: Request) -> None:
        """As in NFS, taking a lock makes the file's contents current. So it does with all that is cached."""
        handle, owner, start, last, kind, flags = request.fields("=4QI4xI")
        file, is_flock = node.files[handle], bool(flags & fuse.IS_FLOCK)
        lock = Lock(b"", owner, handle, kind, start, min(last + 1, END))
        if await file.is_orphan(self._calls) and not await self._open_successor(file):
            if kind == EXCLUSIVE_LOCK:
                raise error_of(errno.ESTALE)
            self._listings.outdate_for(file.worker)
            return
        file.has_locked = True
        if kind == UNLOCK:
            self._record(node, lock, is_flock=is_flock)
        if node.twin is not None and not node.is_ours:
            await self._order.drop_pages(node)
        await self._order.write_back(file.worker, node)
        if is_flock:
            locking = self._calls.call("flock", handle, kind)
        else:
            file.lock_owners.add(owner)
            locking = self._calls.call("lock", handle, owner, kind, lock.start, lock.end)
        if kind == UNLOCK:
            await locking
            return
        refreshing = None if node.is_ours else self._calls.call("refresh", handle)
        await locking
        file.worker.outdated_s = max(file.worker.outdated_s, locking.asked_s)
        if handle in node.files:  # or its process was killed in the meantime
            self._record(node, lock, is_flock=is_flock)
        if refreshing is not None:
            await self._adopt(node, refreshing)
            if file.flags & APPEND and node.attributes.size:
                await self._announce_size(node)

    async def _open_successor(self, file: File) -> bool:
        """The cache has provided a file that was already replaced. A lock is meant for the one that has the name."""
        node = file.node
        if len(node.files) > 1:
            return False
        try:
            fields, _ = await self._calls.call("open", 0, file.handle, node.place(), READ, 0, None)
        except OSError:
            return False
        file.data = file.attachment = None
        node.assume(Attributes(*fields))
        if file.handle not in node.files:  # its process was killed in the meantime
            raise error_of(errno.EINTR)
        return True

    async def _adopt(self, node: Node, refreshing: Future) -> None:
        node.refreshed(*await refreshing, asked_s=refreshing.asked_s)
        if node.paged != (contents := node.contents):
            await self._order.drop_pages(node)
            node.paged = contents

    async def _announce_size(self, node: Node) -> None:
        """The kernel derives the position after an append from the size that it assumes. Only data can raise that."""
        offset, last_byte = node.attributes.size - 1, b"\0"  # without a reader, any byte will do
        if (reader := next((file for file in node.files.values() if file.flags & READ), None)) is not None:
            reader.attach(self._calls)
            _, block, *_ = await self._calls.call("read", reader.handle, offset // BLOCK_BYTES, False)
            last_byte = block[offset % BLOCK_BYTES :][:1]
        await self._kernel.store_pages(node.number, last_byte, offset)
        await self._order.drop_pages(node)

    def _record(self, node: Node, lock: Lock, *, is_flock: bool) -> None:
        held = self._held.setdefault(node, _Held())
        held.inspections = 0
        if not is_flock:
            held.table.apply(lock)
        elif lock.kind == SHARED_LOCK:
            held.shared_flocks.add(lock.handle)
        else:
            held.shared_flocks.discard(lock.handle)
        if not (held.table.locks or held.shared_flocks):
            del self._held[node]
            node.is_ours = False

    async def release_owner(self, file: File, owner: int) -> None:
        """Release the record locks of a process that closes a descriptor. The kernel has written its pages back."""
        lockers = [other for other in file.node.files.values() if owner in other.lock_owners]
        if lockers or file.has_locked:
            await self._order.write_back(file.worker, file.node)
        if lockers:
            for other in lockers:
                other.lock_owners.discard(owner)
            self._record(file.node, Lock(b"", owner, file.handle, UNLOCK, 0, END), is_flock=False)
            await self._calls.call("lock", file.handle, owner, UNLOCK, 0, END)

    def closed(self, file: File) -> None:
        """Forget the locks that the export releases together with a handle."""
        if (held := self._held.get(file.node)) is not None:
            held.table.locks = [lock for lock in held.table.locks if lock.handle != file.handle]
            self._record(file.node, Lock(b"", 0, file.handle, UNLOCK, 0, END), is_flock=True)

    # Turns.

    async def before_read(self, file: File, thread: int) -> None:
        """Wait for this host's turn if the pages are for a writable mapping of a locked file."""
        node, held = file.node, self._held.get(file.node)
        if held is None or node.is_ours or not file.is_mappable or held.inspections >= INSPECTIONS_MAX:
            return
        inspection = self._kernel.maps_for_writing(thread, node.shown.inode, node.name)
        timer = self._calls.timers.set(self._calls.now + INSPECTION_S, lambda now: inspection.resolve(True))
        is_mapped = await inspection
        self._calls.timers.cancel(timer)
        if not is_mapped:
            held.inspections += 1
            return
        try:
            await self.claim(file)
        except ExplainedError as error:  # the process gets SIGBUS
            await self._supervisor.explain_death(file.worker.pid, f"could not map a shared file: {error.note}")
            raise

    async def claim(self, file: File) -> None:
        """Wait for this host's turn with a file that is mapped for writing, if it is locked."""
        node, pause_s = file.node, RETRY_S
        while (held := self._held.get(node)) is not None and not node.is_ours:
            if await self._calls.call("claim", file.handle):
                node.is_outdated = True
                await self._refresh_others(file.worker, node)
                node.is_ours = self._held.get(node) is held
                return
            if held.refused_s is None:
                held.refused_s = self._calls.now
            if self._calls.now > held.refused_s + TURN_WAIT_S:
                raise _taken(errno.EBUSY, node)
            await self._calls.sleep(pause_s)
            pause_s = min(2 * pause_s, RETRY_MAX_S)

    async def _refresh_others(self, worker: Worker, claimed: Node) -> None:
        """Shared memory guards other files, such as a database, which the previous machine may have changed."""
        worker.outdated_s = self._calls.moment()
        for file in worker.files.values():
            file.attach(self._calls)
        handles = {file.node: file.handle for file in worker.files.values() if file.node is not claimed}
        replies = {node: self._calls.call("refresh", handle) for node, handle in handles.items()}
        with self._order.holding(claimed):
            for node, reply in replies.items():
                with contextlib.suppress(OSError):  # it has been closed
                    if not node.holders:
                        await self._adopt(node, reply)


def _taken(number: int, node: Node) -> ExplainedError:
    note = (
        f"{shown(node.path())} is locked and mapped for writing on another machine, and can be used on one machine at "
        "a time. With LMDB, open readers with lock=False. With SQLite, use journal_mode=DELETE"
    )
    return ExplainedError(number, note)
