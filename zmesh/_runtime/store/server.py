"""The node's side of shared memory: the segments, store accounting, and the channel to clients.

client.py is the other side. The core decides when a segment is dropped.
"""

import contextlib
import errno
import fcntl
import os
import socket
from collections.abc import Callable, Collection
from math import inf
from time import monotonic
from typing import Any

import msgpack

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._core.store.spilling import (
    RESIDENT,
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
from zmesh._runtime.store.channel import receive
from zmesh._runtime.store.extents import Extent, Extents
from zmesh._runtime.store.leases import Leases, Lessee
from zmesh._runtime.store.spill_files import SpillDisk, Spilled, restore
from zmesh._wire.ids import PeerID
from zmesh._wire.messages.store import FULL, GONE

LOST, NO_ROOM = -1, -2  # instead of an extent: the bytes are lost, or there is no room to read them from disk
NEIGHBOURS_MAX = 32  # segments in one answer
COPIES_S = 1.0  # once everything in memory was found to be in use, readers get copies for this time
SMALL_SHARE = 1000  # a segment is small if the store holds this many of its size


@dataclass(slots=True, eq=False)
class _Segment:
    extent: Extent | None  # None while its bytes are on disk only
    size: int
    producer: PeerID
    file: Spilled | None = None


@dataclass(slots=True, eq=False)
class _Connection:
    socket: socket.socket
    lessee: Lessee
    peer: PeerID = b""  # empty before its "hello"
    over: bool = False  # its process has ended; earlier messages may still be read
    was_reset: bool = False
    is_cut_off: bool = False  # it did not read its answers


class SegmentServer:
    """Serves the shared memory of a node. Loop thread only; never waits, never raises.

    Poll `filenos()` for reading and call `handle`. Only processes of the same user are served. A client that sends an
    invalid request is disconnected. The segments of a client stay when it ends, until the core calls `drop`. A request
    that does not fit waits until other segments are on disk, if there is one.

    Args:
        path: the socket on which it listens, in a private directory.
        capacity_bytes: limit for all segments and reserved bytes together.
        close: called with the descriptors of dropped segments. The last close of a descriptor frees its pages, which
            takes time, so a node does it in its helper thread.
        disk: where segments are written when memory is short; None: nowhere.
        disk_bytes_max: limit for the bytes on disk.
        unmap: asks a process to unmap segments: (peer, segments). It answers "closed" or "busy" over its channel.
        has_memory: whether a process may take copies of its own of what does not fit.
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
    ) -> None:
        self._path = path
        self._extents = Extents(capacity_bytes, close)
        self._leases = Leases(unmap)
        self._disk = disk
        self._unmap = unmap
        self._has_memory = has_memory
        self._copies_until_s = 0.0
        self._orders: list[Order] = []
        self.ledger = Spilling(capacity_bytes, disk_bytes_max if disk is not None else 0, self._orders)
        self._segments: dict[int, _Segment] = {}  # {id: segment}
        self._produced: dict[PeerID, dict[int, None]] = {}  # {producer: its segments}; only with at least one
        self._parked: dict[int, tuple[int, PeerID]] = {}  # {ID that waits for room: (request, producer)}
        self._connections: dict[int, _Connection] = {}  # {descriptor: client}
        self._listener = _system.message_socket()
        self._listener.setblocking(False)
        self._listener.bind(path)
        self._listener.listen(1024)

    # The ledger.

    @property
    def used_bytes(self) -> int:
        """Bytes that are booked in memory."""
        return self.ledger.used_bytes

    def reserve(self, nbytes: int) -> bool:
        """Book bytes for the inline value of a shared object. Return whether they fit."""
        fits = self.ledger.reserve(nbytes, monotonic())
        self._carry_out()
        return fits

    def release(self, nbytes: int) -> None:
        """Undo a `reserve`."""
        self.ledger.release(nbytes, monotonic())
        self._carry_out()

    def make(
        self, size: int, producer: PeerID, then: Callable[[int, Extent | str], None], *, mapped: bool = False
    ) -> None:
        """Make a segment for the node itself, without pages. It stays in memory until `fill`.

        Args:
            then: called with (segment, its extent) or (0, the reason), at once or when there is room.
            mapped: `producer` maps it and answers `unmap`.
        """
        segment = int.from_bytes(os.urandom(8)) >> 1  # below 2**63

        def granted(why: str, text: str) -> None:
            if why:
                then(0, text or why)
                return
            try:
                extent = self._extents.allocate(size)
            except OSError as error:
                then(0, error.strerror or FULL)
                return
            self._add(segment, _Segment(extent, size, producer), [producer] if mapped else [], held=True)
            then(segment, extent)

        self.ledger.room(size, producer, monotonic(), granted)
        self._carry_out()

    def _extent_of(self, segment: int) -> Extent:
        extent = self._segments[segment].extent
        assert extent is not None
        return extent

    def _add(self, segment: int, made: _Segment, mappers: list[PeerID], *, held: bool = False) -> None:
        self._segments[segment] = made
        self._produced.setdefault(made.producer, {})[segment] = None
        self.ledger.add(segment, made.size, mappers, monotonic(), held=held)

    def fill(self, segment: int) -> None:
        """Note that a segment of the node holds its object now."""
        self.ledger.unhold(segment, monotonic())
        self._carry_out()

    def reuse(self, segment: int) -> Extent:
        """Take an unused segment of the node for its next object. It stays in memory until `fill`."""
        self.ledger.hold(segment)
        return self._extent_of(segment)

    def open(self, segment: int, peer: PeerID, then: Callable[[Extent | int], None]) -> None:
        """Call `then` with the extent of a segment, at once or when it was read from disk.

        Args:
            peer: the process that maps it and answers `unmap`; b"" if none does.
            then: gets the extent, or LOST or NO_ROOM.
        """

        def opened(why: str, text: str) -> None:
            del text
            then(self._extent_of(segment) if not why else LOST if why == GONE else NO_ROOM)

        self.ledger.open(segment, peer, monotonic(), opened)
        self._carry_out()

    def closed(self, peer: PeerID, segments: Collection[int], busy: Collection[int]) -> None:
        """Note that a process has unmapped these segments, and that it uses the busy ones."""
        for segment in segments:
            self.ledger.closed(peer, segment, 0, monotonic())
        for segment in busy:
            self.ledger.busy(peer, segment, monotonic())
        self._carry_out()

    def drop(self, segments: Collection[int]) -> None:
        """Forget segments. Their pages are freed after their last reader. Unknown segments are ignored."""
        for segment in segments:
            self._carry_out()  # earlier orders may concern this segment
            found = self._segments.pop(segment, None)
            if found is not None:
                theirs = self._produced[found.producer]
                del theirs[segment]
                if not theirs:
                    del self._produced[found.producer]
                self._leases.recall(segment, monotonic())
                if self.ledger.drop(segment, monotonic()):
                    self._close(found)
        self._carry_out()

    def _close(self, segment: _Segment) -> None:
        segment.extent = None
        self._drop_file(segment)

    def _drop_file(self, segment: _Segment) -> None:
        if segment.file is not None:
            assert self._disk is not None
            self._disk.drop(segment.file)
            segment.file = None

    def segments_of(self, peer: PeerID) -> list[int]:
        """Return the segments that this process has made, oldest first."""
        return list(self._produced.get(peer, ()))

    def drop_unused_of(self, peer: PeerID, used: Collection[int]) -> None:
        """Drop the segments of a dead producer in which no object lies, and its waiting requests."""
        for connection in self._connections.values():
            connection.over = connection.over or connection.peer == peer
        self.ledger.process_gone(peer, monotonic())
        self.drop([segment for segment in self.segments_of(peer) if segment not in used])

    # The disk.

    def _carry_out(self) -> None:
        """Carry out the orders of the ledger."""
        while self._orders:
            order = self._orders.pop(0)
            if isinstance(order, AskUnmap):
                self._unmap(order.peer, order.segments)
                continue
            found = self._segments[order.segment]
            if isinstance(order, WriteOut):
                self._write(order.segment, found, order.nbytes)
            elif isinstance(order, ReadBack):
                self._read(order.segment, found)
            elif isinstance(order, Evict):
                found.extent = None
            else:
                assert isinstance(order, DropFile)
                self._drop_file(found)

    def _write(self, segment: int, found: _Segment, nbytes: int) -> None:
        def done(file: Spilled | None, error: str) -> None:
            found.file = file
            self.ledger.wrote(segment, 0 if file is None else file.file_bytes, error, monotonic())
            if not self.ledger.state(segment):
                self._close(found)

        assert self._disk is not None
        self._disk.write(self._extent_of(segment), nbytes, done)

    def _read(self, segment: int, found: _Segment) -> None:
        def done(error: str, damaged: bool) -> None:
            self.ledger.restored(segment, error, monotonic(), damaged=damaged)
            state = self.ledger.state(segment)
            if not state:
                self._close(found)
            elif state != RESIDENT:
                found.extent = None

        assert self._disk is not None
        assert found.file is not None
        try:
            found.extent = self._extents.allocate(found.size)
        except OSError as error:
            done(f"the node cannot create a segment ({error.strerror})", False)
        else:
            self._disk.read(found.file, found.extent, done)

    def disk_filenos(self) -> list[int]:
        """Return what to poll besides `filenos`; call `disk_done` when it is readable."""
        return [] if self._disk is None else [self._disk.fileno()]

    def disk_done(self) -> None:
        """Handle the results of finished writes and reads."""
        assert self._disk is not None
        self._disk.answers()
        self._carry_out()

    def due(self) -> float | None:
        """Return when to call `look` at the latest, in monotonic seconds."""
        if self._extents.released:
            return monotonic()
        due = min(self.ledger.due(monotonic()) or inf, self._leases.due)
        return None if due == inf else due

    def look(self) -> None:
        """Check the time limits of the ledger and the leases, and free memory."""
        self.ledger.look(monotonic())
        self._carry_out()
        self._leases.look(monotonic())
        self._extents.free_some()

    def _numbers(self, why: str) -> list[Any]:
        """Return [used, capacity, segments, why] for a refusal; `why` is "" if memory is simply full."""
        ledger = self.ledger
        return [ledger.used_bytes, ledger.capacity_bytes, len(self._segments), "" if why == FULL else why]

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

    def handle(self, fd: int) -> list[tuple[str, int]]:
        """Serve a descriptor that is readable. Closed ones are ignored.

        Returns:
            ("opened", fd) for each descriptor to poll from now on, ("closed", fd) for each one to stop polling.
        """
        changed = self._handle(fd)
        self._carry_out()
        return changed

    def _handle(self, fd: int) -> list[tuple[str, int]]:
        if fd == self._listener.fileno():
            return self._accept()
        connection = self._connections.get(fd)
        if connection is None:
            return []
        try:
            data, fds, flags = receive(connection.socket)
        except BlockingIOError:
            return []
        except OSError as error:
            if error.errno == errno.ECONNRESET and not connection.was_reset:  # reported ahead of its last requests
                connection.was_reset = True
                return []
            data, fds, flags = b"", [], 0
        try:
            if data and not flags & socket.MSG_TRUNC:
                self._serve(connection, data, fds)
                return []
        except (OSError, ValueError, TypeError):
            pass  # an invalid request, or a client that does not read its answers or has ended
        finally:
            for passed in fds:
                os.close(passed)
        self._connections.pop(fd).socket.close()
        if (
            (data or connection.is_cut_off) and not connection.over and connection.lessee.pipe is None
        ):  # the process may still be reading
            connection.lessee.pipe = -1
        self._leases.disconnect(connection.lessee, monotonic())
        if connection.peer:
            self._gone(connection.peer)
        return [("closed", fd)]

    def _gone(self, peer: PeerID) -> None:
        for segment, (_, producer) in list(self._parked.items()):
            if producer == peer:
                self._unpark(segment)
        self.ledger.process_gone(peer, monotonic())

    def _unpark(self, segment: int) -> None:
        """Forget a segment that waits for room."""
        request, _ = self._parked.pop(segment)
        self.ledger.withdraw(request)

    def _accept(self) -> list[tuple[str, int]]:
        try:
            client, _ = self._listener.accept()
        except OSError:
            return []  # the client has ended, or this process may not open more files
        client.setblocking(False)
        if _system.peer_uid(client) != os.geteuid():
            client.close()
            return []
        self._connections[client.fileno()] = _Connection(client, Lessee())
        return [("opened", client.fileno())]

    def _serve(self, connection: _Connection, data: bytes, fds: list[int]) -> None:
        """Carry out one request. The caller closes `fds`. Raises ValueError if the request is invalid."""
        number, verb, subject = msgpack.unpackb(data)
        peer, lessee = connection.peer, connection.lessee
        match verb:
            case "hello" if type(subject) is bytes and subject and not peer:
                connection.peer = lessee.peer = subject
                self._answer(connection, [number, self.ledger.capacity_bytes, self._extents.packed_bytes_max])
            case "register" if type(subject) is int and subject not in self._segments and peer:
                if fds and not _system.is_sealed(fds[0]):
                    raise ValueError("a segment that can shrink")
                self._register(connection, number, subject, fds)
            case "allocate" if type(subject) is list and all(type(one) is int and one > 0 for one in subject) and peer:
                self._allocate(connection, number, *subject)
            case "unregister" if type(subject) is list:
                self._unregister(connection, subject)
            case "open" | "lease" if type(subject) is int and peer:
                self._open(connection, number, subject, takes_slots=verb == "lease")
            case "closed" if type(subject) is list and peer:
                for segment, nbytes in subject:
                    self._leases.end(lessee, segment)
                    self.ledger.closed(peer, segment, int(nbytes), monotonic())
            case "busy" if type(subject) is list and peer:
                for segment in subject:
                    if segment not in self._segments:
                        self._leases.refuse(lessee, segment, monotonic())
                self.closed(peer, (), subject)
            case "lifeline":
                if lessee.pipe is None:
                    lessee.pipe = fds.pop() if fds else -1
            case "keep" if type(subject) is list:
                lessee.kept.update(subject)
            case "leave":
                self._leases.leave(lessee)
            case _:
                raise ValueError("no such request")

    def _unregister(self, connection: _Connection, segments: list[int]) -> None:
        """Drop segments whose producer knows that they have no readers."""
        mine = self._produced.get(connection.peer, {})
        for segment in segments:
            self._leases.end(connection.lessee, segment)
            if segment in mine:
                self._leases.revoke(segment)
            elif segment in self._parked and self._parked[segment][1] == connection.peer:
                self._unpark(segment)
        self.drop([segment for segment in segments if segment in mine])

    def _register(self, connection: _Connection, number: int, segment: int, fds: list[int]) -> None:
        """Register a client's file as a segment."""
        why = descriptors.short(keep=descriptors.LAST)
        if why or not fds:  # without `fds`, the node had no descriptor left for it
            self._answer(connection, [number, *self._numbers(why or FULL)])
            return
        size = os.fstat(fds[0]).st_size
        extent = self._extents.adopt(fcntl.fcntl(fds[0], fcntl.F_DUPFD_CLOEXEC, 0), size)

        def add() -> None:
            self._add(segment, _Segment(extent, size, connection.peer), [connection.peer])
            self._answer(connection, [number])

        self._when_room(connection, number, segment, size, add)

    def _allocate(self, connection: _Connection, number: int, first: int, size: int, count: int) -> None:
        """Give a client a slot, and up to `count` in all with consecutive IDs if memory is plentiful."""
        segments = range(first, first + min(count, NEIGHBOURS_MAX))
        if size > self._extents.packed_bytes_max or any(segment in self._segments for segment in segments):
            raise ValueError("not a new segment for an arena")

        def add() -> None:
            extents = {}
            for segment in segments if self.ledger.has_plenty(len(segments) * size) else segments[:1]:
                try:
                    extent = extents[segment] = self._extents.allocate(size)
                except OSError as error:  # only the first can need a new arena
                    self._answer(connection, [number, *self._numbers(error.strerror or FULL)])
                    return
                self._add(segment, _Segment(extent, size, connection.peer), [connection.peer])
                if not (extent.arena and extent.arena.free):
                    break
            self._lease(connection, number, extents)

        self._when_room(connection, number, first, size, add)

    def _when_room(
        self, connection: _Connection, number: int, segment: int, size: int, add: Callable[[], None]
    ) -> None:
        """Call `add` now or when there is room for a segment, or else refuse the request."""
        if connection.over:
            raise ValueError("a segment of a process that has ended would never be dropped")
        if segment in self._parked:
            self._answer(connection, [number, *self._numbers(FULL)])
            return

        def granted(why: str, text: str) -> None:
            self._parked.pop(segment, None)
            if why:
                self._answer(connection, [number, *self._numbers(text or why)])
            else:
                add()

        request = self.ledger.room(size, connection.peer, monotonic(), granted)
        if request:
            self._parked[segment] = (request, connection.peer)

    def _lease(self, connection: _Connection, number: int, extents: dict[int, Extent]) -> None:
        """Send slots of one size and one arena."""
        for segment, extent in extents.items():
            self._leases.grant(connection.lessee, segment, extent)
        arena, places = extent.arena, [(segment, extent.offset) for segment, extent in extents.items()]
        assert arena is not None
        self._answer(connection, [number, extent.size, "packed", arena.number, arena.size, places], [arena.fd])

    def _with_neighbours(self, first: int, peer: PeerID) -> dict[int, Extent]:
        """Return a segment and those that were allocated with it, which its reader is likely to want next."""
        extents = {first: self._extent_of(first)}
        for segment in range(first + 1, first + NEIGHBOURS_MAX) if self.ledger.has_plenty(0) else ():
            if segment not in self._segments or self.ledger.state(segment) != RESIDENT:
                break
            extent = self._extent_of(segment)
            if (extent.arena, extent.size) == (extents[first].arena, extents[first].size):
                self.ledger.open(segment, peer, monotonic(), lambda why, text: None)
                extents[segment] = extent
        return extents

    def _open(self, connection: _Connection, number: int, segment: int, *, takes_slots: bool) -> None:
        """Send a segment, now or when it was read from disk, or a copy if the store is full.

        Args:
            takes_slots: False for a client of 0.2.0, which gets a copy of a packed segment.
        """

        def opened(why: str, text: str) -> None:
            found = self._segments.get(segment)
            if why == FULL and not text and found is not None and self._disk is not None and self._has_memory():
                self._copies_until_s = monotonic() + COPIES_S
                self._copy(connection, number, found)
            elif why:
                self._answer(connection, [number, why, text])
            elif self._extent_of(segment).arena is None:
                self._send_file(connection, number, self._extent_of(segment))
            elif takes_slots:
                self._lease(connection, number, self._with_neighbours(segment, connection.peer))
            else:
                self._copy(connection, number, self._segments[segment])

        if self._is_quicker_to_copy(segment):
            self._copy(connection, number, self._segments[segment])
            return
        self.ledger.open(segment, connection.peer, monotonic(), opened, copies=self._disk is not None)

    def _is_quicker_to_copy(self, segment: int) -> bool:
        """Return whether a spilled segment would wait for room in vain, or for thousands of others to be asked for."""
        ledger = self.ledger
        if ledger.state(segment) != SPILLED:
            return False
        free_bytes, size = ledger.capacity_bytes - ledger.used_bytes, self._segments[segment].size
        is_slow = size < ledger.capacity_bytes // SMALL_SHARE or monotonic() < self._copies_until_s
        return free_bytes < size and is_slow and self._has_memory()

    def _send_file(self, connection: _Connection, number: int, extent: Extent) -> None:
        try:
            fd = _system.reopen_for_reading(extent.fd)
        except OSError as error:
            self._answer(connection, [number, FULL, f"the node cannot open it: {error.strerror}"])
            return
        self._answer(connection, [number, extent.size], [fd])
        os.close(fd)

    def _copy(self, connection: _Connection, number: int, found: _Segment) -> None:
        """Send a copy of a segment, in memory or on disk. It is memory of that process, and in no book."""
        try:
            copy = self._extents.new_file(found.size)
        except OSError as error:
            self._answer(connection, [number, FULL, f"the node cannot copy it: {error.strerror}"])
            return

        def copied(error: str, damaged: bool) -> None:
            if error:
                self._answer(connection, [number, GONE if damaged else FULL, error])
            else:
                self._answer(connection, [number, copy.size, "copy"], [copy.fd])

        source = found.extent or found.file
        assert source is not None
        if self._disk is None:
            copied(*restore(source, copy, ""))
        else:
            self._disk.read(source, copy, copied)

    @staticmethod
    def _answer(connection: _Connection, facts: list[Any], fds: Collection[int] = ()) -> None:
        """Send an answer. A client that has ended, or does not read its answers, is disconnected."""
        try:
            socket.send_fds(connection.socket, [msgpack.packb(facts)], list(fds))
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
        for segment in list(self._parked):
            self._unpark(segment)
        self.drop(list(self._segments))
        while self._extents.released:  # an array that outlives the node would keep its whole arena
            self._extents.free_some()
        if self._disk is not None:
            self._disk.close()
