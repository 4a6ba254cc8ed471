"""The node's side of shared memory: a descriptor for each segment, store accounting, and the channel to clients.

client.py is the other side. The core decides when a segment is dropped.
"""

import contextlib
import errno
import fcntl
import os
import socket
from collections.abc import Callable, Collection
from dataclasses import replace
from time import monotonic
from typing import Any

import msgpack

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._core.store.spilling import (
    FULL,
    GONE,
    RESIDENT,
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
from zmesh._runtime.store.spill_files import SpillDisk, Spilled
from zmesh._wire.ids import PeerID

LOST, NO_ROOM = -1, -2  # instead of a descriptor: the bytes are lost, or there is no room to read them from disk


@dataclass(slots=True, eq=False)
class _Segment:
    fd: int  # -1 while its bytes are on disk only
    size: int
    producer: PeerID
    file: Spilled | None = None


@dataclass(slots=True, eq=False)
class _Connection:
    socket: socket.socket
    peer: PeerID = b""  # empty before its "hello"
    over: bool = False  # its process has ended; earlier messages may still be read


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
        self._close_fd = close
        self._disk = disk
        self._unmap = unmap
        self._has_memory = has_memory
        self._orders: list[Order] = []
        self.ledger = Spilling(capacity_bytes, disk_bytes_max if disk is not None else 0, self._orders)
        self._segments: dict[int, _Segment] = {}  # {id: segment}
        self._produced: dict[PeerID, dict[int, None]] = {}  # {producer: its segments}; only with at least one
        self._parked: dict[int, tuple[int, int, PeerID]] = {}  # {ID that waits for room: (request, fd, producer)}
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

    def make(self, size: int, producer: PeerID, then: Callable[[int, str], None], *, mapped: bool = False) -> None:
        """Make a segment for the node itself, without pages. It stays in memory until `fill`.

        Args:
            then: called with (segment, "") or (0, the reason), at once or when there is room.
            mapped: `producer` maps it and answers `unmap`.
        """
        segment = int.from_bytes(os.urandom(8)) >> 1  # below 2**63

        def granted(why: str, text: str) -> None:
            if why:
                then(0, text or why)
                return
            try:
                fd = self._memory(size)
            except OSError as error:
                then(0, error.strerror or FULL)
                return
            self._add(segment, _Segment(fd, size, producer), [producer] if mapped else [], held=True)
            then(segment, "")

        self.ledger.room(size, producer, monotonic(), granted)
        self._carry_out()

    @staticmethod
    def _memory(size: int) -> int:
        if descriptors.short(keep=descriptors.LAST):
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        fd = _system.memory_file("zmesh")
        try:
            os.ftruncate(fd, size)
        except OSError as error:
            os.close(fd)
            raise OSError(error.errno, f"{error.strerror}: check `ulimit -f` of the node") from None
        _system.seal(fd)
        return fd

    def _add(self, segment: int, made: _Segment, mappers: list[PeerID], *, held: bool = False) -> None:
        self._segments[segment] = made
        self._produced.setdefault(made.producer, {})[segment] = None
        self.ledger.add(segment, made.size, mappers, monotonic(), held=held)

    def fill(self, segment: int) -> None:
        """Note that a segment of the node holds its object now."""
        self.ledger.unhold(segment, monotonic())
        self._carry_out()

    def reuse(self, segment: int) -> int:
        """Take an unused segment of the node for its next object. Return a descriptor, which the caller closes."""
        self.ledger.hold(segment)
        return os.dup(self._segments[segment].fd)

    def open(self, segment: int, peer: PeerID, then: Callable[[int], None]) -> None:
        """Call `then` with a descriptor of a segment, at once or when it was read from disk.

        Args:
            peer: the process that maps it and answers `unmap`; b"" if none does.
            then: gets the descriptor, which stays open until the segment is dropped, or LOST or NO_ROOM.
        """

        def opened(why: str, text: str) -> None:
            del text
            then(self._segments[segment].fd if not why else LOST if why == GONE else NO_ROOM)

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
        """Close the node's descriptors. The pages are freed with the last mapping. Unknown segments are ignored."""
        for segment in segments:
            self._carry_out()  # earlier orders may concern this segment
            found = self._segments.pop(segment, None)
            if found is not None:
                theirs = self._produced[found.producer]
                del theirs[segment]
                if not theirs:
                    del self._produced[found.producer]
                if self.ledger.drop(segment, monotonic()):
                    self._close(found)
        self._carry_out()

    def _close(self, segment: _Segment) -> None:
        if segment.fd >= 0:
            self._close_fd(segment.fd)
            segment.fd = -1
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
                self._close_fd(found.fd)
                found.fd = -1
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
        self._disk.write(found.fd, nbytes, done)

    def _read(self, segment: int, found: _Segment) -> None:
        def done(error: str, damaged: bool) -> None:
            self.ledger.restored(segment, error, monotonic(), damaged=damaged)
            state = self.ledger.state(segment)
            if not state:
                self._close(found)
            elif state != RESIDENT and found.fd >= 0:
                self._close_fd(found.fd)
                found.fd = -1

        assert self._disk is not None
        assert found.file is not None
        try:
            found.fd = self._memory(found.size)
        except OSError as error:
            done(f"the node cannot create a segment ({error.strerror})", False)
        else:
            self._disk.read(found.file, found.fd, done)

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
        return self.ledger.due(monotonic())

    def look(self) -> None:
        """Check the time limits of the ledger."""
        self.ledger.look(monotonic())
        self._carry_out()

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
        except OSError:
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
        if connection.peer:
            self._gone(connection.peer)
        return [("closed", fd)]

    def _gone(self, peer: PeerID) -> None:
        for segment, (_, _, producer) in list(self._parked.items()):
            if producer == peer:
                self._unpark(segment)
        self.ledger.process_gone(peer, monotonic())

    def _unpark(self, segment: int) -> None:
        """Forget a segment that waits for room."""
        request, kept, _ = self._parked.pop(segment)
        self.ledger.withdraw(request)
        os.close(kept)

    def _accept(self) -> list[tuple[str, int]]:
        try:
            client, _ = self._listener.accept()
        except OSError:
            return []  # the client has ended, or this process may not open more files
        client.setblocking(False)
        if _system.peer_uid(client) != os.geteuid():
            client.close()
            return []
        self._connections[client.fileno()] = _Connection(client)
        return [("opened", client.fileno())]

    def _serve(self, connection: _Connection, data: bytes, fds: list[int]) -> None:
        """Carry out one request. The caller closes `fds`. Raises ValueError if the request is invalid."""
        number, verb, subject = msgpack.unpackb(data)
        peer = connection.peer
        match verb:
            case "hello" if type(subject) is bytes and subject and not peer:
                connection.peer = subject
                self._answer(connection, [number, self.ledger.capacity_bytes])
            case "register" if type(subject) is int and subject not in self._segments and peer:
                if fds and not _system.is_sealed(fds[0]):
                    raise ValueError("a segment that can shrink")
                self._register(connection, number, subject, fds)
            case "unregister" if type(subject) is list:
                mine = self._produced.get(peer, {})
                for segment in subject:
                    if segment in self._parked and self._parked[segment][2] == peer:
                        self._unpark(segment)
                self.drop([segment for segment in subject if type(segment) is int and segment in mine])
            case "open" if type(subject) is int and peer:
                self._open(connection, number, subject)
            case "closed" if type(subject) is list and peer:
                for segment, nbytes in subject:
                    self.ledger.closed(peer, segment, int(nbytes), monotonic())
            case "busy" if type(subject) is list and peer:
                self.closed(peer, (), subject)
            case _:
                raise ValueError("no such request")

    def _register(self, connection: _Connection, number: int, segment: int, fds: list[int]) -> None:
        """Register a client's segment, now or when there is room."""
        if connection.over:
            raise ValueError("a segment of a process that has ended would never be dropped")
        why = descriptors.short(keep=descriptors.LAST)
        if why or not fds or segment in self._parked:  # without `fds`, the node had no descriptor left for it
            self._answer(connection, [number, *self._numbers(why or FULL)])
            return
        kept = fcntl.fcntl(fds[0], fcntl.F_DUPFD_CLOEXEC, 0)
        size, producer = os.fstat(kept).st_size, connection.peer

        def granted(why: str, text: str) -> None:
            self._parked.pop(segment, None)
            if why:
                os.close(kept)
                self._answer(connection, [number, *self._numbers(text or why)])
            else:
                self._add(segment, _Segment(kept, size, producer), [producer])
                self._answer(connection, [number])

        request = self.ledger.room(size, producer, monotonic(), granted)
        if request:
            self._parked[segment] = (request, kept, producer)

    def _open(self, connection: _Connection, number: int, segment: int) -> None:
        """Send a read-only descriptor, now or when the segment was read from disk, or one of a copy if it is full."""

        def opened(why: str, text: str) -> None:
            found = self._segments.get(segment)
            if why == FULL and not text and found is not None and self._disk is not None and self._has_memory():
                self._copy(connection, number, found)
                return
            if why:
                self._answer(connection, [number, why, text])
                return
            assert found is not None
            try:
                fd = _system.reopen_for_reading(found.fd)
            except OSError as error:
                self._answer(connection, [number, FULL, f"the node cannot open it: {error.strerror}"])
                return
            self._answer(connection, [number, found.size], [fd])
            os.close(fd)

        self.ledger.open(segment, connection.peer, monotonic(), opened, copies=self._disk is not None)

    def _copy(self, connection: _Connection, number: int, found: _Segment) -> None:
        """Send a copy of a segment, in memory or on disk. It is memory of that process, and in no book."""
        source = found.file
        if source is None or found.fd >= 0:
            source = Spilled(found.fd, 0, found.size, found.size, packed=False)
        try:
            kept = replace(source, fd=os.dup(source.fd))  # the segment may go meanwhile
            fd = self._memory(found.size)
        except OSError as error:
            self._answer(connection, [number, FULL, f"the node cannot copy it: {error.strerror}"])
            return

        def copied(error: str, damaged: bool) -> None:
            if error:
                self._answer(connection, [number, GONE if damaged else FULL, error])
            else:
                self._answer(connection, [number, found.size, "copy"], [fd])
            self._close_fd(fd)
            self._close_fd(kept.fd)

        assert self._disk is not None
        self._disk.read(kept, fd, copied)

    @staticmethod
    def _answer(connection: _Connection, facts: list[Any], fds: Collection[int] = ()) -> None:
        """Send an answer. A client that has ended, or does not read its answers, is disconnected."""
        try:
            socket.send_fds(connection.socket, [msgpack.packb(facts)], list(fds))
        except OSError:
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
        if self._disk is not None:
            self._disk.close()
