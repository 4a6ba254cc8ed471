"""What a connection leaves on the board of its replica, so that it can go on in another process; see adoption.py."""

import contextlib
import socket
from typing import Any

import zmesh.serve.running.board as board
from zmesh.serve.running.adoption import Protection
from zmesh.serve.running.board import CUT, RECEIVED, ROOM_BYTES, SENT, STATE, WAITS, WHOLE

_NOWHERE = memoryview(bytearray(32)).cast("Q")


class Trace:
    """The trace of one connection. Event loop only.

    Without a protection, or a free slot, it keeps nothing, and the connection ends with the process.

    Args:
        spare: memory for the bytes that have no room on the board.

    Attributes:
        slot: on the board; 0: none.
        numbers: of the slot; without one, such that nobody reads.
        room: the memory into which the socket should read.
        sent: bytes that were written since the connection began, or are written now.
        is_whole: all bytes of the request are here, and it has not begun to run: another replica may have it.
    """

    def __init__(self, protection: Protection | None, spare: memoryview) -> None:
        self._protection = protection
        self._spare = spare
        self._filled = 0  # bytes of the request that were read
        self._received = self.sent = 0  # bytes since the connection began
        self._lose()

    def begin(self, connection: socket.socket, head: bytes | None) -> None:
        """The connection is there. Another process had it before, and has read `head`, if that is not None."""
        if self._protection is None:
            return
        self.slot = self._protection.board.take()
        if self.slot:
            self.numbers, self._whole_room = self._board.numbers(self.slot), self._board.room(self.slot)
            if head is not None:
                self._received, self.sent = board.counts(connection)
                self._received -= len(head)
            self.next_request()
            if head:
                first = head[:ROOM_BYTES]
                self.room[: len(first)] = first
                self.came(len(first))
                self._received += len(head) - len(first)
                self._append(head[ROOM_BYTES:])
        self._protection.keep(connection.fileno(), self.slot)  # last, as the door cuts one whose slot says nothing

    @property
    def _board(self) -> board.Board:
        assert self._protection is not None, "there is a slot"
        return self._protection.board

    def next_request(self) -> None:
        """The next byte begins a request."""
        if self.slot:
            numbers = self.numbers
            numbers[RECEIVED] = self._received
            numbers[SENT] = self.sent
            numbers[STATE] = WAITS
            numbers[WHOLE] = 0  # last: until here the door sees an answer that is whole
            if self._filled == ROOM_BYTES:
                self._board.drop_rest(self.slot)
            self._filled = 0
            self.room = self._whole_room
            self.is_whole = True

    def came(self, number: int) -> memoryview:
        """So many bytes were read into `room`. Return them."""
        room = self.room
        self._received += number
        if room is self._spare:
            self._append(room[:number])
        else:
            self._filled += number
            self.room = room[number:] or self._spare
        return room[:number]

    def _append(self, data: bytes | memoryview) -> None:
        if data and self.is_whole and not self._board.append(self.slot, data):
            self.mix()

    def mix(self) -> None:
        """The board does not have one whole request."""
        self.is_whole = False
        self.numbers[STATE] = CUT
        if self.slot:
            self._board.drop_rest(self.slot)

    def request(self) -> bytes:
        """Return what was read of the request."""
        first = bytes(self._whole_room[: self._filled])
        return first + self._board.rest(self.slot) if self._filled == ROOM_BYTES else first

    def forget(self) -> None:
        """The connection cannot go on elsewhere."""
        if self.slot:
            assert self._protection is not None
            self._protection.forget(self.slot)
            self._lose()

    def passed_on(self) -> None:
        """Another replica has the connection."""
        if self.slot:
            assert self._protection is not None
            self._protection.release(self.slot)
            self._lose()

    def _lose(self) -> None:
        self.slot, self.is_whole = 0, False
        self.numbers, self.room, self._whole_room = _NOWHERE, self._spare, memoryview(b"")

    def end(self, transport: Any) -> None:
        """The connection is closed here. The door's duplicate would keep it open."""
        if self.slot:
            with contextlib.suppress(OSError):
                transport.get_extra_info("socket").shutdown(socket.SHUT_RDWR)
            self.passed_on()
