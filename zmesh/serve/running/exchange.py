"""One request of HTTP with its answer, as an ASGI app receives and sends them.

Headers that tell the length of the body leave with its first part, so a short answer is one packet. Those of a stream
leave at once.

Source: the specification of ASGI, "HTTP & WebSocket ASGI Message Format", version 2.4.
"""

import asyncio
import contextlib
import logging
import os
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import IO, TYPE_CHECKING, Any

from zmesh._tracebacks import shorten

if TYPE_CHECKING:
    from zmesh.serve.running.protocol import Connection

_LINES = {one.value: b"HTTP/1.1 %d %b" % (one.value, one.phrase.encode()) for one in HTTPStatus}
_FRAMING = frozenset((b"content-length", b"connection", b"transfer-encoding"))
_IN_NAMES = b"!#$%&'*+-.^_`|~0123456789abcdefghijklmnopqrstuvwxyz"  # Source: RFC 9110, 5.6.2
_IN_VALUES = bytes([9, *range(32, 127), *range(128, 256)])  # Source: RFC 9110, 5.5
_WITHOUT_BODY = (204, 304)  # Source: RFC 9112, 6.3
SPOOLED_BYTES_MAX = 1_000_000_000  # of all bodies in the files of a replica; beyond it a request reads its own
PIECE_BYTES = 256 * 1024  # an app receives so much of such a file at a time
_FAILED = b"Internal Server Error"

_log = logging.getLogger("zmesh.serve")


def last_answer(status: str, text: str) -> bytes:
    """Return an answer that no application gives, and after which the connection is closed. The text is ASCII."""
    head = f"HTTP/1.1 {status}\r\ncontent-type: text/plain\r\ncontent-length: {len(text)}\r\nconnection: close\r\n\r\n"
    return (head + text).encode()


def ends_response(message: Any) -> bool:
    """Return whether an ASGI message is the last one of an HTTP response."""
    return message["type"] == "http.response.body" and not message.get("more_body")


def log_failure(text: str, error: Exception) -> None:
    """Log an exception of the user's code, with a traceback that begins there."""
    whole = error.__traceback__
    shorten(error)
    if error.__traceback__ is None:  # it was raised by zmesh
        BaseException.with_traceback(error, whole)  # it may be a frozen dataclass
    _log.error("%s", text, exc_info=error)


class Spool:
    """The beginning of a large body, in a temporary file without a name. Event loop only.

    Attributes:
        nbytes: that were written.
    """

    all_bytes = 0  # in this process

    def __init__(self) -> None:
        self.nbytes = self._at = 0
        self._file: IO[bytes] | None = None

    def write(self, data: bytes) -> bool:
        """Append, and return whether there was room."""
        import tempfile

        if Spool.all_bytes + len(data) > SPOOLED_BYTES_MAX:
            return False
        with contextlib.suppress(OSError):  # the disk is full, or there is no descriptor
            self._file = self._file or tempfile.TemporaryFile(buffering=0)  # noqa: SIM115  # see `close`
            if os.pwrite(self._file.fileno(), data, self.nbytes) == len(data):
                self.nbytes += len(data)
                Spool.all_bytes += len(data)
                return True
        return False

    def read(self) -> bytes:
        """Return the next piece; b"" after the last one."""
        if self._file is None:
            return b""
        piece = os.pread(self._file.fileno(), min(PIECE_BYTES, self.nbytes - self._at), self._at)
        self._at += len(piece)
        return piece

    def close(self) -> None:
        """Remove the file."""
        if self._file is not None:
            self._file.close()
            self._file = None
            Spool.all_bytes -= self.nbytes


class Exchange:
    """One request. Event loop only.

    Args:
        scope: see ASGI.
        stays: the connection stays open after the answer.

    Attributes:
        request_id: for a header of the answer.
        status: of the answer; 0: there is none yet.
        continues: the client sends the body when it is told to.
        is_disconnected: it has left.
    """

    __slots__ = (
        *("scope", "request_id", "status", "continues", "is_ready", "_connection", "_stays", "_body", "_taken"),
        *("is_disconnected", "_complete", "_news", "_head", "_left", "_is_stream", "_is_chunked", "_spool"),
    )

    def __init__(self, connection: "Connection", scope: dict[str, Any], stays: bool) -> None:
        self.scope = scope
        self.request_id = b""
        self.status = 0
        expects = dict(scope["headers"]).get(b"expect")  # Source: RFC 9110, 10.1.1, for the case and for HTTP/1.0
        self.continues = expects is not None and expects.lower() == b"100-continue" and scope["http_version"] != "1.0"
        self.is_ready = False  # the whole body was read
        self._connection = connection
        self._stays = stays
        self._body = b""  # what the app has not received yet
        self._spool: Spool | None = None  # what comes before that
        self._taken = False  # the app has received the whole body
        self.is_disconnected = self._complete = False
        self._news: asyncio.Event | None = None  # set when there is something to receive
        self._head = b""  # of the answer, not written yet
        self._left = 0  # bytes that the answer still has
        self._is_stream = False  # nobody knows the length of the answer
        self._is_chunked = False  # and the client knows chunks; in HTTP/1.0 the answer ends with the connection

    # The request, as the connection reads it.

    def add(self, body: bytes) -> None:
        """Take in a part of the body."""
        if not self._complete:
            self._body += body
            if self._news is not None:
                self._news.set()

    @property
    def held_bytes(self) -> int:
        """So much of the body lies in memory."""
        return len(self._body)

    def ask_for_body(self) -> None:
        """Tell the client to send it, if it waits for that."""
        if self.continues:
            self.continues = False
            self._connection.ask_for_body()

    def put_aside(self, bytes_max: int) -> bool:
        """Move what is in memory to a file, before the app runs. Returns False if that would get too large."""
        self._spool = self._spool or Spool()
        if self._spool.nbytes + len(self._body) > bytes_max or not self._spool.write(self._body):
            return False
        self._body = b""
        return True

    def _drop_spool(self) -> None:
        if self._spool is not None:
            self._spool.close()
            self._spool = None

    def end_body(self) -> None:
        """The body is whole."""
        self.is_ready, self.continues = True, False
        if self._news is not None:
            self._news.set()

    def disconnect(self) -> None:
        """The client has left."""
        self.is_disconnected = True
        self._drop_spool()
        if self._news is not None:
            self._news.set()

    # The app.

    async def run(self, app: Callable[..., Awaitable[None]]) -> None:
        """Let an app answer: it gets the connection, the scope, `receive` and this object."""
        try:
            await app(self._connection, self.scope, self.receive, self)
        except Exception as error:
            how = "failed" if self._complete else "failed in mid-answer"  # an app may answer, and then raise
            log_failure(f"request {self.request_id.decode('latin-1')} of {self.scope['path']} {how}", error)
        if self.is_disconnected or self._complete:
            return
        if self.status:
            self._connection.transport.close()
            return
        _log.error("request %s got no answer", self.request_id.decode("latin-1"))
        headers = [(b"content-length", b"%d" % len(_FAILED))]
        await self.send({"type": "http.response.start", "status": 500, "headers": headers})
        await self.send({"type": "http.response.body", "body": _FAILED})

    async def receive(self) -> dict[str, Any]:
        """Return the next part of the body; after the last one wait until the client has left."""
        connection = self._connection
        if self.continues:
            self.ask_for_body()
        if self._spool is not None:
            await asyncio.sleep(0)  # else other requests would wait for the whole file
            if self._spool is not None and (piece := self._spool.read()):
                return {"type": "http.request", "body": piece, "more_body": True}
            self._drop_spool()
        while not (self.is_disconnected or self._complete):
            if self._body or (self.is_ready and not self._taken):
                body, self._body = self._body, b""
                self._taken = self.is_ready
                return {"type": "http.request", "body": body, "more_body": not self.is_ready}
            connection.read_on()
            self._news = self._news or asyncio.Event()
            self._news.clear()
            await self._news.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: Any) -> None:
        """Answer.

        Raises:
            RuntimeError: this is not what has to follow.
            OSError: the client has left.
        """
        connection = self._connection
        if connection.drained is not None:
            await connection.drained.wait()
        if self.is_disconnected:
            raise ConnectionResetError("the client has left")  # so a stream needs no second task that listens for it
        kind = message["type"]
        if not self.status:
            if kind != "http.response.start":
                raise RuntimeError(f"{kind} was sent, but http.response.start can follow")
            self._begin(message["status"], message.get("headers", ()))
            return
        if self._complete and kind == "http.response.body" and not message.get("body"):
            return  # the end of a body that was complete by its length
        if self._complete or kind != "http.response.body":
            raise RuntimeError(f"{kind} was sent, but {'nothing' if self._complete else 'the body'} can follow")
        body, more = message.get("body", b""), message.get("more_body")
        if self._is_chunked:
            body = b"%x\r\n%b\r\n" % (len(body), body) if body else b""  # an empty one would be the last
            if not more:
                body += b"0\r\n\r\n"
        else:
            if self.scope["method"] == "HEAD" or self.status in _WITHOUT_BODY:
                body = b""
            elif not self._is_stream:
                self._left = left = self._left - len(body)
                if left and (left < 0 or not more):
                    raise RuntimeError("the body of an answer has not as many bytes as its content-length says")
                more = more and left  # the client has all, and may close the connection before the app's last message
            body, self._head = self._head + body, b""
        if more:
            connection.write(body, whole=False)
            return
        self._complete = True
        connection.write(body, whole=True)
        if self._spool is not None:
            self._drop_spool()
        if self._news is not None:
            self._news.set()
        connection.answered(stays=self._stays)

    def _begin(self, status: int, headers: Any) -> None:
        if not 100 <= status <= 999:
            raise RuntimeError(f"{status!r} is not a valid HTTP status")
        lines = [_LINES.get(status) or b"HTTP/1.1 %d " % status, self._connection.server.date]
        if self.request_id:
            lines.append(b"x-request-id: " + self.request_id)
        length = None
        for name, value in headers:
            name = name.lower()
            if not name or name.translate(None, _IN_NAMES):
                raise RuntimeError(f"{name!r} is not a valid name of a response header")
            if name in _FRAMING:
                if name == b"content-length":
                    if status == 204:  # Source: RFC 9110, 8.6
                        continue
                    if not value.strip().isdigit() or length not in (None, int(value)):
                        raise RuntimeError(f"the content-length of the response is invalid or ambiguous: {value!r}")
                    is_repeated, length = length is not None, int(value)
                    if is_repeated:
                        continue
                elif name == b"connection":
                    self._stays = self._stays and b"close" not in value.lower()
                    continue
                elif value.lower() == b"chunked":
                    continue  # see below
            lines.append(b": ".join((name, value)))
        if self.continues or not self._stays:  # or the client does not know whether to send the body
            self._stays = False
            lines.append(b"connection: close")
        is_stream = length is None and not (status in _WITHOUT_BODY or self.scope["method"] == "HEAD")
        is_chunked = is_stream and self.scope["http_version"] != "1.0"
        if is_chunked:
            lines.append(b"transfer-encoding: chunked")
        if b"".join(lines).translate(None, _IN_VALUES):
            raise RuntimeError("a response header has a line break or another control character")
        self._left = length or 0
        self.status, head = status, b"\r\n".join(lines) + b"\r\n\r\n"
        if is_stream:
            self._is_stream, self._is_chunked = True, is_chunked
            self._connection.write(head, whole=False)
        else:
            self._head = head
