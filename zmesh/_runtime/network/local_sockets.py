"""The ZeroMQ sockets between processes of one host. The sockets between hosts are in mesh_sockets.py.

All connections use ipc:// endpoints in a private directory, which other users cannot open. A client binds a ROUTER
socket, from which workers take the client's tasks. A client also uses DEALER sockets to connect to its node and to the
clients whose tasks it takes. Sending never blocks, and no message is lost while both ends are alive, because flow
control uses credits instead of high-water marks. The sockets are not thread-safe, so their owner must hold a lock.

A message is one frame. Messages to and from other hosts go through the node. Each such message is preceded by a frame
that contains the PeerID of the receiver or sender.

The docstring of this package explains the socket settings.
"""

import contextlib
import errno
import select
from collections.abc import Callable, Container

# Bind `poll` before gevent can patch it. gevent's version would switch greenlets while the reactor's lock is held.
from select import poll as native_poll
from typing import Any

import zmq

from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID
from zmesh.exceptions import NotRunningError

# Use plain integers, because operations on zmq's enum flags are slow, and each round trip would need five such
# operations.
_IN = int(zmq.POLLIN)
_DONTWAIT = int(zmq.DONTWAIT)
_MORE = int(zmq.SNDMORE | zmq.DONTWAIT)
_DEALER, _ROUTER = int(zmq.DEALER), int(zmq.ROUTER)
_ROUTING_ID, _RECONNECT_IVL = int(zmq.ROUTING_ID), int(zmq.RECONNECT_IVL)
_HANDOVER, _MANDATORY = int(zmq.ROUTER_HANDOVER), int(zmq.ROUTER_MANDATORY)
_SNDHWM, _RCVHWM, _LINGER = int(zmq.SNDHWM), int(zmq.RCVHWM), int(zmq.LINGER)
_readable = zmq.backend.zmq_poll  # checks for a pending frame faster than reading the EVENTS option
_send = zmq.backend.Socket.send  # bypasses the overhead of zmq.Socket.send, which checks for draft socket types

# Use pyzmq's low-level socket class. The zmq.Socket wrapper uses enums, warnings and weak sets, which would trigger
# copy-on-write of about 80 memory pages in each forked worker.
_Socket = zmq.backend.Socket
_MORE_FOLLOWS = int(zmq.RCVMORE)
FD, _BLOCKY, _MAX_SOCKETS = int(zmq.FD), int(zmq.BLOCKY), int(zmq.MAX_SOCKETS)

SOCKETS_MAX = 16_384  # socket limit for a node, which may connect to every member; libzmq's default is 1,023
# Socket limit for a driver or worker, which may connect to every actor on its host (at most 4,096). The limit is kept
# low because libzmq initializes a table of this size in every worker.
CLIENT_SOCKETS_MAX = 4_352
FEW_SOCKETS = 8  # with at most this many sockets, read each one instead of polling for the readable ones
SOME_FRAMES = 32  # frames read per socket before a waiting caller checks whether its result has arrived
ALL_FRAMES = 1 << 30
CLOSE_LINGER_MS = 500  # time for an exiting process to send its last results

_ADOPTED = b"adopted"

Deliver = Callable[[PeerID, bytes], None]


def _tune(socket: Any) -> Any:
    socket.set(_SNDHWM, 0)
    socket.set(_RCVHWM, 0)
    socket.set(_LINGER, CLOSE_LINGER_MS)
    return socket


def _receive_all(socket: Any) -> list[bytes]:
    """Return the frames of one message."""
    frames = [socket.recv(_DONTWAIT)]
    while socket.get(_MORE_FOLLOWS):
        frames.append(socket.recv(_DONTWAIT))
    return frames


class ClientSockets:
    """The sockets of a driver or worker. They are created by `open`.

    A ZeroMQ descriptor is edge-triggered, and any operation on its socket can consume the event. A socket is called
    *touched* if it has been used since it was last found empty. A touched socket may hold a frame that no poll will
    report, so the socket must be read before a thread sleeps.

    Args:
        node: PeerID of the node.
        path_of: returns the ipc path of a peer on this host.
    """

    def __init__(self, node: PeerID, path_of: Callable[[PeerID], str]) -> None:
        self._me: PeerID = b""
        self._node_id = node[:NODE_ID_BYTES]
        self._node = node
        self._path_of = path_of
        self._context: Any = None
        self.changed = True  # whether the set of sockets has changed since the last call to `descriptors`
        self._poll: select.poll | None = None  # polls all sockets; reset to None when the set of sockets changes
        # (peer, socket) by descriptor; the ROUTER socket serves many peers, so its peer is b"".
        self._by_fd: dict[int, tuple[PeerID, Any]] = {}
        # Sockets that must be read before the next poll, because using them may have consumed their edge-triggered
        # event. The entries have the same form as in `_by_fd`.
        self._touched: dict[int, tuple[PeerID, Any]] = {}
        self._seen: dict[int, bool] = {}  # descriptors that a poll found readable; some may be closed by now
        # Maps each peer to the (descriptor, DEALER socket) of the outgoing connection. A peer is either the node or a
        # client whose tasks this process takes.
        self._links: dict[PeerID, tuple[int, Any]] = {}
        self._direct_links: Container[NodeID] = ()  # remote nodes to which this process is connected directly
        self._send_direct: Callable[[PeerID, bytes], None] = lambda to, frame: None  # sends over a direct link
        self._before_close: Callable[[], None] = lambda: None  # closes the sockets registered with `adopt`
        self._router: Any = None
        self._router_fd = -1
        # Peers that have connected to this process's ROUTER socket. Messages to them are sent through that socket.
        self._inbound_peers: dict[PeerID, bool] = {}

    def open(self, me: PeerID) -> None:
        """Connect to the node.

        Args:
            me: this process's PeerID, which is used as the routing ID of its outgoing connections.
        """
        self._me = me
        self._context = new_context(sockets_max=CLIENT_SOCKETS_MAX)
        self._dial(self._node)

    def _dial(self, peer: PeerID) -> None:
        link = _tune(_Socket(self._context, _DEALER))
        link.set(_ROUTING_ID, self._me)
        # Disable reconnection: a dead peer never comes back, so retries would only wake ZeroMQ's I/O thread.
        link.set(_RECONNECT_IVL, -1)
        link.connect(f"ipc://{self._path_of(peer)}")
        fd = link.get(FD)
        self._links[peer] = (fd, link)
        self._by_fd[fd] = (peer, link)
        self.changed, self._poll = True, None

    def listen(self) -> None:
        """Bind the ROUTER socket from which workers fetch the tasks that this process submits.

        A worker calls this only when it first submits a task.

        Raises:
            NotRunningError: The node has removed its run directory.
        """
        if self._router is None:
            router = _tune(_Socket(self._context, _ROUTER))
            router.set(_HANDOVER, 1)
            router.set(_MANDATORY, 1)
            try:
                router.bind(f"ipc://{self._path_of(self._me)}")
            except BaseException as error:
                router.close(0)  # otherwise `close` would wait for it forever
                if isinstance(error, zmq.ZMQError) and error.errno == errno.ENOENT:
                    raise NotRunningError("the node ended while this program connected to it: try again") from None
                raise
            self._router = router
            self._router_fd = router.get(FD)
            self._by_fd[self._router_fd] = (b"", router)
            self.changed, self._poll = True, None

    def use_direct_links(
        self, nodes: Container[NodeID], send: Callable[[PeerID, bytes], None], close: Callable[[], None]
    ) -> None:
        """Route messages for the given remote nodes over direct connections instead of through the local node.

        Args:
            nodes: the nodes that have a direct link. The contents change as links open and close.
            send: sends a frame to a peer on one of these nodes.
            close: closes the sockets of the direct links. It is called before the local sockets are closed.
        """
        self._direct_links, self._send_direct, self._before_close = nodes, send, close

    def connect(self, peer: PeerID) -> None:
        """Open a link to a peer of this host. Messages to other hosts go through the node.

        Does nothing if the peer has connected to this process: two connections would not keep messages in order.
        """
        if peer in self._links or peer in self._inbound_peers:
            return
        if peer[:NODE_ID_BYTES] == self._node_id:
            self._dial(peer)

    def disconnect(self, peer: PeerID) -> None:
        """Close the connection to a client whose tasks this worker took. Queued messages are still sent."""
        self._inbound_peers.pop(peer, None)
        fd, link = self._links.pop(peer, (-1, None))
        if link is not None:
            del self._by_fd[fd]
            self._touched.pop(fd, None)
            self._seen.pop(fd, None)
            link.close()
            self.changed, self._poll = True, None

    def send(self, to: PeerID, frame: bytes) -> None:
        """Send one frame. A frame for a dead peer is dropped; the node reports the death separately."""
        entry = self._links.get(to)
        if entry is not None:
            fd, link = entry
            self._touched[fd] = (to, link)
            try:
                link.send(frame, _DONTWAIT)
            except zmq.Again:
                return  # drop the frame: the peer has closed the connection, which is never reopened
        elif to[:NODE_ID_BYTES] != self._node_id:
            if to[:NODE_ID_BYTES] in self._direct_links:
                self._send_direct(to, frame)
            else:
                self.send_by_node(to, frame)
        elif self._router is not None:
            self._touched[self._router_fd] = (b"", self._router)
            try:
                self._router.send(to, _MORE)
                self._router.send(frame, _DONTWAIT)
            except zmq.ZMQError:
                pass

    def send_by_node(self, to: PeerID, frame: bytes) -> None:
        """Send a frame to the local node for forwarding. If the node is dead, the frame is dropped."""
        fd, link = self._links[self._node]
        self._touched[fd] = (self._node, link)
        try:
            link.send(to, _MORE)
            link.send(frame, _DONTWAIT)
        except zmq.Again:
            return  # the node has closed the connection, which is never reopened

    @property
    def context(self) -> Any:
        """The ZeroMQ context that this process's sockets share."""
        return self._context

    def adopt(self, fd: int, drain: Callable[[], None]) -> None:
        """Also poll a socket that another object owns. `drain` is called to read it."""
        self._by_fd[fd] = (_ADOPTED, drain)
        self._touched[fd] = (_ADOPTED, drain)
        self.changed, self._poll = True, None

    def disown(self, fd: int) -> None:
        """Stop polling a socket that was registered with `adopt`, because its owner is closing it."""
        self._by_fd.pop(fd, None)
        self._touched.pop(fd, None)
        self._seen.pop(fd, None)
        self.changed, self._poll = True, None

    def touch(self, fd: int) -> None:
        """Mark a socket as needing to be read, because a send may have consumed its poll event.

        This applies to sockets that were registered with `adopt`.
        """
        entry = self._by_fd.get(fd)
        if entry is not None:
            self._touched[fd] = entry

    def ready(self, fd: int) -> None:
        """Mark a descriptor as readable after a poll, so that `drain_touched` reads it. This method takes no lock."""
        self._seen[fd] = True

    def take_seen(self, deliver: Deliver) -> None:
        """Read one frame from each socket that a poll reported as readable, and mark the socket to be read again."""
        seen = self._seen
        while seen:
            fd, _ = seen.popitem()
            self.take_one(fd, deliver)

    def take_one(self, fd: int, deliver: Deliver) -> bool:
        """Read at most one frame from a socket, and mark it to be read again. Return False if `fd` is no socket."""
        entry = self._by_fd.get(fd)
        if entry is None:
            return False
        peer, socket = self._touched[fd] = entry
        try:
            if peer is _ADOPTED:
                socket()
                return True
            if peer == self._node:
                *source, frame = _receive_all(socket)
                sender = source[0] if source else peer
            elif peer:
                sender, frame = peer, socket.recv(_DONTWAIT)
            else:
                sender = socket.recv(_DONTWAIT)
                frame = socket.recv(_DONTWAIT)
                self._inbound_peers[sender] = True
        except zmq.Again:
            return True
        deliver(sender, frame)
        return True

    def take_some(self, deliver: Deliver, *, of_all: bool) -> None:
        """Read a limited number of frames from each socket that is marked for reading.

        A socket stays marked if more frames remain.

        Args:
            of_all: also read the sockets that are not marked.
        """
        of_all = of_all and not self._poll_many()
        self.take_seen(deliver)
        touched = dict(self._by_fd if of_all else self._touched)
        self._touched.clear()
        for fd, (peer, socket) in touched.items():
            if not self._drain(peer, socket, deliver, SOME_FRAMES) and fd in self._by_fd:
                self._touched[fd] = (peer, socket)

    def drain_touched(self, deliver: Deliver) -> None:
        """Read all frames from the sockets that were found readable, or that were used since they were last read.

        The other sockets can be skipped, because the next poll will report their frames.
        """
        self.take_seen(deliver)
        touched = self._touched
        while touched:
            _, (peer, socket) = touched.popitem()
            self._drain(peer, socket, deliver)

    @property
    def touched(self) -> bool:
        """Whether a socket must be read before the next poll, because its edge-triggered event may have been lost.

        Sockets that turn out to be empty are unmarked here. Most are empty, so this usually saves a reactor iteration.
        """
        touched = self._touched
        while touched:
            fd, entry = touched.popitem()
            peer, socket = entry
            if peer is _ADOPTED or socket.closed or _readable([(socket, _IN)], 0):
                touched[fd] = entry
                return True
        return False

    def drain(self, deliver: Deliver) -> None:
        """Read all sockets until they are empty."""
        if not self._poll_many():
            self._touched.clear()
            self._seen.clear()
            for peer, socket in list(self._by_fd.values()):
                self._drain(peer, socket, deliver)
        # Reading a socket that was registered with `adopt` may have consumed another socket's poll event, so read those
        # sockets again.
        self.drain_touched(deliver)

    def _poll_many(self) -> bool:
        """Poll for readable sockets if there are more than FEW_SOCKETS. Return whether the poll was done."""
        if len(self._by_fd) <= FEW_SOCKETS:
            return False
        if self._poll is None:
            self._poll = native_poll()
            for fd in self._by_fd:
                self._poll.register(fd, select.POLLIN)
        for fd, _ in self._poll.poll(0):
            self._seen[fd] = True
        return True

    def _drain(self, peer: PeerID, socket: Any, deliver: Deliver, frames_max: int = ALL_FRAMES) -> bool:
        """Read up to `frames_max` frames from a socket. Return True if the socket was found empty."""
        if peer is _ADOPTED:
            socket()
            return True
        item = [(socket, _IN)]
        for _ in range(frames_max):
            if socket.closed or not _readable(item, 0):
                return True
            if peer == self._node:
                *source, frame = _receive_all(socket)
                deliver(source[0] if source else peer, frame)
            elif peer:
                deliver(peer, socket.recv(_DONTWAIT))
            else:
                sender = socket.recv(_DONTWAIT)
                self._inbound_peers[sender] = True
                deliver(sender, socket.recv(_DONTWAIT))
        return False

    def descriptors(self) -> list[int]:
        """Return the descriptors to poll. They are edge-triggered, so call `drain` before each poll."""
        self.changed = False
        return list(self._by_fd)

    def close(self, linger_ms: int = CLOSE_LINGER_MS) -> None:
        """Close all sockets, waiting up to `linger_ms` for queued messages to be sent."""
        self._before_close()
        for peer, socket in self._by_fd.values():
            if peer is not _ADOPTED:
                socket.close(linger_ms)
        self._context.term()


def new_context(io_threads: int = 1, sockets_max: int = SOCKETS_MAX) -> Any:
    """Return a context whose sockets do not prevent a process from exiting."""
    context = zmq.Context(io_threads=io_threads)
    context.set(_BLOCKY, 0)
    context.set(_MAX_SOCKETS, sockets_max)
    return context


class NodeSocket:
    """The node's ROUTER, to which all clients of the host connect.

    Attributes:
        is_touched: Whether `drain` is due: the descriptor was readable, or a send may have consumed its event.
    """

    def __init__(self, path: str) -> None:
        self._context = new_context()
        self._router = _tune(self._context.socket(zmq.ROUTER))
        self._router.router_handover = True
        self._router.router_mandatory = True
        self._router.bind(f"ipc://{path}")
        self.is_touched = True

    def fileno(self) -> int:
        """Return the descriptor to poll. It is edge-triggered, so do not wait for it while `is_touched` is true."""
        descriptor: int = self._router.getsockopt(zmq.FD)
        return descriptor

    def ready(self, fd: int) -> None:
        """Record that the descriptor is readable."""
        self.is_touched = True

    def send(self, to: PeerID, frame: bytes) -> None:
        """Send one frame. If the client is dead, the frame is dropped."""
        self.is_touched = True
        with contextlib.suppress(zmq.ZMQError):
            _send(self._router, to, _MORE)
            _send(self._router, frame, _DONTWAIT)

    def relay(self, to: PeerID, source: PeerID, frame: bytes) -> None:
        """Deliver a frame that a peer on another host has sent to a local client."""
        self.is_touched = True
        with contextlib.suppress(zmq.ZMQError):
            _send(self._router, to, _MORE)
            _send(self._router, source, _MORE)
            _send(self._router, frame, _DONTWAIT)

    def drain(self, deliver: Deliver, forward: Callable[[PeerID, PeerID, bytes], None], frames_max: int = 1024) -> None:
        """Read up to `frames_max` messages from local clients.

        Args:
            deliver: called with (client, frame) for each message to the node itself.
            forward: called with (client, receiver, frame) for each message to another host.
        """
        router = self._router
        item = [(router, _IN)]
        for _ in range(frames_max):
            if not _readable(item, 0):
                self.is_touched = False
                return
            parts = _receive_all(router)
            if len(parts) == 2:
                client, frame = parts
                deliver(client, frame)
            elif len(parts) == 3:
                client, to, frame = parts
                forward(client, to, frame)

    def close(self) -> None:
        """Close the socket, discarding unsent messages."""
        self._router.close(linger=0)
        self._context.term()
