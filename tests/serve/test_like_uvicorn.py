"""Compares Serve's HTTP server with uvicorn on generated requests and responses, and on malformed requests."""

import asyncio
import contextlib
import logging
import os
import random
import socket
from dataclasses import dataclass

import pytest

from tests.serve.in_process_server import serving
from tests.until import HANGS_S

uvicorn = pytest.importorskip("uvicorn")
h11 = pytest.importorskip("h11")
pytestmark = pytest.mark.slow

SEEDS = range(int(os.environ.get("HTTP_SEEDS", 4)))  # raise HTTP_SEEDS for a longer run
CONVERSATIONS, MUTATIONS = 80, 300  # for each seed
TARGETS = ("/", "/a/b", "/a%20b/%C3%A4", "/%2F%zz", "//x", "/a;b=c", "/?", "/q?a=1&b=%20?c", "/a#b", "/?a#b", "/../x")
TARGETS += ("http://host/whole?url=1", "http://host:80/")
REQUEST_HEADERS = (
    b"Accept: */*",
    b"X-Empty:",
    b"X-Twice: 1",
    b"x-twice: 2",
    b"X-Latin: \xe4",
    b"X-Tight:a:b",
    b"X-Tab: a\tb",
    b"Cookie: a=b; c=d",
    b"X-Long: " + b"y" * 5000,
    b"Connection: keep-alive",
    b"Expect: something",
)
RESPONSE_HEADERS = (
    (b"Content-Type", b"text/plain"),
    (b"set-cookie", b"a=1"),
    (b"set-cookie", b"b=2"),
    (b"x-empty", b""),
    (b"x-latin", b"\xe4"),
    (b"x-tab", b"a\tb"),
    (b"x_odd.name!", b"1"),
)
BAD_HEADERS = ((b"a b", b"1"), (b"a:", b"1"), (b"a", b"\0"), (b"a", b"1\r\nb: 2"), (b"a", b"\x7f"))
FAULTS = ("raise first", "no response", "bad header", "raise midway", "stop midway", "too short")
SERVER_HEADERS = (b"date", b"server", b"x-request-id", b"connection", b"transfer-encoding", b"x-trailer")
FUZZ_FRAGMENTS = (
    b"\r\n",
    b"\n",
    b"\r",
    b"\0",
    b" ",
    b":",
    b"\xff",
    b"%",
    b"-1",
    b"f" * 20,
    b"0\r\n\r\n",
    b"*",
    b"HTTP/2.0",
    b"Content-Length: 5\r\n",
    b"Transfer-Encoding: chunked\r\n",
    b"Content-Length: " + b"0" * 5000 + b"1\r\n",
    b"Connection: upgrade\r\nUpgrade: h2c\r\n",
    b"CONNECT ",
    b"Expect: 100-continue\r\n",
    b"x-request-id: \xff\r\n",
    b"serve_multiplexed_model_id: \xff\r\n",
    b"x-request-timeout-seconds: nan\r\n",
    b"GET / HTTP/1.1\r\n\r\n",
)


@dataclass
class Case:
    """A request as bytes, and how the application responds to it."""

    method: str
    head: bytes
    body: bytes
    waits_to_continue: bool
    status: int
    headers: list
    chunks: list
    fault: str


def generate(rng, number, *, is_last):
    """Return a random case. Only the last request of a connection may close it, or make the application fail."""
    method = rng.choice(("GET", "GET", "HEAD", "POST", "POST", "PUT", "DELETE", "OPTIONS", "PATCH"))
    ending = rng.choice(("", "", "", "1.0", "request", "response", "fault", "fault")) if is_last else ""
    lines = [b"Host: test", b"X-Case: %d" % number, *rng.sample(REQUEST_HEADERS, rng.randrange(4))]
    lines += [rng.choice((b"Connection: close", b"connection: Close"))] * (ending == "request")
    body, waits = b"", False
    if rng.random() < 0.6:
        parts = [rng.randbytes(rng.choice((1, 7, 300, 300, 70_000))) for _ in range(rng.randrange(4))]
        if ending != "1.0" and rng.random() < 0.5:
            lines.append(rng.choice((b"Transfer-Encoding: chunked", b"transfer-encoding: Chunked")))
            sizes = (b"%x", b"%X", b"00%x", b"%x;name=value")
            body = b"".join(b"%b\r\n%b\r\n" % (rng.choice(sizes) % len(part), part) for part in parts)
            body += rng.choice((b"0\r\n\r\n", b"0\r\nX-Trailer: 1\r\n\r\n"))
        else:
            body = b"".join(parts)
            lines.append(b"Content-Length: %d" % len(body))
        if waits := bool(body) and ending != "1.0" and rng.random() < 0.3:
            lines.append(rng.choice((b"Expect: 100-continue", b"EXPECT: 100-Continue")))
    first = f"{method} {rng.choice(TARGETS)} HTTP/{'1.0' if ending == '1.0' else '1.1'}".encode()
    head = b"\r\n".join([first, *lines, b"", b""])

    fault = rng.choice(FAULTS[:3] if method == "HEAD" else FAULTS) if ending == "fault" else ""
    status = 200 if fault else rng.choice((200, 200, 200, 201, 204, 299, 304, 404, 500))
    chunks = [rng.randbytes(rng.choice((0, 1, 300, 100_000))) for _ in range(rng.randrange(1, 4))]
    chunks = [b""] if status in (204, 304) else chunks
    headers = rng.sample(RESPONSE_HEADERS, rng.randrange(4))
    headers += [(b"connection", b"close")] * (ending == "response")
    headers += [rng.choice(BAD_HEADERS)] * (fault == "bad header")
    if status != 204 and (fault == "too short" or rng.random() < 0.5):
        headers.append((b"Content-Length", b"%d" % (sum(map(len, chunks)) + bool(fault))))
    elif status not in (204, 304) and method != "HEAD" and rng.random() < 0.2:
        headers.append((b"transfer-encoding", b"chunked"))
    return Case(method, head, body, waits, status, headers, chunks, fault)


def comparable(headers):
    return [(name, value.strip(b" \t")) for name, value in headers if name not in SERVER_HEADERS]


class Application:
    """Records each request, and responds as the case in its X-Case header specifies."""

    def __init__(self, cases):
        self.cases, self.received = cases, []

    async def __call__(self, scope, receive, send):
        if scope["type"] != "http":
            return
        body, message = b"", {"more_body": True}
        while message["more_body"]:
            message = await receive()
            if message["type"] == "http.disconnect":
                return
            body += message["body"]
        fields = [scope[name] for name in ("method", "path", "raw_path", "query_string", "http_version", "scheme")]
        self.received.append((*fields, comparable(scope["headers"]), body))
        if not self.cases:
            await send({"type": "http.response.start", "status": 204, "headers": []})
            await send({"type": "http.response.body"})
            return
        case = self.cases[int(dict(scope["headers"])[b"x-case"])]
        if case.fault == "raise first":
            raise ValueError
        if case.fault == "no response":
            return
        await send({"type": "http.response.start", "status": case.status, "headers": list(case.headers)})
        for index, chunk in enumerate(case.chunks, 1):
            more = index < len(case.chunks) or "midway" in case.fault
            await send({"type": "http.response.body", "body": chunk, "more_body": more})
        if case.fault == "raise midway":
            raise ValueError


@contextlib.asynccontextmanager
async def both_servers(folder, cases):
    """Yield (function that connects, application) for Serve and for uvicorn."""
    ours, theirs = Application(cases), Application(cases)
    config = uvicorn.Config(theirs, http="httptools", ws="none", lifespan="off", log_config=None, access_log=False)
    server = uvicorn.Server(config)
    listening = socket.create_server(("127.0.0.1", 0))
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    address = listening.getsockname()
    task = asyncio.create_task(server.serve([listening]))
    try:
        async with serving(folder, lambda: None, asgi=ours) as connect, asyncio.timeout(HANGS_S):
            yield (connect, ours), (lambda: asyncio.open_connection(*address), theirs)
    finally:
        server.should_exit = server.force_exit = True
        await task


async def write_in_pieces(writer, data, rng):
    cuts = sorted(rng.randrange(min(len(data), rng.choice((200, len(data)))) + 1) for _ in range(rng.randrange(4)))
    for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True):
        if not writer.is_closing():
            writer.write(data[start:end])
        for _ in range(4):  # enough event loop iterations for the server to read this piece
            await asyncio.sleep(0)


class Responses:
    """Reads responses with h11, a strict parser that neither server uses."""

    def __init__(self, reader):
        self.reader, self.unread = reader, b""

    async def next(self, method, *, interim=False):
        """Return (status, headers, body), or "failed" for an error of the server or an incomplete response."""
        parser, head, body = h11.Connection(h11.CLIENT), None, b""
        parser.send(h11.Request(method=method, target="/", headers=[("host", "test")]))
        if self.unread:
            parser.receive_data(self.unread)
        while True:
            event = parser.next_event()
            if event is h11.NEED_DATA:
                data = b""
                with contextlib.suppress(ConnectionError):
                    data = await self.reader.read(1 << 20)
                if not data and (head is None or {b"content-length", b"transfer-encoding"} & dict(head.headers).keys()):
                    return "failed"
                parser.receive_data(data)
            elif isinstance(event, h11.Response):
                head = event
            elif isinstance(event, h11.Data):
                body += event.data
            elif interim or isinstance(event, h11.EndOfMessage):
                self.unread = parser.trailing_data[0]
                head = head or event
                is_error = body.startswith(b"Internal Server Error") or (method, head.status_code) == ("HEAD", 500)
                return "failed" if is_error else (head.status_code, comparable(head.headers), body)


async def converse(connect, cases, rng):
    reader, writer = await connect()
    responses, results = Responses(reader), []
    if rng.random() < 0.4:
        await write_in_pieces(writer, b"".join(case.head + case.body for case in cases), rng)
        results = [await responses.next(case.method) for case in cases]
    for case in cases[len(results) :]:
        if case.waits_to_continue:
            await write_in_pieces(writer, case.head, rng)
            assert (await responses.next(case.method, interim=True))[0] == 100
        await write_in_pieces(writer, case.body if case.waits_to_continue else case.head + case.body, rng)
        results.append(await responses.next(case.method))
    if b"HTTP/1.0" in cases[-1].head and "midway" in cases[-1].fault:
        # Unlike uvicorn, Serve sends no chunks to HTTP/1.0 clients, so they cannot detect a truncated response.
        results.pop()
    writer.close()
    return results


@pytest.mark.parametrize("seed", SEEDS)
def test_applications_and_clients_get_the_same_as_with_uvicorn(seed, tmp_path):
    async def compare():
        rng, cases = random.Random(seed), []
        async with both_servers(tmp_path, cases) as servers:
            for _ in range(CONVERSATIONS):
                count, pieces = rng.randrange(1, 5), rng.random()
                cases[:] = [generate(rng, number, is_last=number == count - 1) for number in range(count)]
                ours, theirs = [await converse(connect, cases, random.Random(pieces)) for connect, _ in servers]
                described = [(case.head[:200], case.status, case.headers, case.fault) for case in cases]
                assert ours == theirs, described
                assert servers[0][1].received == servers[1][1].received, described
                assert len(servers[0][1].received) == count
                for _, application in servers:
                    application.received.clear()

    asyncio.run(compare())


def mutated(rng):
    cases = [generate(rng, 0, is_last=False) for _ in range(rng.randrange(1, 3))]
    data = bytearray(b"".join(case.head + case.body[:1000] for case in cases))
    for _ in range(rng.randrange(1, 4)):
        at = rng.randrange(min(len(data), rng.choice((40, 300, 3000))) + 1)
        at = data.find(b"\n", at) + 1 if rng.random() < 0.4 else at
        data[at : at + rng.choice((0, 0, 1, 5))] = rng.choice((*FUZZ_FRAGMENTS, b"", rng.randbytes(1), data[: at // 2]))
    return bytes(data)


@pytest.mark.parametrize("seed", SEEDS)
def test_damaged_requests_are_refused_or_split_as_by_uvicorn(seed, tmp_path, caplog):
    """No input may cause an error in the server, or reach the application split differently than by uvicorn."""

    async def send(connect, data, rng):
        reader, writer = await connect()
        await write_in_pieces(writer, data, rng)
        for _ in range(10):
            await asyncio.sleep(0)
        output = b""
        with contextlib.suppress(OSError):
            writer.write_eof()
            output = await reader.read()
        writer.close()
        return output

    async def fuzz():
        rng, statuses = random.Random(seed), set()
        async with both_servers(tmp_path, []) as ((connect, ours), (connect_to_theirs, theirs)):
            for _ in range(MUTATIONS):
                data = mutated(rng)
                caplog.clear()
                output = await send(connect, data, rng)
                assert not [our_request for our_request in caplog.records if our_request.levelno >= logging.ERROR], data
                statuses |= {part[:3] for part in output.split(b"HTTP/1.1 ")[1:]}
                assert statuses <= {b"100", b"204", b"400", b"404", b"413", b"431"}, data
                await send(connect_to_theirs, data, rng)
                if b"Upgrade" not in data and b"CONNECT" not in data:  # uvicorn stops reading at these
                    for record, their_request in zip(ours.received, theirs.received, strict=False):
                        assert (record[0], record[-1]) == (their_request[0], their_request[-1]), data
                ours.received.clear()
                theirs.received.clear()
            assert {b"204", b"400"} <= statuses
            clients = [await connect() for _ in range(2)]  # one for each slot, to check that none has leaked
            for _, writer in clients:
                writer.write(b"GET / HTTP/1.1\r\n\r\n")
            assert [await reader.read(12) for reader, _ in clients] == [b"HTTP/1.1 204"] * 2

    asyncio.run(fuzz())
