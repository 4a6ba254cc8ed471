"""Connection failover: the listener holds a duplicate of every connection, and reassigns it if its replica dies.

The dead replica's request journal and the kernel's byte counters show how far it had got:

    the request had not started         another replica runs it
    no response bytes were sent         the same if it is idempotent; otherwise the client gets a 502
    the whole response was sent         the connection continues on another replica
    part of the response was sent       the connection is closed

Serving works without this module. TLS connections are not covered, because their keys die with the replica.
Where the kernel has no byte counters, replicas report no connections, and transfer them to each other directly.
"""

import asyncio
import contextlib
import logging
import os
import socket
import struct
from collections.abc import Callable
from typing import BinaryIO, NamedTuple

from zmesh import _system
from zmesh.serve._server import journal
from zmesh.serve._server.journal import FREE, IDEMPOTENT_METHODS, RETRYABLE, SLOT_DATA_BYTES, WAITING, Slot
from zmesh.serve._server.request_cycle import closing_response

# The first byte of each datagram gives its kind.
HELLO = b"H"  # from a replica: a handle of its process, its application, and the listening socket if it has it
KEEP = b"K"  # from a replica: track this new connection
FORGET = b"F"  # from a replica: stop tracking a connection that can no longer move, such as a WebSocket
MOVE = b"M"  # from a replica: transfer a connection, with the bytes read of its next request
CONNECTION = b"C"  # to a replica: a connection, with the bytes read of its next request
RETRY = b"S"  # like CONNECTION, but a replica died while running that request
SEND_TIMEOUT_S = 0.5  # sending may block, because a socket queues only ten datagrams (net.unix.max_dgram_qlen)
ORPHAN_TIMEOUT_S = 600.0  # how long a connection waits for a replacement replica, which may load a large model
MESSAGE_BYTES_MAX = SLOT_DATA_BYTES + 1024  # a longer message is sent as a file

_log = logging.getLogger("zmesh.serve")
_IN_FILE = b"@"  # stands for a long message, which is in the file whose descriptor comes last
_SLOT = struct.Struct("<I")
_REPLICA_DIED = closing_response("502 Bad Gateway", "the replica died while handling this request, which may have run")
_NO_REPLICA = closing_response("503 Service Unavailable", "the application has no replica to take over this request")


def send_connection(path: str, connection: int, head: bytes, kind: bytes = CONNECTION) -> None:
    """Send a connection to the replica whose socket is at `path`. The caller may then close it.

    Raises:
        OSError: The replica is gone or too busy.
    """
    with _system.datagram_socket() as sender:
        sender.settimeout(SEND_TIMEOUT_S)
        sender.connect(path)
        if _system.CAN_CLOSE_SENT_SOCKETS:
            _send(sender, kind + head, [connection])
        else:
            with _receipt_for(connection) as receipt:
                _send(sender, kind + head, [connection, receipt.fileno()])


def _receipt_for(connection: int) -> BinaryIO:
    """Return the write end of a pipe, and keep a duplicate of a connection until every process has closed that end.

    The receiver closes its copy of the write end once it has the connection. This is for kernels on which the sender
    must keep a socket open while it is in transit.
    """
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, os.dup(connection))
        reader, writer = os.pipe()
        stack.callback(os.close, reader)
        stack.callback(loop.remove_reader, reader)
        loop.add_reader(reader, stack.pop_all().close)
    return open(writer, "wb", buffering=0)


def _send(sender: socket.socket, message: bytes, descriptors: list[int]) -> None:
    if len(message) <= MESSAGE_BYTES_MAX:
        socket.send_fds(sender, [message], descriptors)
        return
    with open(_system.memory_file("request"), "wb") as file:
        file.write(message)
        file.seek(0)
        socket.send_fds(sender, [_IN_FILE], [*descriptors, file.fileno()])


def receive(inbox: socket.socket) -> tuple[bytes, list[int]]:
    """Return a socket's next message and its descriptors. The message is b"" if the descriptors were truncated.

    Raises:
        BlockingIOError: There is no message.
    """
    message, descriptors, flags, _ = socket.recv_fds(inbox, MESSAGE_BYTES_MAX, 3)
    if message != _IN_FILE:
        return message, descriptors
    if flags & socket.MSG_CTRUNC:
        for descriptor in descriptors:
            os.close(descriptor)
        return b"", []
    with open(descriptors.pop(), "rb") as file:
        return file.read(), descriptors


def _close(connection: socket.socket, response: bytes) -> None:
    with connection, contextlib.suppress(OSError):
        if response:
            connection.send(response)
        connection.shutdown(socket.SHUT_RDWR)


class _SlotKey(NamedTuple):
    """Identifies a connection by its slot in a replica's journal."""

    replica: str  # path of the replica's socket
    slot: int


class _Transfer(NamedTuple):
    """A connection that is to be handed to a replica of an application."""

    app: str
    connection: socket.socket
    head: bytes  # the bytes read of its next request
    kind: bytes  # CONNECTION or RETRY


class FailoverManager:
    """The listener's side of failover: tracks connections and recovers them. Use it only from the event loop.

    Args:
        path: Where to bind the socket that receives messages from replicas.
        on_socket: Called with the listening socket when a replica passes it back.
    """

    def __init__(self, path: str, on_socket: Callable[[socket.socket], None]) -> None:
        self._on_socket = on_socket
        self._inbox = _system.datagram_socket()
        self._inbox.bind(path)
        self._inbox.setblocking(False)
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._inbox.fileno(), self._receive)
        self._close_poller = _system.new_poller()  # reports connections that both sides have closed
        self._loop.add_reader(self._close_poller.fileno(), self._forget_closed)
        self._apps: dict[str, str] = {}  # {path of a replica: its application}
        self._processes: dict[int, str] = {}  # {descriptor of a replica's process: path of the replica}
        self._tracked: dict[_SlotKey, socket.socket] = {}
        self._keys: dict[int, _SlotKey] = {}  # {descriptor: key in _tracked}
        self._sockets: dict[str, list[str]] = {}  # {application: paths of its replicas}
        # {inode of a connection: (receiving replica, the transfer)}, until the receiver confirms it. If several
        # replicas die together, one of them may be sent a connection that it never reads.
        self._in_flight: dict[int, tuple[str, _Transfer]] = {}
        # {transfer that waits for a replica: its timeout}. These are only connections that replicas had accepted.
        self._orphans: dict[_Transfer, asyncio.TimerHandle] = {}

    def set_replicas(self, app: str, sockets: list[str]) -> None:
        """Set the sockets of an application's replicas, and deliver the connections that were waiting for one."""
        self._sockets[app] = sockets
        if sockets:
            for orphan in self._orphans_of(app):
                self._orphans.pop(orphan).cancel()
                self._transfer(orphan)

    def app_deleted(self, app: str) -> None:
        """Close the connections that wait for a replica of an application."""
        for orphan in self._orphans_of(app):
            self._reject(orphan)

    def close(self) -> None:
        """Close all sockets and descriptors."""
        for source in (self._inbox, self._close_poller):
            self._loop.remove_reader(source.fileno())
            source.close()
        for process in self._processes:
            self._loop.remove_reader(process)
            os.close(process)
        for connection in self._tracked.values():
            connection.close()
        for _, transfer in self._in_flight.values():
            transfer.connection.close()
        for orphan in list(self._orphans):
            self._reject(orphan)

    def _orphans_of(self, app: str) -> list[_Transfer]:
        return [orphan for orphan in self._orphans if orphan.app == app]

    def _reject(self, orphan: _Transfer) -> None:
        """Close a connection that waits for a replica, with a 503 response if a request was being read."""
        self._orphans.pop(orphan).cancel()
        _close(orphan.connection, _NO_REPLICA if orphan.head else b"")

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
                    if path in self._apps:  # already registered
                        os.close(descriptors[0])
                    else:
                        self._apps[path], self._processes[descriptors[0]] = app, path
                        self._loop.add_reader(descriptors[0], self._on_replica_exit, descriptors[0], path)
                    for listening in descriptors[1:]:
                        self._on_socket(socket.socket(fileno=listening))
                elif kind == KEEP and descriptors:
                    confirmed = self._in_flight.pop(os.fstat(descriptors[0]).st_ino, None)
                    if confirmed is not None:
                        _, transfer = confirmed
                        transfer.connection.close()
                    if not slot:
                        os.close(descriptors[0])
                        continue
                    key = _SlotKey(path, slot)
                    self._drop(key)
                    connection = self._tracked[key] = socket.socket(fileno=descriptors[0])
                    self._keys[connection.fileno()] = key
                    self._close_poller.register(connection.fileno(), 0)
                elif kind == FORGET:
                    self._drop(_SlotKey(path, slot))
                elif kind == MOVE:
                    path, _, destination = path.partition("\n")
                    moved = self._take(_SlotKey(path, slot))
                    if moved is not None:
                        app = self._apps.get(destination) or self._apps[path]
                        self._transfer(_Transfer(app, moved, head, CONNECTION), destination)

    def _drop(self, key: _SlotKey) -> None:
        connection = self._take(key)
        if connection is not None:
            connection.close()

    def _take(self, key: _SlotKey) -> socket.socket | None:
        connection = self._tracked.pop(key, None)
        if connection is not None:
            del self._keys[connection.fileno()]
            self._close_poller.unregister(connection.fileno())
        return connection

    def _forget_closed(self) -> None:
        for descriptor, _ in self._close_poller.poll(0):
            self._drop(self._keys[descriptor])

    def _on_replica_exit(self, process: int, path: str) -> None:
        """Recover the connections of a replica that has exited. After a graceful exit there are none."""
        del self._processes[process]
        self._loop.remove_reader(process)
        os.close(process)
        self._receive()  # process the messages that it sent before it exited
        app = self._apps.pop(path)
        self._sockets[app] = [other for other in self._sockets.get(app, []) if other != path]
        keys = [key for key in self._tracked if key.replica == path]
        with contextlib.suppress(FileNotFoundError):
            slots = journal.read(f"{path}.board", [key.slot for key in keys])
            for key in keys:
                connection = self._take(key)
                assert connection is not None
                self._recover(app, connection, slots[key.slot])
            journal.remove(f"{path}.board")
            os.unlink(path)
        for key in keys:
            self._drop(key)
        for inode, (receiver, transfer) in list(self._in_flight.items()):
            if receiver == path:
                del self._in_flight[inode]
                app, connection, head, kind = transfer
                if not head or kind == RETRY or head.partition(b" ")[0].decode("latin-1") in IDEMPOTENT_METHODS:
                    self._transfer(transfer)
                else:  # it was probably never read, but that is not certain
                    self._abort(app, connection, head, response_started=False)

    def _recover(self, app: str, connection: socket.socket, slot: Slot) -> None:
        """Transfer or abort one connection of a dead replica, according to its journal slot."""
        if slot.state == FREE:
            connection.close()  # the replica had already transferred or closed it
            return
        received, sent = _system.tcp_byte_counts(connection)
        size = received - slot.received
        if slot.response_end and sent == slot.response_end:
            self._transfer(_Transfer(app, connection, b"", CONNECTION))
        elif sent == slot.sent and slot.state in (WAITING, RETRYABLE) and size <= len(slot.data):
            kind = RETRY if slot.state == RETRYABLE else CONNECTION
            self._transfer(_Transfer(app, connection, slot.data[:size], kind))
        else:
            self._abort(app, connection, slot.data, response_started=sent != slot.sent)

    def _abort(self, app: str, connection: socket.socket, request: bytes, *, response_started: bool) -> None:
        """Close a connection, with a 502 response unless a response has already started."""
        line = request[:SLOT_DATA_BYTES].partition(b"\r\n")[0].decode("latin-1")
        _log.error("a replica of %s died while handling the request %r", app, line)
        _close(connection, b"" if response_started else _REPLICA_DIED)

    def _transfer(self, transfer: _Transfer, preferred: str | None = None) -> None:
        """Transfer a connection to a replica of an application, to `preferred` if possible."""
        app, connection, head, kind = transfer
        paths = self._sockets.get(app, [])
        for path in [preferred, *paths] if preferred else list(paths):
            with contextlib.suppress(OSError):
                send_connection(path, connection.fileno(), head, kind)
                if path != preferred:
                    paths.append(paths.pop(0))  # round robin
                self._in_flight[os.fstat(connection.fileno()).st_ino] = path, transfer
                return
        self._orphans[transfer] = self._loop.call_later(ORPHAN_TIMEOUT_S, self._reject, transfer)


class FailoverClient:
    """The replica's side of failover: owns the journal and reports connections. Use it only from the event loop.

    Args:
        listener: Path of the listener's socket.
        path: Path of this replica's socket.
        app: Name of the application.
    """

    def __init__(self, listener: str, path: str, app: str) -> None:
        self.journal = journal.RequestJournal(f"{path}.board")
        self._path = path
        self._app = app
        self._listener_path = listener
        self._listener = _system.datagram_socket()
        self._loop = asyncio.get_running_loop()
        # {slot: descriptor of its connection, or -1 to untrack it}: messages that have not been sent yet.
        # Sending never blocks, because on a busy machine the listener may be slow to drain its queue.
        self._unsent: dict[int, int] = {}
        self._is_tracking = _system.counts_tcp_bytes()

    def register(self, listening: socket.socket | None, connections: dict[int, int]) -> None:
        """Register this replica with the listener, which may have been restarted.

        Args:
            listening: The listening socket, if this replica has it.
            connections: {slot: descriptor} of its connections.

        Raises:
            OSError: The listener is not running.
        """
        self._listener.connect(self._listener_path)
        self._listener.settimeout(SEND_TIMEOUT_S)
        process = _system.watch_this_process()
        try:
            extra = [] if listening is None else [listening.fileno()]
            self._notify(HELLO, 0, [process, *extra], f"{self._path}\n{self._app}")
        finally:
            os.close(process)
            self._listener.setblocking(False)
        self._unsent = connections
        self._flush()

    def keep(self, connection: int, slot: int) -> None:
        """Have the listener track a connection. Its slot must already be written; 0 means that none was free."""
        if slot:
            self._unsent[slot] = connection
            self._flush()
        else:
            with contextlib.suppress(OSError):
                self._notify(KEEP, 0, [connection], self._path)  # slot 0 confirms receipt without tracking

    def move(self, slot: int, destination: str, head: bytes, wait_s: float = 0.0) -> bool:
        """Ask the listener to transfer a connection to another replica, or to a third if that one dies first.

        Returns:
            False if the message could not be sent within `wait_s` seconds.
        """
        if not slot or not self._is_tracking:
            return False
        try:
            self._listener.settimeout(wait_s)
            if slot in self._unsent:
                self._notify(KEEP, slot, [self._unsent[slot]], self._path)
                del self._unsent[slot]
            self._notify(MOVE, slot, [], f"{self._path}\n{destination}", head)
        except OSError:
            return False
        finally:
            self._listener.setblocking(False)
        return True

    def release(self, slot: int) -> None:
        """Free the slot of a connection that was closed or transferred."""
        self._unsent.pop(slot, None)
        self.journal.release(slot)

    def forget(self, slot: int) -> None:
        """Stop tracking a connection that can no longer be transferred."""
        if self._unsent.pop(slot, None) is None:
            self._unsent[slot] = -1
            self._flush()
        self.journal.release(slot)

    def close(self) -> None:
        """Close the socket and remove the journal, on a graceful exit."""
        self._loop.remove_writer(self._listener.fileno())
        self._listener.close()
        journal.remove(f"{self._path}.board")

    def _flush(self) -> None:
        """Send as many pending messages as the listener's queue takes, and the rest when it has space."""
        if not self._is_tracking:
            self._unsent.clear()
            return
        self._loop.remove_writer(self._listener.fileno())
        try:
            while self._unsent:
                slot, connection = next(iter(self._unsent.items()))
                if connection < 0:
                    self._notify(FORGET, slot, [], self._path)
                else:
                    self._notify(KEEP, slot, [connection], self._path)
                del self._unsent[slot]
        except BlockingIOError:
            self._loop.add_writer(self._listener.fileno(), self._flush)
        except OSError:  # the listener has died; its successor gets a new registration
            self._unsent.clear()

    def _notify(self, kind: bytes, slot: int, descriptors: list[int], text: str, head: bytes = b"") -> None:
        _send(self._listener, b"".join([kind, _SLOT.pack(slot), text.encode(), b"\0", head]), descriptors)
