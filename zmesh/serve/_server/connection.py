"""One HTTP/1.x connection of a replica: parses requests, enforces limits and timeouts, and writes responses.

A request that has not started can be transferred to another replica. The socket itself is sent there, together with the
bytes read so far, so the other replica responds to the client directly.
"""

import asyncio
import functools
from collections import deque
from collections.abc import Awaitable, Callable
from time import monotonic
from typing import Any, Protocol
from urllib.parse import unquote

import httptools

from zmesh.serve._server.failover import FailoverClient
from zmesh.serve._server.journal import IDEMPOTENT_METHODS, NOT_RETRYABLE, RESPONSE_END, RETRYABLE, SENT, STATE
from zmesh.serve._server.journal_entry import JournalEntry
from zmesh.serve._server.request_cycle import RequestCycle, closing_response, log_failure
from zmesh.serve._server.route_table import RouteTable

HEAD_BYTES_MAX = 64 * 1024  # limit on the request line and the headers together
HEADERS_MAX = 100
BODY_BYTES_MAX = 64 * 1024  # limit on a body in memory; the rest is spooled to a file, or left unread
READ_TIMEOUT_S = 10.0  # for the first byte, for the headers, and for each READ_BYTES_MIN of the body
READ_BYTES_MIN = 10_000
FIRST_REQUEST_TIMEOUT_S = 1.0  # how long a stopping replica waits for a new connection's first request
LINGER_S = 10.0  # how long the rest of a request is read and discarded after an early response
WRITE_TIMEOUT_S = 60.0  # a client that reads none of its response for this long is disconnected


class Server(Protocol):
    """What a connection needs from its replica's server. `HTTPServer` implements it."""

    loop: asyncio.AbstractEventLoop
    connections: set[Any]
    running: set[Any]
    app_state: dict[str, Any]
    routes: RouteTable
    retiring: bool
    buffer: memoryview
    failover: FailoverClient | None
    idempotent: bool
    keep_alive_s: float
    body_bytes_max: int

    @property
    def entry_point(self) -> Callable[..., Awaitable[None]]:
        """The function that handles each request."""

    @property
    def date(self) -> bytes:
        """The current Date header line."""

    def rejects(self, scope: Any) -> bool:
        """Return whether the server responds to a request without reading its body."""

    def is_too_large(self, headers: dict[bytes, bytes]) -> bool:
        """Return whether a request's Content-Length exceeds the limit."""

    def websocket(self) -> Any:
        """Return an asyncio protocol for a WebSocket."""

    def successor(self) -> str | None:
        """Return the socket of a replica that takes over connections from this stopping one."""

    def send(self, path: str, transport: Any, head: bytes, slot: int) -> bool:
        """Transfer a connection to the replica at `path`. Return whether that succeeded."""

    def connection_ended(self) -> None:
        """Notify the server that a connection has been removed from `connections`."""


class Connection(asyncio.BufferedProtocol):
    """The asyncio protocol of one HTTP connection. Use it only from the event loop.

    Args:
        server: This replica's HTTP server.
        head: The bytes that another replica has already read, or None for a new connection.
        is_retry: That replica died while running the request.

    Attributes:
        drained: While writing is paused, an event that is set when it may resume; otherwise None.
    """

    def __init__(self, server: Server, head: bytes | None = None, *, is_retry: bool = False) -> None:
        self.server = server
        self.loop = server.loop
        self.transport: Any = None
        self.journal_entry = JournalEntry(server.failover, server.buffer)
        self.drained: asyncio.Event | None = None
        self._parser = _new_parser(self)
        self._initial_bytes = head
        self._is_retry = is_retry
        self._moved = bool(head)  # the request was transferred here, and must not move again to balance load
        self._base_scope: dict[str, Any] = {}  # the part of the ASGI scope that all requests share
        self._url = b""
        self._headers: list[tuple[bytes, bytes]] = []
        self._upgrade = b""  # the protocol in the request's Upgrade header
        self._in_head = False  # the request line or the headers are being read
        self._between_requests = True  # no request is partly read
        self._journal_used = False  # the journal entry holds bytes of a request
        self._read_bytes = 0  # bytes read since the last check of the read timeout
        self._framing_bytes = 0  # bytes read since the last body data or request end, to limit headers and trailers
        self._reading: RequestCycle | None = None  # the request that is being read, or was read last
        self._pending: deque[RequestCycle] = deque()  # requests without a complete response; only the first runs
        self._started = False  # the first pending request is running
        self._paused = False  # reading is paused
        self._read_timer: asyncio.TimerHandle | None = None
        self._write_timer: asyncio.TimerHandle | None = None
        self._idle_since = 0.0  # when the last response was completed
        self._detached = False  # the connection was rejected, or transferred to another replica
        self._is_lingering = False  # the final response was sent, but the client is still sending
        self._task: asyncio.Task[None] | None = None

    # Reading.

    def connection_made(self, transport: Any) -> None:
        """Set up the connection, and parse the bytes that another replica has already read."""
        self.transport = transport
        self.server.connections.add(self)
        info = {name: transport.get_extra_info(name) for name in ("sockname", "peername")}
        self._base_scope = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "server": info["sockname"] and tuple(info["sockname"][:2]),
            "client": info["peername"] and tuple(info["peername"][:2]),
            "scheme": "http" if transport.get_extra_info("sslcontext") is None else "https",
            "root_path": "",
            **dict.fromkeys(("http_version", "method", "path", "raw_path", "query_string", "headers", "state")),
        }
        self._idle_since = monotonic()
        self._idle_timer = self.loop.call_later(min(READ_TIMEOUT_S, self.server.keep_alive_s), self._check_idle)
        if self._initial_bytes:
            self._feed(self._initial_bytes)
        elif self.server.retiring:
            self.hand_off()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the pending requests, because the connection is closed."""
        del exc
        self.server.connections.discard(self)
        for timer in (self._read_timer, self._write_timer, self._idle_timer):
            if timer is not None:
                timer.cancel()
        self.journal_entry.end(self.transport)
        for cycle in self._pending:
            cycle.disconnect()
        if self.drained is not None:
            self.drained.set()
        if self._task is not None and (self._detached or self._pending):
            self._task.cancel()
        self._parser = self._reading = self._task = None  # break reference cycles
        self.server.connection_ended()

    def eof_received(self) -> None:
        """Let the transport close, because the client has finished sending."""

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next read, which is normally the connection's journal slot."""
        del sizehint
        return self.journal_entry.buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Parse the bytes that were read into the buffer."""
        self._feed(self.journal_entry.commit(nbytes))

    def _feed(self, data: bytes | memoryview) -> None:
        """Feed received bytes to the parser."""
        if self._detached or self._is_lingering:
            return
        self._read_bytes += len(data)
        self._framing_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as info:
            if self._upgrade:
                rest = bytes(data[info.args[0] :])
                (self._become_websocket if self._upgrade == b"websocket" else self._ignore_upgrade)(rest)
                return
        except httptools.HttpParserError:
            self._reject("400 Bad Request", "Invalid HTTP request received.")
            return
        if self._between_requests:
            self._expect_next_request()
            return
        if self._framing_bytes > HEAD_BYTES_MAX:
            self._reject(
                "431 Request Header Fields Too Large", f"the request headers exceed the limit of {HEAD_BYTES_MAX} bytes"
            )
        elif self._read_timer is None:
            self._read_timer = self.loop.call_later(READ_TIMEOUT_S, self._check_read_timeout)
        if self._pending:
            self._buffer_body()

    def _buffer_body(self) -> None:
        """Buffer the last request's body before running it, unless it will be rejected or cannot be spooled."""
        cycle, server = self._pending[-1], self.server
        if cycle.body_complete or self._detached:
            return
        is_large = cycle.buffered_bytes > BODY_BYTES_MAX
        if self._started:
            if is_large:
                self._set_paused(paused=True)
            return
        must_run = server.is_too_large(dict(cycle.scope["headers"]))
        if not must_run and (is_large or cycle.expects_continue):
            must_run = server.rejects(cycle.scope) or (is_large and not cycle.spool_body(server.body_bytes_max))
        if must_run:
            self._set_paused(paused=True)
            self._start()
        else:
            cycle.send_continue()

    def _check_read_timeout(self) -> None:
        """Reject a request that is arriving too slowly."""
        self._read_timer = None
        if self._in_head or (self._read_bytes < READ_BYTES_MIN and not self._paused):
            self._reject("408 Request Timeout", "timed out while reading the request")
        else:
            self._read_bytes = 0
            self._read_timer = self.loop.call_later(READ_TIMEOUT_S, self._check_read_timeout)

    def _check_idle(self) -> None:
        """Close the connection if it has been idle for too long, or at the first check if it was never used."""
        remaining_s = self._idle_since + self.server.keep_alive_s - monotonic()
        is_unused = not self._url and not self.journal_entry.sent  # `sent` includes other replicas' responses
        if (remaining_s <= 0 or is_unused) and self._between_requests and not self._pending:
            self.transport.close()
        else:
            self._idle_timer = self.loop.call_later(max(remaining_s, 1.0), self._check_idle)

    def _expect_next_request(self) -> None:
        """Stop the read timer, and if no request is pending, prepare the journal entry for the next one."""
        if self._read_timer is not None:
            self._read_timer.cancel()
            self._read_timer = None
        self._read_bytes = 0
        if self._journal_used and not self._pending and not self._detached:
            self._journal_used = self._moved = self._is_retry = False
            self.journal_entry.next_request()

    def _set_paused(self, *, paused: bool) -> None:
        """Pause or resume reading."""
        if paused != self._paused:
            self._paused = paused
            (self.transport.pause_reading if paused else self.transport.resume_reading)()

    # Parser callbacks.

    def on_message_begin(self) -> None:
        """Start a new request."""
        if self._journal_used:  # a pipelined request
            self.journal_entry.mark_incomplete()
        self._journal_used = self._in_head = True
        self._between_requests = False
        self._url = b""
        self._headers = []

    def on_url(self, url: bytes) -> None:
        """Collect a part of the URL."""
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a header. Trailers are dropped. Source: RFC 9110, 6.5.1."""
        if self._in_head:
            self._headers.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        """Decide where the request runs."""
        if self._detached:
            return
        if len(self._headers) > HEADERS_MAX:
            self._reject("431 Request Header Fields Too Large", f"the request has more than {HEADERS_MAX} headers")
            return
        if self._read_bytes > HEAD_BYTES_MAX and len(self._head()) > HEAD_BYTES_MAX:
            self._reject(
                "431 Request Header Fields Too Large", f"the request headers exceed the limit of {HEAD_BYTES_MAX} bytes"
            )
            return
        self._framing_bytes = 0
        scope = self._scope()
        # If the connection cannot be transferred, the server forwards the request to the other application instead.
        route = self.server.routes.find_other_app(scope["path"]) if self.journal_entry.is_transferable else None
        if route is None:
            self._in_head = False
            if self._parser.should_upgrade():  # also true for CONNECT, which has no Upgrade header
                self._upgrade = next((value.lower() for name, value in self._headers if name == b"upgrade"), b"")
            if self._upgrade:
                self._reading = None
                return
            self._reading = RequestCycle(
                self, scope, self._parser.should_keep_alive() and scope["http_version"] != "1.0"
            )
            self._pending.append(self._reading)
            if len(self._pending) > 1:
                self._set_paused(paused=True)  # until the earlier requests have their responses
        elif route.sockets:
            self.transfer(self.server.routes.next_socket(route))
        else:
            self._detached = True
            self.transport.pause_reading()
            self._task = self.loop.create_task(self._wait_for_replica(scope["path"]))

    def _scope(self) -> dict[str, Any]:
        path, _, query = self._url.partition(b"#")[0].partition(b"?")
        if path[:1] != b"/":  # absolute form, as sent to a proxy
            parsed = httptools.parse_url(self._url)
            path, query = parsed.path or b"/", parsed.query or b""
        text = path.decode("ascii")
        scope = self._base_scope.copy()
        scope["http_version"] = self._parser.get_http_version()
        scope["method"] = self._parser.get_method().decode()
        scope["path"] = unquote(text) if "%" in text else text
        scope["raw_path"] = path
        scope["query_string"] = query
        scope["headers"] = self._headers
        scope["state"] = self.server.app_state.copy()
        return scope

    def on_body(self, body: bytes) -> None:
        """Collect a part of the body."""
        self._framing_bytes = 0
        if self._reading is not None and not self._detached:
            self._reading.add(body)

    def on_message_complete(self) -> None:
        """Start the request, which has now been read completely."""
        self._between_requests, self._framing_bytes = True, 0
        if self._reading is not None and not self._detached:
            self._reading.end_body()
            self._start()

    def resume_body(self) -> None:
        """Resume reading, because the running request has consumed its buffered body."""
        if self._paused and len(self._pending) <= 1:
            self._set_paused(paused=False)

    # Protocol upgrades. The parser stops at a request that asks for one.

    def _head(self) -> bytes:
        lines = [b"%b %b HTTP/%b" % (self._parser.get_method(), self._url, self._parser.get_http_version().encode())]
        lines += [b"%b: %b" % header for header in self._headers]
        return b"\r\n".join([*lines, b"", b""])

    def _ignore_upgrade(self, rest: bytes) -> None:
        """Parse the request again without its Upgrade header, for an unsupported protocol. Source: RFC 9110, 7.8."""
        self._headers = [(name, value) for name, value in self._headers if name != b"upgrade"]
        head = self._head()
        self._parser, self._upgrade, self._journal_used = _new_parser(self), b"", False
        self._feed(head + rest)

    def _become_websocket(self, rest: bytes) -> None:
        """Hand the connection to uvicorn's WebSocket protocol."""
        if self._detached:
            return
        self.journal_entry.forget()
        self._expect_next_request()
        self._idle_timer.cancel()
        server = self.server
        server.connections.discard(self)
        server.loop.call_soon(server.connection_ended)
        try:
            protocol = server.websocket()
        except ImportError as error:
            log_failure("cannot open a WebSocket", error)
            self._reject("500 Internal Server Error", "WebSockets are not available; see the replica's log")
            return
        protocol.connection_made(self.transport)
        self.transport.set_protocol(protocol)
        protocol.data_received(self._head() + rest)

    # Responding.

    def _start(self) -> None:
        """Run the first pending request once its body has arrived, so that a slow upload does not hold a slot."""
        if not self._started and self._pending:
            cycle = self._pending[0]
            if cycle.body_complete or self._paused:
                self._started = True
                self._task = self.loop.create_task(self._run(cycle))

    async def _run(self, cycle: RequestCycle) -> None:
        task, running = asyncio.current_task(), self.server.running
        running.add(task)
        try:
            await cycle.run(self.server.entry_point)
        finally:
            running.discard(task)

    def mark_running(self, method: str) -> None:
        """Record in the journal that the request has a slot and is starting to run.

        Raises:
            CancelledError: It has been transferred to another replica in the meantime.
        """
        if self._detached:
            raise asyncio.CancelledError
        entry = self.journal_entry
        if entry.is_transferable:
            entry.is_transferable = False
            may_retry = not self._is_retry and (self.server.idempotent or method in IDEMPOTENT_METHODS)
            entry.counters[STATE] = RETRYABLE if may_retry else NOT_RETRYABLE

    def send_continue(self) -> None:
        """Send 100 Continue. It is not part of the response, so another replica can still take over."""
        self.write(b"HTTP/1.1 100 Continue\r\n\r\n", last=False)
        if self.journal_entry.is_transferable:
            self.journal_entry.counters[SENT] = self.journal_entry.sent

    def write(self, data: bytes, *, last: bool) -> None:
        """Write a part of a response. `last` marks the final part."""
        if not self.transport.is_closing():  # otherwise the loop is about to call `connection_lost`
            entry = self.journal_entry
            entry.sent += len(data)
            if last:
                entry.counters[RESPONSE_END] = entry.sent
            self.transport.write(data)

    def finish_response(self, *, keep_alive: bool) -> None:
        """Continue after a complete response: start the next request, close, or hand off if the replica is stopping."""
        self._pending.popleft()
        self._started = False
        self._task = None  # background tasks outlive the connection
        if self.transport.get_write_buffer_size():
            self._start_write_timer()
        if not keep_alive:
            self._close()
            return
        if self.transport.is_closing():
            return
        self._idle_since = monotonic()
        if self._paused:
            self.resume_body()
        if self._pending:
            self._start()
            self._buffer_body()
        elif self._between_requests:
            self._expect_next_request()
            if self.server.retiring:
                self.hand_off()

    def _close(self) -> None:
        """Close the connection after its final response.

        Closing at once could discard the response if the client is still sending its request. Source: RFC 9112, 9.6.
        """
        if self._between_requests or self.transport.is_closing():
            self.transport.close()
            return
        self._is_lingering = True
        self.journal_entry.forget()
        if self._read_timer is not None:
            self._read_timer.cancel()
        self._read_timer = self.loop.call_later(LINGER_S, self.transport.close)
        self._set_paused(paused=False)
        if self.transport.can_write_eof():  # not with TLS; there the client closes when it has read the response
            self.transport.write_eof()

    def pause_writing(self) -> None:
        """Apply backpressure, because the client reads more slowly than the response is written."""
        self.drained = asyncio.Event()
        self._start_write_timer()

    def resume_writing(self) -> None:
        """Resume writing, because the client has caught up."""
        # Restart the timer. A stream refills the buffer at once, so its size would not show that the client reads.
        if self._write_timer is not None:
            self._write_timer.cancel()
            self._write_timer = None
        if self.transport.get_write_buffer_size():
            self._start_write_timer()
        if self.drained is not None:
            self.drained.set()
            self.drained = None

    def _start_write_timer(self) -> None:
        if self._write_timer is None:
            size = self.transport.get_write_buffer_size()
            self._write_timer = self.loop.call_later(WRITE_TIMEOUT_S, self._check_write_timeout, size)

    def _check_write_timeout(self, previous_size: int) -> None:
        """Disconnect a client that has read nothing since the last check."""
        self._write_timer = None
        size = self.transport.get_write_buffer_size()
        if size and size >= previous_size:
            self.transport.abort()
        elif size:
            self._start_write_timer()

    # Transfers to other replicas.

    def shutdown(self) -> None:
        """Close the connection, because this replica is stopping."""
        self.transport.close()

    def hand_off(self, *, force: bool = False, may_move_again: bool = False) -> None:
        """Transfer the connection from this stopping replica. Without a successor, finish its requests and close it.

        Args:
            force: Stop waiting for a first request.
            may_move_again: Transfer a queued request even if it was transferred here.
        """
        may_move = self.may_move or (may_move_again and self.is_untried)
        if self._detached or self.transport.is_closing() or (self._pending and not may_move):
            return
        successor = self.server.successor()
        if successor is not None and self.journal_entry.is_transferable:
            self.transfer(successor)
        elif self._pending:
            return  # the request will run in this replica
        elif force or (self._between_requests and self._reading is not None):
            self.transport.close()
        else:
            self.loop.call_later(FIRST_REQUEST_TIMEOUT_S, functools.partial(self.hand_off, force=True))

    @property
    def may_move(self) -> bool:
        """Whether the request, which is waiting for a slot here, can be transferred to another replica."""
        return self.journal_entry.is_transferable and not self._moved and not self._detached

    @property
    def is_untried(self) -> bool:
        """Whether the request has not run anywhere yet, and can be transferred."""
        return self.journal_entry.is_transferable and not self._is_retry and not self._detached

    def transfer(self, destination: str) -> None:
        """Transfer the connection to another replica, with the bytes read so far."""
        self._detached = True
        for cycle in self._pending:
            cycle.disconnect()
        if self.server.send(destination, self.transport, self.journal_entry.request(), self.journal_entry.slot):
            self.journal_entry.release()
            self.transport.abort()  # closes only this process's descriptor
        else:
            self._detached = False
            self._reject("503 Service Unavailable", "the replica for this request is unavailable")

    async def _wait_for_replica(self, path: str) -> None:
        """Hold a request until its application has a replica."""
        destination = await self.server.routes.wait_for_replica(path)
        self._detached = False
        if destination:
            self.transfer(destination)
        else:
            self._reject("503 Service Unavailable", "the application did not start in time")

    def _reject(self, status: str, text: str) -> None:
        """Send an error response, unless a response is already in progress, and close the connection."""
        if not self._detached and not self.transport.is_closing():
            self._detached = True
            if not self._pending or (len(self._pending) == 1 and not (self._in_head or self._pending[0].status)):
                self.transport.write(closing_response(status, text))
            # Disconnect the requests now. Otherwise one that is about to start would be logged as sending no response.
            for cycle in self._pending:
                cycle.disconnect()
            self.transport.close()


def _new_parser(connection: Connection) -> Any:
    parser = httptools.HttpRequestParser(connection)
    if hasattr(parser, "set_dangerous_leniencies"):  # tolerate data after `Connection: close`
        parser.set_dangerous_leniencies(lenient_data_after_close=True)
    return parser
