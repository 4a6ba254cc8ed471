"""The node's side of shared memory: the segments, store accounting, and the channel to clients.

The client side is in client.py. The node's state machine decides when a segment is freed.
"""

import contextlib
import enum
import errno
import fcntl
import os
import socket
from collections.abc import Callable, Collection
from math import inf
from time import monotonic

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._core.store.spilling import (
    RESIDENT,
    SPILL_ABOVE,
    SPILLED,
    AskUnmap,
    DropFile,
    Evict,
    Order,
    ReadBack,
    Spilling,
    WriteOut,
)
from zmesh._runtime.host import descriptors
from zmesh._runtime.store import protocol
from zmesh._runtime.store.channel import receive
from zmesh._runtime.store.extents import Extent, Extents
from zmesh._runtime.store.leases import LIFELINE_MISSING, Leases, Lessee
from zmesh._runtime.store.spill_files import SpillDisk, Spilled
from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.messages.store import FULL, GONE

NEIGHBOURS_MAX = 32  # the maximum number of segments in one SlotsReply
# When a spilled segment cannot be restored because the store is full, the reader gets a private copy of it. For this
# long afterwards, the node sends such copies at once, without first trying to free space.
COPY_PERIOD_S = 1.0
SMALL_SHARE = 1000  # a segment counts as small if the store can hold this many segments of that size


class Unavailable(enum.Enum):
    """Why a segment cannot be opened."""

    LOST = enum.auto()
    NO_SPACE = enum.auto()  # the segment is on disk, and the store is too full to restore it


@dataclass(slots=True)
class _PendingSegment:
    """A new segment that is waiting for space."""

    request: int  # the number returned by `Spilling.request_space`, used to cancel the request
    producer: PeerID


@dataclass(slots=True, eq=False)
class _Segment:
    extent: Extent | None  # None while the segment is spilled
    size: int
    producer: PeerID
    file: Spilled | None = None
    was_copied: bool = False  # whether a reader has received a private copy


@dataclass(slots=True, eq=False)
class _Connection:
    socket: socket.socket
    lessee: Lessee
    peer: PeerID = b""  # empty until the client has sent its HelloRequest
    has_exited: bool = False  # the client has exited, but its earlier messages may still be unread
    was_reset: bool = False
    is_cut_off: bool = False  # the client was disconnected because it did not read its replies


class SegmentServer:
    """Serves a node's shared memory to its clients. Runs only in the node's event loop, and never blocks or raises.

    Poll `filenos()` for reading and call `handle`. Only processes of the same user are served. A client that sends an
    invalid request is disconnected. A client's segments remain after the client exits, until the node calls `drop`. If
    spilling is enabled, a request that does not fit waits until other segments are on disk.

    Args:
        path: the socket on which the server listens, in a private directory.
        capacity_bytes: limit for all segments and reserved bytes together.
        close: called with the descriptors of dropped segments. The last close of a descriptor frees its pages, which
            takes time, so a node closes descriptors in its helper thread.
        disk: where segments are spilled when memory is short; None disables spilling.
        disk_bytes_max: limit for the bytes on disk.
        unmap: called with (peer, segments) to ask a process to unmap the segments. The process replies with a
            ClosedNotice or a BusyNotice.
        has_memory: returns whether the host has enough memory for private copies of segments that do not fit.
        node: only its clients are served. Those of a former node at the same path would never be cleaned up.
    """

    def __init__(
        self,
        path: str,
        capacity_bytes: int,
        close: Callable[[int], None] = os.close,
        *,
        disk: SpillDisk | None = None,
        disk_bytes_max: int = 0,
        unmap: Callable[[PeerID, list[int]], None] = lambda peer, segments: None,
        has_memory: Callable[[], bool] = lambda: True,
        node: NodeID = b"",
    ) -> None:
        self._path, self._node = path, node
        self._extents = Extents(capacity_bytes, close)
        self._leases = Leases(unmap)
        self._disk = disk
        self._unmap = unmap
        self._has_memory = has_memory
        self._copies_until_s = 0.0
        self._orders: list[Order] = []
        self.accounting = Spilling(capacity_bytes, disk_bytes_max if disk is not None else 0, self._orders)
        self._segments: dict[int, _Segment] = {}  # by segment ID
        # Segment IDs by the process that created them; a process without segments is not listed.
        self._produced: dict[PeerID, dict[int, None]] = {}
        self._pending: dict[int, _PendingSegment] = {}  # by segment
        self._connections: dict[int, _Connection] = {}  # {descriptor: client}
        self.accept_error = ""  # the error of the last `accept`, if it failed and left the connection queued
        self._listener = _system.message_socket()
        self._listener.setblocking(False)
        self._listener.bind(path)
        self._listener.listen(1024)

    # Accounting.

    @property
    def used_bytes(self) -> int:
        """The bytes of memory that segments and reservations use."""
        return self.accounting.used_bytes

    def reserve(self, nbytes: int) -> bool:
        """Count the inline value of a shared object against the store's capacity. Return whether its bytes fit."""
        fits = self.accounting.reserve(nbytes, monotonic())
        self._run_orders()
        return fits

    def release(self, nbytes: int) -> None:
        """Release capacity that was reserved with `reserve`."""
        self.accounting.release(nbytes, monotonic())
        self._run_orders()

    def create(
        self, size: int, producer: PeerID, callback: Callable[[int, Extent | str], None], *, mapped: bool = False
    ) -> None:
        """Create a segment for the node to write, without allocating pages.

        The segment is not spilled until `fill` has been called.

        Args:
            callback: called with (segment ID, extent) once there is space, or with (0, error message) on failure.
            mapped: whether `producer` maps the segment and responds to `unmap`.
        """
        segment = int.from_bytes(os.urandom(8)) >> 1  # below 2**63

        def granted(failure: str, detail: str) -> None:
            if failure:
                callback(0, detail or failure)
                return
            try:
                extent = self._extents.allocate(size)
            except OSError as error:
                callback(0, error.strerror or FULL)
                return
            self._add(segment, _Segment(extent, size, producer), [producer] if mapped else [], held=True)
            callback(segment, extent)

        self.accounting.request_space(size, producer, monotonic(), granted)
        self._run_orders()

    def _extent_of(self, segment: int) -> Extent:
        extent = self._segments[segment].extent
        assert extent is not None
        return extent

    def _add(self, segment: int, record: _Segment, mappers: list[PeerID], *, held: bool = False) -> None:
        self._segments[segment] = record
        self._produced.setdefault(record.producer, {})[segment] = None
        self.accounting.add(segment, record.size, mappers, monotonic(), held=held)

    def fill(self, segment: int) -> None:
        """Record that one of the node's segments now holds its object, so that it may be spilled."""
        self.accounting.unhold(segment, monotonic())
        self._run_orders()

    def reuse(self, segment: int) -> Extent:
        """Return the extent of a spare segment for the node to overwrite.

        The segment is not spilled until `fill` has been called.
        """
        self.accounting.hold(segment)
        return self._extent_of(segment)

    def open(self, segment: int, peer: PeerID, callback: Callable[[Extent | Unavailable], None]) -> None:
        """Call `callback` with the extent of a segment. A spilled segment is first restored from disk.

        Args:
            peer: the process that maps the segment and responds to `unmap`, or b"" if no process maps it.
            callback: receives the extent, or the reason why it is unavailable.
        """

        def opened(failure: str, detail: str) -> None:
            del detail
            if failure:
                callback(Unavailable.LOST if failure == GONE else Unavailable.NO_SPACE)
            else:
                callback(self._extent_of(segment))

        self.accounting.open(segment, peer, monotonic(), opened)
        self._run_orders()

    def closed(self, peer: PeerID, segments: Collection[int], busy: Collection[int]) -> None:
        """Record that a process has unmapped `segments`, and still uses those in `busy`."""
        for segment in segments:
            self.accounting.closed(peer, segment, 0, monotonic())
        for segment in busy:
            self.accounting.busy(peer, segment, monotonic())
        self._run_orders()

    def drop(self, segments: Collection[int]) -> None:
        """Remove segments from the store, ignoring unknown IDs. Their memory is freed once no reader maps it."""
        for segment in segments:
            # Run the queued operations first, because they may refer to the segment that is about to be removed.
            self._run_orders()
            record = self._segments.pop(segment, None)
            if record is not None:
                produced = self._produced[record.producer]
                del produced[segment]
                if not produced:
                    del self._produced[record.producer]
                self._leases.recall(segment, monotonic(), self._readers_of_file(segment, record))
                if self.accounting.drop(segment, monotonic()):
                    self._close(record)
        self._run_orders()

    def _readers_of_file(self, segment: int, record: _Segment) -> list[Lessee]:
        """Return the clients whose cached mappings would keep a segment's own file, and so its memory, alive."""
        if record.extent is None or record.extent.arena is not None:
            return []
        peers = set(self.accounting.mappers(segment)) - {record.producer}
        return [connection.lessee for connection in self._connections.values() if connection.peer in peers]

    def _close(self, segment: _Segment) -> None:
        segment.extent = None
        self._drop_file(segment)

    def _drop_file(self, segment: _Segment) -> None:
        if segment.file is not None:
            assert self._disk is not None
            self._disk.drop(segment.file)
            segment.file = None

    def segments_of(self, peer: PeerID) -> list[int]:
        """Return the segments that a process has created, oldest first."""
        return list(self._produced.get(peer, ()))

    def drop_unused_of(self, peer: PeerID, used: Collection[int]) -> None:
        """Cancel a dead process's pending requests, and free the segments that it created, except those in `used`."""
        for connection in self._connections.values():
            connection.has_exited = connection.has_exited or connection.peer == peer
        self.accounting.process_gone(peer, monotonic())
        self.drop([segment for segment in self.segments_of(peer) if segment not in used])

    # Spilling.

    def _run_orders(self) -> None:
        """Execute the operations, such as spills and restores, that the store's memory accounting has queued."""
        while self._orders:
            order = self._orders.pop(0)
            if isinstance(order, AskUnmap):
                self._unmap(order.peer, order.segments)
                continue
            record = self._segments[order.segment]
            if isinstance(order, WriteOut):
                self._write(order.segment, record, order.nbytes)
            elif isinstance(order, ReadBack):
                self._read(order.segment, record)
            elif isinstance(order, Evict):
                record.extent = None
            else:
                assert isinstance(order, DropFile)
                self._drop_file(record)

    def _write(self, segment: int, record: _Segment, nbytes: int) -> None:
        def done(file: Spilled | None, error: str) -> None:
            record.file = file
            self.accounting.wrote(segment, 0 if file is None else file.file_bytes, error, monotonic())
            if not self.accounting.state(segment):
                self._close(record)

        assert self._disk is not None
        self._disk.write(self._extent_of(segment), nbytes, done)

    def _read(self, segment: int, record: _Segment) -> None:
        def done(error: str, damaged: bool) -> None:
            self.accounting.restored(segment, error, monotonic(), damaged=damaged)
            state = self.accounting.state(segment)
            if not state:
                self._close(record)
            elif state != RESIDENT:
                record.extent = None

        assert self._disk is not None
        assert record.file is not None
        try:
            record.extent = self._extents.allocate(record.size)
        except OSError as error:
            done(f"the node cannot create a segment ({error.strerror})", False)
        else:
            self._disk.read(record.file, record.extent, done)

    def disk_filenos(self) -> list[int]:
        """Return the descriptors that signal finished disk I/O. Call `disk_done` when one is readable."""
        return [] if self._disk is None else [self._disk.fileno()]

    def disk_done(self) -> None:
        """Handle the spills and restores that the disk thread has finished."""
        assert self._disk is not None
        self._disk.run_callbacks()
        self._run_orders()

    def due(self) -> float | None:
        """Return the monotonic time by which `poll` must be called, or None if no call is needed."""
        if self._extents.released:
            return monotonic()
        due = min(self.accounting.due(monotonic()) or inf, self._leases.due)
        return None if due == inf else due

    def poll(self) -> None:
        """Run the timers for spilling and leases, and return released memory to the operating system."""
        self.accounting.poll(monotonic())
        self._run_orders()
        self._leases.poll(monotonic())
        self._extents.free_some()

    def _no_space(self, reason: str) -> protocol.NoSpaceReply:
        return protocol.NoSpaceReply(
            self.accounting.used_bytes,
            self.accounting.capacity_bytes,
            len(self._segments),
            "" if reason == FULL else reason,
        )

    # The channel.

    def filenos(self) -> list[int]:
        """Return the descriptors to poll: the listener, and every connection."""
        return [self._listener.fileno(), *self._connections]

    def listens(self, fd: int) -> bool:
        """Return whether a descriptor is the listener, on which new connections arrive."""
        return fd == self._listener.fileno()

    def serves(self, fd: int) -> bool:
        """Return whether a descriptor is an open connection."""
        return fd in self._connections

    def handle(self, fd: int) -> None:
        """Serve a readable descriptor, which may change `filenos()`. Closed descriptors are ignored."""
        if self.listens(fd):
            self._accept()
        else:
            self._receive(fd)
        self._run_orders()

    def _receive(self, fd: int) -> None:
        connection = self._connections.get(fd)
        if connection is None:
            return
        try:
            data, fds, flags = receive(connection.socket)
        except BlockingIOError:
            return
        except OSError as error:
            # The kernel reports a reset before it delivers the client's last requests, so keep reading.
            if error.errno == errno.ECONNRESET and not connection.was_reset:
                connection.was_reset = True
                return
            data, fds, flags = b"", [], 0
        try:
            if data and not flags & socket.MSG_TRUNC:
                self._serve(connection, data, fds)
                return
        except OSError, ValueError, TypeError:
            pass  # the request is invalid, or the client has exited or does not read its replies
        finally:
            for passed in fds:
                os.close(passed)
        self._connections.pop(fd).socket.close()
        closed_by_node = bool(data) or connection.is_cut_off
        if closed_by_node and not connection.has_exited and connection.lessee.lifeline is None:
            # The node closed the connection, so the client may be alive and still reading its segments. Never free
            # them.
            connection.lessee.lifeline = LIFELINE_MISSING
        self._leases.disconnect(connection.lessee, monotonic())
        if connection.peer:
            self._on_disconnect(connection.peer)

    def _on_disconnect(self, peer: PeerID) -> None:
        for segment, pending in list(self._pending.items()):
            if pending.producer == peer:
                self._cancel_pending(segment)
        self.accounting.process_gone(peer, monotonic())

    def _cancel_pending(self, segment: int) -> None:
        """Cancel a segment's wait for space."""
        self.accounting.withdraw(self._pending.pop(segment).request)

    def _accept(self) -> None:
        self.accept_error = ""
        try:
            client, _ = self._listener.accept()
        except BlockingIOError, ConnectionError:  # the client has exited
            return
        except OSError as error:
            self.accept_error = str(error)
            return
        client.setblocking(False)
        if _system.peer_uid(client) != os.geteuid():
            client.close()
            return
        self._connections[client.fileno()] = _Connection(client, Lessee())

    def _serve(self, connection: _Connection, data: bytes, fds: list[int]) -> None:
        """Handle one request. The caller closes `fds`. Raises ValueError or TypeError if the request is invalid."""
        number, request = protocol.decode_request(data)
        peer, lessee = connection.peer, connection.lessee
        match request:
            case protocol.HelloRequest() if not peer and request.peer.startswith(self._node):
                connection.peer = lessee.peer = request.peer
                capacity_bytes, packed_bytes_max = self.accounting.capacity_bytes, self._extents.packed_bytes_max
                hello = protocol.HelloReply(capacity_bytes, packed_bytes_max)
                self._reply(connection, number, hello)
            case protocol.RegisterRequest() if peer and request.segment not in self._segments:
                if fds and not _system.is_sealed(fds[0]):
                    raise ValueError("the segment is not sealed against shrinking")
                self._register(connection, number, request.segment, fds)
            case protocol.AllocateRequest() if peer:
                self._allocate(connection, number, request.first, request.size, request.count)
            case protocol.OpenRequest() if peer:
                self._open(connection, number, request.segment)
            case protocol.UnregisterNotice():
                self._unregister(connection, request.segments)
            case protocol.ClosedNotice() if peer:
                for segment, nbytes in request.segments:
                    self._leases.end(lessee, segment)
                    self.accounting.closed(peer, segment, int(nbytes), monotonic())
            case protocol.BusyNotice() if peer:
                for segment in request.segments:
                    if segment not in self._segments:
                        self._leases.refuse(lessee, segment, monotonic())
                self.closed(peer, (), request.segments)
            case protocol.LifelineNotice():
                if lessee.lifeline is None:
                    lessee.lifeline = fds.pop() if fds else LIFELINE_MISSING
            case protocol.KeepNotice():
                lessee.kept.update(request.segments)
            case protocol.LeaveNotice():
                self._leases.leave(lessee)
            case _:
                raise ValueError("the request is not allowed in this state")

    def _unregister(self, connection: _Connection, segments: list[int]) -> None:
        """Free segments at the request of the client that created them. The client knows that they have no readers."""
        produced = self._produced.get(connection.peer, {})
        for segment in segments:
            self._leases.end(connection.lessee, segment)
            if segment in produced:
                self._leases.revoke(segment)
            elif segment in self._pending and self._pending[segment].producer == connection.peer:
                self._cancel_pending(segment)
        self.drop([segment for segment in segments if segment in produced])

    def _register(self, connection: _Connection, number: int, segment: int, fds: list[int]) -> None:
        """Register a client's file as a segment."""
        failure = descriptors.shortage(keep=descriptors.CONNECTION_RESERVE)
        if failure or not fds:  # `fds` is empty if the node had no descriptor left to receive the file
            self._reply(connection, number, self._no_space(failure or FULL))
            return
        size = os.fstat(fds[0]).st_size
        extent = self._extents.adopt(fcntl.fcntl(fds[0], fcntl.F_DUPFD_CLOEXEC, 0), size)

        def add() -> None:
            self._add(segment, _Segment(extent, size, connection.peer), [connection.peer])
            self._reply(connection, number, protocol.RegisteredReply())

        self._when_space_is_free(connection, number, segment, size, add)

    def _allocate(self, connection: _Connection, number: int, first: int, size: int, count: int) -> None:
        """Allocate a segment for a client.

        If the store has plenty of space, allocate up to `count` segments with consecutive IDs.
        """
        segments = range(first, first + min(count, NEIGHBOURS_MAX))
        if size > self._extents.packed_bytes_max or any(segment in self._segments for segment in segments):
            raise ValueError("not a new segment for an arena")

        def add() -> None:
            extents = {}
            for segment in segments if self.accounting.has_plenty(len(segments) * size) else segments[:1]:
                try:
                    extent = extents[segment] = self._extents.allocate(size)
                except OSError as error:
                    # Only the first allocation can fail, because the loop stops before a later one would need a new
                    # arena.
                    self._reply(connection, number, self._no_space(error.strerror or FULL))
                    return
                self._add(segment, _Segment(extent, size, connection.peer), [connection.peer])
                if not (extent.arena and extent.arena.free):
                    break
            self._lease(connection, number, extents)

        self._when_space_is_free(connection, number, first, size, add)

    def _when_space_is_free(
        self, connection: _Connection, number: int, segment: int, size: int, add: Callable[[], None]
    ) -> None:
        """Call `add` as soon as there is space for a segment. Refuse the request if no space becomes available."""
        if connection.has_exited:
            raise ValueError("a segment of a process that has exited would never be dropped")
        if segment in self._pending:
            self._reply(connection, number, self._no_space(FULL))
            return

        def granted(failure: str, detail: str) -> None:
            self._pending.pop(segment, None)
            if failure:
                self._reply(connection, number, self._no_space(detail or failure))
            else:
                add()

        request = self.accounting.request_space(size, connection.peer, monotonic(), granted)
        if request:
            self._pending[segment] = _PendingSegment(request, connection.peer)

    def _lease(self, connection: _Connection, number: int, extents: dict[int, Extent]) -> None:
        """Lease equally sized slots of one arena to a client, and reply with their locations."""
        for segment, extent in extents.items():
            self._leases.grant(connection.lessee, segment, extent)
        arena, offsets = extent.arena, [(segment, extent.offset) for segment, extent in extents.items()]
        assert arena is not None
        self._reply(connection, number, protocol.SlotsReply(extent.size, arena.number, arena.size, offsets), [arena.fd])

    def _with_neighbours(self, first: int, peer: PeerID) -> dict[int, Extent]:
        """Return the extents of a segment and of its neighbours, which the reader is likely to need next.

        The neighbours are the segments with the following IDs that have the same size and lie in the same file.
        """
        extents = {first: self._extent_of(first)}
        if self.accounting.has_plenty(0):
            for segment in range(first + 1, first + NEIGHBOURS_MAX):
                if segment not in self._segments or self.accounting.state(segment) != RESIDENT:
                    break
                extent = self._extent_of(segment)
                if (extent.arena, extent.size) == (extents[first].arena, extents[first].size):
                    self.accounting.open(segment, peer, monotonic(), lambda failure, detail: None)
                    extents[segment] = extent
        return extents

    def _open(self, connection: _Connection, number: int, segment: int) -> None:
        """Reply to an OpenRequest, restoring the segment from disk if needed. Send a copy if the store is full."""

        def opened(failure: str, detail: str) -> None:
            record = self._segments.get(segment)
            if failure == FULL and not detail and record is not None and self._disk is not None and self._has_memory():
                self._copies_until_s = monotonic() + COPY_PERIOD_S
                self._copy(connection, number, record)
            elif failure:
                self._reply(connection, number, protocol.OpenFailedReply(failure, detail))
            elif self._extent_of(segment).arena is None:
                self._send_file(connection, number, self._extent_of(segment))
            else:
                self._lease(connection, number, self._with_neighbours(segment, connection.peer))

        if self._is_quicker_to_copy(segment):
            self._copy(connection, number, self._segments[segment])
            return
        self.accounting.open(segment, connection.peer, monotonic(), opened, copies=self._disk is not None)

    def _is_quicker_to_copy(self, segment: int) -> bool:
        """Return whether to send a copy of a spilled segment without trying to free space for it.

        Freeing space is slow for a small segment, because the store may hold thousands of such segments, and their
        readers must be asked to unmap them. Freeing space is also likely to fail if every segment in memory was
        recently found to be in use.

        The first read of a small segment does not make others spill either. Otherwise a reader that goes through many
        segments in order would push out each one just before it is needed.
        """
        accounting = self.accounting
        if accounting.state(segment) != SPILLED:
            return False
        record, capacity = self._segments[segment], accounting.capacity_bytes
        is_small = record.size < capacity // SMALL_SHARE
        limit = capacity * SPILL_ABOVE if is_small and not record.was_copied else capacity
        is_slow = is_small or monotonic() < self._copies_until_s
        return accounting.used_bytes + record.size > limit and is_slow and self._has_memory()

    def _send_file(self, connection: _Connection, number: int, extent: Extent) -> None:
        try:
            fd = _system.reopen_for_reading(extent.fd)
        except OSError as error:
            self._reply(
                connection, number, protocol.OpenFailedReply(FULL, f"the node cannot open it: {error.strerror}")
            )
            return
        self._reply(connection, number, protocol.FileReply(extent.size, is_copy=False), [fd])
        os.close(fd)

    def _copy(self, connection: _Connection, number: int, record: _Segment) -> None:
        """Send a copy of a resident or spilled segment. The copy does not count towards the store's capacity."""
        try:
            copy = self._extents.new_file(record.size)
        except OSError as error:
            self._reply(
                connection, number, protocol.OpenFailedReply(FULL, f"the node cannot copy it: {error.strerror}")
            )
            return

        def copied(error: str, damaged: bool) -> None:
            if error:
                self._reply(connection, number, protocol.OpenFailedReply(GONE if damaged else FULL, error))
            else:
                self._reply(connection, number, protocol.FileReply(copy.size, is_copy=True), [copy.fd])

        source, record.was_copied = record.extent or record.file, True
        assert source is not None
        assert self._disk is not None
        self._disk.read(source, copy, copied)

    @staticmethod
    def _reply(connection: _Connection, number: int, reply: protocol.Reply, fds: Collection[int] = ()) -> None:
        """Send a reply. A client that has exited, or does not read its replies, is disconnected."""
        try:
            socket.send_fds(connection.socket, [protocol.encode_reply(number, reply)], list(fds))
        except OSError as error:
            connection.is_cut_off |= not isinstance(error, ConnectionError)
            with contextlib.suppress(OSError):
                connection.socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Stop listening, disconnect all clients and close all descriptors."""
        self._listener.close()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)
        for connection in self._connections.values():
            connection.socket.close()
        self._connections.clear()
        for segment in list(self._pending):
            self._cancel_pending(segment)
        self.drop(list(self._segments))
        while self._extents.released:  # otherwise an array that outlives the node would keep its whole arena allocated
            self._extents.free_some()
        if self._disk is not None:
            self._disk.close()
