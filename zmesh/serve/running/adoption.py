"""Connections that outlive their replica. The door has a duplicate of each, and gives them to others when one dies.

Whether the dead replica had answered is known from its board, and from the kernel's count of the bytes that left:

    the request had not begun to run    another replica runs it
    nothing of the answer left          the same, if it may run twice; else a 502 says what happened
    all of it left                      the connection goes on
    a part of it                        the connection is cut

All else works without this module. Connections with TLS are not kept, as their keys die with the replica.
"""

import asyncio
import contextlib
import logging
import os
import select
import socket
import struct
from collections.abc import Callable

import zmesh.serve.running.board as board
from zmesh import _linux
from zmesh.serve.running.board import AGAIN, FREE, ROOM_BYTES, TWICE, WAITS, Slot
from zmesh.serve.running.exchange import last_answer

HELLO = b"H"  # from a replica: its process, the name of its application, and the socket that listens if it has it
KEEP = b"K"  # it has a new connection
FORGET = b"F"  # a connection is a websocket now, and cannot go on elsewhere
MOVE = b"M"  # a connection should go to another replica, with the bytes that were read of its next request
CONNECTION = b"C"  # to a replica: a connection, with the bytes that were read of its next request
SECOND_TRY = b"S"  # the same, but a replica has died of that request
SEND_S = 0.5  # a socket takes ten messages before its owner has to read them (net.unix.max_dgram_qlen)
MESSAGE_BYTES_MAX = ROOM_BYTES + 1024  # a longer one is sent as a file

_log = logging.getLogger("zmesh.serve")
_IN_FILE = b"@"  # the message is in the file whose descriptor comes last
_SLOT = struct.Struct("<I")
_LOST = last_answer("502 Bad Gateway", "the process that had this request died. The request may have run")


def give(path: str, connection: int, head: bytes, kind: bytes = CONNECTION) -> None:
    """Send a connection to the replica whose socket lies at `path`.

    Raises:
        OSError: the replica is not there, or has too much to do.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.settimeout(SEND_S)
        sender.connect(path)
        _send(sender, kind + head, [connection])


def _send(sender: socket.socket, message: bytes, descriptors: list[int]) -> None:
    if len(message) <= MESSAGE_BYTES_MAX:
        socket.send_fds(sender, [message], descriptors)
        return
    with open(_linux.memfd_create("request"), "wb") as file:
        file.write(message)
        file.seek(0)
        socket.send_fds(sender, [_IN_FILE], [*descriptors, file.fileno()])


def receive(inbox: socket.socket) -> tuple[bytes, list[int]]:
    """Return the next message of a socket, and the descriptors that came with it. Without room for these it is b"".

    Raises:
        BlockingIOError: there is none.
    """
    message, descriptors, flags, _ = socket.recv_fds(inbox, MESSAGE_BYTES_MAX, 2)
    if message != _IN_FILE:
        return message, descriptors
    if flags & socket.MSG_CTRUNC:
        for descriptor in descriptors:
            os.close(descriptor)
        return b"", []
    with open(descriptors.pop(), "rb") as file:
        return file.read(), descriptors


class Adoption:
    """The door's part. Event loop only.

    Args:
        path: where the socket for the news of replicas should lie.
        offered: called with the socket that listens, when a replica has it.
    """

    def __init__(self, path: str, offered: Callable[[socket.socket], None]) -> None:
        self._offered = offered
        self._inbox = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._inbox.bind(path)
        self._inbox.setblocking(False)
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._inbox.fileno(), self._receive)
        self._closed = select.epoll()  # tells which connections both sides have closed
        self._loop.add_reader(self._closed.fileno(), self._forget_closed)
        self._apps: dict[str, str] = {}  # {path of a replica: its application}
        self._processes: dict[int, str] = {}  # {descriptor of a replica's process: path of the replica}
        self._kept: dict[tuple[str, int], socket.socket] = {}  # {(path of a replica, slot): connection}
        self._keys: dict[int, tuple[str, int]] = {}  # {descriptor: key in _kept}
        self._sockets: dict[str, list[str]] = {}  # {application: paths of its replicas}
        # {inode of a connection: (path of the replica that was given it, what to give)}, until the replica keeps it. If
        # several die together, one of them may be given what it never reads.
        self._given: dict[int, tuple[str, str, socket.socket, bytes, bytes]] = {}
        self._orphans: dict[str, list[tuple[socket.socket, bytes, bytes]]] = {}  # {application: what to give, later}

    def replicas(self, app: str, sockets: list[str]) -> None:
        """Take in where the replicas of an application are."""
        self._sockets[app] = sockets
        if sockets:
            for orphan in self._orphans.pop(app, []):
                self._pass_on(app, *orphan)

    def close(self) -> None:
        """Close all."""
        for one in (self._inbox, self._closed):
            self._loop.remove_reader(one.fileno())
            one.close()
        for process in self._processes:
            self._loop.remove_reader(process)
            os.close(process)
        for connection in (*self._kept.values(), *(one[2] for one in self._given.values())):
            connection.close()

    def _receive(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while True:
                data, descriptors = receive(self._inbox)
                if not data:
                    continue
                text, _, head = data[1 + _SLOT.size :].partition(b"\0")
                kind, (slot,), path = data[:1], _SLOT.unpack_from(data, 1), text.decode()
                if kind == HELLO and descriptors:
                    path, _, app = path.partition("\n")
                    if path in self._apps:  # it has greeted before
                        os.close(descriptors[0])
                    else:
                        self._apps[path], self._processes[descriptors[0]] = app, path
                        self._loop.add_reader(descriptors[0], self._died, descriptors[0], path)
                    for listening in descriptors[1:]:
                        self._offered(socket.socket(fileno=listening))
                elif kind == KEEP and descriptors:
                    given = self._given.pop(os.fstat(descriptors[0]).st_ino, None)
                    if given is not None:
                        given[2].close()
                    if not slot:
                        os.close(descriptors[0])
                        continue
                    self._drop((path, slot))
                    connection = self._kept[path, slot] = socket.socket(fileno=descriptors[0])
                    self._keys[connection.fileno()] = (path, slot)
                    self._closed.register(connection.fileno(), 0)
                elif kind == FORGET:
                    self._drop((path, slot))
                elif kind == MOVE:
                    path, _, other = path.partition("\n")
                    moving = self._take((path, slot))
                    if moving is not None:
                        self._pass_on(self._apps.get(other) or self._apps[path], moving, head, CONNECTION, other)

    def _drop(self, key: tuple[str, int]) -> None:
        connection = self._take(key)
        if connection is not None:
            connection.close()

    def _take(self, key: tuple[str, int]) -> socket.socket | None:
        connection = self._kept.pop(key, None)
        if connection is not None:
            del self._keys[connection.fileno()]
            self._closed.unregister(connection.fileno())
        return connection

    def _forget_closed(self) -> None:
        for descriptor, _ in self._closed.poll(0):
            self._drop(self._keys[descriptor])

    def _died(self, process: int, path: str) -> None:
        """A replica has ended. If it was not killed, it has given its connections away."""
        del self._processes[process]
        self._loop.remove_reader(process)
        os.close(process)
        self._receive()  # what it still said
        app = self._apps.pop(path)
        self._sockets[app] = [one for one in self._sockets.get(app, []) if one != path]
        keys = [key for key in self._kept if key[0] == path]
        with contextlib.suppress(FileNotFoundError):
            slots = board.read(f"{path}.board", [slot for _, slot in keys])
            for key in keys:
                connection = self._take(key)
                assert connection is not None
                self._settle(app, connection, slots[key[1]])
            board.remove(f"{path}.board")
            os.unlink(path)
        for key in keys:
            self._drop(key)
        for inode, (receiver, app, connection, head, kind) in list(self._given.items()):
            if receiver == path:
                del self._given[inode]
                if not head or kind == SECOND_TRY or head.partition(b" ")[0].decode("latin-1") in TWICE:
                    self._pass_on(app, connection, head, kind)
                else:  # most likely it was never read, but nobody knows
                    self._give_up(app, connection, head, begun=False)

    def _settle(self, app: str, connection: socket.socket, slot: Slot) -> None:
        """Decide what becomes of a connection."""
        if slot.state == FREE:
            connection.close()  # another process has it, or none
            return
        received, sent = board.counts(connection)
        size = received - slot.received
        if slot.whole and sent == slot.whole:
            self._pass_on(app, connection, b"", CONNECTION)
        elif sent == slot.sent and slot.state in (WAITS, AGAIN) and size <= len(slot.data):
            self._pass_on(app, connection, slot.data[:size], SECOND_TRY if slot.state == AGAIN else CONNECTION)
        else:
            self._give_up(app, connection, slot.data, begun=sent != slot.sent)

    def _give_up(self, app: str, connection: socket.socket, request: bytes, *, begun: bool) -> None:
        """Cut a connection, and say why unless an answer has begun."""
        line = request[:ROOM_BYTES].partition(b"\r\n")[0].decode("latin-1")
        _log.error("a replica of %s has died with the request %r", app, line)
        with contextlib.suppress(OSError):
            if not begun:
                connection.send(_LOST)
            connection.shutdown(socket.SHUT_RDWR)
        connection.close()

    def _pass_on(self, app: str, connection: socket.socket, head: bytes, kind: bytes, first: str = "") -> None:
        """Give a connection to a replica of an application: to `first`, if that lives."""
        paths = self._sockets.get(app, [])
        for path in [first, *paths] if first else list(paths):
            with contextlib.suppress(OSError):
                give(path, connection.fileno(), head, kind)
                if path != first:
                    paths.append(paths.pop(0))  # the next one gets the next
                self._given[os.fstat(connection.fileno()).st_ino] = path, app, connection, head, kind
                return
        self._orphans.setdefault(app, []).append((connection, head, kind))


class Protection:
    """The replica's part: tells the door of connections, and has the board. Event loop only.

    Args:
        door: path of the door's socket.
        path: of the socket of this replica.
        app: name of the application.
    """

    def __init__(self, door: str, path: str, app: str) -> None:
        self.board = board.Board(f"{path}.board")
        self._path = path
        self._app = app
        self._news = door
        self._door = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._loop = asyncio.get_running_loop()
        # {slot: descriptor of its connection, -1: the door should forget it}. The door has not heard of these yet.
        # Nobody waits for it: on a busy machine it may take long to read its ten messages.
        self._unsaid: dict[int, int] = {}

    def greet(self, listening: socket.socket | None, kept: dict[int, int]) -> None:
        """Tell a door, which may be a new one, of this replica.

        Args:
            listening: the socket that listens, if this replica has it.
            kept: {slot: descriptor} of its connections.

        Raises:
            OSError: there is no door.
        """
        self._door.connect(self._news)
        self._door.settimeout(SEND_S)
        process = _linux.pidfd_open(os.getpid())
        try:
            known = [] if listening is None else [listening.fileno()]
            self._tell(HELLO, 0, [process, *known], f"{self._path}\n{self._app}")
        finally:
            os.close(process)
            self._door.setblocking(False)
        self._unsaid = kept
        self._say()

    def keep(self, connection: int, slot: int) -> None:
        """Let a connection outlive this process. Its slot is written already; 0: there was none left."""
        if slot:
            self._unsaid[slot] = connection
            self._say()
        else:
            with contextlib.suppress(OSError):
                self._tell(KEEP, 0, [connection], self._path)  # it has arrived

    def move(self, slot: int, other: str, head: bytes, wait_s: float = 0.0) -> bool:
        """Have the door give a connection to another replica, or if that dies meanwhile to a third.

        Returns:
            Whether it will: not if it has no room for a message within `wait_s`.
        """
        if not slot:
            return False
        try:
            self._door.settimeout(wait_s)
            if slot in self._unsaid:
                self._tell(KEEP, slot, [self._unsaid[slot]], self._path)
                del self._unsaid[slot]
            self._tell(MOVE, slot, [], f"{self._path}\n{other}", head)
        except OSError:
            return False
        finally:
            self._door.setblocking(False)
        return True

    def release(self, slot: int) -> None:
        """A connection has ended, or another replica has it."""
        self._unsaid.pop(slot, None)
        self.board.release(slot)

    def forget(self, slot: int) -> None:
        """A connection cannot go on elsewhere."""
        if self._unsaid.pop(slot, None) is None:
            self._unsaid[slot] = -1
            self._say()
        self.board.release(slot)

    def close(self) -> None:
        """This replica ends in good order."""
        self._loop.remove_writer(self._door.fileno())
        self._door.close()
        board.remove(f"{self._path}.board")

    def _say(self) -> None:
        """Tell the door what it has room for, and the rest when it has more."""
        self._loop.remove_writer(self._door.fileno())
        try:
            while self._unsaid:
                slot, connection = next(iter(self._unsaid.items()))
                if connection < 0:
                    self._tell(FORGET, slot, [], self._path)
                else:
                    self._tell(KEEP, slot, [connection], self._path)
                del self._unsaid[slot]
        except BlockingIOError:
            self._loop.add_writer(self._door.fileno(), self._say)
        except OSError:  # the door has died: the next one is greeted
            self._unsaid.clear()

    def _tell(self, kind: bytes, slot: int, descriptors: list[int], text: str, head: bytes = b"") -> None:
        _send(self._door, b"".join([kind, _SLOT.pack(slot), text.encode(), b"\0", head]), descriptors)
