"""Records one connection in the request journal, so that another process can resume it; see failover.py."""

import contextlib
import socket
from typing import Any

from zmesh import _system
from zmesh.serve._server import journal
from zmesh.serve._server.failover import FailoverClient
from zmesh.serve._server.journal import INCOMPLETE, RECEIVED, RESPONSE_END, SENT, SLOT_DATA_BYTES, STATE, WAITING

_DUMMY_COUNTERS = memoryview(bytearray(32)).cast("Q")


class JournalEntry:
    """The journal entry of one connection. Use it only from the event loop.

    Without failover or a free slot, it records nothing, and the connection dies with the process.

    Args:
        spare: A buffer for bytes that do not fit into the slot.

    Attributes:
        slot: Index of its journal slot, or 0 if it has none.
        counters: The slot's counters, or a dummy if it has no slot.
        buffer: The memory into which the socket should read next.
        sent: Total bytes written to the connection, including a write in progress.
        is_transferable: The journal holds every byte read of the request, and the request has not started.
    """

    def __init__(self, failover: FailoverClient | None, spare: memoryview) -> None:
        self._failover = failover
        self._spare = spare
        self._filled = 0  # bytes of the current request in the slot
        self._received = self.sent = 0  # bytes since the connection began
        self._detach()

    def begin(self, connection: socket.socket, head: bytes | None) -> None:
        """Start recording a connection. `head` is what its previous process had read, or None if it is new."""
        if self._failover is None:
            return
        self.slot = self._failover.journal.allocate()
        if self.slot:
            self.counters, self._slot_buffer = self._journal.counters(self.slot), self._journal.buffer(self.slot)
            if head is not None and _system.counts_tcp_bytes():
                self._received, self.sent = _system.tcp_byte_counts(connection)
                self._received -= len(head)
            self.next_request()
            if head:
                first = head[:SLOT_DATA_BYTES]
                self.buffer[: len(first)] = first
                self.commit(len(first))
                self._received += len(head) - len(first)
                self._append_overflow(head[SLOT_DATA_BYTES:])
        # This must come last, because the listener closes a dead replica's connection if its slot is still FREE.
        self._failover.keep(connection.fileno(), self.slot)

    @property
    def _journal(self) -> journal.RequestJournal:
        assert self._failover is not None, "there is a slot"
        return self._failover.journal

    def next_request(self) -> None:
        """Reset the entry, because the next byte starts a new request."""
        if self.slot:
            counters = self.counters
            counters[RECEIVED] = self._received
            counters[SENT] = self.sent
            counters[STATE] = WAITING
            # This must be written last. If the process dies before it, the listener sees a complete response, and
            # ignores the other counters.
            counters[RESPONSE_END] = 0
            if self._filled == SLOT_DATA_BYTES:
                self._journal.drop_overflow(self.slot)
            self._filled = 0
            self.buffer = self._slot_buffer
            self.is_transferable = True

    def commit(self, nbytes: int) -> memoryview:
        """Account for `nbytes` bytes that were read into `buffer`, and return them."""
        filled = self.buffer
        self._received += nbytes
        if filled is self._spare:
            self._append_overflow(filled[:nbytes])
        else:
            self._filled += nbytes
            self.buffer = filled[nbytes:] or self._spare
        return filled[:nbytes]

    def _append_overflow(self, data: bytes | memoryview) -> None:
        if data and self.is_transferable and not self._journal.append(self.slot, data):
            self.mark_incomplete()

    def mark_incomplete(self) -> None:
        """Record that the journal does not hold exactly one complete request."""
        self.is_transferable = False
        self.counters[STATE] = INCOMPLETE
        if self.slot:
            self._journal.drop_overflow(self.slot)

    def request(self) -> bytes:
        """Return the bytes of the request that have been read."""
        first = bytes(self._slot_buffer[: self._filled])
        return first + self._journal.read_overflow(self.slot) if self._filled == SLOT_DATA_BYTES else first

    def forget(self) -> None:
        """Stop recording a connection that can no longer be transferred."""
        if self.slot:
            assert self._failover is not None
            self._failover.forget(self.slot)
            self._detach()

    def release(self) -> None:
        """Release the slot, because the connection was transferred or closed."""
        if self.slot:
            assert self._failover is not None
            self._failover.release(self.slot)
            self._detach()

    def _detach(self) -> None:
        self.slot, self.is_transferable = 0, False
        self.counters, self.buffer, self._slot_buffer = _DUMMY_COUNTERS, self._spare, memoryview(b"")

    def end(self, transport: Any) -> None:
        """Shut down a closed connection, which the listener's duplicate would otherwise keep open."""
        if self.slot:
            with contextlib.suppress(OSError):
                transport.get_extra_info("socket").shutdown(socket.SHUT_RDWR)
            self.release()
