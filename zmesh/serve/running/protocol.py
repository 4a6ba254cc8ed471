"""One HTTP connection of a replica: it reads requests within limits, and passes those for others on.

A request that has not begun to run can go to another replica: the open socket itself is sent there, with the bytes that
were read, so the other one answers the client directly.
"""

import asyncio
import functools
from collections import deque
from time import monotonic
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

import httptools

from zmesh.serve.running.board import AGAIN, ONCE, SENT, STATE, TWICE, WHOLE
from zmesh.serve.running.exchange import Exchange, last_answer, log_failure
from zmesh.serve.running.trace import Trace

if TYPE_CHECKING:
    from zmesh.serve.running.web import WebServer

HEAD_BYTES_MAX = 64 * 1024  # of the request line and the headers
HEADERS_MAX = 100
BODY_BYTES_MAX = 64 * 1024  # in memory, ahead of the request; more goes to a file, or is not read yet
READ_S = 10.0  # a client has so long to begin, for the headers, and then each time for the next READ_BYTES of the body
READ_BYTES = 10_000
NEW_S = 1.0  # a client that has just connected has so long for its first request to a replica that ends
LINGER_S = 10.0  # so long the rest of a request is read, and dropped, that was answered before its end
WRITE_S = 60.0  # a client that reads nothing of its answer for so long is cut off


class Connection(asyncio.BufferedProtocol):
    """One connection. Event loop only.

    Args:
        server: of this replica.
        head: what was read of it in another replica; None: it is new.
        second_try: that replica has died of the request.

    Attributes:
        drained: set when the client has read enough of the answer to write on; None: that is so.
    """

    def __init__(self, server: "WebServer", head: bytes | None = None, *, second_try: bool = False) -> None:
        self.server = server
        self.loop = server.loop
        self.transport: Any = None
        self.trace = Trace(server.protection, server.buffer)
        self.drained: asyncio.Event | None = None
        self._parser = _parser_of(self)
        self._first = head
        self._second_try = second_try
        self._moved = bool(head)  # the request came from another replica, and stays
        self._about: dict[str, Any] = {}  # what all requests have in common; see the scope of ASGI
        self._url = b""
        self._headers: list[tuple[bytes, bytes]] = []
        self._wants = b""  # another protocol
        self._in_head = False  # a part of the request line and the headers was read
        self._between = True  # the last request was read to its end
        self._used = False  # the memory of the trace has bytes of a request
        self._read_bytes = 0  # since the last look at the clock
        self._framing_bytes = 0  # read since a part of a body, or the end of a request
        self._read: Exchange | None = None  # the request that is being read, or was last
        self._unanswered: deque[Exchange] = deque()  # the first one runs
        self._started = False  # it does
        self._paused = False  # nothing is read
        self._slow: asyncio.TimerHandle | None = None
        self._stuck: asyncio.TimerHandle | None = None
        self._rested_s = 0.0  # when the last answer was whole
        self._gone = False  # refused, or another replica has it
        self._lingers = False  # the last answer was given, and the client still sends
        self._task: asyncio.Task[None] | None = None

    # Reading.

    def connection_made(self, transport: Any) -> None:
        """Begin with what another replica has read."""
        self.transport = transport
        self.server.connections.add(self)
        told = {name: transport.get_extra_info(name) for name in ("sockname", "peername")}
        self._about = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "server": told["sockname"] and tuple(told["sockname"][:2]),
            "client": told["peername"] and tuple(told["peername"][:2]),
            "scheme": "http" if transport.get_extra_info("sslcontext") is None else "https",
            "root_path": "",
            **dict.fromkeys(("http_version", "method", "path", "raw_path", "query_string", "headers", "state")),
        }
        self._rested_s = monotonic()
        self._idle = self.loop.call_later(min(READ_S, self.server.keep_alive_s), self._look_if_idle)
        if self._first:
            self._take_in(self._first)
        elif self.server.retiring:
            self.leave()

    def connection_lost(self, exc: Exception | None) -> None:
        """End the request: its client has left."""
        del exc
        self.server.connections.discard(self)
        for timer in (self._slow, self._stuck, self._idle):
            if timer is not None:
                timer.cancel()
        self.trace.end(self.transport)
        for exchange in self._unanswered:
            exchange.disconnect()
        if self.drained is not None:
            self.drained.set()
        if self._task is not None and (self._gone or self._unanswered):
            self._task.cancel()
        self._parser = self._read = self._task = None  # which refer to this, so that only the collector would free it
        self.server.connection_ended()

    def eof_received(self) -> None:
        """Close: the client sends no more."""

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return where the socket should read to."""
        del sizehint
        return self.trace.room

    def buffer_updated(self, nbytes: int) -> None:
        """The socket has read."""
        self._take_in(self.trace.came(nbytes))

    def _take_in(self, data: bytes | memoryview) -> None:
        """Take in what was read."""
        if self._gone or self._lingers:
            return
        self._read_bytes += len(data)
        self._framing_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as told:
            if self._wants:
                rest = bytes(data[told.args[0] :])
                (self._become_websocket if self._wants == b"websocket" else self._stay)(rest)
                return
        except httptools.HttpParserError:
            self._refuse("400 Bad Request", "Invalid HTTP request received.")
            return
        if self._between:
            self._rest()
            return
        if self._framing_bytes > HEAD_BYTES_MAX:
            self._refuse("431 Request Header Fields Too Large", f"the headers may have {HEAD_BYTES_MAX} bytes")
        elif self._slow is None:
            self._slow = self.loop.call_later(READ_S, self._look_at_clock)
        if self._unanswered:
            self._await_body()

    def _await_body(self) -> None:
        """Get the rest of the last body before its request runs, unless that is refused or there is no room."""
        exchange, server = self._unanswered[-1], self.server
        if exchange.is_ready or self._gone:
            return
        is_large = exchange.held_bytes > BODY_BYTES_MAX
        if self._started:
            if is_large:
                self._pause(yes=True)
            return
        must_run = server.is_too_large(dict(exchange.scope["headers"]))
        if not must_run and (is_large or exchange.continues):
            must_run = server.refuses(exchange.scope) or (is_large and not exchange.put_aside(server.body_bytes_max))
        if must_run:
            self._pause(yes=True)
            self._start()
        else:
            exchange.ask_for_body()

    def _look_at_clock(self) -> None:
        """A request is not whole yet after a while."""
        self._slow = None
        if self._in_head or (self._read_bytes < READ_BYTES and not self._paused):
            self._refuse("408 Request Timeout", "the request came too slowly")
        else:
            self._read_bytes = 0
            self._slow = self.loop.call_later(READ_S, self._look_at_clock)

    def _look_if_idle(self) -> None:
        """Close a connection on which nothing has happened for a while; at the first look if nothing ever has."""
        left = self._rested_s + self.server.keep_alive_s - monotonic()
        is_unused = not self._url and not self.trace.sent  # which counts the answers of other replicas, too
        if (left <= 0 or is_unused) and self._between and not self._unanswered:
            self.transport.close()
        else:
            self._idle = self.loop.call_later(max(left, 1.0), self._look_if_idle)

    def _rest(self) -> None:
        """Stop the clock, and if there is nothing to answer either, expect the next request."""
        if self._slow is not None:
            self._slow.cancel()
            self._slow = None
        self._read_bytes = 0
        if self._used and not self._unanswered and not self._gone:
            self._used = self._moved = self._second_try = False
            self.trace.next_request()

    def _pause(self, *, yes: bool) -> None:
        """Read nothing, or go on."""
        if yes != self._paused:
            self._paused = yes
            (self.transport.pause_reading if yes else self.transport.resume_reading)()

    # What the parser finds.

    def on_message_begin(self) -> None:
        """A request begins."""
        if self._used:  # the client did not wait for the answer to the one before
            self.trace.mix()
        self._used = self._in_head = True
        self._between = False
        self._url = b""
        self._headers = []

    def on_url(self, url: bytes) -> None:
        """Read a part of the URL."""
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Read a header. Those after the body are dropped. Source: RFC 9110, 6.5.1."""
        if self._in_head:
            self._headers.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        """Decide where the request runs."""
        if self._gone:
            return
        if len(self._headers) > HEADERS_MAX:
            self._refuse("431 Request Header Fields Too Large", f"there may be {HEADERS_MAX} headers")
            return
        if self._read_bytes > HEAD_BYTES_MAX and len(self._head()) > HEAD_BYTES_MAX:
            self._refuse("431 Request Header Fields Too Large", f"the headers may have {HEAD_BYTES_MAX} bytes")
            return
        self._framing_bytes = 0
        scope = self._scope()
        other = self.server.elsewhere(scope["path"]) if self.trace.is_whole else None  # else the server relays it
        if other is None:
            self._in_head = False
            if self._parser.should_upgrade():  # so says also CONNECT, without this header
                self._wants = next((value.lower() for name, value in self._headers if name == b"upgrade"), b"")
            if self._wants:
                self._read = None
                return
            self._read = Exchange(self, scope, self._parser.should_keep_alive() and scope["http_version"] != "1.0")
            self._unanswered.append(self._read)
            if len(self._unanswered) > 1:
                self._pause(yes=True)  # until those before are answered
        elif other:
            self.pass_on(other)
        else:
            self._gone = True
            self.transport.pause_reading()
            self._task = self.loop.create_task(self._wait_for_replica(scope["path"]))

    def _scope(self) -> dict[str, Any]:
        path, _, query = self._url.partition(b"#")[0].partition(b"?")
        if path[:1] != b"/":  # a whole URL, as for a proxy
            parsed = httptools.parse_url(self._url)
            path, query = parsed.path or b"/", parsed.query or b""
        text = path.decode("ascii")
        scope = self._about.copy()
        scope["http_version"] = self._parser.get_http_version()
        scope["method"] = self._parser.get_method().decode()
        scope["path"] = unquote(text) if "%" in text else text
        scope["raw_path"] = path
        scope["query_string"] = query
        scope["headers"] = self._headers
        scope["state"] = self.server.app_state.copy()
        return scope

    def on_body(self, body: bytes) -> None:
        """Read a part of a body."""
        self._framing_bytes = 0
        if self._read is not None and not self._gone:
            self._read.add(body)

    def on_message_complete(self) -> None:
        """The request is whole."""
        self._between, self._framing_bytes = True, 0
        if self._read is not None and not self._gone:
            self._read.end_body()
            self._start()

    def read_on(self) -> None:
        """The request that runs has taken what was read of its body."""
        if self._paused and len(self._unanswered) <= 1:
            self._pause(yes=False)

    # Other protocols. The parser reads no more when a request asks for one.

    def _head(self) -> bytes:
        lines = [b"%b %b HTTP/%b" % (self._parser.get_method(), self._url, self._parser.get_http_version().encode())]
        lines += [b"%b: %b" % header for header in self._headers]
        return b"\r\n".join([*lines, b"", b""])

    def _stay(self, rest: bytes) -> None:
        """Read a request anew, without the wish for a protocol that is not spoken here. Source: RFC 9110, 7.8."""
        self._headers = [one for one in self._headers if one[0] != b"upgrade"]
        head = self._head()
        self._parser, self._wants, self._used = _parser_of(self), b"", False
        self._take_in(head + rest)

    def _become_websocket(self, rest: bytes) -> None:
        """Let uvicorn answer."""
        if self._gone:
            return
        self.trace.forget()
        self._rest()
        self._idle.cancel()
        server = self.server
        server.connections.discard(self)
        server.loop.call_soon(server.connection_ended)
        try:
            protocol = server.websocket()
        except ImportError as error:
            log_failure("a websocket could not be opened", error)
            self._refuse("500 Internal Server Error", "websockets are not available: see the log of the replica")
            return
        protocol.connection_made(self.transport)
        self.transport.set_protocol(protocol)
        protocol.data_received(self._head() + rest)

    # Answering.

    def _start(self) -> None:
        """Run the first request, if its body is there: one that trickles takes no place in the replica."""
        if not self._started and self._unanswered:
            exchange = self._unanswered[0]
            if exchange.is_ready or self._paused:
                self._started = True
                self._task = self.loop.create_task(self._run(exchange))

    async def _run(self, exchange: Exchange) -> None:
        task, running = asyncio.current_task(), self.server.running
        running.add(task)
        try:
            await exchange.run(self.server.entrance)
        finally:
            running.discard(task)

    def runs(self, method: str) -> None:
        """The request has a place, and begins to run.

        Raises:
            CancelledError: another replica has got it meanwhile.
        """
        if self._gone:
            raise asyncio.CancelledError
        trace = self.trace
        if trace.is_whole:
            trace.is_whole = False
            again = not self._second_try and (self.server.idempotent or method in TWICE)
            trace.numbers[STATE] = AGAIN if again else ONCE

    def ask_for_body(self) -> None:
        """Tell the client to send the body. That is no part of the answer, so another replica may still give that."""
        self.write(b"HTTP/1.1 100 Continue\r\n\r\n", whole=False)
        if self.trace.is_whole:
            self.trace.numbers[SENT] = self.trace.sent

    def write(self, data: bytes, *, whole: bool) -> None:
        """Write a part of an answer: the last one if that is `whole` then."""
        if not self.transport.is_closing():  # else the client has left, which the loop will tell
            trace = self.trace
            trace.sent += len(data)
            if whole:
                trace.numbers[WHOLE] = trace.sent
            self.transport.write(data)

    def answered(self, *, stays: bool) -> None:
        """The answer is whole. Go to another replica if this one ends."""
        self._unanswered.popleft()
        self._started = False
        self._task = None  # what the app does after its response, such as background tasks, outlives the connection
        if self.transport.get_write_buffer_size():
            self._watch_client()
        if not stays:
            self._close()
            return
        if self.transport.is_closing():
            return
        self._rested_s = monotonic()
        if self._paused:
            self.read_on()
        if self._unanswered:
            self._start()
            self._await_body()
        elif self._between:
            self._rest()
            if self.server.retiring:
                self.leave()

    def _close(self) -> None:
        """Close the connection after its last answer.

        A client that still sends the request would not see the answer if the socket were closed. Source: RFC 9112, 9.6.
        """
        if self._between or self.transport.is_closing():
            self.transport.close()
            return
        self._lingers = True
        self.trace.forget()
        if self._slow is not None:
            self._slow.cancel()
        self._slow = self.loop.call_later(LINGER_S, self.transport.close)
        self._pause(yes=False)
        if self.transport.can_write_eof():  # not with TLS; there the client closes when it has read the response
            self.transport.write_eof()

    def pause_writing(self) -> None:
        """The client reads more slowly than the answer is written."""
        self.drained = asyncio.Event()
        self._watch_client()

    def resume_writing(self) -> None:
        """It has read enough."""
        if self._stuck is not None:  # a stream fills the buffer again, so its size would not tell of this
            self._stuck.cancel()
            self._stuck = None
        if self.transport.get_write_buffer_size():
            self._watch_client()
        if self.drained is not None:
            self.drained.set()
            self.drained = None

    def _watch_client(self) -> None:
        if self._stuck is None:
            size = self.transport.get_write_buffer_size()
            self._stuck = self.loop.call_later(WRITE_S, self._look_at_buffer, size)

    def _look_at_buffer(self, before: int) -> None:
        """Cut off a client that has read nothing since."""
        self._stuck = None
        size = self.transport.get_write_buffer_size()
        if size and size >= before:
            self.transport.abort()
        elif size:
            self._watch_client()

    # Going elsewhere.

    def shutdown(self) -> None:
        """Close the connection: this replica ends."""
        self.transport.close()

    def leave(self, *, hurry: bool = False) -> None:
        """Give the connection to another replica, as this one ends. If there is none, answer what was asked, and close.

        Args:
            hurry: expect no first request any more.
        """
        if self._gone or self.transport.is_closing() or not (self.may_move or not self._unanswered):
            return
        other = self.server.successor()
        if other is not None and self.trace.is_whole:
            self.pass_on(other)
        elif self._unanswered:
            return  # it gets a place here
        elif hurry or (self._between and self._read is not None):
            self.transport.close()
        else:
            self.loop.call_later(NEW_S, functools.partial(self.leave, hurry=True))

    @property
    def may_move(self) -> bool:
        """Whether another replica may have the request, which waits for a place here."""
        return self.trace.is_whole and not self._moved and not self._gone

    @property
    def is_untried(self) -> bool:
        """Whether the request has run nowhere, and another replica may have it."""
        return self.trace.is_whole and not self._second_try and not self._gone

    def pass_on(self, other: str) -> None:
        """Give the connection to another replica, with what was read of the request."""
        self._gone = True
        for exchange in self._unanswered:
            exchange.disconnect()
        if self.server.send(other, self.transport, self.trace.request(), self.trace.slot):
            self.trace.passed_on()
            self.transport.abort()  # closes this process's descriptor; the connection goes on in the other
        else:
            self._gone = False
            self._refuse("503 Service Unavailable", "the replica that should answer is not there")

    async def _wait_for_replica(self, path: str) -> None:
        """Keep a request until the application that answers it has a replica."""
        other = await self.server.first_replica(path)
        self._gone = False
        if other:
            self.pass_on(other)
        else:
            self._refuse("503 Service Unavailable", "the application did not start in time")

    def _refuse(self, status: str, text: str) -> None:
        """Answer that a request cannot be read, unless an answer is under way, and close."""
        if not self._gone and not self.transport.is_closing():
            self._gone = True
            if not self._unanswered or (
                len(self._unanswered) == 1 and not (self._in_head or self._unanswered[0].status)
            ):
                self.transport.write(last_answer(status, text))
            for exchange in self._unanswered:  # now: one that is about to start would be logged as unanswered
                exchange.disconnect()
            self.transport.close()


def _parser_of(connection: Connection) -> Any:
    made = httptools.HttpRequestParser(connection)
    if hasattr(made, "set_dangerous_leniencies"):  # a client may go on after it has asked for the end
        made.set_dangerous_leniencies(lenient_data_after_close=True)
    return made
