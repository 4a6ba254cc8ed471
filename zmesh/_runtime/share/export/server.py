"""Carries out the requests of all hosts, each host's in their order."""

import errno
import os
from collections.abc import Callable
from typing import Any

from zmesh._runtime.share import protocol
from zmesh._runtime.share.export.files import Files
from zmesh._runtime.share.export.sender import Holders, Read, Sender
from zmesh._runtime.share.export.session import Session
from zmesh._runtime.share.export.tree import Tree
from zmesh._runtime.share.protocol import BLOCK_BYTES, ExplainedError, error_message, error_of

POLL_S = 0.5
FRAME_MESSAGES_MAX = 32
_CHANGE_DIRECTORIES = ("change", "remove", "rename")
_EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)


class Server:
    """The export of one program.

    Args:
        send: Called with a node and a frame. An empty frame says that the node has no session.
    """

    def __init__(self, tree: Tree, machine: str, holders: Holders, send: Callable[[bytes, bytes], None]) -> None:
        self._tree = tree
        self._machine = machine
        self._send = send
        self._files = Files(tree)
        self._sender = Sender(holders, self._reply)
        self._sessions: dict[bytes, Session] = {}
        self._replies: dict[bytes, list[list[Any]]] = {}

    def receive(self, node: bytes, frame: bytes, now: float) -> None:
        """Handle a frame. An empty or invalid one ends the host's session."""
        try:
            requests = protocol.decode(frame, protocol.TO_EXPORT)
        except ValueError:
            self._end(node)
            if frame:
                self._send(node, b"")
            return
        self._tree.leave()
        for name, number, *arguments in requests:
            if name == "begin":
                self._end(node)
                self._sessions[node] = Session(node, self._tree, self._files)
            elif node in self._sessions:
                self._handle(node, name, number, arguments, now)
            if name in _CHANGE_DIRECTORIES:
                self._tree.leave()
        if requests and node not in self._sessions:
            self._send(node, b"")

    def poll(self, now: float) -> float | None:
        """Send what is ready. Return the seconds after which to call this again, or None."""
        self._sender.poll(now)
        while self._replies:
            node, replies = self._replies.popitem()
            self._send(node, protocol.encode(replies))
        self._tree.leave()
        return POLL_S if self._sender.is_waiting else None

    def _reply(self, node: bytes, message: list[Any]) -> None:
        replies = self._replies.setdefault(node, [])
        replies.append(message)
        if len(replies) >= FRAME_MESSAGES_MAX or protocol.is_large_block(message[-1]):
            self._send(node, protocol.encode(self._replies.pop(node)))

    def _end(self, node: bytes) -> None:
        if node in self._sessions:
            self._sessions.pop(node).end()

    def _handle(self, node: bytes, name: str, number: int, arguments: list[Any], now: float) -> None:
        reply = None
        try:
            if name == "read":
                self._read(node, number, now, *arguments)
            elif name == "received":
                self._sender.received(node, arguments[0], now)
            elif name == "unresponsive":
                self._sender.avoid(arguments[0], now)
            else:
                reply = ["reply", number, getattr(self._sessions[node], name)(*arguments)]
        except OSError as error:
            if error.errno in _EXHAUSTED:
                note = f"The program's machine cannot serve its shared directories: {error.strerror}"
                error = ExplainedError(error.errno, note, fails_task=True)
            reply = error_message(number, error)
        except (ValueError, OverflowError, LookupError):  # an argument is out of range
            reply = error_message(number, error_of(errno.EINVAL))
        if reply and number:
            self._reply(node, reply)

    def _read(self, node: bytes, number: int, now: float, handle: int, index: int, may_forward: bool) -> None:
        session, offset = self._sessions[node], index * BLOCK_BYTES
        if not 0 <= offset < protocol.END - BLOCK_BYTES:
            raise error_of(errno.EINVAL)
        opened = session.file(handle)
        attributes = opened.attributes()
        version = attributes.version
        key = protocol.block_key(self._machine, version + opened.path, index) if version == opened.version else b""

        def load() -> tuple[bytes, bytes]:
            file = session.file(handle)  # it may have been closed since
            data = os.pread(file.fd, BLOCK_BYTES, offset)
            return key if key and file.attributes().version == version else b"", data

        self._sender.read(Read(node, number, may_forward, key, load), attributes.size - offset, now)
