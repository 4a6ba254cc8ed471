"""Carries out the requests of all hosts, each host's in their order."""

import errno
import os
from collections.abc import Callable
from math import inf
from typing import Any

from zmesh._core.exit_limits import END_S
from zmesh._runtime.share import protocol
from zmesh._runtime.share.export.files import Files
from zmesh._runtime.share.export.holders import HolderFile
from zmesh._runtime.share.export.leases import Leases
from zmesh._runtime.share.export.sender import Read, Sender
from zmesh._runtime.share.export.session import Session
from zmesh._runtime.share.export.surveys import Surveys
from zmesh._runtime.share.export.tree import Tree
from zmesh._runtime.share.export.versions import Versions
from zmesh._runtime.share.protocol import BLOCK_BYTES, ExplainedError, error_message, error_of

POLL_S = 0.5
FRAME_MESSAGES_MAX = 128
NAMED_FILES_MAX = 10
_CHANGE_DIRECTORIES = ("change", "remove", "rename")
_LEAVE_NO_CACHE = ("outdated", "publish", "received", "close")
_EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)


class Server:
    """The export of one program.

    Args:
        send: Called with a node and a frame. An empty frame says that the node has no session.
        has_local_workers: Whether workers may change the directories without going through the export.
    """

    def __init__(
        self,
        tree: Tree,
        versions: Versions,
        holders: HolderFile,
        send: Callable[[bytes, bytes], None],
        *,
        has_local_workers: bool = False,
    ) -> None:
        self._has_local_workers = has_local_workers
        self._tree = tree
        self._versions = versions
        self._send = send
        self._files = Files(tree, versions)
        self._sender = Sender(holders, self._reply)
        self._surveys = Surveys(tree, self._files)
        self._leases = Leases(self._reply)
        self._sessions: dict[bytes, Session] = {}
        self._replies: dict[bytes, list[list[Any]]] = {}
        self._written_s: dict[bytes, float] = {}  # when each host with a session last wrote

    def being_written(self, nodes: list[bytes], now: float) -> list[str]:
        """Name the files that some hosts are writing. Between two files, that is just "a file"."""
        paths = [path for node in nodes if node in self._sessions for path in self._sessions[node].being_written()]
        if not paths and any(now < self._written_s.get(node, -inf) + END_S for node in nodes):
            return ["a file"]
        return [*map(protocol.shown, paths[:NAMED_FILES_MAX])]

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
                self._reply(node, ["reply", number, self._has_local_workers])
            elif name == "direct":
                self._note_local_workers()
            elif node in self._sessions:
                self._handle(node, name, number, arguments, now)
            if name in _CHANGE_DIRECTORIES:
                self._tree.leave()
        if requests and node not in self._sessions:
            self._send(node, b"")

    def _note_local_workers(self) -> None:
        if not self._has_local_workers:
            self._has_local_workers = True
            for node in self._sessions:
                self._reply(node, ["direct"])

    def poll(self, now: float) -> float | None:
        """Send what is ready. Return the seconds after which to call this again, or None."""
        self._sender.poll(now)
        timeout_s = self._leases.poll(now)
        while self._replies:
            node, replies = self._replies.popitem()
            self._send(node, protocol.encode(replies))
        self._tree.leave()
        return min(POLL_S, timeout_s or POLL_S) if self._sender.is_waiting else timeout_s

    def _reply(self, node: bytes, message: list[Any]) -> None:
        replies = self._replies.setdefault(node, [])
        replies.append(message)
        if len(replies) >= FRAME_MESSAGES_MAX or protocol.is_large_block(message[-1]):
            self._send(node, protocol.encode(self._replies.pop(node)))

    def _end(self, node: bytes) -> None:
        self._written_s.pop(node, None)
        if node in self._sessions:
            self._sessions.pop(node).end()

    def _handle(self, node: bytes, name: str, number: int, arguments: list[Any], now: float) -> None:
        session, reply = self._sessions[node], None
        sequence = arguments.pop(0) if name in protocol.CHANGES else 0
        is_late = name in protocol.CONFIRMED_LATE
        if is_late:
            self._written_s[node] = now
        if name not in _LEAVE_NO_CACHE:
            self._leases.renew(node, now)
        try:
            session.check_sequence(sequence)
            if name == "survey":
                reply = ["reply", number, self._surveys.survey(*arguments)]
            elif name == "pack":
                self._pack(node, number, now, *arguments)
            elif name == "look":
                reply = ["reply", number, self._surveys.look(self._confirmed(*arguments))]
            elif name == "publish":
                self._leases.publish(node, number, now)
            elif name == "outdated":
                self._leases.confirmed(node, *arguments)
            elif name == "read":
                self._read(node, number, now, *arguments)
            elif name == "received":
                self._sender.received(node, arguments[0], now)
            elif name == "unresponsive":
                self._sender.avoid(arguments[0], now)
            else:
                reply = ["reply", number, getattr(session, name)(*map(self._confirmed, arguments))]
        except Exception as cause:
            error = _as_error(cause)
            reply = error_message(number, error)
            if is_late and sequence:
                session.end_sequence(sequence, error)
        if reply and number:
            self._reply(node, reply)

    def _confirmed(self, argument: Any) -> Any:
        return self._tree.confirm(*argument) if type(argument) is list else argument

    def _pack(
        self, node: bytes, number: int, now: float, place: object, names: list[Any], known: bytes, may_forward: bool
    ) -> None:
        def load() -> tuple[bytes, bytes, object]:
            try:
                data, stamps = self._surveys.pack(self._confirmed(place), names)
            except Exception as cause:
                raise _as_error(cause) from None
            return self._versions.key_of(data), data, stamps

        self._sender.read(Read(node, number, may_forward, load, known), BLOCK_BYTES * (len(names) > 1), now)

    def _read(self, node: bytes, number: int, now: float, handle: int, index: int, may_forward: bool) -> None:
        session, offset = self._sessions[node], index * BLOCK_BYTES
        if not 0 <= offset < protocol.END - BLOCK_BYTES:
            raise error_of(errno.EINVAL)

        def load() -> tuple[bytes, bytes, object]:
            data = os.pread(session.file(handle).fd, BLOCK_BYTES, offset)  # it may have been closed since
            return self._versions.key_of(data), data, None

        self._sender.read(Read(node, number, may_forward, load), session.file(handle).attributes().size - offset, now)


def _as_error(cause: Exception) -> OSError:
    """Return the error with which an exception fails its request."""
    if isinstance(cause, ValueError | OverflowError | LookupError):  # an argument is out of range
        return error_of(errno.EINVAL)
    if not isinstance(cause, OSError):
        number, problem = errno.EIO, f"{type(cause).__name__}: {cause}".removesuffix(": ")
    elif cause.errno in _EXHAUSTED:
        number, problem = cause.errno, str(cause.strerror)
    else:
        return cause
    note = f"The program's machine cannot serve a request for its shared directories: {problem}"
    return ExplainedError(number, note, fails_task=True)
