"""One HTTP request and its response, as an ASGI app receives and sends them.

If the response has a Content-Length, its headers are written together with the first part of the body, so a short
response is one packet. The headers of a streaming response are written immediately.

Source: the ASGI specification, "HTTP & WebSocket ASGI Message Format", version 2.4.
"""

import asyncio
import contextlib
import logging
import os
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import IO, Any, Protocol

from zmesh._base.escaping import escape_unprintable
from zmesh._base.tracebacks import shorten

_STATUS_LINES = {status.value: b"HTTP/1.1 %d %b" % (status.value, status.phrase.encode()) for status in HTTPStatus}
_FRAMING_HEADERS = frozenset((b"content-length", b"connection", b"transfer-encoding"))
_HEADER_NAME_BYTES = b"!#$%&'*+-.^_`|~0123456789abcdefghijklmnopqrstuvwxyz"  # Source: RFC 9110, 5.6.2
_HEADER_VALUE_BYTES = bytes([9, *range(32, 127), *range(128, 256)])  # Source: RFC 9110, 5.5
_WITHOUT_BODY = (204, 304)  # Source: RFC 9112, 6.3
SPOOLED_BYTES_MAX = 1_000_000_000  # total for a replica; beyond it, the app reads directly from the client
CHUNK_BYTES = 256 * 1024  # an app receives a spooled body in chunks of this size
_ERROR_BODY = b"Internal Server Error"

_log = logging.getLogger("zmesh.serve")


def closing_response(status: str, text: str) -> bytes:
    """Return a complete response from the server itself that closes the connection. `text` must be ASCII."""
    head = f"HTTP/1.1 {status}\r\ncontent-type: text/plain\r\ncontent-length: {len(text)}\r\nconnection: close\r\n\r\n"
    return (head + text).encode()


def ends_response(message: Any) -> bool:
    """Return whether an ASGI message is the last one of an HTTP response."""
    return message["type"] == "http.response.body" and not message.get("more_body")


def log_failure(text: str, error: Exception) -> None:
    """Log an exception from user code, with a traceback that starts in that code."""
    full_traceback = error.__traceback__
    shorten(error)
    if error.__traceback__ is None:  # no frame belongs to user code, so restore the full traceback
        BaseException.with_traceback(error, full_traceback)  # assignment would fail for a frozen dataclass
    _log.error("%s", escape_unprintable(text), exc_info=error)


class Spool:
    """The first part of a large request body, in an anonymous temporary file. Use it only from the event loop.

    Attributes:
        nbytes: The number of bytes written.
    """

    all_bytes = 0  # in this process

    def __init__(self) -> None:
        self.nbytes = self._read_offset = 0
        self._file: IO[bytes] | None = None

    def write(self, data: bytes) -> bool:
        """Append data, and return whether there was space."""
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
        """Return the next chunk, or b"" after the last one."""
        if self._file is None:
            return b""
        chunk = os.pread(self._file.fileno(), min(CHUNK_BYTES, self.nbytes - self._read_offset), self._read_offset)
        self._read_offset += len(chunk)
        return chunk

    def close(self) -> None:
        """Remove the file."""
        if self._file is not None:
            self._file.close()
            self._file = None
            Spool.all_bytes -= self.nbytes


class _DateSource(Protocol):
    @property
    def date(self) -> bytes:
        """The current Date header line."""


class ClientConnection(Protocol):
    """What a request needs from its connection. `Connection` implements it."""

    transport: Any
    drained: asyncio.Event | None

    @property
    def server(self) -> _DateSource:
        """The HTTP server that accepted the connection."""

    def resume_body(self) -> None:
        """Resume reading the request body."""

    def send_continue(self) -> None:
        """Send 100 Continue."""

    def write(self, data: bytes, *, last: bool) -> None:
        """Write a part of the response."""

    def finish_response(self, *, keep_alive: bool) -> None:
        """Continue with the next request, or close the connection."""


class RequestCycle:
    """One request and its response: implements ASGI's `receive` and `send`. Use it only from the event loop.

    Args:
        scope: The ASGI scope.
        keep_alive: The connection stays open after the response.

    Attributes:
        request_id: The value of the response's X-Request-ID header.
        status: The status of the response, or 0 if it has not started.
        expects_continue: The client is waiting for 100 Continue before it sends the body.
        is_disconnected: The client has disconnected.
    """

    __slots__ = (
        "_body",
        "_body_consumed",
        "_complete",
        "_connection",
        "_head",
        "_is_chunked",
        "_is_stream",
        "_keep_alive",
        "_receivable",
        "_remaining_bytes",
        "_spool",
        "body_complete",
        "expects_continue",
        "is_disconnected",
        "request_id",
        "scope",
        "status",
    )

    def __init__(self, connection: ClientConnection, scope: dict[str, Any], keep_alive: bool) -> None:
        self.scope = scope
        self.request_id = b""
        self.status = 0
        # The value is case-insensitive, and is ignored in HTTP/1.0. Source: RFC 9110, 10.1.1.
        expects = dict(scope["headers"]).get(b"expect")
        self.expects_continue = (
            expects is not None and expects.lower() == b"100-continue" and scope["http_version"] != "1.0"
        )
        self.body_complete = False
        self._connection = connection
        self._keep_alive = keep_alive
        self._body = b""  # buffered body that the app has not received yet
        self._spool: Spool | None = None  # the part of the body before `_body`
        self._body_consumed = False  # the app has received the whole body
        self.is_disconnected = self._complete = False
        self._receivable: asyncio.Event | None = None  # set when there is something to receive
        self._head = b""  # response headers that are not written yet
        self._remaining_bytes = 0  # remaining bytes of the response body
        self._is_stream = False  # the response has no Content-Length
        self._is_chunked = False  # the stream is chunked; in HTTP/1.0, closing the connection ends it instead

    # The request, as the connection reads it.

    def add(self, body: bytes) -> None:
        """Buffer a part of the request body."""
        if not self._complete:
            self._body += body
            if self._receivable is not None:
                self._receivable.set()

    @property
    def buffered_bytes(self) -> int:
        """The number of body bytes in memory."""
        return len(self._body)

    def send_continue(self) -> None:
        """Send 100 Continue if the client is waiting for it."""
        if self.expects_continue:
            self.expects_continue = False
            self._connection.send_continue()

    def spool_body(self, bytes_max: int) -> bool:
        """Move the buffered body to a file before the app runs. Return False if that would exceed a limit."""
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
        """Record that the whole request body has arrived."""
        self.body_complete, self.expects_continue = True, False
        if self._receivable is not None:
            self._receivable.set()

    def disconnect(self) -> None:
        """Record that the client has disconnected."""
        self.is_disconnected = True
        self._drop_spool()
        if self._receivable is not None:
            self._receivable.set()

    # The app.

    async def run(self, app: Callable[..., Awaitable[None]]) -> None:
        """Call `app(connection, scope, receive, self)`, and send a 500 response if it sends none."""
        try:
            await app(self._connection, self.scope, self.receive, self)
        except Exception as error:
            outcome = "failed" if self._complete else "failed while sending its response"  # e.g. in a background task
            log_failure(f"request {self.request_id.decode('latin-1')} to {self.scope['path']} {outcome}", error)
        if self.is_disconnected or self._complete:
            return
        if self.status:
            self._connection.transport.close()
            return
        _log.error(
            "request %s: the application returned without sending a response",
            escape_unprintable(self.request_id.decode("latin-1")),
        )
        headers = [(b"content-length", b"%d" % len(_ERROR_BODY))]
        await self.send({"type": "http.response.start", "status": 500, "headers": headers})
        await self.send({"type": "http.response.body", "body": _ERROR_BODY})

    async def receive(self) -> dict[str, Any]:
        """Return the next part of the body. After the last one, wait until the client disconnects."""
        connection = self._connection
        if self.expects_continue:
            self.send_continue()
        if self._spool is not None:
            await asyncio.sleep(0)  # otherwise other requests would wait for the whole file
            if self._spool is not None and (chunk := self._spool.read()):
                return {"type": "http.request", "body": chunk, "more_body": True}
            self._drop_spool()
        while not (self.is_disconnected or self._complete):
            if self._body or (self.body_complete and not self._body_consumed):
                body, self._body = self._body, b""
                self._body_consumed = self.body_complete
                return {"type": "http.request", "body": body, "more_body": not self.body_complete}
            connection.resume_body()
            self._receivable = self._receivable or asyncio.Event()
            self._receivable.clear()
            await self._receivable.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: Any) -> None:
        """Send an ASGI response message.

        Raises:
            RuntimeError: The message is invalid or out of order.
            OSError: The client has disconnected.
        """
        connection = self._connection
        if connection.drained is not None:
            await connection.drained.wait()
        if self.is_disconnected:
            # Raising here ends a streaming response, so it needs no separate task that watches for a disconnect.
            raise ConnectionResetError("the client disconnected")
        kind = message["type"]
        if not self.status:
            if kind != "http.response.start":
                raise RuntimeError(f"expected the ASGI message http.response.start; got {kind}")
            self._start_response(message["status"], message.get("headers", ()))
            return
        if self._complete and kind == "http.response.body" and not message.get("body"):
            return  # an empty final message, after the body has reached its Content-Length
        if self._complete or kind != "http.response.body":
            expected = "no further ASGI message" if self._complete else "the ASGI message http.response.body"
            raise RuntimeError(f"expected {expected}; got {kind}")
        body, more = message.get("body", b""), message.get("more_body")
        if self._is_chunked:
            body = b"%x\r\n%b\r\n" % (len(body), body) if body else b""  # an empty chunk would end the body
            if not more:
                body += b"0\r\n\r\n"
        else:
            if self.scope["method"] == "HEAD" or self.status in _WITHOUT_BODY:
                body = b""
            elif not self._is_stream:
                self._remaining_bytes = remaining = self._remaining_bytes - len(body)
                if remaining and (remaining < 0 or not more):
                    raise RuntimeError("the length of the response body does not match its Content-Length")
                # The response ends at its Content-Length, as the client may close before the app's last message.
                more = more and remaining
            body, self._head = self._head + body, b""
        if more:
            connection.write(body, last=False)
            return
        self._complete = True
        connection.write(body, last=True)
        if self._spool is not None:
            self._drop_spool()
        if self._receivable is not None:
            self._receivable.set()
        connection.finish_response(keep_alive=self._keep_alive)

    def _start_response(self, status: int, headers: Any) -> None:
        if not 100 <= status <= 999:
            raise RuntimeError(f"{status!r} is not a valid HTTP status")
        lines = [_STATUS_LINES.get(status) or b"HTTP/1.1 %d " % status, self._connection.server.date]
        if self.request_id:
            lines.append(b"x-request-id: " + self.request_id)
        length = self._add_headers(lines, status, headers)
        # A client that still waits for 100 Continue may or may not send its body, so the connection cannot be reused.
        if self.expects_continue or not self._keep_alive:
            self._keep_alive = False
            lines.append(b"connection: close")
        is_stream = length is None and not (status in _WITHOUT_BODY or self.scope["method"] == "HEAD")
        is_chunked = is_stream and self.scope["http_version"] != "1.0"
        if is_chunked:
            lines.append(b"transfer-encoding: chunked")
        if b"".join(lines).translate(None, _HEADER_VALUE_BYTES):
            raise RuntimeError("a response header contains a line break or another control character")
        self._remaining_bytes = length or 0
        self.status, head = status, b"\r\n".join(lines) + b"\r\n\r\n"
        if is_stream:
            self._is_stream, self._is_chunked = True, is_chunked
            self._connection.write(head, last=False)
        else:
            self._head = head

    def _add_headers(self, lines: list[bytes], status: int, headers: Any) -> int | None:
        """Append the application's headers, except those that the server sets. Return the Content-Length, if any."""
        length = None
        for name, value in headers:
            name = name.lower()
            if not name or name.translate(None, _HEADER_NAME_BYTES):
                raise RuntimeError(f"{name!r} is not a valid response header name")
            if name in _FRAMING_HEADERS:
                if name == b"content-length":
                    if status == 204:  # Source: RFC 9110, 8.6
                        continue
                    if not value.strip().isdigit() or length not in (None, int(value)):
                        raise RuntimeError(f"the response has an invalid or ambiguous Content-Length: {value!r}")
                    is_repeated, length = length is not None, int(value)
                    if is_repeated:
                        continue
                elif name == b"connection":
                    self._keep_alive = self._keep_alive and b"close" not in value.lower()
                    continue
                elif value.lower() == b"chunked":
                    continue  # added below if the response is chunked
            lines.append(b": ".join((name, value)))
        return length
